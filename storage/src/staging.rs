//! The durable state of a restore: the member's restore record, and the staging area for the backup's records.
//!
//! Both are in [`KeySpace::Meta`], so that they share the write-ahead log of the data. A chunk is deleted after
//! its records are merged, and a crash therefore loses no record. Older releases ignore these keys.

use std::ops::Bound;

use bytes::Bytes;
use dynamo_core::{
    recovery::Recovery,
    restore::{Restore, RestoreMember, RestorePhase, RestoreRecord, SLICES_MAX, StagedSlice},
    wire::{DecodeError, Reader},
};
use prost::Message;

use crate::{Batch, KeySpace, Store, StoreError, format, keys::meta, metadata, scan_all};

const FORMAT: u8 = 1;

/// Loads the restore record and the progress of the staged slices. May block on disk I/O.
///
/// `suspect` is the persisted recovery state, in which earlier releases kept an unfinished restore. Such a restore
/// is moved to the record. Its records are already in the data, so it can be finished but not cancelled.
///
/// # Errors
/// If the store fails or the state is corrupt.
pub fn load(store: &dyn Store, suspect: &mut Option<Bytes>) -> Result<RestoreMember, StoreError> {
    let mut member = RestoreMember::default();
    if let Some(payload) = read(store, meta::RESTORE_RECORD)? {
        member.record = RestoreRecord::decode(payload).map_err(damaged)?;
    }
    let (first, end) = (meta::staged_slice(0), meta::staged_slice(SLICES_MAX));
    let range = (Bound::Included(first.as_ref()), Bound::Excluded(end.as_ref()));
    for (key, value) in scan_all(store, KeySpace::Meta, range)? {
        let payload = format::open(FORMAT, &key, &value, operation)?.payload;
        let slice = StagedSlice::decode(payload).map_err(damaged)?;
        member.slices.insert(slice.last.slice, slice);
    }
    migrate(store, &mut member.record, suspect)?;
    Ok(member)
}

fn migrate(
    store: &dyn Store,
    record: &mut RestoreRecord,
    suspect: &mut Option<Bytes>,
) -> Result<(), StoreError> {
    let recovery = suspect
        .clone()
        .and_then(|bytes| Recovery::decode(bytes, 0, 0).ok());
    let unfinished = recovery.and_then(|recovery| recovery.legacy_restore());
    let (id, is_filled) = match (unfinished, read(store, meta::RESTORED)?) {
        (Some(unfinished), _) => unfinished,
        // If the record is in progress, an earlier release has completed a restore after a downgrade.
        (None, Some(id)) if record.phase().is_none_or(RestorePhase::is_in_progress) => {
            (Reader::new(id).varint().map_err(damaged)?, true)
        }
        _ => return Ok(()),
    };
    let details = read(store, meta::LEGACY_RESTORE)?.and_then(|bytes| LegacyDetails::parse(bytes).ok());
    let details = details.filter(|details| details.id == id).unwrap_or_default();
    let phase = if is_filled && !details.is_cancelled {
        RestorePhase::Restored
    } else {
        RestorePhase::Merging
    };
    *record = record.with(Restore::legacy(record, id, details.backup, phase));
    if unfinished.is_none() {
        return Ok(());
    }
    *suspect = details.has_lost_data.then(|| Recovery::begin(0, 0).encode());
    let mut batch = record_batch(record);
    batch.append(match suspect {
        Some(recovery) => metadata::suspect_batch(recovery),
        None => metadata::clear_suspect_batch(),
    });
    store.write(batch, true)
}

/// An earlier release's description of its most recent restore.
#[derive(Default)]
struct LegacyDetails {
    id: u64,
    backup: String,
    is_cancelled: bool,
    has_lost_data: bool,
}

impl LegacyDetails {
    const STAGE_CANCELLED: u64 = 3;

    fn parse(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        Ok(Self {
            id: reader.fixed_u64()?,
            backup: String::from_utf8_lossy(&reader.bytes()?).into_owned(),
            is_cancelled: reader.varint()? == Self::STAGE_CANCELLED,
            has_lost_data: reader.byte()? != 0,
        })
    }
}

/// Returns a batch that stores the restore record. A restore in progress supersedes an earlier release's marker.
pub fn record_batch(record: &RestoreRecord) -> Batch {
    let mut batch = Batch::new();
    put(&mut batch, meta::RESTORE_RECORD.into(), &record.encode_to_vec());
    if record.is_in_progress() {
        batch.delete(KeySpace::Meta, meta::RESTORED);
    }
    batch
}

/// Adds the slice's most recent chunk, and its progress, to `batch`.
pub fn put_chunk(batch: &mut Batch, slice: &StagedSlice, chunk: &[u8]) {
    put(
        batch,
        meta::staged_chunk(slice.last.slice, slice.last.index),
        chunk,
    );
    put(
        batch,
        meta::staged_slice(slice.last.slice),
        &slice.encode_to_vec(),
    );
}

/// Returns the slice's first staged chunk. May block on disk I/O.
///
/// # Errors
/// If the store fails, or the chunk is absent or corrupt.
pub fn read_chunk(store: &dyn Store, slice: &StagedSlice) -> Result<Bytes, StoreError> {
    let chunk = read(store, &meta::staged_chunk(slice.last.slice, slice.merged))?;
    chunk.ok_or_else(|| damaged("a staged chunk is absent"))
}

/// Returns a batch that deletes the chunk that `slice` has just merged, and stores its progress.
pub fn merged_batch(slice: &StagedSlice) -> Batch {
    let mut batch = Batch::new();
    batch.delete(
        KeySpace::Meta,
        meta::staged_chunk(slice.last.slice, slice.merged - 1),
    );
    put(
        &mut batch,
        meta::staged_slice(slice.last.slice),
        &slice.encode_to_vec(),
    );
    batch
}

/// Adds the deletion of a slice and its chunks to `batch`.
pub fn delete_slice(batch: &mut Batch, slice: &StagedSlice) {
    for index in slice.chunks() {
        batch.delete(KeySpace::Meta, meta::staged_chunk(slice.last.slice, index));
    }
    batch.delete(KeySpace::Meta, meta::staged_slice(slice.last.slice));
}

/// Frees the disk space of the deleted chunks of the slices up to `last_slice`. Blocks on disk I/O.
///
/// # Errors
/// If the store fails, or the disk is too full for a compaction.
pub fn reclaim(store: &dyn Store, last_slice: u32) -> Result<(), StoreError> {
    let (first, last) = (meta::staged_chunk(0, 0), meta::staged_chunk(last_slice, u32::MAX));
    store.reclaim_range(KeySpace::Meta, &first, &last)
}

fn put(batch: &mut Batch, key: Bytes, payload: &[u8]) {
    let value = format::seal(FORMAT, &key, payload);
    batch.put(KeySpace::Meta, key, value);
}

fn read(store: &dyn Store, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
    let open = |value| Ok(format::open(FORMAT, key, &value, operation)?.payload);
    store.get(KeySpace::Meta, key)?.map(open).transpose()
}

fn operation() -> String {
    "reading the state of a restore".to_owned()
}

fn damaged(reason: impl std::fmt::Display) -> StoreError {
    StoreError::Damaged {
        operation: operation(),
        reason: reason.to_string(),
    }
}

#[cfg(test)]
mod tests;
