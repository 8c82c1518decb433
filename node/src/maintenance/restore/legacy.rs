//! Serves the restore calls of earlier releases of `dynamoctl` and the operator, on the same record and staging
//! area. These calls carry neither an attempt nor a slice, so the node relies on the caller to send everything.

use std::{sync::Arc, time::Duration};

use dynamo_core::restore::{
    ChunkHeader, Restore,
    RestorePhase::{self, Cancelled, Cancelling, Committing, Loading, Merging, Restored},
    RestoreRecord, RestoreRefusal,
};
use dynamo_proto::admin::{
    CallOffRequest, CallOffResponse, RaiseTokensRequest, RestoreRequest, RestoreResponse, RestoredRequest,
    RestoredResponse, RestoringResponse, StoredRecord, TakeInRequest, TakeInResponse,
    restoring_response::Stage,
};
use tonic::Status;

use super::{current_report, raise_tokens, set_record, store_chunk, sync, validate};
use crate::{
    maintenance::{Maintenance, recovery},
    replica::{LocalReplica, RestoreGuard},
};

const MERGE_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) fn status(replica: &LocalReplica) -> RestoringResponse {
    let response = replica.restore.read(|member| {
        let restore = member.record.restore.as_ref()?;
        let stage = match restore.phase() {
            Loading => Stage::Filling,
            Committing | Merging => Stage::Filled,
            Restored => Stage::Over,
            Cancelling => Stage::CalledOff,
            Cancelled => return None,
        };
        Some(RestoringResponse {
            restore_id: restore.backup.id,
            backup: restore.backup.name.clone(),
            stage: stage.into(),
        })
    });
    response.unwrap_or_default()
}

pub(crate) async fn begin(
    maintenance: Arc<Maintenance>,
    request: RestoreRequest,
) -> Result<RestoreResponse, Status> {
    let replica = &*maintenance.replica;
    let guard = replica.lock_restore().await;
    let (report, ring) = (current_report(replica).await?, ring_hash(replica)?);
    let (record, id) = (&report.record, request.restore_id);
    let is_same = record
        .restore
        .as_ref()
        .is_some_and(|restore| restore.backup.id == id);
    let (mut response, mut phase) = (RestoreResponse::default(), Loading);
    match unfinished(record)? {
        Some(restore) if restore.phase() == Cancelling && (is_same || !request.joins) => {
            return Err(refuse(RestoreRefusal::PartlyCancelled));
        }
        Some(restore) if restore.phase() == Cancelling => {}
        Some(restore) if is_same => {
            (response.again, response.lost) = (true, report.facts.is_recovering);
            if restore.ring == ring {
                return Ok(response);
            }
            phase = restore.phase();
        }
        Some(_) => return Err(refuse(RestoreRefusal::OtherRestore)),
        None if is_same && record.phase() == Some(Restored) && (request.joins || report.facts.has_data) => {
            if record.restore.iter().any(|restore| !restore.missing.is_empty()) {
                return Err(refuse("the backup was restored here before, with missing files"));
            }
            response.finished = true;
            return Ok(response);
        }
        None if request.joins => {}
        None => report.facts.check_empty().map_err(refuse)?,
    }
    if !request.dry_run {
        // The oldest releases do not call RaiseTokens.
        let tokens = RaiseTokensRequest {
            highest_round: 0,
            backup_ms: u64::MAX,
        };
        raise_tokens(replica, tokens).await?;
        let restore = Restore::legacy(record, id, request.backup, phase);
        set_record(&guard, record.with(Restore { ring, ..restore })).await?;
    }
    Ok(response)
}

pub(crate) async fn stage(
    maintenance: Arc<Maintenance>,
    request: TakeInRequest,
) -> Result<TakeInResponse, Status> {
    let sum = validate(&maintenance.replica, &request.records)?;
    let guard = maintenance.replica.lock_restore().await;
    append(&guard, request.restore_id, request.records, false).await?;
    sync(&guard).await?;
    Ok(TakeInResponse { sum })
}

