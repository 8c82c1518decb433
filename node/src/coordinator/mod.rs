//! Coordinates client requests: drives the core's state machines, executes their effects, and feeds the
//! results back as events. The protocol decisions are made in the core.
//!
//! ```text
//!   read ────────────────────────▶ get   quorum read and read repair
//!   write ─┬─ forwarded to a peer
//!          └─────────────────────▶ put   quorum write and hinted handoff
//!   conditional ─ per-key lock ──▶ promises and votes of a majority
//!   touch ───────────────────────▶ read, then conditional
//! ```

mod arrival;
mod bucket_limits;
pub(crate) mod conditional;
pub(crate) mod count;
mod fair_share;
mod forward;
pub(crate) mod get;
mod increment_guard;
mod increments;
mod key_locks;
mod key_semaphores;
mod limiter;
pub(crate) mod list;
pub(crate) mod locate;
mod lww;
pub(crate) mod no_op;
mod offload;
pub(crate) mod peer_request;
mod put;
pub(crate) mod read;
mod read_before_write;
mod receipt_reads;
mod retry;
mod searches;
mod skipped_reads;
mod task_set;
pub(crate) mod touch;
mod undecided;
pub(crate) mod write;

pub(crate) use arrival::Arrival;
pub(crate) use fair_share::{BatchSize, BulkLoads, ShareSlot};
pub(crate) use limiter::{KeyPermit, Permit};

use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};

use bytes::Bytes;
use dynamo_core::{
    coordinator::{FailedReplica, FailureKind, ReplicaFailure},
    retry::UNACKNOWLEDGED_INCREMENTS_MAX,
    types::KeyHash,
    version::{Context, Seen},
};
use dynamo_proto::v1;

use self::{
    bucket_limits::BucketLimiter, conditional::ConditionalState, fair_share::FairShare, key_locks::KeyLocks,
    key_semaphores::KeySemaphores, limiter::RequestLimiter, searches::SeenSearches,
    skipped_reads::SkippedReads,
};
use crate::{
    cluster::{ActiveRings, Cluster, ServedBy},
    config::Config,
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
    memory::NodeMemory,
    messages::convert,
    replica::LocalReplica,
    telemetry::metrics::{ClientOperation, Metrics},
    throttle::Throttle,
};

/// The state that the requests coordinated by this node share.
pub(crate) struct Coordinator {
    pub(crate) config: Arc<Config>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) replica: Arc<LocalReplica>,
    pub(crate) memory: NodeMemory,
    pub(crate) limiter: RequestLimiter,
    pub(crate) bucket_limiter: BucketLimiter,
    pub(crate) fair_share: FairShare,
    /// The keys for which a hedged get did not query a primary. Background read repair checks them later.
    pub(crate) skipped_reads: SkippedReads,
    metrics: Arc<Metrics>,
    throttle: Arc<Throttle>,
    key_locks: Arc<KeyLocks>,
    /// Limits the increments of each key that are applied but not yet acknowledged.
    increment_slots: KeySemaphores,
    conditional: ConditionalState,
    seen_searches: SeenSearches,
}

impl Coordinator {
    pub(crate) fn new(replica: Arc<LocalReplica>, memory: NodeMemory, throttle: Arc<Throttle>) -> Self {
        Self {
            config: Arc::clone(&replica.config),
            metrics: Arc::clone(&replica.metrics),
            cluster: Arc::clone(&replica.cluster),
            limiter: RequestLimiter::new(&replica.config),
            bucket_limiter: BucketLimiter::new(Arc::clone(&replica)),
            fair_share: FairShare::new(),
            skipped_reads: SkippedReads::default(),
            key_locks: Arc::default(),
            increment_slots: KeySemaphores::new(UNACKNOWLEDGED_INCREMENTS_MAX),
            conditional: ConditionalState::default(),
            seen_searches: SeenSearches::default(),
            replica,
            memory,
            throttle,
        }
    }

    /// Records a client request's result and latency in the metrics and the background throttle.
    pub(crate) fn record_request(&self, operation: ClientOperation, label: &'static str, latency: Duration) {
        self.metrics.record_request(operation, label, latency);
        self.throttle.record_client_latency(operation, latency);
    }

    /// Acquires a concurrency permit for a client request.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED at the limit. The request is shed immediately instead of being queued past its
    /// deadline.
    pub(crate) fn admit(&self) -> Result<Permit, Failure> {
        self.acquire_permit(false, None)
    }

    /// Like [`Self::admit`], but under overload prefers requests that have enough time left, and those that
    /// their bucket's share protects.
    pub(crate) fn admit_with_share(
        &self,
        slot: Option<&ShareSlot<'_>>,
        deadline: Deadline,
    ) -> Result<Permit, Failure> {
        self.acquire_permit(slot.is_some_and(|slot| slot.is_protected), Some(deadline))
    }

    fn acquire_permit(&self, is_protected: bool, deadline: Option<Deadline>) -> Result<Permit, Failure> {
        self.limiter.try_acquire(is_protected, deadline).map_err(|limit| {
            self.metrics.record_shed();
            Limit::RequestsInFlight.record();
            let message = format!(
                "request rejected at the concurrency limit: up to {limit} requests are in flight on this \
                 node; try another node or retry later"
            );
            Failure::new(Reason::Overloaded, message).not_applied()
        })
    }

    /// Counts an admitted request against its key until the permit is dropped.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED if the key is hot and the node is close to its limit of requests in flight.
    pub(crate) fn admit_key(&self, bucket: &str, key: &[u8]) -> Result<KeyPermit<'_>, Failure> {
        self.limiter.try_acquire_key(bucket, key).ok_or_else(|| {
            self.metrics.record_shed();
            Limit::HotKey.record();
            let message = "too many requests for this key are in flight on a busy node; retry later";
            Failure::new(Reason::Overloaded, message)
        })
    }
}

/// The failure that is reported for a member whose address is unknown.
const UNKNOWN_ADDRESS: ReplicaFailure = ReplicaFailure {
    sent: false,
    kind: FailureKind::Unreachable,
};

/// Yields once, so that a cancellation that is already in the socket's buffer drops this future before the
/// request begins.
pub(crate) async fn yield_for_cancellation() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Formats the failed replicas and their failure kinds as a suffix for an error message.
pub(crate) fn format_failed_replicas(failed: &[FailedReplica]) -> String {
    if failed.is_empty() {
        return String::new();
    }
    let descriptions: Vec<String> = failed
        .iter()
        .map(|replica| format!("{} {}", replica.member, replica.kind.as_str()))
        .collect();
    format!(" ({})", descriptions.join(", "))
}

/// Encodes the causal context for a key that has no value, after a read that found none or a delete.
fn absent_context(rings: &ActiveRings, hash: KeyHash, seen: Seen) -> Bytes {
    Context { seen }.encode_absent(rings.context_scope(), hash)
}

/// Builds the response metadata that identifies the coordinator and describes the quorum.
fn response_info(served_by: &ServedBy, bucket_version: u64) -> v1::ResponseInfo {
    v1::ResponseInfo {
        ring_epoch: served_by.ring_epoch,
        coordinator: served_by.coordinator.as_str().to_owned(),
        hops: 0,
        acks: served_by.acks,
        fallbacks_counted: served_by.fallbacks_counted,
        quorum: Some(convert::effective_quorum(&served_by.quorum)),
        fastest: served_by
            .fastest
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        bucket_version,
        fencing_token: 0,
    }
}
