//! What the work behind the foreground shares: how much it may do, what is due, and when.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use dynamo_core::{
    admission::{Admission, LatencyWindow, Task},
    entropy::Schedule,
};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::checks::Checks;
use crate::{clock, config::Config, telemetry::metrics::ClientOperation};

/// Least time between two rounds of gossip.
const NEWS_DELAY: Duration = Duration::from_millis(20);

/// What all background work of a node shares.
pub(crate) struct Upkeep {
    admission: Mutex<Admission>,
    /// Latencies of clients' gets, and of their writes, for people.
    gets: Mutex<LatencyWindow>,
    writes: Mutex<LatencyWindow>,
    last_request_ms: AtomicU64,
    schedule: Mutex<Schedule>,
    /// A member answers again, or this node has just started.
    hints_due: Notify,
    /// The rings in use are others, or a step of a change may be due.
    transition_due: Notify,
    /// There is news to be heard, or to be told.
    gossip_due: Notify,
    /// Primaries that gets did not ask.
    pub(crate) checks: Checks,
    operations: BTreeMap<Task, AtomicU64>,
}

/// One task, as an administrator sees it.
pub(crate) struct TaskStatus {
    pub(crate) task: Task,
    pub(crate) paused: bool,
    pub(crate) operations: u64,
}

impl Upkeep {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            admission: Mutex::new(Admission::new(config.background.admission())),
            gets: Mutex::default(),
            writes: Mutex::default(),
            last_request_ms: AtomicU64::new(clock::monotonic_ms()),
            schedule: Mutex::new(Schedule::new(config.background.exchange_interval_ms)),
            hints_due: Notify::new(),
            transition_due: Notify::new(),
            gossip_due: Notify::new(),
            checks: Checks::default(),
            operations: Task::ALL
                .into_iter()
                .map(|task| (task, AtomicU64::new(0)))
                .collect(),
        }
    }

    /// Notes how long a client's request took.
    pub(crate) fn foreground(&self, operation: ClientOperation, latency: Duration) {
        let (latency_us, now_ms) = (latency.as_micros() as u64, clock::monotonic_ms());
        self.admission.lock().sample(latency_us, now_ms);
        self.last_request_ms.store(now_ms, Relaxed);
        let window = match operation {
            ClientOperation::Get => &self.gets,
            ClientOperation::Put | ClientOperation::Delete | ClientOperation::Update => &self.writes,
            ClientOperation::ListKeys => return,
        };
        window.lock().add(latency_us, now_ms);
    }

    /// Time since the last request of a client, or since the start.
    pub(super) fn without_requests(&self) -> Duration {
        Duration::from_millis(clock::monotonic_ms().saturating_sub(self.last_request_ms.load(Relaxed)))
    }

    /// The 99th percentiles of clients' gets and of their writes in the last minute, in microseconds; none
    /// without any.
    pub(crate) fn latencies(&self) -> [Option<u64>; 2] {
        let now_ms = clock::monotonic_ms();
        [&self.gets, &self.writes].map(|window| {
            let mut window = window.lock();
            window.forget(now_ms);
            Some(window.p99_us()).filter(|p99_us| *p99_us > 0)
        })
    }

    /// Waits until a task may do so much more work.
    pub(crate) async fn wait_turn(&self, task: Task, operations: u32, bytes: u64) {
        if let Some(count) = self.operations.get(&task) {
            count.fetch_add(operations.into(), Relaxed);
        }
        loop {
            let now_ms = clock::monotonic_ms();
            let taken = self.admission.lock().take(task, operations.into(), bytes, now_ms);
            match taken {
                Ok(()) => return,
                Err(wait_ms) => tokio::time::sleep(Duration::from_millis(wait_ms)).await,
            }
        }
    }

    /// Stops or continues a task.
    pub(crate) fn pause(&self, task: Task, paused: bool) {
        self.admission.lock().pause(task, paused);
    }

    pub(crate) fn tasks(&self) -> Vec<TaskStatus> {
        let admission = self.admission.lock();
        let status = |(task, operations): (&Task, &AtomicU64)| TaskStatus {
            task: *task,
            paused: admission.is_paused(*task),
            operations: operations.load(Relaxed),
        };
        self.operations.iter().map(status).collect()
    }

    /// The foreground's 99th percentile in microseconds, and the operations a second that background work may do.
    pub(crate) fn pace(&self) -> (u64, u64) {
        let admission = self.admission.lock();
        (admission.p99_us(), admission.operations_per_s())
    }

    /// Waits until hints are to be looked for.
    pub(crate) async fn hints_due(&self) {
        self.hints_due.notified().await;
    }

    /// Hints are to be looked for now.
    pub(crate) fn hurry_hints(&self) {
        self.hints_due.notify_one();
    }

    /// A step of a change of the ring may be due.
    pub(crate) fn transition_due(&self) {
        self.transition_due.notify_one();
    }

    /// Waits for that, but no longer than so.
    pub(crate) async fn transition_changed(&self, longest: Duration) {
        // Whether it was told or the time is over, it is looked after.
        let _ = tokio::time::timeout(clock::until_next(longest), self.transition_due.notified()).await;
    }

    /// Waits for the next round of gossip: so long, or until there is news.
    pub(crate) async fn gossip_due(&self, interval: Duration) {
        // Too many news make no more rounds than are quick.
        let earliest = Instant::now() + NEWS_DELAY;
        let news = async {
            self.gossip_due.notified().await;
            tokio::time::sleep_until(earliest).await;
        };
        let _ = tokio::time::timeout(interval, news).await;
    }

    /// There is news to be heard, or to be told: gossip does not wait for its time.
    pub(crate) fn catch_up(&self) {
        self.gossip_due.notify_one();
    }

    pub(crate) fn with_schedule<T>(&self, with: impl FnOnce(&mut Schedule) -> T) -> T {
        with(&mut self.schedule.lock())
    }
}
