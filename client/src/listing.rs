//! Listing of keys: a stream that goes on at another node where the last one left off.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_proto::v1;
use futures::{
    Stream, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Streaming};

use crate::{
    attempts::{Attempts, Verdict},
    client::Client,
    error::Error,
    nodes::Node,
    status::{Failed, Origin},
    types::Context,
};

/// What to list.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListOptions {
    /// Only keys that begin so.
    pub prefix: Bytes,
    /// Keys per page, 1..=1000; 0: 1000.
    pub page_size: u32,
    /// Stop after so many keys; 0: all.
    pub limit: u64,
    /// Go on after this page of an earlier listing of the same bucket and prefix.
    pub page_token: Bytes,
}

/// Some keys in the order of the ring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPage {
    /// Keys with a live value.
    pub keys: Vec<Bytes>,
    /// Goes on after this page; empty on the last one.
    pub next_page_token: Bytes,
}

/// A key as a listing found it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyFound {
    /// Its name.
    pub key: Bytes,
    /// Covers what was found there: a delete with it leaves what is written later. None from nodes of the first release.
    pub context: Option<Context>,
}

impl Client {
    /// Every key that has a live value and begins with `prefix`: those acknowledged before the call and not deleted
    /// since, each once, in the order of the ring. Memory: one page.
    ///
    /// The stream ends after its first error.
    pub fn list_keys(&self, prefix: impl AsRef<[u8]>) -> BoxStream<'static, Result<Bytes, Error>> {
        let prefix = Bytes::copy_from_slice(prefix.as_ref());
        let pages = self.list_pages(ListOptions {
            prefix,
            ..ListOptions::default()
        });
        pages
            .map_ok(|page| stream::iter(page.keys.into_iter().map(Ok)))
            .try_flatten()
            .boxed()
    }

    /// As [`Client::list_keys`], page by page, so that a caller can go on later from a page's token.
    pub fn list_pages(&self, options: ListOptions) -> BoxStream<'static, Result<KeyPage, Error>> {
        let pages = self.list(options, false).map_ok(|page| KeyPage {
            keys: page.keys,
            next_page_token: page.next_page_token,
        });
        pages.boxed()
    }

    /// As [`Client::list_keys`], each key with a context, for a caller that deletes what it was shown and nothing else.
    pub fn list_found(&self, prefix: impl AsRef<[u8]>) -> BoxStream<'static, Result<KeyFound, Error>> {
        let options = ListOptions {
            prefix: Bytes::copy_from_slice(prefix.as_ref()),
            ..ListOptions::default()
        };
        let found = self.list(options, true).map_ok(|page| {
            let contexts = page
                .contexts
                .into_iter()
                .map(|context| Some(Context::from_bytes(context)));
            let found = page.keys.into_iter().zip(contexts.chain(std::iter::repeat(None)));
            stream::iter(found.map(|(key, context)| Ok(KeyFound { key, context })))
        });
        found.try_flatten().boxed()
    }

    fn list(
        &self,
        options: ListOptions,
        with_contexts: bool,
    ) -> impl Stream<Item = Result<v1::ListKeysResponse, Error>> + Send + 'static {
        let listing = Listing {
            client: self.clone(),
            options,
            with_contexts,
            open: None,
            finished: false,
        };
        stream::try_unfold(listing, |mut listing| async move {
            let page = listing.next_page().await?;
            Ok(page.map(|page| (page, listing)))
        })
    }
}

struct Listing {
    client: Client,
    /// Its token and limit move on with each page.
    options: ListOptions,
    with_contexts: bool,
    open: Option<Open>,
    finished: bool,
}

/// A listing under way at a node.
struct Open {
    node: Arc<Node>,
    pages: Streaming<v1::ListKeysResponse>,
}

