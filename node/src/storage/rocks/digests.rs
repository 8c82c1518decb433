//! A cache of the digests of records. Of the three replicas that a get involves, two only say whether their
//! copy equals the coordinator's. A digest takes 20 bytes, so they can say it for far more records than they
//! could keep whole. See docs/adr/0018.

use std::collections::HashMap;

use dynamo_core::entropy::record_hash;
use parking_lot::Mutex;

use crate::storage::records;

/// A `HashMap` of 4,096 slots takes this many entries before it grows (`bucket_mask_to_capacity` of hashbrown).
const SHARD_ENTRIES: usize = 3584;
/// An entry and a control byte for each slot.
const SHARD_BYTES: usize = 4096 * 17;

pub(super) struct DigestCache {
    shards: Box<[Mutex<Shard>]>,
}

#[derive(Default)]
struct Shard {
    /// By the hash of the key; 0 for a record that was removed. Two keys with one hash replace each other's
    /// digest, which then equals nobody's copy.
    digests: HashMap<u64, u64>,
    writes: u64,
}

impl Shard {
    fn insert(&mut self, hash: u64, digest: u64) {
        if self.digests.len() == SHARD_ENTRIES && !self.digests.contains_key(&hash) {
            // Each key that is still in use returns with its next read.
            self.digests.clear();
        }
        self.digests.insert(hash, digest);
    }
}

impl DigestCache {
    /// It grows to `bytes` as records come.
    pub(super) fn new(bytes: usize) -> Self {
        let shards = (0..(bytes / SHARD_BYTES).max(1)).map(|_| Mutex::default());
        Self {
            shards: shards.collect(),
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

    /// Reads a record with `read`, and keeps its digest unless the record may have been written meanwhile.
    pub(super) fn read<T: AsRef<[u8]>, E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        let (shard, hash) = self.shard(key);
        let writes = shard.lock().writes;
        let found = read()?;
        if let Some(record) = &found {
            let digest = records::digest(record.as_ref());
            let mut shard = shard.lock();
            if shard.writes == writes {
                shard.insert(hash, digest);
            }
        }
        Ok(found)
    }

    /// The store has taken this record, or removed it.
    pub(super) fn written(&self, key: &[u8], record: Option<&[u8]>) {
        let digest = record.map(records::digest);
        let (shard, hash) = self.shard(key);
        let mut shard = shard.lock();
        shard.writes += 1;
        match digest {
            Some(digest) => shard.insert(hash, digest),
            // `remove` leaves a mark in its slot, for which a full table would double its size.
            None => drop(shard.digests.get_mut(&hash).map(std::mem::take)),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        let entries = self.shards.iter().map(|shard| shard.lock().digests.capacity());
        (entries.sum::<usize>() * SHARD_BYTES / SHARD_ENTRIES) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    #[test]
    fn a_digest_follows_its_record() {
        let cache = DigestCache::new(0);
        assert_eq!(cache.get(b"k"), None);
        cache.read(b"k", || Ok::<_, Infallible>(Some(b"read"))).unwrap();
        assert_eq!(cache.get(b"k"), Some(records::digest(b"read")));
        cache.written(b"k", Some(b"written"));
        assert_eq!(cache.get(b"k"), Some(records::digest(b"written")));
        cache.written(b"k", None);
        assert_eq!(cache.get(b"k"), None);
    }

    #[test]
    fn the_digest_of_a_record_that_was_replaced_while_it_was_read_is_not_kept() {
        for newer in [Some(&b"new"[..]), None] {
            let cache = DigestCache::new(0);
            let read = || {
                cache.written(b"k", newer);
                Ok::<_, Infallible>(Some(b"old"))
            };
            cache.read(b"k", read).unwrap();
            assert_eq!(cache.get(b"k"), newer.map(records::digest));
        }
    }

    #[test]
    fn it_holds_no_more_than_it_may() {
        let cache = DigestCache::new(4 * SHARD_BYTES);
        for number in 0..100_000_u32 {
            cache.written(&number.to_be_bytes(), Some(b"record"));
            cache.written(&(number / 2).to_be_bytes(), None);
        }
        assert_eq!(cache.bytes() as usize, 4 * SHARD_BYTES);
    }
}
