//! Recovery of a store that has lost writes. Paper: none (§4.6 and §4.7 trust a returning store).
//!
//! A store is *suspect* when it has lost acknowledged writes: it was wiped, or peers know of later synced
//! writes than it has. A suspect store accepts writes immediately. Until a partition is *recovered*, its
//! replica does not count towards read quorums, is not a source for other replicas, and cannot agree to
//! tombstone garbage collection. A partition is recovered once the store has pulled it from so many other
//! primaries that they overlap with every possible write quorum.
//!
//! ```text
//!   start ── longest request deadline ──▶ pull-only exchanges ──▶ recovered after min(N-1, N-W+1) sources
//!            a request that counted an    with primaries that are
//!            ack from the lost disk may   not suspect themselves
//!            still be in flight
//! ```
//!
//! An exchange must not start before that deadline has passed. Otherwise it could read from a peer just
//! before the peer receives a write that the lost disk has already acknowledged. That write would then exist
//! on only one replica, which a read quorum may not include.
//!
//! If too few other primaries are intact, suspect stores would wait for each other forever. There are two
//! ways out of this deadlock:
//!
//! - The volumes of all replicas were rolled back, each to a different time, and none was
//!   wiped. No better data exists, so each store merges the data of all others and is then recovered.
//! - An administrator [accepts](Recovery::accept_data_loss) that writes may be lost. Each store then merges
//!   the data of the primaries that respond.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

mod rolled_back;

pub use rolled_back::{
    PeerStoreState, RollbackDecision, RolledBackStore, is_resurrected, may_resurrect_keys,
};

use crate::ring::{PARTITIONS_MAX, Placement};
use crate::types::{MemberId, PartitionId};
use crate::version::{open_frame, seal_frame};
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};
use crate::{
    anti_entropy::{ExchangeMode, ExchangeReport},
    mutant,
};

const FORMAT_VERSION: u8 = 1;
/// Minimum encoded size of a partition's recovery state: its ID, the `recovered` flag and the number of
/// sources.
const PARTITION_BYTES_MIN: usize = 3;
/// Minimum encoded size of a recovery source: a length and a one-byte member ID.
const SOURCE_BYTES_MIN: usize = 2;
/// Value of the encoded "restore finished" byte if there is no restore.
const NO_RESTORE: u8 = 2;
/// Failure budget per partition and peer, equal to 100 failed anti-entropy exchanges. Once it is spent, a
/// recovering store whose data loss an administrator accepted continues without that peer's data.
const FAILURES_MAX: u32 = 100 * FAILURE_WEIGHT;
/// Cost of a failed recovery exchange against `FAILURES_MAX`. An exchange whose peer was not ready weighs
/// only 1, so that it is retried for at least ten minutes.
const FAILURE_WEIGHT: u32 = 24;
/// Time for which a recovering store, after an administrator has accepted data loss, waits for a peer that
/// has responded before and may just be restarting.
const UNAVAILABLE_MS_MAX: u64 = 600_000;

