//! A [`Store`] with an in-memory write buffer: writes return before they reach the write-ahead log. Paper:
//! §6.1 (the object buffer).
//!
//! ```text
//!   write, unsynced ─▶ buffer ─────────── sync, a synced write, or bytes_max reached ──────────▶ inner store
//!   reads, pages ────▶ buffer, then inner store
//! ```
//!
//! This store breaks the second half of rule 4 of [`Store`]: an unsynced batch is lost when the *process* is
//! killed, not only in a power failure. Only the most recent writes can be lost, because the buffer is
//! flushed to the inner store as one batch. The writer calls [`Store::sync`] periodically, so at most one
//! sync interval is lost.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::{
    Batch, CacheLookup, KeyRange, KeySpace, Page, ScanLimit, SizeEstimate, SortedRun, Store, StoreCounters,
    StoreError, StoreHealth, collect_up_to_bytes, range_contains,
};

/// A store that buffers unsynced writes in memory.
#[derive(Debug)]
pub struct BufferedStore<S> {
    inner: S,
    /// The buffer is flushed to the log when its keys and values exceed this size.
    bytes_max: usize,
    buffer: RwLock<Buffer>,
    /// Serializes writes, so that `buffer` need not be locked during disk I/O and readers are not blocked.
    write_lock: Mutex<()>,
}

#[derive(Debug, Default)]
struct Buffer {
    /// The buffered changes, in write order.
    batch: Batch,
    /// The latest value of each key in `batch`, or `None` if the key was deleted.
    latest: BTreeMap<(KeySpace, Bytes), Option<Bytes>>,
}

impl<S: Store> BufferedStore<S> {
    /// Wraps `inner` with a buffer of `bytes_max` bytes.
    pub fn new(inner: S, bytes_max: usize) -> Self {
        Self {
            inner,
            bytes_max,
            buffer: RwLock::default(),
            write_lock: Mutex::default(),
        }
    }

    /// Returns the size of the buffered keys and values, which a process crash would lose.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.read().batch.bytes()
    }

    /// Writes the buffer to the inner store as one batch, and clears it on success. During the flush, each
    /// change is in the buffer or in both places, and the inner store has nothing newer, so readers never see
    /// a partial batch.
    fn flush(&self, sync: bool) -> Result<(), StoreError> {
        let batch = self.buffer.read().batch.clone();
        self.inner.write(batch, sync)?;
        *self.buffer.write() = Buffer::default();
        Ok(())
    }
}

impl Buffer {
    /// Returns the buffered value of a key, or `Miss` if the buffer has no change for it.
    fn get(&self, space: KeySpace, key: &[u8]) -> CacheLookup {
        if self.latest.is_empty() {
            return CacheLookup::Miss;
        }
        let buffer_key = (space, Bytes::copy_from_slice(key));
        self.latest
            .get(&buffer_key)
            .map_or(CacheLookup::Miss, |value| CacheLookup::Hit(value.clone()))
    }

    fn add(&mut self, batch: Batch) {
        for change in batch.changes() {
            let buffer_key = (change.space, change.key.clone());
            self.latest.insert(buffer_key, change.value.clone());
        }
        self.batch.append(batch);
    }
}

