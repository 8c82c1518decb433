//! The pauses and the deadline of compare-and-swap loops.

use std::time::Duration;

use tokio::time::Instant;

/// How long a loop continues after its first conflict, unless the client's deadline is longer.
const TIMEOUT_MIN: Duration = Duration::from_secs(30);
/// Divided by the number of conflicts, this is the upper bound of a pause.
const PAUSE_SCALE: Duration = Duration::from_millis(400);
/// The lowest upper bound of a pause.
const PAUSE_FLOOR: Duration = Duration::from_millis(10);

/// The pacing of one compare-and-swap loop.
///
/// The pauses shrink, so that the call that has waited longest competes most often. Exponential backoff would
/// starve that call. Only every second conflict causes a pause: a conflict's value is stale after a pause, so
/// the next round mostly serves as a read, and the round after that must follow at once.
#[derive(Debug)]
pub(crate) struct ConflictBackoff {
    timeout: Duration,
    conflicts: u32,
    first_conflict_at: Option<Instant>,
}

impl ConflictBackoff {
    pub(crate) fn new(client_deadline: Duration) -> Self {
        Self {
            timeout: client_deadline.max(TIMEOUT_MIN),
            conflicts: 0,
            first_conflict_at: None,
        }
    }

    /// Waits until the next round is due. Returns false at once if the loop's deadline has passed.
    pub(crate) async fn wait_for_retry(&mut self) -> bool {
        let Some(pause) = self.on_conflict(Instant::now()) else {
            return false;
        };
        // Even a sleep of zero lasts until the timer's next tick.
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        true
    }

    /// Returns the pause before the next round, or `None` if the loop's deadline has passed.
    fn on_conflict(&mut self, now: Instant) -> Option<Duration> {
        self.conflicts = self.conflicts.saturating_add(1);
        if now.duration_since(*self.first_conflict_at.get_or_insert(now)) >= self.timeout {
            return None;
        }
        if self.conflicts % 2 == 1 {
            return Some(Duration::ZERO);
        }
        let bound = (PAUSE_SCALE / self.conflicts).max(PAUSE_FLOOR);
        Some(bound.mul_f64(rand::random::<f64>()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::ConflictBackoff;

    #[test]
    fn pauses_shrink_and_follow_only_every_second_conflict() {
        let (mut backoff, now) = (ConflictBackoff::new(Duration::from_secs(2)), Instant::now());
        for pair in 1..=500_u32 {
            assert_eq!(backoff.on_conflict(now), Some(Duration::ZERO));
            let bound = (Duration::from_millis(200) / pair).max(Duration::from_millis(10));
            let pause = backoff.on_conflict(now);
            assert!(pause.is_some_and(|pause| pause <= bound), "{pair}: {pause:?}");
        }
    }

    #[test]
    fn loop_ends_after_30_seconds_or_a_longer_deadline() {
        for (deadline_s, limit_s) in [(2, 30), (90, 90)] {
            let mut backoff = ConflictBackoff::new(Duration::from_secs(deadline_s));
            let start = Instant::now();
            for elapsed_s in [0, limit_s - 1, limit_s] {
                let pause = backoff.on_conflict(start + Duration::from_secs(elapsed_s));
                assert_eq!(pause.is_some(), elapsed_s < limit_s, "after {elapsed_s} s");
            }
        }
    }
}
