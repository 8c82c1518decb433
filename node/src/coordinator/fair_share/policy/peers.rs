//! Protects a light flow from bulk loads that other nodes coordinate.
//!
//! A node with a bulk load and no light flow cannot measure the delay that it causes. It reports its bulk loads
//! to peers. A peer with a light flow adapts its limit as if it ran those loads, and returns the limit.

use super::{BULK_LINGER_MS, FlowId, LIMIT_MIN, Scheduler};

/// A node sends no report for this long after a light request. Less frequent requests adapt its own limit too
/// slowly to protect the light flows of peers.
const REPORT_PAUSE_MS: u64 = 200;

/// The bulk loads that one node coordinates.
pub(crate) struct BulkLoads {
    pub(crate) buckets: Vec<String>,
    /// The most requests that one of the loads has run concurrently since the previous report.
    pub(crate) running: usize,
}

/// The latest values from peers. They expire, so that a failed peer cannot keep a bulk load limited.
#[derive(Default)]
pub(super) struct PeerState {
    limit: Option<f64>,
    limit_until_ms: u64,
    running: usize,
    running_until_ms: u64,
}

impl PeerState {
    pub(super) fn limit(&self, now_ms: u64) -> Option<f64> {
        self.limit.filter(|_| now_ms < self.limit_until_ms)
    }

    pub(super) fn running(&self, now_ms: u64) -> usize {
        if now_ms < self.running_until_ms {
            self.running
        } else {
            0
        }
    }
}

impl<W> Scheduler<W> {
    /// Returns the bulk loads to report to peers. Returns `None` if there is none, or if this node has received a
    /// light request within [`REPORT_PAUSE_MS`].
    pub(crate) fn take_report(&mut self, now_ms: u64) -> Option<BulkLoads> {
        if !self.has_bulk_load(now_ms) || self.has_light_request_within(REPORT_PAUSE_MS, now_ms) {
            return None;
        }
        let is_bulk = |index: usize| {
            self.flows[index..index + 2]
                .iter()
                .any(|flow| now_ms < flow.bulk_until_ms)
        };
        let buckets = self.buckets.iter().filter(|(_, index)| is_bulk(**index));
        let buckets: Vec<_> = buckets.map(|(bucket, _)| bucket.clone()).collect();
        let running = std::mem::take(&mut self.running_max);
        (!buckets.is_empty()).then_some(BulkLoads { buckets, running })
    }

    /// Records a peer's bulk loads, and returns their limit if a light flow is in use on this node.
    pub(crate) fn on_report(&mut self, loads: &BulkLoads, now_ms: u64) -> Option<f64> {
        if !self.has_bulk_load(now_ms) {
            for flow in &mut self.flows {
                flow.baseline.take_if(|baseline| baseline.is_provisional());
            }
        }
        for bucket in &loads.buckets {
            if let Some(index) = self.bucket_index(bucket, now_ms) {
                self.flows[index].peer_bulk_until_ms = now_ms + BULK_LINGER_MS;
                self.end_protection(FlowId(index));
            }
        }
        (self.peers.running, self.peers.running_until_ms) = (loads.running, now_ms + BULK_LINGER_MS);
        self.extend_bulk_period(now_ms);
        self.update_last_light_request(now_ms);
        self.local_limit(now_ms)
    }

    /// Applies the lowest limit that peers have returned for a report, or ends the limit if none has.
    pub(crate) fn on_peer_limit(&mut self, limit: Option<f64>, now_ms: u64) {
        self.peers.limit = limit.map(|limit| limit.max(LIMIT_MIN));
        self.peers.limit_until_ms = now_ms + BULK_LINGER_MS;
    }
}
