//! The observations on which a proof of the [watermark](super::WatermarkTracker) depends.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use super::QueueProgress;
use crate::mutant;
use crate::types::ClusterId;

/// The source region's members that cannot be read, and the quorums under which it has acknowledged writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceSurvey {
    /// The members that do not respond, or are recovering.
    pub failed: BTreeSet<String>,
    /// The members that were declared dead, and that a ring still lists.
    pub dead: BTreeSet<String>,
    /// The lowest W of any bucket, on any member.
    pub w: u32,
    /// The lowest W of the replaced policies whose writes may not be on all primaries yet.
    pub former_w: Option<u32>,
}

impl SourceSurvey {
    /// Returns the members that a repair does not read.
    pub fn unavailable(&self) -> BTreeSet<String> {
        mutant!("RepairReadsDeadMember", return self.failed.clone());
        &self.failed | &self.dead
    }

    /// Returns true if every acknowledged write is on an available member.
    pub fn has_all_writes(&self) -> bool {
        let w = self.w.min(self.former_w.unwrap_or(u32::MAX));
        mutant!("WatermarkIgnoresFormerW", let w = self.w);
        let count = self.unavailable().len();
        mutant!("WatermarkIgnoresDead", let count = self.failed.len());
        count < w as usize
    }
}

/// The state of a source region whose available members [have all writes](SourceSurvey::has_all_writes).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SourceReport {
    pub cluster: ClusterId,
    /// True if the source has the whole database.
    pub is_complete: bool,
    /// The epoch of the base ring, and the hash of the newest ring.
    pub rings: (u64, u64),
    pub partitions: u32,
    /// The queue of each member that responded.
    pub queues: BTreeMap<String, QueueProgress>,
    /// The members that anti-entropy cannot read.
    pub unavailable: BTreeSet<String>,
    /// True if a write may be missing on all available primaries, because it is in hints.
    pub has_pending_hints: bool,
    /// The number of pulls from third regions that the members have stored. `None` while a member is storing
    /// a pull, or runs a release that does not count them.
    pub third_region_pulls: Option<u64>,
}

/// The state of the region that receives the writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ReceiverState {
    /// The epochs of the base ring and of the ring that serves reads.
    pub rings: (u64, u64),
    pub partitions: u32,
    /// The distinct pairs of N and W of all buckets.
    pub quorums: BTreeSet<(u32, u32)>,
    /// The members of both rings.
    pub members: BTreeSet<String>,
    /// A random ID of the process of each member that responded. A store is replaced only by a restart.
    pub processes: BTreeMap<String, u64>,
    /// The members whose stores may lack writes.
    pub recovering: BTreeSet<String>,
}

/// The receiver's state before a repair, extended by the members, quorums and recoveries observed since.
#[derive(Debug, Clone, Hash)]
pub(super) struct ReceiverBaseline {
    state: ReceiverState,
    /// True if a later state has differed in any way.
    pub(super) has_changed: bool,
}

impl ReceiverBaseline {
    pub(super) fn new(state: ReceiverState) -> Self {
        Self {
            state,
            has_changed: false,
        }
    }

    /// Records the current state. Returns true if every write quorum since the repair includes a member whose
    /// store is provably intact, so that the region's own recovery restores the other copies.
    pub(super) fn observe(&mut self, now: &ReceiverState) -> bool {
        mutant!("WatermarkIgnoresReceiver", return true);
        let state = &mut self.state;
        self.has_changed |= *state != *now;
        if !self.has_changed {
            return true;
        }
        state.quorums.extend(&now.quorums);
        state.members.extend(now.members.iter().cloned());
        state.recovering.extend(now.recovering.iter().cloned());
        let is_suspect = |member: &&String| {
            let process = state.processes.get(*member);
            process.is_none() || process != now.processes.get(*member) || state.recovering.contains(*member)
        };
        let w = state
            .quorums
            .iter()
            .map(|(_, w)| *w as usize)
            .fold(state.members.len(), usize::min);
        state.members.iter().filter(is_suspect).count() < w
            && placement_version(state.rings.0, state.partitions)
                == placement_version(now.rings.0, now.partitions)
    }
}

/// Returns a number that changes with every new ring, except one that doubles the partitions. No repair can
/// run until the other region has doubled its partitions too, so the proof must outlast a doubling.
fn placement_version(epoch: u64, partitions: u32) -> u64 {
    epoch.wrapping_sub(u64::from(partitions.trailing_zeros()))
}

/// The state of both regions, observed after the local time `time`.
#[derive(Debug, Clone, Hash)]
pub struct WatermarkCheckpoint<T> {
    pub time: T,
    /// The monotonic time before the source's report was requested.
    pub requested_ms: u64,
    /// The monotonic time after the source's report arrived.
    pub received_ms: u64,
    pub source: SourceReport,
    pub receiver: ReceiverState,
    /// True if the receiver's members have merged the bucket policies of all members of the source.
    pub has_policies: bool,
}

impl<T> WatermarkCheckpoint<T> {
    /// Returns a digest of the source's state without the progress of replication. Digests are comparable
    /// only within one process.
    pub(super) fn topology(&self) -> u64 {
        // Without `..`, so that a new field must be either included or explicitly left out.
        let SourceReport {
            cluster,
            is_complete,
            // The members of a proposed ring are in `queues` or `unavailable`.
            rings: (epoch, _),
            partitions,
            queues,
            unavailable,
            has_pending_hints: _,
            third_region_pulls: _,
        } = &self.source;
        let processes: Vec<_> = queues.iter().map(|(member, queue)| (member, queue.id)).collect();
        let placement = placement_version(*epoch, *partitions);
        let source = (cluster, is_complete, placement, processes, unavailable);
        BuildHasherDefault::<DefaultHasher>::default().hash_one(source)
    }

    /// Returns true if the stores that a repair has read and written since `start` are unchanged. Further
    /// gaps do not matter, or a busy source could keep a repair from ever finishing.
    pub(super) fn can_continue_repair(&self, start: &Self) -> bool {
        let (now, before) = (&self.source, &start.source);
        let is_unchanged = |(member, queue): (&String, &QueueProgress)| {
            before.unavailable.contains(member)
                || now.queues.get(member).is_some_and(|new| new.id == queue.id)
        };
        self.receiver == start.receiver
            && (now.cluster, now.rings) == (before.cluster, before.rings)
            && now.unavailable.is_subset(&before.unavailable)
            && before.queues.iter().all(is_unchanged)
    }
}
