//! Stores the [promises](Promises) of conditional operations, as one metadata record per partition.

use std::ops::{Bound, RangeInclusive};

use dynamo_core::{
    conditional::{Ballot, Promises},
    wire::{DecodeError, Reader},
};

use crate::{Batch, KeySpace, Store, StoreError, format, keys::meta, scan_all};

const PROMISE_FORMAT: u8 = 1;

/// Adds the promise of `ballot` for `partition` to a batch.
pub fn put(batch: &mut Batch, partition: &RangeInclusive<u64>, ballot: Ballot) {
    let key = meta::promise(partition);
    let payload = [&ballot.round.to_be_bytes()[..], &ballot.owner.to_be_bytes()].concat();
    let value = format::seal(PROMISE_FORMAT, &key, &payload);
    batch.put(KeySpace::Meta, key, value);
}

/// Loads all promises. May block on disk I/O.
///
/// # Errors
/// If the store cannot be read or a promise is corrupt. The node must not vote without its promises.
pub fn load(store: &dyn Store) -> Result<Promises, StoreError> {
    let (first, last) = (meta::promise(&(0..=0)), meta::promise(&(u64::MAX..=u64::MAX)));
    let range = (Bound::Included(first.as_ref()), Bound::Included(last.as_ref()));
    let operation = || "reading a promise".to_owned();
    let mut promises = Promises::default();
    for (key, value) in scan_all(store, KeySpace::Meta, range)? {
        let payload = format::open(PROMISE_FORMAT, &key, &value, operation)?.payload;
        let (mut hashes, mut fields) = (
            Reader::new(key.slice(meta::PROMISE.len()..)),
            Reader::new(payload),
        );
        let mut decode = || -> Result<_, DecodeError> {
            let (round, owner) = (u32::from_be_bytes(fields.array()?), fields.fixed_u64()?);
            Ok((hashes.fixed_u64()?..=hashes.fixed_u64()?, Ballot { round, owner }))
        };
        let (partition, ballot) = decode().map_err(|error| StoreError::Damaged {
            operation: operation(),
            reason: error.to_string(),
        })?;
        promises.inherit(&partition, ballot);
    }
    Ok(promises)
}

#[cfg(test)]
mod tests {
    use dynamo_core::types::KeyHash;

    use super::*;
    use crate::memory::MemoryStore;

    /// A forgotten promise would let the node issue the same fencing tokens again.
    #[test]
    fn promises_are_loaded_from_all_pages() {
        let (mut store, mut batch) = (MemoryStore::new(), Batch::new());
        store.has_short_pages = true;
        put(&mut batch, &(0..=u64::MAX), Ballot { round: 7, owner: 0 });
        put(&mut batch, &(1 << 63..=u64::MAX), Ballot { round: 8, owner: 9 });
        store.write(batch, true).unwrap();
        let promises = load(&store).unwrap();
        assert_eq!(
            (promises.round(KeyHash(0)), promises.round(KeyHash(u64::MAX))),
            (7, 8)
        );
    }

    /// This layout is on users' disks. Add assertions if needed, but never change existing ones.
    #[test]
    fn promise_layout_is_stable_and_corruption_is_an_error() {
        let (store, partition) = (MemoryStore::new(), 1 << 63..=u64::MAX);
        let mut batch = Batch::new();
        put(&mut batch, &partition, Ballot { round: 7, owner: 9 });
        let change = batch.changes()[0].clone();
        let value = change.value.unwrap();
        assert_eq!(
            change.key[..],
            *b"promise/\x80\0\0\0\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff"
        );
        assert_eq!((value[0], &value[5..]), (1, &b"\0\0\0\x07\0\0\0\0\0\0\0\x09"[..]));
        store.write(batch, true).unwrap();
        let promises = load(&store).unwrap();
        assert_eq!(
            (promises.round(KeyHash(0)), promises.round(KeyHash(u64::MAX))),
            (0, 7)
        );

        let mut batch = Batch::new();
        batch.put(KeySpace::Meta, change.key, value.slice(..value.len() - 1));
        store.write(batch, true).unwrap();
        assert!(matches!(load(&store), Err(StoreError::Damaged { .. })));
    }
}
