//! Local storage: an ordered key-value [`Store`], and the single writer that modifies it.
//!
//! ```text
//!   request ──▶ writer (queue, serial, group commit) ──▶ Store ◀── reads, scans (any thread)
//!                 reads, coordinates or merges, encodes    rocks: RocksDB, one write-ahead log
//!                                                          memory: in-memory equivalent, for tests
//!                                                          buffered: either, behind a write buffer
//! ```
//!
//! A node has two stores, each with its own writer: one for its own data, and one for the [`hints`] that it
//! holds for other nodes.
//!
//! Modules in reading order:
//!
//! - [`keys`] and [`format`](mod@format): the only modules that define byte layouts.
//! - [`records`]: reading key states.
//! - [`metadata`]: the node's identity, incarnation and gossip view.
//! - [`rocks`], [`memory`] and [`buffered`]: the store implementations.
//! - [`run`]: bulk ingestion.
//! - [`writer`] and [`hints`]: the write path.
//! - [`receipts`] and [`promises`]: the state behind safe retries and conditional writes.
//! - [`staging`]: the state of a restore, and its staged records.
//! - [`trees`]: Merkle trees of the records.
//! - [`bucket_sizes`]: the stored bytes per bucket.
//! - [`gc_schedule`]: the records that garbage collection must read.
//! - [`observer`]: passes record changes on to the trees, garbage collection and watches.
//! - [`checkpoint`]: saves the trees, sizes and schedules, so that a start does not read the records.
//! - [`quarantine`] and [`salvage`]: quarantining unusable stores, and reading them afterwards.
//! - [`listing_index`]: the per-bucket index for listings.

