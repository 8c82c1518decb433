//! Reads restart requests from ControllerRevisions. Kubernetes stores each pod template of a StatefulSet in a
//! revision with the template's labels, and `--cascade=orphan` retains the revisions along with the pods.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_core::mutant;
use k8s_openapi::api::apps::v1::ControllerRevision;
use kube::{Client, ResourceExt as _};
use serde_json::json;

use crate::controller::{
    k8s::{ObserveError, is_permanent_rejection, list},
    model::objects::{PodInfo, StatefulSetInfo},
    names,
};

/// Returns the timestamp of the last `kubectl rollout restart` of each deleted StatefulSet that still has
/// pods. Returns no timestamps if listing revisions is forbidden, as under the roles of earlier releases.
pub(super) async fn orphaned_restarts(
    client: &Client,
    namespace: &str,
    labels: &str,
    sets: &BTreeMap<String, StatefulSetInfo>,
    pods: &BTreeMap<String, PodInfo>,
) -> Result<BTreeMap<String, String>, ObserveError> {
    mutant!("OrphanedRevisionIgnored", return Ok(BTreeMap::new()));
    let deleted_sets: BTreeSet<&str> = pods
        .keys()
        .filter_map(|pod| Some(pod.rsplit_once('-')?.0))
        .filter(|set| !sets.contains_key(*set))
        .collect();
    if deleted_sets.is_empty() {
        return Ok(BTreeMap::new());
    }
    let revisions = match list::<ControllerRevision>(client, namespace, labels, "ControllerRevisions").await {
        Err(error) if is_permanent_rejection(&error.source) => {
            tracing::warn!(namespace, %error, "cannot check deleted StatefulSets for restart requests");
            Vec::new()
        }
        result => result?,
    };
    let requests = deleted_sets
        .into_iter()
        .filter_map(|set| Some((set.to_owned(), restarted_at(&revisions, set)?)));
    Ok(requests.collect())
}

fn restarted_at(revisions: &[ControllerRevision], stateful_set: &str) -> Option<String> {
    let latest = revisions
        .iter()
        .filter(|revision| {
            revision
                .labels()
                .get(names::STATEFUL_SET)
                .is_some_and(|set| set == stateful_set)
        })
        .max_by_key(|revision| revision.revision)?;
    let data = json!(latest.data);
    let annotations = &data["spec"]["template"]["metadata"]["annotations"];
    annotations[names::RESTARTED_AT].as_str().map(ToOwned::to_owned)
}
