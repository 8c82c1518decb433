//! Finishes an upgrade: an administrator confirms that no node will be downgraded to the previous release.

use std::sync::Arc;

use dynamo_core::{
    mutant,
    types::{ClusterId, MemberId},
};
use dynamo_proto::{
    admin::FinishUpgradeResponse,
    peer::{UpgradeCheckRequest, region_request, region_response},
};
use futures::future::join_all;

use crate::{
    cluster::{Cluster, regions::RemoteRegion, releases},
    failure::{Failure, Reason},
    gossip::policies,
    maintenance::regions,
    replica::LocalReplica,
};

/// Finishes the upgrade to this node's release, if every member of every region runs that release or a newer
/// one.
///
/// # Errors
/// FAILED_PRECONDITION, listing the members and regions that run an older release or do not respond.
pub(crate) async fn finish(
    replica: &Arc<LocalReplica>,
    dry_run: bool,
) -> Result<FinishUpgradeResponse, Failure> {
    let membership = &replica.cluster.membership;
    if membership.cluster_id().is_none() {
        return Err(Failure::new(
            Reason::NoRing,
            "cannot finish the upgrade: this node belongs to no cluster yet",
        ));
    }
    let (was_finished, formats) = (membership.is_upgrade_finished(), membership.release.newest);
    let mut unreached = Vec::new();
    if !was_finished {
        let mut blockers = member_blockers(&replica.cluster, formats).await;
        let links = replica.cluster.regions.links();
        let checks = links.iter().map(|link| region_blocker(replica, link));
        blockers.extend(join_all(checks).await.into_iter().flatten());
        mutant!("UpgradeSkipsMemberCheck", blockers.clear());
        if !blockers.is_empty() {
            let message = format!("the upgrade cannot be finished: {}", blockers.join("; "));
            return Err(Failure::new(Reason::OlderRelease, message));
        }
        if !dry_run {
            membership
                .finish_upgrade(&replica.records.writer, formats)
                .await?;
            tracing::info!("upgrade finished; the cluster can no longer be downgraded to an older release");
            unreached = policies::announce(replica)
                .await
                .iter()
                .map(ToString::to_string)
                .collect();
        }
    }
    Ok(FinishUpgradeResponse {
        was_finished,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        unreached,
        formats,
    })
}

/// Returns true if the nodes at `addresses`, which are to form a cluster with this node, all allow the newest formats
/// of its release or do not respond. For a join, `cluster_id` restricts the check to that cluster's members. A node
/// that already has a ring checks nothing.
///
/// # Errors
/// FAILED_PRECONDITION if one of the nodes is too old to run beside this node.
pub(crate) async fn check_new_peers(
    cluster: &Cluster,
    cluster_id: Option<ClusterId>,
    addresses: &[String],
) -> Result<bool, Failure> {
    let (peers, membership) = (&cluster.peers, &cluster.membership);
    if membership.ring().is_some() {
        return Ok(true);
    }
    let (addresses, release) = ([addresses, &membership.seeds()].concat(), membership.release);
    let lowest =
        releases::lowest_generation(peers, cluster_id, addresses, peers.call_timeout(), release.oldest);
    Ok(lowest.await?.is_none_or(|lowest| lowest >= release.newest))
}

/// Returns the reason why a region blocks finishing the upgrade, or `None` if it does not.
async fn region_blocker(replica: &LocalReplica, link: &RemoteRegion) -> Option<String> {
    let formats = replica.cluster.membership.release.newest;
    let request = region_request::Step::UpgradeCheck(UpgradeCheckRequest { formats });
    let blockers = match regions::send(replica, link, "", request)
        .await
        .map(|reply| reply.step)
    {
        Ok(Some(region_response::Step::UpgradeCheck(response))) => response.blockers,
        Ok(_) => vec!["it sent an invalid response".to_owned()],
        Err(problem) => vec![format!("it may run an older release ({problem})")],
    };
    (!blockers.is_empty()).then(|| format!("region {} does not consent: {}", link.name, blockers.join(", ")))
}

/// Returns a description of each member of this cluster that cannot read the format generation `formats`, or
/// does not respond.
pub(crate) async fn member_blockers(cluster: &Cluster, formats: u32) -> Vec<String> {
    let own = cluster
        .membership
        .header("")
        .filter(|header| header.formats_read < formats);
    let own = own.map(|header| {
        format!(
            "{} runs an older release ({})",
            header.member_id,
            env!("CARGO_PKG_VERSION")
        )
    });
    let others = cluster.other_members();
    let checks = others
        .iter()
        .map(|member| upgrade_blocker(cluster, member, formats));
    join_all(checks)
        .await
        .into_iter()
        .chain([own])
        .flatten()
        .collect()
}

/// Returns the reason why `member` blocks finishing the upgrade, or `None` if it does not.
async fn upgrade_blocker(cluster: &Cluster, member: &MemberId, formats: u32) -> Option<String> {
    let Some(peer) = cluster.membership.destination(member) else {
        return Some(format!("the address of {member} is not known yet"));
    };
    match cluster.peers.handshake(&peer).await {
        Ok(response)
            if response
                .header
                .as_ref()
                .is_some_and(|header| header.formats_read >= formats) =>
        {
            None
        }
        Ok(response) => Some(format!("{member} runs an older release ({})", response.release)),
        Err(error) => Some(format!("{member} did not respond ({})", error.status.message())),
    }
}
