//! Multi-region replication. The rules are in [`dynamo_core::regions`].
//!
//! ```text
//!   every node       handshake   checks each link, merges registrations and bucket policies
//!                    notify      reports the keys that its clients wrote; the callee pulls them
//!                    exchange    anti-entropy for the partitions of which it is the first available primary
//!   one node         roster      advances the roster: joining, heartbeats, unlinking
//!                    watermark   proves the time before which this region has all writes of another region
//!   any callee       relay       passes a region's reads to the members that have the data
//!                    gc          collects this region's votes on tombstone garbage collection
//!                    source_report   collects the members' notification queues for the caller's watermark
//! ```

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::{
    health::Use,
    regions::{LinkProblem, LinkState, REGION_PROTOCOL, RegionProfile, check_link},
};
use dynamo_proto::peer::{RegionRequest, region_request::Step as Request, region_response::Step as Response};
use tokio::task::JoinSet;

use crate::{
    cluster::regions::{CallKind, RemoteRegion},
    failure::{Failure, not_ready},
    maintenance::{Maintenance, propagate_panic},
    messages::regions::{profile_from_proto, profile_to_proto},
    replica::LocalReplica,
};

pub(crate) mod encoding;
mod exchange;
pub(crate) mod gc;
pub(crate) mod handshake;
pub(crate) mod notify;
mod pull;
mod quorums;
pub(crate) mod relay;
mod roster;
pub(crate) mod source_report;
pub(crate) mod status;
pub(crate) mod watermark;

/// The longest pause of the tasks that poll for work.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the tasks of multi-region replication. Does nothing until the cluster becomes a region.
pub(super) async fn run(maintenance: Arc<Maintenance>) {
    let (regions, roster) = (
        &maintenance.cluster.regions,
        &maintenance.cluster.membership.roster,
    );
    while maintenance.config.regions.listen.is_none()
        && regions.settings().is_none()
        && roster.get().is_none()
    {
        tokio::select! {
            biased;
            () = regions.changed.notified() => {}
            () = roster.changed.notified() => {}
        }
    }
    let mut tasks = JoinSet::new();
    tasks.spawn(roster::run(Arc::clone(&maintenance)));
    tasks.spawn(exchange::run(Arc::clone(&maintenance)));
    let mut previous = roster.get();
    loop {
        regions.refresh();
        for link in regions
            .links()
            .iter()
            .filter(|link| !link.has_tasks.swap(true, Relaxed))
        {
            let handshakes = handshake::run(Arc::clone(&maintenance.replica), Arc::clone(link));
            let notifications = notify::run(Arc::clone(&maintenance.replica), Arc::clone(link));
            let watermarks = watermark::run(Arc::clone(&maintenance.replica), Arc::clone(link));
            let all = Box::pin(futures::future::join3(handshakes, notifications, watermarks));
            let (replica, link) = (Arc::clone(&maintenance.replica), Arc::clone(link));
            tasks.spawn(async move {
                link.removed.run_until_cancelled(all).await;
                notify::on_stall(&replica, &link);
            });
        }
        while let Some(result) = tasks.try_join_next() {
            propagate_panic(result);
        }
        let current = roster.get();
        if let Some(current) = &current {
            let own = regions
                .settings()
                .and_then(|settings| current.heartbeat(settings.names.own()));
            regions
                .heartbeats
                .lock()
                .observe(own, current.digest(), clock::monotonic_ms());
            // A region's heartbeat reaches every node by gossip, whereas its requests may reach only some.
            for (name, registration) in current.linked() {
                let before = previous
                    .as_ref()
                    .and_then(|previous| previous.registrations.get(name));
                if before != Some(registration) && previous.is_some() {
                    regions.on_activity(name);
                }
            }
        }
        previous = current;
        let _ = tokio::time::timeout(poll_interval(&maintenance.replica), roster.changed.notified()).await;
    }
}

fn poll_interval(replica: &LocalReplica) -> Duration {
    POLL_INTERVAL.min(replica.config.background.region_handshake_interval())
}

/// Returns true if the local store may lack writes.
fn is_recovering(replica: &LocalReplica) -> bool {
    !replica.permits(Use::Read)
}

