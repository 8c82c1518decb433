//! Restores backup records into this node. [`RestorePhase`] decides which steps are allowed.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{
    anti_entropy::record_hash,
    conditional, mutant,
    recovery::Recovery,
    regions::Roster,
    restore::{BeginRestore, Enrollment, RestorePhase, RestorePreconditions, RestoreRejection},
    version::KeyState,
};
use dynamo_proto::admin::{
    CallOffRequest, CallOffResponse, RaiseTokensRequest, RestoreRequest, RestoreResponse, RestoredRequest,
    RestoredResponse, RestoringResponse, StoredRecord, TakeInRequest, TakeInResponse,
    restoring_response::Stage,
};
use dynamo_storage::{DataKey, keys::HashRange, metadata, read_store, records};
use futures::future::try_join_all;
use tokio::time::Instant;
use tonic::Status;

use super::{RestoreTracker, Task, data_loss_status, restore_tracker::RestoreInfo, undo};
use crate::{
    cluster::ActiveRings,
    maintenance::{Maintenance, RECORDS_PER_OPERATION, recovery},
    replica::{LocalReplica, Records},
};

/// Maximum number of restored records that are queued for the storage writer at once.
const MERGE_BATCH_RECORDS: usize = 256;
/// How long the cancellation of a restore waits for hints to be delivered.
const HINT_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const HINT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Enrolls this node in the restore of a backup. The node rejects reads until the restore is complete.
pub(crate) async fn begin(
    replica: &LocalReplica,
    tracker: &RestoreTracker,
    request: RestoreRequest,
) -> Result<RestoreResponse, Status> {
    let _step = if request.dry_run {
        None
    } else {
        Some(tracker.lock_step().await)
    };
    let rings = replica.cluster.serving_rings()?;
    let phase = current_phase(replica, tracker).await;
    let (cluster, trust) = (&replica.cluster, &replica.trust);
    let preconditions = RestorePreconditions {
        has_data: phase == RestorePhase::Idle && !request.joins && has_data(&replica.records).await?,
        completed: completed_restore_id(&replica.records).await?,
        is_unconfirmed: trust.read(|trust| trust.accepts_confirmation(false, clock::monotonic_ms())),
        is_linked: cluster.membership.roster.satisfies(Roster::is_linked),
    };
    let action = phase.on_begin(request.restore_id, request.joins, preconditions);
    let mut response = RestoreResponse::default();
    match action.map_err(rejection_status)? {
        BeginRestore::Enroll { .. } if request.dry_run => {}
        BeginRestore::Enroll { lost } => enroll(replica, tracker, &rings, request, lost).await?,
        BeginRestore::Resume { finished, lost } => {
            (response.again, response.finished, response.lost) = (true, finished, lost);
        }
        BeginRestore::AlreadyComplete => response.finished = true,
    }
    Ok(response)
}

async fn current_phase(replica: &LocalReplica, tracker: &RestoreTracker) -> RestorePhase {
    let info = tracker.get().await;
    let phase =
        |recovery: &mut Recovery| RestorePhase::of(recovery, info.stage == Stage::CalledOff, info.lost);
    replica.trust.with_recovery(phase).unwrap_or(RestorePhase::Idle)
}

fn rejection_status(rejection: RestoreRejection) -> Status {
    match rejection {
        RestoreRejection::Unconfirmed => Status::unavailable(rejection.to_string()),
        _ => Status::failed_precondition(rejection.to_string()),
    }
}

async fn has_data(local: &Records) -> Result<bool, Status> {
    let has_records = read_store(&local.store, "looking for records", |store| {
        records::has_any(store, &HashRange::all(&(0..=u64::MAX)))
    });
    Ok(has_records.await.map_err(|error| data_loss_status(&error))? || !local.hints.is_empty())
}

