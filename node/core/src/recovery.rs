//! How a store that has lost writes becomes whole again. Paper: none (§4.6 and §4.7 trust a returning store).
//!
//! A store is *suspect* when it has lost writes that it acknowledged: it is empty where it was not before, or
//! peers know of later synced writes than it has. A suspect store takes writes at once. But it counts for no
//! read quorum, is no source for other replicas, and has no say in reaping, until each of its partitions is
//! whole. A partition is whole when the store has pulled everything from enough other primaries: any W
//! replicas that acknowledged a write include at least one of them.
//!
//! ```text
//!   start ── longest request deadline ──▶ pull-only exchanges ──▶ whole after min(N - 1, N - W + 1) sources
//!            a request that counted       begin here, with
//!            the lost disk's answer       primaries that are not
//!            may still be under way       suspect themselves
//! ```
//!
//! Where too few other primaries are whole, suspect stores would wait for each other forever. Two things end
//! that:
//!
//! - All copies are *older* ones: volumes that were put back, each from another moment, and nothing was emptied. Then
//!   nothing better exists. Each store merges what all others have, and is whole after that.
//! - A person [accepts](Recovery::accept) that writes may be gone. Then each store merges what those have that answer.
//!
//! A cluster that is restored from a backup begins with stores that are suspect, too. They are filled from outside,
//! and wait for the word that everything is there.
//!
//! An exchange must not begin earlier. Otherwise it could read a peer before a write arrives there that the
//! lost disk and this peer acknowledge. That write would then be on one replica only, and reads may leave
//! that replica out.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

mod older;

pub use older::{CopyCondition, OlderStore, OlderStoreFate, has_returned, lie_apart};

use crate::entropy::{ExchangeReport, Mode};
use crate::ring::{PARTITIONS_MAX, Placement};
use crate::types::{MemberId, PartitionId};
use crate::version::{open_frame, seal_frame};
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};

const FORMAT_VERSION: u8 = 1;
/// Number, wholeness and number of sources.
const PARTITION_BYTES_MIN: usize = 3;
/// A length and a letter.
const SOURCE_BYTES_MIN: usize = 2;
/// In place of the word whether a restore has finished: there is none.
const NO_RESTORE: u8 = 2;
/// This many exchanges of a partition with one member may fail before a store whose loss is accepted goes on
/// without what that one has.
const FAILURES_MAX: u32 = 100 * FAILURE;
/// What one counts. One that came too early counts 1, so that it is tried again for ten minutes at least.
const FAILURE: u32 = 24;
/// Such a store waits this long for a member that has answered before, and may only be starting again.
const SILENCE_MS_MAX: u64 = 600_000;

/// What a suspect store has pulled and what it needs before it is believed. Times are monotonic, in milliseconds.
///
/// Exists from the moment that a store is found suspect until it [is whole](Self::is_whole) and [may be
/// trusted](crate::transition::Transition::may_be_trusted). It is persisted whenever [`ended`](Self::ended)
/// returns true, after the store is synced, and belongs to this one suspicion: a store that is found to have
/// lost writes *again* starts over and does not read what it has persisted.
#[derive(Debug)]
pub struct Recovery {
    earliest_ms: u64,
    /// Partitions of the ring by which they are numbered; 0: none yet.
    ring_partitions: u32,
    partitions: BTreeMap<PartitionId, PartitionRecovery>,
    /// No placement has been told of: nothing is known to be whole.
    placed: bool,
    running: BTreeSet<PartitionId>,
    /// The restore that fills the store. Until it is forgotten nothing is pulled, and the store is not trusted.
    restore: Option<Restore>,
    /// There if the store was not emptied, but is an older copy.
    older: Option<OlderStore>,
    /// Suspect members whose stores are older copies, as they say.
    older_members: BTreeSet<MemberId>,
    /// Exchanges that count since the beginning of this process.
    counted: u64,
    /// Members that have answered, and since when they do not.
    answered: BTreeMap<MemberId, Option<u64>>,
}

/// A restore from a backup, which fills the stores of a whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restore {
    pub id: u64,
    /// All members have everything.
    pub finished: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct PartitionRecovery {
    whole: bool,
    /// The other primaries.
    others: BTreeSet<MemberId>,
    /// How many of them must have been pulled from.
    needed: usize,
    /// Those that have been.
    pulled: BTreeSet<MemberId>,
    /// Those that were found suspect themselves when they were last asked.
    suspects: BTreeSet<MemberId>,
    /// Suspect ones that have given all that they have; true: of an older copy that was never emptied.
    merged: BTreeMap<MemberId, bool>,
    /// A person accepts that nobody can give back the rest.
    accepted: bool,
    /// Exchanges that have failed since the last one that did not, by member and weight.
    failures: BTreeMap<MemberId, u32>,
}

