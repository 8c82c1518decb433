//! The RocksDB options that differ from the defaults, with reasons. They keep memory usage and crash recovery
//! predictable. A node with little data stays far below 128 MiB.

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, DataBlockIndexType,
    Error, LogLevel, Options, WriteOptions, statistics::StatsLevel,
};

use crate::KeySpace;

/// The configurable resource limits of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RocksOptions {
    /// Size of the cache of records and digests, in bytes.
    pub record_cache_bytes: usize,
    /// Size of the cache of blocks, indexes and filters, in bytes.
    pub block_cache_bytes: usize,
    /// Total size of the memtables of all key spaces, in bytes.
    pub write_buffer_bytes: usize,
    /// Maximum number of concurrent flushes and compactions.
    pub background_jobs: i32,
    /// Maximum number of open files.
    pub open_files_max: i32,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            record_cache_bytes: 16 << 20,
            block_cache_bytes: 16 << 20,
            write_buffer_bytes: 64 << 20,
            background_jobs: 2,
            open_files_max: 384,
        }
    }
}

impl RocksOptions {
    /// Shrinks the write buffers on a small disk. The write-ahead log is preallocated to their size
    /// (`DBImpl::GetWalPreallocateBlockSize`), even when the disk is full and only deletes are accepted.
    /// `reserve` is the disk space that writes leave free, in bytes.
    pub(super) fn fit_to_reserve(self, reserve: u64) -> Self {
        let buffers = usize::try_from(reserve / 8).unwrap_or(usize::MAX);
        Self {
            write_buffer_bytes: self.write_buffer_bytes.min(buffers.max(1 << 20)),
            ..self
        }
    }
}

pub(super) fn family_name(space: KeySpace) -> &'static str {
    match space {
        KeySpace::Data => "data",
        KeySpace::Epochs => "epochs",
        KeySpace::Marks => "marks",
        // Every database has the default column family, which would otherwise be unused.
        KeySpace::Meta => "default",
    }
}

/// Maximum total size of the write-ahead logs. Above it the oldest memtables are flushed, which bounds the
/// replay at startup.
const LOG_BYTES_MAX: u64 = 256 << 20;

/// SST file and compaction sizes in bytes, derived from the disk space that writes leave free (`reserve`).
///
/// A compaction writes its output before it deletes its input, and running out of space ends the process
/// ([`StoreHealth::background_errors`](crate::StoreHealth)). Each compaction must therefore fit into half of
/// the reserve. Deletes may use the other half.
#[derive(Debug, Clone, Copy)]
pub(super) struct CompactionSizes {
    /// Target size of one SST file.
    file: u64,
    /// Target size of the base level, the first level without overlapping files. An L0 compaction reads all
    /// of it.
    level: u64,
    /// Maximum size in bytes of a compaction other than from L0. It also limits where the files of higher
    /// levels are split.
    pub(super) compaction: u64,
}

impl CompactionSizes {
    pub(super) fn for_reserve(reserve: u64) -> Self {
        if reserve >= 1 << 30 {
            // RocksDB's defaults, except for `compaction`, which defaults to 25 files.
            return Self {
                file: 64 << 20,
                level: 256 << 20,
                compaction: 512 << 20,
            };
        }
        Self {
            file: reserve / 16,
            level: reserve / 8,
            compaction: reserve / 4,
        }
    }
}

/// Lets the batches of all writer shards share one log write and sync. RocksDB adds an eighth of this size to a
/// small batch (`WriteThread::EnterAsBatchGroupLeader`); the default is 1 MiB. The Rust binding has no setter.
const GROUP_ALL_SHARDS: &str = "max_write_batch_group_size_bytes=268435456";

