//! Interprets the storage quota usage that nodes report.

use std::collections::BTreeMap;

use crate::admin::QuotaUsage;

/// The usage from which a quota is reported as nearly reached. The alert `BucketNearlyFull` has the same
/// threshold.
pub const WARNING_PERCENT: u64 = 80;

impl QuotaUsage {
    /// Returns the used share of the quota, rounded down. It can exceed 100.
    pub fn percent(&self) -> u64 {
        self.used_bytes.saturating_mul(100) / self.quota_bytes.max(1)
    }

    /// Returns true if the reporting node rejects puts and updates.
    pub fn is_full(&self) -> bool {
        self.used_bytes >= self.quota_bytes
    }

    /// Returns true from [`WARNING_PERCENT`] on, which includes a full bucket.
    pub fn is_nearly_full(&self) -> bool {
        self.percent() >= WARNING_PERCENT
    }
}

/// Returns the highest usage that any node reports for each bucket, sorted by name. Each node enforces a
/// quota by its own estimate, so the highest one decides whether writes fail.
pub fn combine<'a>(reports: impl IntoIterator<Item = &'a QuotaUsage>) -> Vec<QuotaUsage> {
    let mut by_bucket = BTreeMap::new();
    for usage in reports {
        let highest = by_bucket.entry(&usage.bucket).or_insert(usage);
        if usage.percent() > highest.percent() {
            *highest = usage;
        }
    }
    by_bucket.into_values().cloned().collect()
}
