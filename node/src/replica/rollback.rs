//! Detects and handles an emptied or rolled-back disk, from the incarnations and sync positions that peers
//! have recorded for this member. The rules are in [`dynamo_core::trust`] and [`dynamo_core::recovery`].

use dynamo_clock as clock;
use dynamo_core::{
    health::Use,
    mutant,
    trust::{DataLoss, Trust},
    types::{Incarnation, MemberId},
};
use dynamo_proto::peer::Copy;
use dynamo_storage::metadata;

use crate::replica::LocalReplica;

/// Handles a gossip response in which `peer` reported all its recorded state about this member. Durably marks
/// the store as confirmed (not emptied or rolled back) if the response suffices. `peer_cannot_confirm` means
/// that the peer's own view is too incomplete for that. Does nothing until the node has installed the newest
/// ring that it has received, because a confirmation allows reads and that ring may have removed this member.
pub(crate) async fn on_peer_response(replica: &LocalReplica, peer: &MemberId, peer_cannot_confirm: bool) {
    let Some(installed) = replica.cluster.rings.active().map(|rings| rings.newest()) else {
        return;
    };
    let transition = replica.cluster.membership.transition();
    let is_outdated = transition.is_some_and(|transition| transition.newest() != installed);
    mutant!("RemovedMemberServesOldRing", let is_outdated = false);
    if is_outdated {
        return;
    }
    let is_accepted = replica
        .trust
        .read(|trust| trust.accepts_confirmation(peer_cannot_confirm, clock::monotonic_ms()));
    let is_first_response = replica.trust.update(|trust| trust.on_peer_response(peer));
    let is_last = first_pending_peer(replica).is_none();
    let completes = is_first_response && is_last && replica.trust.read(Trust::is_confirmed);
    if !(is_accepted || completes) {
        return;
    }
    mutant!("FirstPeerDecides", let is_last = true);
    // Keep the record of the previous incarnation until the last peer has responded: another peer may have
    // seen more of that incarnation.
    let batch = if is_last {
        metadata::confirmed_batch()
    } else {
        metadata::partly_confirmed_batch()
    };
    match replica.records.writer.write_meta(batch, true).await {
        Ok(_) => replica.trust.update(Trust::on_confirmed),
        Err(error) => tracing::warn!(%error, "failed to persist that a peer has confirmed the store"),
    }
}

/// Returns a member that shares partitions with this node and has not confirmed since startup that the local
/// store was not rolled back. Ignores members that were declared dead.
pub(crate) fn first_pending_peer(replica: &LocalReplica) -> Option<MemberId> {
    let rings = replica.cluster.rings.active()?;
    let dead = rings.layouts().dead();
    replica.with_schedule(|schedule| {
        let others = schedule.peers().filter(|member| !dead.contains(*member));
        replica
            .trust
            .read(|trust| trust.first_pending_peer(others).cloned())
    })
}

/// Classifies the local store as a recovery source for a rolled-back peer.
pub(crate) fn recovery_source_state(replica: &LocalReplica) -> Copy {
    let rollback = replica.trust.with_recovery(|recovery| recovery.rollback());
    match rollback {
        Some(Some(rollback)) if !rollback.partial => Copy::Older,
        Some(_) => Copy::Emptied,
        None if !replica.permits(Use::Participate) || first_pending_peer(replica).is_some() => {
            Copy::Uncompared
        }
        None => Copy::Whole,
    }
}

/// Persists the current time as the store's snapshot timestamp. Must be called before the node agrees to
/// tombstone garbage collection, so that an older copy that still holds the deleted keys can be recognized as
/// older. Returns false if the write fails.
pub(crate) async fn record_gc_agreement(replica: &LocalReplica) -> bool {
    replica.trust.update(Trust::on_gc_agreed);
    let result = replica
        .records
        .writer
        .write_meta(
            metadata::snapshot_time_batch(replica.cluster.clock.snapshot_time()),
            true,
        )
        .await;
    result
        .inspect_err(|error| tracing::warn!(%error, "failed to persist the store's snapshot timestamp"))
        .is_ok()
}

/// Handles the discovery that peers know an incarnation of this member, or synced writes, that the local disk
/// lacks. The node continues under a new incarnation with a suspect store. An emptied store is refilled from
/// the other primaries. A rolled-back store is later quarantined or merged.
pub(crate) async fn on_data_loss(replica: &LocalReplica, peer_known: Incarnation) {
    mutant!("SameIncarnationAfterLoss", return);
    let (current, delay_ms) = (
        replica.cluster.membership.incarnation(),
        replica.config.background.recovery_delay_ms,
    );
    let (loss, is_new) = replica
        .trust
        .update(|trust| trust.on_data_loss(current, peer_known, clock::monotonic_ms(), delay_ms));
    // Persist the suspect state first: the loss cannot be detected again once the new incarnation has
    // started.
    let (writer, checkpoints) = (&replica.records.writer, &replica.records.checkpoints);
    if is_new {
        replica.records.retries.on_data_loss();
        // The files may have been restored from different moments.
        if checkpoints.is_loaded() {
            checkpoints.discard(writer);
        }
        begin_recovery(replica).await;
    }
    match loss {
        DataLoss::Emptied => {
            if is_new {
                tracing::warn!("the store lost writes; recovering them from the other primaries");
            }
            replica.cluster.membership.supersede(writer, peer_known).await;
        }
        DataLoss::RolledBack => {
            if is_new {
                tracing::warn!(
                    remembered = %peer_known,
                    as_of = format_time(replica.trust.read(Trust::snapshot_ms)),
                    "disk rollback detected: peers have seen writes of this member that its disk lacks; \
                     checking whether the other replicas are intact"
                );
            }
            replica
                .cluster
                .membership
                .begin_incarnation(writer, peer_known, true)
                .await;
        }
    }
}

/// Plans and persists a recovery that has just begun.
pub(super) async fn begin_recovery(replica: &LocalReplica) {
    if let Some(rings) = replica.cluster.rings.active() {
        replica.plan_recovery(rings.layouts(), rings.me());
        replica.cluster.rings.restart_sync(rings.layouts(), rings.me());
    }
    if let Err(error) = replica
        .trust
        .persist_recovery(&replica.records.writer, None)
        .await
    {
        tracing::error!(%error, "failed to persist that the store is suspect");
    }
}

/// Formats Unix milliseconds as an RFC 3339 timestamp for messages. 0 means unknown.
pub(crate) fn format_time(ms: u64) -> String {
    if ms == 0 {
        return "unknown".to_owned();
    }
    super::availability::format_time(ms)
}