/// The recovery state of a suspect store: the sources that each partition has been pulled from and still
/// needs. Times are monotonic, in milliseconds.
///
/// Exists from the moment that a store is found to be suspect until it [is recovered](Self::is_recovered) and
/// [may be trusted](crate::transition::Transition::can_be_trusted). Whenever
/// [`on_exchange_ended`](Self::on_exchange_ended) returns true, the caller syncs the store and then persists
/// this state. The state applies to one data loss only: a store that loses writes *again* starts over and
/// ignores the persisted state.
#[derive(Debug)]
pub struct Recovery {
    earliest_ms: u64,
    /// Partition count of the ring that the partition IDs refer to; 0 if there is no ring yet.
    ring_partitions: u32,
    partitions: BTreeMap<PartitionId, PartitionRecovery>,
    /// False until the first placement is set. Until then the store does not count as recovered.
    has_placement: bool,
    running: BTreeSet<PartitionId>,
    legacy_restore: Option<(u64, bool)>,
    /// Set if the store was rolled back rather than wiped.
    rollback: Option<RolledBackStore>,
    /// Suspect members that have reported that their stores were rolled back.
    rolled_back_members: BTreeSet<MemberId>,
    /// Number of partitions whose first exchange has counted since this process started. It moves nearly all data.
    copied_partitions: u64,
    /// Members that have responded before, each with the time since which it has been unavailable, if it is.
    responsive_members: BTreeMap<MemberId, Option<u64>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct PartitionRecovery {
    recovered: bool,
    /// The partition's other primaries, from which the recovering store can pull its lost data.
    others: BTreeSet<MemberId>,
    /// Number of other primaries that must be pulled from before the partition counts as recovered.
    needed: usize,
    /// Primaries from which the recovering store has pulled all data of the partition.
    pulled: BTreeSet<MemberId>,
    /// Primaries that reported possible data loss of their own in their last recovery exchange.
    suspects: BTreeSet<MemberId>,
    /// Suspect primaries whose data has been merged completely. The value is true if that store was rolled
    /// back and never wiped.
    merged: BTreeMap<MemberId, bool>,
    /// An administrator has accepted that the missing data may be unrecoverable.
    loss_accepted: bool,
    /// For each member, the total weight of the exchanges that have failed since the last successful one.
    failures: BTreeMap<MemberId, u32>,
}

/// The progress of a store's recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecoveryProgress {
    /// Number of partitions for which this node is a primary.
    pub partitions: usize,
    /// Number of this node's partitions that are fully recovered.
    pub recovered: usize,
    /// Number of anti-entropy exchanges that the unrecovered partitions still need.
    pub exchanges_left: usize,
    /// Number of partitions that cannot be recovered because every member that could supply the missing data
    /// is also suspect. These need an administrator's intervention.
    pub stuck: usize,
}

impl Recovery {
    /// Starts recovery of a store that lost writes, in a process that started at `start_ms`. No data is
    /// pulled for `longest_deadline_ms`, the longest time that any request may take on any node.
    pub fn begin(start_ms: u64, longest_deadline_ms: u64) -> Self {
        mutant!("RecoveryEndsEarly", let longest_deadline_ms = 0);
        Self {
            earliest_ms: start_ms.saturating_add(longest_deadline_ms),
            ring_partitions: 0,
            partitions: BTreeMap::new(),
            has_placement: false,
            running: BTreeSet::new(),
            legacy_restore: None,
            rollback: None,
            rolled_back_members: BTreeSet::new(),
            copied_partitions: 0,
            responsive_members: BTreeMap::new(),
        }
    }

    /// Returns the ID of the restore that an earlier release has stored in place of a recovery, and whether
    /// all members had received their records.
    pub fn legacy_restore(&self) -> Option<(u64, bool)> {
        self.legacy_restore
    }

    /// Applies a ring: sets the partitions for which `me` is a primary, and their other primaries. `lowest_w`
    /// is the lowest W that any bucket or request may use.
    ///
    /// Recovered partitions stay recovered. For the others, only pulls from members that are still primaries
    /// count. Recovery does not wait for the `dead` members, so data that only they held is lost. If the ring
    /// has a different partition count, recovery starts over.
    pub fn apply_placement(
        &mut self,
        placement: &Placement,
        me: &MemberId,
        lowest_w: u32,
        dead: &BTreeSet<MemberId>,
        now_ms: u64,
    ) {
        let ring = placement.ring();
        if self.ring_partitions != ring.partitions() {
            self.ring_partitions = ring.partitions();
            self.partitions.clear();
            self.running.clear();
            // Exchanges in progress use the old partition IDs and must not count.
            self.earliest_ms = self.earliest_ms.max(now_ms + 1);
        }
        let me = ring.index_of(me);
        let mut partitions = BTreeMap::new();
        for partition in me.into_iter().flat_map(|me| placement.partitions_of(me)) {
            let others = placement
                .primaries(partition)
                .iter()
                .map(|other| usize::from(*other));
            let others = others.filter(|other| Some(*other) != me);
            let others = others.map(|other| ring.members()[other].id.clone()).collect();
            partitions.insert(partition, others);
        }
        self.assign_partitions(partitions, lowest_w, dead);
    }

