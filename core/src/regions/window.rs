//! Congestion control for the fetches from another region. A slow link gets few concurrent fetches, so that
//! each finishes soon. A fast link with a long round trip gets many, so that it is not idle.

/// The lowest limit. A second fetch uses the link while the first one's records are stored.
const FETCHES_MIN: usize = 2;
const FETCHES_INITIAL: usize = 4;
/// The highest number of concurrent fetches. Each holds about 1 MiB of records.
pub const FETCHES_MAX: usize = 32;
/// The time that a fetch may take beyond two round trips before the link counts as congested.
const QUEUEING_MS_MAX: u64 = 1000;

/// An additive-increase, multiplicative-decrease limit on the number of concurrent fetches. Times are
/// monotonic.
#[derive(Debug)]
pub struct FetchWindow {
    limit: usize,
    in_flight: usize,
    decreased_ms: u64,
}

impl Default for FetchWindow {
    fn default() -> Self {
        Self {
            limit: FETCHES_INITIAL,
            in_flight: 0,
            decreased_ms: 0,
        }
    }
}

impl FetchWindow {
    /// Takes a slot, which the caller must [release](Self::release). Returns false if none is free.
    pub fn try_acquire(&mut self) -> bool {
        let is_free = self.in_flight < self.limit;
        self.in_flight += usize::from(is_free);
        is_free
    }

    pub fn release(&mut self) {
        self.in_flight -= 1;
    }

    /// Adapts the limit to a response, before its slot is released.
    pub fn on_response(&mut self, sent_ms: u64, now_ms: u64, round_trip_ms: u64) {
        if now_ms.saturating_sub(sent_ms) <= 2 * round_trip_ms + QUEUEING_MS_MAX {
            // A window that is mostly unused proves nothing about the link.
            self.limit = FETCHES_MAX.min(self.limit + usize::from(2 * self.in_flight >= self.limit));
        } else if sent_ms >= self.decreased_ms {
            (self.limit, self.decreased_ms) = (FETCHES_MIN.max(self.limit / 2), now_ms);
        }
    }

    /// Resets the limit after a failed fetch.
    pub fn on_failure(&mut self) {
        self.limit = FETCHES_MIN;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs full windows of fetches that share a link, and returns the last window's size.
    fn settle(window: &mut FetchWindow, now_ms: &mut u64, round_trip_ms: u64, transfer_ms: u64) -> u64 {
        let mut count = 0;
        for _ in 0..20 {
            count = std::iter::from_fn(|| window.try_acquire().then_some(())).count() as u64;
            let sent_ms = *now_ms;
            *now_ms += round_trip_ms + count * transfer_ms;
            (0..count).for_each(|_| window.on_response(sent_ms, *now_ms, round_trip_ms));
            (0..count).for_each(|_| window.release());
        }
        count
    }

    #[test]
    fn window_opens_on_a_long_fast_link_and_closes_on_a_slow_one() {
        let (mut window, mut now_ms) = (FetchWindow::default(), 0);
        assert_eq!(settle(&mut window, &mut now_ms, 400, 1), 32);
        assert_eq!(settle(&mut window, &mut now_ms, 20, 5000), 2);
        assert_eq!(settle(&mut window, &mut now_ms, 1000, 1), 32);
        window.on_failure();
        assert_eq!([0; 3].map(|_| window.try_acquire()), [true, true, false]);
    }
}
