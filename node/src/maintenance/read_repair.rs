//! Deferred read repair for the primaries that a get skipped. One quorum read thus updates every stale
//! primary (§5), although the get waits for only R responses.
//!
//! The keys of many gets are batched into one message. A frequently read key is sent once, and identical
//! replicas cost only a digest. For a key that differs, a get queries all primaries and repairs them.

use std::{collections::HashSet, sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{anti_entropy::exchange::RECORDS_PER_TRANSFER, types::MemberId};
use dynamo_proto::peer::{CompareRequest, RecordDigest};
use dynamo_storage::DataKey;
use futures::future::join_all;

use crate::{
    cluster::peers::CallError,
    coordinator::{
        Coordinator,
        read::get::{self, Query, ReadFanout},
    },
    deadline::Deadline,
    replica::LocalReplica,
};

/// The time for which background read repair collects keys into one batch.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a batch that found nothing to repair. A message costs more CPU time than a get, and
/// under light load it would cover only a few keys.
const IN_SYNC_PAUSE: Duration = Duration::from_millis(200);

/// Runs the background read repair loop, which checks the primaries that hedged gets did not query.
pub(crate) async fn run(coordinator: Arc<Coordinator>) {
    loop {
        coordinator.skipped_reads.due().await;
        tokio::time::sleep(clock::until_next_tick(BATCH_INTERVAL)).await;
        let skipped = coordinator.skipped_reads.take().into_iter();
        let differing = join_all(skipped.map(|(member, keys)| compare(&coordinator, member, keys))).await;
        if differing.iter().all(|count| *count == 0) {
            let _ = tokio::time::timeout(IN_SYNC_PAUSE, coordinator.skipped_reads.backlog()).await;
        }
    }
}

/// Repairs the keys that differ on `member`, and returns their number.
async fn compare(coordinator: &Arc<Coordinator>, member: MemberId, keys: HashSet<DataKey>) -> usize {
    let mut count = 0;
    let keys: Vec<DataKey> = keys.into_iter().collect();
    for keys in keys.chunks(RECORDS_PER_TRANSFER) {
        match find_differing(&coordinator.replica, &member, keys).await {
            Ok(differing) => {
                count += differing.len();
                for key in differing {
                    repair(coordinator, key).await;
                }
            }
            // Hinted handoff and anti-entropy will repair the peer.
            Err(error) => {
                tracing::debug!(
                    peer = %member, error = error.status.message(),
                    "background read repair failed to compare records with a peer"
                );
                break;
            }
        }
    }
    count
}

/// Returns the keys whose state on `member` may differ from the local state.
async fn find_differing(
    replica: &LocalReplica,
    member: &MemberId,
    keys: &[DataKey],
) -> Result<Vec<DataKey>, CallError> {
    let mut differing = Vec::new();
    let (mut compared, mut records) = (Vec::new(), Vec::new());
    for key in keys {
        if let Some(digest) = replica.records.digest_without_io(key) {
            let position = key.as_bytes().clone();
            records.push(RecordDigest {
                position,
                digest: digest.0,
            });
            compared.push(key);
        } else {
            // The record is no longer cached or no longer exists locally.
            differing.push(key.clone());
        }
    }
    if let Some(to) = replica
        .cluster
        .membership
        .destination(member)
        .filter(|_| !records.is_empty())
    {
        let header = Some(to.header());
        let response = replica
            .cluster
            .peers
            .compare(&to, CompareRequest { header, records });
        let indexes = response.await?.differing.into_iter();
        differing.extend(indexes.filter_map(|index| compared.get(index as usize).copied().cloned()));
    }
    Ok(differing)
}

/// Runs a background get against all primaries, to trigger read repair.
async fn repair(coordinator: &Arc<Coordinator>, key: DataKey) {
    let Some(rings) = coordinator.cluster.rings.active() else {
        return;
    };
    let policy = coordinator.cluster.bucket(key.bucket());
    let Ok(quorum) = rings.quorum_of(&policy) else {
        return;
    };
    let query = Query {
        key,
        quorum,
        read_repair: policy.read_repair,
        fanout: ReadFanout::All,
        now: coordinator.cluster.clock.now(),
    };
    let deadline = Deadline::after(coordinator.cluster.peers.call_timeout());
    if let Err(failure) = get::read_quorum(coordinator, &rings, query, deadline).await {
        tracing::debug!(
            ?failure,
            "background read repair failed for a replica that a hedged read did not query"
        );
    }
}