use std::{
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use bytes::Bytes;

pub mod keys;

pub mod format;

pub mod records;

pub mod metadata;

pub mod listing_index;

pub mod directory;

pub mod rocks;

pub mod memory;

pub mod run;

pub mod buffered;

pub mod writer;

pub mod hints;

pub mod receipts;

pub mod promises;

pub mod staging;

pub mod trees;

pub mod bucket_sizes;

pub mod gc_schedule;

pub mod observer;

pub mod checkpoint;

pub mod quarantine;

pub mod salvage;

#[cfg(test)]
pub(crate) mod conformance;

pub use hints::HintStore;
pub use keys::DataKey;
pub use rocks::RocksStore;
pub use run::SortedRun;
pub use writer::Writer;

/// An ordered key-value store with one write-ahead log. Paper: §5 (the pluggable persistence component).
///
/// Methods block on disk I/O. Every implementation must follow these rules, which `conformance` tests:
///
/// 1. A batch is atomic across all its key spaces: readers and crash recovery see all of it or none of it.
/// 2. Batches take effect in the order of the `write` calls. Concurrent calls have no keys in common, and take
///    effect in some order. A read that starts after `write` returns sees the batch.
/// 3. A crash leaves a *prefix* of that order: a batch never survives without all earlier batches.
/// 4. Once `write(.., sync: true)` or `sync()` returns, all batches up to that point survive a power failure.
///    An unsynced batch survives a process crash, but not a power failure.
/// 5. Everything in a newly opened store is durable, so the caller may report recovered data as synced.
/// 6. After `write` or `sync` fails, the state of that batch and of earlier unsynced batches is unknown. The
///    caller must not retry or acknowledge them: the process exits and reopens the store.
/// 7. A read error is never reported as a missing key.
pub trait Store: Send + Sync + 'static {
    /// Returns the value of a key, or `None` if the key does not exist.
    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Like [`Store::get`], but never blocks on disk I/O, so an async task may call it.
    fn get_cached(&self, space: KeySpace, key: &[u8]) -> Result<CacheLookup, StoreError>;

    /// Returns the [digest](records::digest) of a record in [`KeySpace::Data`], if the digest is cached.
    fn digest(&self, _key: &[u8]) -> Option<u64> {
        None
    }

    /// Writes a batch. With `sync`, also makes this batch and all earlier batches durable.
    fn write(&self, batch: Batch, sync: bool) -> Result<(), StoreError>;

    /// Like an unsynced [`Store::write`], but never stalls on flushes or compactions, so an async task may
    /// call it. Returns false, without writing, if the write would stall.
    fn try_write(&self, _batch: &Batch) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Makes all earlier writes durable. Concurrent writes are allowed.
    fn sync(&self) -> Result<(), StoreError>;

    /// Returns one page of a range in ascending key order, from a consistent snapshot. The page may end before
    /// `limit`: only [`Page::done`] shows that the range is exhausted.
    fn scan(&self, space: KeySpace, range: KeyRange<'_>, limit: ScanLimit) -> Result<Page, StoreError>;

    /// Returns the values of ascending `keys` from a consistent snapshot, with `None` for a missing key.
    /// Always reads the first key, and stops once the values total `bytes`. Large requests do not evict
    /// cached data.
    fn get_sorted(
        &self,
        space: KeySpace,
        keys: &[Bytes],
        bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError>;

    /// Writes records of [`KeySpace::Data`] to a synced file outside the database. Keys must be strictly
    /// ascending. Returns `None` if there are no records or the store is not file-based.
    fn write_run(
        &self,
        _records: &mut dyn Iterator<Item = (Bytes, Bytes)>,
    ) -> Result<Option<SortedRun>, StoreError> {
        Ok(None)
    }

    /// Adds a file of sorted records from [`Store::write_run`] to the store, atomically and durably. Existing
    /// records within the file's key range keep their values, and their keys are returned. Returns `None` and
    /// changes nothing if those records exceed [`run::OVERLAP_MAX`]. The caller must prevent concurrent
    /// writes.
    fn ingest_run(&self, _run: &SortedRun) -> Result<Option<Vec<Bytes>>, StoreError> {
        Ok(None)
    }

    /// Moves the contents of the write-ahead log into table files, so that the next start has no log to replay.
    fn flush_log(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Reclaims the disk space of deleted and overwritten values in steps, while `should_continue` returns
    /// true. Returns false if it was stopped early. Concurrent writes are allowed.
    fn reclaim_space(&self, _should_continue: &dyn Fn() -> bool) -> Result<bool, StoreError> {
        Ok(true)
    }

    /// Like [`Store::reclaim_space`], for the keys from `first` to `last` in one step.
    fn reclaim_range(&self, _space: KeySpace, _first: &[u8], _last: &[u8]) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns the approximate size of [`KeySpace::Data`].
    fn estimate(&self) -> Result<SizeEstimate, StoreError>;

    /// Returns the store's statistics since it was opened, or zeros if it collects none.
    fn counters(&self) -> StoreCounters {
        StoreCounters::default()
    }

    /// Returns the store's health. Cheap enough to call several times per second.
    fn health(&self) -> Result<StoreHealth, StoreError>;

    /// Returns the sequence number: the total number of key changes ever written to this store. It persists
    /// across restarts, so a reopened store whose number is below an earlier synced number has lost writes.
    /// Each change counts once, by the time its batch's `write` returns.
    fn sequence(&self) -> u64;

    /// Returns true if calls may block on disk I/O, so that async tasks must run them on another thread. A
    /// non-blocking store is called only from async tasks, so that results do not depend on thread
    /// scheduling.
    fn is_blocking(&self) -> bool {
        true
    }

    /// Returns the simulator's hooks, or `None` outside the simulator. Simulated stores do not block.
    fn simulation(&self) -> Option<&dyn memory::Simulation> {
        None
    }
}

/// Runs `work` for an async task: on the blocking thread pool if `is_blocking` is true, otherwise inline.
///
/// # Errors
/// Fails if the blocking task panicked or was cancelled.
pub async fn run_blocking<T: Send + 'static>(
    is_blocking: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    if is_blocking {
        tokio::task::spawn_blocking(work).await
    } else {
        Ok(work())
    }
}

/// Runs a read on a store for an async task, without blocking the runtime. See [`run_blocking`].
///
/// # Errors
/// Fails if the store cannot be read.
pub async fn read_store<T: Send + 'static>(
    store: &Arc<dyn Store>,
    operation: &str,
    read: impl FnOnce(&dyn Store) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    let (is_blocking, store) = (store.is_blocking(), Arc::clone(store));
    run_blocking(is_blocking, move || read(&*store))
        .await
        .unwrap_or_else(|error| {
            Err(StoreError::Io {
                operation: operation.to_owned(),
                reason: format!("the task ended early: {error}"),
            })
        })
}

/// A separate key space within a store. All key spaces share one write-ahead log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeySpace {
    /// The key space of the records themselves: each key's values and version metadata, by data key.
    Data,
    /// The key space of this node's per-record write counters (epoch entries), by data key. They are never
    /// sent to other nodes.
    Epochs,
    /// Metadata records (format, identity, incarnation, gossip view and others), and the [listing
    /// index](listing_index).
    Meta,
    /// Marks on records that are about to be garbage collected, by data key.
    Marks,
}