    /// Like [`apply_placement`](Self::apply_placement), but takes the partitions to recover and their other
    /// primaries directly.
    pub fn set_partitions(&mut self, others: BTreeMap<PartitionId, BTreeSet<MemberId>>, lowest_w: u32) {
        self.assign_partitions(others, lowest_w, &BTreeSet::new());
    }

    fn assign_partitions(
        &mut self,
        others: BTreeMap<PartitionId, BTreeSet<MemberId>>,
        lowest_w: u32,
        dead: &BTreeSet<MemberId>,
    ) {
        let resumed = !std::mem::replace(&mut self.has_placement, true);
        let mut before = std::mem::take(&mut self.partitions);
        for (partition, mut others) in others {
            let mut state = before.remove(&partition).unwrap_or_default();
            let n = others.len() + 1;
            others.retain(|member| !dead.contains(member));
            state.needed = others.len().min(n + 1 - (lowest_w as usize).clamp(1, n));
            state.pulled.retain(|member| others.contains(member));
            state.merged.retain(|member, _| others.contains(member));
            if resumed && state.loss_accepted {
                // The previous process may have received responses from these members.
                let others = others.iter().map(|member| (member.clone(), None));
                self.responsive_members.extend(others);
            }
            state.others = others;
            if !self.is_undecided() {
                state.update_recovered();
                // A member that recovery was waiting for may have been declared dead.
                let is_rolled_back = self
                    .rollback
                    .is_some_and(|is_rolled_back| !is_rolled_back.partial);
                state.recovered |= is_rolled_back && state.has_merged_all_replicas();
            }
            self.partitions.insert(partition, state);
        }
    }

    /// Returns true if this replica of the partition may count towards a read quorum, be a source for other
    /// replicas, and agree to tombstone garbage collection.
    ///
    /// Returns false for partitions of which this node is not a primary in the base ring, because the store
    /// may never have had the data that another ring assigns to it.
    pub fn can_serve_reads(&self, partition: PartitionId) -> bool {
        let partition = self.partitions.get(&partition);
        partition.is_some_and(|partition| partition.recovered)
    }

    /// Returns true if all partitions that the applied ring assigns to this node are fully recovered.
    pub fn is_recovered(&self) -> bool {
        let recovered = || self.partitions.values().all(|partition| partition.recovered);
        self.has_placement && !self.is_undecided() && recovered()
    }

    /// Returns the next recovery pull to start: a random unrecovered partition, and a random primary of it
    /// that has not been pulled from and satisfies `is_available` (reachable and not known to be suspect).
    ///
    /// The caller must report the outcome with [`on_exchange_ended`](Self::on_exchange_ended); until then the
    /// partition is not returned again. The exchange must not start, or copy this replica's Merkle tree,
    /// before this call.
    pub fn next(
        &mut self,
        now_ms: u64,
        is_available: &dyn Fn(&MemberId) -> bool,
        random: u64,
    ) -> Option<(PartitionId, MemberId)> {
        if now_ms < self.earliest_ms || self.is_undecided() {
            return None;
        }
        // Retry a member that was suspect in its last exchange only if no other source is left.
        let (id, member) = [false, true]
            .into_iter()
            .find_map(|suspect| self.pick(is_available, suspect, random))?;
        self.running.insert(id);
        Some((id, member))
    }

