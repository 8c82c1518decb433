//! A member's side of a restore. Event handlers return the new state, which the caller persists before it
//! assigns that state or responds.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use prost::Message;

use super::{MissingFile, Restore, RestoreAttempt, RestorePhase, RestoreVersion, SLICES_MAX};
use crate::mutant;

/// A member's durable restore record.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct RestoreRecord {
    /// The member rejects the calls of all lesser attempts.
    #[prost(message, required, tag = "1")]
    pub promised: RestoreAttempt,
    #[prost(message, optional, tag = "2")]
    pub restore: Option<Restore>,
}

impl RestoreRecord {
    /// Returns the version of the restore, or the lowest version if there has been none.
    pub fn version(&self) -> RestoreVersion {
        self.restore.as_ref().map_or_default(|restore| restore.version)
    }

    pub fn phase(&self) -> Option<RestorePhase> {
        self.restore.as_ref().map(Restore::phase)
    }

    /// Returns true if the member must reject reads.
    pub fn is_in_progress(&self) -> bool {
        self.phase().is_some_and(RestorePhase::is_in_progress)
    }

    /// Returns this record with the state `restore`.
    #[must_use]
    pub fn with(&self, restore: Restore) -> Self {
        Self {
            promised: self.promised.max(restore.version.attempt),
            restore: Some(restore),
        }
    }
}

/// A driver's call to a member. The default value only requests a report.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct RestoreCommand {
    #[prost(message, required, tag = "1")]
    pub attempt: RestoreAttempt,
    /// The state to store. Without it, the command only fences older attempts.
    #[prost(message, optional, tag = "2")]
    pub proposal: Option<Restore>,
    /// True if another member has already begun or completed the restore, as the proposal requests. The member
    /// then follows without checking its own data.
    #[prost(bool, tag = "3")]
    pub follows: bool,
}

/// Describes a chunk, which is a batch of the records of one slice.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct ChunkHeader {
    /// The version of the restore under which the chunk was sent.
    #[prost(message, required, tag = "1")]
    pub version: RestoreVersion,
    /// Increases whenever the attempt reads slices again, because their files may have changed.
    #[prost(uint32, tag = "2")]
    pub pass: u32,
    #[prost(uint32, tag = "3")]
    pub slice: u32,
    /// The chunk's position in the slice, from 0.
    #[prost(uint32, tag = "4")]
    pub index: u32,
    #[prost(bool, tag = "5")]
    pub is_last: bool,
    /// In the last chunk: the slice's files that could not be read.
    #[prost(message, repeated, tag = "6")]
    pub missing: Vec<MissingFile>,
}

/// The progress of one slice in a member's staging area.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct StagedSlice {
    /// The [load](Restore::load) that the slice belongs to.
    #[prost(message, required, tag = "1")]
    pub load: RestoreVersion,
    /// The header of the most recent chunk.
    #[prost(message, required, tag = "2")]
    pub last: ChunkHeader,
    /// The number of chunks that are merged and no longer staged.
    #[prost(uint32, tag = "3")]
    pub merged: u32,
    /// The number and total size of the records that are still staged.
    #[prost(uint64, tag = "4")]
    pub records: u64,
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
}

impl StagedSlice {
    /// Returns the indexes of the chunks that are still staged.
    pub fn chunks(&self) -> RangeInclusive<u32> {
        self.merged..=self.last.index
    }

    /// Returns the progress after the first staged chunk, of the given size, has been merged.
    #[must_use]
    pub fn after_merge(&self, records: u64, bytes: u64) -> Self {
        Self {
            merged: self.merged + 1,
            records: self.records.saturating_sub(records),
            bytes: self.bytes.saturating_sub(bytes),
            ..self.clone()
        }
    }
}

/// The reason why a member rejects a chunk. The driver then requests new reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChunkRejection {
    #[error("the records belong to a restore attempt that is not current on this member")]
    NotCurrent,
    #[error("the member lacks the preceding records of the slice")]
    OutOfOrder,
}

