//! Detects background errors of the stores, and a disk that stays hung.

use std::time::Duration;

use dynamo_clock as clock;
use dynamo_core::health::Use;
use dynamo_storage::{Batch, Store, StoreError, read_store};
use futures::future::join_all;
use tokio::time::Instant;

use crate::{cluster::Cluster, maintenance::Maintenance};

/// Interval between store health checks, as a multiple of the background tasks' polling interval.
const HEALTH_TICKS: u32 = 4;

/// The time for which the disk must stay stalled before the node exits. Long enough for the alert to name the
/// cause, and for a network volume to fail over.
const HUNG_AFTER: Duration = Duration::from_mins(2);

/// The interval at which a node with a stalled disk queries all of its peers.
const PEER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The reason why a node must exit because of its storage.
pub(crate) enum StorageFailure {
    /// The store of the node's own records has failed.
    Data(StoreError),
    Other(String),
}

/// Waits until the node must exit because of its storage.
pub(crate) async fn wait_for_failure(maintenance: &Maintenance) -> StorageFailure {
    tokio::select! {
        biased;
        failure = wait_for_background_error(maintenance) => failure,
        () = wait_for_hung_disk(maintenance) => {
            let seconds = HUNG_AFTER.as_secs();
            StorageFailure::Other(format!("the disk has been stalled for {seconds} s; check or replace the volume"))
        }
    }
}

/// Waits until the disk has been stalled for [`HUNG_AFTER`] while most members could write. During an outage of
/// shared storage, restarts would only delay the recovery, so the time starts again.
async fn wait_for_hung_disk(maintenance: &Maintenance) {
    let mut since = None;
    loop {
        tokio::time::sleep(clock::until_next_tick(maintenance.tick() * HEALTH_TICKS)).await;
        if maintenance.replica.permits(Use::Write) {
            since = None;
            continue;
        }
        tokio::time::sleep(PEER_CHECK_INTERVAL).await;
        if maintenance.replica.permits(Use::Write) || !can_majority_write(&maintenance.cluster).await {
            since = None;
        } else if since.get_or_insert_with(Instant::now).elapsed() >= HUNG_AFTER {
            return;
        }
    }
}

/// Returns true if the other members that respond and can write are a majority of all members.
async fn can_majority_write(cluster: &Cluster) -> bool {
    let others = cluster.other_members();
    let responses = join_all(others.iter().map(|member| cluster.conditions_of(member))).await;
    let writable = responses
        .into_iter()
        .flatten()
        .filter(|conditions| conditions.permit(Use::Write));
    2 * writable.count() > others.len() + 1
}

/// Waits until a store reports a background error, such as a failed compaction.
async fn wait_for_background_error(maintenance: &Maintenance) -> StorageFailure {
    const OPERATION: &str = "checking the store's health";
    let records = &maintenance.replica.records;
    loop {
        tokio::time::sleep(clock::until_next_tick(maintenance.tick() * HEALTH_TICKS)).await;
        let data = read_store(&records.store, OPERATION, background_error).await;
        let hints = read_store(records.hints.store(), OPERATION, background_error).await;
        match (data, hints) {
            (Ok(Some(error)), _) => return StorageFailure::Data(error),
            (_, Ok(Some(error))) => return StorageFailure::Other(format!("hints: {error}")),
            (Err(error), _) | (_, Err(error)) => tracing::warn!(%error, "failed to check the store's health"),
            (Ok(None), Ok(None)) => {}
        }
    }
}

/// Returns the cause if a flush or compaction has failed, or the store's files are gone.
fn background_error(store: &dyn Store) -> Result<Option<StoreError>, StoreError> {
    let health = store.health()?;
    if !health.has_failed() {
        return Ok(None);
    }
    if health.files_removed {
        return Ok(Some(StoreError::Io {
            operation: "checking the store's files".to_owned(),
            reason: "the files were deleted or replaced while the node was running".to_owned(),
        }));
    }
    // RocksDB returns the cause only to writes (`DBImpl::PreprocessWrite` in 11.8), and an idle node has none.
    let cause = store.write(Batch::new(), false).err();
    Ok(Some(cause.unwrap_or_else(|| StoreError::Io {
        operation: "flushing or compacting".to_owned(),
        reason: format!(
            "the store reported {} background errors",
            health.background_errors
        ),
    })))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::FileExt as _};

    use dynamo_storage::{KeySpace, RocksStore, rocks::RocksOptions};
    use dynamo_test_support::eventually;

    use super::*;

    #[test]
    fn deleted_or_replaced_files_are_a_failure() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        let store = RocksStore::open(&path, RocksOptions::default()).unwrap();
        assert_eq!(background_error(&store), Ok(None));
        let is_reported = || {
            let error = background_error(&store).unwrap();
            matches!(error, Some(StoreError::Io { reason, .. }) if reason.contains("deleted or replaced"))
        };
        fs::remove_dir_all(&path).unwrap();
        assert!(is_reported());
        fs::create_dir(&path).unwrap();
        fs::write(path.join("LOCK"), "").unwrap();
        assert!(is_reported());
    }

    #[tokio::test]
    async fn compaction_of_a_corrupt_block_is_reported_as_damage() {
        let directory = tempfile::tempdir().unwrap();
        // Each open flushes the log to a file, and the fourth file starts a compaction.
        let open = || RocksStore::open(directory.path(), RocksOptions::default()).unwrap();
        for _ in 0..4 {
            let (store, mut batch) = (open(), Batch::new());
            assert_eq!(background_error(&store), Ok(None));
            for key in 0..=u8::MAX {
                batch.put(KeySpace::Epochs, vec![key], vec![key; 1000]);
            }
            store.write(batch, true).unwrap();
        }
        let paths = fs::read_dir(directory.path())
            .unwrap()
            .map(|file| file.unwrap().path());
        let tables = paths.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
        let largest = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        let table = fs::OpenOptions::new().write(true).open(largest).unwrap();
        table.write_all_at(b"damage", 100_000).unwrap();

        let store = open();
        eventually("the compaction fails", || store.health().unwrap().has_failed()).await;
        let error = background_error(&store).unwrap();
        assert!(matches!(error, Some(StoreError::Damaged { .. })), "{error:?}");
    }
}
