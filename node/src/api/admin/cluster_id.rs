//! Checks the cluster ID of a bootstrap or a join against the running nodes. A node that already has a cluster ID
//! checks nothing.

use dynamo_core::types::ClusterId;
use futures::future::join_all;

use crate::{
    cluster::Cluster,
    failure::{Failure, Reason},
};

/// Checks that this node may create the cluster `cluster_id` with the nodes at `addresses`.
///
/// # Errors
/// ALREADY_BOOTSTRAPPED if one of them, or a configured seed, belongs to another cluster. This node has then
/// probably only lost its disk.
pub(crate) async fn check_bootstrap(
    cluster: &Cluster,
    cluster_id: ClusterId,
    addresses: &[String],
) -> Result<(), Failure> {
    let responses = probe(cluster, cluster_id, addresses).await;
    let Some((address, _)) = responses.iter().find(|(_, is_member)| !is_member) else {
        return Ok(());
    };
    let message = format!(
        "the node at {address} already belongs to a cluster. If this node has lost its disk, run `dynamoctl join` \
         with the cluster ID that `dynamoctl ring` shows at another member. To create a new cluster, list only nodes \
         with an empty data directory in --member and --seed"
    );
    Err(Failure::new(Reason::AlreadyBootstrapped, message))
}

/// Checks that this node may join the cluster `cluster_id` through the seeds at `addresses`.
///
/// # Errors
/// FOREIGN_CLUSTER if all seeds that respond belong to other clusters.
pub(crate) async fn check_join(
    cluster: &Cluster,
    cluster_id: ClusterId,
    addresses: &[String],
) -> Result<(), Failure> {
    let responses = probe(cluster, cluster_id, addresses).await;
    let has_member = responses.iter().any(|(_, is_member)| *is_member);
    let Some((address, _)) = responses.first().filter(|_| !has_member) else {
        return Ok(());
    };
    let message = format!(
        "the seed at {address} belongs to another cluster than {cluster_id}; use the cluster ID that `dynamoctl ring` \
         shows at a member, or correct the seed"
    );
    Err(Failure::new(Reason::ForeignCluster, message))
}

/// Probes `addresses` and the configured seeds. Returns the addresses at which a node with a cluster ID responds,
/// each with true if that ID is `cluster_id`.
async fn probe(cluster: &Cluster, cluster_id: ClusterId, addresses: &[String]) -> Vec<(String, bool)> {
    if cluster.membership.cluster_id().is_some() {
        return Vec::new();
    }
    let addresses = [addresses, &cluster.membership.seeds()].concat();
    let probes = addresses.into_iter().map(|address| async move {
        let is_member = cluster.peers.probe_cluster(&address, cluster_id).await?;
        Some((address, is_member))
    });
    join_all(probes).await.into_iter().flatten().collect()
}