impl<S: Store> Store for BufferedStore<S> {
    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let buffered = self.buffer.read().get(space, key);
        match buffered {
            CacheLookup::Hit(value) => Ok(value),
            // A concurrent flush can only make the inner store return a newer value.
            CacheLookup::Miss => self.inner.get(space, key),
        }
    }

    fn get_cached(&self, space: KeySpace, key: &[u8]) -> Result<CacheLookup, StoreError> {
        let buffered = self.buffer.read().get(space, key);
        match buffered {
            CacheLookup::Hit(value) => Ok(CacheLookup::Hit(value)),
            CacheLookup::Miss => self.inner.get_cached(space, key),
        }
    }

    fn digest(&self, key: &[u8]) -> Option<u64> {
        match self.buffer.read().get(KeySpace::Data, key) {
            CacheLookup::Hit(_) => None,
            CacheLookup::Miss => self.inner.digest(key),
        }
    }

    fn write(&self, batch: Batch, sync: bool) -> Result<(), StoreError> {
        let _guard = self.write_lock.lock();
        let is_full = {
            let mut buffer = self.buffer.write();
            buffer.add(batch);
            buffer.batch.bytes() > self.bytes_max
        };
        if sync || is_full { self.flush(sync) } else { Ok(()) }
    }

    fn try_write(&self, batch: &Batch) -> Result<bool, StoreError> {
        let Some(_guard) = self.write_lock.try_lock() else {
            return Ok(false);
        };
        let mut buffer = self.buffer.write();
        let fits = buffer.batch.bytes() + batch.bytes() <= self.bytes_max;
        if fits {
            buffer.add(batch.clone());
        }
        Ok(fits)
    }

    fn sync(&self) -> Result<(), StoreError> {
        let _guard = self.write_lock.lock();
        if self.buffer.read().batch.is_empty() {
            self.inner.sync()
        } else {
            self.flush(true)
        }
    }

    fn scan(&self, space: KeySpace, range: KeyRange<'_>, limit: ScanLimit) -> Result<Page, StoreError> {
        // Hold the lock for the whole page. Otherwise a flush followed by a new batch could expose half of
        // that batch.
        let buffer = self.buffer.read();
        if buffer.latest.is_empty() {
            return self.inner.scan(space, range, limit);
        }
        let start = match range.0 {
            Bound::Included(key) | Bound::Excluded(key) => Bytes::copy_from_slice(key),
            Bound::Unbounded => Bytes::new(),
        };
        let buffered = buffer
            .latest
            .range((space, start)..)
            .skip_while(|((_, key), _)| !range_contains(&range, key))
            .take_while(|((key_space, key), _)| *key_space == space && range_contains(&range, key));
        let mut buffered = buffered.map(|((_, key), value)| (key, value)).peekable();
        let mut inner = PageCursor::new(&self.inner, space, range, limit);
        let mut page = Page {
            entries: Vec::new(),
            done: true,
        };
        let mut bytes = 0;
        loop {
            let from_inner = inner.peek()?;
            let from_buffer = buffered.peek().copied();
            let entry = match (from_inner, from_buffer) {
                (None, None) => break,
                (Some(inner), Some((key, _))) if inner < key => None,
                (Some(_), None) => None,
                (inner_key, Some(buffered)) => Some((inner_key == Some(buffered.0), buffered)),
            };
            let (key, value) = match entry {
                None => match inner.take() {
                    Some(entry) => entry,
                    None => break,
                },
                Some((is_shadowed, (key, value))) => {
                    if is_shadowed {
                        inner.take();
                    }
                    buffered.next();
                    let Some(value) = value else { continue };
                    (key.clone(), value.clone())
                }
            };
            if !page.entries.is_empty() && (page.entries.len() >= limit.entries || bytes >= limit.bytes) {
                page.done = false;
                break;
            }
            bytes += key.len() + value.len();
            page.entries.push((key, value));
        }
        Ok(page)
    }

    fn get_sorted(
        &self,
        space: KeySpace,
        keys: &[Bytes],
        bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        // Hold the lock for all keys, as in `scan`.
        let buffer = self.buffer.read();
        let values = self.inner.get_sorted(space, keys, bytes)?;
        let newest = keys
            .iter()
            .zip(values)
            .map(|(key, value)| match buffer.get(space, key) {
                CacheLookup::Hit(newer) => Ok(newer),
                CacheLookup::Miss => Ok(value),
            });
        collect_up_to_bytes(newest, bytes)
    }

    fn write_run(
        &self,
        records: &mut dyn Iterator<Item = (Bytes, Bytes)>,
    ) -> Result<Option<SortedRun>, StoreError> {
        self.inner.write_run(records)
    }

    fn ingest_run(&self, run: &SortedRun) -> Result<Option<Vec<Bytes>>, StoreError> {
        // Flush first, because the inner store must see all existing records to preserve them.
        self.sync()?;
        self.inner.ingest_run(run)
    }

    fn flush_log(&self) -> Result<(), StoreError> {
        self.sync()?;
        self.inner.flush_log()
    }

    fn reclaim_range(&self, space: KeySpace, first: &[u8], last: &[u8]) -> Result<(), StoreError> {
        self.sync()?;
        self.inner.reclaim_range(space, first, last)
    }

    fn reclaim_space(&self, should_continue: &dyn Fn() -> bool) -> Result<bool, StoreError> {
        self.sync()?;
        self.inner.reclaim_space(should_continue)
    }

    fn estimate(&self) -> Result<SizeEstimate, StoreError> {
        let mut estimate = self.inner.estimate()?;
        let buffer = self.buffer.read();
        for ((space, key), value) in &buffer.latest {
            if let (KeySpace::Data, Some(value)) = (space, value) {
                estimate.keys += 1;
                estimate.bytes += (key.len() + value.len()) as u64;
            }
        }
        Ok(estimate)
    }

    /// Returns the inner store's statistics, which exclude writes that are still buffered.
    fn counters(&self) -> StoreCounters {
        self.inner.counters()
    }

    fn health(&self) -> Result<StoreHealth, StoreError> {
        let mut health = self.inner.health()?;
        health.memory_bytes += self.buffered_bytes() as u64;
        Ok(health)
    }

    fn sequence(&self) -> u64 {
        let _guard = self.write_lock.lock();
        self.inner.sequence() + self.buffer.read().batch.changes().len() as u64
    }
}

