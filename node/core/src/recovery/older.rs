//! What becomes of a store that was put back to an older state. It may hold acknowledged writes that no other copy has, and
//! keys that were removed everywhere since. It gives way only if the second is possible and the other copies can give
//! everything back. Else it is merged with them.

use std::collections::{BTreeMap, BTreeSet};

use super::Recovery;
use crate::types::MemberId;
use crate::version::KeyState;

/// A store that was put back to an older state, and keeps what it held then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OlderStore {
    /// When it was copied, in milliseconds since 1970; 0: not known. Writes that were acknowledged later may be missing.
    pub as_of_ms: u64,
    /// It was copied while it was getting back what it had lost: it proves nothing to others, nor to itself.
    pub partial: bool,
    /// It is merged with the other copies. Until then it may still be set aside.
    pub merges: bool,
}

/// What another primary says of its own copy, to a member whose store is an older one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyCondition {
    /// It is whole.
    Whole {
        /// All others have compared it since its start, so that it will not turn out to be an older one itself.
        compared: bool,
        /// It has helped to remove no key for good after this moment, in milliseconds since 1970; 0: not known.
        as_of_ms: u64,
    },
    /// It is an older one, too.
    Older,
    /// It was emptied, and has not got everything back.
    Emptied,
    /// It does not answer, or does not know yet.
    Silent,
}

/// What becomes of an older store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OlderStoreFate {
    /// All others are whole and can give everything back, or this node has no part in the ring: it restarts
    /// with an empty store.
    SetAside,
    /// Others are older copies as well, so together they are all that there is; or no deleted key can come back with this one.
    Merge,
    /// It is not known yet who of them has what.
    Open,
}

/// Whether a key that the older of two copies holds can have been deleted, and removed for good, by the moment of the newer one.
/// Moments are in milliseconds since 1970; 0: not known.
pub fn lie_apart(older_ms: u64, newer_ms: u64, grace_ms: u64) -> bool {
    older_ms == 0 || newer_ms == 0 || older_ms.saturating_add(grace_ms) < newer_ms
}

/// Whether a record that an older copy has, and a newer one of that moment has not, was most likely deleted in between: deleted keys
/// are removed for good after the grace. Else it was never there. Times are in milliseconds since 1970.
pub fn has_returned(state: &KeyState, newer_ms: u64, grace_ms: u64) -> bool {
    let siblings = state.siblings().values();
    let last_ms = siblings.map(|sibling| sibling.stamp.ms()).max();
    !state.is_deleted(newer_ms) && last_ms.is_some_and(|last_ms| last_ms.saturating_add(grace_ms) < newer_ms)
}

impl Recovery {
    /// Begins for a store that was put back to the state of that moment, in milliseconds since 1970; 0: not known.
    pub fn of_older(as_of_ms: u64, partial: bool, start_ms: u64, longest_deadline_ms: u64) -> Self {
        Self {
            older: Some(OlderStore {
                as_of_ms,
                partial,
                merges: false,
            }),
            ..Self::begin(start_ms, longest_deadline_ms)
        }
    }

    /// What is known of the store if it was not emptied, but is an older copy.
    pub fn older(&self) -> Option<OlderStore> {
        self.older
    }

    /// Whether the store is an older copy that may still be set aside. Nothing is pulled into it before.
    pub fn is_undecided(&self) -> bool {
        self.older.is_some_and(|older| !older.merges)
    }

    /// All other primaries of this node's partitions, but for the dead.
    pub fn others(&self) -> BTreeSet<MemberId> {
        let others = self.partitions.values().flat_map(|partition| &partition.others);
        others.cloned().collect()
    }

    /// Decides on an older store, by what all [others](Self::others) say. `asked`: since its start another older one has asked this
    /// member the same. That one may be whole by now, having merged what is here.
    ///
    /// A copy that calls itself whole may have been put back too, by less than its peers can tell. So this one does not give way
    /// without need.
    pub fn fate(
        &self,
        standings: &BTreeMap<MemberId, CopyCondition>,
        asked: bool,
        grace_ms: u64,
    ) -> OlderStoreFate {
        if !self.placed {
            return OlderStoreFate::Open;
        }
        if self.partitions.is_empty() {
            return OlderStoreFate::SetAside;
        }
        let others = self.others();
        let of = |member| standings.get(member).copied().unwrap_or(CopyCondition::Silent);
        let any = |standing| others.iter().any(|member| of(member) == standing);
        let mine_ms = self.older.map_or(0, |older| older.as_of_ms);
        let apart = others.iter().map(|member| match of(member) {
            CopyCondition::Whole {
                compared: true,
                as_of_ms,
            } => Some(lie_apart(mine_ms, as_of_ms, grace_ms)),
            _ => None,
        });
        if asked {
            OlderStoreFate::Merge
        } else if any(CopyCondition::Silent) {
            OlderStoreFate::Open
        } else if any(CopyCondition::Older) {
            OlderStoreFate::Merge
        } else {
            match apart.collect::<Option<Vec<bool>>>() {
                Some(apart) if apart.contains(&true) => OlderStoreFate::SetAside,
                Some(_) => OlderStoreFate::Merge,
                None => OlderStoreFate::Open,
            }
        }
    }

    /// An older store is not set aside, but merged with the other copies. True if that is news, and to be persisted.
    pub fn merges(&mut self) -> bool {
        let Some(older) = self.older.as_mut().filter(|older| !older.merges) else {
            return false;
        };
        older.merges = true;
        self.partitions
            .values_mut()
            .for_each(super::PartitionRecovery::settle);
        true
    }

    /// A member says whether its store is suspect and an older copy.
    pub fn heard(&mut self, member: &MemberId, is_older: bool) {
        if !is_older {
            self.older_members.remove(member);
        } else if !self.older_members.contains(member) {
            self.older_members.insert(member.clone());
        }
    }
}
