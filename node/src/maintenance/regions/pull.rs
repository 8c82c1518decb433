//! Fetches records from another region and stores them on their primaries. This is the only way in which values
//! enter a region.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering::Relaxed,
};

use dynamo_clock as clock;
use dynamo_core::{admission::Pace, anti_entropy::PullResult, health::Use, mutant, types::MemberId};
use dynamo_proto::peer::{FetchKey, FetchRequest, StoreRequest, StoredState, fetched::Result as FetchResult};
use dynamo_storage::DataKey;
use futures::future::join_all;

use super::{Request, Response, check_reply, encoding::FetchBases, quorums, send_with_bases};
use crate::{
    cluster::{
        ActiveRings,
        regions::{FetchSlot, RemoteRegion},
    },
    maintenance::anti_entropy::responder,
    replica::{LocalReplica, TRANSFER_BYTES_MAX},
};

/// The result of one pull.
pub(super) struct PulledRecords {
    /// Results for a non-empty prefix of the requested keys.
    pub(super) results: Vec<PullResult>,
    /// True if the source may have lost writes.
    pub(super) is_source_suspect: bool,
    /// True if bulk work is delaying the source's clients.
    pub(super) is_source_congested: bool,
    /// The time that the source wants bulk work to wait before its next request.
    pub(super) pause_ms: u32,
    pub(super) bytes: u64,
}

/// Pulls `keys` from `member` of a region, as many as fit in one response. A record counts as merged once it is
/// on the disks of a write quorum. For bulk work, which compares this node's records, the quorum must include this
/// node if it is a primary. The error describes the cause.
pub(super) async fn pull(
    replica: &LocalReplica,
    link: &RemoteRegion,
    slot: FetchSlot<'_>,
    member: &str,
    keys: &[FetchKey],
    pace: Pace,
) -> Result<PulledRecords, String> {
    let requested_ms = clock::monotonic_ms();
    let request = Request::Fetch(FetchRequest {
        header: None,
        keys: keys.to_vec(),
        bulk: pace == Pace::Bulk,
    });
    let bases = FetchBases::find(&replica.cluster.regions, link.id, keys);
    let reply = send_with_bases(replica, link, member, request, bases.digests()).await;
    let response_bytes = reply
        .as_ref()
        .ok()
        .map(|reply| reply.step.as_ref().map_or(0, Response::encoded_len));
    slot.on_result(response_bytes, requested_ms, link.progress.lock().round_trip_ms);
    let reply = reply.map_err(|problem| problem.message)?;
    // The link check rejects most old responses too, by the heartbeat in their profile.
    let verdict = check_reply(replica, &reply);
    mutant!("StalePullMerged", let verdict = Ok(()));
    verdict.map_err(|problem| problem.message)?;
    let mut response = match reply.step {
        Some(Response::Fetch(response)) if !response.fetched.is_empty() => response,
        _ => return Err(format!("region {} sent no records", link.name)),
    };
    let applied = bases.apply(replica, link.id, keys, &reply.patched, &mut response);
    applied.ok_or_else(|| format!("region {} sent a patch that does not apply", link.name))?;
    // The tombstone that supersedes an older value may have been collected; see `dynamo_core::gc`.
    let age_ms = clock::monotonic_ms().saturating_sub(requested_ms);
    mutant!("StalePullMerged", let age_ms = 0);
    if age_ms > replica.config.background.gc_grace_ms / 2 {
        return Err(format!(
            "dropped a response from region {} that took {age_ms} ms",
            link.name
        ));
    }
    let (mut results, mut records) = (Vec::new(), Vec::new());
    for (key, fetched) in keys.iter().zip(response.fetched) {
        results.push(match fetched.result {
            Some(FetchResult::State(state)) => {
                let position = key.position.clone();
                records.push(StoredState { position, state });
                PullResult::Merged {
                    is_peer_behind: false,
                }
            }
            Some(FetchResult::NoNews(_)) => PullResult::NothingNewer,
            Some(FetchResult::Gone(_)) => PullResult::Gone,
            None => PullResult::Failed,
        });
    }
    let bytes = records.iter().map(|record| record.state.len() as u64).sum();
    link.pulled_records.fetch_add(records.len() as u64, Relaxed);
    link.pulled_bytes.fetch_add(bytes, Relaxed);
    let _guard = (!records.is_empty()).then(|| replica.cluster.regions.begin_pull(link));
    let merged = results
        .iter_mut()
        .filter(|result| matches!(result, PullResult::Merged { .. }));
    for (result, is_stored) in merged.zip(store_on_primaries(replica, &records, pace).await?) {
        if !is_stored {
            *result = PullResult::Failed;
        }
    }
    Ok(PulledRecords {
        results,
        is_source_suspect: response.suspect,
        is_source_congested: response.congested,
        pause_ms: response.pause_ms,
        bytes,
    })
}

/// Returns the primaries of `key` in all rings that receive writes.
pub(super) fn all_primaries<'a>(rings: &'a ActiveRings, key: &DataKey) -> BTreeSet<&'a MemberId> {
    let primaries = rings.primaries_by_ring(key.hash(), None).flatten();
    primaries.map(|member| &member.id).collect()
}

/// Sends each record to its reachable primaries, and returns whether it is on a write quorum. Anti-entropy
/// within the region updates the other primaries.
async fn store_on_primaries(
    replica: &LocalReplica,
    records: &[StoredState],
    pace: Pace,
) -> Result<Vec<bool>, String> {
    let cluster = &replica.cluster;
    let rings = cluster.serving_rings().map_err(|failure| failure.message)?;
    let (_operation, rings) = &cluster.rings.begin_operation(&rings);
    let keys = records
        .iter()
        .map(|record| DataKey::parse(record.position.clone()));
    let keys: Vec<DataKey> = keys
        .collect::<Result<_, _>>()
        .map_err(|error| error.to_string())?;
    // A large record has a request of its own, so that its rejection does not affect the others.
    let mut requests: BTreeMap<(&MemberId, Option<usize>), Vec<usize>> = BTreeMap::new();
    for (index, (key, record)) in keys.iter().zip(records).enumerate() {
        let alone = (record.state.len() > TRANSFER_BYTES_MAX).then_some(index);
        for member in all_primaries(rings, key) {
            requests.entry((member, alone)).or_default().push(index);
        }
    }
    let stores = requests.iter().map(|((member, _), indexes)| async move {
        let states = indexes.iter().map(|index| records[*index].clone()).collect();
        if *member == rings.me() {
            // A stalled disk would hold up the records that the other primaries can store.
            return replica.permits(Use::Write)
                && responder::store(&replica.records, StoreRequest { header: None, states })
                    .await
                    .is_ok();
        }
        let Some(to) = cluster
            .membership
            .destination(member)
            .filter(|_| cluster.peers.is_reachable(member))
        else {
            return false;
        };
        let to = rings.stamp_header(to);
        let header = Some(to.header());
        cluster
            .peers
            .store(&to, StoreRequest { header, states })
            .await
            .is_ok()
    });
    let mut holders = vec![BTreeSet::new(); records.len()];
    for (((member, _), indexes), is_stored) in requests.iter().zip(join_all(stores).await) {
        for index in indexes.iter().filter(|_| is_stored) {
            holders[*index].insert(*member);
        }
    }
    let is_stored = |(key, holders): (&DataKey, &BTreeSet<&MemberId>)| {
        (pace == Pace::Routine || holders.contains(rings.me()) || !rings.is_primary(key))
            && quorums::covers_key(cluster, rings, key, holders)
    };
    Ok(keys.iter().zip(&holders).map(is_stored).collect())
}
