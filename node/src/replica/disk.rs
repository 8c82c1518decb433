//! Free space and read errors of the data disk.

use dynamo_core::types::PartitionId;
use dynamo_storage::{DiskUsage, writer::free_bytes_min};

use crate::replica::LocalReplica;

impl LocalReplica {
    /// Returns the free bytes and the bytes that writes require, if the disk is too full for writes.
    pub(super) fn disk_shortfall(&self) -> Option<(u64, u64)> {
        let (disk, required_bytes) = self.disk()?;
        (disk.free_bytes < required_bytes).then_some((disk.free_bytes, required_bytes))
    }

    /// Returns a partition that has unreadable blocks, if one is known.
    pub(super) fn damaged_partition(&self) -> Option<PartitionId> {
        self.records.trees.unreadable_partition().or_else(|| {
            let hash = self.records.failed_reads.confirmed()?;
            Some(self.cluster.rings.active()?.placement().ring().partition_of(hash))
        })
    }

    /// Returns the data disk's usage and the minimum free bytes that writes require.
    pub(crate) fn disk(&self) -> Option<(DiskUsage, u64)> {
        let disk = self.records.store.health().ok()?.disk?;
        let required_bytes = self.config.storage.free_bytes_min;
        Some((
            disk,
            required_bytes.unwrap_or_else(|| free_bytes_min(disk.total_bytes)),
        ))
    }
}
