//! Computes which keys can currently be read and written, from the status that each member reports.
//!
//! The computation runs the real request [state machines](crate::coordinator) against simulated replicas.
//! Each replica responds as its member would: healthy, missing data, out of disk space, or unreachable.
//! Partitions whose replicas are in the same condition are evaluated only once. The result includes a
//! one-sentence summary, which `dynamoctl status`, the web page and the Kubernetes status all show.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::coordinator::{
    Ack, Candidate, Candidates, FailureKind, GetCoordinator, GetEffect, GetEvent, GetResult, PutCoordinator,
    PutEffect, PutEvent, ReadRepair, ReplicaFailure, ReplicaRead,
};
use crate::health::{Condition, Conditions, Use};
use crate::quorum::Quorum;
use crate::ring::{Member, Placement};
use crate::transition::Layouts;
use crate::types::{KeyHash, MemberId, PartitionId};
use crate::version::{Actor, Content, Dot, KeyState, Seen, Sibling, Stamp};

mod reachability;
mod summary;

pub use reachability::{ReachabilityReport, group_by_reachability};
use summary::{Findings, RejectedRequests};

/// The failure that a simulated request to a member returns if the member did not report its status.
const UNREACHABLE: ReplicaFailure = ReplicaFailure {
    sent: false,
    kind: FailureKind::Unreachable,
};

/// A bitmap of partitions. Partition 0 is the lowest bit of the first byte.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionSet(Vec<u8>);

/// A member's self-reported status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberReport {
    /// Partitions of the current ring for which the member does not count towards a read quorum, because its
    /// replica may lack writes.
    pub unreadable: PartitionSet,
    /// The partitions in which the member has lost data that cannot be recovered from any other member. A
    /// subset of `unreadable`.
    pub stuck: PartitionSet,
    /// The conditions that the member reports.
    pub conditions: Conditions,
    /// The member's disk budget for hints is exhausted, so it stores no more writes on behalf of unreachable
    /// members.
    pub declines_hints: bool,
    /// Estimated time until the member has recovered all recoverable data.
    pub remaining_ms: Option<u64>,
    /// Start time of the member's process, in Unix milliseconds.
    pub started_ms: u64,
    /// For each member that has lost data: the time of this member's last anti-entropy exchange with it
    /// before the loss, in Unix milliseconds.
    pub last_compared: BTreeMap<MemberId, u64>,
    /// If the member's store was rolled back: the time of the state that it was rolled back to, in Unix
    /// milliseconds.
    pub rolled_back_to_ms: Option<u64>,
    /// Partitions for which the member would reject requests as coordinator, given the peers that it can
    /// reach.
    pub unavailable: UnavailablePartitions,
}

impl MemberReport {
    fn can_write(&self) -> bool {
        self.conditions.permit(Use::AddData)
    }

    /// Returns true if the member coordinates no reads or no writes, as after a start. Ignores the state of its
    /// region, because the availability also decides whether a member of a new region may restart.
    fn is_starting(&self) -> bool {
        let own = self.conditions.difference(Conditions::OF_REGION);
        !own.permit(Use::CoordinateReads) || !own.permit(Use::CoordinateWrites)
    }

    /// Returns true if the member's store is being restored from a backup.
    pub fn is_restoring(&self) -> bool {
        self.conditions.contains(Condition::Restoring)
    }

    /// Returns true if the cause of `unreadable` is a read error, and no recovery is in progress.
    pub fn is_damaged(&self) -> bool {
        self.conditions.contains(Condition::DiskUnreadable)
            && !self.conditions.contains(Condition::Recovering)
    }
}

/// Numbers of partitions in which some keys are unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnavailablePartitions {
    /// Number of partitions in which some keys cannot be read.
    pub reads: u32,
    /// Number of partitions in which some keys cannot be written.
    pub writes: u32,
}

/// The quorum requirements shared by a group of buckets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumNeeds {
    /// Names of the buckets. Empty for the group of all buckets that use the cluster's default quorum.
    pub buckets: Vec<String>,
    /// `None` if the buckets' replication settings do not fit the ring, in which case all their requests are
    /// rejected.
    pub quorum: Option<Quorum>,
    /// The quorum of reads, while it is [widened](Quorum::widened).
    pub widened: Option<Quorum>,
}