/// How far a store has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecoveryProgress {
    /// Partitions that this node is a primary of.
    pub partitions: usize,
    /// Of these, partitions that are whole.
    pub whole: usize,
    /// Exchanges that the others still need.
    pub exchanges_left: usize,
    /// Partitions that no exchange makes whole: every member that could give what is missing is suspect, too.
    /// Only an administrator can go on.
    pub stuck: usize,
}

impl Recovery {
    /// Begins for a process that started at `start_ms`. `longest_deadline_ms` is the longest time that any request,
    /// at any node, may take.
    pub fn begin(start_ms: u64, longest_deadline_ms: u64) -> Self {
        Self {
            earliest_ms: start_ms.saturating_add(longest_deadline_ms),
            ring_partitions: 0,
            partitions: BTreeMap::new(),
            placed: false,
            running: BTreeSet::new(),
            restore: None,
            older: None,
            older_members: BTreeSet::new(),
            counted: 0,
            answered: BTreeMap::new(),
        }
    }

    /// Begins for an empty store that a restore is going to fill.
    pub fn restoring(id: u64) -> Self {
        Self {
            restore: Some(Restore { id, finished: false }),
            ..Self::begin(0, 0)
        }
    }

    /// The restore that fills the store, if one does.
    pub fn restore(&self) -> Option<Restore> {
        self.restore
    }

    /// The restore has brought everything: all partitions answer reads from now on.
    pub fn restored(&mut self) {
        if let Some(restore) = &mut self.restore {
            restore.finished = true;
        }
        for partition in self.partitions.values_mut() {
            partition.whole = true;
        }
    }

    /// All members have heard that everything is there. What another ring has given this node since is pulled as usual.
    pub fn forget_restore(&mut self) {
        self.restore = None;
        self.partitions.values_mut().for_each(PartitionRecovery::settle);
    }

    /// Takes over a ring: the partitions that `me` is a primary of, and their other primaries. `lowest_w` is
    /// the lowest W that any bucket or request may ask for. What is whole stays whole; of what was pulled,
    /// only what came from members that are still primaries counts. Nobody waits for the `dead`: what only
    /// they held is lost. Where the ring has another number of partitions, they are others, and recovery
    /// starts over.
    pub fn place(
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
            // What is under way was begun by the old numbers.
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
        self.take_over(partitions, lowest_w, dead);
    }

    /// Like [`place`](Self::place), for partitions and other primaries from elsewhere.
    pub fn set_partitions(&mut self, others: BTreeMap<PartitionId, BTreeSet<MemberId>>, lowest_w: u32) {
        self.take_over(others, lowest_w, &BTreeSet::new());
    }

    fn take_over(
        &mut self,
        others: BTreeMap<PartitionId, BTreeSet<MemberId>>,
        lowest_w: u32,
        dead: &BTreeSet<MemberId>,
    ) {
        let resumed = !std::mem::replace(&mut self.placed, true);
        let mut before = std::mem::take(&mut self.partitions);
        for (partition, mut others) in others {
            let mut kept = before.remove(&partition).unwrap_or_default();
            let n = others.len() + 1;
            others.retain(|member| !dead.contains(member));
            kept.needed = others.len().min(n + 1 - (lowest_w as usize).clamp(1, n));
            kept.pulled.retain(|member| others.contains(member));
            kept.merged.retain(|member, _| others.contains(member));
            if resumed && kept.accepted {
                // The life before has heard from them, perhaps.
                let others = others.iter().map(|member| (member.clone(), None));
                self.answered.extend(others);
            }
            kept.others = others;
            // What a restore fills cannot come from other members, however few there are.
            if self.restore.is_none() && !self.is_undecided() {
                kept.settle();
                // A member that was still waited for may be dead now.
                let older = self.older.is_some_and(|older| !older.partial);
                kept.whole |= older && kept.has_all_copies();
            }
            self.partitions.insert(partition, kept);
        }
    }

    /// Whether this replica of a partition may fill a read's quorum, be a source for others and agree to a reaping.
    /// Of partitions that it is no primary of by the base ring: not before the suspicion is over, for what another ring
    /// makes it hold it may never have had.
    pub fn answers_reads(&self, partition: PartitionId) -> bool {
        let partition = self.partitions.get(&partition);
        partition.is_some_and(|partition| partition.whole)
    }

