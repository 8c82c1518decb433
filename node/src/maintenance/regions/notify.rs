//! Both sides of notifications: the coordinator of a write reports its key to each other region, and the node
//! that receives the report pulls the record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::{
    admission::Pace,
    anti_entropy::PullResult,
    regions::{Delivery, NOTIFIED_KEYS_MAX, NotificationBatch, QueuedKey, RegionProfile},
    types::MemberId,
};
use dynamo_proto::peer::{self, CompareRequest, FetchKey, NotifiedKey, NotifyRequest, NotifyResponse};
use dynamo_storage::{DataKey, records::RecordDigest};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::{task::JoinSet, time::sleep};

use super::{
    Request, Response, call, poll_interval,
    pull::{all_primaries, pull},
    quorums,
};
use crate::{
    cluster::regions::RemoteRegion,
    failure::{Failure, Reason},
    maintenance::{Maintenance, anti_entropy::responder, propagate_panic},
    replica::LocalReplica,
};

/// The number of notifications that a node sends to one region concurrently. Each takes two round trips. The
/// receiver adapts the number of its fetches to the link.
const CONCURRENT_NOTIFICATIONS: usize = 64;
/// The number of fetches that one notification runs concurrently, if its records do not fit into one
/// response.
const FETCHES_PER_NOTIFICATION: usize = 16;
/// After this many failures on a link that is up, a notification's keys are left to anti-entropy.
const ATTEMPTS: usize = 3;
/// The age of the oldest queued key from which replication counts as stalled.
const STALLED_MS: u64 = 2000;
/// How long a key waits for others to share its notification, and the other region's disk sync.
const LINGER: Duration = Duration::from_millis(25);
/// The age from which a notified key carries its digest, because the other region may have the record by now.
const DIGEST_AGE_MS: u64 = 1000;