/// The cluster's current read and write availability.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// Number of partitions in the ring.
    pub partitions: u32,
    /// Partitions in which some requests, in at least one bucket, would be rejected for lack of replicas.
    pub unavailable: UnavailablePartitions,
    /// The members whose failures cause requests to be rejected, each as `<member> <failure kind>`.
    pub failed: Vec<String>,
    /// Number of partitions with fewer healthy replicas than the replication factor.
    pub degraded: u32,
    /// Number of partitions whose recovery is blocked until an administrator accepts the data loss.
    pub stuck: u32,
    /// The time range, in Unix milliseconds, of acknowledged writes that may be missing from the stuck
    /// partitions.
    pub lost_ms: Option<(u64, u64)>,
    /// Estimated time until all keys can be read and written again, if the cluster recovers without
    /// intervention.
    pub remaining_ms: Option<u64>,
    /// A human-readable sentence that states which keys can be read and written, and the cause of any
    /// problem.
    pub summary: String,
    /// The command to suggest if an administrator must intervene.
    pub command: Option<&'static str>,
}

/// The reason why a replica is unhealthy, ordered from most to least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ReplicaProblem {
    Stuck,
    Damaged,
    Unreachable,
    Restoring,
    Recovering,
    Starting,
    Stalled,
    Full,
}

/// The kinds of request that one replica of a partition can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReplicaHealth {
    is_reachable: bool,
    /// The replica counts towards a read quorum.
    can_read: bool,
    can_write: bool,
    /// The replica may coordinate writes, that is, assign new dots.
    can_coordinate: bool,
    /// The member accepts hints as a fallback node.
    accepts_hints: bool,
}

/// The rings that receive writes (the current ring and, during a ring change, its proposed successors), with
/// the status reports of their members.
struct WrittenRings<'a> {
    layouts: &'a Layouts,
    members: Vec<(&'a Member, Option<&'a MemberReport>)>,
    /// For each ring, base ring first: the indexes of its members in `members`.
    member_indexes: Vec<(&'a Placement, Vec<usize>)>,
}

/// The predicted outcome of requests for the keys of one partition.
#[derive(Clone, Copy, Debug, Default)]
struct PartitionOutcome {
    /// True if gets of at least some keys in the partition would be rejected for lack of replicas.
    rejects_reads: bool,
    /// Gets are rejected even for keys that exist on all replicas.
    rejects_all_reads: bool,
    rejects_writes: bool,
}

