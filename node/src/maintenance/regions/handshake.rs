//! Both sides of the handshake between regions, which establishes whether a link is up, and spreads
//! registrations and bucket policies.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    mutant,
    regions::{LinkProblem, LinkState, RegionProfile, RegionStage, check_link},
};
use dynamo_proto::peer::{RegionHandshakeRequest, RegionHandshakeResponse};
use tokio::time::{Instant, sleep, timeout};

use super::{RegionReply, Request, Response, local_profile, notify, poll_interval, profile_for_call, send};
use crate::{
    cluster::regions::RemoteRegion, failure::Failure, gossip::policies,
    messages::regions::cluster_id_to_proto, replica::LocalReplica,
};

/// Attempts per handshake. A load balancer may route a connection to a node that is starting or stopping.
const ATTEMPTS: usize = 3;
/// A failed attempt that took longer than this is not repeated.
const QUICK_FAILURE: Duration = Duration::from_secs(2);
/// The estimate of the round trip at most doubles per handshake, plus this step.
const ROUND_TRIP_STEP_MS: u64 = 500;
/// The shortest pause between two handshakes.
const PAUSE_MIN: Duration = Duration::from_millis(20);

/// Runs handshakes with a region periodically, and more often while the link is down.
pub(super) async fn run(replica: Arc<LocalReplica>, link: Arc<RemoteRegion>) {
    loop {
        let is_up = perform(&replica, &link, Bytes::new()).await;
        let interval = if is_up {
            replica.config.background.region_handshake_interval()
        } else {
            poll_interval(&replica)
        };
        sleep(PAUSE_MIN.min(interval)).await;
        let _ = timeout(interval.saturating_sub(PAUSE_MIN), link.handshake_due.notified()).await;
    }
}

/// Requests that `sponsor` register this new cluster, and joins its database if it has.
pub(super) async fn join(replica: &Arc<LocalReplica>, link: &RemoteRegion, sponsor: &RegionProfile) {
    perform(replica, link, cluster_id_to_proto(sponsor.cluster)).await;
}

/// Runs one handshake and records its result in the link. Returns true if the link is up.
async fn perform(replica: &Arc<LocalReplica>, link: &RemoteRegion, join: Bytes) -> bool {
    let regions_digest = || {
        replica
            .cluster
            .membership
            .roster
            .get()
            .map(|roster| roster.digest())
    };
    let mut attempts = 0;
    let (reply, sent_ms, elapsed) = loop {
        let (started, sent_ms) = (Instant::now(), replica.cluster.clock.now_ms());
        let request = Request::Handshake(RegionHandshakeRequest { join: join.clone() });
        let digest = regions_digest();
        let reply = send(replica, link, "", request).await;
        // The response may be from a cluster that has been replaced since. Judging it would report the successor
        // as unlinked, with the advice to erase it.
        let is_outdated = reply.is_ok() && regions_digest() != digest;
        mutant!("OutdatedHandshakeJudged", let is_outdated = false);
        if is_outdated {
            continue;
        }
        attempts += 1;
        if reply.is_ok() || attempts == ATTEMPTS || started.elapsed() > QUICK_FAILURE {
            break (reply, sent_ms, started.elapsed());
        }
    };
    let received_ms = replica.cluster.clock.now_ms();
    let (remote, result) = match reply {
        Ok(reply) => {
            confirm_rollback(replica, &reply.remote).await;
            let result = apply(replica, &reply, &join).await;
            (Some(Arc::new(reply.remote)), result)
        }
        Err(problem) => (None, Err(problem)),
    };
    let (mut progress, now_ms) = (link.progress.lock(), clock::monotonic_ms());
    progress.remote = remote;
    match result {
        Ok(response) => {
            if progress.up_since_ms.is_err() {
                tracing::info!(region = %link.name, "the link to the region is up");
                (progress.up_since_ms, progress.missed_ms) = (Ok(now_ms), now_ms);
                link.notification_due.notify_one();
            }
            // A route can get longer, but one slow handshake may only have waited for a connection or a disk.
            let elapsed_ms = elapsed.as_millis() as u64;
            progress.round_trip_ms = elapsed_ms.min(2 * progress.round_trip_ms + ROUND_TRIP_STEP_MS);
            if std::mem::replace(&mut progress.starts, response.starts) != response.starts {
                progress.missed_ms = now_ms;
            }
            progress.merged_policies = response.policies_digest;
            progress.incarnations = response.incarnations;
            let (ahead_ms, behind_ms) = (
                response.time_ms.saturating_sub(received_ms),
                sent_ms.saturating_sub(response.time_ms),
            );
            progress.skew_ms = ahead_ms.max(behind_ms);
            true
        }
        Err(problem) => {
            if progress.up_since_ms.as_ref().err().map(|previous| previous.state) != Some(problem.state) {
                tracing::warn!(region = %link.name, cause = problem.message, "the link to the region is down");
            }
            let was_up = std::mem::replace(&mut progress.up_since_ms, Err(problem)).is_ok();
            drop(progress);
            if was_up {
                // After a gap, the other regions fetch the lost region's writes from this region at once.
                replica.cluster.regions.add_gap();
                notify::on_stall(replica, link);
            }
            false
        }
    }
}

