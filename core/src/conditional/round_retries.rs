//! Decides whether a conditional operation runs another [round](super::Round), or tries another coordinator,
//! after a failed round.

use super::{RoundFailure, ballots::BACKOFF_MS};
use crate::{
    coordinator::{Attempts, Candidate, FailedReplica, FailureKind, WriteState},
    retry::Attempt,
};

/// The pause before another round while the coordinator and a replica use different rings.
pub const RING_PAUSE_MS: u64 = 20;
/// The longest round that a competing coordinator is likely to finish during the backoff of
/// [`Ballots`](super::Ballots).
const FAST_ROUND_MS: u64 = BACKOFF_MS / 4;

/// The retry policy of one conditional operation at one coordinator.
#[derive(Debug, Clone, Copy)]
pub struct RoundRetries {
    attempts: Attempts,
    /// True once a round has lacked a quorum. The next round without a quorum ends the operation.
    has_missed_quorum: bool,
    preemptions: u32,
    longest_preempted_round_ms: u64,
}

/// The step that follows a failed round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AfterRound {
    /// Start another round at once.
    Retry,
    /// Start another round with a ballot above this round number.
    RaiseBallot(u32),
    /// Request the current ring, and start another round after [`RING_PAUSE_MS`].
    UpdateRing,
    /// Fail, because too few primaries are available.
    Unavailable(Vec<FailedReplica>),
    /// Fail without trying another coordinator, because the quorum needs a recovering primary.
    Recovering(Vec<FailedReplica>),
    /// Fail, because the deadline has passed.
    TimedOut(Vec<FailedReplica>),
}

impl RoundRetries {
    pub fn new(received: Attempt) -> Self {
        Self {
            attempts: Attempts::new(received),
            has_missed_quorum: false,
            preemptions: 0,
            longest_preempted_round_ms: 0,
        }
    }

    /// Returns the results of the failed rounds.
    pub fn attempts(&self) -> &Attempts {
        &self.attempts
    }

    /// Records the start of a round. Returns true if the round is the last one, and should wait for slow
    /// primaries until the deadline.
    pub fn on_round_started(&mut self, has_reachable_quorum: bool) -> bool {
        self.has_missed_quorum |= !has_reachable_quorum;
        self.has_missed_quorum && has_reachable_quorum
    }

    /// Records that the proposal of a write has failed. The write may still take effect if a replica may have
    /// stored the proposal, or if the proposal only repeated an earlier attempt.
    pub fn on_write_proposal_failed(&mut self, may_be_stored: bool, is_replay: bool) {
        if may_be_stored || is_replay {
            self.attempts.on_failure(Some(WriteState::Partial));
        }
    }

    /// Records a failed round, `remaining_ms` before the operation's deadline.
    pub fn on_round_failed(&mut self, failure: RoundFailure, remaining_ms: u64) -> AfterRound {
        let has_other_ring = |replica: &FailedReplica| replica.kind == FailureKind::StaleEpoch;
        match failure {
            RoundFailure::Preempted(round) => AfterRound::RaiseBallot(round),
            RoundFailure::TimedOut(failed) => AfterRound::TimedOut(failed),
            RoundFailure::Unavailable(failed) | RoundFailure::Recovering(failed)
                if failed.iter().any(has_other_ring) && remaining_ms > RING_PAUSE_MS =>
            {
                AfterRound::UpdateRing
            }
            RoundFailure::Recovering(failed) => AfterRound::Recovering(failed),
            RoundFailure::Unavailable(failed) if self.has_missed_quorum => AfterRound::Unavailable(failed),
            RoundFailure::Unavailable(_) => {
                self.has_missed_quorum = true;
                AfterRound::Retry
            }
        }
    }

    /// Records that a round was preempted after `round_ms`. Returns the milliseconds to wait before the next round,
    /// if the rounds are slow, as with a large record.
    ///
    /// The pause should outlast the competitor's round, or the two coordinators preempt each other until the deadline
    /// (a livelock). It is at most half of `remaining_ms`, which leaves time for the next round.
    pub fn on_round_preempted(&mut self, round_ms: u64, remaining_ms: u64, random: u64) -> Option<u64> {
        self.preemptions += 1;
        self.longest_preempted_round_ms = self.longest_preempted_round_ms.max(round_ms);
        let longest_ms = self.longest_preempted_round_ms;
        // The first preemption is normal for a node that takes over with an outdated round.
        (self.preemptions > 1 && longest_ms > FAST_ROUND_MS).then(|| {
            let jitter_max_ms = longest_ms.saturating_mul(2u64.saturating_pow(self.preemptions - 1));
            longest_ms
                .saturating_add(random % jitter_max_ms)
                .min(remaining_ms / 2)
        })
    }
}

