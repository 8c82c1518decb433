//! Reports this node's missing data to peers and administrators.

use dynamo_clock as clock;
use dynamo_core::types::{MemberId, PartitionId};

use crate::replica::LocalReplica;

/// A node's missing data and recovery progress.
#[derive(Debug, Default)]
pub(crate) struct DataGaps {
    /// Partitions that the node holds but does not serve reads for.
    pub(crate) unreadable: Vec<PartitionId>,
    /// The partitions that this node cannot recover, because the other replicas may also have lost writes.
    pub(crate) stuck: Vec<PartitionId>,
    /// Estimated time until all recoverable data is restored, at the rate so far.
    pub(crate) remaining_ms: Option<u64>,
    /// For each member that may have lost writes, the time in Unix milliseconds up to which this node has
    /// that member's data: their last anti-entropy exchange before the loss, for the least recently compared
    /// partition. Also lists this node with its snapshot timestamp if it was rolled back. `None` means
    /// unknown.
    pub(crate) last_compared: Vec<(MemberId, Option<u64>)>,
    /// Number of deleted keys that older copies of the data may have resurrected.
    pub(crate) resurrected_keys: u64,
}

impl LocalReplica {
    /// Returns the partitions that this node has yet to recover after losing writes, and its recovery
    /// progress.
    pub(crate) fn data_gaps(&self) -> DataGaps {
        let (now_ms, wall_ms) = (clock::monotonic_ms(), self.cluster.clock.now_ms());
        let recovery_gaps = self.trust.with_recovery(|recovery| DataGaps {
            unreadable: recovery.pending().collect(),
            stuck: recovery.stuck().collect(),
            ..DataGaps::default()
        });
        let others = self.with_schedule(|schedule| schedule.last_compared());
        let to_wall_ms = |last_ms: u64| wall_ms.saturating_sub(now_ms.saturating_sub(last_ms));
        let others = others
            .into_iter()
            .map(|(member, last_ms)| (member, last_ms.map(to_wall_ms)));
        let rollback = self.trust.with_recovery(|recovery| recovery.rollback()).flatten();
        let me = rollback.zip(self.cluster.rings.active());
        let me =
            me.map(|(rollback, rings)| (rings.me().clone(), Some(rollback.as_of_ms).filter(|ms| *ms > 0)));
        DataGaps {
            last_compared: me.into_iter().chain(others).collect(),
            resurrected_keys: self.trust.resurrected_keys(),
            remaining_ms: self.recovery_remaining_ms(),
            ..recovery_gaps.unwrap_or_default()
        }
    }

    /// Returns the estimated time until the store is recovered, or `None` if no recovery is making progress.
    pub(super) fn recovery_remaining_ms(&self) -> Option<u64> {
        let remaining_ms = self
            .trust
            .with_recovery(|recovery| recovery.remaining_ms(clock::monotonic_ms()));
        self.cluster.rings.unless_stalled(remaining_ms.flatten())
    }
}