    fn pick(
        &self,
        is_available: &dyn Fn(&MemberId) -> bool,
        suspect: bool,
        random: u64,
    ) -> Option<(PartitionId, MemberId)> {
        let sources = |partition: &PartitionRecovery| -> Vec<MemberId> {
            let sources = partition.sources(is_available);
            sources
                .filter(|member| partition.suspects.contains(*member) == suspect)
                .cloned()
                .collect()
        };
        let is_ready = |(id, partition): &(&PartitionId, &PartitionRecovery)| {
            !partition.recovered && !self.running.contains(id) && !sources(partition).is_empty()
        };
        let count = self.partitions.iter().filter(is_ready).count() as u64;
        if count == 0 {
            return None;
        }
        let (id, partition) = self
            .partitions
            .iter()
            .filter(is_ready)
            .nth((random % count) as usize)?;
        let sources = sources(partition);
        let member = sources[(random / count % sources.len() as u64) as usize].clone();
        Some((*id, member))
    }

    /// Returns the anti-entropy mode for recovering the partition: whether to pull from suspect peers too.
    pub fn mode(&self, partition: PartitionId) -> ExchangeMode {
        let accepted = || {
            let partition = self.partitions.get(&partition);
            partition.is_some_and(|partition| partition.loss_accepted)
        };
        if self.rollback.is_some_and(|rollback| rollback.will_merge) || accepted() {
            ExchangeMode::PullFromAny
        } else {
            ExchangeMode::PullOnly
        }
    }

    /// Returns true if `report` shows that `source` is suspect and this was not known before.
    pub fn is_newly_suspect(
        &self,
        partition: PartitionId,
        source: &MemberId,
        report: &ExchangeReport,
    ) -> bool {
        let state = self.partitions.get(&partition);
        report.peer_suspect && state.is_some_and(|partition| !partition.suspects.contains(source))
    }

    /// Records the outcome of an exchange that started at `started_ms`. Returns true if it counts towards
    /// recovery, in which case the caller must persist the new state.
    ///
    /// An exchange counts if its source is a primary, it did not start before
    /// [`earliest_ms`](Self::earliest_ms), and it either was complete (which it never is with a suspect
    /// source) or was the first to merge all data of a suspect source, in a mode that allows this.
    pub fn on_exchange_ended(
        &mut self,
        partition: PartitionId,
        source: &MemberId,
        started_ms: u64,
        report: &ExchangeReport,
    ) -> bool {
        self.running.remove(&partition);
        let is_rolled_back = self
            .rollback
            .is_some_and(|is_rolled_back| !is_rolled_back.partial);
        let is_source_rolled_back = self.rolled_back_members.contains(source);
        let Some(partition) = self.partitions.get_mut(&partition) else {
            return false;
        };
        if report.peer_suspect {
            partition.suspects.insert(source.clone());
        } else {
            partition.suspects.remove(source);
        }
        if report.finished {
            self.responsive_members.insert(source.clone(), None);
            partition.failures.remove(source);
        } else if partition.loss_accepted {
            let weight = if report.not_ready { 1 } else { FAILURE_WEIGHT };
            *partition.failures.entry(source.clone()).or_default() += weight;
        }
        if started_ms < self.earliest_ms || !partition.others.contains(source) {
            return false;
        }
        let is_first = !partition.is_copied();
        if report.complete {
            partition.pulled.insert(source.clone());
        } else if !report.merged
            || partition.merged.insert(source.clone(), is_source_rolled_back) == Some(is_source_rolled_back)
        {
            return false;
        }
        partition.update_recovered();
        partition.recovered |= is_rolled_back && partition.has_merged_all_replicas();
        self.copied_partitions += u64::from(is_first);
        true
    }

    /// Marks a partition as recovered immediately, because an administrator has stated that no other member
    /// has more data. Returns true if it was not recovered before; acknowledged writes may then be lost,
    /// which the caller must report.
    pub fn force_recovered(&mut self, partition: PartitionId) -> bool {
        let partition = self.partitions.get_mut(&partition);
        let accepted = partition.is_some_and(|partition| !std::mem::replace(&mut partition.recovered, true));
        if accepted {
            self.decide_to_merge();
        }
        accepted
    }

