//! A coordinator's ballots: one per partition, kept until it is preempted or one of its proposals fails.

use std::collections::{BTreeMap, VecDeque};

use super::{Observation, Preempted};
use crate::mutant;
use crate::retry::RETRY_WINDOW_MS;
use crate::version::Revision;

/// A ballot that is preempted within this time after it was taken indicates a competing coordinator.
const CONTENTION_MS: u64 = 1000;
/// The upper bound of the random pause after repeated preemptions. It starts at 1/32 of this, and doubles.
pub(super) const BACKOFF_MS: u64 = 128;
/// The resolution with which a ballot remembers the times of its proposals.
const CHECKPOINT_MS: u64 = 2000;

/// A coordinator's claim to order the conditional operations of a partition. A replica promises each round to
/// at most one owner, so at most one ballot of a round gets a majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ballot {
    pub round: u32,
    /// Random and not 0. Never reused, so a coordinator needs no durable state.
    pub owner: u64,
}

/// The ballots of one process. A partition is identified by its first key hash. Times are monotonic.
#[derive(Debug, Default)]
pub struct Ballots(BTreeMap<u64, PartitionBallot>);

#[derive(Debug, Default)]
struct PartitionBallot {
    held: Option<Ballot>,
    /// The highest round that this process has used or been preempted by.
    round_seen: u32,
    /// The sequence number of the held ballot's last proposal.
    sequence: u16,
    /// Times at which the held ballot had reached a sequence number, oldest first. At most one is older than the
    /// retry window.
    checkpoints: VecDeque<(u64, u16)>,
    taken_ms: u64,
    /// The number of consecutive ballots that were preempted soon after they were taken.
    preemptions: u32,
    paused_until_ms: u64,
}

impl Ballots {
    /// Returns the partition's ballot. If none is held, takes one above `promised_round`, the local replica's
    /// promise.
    ///
    /// # Errors
    /// Returns the milliseconds to wait first, so that a competing coordinator can finish its operations.
    pub fn acquire(
        &mut self,
        partition: u64,
        promised_round: impl FnOnce() -> u32,
        now_ms: u64,
        random: impl FnOnce() -> u64,
    ) -> Result<Ballot, u64> {
        let state = self.0.entry(partition).or_default();
        if let Some(ballot) = state.held {
            return Ok(ballot);
        }
        if now_ms < state.paused_until_ms {
            return Err(state.paused_until_ms - now_ms);
        }
        state.round_seen = state.round_seen.max(promised_round()).saturating_add(1);
        (state.sequence, state.taken_ms) = (0, now_ms);
        state.checkpoints.clear();
        Ok(*state.held.insert(Ballot {
            round: state.round_seen,
            owner: random().max(1),
        }))
    }

    /// Compares the key's state in `observation` with the proposals of the observation's ballot, and marks the
    /// head's receipts if they are older than the retry window.
    ///
    /// # Errors
    /// If the key has a higher revision than the ballot has proposed. That revision came without its promises,
    /// as from a backup, and would win against the ballot's next proposals.
    pub fn review(
        &self,
        partition: u64,
        observation: &mut Observation,
        now_ms: u64,
    ) -> Result<(), Preempted> {
        let ballot = observation.ballot;
        let held = self.0.get(&partition).filter(|state| state.held == Some(ballot));
        let proposed = Revision {
            round: ballot.round,
            sequence: held.map_or(u16::MAX, |state| state.sequence),
        };
        let highest = observation.highest_revision();
        mutant!("RestoredHeadWins", let highest = None);
        if let Some(foreign) = highest.filter(|highest| *highest > proposed) {
            return Err(Preempted(foreign.round));
        }
        let head = observation
            .head()
            .map(|head| head.revision)
            .filter(|head| head.round == ballot.round);
        observation.are_receipts_expired = held.zip(head).is_some_and(|(state, head)| {
            let mut expired = state
                .checkpoints
                .iter()
                .take_while(|(at_ms, _)| at_ms + RETRY_WINDOW_MS < now_ms);
            expired.any(|(_, sequence)| head.sequence <= *sequence)
        });
        mutant!(
            "HeadReceiptsExpireEarly",
            observation.are_receipts_expired = held.zip(head).is_some_and(|(state, head)| {
                let mut checkpoints = state.checkpoints.iter();
                checkpoints.any(|(at_ms, sequence)| at_ms + 5000 < now_ms && head.sequence <= *sequence)
            })
        );
        mutant!(
            "HeadReceiptsNeverExpire",
            observation.are_receipts_expired = false
        );
        Ok(())
    }

    /// Allocates the revision of a proposal. Returns `None` if `ballot` is no longer held or has no sequence
    /// numbers left. The operation must then start over.
    pub fn next_revision(&mut self, partition: u64, ballot: Ballot, now_ms: u64) -> Option<Revision> {
        let state = self.0.get_mut(&partition)?;
        state.held.take_if(|_| state.sequence == u16::MAX);
        state.held.filter(|held| *held == ballot)?;
        state.sequence += 1;
        let checkpoints = &mut state.checkpoints;
        checkpoints.pop_back_if(|(at_ms, _)| *at_ms / CHECKPOINT_MS == now_ms / CHECKPOINT_MS);
        checkpoints.push_back((now_ms, state.sequence));
        while checkpoints
            .get(1)
            .is_some_and(|(at_ms, _)| at_ms + RETRY_WINDOW_MS < now_ms)
        {
            checkpoints.pop_front();
        }
        Some(Revision {
            round: ballot.round,
            sequence: state.sequence,
        })
    }

    /// Gives up `ballot` after a proposal that may have reached some replicas but no majority. A head of the
    /// held ballot is therefore always on a majority.
    pub fn abandon(&mut self, partition: u64, ballot: Ballot) {
        mutant!("FailedBallotReused", return);
        if let Some(state) = self.0.get_mut(&partition) {
            state.held.take_if(|held| *held == ballot);
        }
    }

    /// Gives up `ballot` because a replica has promised, or has a head of, `round`.
    pub fn on_preempted(&mut self, partition: u64, ballot: Ballot, round: u32, now_ms: u64, random: u64) {
        let state = self.0.entry(partition).or_default();
        state.round_seen = state.round_seen.max(round);
        if state.held.take_if(|held| *held == ballot).is_none() {
            return;
        }
        let is_contended = now_ms < state.taken_ms + CONTENTION_MS;
        state.preemptions = if is_contended { state.preemptions + 1 } else { 0 };
        // The first preemption is normal for a node that takes over with an outdated round.
        if let Some(repeats) = state.preemptions.checked_sub(2) {
            let bound_ms = BACKOFF_MS >> 5u32.saturating_sub(repeats);
            state.paused_until_ms = now_ms + 1 + random % bound_ms;
        }
    }
}
