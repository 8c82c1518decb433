//! A snapshot of the rings that a node is using, each with the primaries of its partitions precomputed.
//! Requests and background tasks use it to look up replicas.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Slot, Transition, slots, slots::slots_by_zone};
use crate::ring::{Member, Placement, Ring};
use crate::types::{KeyHash, MemberId, PartitionId};
use crate::{membership::RingVersion, mutant};

/// The placement of keys in the current ring and in the other rings of a [`Transition`]. Cheap to rebuild,
/// because the placements of unchanged rings are reused.
#[derive(Clone, Debug)]
pub struct Layouts {
    base: Arc<Placement>,
    /// Placements of the proposed rings that receive writes, in ascending order of version.
    proposed: Vec<Arc<Placement>>,
    /// Placements of superseded and retained rings. They receive no writes, but their replicas may have the
    /// data of a dead member of the base ring.
    superseded: Vec<Arc<Placement>>,
    /// Members that were declared dead in the base ring before it took effect. Even if they return, the data
    /// assigned to them is on the members of the earlier rings, which are retained for that reason.
    lost: BTreeSet<MemberId>,
    reading: Option<RingVersion>,
    /// Members of the base ring and of all proposed and retained rings. This includes members that only a
    /// superseded ring lists: the transition waits for them too, and they may have hints to deliver before
    /// they can leave.
    listed: BTreeSet<MemberId>,
    dead: BTreeSet<MemberId>,
    /// The newest ring for which this member has confirmed a transition step, in any incarnation recorded on
    /// its volume.
    marked: Option<RingVersion>,
}

/// The reason why a peer's data request is rejected (fenced).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FencingError {
    /// No ring lists the sender, or an administrator has declared it dead.
    #[error("the sender is not a member of this cluster's ring")]
    NotAMember,
    /// The sender uses a retired ring, one that a newer ring has fully replaced.
    #[error("the sender uses a retired ring")]
    Retired,
}

impl Layouts {
    /// Computes the key placement of every ring in the current state of `transition`, reusing placements from
    /// `before`.
    pub fn from_transition(transition: &Transition, before: Option<&Self>) -> Self {
        let cached = |version: RingVersion| {
            let all = before.into_iter().flat_map(Self::all_placements);
            all.into_iter()
                .find(|cached| RingVersion::from(cached.ring().as_ref()) == version)
        };
        let placement_of = |ring: &Arc<Ring>| {
            let version = RingVersion::from(ring.as_ref());
            cached(version).map_or_else(|| Arc::new(Placement::new(Arc::clone(ring))), Arc::clone)
        };
        let mut written = transition.write_rings().map(placement_of);
        let base = written
            .next()
            .unwrap_or_else(|| Arc::new(Placement::new(Arc::clone(transition.base()))));
        Self {
            base,
            proposed: written.collect(),
            superseded: transition
                .superseded()
                .chain(transition.retained().map(|retained| &retained.ring))
                .map(placement_of)
                .collect(),
            lost: transition
                .retained()
                .flat_map(|retained| retained.dead.iter().cloned())
                .collect(),
            reading: transition
                .read_ring()
                .map(|ring| RingVersion::from(ring.as_ref())),
            listed: transition.members().cloned().collect(),
            dead: transition.next().map_or_default(|next| next.dead.clone()),
            marked: transition.marked(),
        }
    }

    /// Returns the base ring, which stays in effect until all members read from the next ring.
    pub fn base(&self) -> &Placement {
        &self.base
    }

    /// Returns the newest proposed ring, if any.
    pub fn next(&self) -> Option<&Placement> {
        self.proposed.last().map(AsRef::as_ref)
    }

    /// Returns the proposed rings that receive writes, newest last.
    pub fn proposed(&self) -> impl DoubleEndedIterator<Item = &Placement> {
        self.proposed.iter().map(AsRef::as_ref)
    }

    /// Returns all rings that receive writes, starting with the base ring.
    pub fn written(&self) -> impl Iterator<Item = &Placement> {
        std::iter::once(self.base()).chain(self.proposed())
    }

    /// Returns the proposed rings that a later proposal has superseded, and the earlier rings that are
    /// retained because they may have a dead member's data, whether or not they still receive writes.
    pub(super) fn superseded(&self) -> impl Iterator<Item = &Placement> {
        let newest = self.proposed.len().saturating_sub(1);
        let all = self.superseded.iter().chain(&self.proposed[..newest]);
        all.map(AsRef::as_ref)
    }

