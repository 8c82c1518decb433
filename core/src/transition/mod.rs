//! Ring transitions: the protocol that replaces one ring with another while clients continue to read and
//! write. Paper: §4.9, §6.2 (which move partitions without specifying how requests find them in the
//! meantime). Unlike the paper, two rings are used side by side, as in Garage.
//!
//! ```text
//!   step        reads from   writes to    a member takes the step when
//!   (proposed)  base         base
//!   known       base         base + new   its operations that use only the base ring have ended, and none of
//!                                           its records is marked for garbage collection
//!   synced      base         base + new   all members are `known`, and it has since pulled and compared all
//!                                           of its new partitions. If it joins, its connections are verified
//!   reading     new          base + new   all members are `synced`
//!   (retired)   new          new          all members are `reading`; the new ring becomes the base ring
//! ```
//!
//! A member confirms each step once, with a [`StepMark`], which it persists before gossiping it. Marks are
//! never revoked and spread by gossip, so no step needs a leader. A mark is valid for one incarnation of its
//! member. A member that has lost its disk issues the mark again once the condition holds again.
//!
//! **Superseding a proposal.** A member that has not marked `reading` may propose another ring on the same
//! base. Its missing mark acts as a lock: the base ring cannot have been retired, and the member never issues
//! that mark afterwards. The ring with the higher version wins. Writes still go to the superseded ring until
//! all members know the new one, because some member may still read from the superseded ring.
//!
//! **Lost state.** A member that lost its disk may have proposed a ring, or started to read from one, and
//! have no record of it. Until all members have responded to its current incarnation, it does not propose,
//! mark `reading` or coordinate reads. It does not wait for members that were declared dead, and its own
//! proposal may declare them dead.
//!
//! **A ring that lists dead members.** A member may die when all others already read from the new ring. It is
//! then declared dead in that ring, and the ring takes effect anyway. The data of its slots remains on the
//! members that held it in earlier rings. Those rings are *retained* until a ring without dead members takes
//! effect. Until then their members may not leave, still take part in decisions, and serve as sources for
//! pulls.
//!
//! `tests/transition` runs randomized histories of this protocol, and shows what fails without each rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::ring::Ring;
use crate::types::{ClusterId, Incarnation, MemberId};
use crate::{membership::RingVersion, mutant};

mod codec;
mod layouts;
mod queue;
mod slots;
mod steps;
mod sync;
mod unowned;

pub use layouts::{FencingError, Layouts};
pub use slots::{Slot, slots};
pub use sync::{RingSync, SyncProgress};
pub use unowned::UnownedPartitions;

/// Maximum number of proposed rings that a later proposal has superseded but that may still receive writes.
/// Each additional member that is declared dead allows one more proposal.
pub const SUPERSEDED_MAX: usize = 2;

/// A ring proposed as the successor of a base ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingProposal {
    pub ring: Arc<Ring>,
    /// The version of the ring that was in effect when the proposal was made, and that the proposed ring
    /// replaces.
    pub base: RingVersion,
    /// Members that an administrator has declared permanently dead. The transition does not wait for them,
    /// and data that only they held is lost unless they [return](crate::gc::DeadMembers). The set can
    /// [grow](Transition::declare_dead) after members have started to read from the ring.
    pub dead: BTreeSet<MemberId>,
}

/// A member's progress in the transition to a ring; see the module documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// First step of a ring transition: all of the member's new writes also go to the proposed ring, and no
    /// older operation is in flight.
    Known,
    /// Second step of a ring transition: the member has all data that the proposed ring assigns to it.
    Synced,
    /// Last step of a ring transition: the member reads from the proposed ring.
    Reading,
}

impl Step {
    /// All steps of a ring transition, in protocol order.
    pub const ALL: [Self; 3] = [Self::Known, Self::Synced, Self::Reading];
}

/// A member's durable confirmation that it has completed a step of a ring transition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StepMark {
    pub ring: RingVersion,
    pub member: MemberId,
    /// The member's incarnation that completed the ring transition step. The confirmation does not count for
    /// later incarnations.
    pub incarnation: Incarnation,
    pub step: Step,
}

/// Maximum number of ring proposals in one gossip message. Never reached: members stop proposing at
/// [`SUPERSEDED_MAX`].
pub const PROPOSALS_MAX: usize = 64;

