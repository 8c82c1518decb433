//! Bounds the delay of a queued request, so that it still meets its deadline.

use std::time::Duration;

/// A request waits for more than half of its time only if the rest covers this many usual latencies.
const RESERVED_LATENCIES: u32 = 4;

pub(crate) struct WaitLimits {
    /// The longest time in the queue, including the pause: from 1/2 to 3/4 of the remaining time.
    pub(crate) total: Duration,
    /// The longest pause. The pauses of all keys of a batch take at most a quarter of `total`.
    pub(crate) pause: Duration,
}

impl WaitLimits {
    /// Returns the limits of the request at a queue position, whose deadline is after `remaining`.
    pub(crate) fn new(position: u64, batch_keys: usize, remaining: Duration, latency: Duration) -> Self {
        // With equal limits, requests that arrive together would all start together, and their callers would
        // repeat that burst indefinitely. Steps of the golden ratio spread any run of positions evenly.
        let jitter = position.wrapping_mul(0x9E37_79B9_7F4A_7C15) as f64 / u64::MAX as f64;
        let spare = (remaining / 2).saturating_sub(latency * RESERVED_LATENCIES);
        let total = remaining / 2 + spare.min(remaining / 4).mul_f64(jitter);
        // Rounded down, because timers round up to milliseconds.
        let pause = Duration::from_millis(total.as_millis() as u64 / (4 * batch_keys as u64));
        Self { total, pause }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn requests_that_are_queued_together_stop_waiting_at_different_times() {
        for first in [1, 1 << 60] {
            let total = |position| WaitLimits::new(position, 1, 1000 * MS, MS).total;
            let mut totals: Vec<_> = (first..first + 100).map(total).collect();
            totals.sort_unstable();
            assert!(totals[0] >= 500 * MS && totals[99] <= 750 * MS, "{totals:?}");
            assert!(totals.windows(2).all(|pair| pair[1] > pair[0] + MS), "{totals:?}");
        }
    }

    #[test]
    fn request_of_a_slow_flow_keeps_half_of_its_time() {
        assert_eq!(WaitLimits::new(1, 1, 500 * MS, 100 * MS).total, 250 * MS);
    }

    #[test]
    fn batch_pauses_only_if_its_timeout_is_long() {
        let pause = |remaining_ms: u32| WaitLimits::new(1, 100, remaining_ms * MS, MS).pause;
        assert_eq!([pause(500), pause(2000)], [Duration::ZERO, 3 * MS]);
    }
}