    /// Returns the ring to read from, or `None` while this node must not coordinate reads; see
    /// [`Transition::read_ring`].
    pub fn reading(&self) -> Option<&Placement> {
        let reading = self.reading?;
        self.written()
            .find(|placement| RingVersion::from(placement.ring().as_ref()) == reading)
    }

    /// Returns the members that an administrator has declared permanently dead.
    pub fn dead(&self) -> &BTreeSet<MemberId> {
        &self.dead
    }

    /// Returns true if the member is presumed to have all data that the ring assigns to it, that is, it is
    /// not and was not declared dead.
    pub fn has_complete_data(&self, member: &MemberId) -> bool {
        !self.dead.contains(member) && !self.lost.contains(member)
    }

    /// Returns true if the dead members differ from those in `before`, so that the members from which a ring
    /// transition pulls data must be recomputed even for the same ring version.
    pub fn have_sources_changed(&self, before: &Self) -> bool {
        self.dead != before.dead || self.lost != before.lost
    }

    /// Returns true while a successor of the base ring is proposed.
    pub fn in_transition(&self) -> bool {
        !self.proposed.is_empty()
    }

    /// Returns the members of all rings, in ascending order.
    pub fn members(&self) -> impl Iterator<Item = &MemberId> {
        self.listed.iter()
    }

    /// Returns true if the change from `before` to these layouts has removed `member` from the cluster. The
    /// member must then give up its data and restart empty, because the others may garbage-collect those keys
    /// from now on.
    ///
    /// `before` is `None` at startup, when the member may have left, or its join may have been cancelled,
    /// while it was down.
    pub fn has_left(&self, before: Option<&Self>, member: &MemberId, transition: &Transition) -> bool {
        let Some(before) = before else {
            return !self.lists(member);
        };
        let serves = self.base().ring().index_of(member).is_some();
        let base_changed = before.base().ring().version() != self.base().ring().version();
        // Even if a later ring lists the member again, it must rejoin without its current data.
        let was_removed = base_changed && !serves && !transition.is_retained(member);
        before.lists(member) && (was_removed || !self.lists(member))
    }

    /// Returns true if any ring lists the member, including superseded and retained rings that no longer
    /// receive writes.
    pub fn lists(&self, member: &MemberId) -> bool {
        self.listed.contains(member)
    }

    /// Returns true if the member is a primary of the key in any ring that receives writes, so that it stores
    /// the key as its own data.
    pub fn is_primary(&self, hash: KeyHash, member: &MemberId) -> bool {
        self.written().any(|placement| {
            let index = placement.ring().index_of(member);
            index.is_some_and(|index| placement.primaries_of(hash).contains(&(index as u16)))
        })
    }

    /// Like [`is_primary`](Self::is_primary), for a partition of the base ring. All keys of such a partition
    /// share one preference list in each ring.
    pub fn is_partition_primary(&self, partition: PartitionId, member: &MemberId) -> bool {
        self.is_primary(KeyHash(*self.base.ring().range(partition).start()), member)
    }

    /// Returns true if other members may need to [pull](super::RingSync) a partition of the base ring from
    /// `member`: it is a primary of the partition now, or was in a superseded or retained ring.
    pub fn is_pull_source(&self, partition: PartitionId, member: &MemberId) -> bool {
        let hash = KeyHash(*self.base.ring().range(partition).start());
        let mut superseded = self.superseded.iter();
        let is_source = |placement: &Arc<Placement>| {
            primaries(placement, hash, placement.ring().factor()).any(|primary| primary == member)
        };
        self.is_primary(hash, member) || superseded.any(is_source)
    }

    /// Returns the first `n` primaries of a key in every ring that receives writes, [paired into
    /// slots](slots) as for pulls, so that a hint follows its owner's data.
    pub fn slots(&self, hash: KeyHash, n: u32) -> Vec<Slot> {
        let lists: Vec<Vec<MemberId>> = self
            .written()
            .map(|placement| primaries(placement, hash, n).cloned().collect())
            .collect();
        slots(&lists)
    }