/// Maximum number of [retained](NextRings::retained) rings: earlier rings that are kept because their
/// replicas may have a dead member's data. The oldest are dropped first.
pub const RETAINED_RINGS_MAX: usize = 8;

/// The complete ring transition state that members gossip. Merging is idempotent and commutative.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransitionState {
    /// The current ring, from which any ring transition starts. During a transition, writes go to both this
    /// ring and the proposed ring, and reads move to the proposed ring at the `reading` step. The proposed
    /// ring becomes the base ring once all members have confirmed that step.
    pub base: Arc<Ring>,
    /// The proposed successors of the base ring, and the members' progress towards them.
    pub next_rings: NextRings,
}

/// The proposed successors of a base ring, and the members' progress towards them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NextRings {
    /// The rings proposed to replace the current ring: at most [`PROPOSALS_MAX`], in ascending order of
    /// version.
    pub proposals: Vec<RingProposal>,
    /// The members' confirmations of the transition steps that they have completed for the proposed rings.
    pub marks: BTreeSet<StepMark>,
    /// Rings older than the base ring that are retained because the base ring took effect while listing dead
    /// members. Each records that base ring and those dead members. At most [`RETAINED_RINGS_MAX`], in
    /// ascending order of version.
    pub retained: Vec<RingProposal>,
}

/// The local conditions that determine whether a node can confirm a transition step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalProgress {
    /// The [newest ring](Transition::newest) at the time when the oldest local operation in flight started.
    /// If no operation is in flight, the current newest ring.
    pub oldest: Option<RingVersion>,
    /// The newest ring for which this node durably has all its assigned data.
    pub synced: Option<RingVersion>,
    /// The newest ring that this node knew at a time when no record was marked for [garbage
    /// collection](crate::gc). Earlier collection rounds have ended, and none starts during a transition.
    pub unmarked: Option<RingVersion>,
}

/// The reason why a ring proposal was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeRejected {
    /// A ring was proposed or retired after the plan was made.
    #[error(
        "cannot commit the ring change: the newest ring has epoch {newest}, but the plan was made for \
         {expected}; review the new plan and commit again"
    )]
    Stale {
        /// The ring epoch that the rejected ring change was planned against.
        expected: u64,
        /// The newest ring's epoch.
        newest: u64,
    },
    /// This member already reads from a proposed ring, so the base ring of a new proposal may have been
    /// retired.
    #[error(
        "cannot propose another ring: this member has begun to read from ring {0}; retry when the previous \
         ring is retired, or use another member"
    )]
    Reading(u64),
    /// This member started empty or lost its transition state, and not all members have responded to it yet.
    #[error(
        "cannot propose a ring change: this member has no ring history and has not reached all members \
         since it started; retry shortly, use another member, or declare permanently lost members dead"
    )]
    IncompleteState,
    /// Too many superseded rings still receive writes.
    #[error(
        "cannot propose another ring: {SUPERSEDED_MAX} superseded rings still receive writes; retry when \
         all members know the newest ring, or declare permanently lost members dead"
    )]
    TooMany,
    /// Only a member of the current rings may propose the next ring.
    #[error("this node is not a member of the ring; send the request to a member")]
    NotAMember,
}

/// One member's view of the base ring and its proposed successors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    me: MemberId,
    base: Arc<Ring>,
    next_rings: NextRings,
    /// The latest known incarnation of each member.
    incarnations: BTreeMap<MemberId, Incarnation>,
    /// After a loss of transition state: the members that have responded to this incarnation. `None` if the
    /// state is complete.
    responders: Option<BTreeSet<MemberId>>,
}

impl Transition {
    /// Creates a member's ring transition state for a base ring that is in effect. `is_incomplete` is true if
    /// this incarnation found no stored ring state, although an earlier incarnation may have had some.
    pub fn new(me: MemberId, incarnation: Incarnation, base: Arc<Ring>, is_incomplete: bool) -> Self {
        Self {
            incarnations: [(me.clone(), incarnation)].into(),
            me,
            base,
            next_rings: NextRings::default(),
            responders: is_incomplete.then(BTreeSet::new),
        }
    }