/// Returns this region's profile.
///
/// # Errors
/// UNAVAILABLE if the node has no region list or no ring, or if its view of the cluster may be outdated.
pub(crate) fn local_profile(replica: &LocalReplica) -> Result<RegionProfile, Failure> {
    let (cluster, rings) = (&replica.cluster, replica.confirmed_rings()?);
    let settings = cluster
        .regions
        .settings()
        .ok_or_else(|| not_ready("it has no region list"))?;
    let (roster, ring) = (cluster.membership.roster.get(), rings.placement().ring());
    let heartbeat = roster
        .as_ref()
        .and_then(|roster| roster.heartbeat(settings.names.own()));
    let is_rollback_confirmed =
        heartbeat.is_some() && heartbeat == *cluster.regions.rolled_back_heartbeat.lock();
    Ok(RegionProfile {
        names: settings.names.clone(),
        cluster: ring.cluster_id(),
        stage: roster.as_ref().map_or_default(|roster| roster.stage),
        registrations: roster.map_or_default(|roster| roster.registrations.clone()),
        factor: ring.factor(),
        partitions: ring.partitions(),
        grace_ms: replica.config.background.gc_grace_ms,
        formats: cluster.membership.formats(),
        ring_epoch: ring.epoch(),
        policies_digest: cluster.membership.buckets_digest(),
        protocol: REGION_PROTOCOL,
        value_bytes_max: replica.config.limits.value_bytes_max as u64,
        is_rollback_confirmed,
    })
}

/// A region's response.
pub(crate) struct RegionReply {
    pub(crate) remote: RegionProfile,
    /// The member that served a relayed request.
    pub(crate) member: String,
    pub(crate) step: Option<Response>,
    /// The primaries of the partition of a request for hashes.
    primaries: Vec<String>,
    /// The indexes of the fetched states that are patches.
    patched: Vec<u32>,
}

/// Sends one request to a region, whether or not the regions may exchange data.
pub(crate) async fn send(
    replica: &LocalReplica,
    link: &RemoteRegion,
    member: &str,
    step: Request,
) -> Result<RegionReply, LinkProblem> {
    send_with_bases(replica, link, member, step, BTreeMap::new()).await
}

/// Like [`send`], with the digests of the records on which the response's patches may build.
async fn send_with_bases(
    replica: &LocalReplica,
    link: &RemoteRegion,
    member: &str,
    step: Request,
    patch_bases: BTreeMap<u32, u64>,
) -> Result<RegionReply, LinkProblem> {
    let (name, config) = (&link.name, &replica.config);
    let kind = match step {
        Request::Handshake(_) | Request::SourceReport(_) | Request::UpgradeCheck(_) => CallKind::Control,
        // A later response could not be merged.
        _ => CallKind::Bulk(Duration::from_millis(config.background.gc_grace_ms / 2)),
    };
    let bytes_max =
        config.region_message_bytes_max(link.profile_if_up().map_or(0, |remote| remote.value_bytes_max));
    let request = RegionRequest {
        header: Some(profile_to_proto(&profile_for_call(replica)?)),
        member_id: member.to_owned(),
        step: Some(step),
        patch_bases,
    };
    let unreachable = |cause| {
        LinkProblem::new(
            LinkState::RegionUnreachable,
            format!("cannot reach region {name}: {cause}"),
        )
    };
    let response = link
        .client
        .call(request, kind, bytes_max)
        .await
        .map_err(unreachable)?;
    let response = encoding::decompress(replica, response, bytes_max)
        .await
        .map_err(unreachable)?;
    let remote = profile_from_proto(response.header.as_ref()).map_err(unreachable)?;
    if remote.names.own() != name {
        let message = format!(
            "the address of region {name} leads to region {}",
            remote.names.own()
        );
        return Err(LinkProblem::new(LinkState::RegionsDiffer, message));
    }
    Ok(RegionReply {
        remote,
        member: response.member_id,
        step: response.step,
        primaries: response.primaries,
        patched: response.patched,
    })
}

/// Like [`send`], but fails unless the regions may exchange data when the response arrives.
async fn call(
    replica: &LocalReplica,
    link: &RemoteRegion,
    member: &str,
    step: Request,
) -> Result<RegionReply, LinkProblem> {
    let reply = send(replica, link, member, step).await?;
    check_reply(replica, &reply)?;
    Ok(reply)
}

/// Checks that this region may exchange data with the region that sent `reply`.
fn check_reply(replica: &LocalReplica, reply: &RegionReply) -> Result<(), LinkProblem> {
    check_link(&profile_for_call(replica)?, &reply.remote)
}

fn profile_for_call(replica: &LocalReplica) -> Result<RegionProfile, LinkProblem> {
    local_profile(replica).map_err(|failure| LinkProblem::new(LinkState::CatchingUp, failure.message))
}
