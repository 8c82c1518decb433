//! The result of a run: invariant violations and statistics.

use serde::{Deserialize, Serialize};

use crate::host::rare::RareCounts;
use crate::regions::REGIONS_MAX;
use crate::{NodeIx, RegionIx};

/// An invariant violation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Violation {
    /// `I1` to `I43`, `panic`, or `start` if a node or the cluster failed to start.
    pub invariant: String,
    pub at_ms: u64,
    pub message: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Stats {
    /// Client operations. An operation is a get, a blind write, or a get followed by a write with its
    /// context.
    pub operations: u64,
    /// Operations that a client abandoned.
    pub failed: u64,
    /// Write attempts that failed after some replicas may have applied them.
    pub partial: u64,
    pub reads: u64,
    pub acked: u64,
    /// Acknowledged writes that were deletes.
    pub deletes: u64,
    /// Acknowledged writes that counted a fallback (sloppy quorum).
    pub sloppy: u64,
    /// Gets that counted a fallback.
    pub sloppy_reads: u64,
    /// Listings that completed.
    pub listings: u64,
    /// Watches that reached `Ready`, and the `Changed` events of all watches.
    pub watches: u64,
    pub watch_events: u64,
    /// Expired values that watches reported.
    pub watched_expiries: u64,
    /// Nodes that a rolling outage has taken down and restored.
    pub rolling_outages: u64,
    /// Writes rejected for too many siblings. `sibling_limit_keys` is a bit set of their keys.
    pub sibling_limit_rejections: u64,
    pub sibling_limit_keys: u64,
    pub siblings_max: u64,
    pub hints_stored: u64,
    pub hints_delivered: u64,
    /// Records removed by tombstone garbage collection. `truncated` counts records whose history was pruned.
    pub garbage_collected: u64,
    pub truncated: u64,
    /// Rounds of compaction, counted per record and replica.
    pub compacted: u64,
    /// Corrupt records that were replaced.
    pub refetched: u64,
    pub faults: u64,
    /// Faults that were skipped because they could have destroyed the last copy of a write.
    pub faults_skipped: u64,
    /// Data loss events: wiped disks, rolled-back disks and corrupted records.
    pub data_losses: u64,
    pub starts: u64,
    /// Suspect stores that fully recovered.
    pub recovered: u64,
    /// Stores that their node quarantined. `erased` counts those that it deleted instead.
    pub quarantined: u64,
    pub erased: u64,
    /// Proposed rings. `transitions` counts completed ring transitions, and `superseded_proposals` counts
    /// proposals that superseded another proposal.
    pub proposed: u64,
    pub transitions: u64,
    pub superseded_proposals: u64,
    /// Records that a node received for a ring that does not serve yet. `released` counts records that a
    /// former holder erased.
    pub pulled: u64,
    pub released: u64,
    pub dead: u64,
    /// Members that died or lost their disk after they had started reading from the next ring.
    pub lost_while_reading: u64,
    /// Acknowledged writes whose last copy a fault deliberately destroyed.
    pub forfeited: u64,
    /// Number of times the administrator had to accept data loss.
    pub accepted_losses: u64,
    /// Nodes that detected that they run on a copy of another node's volume.
    pub copies_detected: u64,
    /// Deleted keys that nodes reported as resurrected.
    pub resurrected_keys: u64,
    /// Records in backed-up partitions for which no member was missing. `backup_ms_max` is the longest
    /// backup's duration.
    pub backed_up: u64,
    pub backup_ms_max: u64,
    /// Number of the backup that is restored at the end. `restore_retries` counts retries of the restore
    /// command.
    pub restored: u64,
    pub restore_retries: u64,
    pub upgrades_finished: u64,
    /// Starts of the previous release that were rejected because the upgrade was finished.
    pub downgrades_rejected: u64,
    /// Starts of the next release that were rejected because a running member was too old for it.
    pub upgrades_rejected: u64,
    /// Status checks made while some keys could not be read or written.
    pub outages_checked: u64,
    /// Conditional writes by outcome: acknowledged, rejected by their condition, and unknown.
    pub conditional_applied: u64,
    pub conditional_rejected: u64,
    pub conditional_unknown: u64,
    /// Acknowledgements of conditional writes that had been acknowledged before.
    pub conditional_replays: u64,
    /// Conditional operations that failed promptly because they needed the vote of a recovering primary.
    pub conditional_without_voters: u64,
    pub linearizable_reads: u64,
    /// Writes of the mixed keys that were acknowledged, and that were rejected by their condition.
    pub mixed_applied: u64,
    pub mixed_rejected: u64,
    pub hedged_writes: u64,
    pub leases_granted: u64,
    /// Records that were restored into a new cluster.
    pub restored_records: u64,
    /// Keys for which the restore of one bucket got a definite result.
    pub bucket_keys_restored: u64,
    /// Lost regions whose successor has joined, and their writes that other regions had.
    pub regions_replaced: u64,
    pub writes_of_lost_regions: u64,
    /// Regions whose volumes were restored from a recent snapshot.
    pub regions_rolled_back: u64,
    /// Checks that the last change of a bucket's policy holds in all regions.
    pub policy_changes_checked: u64,
    /// Acknowledged writes whose context came from a get in another region.
    pub cross_region_writes: u64,
    /// The share of `garbage_collected` of each region, without conditionally written keys.
    pub collected_by_region: [u64; REGIONS_MAX],
    /// Acknowledged writes that were checked against a replication watermark.
    pub writes_below_watermarks: u64,
    /// Records whose expired values were dropped without garbage collection.
    pub expired_values_dropped: u64,
    /// Connections on which a load balancer delayed the responses.
    pub delayed_connections: u64,
}