/// The facts about a member, other than its restore state, on which a restore depends.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct MemberFacts {
    /// The hash of the member's ring, or `None` during a ring transition.
    #[prost(fixed64, optional, tag = "1")]
    pub ring: Option<u64>,
    /// True if the member has records or hints.
    #[prost(bool, tag = "2")]
    pub has_data: bool,
    /// True if the member is recovering lost data from its peers.
    #[prost(bool, tag = "3")]
    pub is_recovering: bool,
    /// True if the cluster is linked to other regions.
    #[prost(bool, tag = "4")]
    pub is_linked: bool,
}

/// A member's response to a [`RestoreCommand`]. Everything in it is durable.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct RestoreReport {
    #[prost(message, required, tag = "1")]
    pub record: RestoreRecord,
    #[prost(message, required, tag = "2")]
    pub facts: MemberFacts,
    /// The slices that the member still needs, in ascending order.
    #[prost(uint32, repeated, tag = "3")]
    pub needed: Vec<u32>,
    /// The number of fully staged slices that are not merged yet.
    #[prost(uint32, tag = "4")]
    pub unmerged: u32,
    /// The files that the member's slices lack.
    #[prost(message, repeated, tag = "5")]
    pub missing: Vec<MissingFile>,
    #[prost(uint64, tag = "6")]
    pub staged_records: u64,
}

impl RestoreReport {
    /// Returns true if the member's data includes all its slices.
    pub fn is_merged(&self) -> bool {
        self.record.phase() == Some(RestorePhase::Merging) && self.needed.is_empty() && self.unmerged == 0
    }
}

/// A member's restore record, and the progress of the slices in its staging area.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct RestoreMember {
    pub record: RestoreRecord,
    pub slices: BTreeMap<u32, StagedSlice>,
}

impl RestoreMember {
    /// Returns the new record, or `None` if the command is rejected or changes nothing. `report` is the member's
    /// current report.
    pub fn on_command(&self, command: &RestoreCommand, report: &RestoreReport) -> Option<RestoreRecord> {
        let is_superseded = command.attempt < self.record.promised;
        let Some(proposal) = &command.proposal else {
            return (command.attempt > self.record.promised).then(|| RestoreRecord {
                promised: command.attempt,
                ..self.record.clone()
            });
        };
        let is_outdated = is_superseded || proposal.version <= self.record.version();
        mutant!("StaleRestoreCallAccepted", let is_outdated = proposal.version == self.record.version());
        let is_ready = match proposal.phase() {
            RestorePhase::Loading => self.record.is_in_progress() || !report.facts.has_data,
            RestorePhase::Restored => report.is_merged(),
            _ => true,
        };
        (!is_outdated && (is_ready || command.follows)).then(|| self.record.with(proposal.clone()))
    }

    /// Returns the state to send to peers by gossip.
    pub fn gossip(&self) -> Option<&Restore> {
        self.record
            .restore
            .as_ref()
            .filter(|restore| !restore.is_legacy())
    }

    /// Returns the new record if a peer's state is newer. `is_in_use` is true if the member serves data. A
    /// restore that has reached only the peer must not stop such a member.
    pub fn on_gossip(&self, restore: &Restore, is_in_use: bool) -> Option<RestoreRecord> {
        mutant!("WipedMemberIgnoresRestore", return None);
        let begins = restore.phase() == RestorePhase::Loading && !self.record.is_in_progress();
        let is_adopted = restore.version > self.record.version() && !(begins && is_in_use);
        is_adopted.then(|| self.record.with(restore.clone()))
    }

