//! Tracks the partitions that a member must pull for the next ring. Paper: §4.9, §6.2.
//!
//! A new replica of a partition pulls it from its *predecessor*, the member that it is [paired](super::slots)
//! with. This is sufficient: a write from before the change is on W old replicas, which have different
//! successors, and a later write goes to W new replicas directly.
//!
//! If an administrator has declared the predecessor dead, now or before the base ring took effect, the new
//! replica pulls from all remaining replicas. These are the primaries in the base ring and in superseded or
//! retained rings, which may have received data from the dead member. Data that only dead members held is
//! lost. The same sources [replace](RingSync::avoid_source) a predecessor that cannot read its disk.
//!
//! A bucket may have a lower replication factor than the ring, and then uses a prefix of the same preference
//! list. So a member that moves up in the list also becomes a new replica for such buckets. Without such a bucket
//! the member gains no data, and [may skip](RingSync::skip_promotions) the pull.

use std::collections::{BTreeMap, BTreeSet};

use super::layouts::primaries;
use super::queue::ExchangeQueue;
use super::{Layouts, slots};
use crate::ring::{PARTITIONS_MAX, Placement};
use crate::types::{KeyHash, MemberId, PartitionId};
use crate::{membership::RingVersion, mutant};

/// The progress of pulling a member's partitions for one proposed ring. Exchanges may start only once
/// [`can_sync`](super::Transition::can_sync) is true, because only then do new writes reach the new replica
/// directly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingSync {
    ring: RingVersion,
    /// For each partition of the base ring, the members that it must still be pulled from.
    pending: ExchangeQueue,
    /// The partitions that the member already replicates, and pulls only because it moves up in their lists.
    promotions: BTreeSet<PartitionId>,
    /// The partitions of which one source has been avoided.
    rerouted: BTreeSet<PartitionId>,
    /// The partitions that have been pulled from one of several sources.
    copied: BTreeSet<PartitionId>,
    partitions: usize,
}

/// A member's progress in pulling its partitions for the next ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SyncProgress {
    /// Total number of partitions that the member must pull from other members for the proposed ring.
    pub partitions: usize,
    /// Number of partitions that the member has fully pulled for the proposed ring.
    pub done: usize,
    /// Like `done`, but includes the partitions that have been pulled from only some of their sources. The first
    /// pull moves nearly all data.
    pub copied: usize,
}

impl SyncProgress {
    /// Estimates the remaining time to pull the member's partitions for the proposed ring, from `elapsed_ms`,
    /// the time since the first exchange started. Returns `None` until 5% of the partitions are copied.
    pub fn remaining_ms(self, elapsed_ms: u64) -> Option<u64> {
        if self.done == self.partitions {
            return Some(0);
        }
        let (copied, remaining) = (self.copied as u64, (self.partitions - self.copied).max(1) as u64);
        (self.copied * 20 >= self.partitions).then(|| elapsed_ms.saturating_mul(remaining) / copied)
    }
}

impl RingSync {
    /// Computes the partitions that `me` must pull for the newest ring. Returns `None` if no ring is
    /// proposed.
    pub fn new(layouts: &Layouts, me: &MemberId) -> Option<Self> {
        let next = layouts.next()?;
        let base = layouts.base();
        let partitions = (0..base.ring().partitions().min(PARTITIONS_MAX)).map(PartitionId);
        let pending: BTreeMap<_, _> = partitions
            .map(|partition| (partition, sources(layouts, base, next, partition, me)))
            .filter(|(_, sources)| !sources.is_empty())
            .collect();
        let is_promotion = |partition: &PartitionId| {
            let hash = KeyHash(*base.ring().range(*partition).start());
            let mut old = primaries(base, hash, base.ring().factor());
            old.any(|member| member == me) && layouts.has_complete_data(me)
        };
        Some(Self {
            ring: RingVersion::from(next.ring().as_ref()),
            promotions: pending.keys().copied().filter(is_promotion).collect(),
            rerouted: BTreeSet::new(),
            copied: BTreeSet::new(),
            partitions: pending.len(),
            pending: ExchangeQueue::new(pending),
        })
    }

    pub fn ring(&self) -> RingVersion {
        self.ring
    }

    /// Returns the next pull-only exchange to start: a random pending partition, and a random one of its
    /// pending sources that satisfies `is_available` (not known to be unreachable).
    ///
    /// The caller must report the outcome with [`on_exchange_ended`](Self::on_exchange_ended); until then the
    /// partition is not returned again.
    pub fn next(
        &mut self,
        is_available: &dyn Fn(&MemberId) -> bool,
        random: u64,
    ) -> Option<(PartitionId, MemberId)> {
        self.pending.next(is_available, random)
    }

