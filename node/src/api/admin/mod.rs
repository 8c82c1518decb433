//! Implements the admin operations. Simple queries are handled directly in `grpc::admin`.

pub(crate) mod buckets;

pub(crate) mod diagnostics;

pub(crate) mod metrics;

pub(crate) mod ring_change;

pub(crate) mod regions;

pub(crate) mod replicas;

pub(crate) mod report;

pub(crate) mod quarantine;

pub(crate) mod status;

pub(crate) mod upgrade;

pub(crate) mod maintenance;

use std::sync::Arc;

use dynamo_core::types::ClusterId;
use futures::future::join_all;

use crate::{
    cluster::{ActiveRings, Cluster},
    failure::{Failure, Reason},
};

/// Returns the node's rings, even while it does not serve clients.
///
/// # Errors
/// NO_RING if the node has none.
pub(crate) fn active_rings(cluster: &Cluster) -> Result<Arc<ActiveRings>, Failure> {
    cluster.rings.active().ok_or_else(|| {
        let message = format!("no ring: {}", cluster.membership.not_ready_reason());
        Failure::new(Reason::NoRing, message)
    })
}

/// Checks that no node at `addresses` belongs to another cluster than `cluster_id`, which this node is about to
/// create. Such a node shows that the cluster exists, and that this node has only lost its disk.
///
/// # Errors
/// ALREADY_BOOTSTRAPPED if one does. A node that already has a ring checks nothing.
pub(crate) async fn check_cluster_is_new(
    cluster: &Cluster,
    cluster_id: ClusterId,
    addresses: &[String],
) -> Result<(), Failure> {
    if cluster.membership.ring().is_some() {
        return Ok(());
    }
    let probes = addresses.iter().map(|address| async move {
        cluster
            .peers
            .is_foreign(address, cluster_id)
            .await
            .then_some(address)
    });
    let Some(address) = join_all(probes).await.into_iter().flatten().next() else {
        return Ok(());
    };
    let message = format!(
        "the node at {address} already belongs to a cluster. If this node has lost its disk, run `dynamoctl join` \
         with the cluster ID that `dynamoctl ring` shows at another member. To create a new cluster, first give \
         every node an empty data directory"
    );
    Err(Failure::new(Reason::AlreadyBootstrapped, message))
}