/// Durably enters [`RestorePhase::Filling`].
async fn enroll(
    replica: &LocalReplica,
    tracker: &RestoreTracker,
    rings: &ActiveRings,
    request: RestoreRequest,
    lost: bool,
) -> Result<(), Status> {
    let (id, cluster) = (request.restore_id, &replica.cluster);
    // An older `dynamoctl` does not call `raise_tokens`.
    skip_rounds(replica, conditional::round_at(cluster.clock.now_ms())).await?;
    if cluster.regions.settings().is_some() {
        // A restored cluster has data, and must not join the database of another region.
        let (membership, writer) = (&cluster.membership, &replica.records.writer);
        membership.update_roster(writer, Roster::found_database).await?;
    }
    let filling = RestoreInfo {
        id,
        backup: request.backup,
        stage: Stage::Filling,
        lost,
        incarnations: BTreeSet::new(),
    };
    tracker.update(&replica.records, |info| *info = filling).await?;
    let recovery_id = replica
        .trust
        .update(|trust| trust.begin_recovery(Recovery::restoring(id)));
    replica.plan_recovery(rings.layouts(), rings.me());
    if let Err(error) = persist_progress(replica).await {
        if lost {
            start_full_recovery(replica, rings);
        } else {
            replica.trust.update(|trust| trust.on_recovered(recovery_id));
        }
        return Err(error);
    }
    tracing::warn!(
        restore = id,
        "restore started; reads are rejected until it completes"
    );
    Ok(())
}

/// Makes this node's future fencing tokens greater than those of the cluster that a backup was taken from.
pub(crate) async fn raise_tokens(replica: &LocalReplica, request: RaiseTokensRequest) -> Result<(), Status> {
    replica.cluster.serving_rings()?;
    let now_ms = replica.cluster.clock.now_ms();
    skip_rounds(
        replica,
        conditional::round_after_backup(request.highest_round, request.backup_ms, now_ms),
    )
    .await
}

async fn skip_rounds(replica: &LocalReplica, round: u32) -> Result<(), Status> {
    let skipped = replica.skip_rounds(round).await;
    skipped.map_err(|error| Status::unavailable(error.to_string()))
}

/// Returns the ID of the completed restore that initialized the store.
async fn completed_restore_id(records: &Records) -> Result<Option<u64>, Status> {
    let completed = read_store(&records.store, "looking for an earlier restore", |store| {
        Ok(metadata::read_restore_number(store))
    });
    Ok(completed
        .await
        .map_err(|error| data_loss_status(&error))?
        .ok()
        .flatten())
}

/// Returns the restore in progress on this node, or else the restore that initialized the store.
pub(crate) async fn status(
    replica: &LocalReplica,
    tracker: &RestoreTracker,
) -> Result<RestoringResponse, Status> {
    let phase = current_phase(replica, tracker).await;
    let (id, stage) = match (phase, completed_restore_id(&replica.records).await?) {
        (RestorePhase::Filling(restore), _) => (restore.id, Stage::Filling),
        (RestorePhase::Filled(restore), _) => (restore.id, Stage::Filled),
        (RestorePhase::Cancelled(restore), _) => (restore.id, Stage::CalledOff),
        (_, Some(id)) => (id, Stage::Over),
        (_, None) => return Ok(RestoringResponse::default()),
    };
    let info = tracker.get().await;
    Ok(RestoringResponse {
        restore_id: id,
        backup: if info.id == id {
            info.backup.clone()
        } else {
            String::new()
        },
        stage: stage.into(),
    })
}

