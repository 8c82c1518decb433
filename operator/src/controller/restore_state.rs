//! Determines whether a cluster's initial restore is pending or done. No I/O.
//!
//! Whether a cluster is new is decided once, when it is initialized, and the restore state is recorded in an
//! annotation. Tools that replace objects drop annotations, so the state is also recorded in the status,
//! which user tools do not write. A finished restore is also marked on the PVCs. That mark only lets a later
//! DynamoCluster start its members, which must then confirm the backup.

use kube::ResourceExt;
use serde_json::{Value, json};

use super::{
    layout,
    model::{cluster::RestoreState, observed::Observed},
    names,
};
use crate::crd::{DynamoCluster, conditions};

const PENDING: &str = "pending";

/// Annotation value of a finished restore.
pub const DONE: &str = "done";

/// Condition reason: `spec.restore` was added to an existing cluster.
pub const NOT_NEW: &str = "NotNew";

/// Returns the cluster's restore state, or `None` if it was created without a restore or the restore was
/// cancelled.
pub fn state(cluster: &DynamoCluster) -> Option<RestoreState> {
    if layout::is_copied(cluster) {
        return None;
    }
    match cluster.annotations().get(names::RESTORE).map(String::as_str) {
        Some(PENDING) => Some(RestoreState::Pending),
        Some(DONE) => Some(RestoreState::Done),
        _ => state_from_status(cluster),
    }
}

fn state_from_status(cluster: &DynamoCluster) -> Option<RestoreState> {
    let status = cluster.status.as_ref()?;
    if status.restored.is_some() {
        return Some(RestoreState::Done);
    }
    let condition = conditions::find(&status.conditions, conditions::RESTORED)?;
    match (condition.reason.as_str(), condition.status.as_str()) {
        (NOT_NEW, _) => None,
        (_, "True") => Some(RestoreState::Done),
        _ => Some(RestoreState::Pending),
    }
}

/// Returns true if the cluster is being initialized for the first time, as opposed to changing its zones or
/// having lost its annotations.
pub fn is_new(cluster: &DynamoCluster) -> bool {
    let status = cluster.status.as_ref();
    // Other status fields can be set before initialization, for example while the cluster is paused.
    let has_status = status.is_some_and(|status| status.cluster_id.is_some() || status.ring.is_some());
    layout::is_copied(cluster) || !(has_status || cluster.annotations().contains_key(names::CLUSTER_ID))
}

/// Returns the existing PVCs that block the restore of a new cluster, because they may contain data other
/// than the restored backup.
pub fn blocking_pvcs(cluster: &DynamoCluster, observed: &Observed) -> Vec<String> {
    if cluster.spec.restore.is_none() || !is_new(cluster) {
        return Vec::new();
    }
    let pvcs = observed.pvcs.iter();
    let used = pvcs.filter(|(_, pvc)| !pvc.deleting && !pvc.pending && !pvc.restored);
    used.map(|(name, _)| name.clone()).collect()
}

/// Returns the restore annotation (`pending` or `done`) to write on the DynamoCluster during
/// `Step::Initialize`. JSON null removes the annotation, and `None` leaves it unchanged. An existing cluster
/// that has lost the annotation gets it back from its status.
pub fn initial_annotation(cluster: &DynamoCluster) -> Option<Value> {
    if is_new(cluster) {
        return Some(json!(cluster.spec.restore.as_ref().map(|_| PENDING)));
    }
    let lost = !cluster.annotations().contains_key(names::RESTORE);
    state(cluster).filter(|_| lost).map(|state| match state {
        RestoreState::Pending => json!(PENDING),
        RestoreState::Done => json!(DONE),
    })
}
