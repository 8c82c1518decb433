//! Makes the requests of a bulk load wait while it slows down other buckets. [`policy`] has the rules.

mod policy;

use std::time::Duration;

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

pub(crate) use self::policy::BulkLoads;
use self::policy::{Entered, FlowId, Scheduler, Started};
use crate::{
    deadline::Deadline,
    telemetry::timeline::{Timeline, WaitCause},
};

type StartSignal = oneshot::Sender<Started>;

/// Shares one node among the buckets whose requests it receives from clients.
pub(crate) struct FairShare {
    scheduler: Mutex<Scheduler<StartSignal>>,
    /// The origin of the scheduler's clock.
    created_at: Instant,
    bulk_load: Notify,
}

/// The size of the batch that a request belongs to.
#[derive(Clone, Copy)]
pub(crate) struct BatchSize {
    pub(crate) keys: usize,
    /// The most keys that are served at a time.
    pub(crate) concurrency: usize,
}

/// A request that counts against its bucket's share until this guard is dropped.
pub(crate) struct ShareSlot<'a> {
    share: &'a FairShare,
    flow: FlowId,
    batch_keys: usize,
    state: SlotState,
    has_succeeded: bool,
    /// True if the request belongs to a light workload beside a bulk load.
    pub(crate) is_protected: bool,
}

enum SlotState {
    Waiting(u64, oneshot::Receiver<Started>),
    /// The duration is the start time on the scheduler's clock.
    Running(Started, Duration),
}

impl FairShare {
    pub(super) fn new() -> Self {
        Self {
            scheduler: Mutex::default(),
            created_at: Instant::now(),
            bulk_load: Notify::new(),
        }
    }

