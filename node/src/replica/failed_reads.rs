//! Remembers a read that has hit unreadable or corrupt blocks, so that
//! [`corruption`](crate::maintenance::corruption) can find out whether the error persists.

use std::{ops::RangeInclusive, sync::Arc};

use dynamo_core::types::KeyHash;
use dynamo_storage::{DataKey, ScanLimit, Store, StoreError, keys::HashRange, records};
use parking_lot::Mutex;

/// A scan that covers the blocks of a read.
#[derive(Clone)]
pub(crate) struct FailedRead {
    /// A key hash in the partition that was read.
    hash: KeyHash,
    range: HashRange,
    limit: ScanLimit,
}

impl FailedRead {
    pub(super) fn new(hashes: &RangeInclusive<u64>, after: Option<&DataKey>, limit: ScanLimit) -> Self {
        Self {
            hash: KeyHash(*hashes.start()),
            range: super::records::range(hashes, after),
            limit,
        }
    }

    /// Reads the blocks. Blocks on disk I/O.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) fn run(&self, store: &dyn Store) -> Result<(), StoreError> {
        records::scan_encoded(store, &self.range, self.limit).map(drop)
    }
}

/// The first failed read that has not succeeded since, and whether it has failed again. One read suffices,
/// because the remedy is to replace the whole store.
#[derive(Clone, Default)]
pub(crate) struct FailedReads(Arc<Mutex<Option<(FailedRead, bool)>>>);

impl FailedReads {
    /// Records a failed read, if `error` concerns the stored blocks.
    pub(super) fn report(&self, error: &StoreError, scan: impl FnOnce() -> FailedRead) {
        if matches!(error, StoreError::Unreadable { .. } | StoreError::Damaged { .. }) {
            self.0.lock().get_or_insert_with(|| (scan(), false));
        }
    }

    /// Returns the read to repeat.
    pub(crate) fn pending(&self) -> Option<FailedRead> {
        self.0.lock().as_ref().map(|(scan, _)| scan.clone())
    }

    /// Records the result of repeating the [pending](Self::pending) read.
    pub(crate) fn on_repeated(&self, has_failed: bool) {
        let mut pending = self.0.lock();
        *pending = pending
            .take()
            .filter(|_| has_failed)
            .map(|(scan, _)| (scan, true));
    }

    /// Returns the position of a read that has failed at least twice.
    pub(super) fn confirmed(&self) -> Option<KeyHash> {
        let pending = self.0.lock();
        let (scan, has_failed_again) = pending.as_ref()?;
        has_failed_again.then_some(scan.hash)
    }
}
