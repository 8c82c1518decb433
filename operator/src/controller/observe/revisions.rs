//! Reads restart requests from ControllerRevisions. Kubernetes stores each pod template of a StatefulSet in a
//! revision with the template's labels, and `--cascade=orphan` retains the revisions along with the pods.

use std::collections::BTreeMap;

use dynamo_core::mutant;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use kube::{Client, ResourceExt as _};
use serde_json::json;

use crate::controller::{
    k8s::{ObserveError, is_permanent_rejection, list},
    model::objects::RestartRequests,
    names,
};

/// Returns the restart requests in all revisions, by StatefulSet. Returns no requests if listing revisions is
/// forbidden, as under the roles of earlier releases.
pub(super) async fn stored_restarts(
    client: &Client,
    namespace: &str,
    labels: &str,
) -> Result<BTreeMap<String, RestartRequests>, ObserveError> {
    mutant!("RevisionsIgnored", return Ok(BTreeMap::new()));
    let revisions = match list::<ControllerRevision>(client, namespace, labels, "ControllerRevisions").await {
        Err(error) if is_permanent_rejection(&error.source) => {
            tracing::debug!(namespace, %error, "cannot check earlier pod templates for restart requests");
            Vec::new()
        }
        result => result?,
    };
    let mut requests = BTreeMap::<String, RestartRequests>::new();
    for (set, value, created) in revisions.iter().filter_map(restart_request) {
        let first = requests.entry(set).or_default().entry(value).or_insert(created);
        *first = created.min(*first);
    }
    Ok(requests)
}

/// Returns the revision's StatefulSet, `restartedAt` value and creation time.
fn restart_request(revision: &ControllerRevision) -> Option<(String, String, Timestamp)> {
    revision.annotations().get(names::DURABLE_RESTARTS)?;
    let data = json!(revision.data);
    let annotations = &data["spec"]["template"]["metadata"]["annotations"];
    Some((
        revision.labels().get(names::STATEFUL_SET)?.clone(),
        annotations[names::RESTARTED_AT].as_str()?.to_owned(),
        revision.metadata.creation_timestamp.as_ref()?.0,
    ))
}
