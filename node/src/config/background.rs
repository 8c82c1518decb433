//! Settings for background maintenance.

use dynamo_core::admission;
use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 86_400_000;

/// Intervals and rate limits of background maintenance. `--print-config` prints a setting that has an alias
/// under that released name, which scripts and older nodes expect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct BackgroundConfig {
    /// Milliseconds between checks for deliverable hints, 10..=3600000. A member that becomes reachable again
    /// receives its hints immediately.
    pub hints_interval_ms: u64,
    /// Anti-entropy interval in milliseconds, 10..=86400000. In each interval, every partition is compared
    /// with one other primary, so all N - 1 are covered in N - 1 intervals.
    pub exchange_interval_ms: u64,
    /// Milliseconds between scans for tombstones to garbage-collect, 10..=86400000.
    #[serde(alias = "reapIntervalMs", rename(serialize = "reapIntervalMs"))]
    pub gc_interval_ms: u64,
    /// Milliseconds that a tombstone must remain unchanged on all replicas before it is garbage-collected,
    /// 100..=2592000000. Must exceed the longest request, process pause and message delay; use less than a
    /// minute only in tests.
    #[serde(alias = "reapGraceMs", rename(serialize = "reapGraceMs"))]
    pub gc_grace_ms: u64,
    /// Milliseconds for which garbage collection waits for a member that was declared dead, so that its
    /// writes are kept if it returns, 1000..=31536000000. A member that has been isolated for this long
    /// rejects writes.
    pub dead_member_wait_ms: u64,
    /// Number of entries (actors) in a key's version vector above which the entries of actors that no longer
    /// write are pruned, 4..=10000.
    pub actors_max: usize,
    /// Milliseconds that a store that has lost writes waits before it starts recovery, 0..=600000. The
    /// default is the maximum request timeout.
    pub recovery_delay_ms: u64,
    /// Milliseconds in which the scrub reads all records once, to find damaged blocks, 10000..=31536000000.
    pub scrub_interval_ms: u64,
    /// The size of a store from which it saves checkpoints of its Merkle trees, and the size of the log after which
    /// the next is due, 1 KiB..=1 TiB. A smaller store is read at each start.
    pub checkpoint_bytes: u64,
    /// Maximum bytes per second that all background tasks together transfer, 64 KiB..=1 TiB.
    pub bytes_per_s_max: Option<u64>,
    /// Maximum operations per second of the background tasks, which applies while client traffic is idle or meets
    /// the latency target, 1..=1000000. This setting and the next two limit only routine work, unless one is set.
    pub operations_per_s_max: Option<u64>,
    /// Operations per second that background tasks are always allowed, 1..=1000000.
    pub operations_per_s_min: Option<u64>,
    /// Target for the p99 latency of client requests over the last minute, in milliseconds, 1..=30000.
    /// Background work is throttled while the latency exceeds it.
    pub p99_target_ms: Option<u64>,
}

impl Default for BackgroundConfig {
    fn default() -> Self {
        Self {
            hints_interval_ms: 10_000,
            exchange_interval_ms: 60_000,
            gc_interval_ms: 300_000,
            gc_grace_ms: 600_000,
            dead_member_wait_ms: 7 * DAY_MS,
            actors_max: 50,
            recovery_delay_ms: super::REQUEST_TIMEOUT_MS_MAX,
            scrub_interval_ms: 7 * DAY_MS,
            checkpoint_bytes: 32 << 20,
            bytes_per_s_max: None,
            operations_per_s_max: None,
            operations_per_s_min: None,
            p99_target_ms: None,
        }
    }
}

impl BackgroundConfig {
    /// Returns the limits for admission control of background work.
    pub fn admission(&self) -> admission::BackgroundLimits {
        let settings = [
            self.operations_per_s_max,
            self.operations_per_s_min,
            self.p99_target_ms,
        ];
        admission::BackgroundLimits {
            operations_per_s_max: self.operations_per_s_max.unwrap_or(5000),
            operations_per_s_min: self.operations_per_s_min.unwrap_or(50),
            p99_target_us: self.p99_target_ms.unwrap_or(50) * 1000,
            limit_bulk_work: settings.iter().any(Option::is_some),
            bytes_per_s_max: self.bytes_per_s_max,
        }
    }

    /// Calls `check_range` with the name, value, minimum and maximum of each setting.
    pub(super) fn check_ranges(&self, check_range: &mut dyn FnMut(&str, u64, u64, u64)) {
        check_range(
            "background.hintsIntervalMs",
            self.hints_interval_ms,
            10,
            DAY_MS / 24,
        );
        check_range(
            "background.exchangeIntervalMs",
            self.exchange_interval_ms,
            10,
            DAY_MS,
        );
        check_range("background.gcIntervalMs", self.gc_interval_ms, 10, DAY_MS);
        check_range("background.gcGraceMs", self.gc_grace_ms, 100, 30 * DAY_MS);
        check_range(
            "background.deadMemberWaitMs",
            self.dead_member_wait_ms,
            1000,
            365 * DAY_MS,
        );
        check_range("background.actorsMax", self.actors_max as u64, 4, 10_000);
        check_range("background.recoveryDelayMs", self.recovery_delay_ms, 0, 600_000);
        check_range(
            "background.scrubIntervalMs",
            self.scrub_interval_ms,
            10_000,
            365 * DAY_MS,
        );
        check_range(
            "background.checkpointBytes",
            self.checkpoint_bytes,
            1 << 10,
            1 << 40,
        );
        for (name, value, min, max) in [
            ("background.bytesPerSMax", self.bytes_per_s_max, 64 << 10, 1 << 40),
            (
                "background.operationsPerSMax",
                self.operations_per_s_max,
                1,
                1_000_000,
            ),
            (
                "background.operationsPerSMin",
                self.operations_per_s_min,
                1,
                1_000_000,
            ),
            ("background.p99TargetMs", self.p99_target_ms, 1, 30_000),
        ] {
            if let Some(value) = value {
                check_range(name, value, min, max);
            }
        }
    }
}
