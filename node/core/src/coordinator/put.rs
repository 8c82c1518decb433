//! The state machine of a put or delete. Paper: §4.5, §4.6, §5.

use super::copies::{WriteProgress, WriteTally, WriteTargets};
use super::{Candidates, FailedReplica, FailureKind, ReplicaFailure};
use crate::quorum::Quorum;
use crate::types::MemberId;

/// What happens to a put.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PutEvent {
    /// The first event.
    Start,
    /// The local replica has given the write its dot: the delta may leave, before the local write is on disk. After
    /// the reply it no longer leaves.
    LocalPrepared,
    /// The local write has ended. Without a `LocalPrepared` before it, success stands for both.
    LocalDone(Result<Ack, ReplicaFailure>),
    /// A peer's write has ended. Repetitions and members that were not asked are ignored.
    PeerDone {
        member: MemberId,
        result: Result<Ack, ReplicaFailure>,
    },
    /// The client waits no longer. After the reply: no more stand-ins are looked for.
    DeadlineReached,
}

/// What the caller must do for a put.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PutEffect {
    /// Coordinate the write on the local replica, through its writer.
    WriteLocal {
        /// The local node is a fallback: it keeps the write as a hint for that primary.
        hint_for: Option<MemberId>,
    },
    /// Send the delta to a peer. Comes also after the reply.
    Send {
        member: MemberId,
        /// The peer is a fallback: it shall keep the write as a hint for that primary.
        hint_for: Option<MemberId>,
    },
    /// Send the delta to a primary that was skipped or did not respond. This is the final attempt before a
    /// fallback counts in its place, so report a failure only if the primary cannot respond by the deadline.
    Recheck { member: MemberId },
    /// Answer the client. Comes exactly once.
    Reply(WriteOutcome),
}

/// A replica has accepted a write under the cluster's durability mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack {
    /// It has also synced the write to disk.
    pub durable: bool,
}

/// The truth about a write at the moment of the reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteOutcome {
    pub state: WriteState,
    /// Nodes that have accepted it: primaries, and fallbacks each for another primary; at most N.
    pub acks: u32,
    /// Of these, primaries.
    pub primaries: u32,
    /// The fallbacks among `acks`; 0 if the primaries alone meet the quorum. Otherwise a read may miss the write
    /// until the hints are delivered.
    pub fallbacks_counted: u32,
    /// Of the nodes in `acks`, those that have synced it to disk.
    pub durable: u32,
    /// Distinct zones of the nodes that have accepted it.
    pub zones: u32,
    /// Set unless the write is applied.
    pub failure: Option<WriteFailure>,
}

/// How far a write came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteState {
    /// The quorum accepted it.
    Applied,
    /// Some nodes may hold it: one read may see it and the next miss it, until it is repaired.
    Partial,
    /// Nothing was stored, and nothing that was sent can still be: safe to repeat.
    NotApplied,
}

/// Why a write is not applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteFailure {
    /// Too few replicas are left that could still accept it.
    #[error("the write needs {field} = {needed}, only {possible} replicas can meet it")]
    QuorumNotMet {
        /// `w`, `pw`, `dw` or `zones`.
        field: &'static str,
        /// What was asked for.
        needed: u32,
        /// What can be met at most.
        possible: u32,
        failed: Vec<FailedReplica>,
    },
    /// The deadline came first.
    #[error("the write needs {field} = {needed}, {got} replicas had met it at the deadline")]
    TimedOut {
        /// `w`, `pw`, `dw` or `zones`.
        field: &'static str,
        /// What was asked for.
        needed: u32,
        /// What was met.
        got: u32,
        /// The replicas that failed before, and why.
        failed: Vec<FailedReplica>,
    },
    /// The local replica failed before it gave the write its dot, so that there is nothing to send.
    #[error("the coordinator could not begin the write: {}", .0.as_str())]
    Local(FailureKind),
}