/// Computes the cluster's availability by evaluating every partition.
///
/// `reports` has an entry for every member of the rings: its report, or `None` if it did not respond.
/// `format_time` formats a time in Unix milliseconds for display.
pub fn evaluate(
    layouts: &Layouts,
    needs: &[QuorumNeeds],
    reports: &BTreeMap<MemberId, Option<MemberReport>>,
    format_time: impl Fn(u64) -> String,
) -> Availability {
    let rings = WrittenRings::new(layouts, reports);
    let ring = layouts.base().ring();
    let partitions = ring.partitions();
    let mut cases: BTreeMap<Vec<u8>, Vec<PartitionOutcome>> = BTreeMap::new();
    let rejections = needs.iter().map(RejectedRequests::new);
    let mut findings = Findings::new(partitions, rings.members.len(), rejections.collect());
    let (mut replicas, mut case) = (Vec::new(), Vec::new());
    let can_skip_healthy = needs.iter().all(|needs| needs.quorum.is_some());
    let evaluated = if can_skip_healthy && rings.is_healthy() {
        0
    } else {
        partitions
    };
    for partition in (0..evaluated).map(PartitionId) {
        let hash = KeyHash(*ring.range(partition).start());
        rings.replicas(partition, hash, &mut replicas);
        let factor = ring.factor() as usize;
        let is_unhealthy = |(_, replica): &&(usize, ReplicaHealth)| !replica.is_healthy();
        if can_skip_healthy && !replicas.iter().any(|replica| is_unhealthy(&replica)) {
            continue;
        }
        findings.degraded += u32::from(
            replicas
                .iter()
                .take(factor)
                .any(|replica| !replica.1.is_healthy()),
        );
        findings.stuck += u32::from(
            replicas
                .iter()
                .any(|(member_index, _)| rings.is_stuck(*member_index, partition)),
        );
        case.clear();
        for (member_index, replica) in &replicas {
            let first = replicas.iter().position(|(other, _)| other == member_index);
            case.extend([first.unwrap_or_default() as u8, replica.cache_key()]);
        }
        if !cases.contains_key(&case) {
            let evaluated = needs
                .iter()
                .map(|needs| rings.evaluate_partition(needs, partition, hash));
            cases.insert(case.clone(), evaluated.collect());
        }
        let (mut reads, mut writes) = (false, false);
        for (rejection, outcome) in findings.rejections.iter_mut().zip(&cases[&case]) {
            rejection.add(*outcome);
            reads |= outcome.rejects_reads;
            writes |= outcome.rejects_writes;
        }
        findings.unavailable.reads += u32::from(reads);
        findings.unavailable.writes += u32::from(writes);
        for (member_index, replica) in replicas.iter().filter(is_unhealthy) {
            for problem in rings.problems(*member_index, partition, *replica) {
                let is_blocking = match problem {
                    ReplicaProblem::Stalled | ReplicaProblem::Full => writes,
                    ReplicaProblem::Unreachable | ReplicaProblem::Starting => reads || writes,
                    _ => reads,
                };
                findings.add_problem(problem, &rings.members[*member_index].0.id, is_blocking);
            }
        }
    }
    rings.add_recovery_estimates(&mut findings);
    rings.add_isolated_members(&mut findings);
    findings.into_availability(format_time)
}