/// If `remote` has stored a higher heartbeat counter of this region than this node has, compares the counter
/// with the other members. Only a majority that is behind too proves that the region was rolled back.
async fn confirm_rollback(replica: &Arc<LocalReplica>, remote: &RegionProfile) {
    let outdated = || {
        local_profile(replica)
            .ok()
            .filter(|local| local.is_behind(remote))
    };
    if outdated().is_none_or(|local| local.is_rollback_confirmed) {
        return;
    }
    let member_count = replica.cluster.other_members().len() + 1;
    let unreachable = policies::announce(replica).await;
    if let Some(local) = outdated().filter(|_| 2 * unreachable.len() < member_count) {
        let own = local.registrations.get(local.names.own());
        *replica.cluster.regions.rolled_back_heartbeat.lock() = own.map(|own| own.heartbeat);
    }
}

/// Merges a handshake's response into the view, if the regions may exchange data.
async fn apply(
    replica: &Arc<LocalReplica>,
    reply: &RegionReply,
    join: &Bytes,
) -> Result<RegionHandshakeResponse, LinkProblem> {
    let (membership, writer) = (&replica.cluster.membership, &replica.records.writer);
    let (local, remote) = (profile_for_call(replica)?, &reply.remote);
    let not_stored = |failure: Failure| LinkProblem::new(LinkState::CatchingUp, failure.message);
    let Some(Response::Handshake(response)) = &reply.step else {
        check_link(&local, remote)?;
        // This node's view has changed since it sent the request.
        return Err(LinkProblem::new(LinkState::CatchingUp, "repeating the handshake"));
    };
    let old_policies = membership.buckets();
    if local.stage == RegionStage::New && *join == remote.cluster.0[..] {
        local.check_settings(remote)?;
        let joined =
            membership.import_policies(writer, response, |roster| roster.join(local.names.own(), remote));
        joined.await.map_err(not_stored)?;
        replica.on_policies_changed(&old_policies).await;
    }
    let local = profile_for_call(replica)?;
    check_link(&local, remote)?;
    replica.cluster.regions.on_activity(remote.names.own());
    let merged = membership.update_roster(writer, |roster| roster.merge(remote));
    merged.await.map_err(not_stored)?;
    if response.has_policies && local.policies_digest != remote.policies_digest {
        let imported = membership.import_policies(writer, response, |_| false);
        imported.await.map_err(not_stored)?;
        replica.on_policies_changed(&old_policies).await;
    }
    Ok(response.clone())
}

/// Responds to a handshake, and registers a new cluster that requests it. Returns `None` if the regions may not
/// exchange data.
///
/// # Errors
/// If this node is not ready, or cannot persist its view.
pub(crate) async fn respond(
    replica: &Arc<LocalReplica>,
    remote: &RegionProfile,
    request: &RegionHandshakeRequest,
) -> Result<Option<RegionHandshakeResponse>, Failure> {
    let (cluster, writer, local) = (&replica.cluster, &replica.records.writer, local_profile(replica)?);
    let (membership, name) = (&cluster.membership, remote.names.own());
    if request.join == local.cluster.0[..]
        && remote.stage == RegionStage::New
        && local.check_settings(remote).is_ok()
    {
        let is_silent = cluster.regions.silence_ms(name) >= local.grace_ms;
        if membership
            .update_roster(writer, |roster| roster.admit(remote, is_silent))
            .await?
        {
            tracing::info!(region = %name, cluster = %remote.cluster, "registered a new region");
            policies::announce(replica).await;
        }
        let is_registered = membership.roster.satisfies(|roster| {
            roster
                .registrations
                .get(name)
                .is_some_and(|holder| holder.is_held_by(remote.cluster))
        });
        if !is_registered {
            return Ok(None);
        }
    } else if check_link(&local, remote).is_ok() {
        // The response acknowledges the caller's heartbeat, so it must be on disk first.
        membership
            .update_roster(writer, |roster| roster.merge(remote))
            .await?;
    } else {
        confirm_rollback(replica, remote).await;
        return Ok(None);
    }
    let policies = (local.policies_digest != remote.policies_digest).then(|| membership.export_policies());
    let (members, removed) = (membership.entries(), membership.removed_members());
    let current = members.iter().filter(|entry| !removed.contains(&entry.member));
    Ok(Some(RegionHandshakeResponse {
        time_ms: replica.cluster.clock.now_ms(),
        incarnations: current.map(|member| member.incarnation.id).collect(),
        starts: members.iter().map(|member| member.starts).sum(),
        policies_digest: Some(local.policies_digest),
        ..policies.unwrap_or_default()
    }))
}

/// Records a request from another region. Runs a handshake early if the request shows that the region has
/// changed a bucket policy.
pub(crate) fn on_request(replica: &LocalReplica, local: &RegionProfile, remote: &RegionProfile) {
    let (regions, name) = (&replica.cluster.regions, remote.names.own());
    if local
        .registrations
        .get(name)
        .is_some_and(|holder| holder.is_held_by(remote.cluster))
    {
        regions.on_activity(name);
    }
    let Some(link) = regions.link(name) else { return };
    let has_new_policies = |known: Arc<RegionProfile>| {
        ![known.policies_digest, local.policies_digest].contains(&remote.policies_digest)
    };
    if link.profile_if_up().is_some_and(has_new_policies) {
        link.handshake_due.notify_one();
    }
}
