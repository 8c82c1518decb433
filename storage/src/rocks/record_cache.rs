//! A cache of recently read records. A RocksDB lookup costs several times as much, because it
//! searches a memtable and a block, with CPU cache misses at each step.

use std::{
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use quick_cache::{
    Equivalent, Weighter,
    sync::{Cache, GuardResult},
};

use super::digests::DigestCache;
use crate::{Batch, KeySpace};

/// Approximate overhead of a cache entry, excluding its key and value.
const ENTRY_BYTES: usize = 192;
/// Assumed size of a typical record, for the initial sizing of the cache.
const TYPICAL_RECORD_BYTES: usize = 1024;
/// Maximum number of preallocated entries, so that a large but unused cache takes little memory.
const RESERVED_MAX: usize = 1 << 16;
/// Share of the capacity up to which writes add records. A full cache stays slightly below its capacity.
const FILL_PERCENT: u64 = 90;

/// A cache of the most used values of [`KeySpace::Data`] and [`KeySpace::Epochs`]. A miss does not mean that the
/// key is absent from the store.
pub(super) struct RecordCache {
    values: Cache<CacheKey, Cached, Weight>,
    digests: DigestCache,
    /// The number of times that records were added without passing through the cache.
    ingestions: AtomicU64,
}

#[derive(Clone)]
enum Cached {
    Value(Bytes),
    /// The key did not exist. Valid until the next ingestion.
    Absent {
        ingestions: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct CacheKey(KeySpace, Bytes);

/// A borrowed [`CacheKey`], for lookups without allocation.
#[derive(Hash)]
struct CacheKeyRef<'a>(KeySpace, &'a [u8]);

impl Equivalent<CacheKey> for CacheKeyRef<'_> {
    fn equivalent(&self, key: &CacheKey) -> bool {
        self.0 == key.0 && self.1 == key.1
    }
}

#[derive(Clone)]
struct Weight;

impl Weighter<CacheKey, Cached> for Weight {
    fn weight(&self, key: &CacheKey, cached: &Cached) -> u64 {
        let value_bytes = match cached {
            Cached::Value(value) => value.len(),
            Cached::Absent { .. } => 0,
        };
        (ENTRY_BYTES + key.1.len() + value_bytes) as u64
    }
}

impl RecordCache {
    /// Creates a cache of `bytes` bytes, of which one sixth is for digests.
    pub(super) fn new(bytes: usize) -> Self {
        let digests = DigestCache::new(bytes / 6);
        let bytes = bytes - bytes / 6;
        let values = Cache::with_weighter(bytes / TYPICAL_RECORD_BYTES, bytes as u64, Weight);
        // Preallocate, so that writes do not stall while the table grows.
        values.reserve((bytes / TYPICAL_RECORD_BYTES).min(RESERVED_MAX));
        Self {
            values,
            digests,
            ingestions: AtomicU64::new(0),
        }
    }

    /// Forgets which keys are absent. Must be called after records were added other than by [`Self::write`].
    pub(super) fn on_ingested(&self) {
        self.ingestions.fetch_add(1, SeqCst);
    }

    pub(super) fn digest(&self, key: &[u8]) -> Option<u64> {
        self.digests.get(key)
    }

    /// Returns the cached value, or calls `load` on a miss. Caches the result unless the key is written
    /// concurrently.
    pub(super) fn get<E>(
        &self,
        space: KeySpace,
        key: &[u8],
        load: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        if !is_cached_space(space) {
            return load();
        }
        let ingestions = self.ingestions.load(SeqCst);
        match self.values.get(&CacheKeyRef(space, key)) {
            Some(Cached::Value(value)) => return Ok(Some(value)),
            Some(Cached::Absent { ingestions: then }) if then == ingestions => return Ok(None),
            Some(Cached::Absent { .. }) => drop(self.values.remove(&CacheKeyRef(space, key))),
            None => {}
        }
        let key = CacheKey(space, Bytes::copy_from_slice(key));
        // With a zero timeout, concurrent readers of the same key never wait for each other.
        let guard = match self.values.get_value_or_guard(&key, Some(Duration::ZERO)) {
            GuardResult::Value(Cached::Value(value)) => return Ok(Some(value)),
            GuardResult::Guard(guard) => Some(guard),
            GuardResult::Value(Cached::Absent { .. }) | GuardResult::Timeout => None,
        };
        let loaded = match space {
            KeySpace::Data => self.digests.read(&key.1, load)?,
            _ => load()?,
        };
        if let Some(guard) = guard {
            // The insert fails if the key was written after the guard was taken.
            let absent = Cached::Absent { ingestions };
            let _ = guard.insert(loaded.clone().map_or(absent, Cached::Value));
        }
        Ok(loaded)
    }

    /// Calls `write` to write the batch to the store, then applies the batch to the cache.
    pub(super) fn write<E>(&self, batch: &Batch, write: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let _guards = self.lock_deleted_keys(batch);
        write()?;
        self.on_written(batch);
        Ok(())
    }

    /// Evicts the keys that `batch` deletes, and keeps them uncached until the returned guards are dropped. A
    /// record and its garbage collection mark are deleted atomically. A reader that found no mark and then a
    /// cached record would mistake the record for a live one.
    fn lock_deleted_keys(&self, batch: &Batch) -> Vec<impl Sized> {
        let removed = batch.changes().iter().filter(|change| change.value.is_none());
        let keys = removed.map(|change| CacheKey(change.space, change.key.clone()));
        keys.filter(|key| is_cached_space(key.0))
            .map(|key| self.evict_and_lock(&key))
            .collect()
    }

    fn evict_and_lock<'a>(&'a self, key: &CacheKey) -> impl Sized + use<'a> {
        loop {
            // This also invalidates the guard of a reader that is about to insert the key.
            self.values.remove(key);
            if let GuardResult::Guard(guard) = self.values.get_value_or_guard(key, Some(Duration::ZERO)) {
                return guard;
            }
        }
    }

    /// Applies a batch that the store has written to the cache. Adds keys only while the cache has free space, so
    /// that a write never evicts a record that was read: a record that was written without a read usually belongs
    /// to another coordinator, and this node needs only its digest.
    fn on_written(&self, batch: &Batch) {
        let has_free_space = self.values.weight() < self.values.capacity() / 100 * FILL_PERCENT;
        for change in batch
            .changes()
            .iter()
            .filter(|change| is_cached_space(change.space))
        {
            let key = CacheKeyRef(change.space, &change.key);
            match &change.value {
                Some(value) if has_free_space || self.values.contains_key(&key) => {
                    let key = CacheKey(change.space, change.key.clone());
                    self.values.insert(key, Cached::Value(value.clone()));
                }
                // This also invalidates the guard of a reader that is about to insert the old value.
                _ => drop(self.values.remove(&key)),
            }
            if change.space == KeySpace::Data {
                self.digests.on_written(&change.key, change.value.as_deref());
            }
        }
    }

    /// Returns the cache's memory usage in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.values.weight() + self.digests.bytes()
    }
}

