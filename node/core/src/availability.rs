//! Which keys can be read and written now, by what every member says of its own data.
//!
//! The [state machines](crate::coordinator) that run requests decide it, and each replica answers them as that member
//! would: whole, with data missing, with a full disk, or not at all. Partitions whose replicas are in the same condition
//! are judged once. What comes out is told in one sentence, which status, page and Kubernetes show alike.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::coordinator::{
    Ack, Candidate, Candidates, FailureKind, GetCoordinator, GetEffect, GetEvent, GetResult, PutCoordinator,
    PutEffect, PutEvent, ReadRepair, ReplicaFailure, ReplicaRead,
};
use crate::quorum::Quorum;
use crate::ring::{Member, Placement};
use crate::transition::Layouts;
use crate::types::{KeyHash, MemberId, PartitionId};
use crate::version::{Actor, Content, Dot, KeyState, Seen, Sibling, Stamp};

mod sentence;

use sentence::{Findings, RefusedRequests};

/// The result of rechecking a member that did not report its status.
const UNREACHABLE: ReplicaFailure = ReplicaFailure {
    sent: false,
    kind: FailureKind::Unreachable,
};

/// A set of partitions: a bit for each, the lowest bit of the first byte first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionSet(Vec<u8>);

/// What a member says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberReport {
    /// Partitions of the base ring for which its answers fill no quorum of reads.
    pub unreadable: PartitionSet,
    /// Of these, those that no other member can give back.
    pub stuck: PartitionSet,
    /// Its disk is full: it takes no writes.
    pub full: bool,
    /// It keeps no more writes for members that are away: their budget is spent.
    pub declines_hints: bool,
    /// A backup that is being restored fills it.
    pub restores: bool,
    /// It has just started, and waits for a peer's word on its disk: it coordinates no writes, and answers no reads.
    pub starts: bool,
    /// Until it has got back everything that can be got back.
    pub remaining_ms: Option<u64>,
    /// When its process began, in milliseconds since 1970.
    pub began_ms: u64,
    /// For members whose data are not whole: when this one last compared its own data with what they had before.
    pub last_compared: BTreeMap<MemberId, u64>,
    /// Of data that were put back to an older state: when they were as they are.
    pub older_since_ms: Option<u64>,
    /// What it would refuse itself, by the members that it reaches.
    pub refuses: UnavailablePartitions,
}

/// Of how many partitions some keys cannot be read or written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnavailablePartitions {
    /// Partitions of which some keys cannot be read.
    pub reads: u32,
    /// Partitions of which some keys cannot be written.
    pub writes: u32,
}

/// What requests in some buckets need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumNeeds {
    /// Their names; none for all buckets that go by the cluster's own numbers.
    pub buckets: Vec<String>,
    /// `None`: the bucket's numbers do not fit the ring, and all its requests are refused.
    pub quorum: Option<Quorum>,
}

/// Which keys can be read and written now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// Partitions of the ring.
    pub partitions: u32,
    /// Those in which some requests would be refused for want of replicas, in some bucket.
    pub refuses: UnavailablePartitions,
    /// The members that are missing there, and why: a member and a word.
    pub failed: Vec<String>,
    /// Partitions that have fewer whole copies than replicas.
    pub degraded: u32,
    /// Partitions whose copies wait for each other, until a person decides.
    pub stuck: u32,
    /// When an acknowledged write was made that may be missing there, in milliseconds since 1970.
    pub lost_ms: Option<(u64, u64)>,
    /// Until all keys can be read and written, if the cluster gets there by itself.
    pub remaining_ms: Option<u64>,
    /// All this for people.
    pub sentence: String,
    /// What helps, if a person is needed.
    pub command: Option<&'static str>,
}

/// Why a member's copy is not what it should be, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CopyProblem {
    Stuck,
    Silent,
    Restores,
    Recovers,
    Starts,
    Full,
}

/// How a replica of one partition answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReplicaHealth {
    answers: bool,
    /// Its answer counts for reads.
    reads: bool,
    writes: bool,
    /// It may name new writes.
    coordinates: bool,
    /// It takes writes in place of another one.
    hints: bool,
}

/// The rings that are written to, with all that their members say.
struct WrittenRings<'a> {
    layouts: &'a Layouts,
    members: Vec<(&'a Member, Option<&'a MemberReport>)>,
    /// For each ring, the base first: where its members are in `members`.
    places: Vec<(&'a Placement, Vec<usize>)>,
}