    /// Returns this ring transition state under a different cluster ID, for a new cluster that starts from
    /// copies of all members' volumes.
    #[must_use]
    pub fn with_cluster_id(&self, cluster: ClusterId) -> Self {
        let ring = |ring: &Arc<Ring>| Arc::new(ring.of_cluster(cluster));
        let rings = self.next_rings.proposals.iter().chain(&self.next_rings.retained);
        let rings = rings.map(|proposal| &proposal.ring).chain([&self.base]);
        let renamed: BTreeMap<_, _> = rings
            .map(|known| {
                (
                    RingVersion::from(known.as_ref()),
                    RingVersion::from(ring(known).as_ref()),
                )
            })
            .collect();
        let version = |version: RingVersion| renamed.get(&version).copied().unwrap_or(version);
        let proposals = |proposals: &[RingProposal]| {
            let mut proposals: Vec<RingProposal> = proposals
                .iter()
                .map(|proposal| RingProposal {
                    ring: ring(&proposal.ring),
                    base: version(proposal.base),
                    dead: proposal.dead.clone(),
                })
                .collect();
            proposals.sort_by_key(RingProposal::version);
            proposals
        };
        let marks = self.next_rings.marks.iter().cloned();
        let marks = marks.map(|mark| StepMark {
            ring: version(mark.ring),
            ..mark
        });
        Self {
            me: self.me.clone(),
            base: ring(&self.base),
            next_rings: NextRings {
                proposals: proposals(&self.next_rings.proposals),
                marks: marks.collect(),
                retained: proposals(&self.next_rings.retained),
            },
            incarnations: [(self.me.clone(), self.incarnations[&self.me])].into(),
            responders: self.responders.clone(),
        }
    }

    /// Returns the base ring, which stays in effect until all members read from the next ring.
    pub fn base(&self) -> &Arc<Ring> {
        &self.base
    }

    /// Returns the newest ring proposal, or `None` if no ring transition is in progress.
    pub fn next(&self) -> Option<&RingProposal> {
        self.next_rings.proposals.last()
    }

    /// Returns the version of the newest ring, proposed or base. An operation that starts now is
    /// [tracked](LocalProgress::oldest) under this version.
    pub fn newest(&self) -> RingVersion {
        self.next()
            .map_or_else(|| self.base_version(), RingProposal::version)
    }

    /// Returns the proposed rings, the members' progress towards them, and the earlier rings retained because
    /// of dead members.
    pub fn next_rings(&self) -> &NextRings {
        &self.next_rings
    }

    /// Returns the ring transition state to gossip to other members.
    pub fn to_state(&self) -> TransitionState {
        TransitionState {
            base: Arc::clone(&self.base),
            next_rings: self.next_rings.clone(),
        }
    }

    /// Records the current incarnation of a member. Ring transition steps confirmed by its earlier
    /// incarnations no longer count.
    pub fn incarnations(&mut self, member: &MemberId, incarnation: Incarnation) {
        let known = self.incarnations.entry(member.clone()).or_insert(incarnation);
        // Of two incarnations of the same generation that no peer has confirmed yet, the current one may have
        // the lower ID. A member must use its own incarnation regardless, or it would issue marks for the
        // other one.
        *known = if *member == self.me {
            incarnation
        } else {
            incarnation.max(*known)
        };
        self.advance();
    }

    /// Merges the current ring and the ring transition state received from another member.
    pub fn merge(&mut self, received: TransitionState) {
        let (local, remote) = (self.base_version(), RingVersion::from(received.base.as_ref()));
        if remote < local {
            return;
        }
        if remote > local {
            self.set_base_ring(received.base);
        }
        self.merge_next_rings(received.next_rings);
    }

    /// Merges the ring proposals, retained rings and step confirmations received from another member. Those
    /// for a different base ring are discarded.
    pub fn merge_next_rings(&mut self, next_rings: NextRings) {
        for proposal in next_rings.proposals.into_iter().take(PROPOSALS_MAX) {
            self.insert(proposal);
        }
        for retained in next_rings.retained.into_iter().take(RETAINED_RINGS_MAX) {
            self.retain_ring(retained);
        }
        self.next_rings.marks.extend(next_rings.marks);
        self.advance();
    }

    /// Records that the volume may lack ring transition state that the previous incarnation has already
    /// gossiped. The state counts as incomplete until all members have responded.
    pub fn mark_state_incomplete(&mut self) {
        self.responders = Some(BTreeSet::new());
    }

    /// Records that `member` has responded to this incarnation after learning of it. A member that lost its
    /// ring transition state needs such a response from all members. Call this after [`merge`](Self::merge).
    pub fn on_response_from(&mut self, member: &MemberId) {
        if let Some(responders) = &mut self.responders {
            responders.insert(member.clone());
        }
        self.advance();
    }

