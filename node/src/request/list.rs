//! Listings: partition after partition, merging pages of enough replicas that no acknowledged key is missed.
//!
//! A task fills a channel that holds two pages. So a slow client slows down the listing, and memory stays
//! bounded. A client that does not read at all loses its place.

use std::{future::ready, ops::RangeInclusive, sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_core::{
    coordinator::FailureKind,
    listing::{ListingStep, PageRequest, Position, RangeListing, ScanPage, ScannedKey},
    types::{ClusterId, MemberId, PartitionId},
    version::{Context, KeyState},
};
use dynamo_proto::{peer, v1};
use futures::{
    FutureExt as _, Stream, StreamExt as _,
    future::join_all,
    stream::{self, once},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::{
    clock::wall_ms,
    config::REQUEST_TIMEOUT_MS_MAX,
    failure::{Failure, Reason},
    node::{Node, Permit, RingsInUse},
    telemetry::metrics::ClientOperation,
};

/// Pages that wait for the client.
const PAGES_BUFFERED: usize = 2;
/// A client that takes no page for this long does not get the others.
const UNREAD_MAX: Duration = Duration::from_millis(REQUEST_TIMEOUT_MS_MAX);
/// A page of keys that are this long together is sent, however few they are: clients take 4 MiB by default.
const PAGE_BYTES: usize = 1 << 20;
/// A client that has had no page for this long gets what there is, if only the word that it goes on: clients
/// wait no longer than some seconds.
const SILENCE_MAX: Duration = Duration::from_millis(500);
/// Partitions whose first pages are fetched while the client is still given an earlier one's keys.
const PARTITIONS_AHEAD: usize = 8;
/// Keys that one call to a replica returns.
const SCAN_KEYS: u32 = 500;

/// A listing, checked.
#[derive(Debug, Clone)]
pub(crate) struct Listing {
    pub(crate) bucket: String,
    pub(crate) prefix: Bytes,
    pub(crate) page_token: Bytes,
    pub(crate) page_size: u32,
    pub(crate) limit: u64,
    /// Each key comes with a context.
    pub(crate) with_contexts: bool,
}

type PageSender = mpsc::Sender<Result<v1::ListKeysResponse, Status>>;

/// Starts a listing, which holds its place among the requests in flight until it ends, or nobody reads it.
///
/// # Errors
/// INVALID_ARGUMENT for a page token that is not one.
pub(crate) fn stream(
    node: Arc<Node>,
    in_use: Arc<RingsInUse>,
    listing: Listing,
    permit: Permit,
) -> Result<impl Stream<Item = Result<v1::ListKeysResponse, Status>> + Send + 'static, Failure> {
    let after = match &listing.page_token {
        token if token.is_empty() => None,
        token => Some(
            Position::decode(token.clone())
                .map_err(|error| Failure::invalid(format!("the page token is not valid: {error}")))?,
        ),
    };
    let (pages_in, pages) = mpsc::channel(PAGES_BUFFERED);
    let (ended_in, ended) = oneshot::channel::<Option<Failure>>();
    tokio::spawn(async move {
        let started = Instant::now();
        let mut pager = Pager {
            unread: false,
            pages: pages_in,
            page: v1::ListKeysResponse::default(),
            cluster: in_use.cluster_id(),
            bytes: 0,
            sent: started,
            last: after.clone(),
            left: listing.limit,
            listing,
        };
        let mut result = list(&node, &in_use, after, &mut pager).await;
        if pager.unread {
            result = Err(unread());
        }
        let word = match &result {
            Ok(()) => "ok",
            Err(failure) => failure.reason.name(),
        };
        node.metrics
            .request(ClientOperation::ListKeys, word, started.elapsed());
        let unsent = pager.finish(result).await;
        drop(permit);
        let _ = ended_in.send(unsent);
    });
    let unsent = async move { ended.await.unwrap_or_else(|_| Some(broken_off())) };
    let unsent = unsent.map(|failure| failure.map(|failure| Err(failure.into())));
    Ok(ReceiverStream::new(pages).chain(once(unsent).filter_map(ready)))
}

/// Collects keys into pages.
struct Pager {
    /// The client took no page for too long.
    unread: bool,
    pages: PageSender,
    page: v1::ListKeysResponse,
    cluster: ClusterId,
    /// Of its keys and contexts.
    bytes: usize,
    /// When the last page was.
    sent: Instant,
    /// Everything up to here is in this page or in an earlier one.
    last: Option<Position>,
    left: u64,
    listing: Listing,
}

impl Pager {
    /// False if the client is gone, or does not read.
    async fn send(&mut self, page: Result<v1::ListKeysResponse, Status>) -> bool {
        let sent = timeout(UNREAD_MAX, self.pages.send(page)).await;
        self.unread = sent.is_err();
        matches!(sent, Ok(Ok(())))
    }

    /// Takes a key; false once the client has all it asked for, or is gone.
    async fn add(&mut self, found: ScannedKey) -> bool {
        if self.left == 0 {
            return false;
        }
        self.left -= 1;
        let ScannedKey { position, state } = found;
        let key = position.key();
        self.bytes += key.len();
        self.page.keys.push(key);
        if self.listing.with_contexts {
            let seen = state.context_seen();
            let context = Context { seen }.encode(self.cluster, position.hash());
            self.bytes += context.len();
            self.page.contexts.push(context);
        }
        self.last = Some(position);
        if self.page.keys.len() < self.listing.page_size as usize && self.bytes < PAGE_BYTES {
            return true;
        }
        self.send_page().await
    }

    /// Notes that all keys up to a position have been given; false if the client is gone.
    async fn looked(&mut self, position: Option<&Position>) -> bool {
        if position.is_some() {
            self.last = position.cloned();
        }
        self.last.is_none() || self.sent.elapsed() < SILENCE_MAX || self.send_page().await
    }

    async fn send_page(&mut self) -> bool {
        self.bytes = 0;
        let page = v1::ListKeysResponse {
            next_page_token: self.token(),
            ..std::mem::take(&mut self.page)
        };
        let sent = self.send(Ok(page)).await;
        self.sent = Instant::now();
        sent
    }

    fn token(&self) -> Bytes {
        self.last
            .as_ref()
            .map(|position| position.as_bytes().clone())
            .unwrap_or_default()
    }

    /// Sends the last page, whose token is empty only if the listing is complete: a listing that fails before
    /// its first key has no such page, only the failure. Gives back why it ends early if nobody reads that
    /// either.
    async fn finish(mut self, result: Result<(), Failure>) -> Option<Failure> {
        if self.unread {
            return result.err();
        }
        let complete = result.is_ok() && self.left > 0;
        let page = v1::ListKeysResponse {
            next_page_token: if complete { Bytes::new() } else { self.token() },
            ..std::mem::take(&mut self.page)
        };
        let tells = result.is_ok() || !page.next_page_token.is_empty();
        // A client that is gone needs neither.
        if (!tells || self.send(Ok(page)).await)
            && let Err(failure) = result
        {
            self.send(Err(failure.into())).await;
        }
        self.unread.then(unread)
    }
}

/// The task that lists is gone without a word: what was sent is not all.
fn broken_off() -> Failure {
    let message = "the listing broke off at this node; go on from the last page's token, at another node";
    Failure::new(Reason::NotReady, message)
}

fn unread() -> Failure {
    let waited_s = UNREAD_MAX.as_secs();
    let message = format!("no page was taken for {waited_s} s; go on from the last page's token");
    Failure::new(Reason::ReadTimedOut, message)
}

async fn list(
    node: &Arc<Node>,
    in_use: &Arc<RingsInUse>,
    after: Option<Position>,
    pager: &mut Pager,
) -> Result<(), Failure> {
    let ring = in_use.reading()?.ring();
    let first = after
        .as_ref()
        .map_or(PartitionId(0), |position| ring.partition_of(position.hash()));
    let wanted = (pager.listing.bucket.clone(), pager.listing.prefix.clone());
    let begun = (first.0..ring.partitions()).map(PartitionId).map(|partition| {
        let after = after.clone().filter(|_| partition == first);
        begin(node, in_use, &wanted, partition, after)
    });
    // Most buckets have few keys in each partition: to wait for one after the other would take longer than all else.
    let mut begun = stream::iter(begun).buffered(PARTITIONS_AHEAD);
    while let Some(partition) = begun.next().await {
        if !partition?.finish(pager).await? {
            break;
        }
    }
    Ok(())
}

/// The listing of one partition.
struct PartitionListing<'a> {
    node: &'a Arc<Node>,
    in_use: &'a Arc<RingsInUse>,
    bucket: &'a str,
    prefix: &'a Bytes,
    id: PartitionId,
    listing: RangeListing,
}

