//! The size and the recent rate of the data that a node receives in a ring transition or a recovery.

use std::collections::VecDeque;

/// The rate is the mean over this many seconds, which covers the pauses of a throttled transfer.
const WINDOW_S: u64 = 30;

/// Times are in seconds of a monotonic clock.
#[derive(Default)]
pub(super) struct TransferMeter {
    bytes: u64,
    first_s: u64,
    /// The latest seconds with a transfer, and their bytes.
    recent: VecDeque<(u64, u64)>,
}

impl TransferMeter {
    pub(super) fn add(&mut self, bytes: u64, now_s: u64) {
        self.bytes += bytes;
        if self.recent.is_empty() {
            self.first_s = now_s;
        }
        match self.recent.back_mut() {
            Some((second, sum)) if *second == now_s => *sum += bytes,
            _ => self.recent.push_back((now_s, bytes)),
        }
        self.recent.retain(|(second, _)| second + WINDOW_S >= now_s);
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn bytes_per_s(&self, now_s: u64) -> u64 {
        let recent = self
            .recent
            .iter()
            .filter(|(second, _)| second + WINDOW_S >= now_s);
        recent.map(|(_, bytes)| bytes).sum::<u64>() / now_s.saturating_sub(self.first_s).clamp(1, WINDOW_S)
    }

    /// Returns true if the transfer has begun, but has received nothing for [`WINDOW_S`].
    pub(super) fn is_stalled(&self, now_s: u64) -> bool {
        self.recent
            .back()
            .is_some_and(|(second, _)| second + WINDOW_S < now_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_falls_to_zero_when_a_long_transfer_stalls() {
        let mut meter = TransferMeter::default();
        assert!(!meter.is_stalled(100));
        for now_s in 100..3700 {
            meter.add(400, now_s);
            meter.add(600, now_s);
        }
        let state = |now_s| (meter.bytes_per_s(now_s), meter.is_stalled(now_s));
        assert_eq!(
            [3700, 3715, 3730].map(state),
            [(1000, false), (500, false), (0, true)]
        );
        meter.add(3000, 4000);
        assert_eq!((meter.bytes(), meter.bytes_per_s(4001)), (3_603_000, 100));
        assert!(!meter.is_stalled(4001));
    }
}
