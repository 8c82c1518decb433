//! An in-memory [`Store`] with the same guarantees as the RocksDB store. Tests can simulate power failures on
//! it.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    time::Duration,
};

use bytes::Bytes;
use dynamo_core::replica::NewVersion;
use parking_lot::Mutex;

use super::{
    Batch, CacheLookup, KeyChange, KeyRange, KeySpace, Page, ScanLimit, SizeEstimate, Store, StoreError,
    StoreHealth, collect_up_to_bytes, keys::StorageKey, range_contains, writer::WriteIntent,
};

/// The hooks through which the writer interacts with a simulated store.
pub trait Simulation {
    /// Returns the simulated duration of the next batch write.
    fn write_time(&self) -> Duration;

    /// Notifies the simulator that a write was assigned its dot (version id), before it is stored or sent.
    fn on_dot_assigned(&self, storage_key: &StorageKey, intent: &WriteIntent, write: &NewVersion);
}

/// An in-memory [`Store`]. Clones share the same contents.
#[derive(Debug, Clone, Default)]
pub struct MemoryStore {
    state: std::sync::Arc<Mutex<MemoryState>>,
    /// Ends every page after its first entry.
    #[cfg(test)]
    pub(crate) has_short_pages: bool,
}

#[derive(Debug, Clone, Default)]
struct MemoryState {
    written: MemoryContents,
    durable: MemoryContents,
    unsynced: VecDeque<Batch>,
    /// Number of changes written, whether synced or not.
    sequence: u64,
}

type MemoryContents = BTreeMap<(KeySpace, Bytes), Bytes>;

impl MemoryStore {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure that loses all unsynced batches.
    pub fn crash(&self) {
        self.crash_keeping(0);
    }

    /// Simulates a power failure that only the first `surviving` unsynced batches survive (a log prefix).
    /// Returns the number of unsynced batches before the failure.
    pub fn crash_keeping(&self, surviving: usize) -> usize {
        let mut state = self.state.lock();
        let count = state.unsynced.len();
        let lost = state.unsynced.iter().skip(surviving);
        let lost: usize = lost.map(|batch| batch.changes().len()).sum();
        state.sequence -= lost as u64;
        state.unsynced.truncate(surviving);
        state.sync();
        state.written = state.durable.clone();
        count
    }

    /// Returns an independent store with a copy of this store's synced contents.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        let snapshot = Self {
            state: std::sync::Arc::new(Mutex::new(self.state.lock().clone())),
            #[cfg(test)]
            has_short_pages: self.has_short_pages,
        };
        snapshot.crash();
        snapshot
    }

    /// Simulates disk corruption by flipping one bit of a value.
    pub fn flip_bit(&self, space: KeySpace, key: &Bytes) {
        let state = &mut *self.state.lock();
        for contents in [&mut state.written, &mut state.durable] {
            if let Some(value) = contents.get_mut(&(space, key.clone())) {
                let mut bytes = value.to_vec();
                if let Some(last) = bytes.last_mut() {
                    *last ^= 1;
                }
                *value = bytes.into();
            }
        }
    }

    /// Returns the number of batches that a power failure would lose now.
    pub fn unsynced(&self) -> usize {
        self.state.lock().unsynced.len()
    }
}

impl MemoryState {
    fn sync(&mut self) {
        while let Some(batch) = self.unsynced.pop_front() {
            apply(&mut self.durable, batch.changes());
        }
    }
}

fn apply(contents: &mut MemoryContents, changes: &[KeyChange]) {
    for change in changes {
        let map_key = (change.space, change.key.clone());
        match &change.value {
            Some(value) => contents.insert(map_key, value.clone()),
            None => contents.remove(&map_key),
        };
    }
}