impl<'a> WrittenRings<'a> {
    fn new(layouts: &'a Layouts, reports: &'a BTreeMap<MemberId, Option<MemberReport>>) -> Self {
        let (mut members, mut known) = (Vec::new(), BTreeMap::new());
        let mut member_indexes = Vec::new();
        for placement in layouts.written() {
            let listed = placement.ring().members().iter();
            let member_index = |member: &'a Member| {
                *known.entry(&member.id).or_insert_with(|| {
                    members.push((member, reports.get(&member.id).and_then(Option::as_ref)));
                    members.len() - 1
                })
            };
            member_indexes.push((placement, listed.map(member_index).collect()));
        }
        Self {
            layouts,
            members,
            member_indexes,
        }
    }

    /// Returns true if every member has responded and none reports a problem.
    fn is_healthy(&self) -> bool {
        let is_healthy = |report: &MemberReport| {
            !report.is_starting() && report.can_write() && report.unreadable.is_empty()
        };
        self.members
            .iter()
            .all(|(_, report)| report.is_some_and(is_healthy))
    }

    /// Fills `replicas` with the partition's primaries in every ring, base ring first.
    fn replicas(&self, partition: PartitionId, hash: KeyHash, replicas: &mut Vec<(usize, ReplicaHealth)>) {
        replicas.clear();
        for (placement, member_indexes) in &self.member_indexes {
            for index in placement.primaries_of(hash) {
                let member_index = member_indexes[usize::from(*index)];
                replicas.push((member_index, self.replica(member_index, partition)));
            }
        }
    }

    fn replica(&self, member_index: usize, partition: PartitionId) -> ReplicaHealth {
        let report = self.members[member_index].1;
        ReplicaHealth {
            is_reachable: report.is_some(),
            can_read: report
                .is_some_and(|report| !report.is_starting() && !report.unreadable.contains(partition)),
            can_write: report.is_some_and(MemberReport::can_write),
            can_coordinate: report.is_some_and(|report| !report.is_starting()),
            accepts_hints: report.is_some_and(|report| report.can_write() && !report.declines_hints),
        }
    }

    fn replica_of(&self, member: &MemberId, partition: PartitionId) -> ReplicaHealth {
        let member_index = self.members.iter().position(|(known, _)| known.id == *member);
        member_index.map_or(ReplicaHealth::UNREACHABLE, |member_index| {
            self.replica(member_index, partition)
        })
    }

    fn is_stuck(&self, member_index: usize, partition: PartitionId) -> bool {
        self.members[member_index]
            .1
            .is_some_and(|report| report.stuck.contains(partition))
    }

    fn problems(
        &self,
        member_index: usize,
        partition: PartitionId,
        replica: ReplicaHealth,
    ) -> impl Iterator<Item = ReplicaProblem> {
        let reads = match self.members[member_index].1 {
            None => Some(ReplicaProblem::Unreachable),
            Some(_) if replica.can_read => None,
            Some(report) if report.is_starting() => Some(ReplicaProblem::Starting),
            Some(report) if report.is_restoring() => Some(ReplicaProblem::Restoring),
            Some(report) if report.stuck.contains(partition) => Some(ReplicaProblem::Stuck),
            Some(report) if report.is_damaged() => Some(ReplicaProblem::Damaged),
            Some(_) => Some(ReplicaProblem::Recovering),
        };
        let writes = match self.members[member_index].1 {
            Some(report) if report.conditions.contains(Condition::DiskStalled) => {
                Some(ReplicaProblem::Stalled)
            }
            Some(report) if report.conditions.contains(Condition::DiskFull) => Some(ReplicaProblem::Full),
            _ => None,
        };
        reads.into_iter().chain(writes)
    }

    fn evaluate_partition(
        &self,
        needs: &QuorumNeeds,
        partition: PartitionId,
        hash: KeyHash,
    ) -> PartitionOutcome {
        let Some(quorum) = needs.quorum else {
            return PartitionOutcome {
                rejects_reads: true,
                rejects_all_reads: true,
                rejects_writes: true,
            };
        };
        let replica = |member: &MemberId| self.replica_of(member, partition);
        let reads = |record: Option<&KeyState>| {
            let quorum = needs.widened.unwrap_or(quorum);
            can_read(
                quorum,
                self.read_candidates(quorum.n, partition, hash),
                record,
                replica,
            )
        };
        // Reading a missing key needs the most responses, as does reading a key that only unreachable
        // replicas have.
        let rejects_reads = !reads(None);
        PartitionOutcome {
            rejects_reads,
            rejects_all_reads: rejects_reads && !reads(Some(&sample_record())),
            rejects_writes: !can_write(quorum, self.write_candidates(quorum.n, partition, hash), replica),
        }
    }

    fn candidate(&self, member: &Member, partition: PartitionId) -> Candidate {
        Candidate {
            member: member.id.clone(),
            zone: member.zone.clone(),
            reachable: self.replica_of(&member.id, partition).is_reachable,
        }
    }

    /// Returns the first `n` primaries of a partition in one ring, with their reachability. `hash` is any key
    /// hash in the partition.
    fn first_primaries(
        &self,
        placement: &Placement,
        n: u32,
        partition: PartitionId,
        hash: KeyHash,
    ) -> Vec<Candidate> {
        let members = placement.ring().members();
        let primaries = placement.primaries_of(hash).iter().take(n as usize);
        primaries
            .map(|index| self.candidate(&members[usize::from(*index)], partition))
            .collect()
    }

    fn read_candidates(&self, n: u32, partition: PartitionId, hash: KeyHash) -> Candidates {
        let reading = self.layouts.reading().unwrap_or_else(|| self.layouts.base());
        let primaries = self.first_primaries(reading, n, partition, hash);
        let others = reading.ring().members().iter();
        let others = others.filter(|member| primaries.iter().all(|primary| primary.member != member.id));
        Candidates {
            fallbacks: others.map(|member| self.candidate(member, partition)).collect(),
            partners: Vec::new(),
            primaries,
        }
    }

    /// Returns the primaries, their successors in a proposed ring, and the fallback nodes that a put may be
    /// sent to.
    fn write_candidates(&self, n: u32, partition: PartitionId, hash: KeyHash) -> Candidates {
        let primaries = self.first_primaries(self.layouts.base(), n, partition, hash);
        let mut partners = Vec::new();
        if self.layouts.in_transition() {
            for (slot, paired) in self.layouts.write_slots(hash, n).iter().enumerate() {
                let primary = primaries.get(slot).map(|primary| &primary.member);
                let others = paired.members.iter().filter(|member| Some(*member) != primary);
                let known = others.filter_map(|id| self.members.iter().find(|(member, _)| member.id == *id));
                partners.extend(known.map(|(member, _)| (slot, self.candidate(member, partition))));
            }
        }
        // A leaving member no longer receives hints.
        let next = self.layouts.next();
        let stays = |member: &&Member| next.is_none_or(|next| next.ring().index_of(&member.id).is_some());
        let others = self.members.iter().map(|(member, _)| *member).filter(stays);
        let others = others.filter(|member| primaries.iter().all(|primary| primary.member != member.id));
        Candidates {
            fallbacks: others.map(|member| self.candidate(member, partition)).collect(),
            primaries,
            partners,
        }
    }

    /// Adds the estimated recovery time and the time range of possibly lost writes to `findings`.
    fn add_recovery_estimates(&self, findings: &mut Findings<'_>) {
        let report = || {
            self.members
                .iter()
                .filter_map(|(member, report)| Some((&member.id, (*report)?)))
        };
        let recovering = report().filter(|(_, report)| !report.unreadable.is_empty());
        let remaining = recovering.map(|(_, report)| report.remaining_ms);
        // The total is unknown if any recovering member has no estimate.
        findings.remaining_ms = remaining
            .collect::<Option<Vec<u64>>>()
            .and_then(|all| all.into_iter().max());
        let stuck = || report().filter(|(_, report)| !report.stuck.is_empty());
        let last_compared = |lost: &MemberId| {
            let known = report().filter_map(|(_, report)| report.last_compared.get(lost));
            known.copied().filter(|at_ms| *at_ms > 0).max()
        };
        let from = stuck().map(|(lost, report)| last_compared(lost).max(report.rolled_back_to_ms));
        let from = from
            .collect::<Option<Vec<u64>>>()
            .and_then(|all| all.into_iter().min());
        let until = stuck().map(|(_, report)| report.started_ms).max();
        findings.lost_ms = from.zip(until).map(|(from, until)| (from, until.max(from)));
    }

    /// If no partition is unavailable from this node's point of view, adds the members that would reject
    /// requests because they cannot reach enough peers.
    fn add_isolated_members(&self, findings: &mut Findings<'a>) {
        if findings.unavailable != UnavailablePartitions::default() {
            return;
        }
        let rejecting = self
            .members
            .iter()
            // A joining member has no clients yet.
            .filter(|(_, report)| {
                report.is_some_and(|report| !report.conditions.contains(Condition::Joining))
            })
            .filter_map(|(member, report)| Some((&member.id, (*report)?.unavailable)));
        for (member, unavailable) in
            rejecting.filter(|(_, unavailable)| *unavailable != UnavailablePartitions::default())
        {
            findings.unavailable.reads = findings
                .unavailable
                .reads
                .max(unavailable.reads.min(findings.partitions));
            findings.unavailable.writes = findings
                .unavailable
                .writes
                .max(unavailable.writes.min(findings.partitions));
            findings.isolated_members.push(member);
        }
    }
}

