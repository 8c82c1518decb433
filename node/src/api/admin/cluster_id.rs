//! Checks the cluster ID and the member ID of a bootstrap or a join against the running nodes. A node that already
//! has a cluster ID checks nothing.

use std::collections::BTreeSet;

use dynamo_core::{
    membership::ProbeResult,
    types::{ClusterId, MemberId},
};
use futures::future::join_all;

use crate::{
    cluster::{Cluster, peers::ClusterProbe},
    failure::{Failure, Reason},
};

/// Checks that this node may create the cluster `cluster_id` with the nodes at `addresses`.
///
/// # Errors
/// ALREADY_BOOTSTRAPPED if one of them, or a configured seed, belongs to another cluster or has other TLS settings.
/// This node has then probably only lost its disk.
pub(crate) async fn check_bootstrap(
    cluster: &Cluster,
    cluster_id: ClusterId,
    addresses: &[String],
) -> Result<(), Failure> {
    for (address, response) in probe(cluster, cluster_id, addresses, None).await {
        let message = match response {
            ClusterProbe::Member { .. } => continue,
            ClusterProbe::Foreign => format!(
                "the node at {address} already belongs to a cluster. If this node has lost its disk, run `dynamoctl \
                 join` with the cluster ID that `dynamoctl ring` shows at another member. To create a new cluster, \
                 list only nodes with an empty data directory in --member and --seed"
            ),
            ClusterProbe::TlsMismatch(cause) => format!(
                "cannot check whether the node at {address} already belongs to a cluster: {cause}. Check \
                 --security-dir on both nodes"
            ),
        };
        return Err(Failure::new(Reason::AlreadyBootstrapped, message));
    }
    Ok(())
}

/// Checks that this node may join the cluster `cluster_id` as `member`, through the seeds at `addresses`.
///
/// # Errors
/// FOREIGN_CLUSTER if a seed belongs to another cluster or has other TLS settings, and none belongs to this one.
/// NAMESAKE if another node is running as `member`.
pub(crate) async fn check_join(
    cluster: &Cluster,
    cluster_id: ClusterId,
    member: &MemberId,
    addresses: &[String],
) -> Result<(), Failure> {
    let (mut has_member, mut rejection, mut existing) = (false, None, BTreeSet::new());
    for (address, response) in probe(cluster, cluster_id, addresses, Some(member)).await {
        match response {
            ClusterProbe::Member { existing_address } => {
                has_member = true;
                existing.extend(existing_address);
            }
            ClusterProbe::Foreign => {
                rejection = Some(format!(
                    "the seed at {address} belongs to another cluster than {cluster_id}; use the cluster ID that \
                     `dynamoctl ring` shows at a member, or correct the seed"
                ));
            }
            ClusterProbe::TlsMismatch(cause) => {
                rejection = Some(format!(
                    "cannot connect to the seed at {address}: {cause}. Check --security-dir on both nodes"
                ));
            }
        }
    }
    if let Some(message) = rejection.filter(|_| !has_member) {
        return Err(Failure::new(Reason::ForeignCluster, message));
    }
    // A seed can take seconds to notice that a member has stopped.
    for address in existing {
        if let ProbeResult::SameMemberId(_) = cluster.peers.identify(&address, cluster_id, member).await {
            let message = format!(
                "member {member} is already running at {address}; use the ID of the member that this node replaces, \
                 or a new ID. To replace {member} itself, stop it first"
            );
            return Err(Failure::new(Reason::DuplicateMemberId, message));
        }
    }
    Ok(())
}

/// Returns the peer address of the member with the ID `member`, if that member is this node or is reachable.
pub(crate) fn reachable_address(cluster: &Cluster, member: &str) -> Option<String> {
    let member = MemberId::new(member).ok()?;
    let entry = cluster.membership.entry(&member)?;
    cluster.peers.is_reachable(&member).then_some(entry.peer_address)
}

/// Probes `addresses` and the configured seeds, and returns the responses by address.
async fn probe(
    cluster: &Cluster,
    cluster_id: ClusterId,
    addresses: &[String],
    joining: Option<&MemberId>,
) -> Vec<(String, ClusterProbe)> {
    if cluster.membership.cluster_id().is_some() {
        return Vec::new();
    }
    let addresses = BTreeSet::from_iter([addresses, &cluster.membership.seeds()].concat());
    let probes = addresses.into_iter().map(|address| async move {
        let response = cluster.peers.probe_cluster(&address, cluster_id, joining).await?;
        Some((address, response))
    });
    join_all(probes).await.into_iter().flatten().collect()
}
