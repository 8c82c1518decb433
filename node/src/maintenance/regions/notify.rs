//! Both sides of notifications: the coordinator of a write reports its key to each other region, and the node
//! that receives the report pulls the record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::{
    regions::{NOTIFIED_KEYS_MAX, NotificationBatch, RegionProfile},
    types::MemberId,
};
use dynamo_proto::peer::{self, CompareRequest, FetchKey, NotifiedKey, NotifyRequest, NotifyResponse};
use dynamo_storage::{DataKey, records::RecordDigest};
use futures::future::join_all;
use tokio::{task::JoinSet, time::sleep};

use super::{Request, Response, call, poll_interval, pull::pull};
use crate::{
    cluster::regions::RemoteRegion,
    failure::{Failure, Reason, not_ready},
    maintenance::{Maintenance, anti_entropy::responder},
    replica::LocalReplica,
};

/// The number of notifications that a node sends to one region concurrently.
const CONCURRENT_NOTIFICATIONS: usize = 8;
/// The number of notifications that a node serves concurrently. Each holds about 1 MiB of records.
pub(crate) const CONCURRENT_PULLS: usize = 16;
/// How long a key waits for others to share its notification, and the other region's disk sync.
const LINGER: Duration = Duration::from_millis(25);
/// The age from which a notified key carries its digest, because the other region may have the record by now.
const DIGEST_AGE_MS: u64 = 1000;

/// Sends the link's queued keys whenever the link is up.
pub(super) async fn run(replica: Arc<LocalReplica>, link: Arc<RemoteRegion>) {
    let mut in_flight = JoinSet::new();
    loop {
        while in_flight.try_join_next().is_some() {}
        if in_flight.len() >= CONCURRENT_NOTIFICATIONS {
            in_flight.join_next().await;
        }
        let batch = link.profile_if_up().and_then(|_| link.queue.lock().take());
        let is_full = batch.as_ref().map(|batch| batch.keys.len() == NOTIFIED_KEYS_MAX);
        if let Some(batch) = batch {
            in_flight.spawn(deliver(Arc::clone(&replica), Arc::clone(&link), batch));
        } else {
            link.notification_due.notified().await;
        }
        if is_full != Some(true) {
            sleep(LINGER).await;
        }
    }
}

async fn deliver(replica: Arc<LocalReplica>, link: Arc<RemoteRegion>, batch: NotificationBatch) {
    let result = send(&replica, &link, &batch).await;
    if let Err(cause) = &result {
        tracing::debug!(region = %link.name, cause, "a notification failed");
        link.handshake_due.notify_one();
        // Pause before the keys return to the queue, so that a key that always fails does not block the others.
        sleep(poll_interval(&replica)).await;
    }
    link.queue.lock().finish(batch, result.is_ok());
    if result.is_err() {
        link.notification_due.notify_one();
    }
}

async fn send(replica: &LocalReplica, link: &RemoteRegion, batch: &NotificationBatch) -> Result<(), String> {
    let rings = replica
        .cluster
        .serving_rings()
        .map_err(|failure| failure.message)?;
    let (now_ms, mut keys) = (clock::monotonic_ms(), Vec::with_capacity(batch.keys.len()));
    for (position, queued_ms) in &batch.keys {
        // Only primaries serve records. Anti-entropy covers hints, and partitions that this node has handed over.
        let Some(key) = DataKey::parse(position.clone())
            .ok()
            .filter(|key| rings.is_primary(key))
        else {
            continue;
        };
        let digest = if now_ms.saturating_sub(*queued_ms) < DIGEST_AGE_MS {
            None
        } else if let Some(digest) = replica.records.digest_without_io(&key) {
            Some(digest)
        } else if let Ok(Some(state)) = replica.records.load(&key).await {
            Some(RecordDigest::of(&state.encode()))
        } else {
            // The record was collected or is unreadable.
            continue;
        };
        keys.push(NotifiedKey {
            position: position.clone(),
            digest: digest.map(|digest| digest.0),
        });
    }
    if keys.is_empty() {
        return Ok(());
    }
    let member_id = rings.me().to_string();
    match call(
        replica,
        link,
        "",
        Request::Notify(NotifyRequest { member_id, keys }),
    )
    .await
    {
        Ok(reply) if matches!(reply.step, Some(Response::Notify(_))) => Ok(()),
        Ok(_) => Err("the region did not accept the notification".to_owned()),
        Err(problem) => Err(problem.message),
    }
}