/// The distribution of the replication lag: the time from a write's acknowledgement until every read quorum
/// of the other region includes the write.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LagSummary {
    /// Number of acknowledged writes that reached the other region.
    pub writes: u64,
    pub median_ms: u64,
    pub p99_ms: u64,
    pub max_ms: u64,
}

/// The results that only a run with regions has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RegionResults {
    /// For each `Fault::LinkStatus`, its region and the worst link state that a member reported, such as
    /// `Linked`.
    pub link_states: Vec<(RegionIx, String)>,
    /// For each region, the number of keys of the `siblings` bucket that have a value on any node at the end.
    pub live_keys: Vec<usize>,
    pub lag: LagSummary,
}

/// Returns a percentile of the sorted `values`, or 0 if there are none.
pub fn percentile(values: &[u64], percent: usize) -> u64 {
    let index = (values.len() * percent / 100).min(values.len().saturating_sub(1));
    values.get(index).copied().unwrap_or_default()
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The violations, limited to the first few.
    pub violations: Vec<Violation>,
    /// A hash of all network segments, including their times and bytes, and the number of segments.
    pub trace_hash: (u64, u64),
    pub stats: Stats,
    /// Statistics sampled every [`Report::TIMELINE_MS`] from the start of the plan.
    pub timeline: Vec<Stats>,
    pub simulated_ms: u64,
    /// Time from the end of all faults until the cluster converged.
    pub convergence_ms: u64,
    /// Members of the rings that serve at the end.
    pub members: Vec<NodeIx>,
    pub rare: RareCounts,
    /// The p99 latency of writes during the fault phase.
    pub put_p99_ms: u64,
    pub regions: Option<RegionResults>,
}

impl Report {
    pub const TIMELINE_MS: u64 = 100;

    /// Returns the statistics at `ms` after the start of the plan.
    pub fn at(&self, ms: u64) -> Stats {
        let index = (ms / Self::TIMELINE_MS) as usize;
        self.timeline.get(index).copied().unwrap_or(self.stats)
    }

    pub fn violates(&self, invariant: &str) -> bool {
        self.violations
            .iter()
            .any(|violation| violation.invariant == invariant)
    }
}
