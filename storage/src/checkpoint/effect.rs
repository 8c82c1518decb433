//! The effect of a record's change on the derived state, and its encoding in the log.
//!
//! ```text
//!   effect   flags ‖ key hash, 8 bytes ‖ old size ‖ new size ‖ [tree change, 8 bytes] ‖ [due time] ‖ [expiry]
//!            ‖ [bucket, unless it is that of the previous effect]
//! ```

use bytes::Bytes;
use dynamo_core::{
    anti_entropy::record_hash,
    types::KeyHash,
    version::KeyState,
    wire::{DecodeError, Reader, put_bytes, put_varint},
};

use crate::{
    bucket_sizes::record_bytes,
    keys::{bucket_of, hash_of},
    observer::GarbageTracker,
    writer::{PreviousRecord, RecordChange},
};

const HAS_TREE_CHANGE: u8 = 1;
const HAS_DUE_TIME: u8 = 2;
const HAS_EXPIRY: u8 = 4;
const HAS_BUCKET: u8 = 8;

/// The effect of one record's change on the Merkle trees, the bucket sizes and the schedules of garbage collection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordEffect {
    pub(crate) hash: KeyHash,
    pub(crate) bucket: Bytes,
    /// The wrapping difference of the record's hashes. `None` if the previous record was unreadable.
    pub(crate) tree_change: Option<u64>,
    pub(crate) old_bytes: u64,
    pub(crate) new_bytes: u64,
    pub(crate) due_ms: Option<u64>,
    pub(crate) expiry_due_ms: Option<u64>,
}

impl RecordEffect {
    /// Returns the effect of adding a record that did not exist. It shares no memory with the arguments, except the
    /// bucket name of `previous`.
    pub fn of_insertion(
        garbage: &GarbageTracker,
        (key, encoded): (&[u8], &[u8]),
        state: &KeyState,
        previous: Option<&Self>,
    ) -> Self {
        let bucket = bucket_of(key).as_bytes();
        let shared = previous
            .map(|previous| previous.bucket.clone())
            .filter(|shared| shared == bucket);
        Self {
            hash: hash_of(key),
            bucket: shared.unwrap_or_else(|| Bytes::copy_from_slice(bucket)),
            tree_change: Some(record_hash(key, encoded)),
            old_bytes: 0,
            new_bytes: record_bytes(key, encoded.len()),
            due_ms: garbage.earliest_due_ms(state),
            expiry_due_ms: garbage.expiry_due_ms(state),
        }
    }

    pub(super) fn of_change(garbage: &GarbageTracker, change: &RecordChange) -> Self {
        let key = change.storage_key.as_bytes();
        let hash_and_size = |state: Option<&Bytes>| {
            state.map_or((0, 0), |state| {
                (record_hash(key, state), record_bytes(key, state.len()))
            })
        };
        let old = match &change.before {
            PreviousRecord::Known(before) => Some(hash_and_size(before.as_ref())),
            PreviousRecord::Summarized(summary) => {
                Some((summary.tree_hash, record_bytes(key, summary.bytes as usize)))
            }
            PreviousRecord::Unreadable => None,
        };
        let ((new_hash, new_bytes), state) = (hash_and_size(change.after.as_ref()), change.state.as_ref());
        Self {
            hash: hash_of(key),
            bucket: key.slice_ref(bucket_of(key).as_bytes()),
            tree_change: old.map(|(old_hash, _)| new_hash.wrapping_sub(old_hash)),
            old_bytes: old.map_or(0, |(_, old_bytes)| old_bytes),
            new_bytes,
            due_ms: state.and_then(|state| garbage.earliest_due_ms(state)),
            expiry_due_ms: state.and_then(|state| garbage.expiry_due_ms(state)),
        }
    }

    pub(crate) fn bucket(&self) -> &str {
        std::str::from_utf8(&self.bucket).unwrap_or_default()
    }
}

pub(super) fn encode(effects: &[RecordEffect], out: &mut Vec<u8>) {
    let mut bucket: &[u8] = &[];
    for effect in effects {
        let has_bucket = std::mem::replace(&mut bucket, &effect.bucket) != effect.bucket;
        let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        out.push(
            flag(HAS_TREE_CHANGE, effect.tree_change.is_some())
                | flag(HAS_DUE_TIME, effect.due_ms.is_some())
                | flag(HAS_EXPIRY, effect.expiry_due_ms.is_some())
                | flag(HAS_BUCKET, has_bucket),
        );
        out.extend(effect.hash.0.to_be_bytes());
        put_varint(out, effect.old_bytes);
        put_varint(out, effect.new_bytes);
        if let Some(change) = effect.tree_change {
            out.extend(change.to_be_bytes());
        }
        for time_ms in [effect.due_ms, effect.expiry_due_ms].into_iter().flatten() {
            put_varint(out, time_ms);
        }
        if has_bucket {
            put_bytes(out, bucket);
        }
    }
}

pub(super) fn decode(reader: &mut Reader) -> Result<Vec<RecordEffect>, DecodeError> {
    let (mut effects, mut bucket) = (Vec::new(), Bytes::new());
    while reader.remaining() > 0 {
        let flags = reader.byte()?;
        let has = |flag: u8| flags & flag != 0;
        effects.push(RecordEffect {
            hash: KeyHash(reader.fixed_u64()?),
            old_bytes: reader.varint()?,
            new_bytes: reader.varint()?,
            tree_change: has(HAS_TREE_CHANGE).then(|| reader.fixed_u64()).transpose()?,
            due_ms: has(HAS_DUE_TIME).then(|| reader.varint()).transpose()?,
            expiry_due_ms: has(HAS_EXPIRY).then(|| reader.varint()).transpose()?,
            bucket: {
                if has(HAS_BUCKET) {
                    bucket = reader.bytes()?;
                }
                bucket.clone()
            },
        });
    }
    Ok(effects)
}
