//! The rate of bulk work, which is unlimited until it delays clients.
//!
//! The p99 latency of client requests in each second of bulk work is compared with the *baseline*: the p99 latency
//! of the last minute without bulk work. If the latency has nearly doubled, the rate is halved, down to a third of
//! the best rate that the task has reached. The same rule protects the throughput of clients that saturate the node,
//! because their latency doubles when their throughput halves.

use std::collections::BTreeMap;

use super::{
    ADJUST_INTERVAL_MS, Budget, Task,
    latency::{Histogram, LatencyWindow},
};

/// The number of requests that a p99 latency needs.
const SAMPLES_MIN: u64 = 100;
/// Maximum time for which an interval is extended to collect [`SAMPLES_MIN`] requests.
const INTERVAL_MS_MAX: u64 = 5000;
/// Operations per second below which bulk work is assumed to delay no client. Also the lowest rate.
const NEGLIGIBLE_PER_S: u64 = 250;
/// The acceptable p99 latency if clients have arrived only after the bulk work began.
const P99_WITHOUT_BASELINE_US: u64 = 50_000;

#[derive(Debug, Default)]
pub(super) struct BulkRate {
    /// Operations per second, or `None` while there is no limit.
    limit: Option<u64>,
    budget: Budget,
    /// The latencies without bulk work. They expire only while there is none.
    baseline: LatencyWindow,
    /// The best rate of each task.
    peaks: BTreeMap<Task, u64>,
    /// True if bulk work has delayed this node's clients in the previous interval.
    is_congested: bool,
    interval: Interval,
}

/// The measurements since the last adjustment.
#[derive(Debug, Default)]
struct Interval {
    start_ms: u64,
    latencies: Histogram,
    operations: BTreeMap<Task, u64>,
    /// The operations that were performed for peers.
    served: u64,
    is_source_congested: bool,
}

impl BulkRate {
    pub(super) fn record_latency(&mut self, latency_us: u64, now_ms: u64) {
        self.adjust(now_ms);
        self.interval.latencies.add(latency_us);
    }

    pub(super) fn on_served(&mut self, operations: u64, now_ms: u64) -> bool {
        self.adjust(now_ms);
        self.interval.served += operations;
        self.is_congested
    }

    pub(super) fn on_source_congested(&mut self) {
        self.interval.is_source_congested = true;
    }

    pub(super) fn try_acquire(&mut self, task: Task, operations: u64, now_ms: u64) -> Result<(), u64> {
        self.adjust(now_ms);
        if let Some(rate) = self.limit {
            self.budget.refill(rate, now_ms);
            self.budget.check(task, rate, now_ms)?;
            self.budget.charge(task, operations);
        }
        *self.interval.operations.entry(task).or_default() += operations;
        Ok(())
    }

    fn adjust(&mut self, now_ms: u64) {
        let elapsed_ms = now_ms.saturating_sub(self.interval.start_ms);
        if elapsed_ms < ADJUST_INTERVAL_MS {
            return;
        }
        let samples = self.interval.latencies.count();
        if (1..SAMPLES_MIN).contains(&samples) && elapsed_ms < INTERVAL_MS_MAX {
            return;
        }
        let interval = std::mem::take(&mut self.interval);
        self.interval.start_ms = now_ms;
        let per_s = |operations: u64| operations * 1000 / elapsed_ms;
        let (mut rate, mut floor) = (0, NEGLIGIBLE_PER_S);
        for (task, operations) in interval.operations {
            let peak = self.peaks.entry(task).or_default();
            *peak = per_s(operations).max(*peak);
            rate += per_s(operations);
            floor = floor.max(*peak / 3);
        }
        let is_busy = rate + per_s(interval.served) >= NEGLIGIBLE_PER_S;
        if !is_busy {
            self.baseline.expire(now_ms);
            self.baseline.slot(now_ms).merge(&interval.latencies);
        }
        self.is_congested =
            is_busy && samples >= SAMPLES_MIN && interval.latencies.p99_us() > self.acceptable_p99_us();
        self.limit = if self.is_congested || interval.is_source_congested {
            Some((rate / 2).max(floor))
        } else {
            // A limit that the work no longer reaches is lifted.
            self.limit
                .map(|limit| limit + limit / 4)
                .filter(|limit| *limit < 2 * rate)
        };
    }

    fn acceptable_p99_us(&self) -> u64 {
        let baseline = self.baseline.total();
        if baseline.count() < SAMPLES_MIN {
            return P99_WITHOUT_BASELINE_US;
        }
        baseline.p99_us() * 7 / 4
    }
}
