//! Decides whether and when an authorized client request starts. [`admit`] applies all limits in order, and
//! each submodule keeps the state of one limit.

mod background;
mod bucket_limits;
mod concurrency;
mod full_bucket;
mod pacing;

use std::sync::Arc;

use bytes::Bytes;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::sleep,
};

pub(crate) use self::concurrency::{Permit, RequestLimiter};
use self::{
    background::{BackgroundQueue, BackgroundTurn, LatencySample},
    bucket_limits::BucketLimiter,
    concurrency::{SharedPermit, SharedPermitGuard},
};
use super::Coordinator;
use crate::{
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
    replica::LocalReplica,
    telemetry::timeline::{Timeline, WaitCause},
};

/// The state of the limits for which requests can wait.
pub(crate) struct AdmissionQueues {
    pub(crate) background: BackgroundQueue,
    pub(crate) buckets: BucketLimiter,
    /// One permit for each KiB that waiting requests may hold.
    waiting_kib: Semaphore,
    waiting_kib_max: usize,
}

/// The properties of a request that the limits depend on.
pub(crate) struct Demand<'a> {
    pub(crate) bucket: &'a str,
    /// Empty if the request has no single key.
    pub(crate) key: &'a Bytes,
    /// The prefix of the caller's grant, under which buckets share limits.
    pub(crate) grant_prefix: Option<String>,
    pub(crate) kind: DemandKind,
    /// The context that a conditional write must match. Empty if it has none, or several.
    pub(crate) condition: &'a Bytes,
    pub(crate) value_bytes: usize,
    pub(crate) is_background: bool,
    pub(crate) deadline: Deadline,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DemandKind {
    Read,
    /// A listing or an inspection, whose duration does not indicate the node's load.
    Scan,
    /// The start of a watch. Watches have their own concurrency limits.
    Watch,
    /// A write that cannot enlarge its bucket.
    Shrink,
    /// A conditional write, which enlarges its bucket unless it replaces a value of at least its own size.
    Replace,
    Grow,
    /// A change of the bucket's policy. No limit applies, so that an overloaded bucket can be reconfigured.
    Policy,
}

/// The resources of a running request, which are released on drop.
pub(crate) struct Admitted<'a> {
    pub(crate) permit: Permit,
    _batch_permit: Option<SharedPermitGuard<'a>>,
    _sample: Option<LatencySample<'a>>,
}

/// The resources that the keys of a batch share.
pub(crate) struct AdmittedBatch {
    turn: Option<BackgroundTurn>,
    permit: SharedPermit,
}