    /// Records the outcome of pulling a partition from `source` for the proposed ring. `complete` must be
    /// true only if the exchange was [complete](crate::anti_entropy::ExchangeReport::complete), which it
    /// never is with a suspect source, and the local data is synced to disk.
    pub fn on_exchange_ended(&mut self, partition: PartitionId, source: &MemberId, complete: bool) {
        if self.pending.on_exchange_ended(partition, source, complete) {
            self.pending.remove(partition);
        } else if complete {
            self.copied.insert(partition);
        }
    }

    /// Pulls a pending partition from all of its other replicas instead of `source`. They have every write that two
    /// replicas have acknowledged. Does nothing if another replica is already dead or avoided, or none exists.
    pub fn avoid_source(
        &mut self,
        layouts: &Layouts,
        me: &MemberId,
        partition: PartitionId,
        source: &MemberId,
    ) {
        let base = layouts.base();
        let (hash, n) = (
            KeyHash(*base.ring().range(partition).start()),
            base.ring().factor(),
        );
        let mut others = remaining_replicas(layouts, hash, n, me);
        others.remove(source);
        let is_only_fault = primaries(base, hash, n).all(|member| layouts.has_complete_data(member));
        if is_only_fault
            && !others.is_empty()
            && self.pending.contains(partition)
            && self.rerouted.insert(partition)
        {
            self.pending.set(partition, others);
        }
    }

    /// Counts the partitions as done that the member already replicates. The caller must know that no bucket has,
    /// or recently had, a lower replication factor than the ring. Returns true if one was still pending.
    pub fn skip_promotions(&mut self) -> bool {
        let mut has_skipped = false;
        for partition in std::mem::take(&mut self.promotions) {
            has_skipped |= self.pending.contains(partition);
            self.pending.remove(partition);
        }
        has_skipped
    }

    /// Returns the partitions that are not fully pulled for the proposed ring yet, in ascending order.
    pub fn pending_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.pending.partitions()
    }

    pub fn is_done(&self) -> bool {
        self.pending.partitions().next().is_none()
    }

    /// Returns the number of partitions that this member must pull for the proposed ring, and how many are
    /// done.
    pub fn progress(&self) -> SyncProgress {
        let uncopied = self
            .pending
            .partitions()
            .filter(|partition| !self.copied.contains(partition));
        SyncProgress {
            partitions: self.partitions,
            copied: self.partitions - uncopied.count(),
            done: self.partitions - self.pending.partitions().count(),
        }
    }
}

fn sources(
    layouts: &Layouts,
    base: &Placement,
    next: &Placement,
    partition: PartitionId,
    me: &MemberId,
) -> BTreeSet<MemberId> {
    let hash = KeyHash(*base.ring().range(partition).start());
    let lists = |n| {
        let primaries_in = |placement| primaries(placement, hash, n).cloned().collect::<Vec<_>>();
        (primaries_in(base), primaries_in(next))
    };
    let mut sources = BTreeSet::new();
    for n in 1..=base.ring().factor() {
        let (old, new) = lists(n);
        if old.contains(me) || !new.contains(me) {
            continue;
        }
        let paired = slots(&[old.clone(), new])
            .into_iter()
            .find(|slot| slot.members.contains(me));
        let predecessor =
            paired.and_then(|slot| slot.members.into_iter().find(|member| old.contains(member)));
        if let Some(predecessor) = predecessor.filter(|member| layouts.has_complete_data(member)) {
            sources.insert(predecessor);
        } else {
            sources.extend(remaining_replicas(layouts, hash, n, me));
        }
    }
    sources
}

/// Returns the first `n` primaries of the base ring and of superseded rings, except `me` and dead members.
fn remaining_replicas(layouts: &Layouts, hash: KeyHash, n: u32, me: &MemberId) -> BTreeSet<MemberId> {
    let is_source = |member: &&MemberId| *member != me && !layouts.dead().contains(*member);
    let of_base = primaries(layouts.base(), hash, n);
    mutant!(
        "SupersededRingNotPulled",
        return of_base.filter(is_source).cloned().collect()
    );
    let of_superseded = layouts
        .superseded()
        .flat_map(|placement| primaries(placement, hash, n));
    of_base.chain(of_superseded).filter(is_source).cloned().collect()
}
