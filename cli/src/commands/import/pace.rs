//! Limits the rate of an import or a bucket restore.

use std::time::Duration;

use tokio::time::Instant;

/// Schedules batches so that they stay below a number of units (records or bytes) per second. Time in which the
/// command was slower is not made up for, so that no burst follows an outage.
#[derive(Debug)]
pub(in crate::commands) struct Pacer {
    units_per_s: u32,
    next_at: Instant,
}

impl Pacer {
    pub(in crate::commands) fn new(units_per_s: u32, now: Instant) -> Self {
        Self {
            units_per_s,
            next_at: now,
        }
    }

    /// Returns the time at which a batch of this many `units` may start.
    pub(in crate::commands) fn schedule(&mut self, units: usize, now: Instant) -> Instant {
        let start_at = self.next_at.max(now);
        self.next_at = start_at + Duration::from_secs(units as u64) / self.units_per_s;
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