impl Store for MemoryStore {
    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let map_key = (space, Bytes::copy_from_slice(key));
        Ok(self.state.lock().written.get(&map_key).cloned())
    }

    fn get_cached(&self, space: KeySpace, key: &[u8]) -> Result<CacheLookup, StoreError> {
        self.get(space, key).map(CacheLookup::Hit)
    }

    fn write(&self, batch: Batch, sync: bool) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        apply(&mut state.written, batch.changes());
        state.sequence += batch.changes().len() as u64;
        state.unsynced.push_back(batch);
        if sync {
            state.sync();
        }
        Ok(())
    }

    fn try_write(&self, batch: &Batch) -> Result<bool, StoreError> {
        self.write(batch.clone(), false).map(|()| true)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.state.lock().sync();
        Ok(())
    }

    fn scan(&self, space: KeySpace, range: KeyRange<'_>, limit: ScanLimit) -> Result<Page, StoreError> {
        let state = self.state.lock();
        let start = match range.0 {
            Bound::Included(key) | Bound::Excluded(key) => Bytes::copy_from_slice(key),
            Bound::Unbounded => Bytes::new(),
        };
        let mut page = Page {
            entries: Vec::new(),
            done: true,
        };
        #[cfg(test)]
        let limit = ScanLimit {
            entries: if self.has_short_pages { 1 } else { limit.entries },
            ..limit
        };
        let mut bytes = 0;
        let from_start = state
            .written
            .range((space, start)..)
            .take_while(|((key_space, _), _)| *key_space == space);
        for ((_, key), value) in from_start.filter(|((_, key), _)| range_contains(&range, key)) {
            if !page.entries.is_empty() && (page.entries.len() >= limit.entries || bytes >= limit.bytes) {
                page.done = false;
                break;
            }
            bytes += key.len() + value.len();
            page.entries.push((key.clone(), value.clone()));
        }
        Ok(page)
    }

    fn get_sorted(
        &self,
        space: KeySpace,
        keys: &[Bytes],
        bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        let state = self.state.lock();
        let values = keys
            .iter()
            .map(|key| Ok(state.written.get(&(space, key.clone())).cloned()));
        collect_up_to_bytes(values, bytes)
    }

    fn estimate(&self) -> Result<SizeEstimate, StoreError> {
        let state = self.state.lock();
        let data = state
            .written
            .range((KeySpace::Data, Bytes::new())..(KeySpace::Epochs, Bytes::new()));
        Ok(
            data.fold(SizeEstimate::default(), |sum, ((_, key), value)| SizeEstimate {
                keys: sum.keys + 1,
                bytes: sum.bytes + (key.len() + value.len()) as u64,
            }),
        )
    }

    fn health(&self) -> Result<StoreHealth, StoreError> {
        Ok(StoreHealth::default())
    }

    fn sequence(&self) -> u64 {
        self.state.lock().sequence
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(key: &'static [u8]) -> Batch {
        let mut batch = Batch::new();
        batch.put(KeySpace::Data, key, &b"v"[..]);
        batch
    }

    #[test]
    fn crash_keeps_synced_writes_and_a_prefix_of_unsynced_writes() {
        let store = MemoryStore::new();
        store.write(batch(b"a"), true).unwrap();
        store.write(batch(b"b"), false).unwrap();
        store.write(batch(b"c"), false).unwrap();
        assert_eq!(store.unsynced(), 2);
        assert!(
            store.get(KeySpace::Data, b"c").unwrap().is_some(),
            "read before it is synced"
        );
        assert_eq!(store.crash_keeping(1), 2);
        assert!(store.get(KeySpace::Data, b"a").unwrap().is_some());
        assert!(store.get(KeySpace::Data, b"b").unwrap().is_some());
        assert!(store.get(KeySpace::Data, b"c").unwrap().is_none());

        store.write(batch(b"d"), false).unwrap();
        store.write(batch(b"e"), true).unwrap();
        store.crash();
        assert!(
            store.get(KeySpace::Data, b"d").unwrap().is_some(),
            "an earlier write is synced with a later one"
        );
    }
}
