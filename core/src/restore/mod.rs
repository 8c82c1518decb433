//! The protocol that restores a full backup into an empty cluster, all or nothing.
//!
//! ```text
//!   Loading ──▶ Committing ──▶ Merging ──▶ Restored     reads are rejected until the last phase
//!      └──────▶ Cancelling ──▶ Cancelled
//! ```
//!
//! Every member stores the same [`Restore`], which is replicated as in Paxos with all members as the quorum. A
//! command runs a [`RestoreDriver`]. The driver first *fences* all members with a new [`RestoreAttempt`], which
//! makes them reject the calls of older attempts. It then continues from the newest version that any member
//! has. It proposes a phase only after all members have stored the previous phase. A decision therefore has no
//! visible effect until every member has it, and a lost disk cannot reverse it.
//!
//! A [`RestoreMember`] stages the backup's records apart from its data until `Merging`. Members also gossip the
//! [`Restore`], so that a new or wiped member rejects reads too, and the result outlives every disk.
//!
//! Only an empty cluster accepts a restore. Merged into existing data, old states could delete newer writes
//! or resurrect keys whose tombstones were garbage-collected.
//!
//! The types are stored and transmitted as protobuf messages, so their tags must never change.

use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::{Enumeration, Message};

mod driver;
mod member;

pub use driver::{DriverStep, RestoreDriver, RestoreGoal, RestoreOutcome, RestoreRefusal};
pub use member::{
    ChunkHeader, ChunkRejection, MemberFacts, RestoreCommand, RestoreMember, RestoreRecord, RestoreReport,
    StagedSlice,
};

/// Maximum number of slices of a backup.
pub const SLICES_MAX: u32 = 256;

/// Identifies one run of a command. A greater attempt supersedes a lesser one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Message)]
pub struct RestoreAttempt {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// A random number that distinguishes concurrent commands, or [`Self::LEGACY_COMMAND`].
    #[prost(fixed64, tag = "2")]
    pub command: u64,
}

impl RestoreAttempt {
    /// Marks a restore by an earlier release, whose calls carry no attempt.
    pub const LEGACY_COMMAND: u64 = u64::MAX;
}

/// Orders the states of a cluster's restores.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Message)]
pub struct RestoreVersion {
    #[prost(message, required, tag = "1")]
    pub attempt: RestoreAttempt,
    #[prost(uint32, tag = "2")]
    pub revision: u32,
}

/// The phase of a restore. The numbers are those of `dynamo.admin.v1.RestoreStatus.Phase`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Enumeration)]
#[repr(i32)]
pub enum RestorePhase {
    /// The members stage the backup. The restore can be cancelled or replaced.
    Loading = 1,
    /// All members have staged their slices, and record the decision to commit.
    Committing = 2,
    /// The members merge the staged records and policies into their data.
    Merging = 3,
    Restored = 4,
    /// The members record the decision to cancel.
    Cancelling = 5,
    Cancelled = 6,
}

impl RestorePhase {
    /// Returns true if members reject reads in this phase.
    pub fn is_in_progress(self) -> bool {
        !matches!(self, Self::Restored | Self::Cancelled)
    }

    /// Returns true if the restore can no longer be cancelled or replaced.
    pub fn is_committed(self) -> bool {
        matches!(self, Self::Committing | Self::Merging | Self::Restored)
    }

    /// Returns true if members need their staged records and policies in this phase.
    pub fn has_staging(self) -> bool {
        matches!(self, Self::Loading | Self::Committing | Self::Merging)
    }
}

/// The part of a backup's manifest that the members need.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct BackupSummary {
    /// A hash of the backup's number and ID.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The backup's address, for messages. May be empty in a legacy restore.
    #[prost(string, tag = "2")]
    pub name: String,
    /// True if the backup was selected as `latest`.
    #[prost(bool, tag = "3")]
    pub is_latest: bool,
    #[prost(uint64, tag = "4")]
    pub records: u64,
    /// The number of slices, which are equal ranges of the hash space: a power of two up to [`SLICES_MAX`].
    #[prost(uint32, tag = "5")]
    pub slices: u32,
    /// The bucket policies and limits, each as an encoded `dynamo.admin.v1.SetBucketRequest`.
    #[prost(bytes = "bytes", repeated, tag = "6")]
    pub buckets: Vec<Bytes>,
    /// The highest round of conditional writes at the time `began_ms`, for fencing tokens.
    #[prost(uint32, tag = "7")]
    pub highest_round: u32,
    #[prost(uint64, tag = "8")]
    pub began_ms: u64,
}

