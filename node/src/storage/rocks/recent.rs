//! A cache of whole records that were read or written lately. A look-up in RocksDB costs several times as
//! much: it searches a write buffer and a block, and each step reads memory that is in no cache of the
//! processor.

use std::time::Duration;

use bytes::Bytes;
use quick_cache::{
    Equivalent, Weighter,
    sync::{Cache, GuardResult},
};

use super::digests::DigestCache;
use crate::storage::{Batch, Space};

/// What an entry takes beside its key and value, roughly.
const ENTRY_BYTES: usize = 192;
/// Of a usual record, to begin with.
const USUAL_BYTES: usize = 1024;
/// Entries that have their place from the start, at most: a large cache takes no memory for data that never come.
const RESERVED_MAX: usize = 1 << 16;

/// The values of [`Space::Data`] and [`Space::Epochs`] that are used most. What is not in it may yet be in the store.
pub(super) struct RecordCache {
    values: Cache<CacheKey, Bytes, Weight>,
    digests: DigestCache,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct CacheKey(Space, Bytes);

/// A [`CacheKey`] that nobody has made yet.
#[derive(Hash)]
struct CacheKeyRef<'a>(Space, &'a [u8]);

impl Equivalent<CacheKey> for CacheKeyRef<'_> {
    fn equivalent(&self, key: &CacheKey) -> bool {
        self.0 == key.0 && self.1 == key.1
    }
}

#[derive(Clone)]
struct Weight;

impl Weighter<CacheKey, Bytes> for Weight {
    fn weight(&self, key: &CacheKey, value: &Bytes) -> u64 {
        (ENTRY_BYTES + key.1.len() + value.len()) as u64
    }
}

impl RecordCache {
    /// A sixth of `bytes` is for digests.
    pub(super) fn new(bytes: usize) -> Self {
        let digests = DigestCache::new(bytes / 6);
        let bytes = bytes - bytes / 6;
        let values = Cache::with_weighter(bytes / USUAL_BYTES, bytes as u64, Weight);
        // Or some writes would wait until it has grown.
        values.reserve((bytes / USUAL_BYTES).min(RESERVED_MAX));
        Self { values, digests }
    }

    pub(super) fn digest(&self, key: &[u8]) -> Option<u64> {
        self.digests.get(key)
    }

    /// A value: the one that is here, or what `look` finds, which is then kept, unless the key is written meanwhile.
    pub(super) fn get<E>(
        &self,
        space: Space,
        key: &[u8],
        look: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        if !keeps(space) {
            return look();
        }
        if let Some(value) = self.values.get(&CacheKeyRef(space, key)) {
            return Ok(Some(value));
        }
        let key = CacheKey(space, Bytes::copy_from_slice(key));
        // Whoever else looks for it now does not wait for this one, nor this one for him.
        let place = match self.values.get_value_or_guard(&key, Some(Duration::ZERO)) {
            GuardResult::Value(value) => return Ok(Some(value)),
            GuardResult::Guard(place) => Some(place),
            GuardResult::Timeout => None,
        };
        let found = match space {
            Space::Data => self.digests.read(&key.1, look)?,
            _ => look()?,
        };
        if let (Some(place), Some(value)) = (place, &found) {
            // Refused if the key has been written since.
            let _ = place.insert(value.clone());
        }
        Ok(found)
    }

    /// Has the store take a batch, and keeps what it puts.
    pub(super) fn write<E>(&self, batch: &Batch, write: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let _removed = self.hold_removed(batch);
        write()?;
        self.written(batch);
        Ok(())
    }

    /// Before the store takes a batch: what it removes is asked of the store alone until this is dropped. A record and its mark go
    /// together; who no longer found the mark, and then the record here, would take it for one that is to stay.
    fn hold_removed(&self, batch: &Batch) -> Vec<impl Sized> {
        let removed = batch.changes().iter().filter(|change| change.value.is_none());
        let keys = removed.map(|change| CacheKey(change.space, change.key.clone()));
        keys.filter(|key| keeps(key.0))
            .map(|key| self.hold(&key))
            .collect()
    }

    fn hold<'a>(&'a self, key: &CacheKey) -> impl Sized + use<'a> {
        loop {
            // Also what somebody is about to put here.
            self.values.remove(key);
            if let GuardResult::Guard(place) = self.values.get_value_or_guard(key, Some(Duration::ZERO)) {
                return place;
            }
        }
    }

    /// The store has taken a batch.
    fn written(&self, batch: &Batch) {
        for change in batch.changes().iter().filter(|change| keeps(change.space)) {
            let key = CacheKey(change.space, change.key.clone());
            match &change.value {
                Some(value) => self.values.insert(key, value.clone()),
                None => drop(self.values.remove(&key)),
            }
            if change.space == Space::Data {
                self.digests.written(&change.key, change.value.as_deref());
            }
        }
    }

    /// Bytes that it holds.
    pub(super) fn bytes(&self) -> u64 {
        self.values.weight() + self.digests.bytes()
    }
}

/// Marks are few, and named records are read once.
fn keeps(space: Space) -> bool {
    matches!(space, Space::Data | Space::Epochs)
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
                Some(value) => batch.put(Space::Data, &b"k"[..], value.as_bytes()),
                None => batch.delete(Space::Data, &b"k"[..]),
            }
        }
        batch
    }

    /// What a read finds where the store has this.
    fn read(recent: &RecordCache, stored: Option<&'static str>) -> Option<Bytes> {
        let look = || Ok::<_, Infallible>(stored.map(Bytes::from));
        recent.get(Space::Data, b"k", look).unwrap()
    }

    #[test]
    fn what_was_written_or_read_is_not_looked_up_again() {
        let recent = RecordCache::new(BYTES);
        assert_eq!(read(&recent, None), None);
        assert_eq!(read(&recent, Some("1")).unwrap(), "1");
        assert_eq!(read(&recent, Some("not looked at")).unwrap(), "1");
        recent.written(&batch(&[Some("2")]));
        assert_eq!(read(&recent, Some("not looked at")).unwrap(), "2");
        recent.written(&batch(&[Some("3"), None]));
        assert_eq!(read(&recent, None), None);
    }

    #[test]
    fn an_old_value_that_was_read_while_the_key_was_written_is_not_kept() {
        for newer in [Some("new"), None] {
            let recent = RecordCache::new(BYTES);
            let found = recent.get(Space::Data, b"k", || {
                recent.written(&batch(&[newer]));
                Ok::<_, Infallible>(Some(Bytes::from("old")))
            });
            assert_eq!(found.unwrap().unwrap(), "old", "it began before the write ended");
            assert_eq!(read(&recent, newer), newer.map(Bytes::from));
        }
    }

    #[test]
    fn what_is_being_removed_is_asked_of_the_store() {
        let recent = RecordCache::new(BYTES);
        recent.written(&batch(&[Some("1")]));
        let removal = batch(&[None]);
        let held = recent.hold_removed(&removal);
        assert_eq!(read(&recent, Some("still there")).unwrap(), "still there");
        assert_eq!(read(&recent, None), None);
        recent.written(&removal);
        drop(held);
        assert_eq!(read(&recent, None), None);
    }

    #[test]
    fn it_holds_no_more_than_it_may() {
        let recent = RecordCache::new(BYTES);
        for number in 0..10_000_u32 {
            let mut batch = Batch::new();
            batch.put(Space::Data, number.to_be_bytes().to_vec(), vec![0; 1024]);
            recent.written(&batch);
        }
        let bytes = recent.bytes() as usize;
        assert!((BYTES / 2..=BYTES).contains(&bytes), "{bytes}");
    }
}