/// Durably merges backup records without modifying them. Returns the sum of their hashes.
pub(crate) async fn ingest(
    maintenance: &Maintenance,
    tracker: &RestoreTracker,
    request: TakeInRequest,
) -> Result<TakeInResponse, Status> {
    let rings = maintenance.cluster.serving_rings()?;
    ensure_active(&maintenance.replica, tracker, request.restore_id).await?;
    let bytes = request
        .records
        .iter()
        .map(|record| record.position.len() + record.state.len());
    let (operations, bytes) = (
        request.records.len().div_ceil(RECORDS_PER_OPERATION),
        bytes.sum::<usize>(),
    );
    maintenance
        .throttle
        .acquire(Task::Backup, operations as u32, bytes as u64)
        .await;
    let mut response = TakeInResponse::default();
    let keeps_heads = maintenance.cluster.has_linearizable_writes();
    let (mut pending, mut incarnations) = (Vec::with_capacity(request.records.len()), BTreeSet::new());
    for StoredRecord { position, state } in request.records {
        let invalid = |cause: String| Status::invalid_argument(format!("invalid backup record: {cause}"));
        let key = DataKey::parse(position.clone()).map_err(|error| invalid(error.to_string()))?;
        let decoded = KeyState::decode(state.clone()).map_err(|error| invalid(error.to_string()))?;
        if !rings.is_primary(&key) {
            return Err(Status::aborted("the ring has changed"));
        }
        response.sum = response.sum.wrapping_add(record_hash(&position, &state));
        incarnations.extend(decoded.seen().actors().map(|actor| actor.incarnation));
        // Until the upgrade is finished, the previous release must be able to read every record.
        pending.push((
            key,
            if keeps_heads {
                decoded
            } else {
                decoded.without_head()
            },
        ));
    }
    // A backup of this same cluster may contain current incarnations. Members still write under those, so a
    // cancellation must not remove their writes.
    for member in maintenance.cluster.membership.entries() {
        incarnations.remove(&member.incarnation.id);
    }
    let step = tracker.lock_step().await;
    // The restore may have ended, or been replaced, while this request was throttled.
    ensure_active(&maintenance.replica, tracker, request.restore_id).await?;
    let _cancel_guard = tracker
        .record_incarnations(&maintenance.replica.records, request.restore_id, &incarnations)
        .await?;
    drop(step);
    let mut pending = pending.into_iter();
    while pending.len() > 0 {
        let merges = pending.by_ref().take(MERGE_BATCH_RECORDS);
        let merges = merges.map(|(key, state)| maintenance.replica.records.writer.merge(key, state, false));
        try_join_all(merges)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
    }
    if !maintenance.replica.records.sync().await {
        return Err(Status::internal(
            "the node failed to sync its disk after merging restored records",
        ));
    }
    Ok(response)
}

/// Completes a restore after all members have received all records.
pub(crate) async fn finish(
    replica: &LocalReplica,
    tracker: &RestoreTracker,
    request: RestoredRequest,
) -> Result<RestoredResponse, Status> {
    let _step = tracker.lock_step().await;
    if request.everywhere && !replica.trust.is_suspect_anywhere() {
        // A retry: the restore is already complete.
        return Ok(RestoredResponse {});
    }
    let lost = ensure_active(replica, tracker, request.restore_id).await?.lost && !request.accept_loss;
    if request.everywhere {
        let persisted = replica
            .records
            .writer
            .write_meta(metadata::restored_batch(request.restore_id), true);
        persisted
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        tracker
            .update(&replica.records, |info| {
                (info.stage, info.incarnations) = (Stage::Over, BTreeSet::new());
            })
            .await?;
    }
    resume_reads(replica, request.everywhere, lost).await?;
    Ok(RestoredResponse {})
}

/// Cancels an incomplete restore. Runs in its own task, so that the cancellation continues if the caller
/// disconnects.
pub(crate) async fn cancel(
    maintenance: &Arc<Maintenance>,
    tracker: &Arc<RestoreTracker>,
    request: CallOffRequest,
) -> Result<CallOffResponse, Status> {
    let (maintenance, tracker) = (Arc::clone(maintenance), Arc::clone(tracker));
    // Acquired outside the task, so that an abandoned request that is still waiting cannot cancel a later restore.
    let step = tracker.lock_step().await;
    let task = tokio::spawn(async move {
        let _step = step;
        run_cancellation(&maintenance, &tracker, request.everywhere).await
    });
    task.await.map_err(|error| Status::internal(error.to_string()))?
}

