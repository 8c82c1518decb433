//! The state machine of a get, with its read repair. Paper: §4.5, §5.

use super::read_targets::{ReadTally, ReadTargets};
use super::{Candidates, FailedReplica, ReplicaFailure};
use crate::membership::detector::PeerLatency;
use crate::quorum::Quorum;
use crate::types::MemberId;
use crate::version::KeyState;
use crate::{bucket::ReadRepair, mutant};
/// An input to the get state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GetEvent {
    /// Starts the get. Must be the first event.
    Start,
    /// A replica's read has completed. Duplicates, and results from members that were sent no request, are
    /// ignored. An error is never treated as an absent record.
    ReplicaDone {
        member: MemberId,
        result: Result<ReplicaRead, ReplicaFailure>,
    },
    /// The hedging delay returned by [`GetCoordinator::enable_hedging`] has elapsed, so the held-back
    /// requests are sent.
    HedgeDelayElapsed,
    /// A read repair has completed.
    RepairDone {
        member: MemberId,
        result: Result<(), ReplicaFailure>,
    },
    /// The request's deadline has passed. After the reply, this starts read repair from the responses
    /// received so far.
    DeadlineReached,
}

/// A replica's response to a read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaRead {
    /// The replica's record, or `None` if it has no record of the key.
    pub state: Option<KeyState>,
    /// True if the replica's store may have lost writes. Its record is merged, but its response does not
    /// count towards the quorum.
    pub suspect: bool,
}