/// A cursor over a range of the inner store, which reads pages on demand.
struct PageCursor<'a, S> {
    store: &'a S,
    space: KeySpace,
    range: KeyRange<'a>,
    limit: ScanLimit,
    last: Option<Bytes>,
    pending: VecDeque<(Bytes, Bytes)>,
    done: bool,
}

impl<'a, S: Store> PageCursor<'a, S> {
    fn new(store: &'a S, space: KeySpace, range: KeyRange<'a>, limit: ScanLimit) -> Self {
        Self {
            store,
            space,
            range,
            limit,
            last: None,
            pending: VecDeque::new(),
            done: false,
        }
    }

    fn peek(&mut self) -> Result<Option<&Bytes>, StoreError> {
        if self.pending.is_empty() && !self.done {
            let lower = self
                .last
                .as_ref()
                .map_or(self.range.0, |last| Bound::Excluded(last.as_ref()));
            let page = self.store.scan(self.space, (lower, self.range.1), self.limit)?;
            self.done = page.done;
            self.pending = page.entries.into();
        }
        Ok(self.pending.front().map(|(key, _)| key))
    }

    fn take(&mut self) -> Option<(Bytes, Bytes)> {
        let entry = self.pending.pop_front()?;
        self.last = Some(entry.0.clone());
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::memory::MemoryStore, *};

    fn put(store: &dyn Store, key: &'static str, sync: bool) {
        let mut batch = Batch::new();
        batch.put(KeySpace::Data, key.as_bytes(), &b"value"[..]);
        store.write(batch, sync).unwrap();
    }

    fn has(store: &dyn Store, key: &str) -> bool {
        store.get(KeySpace::Data, key.as_bytes()).unwrap().is_some()
    }

    /// A get sees writes that are not yet in the log. A process crash loses only those writes.
    #[test]
    fn unsynced_writes_are_buffered_and_readable() {
        let inner = MemoryStore::new();
        let store = BufferedStore::new(inner.clone(), 1000);
        put(&store, "a", false);
        put(&store, "b", false);
        assert!(has(&store, "a") && !has(&inner, "a"));
        assert_eq!(
            (store.buffered_bytes(), store.sequence(), inner.sequence()),
            (12, 2, 0)
        );
        store.sync().unwrap();
        assert_eq!(
            (store.buffered_bytes(), store.sequence(), inner.sequence()),
            (0, 2, 2)
        );
        assert_eq!((has(&inner, "a"), inner.unsynced()), (true, 0));
        put(&store, "c", false);
        assert!(has(&store, "c") && !has(&inner, "c"));
    }

    /// A synced write also syncs all earlier buffered writes.
    #[test]
    fn synced_write_also_persists_earlier_buffered_writes() {
        let inner = MemoryStore::new();
        let store = BufferedStore::new(inner.clone(), 1000);
        put(&store, "a", false);
        put(&store, "b", true);
        inner.crash();
        assert!(has(&inner, "a") && has(&inner, "b"));
        assert_eq!(store.buffered_bytes(), 0);
    }

    #[test]
    fn a_full_buffer_is_written_to_the_log() {
        let inner = MemoryStore::new();
        let store = BufferedStore::new(inner.clone(), 12);
        put(&store, "a", false);
        put(&store, "b", false);
        assert!(!has(&inner, "a"));
        put(&store, "c", false);
        assert!(has(&inner, "a") && has(&inner, "c"));
        assert_eq!((store.buffered_bytes(), inner.unsynced()), (0, 1));
    }
}