/// What becomes of requests for the keys of one partition.
#[derive(Clone, Copy, Debug, Default)]
struct PartitionOutcome {
    /// Some gets are refused.
    refuses_reads: bool,
    /// Also those of keys that all replicas have.
    refuses_all_reads: bool,
    refuses_writes: bool,
}

/// Judges every partition. `says` has all members of the rings; `None` for those that do not answer. `moment` writes down
/// milliseconds since 1970 for people.
pub fn judge(
    layouts: &Layouts,
    needs: &[QuorumNeeds],
    says: &BTreeMap<MemberId, Option<MemberReport>>,
    moment: impl Fn(u64) -> String,
) -> Availability {
    let rings = WrittenRings::new(layouts, says);
    let ring = layouts.base().ring();
    let partitions = ring.partitions();
    let mut cases: BTreeMap<Vec<u8>, Vec<PartitionOutcome>> = BTreeMap::new();
    let refusals = needs.iter().map(RefusedRequests::new);
    let mut found = Findings::new(partitions, ring.members().len(), refusals.collect());
    let (mut here, mut case) = (Vec::new(), Vec::new());
    let fit = needs.iter().all(|needs| needs.quorum.is_some());
    let judged = if fit && rings.is_well() { 0 } else { partitions };
    for partition in (0..judged).map(PartitionId) {
        let hash = KeyHash(*ring.range(partition).start());
        rings.replicas(partition, hash, &mut here);
        let factor = ring.factor() as usize;
        let troubled = |(_, replica): &&(usize, ReplicaHealth)| !replica.is_whole();
        if fit && !here.iter().any(|replica| troubled(&replica)) {
            continue;
        }
        found.degraded += u32::from(here.iter().take(factor).any(|replica| !replica.1.is_whole()));
        found.stuck += u32::from(here.iter().any(|(place, _)| rings.is_stuck(*place, partition)));
        case.clear();
        for (place, replica) in &here {
            let first = here.iter().position(|(other, _)| other == place);
            case.extend([first.unwrap_or_default() as u8, replica.code()]);
        }
        if !cases.contains_key(&case) {
            let judged = needs.iter().map(|needs| rings.judge(needs, partition, hash));
            cases.insert(case.clone(), judged.collect());
        }
        let (mut reads, mut writes) = (false, false);
        for (refusal, outcome) in found.refusals.iter_mut().zip(&cases[&case]) {
            refusal.add(*outcome);
            reads |= outcome.refuses_reads;
            writes |= outcome.refuses_writes;
        }
        found.refuses.reads += u32::from(reads);
        found.refuses.writes += u32::from(writes);
        for (place, replica) in here.iter().filter(troubled) {
            for trouble in rings.troubles(*place, partition, *replica) {
                let is_to_blame = match trouble {
                    CopyProblem::Full => writes,
                    CopyProblem::Silent | CopyProblem::Starts => reads || writes,
                    _ => reads,
                };
                found.note(trouble, &rings.members[*place].0.id, is_to_blame);
            }
        }
    }
    rings.recover(&mut found);
    rings.ask_others(&mut found);
    found.told(moment)
}