impl KeySpace {
    pub const ALL: [Self; 4] = [Self::Data, Self::Epochs, Self::Meta, Self::Marks];

    /// Returns the key space's name, for error messages and metric labels.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Data => "data",
            Self::Epochs => "epochs",
            Self::Meta => "meta",
            Self::Marks => "marks",
        }
    }
}

/// The result of a lookup that does no disk I/O.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheLookup {
    /// The value, or `None` if the key definitely does not exist.
    Hit(Option<Bytes>),
    /// A cache miss. The caller must use [`Store::get`].
    Miss,
}

/// A sequence of puts and deletes that is applied atomically and in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    changes: Vec<KeyChange>,
    /// The values that some changes replace, by ascending index of the change.
    bases: Vec<(usize, Bytes)>,
    bytes: usize,
}

/// One entry of a [`Batch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyChange {
    pub space: KeySpace,
    pub key: Bytes,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
}

impl Batch {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn put(&mut self, space: KeySpace, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.push(KeyChange {
            space,
            key: key.into(),
            value: Some(value.into()),
        });
    }

    /// Puts an encoded record into [`KeySpace::Data`]. `previous` must be the key's value immediately before
    /// this change, or `None` if that is unknown. A store may then write only the difference.
    pub fn replace_record(&mut self, key: Bytes, previous: Option<Bytes>, record: Bytes) {
        if let Some(previous) = previous.filter(|_| dynamo_core::patch::is_patchable(&record)) {
            self.bases.push((self.changes.len(), previous));
        }
        self.put(KeySpace::Data, key, record);
    }

    fn has_bases(&self) -> bool {
        !self.bases.is_empty()
    }

    /// Returns the value that the change at `index` replaces, if the change can be written as a patch.
    fn base_of(&self, index: usize) -> Option<&Bytes> {
        let position = self.bases.binary_search_by_key(&index, |(index, _)| *index);
        Some(&self.bases[position.ok()?].1)
    }

    /// Deletes a key. Deleting a missing key is not an error.
    pub fn delete(&mut self, space: KeySpace, key: impl Into<Bytes>) {
        self.push(KeyChange {
            space,
            key: key.into(),
            value: None,
        });
    }

    /// Appends all changes of `other` to this batch.
    pub fn append(&mut self, other: Self) {
        let (offset, bases) = (self.changes.len(), other.bases.into_iter());
        self.bases
            .extend(bases.map(|(index, base)| (offset + index, base)));
        self.bytes += other.bytes;
        self.changes.extend(other.changes);
    }

    /// Returns the changes in order.
    pub fn changes(&self) -> &[KeyChange] {
        &self.changes
    }

    /// Returns true if the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the total size of the keys and values, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn push(&mut self, change: KeyChange) {
        self.bytes += change.key.len() + change.value.as_ref().map_or(0, Bytes::len);
        self.changes.push(change);
    }
}

/// The lower and upper bound of a key range.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Collects values until they total `bytes`, as [`Store::get_sorted`] requires.
fn collect_up_to_bytes(
    values: impl Iterator<Item = Result<Option<Bytes>, StoreError>>,
    bytes: usize,
) -> Result<Vec<Option<Bytes>>, StoreError> {
    let (mut collected, mut total_bytes) = (Vec::new(), 0);
    for value in values {
        let value = value?;
        total_bytes += value.as_ref().map_or(0, Bytes::len);
        collected.push(value);
        if total_bytes >= bytes {
            break;
        }
    }
    Ok(collected)
}

fn range_contains(range: &KeyRange<'_>, key: &[u8]) -> bool {
    RangeBounds::<[u8]>::contains(range, key)
}

