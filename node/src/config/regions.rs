//! Settings of multi-region replication, and the intervals that derive from the background settings.

use std::{net::SocketAddr, time::Duration};

use super::{BackgroundConfig, Config};

/// Settings of multi-region replication. The region list itself is in the security directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionsConfig {
    /// The listen address for other regions. `None` opens no port.
    pub listen: Option<SocketAddr>,
    /// Milliseconds for which a region that was removed from the list can be added again without loss.
    pub removal_ms: u64,
}

impl Default for RegionsConfig {
    fn default() -> Self {
        Self {
            listen: None,
            removal_ms: 24 * 60 * 60 * 1000,
        }
    }
}

impl Config {
    /// Returns the maximum size of a message from a region whose limit on values is `value_bytes_max`.
    pub(crate) fn region_message_bytes_max(&self, value_bytes_max: u64) -> usize {
        let ratio = (value_bytes_max as usize).div_ceil(self.limits.value_bytes_max.max(1));
        self.peer_message_bytes_max().saturating_mul(ratio.max(1))
    }
}

impl BackgroundConfig {
    /// Returns the interval between a node's handshakes with each other region. Two fit between heartbeats.
    pub(crate) fn region_handshake_interval(&self) -> Duration {
        Duration::from_millis((self.gc_grace_ms / 20).min(10_000))
    }

    /// Returns the interval of anti-entropy with each other region, in milliseconds.
    pub(crate) fn region_exchange_interval_ms(&self) -> u64 {
        10 * self.exchange_interval_ms
    }
}