/// Simulates a get and returns true if it meets its quorum. All healthy primaries hold `record`; other nodes
/// hold nothing.
fn can_read(
    quorum: Quorum,
    candidates: Candidates,
    record: Option<&KeyState>,
    replica: impl Fn(&MemberId) -> ReplicaHealth,
) -> bool {
    let mut get = GetCoordinator::new(quorum, ReadRepair::Off, candidates, 0);
    let mut effects = Vec::new();
    get.step(GetEvent::Start, &mut effects);
    while let Some(effect) = effects.pop() {
        match effect {
            GetEffect::Read { member, fallback } => {
                let suspect = !replica(&member).can_read;
                let state = record.filter(|_| !fallback && !suspect).cloned();
                let result = Ok(ReplicaRead { state, suspect });
                get.step(GetEvent::ReplicaDone { member, result }, &mut effects);
            }
            GetEffect::Recheck { member } => {
                let result = Err(UNREACHABLE);
                get.step(GetEvent::ReplicaDone { member, result }, &mut effects);
            }
            GetEffect::Reply(outcome) => return !matches!(outcome.result, GetResult::Unavailable { .. }),
            _ => {}
        }
    }
    false
}

fn sample_record() -> KeyState {
    let actor = Actor {
        incarnation: 1,
        epoch: 0,
    };
    let sibling = Sibling {
        stamp: Stamp(0),
        expires_at_ms: None,
        op_id: None,
        content: Content::Value(Bytes::new()),
        has_own_expiry: false,
    };
    KeyState::from_write(&Seen::new(), Dot { actor, counter: 1 }, sibling)
}

