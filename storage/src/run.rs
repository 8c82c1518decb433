//! Sorted runs: files of records that a store ingests atomically. Paper: §6.2 (strategy 3: partitions are
//! transferred as files).

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use dynamo_core::types::KeyHash;

use super::ScanLimit;

/// Limit on the existing records within the key range of a file that is bulk-ingested. The store reads those
/// records while all writes are blocked.
pub const OVERLAP_MAX: ScanLimit = ScanLimit {
    entries: 65_536,
    bytes: 32 << 20,
};

/// A synced file of sorted records, staged for [`Store::ingest_run`](super::Store::ingest_run). The file is
/// deleted on drop, or after a crash when the store is next opened.
#[derive(Debug)]
pub struct SortedRun {
    path: PathBuf,
    /// The first and the last key.
    key_bounds: (Bytes, Bytes),
    bytes: u64,
    /// A separate file with the records' [listing index](super::listing_index) entries.
    entries: Option<Box<SortedRun>>,
    /// The key hashes of the records, in ascending order.
    hashes: Vec<KeyHash>,
}

impl SortedRun {
    /// Creates the handle for a file whose first record is `first` with `value`.
    pub(super) fn new(path: PathBuf, first: Bytes, value: &[u8]) -> Self {
        Self {
            path,
            bytes: (first.len() + value.len()) as u64,
            key_bounds: (first.clone(), first),
            entries: None,
            hashes: Vec::new(),
        }
    }

    pub(super) fn with_index(mut self, entries: Option<Self>, hashes: Vec<KeyHash>) -> Self {
        (self.entries, self.hashes) = (entries.map(Box::new), hashes);
        self
    }

    pub(super) fn has_hash(&self, hash: KeyHash) -> bool {
        self.hashes.binary_search(&hash).is_ok()
    }

    pub(super) fn entries(&self) -> Option<&Self> {
        self.entries.as_deref()
    }

    /// Updates the sorted run's size and last key after the record with key `last` was appended to its file.
    pub(super) fn extend(&mut self, last: Bytes, value: &[u8]) {
        self.bytes += (last.len() + value.len()) as u64;
        self.key_bounds.1 = last;
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn key_bounds(&self) -> (&Bytes, &Bytes) {
        (&self.key_bounds.0, &self.key_bounds.1)
    }

    /// Returns the total size of the keys and values, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for SortedRun {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), %error, "failed to delete a sorted run file; the next start will delete it");
        }
    }
}
