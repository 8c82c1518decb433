//! Saves [checkpoints](dynamo_storage::checkpoint) of the Merkle trees when they are due.

use std::{sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_storage::read_store;

use crate::{maintenance::Maintenance, replica::Records};

const CHECK_INTERVAL: Duration = Duration::from_secs(4);

pub(super) async fn run(maintenance: Arc<Maintenance>) {
    let records = &maintenance.replica.records;
    loop {
        tokio::time::sleep(clock::until_next_tick(CHECK_INTERVAL)).await;
        if save_if_due(records, false).await
            && let Err(error) = records
                .checkpoints
                .delete_obsolete(&records.store, &records.writer)
                .await
        {
            tracing::warn!(%error, "failed to delete an old checkpoint of the Merkle trees");
        }
    }
}

/// Returns true if a checkpoint was due and has been saved. A failure only prolongs the next start.
pub(crate) async fn save_if_due(records: &Records, is_stopping: bool) -> bool {
    if !records.checkpoints.is_due(&*records.store, is_stopping) {
        return false;
    }
    let result = records.checkpoints.save(&records.writer).await;
    result
        .inspect_err(|error| tracing::warn!(%error, "failed to save a checkpoint of the Merkle trees"))
        .is_ok()
}

/// Empties the write-ahead log of a stopped store that has checkpoints. A failure only prolongs the next start.
pub(crate) async fn flush_log(records: &Records) {
    if records.checkpoints.is_logging() {
        let flushed = read_store(&records.store, "flushing the log", |store| store.flush_log());
        if let Err(error) = flushed.await {
            tracing::warn!(%error, "failed to flush the write-ahead log; the next start replays it");
        }
    }
}
