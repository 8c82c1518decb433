//! Tombstone garbage collection across regions. The region whose name sorts first runs the rounds, and each
//! other region takes part as one primary and one member.

use std::{collections::BTreeMap, sync::Arc};

use dynamo_core::{
    gc::{GcRejection, GcTarget, GcVote, ROUND_KEYS_MAX, combine_commits, combine_votes},
    mutant,
    regions::RegionStage,
    types::{MemberId, PartitionId},
};
use dynamo_proto::peer::{ReapKey, ReapRequest, ReapResponse, reap_request::Step};
use futures::future::join_all;

use super::{Request, Response, call, local_profile, relay};
use crate::{
    cluster::regions::RemoteRegion,
    failure::Failure,
    maintenance::gc::{
        call_member,
        responder::{vote_from_proto, vote_to_proto},
    },
    replica::LocalReplica,
};

/// This region's role in tombstone garbage collection.
pub(crate) enum GcRole {
    /// This region runs the rounds, with the consent of these other regions, if any.
    Coordinator(Arc<GcRegions>),
    /// This region would run the rounds, but a region that must consent is removed, unreachable or rejected.
    Blocked,
    /// Another region runs the rounds.
    Participant,
}

/// The other regions that take part in this node's rounds.
#[derive(Default)]
pub(crate) struct GcRegions {
    /// The [digest](dynamo_core::regions::Roster::digest) of the roster that the regions were taken from.
    pub(crate) digest: u64,
    /// Each region's link and ring epoch, by the member ID that stands for the region in a round.
    pub(crate) by_id: BTreeMap<MemberId, (Arc<RemoteRegion>, u64)>,
    /// The incarnation IDs of those regions' members.
    pub(crate) incarnations: Vec<u64>,
}

/// Returns this region's current role.
pub(crate) fn role(replica: &LocalReplica) -> GcRole {
    let Some(roster) = replica
        .cluster
        .membership
        .roster
        .get()
        .filter(|roster| roster.is_linked())
    else {
        return GcRole::Coordinator(Arc::default());
    };
    let mut regions = GcRegions {
        digest: roster.digest(),
        ..GcRegions::default()
    };
    mutant!("GcIgnoresRegions", return GcRole::Coordinator(Arc::new(regions)));
    let Ok(local) = local_profile(replica) else {
        return GcRole::Blocked;
    };
    for (name, registration) in roster.linked() {
        let Some(link) = replica.cluster.regions.link(name) else {
            return GcRole::Blocked;
        };
        if name < local.names.own() {
            return GcRole::Participant;
        }
        let remote = link.profile_if_up().filter(|remote| {
            remote.cluster == registration.cluster
                && remote.partitions == local.partitions
                && matches!(remote.stage, RegionStage::Complete(_))
        });
        // No real member has the other cluster's ID in its own.
        let (Some(remote), Ok(id)) = (remote, MemberId::new(format!("region.{}", registration.cluster)))
        else {
            return GcRole::Blocked;
        };
        regions.incarnations.extend(&link.progress.lock().incarnations);
        regions.by_id.insert(id, (link, remote.ring_epoch));
    }
    GcRole::Coordinator(Arc::new(regions))
}

/// Sends one step of a round to a region, whose members must all use the ring `epoch` throughout the round.
pub(crate) async fn request(
    replica: &LocalReplica,
    link: &RemoteRegion,
    epoch: u64,
    request: ReapRequest,
) -> Option<ReapResponse> {
    let reply = call(replica, link, "", Request::Reap(ReapRequest { epoch, ..request })).await;
    match reply.ok()?.step? {
        Response::Reap(response) => Some(response),
        _ => None,
    }
}

/// Runs one step of another region's round on this region's primaries or members, and combines their votes.
///
/// # Errors
/// If the request is invalid, or this node is not ready.
pub(crate) async fn respond(replica: &LocalReplica, request: ReapRequest) -> Result<ReapResponse, Failure> {
    let rings = replica.confirmed_rings()?;
    let primaries: Vec<&MemberId> = relay::primaries(&rings, PartitionId(request.partition))?.collect();
    let (members, keys) = match &request.step {
        Some(Step::Clear(_)) => (rings.layouts().members().collect(), &[][..]),
        Some(Step::Agree(keys) | Step::Prepare(keys) | Step::Commit(keys))
            if keys.keys.len() <= ROUND_KEYS_MAX =>
        {
            (primaries, &keys.keys[..])
        }
        _ => {
            return Err(Failure::invalid(
                "the garbage collection request has no step, or too many keys",
            ));
        }
    };
    let is_commit = matches!(request.step, Some(Step::Commit(_)));
    // The members check the epoch too, but only this node can tell that it has chosen the right members.
    let is_same_ring = rings.placement().ring().epoch() == request.epoch && !rings.layouts().in_transition();
    let responses = if is_same_ring || is_commit {
        join_all(
            members
                .into_iter()
                .map(|member| call_member(replica, member, request.clone())),
        )
        .await
    } else {
        let rejection = vote_to_proto(GcVote::Rejects(GcRejection::OtherEpoch)).into();
        return Ok(ReapResponse {
            opinions: vec![rejection; keys.len()],
            clear: rejection,
        });
    };
    let responses: Vec<ReapResponse> = responses.into_iter().map(Option::unwrap_or_default).collect();
    let combine = |(index, key): (usize, &ReapKey)| {
        let opinion = |response: &ReapResponse| {
            response
                .opinions
                .get(index)
                .and_then(|raw| (*raw).try_into().ok())
        };
        let votes = responses
            .iter()
            .map(|response| vote_from_proto(opinion(response).unwrap_or_default()));
        let target = key.truncated.map_or(GcTarget::Absent, GcTarget::Truncated);
        let vote = if is_commit {
            combine_commits(votes)
        } else {
            combine_votes(target, votes)
        };
        i32::from(vote_to_proto(vote))
    };
    let clear = combine_votes(
        GcTarget::Absent,
        responses.iter().map(|response| vote_from_proto(response.clear())),
    );
    Ok(ReapResponse {
        opinions: keys.iter().enumerate().map(combine).collect(),
        clear: vote_to_proto(clear).into(),
    })
}
