//! Request routing: the active rings, this node's position in them, and preference lists. Every request uses
//! this module.

use std::{
    ops::RangeInclusive,
    sync::{Arc, OnceLock},
};

use dynamo_core::{
    bucket::BucketPolicy,
    membership::RingVersion,
    mutant,
    quorum::Quorum,
    ring::{Member, Placement},
    transition::Layouts,
    types::{ClusterId, KeyHash, MemberId, PartitionId},
    version::ContextScope,
};
use dynamo_storage::DataKey;

use crate::{
    cluster::{membership::SharedRoster, peers::Destination},
    failure::{Failure, not_ready},
    messages::gossip::ring_version_to_proto,
};

/// An immutable snapshot of the rings that this node routes requests by: the base (current) ring and, during
/// a ring transition, the rings proposed to replace it.
pub(crate) struct ActiveRings {
    layouts: Layouts,
    /// The base ring's fallback nodes by partition, computed lazily.
    fallbacks: Vec<OnceLock<Box<[u16]>>>,
    me: MemberId,
    /// This node's member index in the base ring. `None` while the node is joining.
    me_index: Option<u16>,
    quorum: Quorum,
    roster: Arc<SharedRoster>,
}

/// The coordinator of a request and the quorum that it reached.
#[derive(Debug, Clone)]
pub(crate) struct ServedBy {
    pub(crate) ring_epoch: u64,
    pub(crate) coordinator: MemberId,
    pub(crate) acks: u32,
    pub(crate) fallbacks_counted: u32,
    /// For a get, the primary that was the first to respond with a record. `None` if no primary did, and for
    /// a write.
    pub(crate) fastest: Option<MemberId>,
    pub(crate) quorum: Quorum,
}

/// A key's preference list.
pub(crate) struct PreferenceNodes<'a> {
    pub(crate) primaries: Vec<&'a Member>,
    /// During a ring transition, the key's primaries in the proposed rings, which must also receive writes.
    /// Each comes with the index of the base ring primary that it is paired with.
    pub(crate) partners: Vec<(usize, &'a Member)>,
    pub(crate) fallbacks: Box<dyn Iterator<Item = &'a Member> + 'a>,
}

impl ActiveRings {
    pub(crate) fn new(layouts: Layouts, me: MemberId, quorum: Quorum, roster: Arc<SharedRoster>) -> Self {
        let ring = layouts.base().ring();
        let partitions = ring.partitions() as usize;
        Self {
            fallbacks: std::iter::repeat_with(OnceLock::new).take(partitions).collect(),
            me_index: ring.index_of(&me).map(|index| index as u16),
            me,
            quorum,
            layouts,
            roster,
        }
    }

    pub(crate) fn layouts(&self) -> &Layouts {
        &self.layouts
    }

    /// Returns the assignment of partitions to primaries in the base ring: the ring that stays in use until a
    /// ring transition completes.
    pub(crate) fn placement(&self) -> &Placement {
        self.layouts.base()
    }

    /// Returns the placement of the read ring: the ring that reads are routed by.
    ///
    /// # Errors
    /// UNAVAILABLE while this node must not coordinate reads because it lost its state during a ring
    /// transition, or was declared dead.
    pub(crate) fn read_placement(&self) -> Result<&Placement, Failure> {
        self.layouts.reading().ok_or_else(|| {
            not_ready(if self.layouts.dead().contains(&self.me) {
                "it was declared dead"
            } else {
                "it lost its disk during a ring transition and has not yet reached all members"
            })
        })
    }

    pub(crate) fn has_same_base_ring(&self, other: &Self) -> bool {
        self.placement().ring().version() == other.placement().ring().version()
    }

    /// Returns true if both snapshots route reads by the same ring.
    pub(crate) fn has_same_read_ring(&self, other: &Self) -> bool {
        let version = |rings: &Self| Some(rings.layouts.reading()?.ring().version());
        version(self) == version(other)
    }

    /// Returns the version of the newest ring, under which in-flight operations are tracked.
    pub(crate) fn newest(&self) -> RingVersion {
        let newest = self.layouts.next().unwrap_or_else(|| self.placement());
        RingVersion::from(newest.ring().as_ref())
    }

    /// Returns true if a transition is in progress and the next ring does not list this node.
    pub(crate) fn is_leaving(&self) -> bool {
        let next = self.layouts.next();
        next.is_some_and(|next| next.ring().index_of(&self.me).is_none())
    }

    /// Returns true if a ring transition is about to remove `member`: it was declared dead, or this node
    /// already routes reads by a ring that does not list it, so the old ring may be retired at any time.
    pub(crate) fn is_removal_imminent(&self, member: &MemberId) -> bool {
        let next = self.layouts.reading().filter(|_| self.layouts.in_transition());
        self.layouts.dead().contains(member)
            || next.is_some_and(|next| next.ring().index_of(member).is_none())
    }