    /// Accepts data loss in a partition, as requested by an administrator on all members. The partition
    /// counts as recovered once it has merged the data of all primaries that respond. So no write that any of
    /// them has is lost, in whatever order the members receive the request. Recovery does not wait for
    /// members that are already unresponsive.
    ///
    /// Returns true if the partition was not yet recovered.
    pub fn accept_data_loss(&mut self, partition: PartitionId) -> bool {
        let Some(partition) = self
            .partitions
            .get_mut(&partition)
            .filter(|state| !state.recovered)
        else {
            return false;
        };
        partition.loss_accepted = true;
        partition.failures.clear();
        self.responsive_members
            .retain(|_, unavailable_since| unavailable_since.is_none());
        self.decide_to_merge();
        true
    }

    /// Marks partitions whose loss was accepted as recovered, once they have merged the data of every member
    /// that satisfies `is_available` or did so recently. Returns true if any partition changed, in which case
    /// the caller must persist the new state.
    pub fn complete_accepted(&mut self, now_ms: u64, is_available: &dyn Fn(&MemberId) -> bool) -> bool {
        if now_ms < self.earliest_ms {
            return false;
        }
        for (member, unavailable_since) in &mut self.responsive_members {
            *unavailable_since = (!is_available(member)).then(|| unavailable_since.unwrap_or(now_ms));
        }
        let responsive_members = &self.responsive_members;
        let may_respond = |member: &MemberId| {
            let unavailable_since = responsive_members.get(member).copied().flatten();
            is_available(member)
                || unavailable_since.is_some_and(|since_ms| now_ms < since_ms + UNAVAILABLE_MS_MAX)
        };
        let mut changed = false;
        for (id, partition) in &mut self.partitions {
            let is_waiting = partition.loss_accepted && !partition.recovered && !self.running.contains(id);
            if is_waiting && partition.sources(&may_respond).next().is_none() {
                partition.recovered = true;
                changed = true;
            }
        }
        changed
    }

    /// Returns the partitions that are not yet recovered, in ascending order.
    pub fn pending(&self) -> impl Iterator<Item = PartitionId> {
        let pending = self
            .partitions
            .iter()
            .filter(|(_, partition)| !partition.recovered);
        pending.map(|(id, _)| *id)
    }

    /// Returns the partitions that cannot be recovered because the other primaries are also suspect, in
    /// ascending order.
    pub fn stuck(&self) -> impl Iterator<Item = PartitionId> {
        let is_rolled_back = self
            .rollback
            .is_some_and(|is_rolled_back| !is_rolled_back.partial);
        let stuck = move |(_, partition): &(&PartitionId, &PartitionRecovery)| {
            let will_merge = is_rolled_back && partition.suspects.is_subset(&self.rolled_back_members);
            mutant!("StalledRecoveryNotReported", return false);
            !partition.recovered && !partition.loss_accepted && !will_merge && partition.is_stuck()
        };
        self.partitions.iter().filter(stuck).map(|(id, _)| *id)
    }

    /// Returns the numbers of recovered, pending and stuck partitions.
    pub fn progress(&self) -> RecoveryProgress {
        let remaining =
            |partition: &PartitionRecovery| partition.needed.saturating_sub(partition.pulled.len());
        let pending = || self.partitions.values().filter(|partition| !partition.recovered);
        RecoveryProgress {
            partitions: self.partitions.len(),
            recovered: self.partitions.len() - pending().count(),
            exchanges_left: pending().map(remaining).sum(),
            stuck: self.stuck().count(),
        }
    }