/// Returns all entries of a range that is known to be small, even if the store ends its pages early.
fn scan_all(
    store: &dyn Store,
    space: KeySpace,
    range: KeyRange<'_>,
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    let no_limit = ScanLimit {
        entries: usize::MAX,
        bytes: usize::MAX,
    };
    let mut entries: Vec<(Bytes, Bytes)> = Vec::new();
    loop {
        let start = entries.last().map_or(range.0, |(key, _)| Bound::Excluded(key));
        let page = store.scan(space, (start, range.1), no_limit)?;
        entries.extend(page.entries);
        if page.done {
            return Ok(entries);
        }
    }
}

/// The size limits of a page. A page may end earlier, and always includes its first entry.
#[derive(Debug, Clone, Copy)]
pub struct ScanLimit {
    /// Maximum number of entries. Must be at least 1.
    pub entries: usize,
    /// The page ends once its keys and values total this many bytes.
    pub bytes: usize,
}

/// One page of a range scan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// Keys and values, in ascending key order.
    pub entries: Vec<(Bytes, Bytes)>,
    /// True if the range has no more entries.
    pub done: bool,
}

/// The approximate size of a store's data, on disk and in memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SizeEstimate {
    /// The estimated number of records in the store.
    pub keys: u64,
    /// Size of the keys and values as stored, after compression.
    pub bytes: u64,
}

/// A store's statistics since it was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreCounters {
    /// The number of point lookups in the store, whether or not the key was found.
    pub reads: u64,
    /// The total size of the values that lookups in the store returned, in bytes.
    pub read_bytes: u64,
    /// The number of write batches that the store has applied.
    pub batches: u64,
    /// The number of puts and deletes that the store has applied.
    pub changes: u64,
    /// Bytes written to the write-ahead log.
    pub log_bytes: u64,
    /// Syncs of the write-ahead log.
    pub log_syncs: u64,
}

/// A store's self-reported health.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreHealth {
    /// Number of failed flushes and compactions since the store was opened. After any such failure the
    /// process must exit and reopen the store.
    pub background_errors: u64,
    /// True if the store's files were deleted or replaced since it was opened. Writes to the open files still
    /// succeed, but are lost when the process exits.
    pub files_removed: bool,
    /// True if writes are stalled because flushes or compactions are too far behind.
    pub writes_stopped: bool,
    /// The rate to which writes are throttled, or 0 if they are not throttled.
    pub delayed_write_bytes_per_s: u64,
    /// Memory used by the store's caches and write buffers.
    pub memory_bytes: u64,
    /// The space on the underlying disk, or `None` for an in-memory store.
    pub disk: Option<DiskUsage>,
}

/// The free and total space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes available to this process.
    pub free_bytes: u64,
    /// Total size of the file system.
    pub total_bytes: u64,
}

impl StoreHealth {
    /// Returns true if the store has failed permanently. Treat this like a write error.
    pub fn has_failed(&self) -> bool {
        self.background_errors > 0 || self.files_removed
    }
}

/// An error from an operation on an open store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// An I/O error from the operating system or the storage engine.
    #[error("{operation}: {reason}")]
    Io {
        /// The failed operation, with its key space and record.
        operation: String,
        /// The underlying error message.
        reason: String,
    },
    /// The disk has failed to read a block of an open file.
    #[error("{operation}: {reason}")]
    Unreadable {
        /// The failed operation, with its key space and record.
        operation: String,
        /// The underlying error message.
        reason: String,
    },
    /// The stored bytes are corrupt.
    #[error(
        "{operation}: the stored bytes are damaged ({reason}); the record must come from another replica"
    )]
    Damaged {
        /// The failed operation, with its key space and record.
        operation: String,
        /// The integrity check that failed.
        reason: String,
    },
    /// The record was written by a newer release.
    #[error(
        "{operation}: it has format version {found}, this release knows up to {known}; start the release that wrote it"
    )]
    NewerFormat {
        /// The failed operation, with its key space and record.
        operation: String,
        /// The record's format version.
        found: u8,
        /// The newest format version that this release supports.
        known: u8,
    },
}

impl StoreError {
    /// Returns the kind of error as a metric label: `io`, `damaged` or `newer_format`.
    pub const fn label(&self) -> &'static str {
        match self {
            Self::Io { .. } | Self::Unreadable { .. } => "io",
            Self::Damaged { .. } => "damaged",
            Self::NewerFormat { .. } => "newer_format",
        }
    }
}
