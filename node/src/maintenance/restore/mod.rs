//! Serves the calls of a restore command: applies its proposals, and stages its records.
//! [`dynamo_core::restore`] has the rules.

use std::sync::Arc;

use dynamo_core::{
    anti_entropy::record_hash,
    conditional,
    health::Condition,
    regions::Roster,
    restore::{ChunkHeader, MemberFacts, RestoreCommand, RestorePhase, RestoreRecord, RestoreReport},
    version::{KeyState, OWN_EXPIRY},
};
use dynamo_proto::admin::{
    AdvanceRestoreRequest, AdvanceRestoreResponse, RaiseTokensRequest, Recipient, StageRecordsRequest,
    StageRecordsResponse, StoredRecord,
};
use dynamo_storage::{Batch, DataKey, keys::HashRange, read_store, records, staging, writer::has_free_space};
use prost::Message as _;
use tonic::Status;

use super::{Maintenance, RECORDS_PER_OPERATION, Task, recovery};
use crate::replica::{LocalReplica, RestoreGuard};

pub(crate) mod legacy;
pub(super) mod merge;

/// Applies a command, and returns the node's report.
pub(crate) async fn advance(
    maintenance: Arc<Maintenance>,
    request: AdvanceRestoreRequest,
) -> Result<AdvanceRestoreResponse, Status> {
    let replica = &*maintenance.replica;
    check_recipient(replica, request.recipient)?;
    let command = RestoreCommand::decode(request.command).map_err(invalid)?;
    let guard = replica.lock_restore().await;
    let mut report = current_report(replica).await?;
    if let Some(record) = replica
        .restore
        .read(|member| member.on_command(&command, &report))
    {
        set_record(&guard, record).await?;
        report = current_report(replica).await?;
    } else if report.record.is_in_progress() {
        sync(&guard).await?;
    }
    if request.accept_loss && report.record.promised == command.attempt {
        recovery::accept_loss(replica, &[], false).await;
    }
    Ok(AdvanceRestoreResponse {
        report: report.encode_to_vec().into(),
        merge_error: replica.restore.merge_error.lock().clone(),
    })
}

/// Stages a chunk of records, and returns the sum of their hashes.
pub(crate) async fn stage(
    maintenance: Arc<Maintenance>,
    request: StageRecordsRequest,
) -> Result<StageRecordsResponse, Status> {
    check_recipient(&maintenance.replica, request.recipient)?;
    let header = ChunkHeader::decode(request.header).map_err(invalid)?;
    let sum = validate(&maintenance.replica, &request.records)?;
    store_chunk(
        &maintenance.replica.lock_restore().await,
        &header,
        request.records,
    )
    .await?;
    Ok(StageRecordsResponse { sum })
}

/// Waits until the background rate limit admits `records`.
pub(crate) async fn throttle(maintenance: &Maintenance, records: &[StoredRecord]) {
    let operations = records.len().div_ceil(RECORDS_PER_OPERATION) as u32;
    maintenance
        .throttle
        .acquire(Task::Backup, operations, total_bytes(records))
        .await;
}

/// Makes this node's future fencing tokens greater than those of the cluster that a backup was taken from.
pub(crate) async fn raise_tokens(replica: &LocalReplica, request: RaiseTokensRequest) -> Result<(), Status> {
    replica.cluster.serving_rings()?;
    let now_ms = replica.cluster.clock.now_ms();
    let round = conditional::round_after_backup(request.highest_round, request.backup_ms, now_ms);
    let skipped = replica.skip_rounds(round).await;
    skipped.map_err(|error| Status::unavailable(error.to_string()))
}

fn check_recipient(replica: &LocalReplica, recipient: Option<Recipient>) -> Result<(), Status> {
    let (rings, recipient) = (replica.cluster.serving_rings()?, recipient.unwrap_or_default());
    if recipient.cluster_id[..] == rings.cluster_id().0 && recipient.member_id == rings.me().as_str() {
        return Ok(());
    }
    Err(Status::unavailable(
        "another node responds at the member's address",
    ))
}

