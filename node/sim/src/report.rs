//! What a run came to.

use serde::{Deserialize, Serialize};

use crate::NodeIx;
use crate::host::rare::RareCounts;

/// A rule that did not hold.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Violation {
    /// `I1` to `I26`; `panic`; or `start`, if a node or the cluster did not.
    pub invariant: String,
    pub at_ms: u64,
    pub what: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Stats {
    /// Of clients: a get, a blind write, or a get and a write with its context.
    pub operations: u64,
    /// Operations that a client gave up.
    pub failed: u64,
    /// Attempts at a write that a node gave up after some replicas may have got it.
    pub partial: u64,
    pub reads: u64,
    pub acked: u64,
    /// Of these.
    pub deletes: u64,
    /// Acknowledged writes for which a fallback counted.
    pub sloppy: u64,
    /// Gets for which a fallback counted.
    pub sloppy_reads: u64,
    /// Listings that ran to their end.
    pub listings: u64,
    /// Watches that reached `Ready`, and the `Changed` events of all watches.
    pub watches: u64,
    pub watch_events: u64,
    /// Nodes that a rolling outage has taken down and brought back.
    pub rolled: u64,
    /// Writes that were refused for too many siblings, and the keys of these as bits.
    pub capped: u64,
    pub capped_keys: u64,
    pub siblings_max: u64,
    pub hints_kept: u64,
    pub hints_delivered: u64,
    /// Records that a replica removed or shortened in a round of reaping.
    pub reaped: u64,
    pub truncated: u64,
    /// Damaged records that were replaced.
    pub refetched: u64,
    pub faults: u64,
    /// Faults that were left out, since they could have destroyed a last copy.
    pub spared: u64,
    /// Disks that were emptied or put back, and records that were damaged.
    pub amnesias: u64,
    pub starts: u64,
    /// Suspect stores that became whole.
    pub recovered: u64,
    /// Stores that their nodes gave up: kept beside the new one, or erased.
    pub set_aside: u64,
    pub erased: u64,
    /// Rings that a node has proposed, that have served, and that took the place of another proposal.
    pub proposed: u64,
    pub transitions: u64,
    pub changes_of_mind: u64,
    /// Records that came to a node for a ring that does not serve yet, and that a former holder erased.
    pub pulled: u64,
    pub released: u64,
    pub dead: u64,
    /// Members that died or lost their disk when they read from the next ring already.
    pub lost_while_reading: u64,
    /// Acknowledged writes whose last copy a fault destroyed on purpose.
    pub forfeited: u64,
    /// How often the administrator had to accept a loss.
    pub accepted_losses: u64,
    /// Copies of volumes that have found out that they are copies.
    pub copies_wait: u64,
    /// Deleted keys that nodes have counted as come back.
    pub returned_keys: u64,
    /// Records in those parts of backups that missed no member, and the time of the longest backup.
    pub backed_up: u64,
    pub backup_ms_max: u64,
    /// The backup that the cluster holds in the end, and how often a command had to be run again for that.
    pub restored: u64,
    pub restores_repeated: u64,
    pub upgrades_finished: u64,
    /// Starts of the release before that were refused after that.
    pub releases_refused: u64,
    /// How often a person asked for the status while some keys could not be read or written.
    pub outages_told: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The first ones, if there are many.
    pub violations: Vec<Violation>,
    /// A hash of all segments of the network with their times and bytes, and their number.
    pub chain: (u64, u64),
    pub stats: Stats,
    /// The counts at every [`Report::TIMELINE_MS`] of the plan's time.
    pub timeline: Vec<Stats>,
    pub simulated_ms: u64,
    /// From the end of all faults until everything was equal.
    pub quiet_after_ms: u64,
    /// Whom the ring lists that serves in the end.
    pub members: Vec<NodeIx>,
    pub rare: RareCounts,
    /// What 99 of a hundred puts did not exceed while there were faults.
    pub put_p99_ms: u64,
}

impl Report {
    pub const TIMELINE_MS: u64 = 100;

    /// The counts at a time of the plan.
    pub fn at(&self, ms: u64) -> Stats {
        let index = (ms / Self::TIMELINE_MS) as usize;
        self.timeline.get(index).copied().unwrap_or(self.stats)
    }

    pub fn breaks(&self, invariant: &str) -> bool {
        self.violations.iter().any(|one| one.invariant == invariant)
    }
}
