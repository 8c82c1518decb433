//! Decides whether a rolled-back store is merged or quarantined.
//!
//! A rolled-back store may hold acknowledged writes that no other replica has, but also keys that have since
//! been deleted and garbage-collected everywhere else. It is quarantined only if deleted keys could reappear
//! and the other replicas are intact. Otherwise it is merged with them.

use std::collections::{BTreeMap, BTreeSet};

use super::Recovery;
use crate::version::KeyState;
use crate::{mutant, types::MemberId};

/// A store that was rolled back to an earlier snapshot and still holds that snapshot's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RolledBackStore {
    /// Time of the snapshot, in Unix milliseconds; 0 if unknown. Writes acknowledged later may be missing.
    pub as_of_ms: u64,
    /// The snapshot was taken while the store was recovering, so neither this node nor its peers can rely on
    /// it being complete.
    pub partial: bool,
    /// True once it is decided to merge the rolled-back store with the other replicas. Until then the store
    /// may still be quarantined.
    pub will_merge: bool,
}

/// The state of another primary's store, as reported to a member whose store was rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerStoreState {
    /// The peer's store has no known data loss.
    Intact {
        /// All other members have confirmed the store since its start, so it will not turn out to be rolled
        /// back itself.
        confirmed: bool,
        /// The peer has not taken part in tombstone garbage collection after this time, in Unix milliseconds;
        /// 0 if unknown.
        as_of_ms: u64,
    },
    /// The peer's store was rolled back to an earlier snapshot, as the local store was.
    RolledBack,
    /// The store was wiped and has not fully recovered.
    Wiped,
    /// The peer did not respond, or does not know the state of its store yet.
    Unknown,
}

/// The decision whether a rolled-back store is quarantined or merged with the other replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RollbackDecision {
    /// Quarantine the store and restart with an empty one. Chosen if deleted keys could reappear and all
    /// other replicas are intact, or if this node has no partitions in the ring.
    Quarantine,
    /// Merge the store with the other replicas. Chosen if another store was also rolled back, so that no
    /// better data exists, or if merging cannot resurrect a deleted key.
    Merge,
    /// The rolled-back store can be neither merged nor quarantined yet: the state of the other replicas is
    /// not known well enough yet.
    Undecided,
}

/// Returns true if a key in the older of two snapshots may have been deleted and garbage-collected by the
/// time of the newer snapshot. Times are in Unix milliseconds; 0 means unknown.
pub fn may_resurrect_keys(older_ms: u64, newer_ms: u64, grace_ms: u64) -> bool {
    older_ms == 0 || newer_ms == 0 || older_ms.saturating_add(grace_ms) < newer_ms
}

/// Returns true if a record is probably a resurrected deleted key. `state` is a record that a rolled-back
/// store has and that a newer snapshot, taken at `newer_ms`, lacks.
///
/// Tombstones are collected only after the grace period, so a record written more recently than that was
/// never in the newer snapshot. Times are in Unix milliseconds.
pub fn is_resurrected(state: &KeyState, newer_ms: u64, grace_ms: u64) -> bool {
    let siblings = state.siblings().values();
    let last_ms = siblings.map(|sibling| sibling.stamp.ms()).max();
    !state.is_deleted(newer_ms) && last_ms.is_some_and(|last_ms| last_ms.saturating_add(grace_ms) < newer_ms)
}

impl Recovery {
    /// Starts recovery of a store that was rolled back to `as_of_ms`, in Unix milliseconds (0 if unknown).
    /// `partial` is true if the store was still recovering at that time.
    pub fn for_rolled_back(as_of_ms: u64, partial: bool, start_ms: u64, longest_deadline_ms: u64) -> Self {
        Self {
            rollback: Some(RolledBackStore {
                as_of_ms,
                partial,
                will_merge: false,
            }),
            ..Self::begin(start_ms, longest_deadline_ms)
        }
    }

    /// Returns the rollback details if the store was rolled back rather than wiped.
    pub fn rollback(&self) -> Option<RolledBackStore> {
        self.rollback
    }

    /// Returns true if the store was rolled back and may still be quarantined. Nothing is pulled into it
    /// until that is decided.
    pub fn is_undecided(&self) -> bool {
        self.rollback.is_some_and(|rollback| !rollback.will_merge)
    }

    /// Returns all other primaries of this node's partitions, except those declared dead.
    pub fn other_primaries(&self) -> BTreeSet<MemberId> {
        let others = self.partitions.values().flat_map(|partition| &partition.others);
        others.cloned().collect()
    }

    /// Decides whether to merge or quarantine a rolled-back store, from the states that all [other
    /// primaries](Self::other_primaries) report.
    ///
    /// `was_queried` is true if another rolled-back member has requested this store's state since this
    /// process started. That member may report itself as intact by now only because it has merged this
    /// store's data.
    ///
    /// A peer that reports itself as intact may also have been rolled back, by too little for its peers to
    /// detect. So this store is quarantined only when necessary.
    pub fn decide_rollback(
        &self,
        peer_states: &BTreeMap<MemberId, PeerStoreState>,
        was_queried: bool,
        grace_ms: u64,
    ) -> RollbackDecision {
        if !self.has_placement {
            return RollbackDecision::Undecided;
        }
        mutant!("OlderStoresQuarantined", return RollbackDecision::Quarantine);
        if self.partitions.is_empty() {
            return RollbackDecision::Quarantine;
        }
        let others = self.other_primaries();
        let state_of = |member| {
            peer_states
                .get(member)
                .copied()
                .unwrap_or(PeerStoreState::Unknown)
        };
        let any = |state| others.iter().any(|member| state_of(member) == state);
        let local_ms = self.rollback.map_or(0, |rollback| rollback.as_of_ms);
        let resurrection_risks = others.iter().map(|member| match state_of(member) {
            PeerStoreState::Intact {
                confirmed: true,
                as_of_ms,
            } => Some(may_resurrect_keys(local_ms, as_of_ms, grace_ms)),
            _ => None,
        });
        if was_queried {
            RollbackDecision::Merge
        } else if any(PeerStoreState::Unknown) {
            RollbackDecision::Undecided
        } else if any(PeerStoreState::RolledBack) {
            RollbackDecision::Merge
        } else {
            match resurrection_risks.collect::<Option<Vec<bool>>>() {
                Some(resurrection_risks) if resurrection_risks.contains(&true) => {
                    RollbackDecision::Quarantine
                }
                Some(_) => RollbackDecision::Merge,
                None => RollbackDecision::Undecided,
            }
        }
    }

    /// Records the decision to merge the rolled-back store instead of quarantining it. Returns true if the
    /// state changed and must be persisted.
    pub fn decide_to_merge(&mut self) -> bool {
        let Some(rollback) = self.rollback.as_mut().filter(|rollback| !rollback.will_merge) else {
            return false;
        };
        rollback.will_merge = true;
        self.partitions
            .values_mut()
            .for_each(super::PartitionRecovery::update_recovered);
        true
    }

    /// Records whether `member` has reported that its store is suspect because it was rolled back.
    pub fn set_peer_rolled_back(&mut self, member: &MemberId, is_rolled_back: bool) {
        if !is_rolled_back {
            self.rolled_back_members.remove(member);
        } else if !self.rolled_back_members.contains(member) {
            self.rolled_back_members.insert(member.clone());
        }
    }
}