    /// Estimates the time until all recoverable data has been pulled, from the rate so far. Returns `None` if
    /// there is no estimate yet.
    pub fn remaining_ms(&self, now_ms: u64) -> Option<u64> {
        let has_work = |partition: &&PartitionRecovery| {
            !partition.recovered
                && partition.pulled.len() < partition.needed
                && partition.candidate_count() > 0
        };
        let pending = || self.partitions.values().filter(has_work);
        let uncopied = pending().filter(|partition| !partition.is_copied()).count();
        let remaining = uncopied.max(pending().take(1).count()) as u64;
        let elapsed_ms = now_ms.checked_sub(self.earliest_ms)?;
        (remaining * elapsed_ms).checked_div(self.copied_partitions)
    }

    /// Returns the earliest time at which the recovering store may start pulling data from peers.
    pub fn earliest_ms(&self) -> u64 {
        self.earliest_ms
    }

    /// Encodes the recovery state for a restart. Format version 1 is a checksummed frame around:
    /// ```text
    /// varint   number of partitions, then for each, ascending: varint id, 1 byte recovered flag,
    ///          varint number of sources pulled from, then their length-prefixed ids, ascending
    /// varint   partition count of the ring that the ids refer to
    /// varint   0, and the byte 2; earlier releases stored the id of a restore, and 0 or 1
    /// varint   flags: 1 rolled back, 2 merging, 4 partial (0 if not rolled back); varint `as_of_ms`
    /// varint   number of partitions whose loss is accepted, then their ids, ascending
    /// ```
    /// Trailing fields are omitted if they are unused. A release that does not know a trailing field starts
    /// recovery over, which is safe.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        seal_frame(&mut out, FORMAT_VERSION, |out| {
            put_varint(out, self.partitions.len() as u64);
            for (id, partition) in &self.partitions {
                put_varint(out, u64::from(id.0));
                out.push(u8::from(partition.recovered));
                put_varint(out, partition.pulled.len() as u64);
                for member in &partition.pulled {
                    put_bytes(out, member.as_str().as_bytes());
                }
            }
            put_varint(out, u64::from(self.ring_partitions));
            let accepted = self.partitions.iter().filter(|(_, state)| state.loss_accepted);
            let accepted: Vec<_> = accepted.map(|(id, _)| *id).collect();
            if self.rollback.is_some() || !accepted.is_empty() {
                out.extend([0, NO_RESTORE]);
                let flags = |rollback: RolledBackStore| {
                    1 + 2 * u64::from(rollback.will_merge) + 4 * u64::from(rollback.partial)
                };
                put_varint(out, self.rollback.map_or(0, flags));
                put_varint(out, self.rollback.map_or(0, |rollback| rollback.as_of_ms));
                put_varint(out, accepted.len() as u64);
                for id in accepted {
                    put_varint(out, u64::from(id.0));
                }
            }
        });
        out.into()
    }

    /// Resumes recovery after a restart from the output of [`encode`](Self::encode). The caller must call
    /// [`apply_placement`](Self::apply_placement) next. The times are as in [`begin`](Self::begin) and refer
    /// to the new process, so that no exchange starts while a request that involved the old process is still
    /// in flight.
    ///
    /// # Errors
    /// If the bytes are not a valid encoding. Recovery must then start from the beginning.
    pub fn decode(bytes: Bytes, start_ms: u64, longest_deadline_ms: u64) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(open_frame(bytes, FORMAT_VERSION)?);
        let mut recovery = Self::begin(start_ms, longest_deadline_ms);
        let count = reader.count(PARTITION_BYTES_MIN)?;
        for _ in 0..count {
            let id = u32::try_from(reader.varint()?).ok();
            let id = id.filter(|id| *id < PARTITIONS_MAX).map(PartitionId);
            let id = id.ok_or(DecodeError::Invalid("partition"))?;
            let last = recovery.partitions.last_key_value();
            if last.is_some_and(|(last, _)| *last >= id) {
                return Err(DecodeError::Invalid("order of partitions"));
            }
            recovery.partitions.insert(id, read_partition(&mut reader)?);
        }
        // Earlier releases did not write the partition count. Without it, earlier pulls do not count.
        if reader.remaining() > 0 {
            let partitions = u32::try_from(reader.varint()?).ok();
            let partitions = partitions.filter(|partitions| *partitions <= PARTITIONS_MAX);
            recovery.ring_partitions = partitions.ok_or(DecodeError::Invalid("number of partitions"))?;
        }
        if reader.remaining() > 0 {
            let (id, flags) = (reader.varint()?, reader.byte()?);
            recovery.legacy_restore = (flags != NO_RESTORE).then_some((id, flags != 0));
        }
        if reader.remaining() > 0 {
            let (flags, as_of_ms) = (reader.varint()?, reader.varint()?);
            recovery.rollback = (flags != 0).then_some(RolledBackStore {
                as_of_ms,
                will_merge: flags & 2 != 0,
                partial: flags & 4 != 0,
            });
            for _ in 0..reader.count(1)? {
                let id = u32::try_from(reader.varint()?).ok().map(PartitionId);
                let accepted = id.and_then(|id| recovery.partitions.get_mut(&id));
                accepted
                    .ok_or(DecodeError::Invalid("accepted partition"))?
                    .loss_accepted = true;
            }
        }
        reader.finish()?;
        Ok(recovery)
    }
}

