//! The RocksDB implementation of [`Store`]. A store is one database with one write-ahead log, and each key
//! space is a column family.
//!
//! `options` has the tuning. `open` validates the directory and explains why one is rejected.

use std::{
    fmt::{self, Debug},
    fs, io,
    ops::Bound,
    os::unix::fs::MetadataExt as _,
    path::Path,
};

use bytes::Bytes;
use rocksdb::{
    CStrLike, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBPinnableSlice, Direction, Env, ErrorKind,
    IteratorMode, Options, ReadOptions, WriteBatch, WriteOptions, get_without_disk, properties,
    statistics::Ticker,
};

use super::{
    Batch, CacheLookup, DiskUsage, KeyRange, KeySpace, Page, ScanLimit, SizeEstimate, SortedRun, Store,
    StoreCounters, StoreError, StoreHealth, collect_up_to_bytes, format, keys, range_contains,
    writer::free_bytes_min,
};

mod corruption;

mod digests;

mod open;

mod options;

mod patches;

pub(crate) mod rebuild;

mod reclaim;

mod record_cache;

mod runs;

pub use open::{OpenError, ReadOnlyStore};
pub use options::RocksOptions;

use open::{check_column_families, directory_error, format_error, open_error, prepare_directory};
use options::{
    CompactionSizes, database_options, family_name, family_options, no_stall_write_options, write_options,
};
use patches::{DOWNGRADE_GUARD_FAMILY, PatchGate};
use record_cache::RecordCache;
use runs::RunFiles;

/// A multi-key read adds its blocks to RocksDB's block cache only if it has at most this many keys.
const CACHE_FILL_KEYS: usize = 64;

/// A RocksDB store. Only one process at a time can have a directory open.
pub struct RocksStore {
    db: DB,
    /// Retained because RocksDB's statistics are read through the options.
    options: Options,
    block_cache: Cache,
    record_cache: RecordCache,
    read_options: ReadOptions,
    synced_options: WriteOptions,
    unsynced_options: WriteOptions,
    no_stall_options: WriteOptions,
    runs: RunFiles,
    patches: PatchGate,
    /// Maximum total size of the memtables, which is also the space that a new write-ahead log preallocates.
    buffers_bytes: u64,
    sizes: CompactionSizes,
    /// The [inode](lock_inode) of the lock file when the store was opened.
    lock_inode: u64,
}

impl RocksStore {
    /// Opens the store in a directory, creating it if needed. Replays the write-ahead log after a crash. All
    /// data that is readable afterwards is durable.
    ///
    /// # Errors
    /// Fails if the directory cannot be used. See [`OpenError`].
    pub fn open(path: &Path, options: RocksOptions) -> Result<Self, OpenError> {
        Self::open_database(None, path, options)
    }

    /// Like [`RocksStore::open`], with a custom RocksDB environment such as a fault-injecting file system.
    ///
    /// # Errors
    /// Same as [`RocksStore::open`].
    pub fn open_on(env: &Env, path: &Path, options: RocksOptions) -> Result<Self, OpenError> {
        Self::open_database(Some(env), path, options)
    }