impl BackupSummary {
    /// Returns the slice that contains a key hash.
    pub fn slice_of(&self, hash: u64) -> u32 {
        ((u128::from(hash) * u128::from(self.slices.min(SLICES_MAX))) >> u64::BITS) as u32
    }

    /// Returns the slices that overlap a range of key hashes.
    pub fn slices_in(&self, hashes: &RangeInclusive<u64>) -> RangeInclusive<u32> {
        self.slice_of(*hashes.start())..=self.slice_of(*hashes.end())
    }
}

/// A part of the backup that could not be restored.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Message)]
pub struct MissingFile {
    #[prost(string, tag = "1")]
    pub file: String,
    /// The number of affected records, or 0 if it is unknown.
    #[prost(uint64, tag = "2")]
    pub records: u64,
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// The state of a cluster's most recent restore.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct Restore {
    #[prost(message, required, tag = "1")]
    pub version: RestoreVersion,
    #[prost(enumeration = "RestorePhase", required, tag = "2")]
    pub phase: i32,
    #[prost(message, required, tag = "3")]
    pub backup: BackupSummary,
    /// The version that began to load this backup into this ring. Only slices of this load count.
    #[prost(message, required, tag = "4")]
    pub load: RestoreVersion,
    /// The hash of the ring by which the load assigns records to members.
    #[prost(fixed64, tag = "5")]
    pub ring: u64,
    /// The files without which the restore was committed, in ascending order.
    #[prost(message, repeated, tag = "6")]
    pub missing: Vec<MissingFile>,
}

impl Restore {
    /// Creates the state of a restore by an earlier release, which sends the whole backup as one slice.
    /// `record` is the member's current record, whose state the result supersedes.
    pub fn legacy(record: &RestoreRecord, backup_id: u64, name: String, phase: RestorePhase) -> Self {
        let version = RestoreVersion {
            attempt: RestoreAttempt {
                command: RestoreAttempt::LEGACY_COMMAND,
                ..record.promised
            },
            revision: record.version().revision + 1,
        };
        Self {
            version,
            phase: phase.into(),
            backup: BackupSummary {
                id: backup_id,
                name,
                is_latest: true,
                slices: 1,
                ..BackupSummary::default()
            },
            load: version,
            ring: 0,
            missing: Vec::new(),
        }
    }

    /// Returns true if an earlier release drives or drove this restore. Each member then has its own versions,
    /// so the state is not gossiped.
    pub fn is_legacy(&self) -> bool {
        self.version.attempt.command == RestoreAttempt::LEGACY_COMMAND
    }

    /// Returns the state from which a command must continue, given the states of all members.
    pub fn newest<'a>(states: impl Iterator<Item = &'a Self> + Clone) -> Option<Self> {
        let newest = states.clone().max_by_key(|state| state.version)?;
        if !newest.is_legacy() {
            return Some(newest.clone());
        }
        let mut legacy = states.filter(|state| state.is_legacy());
        let rank = |state: &&Self| (state.phase().is_in_progress(), state.phase());
        let mut newest = legacy.clone().max_by_key(rank)?.clone();
        let is_restored =
            |state: &Self| state.phase() == RestorePhase::Restored && state.backup.id == newest.backup.id;
        if newest.phase().is_in_progress() && legacy.any(is_restored) {
            newest.set_phase(RestorePhase::Merging);
        } else if newest.phase() == RestorePhase::Committing {
            // Earlier releases allow a cancellation until the first member has completed the restore.
            newest.set_phase(RestorePhase::Loading);
        }
        Some(newest)
    }
}