    /// Stamps the destination's header with this snapshot's ring versions, even if the node has newer rings
    /// by now.
    pub(crate) fn stamp_header(&self, mut to: Destination) -> Destination {
        let stamp = (
            self.placement().ring().epoch(),
            self.epoch(),
            Some(ring_version_to_proto(self.newest())),
        );
        let current = (to.header.ring_epoch, to.header.reads_epoch, to.header.newest);
        if current != stamp {
            let header = Arc::make_mut(&mut to.header);
            (header.ring_epoch, header.reads_epoch, header.newest) = stamp;
        }
        to
    }

    pub(crate) fn me(&self) -> &MemberId {
        &self.me
    }

    /// Returns true if the base ring lists this node.
    pub(crate) fn is_in_base_ring(&self) -> bool {
        self.me_index.is_some()
    }

    /// Returns the bucket's default quorum, for requests that specify none.
    ///
    /// # Errors
    /// If the policy's replica counts are invalid for this ring.
    pub(crate) fn quorum_of(&self, policy: &BucketPolicy) -> Result<Quorum, Failure> {
        policy.quorum(&self.quorum).map_err(|error| {
            Failure::invalid(format!(
                "the policy of bucket {:?} does not fit the ring's replication factor: {error}",
                policy.name
            ))
        })
    }

    /// Returns the key's partition in the base ring.
    pub(crate) fn partition_of(&self, key: &DataKey) -> PartitionId {
        self.placement().ring().partition_of(key.hash())
    }

    /// Returns the key hashes of the key's partition in the base ring.
    pub(crate) fn partition_range_of(&self, key: &DataKey) -> RangeInclusive<u64> {
        self.placement().ring().range(self.partition_of(key))
    }

    /// Returns the key's partition in the read ring.
    ///
    /// # Errors
    /// As [`read_placement`](Self::read_placement).
    pub(crate) fn read_partition_of(&self, key: &DataKey) -> Result<PartitionId, Failure> {
        Ok(self.read_placement()?.ring().partition_of(key.hash()))
    }

    /// Returns the primaries of a base ring partition, in preference order.
    pub(crate) fn primaries_of(&self, partition: PartitionId) -> impl Iterator<Item = &MemberId> {
        let members = self.placement().ring().members();
        let primaries = self.placement().primaries(partition).iter();
        primaries.map(|index| &members[usize::from(*index)].id)
    }

    /// Returns the partitions for which this node is the first primary.
    pub(crate) fn first_primary_partitions(&self) -> impl Iterator<Item = PartitionId> {
        let first = |partition: &PartitionId| {
            let first = self.placement().primaries(*partition).first();
            first.is_some() && first == self.me_index.as_ref()
        };
        (0..self.placement().ring().partitions())
            .map(PartitionId)
            .filter(first)
    }

