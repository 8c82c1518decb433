//! Derives a cluster's health from its pods alone, for a pass that ends before it checks the members.
//! Performs no I/O.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::count;
use crate::{
    controller::model::objects::PodInfo,
    crd::{
        DynamoCluster, DynamoClusterStatus,
        conditions::{
            self,
            ConditionStatus::{False, Unknown},
            ConditionUpdate, QUORUM_AVAILABLE, READY, RECONCILING, RING_BALANCED, STALLED,
        },
    },
};

const NOT_OBSERVED: &str = "the operator has not checked the members' health";

/// Returns the previous status without its outdated conditions. A total outage and a completed stop are still
/// reported. If the `pods` are unknown, either one is assumed to continue.
pub fn unchecked_status(
    source: &DynamoCluster,
    pods: Option<&BTreeMap<String, PodInfo>>,
    now: Timestamp,
) -> DynamoClusterStatus {
    let old = source.status.clone().unwrap_or_default();
    let before =
        conditions::find(&old.conditions, QUORUM_AVAILABLE).map_or("", |quorum| quorum.reason.as_str());
    let has_pods = pods.map_or(before != "Stopped", |pods| pods.values().any(|pod| !pod.deleting));
    let ready_members = pods.map_or(old.ready_members, |pods| {
        count(pods.values().filter(|pod| pod.ready && !pod.deleting).count())
    });
    let (truth, reason, message) = match (ready_members, before) {
        _ if source.spec.stopped && !has_pods => {
            (Unknown, "Stopped", "spec.stopped is true, and no pod runs")
        }
        // A new cluster has no quorum to lose.
        (0, "NoRing") => (Unknown, "NoRing", "there is no ring yet"),
        (0, "Restoring") => (Unknown, "Restoring", "the restore of a backup is not complete"),
        (0, _) if old.ring.is_some() => (False, "QuorumLost", "no member is serving: no pod is ready"),
        _ => (Unknown, "NotObserved", NOT_OBSERVED),
    };
    let unknown = |type_| ConditionUpdate::new(type_, Unknown, "NotObserved", NOT_OBSERVED);
    let updates = [
        unknown(READY),
        unknown(RECONCILING),
        unknown(STALLED),
        ConditionUpdate::new(QUORUM_AVAILABLE, truth, reason, message),
        unknown(RING_BALANCED),
    ];
    let generation = source.metadata.generation;
    let updates = updates.map(|update| conditions::condition(&old.conditions, update, generation, now));
    // Keep the `Restored` condition: it records that a restore is in progress even if the annotations were
    // removed.
    let restored = conditions::find(&old.conditions, conditions::RESTORED).cloned();
    DynamoClusterStatus {
        observed_generation: generation,
        ready_members,
        progress: None,
        conditions: updates.into_iter().chain(restored).collect(),
        ..old
    }
}