impl<'a> WrittenRings<'a> {
    fn new(layouts: &'a Layouts, says: &'a BTreeMap<MemberId, Option<MemberReport>>) -> Self {
        let (mut members, mut known) = (Vec::new(), BTreeMap::new());
        let mut places = Vec::new();
        for placement in layouts.written() {
            let listed = placement.ring().members().iter();
            let place = |member: &'a Member| {
                *known.entry(&member.id).or_insert_with(|| {
                    members.push((member, says.get(&member.id).and_then(Option::as_ref)));
                    members.len() - 1
                })
            };
            places.push((placement, listed.map(place).collect()));
        }
        Self {
            layouts,
            members,
            places,
        }
    }

    /// Whether no member has anything to complain of.
    fn is_well(&self) -> bool {
        let is_well = |said: &MemberReport| !said.starts && !said.full && said.unreadable.is_empty();
        self.members.iter().all(|(_, said)| said.is_some_and(is_well))
    }

    /// The primaries of a partition by every ring, the base ring's first.
    fn replicas(&self, partition: PartitionId, hash: KeyHash, replicas: &mut Vec<(usize, ReplicaHealth)>) {
        replicas.clear();
        for (placement, places) in &self.places {
            for index in placement.primaries_of(hash) {
                let place = places[usize::from(*index)];
                replicas.push((place, self.replica(place, partition)));
            }
        }
    }

    fn replica(&self, place: usize, partition: PartitionId) -> ReplicaHealth {
        let said = self.members[place].1;
        ReplicaHealth {
            answers: said.is_some(),
            reads: said.is_some_and(|said| !said.starts && !said.unreadable.has(partition)),
            writes: said.is_some_and(|said| !said.full),
            coordinates: said.is_some_and(|said| !said.starts),
            hints: said.is_some_and(|said| !said.full && !said.declines_hints),
        }
    }

    fn replica_of(&self, member: &MemberId, partition: PartitionId) -> ReplicaHealth {
        let place = self.members.iter().position(|(known, _)| known.id == *member);
        place.map_or(ReplicaHealth::SILENT, |place| self.replica(place, partition))
    }

    fn is_stuck(&self, place: usize, partition: PartitionId) -> bool {
        self.members[place]
            .1
            .is_some_and(|said| said.stuck.has(partition))
    }

    fn troubles(
        &self,
        place: usize,
        partition: PartitionId,
        replica: ReplicaHealth,
    ) -> impl Iterator<Item = CopyProblem> {
        let reads = match self.members[place].1 {
            None => Some(CopyProblem::Silent),
            Some(_) if replica.reads => None,
            Some(said) if said.starts => Some(CopyProblem::Starts),
            Some(said) if said.stuck.has(partition) => Some(CopyProblem::Stuck),
            Some(said) if said.restores => Some(CopyProblem::Restores),
            Some(_) => Some(CopyProblem::Recovers),
        };
        let writes = (replica.answers && !replica.writes).then_some(CopyProblem::Full);
        reads.into_iter().chain(writes)
    }

    fn judge(&self, needs: &QuorumNeeds, partition: PartitionId, hash: KeyHash) -> PartitionOutcome {
        let Some(quorum) = needs.quorum else {
            return PartitionOutcome {
                refuses_reads: true,
                refuses_all_reads: true,
                refuses_writes: true,
            };
        };
        let replica = |member: &MemberId| self.replica_of(member, partition);
        let reads = |record: Option<&KeyState>| {
            can_read(quorum, self.read_by(quorum.n, partition, hash), record, replica)
        };
        // A key that nobody has needs the most answers, as does one that only those replicas have which do not answer.
        let refuses_reads = !reads(None);
        PartitionOutcome {
            refuses_reads,
            refuses_all_reads: refuses_reads && !reads(Some(&some_record())),
            refuses_writes: !can_write(quorum, self.written_by(quorum.n, partition, hash), replica),
        }
    }

    fn candidate(&self, member: &Member, partition: PartitionId) -> Candidate {
        Candidate {
            member: member.id.clone(),
            zone: member.zone.clone(),
            reachable: self.replica_of(&member.id, partition).answers,
        }
    }

    /// The first `n` replicas of a partition by one ring.
    fn first(&self, placement: &Placement, n: u32, partition: PartitionId, hash: KeyHash) -> Vec<Candidate> {
        let members = placement.ring().members();
        let primaries = placement.primaries_of(hash).iter().take(n as usize);
        primaries
            .map(|index| self.candidate(&members[usize::from(*index)], partition))
            .collect()
    }

    fn read_by(&self, n: u32, partition: PartitionId, hash: KeyHash) -> Candidates {
        let reading = self.layouts.reading().unwrap_or_else(|| self.layouts.base());
        let primaries = self.first(reading, n, partition, hash);
        let others = reading.ring().members().iter();
        let others = others.filter(|member| primaries.iter().all(|primary| primary.member != member.id));
        Candidates {
            fallbacks: others.map(|member| self.candidate(member, partition)).collect(),
            partners: Vec::new(),
            primaries,
        }
    }

    /// Whom a put goes to.
    fn written_by(&self, n: u32, partition: PartitionId, hash: KeyHash) -> Candidates {
        let primaries = self.first(self.layouts.base(), n, partition, hash);
        let mut partners = Vec::new();
        if self.layouts.in_transition() {
            for (slot, paired) in self.layouts.slots(hash, n).iter().enumerate() {
                let primary = primaries.get(slot).map(|primary| &primary.member);
                let others = paired.members.iter().filter(|member| Some(*member) != primary);
                let known = others.filter_map(|id| self.members.iter().find(|(member, _)| member.id == *id));
                partners.extend(known.map(|(member, _)| (slot, self.candidate(member, partition))));
            }
        }
        // A leaving member gets no hints any more.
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

    /// Until when what was found goes on, and what may be lost.
    fn recover(&self, found: &mut Findings<'_>) {
        let said = || {
            self.members
                .iter()
                .filter_map(|(member, said)| Some((&member.id, (*said)?)))
        };
        let lacking = said().filter(|(_, said)| !said.unreadable.is_empty());
        let remaining = lacking.map(|(_, said)| said.remaining_ms);
        // Of one that does not say, nothing is known.
        found.remaining_ms = remaining
            .collect::<Option<Vec<u64>>>()
            .and_then(|all| all.into_iter().max());
        let stuck = || said().filter(|(_, said)| !said.stuck.is_empty());
        let last_compared = |lost: &MemberId| {
            let known = said().filter_map(|(_, said)| said.last_compared.get(lost));
            known.copied().filter(|at_ms| *at_ms > 0).max()
        };
        let from = stuck().map(|(lost, said)| last_compared(lost).max(said.older_since_ms));
        let from = from
            .collect::<Option<Vec<u64>>>()
            .and_then(|all| all.into_iter().min());
        let until = stuck().map(|(_, said)| said.began_ms).max();
        found.lost_ms = from.zip(until).map(|(from, until)| (from, until.max(from)));
    }

    /// Where all is well from here: whether another member would refuse requests, for whom it does not reach.
    fn ask_others(&self, found: &mut Findings<'a>) {
        if found.refuses != UnavailablePartitions::default() {
            return;
        }
        let refuse = self
            .members
            .iter()
            .filter_map(|(member, said)| Some((&member.id, (*said)?.refuses)));
        for (member, refuses) in refuse.filter(|(_, refuses)| *refuses != UnavailablePartitions::default()) {
            found.refuses.reads = found.refuses.reads.max(refuses.reads.min(found.partitions));
            found.refuses.writes = found.refuses.writes.max(refuses.writes.min(found.partitions));
            found.through.push(member);
        }
    }
}

