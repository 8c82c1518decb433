//! The state machine of one attempt to execute a conditional operation under one ballot.
//!
//! ```text
//!   Start ─────────▶ Read(members)
//!   ReadDone ──────▶ Decide(observation)      once a majority of every ring has promised
//!   Propose ───────▶ Vote(members)
//!   VoteDone ──────▶ Chosen                   once a majority of every ring has voted
//!   any event ─────▶ Failed
//! ```

use std::collections::BTreeSet;

use super::{Ballot, Observation};
use crate::coordinator::{Candidate, FailedReplica, FailureKind, ReplicaFailure, ReplicaRead};
use crate::mutant;
use crate::quorum::Quorum;
use crate::retry::ReceiptLookup;
use crate::types::MemberId;

/// A replica's rejection of a ballot, with the round that the replica has promised instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preempted(pub u32);

/// A replica's promise of a ballot, with its record of the key and its receipt of the operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promise {
    pub read: ReplicaRead,
    pub lookup: ReceiptLookup,
}

/// An input to a [`Round`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoundEvent {
    /// Starts the read phase. Must be the first event.
    Start,
    ReadDone(MemberId, Result<Result<Promise, Preempted>, ReplicaFailure>),
    /// Starts the vote phase. The votes must also satisfy this write quorum, if there is one.
    Propose(Option<Quorum>),
    VoteDone(MemberId, Result<Result<(), Preempted>, ReplicaFailure>),
    DeadlineReached,
}

/// An action that the caller must perform for a [`Round`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoundEffect {
    /// Request a promise and the key's record from these members.
    Read(Vec<MemberId>),
    /// [Decide](Observation::decide) the operation. Then either reply, or send [`RoundEvent::Propose`].
    Decide(Box<Observation>),
    /// Send the proposal to these members.
    Vote(Vec<MemberId>),
    /// The proposal has taken effect.
    Chosen,
    Failed(RoundFailure),
}

/// The reason why a [`Round`] failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoundFailure {
    /// Another coordinator has this round. Start over with a higher ballot.
    Preempted(u32),
    /// Too few primaries are left for the quorum.
    Unavailable(Vec<FailedReplica>),
    /// The quorum needs a primary whose store is suspect, so it fails at every coordinator.
    Recovering(Vec<FailedReplica>),
    TimedOut(Vec<FailedReplica>),
}

/// One attempt to execute a conditional operation.
#[derive(Debug)]
pub struct Round {
    /// The key's primaries in each ring that receives writes, starting with the base ring. While the bucket's
    /// N changes, they are followed by the primaries under each other N.
    rings: Vec<Vec<Candidate>>,
    phase: RoundPhase,
    /// The responses that the first list must supply in this phase, if that is more than a majority. As many
    /// may be missing from each other list.
    needed: u32,
    zones_needed: u32,
    accepted: Vec<MemberId>,
    failed: Vec<FailedReplica>,
    /// The members that have reported a suspect store, and so cannot vote.
    suspects: Vec<MemberId>,
    /// The number of replicas that have stored the proposal, or still may.
    may_store: usize,
    observation: Observation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RoundPhase {
    Reading,
    Deciding,
    Voting,
    Ended,
}

impl Round {
    /// Creates a round that reads at least `read_count` primaries of each ring, and at least a majority.
    pub fn new(ballot: Ballot, rings: Vec<Vec<Candidate>>, read_count: u32) -> Self {
        mutant!("MajorityOfOneRing", let rings = rings[rings.len() - 1..].to_vec());
        Self {
            rings,
            phase: RoundPhase::Reading,
            needed: read_count,
            zones_needed: 0,
            accepted: Vec::new(),
            failed: Vec::new(),
            suspects: Vec::new(),
            may_store: 0,
            observation: Observation::new(ballot),
        }
    }

    /// Sets the [number](crate::regions::Roster::head_region) of the region whose head the round reads and
    /// replaces. The heads of other regions count as unconditional writes.
    #[must_use]
    pub fn in_region(mut self, region: u64) -> Self {
        self.observation.region = region;
        self
    }

