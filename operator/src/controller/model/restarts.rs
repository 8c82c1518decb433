//! Finds the pods that `kubectl rollout restart` applies to. The request is an annotation of a StatefulSet's
//! pod template, so the operator records it on the pods, which can outlive the StatefulSet.

use dynamo_core::mutant;
use jiff::Timestamp;

use super::observed::Observed;
use crate::{controller::names, crd::DynamoCluster};

/// Returns the timestamp of the StatefulSet's last `kubectl rollout restart`, if it is later than
/// `status.restartsSince`. Earlier operator releases ignored these requests, and an old request must not
/// restart pods now.
pub fn restarted_at(cluster: &DynamoCluster, observed: &Observed, stateful_set: &str) -> Option<String> {
    let since: Timestamp = cluster.status.as_ref()?.restarts_since.as_ref()?.parse().ok()?;
    let requested = match observed.stateful_sets.get(stateful_set) {
        Some(set) => set.restarted_at.as_ref()?,
        None => observed.orphaned_restarts.get(stateful_set)?,
    };
    let at: Timestamp = requested.parse().ok()?;
    (at > since).then(|| requested.clone())
}

/// Returns the names of the StatefulSet's pods that predate the request `restarted_at`, and have no record of
/// it.
pub fn unrecorded_pods(observed: &Observed, stateful_set: &str, restarted_at: &str) -> Vec<String> {
    mutant!("RecreationDropsRestart", return Vec::new());
    let pods = observed.pods.iter().filter(|(name, pod)| {
        names::ordinal(stateful_set, name).is_some()
            && pod.predates_restart(restarted_at)
            && !pod.restart_requested
            && !pod.deleting
    });
    pods.map(|(name, _)| name.clone()).collect()
}