/// Sends the link's queued keys whenever the link is up.
pub(super) async fn run(replica: Arc<LocalReplica>, link: Arc<RemoteRegion>) {
    let mut in_flight = JoinSet::new();
    loop {
        while let Some(result) = in_flight.try_join_next() {
            propagate_panic(result);
        }
        if in_flight.len() >= CONCURRENT_NOTIFICATIONS {
            in_flight.join_next().await.and_then(propagate_panic);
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
    let mut attempts = 0;
    let delivery = loop {
        let cause = match send(&replica, &link, &batch).await {
            Ok(delivery) => break delivery,
            Err(cause) => cause,
        };
        tracing::debug!(region = %link.name, cause, "a notification failed");
        on_stall(&replica, &link);
        link.handshake_due.notify_one();
        sleep(poll_interval(&replica)).await;
        attempts += 1;
        if link.profile_if_up().is_none() {
            break Delivery::Postponed;
        } else if attempts == ATTEMPTS {
            break Delivery::Abandoned;
        }
    };
    link.queue.lock().finish(batch, delivery);
    if delivery == Delivery::Postponed {
        link.notification_due.notify_one();
    }
}

/// Records that a region has stopped pulling. Its clients may delete counters in the meantime, which must not
/// be undone by the increments here.
pub(super) fn on_stall(replica: &LocalReplica, link: &RemoteRegion) {
    if !link.is_stalled.swap(true, Relaxed) {
        replica.records.writer.freeze_counters();
    }
}

/// Detects a stall that has caused no error yet, and the end of a stall.
pub(super) fn check_stall(replica: &LocalReplica, link: &RemoteRegion) {
    let lag_ms = link.queue.lock().lag_ms(clock::monotonic_ms());
    if lag_ms >= STALLED_MS {
        on_stall(replica, link);
    } else if lag_ms < STALLED_MS / 2 && link.profile_if_up().is_some() {
        link.is_stalled.store(false, Relaxed);
    }
}

/// Sends one notification. The error describes a failure that is worth a retry.
async fn send(
    replica: &LocalReplica,
    link: &RemoteRegion,
    batch: &NotificationBatch,
) -> Result<Delivery, String> {
    let rings = replica
        .cluster
        .serving_rings()
        .map_err(|failure| failure.message)?;
    let (now_ms, mut keys) = (clock::monotonic_ms(), Vec::with_capacity(batch.keys.len()));
    let mut delivery = Delivery::Confirmed;
    for QueuedKey {
        key: position,
        queued_ms,
        ..
    } in &batch.keys
    {
        // Only primaries serve records. Anti-entropy covers the partitions that this node has handed over.
        let Some(key) = DataKey::parse(position.clone())
            .ok()
            .filter(|key| rings.is_primary(key))
        else {
            delivery = Delivery::Abandoned;
            continue;
        };
        let digest = if now_ms.saturating_sub(*queued_ms) < DIGEST_AGE_MS {
            None
        } else if let Some(digest) = replica.records.digest_without_io(&key) {
            Some(digest)
        } else if let Ok(Some(state)) = replica.records.load(&key).await {
            Some(RecordDigest::of(&state.encode()))
        } else {
            // The record was collected or is unreadable. The fetch reports which.
            None
        };
        keys.push(NotifiedKey {
            position: position.clone(),
            digest: digest.map(|digest| digest.0),
        });
    }
    if keys.is_empty() {
        return Ok(delivery);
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
        Ok(reply) => match reply.step {
            Some(Response::Notify(response)) if response.is_incomplete => Ok(Delivery::Abandoned),
            Some(Response::Notify(_)) => Ok(delivery),
            _ => Err("the region did not accept the notification".to_owned()),
        },
        Err(problem) => Err(problem.message),
    }
}

/// Pulls the records of a notification from the region `remote`, and returns once they are stored.
///
/// # Errors
/// If the request is invalid, or a fetch fails. The sender then retries.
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
    let link = &maintenance
        .cluster
        .regions
        .find_link(remote.names.own().as_str())?;
    let pull_page = |keys| pull_missing(maintenance, link, &request.member_id, keys);
    let (mut running, mut waiting) = (FuturesUnordered::new(), Vec::new());
    running.push(pull_page(request.keys.clone()));
    let mut is_incomplete = false;
    while let Some(result) = running.next().await {
        let page = result.map_err(|cause| Failure::new(Reason::QuorumNotMet, cause))?;
        is_incomplete |= page.is_incomplete;
        // The other records probably have a similar size.
        waiting.extend(
            page.remaining
                .chunks(page.fetched_count.max(1))
                .map(<[_]>::to_vec),
        );
        while running.len() < FETCHES_PER_NOTIFICATION
            && let Some(keys) = waiting.pop()
        {
            running.push(pull_page(keys));
        }
    }
    Ok(NotifyResponse { is_incomplete })
}

/// The result of one fetch for a notification.
#[derive(Default)]
struct NotifiedPage {
    /// True if a record could not be read, or is not on a write quorum.
    is_incomplete: bool,
    fetched_count: usize,
    /// The keys that did not fit into the response.
    remaining: Vec<NotifiedKey>,
}

/// Pulls the records that a write quorum does not have yet, as many as fit into one response.
async fn pull_missing(
    maintenance: &Maintenance,
    link: &RemoteRegion,
    member: &str,
    keys: Vec<NotifiedKey>,
) -> Result<NotifiedPage, String> {
    // Records are compared after the wait, during which anti-entropy may deliver them.
    let slot = link.fetches.acquire(&maintenance.region_pulls).await;
    let current = find_current(&maintenance.replica, &keys).await;
    let missing = keys
        .into_iter()
        .enumerate()
        .filter(|(index, _)| !current.contains(index));
    let mut missing: Vec<NotifiedKey> = missing.map(|(_, key)| key).collect();
    if missing.is_empty() {
        return Ok(NotifiedPage::default());
    }
    let to_fetch = |key: &NotifiedKey| FetchKey {
        position: key.position.clone(),
        ..FetchKey::default()
    };
    let keys: Vec<FetchKey> = missing.iter().map(to_fetch).collect();
    let pulled = pull(&maintenance.replica, link, slot, member, &keys, Pace::Routine).await?;
    Ok(NotifiedPage {
        is_incomplete: pulled.results.contains(&PullResult::Failed),
        fetched_count: pulled.results.len(),
        remaining: missing.split_off(pulled.results.len()),
    })
}

/// Returns the indexes of the keys whose digests match the records on a write quorum.
async fn find_current(replica: &LocalReplica, keys: &[NotifiedKey]) -> BTreeSet<usize> {
    let cluster = &replica.cluster;
    let Some(rings) = &cluster.rings.active() else {
        return BTreeSet::new();
    };
    let mut by_member: BTreeMap<&MemberId, Vec<(usize, peer::RecordDigest)>> = BTreeMap::new();
    let mut holders: BTreeMap<usize, (DataKey, BTreeSet<&MemberId>)> = BTreeMap::new();
    for (index, NotifiedKey { position, digest }) in keys.iter().cloned().enumerate() {
        let (Some(digest), Ok(key)) = (digest, DataKey::parse(position.clone())) else {
            continue;
        };
        for member in all_primaries(rings, &key) {
            if member == rings.me() || cluster.peers.is_reachable(member) {
                let position = position.clone();
                by_member
                    .entry(member)
                    .or_default()
                    .push((index, peer::RecordDigest { position, digest }));
            }
        }
        holders.insert(index, (key, BTreeSet::new()));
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
        let is_equal = |(position, _): &(u32, usize)| {
            !response.differing.contains(position) && !response.unreadable.contains(position)
        };
        let equal: Vec<usize> = (0..)
            .zip(indexes)
            .filter(is_equal)
            .map(|(_, index)| index)
            .collect();
        Some((member, equal))
    });
    for (member, equal) in join_all(comparisons).await.into_iter().flatten() {
        for index in equal {
            holders.entry(index).and_modify(|(_, members)| {
                members.insert(member);
            });
        }
    }
    holders.retain(|_, (key, members)| quorums::covers_key(cluster, rings, key, members));
    holders.into_keys().collect()
}