    /// Nothing is left to get back of what the ring taken over makes this node hold.
    pub fn is_whole(&self) -> bool {
        let whole = || self.partitions.values().all(|partition| partition.whole);
        self.placed && self.restore.is_none() && !self.is_undecided() && whole()
    }

    /// The pull-only exchange to begin now: of a random partition that is not whole, with a random one of its
    /// primaries that has not been pulled from and is a `source`: reachable, and not suspect as far as is known.
    ///
    /// The caller reports by [`ended`](Self::ended) what became of it; until then its partition is not given
    /// out again. Each exchange must begin, and copy this replica's tree, no sooner than this call.
    pub fn next(
        &mut self,
        now_ms: u64,
        source: &dyn Fn(&MemberId) -> bool,
        random: u64,
    ) -> Option<(PartitionId, MemberId)> {
        if now_ms < self.earliest_ms || self.restore.is_some() || self.is_undecided() {
            return None;
        }
        // A member that was suspect when last asked is asked again only when nobody else is left.
        let (id, member) = [false, true]
            .into_iter()
            .find_map(|suspect| self.pick(source, suspect, random))?;
        self.running.insert(id);
        Some((id, member))
    }

    fn pick(
        &self,
        source: &dyn Fn(&MemberId) -> bool,
        suspect: bool,
        random: u64,
    ) -> Option<(PartitionId, MemberId)> {
        let sources = |partition: &PartitionRecovery| -> Vec<MemberId> {
            let sources = partition.sources(source);
            sources
                .filter(|member| partition.suspects.contains(*member) == suspect)
                .cloned()
                .collect()
        };
        let open = |(id, partition): &(&PartitionId, &PartitionRecovery)| {
            !partition.whole && !self.running.contains(id) && !sources(partition).is_empty()
        };
        let count = self.partitions.iter().filter(open).count() as u64;
        if count == 0 {
            return None;
        }
        let (id, partition) = self
            .partitions
            .iter()
            .filter(open)
            .nth((random % count) as usize)?;
        let sources = sources(partition);
        let member = sources[(random / count % sources.len() as u64) as usize].clone();
        Some((*id, member))
    }

    /// What the exchanges of a partition may do that this store begins to become whole.
    pub fn mode(&self, partition: PartitionId) -> Mode {
        let accepted = || {
            let partition = self.partitions.get(&partition);
            partition.is_some_and(|partition| partition.accepted)
        };
        if self.older.is_some_and(|older| older.merges) || accepted() {
            Mode::PullFromAny
        } else {
            Mode::PullOnly
        }
    }

    /// Whether an exchange has shown a source to be suspect, which was not known.
    pub fn is_news(&self, partition: PartitionId, source: &MemberId, report: &ExchangeReport) -> bool {
        let known = self.partitions.get(&partition);
        report.peer_suspect && known.is_some_and(|partition| !partition.suspects.contains(source))
    }

    /// An exchange that began at `began_ms` has ended. True if it counts, so that the new state is to be persisted.
    ///
    /// It counts if it was complete, which it never is with a suspect source, began in time, and was with a
    /// primary; or if it was the first that brought all that a suspect primary has, where that is wanted.
    pub fn ended(
        &mut self,
        partition: PartitionId,
        source: &MemberId,
        began_ms: u64,
        report: &ExchangeReport,
    ) -> bool {
        self.running.remove(&partition);
        let older = self.older.is_some_and(|older| !older.partial);
        let source_is_older = self.older_members.contains(source);
        let Some(partition) = self.partitions.get_mut(&partition) else {
            return false;
        };
        if report.peer_suspect {
            partition.suspects.insert(source.clone());
        } else {
            partition.suspects.remove(source);
        }
        if report.finished {
            self.answered.insert(source.clone(), None);
            partition.failures.remove(source);
        } else if partition.accepted {
            let weight = if report.not_ready { 1 } else { FAILURE };
            *partition.failures.entry(source.clone()).or_default() += weight;
        }
        if began_ms < self.earliest_ms || !partition.others.contains(source) {
            return false;
        }
        if report.complete {
            partition.pulled.insert(source.clone());
        } else if !report.merged
            || partition.merged.insert(source.clone(), source_is_older) == Some(source_is_older)
        {
            return false;
        }
        partition.settle();
        partition.whole |= older && partition.has_all_copies();
        self.counted += 1;
        true
    }

    /// An administrator's word that nobody else can tell more: a partition counts as whole at once. True if it did not before:
    /// acknowledged writes may be lost, and that must be reported.
    pub fn accept_loss(&mut self, partition: PartitionId) -> bool {
        let partition = self.partitions.get_mut(&partition);
        let accepted = partition.is_some_and(|partition| !std::mem::replace(&mut partition.whole, true));
        if accepted {
            self.merges();
        }
        accepted
    }