    fn open_database(env: Option<&Env>, path: &Path, options: RocksOptions) -> Result<Self, OpenError> {
        prepare_directory(path)?;
        corruption::check_logs(path, corruption::LogReplay::Recovery)?;
        let reserve = disk_usage(path).map_or(0, |disk| free_bytes_min(disk.total_bytes));
        // Some file systems do not report their size.
        let reserve = if reserve == 0 { u64::MAX } else { reserve };
        let options = options.fit_to_reserve(reserve);
        let mut database = database_options(options, reserve).map_err(|error| open_error(path, &error))?;
        let block_cache = Cache::new_hyper_clock_cache(options.block_cache_bytes, 0);
        let family = |space| {
            family_options(space, options, reserve, &block_cache).map_err(|error| open_error(path, &error))
        };
        let mut runs = family(KeySpace::Data)?;
        if let Some(env) = env {
            database.set_env(env);
            runs.set_env(env);
        }
        let has_downgrade_guard = check_column_families(path, &database)?;
        let descriptor = |space| {
            let mut options = family(space)?;
            if space == KeySpace::Data {
                patches::set_merge_operator(&mut options);
            }
            Ok(ColumnFamilyDescriptor::new(family_name(space), options))
        };
        let guard = has_downgrade_guard.then(|| {
            Ok(ColumnFamilyDescriptor::new(
                DOWNGRADE_GUARD_FAMILY,
                Options::default(),
            ))
        });
        let families: Result<Vec<_>, OpenError> =
            KeySpace::ALL.into_iter().map(descriptor).chain(guard).collect();
        let db =
            DB::open_cf_descriptors(&database, path, families?).map_err(|error| open_error(path, &error))?;
        let store = Self {
            db,
            options: database,
            block_cache,
            record_cache: RecordCache::new(options.record_cache_bytes),
            read_options: ReadOptions::default(),
            synced_options: write_options(true),
            unsynced_options: write_options(false),
            no_stall_options: no_stall_write_options(),
            runs: RunFiles::open(path, runs).map_err(|error| directory_error(path, &error))?,
            patches: PatchGate::new(has_downgrade_guard),
            buffers_bytes: options.write_buffer_bytes as u64,
            sizes: CompactionSizes::for_reserve(reserve),
            lock_inode: lock_inode(path).map_err(|error| directory_error(path, &error))?,
        };
        format::check_or_initialize(&store).map_err(|source| format_error(path, source))?;
        Ok(store)
    }

    fn family(&self, space: KeySpace) -> Result<&ColumnFamily, StoreError> {
        self.db
            .cf_handle(family_name(space))
            .ok_or_else(|| StoreError::Io {
                operation: format!("using space {}", space.name()),
                reason: "its column family is not open".to_owned(),
            })
    }

    fn encode(&self, batch: &Batch) -> Result<WriteBatch, StoreError> {
        let mut writes = WriteBatch::default();
        for (index, change) in batch.changes().iter().enumerate() {
            let family = self.family(change.space)?;
            match (self.patches.patch(batch, index, change), &change.value) {
                (Some(patch), _) => writes.merge_cf(family, &change.key, patch),
                (None, Some(value)) => writes.put_cf(family, &change.key, value),
                (None, None) => writes.delete_cf(family, &change.key),
            }
        }
        Ok(writes)
    }

    fn int_property(&self, space: KeySpace, property: impl CStrLike + Debug) -> Result<u64, StoreError> {
        let operation = format!("reading the RocksDB property {property:?}");
        let value = self.db.property_int_value_cf(self.family(space)?, property);
        value
            .map(Option::unwrap_or_default)
            .map_err(|error| store_error(operation, &error))
    }
}