/// Counts the replicas of one put or delete and decides when to reply, and what.
#[derive(Debug, Clone)]
pub struct PutCoordinator {
    quorum: Quorum,
    me: MemberId,
    copies: WriteTargets,
    phase: PutPhase,
    replied: bool,
    /// Peers may hold the write from before it was [sent again](Self::send_again).
    sent_again: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PutPhase {
    New,
    /// The local write is under way, nothing has left the node.
    Preparing,
    /// The delta has left; stand-ins get it as they are needed.
    Sent,
    /// Nothing leaves any more.
    Ended,
}

impl PutCoordinator {
    /// A put that `me`, one of the key's first N reachable nodes, coordinates. The local node counts as reachable,
    /// whatever is said about it in `candidates`.
    pub fn new(quorum: Quorum, me: MemberId, candidates: Candidates) -> Self {
        let copies = WriteTargets::new(candidates, &me, quorum.zones > 0);
        Self {
            quorum,
            me,
            copies,
            phase: PutPhase::New,
            replied: false,
            sent_again: false,
        }
    }

    /// Takes an event and appends what is to be done.
    pub fn step(&mut self, event: PutEvent, effects: &mut Vec<PutEffect>) {
        match event {
            PutEvent::Start if self.phase == PutPhase::New => self.start(effects),
            PutEvent::LocalPrepared if self.phase == PutPhase::Preparing => {
                self.phase = PutPhase::Sent;
                self.send(effects);
            }
            PutEvent::LocalDone(result) if self.awaits(&self.me) => self.local_done(result, effects),
            PutEvent::PeerDone { member, result } if member != self.me && self.awaits(&member) => {
                self.count(&member, result);
                self.decide(effects);
                self.send(effects);
            }
            PutEvent::DeadlineReached => self.time_out(effects),
            // Too early, too late or repeated.
            _ => {}
        }
    }

    /// Sends the write anew, to the candidates of newer rings with the same base, after a peer has refused it
    /// for the older ones. Only the local write still counts, so the caller must drop the answers to earlier
    /// sends. False if nothing has changed: no delta is on its way, or this node would fill another place.
    pub fn send_again(&mut self, candidates: Candidates, effects: &mut Vec<PutEffect>) -> bool {
        let mut copies = WriteTargets::new(candidates, &self.me, self.quorum.zones > 0);
        let same_place = copies.hint_for(&self.me) == self.copies.hint_for(&self.me);
        let own = self.copies.progress(&self.me);
        let Some(own) = own.filter(|_| same_place && self.phase == PutPhase::Sent) else {
            return false;
        };
        copies.set(&self.me, own);
        (self.copies, self.sent_again) = (copies, true);
        self.decide(effects);
        self.send(effects);
        true
    }

    /// True once the reply has been given out.
    pub fn replied(&self) -> bool {
        self.replied
    }

    /// True while an answer is outstanding that could lead to something, also after the reply.
    pub fn waiting(&self) -> bool {
        self.phase != PutPhase::Ended && self.copies.waiting()
    }

    fn awaits(&self, member: &MemberId) -> bool {
        self.phase != PutPhase::Ended && self.copies.progress(member) == Some(WriteProgress::Waiting)
    }

    fn start(&mut self, effects: &mut Vec<PutEffect>) {
        // Judged before anything is done, so that a write that cannot succeed leaves no trace.
        self.phase = PutPhase::Preparing;
        self.decide(effects);
        if self.phase == PutPhase::Preparing {
            self.copies.set(&self.me, WriteProgress::Waiting);
            effects.push(PutEffect::WriteLocal {
                hint_for: self.copies.hint_for(&self.me),
            });
        }
    }

    /// Asks the nodes that are still to be asked.
    fn send(&mut self, effects: &mut Vec<PutEffect>) {
        if self.phase != PutPhase::Sent {
            return;
        }
        for member in self.copies.idle() {
            self.copies.set(&member, WriteProgress::Waiting);
            let hint_for = self.copies.hint_for(&member);
            effects.push(if self.copies.is_rechecked(&member) {
                PutEffect::Recheck { member }
            } else {
                PutEffect::Send { member, hint_for }
            });
        }
    }