    /// The same word, given to all members: a partition is whole once it has all that the others have who
    /// answer. So nothing is lost that any copy has, in whatever order they hear it. A member that is silent
    /// by then is not waited for. True if the partition is not whole.
    pub fn accept(&mut self, partition: PartitionId) -> bool {
        let Some(partition) = self.partitions.get_mut(&partition).filter(|known| !known.whole) else {
            return false;
        };
        // Of what a restore has not brought, the others have nothing either.
        partition.whole = self.restore.is_some();
        partition.accepted = true;
        partition.failures.clear();
        self.answered.retain(|_, silent_since| silent_since.is_none());
        self.merges();
        true
    }

    /// Ends the wait of partitions whose loss is accepted, and which have all that those have who are a `source`, or were one a
    /// short while ago. True if there are any, so that the new state is to be persisted.
    pub fn settle(&mut self, now_ms: u64, source: &dyn Fn(&MemberId) -> bool) -> bool {
        if now_ms < self.earliest_ms || self.restore.is_some() {
            return false;
        }
        for (member, silent_since) in &mut self.answered {
            *silent_since = (!source(member)).then(|| silent_since.unwrap_or(now_ms));
        }
        let answered = &self.answered;
        let may_answer = |member: &MemberId| {
            let silent_since = answered.get(member).copied().flatten();
            source(member) || silent_since.is_some_and(|since_ms| now_ms < since_ms + SILENCE_MS_MAX)
        };
        let mut settled = false;
        for (id, partition) in &mut self.partitions {
            let waits = partition.accepted && !partition.whole && !self.running.contains(id);
            if waits && partition.sources(&may_answer).next().is_none() {
                partition.whole = true;
                settled = true;
            }
        }
        settled
    }

    /// The partitions that are not whole, ascending.
    pub fn open(&self) -> impl Iterator<Item = PartitionId> {
        let open = self.partitions.iter().filter(|(_, partition)| !partition.whole);
        open.map(|(id, _)| *id)
    }

    /// The partitions that nobody can give back, since the other primaries are suspect, too; ascending.
    pub fn stuck(&self) -> impl Iterator<Item = PartitionId> {
        let older = self.older.is_some_and(|older| !older.partial);
        let stuck = move |(_, partition): &(&PartitionId, &PartitionRecovery)| {
            let merges = older && partition.suspects.is_subset(&self.older_members);
            !partition.whole && !partition.accepted && !merges && partition.is_stuck()
        };
        self.partitions.iter().filter(stuck).map(|(id, _)| *id)
    }

    /// How far it has come.
    pub fn progress(&self) -> RecoveryProgress {
        let left = |partition: &PartitionRecovery| partition.needed.saturating_sub(partition.pulled.len());
        let open = || self.partitions.values().filter(|partition| !partition.whole);
        RecoveryProgress {
            partitions: self.partitions.len(),
            whole: self.partitions.len() - open().count(),
            exchanges_left: open().map(left).sum(),
            stuck: self.stuck().count(),
        }
    }

    /// Until everything is here that can be got back, at the pace so far; `None`: it cannot be told yet.
    pub fn remaining_ms(&self, now_ms: u64) -> Option<u64> {
        let left = |partition: &PartitionRecovery| {
            let left = partition.needed.saturating_sub(partition.pulled.len());
            left.min(partition.hopeful())
        };
        let open = self.partitions.values().filter(|partition| !partition.whole);
        let left = open.map(left).sum::<usize>() as u64;
        let passed_ms = now_ms.checked_sub(self.earliest_ms)?;
        (left * passed_ms).checked_div(self.counted)
    }

    /// When the first exchange may begin.
    pub fn earliest_ms(&self) -> u64 {
        self.earliest_ms
    }

