//! An in-memory index of the hash ranges that garbage collection must read, and when.
//!
//! The hash space has a fixed number of slots, to bound memory. A slot has one entry: the smallest range
//! that contains its scheduled records, and their earliest due time. An entry can therefore cause an early or
//! unnecessary read, but never hides a record.
//!
//! A partition is read in full by its first scan, and is tracked from then on, also across restarts if there is a
//! [checkpoint](crate::checkpoint). A scan removes entries before it reads, and the writer adds them after it
//! commits, so a concurrent write is never missed.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
};

use dynamo_core::{
    ring::PARTITIONS_MAX,
    types::KeyHash,
    version::{Actor, KeyState},
    wire::{DecodeError, Reader, put_varint},
};
use parking_lot::Mutex;

use crate::{DataKey, ScanLimit, Store, StoreError, keys::HashRange, records};

/// The number of leading hash bits that select a slot. A table with all slots in use takes about 4 MiB.
const SLOT_BITS: u32 = 17;
const SLOT_SHIFT: u32 = u64::BITS - SLOT_BITS;
/// The 16 hash bits after the slot's bits are a record's offset in the slot.
const OFFSET_SHIFT: u32 = SLOT_SHIFT - u16::BITS;
/// If the wall clock steps back by more than this, due times are too late and all partitions are read again.
const CLOCK_STEP_MS_MAX: u64 = 5000;

const _: () = assert!(
    PARTITIONS_MAX <= 1 << SLOT_BITS,
    "a slot must not span partitions"
);

/// The due times of the records that one background scan must examine.
#[derive(Default)]
pub struct GcSchedule(Mutex<ScheduleState>);

#[derive(Default)]
struct ScheduleState {
    /// The first and last hash of each tracked partition.
    tracked: BTreeMap<u64, u64>,
    timed: BTreeMap<u32, SlotSpan>,
    /// The entries that each unfinished scan has removed, by its partition's first hash. `None` for a first scan.
    scanning: BTreeMap<u64, Option<Vec<(u32, SlotSpan)>>>,
    /// The records that are due once one of `awaited_actors` has retired.
    awaiting_retirement: BTreeMap<u32, SlotSpan>,
    /// One actor of each awaited incarnation.
    awaited_actors: BTreeMap<u64, Actor>,
    latest_wall_ms: u64,
}

/// The range of offsets and the earliest due time, in Unix seconds, of a slot's scheduled records.
#[derive(Clone, Copy)]
struct SlotSpan {
    first: u16,
    last: u16,
    due_s: u32,
}

impl SlotSpan {
    fn new(hash: KeyHash, due_ms: u64) -> Self {
        let offset = (hash.0 >> OFFSET_SHIFT) as u16;
        Self {
            first: offset,
            last: offset,
            due_s: u32::try_from(due_ms / 1000).unwrap_or(u32::MAX),
        }
    }

    fn add_to(self, table: &mut BTreeMap<u32, Self>, slot: u32) {
        let span = table.entry(slot).or_insert(self);
        span.first = span.first.min(self.first);
        span.last = span.last.max(self.last);
        span.due_s = span.due_s.min(self.due_s);
    }

    fn hashes(self, slot: u32) -> RangeInclusive<u64> {
        let hash_at = |offset: u16| (u64::from(slot) << SLOT_SHIFT) | (u64::from(offset) << OFFSET_SHIFT);
        hash_at(self.first)..=(hash_at(self.last) | ((1 << OFFSET_SHIFT) - 1))
    }
}

impl ScheduleState {
    /// Returns the first and last hash of each partition whose first scan has finished.
    fn scanned(&self) -> impl Iterator<Item = [u64; 2]> {
        let partitions = self.tracked.iter().map(|(first, last)| [*first, *last]);
        partitions.filter(|[first, _]| !matches!(self.scanning.get(first), Some(None)))
    }
}

