//! Hands off and erases *strays*: records on a node that is not a primary of their partition in any ring,
//! usually after a ring transition. Paper: §4.9 (nodes that no longer need keys transfer them).
//!
//! The node runs an exchange of each such partition with every primary. It erases the partition once all
//! primaries in the current placement durably have all of its records. A confirmation does not count if the
//! primary is declared dead, or was when the base ring took effect, even if it has returned: new replicas
//! pull from nodes with strays, not from dead members. A node that still has strays of a partition takes part
//! in that partition's tombstone garbage collection, so it never sends a value whose tombstone has been
//! collected.

use std::collections::BTreeSet;

use super::Layouts;
use super::queue::ExchangeQueue;
use crate::types::{MemberId, PartitionId};
use crate::{membership::RingVersion, mutant};

/// The partitions for which this node has records without being a primary (strays), and the primaries that
/// each must still be handed off to.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UnownedPartitions {
    base: Option<RingVersion>,
    pending: ExchangeQueue,
    /// Partitions that have been handed off to all their primaries and are waiting to be erased.
    erasable: BTreeSet<PartitionId>,
}

impl UnownedPartitions {
    /// Recomputes the partitions that this node stores without being a primary and must hand off, discarding
    /// all earlier handoff progress. `stored_partitions` lists the partitions of the base ring for which this
    /// node may have records.
    pub fn reset(
        &mut self,
        layouts: &Layouts,
        me: &MemberId,
        stored_partitions: impl IntoIterator<Item = PartitionId>,
    ) {
        let base = layouts.base();
        let version = RingVersion::from(base.ring().as_ref());
        let unowned = stored_partitions
            .into_iter()
            .filter(|partition| !layouts.is_partition_primary(*partition, me));
        let owners = |partition| owners(layouts, partition).cloned().collect();
        self.pending = ExchangeQueue::new(unowned.map(|partition| (partition, owners(partition))).collect());
        self.erasable.clear();
        self.base = Some(version);
    }

    /// Returns true if the partition has strays (records of which this node is not a primary) that are not
    /// erased yet.
    pub fn contains(&self, partition: PartitionId) -> bool {
        self.pending.contains(partition) || self.erasable.contains(&partition)
    }

    /// Returns the next handoff to start: a partition that this node no longer owns, and one of its primaries
    /// that satisfies `is_reachable` and is not declared dead. The caller must report the outcome with
    /// [`on_exchange_ended`](Self::on_exchange_ended).
    pub fn next(
        &mut self,
        layouts: &Layouts,
        is_reachable: &dyn Fn(&MemberId) -> bool,
        random: u64,
    ) -> Option<(PartitionId, MemberId)> {
        let dead = layouts.dead();
        let is_available = |member: &MemberId| !dead.contains(member) && is_reachable(member);
        self.pending.next(&is_available, random)
    }

    /// Records the outcome of handing off a partition's stray records to `owner`, in an exchange that started
    /// under the ring `base`. `complete` is true if `owner` durably has all the records and is not suspect.
    pub fn on_exchange_ended(
        &mut self,
        base: RingVersion,
        partition: PartitionId,
        owner: &MemberId,
        complete: bool,
    ) {
        let counts = complete && self.base == Some(base);
        if self.pending.on_exchange_ended(partition, owner, counts) {
            self.pending.remove(partition);
            self.erasable.insert(partition);
        }
    }

    /// Returns a partition whose local records are safe to erase, if any: this node does not own it under
    /// `layouts`, and has handed it off to all its primaries.
    pub fn erasable(&self, layouts: &Layouts) -> Option<PartitionId> {
        let is_same_base = self.base == Some(RingVersion::from(layouts.base().ring().as_ref()));
        let is_replicated = |partition| {
            mutant!("StraysErasedForDeadOwner", return true);
            owners(layouts, partition).all(|owner| layouts.has_complete_data(owner))
        };
        self.erasable
            .iter()
            .copied()
            .find(|partition| is_same_base && is_replicated(*partition))
    }

    /// Records that the local copy of a handed-off partition was erased. If records arrived in the meantime,
    /// the next call to [`reset`](Self::reset) adds it again.
    pub fn on_erased(&mut self, partition: PartitionId) {
        self.erasable.remove(&partition);
    }

    /// Returns the number of partitions for which this node still has records without being a primary.
    pub fn count(&self) -> usize {
        self.pending.partitions().count() + self.erasable.len()
    }
}

fn owners(layouts: &Layouts, partition: PartitionId) -> impl Iterator<Item = &MemberId> {
    let members = layouts.base().ring().members();
    let primaries = layouts.base().primaries(partition).iter();
    primaries.map(|index| &members[usize::from(*index)].id)
}