    /// Waits until a request may start. Returns `None` if the node already tracks the maximum number of buckets.
    ///
    /// A request waits for at most three quarters of its remaining time, and then starts regardless.
    pub(crate) async fn acquire(
        &self,
        bucket: &str,
        is_write: bool,
        batch: Option<BatchSize>,
        deadline: Deadline,
        timeline: &Timeline,
    ) -> Option<ShareSlot<'_>> {
        let mut slot = self.enter(bucket, is_write, batch.map_or(1, |batch| batch.keys))?;
        if matches!(slot.state, SlotState::Waiting(..)) {
            let _wait = timeline.begin(WaitCause::Queue);
            // The waits of keys that are served one after another add up, so they share the time.
            let rounds = batch.map_or(1, |batch| batch.keys.div_ceil(batch.concurrency));
            // Boxed, so that it does not enlarge the future of every request.
            Box::pin(slot.wait(deadline.remaining() / rounds as u32)).await;
        }
        Some(slot)
    }

    /// Returns true while the requests of a bulk load may have to wait.
    pub(crate) fn is_limiting(&self) -> bool {
        self.scheduler.lock().is_limiting(self.now_ms())
    }

    /// Waits until a request has arrived during a bulk load since the previous call.
    pub(crate) async fn wait_for_bulk_load(&self) {
        self.bulk_load.notified().await;
    }

    /// Returns the bulk loads to report to peers, if any.
    pub(crate) fn take_report(&self) -> Option<BulkLoads> {
        self.scheduler.lock().take_report(self.now_ms())
    }

    /// Records a peer's bulk loads, and returns their concurrency limit if this node has a light workload.
    pub(crate) fn on_report(&self, loads: &BulkLoads) -> Option<f64> {
        self.scheduler.lock().on_report(loads, self.now_ms())
    }

    pub(crate) fn on_peer_limit(&self, limit: Option<f64>) {
        self.scheduler.lock().on_peer_limit(limit, self.now_ms());
    }

    fn now_ms(&self) -> u64 {
        self.created_at.elapsed().as_millis() as u64
    }

    fn enter(&self, bucket: &str, is_write: bool, batch_keys: usize) -> Option<ShareSlot<'_>> {
        let (mut scheduler, now) = (self.scheduler.lock(), self.created_at.elapsed());
        let now_ms = now.as_millis() as u64;
        let (flow, entered) = scheduler.enter(bucket, is_write, batch_keys, now_ms)?;
        if scheduler.has_bulk_load(now_ms) {
            self.bulk_load.notify_one();
        }
        let (state, is_protected) = match entered {
            Entered::Started {
                started,
                is_protected,
            } => (SlotState::Running(started, now), is_protected),
            Entered::MustWait => {
                let (sender, receiver) = oneshot::channel();
                let position = scheduler.enqueue(flow, sender);
                wake(&mut scheduler, flow, now_ms);
                (SlotState::Waiting(position, receiver), false)
            }
        };
        Some(ShareSlot {
            share: self,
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
    async fn wait(&mut self, remaining: Duration) {
        let SlotState::Waiting(position, receiver) = &mut self.state else {
            return;
        };
        let scheduler = &self.share.scheduler;
        let limit = scheduler
            .lock()
            .wait_limit(self.flow, *position, self.batch_keys, remaining);
        let latest_start = Instant::now() + limit;
        let result = tokio::time::timeout_at(latest_start, &mut *receiver).await;
        let started = if let Ok(Ok(started)) = result {
            started
        } else {
            let mut scheduler = scheduler.lock();
            let started = receiver.try_recv();
            started.unwrap_or_else(|_| scheduler.start_overdue(self.flow, *position, self.share.now_ms()))
        };
        // Set before the pause, so that a request that is cancelled during it releases its slot.
        self.state = SlotState::Running(started, self.share.created_at.elapsed());
        let pause = Duration::from_micros(started.pause_us);
        if !pause.is_zero() {
            tokio::time::sleep_until(latest_start.min(Instant::now() + pause)).await;
            self.state = SlotState::Running(started, self.share.created_at.elapsed());
        }
    }

    /// Ends a request that succeeded, so that its latency counts.
    pub(crate) fn finish(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for ShareSlot<'_> {
    fn drop(&mut self) {
        let (mut scheduler, now) = (self.share.scheduler.lock(), self.share.created_at.elapsed());
        let now_ms = now.as_millis() as u64;
        let started = match &mut self.state {
            SlotState::Running(started, at) => {
                if self.has_succeeded {
                    scheduler.on_success(
                        self.flow,
                        *started,
                        now.saturating_sub(*at).as_micros() as u64,
                        now_ms,
                    );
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

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, future::join_all, stream};

    use super::*;

    /// Runs eight batches of 100 keys at the lowest limit, with a deadline of 500 ms. Returns the sorted start
    /// times of their keys.
    async fn run_throttled_batches(concurrency: usize) -> Vec<u64> {
        let share = FairShare::new();
        let backlog: Vec<_> = (0..200).map(|_| share.enter("bulk", true, 100)).collect();
        drop(backlog);
        share.on_peer_limit(Some(0.25));
        let deadline = Deadline::after(Duration::from_millis(500));
        let batch = BatchSize {
            keys: 100,
            concurrency,
        };
        let serve_key = |_| async {
            let slot = share
                .acquire("bulk", true, Some(batch), deadline, &Timeline::default())
                .await;
            let started_ms = share.now_ms();
            // sleep: the duration of a request, on the paused clock.
            tokio::time::sleep(Duration::from_millis(2)).await;
            slot.unwrap().finish();
            started_ms
        };
        let serve_batch = |_| {
            stream::iter(0..batch.keys)
                .map(serve_key)
                .buffered(concurrency)
                .collect::<Vec<_>>()
        };
        let mut starts_ms = join_all((0..8).map(serve_batch)).await.concat();
        starts_ms.sort_unstable();
        starts_ms
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_batches_run_at_a_steady_rate_that_meets_their_deadline() {
        let starts_ms = run_throttled_batches(100).await;
        assert!((350..=376).contains(&starts_ms[799]), "{starts_ms:?}");
        assert!(
            starts_ms.windows(10).all(|run| run[9] >= run[0] + 2),
            "{starts_ms:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn batch_that_is_served_in_rounds_keeps_a_quarter_of_its_time() {
        let starts_ms = run_throttled_batches(16).await;
        assert!((200..=376).contains(&starts_ms[799]), "{starts_ms:?}");
    }
}
