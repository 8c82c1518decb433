//! Fetches records from another region and stores them on their primaries. This is the only way in which values
//! enter a region.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering::Relaxed,
};

use dynamo_clock as clock;
use dynamo_core::{anti_entropy::PullResult, is_mutant, types::MemberId};
use dynamo_proto::peer::{FetchKey, FetchRequest, StoreRequest, StoredState, fetched::Result as FetchResult};
use dynamo_storage::DataKey;
use futures::future::join_all;

use super::{Request, Response, call, send};
use crate::{cluster::regions::RemoteRegion, maintenance::anti_entropy::responder, replica::LocalReplica};

/// The result of one pull.
pub(super) struct PulledRecords {
    /// Results for a non-empty prefix of the requested keys.
    pub(super) results: Vec<PullResult>,
    /// True if the source may have lost writes.
    pub(super) is_source_suspect: bool,
    pub(super) bytes: u64,
}

/// Pulls `keys` from `member` of a region, as many as fit in one response. A record counts as merged once it is
/// on the disk of a primary, which must be this node if it is one. The error describes the cause.
pub(super) async fn pull(
    replica: &LocalReplica,
    link: &RemoteRegion,
    member: &str,
    keys: &[FetchKey],
) -> Result<PulledRecords, String> {
    let requested_ms = clock::monotonic_ms();
    let request = Request::Fetch(FetchRequest {
        header: None,
        keys: keys.to_vec(),
    });
    // The link check rejects most old responses too, by the heartbeat in their profile.
    let accepts_stale = is_mutant("StalePullMerged");
    let reply = if accepts_stale {
        send(replica, link, member, request).await
    } else {
        call(replica, link, member, request).await
    };
    let reply = reply.map_err(|problem| problem.message)?;
    let response = match reply.step {
        Some(Response::Fetch(response)) if !response.fetched.is_empty() => response,
        _ => return Err(format!("region {} sent no records", link.name)),
    };
    // The tombstone that supersedes an older value may have been collected; see `dynamo_core::gc`.
    let age_ms = clock::monotonic_ms().saturating_sub(requested_ms);
    if age_ms > replica.config.background.reap_grace_ms / 2 && !accepts_stale {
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
                PullResult::Merged { peer_lacks: false }
            }
            Some(FetchResult::NoNews(_)) => PullResult::NothingNewer,
            Some(FetchResult::Gone(_)) => PullResult::Gone,
            None => PullResult::Failed,
        });
    }
    let bytes = records.iter().map(|record| record.state.len() as u64).sum();
    link.pulled_records.fetch_add(records.len() as u64, Relaxed);
    link.pulled_bytes.fetch_add(bytes, Relaxed);
    store_on_primaries(replica, &records).await?;
    Ok(PulledRecords {
        results,
        is_source_suspect: response.suspect,
        bytes,
    })
}

/// Sends each record to its reachable primaries. Anti-entropy within the region updates the others.
async fn store_on_primaries(replica: &LocalReplica, records: &[StoredState]) -> Result<(), String> {
    let cluster = &replica.cluster;
    let rings = cluster.serving_rings().map_err(|failure| failure.message)?;
    let (_operation, rings) = &cluster.rings.begin_operation(&rings);
    let mut by_member: BTreeMap<&MemberId, Vec<usize>> = BTreeMap::new();
    for (index, record) in records.iter().enumerate() {
        let key = DataKey::parse(record.position.clone()).map_err(|error| error.to_string())?;
        let primaries: BTreeSet<&MemberId> = rings
            .primaries_by_ring(key.hash(), None)
            .flatten()
            .map(|member| &member.id)
            .collect();
        for member in primaries {
            by_member.entry(member).or_default().push(index);
        }
    }
    let stores = by_member.iter().map(|(member, indexes)| async move {
        let states = indexes.iter().map(|index| records[*index].clone()).collect();
        if *member == rings.me() {
            let stored = responder::store(&replica.records, StoreRequest { header: None, states }).await;
            return stored.map(|_| true).map_err(|failure| failure.message);
        }
        let Some(to) = cluster
            .membership
            .destination(member)
            .filter(|_| cluster.peers.is_reachable(member))
        else {
            return Ok(false);
        };
        let to = rings.stamp_header(to);
        let header = Some(to.header());
        Ok(cluster
            .peers
            .store(&to, StoreRequest { header, states })
            .await
            .is_ok())
    });
    let mut stored = BTreeSet::new();
    for (indexes, is_stored) in by_member.values().zip(join_all(stores).await) {
        if is_stored? {
            stored.extend(indexes.iter().copied());
        }
    }
    if stored.len() < records.len() {
        return Err("no primary of a pulled record could store it".to_owned());
    }
    Ok(())
}