    /// Proposes `ring` as the successor of the base ring, superseding any earlier proposal. Its epoch must be
    /// one higher than that of the newest ring.
    ///
    /// # Errors
    /// If the plan is stale or this member may not propose; see [`ProposeRejected`].
    pub fn propose(&mut self, ring: Arc<Ring>, dead: BTreeSet<MemberId>) -> Result<(), ProposeRejected> {
        let newest = self.newest();
        if ring.epoch() != newest.epoch + 1 {
            return Err(ProposeRejected::Stale {
                expected: ring.epoch() - 1,
                newest: newest.epoch,
            });
        }
        if self
            .awaited_members()
            .into_iter()
            .any(|member| !dead.contains(member))
        {
            return Err(ProposeRejected::IncompleteState);
        }
        if !self.required_members().contains(&self.me) {
            return Err(ProposeRejected::NotAMember);
        }
        let reads = |proposal: &&RingProposal| self.has_ever_read(proposal.version());
        let read_proposal = self.next_rings.proposals.iter().find(reads);
        mutant!("ProposesWhileReading", let read_proposal = None);
        if let Some(read_proposal) = read_proposal {
            return Err(ProposeRejected::Reading(read_proposal.ring.epoch()));
        }
        if self.write_rings().count() > SUPERSEDED_MAX + 1 && !self.adds_dead_members(&dead) {
            return Err(ProposeRejected::TooMany);
        }
        let base = self.base_version();
        self.insert(RingProposal { ring, base, dead });
        Ok(())
    }

    /// Adds members that an administrator has declared permanently dead to the newest proposal, so that the
    /// transition completes without them. Returns true if the state changed.
    ///
    /// Applies only if this member already reads from a proposed ring and so cannot propose another. If all
    /// remaining members are in that state, this is the only way to declare a member dead.
    pub fn declare_dead(&mut self, dead: &BTreeSet<MemberId>) -> bool {
        let has_new_dead = self.adds_dead_members(&self.with_dead(dead)) && !dead.contains(&self.me);
        let mut proposals = self.next_rings.proposals.iter();
        let reads = proposals.any(|proposal| self.has_ever_read(proposal.version()));
        let next = self.next_rings.proposals.last_mut();
        let Some(next) = next.filter(|_| has_new_dead && reads) else {
            return false;
        };
        next.dead.extend(dead.iter().cloned());
        self.advance();
        true
    }

    fn with_dead(&self, dead: &BTreeSet<MemberId>) -> BTreeSet<MemberId> {
        let known = self.next().into_iter().flat_map(|next| &next.dead);
        known.chain(dead).cloned().collect()
    }

    /// Returns true if `dead` contains all members already declared dead, plus one that the transition still
    /// waits for. Rejecting such a proposal would leave the superseded rings receiving writes forever.
    fn adds_dead_members(&self, dead: &BTreeSet<MemberId>) -> bool {
        let required_members = self.required_members();
        let more = dead.iter().any(|member| required_members.contains(member));
        more && self.next().is_none_or(|next| next.dead.is_subset(dead))
    }

    /// Returns the rings that receive writes: the base ring, the newest proposal, and the superseded
    /// proposals until all members know the newest.
    pub fn write_rings(&self) -> impl Iterator<Item = &Arc<Ring>> {
        let next = self.newest();
        let superseded_by_all = self.have_all_marked(next, Step::Known);
        let proposals = self.next_rings.proposals.iter();
        let rings = proposals.filter(move |proposal| !superseded_by_all || proposal.version() == next);
        std::iter::once(&self.base).chain(rings.map(|proposal| &proposal.ring))
    }

    /// Returns the superseded rings that no longer receive writes, because all members know the newest
    /// proposal.
    pub(super) fn superseded(&self) -> impl Iterator<Item = &Arc<Ring>> {
        let next = self.newest();
        let superseded_by_all = self.have_all_marked(next, Step::Known);
        let proposals = self.next_rings.proposals.iter();
        let rings = proposals.filter(move |proposal| superseded_by_all && proposal.version() != next);
        rings.map(|proposal| &proposal.ring)
    }

    /// Returns the ring to read from, or `None` if this member must not coordinate reads. That is the case
    /// during a transition if the member lost its state and may already have switched rings, or if it was
    /// declared dead, so that the others can retire the base ring without its mark.
    pub fn read_ring(&self) -> Option<&Arc<Ring>> {
        let Some(next) = self.next() else {
            return Some(&self.base);
        };
        if !self.is_state_complete() || next.dead.contains(&self.me) {
            return None;
        }
        let reading = self.has_ever_read(next.version());
        Some(if reading { &next.ring } else { &self.base })
    }