/// Begins to list a partition: the first pages are here.
async fn begin<'a>(
    node: &'a Arc<Node>,
    in_use: &'a Arc<RingsInUse>,
    (bucket, prefix): &'a (String, Bytes),
    partition: PartitionId,
    after: Option<Position>,
) -> Result<PartitionListing<'a>, Failure> {
    let policy = node.bucket(bucket);
    let listing = RangeListing::new(
        node.read_candidates(in_use, partition, policy.n)?.primaries,
        in_use.quorum_of(&policy)?.absence(),
        after,
        wall_ms(),
    );
    let mut begun = PartitionListing {
        node,
        in_use,
        bucket,
        prefix,
        id: partition,
        listing,
    };
    begun.fetch_next().await?;
    Ok(begun)
}

impl PartitionListing<'_> {
    /// Lists all of it; false once the client has all it asked for.
    async fn finish(mut self, pager: &mut Pager) -> Result<bool, Failure> {
        loop {
            while let Some(found) = self.listing.next_key() {
                if !pager.add(found).await {
                    return Ok(false);
                }
            }
            if !pager.looked(self.listing.decided()).await {
                return Ok(false);
            }
            match self.listing.progress() {
                ListingStep::Pages => self.fetch_next().await?,
                ListingStep::Done => return Ok(true),
                ListingStep::Unavailable { needed, got, .. } => {
                    let message = format!(
                        "partition {} has {got} replicas that can be listed of the {needed} that are needed; go on from the \
                         last page's token",
                        self.id.0
                    );
                    return Err(Failure::new(Reason::QuorumNotMet, message));
                }
            }
        }
    }

    /// The pages that are needed next, of all replicas at once.
    async fn fetch_next(&mut self) -> Result<(), Failure> {
        let range = self.in_use.reading()?.ring().range(self.id);
        let requests = self.listing.next_requests().into_iter();
        let pages = join_all(requests.map(|request| self.fetch(&range, request))).await;
        for (member, page) in pages {
            self.listing.add_page(&member, page);
        }
        Ok(())
    }

    async fn fetch(
        &self,
        hashes: &RangeInclusive<u64>,
        request: PageRequest,
    ) -> (MemberId, Result<ScanPage, FailureKind>) {
        let node = self.node;
        let mut message = peer::ScanRequest {
            header: None,
            bucket: self.bucket.to_owned(),
            prefix: self.prefix.clone(),
            prefixes: Vec::new(),
            hash_first: *hashes.start(),
            hash_last: *hashes.end(),
            after: request
                .after
                .map(|position| position.as_bytes().clone())
                .unwrap_or_default(),
            limit: SCAN_KEYS,
        };
        let response = if request.member == *self.in_use.me() {
            node.scan_local(message).await.map_err(|failure| {
                tracing::warn!(error = failure.message, "cannot scan the local store");
                FailureKind::Storage
            })
        } else {
            match node.membership.to(&request.member) {
                Some(to) => {
                    message.header = Some(to.header());
                    node.peers
                        .scan(&to, message)
                        .await
                        .map_err(|failure| failure.kind)
                }
                None => Err(FailureKind::Unreachable),
            }
        };
        (
            request.member,
            response.and_then(|response| decode_page(response).ok_or(FailureKind::Storage)),
        )
    }
}

fn decode_page(response: peer::ScanResponse) -> Option<ScanPage> {
    let entries = response.entries.into_iter().map(|entry| {
        Some(ScannedKey {
            position: Position::decode(entry.position).ok()?,
            state: KeyState::decode(entry.state).ok()?,
        })
    });
    Some(ScanPage {
        entries: entries.collect::<Option<Vec<_>>>()?,
        position: match response.position {
            position if position.is_empty() => None,
            position => Some(Position::decode(position).ok()?),
        },
        done: response.done,
    })
}
