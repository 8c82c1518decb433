//! Room on the disk. The writer stops taking data before the disk is full, because RocksDB does not recover
//! from a full disk.
//!
//! ```text
//!   free bytes   free_bytes_min        3/4            1/2                                0
//!   taken        everything  │  tombstones, removals   │  removals  │  nothing but marks and removed records
//! ```
//!
//! So a client that deletes data on a full disk is served, while nobody can spend what this takes on deletes
//! of keys that do not exist. The last half is for flushes and compactions, which give the room of deleted
//! values back.

use super::WriteError;
use crate::{
    clock,
    storage::{Disk, Store},
};

/// How long an answer of the file system holds.
const CHECK_INTERVAL_MS: u64 = 100;
/// After how many bytes written it holds no longer, however young.
const CHECK_BYTES: u64 = 16 << 20;

/// Free bytes that a disk keeps unless the configuration says how many: 5 % of it; at least 64 MiB, for flushes and
/// compactions of what has been acknowledged, but never more than a quarter; and at most 1 GiB.
pub fn free_bytes_min(total_bytes: u64) -> u64 {
    (total_bytes / 20).clamp(64 << 20, 1 << 30).min(total_bytes / 4)
}

/// Whether the disk has room for the given number of additional bytes, as far as the store can say.
pub(crate) fn has_room(store: &dyn Store, least: Option<u64>, bytes: u64) -> bool {
    let disk = store.health().ok().and_then(|health| health.disk);
    disk.is_none_or(|disk| {
        disk.free_bytes.saturating_sub(bytes) >= least.unwrap_or_else(|| free_bytes_min(disk.total_bytes))
    })
}

/// What becomes of the room on the disk with a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceNeed {
    /// It brings data.
    Data,
    /// It brings the word that values are deleted which are not here.
    Tombstone,
    /// Fewer values are stored after it, or the same.
    Removal,
}

impl SpaceNeed {
    /// What must be free for it.
    fn least(self, free_bytes_min: u64) -> u64 {
        match self {
            Self::Data => free_bytes_min,
            Self::Tombstone => free_bytes_min / 4 * 3,
            Self::Removal => free_bytes_min / 2,
        }
    }
}

/// Watches the disk of one store.
pub(super) struct DiskSpace {
    free_bytes_min: Option<u64>,
    checked_ms: Option<u64>,
    written_since: u64,
    /// The disk, while it has no room for data.
    full: Option<Disk>,
}

impl DiskSpace {
    pub(super) fn new(free_bytes_min: Option<u64>) -> Self {
        Self {
            free_bytes_min,
            checked_ms: None,
            written_since: 0,
            full: None,
        }
    }

    pub(super) fn wrote(&mut self, bytes: usize) {
        self.written_since += bytes as u64;
    }

    /// Whether more data may be stored. While they may not, every call asks the file system.
    pub(super) fn check(&mut self, store: &dyn Store) -> Result<(), WriteError> {
        let now_ms = clock::monotonic_ms();
        let fresh = self
            .checked_ms
            .is_some_and(|checked| now_ms.saturating_sub(checked) < CHECK_INTERVAL_MS);
        if self.full.is_none() && fresh && self.written_since < CHECK_BYTES {
            return Ok(());
        }
        self.checked_ms = Some(now_ms);
        self.written_since = 0;
        // A store that cannot say fails its writes if they cannot be made.
        let disk = store.health().ok().and_then(|health| health.disk);
        self.full = disk.filter(|disk| disk.free_bytes < self.least(*disk));
        self.admit(SpaceNeed::Data)
    }

    /// The same for a write of another kind, right after a [`check`](Self::check).
    pub(super) fn admit(&self, need: SpaceNeed) -> Result<(), WriteError> {
        let Some(disk) = self.full else { return Ok(()) };
        let (free_bytes, free_bytes_min) = (disk.free_bytes, need.least(self.least(disk)));
        if free_bytes >= free_bytes_min {
            return Ok(());
        }
        Err(WriteError::DiskFull {
            free_bytes,
            free_bytes_min,
        })
    }

    /// What is missing until data are taken again; none if they are.
    pub(super) fn missing(&self) -> Option<Shortfall> {
        self.full.map(|disk| Shortfall {
            bytes: self.least(disk).saturating_sub(disk.free_bytes),
            free_bytes_min: self.least(disk),
        })
    }

    fn least(&self, disk: Disk) -> u64 {
        self.free_bytes_min
            .unwrap_or_else(|| free_bytes_min(disk.total_bytes))
    }
}

/// How far a disk is from taking data again.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shortfall {
    pub(super) bytes: u64,
    pub(super) free_bytes_min: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_kept_free_grows_with_the_disk_within_bounds() {
        const MIB: u64 = 1 << 20;
        let cases = [
            (0, 0),
            (100 * MIB, 25 * MIB),
            (400 * MIB, 64 * MIB),
            (2000 * MIB, 100 * MIB),
            (10 << 40, 1024 * MIB),
        ];
        for (total, expected) in cases {
            assert_eq!(free_bytes_min(total), expected, "{total}");
        }
    }
}
