//! The bytes that this node stores per bucket, for metrics and storage quotas.

use crate::replica::LocalReplica;

impl LocalReplica {
    /// Returns the size of this node's records in each non-empty bucket, before compression, sorted by name.
    /// After a start, the sizes are too low until the Merkle trees have been built.
    pub(crate) fn bucket_sizes(&self) -> Vec<(String, u64)> {
        self.records.trees.bucket_sizes().all()
    }

    /// Estimates the size of one replica of the whole bucket from this node's records. The estimate is rarely
    /// too high.
    pub(crate) fn estimate_bucket_bytes(&self, bucket: &str) -> u64 {
        self.records.trees.bucket_sizes().estimate_bucket_bytes(bucket)
    }

    /// Estimates the total size of the buckets that start with `prefix` and have no limits.
    pub(crate) fn estimate_unlimited_bytes(&self, prefix: &str) -> u64 {
        self.records
            .trees
            .bucket_sizes()
            .estimate_unreserved_bytes(prefix)
    }

    /// Ensures that the sizes of the buckets with limits are counted, however many other buckets exist.
    pub(super) fn reserve_bucket_sizes(&self) {
        let buckets = self.cluster.membership.limits.all().keys().cloned().collect();
        self.records.trees.bucket_sizes().reserve(buckets);
    }
}
