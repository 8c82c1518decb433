//! Replaces corrupt records, which fail their checksum, with the other primaries' copies. A corrupt record is
//! never served. Paper: §4.7.
//!
//! The replacement must contain every write that this node acknowledged, so all other primaries must respond
//! and none may be suspect. Members that an administrator has declared dead are excluded. In a partition that the
//! node has handed off, a corrupt record is deleted instead.

use std::{sync::Arc, time::Duration};

use dynamo_core::{mutant, version::KeyState};
use dynamo_storage::DataKey;
use futures::future::try_join_all;

use super::Task;
use crate::{maintenance::Maintenance, replica::LocalReplica};

/// Delay before retrying the repair of corrupt records, which needs all other primaries to be available.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs the loop that repairs corrupt records as they are detected.
pub(crate) async fn run(maintenance: Arc<Maintenance>) {
    loop {
        let mut has_remaining = false;
        for key in maintenance.replica.records.corrupt.pending() {
            maintenance.throttle.acquire(Task::Exchange, 1, 0).await;
            match repair_record(&maintenance.replica, &key).await {
                Ok(()) => {
                    tracing::warn!(key_hash = %key.hash(), "repaired a damaged record");
                    maintenance.replica.records.corrupt.remove(&key);
                }
                Err(reason) => {
                    has_remaining = true;
                    tracing::warn!(key_hash = %key.hash(), reason, "a damaged record cannot be replaced yet");
                }
            }
        }
        if has_remaining {
            tokio::time::sleep(RETRY_DELAY).await;
        } else {
            maintenance.replica.records.corrupt.wait_for_new().await;
        }
    }
}

async fn repair_record(replica: &LocalReplica, key: &DataKey) -> Result<(), String> {
    let rings = replica.cluster.rings.active().ok_or("there is no ring")?;
    if !rings.is_primary_in_any_ring(rings.partition_of(key)) {
        // The record would fail the comparison that precedes the erasure of a handed-off partition.
        let removed = replica.records.writer.remove_corrupt(key).await;
        return removed.map(drop).map_err(|error| error.to_string());
    }
    if !rings.is_primary(key) {
        return Err("this node is not a primary of the key".to_owned());
    }
    let dead = rings.layouts().dead();
    let others = rings.primaries_of(rings.partition_of(key)).filter(|member| {
        mutant!("RefetchWaitsForDead", return *member != rings.me());
        *member != rings.me() && !dead.contains(*member)
    });
    let states = try_join_all(others.map(|member| async move {
        let to = replica
            .cluster
            .membership
            .destination(member)
            .ok_or_else(|| format!("the address of {member} is not known"))?;
        let read = replica.cluster.peers.read(&to, key, false, None).await;
        let read = read.map_err(|failure| format!("{member}: {}", failure.kind.as_str()))?;
        if read.suspect {
            return Err(format!("the store of {member} is suspect"));
        }
        Ok(read.state)
    }))
    .await?;
    let mut merged = KeyState::new();
    for state in states.iter().flatten() {
        merged.merge(state);
    }
    let replaced = if merged == KeyState::new() {
        replica.records.writer.remove_corrupt(key).await
    } else {
        replica.records.writer.replace_corrupt(key, merged).await
    };
    replaced.map(drop).map_err(|error| error.to_string())
}
