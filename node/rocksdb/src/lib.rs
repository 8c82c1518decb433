//! The crate `rocksdb`, linked with RocksDB's own release, or with one that was compiled for this processor
//! (`ROCKSDB_COMPILE=1`). `build.rs` finds the library.

pub use rocksdb::*;

/// The version of RocksDB, and which build of it this program has: that decides how fast the program is.
pub const BUILD: &str = env!("DYNAMO_ROCKSDB_BUILD");

// SAFETY: both are in `without_disk.c`, take nothing, and touch only a variable of their own thread.
unsafe extern "C" {
    safe fn dynamo_avoid_disk();
    safe fn dynamo_needed_disk() -> bool;
}

/// Looks a key up in RocksDB's memory and in the kernel's page cache. None: only the disk can tell.
pub fn get_without_disk<'a>(
    db: &'a DB,
    family: &ColumnFamily,
    key: &[u8],
    options: &ReadOptions,
) -> Option<Result<Option<DBPinnableSlice<'a>>, Error>> {
    dynamo_avoid_disk();
    let found = db.get_pinned_cf_opt(family, key, options);
    (!dynamo_needed_disk()).then_some(found)
}