impl Store for RocksStore {
    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let family = self.family(space)?;
        self.record_cache.get(space, key, || {
            copy_value(
                space,
                key,
                self.db.get_pinned_cf_opt(family, key, &self.read_options),
            )
        })
    }

    fn get_cached(&self, space: KeySpace, key: &[u8]) -> Result<CacheLookup, StoreError> {
        let family = self.family(space)?;
        let result = self.record_cache.get(space, key, || {
            // `Err(None)` means a cache miss, not a failure.
            let result = get_without_disk(&self.db, family, key, &self.read_options).ok_or(None)?;
            copy_value(space, key, result).map_err(Some)
        });
        match result {
            Ok(value) => Ok(CacheLookup::Hit(value)),
            Err(None) => Ok(CacheLookup::Miss),
            Err(Some(error)) => Err(error),
        }
    }

    fn digest(&self, key: &[u8]) -> Option<u64> {
        self.record_cache.digest(key)
    }

    fn write(&self, batch: Batch, sync: bool) -> Result<(), StoreError> {
        let options = if sync {
            &self.synced_options
        } else {
            &self.unsynced_options
        };
        if self.patches.needs_downgrade_guard(&batch) {
            self.create_downgrade_guard()?;
        }
        let writes = self.encode(&batch)?;
        let written = self
            .record_cache
            .write(&batch, || self.db.write_opt(writes, options));
        written.map_err(|error| write_error(&batch, sync, &error))
    }

    fn try_write(&self, batch: &Batch) -> Result<bool, StoreError> {
        if self.patches.needs_downgrade_guard(batch) {
            return Ok(false);
        }
        let writes = self.encode(batch)?;
        match self
            .record_cache
            .write(batch, || self.db.write_opt(writes, &self.no_stall_options))
        {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(false),
            Err(error) => Err(write_error(batch, false, &error)),
        }
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.db
            .flush_wal(true)
            .map_err(|error| store_error("syncing the write-ahead log".to_owned(), &error))
    }

    fn scan(&self, space: KeySpace, range: KeyRange<'_>, limit: ScanLimit) -> Result<Page, StoreError> {
        let mut options = ReadOptions::default();
        // A full scan reads each block once, and must not evict the blocks that point reads use.
        let is_checkpoint = matches!(range.0, Bound::Included(key) | Bound::Excluded(key) if key.starts_with(keys::meta::CHECKPOINT));
        options.fill_cache(space == KeySpace::Meta && !is_checkpoint);
        if let Bound::Excluded(end) = range.1 {
            options.set_iterate_upper_bound(end);
        }
        let mode = match range.0 {
            Bound::Included(key) | Bound::Excluded(key) => IteratorMode::From(key, Direction::Forward),
            Bound::Unbounded => IteratorMode::Start,
        };
        let mut page = Page {
            entries: Vec::new(),
            done: true,
        };
        let mut bytes = 0;
        for entry in self.db.iterator_cf_opt(self.family(space)?, options, mode) {
            let (key, value) =
                entry.map_err(|error| store_error(format!("listing space {}", space.name()), &error))?;
            if !range_contains(&range, &key) {
                if matches!(range.0, Bound::Excluded(start) if start == key.as_ref()) {
                    continue;
                }
                break;
            }
            if !page.entries.is_empty() && (page.entries.len() >= limit.entries || bytes >= limit.bytes) {
                page.done = false;
                break;
            }
            bytes += key.len() + value.len();
            page.entries.push((key.into(), value.into()));
        }
        Ok(page)
    }

    fn get_sorted(
        &self,
        space: KeySpace,
        keys: &[Bytes],
        bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        let mut options = ReadOptions::default();
        // Cache small requests like point reads. Large requests would evict the blocks that point reads use.
        options.fill_cache(keys.len() <= CACHE_FILL_KEYS);
        let mut cursor = self.db.raw_iterator_cf_opt(self.family(space)?, options);
        let values = keys.iter().map(|key| {
            // The requested key is often the next one, and `next` is cheaper than `seek`.
            if cursor.key().is_some_and(|cursor| cursor < key) {
                cursor.next();
            }
            if cursor.key() != Some(key) {
                cursor.seek(key);
            }
            cursor
                .status()
                .map_err(|error| store_error(format!("reading records of space {}", space.name()), &error))?;
            let value = cursor.item().filter(|(actual_key, _)| actual_key == key);
            Ok(value.map(|(_, value)| Bytes::copy_from_slice(value)))
        });
        collect_up_to_bytes(values, bytes)
    }

    fn write_run(
        &self,
        records: &mut dyn Iterator<Item = (Bytes, Bytes)>,
    ) -> Result<Option<SortedRun>, StoreError> {
        self.runs.write(records)
    }

    fn ingest_run(&self, run: &SortedRun) -> Result<Option<Vec<Bytes>>, StoreError> {
        self.ingest(run)
    }

    fn reclaim_range(&self, space: KeySpace, first: &[u8], last: &[u8]) -> Result<(), StoreError> {
        self.compact(space, (Some(first), Some(last)))
    }

    fn flush_log(&self) -> Result<(), StoreError> {
        self.flush_memtables()
    }

    fn reclaim_space(&self, should_continue: &dyn Fn() -> bool) -> Result<bool, StoreError> {
        self.reclaim(should_continue)
    }

    fn estimate(&self) -> Result<SizeEstimate, StoreError> {
        Ok(SizeEstimate {
            keys: self.int_property(KeySpace::Data, properties::ESTIMATE_NUM_KEYS)?,
            bytes: self.int_property(KeySpace::Data, properties::LIVE_SST_FILES_SIZE)?
                + self.int_property(KeySpace::Data, properties::CUR_SIZE_ALL_MEM_TABLES)?,
        })
    }

    fn counters(&self) -> StoreCounters {
        let ticker = |ticker| self.options.get_ticker_count(ticker);
        StoreCounters {
            reads: ticker(Ticker::NumberKeysRead),
            read_bytes: ticker(Ticker::BytesRead),
            batches: ticker(Ticker::WriteDoneBySelf) + ticker(Ticker::WriteDoneByOther),
            changes: ticker(Ticker::NumberKeysWritten),
            log_bytes: ticker(Ticker::WalFileBytes),
            log_syncs: ticker(Ticker::WalFileSynced),
        }
    }

    fn health(&self) -> Result<StoreHealth, StoreError> {
        let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
        if lock_inode(self.db.path()).map_or_else(is_missing, |inode| inode != self.lock_inode) {
            return Ok(StoreHealth {
                files_removed: true,
                ..StoreHealth::default()
            });
        }
        let mut health = StoreHealth {
            memory_bytes: self.block_cache.get_usage() as u64 + self.record_cache.bytes(),
            disk: Some(disk_usage(self.db.path())?),
            ..StoreHealth::default()
        };
        // RocksDB counts the errors of all column families on the default family
        // (`DBImpl::BackgroundCallFlush` in 11.8).
        health.background_errors = self.int_property(KeySpace::Meta, properties::BACKGROUND_ERRORS)?;
        // Write stalls are database-wide, so any column family reports them.
        health.writes_stopped = self.int_property(KeySpace::Data, properties::IS_WRITE_STOPPED)? > 0;
        health.delayed_write_bytes_per_s =
            self.int_property(KeySpace::Data, properties::ACTUAL_DELAYED_WRITE_RATE)?;
        for space in KeySpace::ALL {
            health.memory_bytes += self.int_property(space, properties::SIZE_ALL_MEM_TABLES)?;
        }
        Ok(health)
    }

    fn sequence(&self) -> u64 {
        self.db.latest_sequence_number()
    }
}