    /// Returns false if this member has lost its transition state and not all members have responded to it
    /// since. See "Lost state" in the module documentation.
    pub fn is_state_complete(&self) -> bool {
        self.responders.is_none()
    }

    /// Returns true if a suspect store that has recovered all its partitions of the base ring may be trusted
    /// again. `pulled` is the newest ring for which this member has all its assigned data.
    ///
    /// The previous incarnation may have issued marks for a ring that this incarnation does not know, and
    /// that ring may already be in effect. So during a transition, all members must have responded to this
    /// incarnation, and it must have pulled its data for the next ring. If no known ring lists this member,
    /// all members must also have responded, because an unknown ring may assign data to it.
    pub fn can_be_trusted(&self, pulled: Option<RingVersion>) -> bool {
        match self.next() {
            Some(next) => self.is_state_complete() && pulled >= Some(next.version()),
            None => self.is_state_complete() || self.base.index_of(&self.me).is_some(),
        }
    }

    /// Returns true if no ring assigns data to this member, so that its store cannot lack any.
    pub fn is_known_to_be_unlisted(&self) -> bool {
        self.is_state_complete() && !self.lists(&self.me)
    }

    /// Returns all other members that take part in the transition and must learn of the newest ring.
    pub fn other_participants(&self) -> BTreeSet<MemberId> {
        let others = self
            .required_members()
            .into_iter()
            .filter(|member| **member != self.me);
        others.cloned().collect()
    }

    /// Returns the earlier rings that are retained because their replicas may have the data of the base
    /// ring's dead members. See the module documentation.
    pub(super) fn retained(&self) -> impl Iterator<Item = &RingProposal> {
        self.next_rings.retained.iter()
    }

    /// Returns true if `member` may not leave although the base ring no longer lists it, because its
    /// successor died and it may have the only copy of some data.
    pub fn is_retained(&self, member: &MemberId) -> bool {
        self.retained_members().contains(member)
    }

    /// Returns the members that the base ring no longer lists but that [may not leave](Self::is_retained)
    /// yet.
    pub fn retained_members(&self) -> BTreeSet<&MemberId> {
        let listed = self.retained().flat_map(|retained| retained.ring.members());
        let ids = listed.map(|member| &member.id);
        ids.filter(|member| self.base.index_of(member).is_none())
            .collect()
    }

    /// Returns true if the base ring, a proposed ring or a retained ring lists the member.
    pub fn lists(&self, member: &MemberId) -> bool {
        self.members().any(|listed| listed == member)
    }

    /// Returns true if this member, which is not yet serving in a ring, should accept a write. `base` and
    /// `newest` are the epoch of the sender's base ring and the version of its newest ring.
    ///
    /// If the sender knows no ring that could list this member, the write is a delayed one for a ring that
    /// the member has left. It would never be deleted here, and could reappear when the member rejoins.
    pub fn should_accept_early_write(&self, sender: &MemberId, base: u64, newest: RingVersion) -> bool {
        let may_join = self.lists(&self.me) || newest > self.newest();
        mutant!("LeaverAcceptsLateWrites", let may_join = true);
        let epoch = self.base.epoch();
        may_join && (base > epoch || (base == epoch && self.base.index_of(sender).is_some()))
    }

    /// Returns the members that must confirm each step of the ring transition: those of all rings that may be
    /// in use, except the dead.
    fn required_members(&self) -> BTreeSet<&MemberId> {
        let dead = |member: &&MemberId| self.next().is_some_and(|next| next.dead.contains(*member));
        self.members().filter(|member| !dead(member)).collect()
    }

    /// Returns the members of the base ring, the proposed rings and the retained rings, with duplicates.
    pub(super) fn members(&self) -> impl Iterator<Item = &MemberId> {
        let others = self.next_rings.proposals.iter().chain(self.retained());
        let rings = std::iter::once(&self.base).chain(others.map(|proposal| &proposal.ring));
        rings.flat_map(|ring| ring.members()).map(|member| &member.id)
    }

    fn have_all_marked(&self, ring: RingVersion, step: Step) -> bool {
        self.required_members()
            .into_iter()
            .all(|member| self.has_marked(member, ring, step))
    }

