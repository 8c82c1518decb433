//! Write timestamps from a hybrid logical clock (HLC) that recovers when the wall clock is corrected.

use crate::mutant;

/// The tolerated clock skew, in milliseconds. A timestamp further in the future is assumed to come from a
/// wrong clock.
pub const STAMP_AHEAD_MS_MAX: u64 = 5_000;

const LOGICAL_BITS: u32 = 16;
/// The latest time that a stamp can represent, which is after the year 10000.
const MS_MAX: u64 = u64::MAX >> LOGICAL_BITS;

/// A timestamp: Unix milliseconds in the upper 48 bits, a logical counter in the lower 16 bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Stamp(pub u64);

/// A node's hybrid logical clock. Timestamps increase strictly, unless the wall clock is set back by more
/// than [`STAMP_AHEAD_MS_MAX`]. They then follow the wall clock backwards, so that a past clock error does
/// not affect later writes.
#[derive(Clone, Debug, Default)]
pub struct Hlc {
    last: Stamp,
}

impl Stamp {
    /// Returns the first timestamp of the millisecond `ms`. Saturates at a time after the year 10000.
    pub fn from_ms(ms: u64) -> Self {
        Self(ms.min(MS_MAX) << LOGICAL_BITS)
    }

    /// Returns the time in Unix milliseconds.
    pub fn ms(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }

    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns true if the timestamp is at most [`STAMP_AHEAD_MS_MAX`] ahead of the current time `wall_ms`,
    /// that is, within the tolerated clock skew.
    pub fn is_plausible(self, wall_ms: u64) -> bool {
        self.ms() <= wall_ms.saturating_add(STAMP_AHEAD_MS_MAX)
    }
}

impl Hlc {
    /// Creates a clock that resumes after `last`, the largest previously known timestamp.
    pub fn new(last: Stamp) -> Self {
        Self { last }
    }

    /// Returns the next timestamp at the wall-clock time `now_ms`.
    pub fn tick(&mut self, now_ms: u64) -> Stamp {
        let (now, next) = (Stamp::from_ms(now_ms), self.last.next());
        self.last = if next.is_plausible(now_ms) {
            now.max(next)
        } else {
            now
        };
        mutant!("StampsStayAhead", self.last = now.max(next));
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_stay_monotonic_across_small_clock_corrections() {
        let mut clock = Hlc::default();
        let mut last = Stamp(0);
        for now_ms in [1_000, 1_000, 999, 5, 2_000, 2_000, 0] {
            let stamp = clock.tick(now_ms);
            assert!(stamp > last, "{stamp:?} after {last:?} at {now_ms}");
            last = stamp;
        }
        assert_eq!(last.ms(), 2_000);
    }

    #[test]
    fn timestamps_follow_the_wall_clock_after_a_large_correction() {
        let (now_ms, hour_ms) = (1_800_000_000_000, 3_600_000);
        let mut clock = Hlc::default();
        for wrong_ms in [
            now_ms + hour_ms,
            u64::MAX,
            now_ms + STAMP_AHEAD_MS_MAX + 1,
            now_ms - hour_ms,
        ] {
            clock.tick(wrong_ms);
            let stamp = clock.tick(now_ms);
            assert_eq!(stamp.ms(), now_ms, "after {wrong_ms}");
            assert!(clock.tick(now_ms) > stamp);
        }
    }

    #[test]
    fn logical_counter_overflow_carries_into_the_next_millisecond() {
        let mut clock = Hlc::default();
        let first = clock.tick(7);
        for _ in 0..1 << LOGICAL_BITS {
            clock.tick(7);
        }
        assert_eq!(first.ms(), 7);
        assert_eq!(clock.tick(7).ms(), 8);
    }

    #[test]
    fn tick_saturates_at_the_maximum_timestamp() {
        let mut clock = Hlc::new(Stamp(u64::MAX));
        assert_eq!(clock.tick(u64::MAX), Stamp(u64::MAX));
    }
}
