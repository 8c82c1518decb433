//! Detects that this node has applied a bucket's TTL after its removal, because the new policy arrived late.
//!
//! Updates remove only the expiry of values that were written before the removal
//! ([`BucketPolicy::ttl_removed_ms`]). A member that was cut off must therefore record the removal again, or its
//! values would expire although they are in use.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_core::bucket::BucketPolicy;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// This node's use of the buckets' TTLs.
#[derive(Debug, Default)]
pub(crate) struct TtlWrites {
    /// For each bucket with a TTL, the time of the last write that this process has coordinated, in Unix
    /// milliseconds.
    last_ms: Mutex<BTreeMap<String, u64>>,
    /// The buckets whose removal must be recorded again.
    late: Mutex<BTreeSet<String>>,
    has_late: Notify,
}

impl TtlWrites {
    /// Records that this node coordinates a write under `policy` at `now_ms`.
    pub(crate) fn on_write(&self, policy: &BucketPolicy, now_ms: u64) {
        if policy.ttl_ms.is_none() {
            return;
        }
        let mut last_ms = self.last_ms.lock();
        if let Some(last_ms) = last_ms.get_mut(&policy.name) {
            *last_ms = now_ms.max(*last_ms);
        } else {
            last_ms.insert(policy.name.clone(), now_ms);
        }
    }

    /// Handles the replacement of a bucket's policy. `previous_run_ms` is the time of the store's last known write
    /// before this process started, which may have been to any bucket.
    pub(super) fn on_policy_replaced(&self, old: &BucketPolicy, new: &BucketPolicy, previous_run_ms: u64) {
        if old.ttl_ms.is_none() || new.ttl_ms.is_some() {
            return;
        }
        let last_ms = self.last_ms.lock().remove(&new.name).unwrap_or(0);
        if (1..=last_ms.max(previous_run_ms)).contains(&new.ttl_removed_ms) {
            self.late.lock().insert(new.name.clone());
            self.has_late.notify_one();
        }
    }

    /// Waits for a bucket whose removal must be recorded again, and returns its name.
    pub(crate) async fn next_late(&self) -> String {
        loop {
            if let Some(bucket) = self.late.lock().pop_first() {
                return bucket;
            }
            self.has_late.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn removal_is_late_only_if_the_node_may_have_written_to_the_bucket_afterwards() {
        let with_ttl = |name: &str| BucketPolicy {
            ttl_ms: Some(60_000),
            ..BucketPolicy::default_for(name)
        };
        // Returns true if a removal at `removed_ms` is late.
        let is_late = |written: &str, previous_run_ms: u64, removed_ms: u64| {
            let writes = TtlWrites::default();
            writes.on_write(&with_ttl(written), 5000);
            let new = BucketPolicy::default_for("a").with_ttl_removed_at(removed_ms);
            writes.on_policy_replaced(&with_ttl("a"), &new, previous_run_ms);
            writes.next_late().now_or_never() == Some("a".to_owned())
        };
        assert!(is_late("a", 0, 5000));
        assert!(!is_late("a", 0, 6000));
        assert!(!is_late("b", 0, 5000));
        assert!(is_late("b", 5000, 5000));
        assert!(!is_late("b", 4999, 5000));
        assert!(!is_late("a", 0, 0), "a deleted policy records no removal");
    }
}
