//! Stores each bucket's [limits](BucketLimits) in the gossiped setting `!region-limits/BUCKET`.
//!
//! Like every name with the prefix `!region`, the entry belongs to the local cluster. It does not count as a
//! policy, and is not sent to other regions.
//!
//! **No change of a policy changes its bucket's limits.** A tenant may delete its policy in a region where it
//! has no limits, or at a node that has not received them yet. The limits then apply without a policy, until
//! the cluster's administrator removes them. An emptied entry is [purged](super::buckets) like a policy's
//! tombstone.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::policies::{LIMITS_PREFIX, PolicyEntry};
use super::view::View;
use crate::bucket::{Buckets, limits::BucketLimits};

impl View {
    /// Returns the limits of all buckets that have any.
    pub fn bucket_limits(&self) -> BTreeMap<String, BucketLimits> {
        self.limit_entries()
            .map(|(bucket, entry)| (bucket.to_owned(), BucketLimits::decode(entry.bytes.clone())))
            .filter(|(_, limits)| !limits.is_unlimited())
            .collect()
    }

    /// Replaces the limits of a bucket. Does nothing if the bucket has no policy.
    pub fn set_bucket_limits(&mut self, bucket: &str, limits: BucketLimits) {
        let (name, (buckets, _)) = (format!("{LIMITS_PREFIX}{bucket}"), self.buckets());
        let (old_version, old_limits) = self.policy(&name).map_or_else(Default::default, |old| {
            (old.version, BucketLimits::decode(old.bytes.clone()))
        });
        if old_limits == limits || buckets.get(bucket).is_none() {
            return;
        }
        // Like a new policy, the entry starts above every deletion, so that no purge can remove it.
        let version = buckets.next_version(&name).max(old_version + 1);
        let bytes = limits.encode();
        // This cannot fail, because settings are small and do not count towards the policy limit.
        let _ = self.put_policy(&name, PolicyEntry { version, bytes });
    }

    /// Removes the limits of a bucket whose policy has been deleted.
    pub fn remove_bucket_limits(&mut self, bucket: &str) {
        let name = format!("{LIMITS_PREFIX}{bucket}");
        let Some(old) = self.policy(&name).filter(|old| !old.bytes.is_empty()) else {
            return;
        };
        let version = self.buckets().0.deleted_version().max(old.version + 1);
        let bytes = Bytes::new();
        let _ = self.put_policy(&name, PolicyEntry { version, bytes });
    }

    /// Returns the names and entries of the removed limits whose bucket has no policy in `buckets`.
    pub(super) fn removed_limits(&self, buckets: &Buckets) -> Vec<(String, PolicyEntry)> {
        self.limit_entries()
            .filter(|(bucket, entry)| entry.bytes.is_empty() && buckets.get(bucket).is_none())
            .map(|(bucket, entry)| (format!("{LIMITS_PREFIX}{bucket}"), entry.clone()))
            .collect()
    }

    fn limit_entries(&self) -> impl Iterator<Item = (&str, &PolicyEntry)> {
        self.policies()
            .filter_map(|(name, entry)| Some((name.strip_prefix(LIMITS_PREFIX)?, entry)))
    }
}