/// Returns the database-wide options. `reserve` is the disk space that writes leave free, in bytes.
///
/// # Errors
/// Fails if RocksDB does not recognize an option.
pub(super) fn database_options(options: RocksOptions, reserve: u64) -> Result<Options, Error> {
    let mut database = Options::default().get_options_from_string(GROUP_ALL_SHARDS)?;
    database.create_if_missing(true);
    database.create_missing_column_families(true);
    // Recovery stops at the first torn log record, which leaves a prefix of the writes. RocksDB flushes the
    // replayed writes to synced files before the database opens (its default). Log files are not recycled,
    // because in a recycled log a corrupt record in the middle looks like the end.
    database.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    database.set_recycle_log_file_num(0);
    database.set_track_and_verify_wals_in_manifest(true);
    database.set_paranoid_checks(true);
    // With manual flushing, a killed process would lose acknowledged writes.
    database.set_manual_wal_flush(false);
    database.set_max_total_wal_size(LOG_BYTES_MAX.min(reserve / 2));
    // Start kernel writeback early, so that a sync has little left to write.
    database.set_wal_bytes_per_sync(512 << 10);
    database.set_bytes_per_sync(1 << 20);
    database.set_db_write_buffer_size(options.write_buffer_bytes);
    database.set_max_background_jobs(options.background_jobs);
    database.set_max_open_files(options.open_files_max);
    // RocksDB's info log: warnings only, two files of 1 MiB.
    database.set_log_level(LogLevel::Warn);
    database.set_max_log_file_size(1 << 20);
    database.set_keep_log_file_num(2);
    // Collect counters only, because histograms and timers are expensive.
    database.enable_statistics();
    database.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
    database.set_stats_dump_period_sec(0);
    database.set_stats_persist_period_sec(0);
    Ok(database)
}

/// Adds flushed blocks to the block cache. Recently written data is often read next, so each flush would
/// otherwise cause disk reads, which must be handed to another thread. Compaction output is not cached,
/// because a large compaction would evict hot blocks.
const CACHE_FLUSHED_BLOCKS: &str = "block_based_table_factory={prepopulate_block_cache=kFlushOnly}";

/// Returns the column family options for a key space.
///
/// # Errors
/// Fails if RocksDB does not recognize an option.
pub(super) fn family_options(
    space: KeySpace,
    options: RocksOptions,
    reserve: u64,
    cache: &Cache,
) -> Result<Options, Error> {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    // In format 6, a block's checksum also covers its offset in the file.
    table.set_format_version(6);
    // Every put first looks up the existing version, which is a miss for a new key. Bloom filters therefore
    // cover whole keys on all levels, including the last. The listing index needs no filter, because it is
    // only read by range.
    if space != KeySpace::Meta {
        table.set_bloom_filter(10.0, false);
        table.set_whole_key_filtering(true);
    }
    // A file's index and filter take half a megabyte. Once those of all files exceed the cache, each get
    // would read them in full. With partitioning it reads 4 KiB of each
    // (https://github.com/facebook/rocksdb/wiki/Partitioned-Index-Filters).
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_data_block_index_type(DataBlockIndexType::BinaryAndHash);

    let mut family = Options::default();
    family.set_block_based_table_factory(&table);
    let buffer_bytes = match space {
        KeySpace::Data => options.write_buffer_bytes / 2,
        KeySpace::Epochs | KeySpace::Meta => options.write_buffer_bytes / 8,
        KeySpace::Marks => 1 << 20,
    };
    family.set_write_buffer_size(buffer_bytes);
    family.set_max_write_buffer_number(3);
    family.set_memtable_prefix_bloom_ratio(0.02);
    family.set_memtable_whole_key_filtering(true);
    family.set_level_compaction_dynamic_level_bytes(true);
    let sizes = CompactionSizes::for_reserve(reserve);
    family.set_max_bytes_for_level_base(sizes.level);
    family.set_target_file_size_base(sizes.file);
    family.set_max_compaction_bytes(sizes.compaction);
    // L0 files are rewritten soon, so compressing them costs more than it saves.
    let (none, lz4) = (DBCompressionType::None, DBCompressionType::Lz4);
    family.set_compression_per_level(&[none, lz4, lz4, lz4, lz4, lz4, lz4]);
    if space == KeySpace::Meta {
        return Ok(family);
    }
    // The Rust binding has no setter for this option.
    family.get_options_from_string(CACHE_FLUSHED_BLOCKS)
}

pub(super) fn write_options(sync: bool) -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(sync);
    options
}

/// Returns write options that fail instead of stalling on flushes or compactions.
pub(super) fn no_stall_write_options() -> WriteOptions {
    let mut options = write_options(false);
    options.set_no_slowdown(true);
    options
}
