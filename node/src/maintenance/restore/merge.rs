//! Empties the staging area: merges the chunks of a committed restore, and deletes all others. Continues after a
//! restart. The work is not throttled, because the cluster serves no reads until a merge has finished.

use std::sync::Arc;

use dynamo_core::restore::StagedSlice;
use dynamo_proto::admin::StageRecordsRequest;
use dynamo_storage::{Batch, StoreError, read_store, staging};
use futures::future::try_join_all;
use prost::Message as _;

use super::{parse_record, total_bytes};
use crate::{
    maintenance::RETRY_PAUSE,
    replica::{LocalReplica, RestoreGuard},
};

/// The number of steps in which the disk space of the staging area is freed. One step's share of the backup is on
/// the disk twice.
pub(super) const RECLAIM_STEPS: u64 = 16;
/// Minimum size of such a step, because each takes a compaction.
const RECLAIM_BYTES_MIN: u64 = 16 << 20;
/// Maximum number of records that are queued for the storage writer at once.
const MERGE_BATCH_RECORDS: usize = 1024;
/// Maximum number of slices that one write deletes.
const DELETE_BATCH_SLICES: usize = 16;

/// Deleted chunks that still use disk space.
#[derive(Default)]
struct DeletedChunks {
    bytes: u64,
    last_slice: u32,
}

impl DeletedChunks {
    fn add(&mut self, slice: &StagedSlice, bytes: u64) {
        self.bytes += bytes;
        self.last_slice = self.last_slice.max(slice.last.slice);
    }
}

pub(crate) async fn run(replica: Arc<LocalReplica>) {
    let (mut deleted, mut step_bytes) = (DeletedChunks::default(), RECLAIM_BYTES_MIN);
    loop {
        step_bytes = step_bytes.max(replica.restore.staged_size().1 / RECLAIM_STEPS);
        let result = step(&replica.lock_restore().await, &mut deleted).await;
        *replica.restore.merge_error.lock() = result.as_ref().err().map_or_default(ToString::to_string);
        let threshold = if matches!(result, Ok(true)) {
            step_bytes
        } else {
            RECLAIM_BYTES_MIN
        };
        if deleted.bytes >= threshold {
            reclaim(&replica, std::mem::take(&mut deleted).last_slice).await;
        }
        match result {
            Ok(true) => {}
            Ok(false) => replica.restore.changed.notified().await,
            Err(error) => {
                tracing::warn!(%error, "failed to merge or delete the staged records of a restore");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Deletes obsolete slices, or merges one chunk. Returns false if there is no work.
async fn step(guard: &RestoreGuard<'_>, deleted: &mut DeletedChunks) -> anyhow::Result<bool> {
    let (obsolete, next): (Vec<_>, _) = guard.replica.restore.read(|member| {
        let obsolete = member.obsolete_slices().take(DELETE_BATCH_SLICES);
        (obsolete.cloned().collect(), member.next_merge().cloned())
    });
    match next {
        _ if !obsolete.is_empty() => delete_slices(guard, &obsolete, deleted).await?,
        Some(slice) => merge_chunk(guard, slice, deleted).await?,
        None => return Ok(false),
    }
    Ok(true)
}

async fn delete_slices(
    guard: &RestoreGuard<'_>,
    slices: &[StagedSlice],
    deleted: &mut DeletedChunks,
) -> anyhow::Result<()> {
    let mut batch = Batch::new();
    for slice in slices {
        staging::delete_slice(&mut batch, slice);
        deleted.add(slice, slice.bytes);
    }
    let written = guard.write(batch, false, |member| {
        for slice in slices {
            member.slices.remove(&slice.last.slice);
        }
    });
    written.await.map_err(|failure| anyhow::anyhow!(failure.message))
}

async fn merge_chunk(
    guard: &RestoreGuard<'_>,
    slice: StagedSlice,
    deleted: &mut DeletedChunks,
) -> anyhow::Result<()> {
    let (replica, to_read) = (guard.replica, slice.clone());
    // A copied or moved store stays unchanged until the node acts as its member.
    replica
        .cluster
        .serving_rings()
        .map_err(|failure| anyhow::anyhow!(failure.message))?;
    let chunk = read_store(&replica.records.store, "reading staged records", move |store| {
        staging::read_chunk(store, &to_read)
    });
    let records = match chunk.await {
        Err(error @ StoreError::Damaged { .. }) => {
            tracing::warn!(%error, "staged records are corrupt; the restore command will send them again");
            return delete_slices(guard, &[slice], deleted).await;
        }
        chunk => StageRecordsRequest::decode(chunk?)?.records,
    };
    for batch in records.chunks(MERGE_BATCH_RECORDS) {
        let mut merges = Vec::with_capacity(batch.len());
        for record in batch {
            let (key, state) = parse_record(record)?;
            merges.push(replica.records.writer.merge(key, state, false));
        }
        try_join_all(merges).await?;
    }
    let bytes = total_bytes(&records);
    let slice = slice.after_merge(records.len() as u64, bytes);
    deleted.add(&slice, bytes);
    let written = guard.write(staging::merged_batch(&slice), false, |member| {
        member.slices.insert(slice.last.slice, slice);
    });
    written.await.map_err(|failure| anyhow::anyhow!(failure.message))
}

async fn reclaim(replica: &LocalReplica, last_slice: u32) {
    let operation = "freeing the disk space of staged records";
    let reclaimed = read_store(&replica.records.store, operation, move |store| {
        staging::reclaim(store, last_slice)
    });
    if let Err(error) = reclaimed.await {
        tracing::warn!(%error, "failed to free the disk space of staged records");
    }
}