async fn run_cancellation(
    maintenance: &Maintenance,
    tracker: &RestoreTracker,
    everywhere: bool,
) -> Result<CallOffResponse, Status> {
    let replica = &maintenance.replica;
    let Some(restore) = current_phase(replica, tracker).await.enrollment() else {
        return Ok(CallOffResponse::default());
    };
    tracker
        .update(&replica.records, |info| {
            if info.id != restore.id {
                // An earlier release started this restore, so its records cannot be identified.
                *info = RestoreInfo {
                    id: restore.id,
                    ..RestoreInfo::default()
                };
            }
            info.stage = Stage::CalledOff;
        })
        .await?;
    if completed_restore_id(&replica.records).await? == Some(restore.id) {
        // A disconnect or a crash has interrupted `finish` after its first write.
        let cleared = replica
            .records
            .writer
            .write_meta(metadata::clear_restored_batch(), true)
            .await;
        cleared.map_err(|error| Status::unavailable(error.to_string()))?;
    }
    wait_for_hint_delivery(&replica.records).await;
    let (incarnations, lost) = {
        let info = tracker.get().await;
        (info.incarnations.clone(), info.lost)
    };
    // Also needed on the second call: members that had not yet cleaned up may have replicated restored
    // versions along with client writes.
    mutant!("CancelledRestoreStays", let incarnations = BTreeSet::new());
    let records = undo::remove_restored_writes(maintenance, &incarnations).await?;
    mutant!("RestoreCannotEnd", let everywhere = false);
    if everywhere {
        if !lost {
            resume_reads(replica, false, lost).await?;
        }
        resume_reads(replica, true, lost).await?;
        tracker
            .update(&replica.records, |info| *info = RestoreInfo::default())
            .await?;
        tracing::warn!(restore = restore.id, "restore cancelled; serving reads again");
    }
    Ok(CallOffResponse {
        restore_id: restore.id,
        records,
    })
}

/// Waits up to `HINT_DRAIN_TIMEOUT` for the hint store to drain. Hints can contain restored versions merged
/// with client writes, and the cleanup does not scan them. Delivery takes seconds unless the owner is
/// unreachable.
async fn wait_for_hint_delivery(records: &Records) {
    let started = Instant::now();
    while !records.hints.is_empty() && started.elapsed() < HINT_DRAIN_TIMEOUT {
        tokio::time::sleep(HINT_POLL_INTERVAL).await;
    }
}

/// Resumes serving reads after a restore has completed or been cancelled. `everywhere` means that all members
/// have resumed, and clears the restore state. `lost` means that this node lost its data during the restore;
/// it then recovers the intervening client writes from the other members instead.
async fn resume_reads(replica: &LocalReplica, everywhere: bool, lost: bool) -> Result<(), Status> {
    if everywhere && lost {
        start_full_recovery(replica, &*replica.cluster.serving_rings()?);
    } else if !lost {
        replica.trust.with_recovery(|recovery| {
            if everywhere {
                recovery.clear_restore();
            } else {
                recovery.finish_restore();
            }
        });
    }
    persist_progress(replica).await
}

/// Starts a full recovery, as after a disk loss.
fn start_full_recovery(replica: &LocalReplica, rings: &ActiveRings) {
    let delay_ms = replica.config.background.recovery_delay_ms;
    replica
        .trust
        .update(|trust| trust.begin_recovery(Recovery::begin(clock::monotonic_ms(), delay_ms)));
    replica.plan_recovery(rings.layouts(), rings.me());
    replica.cluster.rings.restart_sync(rings.layouts(), rings.me());
}

async fn ensure_active(
    replica: &LocalReplica,
    tracker: &RestoreTracker,
    id: u64,
) -> Result<Enrollment, Status> {
    let phase = current_phase(replica, tracker).await;
    phase.ensure_active(id).map_err(rejection_status)
}

async fn persist_progress(replica: &LocalReplica) -> Result<(), Status> {
    let result = recovery::try_persist_progress(replica).await;
    result.map_err(|error| Status::unavailable(error.to_string()))
}