fn slot_of(hash: u64) -> u32 {
    (hash >> SLOT_SHIFT) as u32
}

impl GcSchedule {
    /// Schedules a stored record for the first scan at or after `due_ms`, in Unix milliseconds.
    pub fn insert(&self, hash: KeyHash, due_ms: u64) {
        let mut state = self.0.lock();
        let partition = state.tracked.range(..=hash.0).next_back();
        if partition.is_some_and(|(_, last)| hash.0 <= *last) {
            SlotSpan::new(hash, due_ms).add_to(&mut state.timed, slot_of(hash.0));
        }
    }

    /// Schedules a record for the first scan after the incarnation of one of `actors` has ended.
    pub fn insert_on_retirement(&self, hash: KeyHash, actors: impl IntoIterator<Item = Actor>) {
        let mut state = self.0.lock();
        for actor in actors {
            state.awaited_actors.insert(actor.incarnation, actor);
            SlotSpan::new(hash, 0).add_to(&mut state.awaiting_retirement, slot_of(hash.0));
        }
    }

    /// Makes the records that await a retirement due, if any awaited actor has retired.
    pub fn check_retirements(&self, is_retired: &dyn Fn(Actor) -> bool) {
        let mut state = self.0.lock();
        if state.awaited_actors.values().copied().any(is_retired) {
            state.awaited_actors.clear();
            for (slot, span) in std::mem::take(&mut state.awaiting_retirement) {
                span.add_to(&mut state.timed, slot);
            }
        }
    }

    /// Makes the next scan read the whole partition.
    pub fn invalidate(&self, partition: &RangeInclusive<u64>) {
        let mut state = self.0.lock();
        state.tracked.remove(partition.start());
        state.scanning.remove(partition.start());
    }

    /// Records that a scan has read all of the partition's [due](Self::take_due) ranges.
    pub fn finish(&self, partition: &RangeInclusive<u64>) {
        self.0.lock().scanning.remove(partition.start());
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = ScheduleState::default();
    }

    /// Returns the number of partitions whose first scan has finished.
    pub(crate) fn scanned_count(&self) -> usize {
        self.0.lock().scanned().count()
    }

