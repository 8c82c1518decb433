//! Lists keys one partition at a time, merging pages from enough replicas that no acknowledged key is missed.
//!
//! A task fills a channel that holds one page, so a slow client slows down the listing and memory stays
//! bounded. A listing whose client stops reading ends after [`STALL_TIMEOUT`].

pub(crate) mod count;
mod scanner;

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_core::{
    bucket::Conflict,
    listing::{ListingStep, Position, PrefixSet, RangeListing, ScannedKey},
    mutant,
    types::PartitionId,
    version::{Context, ContextScope, Sibling},
};
use dynamo_proto::v1;
use futures::{FutureExt as _, Stream, StreamExt as _, stream::once};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use self::scanner::Scanner;
use crate::{
    cluster::ActiveRings,
    config::REQUEST_TIMEOUT_MS_MAX,
    coordinator::{
        Coordinator, Permit,
        read::{self, ReadPurpose},
    },
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
    net::ConnectionInfo,
    telemetry::metrics::ClientOperation,
};

/// Number of pages that are buffered for the client.
const PAGES_BUFFERED: usize = 1;
/// The listing is aborted if the client reads no page for this long.
const STALL_TIMEOUT: Duration = Duration::from_millis(REQUEST_TIMEOUT_MS_MAX);
/// A page is sent once it reaches this size, regardless of its number of keys. Clients accept 4 MiB by
/// default.
const PAGE_BYTES: usize = 1 << 20;
/// After this long without a page, a partial or empty page is sent as a keepalive, because clients time out
/// after a few seconds.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// The replicas of this many partitions receive their first request in parallel, when the listing starts.
const PREFETCH_PARTITIONS: usize = 32;
/// Estimated memory of a listing that waits for its client: the buffered replica pages and response pages.
pub(crate) const BLOCKED_LISTING_BYTES: usize = 2 << 20;

/// A validated listing request.
pub(crate) struct Listing {
    pub(crate) bucket: String,
    pub(crate) prefixes: PrefixSet,
    pub(crate) page_token: Bytes,
    pub(crate) page_size: u32,
    pub(crate) limit: u64,
    /// Whether the listing returns each key's causal context along with the key.
    pub(crate) with_contexts: bool,
    /// Whether the pages yield to applications.
    pub(crate) is_background: bool,
    /// The client's connection. `None` for a listing that the node itself consumes.
    pub(crate) connection: Option<ConnectionInfo>,
}

type PageSender = mpsc::Sender<Result<v1::ListKeysResponse, Status>>;

/// Starts a listing. It holds its concurrency `permit` until it ends or the client stops reading.
///
/// # Errors
/// INVALID_ARGUMENT if the page token is malformed. UNAVAILABLE in a new region that lacks data.
pub(crate) fn stream(
    coordinator: Arc<Coordinator>,
    rings: Arc<ActiveRings>,
    listing: Listing,
    permit: Permit,
) -> Result<impl Stream<Item = Result<v1::ListKeysResponse, Status>> + Send + 'static, Failure> {
    coordinator.replica.check_region_complete()?;
    let after = match &listing.page_token {
        token if token.is_empty() => None,
        token => Some(
            Position::decode(token.clone())
                .map_err(|error| Failure::invalid(format!("the page token is not valid: {error}")))?,
        ),
    };
    let (page_sender, pages) = mpsc::channel(PAGES_BUFFERED);
    let (end_sender, end_receiver) = oneshot::channel::<Option<Failure>>();
    tokio::spawn(async move {
        let started = Instant::now();
        let mut pager = Pager {
            coordinator: Arc::clone(&coordinator),
            is_stalled: false,
            pages: page_sender,
            page: v1::ListKeysResponse::default(),
            scope: rings.context_scope(),
            bytes: 0,
            last_sent_at: started,
            last: after,
            remaining: listing.limit,
            listing,
        };
        let mut result = list(&coordinator, rings, &mut pager).await;
        if pager.is_stalled {
            result = Err(stalled_failure());
        }
        let label = match &result {
            Ok(()) => "ok",
            Err(failure) => failure.reason.name(),
        };
        coordinator
            .metrics
            .record_request(ClientOperation::ListKeys, label, started.elapsed());
        let final_failure = pager.finish(result).await;
        drop(permit);
        let _ = end_sender.send(final_failure);
    });
    let final_failure = async move { end_receiver.await.unwrap_or_else(|_| Some(interrupted_failure())) };
    let final_failure = final_failure.map(|failure| failure.map(|failure| Err(failure.into())));
    Ok(ReceiverStream::new(pages).chain(once(final_failure).filter_map(ready)))
}

