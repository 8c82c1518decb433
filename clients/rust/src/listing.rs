//! Key listings. After a failure, a listing resumes at another node from its last page token.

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
    attempts::{Attempts, RetryDecision},
    client::Client,
    error::Error,
    nodes::Node,
    status::{AttemptFailure, Origin},
    types::Context,
};

/// The options of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListOptions {
    /// List only keys with this prefix.
    pub prefix: Bytes,
    /// Keys per page, up to 1000. 0 means 1000.
    pub page_size: u32,
    /// The maximum number of keys in the whole listing. 0 means no limit.
    pub limit: u64,
    /// The token from a page of an earlier listing with the same bucket and prefix, after which to resume.
    pub page_token: Bytes,
}

/// One page of keys, in ring order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPage {
    /// The page's keys. Deleted and expired keys are omitted.
    pub keys: Vec<Bytes>,
    /// The token that resumes after this page. Empty on the last page.
    pub next_page_token: Bytes,
}

/// A listed key with its context.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyFound {
    /// The listed key, including its prefix.
    pub key: Bytes,
    /// Covers the listed versions, so that a delete with it keeps later writes. Always `Some`.
    pub context: Option<Context>,
}

impl Client {
    /// Lists the live keys that start with `prefix`, each once and in ring order. Includes every key that was
    /// acknowledged before the call and has not been deleted since. Keeps one page in memory.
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

    /// Like [`Client::list_keys`], but yields pages, whose tokens let the caller resume later.
    pub fn list_pages(&self, options: ListOptions) -> BoxStream<'static, Result<KeyPage, Error>> {
        let pages = self.list(options, false).map_ok(|page| KeyPage {
            keys: page.keys,
            next_page_token: page.next_page_token,
        });
        pages.boxed()
    }

    /// Like [`Client::list_keys`], with each key's context, so that the caller can delete exactly the listed
    /// versions.
    pub fn list_found(&self, prefix: impl AsRef<[u8]>) -> BoxStream<'static, Result<KeyFound, Error>> {
        let options = ListOptions {
            prefix: Bytes::copy_from_slice(prefix.as_ref()),
            ..ListOptions::default()
        };
        let found = self.list(options, true).map_ok(|page| {
            stream::iter(page.keys.into_iter().zip(page.contexts).map(|(key, context)| {
                let context = Some(Context::of_response(&context, None));
                Ok(KeyFound { key, context })
            }))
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
    /// The listing's options. `page_token` and `limit` are updated after each page, so that a retry resumes.
    options: ListOptions,
    with_contexts: bool,
    open: Option<OpenStream>,
    finished: bool,
}

/// An open listing stream at a node.
struct OpenStream {
    node: Arc<Node>,
    pages: Streaming<v1::ListKeysResponse>,
}

impl Listing {
    /// Returns the next page that has keys, or the last page.
    async fn next_page(&mut self) -> Result<Option<v1::ListKeysResponse>, Error> {
        loop {
            match self.next_message().await? {
                // During a long scan, a node sends empty pages as heartbeats.
                Some(page) if page.keys.is_empty() && !self.finished => {}
                page => return Ok(page),
            }
        }
    }

    /// Returns the listing's next page, which may be empty, or `None` after the last page. Retries at other
    /// nodes within one client deadline.
    async fn next_message(&mut self) -> Result<Option<v1::ListKeysResponse>, Error> {
        if self.finished {
            return Ok(None);
        }
        let shared = Arc::clone(&self.client.shared);
        let deadline_at = Instant::now() + shared.settings.deadline;
        // A page needs responses from several nodes for up to a thousand keys.
        let full_timeout = (shared.settings.deadline / 2).max(shared.settings.attempt_timeout);
        let mut attempts = Attempts::new(false);
        loop {
            let attempt_timeout = deadline_at
                .saturating_duration_since(Instant::now())
                .min(full_timeout);
            if attempt_timeout.is_zero() {
                return Err(attempts.error());
            }
            let open = match self.open.take() {
                Some(open) => {
                    // Count this node, so that a retry goes to another one.
                    attempts.begin(open.node.id);
                    Ok(open)
                }
                None => {
                    self.open_stream(&mut attempts, attempt_timeout, full_timeout)
                        .await
                }
            };
            let failure = match open {
                Ok(open) => match self.read(open, attempt_timeout, full_timeout).await {
                    Ok(page) => return Ok(Some(page)),
                    Err(failure) => failure,
                },
                Err(failure) => failure,
            };
            match attempts.on_failure(failure.0, &failure.1.address, rand::random()) {
                RetryDecision::Fail(error) => return Err(error),
                RetryDecision::Retry(backoff) => {
                    sleep_until((Instant::now() + backoff).min(deadline_at)).await;
                }
            }
        }
    }

    /// Opens a stream at the best node, resuming after the last page.
    async fn open_stream(
        &self,
        attempts: &mut Attempts,
        attempt_timeout: Duration,
        full_timeout: Duration,
    ) -> Result<OpenStream, (AttemptFailure, Arc<Node>)> {
        let shared = &self.client.shared;
        shared
            .check_expiry
            .wait_if_expired(Instant::now() + attempt_timeout)
            .await;
        let node = shared
            .router
            .pick(None, None, attempts, shared.router.next_rotation());
        attempts.begin(node.id);
        let request = v1::ListKeysRequest {
            bucket: self.client.bucket().to_owned(),
            prefix: self.options.prefix.clone(),
            page_token: self.options.page_token.clone(),
            page_size: self.options.page_size,
            limit: self.options.limit,
            with_contexts: self.with_contexts,
        };
        let stub = shared.router.nodes.stub(&node);
        let request = async { Ok(stub.grpc().list_keys(request).await?.into_inner()) };
        match shared
            .attempt(&node, attempt_timeout, full_timeout, request)
            .await
        {
            Ok(pages) => Ok(OpenStream { node, pages }),
            Err(failure) => Err((failure, node)),
        }
    }

    async fn read(
        &mut self,
        mut open: OpenStream,
        attempt_timeout: Duration,
        full_timeout: Duration,
    ) -> Result<v1::ListKeysResponse, (AttemptFailure, Arc<Node>)> {
        let request = async {
            let page = open.pages.message().await?;
            if page.as_ref().is_some_and(is_complete_without_keys) {
                // A page without keys and a token completes the listing only if no error follows.
                open.pages.message().await?;
            }
            Ok(page)
        };
        let page = match self
            .client
            .shared
            .attempt(&open.node, attempt_timeout, full_timeout, request)
            .await
        {
            Ok(Some(page)) if self.with_contexts && page.contexts.len() < page.keys.len() => {
                let failure = AttemptFailure::node_too_old("its listing lacks the keys' contexts");
                return Err((failure, open.node));
            }
            Ok(Some(page)) => page,
            Ok(None) => {
                let message = "the node ended the stream before the listing was complete".to_owned();
                let failure = AttemptFailure::local(Origin::Transport, Code::Unavailable, message);
                return Err((failure, open.node));
            }
            Err(failure) => return Err((failure, open.node)),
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