/// Simulates a put and returns true if it succeeds. The coordinator is the first member that may coordinate
/// and can store the write.
fn can_write(quorum: Quorum, candidates: Candidates, replica: impl Fn(&MemberId) -> ReplicaHealth) -> bool {
    let accepts_write = |member: &MemberId, is_hint| {
        let replica = replica(member);
        if is_hint {
            replica.accepts_hints
        } else {
            replica.can_write
        }
    };
    let is_hint = |member: &MemberId| {
        candidates
            .primaries
            .iter()
            .all(|primary| primary.member != *member)
    };
    let eligible = candidates.top_reachable().into_iter();
    let mut eligible = eligible.map(|candidate| candidate.member.clone());
    let Some(me) =
        eligible.find(|member| replica(member).can_coordinate && accepts_write(member, is_hint(member)))
    else {
        return false;
    };
    let mut put = PutCoordinator::new(quorum, me, candidates);
    let mut effects = Vec::new();
    put.step(PutEvent::Start, &mut effects);
    while let Some(effect) = effects.pop() {
        match effect {
            PutEffect::WriteLocal { .. } => {
                put.step(PutEvent::LocalDone(Ok(Ack { durable: true })), &mut effects);
            }
            PutEffect::Send { member, hint_for } => {
                let storage_failure = ReplicaFailure {
                    sent: false,
                    kind: FailureKind::Storage,
                };
                let result = if accepts_write(&member, hint_for.is_some()) {
                    Ok(Ack { durable: true })
                } else {
                    Err(storage_failure)
                };
                put.step(PutEvent::PeerDone { member, result }, &mut effects);
            }
            PutEffect::Recheck { member } => {
                let result = Err(UNREACHABLE);
                put.step(PutEvent::PeerDone { member, result }, &mut effects);
            }
            PutEffect::Reply(outcome) => return outcome.failure.is_none(),
        }
    }
    false
}

impl ReplicaHealth {
    const UNREACHABLE: Self = Self {
        is_reachable: false,
        can_read: false,
        can_write: false,
        can_coordinate: false,
        accepts_hints: false,
    };

    fn is_healthy(self) -> bool {
        self.can_read && self.can_write
    }

    fn cache_key(self) -> u8 {
        u8::from(self.is_reachable)
            | u8::from(self.can_read) << 1
            | u8::from(self.can_write) << 2
            | u8::from(self.accepts_hints) << 3
            | u8::from(self.can_coordinate) << 4
    }
}

impl PartitionSet {
    /// Decodes the output of [`as_bytes`](Self::as_bytes).
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self(bytes.to_vec())
    }

    /// Returns the bitmap. Bytes after the last set bit are omitted.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the set of all partitions of a ring with `partitions` partitions.
    pub fn all(partitions: u32) -> Self {
        (0..partitions).map(PartitionId).collect()
    }

    /// Returns true if the set contains the partition.
    pub fn contains(&self, partition: PartitionId) -> bool {
        let byte = self.0.get((partition.0 / 8) as usize);
        byte.is_some_and(|byte| byte >> (partition.0 % 8) & 1 == 1)
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|byte| *byte == 0)
    }
}

impl FromIterator<PartitionId> for PartitionSet {
    fn from_iter<T: IntoIterator<Item = PartitionId>>(partitions: T) -> Self {
        let mut bytes = Vec::new();
        for partition in partitions {
            let byte_index = (partition.0 / 8) as usize;
            if bytes.len() <= byte_index {
                bytes.resize(byte_index + 1, 0);
            }
            bytes[byte_index] |= 1 << (partition.0 % 8);
        }
        Self(bytes)
    }
}

#[cfg(test)]
mod tests;