/// Collects the keys of a listing into pages and sends them to the client.
struct Pager {
    coordinator: Arc<Coordinator>,
    /// True if the client has read no page for [`STALL_TIMEOUT`], which aborts the listing.
    is_stalled: bool,
    pages: PageSender,
    page: v1::ListKeysResponse,
    scope: ContextScope,
    /// The total size of the keys and contexts in `page`.
    bytes: usize,
    /// When the listing last sent a page to the client. Determines when a keepalive page is due.
    last_sent_at: Instant,
    /// The resume position: all keys up to it are in this page or an earlier page.
    last: Option<Position>,
    remaining: u64,
    listing: Listing,
}

impl Pager {
    /// Sends a page. Returns false if the client has disconnected or stopped reading.
    async fn send(&mut self, page: Result<v1::ListKeysResponse, Status>) -> bool {
        // While the client is behind, the listing's buffers count against the budget for responses.
        let connection = self.listing.connection.as_ref();
        let _hold = connection
            .filter(|_| self.pages.capacity() == 0)
            .map(|connection| {
                self.coordinator
                    .memory
                    .responses
                    .hold(connection, BLOCKED_LISTING_BYTES)
            });
        let result = timeout(STALL_TIMEOUT, self.pages.send(page)).await;
        self.is_stalled = result.is_err();
        if self.is_stalled {
            Limit::StalledListing.record();
        }
        matches!(result, Ok(Ok(())))
    }

    /// Adds a key to the page. Returns false if the listing's limit was already reached or the client has
    /// disconnected.
    async fn add(&mut self, scanned: ScannedKey) -> bool {
        if self.remaining == 0 {
            return false;
        }
        self.remaining -= 1;
        let ScannedKey { position, state } = scanned;
        let key = position.key();
        self.bytes += key.len();
        self.page.keys.push(key);
        if self.listing.with_contexts {
            let seen = state.context_seen();
            let context = Context { seen }.encode(self.scope, position.hash());
            self.bytes += context.len();
            self.page.contexts.push(context);
        }
        self.last = Some(position);
        if self.page.keys.len() < self.listing.page_size as usize && self.bytes < PAGE_BYTES {
            return true;
        }
        self.send_page().await
    }

    /// Records that all keys up to `position` have been added, and sends a keepalive page if one is due.
    /// Returns false if the client has disconnected.
    async fn advance_to(&mut self, position: Option<&Position>) -> bool {
        if position > self.last.as_ref() {
            self.last = position.cloned();
        }
        self.last.is_none() || self.last_sent_at.elapsed() < KEEPALIVE_INTERVAL || self.send_page().await
    }

    async fn send_page(&mut self) -> bool {
        self.bytes = 0;
        let page = v1::ListKeysResponse {
            next_page_token: self.token(),
            ..std::mem::take(&mut self.page)
        };
        let keys = page.keys.len();
        let is_sent = self.send(Ok(page)).await;
        self.last_sent_at = Instant::now();
        if is_sent && self.listing.is_background {
            self.coordinator.queues.background.pace_listing(keys).await;
        }
        is_sent
    }

    fn token(&self) -> Bytes {
        self.last
            .as_ref()
            .map_or_default(|position| position.as_bytes().clone())
    }

    /// Sends the last page, and then the failure, if any. The page's token is empty only if the listing is
    /// complete, so a listing that fails before its first key sends only the failure. If the client has
    /// stopped reading, returns the failure that ends the stream.
    async fn finish(mut self, result: Result<(), Failure>) -> Option<Failure> {
        if self.is_stalled {
            return result.err();
        }
        let is_complete = result.is_ok() && self.remaining > 0;
        let page = v1::ListKeysResponse {
            next_page_token: if is_complete { Bytes::new() } else { self.token() },
            ..std::mem::take(&mut self.page)
        };
        let should_send_page = result.is_ok() || !page.next_page_token.is_empty();
        // A disconnected client needs neither the page nor the failure.
        if (!should_send_page || self.send(Ok(page)).await)
            && let Err(failure) = result
        {
            self.send(Err(failure.into())).await;
        }
        self.is_stalled.then(stalled_failure)
    }
}

/// Returns the failure for a listing whose task exited without a result, leaving the listing incomplete.
fn interrupted_failure() -> Failure {
    let message =
        "the listing was interrupted on this node; resume from the last page's token on another node";
    Failure::new(Reason::NotReady, message)
}

fn stalled_failure() -> Failure {
    let waited_s = STALL_TIMEOUT.as_secs();
    let message = format!(
        "key listing aborted: the client read no page for {waited_s} s; resume from the last page's token"
    );
    Failure::new(Reason::ReadTimedOut, message)
}