    /// Processes an event. Responses of an earlier phase count towards no quorum.
    pub fn step(&mut self, event: RoundEvent) -> Option<RoundEffect> {
        if let RoundEvent::ReadDone(member, Ok(Ok(promise))) = &event
            && promise.read.suspect
        {
            self.suspects.push(member.clone());
            mutant!("WaitsForRecoveringVoter", self.suspects.clear());
        }
        match (self.phase, event) {
            (RoundPhase::Reading, RoundEvent::Start) => {
                let members = self.select_members();
                self.check_progress().or(Some(RoundEffect::Read(members)))
            }
            (RoundPhase::Reading, RoundEvent::ReadDone(member, result)) => {
                let result = match result {
                    Ok(Ok(promise)) => self.on_promise(promise).map(Ok),
                    Ok(Err(preempted)) => Ok(Err(preempted)),
                    Err(failure) => Err(failure.kind),
                };
                self.on_response(member, result)
            }
            (RoundPhase::Deciding, RoundEvent::Propose(quorum)) => Some(self.propose(quorum)),
            (RoundPhase::Voting, RoundEvent::VoteDone(member, result)) => {
                if matches!(result, Ok(Err(_)) | Err(ReplicaFailure { sent: false, .. })) {
                    self.may_store = self.may_store.saturating_sub(1);
                }
                // A recovering replica rejects a vote like one with another ring, which would cause more rounds.
                let result = result.map_err(|failure| match failure.kind {
                    FailureKind::StaleEpoch if self.suspects.contains(&member) => FailureKind::Suspect,
                    kind => kind,
                });
                self.on_response(member, result)
            }
            (RoundPhase::Reading | RoundPhase::Voting, RoundEvent::DeadlineReached) => {
                Some(self.fail(RoundFailure::TimedOut(self.failed.clone())))
            }
            _ => None,
        }
    }

    /// Returns true if the members that are considered reachable and have not failed form a quorum.
    pub fn has_reachable_quorum(&self) -> bool {
        self.is_quorum(|member| {
            let mut candidates = self.rings.iter().flatten();
            !self.has_failed(member) && candidates.any(|other| other.reachable && other.member == *member)
        })
    }

    /// Returns true if a replica has stored the proposal or still may, so that it can take effect later.
    pub fn may_be_stored(&self) -> bool {
        self.may_store > 0
    }

    /// Returns how many primaries of the base ring have accepted the latest phase, and in how many zones.
    pub fn acks(&self) -> (u32, u32) {
        let (count, zones) = tally(&self.rings[0], |member| self.accepted.contains(member));
        (count as u32, zones)
    }

    fn on_promise(&mut self, Promise { read, lookup }: Promise) -> Result<(), FailureKind> {
        if read.suspect {
            return Err(FailureKind::Suspect);
        }
        self.observation
            .add(read.state, &lookup, self.accepted.is_empty());
        Ok(())
    }

    fn on_response(
        &mut self,
        member: MemberId,
        result: Result<Result<(), Preempted>, FailureKind>,
    ) -> Option<RoundEffect> {
        match result {
            Ok(Ok(())) => self.accepted.push(member),
            // The other replicas could still form a majority, but waiting for them may take a timeout.
            Ok(Err(Preempted(round))) => return Some(self.fail(RoundFailure::Preempted(round))),
            Err(kind) => self.failed.push(FailedReplica { member, kind }),
        }
        self.check_progress()
    }

    fn propose(&mut self, quorum: Option<Quorum>) -> RoundEffect {
        self.phase = RoundPhase::Voting;
        self.needed = quorum.map_or(0, |quorum| quorum.acks_needed());
        self.zones_needed = quorum.map_or(0, |quorum| quorum.zones);
        if self.needs_suspect() {
            return self.fail_without_quorum();
        }
        for candidate in self.rings.iter_mut().flatten() {
            candidate.reachable |= self.accepted.contains(&candidate.member);
        }
        self.accepted.clear();
        // A replica that has just refused the connection will not store the proposal either.
        self.failed
            .retain(|failed| failed.kind == FailureKind::Unreachable);
        let members = self.select_members();
        self.check_progress().unwrap_or_else(|| {
            self.may_store = members.len();
            RoundEffect::Vote(members)
        })
    }

