//! A queue of pending anti-entropy exchanges.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{MemberId, PartitionId};

/// The members that each partition must still run an anti-entropy exchange with, for a ring transition or a
/// handoff. At most one exchange per partition runs at a time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ExchangeQueue {
    pending: BTreeMap<PartitionId, BTreeSet<MemberId>>,
    running: BTreeSet<PartitionId>,
}

impl ExchangeQueue {
    pub(super) fn new(pending: BTreeMap<PartitionId, BTreeSet<MemberId>>) -> Self {
        Self {
            pending,
            running: BTreeSet::new(),
        }
    }

    /// Returns the next anti-entropy exchange to start: a random idle partition and a random pending member
    /// that satisfies `is_reachable`.
    pub(super) fn next(
        &mut self,
        is_reachable: &dyn Fn(&MemberId) -> bool,
        random: u64,
    ) -> Option<(PartitionId, MemberId)> {
        let is_ready = |(id, members): &(&PartitionId, &BTreeSet<MemberId>)| {
            !self.running.contains(id) && members.iter().any(is_reachable)
        };
        let count = self.pending.iter().filter(is_ready).count() as u64;
        let picked = random.checked_rem(count)? as usize;
        let (id, members) = self.pending.iter().filter(is_ready).nth(picked)?;
        let members: Vec<&MemberId> = members.iter().filter(|member| is_reachable(member)).collect();
        let picked = (random / count) % members.len() as u64;
        let chosen = (*id, members[picked as usize].clone());
        self.running.insert(chosen.0);
        Some(chosen)
    }

    /// Records the end of an anti-entropy exchange, which stays queued unless it was `complete`. Returns true
    /// if the partition has no pending exchanges left.
    pub(super) fn on_exchange_ended(
        &mut self,
        partition: PartitionId,
        member: &MemberId,
        complete: bool,
    ) -> bool {
        self.running.remove(&partition);
        self.pending.get_mut(&partition).is_some_and(|pending| {
            if complete {
                pending.remove(member);
            }
            pending.is_empty()
        })
    }

    /// Replaces the pending members of a partition.
    pub(super) fn set(&mut self, partition: PartitionId, members: BTreeSet<MemberId>) {
        self.pending.insert(partition, members);
    }

    pub(super) fn remove(&mut self, partition: PartitionId) {
        self.pending.remove(&partition);
    }

    pub(super) fn contains(&self, partition: PartitionId) -> bool {
        self.pending.contains_key(&partition)
    }

    /// Returns the partitions that are still queued for anti-entropy exchanges, in ascending order.
    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.pending.keys().copied()
    }
}
