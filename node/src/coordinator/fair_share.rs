//! Makes the requests of a bulk load wait while it slows down other buckets. [`policy`] has the rules.

mod policy;

use dynamo_clock as clock;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use self::policy::{Entered, FlowId, Scheduler, Started};
use crate::{
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
    telemetry::timeline::{Timeline, WaitCause},
};

type StartSignal = oneshot::Sender<Started>;

/// Shares one node among the buckets whose requests it receives from clients.
#[derive(Default)]
pub(crate) struct FairShare(Mutex<Scheduler<StartSignal>>);

/// A request that counts against its bucket's share until this guard is dropped.
pub(crate) struct ShareSlot<'a> {
    scheduler: &'a Mutex<Scheduler<StartSignal>>,
    flow: FlowId,
    batch_keys: usize,
    state: SlotState,
    has_succeeded: bool,
    /// True if the request belongs to a light workload beside a bulk load.
    pub(crate) is_protected: bool,
}

enum SlotState {
    Waiting(u64, oneshot::Receiver<Started>),
    Running(Started, Instant),
}

impl FairShare {
    /// Waits until a request may start. `batch_keys` is the size of its batch, or 1. Returns `None` if the
    /// node already tracks the maximum number of buckets.
    ///
    /// A request waits for at most half of its remaining time, and then starts regardless.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED instead, for a key of a batch. Starting whole batches would defeat the limit.
    pub(crate) async fn acquire(
        &self,
        bucket: &str,
        is_write: bool,
        batch_keys: usize,
        deadline: Deadline,
        timeline: &Timeline,
    ) -> Result<Option<ShareSlot<'_>>, Failure> {
        let Some(mut slot) = self.enter(bucket, is_write, batch_keys) else {
            return Ok(None);
        };
        if matches!(slot.state, SlotState::Waiting(..)) {
            let _wait = timeline.begin(WaitCause::Queue);
            // Boxed, so that it does not enlarge the future of every request.
            Box::pin(slot.wait(deadline)).await?;
        }
        Ok(Some(slot))
    }

    /// Returns true while the requests of a bulk load may have to wait.
    pub(crate) fn is_limiting(&self) -> bool {
        self.0.lock().is_limiting(clock::monotonic_ms())
    }

    fn enter(&self, bucket: &str, is_write: bool, batch_keys: usize) -> Option<ShareSlot<'_>> {
        let (mut scheduler, now_ms) = (self.0.lock(), clock::monotonic_ms());
        let (flow, entered) = scheduler.enter(bucket, is_write, batch_keys, now_ms)?;
        let (state, is_protected) = match entered {
            Entered::Started {
                started,
                is_protected,
            } => (SlotState::Running(started, Instant::now()), is_protected),
            Entered::MustWait => {
                let (sender, receiver) = oneshot::channel();
                let position = scheduler.enqueue(flow, sender);
                wake(&mut scheduler, flow, now_ms);
                (SlotState::Waiting(position, receiver), false)
            }
        };
        Some(ShareSlot {
            scheduler: &self.0,
            flow,
            batch_keys,
            state,
            has_succeeded: false,
            is_protected,
        })
    }
}

/// Starts the waiting requests of `flow` that its limit allows.
fn wake(scheduler: &mut Scheduler<StartSignal>, flow: FlowId, now_ms: u64) {
    while let Some((waiter, started)) = scheduler.start_next(flow, now_ms) {
        // Cannot fail: a slot leaves the queue, under the same lock, before it drops its receiver.
        let _ = waiter.send(started);
    }
}

impl ShareSlot<'_> {
    async fn wait(&mut self, deadline: Deadline) -> Result<(), Failure> {
        let SlotState::Waiting(position, receiver) = &mut self.state else {
            return Ok(());
        };
        let result = tokio::time::timeout(deadline.remaining() / 2, &mut *receiver).await;
        let started = if let Ok(Ok(started)) = result {
            started
        } else if self.batch_keys > 1 {
            Limit::FairShare.record();
            let message = "the request timed out waiting for its bucket's share of a busy node; send fewer \
                           batches at a time, or retry later";
            return Err(Failure::new(Reason::Overloaded, message).not_applied());
        } else {
            let mut scheduler = self.scheduler.lock();
            scheduler.dequeue(self.flow, *position);
            let started = receiver.try_recv();
            started.unwrap_or_else(|_| scheduler.start(self.flow, clock::monotonic_ms()))
        };
        self.state = SlotState::Running(started, Instant::now());
        Ok(())
    }

    /// Ends a request that succeeded, so that its latency counts.
    pub(crate) fn finish(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for ShareSlot<'_> {
    fn drop(&mut self) {
        let (mut scheduler, now_ms) = (self.scheduler.lock(), clock::monotonic_ms());
        let started = match &mut self.state {
            SlotState::Running(started, at) => {
                if self.has_succeeded {
                    scheduler.on_success(self.flow, *started, at.elapsed().as_micros() as u64, now_ms);
                }
                Some(*started)
            }
            SlotState::Waiting(position, receiver) => {
                scheduler.dequeue(self.flow, *position);
                receiver.try_recv().ok()
            }
        };
        scheduler.leave(self.flow, self.batch_keys, started, now_ms);
        wake(&mut scheduler, self.flow, now_ms);
    }
}
