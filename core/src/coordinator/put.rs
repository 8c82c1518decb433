//! The state machine of a put or delete. Paper: §4.5, §4.6, §5.

use super::write_targets::{WriteProgress, WriteTally, WriteTargets};
use super::{Candidates, FailedReplica, FailureKind, ReplicaFailure, WriteState};
use crate::types::MemberId;
use crate::{mutant, quorum::Quorum};

/// An input to the put state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PutEvent {
    /// Starts the put or delete. Must be the first event.
    Start,
    /// The local replica has assigned the write's version (dot), so the write can be sent to peers before the
    /// local write is on disk. Ignored after the reply.
    LocalPrepared,
    /// The local write has completed. A success implies `LocalPrepared` if that event has not occurred yet.
    LocalDone(Result<Ack, ReplicaFailure>),
    /// A peer's write has completed. Duplicates, and results from members that were sent no request, are
    /// ignored.
    PeerDone {
        member: MemberId,
        result: Result<Ack, ReplicaFailure>,
    },
    /// The request's deadline has passed. After the reply, this stops the search for fallbacks.
    DeadlineReached,
}

/// An action that the caller must perform for a put.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PutEffect {
    /// Assign the write's version (dot) and store the write on the local replica.
    WriteLocal {
        /// Set if the local node is a fallback: the primary for which it stores the write as a hint.
        hint_for: Option<MemberId>,
    },
    /// Send the write to a peer replica. Can also be emitted after the reply.
    Send {
        member: MemberId,
        /// Set if the peer is a fallback: the primary for which it stores the write as a hint.
        hint_for: Option<MemberId>,
    },
    /// Send the write to a primary that was skipped or did not respond. This is the final attempt before a
    /// fallback counts in its place, so report a failure only if the primary cannot respond by the deadline.
    Recheck { member: MemberId },
    /// Reply to the client. Emitted exactly once.
    Reply(WriteOutcome),
}

/// A replica's acknowledgement that it has committed a write under the cluster's durability mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack {
    /// True if the replica has also synced the write to disk.
    pub durable: bool,
}

/// The outcome of a write at the time of the reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteOutcome {
    pub state: WriteState,
    /// The number of acknowledgements, at most N. A primary and its fallbacks count once together.
    pub acks: u32,
    /// The number of counted acknowledgements that came from primaries rather than fallback nodes.
    pub primaries: u32,
    /// The number of counted acknowledgements that came from fallback nodes; 0 if the primaries alone meet
    /// the quorum. Otherwise a read may miss the write until the hints are delivered.
    pub fallbacks_counted: u32,
    /// The number of counted acknowledgements from nodes that have synced the write to disk.
    pub durable: u32,
    /// The number of distinct zones among the nodes that have acknowledged the write.
    pub zones: u32,
    /// The reason why the write missed its quorum; `None` if the write succeeded.
    pub failure: Option<WriteFailure>,
}

/// The reason why a write did not reach its quorum.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteFailure {
    /// Too few replicas remain to meet the quorum.
    #[error("the write needs {field} = {needed}, but the available replicas can reach only {possible}")]
    QuorumNotMet {
        /// The quorum setting that the write did not meet: `w`, `pw`, `dw` or `zones`.
        field: &'static str,
        /// The number of acknowledgements or zones that the unmet quorum setting requires.
        needed: u32,
        /// The highest number of acknowledgements or zones that the write can still reach.
        possible: u32,
        failed: Vec<FailedReplica>,
    },
    /// The deadline passed before the quorum was met.
    #[error("the write needs {field} = {needed}, but had reached only {got} at the deadline")]
    TimedOut {
        /// The quorum setting that the write did not meet: `w`, `pw`, `dw` or `zones`.
        field: &'static str,
        /// The number of acknowledgements or zones that the unmet quorum setting requires.
        needed: u32,
        /// The number of acknowledgements or zones that the write had reached at its deadline.
        got: u32,
        /// The replicas that failed before the deadline.
        failed: Vec<FailedReplica>,
    },
    /// The local replica failed before it assigned the write's version (dot), so nothing was sent to peers.
    #[error("the coordinator failed to start its local write: {}", .0.as_str())]
    Local(FailureKind),
}

