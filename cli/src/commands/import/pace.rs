//! Limits the rate of an import.

use std::time::Duration;

use tokio::time::Instant;

/// Schedules batches so that they stay below a number of records per second. Time in which the import was
/// slower is not made up for, so that no burst follows an outage.
#[derive(Debug)]
pub(super) struct Pacer {
    records_per_s: u32,
    next_at: Instant,
}

impl Pacer {
    pub(super) fn new(records_per_s: u32, now: Instant) -> Self {
        Self {
            records_per_s,
            next_at: now,
        }
    }

    /// Returns the time at which a batch of `records` may start.
    pub(super) fn schedule(&mut self, records: usize, now: Instant) -> Instant {
        let start_at = self.next_at.max(now);
        self.next_at = start_at + Duration::from_secs(records as u64) / self.records_per_s;
        start_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_spaced_by_their_size_and_a_pause_allows_no_burst() {
        let begin = Instant::now();
        let mut pacer = Pacer::new(100, begin);
        let starts = [(10, 0), (50, 0), (10, 0), (10, 9000), (10, 9000)].map(|(records, now_ms)| {
            (pacer.schedule(records, begin + Duration::from_millis(now_ms)) - begin).as_millis()
        });
        assert_eq!(starts, [0, 100, 600, 9000, 9100]);
    }
}