impl Listing {
    /// The next page with keys.
    async fn next_page(&mut self) -> Result<Option<v1::ListKeysResponse>, Error> {
        loop {
            match self.next_word().await? {
                // A node that looks for long says that it goes on.
                Some(page) if page.keys.is_empty() && !self.finished => {}
                page => return Ok(page),
            }
        }
    }

    /// The next page, with keys or without, within one deadline.
    async fn next_word(&mut self) -> Result<Option<v1::ListKeysResponse>, Error> {
        if self.finished {
            return Ok(None);
        }
        let shared = Arc::clone(&self.client.shared);
        let until = Instant::now() + shared.settings.deadline;
        // A page needs the answers of several nodes for up to a thousand keys.
        let usual = (shared.settings.deadline / 2).max(shared.settings.attempt_timeout);
        let mut attempts = Attempts::new(false);
        loop {
            let limit = until.saturating_duration_since(Instant::now()).min(usual);
            if limit.is_zero() {
                return Err(attempts.error());
            }
            let open = match self.open.take() {
                Some(open) => {
                    // Should it fail, another node is asked next.
                    attempts.begin(open.node.id);
                    Ok(open)
                }
                None => self.begin(&mut attempts, limit, usual).await,
            };
            let failed = match open {
                Ok(open) => match self.read(open, limit, usual).await {
                    Ok(page) => return Ok(Some(page)),
                    Err(failed) => failed,
                },
                Err(failed) => failed,
            };
            match attempts.failed(failed.0, &failed.1.address, rand::random()) {
                Verdict::Fail(error) => return Err(error),
                Verdict::Retry(pause) => sleep_until((Instant::now() + pause).min(until)).await,
            }
        }
    }

    /// Begins, or goes on at another node after the last page.
    async fn begin(
        &self,
        attempts: &mut Attempts,
        limit: Duration,
        usual: Duration,
    ) -> Result<Open, (Failed, Arc<Node>)> {
        let shared = &self.client.shared;
        let node = shared.router.pick(None, None, attempts, shared.router.turn());
        attempts.begin(node.id);
        let request = v1::ListKeysRequest {
            bucket: self.client.bucket().to_owned(),
            prefix: self.options.prefix.clone(),
            page_token: self.options.page_token.clone(),
            page_size: self.options.page_size,
            limit: self.options.limit,
            with_contexts: self.with_contexts,
        };
        let mut stub = shared.router.nodes.stub(&node);
        let request = async { Ok(stub.calls.list_keys(request).await?.into_inner()) };
        match shared.attempt(&node, limit, usual, request).await {
            Ok(pages) => Ok(Open { node, pages }),
            Err(failed) => Err((failed, node)),
        }
    }

    async fn read(
        &mut self,
        mut open: Open,
        limit: Duration,
        usual: Duration,
    ) -> Result<v1::ListKeysResponse, (Failed, Arc<Node>)> {
        let request = async {
            let page = open.pages.message().await?;
            if page.as_ref().is_some_and(is_complete_without_keys) {
                // Nodes of the first release sent such a page also before they told a failure.
                open.pages.message().await?;
            }
            Ok(page)
        };
        let page = match self
            .client
            .shared
            .attempt(&open.node, limit, usual, request)
            .await
        {
            Ok(Some(page)) => page,
            Ok(None) => {
                let message = "the node's answer ends before the listing does".to_owned();
                let failed = Failed::local(Origin::Transport, Code::Unavailable, message);
                return Err((failed, open.node));
            }
            Err(failed) => return Err((failed, open.node)),
        };
        self.options.page_token.clone_from(&page.next_page_token);
        if self.options.limit > 0 {
            self.options.limit = self.options.limit.saturating_sub(page.keys.len() as u64);
            self.finished = self.options.limit == 0;
        }
        self.finished |= page.next_page_token.is_empty();
        self.open = Some(open);
        Ok(page)
    }
}

fn is_complete_without_keys(page: &v1::ListKeysResponse) -> bool {
    page.keys.is_empty() && page.next_page_token.is_empty()
}
