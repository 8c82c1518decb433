//! A node's state machine for restoring a backup. `dynamoctl` drives it on all members.
//!
//! ```text
//!   Idle ─────── begin ──▶ Filling ── finish ──▶ Filled ── finish everywhere ──▶ Idle
//!   Recovering ─ join ───▶    └────── cancel ──▶ Cancelled ── cancel everywhere ──▶ Idle
//!                                                    └─────── join another restore ──▶ Filling
//! ```
//!
//! A filled node can also be cancelled. A node that joined after losing its data ends in `Recovering`.
//!
//! Only an empty cluster accepts a restore. Merged into existing data, old states could delete newer writes
//! or resurrect keys whose tombstones were garbage-collected.

use crate::{mutant, recovery::Recovery};

/// A node's state with respect to restores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePhase {
    /// Neither a restore nor a recovery is in progress.
    Idle,
    /// The node is recovering lost data from its peers.
    Recovering,
    /// The node accepts the backup's records and rejects reads.
    Filling(Enrollment),
    /// All members have their records, but some may not know that yet.
    Filled(Enrollment),
    /// The restore is cancelled on this node, but perhaps not on all members.
    Cancelled(Enrollment),
}

/// A node's participation in a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Enrollment {
    pub id: u64,
    /// True if the node had lost its data when it joined, so it may lack earlier client writes.
    pub lost: bool,
}

/// The facts, other than the phase, that decide whether a node may begin a restore.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestorePreconditions {
    /// The ID of the completed restore that initialized the store.
    pub completed: Option<u64>,
    /// True if the node has records or hints. Ignored if the node joins a restore.
    pub has_data: bool,
    /// True until a peer has confirmed whether an earlier incarnation of this member accepted writes.
    pub is_unconfirmed: bool,
    /// True if the cluster is linked to other regions.
    pub is_linked: bool,
}

/// The action for an accepted request to begin a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BeginRestore {
    /// Enter [`RestorePhase::Filling`].
    Enroll { lost: bool },
    /// Change nothing: the node is already enrolled in this restore.
    Resume { finished: bool, lost: bool },
    /// Change nothing: this restore has already completed.
    AlreadyComplete,
}

/// The reason why a node rejects a step of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RestoreRejection {
    #[error("a restore was cancelled, but not on all members: run `dynamoctl backup cancel-restore` again")]
    PartlyCancelled,
    #[error("another backup is being restored here")]
    OtherRestore,
    #[error(
        "cannot join the restore: no peer has confirmed the node's store yet, so it may be stale; retry \
         shortly"
    )]
    Unconfirmed,
    #[error("the node is recovering lost data")]
    DataLost,
    #[error("the node already holds data")]
    HasData,
    #[error(
        "the cluster is linked to other regions, where a restore would resurrect deleted keys; restore into \
         a new cluster before linking it, or use `dynamoctl backup restore --only BUCKET`"
    )]
    Linked,
    #[error("the node is not part of this restore: the restore has not begun on this node, or has ended")]
    NotEnrolled,
    #[error("this restore was cancelled")]
    WasCancelled,
}

impl RestorePhase {
    /// Derives the phase of a node whose store is suspect. `is_cancelled` and `lost` are persisted
    /// separately, and describe the most recent restore.
    pub fn of(recovery: &Recovery, is_cancelled: bool, lost: bool) -> Self {
        let enrollment = |id| Enrollment { id, lost };
        match recovery.restore() {
            Some(restore) if is_cancelled => Self::Cancelled(enrollment(restore.id)),
            Some(restore) if restore.finished => Self::Filled(enrollment(restore.id)),
            Some(restore) => Self::Filling(enrollment(restore.id)),
            // The recovery is complete but not yet cleared, as happens right after a restore.
            None if recovery.is_recovered() => Self::Idle,
            None => Self::Recovering,
        }
    }

    /// Returns the restore in progress, even if it is cancelled.
    pub fn enrollment(self) -> Option<Enrollment> {
        match self {
            Self::Idle | Self::Recovering => None,
            Self::Filling(current) | Self::Filled(current) | Self::Cancelled(current) => Some(current),
        }
    }

