//! The heartbeat counter, which exposes a region whose volumes were all restored from old snapshots.
//!
//! A region increments its counter ten times per grace period, and the other regions remember the highest
//! value. A tombstone is collected only after it has been unchanged for a grace period, and only while the
//! counter is [steady](HeartbeatLog::is_steady). A snapshot that predates a collected tombstone is therefore
//! more than [`BEATS_TOLERATED`] behind. So is a region that was unlinked before the collection, because the
//! counter must become steady again after every change of the linked regions.

use std::collections::VecDeque;

/// How far a node's counter may be behind the value that another region remembers. Gossip takes time.
pub(super) const BEATS_TOLERATED: u64 = 2;
/// The other regions may not have stored the last increment yet, so one more is needed than is tolerated.
const STEADY_BEATS: usize = BEATS_TOLERATED as usize + 2;
const BEATS_PER_GRACE: u64 = 10;

/// The times at which this node has seen its region's heartbeat counter increase.
#[derive(Debug, Default)]
pub struct HeartbeatLog {
    counter: Option<u64>,
    /// The [digest](super::Roster::digest) of the regions that were linked during the increases.
    regions_digest: u64,
    /// Monotonic times of the last [`STEADY_BEATS`] increases, oldest first.
    increases_ms: VecDeque<u64>,
}

impl HeartbeatLog {
    /// Records the current value of the counter, and the digest of the linked regions.
    pub fn observe(&mut self, counter: Option<u64>, regions_digest: u64, now_ms: u64) {
        if std::mem::replace(&mut self.regions_digest, regions_digest) != regions_digest {
            self.increases_ms.clear();
        } else if self.counter.is_some() && counter > self.counter {
            if self.increases_ms.len() == STEADY_BEATS {
                self.increases_ms.pop_front();
            }
            self.increases_ms.push_back(now_ms);
        }
        self.counter = counter;
    }

    /// Returns true if the counter should be incremented.
    pub fn is_due(&self, now_ms: u64, grace_ms: u64) -> bool {
        let last_ms = self.increases_ms.back();
        last_ms.is_none_or(|last_ms| now_ms.saturating_sub(*last_ms) >= grace_ms / BEATS_PER_GRACE)
    }

    /// Returns true if a rollback by a grace period would be detected. The rest of the period covers the delay
    /// of gossip and the duration of a garbage collection round.
    pub fn is_steady(&self, regions_digest: u64, now_ms: u64, grace_ms: u64) -> bool {
        let is_recent = |at_ms: &u64| now_ms.saturating_sub(*at_ms) <= grace_ms / 5 * 4;
        self.regions_digest == regions_digest
            && self.increases_ms.len() == STEADY_BEATS
            && self.increases_ms.iter().all(is_recent)
    }
}