    /// What survives a restart, format version 1: a checksummed frame around
    /// ```text
    /// varint   number of partitions, then for each, ascending: varint id, 1 byte whole,
    ///          varint number of sources that were pulled from, then their ids, ascending, with their lengths
    /// varint   partitions of the ring by which they are numbered
    /// varint   the restore that fills the store; 1 byte: it has finished, or 2 for none
    /// varint   for an older copy the sum of 1, 2 if it is merged with others, and 4 if it is partial; 0 for none; varint its moment
    /// varint   number of partitions whose loss is accepted, then their ids, ascending
    /// ```
    /// What comes last is left out where there is nothing to tell.
    /// A release that does not know one of the last numbers starts over, which is safe.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        seal_frame(&mut out, FORMAT_VERSION, |out| {
            put_varint(out, self.partitions.len() as u64);
            for (id, partition) in &self.partitions {
                put_varint(out, u64::from(id.0));
                out.push(u8::from(partition.whole));
                put_varint(out, partition.pulled.len() as u64);
                for member in &partition.pulled {
                    put_bytes(out, member.as_str().as_bytes());
                }
            }
            put_varint(out, u64::from(self.ring_partitions));
            let accepted = self.partitions.iter().filter(|(_, known)| known.accepted);
            let accepted: Vec<_> = accepted.map(|(id, _)| *id).collect();
            let waits = self.older.is_some() || !accepted.is_empty();
            match self.restore {
                Some(restore) => {
                    put_varint(out, restore.id);
                    out.push(u8::from(restore.finished));
                }
                None if waits => out.extend([0, NO_RESTORE]),
                None => {}
            }
            if waits {
                let word = |older: OlderStore| 1 + 2 * u64::from(older.merges) + 4 * u64::from(older.partial);
                put_varint(out, self.older.map_or(0, word));
                put_varint(out, self.older.map_or(0, |older| older.as_of_ms));
                put_varint(out, accepted.len() as u64);
                for id in accepted {
                    put_varint(out, u64::from(id.0));
                }
            }
        });
        out.into()
    }

    /// Goes on after a restart with what [`encode`](Self::encode) wrote; [`place`](Self::place) must follow. The times
    /// are as in [`begin`](Self::begin): of the new process, so that no exchange begins while a request is under way
    /// that the old one took part in.
    ///
    /// # Errors
    /// If the bytes are not the encoding of a recovery. The store is then suspect from the beginning.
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
        // Earlier releases did not write it: then nothing that was pulled counts.
        if reader.remaining() > 0 {
            let partitions = u32::try_from(reader.varint()?).ok();
            let partitions = partitions.filter(|partitions| *partitions <= PARTITIONS_MAX);
            recovery.ring_partitions = partitions.ok_or(DecodeError::Invalid("number of partitions"))?;
        }
        if reader.remaining() > 0 {
            let (id, word) = (reader.varint()?, reader.byte()?);
            let finished = word != 0;
            recovery.restore = (word != NO_RESTORE).then_some(Restore { id, finished });
        }
        if reader.remaining() > 0 {
            let (word, as_of_ms) = (reader.varint()?, reader.varint()?);
            recovery.older = (word != 0).then_some(OlderStore {
                as_of_ms,
                merges: word & 2 != 0,
                partial: word & 4 != 0,
            });
            for _ in 0..reader.count(1)? {
                let id = u32::try_from(reader.varint()?).ok().map(PartitionId);
                let accepted = id.and_then(|id| recovery.partitions.get_mut(&id));
                accepted
                    .ok_or(DecodeError::Invalid("accepted partition"))?
                    .accepted = true;
            }
        }
        reader.finish()?;
        Ok(recovery)
    }
}

impl PartitionRecovery {
    /// Members that have something to give, and are a `source`.
    fn sources<'a>(&'a self, source: &'a dyn Fn(&MemberId) -> bool) -> impl Iterator<Item = &'a MemberId> {
        let left = self.others.difference(&self.pulled);
        left.filter(move |member| {
            let failures = self.failures.get(*member).copied().unwrap_or_default();
            let given_up = self.accepted && (self.merged.contains_key(*member) || failures >= FAILURES_MAX);
            !given_up && source(member)
        })
    }

    /// How many of those that have not given everything may be able to.
    fn hopeful(&self) -> usize {
        let left = self.others.difference(&self.pulled);
        left.filter(|member| !self.suspects.contains(*member)).count()
    }

    fn is_stuck(&self) -> bool {
        self.pulled.len() + self.hopeful() < self.needed && !self.suspects.is_empty()
    }

    /// Every other primary has given what it has, and none was ever emptied.
    fn has_all_copies(&self) -> bool {
        let mut others = self.others.iter();
        others.all(|member| self.pulled.contains(member) || self.merged.get(member) == Some(&true))
    }

    /// Whole once, whole for good: what was pulled is here.
    fn settle(&mut self) {
        self.whole |= self.pulled.len() >= self.needed;
    }
}

fn read_partition(reader: &mut Reader) -> Result<PartitionRecovery, DecodeError> {
    let whole = match reader.byte()? {
        0 => false,
        1 => true,
        _ => return Err(DecodeError::Invalid("wholeness of a partition")),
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
        whole,
        pulled,
        ..PartitionRecovery::default()
    })
}