    /// Returns the preference list for reads of a partition. `replicas` is the bucket's N, or `None` for the
    /// ring's replication factor.
    ///
    /// # Errors
    /// As [`read_placement`](Self::read_placement).
    pub(crate) fn read_list(
        &self,
        partition: PartitionId,
        replicas: Option<u32>,
    ) -> Result<PreferenceNodes<'_>, Failure> {
        let read_placement = self.read_placement()?;
        let (primaries, rest) = split_primaries(read_placement, partition, replicas);
        let fallbacks: Box<dyn Iterator<Item = &Member>> = if std::ptr::eq(read_placement, self.placement()) {
            Box::new(self.fallbacks(partition))
        } else {
            let list = read_placement.preference_list(partition).fallbacks;
            let members = read_placement.ring().members();
            Box::new(list.into_iter().map(|index| &members[index]))
        };
        Ok(PreferenceNodes {
            primaries,
            partners: Vec::new(),
            fallbacks: Box::new(rest.into_iter().chain(fallbacks)),
        })
    }

    /// Returns the preference list for writes to a key with this hash. `replicas` is the bucket's N, or
    /// `None` for the ring's replication factor.
    pub(crate) fn write_list(&self, hash: KeyHash, replicas: Option<u32>) -> PreferenceNodes<'_> {
        let partition = self.placement().ring().partition_of(hash);
        let (primaries, rest) = split_primaries(self.placement(), partition, replicas);
        let fallbacks = rest.into_iter().chain(self.fallbacks(partition));
        if !self.layouts.in_transition() {
            return PreferenceNodes {
                primaries,
                partners: Vec::new(),
                fallbacks: Box::new(fallbacks),
            };
        }
        mutant!("BaseLeftTooEarly", {
            let is_next = |reading: &&Placement| reading.ring().epoch() > self.placement().ring().epoch();
            if let Some(next) = self.layouts.reading().filter(is_next) {
                let (primaries, _) = split_primaries(next, next.ring().partition_of(hash), replicas);
                return PreferenceNodes {
                    primaries,
                    partners: Vec::new(),
                    fallbacks: Box::new(std::iter::empty()),
                };
            }
        });
        let partners = self.partners(hash, &primaries);
        let fallbacks = fallbacks.chain(self.new_members(hash));
        // A leaving member receives no new hints, so that it can drain its existing ones.
        let is_staying = |member: &&Member| {
            let next = self.layouts.next();
            next.is_none_or(|next| next.ring().index_of(&member.id).is_some())
        };
        PreferenceNodes {
            primaries,
            partners,
            fallbacks: Box::new(fallbacks.filter(is_staying)),
        }
    }

    /// Returns a key's first `replicas` primaries in each ring that receives writes, starting with the base
    /// ring.
    pub(crate) fn primaries_by_ring(
        &self,
        hash: KeyHash,
        replicas: Option<u32>,
    ) -> impl Iterator<Item = Vec<&Member>> {
        let written = self.layouts.written();
        written
            .map(move |placement| split_primaries(placement, placement.ring().partition_of(hash), replicas).0)
    }

    /// During a ring transition, returns the key's additional primaries in the proposed rings. Each comes
    /// with the index of the replica slot that it shares with one of the base ring's `primaries`. A slot
    /// counts towards a write quorum only if all its members have the write.
    fn partners(&self, hash: KeyHash, primaries: &[&Member]) -> Vec<(usize, &Member)> {
        let slots = self.layouts.write_slots(hash, primaries.len() as u32);
        let find_member = |id: &MemberId| {
            let mut next_rings = self.layouts.proposed();
            mutant!("SupersededRingDropped", {
                let ring = next_rings.next_back()?.ring();
                return ring.index_of(id).map(|index| &ring.members()[index]);
            });
            next_rings.find_map(|placement| {
                let ring = placement.ring();
                ring.index_of(id).map(|index| &ring.members()[index])
            })
        };
        let mut partners = Vec::new();
        for (index, slot) in slots.iter().enumerate() {
            let others = slot
                .members
                .iter()
                .filter(|id| primaries.get(index).is_none_or(|primary| primary.id != **id));
            partners.extend(others.filter_map(find_member).map(|member| (index, member)));
        }
        partners
    }

    /// Returns the members that are in the next ring but not in the base ring, rotated by key hash to spread
    /// the load.
    fn new_members(&self, hash: KeyHash) -> impl Iterator<Item = &Member> {
        let members = self.layouts.next().map_or(&[][..], |next| next.ring().members());
        let start = hash.0.checked_rem(members.len() as u64).unwrap_or_default() as usize;
        let (head, tail) = members.split_at(start);
        let rotated = tail.iter().chain(head);
        rotated.filter(|member| self.placement().ring().index_of(&member.id).is_none())
    }

    /// Returns a partition's fallback nodes in the base ring.
    fn fallbacks(&self, partition: PartitionId) -> impl Iterator<Item = &Member> {
        let list = self.fallbacks.get(partition.0 as usize).map_or(&[][..], |cell| {
            cell.get_or_init(|| {
                let list = self.placement().preference_list(partition);
                list.fallbacks.into_iter().map(|index| index as u16).collect()
            })
        });
        let members = self.placement().ring().members();
        list.iter().map(|index| &members[usize::from(*index)])
    }

    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.placement().ring().cluster_id()
    }

    /// Returns the IDs that causal contexts are bound to.
    pub(crate) fn context_scope(&self) -> ContextScope {
        self.roster.context_scope(self.cluster_id())
    }

    /// Returns true if this node is a primary of the key in any ring that receives writes.
    pub(crate) fn is_primary(&self, key: &DataKey) -> bool {
        let index = self.me_index;
        index.is_some_and(|index| self.placement().primaries_of(key.hash()).contains(&index))
            || (self.layouts.in_transition() && self.layouts.is_primary(key.hash(), &self.me))
    }

    /// Returns true if this node is a primary of the partition in the base ring.
    pub(crate) fn is_partition_primary(&self, partition: PartitionId) -> bool {
        self.me_index
            .is_some_and(|index| self.placement().is_primary(partition, index.into()))
    }

    /// Returns true if this node is a primary of the base ring partition in any ring that receives writes.
    pub(crate) fn is_primary_in_any_ring(&self, partition: PartitionId) -> bool {
        self.layouts.is_partition_primary(partition, &self.me)
    }

    /// Returns the ring epoch that is reported to clients: the epoch of the ring that serves reads.
    pub(crate) fn epoch(&self) -> u64 {
        let read_placement = self.layouts.reading().unwrap_or_else(|| self.placement());
        read_placement.ring().epoch()
    }

    /// Describes a request that this node coordinated with `acks` responses, none of them from a fallback.
    pub(crate) fn served_by(&self, quorum: &Quorum, acks: u32) -> ServedBy {
        ServedBy {
            ring_epoch: self.epoch(),
            coordinator: self.me.clone(),
            acks,
            fallbacks_counted: 0,
            fastest: None,
            quorum: *quorum,
        }
    }
}

/// Splits a partition's primaries into the first `replicas` (the bucket's N) and the rest.
fn split_primaries(
    placement: &Placement,
    partition: PartitionId,
    replicas: Option<u32>,
) -> (Vec<&Member>, Vec<&Member>) {
    let members = placement.ring().members();
    let primaries = placement.primaries(partition);
    let n = replicas.map_or(primaries.len(), |n| primaries.len().min(n as usize));
    let members_at = |indexes: &[u16]| {
        indexes
            .iter()
            .map(|index| &members[usize::from(*index)])
            .collect()
    };
    let (primaries, rest) = primaries.split_at(n);
    (members_at(primaries), members_at(rest))
}
