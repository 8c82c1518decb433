//! The buckets' request rate limits and storage quotas, which are carried in the gossip view.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwap;
use dynamo_core::bucket::limits::BucketLimits;

/// The view's bucket limits, decoded, for requests that must not lock the view.
#[derive(Default)]
pub(crate) struct SharedLimits {
    /// True if any bucket has limits. Checked on every request, and false in most clusters.
    has_any: AtomicBool,
    by_bucket: ArcSwap<BTreeMap<String, BucketLimits>>,
}

impl SharedLimits {
    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Relaxed)
    }

    /// Returns the limits of a bucket, or `None` if it has none.
    pub(crate) fn get(&self, bucket: &str) -> Option<BucketLimits> {
        if !self.has_any() {
            return None;
        }
        self.by_bucket.load().get(bucket).copied()
    }

    /// Returns the limits of all buckets that have any.
    pub(crate) fn all(&self) -> Arc<BTreeMap<String, BucketLimits>> {
        self.by_bucket.load_full()
    }

    pub(super) fn replace(&self, by_bucket: BTreeMap<String, BucketLimits>) {
        self.has_any.store(!by_bucket.is_empty(), Relaxed);
        self.by_bucket.store(Arc::new(by_bucket));
    }
}
