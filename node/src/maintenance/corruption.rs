//! Replaces a store that has corrupt or persistently unreadable blocks.
//!
//! Individual corrupt records are repaired by [`refetch`]. A bad block, however, fails every range scan, so the
//! node cannot build Merkle trees, run anti-entropy or be the source of a transfer. If the other replicas can
//! refill it, the node quarantines the whole store and restarts with an empty one.
//!
//! [`refetch`]: super::refetch

use std::{collections::BTreeSet, time::Duration};

use dynamo_core::{
    health::Condition,
    types::{MemberId, PartitionId},
};
use dynamo_storage::{StoreError, read_store};
use tokio::time::Instant;

use crate::replica::LocalReplica;

/// The time for which a read must keep failing with an I/O error before the store is replaced. A network volume
/// can fail briefly, and a rebuild leaves fewer copies for much longer.
const UNREADABLE_FOR: Duration = Duration::from_secs(30);

/// Tracks the consecutive failures of a read that is retried until it succeeds.
#[derive(Default)]
pub(super) struct ReadFailures {
    since: Option<Instant>,
}

impl ReadFailures {
    pub(super) fn on_success(&mut self) {
        self.since = None;
    }

    /// Quarantines the store if `error` is permanent and all other replicas are intact.
    pub(super) async fn on_error(&mut self, replica: &LocalReplica, error: &StoreError) {
        let is_permanent = match error {
            StoreError::Damaged { .. } => true,
            StoreError::Unreadable { .. } => {
                self.since.get_or_insert_with(Instant::now).elapsed() >= UNREADABLE_FOR
            }
            // An empty store does not help if, for example, the process has too many open files.
            StoreError::Io { .. } | StoreError::NewerFormat { .. } => false,
        };
        // The successors of a leaving member pull from the other replicas, which is quicker than a rebuild.
        let is_leaving = replica
            .cluster
            .rings
            .active()
            .is_some_and(|rings| rings.is_leaving());
        let is_needed = !is_leaving || !replica.can_spare_a_source();
        if is_permanent && is_needed && are_other_replicas_intact(replica).await {
            replica.quarantine_store(&error.to_string());
        }
    }

    /// Repeats a read of a client or peer that has failed, if there is one. Returns true if it fails again.
    pub(super) async fn repeat_failed_read(&mut self, replica: &LocalReplica) -> bool {
        let records = &replica.records;
        let Some(scan) = records.failed_reads.pending() else {
            self.on_success();
            return false;
        };
        let operation = "repeating a failed read";
        let result = read_store(&records.store, operation, move |store| scan.run(store)).await;
        records.failed_reads.on_repeated(result.is_err());
        match &result {
            Ok(()) => self.on_success(),
            Err(error) => {
                tracing::warn!(%error, "a read of the store keeps failing");
                self.on_error(replica, error).await;
            }
        }
        result.is_err()
    }
}

/// Returns true if all other primaries of this node's partitions respond, are not suspect and can read their
/// stores. A node reports its own errors before it calls this, so two nodes cannot both discard their stores.
async fn are_other_replicas_intact(replica: &LocalReplica) -> bool {
    let pair = |(member, partition, _): (&MemberId, PartitionId, _)| (member.clone(), partition);
    let pairs: Vec<_> = replica.with_schedule(|schedule| schedule.pairs().map(pair).collect());
    let members: BTreeSet<&MemberId> = pairs.iter().map(|(member, _)| member).collect();
    for member in members {
        let conditions = replica.cluster.conditions_of(member).await;
        if conditions.is_none_or(|conditions| conditions.contains(Condition::DiskUnreadable)) {
            return false;
        }
    }
    for (member, partition) in &pairs {
        if !replica.cluster.is_replica_intact(member, *partition).await {
            return false;
        }
    }
    !pairs.is_empty()
}