    /// Appends the schedule to `out`, as it would be if the unfinished scans had not started.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let state = self.0.lock();
        put_varint(out, state.latest_wall_ms);
        let scanned: Vec<[u64; 2]> = state.scanned().collect();
        let actors = state.awaited_actors.values();
        for pairs in [
            scanned,
            actors.map(|actor| [actor.incarnation, actor.epoch]).collect(),
        ] {
            put_varint(out, pairs.len() as u64);
            pairs
                .into_iter()
                .flatten()
                .for_each(|number| put_varint(out, number));
        }
        let entries = |table: &BTreeMap<u32, SlotSpan>| -> Vec<_> {
            table.iter().map(|(slot, span)| (*slot, *span)).collect()
        };
        let mut timed = entries(&state.timed);
        timed.extend(state.scanning.values().flatten().flatten());
        for table in [timed, entries(&state.awaiting_retirement)] {
            put_varint(out, table.len() as u64);
            for (slot, span) in table {
                out.extend(slot.to_be_bytes());
                out.extend(span.first.to_be_bytes());
                out.extend(span.last.to_be_bytes());
                out.extend(span.due_s.to_be_bytes());
            }
        }
    }

    /// Replaces the schedule with one that [`encode`](Self::encode) wrote.
    pub(crate) fn restore(&self, reader: &mut Reader) -> Result<(), DecodeError> {
        let mut state = ScheduleState {
            latest_wall_ms: reader.varint()?,
            ..ScheduleState::default()
        };
        for _ in 0..reader.count(2)? {
            state.tracked.insert(reader.varint()?, reader.varint()?);
        }
        for _ in 0..reader.count(2)? {
            let (incarnation, epoch) = (reader.varint()?, reader.varint()?);
            state
                .awaited_actors
                .insert(incarnation, Actor { incarnation, epoch });
        }
        for table in [&mut state.timed, &mut state.awaiting_retirement] {
            for _ in 0..reader.count(12)? {
                let slot = u32::from_be_bytes(reader.array()?);
                let span = SlotSpan {
                    first: u16::from_be_bytes(reader.array()?),
                    last: u16::from_be_bytes(reader.array()?),
                    due_s: u32::from_be_bytes(reader.array()?),
                };
                span.add_to(table, slot);
            }
        }
        *self.0.lock() = state;
        Ok(())
    }

    /// Removes and returns the partition's due ranges. The caller must schedule each record that needs
    /// another check, and then [finish](Self::finish), or [invalidate](Self::invalidate) the partition if it does not
    /// read them all.
    pub fn take_due(&self, partition: &RangeInclusive<u64>, wall_ms: u64) -> DueRanges {
        let mut state = self.0.lock();
        if state.latest_wall_ms.saturating_sub(wall_ms) > CLOCK_STEP_MS_MAX {
            *state = ScheduleState::default();
        }
        state.latest_wall_ms = state.latest_wall_ms.max(wall_ms);
        let (first, last) = (*partition.start(), *partition.end());
        let is_tracked = state.tracked.insert(first, last) == Some(last);
        let due: Vec<(u32, SlotSpan)> = state
            .timed
            .range(slot_of(first)..=slot_of(last))
            .filter(|(_, span)| !is_tracked || u64::from(span.due_s) <= wall_ms / 1000)
            .map(|(slot, span)| (*slot, *span))
            .collect();
        for (slot, _) in &due {
            state.timed.remove(slot);
        }
        state.scanning.insert(first, is_tracked.then(|| due.clone()));
        drop(state);
        if !is_tracked {
            return DueRanges([HashRange::all(partition)].into());
        }
        // Adjacent slots are joined, so that dense garbage is read sequentially.
        let ranges = due.chunk_by(|left, right| left.0 + 1 == right.0).map(|run| {
            let [head, tail] = [run[0], run[run.len() - 1]].map(|(slot, span)| span.hashes(slot));
            HashRange::all(&(*head.start()..=*tail.end()))
        });
        DueRanges(ranges.collect())
    }
}

/// The ranges of one partition that a scan has yet to read, in ascending order.
#[derive(Default)]
pub struct DueRanges(VecDeque<HashRange>);