/// A get of a key of which all primaries have that record, and the others nothing.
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
                let suspect = !replica(&member).reads;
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

fn some_record() -> KeyState {
    let actor = Actor {
        incarnation: 1,
        epoch: 0,
    };
    let sibling = Sibling {
        stamp: Stamp(0),
        expires_at_ms: None,
        op_id: None,
        content: Content::Value(Bytes::new()),
    };
    KeyState::from_write(&Seen::new(), Dot { actor, counter: 1 }, sibling)
}

/// A put by the first member that may coordinate it and has room.
fn can_write(quorum: Quorum, candidates: Candidates, replica: impl Fn(&MemberId) -> ReplicaHealth) -> bool {
    let takes = |member: &MemberId, is_hint| {
        let replica = replica(member);
        if is_hint { replica.hints } else { replica.writes }
    };
    let is_hint = |member: &MemberId| {
        candidates
            .primaries
            .iter()
            .all(|primary| primary.member != *member)
    };
    let may = candidates.top_reachable().into_iter();
    let mut may = may.map(|candidate| candidate.member.clone());
    let Some(me) = may.find(|member| replica(member).coordinates && takes(member, is_hint(member))) else {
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
                let refused = ReplicaFailure {
                    sent: false,
                    kind: FailureKind::Storage,
                };
                let result = if takes(&member, hint_for.is_some()) {
                    Ok(Ack { durable: true })
                } else {
                    Err(refused)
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
    const SILENT: Self = Self {
        answers: false,
        reads: false,
        writes: false,
        coordinates: false,
        hints: false,
    };

    fn is_whole(self) -> bool {
        self.reads && self.writes
    }

    fn code(self) -> u8 {
        u8::from(self.answers)
            | u8::from(self.reads) << 1
            | u8::from(self.writes) << 2
            | u8::from(self.hints) << 3
            | u8::from(self.coordinates) << 4
    }
}

impl PartitionSet {
    /// As [`as_bytes`](Self::as_bytes) gave it.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self(bytes.to_vec())
    }

    /// Bytes behind the last set bit are left out.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Every partition of a ring with the given number of partitions.
    pub fn all(partitions: u32) -> Self {
        (0..partitions).map(PartitionId).collect()
    }

    /// Whether it contains a partition.
    pub fn has(&self, partition: PartitionId) -> bool {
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
            let place = (partition.0 / 8) as usize;
            if bytes.len() <= place {
                bytes.resize(place + 1, 0);
            }
            bytes[place] |= 1 << (partition.0 % 8);
        }
        Self(bytes)
    }
}

#[cfg(test)]
mod tests;
