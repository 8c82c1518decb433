//! The writer's statistics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// A writer's statistics since it was started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriterCounters {
    /// The number of group commits. The mean number of operations in one is `operations / groups`.
    pub groups: u64,
    /// The number of operations that the writer has committed.
    pub operations: u64,
    /// Bytes of keys and values written.
    pub bytes: u64,
    /// Syncs of the write-ahead log.
    pub syncs: u64,
    /// Operations that changed nothing: retried writes, and merges of known states.
    pub unchanged: u64,
    /// Operations that failed because their record could not be read.
    pub read_errors: u64,
    /// Operations rejected because the disk was nearly full.
    pub disk_full: u64,
    /// Operations rejected because the store's size limit was reached.
    pub size_limit_reached: u64,
    /// Damaged records that were replaced.
    pub repaired: u64,
    /// The number of operations that are currently waiting in the writer's queue.
    pub queued: u64,
}

#[derive(Default)]
pub(super) struct AtomicCounters {
    pub(super) groups: AtomicU64,
    pub(super) operations: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) syncs: AtomicU64,
    pub(super) unchanged: AtomicU64,
    pub(super) read_errors: AtomicU64,
    pub(super) disk_full: AtomicU64,
    pub(super) size_limit_reached: AtomicU64,
    pub(super) repaired: AtomicU64,
}

impl AtomicCounters {
    pub(super) fn snapshot(&self, queued: u64) -> WriterCounters {
        WriterCounters {
            groups: self.groups.load(Relaxed),
            operations: self.operations.load(Relaxed),
            bytes: self.bytes.load(Relaxed),
            syncs: self.syncs.load(Relaxed),
            unchanged: self.unchanged.load(Relaxed),
            read_errors: self.read_errors.load(Relaxed),
            disk_full: self.disk_full.load(Relaxed),
            size_limit_reached: self.size_limit_reached.load(Relaxed),
            repaired: self.repaired.load(Relaxed),
            queued,
        }
    }
}
