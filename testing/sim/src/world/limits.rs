//! Sets and lifts the request rate limits and storage quotas of all buckets.

use dynamo_core::bucket::limits::BucketLimits;
use dynamo_proto::admin;

use super::World;
use crate::{NodeIx, host, oracle::computer};

const RETRY_MS: u64 = 50;
/// Time after which the limits are left in place, which the liveness checks then report.
const LIFT_TIMEOUT_MS: u64 = 30_000;

impl World {
    /// Limits all buckets for `ms` milliseconds.
    pub(super) async fn limit_buckets(&self, node: NodeIx, limits: BucketLimits, ms: u64) {
        self.set_limits(node, limits).await;
        self.wait_unless_healed(ms).await;
        self.set_limits(node, BucketLimits::default()).await;
    }

    /// Lifts the limits until no member has any on its disk. A request to one node would miss limits that
    /// another node stored just before it crashed.
    pub(super) async fn lift_limits(&self) {
        drop(self.policy_lock.lock().await);
        let has_limits = |node: &NodeIx| {
            let oracle = self.oracle();
            let view = oracle.nodes[*node].view.as_ref();
            view.is_some_and(|view| !view.bucket_limits().is_empty()) && oracle.is_live_member(*node)
        };
        let deadline_ms = host::now_ms() + LIFT_TIMEOUT_MS;
        // A request that a fault has held up may still arrive.
        host::sleep(RETRY_MS).await;
        while let Some(node) = self.knobs.nodes_of(0).find(has_limits)
            && host::now_ms() < deadline_ms
        {
            if host::is_running(computer(node)) {
                self.set_limits(node, BucketLimits::default()).await;
            }
            host::sleep(RETRY_MS).await;
        }
    }

    /// Sets the limits of all buckets together with their current policies, and ignores failures.
    async fn set_limits(&self, node: NodeIx, limits: BucketLimits) {
        let _guard = self.policy_lock.lock().await;
        let n = self.oracle().replicas;
        let limits = admin::BucketLimits {
            bucket: String::new(),
            requests_per_second: limits.requests_per_second,
            storage_bytes: limits.storage_bytes,
        };
        self.set_limited_buckets(node, n, self.quorums_for(n), Some(limits))
            .await;
    }
}