/// Waits until a request, or one key of `batch`, may start. All waits precede the concurrency limit, so that a
/// waiting request cannot cause others to be shed.
///
/// # Errors
/// QUOTA_EXCEEDED or OVERLOADED. Nothing has been written.
pub(crate) async fn admit<'a>(
    coordinator: &'a Arc<Coordinator>,
    demand: Demand<'_>,
    batch: Option<&'a AdmittedBatch>,
    timeline: &Timeline,
) -> Result<Admitted<'a>, Failure> {
    if demand.kind == DemandKind::Policy {
        return Ok(Admitted {
            permit: Permit::NONE,
            _batch_permit: None,
            _sample: None,
        });
    }
    let (queues, limiter) = (&coordinator.queues, &coordinator.limiter);
    let limits = queues
        .buckets
        .limits_of(demand.bucket, demand.grant_prefix.as_deref());

    // 1. The storage quota.
    let full_size = match (&limits, demand.kind) {
        (Some(limits), DemandKind::Grow | DemandKind::Replace) => match queues.buckets.full_size(limits)? {
            Some(bytes) if demand.kind == DemandKind::Grow => return Err(limits.quota_exceeded(bytes)),
            size => size,
        },
        _ => None,
    };

    // 2. Background work yields to applications. Waits are boxed, to keep the future of a request small.
    // A listing yields between its pages instead.
    if demand.is_background && demand.kind != DemandKind::Scan {
        if let Some(turn) = batch.and_then(|batch| batch.turn.as_ref()) {
            Box::pin(queues.background.pace(turn, &demand, timeline)).await;
        } else if queues.background.is_paced() {
            let _memory = queues.hold_while_waiting(demand.value_bytes)?;
            Box::pin(queues.background.wait(&demand, timeline)).await?;
        }
    }

    // 3. The bucket's rate limit.
    if let Some(limits) = &limits {
        let delay = queues.buckets.take_token(limits, demand.deadline)?;
        if !delay.is_zero() {
            let _memory = queues.hold_while_waiting(demand.value_bytes)?;
            let _wait = timeline.begin(WaitCause::Queue);
            Box::pin(sleep(delay)).await;
        }
    }

    // 4. The node's concurrency limit, and the bucket's and the key's share of it.
    let batch_permit = batch
        .map(|batch| {
            batch
                .permit
                .join(limiter, demand.bucket, !timeline.queue_time().is_zero())
        })
        .transpose()?;
    let permit = match demand.kind {
        DemandKind::Watch => Permit::NONE,
        DemandKind::Scan => limiter
            .acquire(Some(demand.bucket), Some(demand.deadline))?
            .untimed(),
        _ if batch.is_some() => Permit::NONE,
        _ => limiter.acquire(Some(demand.bucket), Some(demand.deadline))?,
    };
    let is_brief = !matches!(demand.kind, DemandKind::Watch | DemandKind::Scan);
    let permit = if is_brief {
        limiter.add_key(permit, demand.bucket, demand.key)?
    } else {
        permit
    };

    // 5. A full bucket accepts a conditional write that does not enlarge it, such as the renewal of a lease.
    // This takes a read, which the limits above must cover.
    if let (Some(limits), Some(bytes)) = (&limits, full_size)
        && Box::pin(timeline.scope(full_bucket::can_grow(coordinator, &demand)))
            .await
            .map_err(Failure::not_applied)?
    {
        return Err(limits.quota_exceeded(bytes));
    }

    let is_write = demand.kind != DemandKind::Read;
    Ok(Admitted {
        permit,
        _batch_permit: batch_permit,
        _sample: (is_brief && !demand.is_background).then(|| queues.background.sample(is_write)),
    })
}

/// Queues or sheds a batch of `keys` as a whole, which is cheaper than for each key. Each key must then pass
/// [`admit`].
///
/// # Errors
/// OVERLOADED. Nothing has been written.
pub(crate) async fn admit_batch(
    coordinator: &Coordinator,
    demand: Demand<'_>,
    keys: usize,
) -> Result<AdmittedBatch, Failure> {
    let queues = &coordinator.queues;
    let turn = if demand.is_background && queues.background.is_paced() {
        let _memory = queues.hold_while_waiting(demand.value_bytes)?;
        Some(queues.background.take_turn(&demand, keys).await?)
    } else {
        None
    };
    // The batch holds a permit only while one of its keys runs.
    drop(coordinator.limiter.acquire(Some(demand.bucket), None)?.untimed());
    Ok(AdmittedBatch {
        turn,
        permit: SharedPermit::default(),
    })
}

impl AdmissionQueues {
    /// `request_bytes_max` is the node's memory budget for requests, of which waiting requests may hold half.
    pub(super) fn new(replica: &Arc<LocalReplica>, request_bytes_max: usize) -> Self {
        let waiting_kib_max = request_bytes_max / 2 / 1024;
        Self {
            background: BackgroundQueue::new(
                Arc::clone(&replica.cluster),
                replica.config.limits.fair_sharing,
            ),
            buckets: BucketLimiter::new(Arc::clone(replica)),
            waiting_kib: Semaphore::new(waiting_kib_max),
            waiting_kib_max,
        }
    }

    fn hold_while_waiting(&self, bytes: usize) -> Result<SemaphorePermit<'_>, Failure> {
        let kib = (bytes / 1024).min(self.waiting_kib_max);
        self.waiting_kib.try_acquire_many(kib as u32).map_err(|_| {
            let message = "request rejected: too many large requests are waiting for a rate limit or as \
                           background work; retry later with less concurrency";
            Failure::new(Reason::Overloaded, message)
                .at_limit(Limit::WaitingBytes)
                .not_applied()
        })
    }
}