pub(crate) async fn finish(
    maintenance: Arc<Maintenance>,
    request: RestoredRequest,
) -> Result<RestoredResponse, Status> {
    let replica = &*maintenance.replica;
    let mut guard = replica.lock_restore().await;
    if request.everywhere && !replica.restore.is_in_progress() {
        return Ok(RestoredResponse {});
    }
    append(&guard, request.restore_id, Vec::new(), true).await?;
    advance_to(&guard, if request.everywhere { Merging } else { Committing }).await?;
    while request.everywhere && replica.restore.is_in_progress() {
        let report = current_report(replica).await?;
        let error = replica.restore.merge_error.lock().clone();
        if report.is_merged() {
            advance_to(&guard, Restored).await?;
        } else if report.unmerged == 0 || !error.is_empty() {
            return Err(Status::unavailable(format!(
                "failed to merge the restored records. {error}"
            )));
        } else {
            drop(guard);
            tokio::time::sleep(MERGE_POLL_INTERVAL).await;
            guard = replica.lock_restore().await;
        }
    }
    if request.accept_loss {
        recovery::accept_loss(replica, &[], false).await;
    }
    Ok(RestoredResponse {})
}

pub(crate) async fn cancel(
    maintenance: Arc<Maintenance>,
    request: CallOffRequest,
) -> Result<CallOffResponse, Status> {
    let replica = &*maintenance.replica;
    let guard = replica.lock_restore().await;
    let record = replica.restore.read(|member| member.record.clone());
    let Some(restore) = unfinished(&record)? else {
        return Ok(CallOffResponse::default());
    };
    if restore.phase() == Merging {
        return Err(refuse(
            "the restore is already committed; run the restore command again",
        ));
    }
    let (restore_id, (records, _)) = (restore.backup.id, replica.restore.staged_size());
    advance_to(&guard, if request.everywhere { Cancelled } else { Cancelling }).await?;
    Ok(CallOffResponse { restore_id, records })
}

/// Returns the restore in progress. Fails if the current protocol drives that restore.
fn unfinished(record: &RestoreRecord) -> Result<Option<&Restore>, Status> {
    match record.restore.as_ref().filter(|_| record.is_in_progress()) {
        Some(restore) if !restore.is_legacy() || restore.version.attempt != record.promised => Err(refuse(
            "a newer release of dynamoctl drives this restore; resume or cancel it with that release",
        )),
        restore => Ok(restore),
    }
}

async fn advance_to(guard: &RestoreGuard<'_>, phase: RestorePhase) -> Result<(), Status> {
    let mut record = guard.replica.restore.read(|member| member.record.clone());
    unfinished(&record)?;
    let Some(restore) = record.restore.as_mut().filter(|restore| restore.phase() < phase) else {
        return Ok(());
    };
    restore.set_phase(phase);
    set_record(guard, record).await
}

/// Appends a chunk to the only slice of the restore `id`.
async fn append(
    guard: &RestoreGuard<'_>,
    id: u64,
    records: Vec<StoredRecord>,
    is_last: bool,
) -> Result<(), Status> {
    let ring = ring_hash(guard.replica)?;
    let header = guard.replica.restore.read(|member| {
        unfinished(&member.record)?;
        let restore = member.staging().filter(|restore| restore.backup.id == id);
        let restore = restore.ok_or_else(|| refuse("this restore has not begun on the node, or has ended"))?;
        if restore.ring != ring {
            return Err(refuse(
                "the ring or the node's release has changed; run the restore again with this release's dynamoctl",
            ));
        }
        Ok(ChunkHeader {
            version: restore.version,
            index: member.current_slices().next().map_or(0, |slice| slice.last.index + 1),
            is_last,
            ..ChunkHeader::default()
        })
    })?;
    store_chunk(guard, &header, records).await
}

fn ring_hash(replica: &LocalReplica) -> Result<u64, Status> {
    Ok(replica.cluster.serving_rings()?.placement().ring().hash())
}

fn refuse(reason: impl std::fmt::Display) -> Status {
    Status::failed_precondition(reason.to_string())
}