/// Returns true if an operation needs `needed` primaries of each ring, that is more than a majority, and fewer are
/// reachable. If the coordinator has missed that quorum too, a primary is probably down, and trying the other
/// coordinators would only preempt the operations that a majority can still serve.
pub fn lacks_supermajority(rings: &[Vec<Candidate>], needed: u32) -> bool {
    rings.iter().any(|ring| {
        let needed = super::round::needed_in(rings, ring, needed);
        let reachable = ring.iter().filter(|primary| primary.reachable).count();
        needed > ring.len() / 2 + 1 && reachable < needed
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(kind: FailureKind) -> Vec<FailedReplica> {
        let member = crate::types::MemberId::new("n1").unwrap();
        vec![FailedReplica { member, kind }]
    }

    #[test]
    fn missed_quorum_is_retried_once_and_a_changed_ring_until_the_deadline() {
        let mut retries = RoundRetries::new(Attempt::First);
        let (slow, stale) = (failed(FailureKind::TimedOut), failed(FailureKind::StaleEpoch));
        for (is_last, replicas, remaining_ms, expected) in [
            (false, &stale, 100, AfterRound::UpdateRing),
            (false, &slow, 100, AfterRound::Retry),
            (true, &stale, 100, AfterRound::UpdateRing),
            (
                true,
                &stale,
                RING_PAUSE_MS,
                AfterRound::Unavailable(stale.clone()),
            ),
        ] {
            assert_eq!(retries.on_round_started(true), is_last);
            let failure = RoundFailure::Unavailable(replicas.clone());
            assert_eq!(retries.on_round_failed(failure, remaining_ms), expected);
        }

        let mut isolated = RoundRetries::new(Attempt::First);
        assert!(!isolated.on_round_started(false));
        let next = isolated.on_round_failed(RoundFailure::Unavailable(slow.clone()), 100);
        assert_eq!(next, AfterRound::Unavailable(slow));
    }

    #[test]
    fn recovering_primary_ends_the_operation_unless_the_ring_has_changed() {
        let (suspect, stale) = (failed(FailureKind::Suspect), failed(FailureKind::StaleEpoch));
        let after =
            |failed| RoundRetries::new(Attempt::First).on_round_failed(RoundFailure::Recovering(failed), 100);
        assert_eq!(after(suspect.clone()), AfterRound::Recovering(suspect));
        assert_eq!(after(stale), AfterRound::UpdateRing);
    }

    #[test]
    fn backoff_outlasts_the_longest_slow_round_and_leaves_time_for_another() {
        let mut retries = RoundRetries::new(Attempt::First);
        for (round_ms, remaining_ms, random, expected) in [
            (300, 10_000, 0, None),
            (2, 10_000, 600, Some(300)),
            (2, 10_000, 1199, Some(1499)),
            (900, 1000, 0, Some(500)),
        ] {
            assert_eq!(
                retries.on_round_preempted(round_ms, remaining_ms, random),
                expected
            );
        }

        let mut fast = RoundRetries::new(Attempt::First);
        assert!((0..100).all(|_| fast.on_round_preempted(FAST_ROUND_MS, 10_000, 7).is_none()));
        assert_eq!(
            fast.on_round_preempted(FAST_ROUND_MS + 1, 10_000, 7),
            Some(FAST_ROUND_MS + 8)
        );
    }

    #[test]
    fn failed_proposal_may_take_effect_if_it_was_stored_or_a_replay() {
        for (may_be_stored, is_replay, expected) in [
            (false, false, WriteState::NotApplied),
            (true, false, WriteState::Partial),
            (false, true, WriteState::Partial),
        ] {
            let mut retries = RoundRetries::new(Attempt::First);
            retries.on_write_proposal_failed(may_be_stored, is_replay);
            assert_eq!(retries.attempts().state(), expected);
        }
    }
}
