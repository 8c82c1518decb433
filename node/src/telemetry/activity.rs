//! The recent activity of this node's clients, by bucket, client and key, in bounded memory.

mod bucket_metrics;
mod largest;
mod merge;
mod window;

use std::time::Duration;

use dynamo_clock as clock;
use dynamo_proto::admin::{NodeActivity, TopResponse};
use parking_lot::Mutex;
use prometheus::proto::MetricFamily;

pub(crate) use self::merge::merge;
use self::{bucket_metrics::BucketMetrics, window::ActivityWindow};

/// Maximum length of a list in a [`TopResponse`].
pub(crate) const TOP_MAX: usize = 100;
/// The name under which buckets are summed that are invalid, or beyond the number that a node tracks.
pub(crate) const OTHER_BUCKETS: &str = "(other)";
/// Reports cover the current and the previous window.
const WINDOW_MS: u64 = 10_000;
/// One request in this many updates the sketches of keys and clients, which cost more than counters.
const SAMPLE_RATE: u64 = 8;

/// A client request that has ended.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FinishedRequest<'a> {
    pub(crate) bucket: &'a str,
    /// Empty if the request has no valid key, or its caller was not authorized.
    pub(crate) key: &'a [u8],
    pub(crate) is_write: bool,
    pub(crate) has_failed: bool,
    /// `OK`, `CANCELLED`, or the reason of the error.
    pub(crate) result: &'static str,
    pub(crate) request_bytes: u64,
    pub(crate) response_bytes: u64,
    pub(crate) siblings: u64,
    pub(crate) latency: Duration,
    pub(crate) queue_time: Duration,
}

pub(crate) struct Activity {
    requests: Mutex<RequestActivity>,
    disk: Mutex<DiskActivity>,
}

struct RequestActivity {
    windows: Windows<ActivityWindow>,
    metrics: BucketMetrics,
    /// The state of the generator that picks samples. A counter would alias with periodic workloads.
    sampler: u64,
}

struct DiskActivity {
    windows: Windows<DiskWindow>,
    pending: u64,
    /// When a write last finished, or else when the pending writes began.
    last_progress_ms: u64,
}

#[derive(Default)]
struct DiskWindow {
    writes: u64,
    total_us: u64,
    max_us: u64,
}

/// A write that waits for its commit, which is timed until this guard is dropped.
pub(crate) struct DiskWrite<'a> {
    activity: &'a Activity,
    started: tokio::time::Instant,
}

/// The statistics of the current and the previous period of [`WINDOW_MS`].
struct Windows<W> {
    /// The previous window, then the current one.
    pair: [W; 2],
    previous_from_ms: u64,
    current_from_ms: u64,
}

impl<W: Default> Windows<W> {
    fn new(now_ms: u64) -> Self {
        Self {
            pair: Default::default(),
            previous_from_ms: now_ms,
            current_from_ms: now_ms,
        }
    }

    /// Discards outdated windows, and returns the current one.
    fn advance(&mut self, now_ms: u64) -> &mut W {
        let elapsed = now_ms.saturating_sub(self.current_from_ms) / WINDOW_MS;
        if elapsed > 0 {
            let ended = std::mem::take(&mut self.pair[1]);
            self.pair[0] = if elapsed == 1 { ended } else { W::default() };
            self.current_from_ms += elapsed * WINDOW_MS;
            self.previous_from_ms = self.current_from_ms - WINDOW_MS;
        }
        &mut self.pair[1]
    }
}

impl Activity {
    /// # Errors
    /// If the metrics cannot be registered.
    pub(crate) fn new() -> prometheus::Result<Self> {
        let now_ms = clock::monotonic_ms();
        Ok(Self {
            requests: Mutex::new(RequestActivity {
                windows: Windows::new(now_ms),
                metrics: BucketMetrics::new()?,
                sampler: 0,
            }),
            disk: Mutex::new(DiskActivity {
                windows: Windows::new(now_ms),
                pending: 0,
                last_progress_ms: now_ms,
            }),
        })
    }

    /// Counts a request. `client` returns the name of its sender, and is called only for a sample.
    pub(crate) fn record(&self, request: &FinishedRequest<'_>, now_ms: u64, client: impl FnOnce() -> String) {
        let requests = &mut *self.requests.lock();
        requests.metrics.record(request, now_ms);
        let window = requests.windows.advance(now_ms);
        window.count(request);
        // Knuth's MMIX linear congruential generator, whose high bits are the most random.
        requests.sampler = requests.sampler.wrapping_mul(6_364_136_223_846_793_005);
        requests.sampler = requests.sampler.wrapping_add(1_442_695_040_888_963_407);
        if requests.sampler <= u64::MAX / SAMPLE_RATE {
            window.sample(request, client(), SAMPLE_RATE);
        }
    }

    /// Starts timing the commit of a write.
    pub(crate) fn begin_disk_write(&self) -> DiskWrite<'_> {
        let mut disk = self.disk.lock();
        if disk.pending == 0 {
            disk.last_progress_ms = clock::monotonic_ms();
        }
        disk.pending += 1;
        DiskWrite {
            activity: self,
            started: tokio::time::Instant::now(),
        }
    }

    /// Returns this node's part of a cluster-wide [`TopResponse`].
    pub(crate) fn top(&self, member_id: String, now_ms: u64) -> TopResponse {
        let windows = &mut self.requests.lock().windows;
        windows.advance(now_ms);
        let seconds = now_ms.saturating_sub(windows.previous_from_ms).max(1000) as f64 / 1000.0;
        let requests: u64 = windows.pair.iter().map(ActivityWindow::requests).sum();
        let (disk_write_mean_us, disk_write_max_us) = self.disk.lock().mean_and_max_us(now_ms);
        let node = NodeActivity {
            member_id,
            requests_per_second: requests as f64 / seconds,
            disk_write_mean_us,
            disk_write_max_us,
        };
        TopResponse {
            nodes: vec![node],
            ..merge(windows.pair.iter().map(|window| window.top(seconds)), TOP_MAX)
        }
    }

    /// Returns the metrics per bucket. `sizes` are the bytes that this node stores for each bucket.
    pub(super) fn gather(&self, sizes: &[(String, u64)]) -> Vec<MetricFamily> {
        self.requests.lock().metrics.gather(sizes)
    }
}

impl std::fmt::Debug for Activity {
    /// Omits the fields, which contain keys.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Activity").finish_non_exhaustive()
    }
}

impl DiskActivity {
    /// A stalled disk finishes no write, so the time without progress counts as that of the pending writes.
    fn mean_and_max_us(&mut self, now_ms: u64) -> (u64, u64) {
        self.windows.advance(now_ms);
        let stalled_us = now_ms.saturating_sub(self.last_progress_ms) * 1000 * self.pending.min(1);
        let [previous, current] = &self.windows.pair;
        let total_us = previous.total_us + current.total_us + stalled_us * self.pending;
        let mean_us = total_us.checked_div(previous.writes + current.writes + self.pending);
        (
            mean_us.unwrap_or(0),
            previous.max_us.max(current.max_us).max(stalled_us),
        )
    }
}

impl Drop for DiskWrite<'_> {
    fn drop(&mut self) {
        let (elapsed_us, now_ms) = (self.started.elapsed().as_micros() as u64, clock::monotonic_ms());
        let mut disk = self.activity.disk.lock();
        disk.pending -= 1;
        disk.last_progress_ms = now_ms;
        let window = disk.windows.advance(now_ms);
        window.writes += 1;
        window.total_us += elapsed_us;
        window.max_us = window.max_us.max(elapsed_us);
    }
}

#[cfg(test)]
mod tests;