    /// Returns the members to send this phase's requests to, and counts the others as failed. Skips
    /// unreachable members only if the quorum is possible without them, because they may have returned.
    fn select_members(&mut self) -> Vec<MemberId> {
        let skips_unreachable = self.has_reachable_quorum();
        let (mut members, mut skipped) = (Vec::new(), Vec::new());
        for Candidate {
            member, reachable, ..
        } in self.rings.iter().flatten()
        {
            if !members.contains(member) && !skipped.contains(member) && !self.has_failed(member) {
                let list = if *reachable || !skips_unreachable {
                    &mut members
                } else {
                    &mut skipped
                };
                list.push(member.clone());
            }
        }
        let kind = FailureKind::Unreachable;
        self.failed
            .extend(skipped.into_iter().map(|member| FailedReplica { member, kind }));
        members
    }

    fn check_progress(&mut self) -> Option<RoundEffect> {
        if !self.is_quorum(|member| !self.has_failed(member)) {
            return Some(self.fail_without_quorum());
        }
        if !self.is_quorum(|member| self.accepted.contains(member)) {
            return None;
        }
        if self.phase == RoundPhase::Voting {
            self.phase = RoundPhase::Ended;
            return Some(RoundEffect::Chosen);
        }
        let ballot = self.observation.ballot;
        let head = self.observation.head();
        // A head of a higher round comes from a newer coordinator, or from a restored backup.
        if let Some(round) = head
            .map(|head| head.revision.round)
            .filter(|round| *round > ballot.round)
        {
            return Some(self.fail(RoundFailure::Preempted(round)));
        }
        self.phase = RoundPhase::Deciding;
        let observation = std::mem::replace(&mut self.observation, Observation::new(ballot));
        Some(RoundEffect::Decide(Box::new(observation)))
    }

    fn needs_suspect(&self) -> bool {
        !self.is_quorum(|member| !self.suspects.contains(member))
    }

    fn has_failed(&self, member: &MemberId) -> bool {
        self.failed.iter().any(|failed| failed.member == *member)
    }

    /// Returns true if the members for which `counts` is true form this phase's quorum in every ring.
    fn is_quorum(&self, counts: impl Fn(&MemberId) -> bool) -> bool {
        self.rings.iter().all(|ring| {
            let needed = needed_in(&self.rings, ring, self.needed).max(ring.len() / 2 + 1);
            let count = ring.iter().filter(|candidate| counts(&candidate.member)).count();
            let zones_needed = self.zones_needed.min(ring.len() as u32);
            count >= needed && (zones_needed == 0 || tally(ring, &counts).1 >= zones_needed)
        })
    }

    fn fail_without_quorum(&mut self) -> RoundEffect {
        let failed = self.failed.clone();
        self.fail(if self.needs_suspect() {
            RoundFailure::Recovering(failed)
        } else {
            RoundFailure::Unavailable(failed)
        })
    }

    fn fail(&mut self, failure: RoundFailure) -> RoundEffect {
        self.phase = RoundPhase::Ended;
        RoundEffect::Failed(failure)
    }
}

/// Returns the responses that `ring` must supply, if the first of `rings` must supply `needed`.
pub(super) fn needed_in(rings: &[Vec<Candidate>], ring: &[Candidate], needed: u32) -> usize {
    let missing_max = rings[0].len().saturating_sub(needed as usize);
    if needed == 0 {
        0
    } else {
        ring.len().saturating_sub(missing_max)
    }
}

/// Returns the number of primaries in `ring` for which `counts` is true, and the number of their zones.
fn tally(ring: &[Candidate], counts: impl Fn(&MemberId) -> bool) -> (usize, u32) {
    let counted = || ring.iter().filter(|candidate| counts(&candidate.member));
    let zones: BTreeSet<_> = counted().map(|candidate| &candidate.zone).collect();
    (counted().count(), zones.len() as u32)
}
