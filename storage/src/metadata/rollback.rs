//! Persistent metadata for rollback detection: peer confirmation and the store's snapshot timestamp.
//!
//! ```text
//!   as-of   timestamp ‖ confirmed time, both Unix milliseconds as varints. Written with the gossip view,
//!           and before the node agrees to tombstone garbage collection. Older releases write and read
//!           only the timestamp
//! ```

use bytes::Bytes;
use dynamo_core::wire::{Reader, put_varint};

use crate::{Batch, KeySpace, Store, StoreError, format, keys::meta};

const RECORD_FORMAT: u8 = 1;
/// Metadata key of the snapshot timestamp, a time up to which the store's data is known to be current. Older
/// releases ignore this key.
const SNAPSHOT_TIME_KEY: &[u8] = b"as-of";

/// The time at which the store was last known to be current, in Unix milliseconds. 0 stands for unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SnapshotTime {
    /// The data is at least this recent. After a rollback, this shows how old the data is.
    pub as_of_ms: u64,
    /// A time that has certainly passed. Unlike `as_of_ms`, it never comes from an unconfirmed clock.
    pub confirmed_ms: u64,
}

/// Returns a batch that records that one peer has found no rollback of this store. Keeps the record of the
/// previous incarnation and its recovered sequence number, because the remaining peers still have to check
/// it.
pub fn partly_confirmed_batch() -> Batch {
    meta_batch(meta::CONFIRMED, &[])
}

/// Returns a batch that deletes the record of the previous incarnation and its recovered sequence number.
/// Used once data loss has been established.
pub fn clear_previous_incarnation_batch() -> Batch {
    let mut batch = Batch::new();
    batch.delete(KeySpace::Meta, meta::PREVIOUS_INCARNATION);
    batch
}

/// Returns a batch that records the store's snapshot time.
pub fn snapshot_time_batch(time: SnapshotTime) -> Batch {
    let mut bytes = Vec::new();
    put_varint(&mut bytes, time.as_of_ms);
    put_varint(&mut bytes, time.confirmed_ms);
    meta_batch(SNAPSHOT_TIME_KEY, &bytes)
}

/// Reads the store's snapshot time.
///
/// # Errors
/// Fails if the record is unreadable or corrupt.
pub fn read_snapshot_time(store: &dyn Store) -> Result<SnapshotTime, StoreError> {
    let Some(value) = store.get(KeySpace::Meta, SNAPSHOT_TIME_KEY)? else {
        return Ok(SnapshotTime::default());
    };
    let checked = format::open(RECORD_FORMAT, SNAPSHOT_TIME_KEY, &value, || {
        "reading the store's snapshot timestamp".to_owned()
    })?;
    let mut reader = Reader::new(checked.payload);
    Ok(SnapshotTime {
        as_of_ms: reader.varint().unwrap_or_default(),
        confirmed_ms: reader.varint().unwrap_or_default(),
    })
}

fn meta_batch(key: &'static [u8], payload: &[u8]) -> Batch {
    let mut batch = Batch::new();
    batch.put(
        KeySpace::Meta,
        Bytes::from_static(key),
        format::seal(RECORD_FORMAT, key, payload),
    );
    batch
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryStore;

    #[test]
    fn timestamp_of_an_older_release_confirms_no_time() {
        let (store, as_of_ms) = (MemoryStore::new(), 100);
        for (batch, confirmed_ms) in [
            (meta_batch(SNAPSHOT_TIME_KEY, &[100]), 0),
            (
                snapshot_time_batch(SnapshotTime {
                    as_of_ms,
                    confirmed_ms: 7,
                }),
                7,
            ),
        ] {
            store.write(batch, false).unwrap();
            assert_eq!(
                read_snapshot_time(&store).unwrap(),
                SnapshotTime {
                    as_of_ms,
                    confirmed_ms
                }
            );
        }
    }
}