/// The state machine of one put or delete. Counts acknowledgements and decides the time and outcome of the
/// reply.
#[derive(Debug, Clone)]
pub struct PutCoordinator {
    quorum: Quorum,
    me: MemberId,
    targets: WriteTargets,
    phase: PutPhase,
    has_replied: bool,
    /// True after [`resend`](Self::resend): peers may have the write from the earlier attempt.
    was_resent: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PutPhase {
    New,
    /// The local write is in progress, and nothing has been sent to peers.
    Preparing,
    /// The write has been sent to the other replicas. Fallbacks receive it as needed.
    Sent,
    /// The put has ended, and sends no further requests to replicas.
    Ended,
}

impl PutCoordinator {
    /// Creates a put coordinated by `me`, one of the key's first N reachable nodes. The local node always
    /// counts as reachable, regardless of `candidates`.
    pub fn new(quorum: Quorum, me: MemberId, candidates: Candidates) -> Self {
        let targets = WriteTargets::new(candidates, &me, quorum.zones > 0);
        Self {
            quorum,
            me,
            targets,
            phase: PutPhase::New,
            has_replied: false,
            was_resent: false,
        }
    }

    /// Processes an event and appends the resulting effects.
    pub fn step(&mut self, event: PutEvent, effects: &mut Vec<PutEffect>) {
        match event {
            PutEvent::Start if self.phase == PutPhase::New => self.start(effects),
            PutEvent::LocalPrepared if self.phase == PutPhase::Preparing => {
                self.phase = PutPhase::Sent;
                self.send(effects);
            }
            PutEvent::LocalDone(result) if self.is_waiting_for(&self.me) => {
                self.on_local_done(result, effects);
            }
            PutEvent::PeerDone { member, result } if member != self.me && self.is_waiting_for(&member) => {
                self.record_result(&member, result);
                self.decide(effects);
                self.send(effects);
            }
            PutEvent::DeadlineReached => self.on_deadline(effects),
            // Ignore early, late and duplicate events.
            _ => {}
        }
    }

    /// Resends the write after a peer has rejected it because of a stale ring. `candidates` come from newer
    /// rings with the same base ring.
    ///
    /// Only the local write still counts, so the caller must discard the responses to earlier sends. Returns
    /// false and changes nothing if the put is not in its sending phase, or if this node would now act for a
    /// different primary.
    pub fn resend(&mut self, candidates: Candidates, effects: &mut Vec<PutEffect>) -> bool {
        let mut targets = WriteTargets::new(candidates, &self.me, self.quorum.zones > 0);
        let same_position = targets.hint_for(&self.me) == self.targets.hint_for(&self.me);
        let local_progress = self.targets.progress(&self.me);
        let Some(local_progress) = local_progress.filter(|_| same_position && self.phase == PutPhase::Sent)
        else {
            return false;
        };
        targets.set(&self.me, local_progress);
        (self.targets, self.was_resent) = (targets, true);
        self.decide(effects);
        self.send(effects);
        true
    }

    /// Returns true once the reply has been emitted.
    #[cfg(test)]
    pub(crate) fn has_replied(&self) -> bool {
        self.has_replied
    }

    /// Returns true while a response that could produce further effects is outstanding, even after the reply.
    pub fn is_waiting(&self) -> bool {
        self.phase != PutPhase::Ended && self.targets.is_waiting()
    }

    fn is_waiting_for(&self, member: &MemberId) -> bool {
        self.phase != PutPhase::Ended && self.targets.progress(member) == Some(WriteProgress::Waiting)
    }

    fn start(&mut self, effects: &mut Vec<PutEffect>) {
        // Check the quorum first, so that a write that cannot succeed has no side effects.
        self.phase = PutPhase::Preparing;
        self.decide(effects);
        if self.phase == PutPhase::Preparing {
            self.targets.set(&self.me, WriteProgress::Waiting);
            effects.push(PutEffect::WriteLocal {
                hint_for: self.targets.hint_for(&self.me),
            });
        }
    }

    /// Appends a write effect for every replica that has not been sent one yet.
    fn send(&mut self, effects: &mut Vec<PutEffect>) {
        if self.phase != PutPhase::Sent {
            return;
        }
        for member in self.targets.idle() {
            self.targets.set(&member, WriteProgress::Waiting);
            let hint_for = self.targets.hint_for(&member);
            effects.push(if self.targets.is_rechecked(&member) {
                PutEffect::Recheck { member }
            } else {
                PutEffect::Send { member, hint_for }
            });
        }
    }

    fn on_local_done(&mut self, result: Result<Ack, ReplicaFailure>, effects: &mut Vec<PutEffect>) {
        if self.phase == PutPhase::Preparing {
            if let Err(failure) = result {
                // Without a dot, there is no delta to send to the peers.
                self.targets.set(&self.me, WriteProgress::Failed(failure));
                self.reply_failed(WriteFailure::Local(failure.kind), effects);
                return;
            }
            self.phase = PutPhase::Sent;
            self.send(effects);
        }
        let me = self.me.clone();
        self.record_result(&me, result);
        self.decide(effects);
        self.send(effects);
    }

