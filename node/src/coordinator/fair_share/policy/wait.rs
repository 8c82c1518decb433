//! Bounds the delay of a queued request, so that it still meets its deadline.

use std::time::Duration;

/// A request waits for more than half of its time only if the rest covers this many usual latencies.
const RESERVED_LATENCIES: u32 = 4;

/// Returns the longest wait of the request at a queue position, including its pause. Its deadline is after
/// `remaining`, of which it waits for at most three quarters.
pub(super) fn limit(position: u64, batch_keys: usize, remaining: Duration, latency: Duration) -> Duration {
    // With equal limits, requests that arrive together would all start together, and their callers would repeat
    // that burst indefinitely. Steps of the golden ratio spread any run of positions evenly.
    let jitter = position.wrapping_mul(0x9E37_79B9_7F4A_7C15) as f64 / u64::MAX as f64;
    let spare = (remaining / 2).saturating_sub(latency * RESERVED_LATENCIES);
    let latest = remaining / 2 + spare.min(remaining / 4);
    // A large batch can need most of its time even on an idle node, so some keys start early.
    let earliest = remaining / 2 / batch_keys as u32;
    earliest + latest.saturating_sub(earliest).mul_f64(jitter)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn requests_that_are_queued_together_stop_waiting_at_different_times() {
        for first in [1, 1 << 60] {
            let total = |position| limit(position, 1, 1000 * MS, MS);
            let mut totals: Vec<_> = (first..first + 100).map(total).collect();
            totals.sort_unstable();
            assert!(totals[0] >= 500 * MS && totals[99] <= 750 * MS, "{totals:?}");
            assert!(totals.windows(2).all(|pair| pair[1] > pair[0] + MS), "{totals:?}");
        }
    }

    #[test]
    fn request_of_a_slow_flow_keeps_half_of_its_time() {
        assert_eq!(limit(1, 1, 500 * MS, 100 * MS), 250 * MS);
    }
}
