//! Implements the admin operations. Simple queries are handled directly in `grpc::admin`.

pub(crate) mod buckets;

pub(crate) mod cluster_id;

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
