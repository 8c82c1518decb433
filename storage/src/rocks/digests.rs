//! A cache of record digests. Two of the three replicas in a get only report whether their copy equals the
//! coordinator's. A digest takes 20 bytes, so this cache covers far more records than the record cache. See
//! docs/adr/0018.

use dynamo_core::anti_entropy::record_hash;
use foldhash::{HashMap, HashMapExt as _};
use parking_lot::Mutex;

use crate::records;

/// Bytes per `HashMap` slot: an entry and a control byte. The map doubles its slots when seven eighths are
/// used (`bucket_mask_to_capacity` in hashbrown).
const SLOT_BYTES: usize = 17;
/// The number of shards that the digest cache aims for at least. Shards should be small, because a full shard
/// is cleared and a growing shard is copied.
const SHARDS_MIN: usize = 32;

pub(super) struct DigestCache {
    shards: Box<[Mutex<Shard>]>,
}

struct Shard {
    /// Digests by key hash, with 0 for a deleted record. Keys with colliding hashes overwrite each other's
    /// digest, which then matches no replica's copy.
    digests: HashMap<u64, u64>,
    entries_max: usize,
    writes: u64,
}

impl Shard {
    fn insert(&mut self, hash: u64, digest: u64) {
        if self.digests.len() == self.entries_max && !self.digests.contains_key(&hash) {
            // Keys that are still in use are cached again on their next read.
            self.digests.clear();
        }
        self.digests.insert(hash, digest);
    }
}

impl DigestCache {
    /// Creates a cache of record digests that grows on demand, up to `bytes` bytes of memory.
    pub(super) fn new(bytes: usize) -> Self {
        let slots = 1 << (bytes / SLOT_BYTES / SHARDS_MIN).max(8).ilog2();
        let shard = |_| {
            Mutex::new(Shard {
                digests: HashMap::with_capacity(slots.min(64) / 8 * 7),
                entries_max: slots / 8 * 7,
                writes: 0,
            })
        };
        Self {
            shards: (0..(bytes / SLOT_BYTES / slots).max(1)).map(shard).collect(),
        }
    }

    fn shard(&self, key: &[u8]) -> (&Mutex<Shard>, u64) {
        let hash = record_hash(key, &[]);
        (&self.shards[hash as usize % self.shards.len()], hash)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<u64> {
        let (shard, hash) = self.shard(key);
        let digest = shard.lock().digests.get(&hash).copied();
        digest.filter(|digest| *digest != 0)
    }

    /// Calls `read` and caches the record's digest, unless the record may have been written concurrently.
    pub(super) fn read<T: AsRef<[u8]>, E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        let (shard, hash) = self.shard(key);
        let writes = shard.lock().writes;
        let value = read()?;
        if let Some(record) = &value {
            let digest = records::digest(record.as_ref());
            let mut shard = shard.lock();
            if shard.writes == writes {
                shard.insert(hash, digest);
            }
        }
        Ok(value)
    }

    /// Updates the cache after the store has written the record, or deleted it (`None`).
    pub(super) fn on_written(&self, key: &[u8], record: Option<&[u8]>) {
        let digest = record.map(records::digest);
        let (shard, hash) = self.shard(key);
        let mut shard = shard.lock();
        shard.writes += 1;
        match digest {
            Some(digest) => shard.insert(hash, digest),
            // `remove` would leave a tombstone in the slot, which could make a full table double its size.
            None => drop(shard.digests.get_mut(&hash).map(std::mem::take)),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        let entries = self.shards.iter().map(|shard| shard.lock().digests.capacity());
        (entries.sum::<usize>() * SLOT_BYTES * 8 / 7) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    #[test]
    fn cached_digest_tracks_reads_writes_and_deletes() {
        let cache = DigestCache::new(0);
        assert_eq!(cache.get(b"k"), None);
        cache.read(b"k", || Ok::<_, Infallible>(Some(b"read"))).unwrap();
        assert_eq!(cache.get(b"k"), Some(records::digest(b"read")));
        cache.on_written(b"k", Some(b"written"));
        assert_eq!(cache.get(b"k"), Some(records::digest(b"written")));
        cache.on_written(b"k", None);
        assert_eq!(cache.get(b"k"), None);
    }

    #[test]
    fn read_racing_a_write_does_not_cache_a_stale_digest() {
        for newer in [Some(&b"new"[..]), None] {
            let cache = DigestCache::new(0);
            let read = || {
                cache.on_written(b"k", newer);
                Ok::<_, Infallible>(Some(b"old"))
            };
            cache.read(b"k", read).unwrap();
            assert_eq!(cache.get(b"k"), newer.map(records::digest));
        }
    }

    #[test]
    fn digest_cache_stays_within_its_capacity() {
        const BYTES: usize = 300_000;
        let cache = DigestCache::new(BYTES);
        for number in 0..100_000_u32 {
            cache.on_written(&number.to_be_bytes(), Some(b"record"));
            cache.on_written(&(number / 2).to_be_bytes(), None);
        }
        let bytes = cache.bytes() as usize;
        assert!((BYTES * 9 / 10..=BYTES).contains(&bytes), "{bytes}");
    }
}