    /// Like [`slots`](Self::slots), but paired by zone. Each slot counts as one replica of a write. Any pairing
    /// puts W slots on W nodes of every ring, so coordinators need not agree on it.
    pub fn write_slots(&self, hash: KeyHash, n: u32) -> Vec<Slot> {
        let written = self.written();
        let lists = written.map(|placement| primary_members(placement, hash, n).collect());
        slots_by_zone(&lists.collect::<Vec<_>>())
    }

    /// Returns the members that must receive a hint before it may be deleted. If `owner` is still a primary
    /// of the key, these are the members of its slot; otherwise they are all primaries. Covers every ring
    /// that receives writes, and excludes dead members.
    ///
    /// The rule also applies to the bucket's N, `replicas`, because `owner` may remain a primary of the
    /// partition without being among the first N.
    pub fn hint_targets(&self, owner: &MemberId, hash: KeyHash, replicas: Option<u32>) -> Vec<MemberId> {
        let mut targets = self.hint_targets_among(owner, hash, self.base.ring().factor());
        if let Some(n) = replicas {
            let mut others = self.hint_targets_among(owner, hash, n);
            others.retain(|member| !targets.contains(member));
            targets.append(&mut others);
        }
        targets
    }

    fn hint_targets_among(&self, owner: &MemberId, hash: KeyHash, n: u32) -> Vec<MemberId> {
        let mut slots = self.slots(hash, n);
        if let Some(owner_slot) = slots.iter().find(|slot| slot.members.contains(owner)) {
            let owner_slot: Vec<MemberId> = self.alive(&owner_slot.members).collect();
            if !owner_slot.is_empty() {
                return owner_slot;
            }
        }
        let mut all = Vec::new();
        for slot in &mut slots {
            all.append(&mut slot.members);
        }
        self.alive(&all).collect()
    }

    /// Checks whether to accept a data request from `sender`, which reports the epoch of its base ring
    /// (`base`) and of the ring that it reads from (`reads`).
    ///
    /// A sender that has not yet learned that its base ring was retired is accepted if it reads from the new
    /// base ring, because it then also writes to that ring. A sender with a later ring is accepted, and this
    /// node learns that ring by gossip.
    ///
    /// # Errors
    /// If the sender is not a member of the cluster, or must catch up first.
    pub fn check_sender(&self, sender: &MemberId, base: u64, reads: u64) -> Result<(), FencingError> {
        let local_epoch = self.base.ring().epoch();
        if self.dead.contains(sender) || (!self.lists(sender) && base <= local_epoch) {
            Err(FencingError::NotAMember)
        } else if base.max(reads) < local_epoch {
            Err(FencingError::Retired)
        } else {
            Ok(())
        }
    }

    /// Returns true if a sender whose newest ring is `newest` must catch up before its data requests are
    /// accepted, because this member has confirmed a transition step for a later ring.
    ///
    /// New replicas may already be pulling their partitions, so every later write must also reach them, even
    /// if the sender has lost its record of that ring.
    pub fn is_behind(&self, newest: RingVersion) -> bool {
        mutant!("ForgottenRingNotFenced", return false);
        mutant!("KnownWithOldWritesInFlight", return false);
        mutant!("SyncsBeforeAllAreKnown", return false);
        self.marked.is_some_and(|marked| newest < marked)
    }

    fn alive<'a>(&'a self, members: &'a [MemberId]) -> impl Iterator<Item = MemberId> + 'a {
        let alive = members.iter().filter(|member| !self.dead.contains(*member));
        alive.cloned()
    }

    fn all_placements(&self) -> impl Iterator<Item = &Arc<Placement>> {
        std::iter::once(&self.base)
            .chain(&self.proposed)
            .chain(&self.superseded)
    }
}

/// Returns the first `n` primaries of a key, in preference order.
pub(super) fn primaries(placement: &Placement, hash: KeyHash, n: u32) -> impl Iterator<Item = &MemberId> {
    primary_members(placement, hash, n).map(|member| &member.id)
}

fn primary_members(placement: &Placement, hash: KeyHash, n: u32) -> impl Iterator<Item = &Member> {
    let members = placement.ring().members();
    let indexes = placement.primaries_of(hash).iter().take(n as usize);
    indexes.map(|index| &members[usize::from(*index)])
}
