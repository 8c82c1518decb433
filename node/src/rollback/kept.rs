//! What is kept on the disk of comparisons with peers, and of the moment of the data.
//!
//! ```text
//!   as-of   milliseconds since 1970, a varint: the store is no older. Written with the gossip view, and before
//!           the node agrees that deleted keys are removed
//! ```

use bytes::Bytes;
use dynamo_core::wire::{Reader, put_varint};

use crate::storage::{Batch, Space, Store, StoreError, format, keys::meta};

const RECORD_FORMAT: u8 = 1;
/// The moment of the data. Older releases leave it alone.
const AS_OF: &[u8] = b"as-of";

/// Stores that a peer has compared the store, while others may remember more: how much of the life before was found stays.
pub(super) fn compared() -> Batch {
    meta_batch(meta::CONFIRMED, &[])
}

/// Forgets how much of the life before was found, once it is known what it lacks.
pub(crate) fn no_past() -> Batch {
    let mut batch = Batch::new();
    batch.delete(Space::Meta, meta::PAST);
    batch
}

/// Stores that the data are no older than this.
pub(crate) fn as_of(now_ms: u64) -> Batch {
    let mut bytes = Vec::new();
    put_varint(&mut bytes, now_ms);
    meta_batch(AS_OF, &bytes)
}

/// Of which moment the data in a store are, in milliseconds since 1970; 0: not known.
///
/// # Errors
/// If the store cannot be read.
pub(crate) fn as_of_in(store: &dyn Store) -> Result<u64, StoreError> {
    let Some(value) = store.get(Space::Meta, AS_OF)? else {
        return Ok(0);
    };
    let opened = format::open(RECORD_FORMAT, AS_OF, &value, || {
        "reading the moment of the data".to_owned()
    });
    Ok(Reader::new(opened?.payload).varint().unwrap_or_default())
}

/// For people.
pub(crate) fn moment(ms: u64) -> String {
    if ms == 0 {
        return "not known".to_owned();
    }
    let seconds = i64::try_from(ms / 1000).unwrap_or_default();
    prost_types::Timestamp { seconds, nanos: 0 }.to_string()
}

fn meta_batch(key: &'static [u8], payload: &[u8]) -> Batch {
    let mut batch = Batch::new();
    batch.put(
        Space::Meta,
        Bytes::from_static(key),
        format::seal(RECORD_FORMAT, key, payload),
    );
    batch
}
