//! Coordinates client requests: drives the core's state machines, executes their effects, and feeds the
//! results back as events. The protocol decisions are made in the core.
//!
//! | module | job |
//! |---|---|
//! | [`admission`] | decides whether and when a request starts |
//! | [`read`] | quorum reads, read repair and TTL renewal |
//! | [`mod@write`] | forwarding, quorum writes and hinted handoff |
//! | [`retry`] | deduplicates the attempts of a write |
//! | [`conditional`] | compare-and-set and linearizable gets, by the promises and votes of a majority |
//! | [`list`] | lists and counts keys |
//! | [`locate`] | finds all copies of a key, for diagnosis |
//!
//! The other modules are shared utilities.

pub(crate) mod admission;
pub(crate) mod conditional;
mod key_locks;
mod key_semaphores;
pub(crate) mod list;
pub(crate) mod locate;
mod offload;
pub(crate) mod read;
mod retry;
mod task_set;
pub(crate) mod write;

pub(crate) use admission::Permit;
pub(crate) use retry::arrival::Arrival;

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
    admission::{AdmissionQueues, RequestLimiter},
    conditional::ConditionalState,
    key_locks::KeyLocks,
    key_semaphores::KeySemaphores,
    locate::searches::SeenSearches,
    read::skipped_reads::SkippedReads,
};
use crate::{
    cluster::{ActiveRings, Cluster, ServedBy},
    config::Config,
    failure::Failure,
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
    pub(crate) queues: AdmissionQueues,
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
        let metrics = Arc::clone(&replica.metrics);
        Self {
            config: Arc::clone(&replica.config),
            metrics: Arc::clone(&replica.metrics),
            cluster: Arc::clone(&replica.cluster),
            limiter: RequestLimiter::new(&replica.config, move || metrics.record_shed()),
            queues: AdmissionQueues::new(&replica, memory.budget.requests),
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

    /// Acquires a concurrency permit for a further step of an admitted request, or for a watch's scan.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED at the limit. The request is shed immediately instead of being queued past its
    /// deadline.
    pub(crate) fn admit(&self) -> Result<Permit, Failure> {
        self.limiter.acquire(None, None)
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
        fastest: served_by.fastest.as_ref().map_or_default(ToString::to_string),
        bucket_version,
        fencing_token: 0,
    }
}