impl PartitionRecovery {
    fn is_copied(&self) -> bool {
        !self.pulled.is_empty() || !self.merged.is_empty()
    }

    /// Returns the primaries that still need to be pulled from and satisfy `is_available`.
    fn sources<'a>(
        &'a self,
        is_available: &'a dyn Fn(&MemberId) -> bool,
    ) -> impl Iterator<Item = &'a MemberId> {
        let remaining = self.others.difference(&self.pulled);
        remaining.filter(move |member| {
            let failures = self.failures.get(*member).copied().unwrap_or_default();
            let is_abandoned =
                self.loss_accepted && (self.merged.contains_key(*member) || failures >= FAILURES_MAX);
            !is_abandoned && is_available(member)
        })
    }

    /// Returns the number of primaries that have not been pulled from and are not known to be suspect.
    fn candidate_count(&self) -> usize {
        let remaining = self.others.difference(&self.pulled);
        remaining
            .filter(|member| !self.suspects.contains(*member))
            .count()
    }

    fn is_stuck(&self) -> bool {
        self.pulled.len() + self.candidate_count() < self.needed && !self.suspects.is_empty()
    }

    /// Returns true if the data of every other primary has been merged and none of them was wiped.
    fn has_merged_all_replicas(&self) -> bool {
        let mut others = self.others.iter();
        others.all(|member| self.pulled.contains(member) || self.merged.get(member) == Some(&true))
    }

    /// Marks the partition as recovered once it has been pulled from enough sources. This is never undone,
    /// because the pulled data remains in the store.
    fn update_recovered(&mut self) {
        self.recovered |= self.pulled.len() >= self.needed;
    }
}

fn read_partition(reader: &mut Reader) -> Result<PartitionRecovery, DecodeError> {
    let recovered = match reader.byte()? {
        0 => false,
        1 => true,
        _ => return Err(DecodeError::Invalid("partition's recovered flag")),
    };
    let mut pulled = BTreeSet::new();
    for _ in 0..reader.count(SOURCE_BYTES_MIN)? {
        let member = String::from_utf8(reader.bytes()?.to_vec()).ok();
        let member = member.and_then(|member| MemberId::new(member).ok());
        let member = member.ok_or(DecodeError::Invalid("member id"))?;
        if pulled.last().is_some_and(|last| *last >= member) {
            return Err(DecodeError::Invalid("order of sources"));
        }
        pulled.insert(member);
    }
    Ok(PartitionRecovery {
        recovered,
        pulled,
        ..PartitionRecovery::default()
    })
}