impl DueRanges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads the next page of records. An empty range counts as one entry of `limit`. May block on disk I/O.
    ///
    /// # Errors
    /// Fails if a record is unreadable or corrupt.
    pub fn read_page(
        &mut self,
        store: &dyn Store,
        mut limit: ScanLimit,
    ) -> Result<Vec<(DataKey, KeyState)>, StoreError> {
        let mut entries = Vec::new();
        while limit.entries > 0
            && limit.bytes > 0
            && let Some(range) = self.0.pop_front()
        {
            let page = records::scan(store, &range, limit)?;
            let size = |(key, state): &(DataKey, KeyState)| key.as_bytes().len() + state.value_bytes();
            limit.bytes = limit.bytes.saturating_sub(page.entries.iter().map(size).sum());
            limit.entries = limit.entries.saturating_sub(page.entries.len().max(1));
            entries.extend(page.entries);
            if let Some((last, _)) = entries.last().filter(|_| !page.done) {
                self.0.push_front(range.after(last));
                break;
            }
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, KeySpace, memory::MemoryStore};

    const RING: RangeInclusive<u64> = 0..=u64::MAX;
    /// Keys in the order of their hashes. The first three share a slot.
    const KEYS: [&str; 5] = ["19068", "15011", "12963", "7187", "11914"];

    fn hashes() -> [u64; 5] {
        KEYS.map(|key| KeyHash::of("bucket", key.as_bytes()).0)
    }

    /// Returns the hashes of the records that a scan at `wall_ms` reads.
    fn scan(schedule: &GcSchedule, wall_ms: u64) -> Vec<u64> {
        let (store, mut batch) = (MemoryStore::new(), Batch::new());
        for key in KEYS {
            let key = DataKey::new("bucket", key.as_bytes()).unwrap();
            batch.put(KeySpace::Data, key.as_bytes().clone(), KeyState::new().encode());
        }
        store.write(batch, false).unwrap();
        let (mut due, mut hashes) = (schedule.take_due(&RING, wall_ms), Vec::new());
        let limit = ScanLimit {
            entries: 2,
            bytes: 1000,
        };
        while !due.is_empty() {
            let page = due.read_page(&store, limit).unwrap();
            hashes.extend(page.iter().map(|(key, _)| key.hash().0));
        }
        schedule.finish(&RING);
        hashes
    }

    fn restored(schedule: &GcSchedule) -> GcSchedule {
        let (mut bytes, copy) = (Vec::new(), GcSchedule::default());
        schedule.encode(&mut bytes);
        copy.restore(&mut Reader::new(bytes.into())).unwrap();
        copy
    }

    #[test]
    fn restored_schedule_repeats_only_the_unfinished_scans() {
        let (schedule, incarnation, epoch) = (GcSchedule::default(), 7, 1);
        schedule.take_due(&RING, 0);
        assert_eq!(scan(&restored(&schedule), 0), hashes());
        schedule.finish(&RING);
        schedule.insert(KeyHash(hashes()[1]), 0);
        schedule.insert(KeyHash(hashes()[4]), 9000);
        schedule.insert_on_retirement(KeyHash(hashes()[3]), [Actor { incarnation, epoch }]);
        schedule.take_due(&RING, 0);
        assert_eq!(scan(&restored(&schedule), 0), [hashes()[1]]);
        schedule.finish(&RING);
        let copy = restored(&schedule);
        assert!(scan(&copy, 0).is_empty());
        copy.check_retirements(&|_| true);
        assert_eq!(scan(&copy, 9000), hashes()[3..]);
    }

    #[test]
    fn later_scans_read_only_due_records() {
        let schedule = GcSchedule::default();
        assert_eq!(scan(&schedule, 0), hashes());
        schedule.insert(KeyHash(hashes()[1]), 0);
        schedule.insert(KeyHash(hashes()[4]), 9000);
        assert_eq!(scan(&schedule, 8999), [hashes()[1]]);
        assert_eq!(scan(&schedule, 9000), [hashes()[4]]);
        assert!(schedule.take_due(&RING, 9000).is_empty());
    }

    #[test]
    fn shared_slot_is_due_with_its_earliest_record() {
        let schedule = GcSchedule::default();
        scan(&schedule, 0);
        schedule.insert(KeyHash(hashes()[2]), 1000);
        schedule.insert(KeyHash(hashes()[0]), u64::MAX);
        assert_eq!(scan(&schedule, 1000), hashes()[..3]);
    }

    #[test]
    fn invalidation_or_backward_clock_step_repeats_the_full_scan() {
        let schedule = GcSchedule::default();
        scan(&schedule, 60_000);
        schedule.invalidate(&RING);
        assert_eq!(scan(&schedule, 60_000), hashes());
        assert!(scan(&schedule, 59_000).is_empty());
        assert_eq!(scan(&schedule, 0), hashes());
    }

    #[test]
    fn record_is_due_when_its_awaited_actor_retires() {
        let (schedule, incarnation, epoch) = (GcSchedule::default(), 7, 1);
        scan(&schedule, 0);
        schedule.insert_on_retirement(KeyHash(hashes()[3]), [Actor { incarnation, epoch }]);
        schedule.check_retirements(&|actor| actor.incarnation != incarnation);
        assert!(scan(&schedule, 0).is_empty());
        schedule.check_retirements(&|_| true);
        assert_eq!(scan(&schedule, 0), [hashes()[3]]);
    }
}
