//! Throttles background maintenance while client requests are slow. Paper: §6.5.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::admission::{Admission, Backpressure, LatencyWindow, Pace, Task};
use parking_lot::Mutex;

use crate::{config::Config, telemetry::metrics::ClientOperation};

/// The rate limit that all background tasks share, and the client latencies that it adapts to.
pub(crate) struct Throttle {
    admission: Mutex<Admission>,
    /// Recent latencies of client gets, for status output. `writes` is the same for writes.
    gets: Mutex<LatencyWindow>,
    writes: Mutex<LatencyWindow>,
    last_request_ms: AtomicU64,
    operations: BTreeMap<Task, AtomicU64>,
}

/// The status of a background task, as shown to administrators.
pub(crate) struct TaskStatus {
    pub(crate) task: Task,
    pub(crate) paused: bool,
    pub(crate) operations: u64,
}

impl Throttle {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            admission: Mutex::new(Admission::new(config.background.admission())),
            gets: Mutex::default(),
            writes: Mutex::default(),
            last_request_ms: AtomicU64::new(clock::monotonic_ms()),
            operations: Task::ALL
                .into_iter()
                .map(|task| (task, AtomicU64::new(0)))
                .collect(),
        }
    }

    /// Records the latency of a client request.
    pub(crate) fn record_client_latency(&self, operation: ClientOperation, latency: Duration) {
        let (latency_us, now_ms) = (latency.as_micros() as u64, clock::monotonic_ms());
        self.admission.lock().record_latency(latency_us, now_ms);
        self.last_request_ms.store(now_ms, Relaxed);
        let window = match operation {
            ClientOperation::Get => &self.gets,
            ClientOperation::Put | ClientOperation::Delete | ClientOperation::Update => &self.writes,
            ClientOperation::ListKeys => return,
        };
        window.lock().add(latency_us, now_ms);
    }

    /// Returns the time since the last client request, or since startup.
    pub(crate) fn idle_time(&self) -> Duration {
        Duration::from_millis(clock::monotonic_ms().saturating_sub(self.last_request_ms.load(Relaxed)))
    }

    /// Returns the p99 latencies of client gets and writes over the last minute, in microseconds. An entry is
    /// `None` without samples.
    pub(crate) fn latencies(&self) -> [Option<u64>; 2] {
        let now_ms = clock::monotonic_ms();
        [&self.gets, &self.writes].map(|window| {
            let mut window = window.lock();
            window.expire(now_ms);
            Some(window.p99_us()).filter(|p99_us| *p99_us > 0)
        })
    }

    /// Waits until the throttle admits `operations` and `bytes` of work for `task`.
    pub(crate) async fn acquire(&self, task: Task, operations: u32, bytes: u64) {
        self.acquire_at(task.pace(), task, operations, bytes).await;
    }

    /// Like [`acquire`](Self::acquire), for work that does not have the usual pace of its task.
    pub(crate) async fn acquire_at(&self, pace: Pace, task: Task, operations: u32, bytes: u64) {
        if let Some(count) = self.operations.get(&task) {
            count.fetch_add(operations.into(), Relaxed);
        }
        loop {
            let now_ms = clock::monotonic_ms();
            let result = self
                .admission
                .lock()
                .try_acquire_at(pace, task, operations.into(), bytes, now_ms);
            match result {
                Ok(()) => return,
                Err(wait_ms) => tokio::time::sleep(Duration::from_millis(wait_ms)).await,
            }
        }
    }

    /// Records that this node has supplied `bytes` for a peer's bulk copy, and returns the limits for that peer.
    pub(crate) fn on_bulk_served(&self, bytes: u64) -> Backpressure {
        self.admission.lock().on_bulk_served(bytes, clock::monotonic_ms())
    }

    /// Applies the fields `congested` and `pause_ms` of a source's response to `task`.
    pub(crate) fn on_backpressure(&self, task: Task, is_congested: bool, pause_ms: u32) {
        let backpressure = Backpressure {
            is_congested,
            pause_ms,
        };
        self.admission
            .lock()
            .on_backpressure(task, backpressure, clock::monotonic_ms());
    }

    /// Pauses or resumes a background maintenance task.
    pub(crate) fn set_paused(&self, task: Task, paused: bool) {
        self.admission.lock().set_paused(task, paused);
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

    /// Returns the p99 client latency in microseconds, and the rate limit of routine work in operations per
    /// second.
    pub(crate) fn latency_and_rate(&self) -> (u64, u64) {
        let admission = self.admission.lock();
        (admission.p99_us(), admission.operations_per_s())
    }
}