/// Lists the keys after the pager's position. If reads move to another ring, the former primaries may erase
/// their copies, so the listing resumes with the new ring.
async fn list(
    coordinator: &Arc<Coordinator>,
    mut rings: Arc<ActiveRings>,
    pager: &mut Pager,
) -> Result<(), Failure> {
    while let Some(newer) = list_on_ring(coordinator, &rings, pager).await? {
        rings = newer;
    }
    Ok(())
}

/// Lists keys into `pager`, partition by partition, using `rings`. Returns `None` once the listing has ended,
/// or the current rings to resume with if the ring that serves reads has changed.
async fn list_on_ring(
    coordinator: &Arc<Coordinator>,
    rings: &ActiveRings,
    pager: &mut Pager,
) -> Result<Option<Arc<ActiveRings>>, Failure> {
    let ring = rings.read_placement()?.ring();
    let mut after = pager.last.clone();
    let first = after
        .as_ref()
        .map_or(0, |after| ring.partition_of(after.hash()).0);
    let partitions = (first..ring.partitions()).map(PartitionId);
    let Listing { bucket, prefixes, .. } = &pager.listing;
    let policy = coordinator.cluster.bucket(bucket);
    // A value that lost against a concurrent delete is still stored. A listing with contexts includes its
    // key, so that the caller can delete it.
    let hides_lww_losers = !pager.listing.with_contexts;
    let quorum = coordinator
        .replica
        .widen(rings, bucket, rings.quorum_of(&policy)?);
    let (replicas, needed) = (quorum.n, quorum.not_found_quorum());
    let mut scanner = Scanner::new(coordinator, rings.me(), ring.members().len(), bucket, prefixes);
    let primaries = |scanner: &Scanner, partition| {
        let mut primaries = coordinator
            .cluster
            .read_candidates(rings, partition, Some(replicas))?
            .primaries;
        scanner.rank(&mut primaries);
        Ok::<_, Failure>(primaries)
    };
    for partition in partitions.clone().take(PREFETCH_PARTITIONS) {
        let reachable = primaries(&scanner, partition)?.into_iter();
        for primary in reachable
            .filter(|primary| primary.reachable)
            .take(needed as usize)
        {
            scanner.prefetch(&primary.member, after.as_ref());
        }
    }
    for partition in partitions {
        let (hashes, now_ms) = (
            ring.range(partition),
            coordinator.cluster.clock.expired_until_ms(),
        );
        let mut listing = RangeListing::new(primaries(&scanner, partition)?, needed, after.take(), now_ms);
        loop {
            match listing.progress() {
                ListingStep::Pages => {}
                ListingStep::Done => break,
                ListingStep::Unavailable { needed, got, .. } => {
                    let message = format!(
                        "cannot list partition {}: {got} replicas are available and {needed} are required; \
                         resume from the last page's token",
                        partition.0
                    );
                    return Err(Failure::new(Reason::QuorumNotMet, message));
                }
            }
            for (member, page) in scanner.pages(&hashes, listing.next_requests()).await {
                listing.add_page(&member, page);
            }
            let current = coordinator.cluster.serving_rings()?;
            if !current.has_same_read_ring(rings) {
                return Ok(Some(current));
            }
            while let Some(scanned) = listing.next_key() {
                let is_hidden =
                    if policy.conflict == Conflict::Lww && scanned.state.lww_winner(now_ms).is_none() {
                        hides_lww_losers
                    } else {
                        is_late_attempt(coordinator, &scanned).await
                    };
                if !is_hidden && !pager.add(scanned).await {
                    return Ok(None);
                }
            }
            if !pager.advance_to(listing.decided()).await {
                return Ok(None);
            }
        }
    }
    Ok(None)
}

/// Returns true if a key that was deleted concurrently has no value according to a get. Its value may be the
/// late attempt of a deleted write, which only a get can recognize.
async fn is_late_attempt(coordinator: &Arc<Coordinator>, scanned: &ScannedKey) -> bool {
    mutant!("ListingReturnsLateAttempt", return false);
    if !scanned.state.siblings().values().any(Sibling::is_tombstone) {
        return false;
    }
    let get = v1::GetRequest {
        bucket: scanned.position.bucket().to_owned(),
        key: scanned.position.key(),
        ..v1::GetRequest::default()
    };
    let deadline = Deadline::after(KEEPALIVE_INTERVAL);
    let result = Box::pin(read::read(coordinator, get, ReadPurpose::Get, deadline)).await;
    result.is_err_and(|failure| failure.not_found.is_some())
}
