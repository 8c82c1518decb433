//! Throttles background maintenance while client requests are slow. Paper: §6.5.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::admission::{Admission, LatencyWindow, Pace, Task};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{config::Config, telemetry::metrics::ClientOperation};

/// The number of concurrent requests for records at which a node still keeps to `background.bytesPerSMax`. A new
/// member sends up to four.
const PACED_REQUESTS: f64 = 32.0;
/// Smaller responses would mostly repeat their requests.
const RESPONSE_BYTES_MIN: usize = 16 << 10;

/// The rate limit that all background tasks share, and the client latencies that it adapts to.
pub(crate) struct Throttle {
    admission: Mutex<Admission>,
    /// Recent latencies of client gets, for status output. `writes` is the same for writes.
    gets: Mutex<LatencyWindow>,
    writes: Mutex<LatencyWindow>,
    last_request_ms: AtomicU64,
    operations: BTreeMap<Task, AtomicU64>,
    bytes_per_s_max: Option<u64>,
    /// The earliest time of the next response with records for a peer.
    next_response: Mutex<Instant>,
    /// The longest delay of such a response, which is well below the peer's timeout.
    response_delay_max: Duration,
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
            bytes_per_s_max: config.background.bytes_per_s_max,
            next_response: Mutex::new(Instant::now()),
            response_delay_max: Duration::from_millis(config.limits.peer_timeout_ms),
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

    /// Returns the size up to which responses with records can be [paced](Self::pace_response).
    pub(crate) fn response_bytes_max(&self) -> usize {
        self.bytes_per_s_max.map_or(usize::MAX, |rate| {
            let bytes = rate as f64 * self.response_delay_max.as_secs_f64() / PACED_REQUESTS;
            (bytes as usize).max(RESPONSE_BYTES_MIN)
        })
    }

    /// Delays a response with records for a peer, so that all peers together get at most `background.bytesPerSMax`.
    pub(crate) async fn pace_response(&self, bytes: usize) {
        let Some(rate) = self.bytes_per_s_max.filter(|_| bytes > 0) else {
            return;
        };
        let start = {
            let (mut next, now) = (self.next_response.lock(), Instant::now());
            let start = (*next).clamp(now, now + self.response_delay_max);
            *next = start + Duration::from_secs_f64(bytes as f64 / rate as f64);
            start
        };
        tokio::time::sleep_until(start).await;
    }

    /// Records that this node has supplied `bytes` for a peer's bulk copy. Returns true if the peer should slow down.
    pub(crate) fn on_bulk_served(&self, bytes: u64) -> bool {
        self.admission.lock().on_bulk_served(bytes, clock::monotonic_ms())
    }

    /// Slows bulk work down for the sake of a source's clients.
    pub(crate) fn on_source_congested(&self) {
        self.admission.lock().on_source_congested();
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

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_peers_share_the_cap_of_their_source() {
        let mut config = Config::default();
        config.background.bytes_per_s_max = Some(6_400_000);
        let (throttle, started) = (Throttle::new(&config), Instant::now());
        assert_eq!(throttle.response_bytes_max(), 100_000);
        let pull = async |_| {
            for _ in 0..20 {
                throttle.pace_response(100_000).await;
            }
        };
        join_all((0..32).map(pull)).await;
        assert_eq!(started.elapsed().as_secs_f64().round() as u64, 10);
    }
}
