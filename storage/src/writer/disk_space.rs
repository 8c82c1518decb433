//! Admission control by free disk space. The writer stops accepting data before the disk is full, because
//! RocksDB does not recover from a full disk.
//!
//! ```text
//!   free bytes   free_bytes_min        3/4            1/2                                0
//!   accepted     everything  │  tombstones, removals   │  removals  │  only swaps (mark or purge a record)
//! ```
//!
//! Clients can therefore still delete data on a full disk, and deletes of nonexistent keys cannot use up the
//! space that real deletes need. The last half of the reserve is for the flushes and compactions that reclaim
//! the space of deleted values.

use dynamo_clock as clock;
use dynamo_core::{disk::free_bytes_min, mutant};

use super::WriteError;
use crate::{DiskUsage, Store};

/// How long a free space reading is cached.
const CHECK_INTERVAL_MS: u64 = 100;
/// A cached free space reading also expires after this many bytes are written.
const CHECK_BYTES: u64 = 16 << 20;

/// Returns true if `bytes` more can be written without using the disk reserve (`reserve`, or the default
/// if `None`), or if the free space is unknown.
pub fn has_free_space(store: &dyn Store, reserve: Option<u64>, bytes: u64) -> bool {
    let disk = store.health().ok().and_then(|health| health.disk);
    disk.is_none_or(|disk| {
        disk.free_bytes.saturating_sub(bytes) >= reserve.unwrap_or_else(|| free_bytes_min(disk.total_bytes))
    })
}

/// A write's effect on disk usage, which determines the free space that it requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceNeed {
    /// The write adds data.
    Data,
    /// The write only records the deletion of values that this node does not have.
    Tombstone,
    /// The write deletes local values, or changes nothing.
    Removal,
}

impl SpaceNeed {
    /// Returns the free bytes required to accept this kind of write. `free_bytes_min` is the requirement for
    /// new data; deletes need less.
    fn required_free_bytes(self, free_bytes_min: u64) -> u64 {
        mutant!("DeletesNeedFreeSpace", return free_bytes_min);
        match self {
            Self::Data => free_bytes_min,
            Self::Tombstone => free_bytes_min / 4 * 3,
            Self::Removal => free_bytes_min / 2,
        }
    }
}

/// Monitors the free space on one store's disk.
pub(super) struct DiskSpaceMonitor {
    free_bytes_min: Option<u64>,
    checked_ms: Option<u64>,
    bytes_since_check: u64,
    /// The latest reading while the disk is too full to accept data, otherwise `None`.
    full: Option<DiskUsage>,
}

impl DiskSpaceMonitor {
    pub(super) fn new(free_bytes_min: Option<u64>) -> Self {
        Self {
            free_bytes_min,
            checked_ms: None,
            bytes_since_check: 0,
            full: None,
        }
    }

    pub(super) fn on_written(&mut self, bytes: usize) {
        self.bytes_since_check += bytes as u64;
    }

    /// Fails if the disk is too full to accept data. While it is full, every call queries the file system.
    pub(super) fn check(&mut self, store: &dyn Store) -> Result<(), WriteError> {
        let now_ms = clock::monotonic_ms();
        let is_fresh = self
            .checked_ms
            .is_some_and(|checked| now_ms.saturating_sub(checked) < CHECK_INTERVAL_MS);
        if self.full.is_none() && is_fresh && self.bytes_since_check < CHECK_BYTES {
            return Ok(());
        }
        self.checked_ms = Some(now_ms);
        self.bytes_since_check = 0;
        // If the free space is unknown, accept the write. The store fails it if the disk is really full.
        let disk = store.health().ok().and_then(|health| health.disk);
        self.full = disk.filter(|disk| disk.free_bytes < self.reserve_bytes(*disk));
        self.admit(SpaceNeed::Data)
    }

    /// Fails if the disk is too full for a write of kind `need`. Uses the reading of the preceding
    /// [`check`](Self::check).
    pub(super) fn admit(&self, need: SpaceNeed) -> Result<(), WriteError> {
        let Some(disk) = self.full else { return Ok(()) };
        let (free_bytes, free_bytes_min) = (
            disk.free_bytes,
            need.required_free_bytes(self.reserve_bytes(disk)),
        );
        if free_bytes >= free_bytes_min {
            return Ok(());
        }
        Err(WriteError::DiskFull {
            free_bytes,
            free_bytes_min,
        })
    }

    /// Returns the space that must be freed before data is accepted again, or `None` if the disk is not full.
    pub(super) fn shortfall(&self) -> Option<Shortfall> {
        self.full.map(|disk| Shortfall {
            bytes: self.reserve_bytes(disk).saturating_sub(disk.free_bytes),
            free_bytes_min: self.reserve_bytes(disk),
        })
    }

    fn reserve_bytes(&self, disk: DiskUsage) -> u64 {
        self.free_bytes_min
            .unwrap_or_else(|| free_bytes_min(disk.total_bytes))
    }
}

/// The number of bytes by which the free space is below the disk reserve.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shortfall {
    pub(super) bytes: u64,
    pub(super) free_bytes_min: u64,
}
