//! Recovers a suspect store from the other primaries, partition by partition. Paper: §4.7.
//!
//! A store is suspect after it was emptied, rolled back or repaired. It accepts writes, but does not count
//! towards read quorums or act as a source for other nodes until it has pulled all data that it may have
//! lost.

use std::sync::Arc;

use dynamo_clock as clock;
use dynamo_core::{
    anti_entropy::{ExchangeMode, ExchangeReport},
    health::Condition,
    recovery::Recovery,
    trust::Trust,
    types::{MemberId, PartitionId},
};
use dynamo_storage::writer::WriteError;

use super::{Task, anti_entropy, bulk, promise_transfer::PromiseTransfer};
use crate::{maintenance::Maintenance, replica::LocalReplica};

/// Pulls one partition from another primary to recover a store that may have lost writes, if a pull can start
/// now. Returns false if there was no work or no progress.
pub(crate) async fn step(maintenance: &Arc<Maintenance>) -> bool {
    let now_ms = clock::monotonic_ms();
    let is_reachable = |member: &MemberId| maintenance.cluster.peers.is_reachable(member);
    if maintenance
        .replica
        .trust
        .with_recovery(|recovery| recovery.complete_accepted(now_ms, &is_reachable))
        == Some(true)
    {
        persist_progress(&maintenance.replica).await;
    }
    let next = maintenance.replica.trust.with_recovery(|recovery| {
        let next = recovery.next(now_ms, &is_reachable, clock::random_u64())?;
        Some((recovery.mode(next.0), next))
    });
    let Some(Some((mode, (partition, source)))) = next else {
        if is_recovered(&maintenance.replica) {
            persist_progress(&maintenance.replica).await;
        }
        return false;
    };
    let promises = PromiseTransfer::fetch(&maintenance.replica, partition, &source).await;
    // Skip the bulk copy for a rolled-back store. It has most of the data, and needs a per-key comparison to
    // detect keys that were deleted since.
    if maintenance
        .replica
        .trust
        .with_recovery(|recovery| recovery.rollback().is_none())
        == Some(true)
    {
        bulk::copy_partition(maintenance, Task::Recovery, partition, &source).await;
    }
    let report = anti_entropy::run(maintenance, Task::Recovery, partition, &source, mode).await;
    // No report means that the local Merkle tree is still being built.
    let report = report.unwrap_or(ExchangeReport {
        not_ready: true,
        ..ExchangeReport::default()
    });
    // Reads rely on every replica that reports itself as recovered, so immediately push the records that only
    // this node has.
    if mode == ExchangeMode::PullFromAny && report.complete && report.keys_compared > 0 {
        anti_entropy::run(
            maintenance,
            Task::Recovery,
            partition,
            &source,
            ExchangeMode::Both,
        )
        .await;
    }
    // Records that compared equal may come from local writes that are not synced yet.
    let synced = !report.merged || promises.store(&maintenance.replica).await;
    let report = if synced { report } else { ExchangeReport::default() };
    let outcome = maintenance.replica.trust.with_recovery(|recovery| {
        let is_newly_suspect = recovery.is_newly_suspect(partition, &source, &report);
        (
            is_newly_suspect,
            recovery.on_exchange_ended(partition, &source, now_ms, &report),
        )
    });
    let (is_newly_suspect, is_counted) = outcome.unwrap_or_default();
    if is_counted {
        persist_progress(&maintenance.replica).await;
    }
    is_newly_suspect || is_counted
}

/// Accepts the possible loss of acknowledged writes in `partitions` (all if empty), on an administrator's
/// request. With `force`, they count as recovered immediately, without first merging the data of the
/// primaries that respond. Returns the subset of the partitions that was not serving reads.
pub(crate) async fn accept_loss(replica: &LocalReplica, partitions: &[u32], force: bool) -> Vec<u32> {
    let accept = |recovery: &mut Recovery| -> Vec<u32> {
        let requested: Vec<PartitionId> = if partitions.is_empty() {
            recovery.pending().collect()
        } else {
            partitions.iter().copied().map(PartitionId).collect()
        };
        let accept = |partition: &PartitionId| {
            if force {
                recovery.force_recovered(*partition)
            } else {
                recovery.accept_data_loss(*partition)
            }
        };
        let accepted = requested.into_iter().filter(accept);
        accepted.map(|partition| partition.0).collect()
    };
    let accepted = replica.trust.with_recovery(accept).unwrap_or_default();
    if !accepted.is_empty() {
        tracing::error!(
            partitions = accepted.len(),
            "an administrator accepted that acknowledged writes may be lost"
        );
        persist_progress(replica).await;
    }
    accepted
}

/// Returns true if the store's recovery is complete: no data is missing, including the partitions gained in
/// the next ring. During a ring transition, all members must also have responded, because the base ring may
/// have been retired on confirmations that this node sent before it lost its data.
fn is_recovered(replica: &LocalReplica) -> bool {
    // Otherwise a former member that rejoins could not vote until it has pulled all its partitions.
    let is_unlisted = || {
        replica
            .cluster
            .membership
            .transition()
            .is_some_and(|rings| rings.is_known_to_be_unlisted())
    };
    if replica.has(Condition::Recovering) && !replica.has(Condition::RolledBack) && is_unlisted() {
        return true;
    }
    let pulled = replica
        .cluster
        .rings
        .with_sync(|sync| sync.is_done().then(|| sync.ring()))
        .flatten();
    replica.trust.with_recovery(|recovery| recovery.is_recovered()) == Some(true)
        && replica.cluster.membership.can_be_trusted(pulled)
}

/// Persists the recovery progress. Clears the suspect state once the recovery is complete.
async fn try_persist_progress(replica: &LocalReplica) -> Result<(), WriteError> {
    let _guard = replica.trust.progress_lock.lock().await;
    // Read first, so that the result of the check is never attributed to a later recovery.
    let id = replica.trust.read(Trust::recovery_id);
    let completed = is_recovered(replica).then_some(id);
    replica
        .trust
        .persist_recovery(&replica.records.writer, completed)
        .await
}

/// Calls [`try_persist_progress`], and logs a failure.
pub(crate) async fn persist_progress(replica: &LocalReplica) {
    if let Err(error) = try_persist_progress(replica).await {
        tracing::warn!(%error, "failed to persist the recovery progress");
    }
}
