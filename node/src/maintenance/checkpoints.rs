//! Saves [checkpoints](dynamo_storage::checkpoint) of the Merkle trees when they are due.

use std::{sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_storage::run_blocking;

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
        let store = Arc::clone(&records.store);
        let flushed = run_blocking(store.is_blocking(), move || store.flush_log()).await;
        if let Ok(Err(error)) = flushed {
            tracing::warn!(%error, "failed to flush the write-ahead log; the next start replays it");
        }
    }
}
