//! The source's side of the replication watermark: reports the notification queues that this cluster's
//! members keep for another region.

use std::collections::BTreeSet;

use dynamo_core::{
    mutant,
    regions::{RegionName, SourceSurvey},
    types::MemberId,
};
use dynamo_proto::peer::{RegionQueueRequest, RegionQueueResponse, SourceReportResponse};
use futures::future::join_all;

use super::{is_recovering, quorums};
use crate::{
    cluster::ActiveRings,
    failure::{Failure, not_ready},
    messages::{gossip::ring_version_to_proto, regions::queue_to_proto},
    replica::LocalReplica,
};

/// The members are queried again after one has failed, because the others must know that it is absent.
const ATTEMPTS: usize = 2;

/// Collects the queues for `region` from all members.
///
/// # Errors
/// If this node is not ready or is cut off from its peers. The caller then connects to another node.
pub(crate) async fn collect(
    replica: &LocalReplica,
    region: &RegionName,
) -> Result<SourceReportResponse, Failure> {
    let (cluster, rings) = (&replica.cluster, replica.confirmed_rings()?);
    let (mut present, mut absent): (Vec<MemberId>, Vec<MemberId>) = cluster
        .other_members()
        .into_iter()
        .partition(|member| cluster.peers.is_reachable(member));
    if cluster.is_isolated() {
        let names: Vec<String> = absent.iter().map(ToString::to_string).collect();
        let reason = format!("most of its peers are unreachable ({})", names.join(", "));
        return Err(not_ready(&reason));
    }
    for _ in 0..ATTEMPTS {
        let request = &RegionQueueRequest {
            header: None,
            region: region.to_string(),
            absent: absent.iter().map(ToString::to_string).collect(),
        };
        let calls = present.iter().map(|member| async move {
            let to = cluster.membership.destination(member)?;
            cluster.peers.region_queue(&to, request.clone()).await
        });
        let results = join_all(calls).await;
        let mut responses = vec![(rings.me().clone(), local_queue(replica, request)?)];
        for (member, result) in std::mem::take(&mut present).into_iter().zip(results) {
            match result {
                Some(response) => {
                    present.push(member.clone());
                    responses.push((member, response));
                }
                None => absent.push(member),
            }
        }
        if absent.len() == request.absent.len() {
            return Ok(combine(&rings, &responses, &absent));
        }
    }
    Err(not_ready("its peers do not respond reliably"))
}

fn combine(
    rings: &ActiveRings,
    responses: &[(MemberId, RegionQueueResponse)],
    absent: &[MemberId],
) -> SourceReportResponse {
    let recovering = responses.iter().filter(|(_, response)| response.is_recovering);
    let failed = recovering.map(|(member, _)| member).chain(absent);
    let layouts = rings.layouts();
    let dead = layouts
        .members()
        .filter(|member| !layouts.has_complete_data(member));
    let states = || responses.iter().map(|(_, response)| response);
    let survey = SourceSurvey {
        failed: failed.map(ToString::to_string).collect(),
        dead: dead.map(ToString::to_string).collect(),
        w: states().filter_map(|state| state.lowest_w).min().unwrap_or(1),
        former_w: states().filter_map(|state| state.former_w).min(),
    };
    let unavailable = survey.unavailable();
    let mut hint_owners = states().flat_map(|state| &state.hint_owners);
    let has_pending_hints = hint_owners.any(|owner| !unavailable.contains(owner));
    mutant!("RepairReadsOnePrimary", let has_pending_hints = false);
    let unavailable: Vec<String> = unavailable.into_iter().collect();
    let newest = Some(ring_version_to_proto(rings.newest()));
    let obstacle = if !survey.has_all_writes() {
        format!(
            "acknowledged writes may be only on its members that are down, dead or recovering: {}",
            unavailable.join(", ")
        )
    } else if responses.iter().any(|(_, response)| response.newest != newest) {
        // A newer ring may have members that this node does not know.
        "its members have not all received the newest ring".to_owned()
    } else {
        String::new()
    };
    let queues = responses
        .iter()
        .map(|(member, response)| (member.to_string(), response.queue.unwrap_or_default()));
    let digests: BTreeSet<u64> = states().filter_map(|state| state.policies_digest).collect();
    SourceReportResponse {
        queues: queues.collect(),
        unavailable,
        has_pending_hints,
        obstacle,
        newest_ring_hash: rings.newest().hash,
        policies_digests: digests.into_iter().collect(),
        third_region_pulls: states().map(|state| state.third_region_pulls).sum(),
    }
}

/// Returns this node's queue for a region.
///
/// # Errors
/// UNAVAILABLE if this node has no ring, or does not list the region.
pub(crate) fn local_queue(
    replica: &LocalReplica,
    request: &RegionQueueRequest,
) -> Result<RegionQueueResponse, Failure> {
    let (regions, rings) = (&replica.cluster.regions, replica.cluster.serving_rings()?);
    let link = regions.find_link(&request.region)?;
    let is_member = |name: &str| MemberId::new(name).is_ok_and(|member| rings.layouts().lists(&member));
    regions.watch_absent(&request.absent, is_member);
    let is_stalled = link.profile_if_up().is_none();
    let queue = link.queue.lock().progress(link.id, is_stalled);
    // Read after the queue, so that the hints of all writes that are counted as gaps are included.
    let hint_owners = replica.records.hints.owners();
    let third_region_pulls = link.progress.lock().third_region_pulls();
    Ok(RegionQueueResponse {
        queue: Some(queue_to_proto(queue)),
        newest: Some(ring_version_to_proto(rings.newest())),
        is_recovering: is_recovering(replica),
        hint_owners: hint_owners.keys().map(ToString::to_string).collect(),
        lowest_w: Some(quorums::lowest_w(&replica.cluster, &rings)),
        former_w: replica.lowest_former_w(&rings),
        policies_digest: Some(replica.cluster.membership.buckets_digest()),
        third_region_pulls,
    })
}