/// Returns true if values of this key space are cached. Marks are rare, and metadata records are read only
/// once.
fn is_cached_space(space: KeySpace) -> bool {
    matches!(space, KeySpace::Data | KeySpace::Epochs)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    const BYTES: usize = 1 << 20;

    fn batch(values: &[Option<&'static str>]) -> Batch {
        let mut batch = Batch::new();
        for value in values {
            match value {
                Some(value) => batch.put(KeySpace::Data, &b"k"[..], value.as_bytes()),
                None => batch.delete(KeySpace::Data, &b"k"[..]),
            }
        }
        batch
    }

    /// Reads the test key through the cache, with `stored` as the store's value.
    fn read(cache: &RecordCache, stored: Option<&'static str>) -> Option<Bytes> {
        let load = || Ok::<_, Infallible>(stored.map(Bytes::from));
        cache.get(KeySpace::Data, b"k", load).unwrap()
    }

    fn full_cache() -> RecordCache {
        let cache = RecordCache::new(BYTES);
        for number in 0..10_000_u32 {
            let load = || Ok::<_, Infallible>(Some(vec![0; 1024].into()));
            cache.get(KeySpace::Data, &number.to_be_bytes(), load).unwrap();
        }
        cache
    }

    #[test]
    fn written_and_read_records_are_served_from_the_cache() {
        let cache = RecordCache::new(BYTES);
        assert_eq!(read(&cache, None), None);
        assert_eq!(read(&cache, Some("not looked at")), None);
        cache.on_ingested();
        assert_eq!(read(&cache, Some("1")).unwrap(), "1");
        assert_eq!(read(&cache, Some("not looked at")).unwrap(), "1");
        cache.on_written(&batch(&[Some("2")]));
        assert_eq!(read(&cache, Some("not looked at")).unwrap(), "2");
        cache.on_written(&batch(&[Some("3"), None]));
        assert_eq!(read(&cache, None), None);
    }

    #[test]
    fn written_record_is_cached_while_there_is_free_space() {
        let cache = RecordCache::new(BYTES);
        cache.on_written(&batch(&[Some("1")]));
        assert_eq!(read(&cache, Some("not looked at")).unwrap(), "1");
    }

    #[test]
    fn write_to_a_full_cache_caches_only_the_digest() {
        let cache = full_cache();
        cache.on_written(&batch(&[Some("1")]));
        assert_eq!(cache.digest(b"k"), Some(crate::records::digest(b"1")));
        assert_eq!(read(&cache, Some("from the store")).unwrap(), "from the store");
    }

    #[test]
    fn read_racing_a_write_does_not_cache_a_stale_value() {
        for newer in [Some("new"), None] {
            let cache = RecordCache::new(BYTES);
            let loaded = cache.get(KeySpace::Data, b"k", || {
                cache.on_written(&batch(&[newer]));
                Ok::<_, Infallible>(Some(Bytes::from("old")))
            });
            assert_eq!(loaded.unwrap().unwrap(), "old", "it began before the write ended");
            assert_eq!(read(&cache, newer), newer.map(Bytes::from));
        }
    }

    #[test]
    fn read_racing_a_write_or_an_ingestion_does_not_cache_the_key_as_absent() {
        let races: [fn(&RecordCache); 2] = [
            |cache| cache.on_written(&batch(&[Some("new")])),
            RecordCache::on_ingested,
        ];
        for race in races {
            let cache = RecordCache::new(BYTES);
            let load = || {
                race(&cache);
                Ok::<_, Infallible>(None)
            };
            assert_eq!(cache.get(KeySpace::Data, b"k", load), Ok(None));
            assert_eq!(read(&cache, Some("new")).unwrap(), "new");
        }
    }

    #[test]
    fn record_being_removed_bypasses_the_cache() {
        let cache = RecordCache::new(BYTES);
        assert_eq!(read(&cache, Some("1")).unwrap(), "1");
        let removal = batch(&[None]);
        let guards = cache.lock_deleted_keys(&removal);
        assert_eq!(read(&cache, Some("still there")).unwrap(), "still there");
        assert_eq!(read(&cache, None), None);
        cache.on_written(&removal);
        drop(guards);
        assert_eq!(read(&cache, None), None);
    }

    #[test]
    fn record_cache_stays_within_its_capacity() {
        let bytes = full_cache().bytes() as usize;
        assert!((BYTES / 2..=BYTES).contains(&bytes), "{bytes}");
    }
}