/// Pulls the records of a notification from the region `remote`, and returns once they are stored.
///
/// # Errors
/// If the request is invalid, or a record cannot be fetched or stored. The sender then retries.
pub(crate) async fn respond(
    maintenance: &Maintenance,
    remote: &RegionProfile,
    request: NotifyRequest,
) -> Result<NotifyResponse, Failure> {
    if request.keys.len() > NOTIFIED_KEYS_MAX {
        return Err(Failure::invalid(format!(
            "a notification has at most {NOTIFIED_KEYS_MAX} keys"
        )));
    }
    let replica = &maintenance.replica;
    let link = replica.cluster.regions.link(remote.names.own());
    let link = link.ok_or_else(|| not_ready("its region list has changed"))?;
    let _permit = maintenance.region_pulls.acquire().await;
    let current = find_current(replica, &request.keys).await;
    let missing = request
        .keys
        .into_iter()
        .enumerate()
        .filter(|(index, _)| !current.contains(index));
    let to_fetch = |(_, key): (usize, NotifiedKey)| FetchKey {
        position: key.position,
        ..FetchKey::default()
    };
    let keys: Vec<FetchKey> = missing.map(to_fetch).collect();
    let mut pending = keys.as_slice();
    while !pending.is_empty() {
        let pulled = pull(replica, &link, &request.member_id, pending).await;
        let pulled = pulled.map_err(|cause| Failure::new(Reason::QuorumNotMet, cause))?;
        pending = &pending[pulled.results.len()..];
    }
    Ok(NotifyResponse {})
}

/// Returns the indexes of the keys whose digests match the record on their first reachable primary.
async fn find_current(replica: &LocalReplica, keys: &[NotifiedKey]) -> BTreeSet<usize> {
    let cluster = &replica.cluster;
    let Some(rings) = &cluster.rings.active() else {
        return BTreeSet::new();
    };
    let mut by_member: BTreeMap<&MemberId, Vec<(usize, peer::RecordDigest)>> = BTreeMap::new();
    for (index, NotifiedKey { position, digest }) in keys.iter().cloned().enumerate() {
        let (Some(digest), Ok(key)) = (digest, DataKey::parse(position.clone())) else {
            continue;
        };
        let mut primaries = rings.primaries_of(rings.partition_of(&key));
        if let Some(member) =
            primaries.find(|member| *member == rings.me() || cluster.peers.is_reachable(member))
        {
            by_member
                .entry(member)
                .or_default()
                .push((index, peer::RecordDigest { position, digest }));
        }
    }
    let comparisons = by_member.into_iter().map(|(member, records)| async move {
        let (indexes, records): (Vec<usize>, _) = records.into_iter().unzip();
        let response = if member == rings.me() {
            responder::compare(
                replica,
                CompareRequest {
                    header: None,
                    records,
                },
            )
            .await
            .ok()?
        } else {
            let to = cluster.membership.destination(member)?;
            let header = Some(to.header());
            cluster
                .peers
                .compare(&to, CompareRequest { header, records })
                .await
                .ok()?
        };
        let is_equal = |(position, _): &(u32, usize)| !response.differing.contains(position);
        Some(
            (0..)
                .zip(indexes)
                .filter(is_equal)
                .map(|(_, index)| index)
                .collect::<Vec<_>>(),
        )
    });
    join_all(comparisons)
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect()
}
