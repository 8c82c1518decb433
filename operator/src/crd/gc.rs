//! Settings of tombstone garbage collection, under their standard and their released name.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::{DynamoClusterSpec, defaults};

/// Tombstone garbage collection: when nodes remove the records of deleted keys from disk.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TombstoneGc {
    /// Seconds between scans for removable tombstones, 1 to 86400. Default: 300. A tombstone is the record
    /// that marks a key as deleted. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 86_400))]
    pub interval_seconds: Option<i32>,
    /// Grace period in seconds for which a tombstone must be unchanged on all replicas before it is removed,
    /// 1 to 2592000 (30 days). Default: 600. It must be longer than any request, process pause or message
    /// delay; use less than 60 only in tests. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 2_592_000))]
    pub grace_seconds: Option<i32>,
}

/// Alias of tombstoneGc, for the fields that are not set there.
// The API server stores these defaults in every object, so a default here cannot count as a conflict.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Reaping {
    /// Alias of tombstoneGc.intervalSeconds.
    #[serde(default = "defaults::reaping_interval_seconds")]
    #[schemars(range(min = 1, max = 86_400))]
    pub interval_seconds: i32,
    /// Alias of tombstoneGc.graceSeconds.
    #[serde(default = "defaults::reaping_grace_seconds")]
    #[schemars(range(min = 1, max = 2_592_000))]
    pub grace_seconds: i32,
}

impl DynamoClusterSpec {
    /// Returns the effective scan interval and grace period, in seconds.
    pub fn gc_interval_and_grace_seconds(&self) -> (i32, i32) {
        let gc = self.tombstone_gc.clone().unwrap_or_default();
        (
            gc.interval_seconds.unwrap_or(self.reaping.interval_seconds),
            gc.grace_seconds.unwrap_or(self.reaping.grace_seconds),
        )
    }
}