    fn record_result(&mut self, member: &MemberId, result: Result<Ack, ReplicaFailure>) {
        let progress = match result {
            Ok(Ack { durable }) => WriteProgress::Accepted { durable },
            Err(failure) => WriteProgress::Failed(failure),
        };
        self.targets.set(member, progress);
    }

    /// Appends the reply to the client to `effects` if the write quorum is met or can no longer be met.
    fn decide(&mut self, effects: &mut Vec<PutEffect>) {
        if self.has_replied {
            return;
        }
        if self.targets.has_failures() {
            let best = self.targets.best_case();
            if best.primaries < self.quorum.w && self.shortfall(best).is_none() {
                // Only a sloppy quorum is left, unless a primary that seems to be down responds after all.
                self.targets.recheck(self.quorum.w);
            }
        }
        if self.unmet_condition().is_none() {
            self.reply_applied(effects);
        } else if let Some((field, needed, possible)) = self.shortfall(self.targets.best_case()) {
            let failed = self.targets.failed();
            self.reply_failed(
                WriteFailure::QuorumNotMet {
                    field,
                    needed,
                    possible,
                    failed,
                },
                effects,
            );
        }
    }

    fn on_deadline(&mut self, effects: &mut Vec<PutEffect>) {
        if !self.has_replied {
            self.targets.abandon_rechecks();
            if let Some((field, needed, got)) = self.unmet_condition() {
                let failure = WriteFailure::TimedOut {
                    field,
                    needed,
                    got,
                    failed: self.targets.failed(),
                };
                self.reply_failed(failure, effects);
            } else {
                self.reply_applied(effects);
            }
        }
        self.phase = PutPhase::Ended;
    }

    /// Returns the first condition that prevents acknowledging the write, as (quorum setting, required,
    /// actual), or `None` if the quorum is met.
    ///
    /// Fallbacks do not count towards W while W primaries can still accept the write: a read of R primaries
    /// could miss a write that is acknowledged earlier.
    fn unmet_condition(&self) -> Option<(&'static str, u32, u32)> {
        let (tally, w) = (self.targets.tally(), self.quorum.w);
        mutant!("WriteCountsFallbackEarly", return self.shortfall(tally));
        self.shortfall(tally).or_else(|| {
            let awaits_primaries = tally.primaries < w && self.targets.best_case().primaries >= w;
            awaits_primaries.then_some(("w", w, tally.primaries))
        })
    }

    /// Acknowledges the write. The outcome includes fallbacks only if the quorum needs them.
    fn reply_applied(&mut self, effects: &mut Vec<PutEffect>) {
        let mut tally = self.targets.tally();
        if tally.acks > tally.primaries {
            let primaries = self.targets.tally_of_primaries();
            if self.shortfall(primaries).is_none() {
                tally = primaries;
            }
        }
        self.has_replied = true;
        effects.push(PutEffect::Reply(outcome(WriteState::Applied, tally, None)));
    }

    fn reply_failed(&mut self, failure: WriteFailure, effects: &mut Vec<PutEffect>) {
        let state = if self.was_resent || self.targets.may_be_stored() {
            WriteState::Partial
        } else {
            WriteState::NotApplied
        };
        // After reporting `NotApplied`, nothing more may be sent. A partial write that has a dot continues to
        // replicate.
        if state == WriteState::NotApplied || self.phase != PutPhase::Sent {
            self.phase = PutPhase::Ended;
        }
        self.has_replied = true;
        let tally = self.targets.tally();
        effects.push(PutEffect::Reply(outcome(state, tally, Some(failure))));
    }

    /// Returns the first quorum condition that `tally` does not meet, as (name, required, actual).
    fn shortfall(&self, tally: WriteTally) -> Option<(&'static str, u32, u32)> {
        [
            ("w", self.quorum.w, tally.acks),
            ("pw", self.quorum.pw, tally.primaries),
            ("dw", self.quorum.dw, tally.durable),
            ("zones", self.quorum.zones, tally.zones),
        ]
        .into_iter()
        .find(|(_, needed, got)| got < needed)
    }
}

fn outcome(state: WriteState, tally: WriteTally, failure: Option<WriteFailure>) -> WriteOutcome {
    WriteOutcome {
        state,
        acks: tally.acks,
        primaries: tally.primaries,
        fallbacks_counted: tally.acks - tally.primaries,
        durable: tally.durable,
        zones: tally.zones,
        failure,
    }
}