/// An action that the caller must perform for a get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GetEffect {
    /// Read the record from a replica, which may be the local node.
    Read {
        member: MemberId,
        /// True if the replica is a fallback, so that its hints must be read too.
        fallback: bool,
    },
    /// Read the record of a primary that was skipped or did not respond. This is the final attempt before a
    /// fallback counts in its place, so report a failure only if the primary cannot respond by the deadline.
    Recheck { member: MemberId },
    /// Read repair: merge `state` into the record on a primary, which may be the local node.
    Repair {
        member: MemberId,
        /// The merge of all records that were read.
        state: KeyState,
    },
    /// Reply to the client with the get's outcome. Emitted exactly once.
    Reply(GetOutcome),
    /// The get replied without reading this primary, because hedging held its request back. Check the
    /// primary's record separately, so that it is repaired as well.
    Skipped { member: MemberId },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetOutcome {
    /// The number of replica responses that count towards the read quorum R.
    pub acks: u32,
    /// The number of counted responses that came from fallback nodes instead of primaries. If this is not 0,
    /// the read used a sloppy quorum and may be stale.
    pub fallbacks_counted: u32,
    /// The result of the get: the merged record, not found, or too few replicas.
    pub result: GetResult,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GetResult {
    /// The merged record; at least one value is live.
    Found(KeyState),
    /// Enough primaries agree that no value is live. Contains the merged record with its tombstones, if there
    /// is one.
    Absent(Option<KeyState>),
    /// Too few replicas responded to determine the result.
    Unavailable {
        /// The number of responses required. If only blocking read repair failed: the number of primaries
        /// that had to hold the record before the reply.
        needed: u32,
        /// The number of replicas that responded to the failed get or, if only blocking read repair failed,
        /// that hold the record.
        got: u32,
        /// True if the deadline passed while responses were outstanding.
        timed_out: bool,
        failed: Vec<FailedReplica>,
    },
}

/// The state machine of one get. Counts responses, merges the records, and decides when to reply and which
/// replicas to repair.
#[derive(Debug, Clone)]
pub struct GetCoordinator {
    quorum: Quorum,
    read_repair: ReadRepair,
    reads: ReadTargets,
    wall_ms: u64,
    phase: GetPhase,
    has_replied: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GetPhase {
    New,
    /// The get is waiting for replica responses and has not replied to the client yet.
    Reading,
    /// The get has replied to the client. Late responses may reveal more stale replicas.
    Collecting,
    /// All responses have arrived, and repairs are in progress.
    Repairing,
    Ended,
}

impl GetCoordinator {
    /// Creates a get, which any node can coordinate. `wall_ms` (Unix milliseconds) determines which values
    /// have expired.
    pub fn new(quorum: Quorum, read_repair: ReadRepair, candidates: Candidates, wall_ms: u64) -> Self {
        Self {
            quorum,
            read_repair,
            reads: ReadTargets::new(candidates),
            wall_ms,
            phase: GetPhase::New,
            has_replied: false,
        }
    }

    /// Enables hedging; call this before [`GetEvent::Start`]. The get first reads only as many primaries as
    /// the quorum needs, including `me`. It reads the other primaries once a request fails or is slow.
    ///
    /// Returns the delay in microseconds after which the caller must send [`GetEvent::HedgeDelayElapsed`].
    /// Returns `None` if all primaries are read at once: the quorum needs all of them, read repair is
    /// blocking, a primary is unreachable, or `latency_of` has no latency estimate for a primary.
    pub fn enable_hedging(
        &mut self,
        me: Option<&MemberId>,
        latency_of: impl Fn(&MemberId) -> Option<PeerLatency>,
    ) -> Option<u64> {
        if self.phase != GetPhase::New || self.read_repair == ReadRepair::Blocking {
            return None;
        }
        let needed = self.quorum.r.max(self.quorum.pr) as usize;
        self.reads.defer_reads(me, needed, latency_of)
    }

    /// Returns true while a hedged get holds back reads, which [`GetEvent::HedgeDelayElapsed`] would send.
    pub fn has_deferred_reads(&self) -> bool {
        self.reads.has_deferred_reads()
    }

    /// Returns the members whose responses are outstanding.
    pub fn pending_members(&self) -> impl Iterator<Item = &MemberId> {
        self.reads.pending_members()
    }

    /// Processes an event and appends the resulting effects.
    pub fn step(&mut self, event: GetEvent, effects: &mut Vec<GetEffect>) {
        match event {
            GetEvent::Start if self.phase == GetPhase::New => {
                self.phase = GetPhase::Reading;
                self.decide(effects);
                self.send_reads(effects);
            }
            GetEvent::ReplicaDone { member, result } if self.reads.is_waiting_for(&member) => {
                self.on_replica_done(&member, result, effects);
            }
            GetEvent::HedgeDelayElapsed => {
                self.reads.release_deferred();
                self.send_reads(effects);
            }
            GetEvent::RepairDone { member, result } => {
                self.reads.on_repair_done(&member, result.is_ok());
                match self.phase {
                    GetPhase::Reading => self.decide(effects),
                    GetPhase::Repairing => self.repair(effects),
                    _ => {}
                }
            }
            GetEvent::DeadlineReached => self.on_deadline(effects),
            // Ignore early, late and duplicate events.
            _ => {}
        }
    }

    /// Returns true once the reply has been emitted.
    #[cfg(test)]
    pub(crate) fn has_replied(&self) -> bool {
        self.has_replied
    }

    /// Returns true once neither the reply nor a repair is outstanding, so that the state machine can be
    /// dropped.
    pub fn is_finished(&self) -> bool {
        match self.phase {
            GetPhase::New | GetPhase::Reading | GetPhase::Collecting => false,
            GetPhase::Repairing => !self.reads.is_repairing(),
            GetPhase::Ended => true,
        }
    }

    fn on_replica_done(
        &mut self,
        member: &MemberId,
        result: Result<ReplicaRead, ReplicaFailure>,
        effects: &mut Vec<GetEffect>,
    ) {
        match self.phase {
            GetPhase::Reading => {
                self.reads.record_response(member, result, true);
                self.decide(effects);
                self.send_reads(effects);
            }
            GetPhase::Collecting => {
                self.reads.record_response(member, result, false);
                self.start_repair_if_complete(effects);
            }
            _ => {}
        }
    }

    fn on_deadline(&mut self, effects: &mut Vec<GetEffect>) {
        match self.phase {
            GetPhase::New | GetPhase::Reading => self.reply_unavailable(true, effects),
            GetPhase::Collecting => {
                self.phase = GetPhase::Repairing;
                self.repair(effects);
            }
            GetPhase::Repairing | GetPhase::Ended => self.phase = GetPhase::Ended,
        }
    }

    /// Appends a read effect for every replica that has not been sent a request and is not held back by
    /// hedging.
    fn send_reads(&mut self, effects: &mut Vec<GetEffect>) {
        if self.phase == GetPhase::Reading {
            for (member, fallback) in self.reads.take_ready() {
                effects.push(if self.reads.is_rechecked(&member) {
                    GetEffect::Recheck { member }
                } else {
                    GetEffect::Read { member, fallback }
                });
            }
        }
    }

    /// Appends the reply to the client to `effects` if the read quorum is met or can no longer be met.
    fn decide(&mut self, effects: &mut Vec<GetEffect>) {
        let best = self.best_case();
        if best.primaries < self.quorum.r && self.meets_quorum(best) {
            // Only a sloppy quorum is left, unless a primary that seems to be down responds after all.
            self.reads.recheck();
        }
        let Some(result) = self.verdict() else {
            if self.is_quorum_impossible() {
                self.reply_unavailable(false, effects);
            }
            return;
        };
        if self.reads.up_to_date_count() < self.required_up_to_date() {
            self.repair(effects);
            if self.reads.repairable_count() < self.required_up_to_date() {
                self.reply_unavailable(false, effects);
            }
            return;
        }
        self.reply(result, effects);
        let skipped = self.reads.cancel_unsent().into_iter();
        if self.read_repair != ReadRepair::Off {
            effects.extend(skipped.map(|member| GetEffect::Skipped { member }));
        }
        self.phase = GetPhase::Collecting;
        self.start_repair_if_complete(effects);
    }

    /// Returns the result of the get, or `None` if there are too few responses.
    fn verdict(&self) -> Option<GetResult> {
        let tally = self.reads.tally();
        match self.reads.merged() {
            Some(merged) if !merged.is_deleted(self.wall_ms) => {
                self.meets_quorum(tally).then(|| GetResult::Found(merged.clone()))
            }
            // An empty fallback proves nothing, so only primaries can establish that the key is absent.
            merged => {
                let is_conclusive = tally.primaries >= self.quorum.not_found_quorum();
                is_conclusive.then(|| GetResult::Absent(merged.cloned()))
            }
        }
    }

    /// Returns the number of responses that count towards R.
    ///
    /// Fallbacks only make up for primaries that have failed. No fallback counts while a primary may still
    /// respond or is merely rejecting requests, because that primary may be the only one with the latest
    /// write. An empty fallback counts only together with a primary's record.
    fn counted_responses(&self, tally: ReadTally) -> u32 {
        let primaries_awaited = tally.primaries_pending + tally.primaries_rejecting;
        mutant!("ReadCountsFallbackEarly", let primaries_awaited = 0);
        let is_sloppy = tally.primaries < self.quorum.r
            && primaries_awaited == 0
            && self.read_repair != ReadRepair::Blocking;
        if !is_sloppy {
            return tally.primaries;
        }
        let empty = if tally.primaries_present > 0 {
            tally.fallbacks_empty
        } else {
            0
        };
        (tally.primaries + tally.fallbacks_present + empty).min(self.quorum.r)
    }

    fn meets_quorum(&self, tally: ReadTally) -> bool {
        self.counted_responses(tally) >= self.quorum.r && tally.primaries >= self.quorum.pr
    }

    /// Returns the get's response counts that result if every outstanding request returns a record.
    fn best_case(&self) -> ReadTally {
        let tally = self.reads.tally();
        ReadTally {
            primaries: tally.primaries + tally.primaries_pending,
            primaries_present: tally.primaries_present + tally.primaries_pending,
            primaries_pending: 0,
            fallbacks_present: tally.fallbacks_present + tally.fallbacks_pending,
            fallbacks_pending: 0,
            ..tally
        }
    }

    /// Returns true if no outstanding response can complete the quorum.
    fn is_quorum_impossible(&self) -> bool {
        let tally = self.reads.tally();
        tally.primaries_pending + tally.fallbacks_pending == 0 || !self.meets_quorum(self.best_case())
    }

    /// Returns the number of primaries that must hold the merged record before the reply, so that any R
    /// primaries include one of them. Returns 0 unless read repair is blocking.
    fn required_up_to_date(&self) -> u32 {
        if self.read_repair == ReadRepair::Blocking && self.reads.merged().is_some() {
            self.quorum.n - self.quorum.r + 1
        } else {
            0
        }
    }

    /// After the reply, starts read repair once no response is outstanding.
    fn start_repair_if_complete(&mut self, effects: &mut Vec<GetEffect>) {
        let tally = self.reads.tally();
        if self.read_repair == ReadRepair::Off {
            self.phase = GetPhase::Ended;
        } else if tally.primaries_pending + tally.fallbacks_pending == 0 {
            self.phase = GetPhase::Repairing;
            self.repair(effects);
        }
    }

    fn repair(&mut self, effects: &mut Vec<GetEffect>) {
        for member in self.reads.start_repairs() {
            if let Some(state) = self.reads.merged().cloned() {
                effects.push(GetEffect::Repair { member, state });
            }
        }
    }

    fn reply(&mut self, result: GetResult, effects: &mut Vec<GetEffect>) {
        self.has_replied = true;
        let tally = self.reads.tally();
        let acks = self.counted_responses(tally);
        let fallbacks_counted = acks - tally.primaries;
        mutant!("ReadCountsFallbackEarly", let fallbacks_counted = 0);
        effects.push(GetEffect::Reply(GetOutcome {
            acks,
            fallbacks_counted,
            result,
        }));
    }

    fn reply_unavailable(&mut self, timed_out: bool, effects: &mut Vec<GetEffect>) {
        let tally = self.reads.tally();
        let counted = self.counted_responses(tally);
        let Quorum { r, pr, .. } = self.quorum;
        let (needed, got) = if self.verdict().is_some() {
            (self.required_up_to_date(), self.reads.up_to_date_count())
        } else if tally.primaries < pr && (pr >= r || counted >= r) {
            (pr, tally.primaries)
        } else if counted < r {
            (r, counted)
        } else {
            // There were enough responses to return a value, but too few to prove that the key is absent.
            (self.quorum.not_found_quorum(), tally.primaries)
        };
        let failed = self.reads.failed();
        self.reply(
            GetResult::Unavailable {
                needed,
                got,
                timed_out,
                failed,
            },
            effects,
        );
        self.phase = GetPhase::Ended;
    }
}
