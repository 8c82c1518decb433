//! Finds the pods that `kubectl rollout restart` applies to.
//!
//! A request is a `restartedAt` value in a StatefulSet's pod template or in any of its revisions. It applies
//! to the pods that lack the value and existed when Kubernetes first stored it. Revisions can be pruned or
//! unreadable, so the operator also records the request on these pods.

use dynamo_core::mutant;
use jiff::Timestamp;

use super::{objects::RestartRequests, observed::Observed};
use crate::{controller::names, crd::DynamoCluster};

/// Returns the StatefulSet's requests since `status.restartsSince`. Earlier operator releases ignored
/// requests, and an old request must not restart pods now.
pub fn requests(cluster: &DynamoCluster, observed: &Observed, stateful_set: &str) -> RestartRequests {
    let mut requests = observed
        .stored_restarts
        .get(stateful_set)
        .cloned()
        .unwrap_or_default();
    let set = observed.stateful_sets.get(stateful_set);
    if let Some(value) = set.and_then(|set| set.restarted_at.clone()) {
        // Without a revision, the time is unknown. Restarts still end, because new pods inherit the value.
        requests.entry(value).or_insert(Timestamp::MAX);
    }
    let parse = |time: &str| time.parse::<Timestamp>().ok();
    let since = cluster
        .status
        .as_ref()
        .and_then(|status| parse(status.restarts_since.as_deref()?));
    requests.retain(|value, _| parse(value).zip(since).is_some_and(|(at, since)| at > since));
    requests
}

/// Returns the names of the StatefulSet's pods that must restart and have no record of that, each with its
/// request.
pub fn unrecorded_pods(
    observed: &Observed,
    stateful_set: &str,
    requests: &RestartRequests,
) -> Vec<(String, String)> {
    mutant!("RecreationDropsRestart", return Vec::new());
    let pods = observed.pods.iter().filter(|(name, pod)| {
        names::ordinal(stateful_set, name).is_some() && !pod.restart_requested && !pod.deleting
    });
    pods.filter_map(|(name, pod)| Some((name.clone(), pod.pending_restart(requests)?.clone())))
        .collect()
}