    fn has_marked(&self, member: &MemberId, ring: RingVersion, step: Step) -> bool {
        self.incarnations.get(member).is_some_and(|incarnation| {
            self.next_rings.marks.contains(&StepMark {
                ring,
                member: member.clone(),
                incarnation: *incarnation,
                step,
            })
        })
    }

    /// Returns the newest ring for which this member has confirmed a transition step, in any incarnation
    /// recorded on this volume.
    pub(super) fn marked(&self) -> Option<RingVersion> {
        let own = self.next_rings.marks.iter().filter(|mark| mark.member == self.me);
        own.map(|mark| mark.ring).max()
    }

    /// Returns true if this member has confirmed the `reading` transition step for `ring` in any incarnation
    /// recorded on this volume. Other members may have retired the base ring because of that mark.
    fn has_ever_read(&self, ring: RingVersion) -> bool {
        let mut marks = self.next_rings.marks.iter();
        marks.any(|mark| mark.ring == ring && mark.member == self.me && mark.step == Step::Reading)
    }

    fn base_version(&self) -> RingVersion {
        RingVersion::from(self.base.as_ref())
    }

    fn insert(&mut self, proposal: RingProposal) {
        let (version, base) = (proposal.version(), self.base_version());
        let proposals = &mut self.next_rings.proposals;
        let index = proposals.partition_point(|known| known.version() < version);
        let known = proposals
            .get(index)
            .is_some_and(|known| known.version() == version);
        if known {
            proposals[index].dead.extend(proposal.dead);
        } else if version > base {
            proposals.insert(index, proposal);
        }
    }

    /// Makes `ring` the base ring. If it lists members that were declared dead, the previous rings are
    /// retained.
    fn set_base_ring(&mut self, ring: Arc<Ring>) {
        let version = RingVersion::from(ring.as_ref());
        let before = std::mem::replace(&mut self.base, ring);
        let proposals = std::mem::take(&mut self.next_rings.proposals);
        let (promoted, superseded): (Vec<_>, Vec<_>) = proposals
            .into_iter()
            .partition(|proposal| proposal.version() == version);
        let declared_dead = promoted.into_iter().flat_map(|promoted| promoted.dead);
        let dead: BTreeSet<_> = declared_dead
            .filter(|member| self.base.index_of(member).is_some())
            .collect();
        let retained = std::mem::take(&mut self.next_rings.retained);
        mutant!("RetainedRingsDropped", let dead = BTreeSet::new());
        if dead.is_empty() {
            self.next_rings.proposals = superseded;
            return;
        }
        let rings = retained
            .into_iter()
            .chain(superseded)
            .map(|proposal| proposal.ring);
        for ring in rings.chain([before]) {
            let dead = dead.clone();
            self.retain_ring(RingProposal {
                ring,
                base: version,
                dead,
            });
        }
    }

    fn retain_ring(&mut self, proposal: RingProposal) {
        let (version, base) = (proposal.version(), self.base_version());
        if proposal.base != base || version >= base {
            return;
        }
        let retained = &mut self.next_rings.retained;
        let index = retained.partition_point(|known| known.version() < version);
        match retained.get_mut(index).filter(|known| known.version() == version) {
            Some(known) => known.dead.extend(proposal.dead),
            None => retained.insert(index, proposal),
        }
        let excess = retained.len().saturating_sub(RETAINED_RINGS_MAX);
        retained.drain(..excess);
    }

    /// Retires the base ring if all members read from the next ring, and discards the state of obsolete
    /// rings.
    fn advance(&mut self) {
        if let Some(next) = self.next().cloned()
            && next.base == self.base_version()
            && self.have_all_marked(next.version(), Step::Reading)
        {
            self.set_base_ring(next.ring);
        }
        let base = self.base_version();
        self.next_rings.proposals.retain(|proposal| proposal.base == base);
        self.next_rings.retained.retain(|retained| retained.base == base);
        let rings: BTreeSet<_> = self
            .next_rings
            .proposals
            .iter()
            .map(RingProposal::version)
            .collect();
        self.next_rings.marks.retain(|mark| rings.contains(&mark.ring));
        if self.responders.is_some() && self.awaited_members().is_empty() {
            self.responders = None;
        }
    }
}

impl RingProposal {
    pub fn version(&self) -> RingVersion {
        RingVersion::from(self.ring.as_ref())
    }
}