    /// Returns the slice's progress with a chunk of the given size, or `None` if the member already has the chunk.
    /// The first chunk replaces all staged chunks of its slice.
    pub fn on_chunk(
        &self,
        header: &ChunkHeader,
        records: u64,
        bytes: u64,
    ) -> Result<Option<StagedSlice>, ChunkRejection> {
        let restore = self.staging().filter(|restore| {
            restore.version == header.version
                && header.version.attempt == self.record.promised
                && header.slice < SLICES_MAX
        });
        let load = restore.ok_or(ChunkRejection::NotCurrent)?.load;
        if self.has_slice(header.slice) {
            return Ok(None);
        }
        let position = |header: &ChunkHeader| (header.version, header.pass, header.index);
        let previous = self
            .slices
            .get(&header.slice)
            .filter(|slice| self.is_current(slice));
        let (staged_records, staged_bytes) = match previous {
            Some(slice) if position(header) <= position(&slice.last) => return Ok(None),
            _ if header.index == 0 => (0, 0),
            Some(slice) if position(&slice.last) == (header.version, header.pass, header.index - 1) => {
                (slice.records, slice.bytes)
            }
            _ => return Err(ChunkRejection::OutOfOrder),
        };
        Ok(Some(StagedSlice {
            load,
            last: header.clone(),
            merged: 0,
            records: staged_records + records,
            bytes: staged_bytes + bytes,
        }))
    }

    /// Returns the slice whose first staged chunk is to be merged next.
    pub fn next_merge(&self) -> Option<&StagedSlice> {
        let phase = self.record.phase()?;
        let may_merge = phase == RestorePhase::Merging;
        mutant!("CancelledRestoreStays", let may_merge = true);
        mutant!("MergeBeforeAllCommit", let may_merge = phase.is_committed());
        self.unmerged().next().filter(|_| may_merge)
    }

    /// Returns true if a recovering or joining peer may rely on this member's data. Such a peer normally receives
    /// its slices from the driver. It does not if it has lost its disk after its last report, or in a legacy restore.
    pub fn is_source(&self) -> bool {
        mutant!("UnmergedMemberIsSource", return true);
        self.staging().is_none_or(|restore| {
            !restore.is_legacy()
                && (restore.phase() == RestorePhase::Loading || self.unmerged().next().is_none())
        })
    }

    /// Returns the slices that can be deleted from the staging area.
    pub fn obsolete_slices(&self) -> impl Iterator<Item = &StagedSlice> {
        self.slices.values().filter(|slice| !self.is_current(slice))
    }

    /// Returns the slices of the current load.
    pub fn current_slices(&self) -> impl Iterator<Item = &StagedSlice> {
        self.slices.values().filter(|slice| self.is_current(slice))
    }

    /// Returns the member's report. `partitions` are the hash ranges for which the member is a primary.
    pub fn report(&self, facts: MemberFacts, partitions: &[RangeInclusive<u64>]) -> RestoreReport {
        let mut needed = BTreeSet::new();
        if let Some(restore) = self.staging() {
            needed.extend(
                partitions
                    .iter()
                    .flat_map(|hashes| restore.backup.slices_in(hashes)),
            );
        }
        needed.retain(|slice| !self.has_slice(*slice));
        RestoreReport {
            record: self.record.clone(),
            facts,
            needed: needed.into_iter().collect(),
            unmerged: self.unmerged().count() as u32,
            missing: self
                .current_slices()
                .flat_map(|slice| slice.last.missing.clone())
                .collect(),
            staged_records: self.current_slices().map(|slice| slice.records).sum(),
        }
    }

    /// Returns true if the slice is fully staged or merged. Until the commit, each attempt retries missing files.
    pub fn has_slice(&self, index: u32) -> bool {
        self.slices.get(&index).is_some_and(|slice| {
            let is_retried = !slice.last.missing.is_empty()
                && self.record.phase() == Some(RestorePhase::Loading)
                && slice.last.version != self.record.version();
            self.is_current(slice) && slice.last.is_last && !is_retried
        })
    }

    /// Returns the restore for which the member keeps staged records and policies.
    pub fn staging(&self) -> Option<&Restore> {
        self.record
            .restore
            .as_ref()
            .filter(|restore| restore.phase().has_staging())
    }

    fn is_current(&self, slice: &StagedSlice) -> bool {
        mutant!("ReplacedSlicesCount", return self.staging().is_some());
        self.staging().is_some_and(|restore| restore.load == slice.load)
    }

    fn unmerged(&self) -> impl Iterator<Item = &StagedSlice> {
        self.current_slices()
            .filter(|slice| slice.last.is_last && !slice.chunks().is_empty())
    }
}