    fn local_done(&mut self, result: Result<Ack, ReplicaFailure>, effects: &mut Vec<PutEffect>) {
        if self.phase == PutPhase::Preparing {
            if let Err(failure) = result {
                // Without a dot there is nothing that the peers could store.
                self.copies.set(&self.me, WriteProgress::Failed(failure));
                self.reply_failed(WriteFailure::Local(failure.kind), effects);
                return;
            }
            self.phase = PutPhase::Sent;
            self.send(effects);
        }
        let me = self.me.clone();
        self.count(&me, result);
        self.decide(effects);
        self.send(effects);
    }

    fn count(&mut self, member: &MemberId, result: Result<Ack, ReplicaFailure>) {
        let progress = match result {
            Ok(Ack { durable }) => WriteProgress::Accepted { durable },
            Err(failure) => WriteProgress::Failed(failure),
        };
        self.copies.set(member, progress);
    }

    /// Replies if the quorum is met, or can no longer be.
    fn decide(&mut self, effects: &mut Vec<PutEffect>) {
        if self.replied {
            return;
        }
        if self.copies.has_failures() {
            let best = self.copies.best_case();
            if best.primaries < self.quorum.w && self.shortfall(best).is_none() {
                // Only a sloppy quorum is left, unless a primary that seems to be down responds after all.
                self.copies.recheck(self.quorum.w);
            }
        }
        if self.missing().is_none() {
            self.reply_applied(effects);
        } else if let Some((field, needed, possible)) = self.shortfall(self.copies.best_case()) {
            let failed = self.copies.failed();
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

    fn time_out(&mut self, effects: &mut Vec<PutEffect>) {
        if !self.replied {
            self.copies.abandon_rechecks();
            if let Some((field, needed, got)) = self.missing() {
                let failure = WriteFailure::TimedOut {
                    field,
                    needed,
                    got,
                    failed: self.copies.failed(),
                };
                self.reply_failed(failure, effects);
            } else {
                self.reply_applied(effects);
            }
        }
        self.phase = PutPhase::Ended;
    }

    /// Returns the first condition that prevents the acknowledgement, in the form of [`Self::shortfall`].
    ///
    /// Fallbacks do not count towards W while W primaries can still accept the write: a read of R primaries
    /// could miss a write that is acknowledged earlier.
    fn missing(&self) -> Option<(&'static str, u32, u32)> {
        let (got, w) = (self.copies.tally(), self.quorum.w);
        self.shortfall(got).or_else(|| {
            let awaits_primaries = got.primaries < w && self.copies.best_case().primaries >= w;
            awaits_primaries.then_some(("w", w, got.primaries))
        })
    }

    /// Acknowledges the write. The outcome includes fallbacks only if the quorum needs them.
    fn reply_applied(&mut self, effects: &mut Vec<PutEffect>) {
        let mut got = self.copies.tally();
        if got.acks > got.primaries {
            let primaries = self.copies.tally_of_primaries();
            if self.shortfall(primaries).is_none() {
                got = primaries;
            }
        }
        self.replied = true;
        effects.push(PutEffect::Reply(outcome(WriteState::Applied, got, None)));
    }

    fn reply_failed(&mut self, failure: WriteFailure, effects: &mut Vec<PutEffect>) {
        let state = if self.sent_again || self.copies.traces() {
            WriteState::Partial
        } else {
            WriteState::NotApplied
        };
        // What is called not applied stays so. What some nodes may have shall reach the others, if it has a dot.
        if state == WriteState::NotApplied || self.phase != PutPhase::Sent {
            self.phase = PutPhase::Ended;
        }
        self.replied = true;
        let got = self.copies.tally();
        effects.push(PutEffect::Reply(outcome(state, got, Some(failure))));
    }

    /// The first condition that a tally does not meet: its name, what it needs, what it has.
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
