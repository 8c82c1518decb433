//! Removes the data of a cancelled restore. Restored versions are identified by their dots, whose
//! incarnations do not belong to this cluster.

use std::collections::BTreeSet;

use dynamo_core::version::KeyState;
use dynamo_storage::{
    DataKey,
    writer::{Swap, SwapCondition, WriteError},
};
use futures::future::try_join_all;
use tonic::Status;

use super::{Task, data_loss_status};
use crate::{
    maintenance::{Maintenance, RECORDS_PER_OPERATION},
    replica::Records,
};

/// Maximum number of records that the cleanup of a cancelled restore queues for the storage writer at once.
const SWAP_BATCH_RECORDS: usize = 256;

/// Returns `state` without the writes of `incarnations`, or `None` if it contains no such writes.
fn without_incarnations(state: &KeyState, incarnations: &BTreeSet<u64>) -> Option<KeyState> {
    let actors = state.seen().actors();
    let restored: BTreeSet<_> = actors
        .filter(|actor| incarnations.contains(&actor.incarnation))
        .collect();
    (!restored.is_empty()).then(|| state.clone().without_head().without_actors(&restored))
}

/// Undoes a cancelled restore: removes from all records the versions written by `incarnations`, the writers
/// of the backup's data. Returns the number of changed records.
pub(super) async fn remove_restored_writes(
    maintenance: &Maintenance,
    incarnations: &BTreeSet<u64>,
) -> Result<u64, Status> {
    let (mut changed, mut after) = (0, None);
    loop {
        let page = maintenance
            .replica
            .records
            .encoded_page(&(0..=u64::MAX), after.as_ref())
            .await;
        let page = page.map_err(|error| data_loss_status(&error))?;
        let bytes = page.records.iter().map(|(key, state)| key.len() + state.len());
        let (operations, bytes) = (
            page.records.len().div_ceil(RECORDS_PER_OPERATION),
            bytes.sum::<usize>(),
        );
        maintenance
            .throttle
            .acquire(Task::Backup, operations as u32, bytes as u64)
            .await;
        for records in page.records.chunks(SWAP_BATCH_RECORDS) {
            // Skip corrupt records, which are refetched from other replicas anyway.
            let keys = records.iter().filter_map(|(position, state)| {
                let state = KeyState::decode(state.clone()).ok()?;
                without_incarnations(&state, incarnations)?;
                DataKey::parse(position.clone()).ok()
            });
            let removed = try_join_all(
                keys.map(|key| remove_from_record(&maintenance.replica.records, key, incarnations)),
            )
            .await;
            changed += removed
                .map_err(|error| Status::unavailable(error.to_string()))?
                .len() as u64;
        }
        let next = page.next.map(DataKey::parse).transpose();
        after = next.map_err(|error| Status::data_loss(error.to_string()))?;
        if after.is_none() {
            break;
        }
    }
    if !maintenance.replica.records.sync().await {
        return Err(Status::internal(
            "the node failed to sync its disk after removing the data of the cancelled restore",
        ));
    }
    Ok(changed)
}

/// Removes the restored writes from one record. Retries with compare-and-swap, because clients may write
/// concurrently.
async fn remove_from_record(
    records: &Records,
    key: DataKey,
    incarnations: &BTreeSet<u64>,
) -> Result<(), WriteError> {
    while let Ok(Some(state)) = records.load(&key).await
        && let Some(remaining) = without_incarnations(&state, incarnations)
    {
        let expected = SwapCondition {
            digest: state.digest(),
            mark: None,
        };
        let swap = if remaining.siblings().is_empty() {
            Swap::Delete
        } else {
            Swap::Replace(remaining)
        };
        if records.writer.swap(&key, expected, swap, false).await?.is_some() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dynamo_core::version::{Actor, Content, Dot, Sibling, Stamp};

    use super::*;

    fn dot(incarnation: u64, counter: u64) -> Dot {
        let actor = Actor {
            incarnation,
            epoch: 1,
        };
        Dot { actor, counter }
    }

    fn write(context: &[Dot], dot: Dot) -> KeyState {
        let sibling = Sibling {
            stamp: Stamp(0),
            expires_at_ms: None,
            op_id: None,
            content: Content::Value(Bytes::from(dot.to_string())),
        };
        KeyState::from_write(&context.iter().copied().collect(), dot, sibling)
    }

    /// Incarnations 1 and 2 belong to the backup, 8 and 9 to this cluster.
    #[test]
    fn undoing_a_restore_removes_backup_versions_and_keeps_client_writes() {
        let incarnations = BTreeSet::from([1, 2]);
        let mut restored = write(&[dot(1, 1)], dot(1, 2));
        restored.merge(&write(&[], dot(2, 1)));
        assert_eq!(
            without_incarnations(&restored, &incarnations),
            Some(KeyState::new())
        );

        let mut written = write(&[dot(8, 1)], dot(8, 2));
        written.merge(&write(&[], dot(9, 3)));
        assert_eq!(without_incarnations(&written, &incarnations), None);
        let mut both = restored.clone();
        both.merge(&written);
        assert_eq!(without_incarnations(&both, &incarnations), Some(written));

        // Last write wins: the client's write has replaced the restored values.
        let overwrite = write(&[dot(1, 2), dot(2, 1)], dot(8, 1));
        let mut both = restored;
        both.merge(&overwrite);
        assert_eq!(
            without_incarnations(&both, &incarnations),
            Some(write(&[], dot(8, 1)))
        );
    }
}