    /// Decides on a request to begin the restore `id`. `joins` means that other members have already begun a
    /// restore, so the cluster is known to have been empty.
    pub fn on_begin(
        self,
        id: u64,
        joins: bool,
        node: RestorePreconditions,
    ) -> Result<BeginRestore, RestoreRejection> {
        let lost = match self {
            Self::Idle => false,
            Self::Recovering => true,
            Self::Filling(current) | Self::Filled(current) if current.id == id => {
                let (finished, lost) = (matches!(self, Self::Filled(_)), current.lost);
                return Ok(BeginRestore::Resume { finished, lost });
            }
            Self::Filling(_) | Self::Filled(_) => return Err(RestoreRejection::OtherRestore),
            // The node moves directly to the next restore, and serves no reads in between.
            Self::Cancelled(previous) if joins && previous.id != id => previous.lost,
            Self::Cancelled(_) => return Err(RestoreRejection::PartlyCancelled),
        };
        mutant!("EmptiedCannotRejoin", let joins = joins && !lost);
        if !joins && lost {
            Err(RestoreRejection::DataLost)
        } else if (joins || node.has_data) && node.completed == Some(id) {
            Ok(BeginRestore::AlreadyComplete)
        } else if joins && node.is_unconfirmed {
            Err(RestoreRejection::Unconfirmed)
        } else if !joins && node.has_data {
            Err(RestoreRejection::HasData)
        } else if node.is_linked {
            Err(RestoreRejection::Linked)
        } else {
            Ok(BeginRestore::Enroll { lost })
        }
    }

    /// Checks that the node may ingest records for the restore `id`, or finish that restore.
    pub fn ensure_active(self, id: u64) -> Result<Enrollment, RestoreRejection> {
        match self {
            Self::Filling(current) | Self::Filled(current) if current.id == id => Ok(current),
            Self::Cancelled(current) if current.id == id => Err(RestoreRejection::WasCancelled),
            _ => Err(RestoreRejection::NotEnrolled),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{BeginRestore::*, RestorePhase::*, RestoreRejection::*, *};

    const THIS: Enrollment = Enrollment { id: 1, lost: false };
    const OTHER: Enrollment = Enrollment { id: 2, lost: true };

    #[test]
    fn restore_begins_only_on_an_empty_node_unless_the_node_joins() {
        let node = |completed, has_data, is_unconfirmed, is_linked| RestorePreconditions {
            completed,
            has_data,
            is_unconfirmed,
            is_linked,
        };
        let (empty, used) = (node(None, false, false, false), node(Some(2), true, false, false));
        let (restored, linked) = (node(Some(1), true, true, true), node(None, false, false, true));
        let resume = |finished| {
            Ok(Resume {
                finished,
                lost: false,
            })
        };
        for (phase, joins, node, expected) in [
            (Idle, false, empty, Ok(Enroll { lost: false })),
            (Idle, false, used, Err(HasData)),
            (Idle, true, used, Ok(Enroll { lost: false })),
            (Idle, false, restored, Ok(AlreadyComplete)),
            (Idle, true, restored, Ok(AlreadyComplete)),
            (Idle, true, node(None, false, true, false), Err(Unconfirmed)),
            (Idle, false, linked, Err(Linked)),
            (Recovering, false, empty, Err(DataLost)),
            (Recovering, true, empty, Ok(Enroll { lost: true })),
            (Filling(THIS), false, used, resume(false)),
            (Filled(THIS), true, used, resume(true)),
            (Filling(OTHER), true, empty, Err(OtherRestore)),
            (Cancelled(THIS), true, empty, Err(PartlyCancelled)),
            (Cancelled(OTHER), false, empty, Err(PartlyCancelled)),
            (Cancelled(OTHER), true, used, Ok(Enroll { lost: true })),
        ] {
            assert_eq!(
                phase.on_begin(1, joins, node),
                expected,
                "{phase:?} {joins} {node:?}"
            );
        }
    }

    #[test]
    fn only_the_current_restore_continues_until_it_is_cancelled() {
        for (recovery, is_cancelled, expected) in [
            (Recovery::restoring(1), false, Ok(THIS)),
            (Recovery::restoring(1), true, Err(WasCancelled)),
            (Recovery::restoring(2), false, Err(NotEnrolled)),
            (Recovery::begin(0, 0), true, Err(NotEnrolled)),
        ] {
            let phase = RestorePhase::of(&recovery, is_cancelled, false);
            assert_eq!(phase.ensure_active(1), expected, "{phase:?}");
        }
    }
}
