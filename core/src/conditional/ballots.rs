//! A coordinator's ballots: one per partition, kept until it is preempted or one of its proposals fails.

use std::collections::BTreeMap;

use crate::is_mutant;
use crate::version::Revision;

/// A ballot that is preempted within this time after it was taken indicates a competing coordinator.
const CONTENTION_MS: u64 = 1000;
/// The upper bound of the random pause after repeated preemptions. It starts at 1/32 of this, and doubles.
const BACKOFF_MS: u64 = 128;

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
        Ok(*state.held.insert(Ballot {
            round: state.round_seen,
            owner: random().max(1),
        }))
    }

    /// Allocates the revision of a proposal. Returns `None` if `ballot` is no longer held or has no sequence
    /// numbers left. The operation must then start over.
    pub fn next_revision(&mut self, partition: u64, ballot: Ballot) -> Option<Revision> {
        let state = self.0.get_mut(&partition)?;
        state.held.take_if(|_| state.sequence == u16::MAX);
        state.held.filter(|held| *held == ballot)?;
        state.sequence += 1;
        Some(Revision {
            round: ballot.round,
            sequence: state.sequence,
        })
    }

    /// Gives up `ballot` after a proposal that may have reached some replicas but no majority. A head of the
    /// held ballot is therefore always on a majority.
    pub fn abandon(&mut self, partition: u64, ballot: Ballot) {
        if let Some(state) = self
            .0
            .get_mut(&partition)
            .filter(|_| !is_mutant("FailedBallotReused"))
        {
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