/// Returns the inode of the lock file of the store in `path`. RocksDB keeps that file open until the store is closed
/// (`PosixFileSystem::LockFile` in 11.8), so no other file can get its inode.
fn lock_inode(path: &Path) -> io::Result<u64> {
    Ok(fs::metadata(path.join("LOCK"))?.ino())
}

/// Returns the free and total space of the file system that contains `path`.
fn disk_usage(path: &Path) -> Result<DiskUsage, StoreError> {
    let stats = rustix::fs::statvfs(path).map_err(|error| StoreError::Io {
        operation: format!("reading the free disk space of {}", path.display()),
        reason: error.to_string(),
    })?;
    Ok(DiskUsage {
        // `f_bavail` excludes the blocks reserved for root.
        free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
        total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
    })
}

impl Debug for RocksStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksStore")
            .field("path", &self.db.path())
            .finish_non_exhaustive()
    }
}

fn copy_value(
    space: KeySpace,
    key: &[u8],
    result: Result<Option<DBPinnableSlice<'_>>, rocksdb::Error>,
) -> Result<Option<Bytes>, StoreError> {
    let value = result.map_err(|error| store_error(describe_read(space, key), &error))?;
    Ok(value.map(|value| Bytes::copy_from_slice(&value)))
}

fn describe_read(space: KeySpace, key: &[u8]) -> String {
    match space {
        // Client keys must not appear in logs. The hash is enough to find the record.
        KeySpace::Data | KeySpace::Epochs | KeySpace::Marks => {
            format!("reading space {} at hash {}", space.name(), keys::hash_of(key))
        }
        KeySpace::Meta => format!("reading the {} record", String::from_utf8_lossy(key)),
    }
}

fn write_error(batch: &Batch, sync: bool, error: &rocksdb::Error) -> StoreError {
    let verb = if sync { "syncing" } else { "writing" };
    let operation = format!("{verb} a batch of {} changes", batch.changes().len());
    store_error(operation, error)
}

fn store_error(operation: String, error: &rocksdb::Error) -> StoreError {
    let reason = error.to_string();
    if error.kind() == ErrorKind::Corruption {
        StoreError::Damaged { operation, reason }
    } else if reason.contains("While pread") {
        let reason = format!("{reason}; {}", crate::quarantine::READ_ERROR_REMEDY);
        StoreError::Unreadable { operation, reason }
    } else {
        StoreError::Io { operation, reason }
    }
}

#[cfg(test)]
mod tests;
