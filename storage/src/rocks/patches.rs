//! Stores a small change of a large record as a [patch](dynamo_core::patch), in a RocksDB merge operand. RocksDB
//! applies the patches when it reads, flushes or compacts the record, so all readers get whole records.
//!
//! A release before format generation 4 has no merge operator. If it were started on the store by mistake, it
//! would treat a patch in the write-ahead log as corruption and discard the rest of the log. Before its first
//! patch, a store therefore gets a downgrade guard: an empty column family, which those releases reject.

use std::sync::atomic::{
    AtomicBool,
    Ordering::{Acquire, Release},
};

use bytes::Bytes;
use dynamo_core::patch;
use parking_lot::Mutex;
use rocksdb::{MergeOperands, Options};

use super::{RocksStore, store_error, write_options};
use crate::{Batch, KeyChange, StoreError, format, keys::meta};

/// The name of the column family that keeps older releases from opening the store.
pub(super) const DOWNGRADE_GUARD_FAMILY: &str = "patches";
/// On average, one in this many versions of a record is stored whole. This bounds the number of patches that
/// a read applies.
const WHOLE_RECORD_INTERVAL: u8 = 64;

/// Allows patches once the store has its downgrade guard.
pub(super) struct PatchGate {
    has_downgrade_guard: AtomicBool,
    /// Held while the downgrade guard is created, because several writer shards may need it at once.
    creation_lock: Mutex<()>,
}

impl PatchGate {
    pub(super) fn new(has_downgrade_guard: bool) -> Self {
        Self {
            has_downgrade_guard: AtomicBool::new(has_downgrade_guard),
            creation_lock: Mutex::default(),
        }
    }

    /// Returns true if `batch` could contain patches, but the store has no downgrade guard yet.
    pub(super) fn needs_downgrade_guard(&self, batch: &Batch) -> bool {
        batch.has_bases() && !self.has_downgrade_guard.load(Acquire)
    }

    /// Returns the patch to store for the change at `index` of `batch`, or `None` to store the whole value.
    pub(super) fn patch(&self, batch: &Batch, index: usize, change: &KeyChange) -> Option<Bytes> {
        let (base, record) = (batch.base_of(index)?, change.value.as_ref()?);
        // The second byte of a record belongs to its checksum, so the choice needs no state.
        let is_due_whole = record.get(1)?.is_multiple_of(WHOLE_RECORD_INTERVAL);
        (self.has_downgrade_guard.load(Acquire) && !is_due_whole).then(|| patch::diff(base, record))?
    }
}

impl RocksStore {
    /// Durably makes the store unreadable for releases that cannot apply patches.
    pub(super) fn create_downgrade_guard(&self) -> Result<(), StoreError> {
        let _lock = self.patches.creation_lock.lock();
        if self.patches.has_downgrade_guard.load(Acquire) {
            return Ok(());
        }
        let operation = || "enabling patches of large records".to_owned();
        // The marker comes first, so that an older release reports the store as newer and not as foreign.
        let marker = format::encode_marker(format::STORE_FORMAT);
        self.db
            .put_opt(meta::FORMAT, marker, &write_options(true))
            .map_err(|error| store_error(operation(), &error))?;
        rocksdb::create_unused_family(&self.db, DOWNGRADE_GUARD_FAMILY).map_err(|reason| StoreError::Io {
            operation: operation(),
            reason,
        })?;
        self.patches.has_downgrade_guard.store(true, Release);
        Ok(())
    }
}

/// Lets a column family with these options read patches.
pub(super) fn set_merge_operator(options: &mut Options) {
    // A failed merge would fail a compaction, and with it the store. An empty value is instead reported as a
    // corrupt record when it is decoded, and is then repaired from another replica.
    let apply = |_: &[u8], base: Option<&[u8]>, patches: &MergeOperands| {
        let record = base.and_then(|base| patch::apply(base, patches, u32::MAX as usize));
        Some(record.unwrap_or_default())
    };
    // Patches are not combined without their base.
    let combine = |_: &[u8], _: Option<&[u8]>, _: &MergeOperands| None;
    options.set_merge_operator("dynamo.patch", apply, combine);
}

/// Like [`set_merge_operator`], but skips patches of another base, so the result can be an earlier version of
/// the record. A rebuilt store lacks the patches of lost tables, and replays patches that were already flushed.
pub(super) fn set_lenient_merge_operator(options: &mut Options) {
    let apply = |_: &[u8], base: Option<&[u8]>, patches: &MergeOperands| {
        let Some(mut record) = base.map(<[u8]>::to_vec) else {
            return Some(Vec::new());
        };
        for operand in patches {
            if let Some(patched) = patch::apply(&record, [operand], u32::MAX as usize) {
                record = patched;
            }
        }
        Some(record)
    };
    let combine = |_: &[u8], _: Option<&[u8]>, _: &MergeOperands| None;
    options.set_merge_operator("dynamo.patch", apply, combine);
}

#[cfg(test)]
mod tests;