async fn current_report(replica: &LocalReplica) -> Result<RestoreReport, Status> {
    let has_records = read_store(&replica.records.store, "looking for records", |store| {
        records::has_any(store, &HashRange::all(&(0..=u64::MAX)))
    });
    let has_records = has_records
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let rings = replica.cluster.serving_rings()?;
    let facts = MemberFacts {
        ring: (!rings.layouts().in_transition()).then(|| rings.placement().ring().hash()),
        has_data: has_records || !replica.records.hints.is_empty(),
        is_recovering: replica.has(Condition::Recovering),
        is_linked: replica.cluster.membership.roster.satisfies(Roster::is_linked),
    };
    Ok(replica.restore_report(&rings, facts))
}

async fn set_record(guard: &RestoreGuard<'_>, record: RestoreRecord) -> Result<(), Status> {
    let (cluster, writer) = (&guard.replica.cluster, &guard.replica.records.writer);
    if record.phase().is_some_and(RestorePhase::has_staging) && cluster.regions.settings().is_some() {
        // A restored cluster has data, and must not join the database of another region.
        cluster
            .membership
            .update_roster(writer, Roster::found_database)
            .await?;
    }
    Ok(guard.set_record(record).await?)
}

/// Makes the staged and merged chunks durable.
async fn sync(guard: &RestoreGuard<'_>) -> Result<(), Status> {
    Ok(guard.write(Batch::new(), true, |_| ()).await?)
}

/// Checks that the records can be merged on this node, and returns the sum of their hashes.
fn validate(replica: &LocalReplica, records: &[StoredRecord]) -> Result<u64, Status> {
    let rings = replica.cluster.serving_rings()?;
    let formats = replica.cluster.membership.formats();
    records.iter().try_fold(0_u64, |sum, record| {
        let (key, state) = parse_record(record).map_err(invalid)?;
        if !formats.can_write(OWN_EXPIRY) && state.has_own_expiry() {
            return Err(Status::failed_precondition(format!(
                "the backup has records of format generation {OWN_EXPIRY}, and this cluster's upgrade is not \
                 finished; run `dynamoctl finish-upgrade`, and then repeat the restore"
            )));
        }
        if !rings.is_primary(&key) {
            return Err(Status::aborted("the ring has changed"));
        }
        Ok(sum.wrapping_add(record_hash(&record.position, &record.state)))
    })
}

async fn store_chunk(
    guard: &RestoreGuard<'_>,
    header: &ChunkHeader,
    records: Vec<StoredRecord>,
) -> Result<(), Status> {
    let (replica, bytes) = (guard.replica, total_bytes(&records));
    let slice = replica
        .restore
        .read(|member| member.on_chunk(header, records.len() as u64, bytes));
    let Some(slice) = slice.map_err(|rejection| Status::aborted(rejection.to_string()))? else {
        return Ok(());
    };
    let needed = bytes + replica.restore.staged_size().1 / merge::RECLAIM_STEPS;
    if !has_free_space(
        &*replica.records.store,
        replica.config.storage.free_bytes_min,
        needed,
    ) {
        return Err(Status::unavailable(
            "the disk is too full for the backup; expand the volume, or add members",
        ));
    }
    let mut batch = Batch::new();
    let tokens = replica.restore.read(|member| {
        if let Some(replaced) = member.slices.get(&header.slice).filter(|_| header.index == 0) {
            staging::delete_slice(&mut batch, replaced);
        }
        // A legacy restore has raised the tokens by itself.
        let is_first = member.current_slices().next().is_none();
        let restore = member
            .staging()
            .filter(|restore| is_first && !restore.is_legacy())?;
        Some(RaiseTokensRequest {
            highest_round: restore.backup.highest_round,
            backup_ms: restore.backup.began_ms,
        })
    });
    if let Some(tokens) = tokens {
        raise_tokens(replica, tokens).await?;
    }
    let chunk = StageRecordsRequest {
        records,
        ..StageRecordsRequest::default()
    };
    staging::put_chunk(&mut batch, &slice, &chunk.encode_to_vec());
    let written = guard.write(batch, false, |member| {
        member.slices.insert(header.slice, slice);
    });
    Ok(written.await?)
}

fn parse_record(record: &StoredRecord) -> anyhow::Result<(DataKey, KeyState)> {
    Ok((
        DataKey::parse(record.position.clone())?,
        KeyState::decode(record.state.clone())?,
    ))
}

fn total_bytes(records: &[StoredRecord]) -> u64 {
    records
        .iter()
        .map(|record| (record.position.len() + record.state.len()) as u64)
        .sum()
}

fn invalid(cause: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!("invalid restore request: {cause}"))
}
