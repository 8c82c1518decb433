//! Restarts, resizes and labels pods.

use std::collections::BTreeSet;

use dynamo_core::mutant;
use k8s_openapi::{
    api::{core::v1::Pod, policy::v1::Eviction},
    apimachinery::pkg::apis::meta::v1::{DeleteOptions, ObjectMeta, Preconditions},
};
use kube::{
    Api, Client, ResourceExt as _,
    api::{DeleteParams, Patch, PostParams},
};
use serde_json::{Value, json};

use super::{
    ApplyError, Outcome, admission,
    error::{patch_error, restart_error},
    patch_params,
};
use crate::{
    controller::{
        k8s::is_permanent_rejection,
        model::{cluster::ValidatedCluster, objects::PodInfo, observed::Observed, restarts},
        names,
        plan::PodVersion,
    },
    crd::DynamoCluster,
};

/// Evicts a pod so that it is recreated from the newest template. Eviction respects the disruption budget,
/// which others may be using concurrently. Returns false if the budget allows no disruption now.
pub(super) async fn restart(
    client: &Client,
    cluster: &ValidatedCluster,
    pod: &PodVersion,
) -> Result<bool, ApplyError> {
    let api = Api::<Pod>::namespaced(client.clone(), &cluster.namespace);
    let result = match evict_if_unchanged(&api, pod).await {
        Ok(()) => return Ok(true),
        Err(kube::Error::Api(status)) if status.code == 429 => {
            tracing::info!(
                pod = pod.name,
                reason = status.message,
                "eviction is blocked; the restart is postponed"
            );
            return Ok(false);
        }
        // The RBAC roles of the first release allow deleting pods but not evicting them, so fall back to
        // deletion. Policies and webhooks that block evictions also return 403, and must not be bypassed.
        Err(kube::Error::Api(status)) if admission::is_rbac_denial(&status, "pods/eviction") => {
            let observed_version = kube::api::Preconditions {
                uid: Some(pod.uid.clone()),
                resource_version: Some(pod.resource_version.clone()),
            };
            let params = DeleteParams::default().preconditions(observed_version);
            api.delete(&pod.name, &params).await.map(drop)
        }
        Err(error) => Err(error),
    };
    result.map(|()| true).map_err(|source| restart_error(pod, source))
}

/// Evicts a pod if it still has the observed version.
///
/// Only a dry run checks the resource version. The API server charges the disruption budget before it checks
/// preconditions, so a conflict in a real eviction would block all evictions for two minutes. See
/// `checkAndDecrement` in
/// <https://github.com/kubernetes/kubernetes/blob/master/pkg/registry/core/pod/storage/eviction.go>
async fn evict_if_unchanged(api: &Api<Pod>, pod: &PodVersion) -> kube::Result<()> {
    for dry_run in [true, false] {
        let preconditions = Preconditions {
            uid: Some(pod.uid.clone()),
            resource_version: dry_run.then(|| pod.resource_version.clone()),
        };
        mutant!("FailedEvictionUsesBudget", let dry_run = false);
        // Not `Api::evict`, which effectively drops the preconditions by sending them as `delete_options`.
        let eviction = Eviction {
            metadata: ObjectMeta {
                name: Some(pod.name.clone()),
                ..ObjectMeta::default()
            },
            delete_options: Some(DeleteOptions {
                dry_run: dry_run.then(|| vec!["All".to_owned()]),
                preconditions: Some(preconditions),
                ..DeleteOptions::default()
            }),
        };
        let params = PostParams {
            dry_run,
            ..PostParams::default()
        };
        let response: kube::Result<Value> = api
            .create_subresource("eviction", &pod.name, &params, &eviction)
            .await;
        match response {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if admission::is_dry_run_unsupported(&status) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Like [`restart`], but fails and leaves the pod running if Kubernetes would reject its replacement.
pub(super) async fn restart_if_admitted(
    client: &Client,
    cluster: &ValidatedCluster,
    pod: &PodVersion,
) -> Result<bool, ApplyError> {
    admission::check_replacement(client, cluster, pod).await?;
    restart(client, cluster, pod).await
}

/// Resizes a pod's CPU and memory in place to those of the spec, and records their `hash` on the pod.
/// Restarts the pod instead if Kubernetes cannot resize it. Returns false if the disruption budget delays
/// that restart. <https://kubernetes.io/docs/tasks/configure-pod-container/resize-container-resources/>
pub(super) async fn resize(
    client: &Client,
    cluster: &ValidatedCluster,
    pod: &PodVersion,
    hash: &str,
) -> Result<bool, ApplyError> {
    let wanted = &cluster.spec.resources;
    // An unset amount becomes null, which removes it. Kubernetes rejects that for a running pod.
    let amounts =
        |amounts: &crate::crd::ResourceAmounts| json!({"cpu": amounts.cpu, "memory": amounts.memory});
    let resources = json!({"requests": amounts(&wanted.requests), "limits": amounts(&wanted.limits)});
    let change = json!({
        "metadata": {"uid": pod.uid},
        "spec": {"containers": [{"name": names::CONTAINER, "resources": resources}]},
    });
    let api = Api::<Pod>::namespaced(client.clone(), &cluster.namespace);
    let params = patch_params();
    match api
        .patch_resize(&pod.name, &params, &Patch::Strategic(&change))
        .await
    {
        Ok(_) => {}
        // The resize subresource does not exist before Kubernetes 1.33.
        Err(kube::Error::Api(status)) if status.is_not_found() => {
            return restart_if_admitted(client, cluster, pod).await;
        }
        Err(error) if is_permanent_rejection(&error) => {
            tracing::info!(pod = pod.name, %error, "a pod cannot be resized; restarting it");
            return restart_if_admitted(client, cluster, pod).await;
        }
        Err(error) => return Err(patch_error("resize", pod, error)),
    }
    let annotation = json!({"metadata": {"uid": pod.uid, "annotations": {names::RESOURCES_HASH: hash}}});
    let annotated = api.patch(&pod.name, &params, &Patch::Merge(&annotation)).await;
    annotated
        .map(|_| true)
        .map_err(|source| patch_error("record the resize of", pod, source))
}

/// Removes a pod's scheduling gates so that it can start.
pub(super) async fn remove_gates(
    client: &Client,
    cluster: &ValidatedCluster,
    pod: &PodVersion,
) -> Result<(), ApplyError> {
    let change = json!({"metadata": {"uid": pod.uid}, "spec": {"schedulingGates": null}});
    let params = patch_params();
    let api = Api::<Pod>::namespaced(client.clone(), &cluster.namespace);
    let patched = api.patch(&pod.name, &params, &Patch::Merge(&change)).await;
    patched
        .map(drop)
        .map_err(|source| patch_error("remove the scheduling gates of", pod, source))
}

/// Adds or removes the label by which the Services exclude dead and isolated members.
pub(super) async fn update_labels(
    client: &Client,
    cluster: &ValidatedCluster,
    observed: &Observed,
    outcome: &mut Outcome,
) {
    let params = patch_params();
    let api = Api::<Pod>::namespaced(client.clone(), &cluster.namespace);
    for (name, in_service) in cluster.exclusion.label_changes(observed) {
        let change = json!({"metadata": {
            "uid": observed.pods[name].uid,
            "labels": {names::IN_SERVICE: in_service.then_some("true")},
        }});
        let patched = api.patch(name, &params, &Patch::Merge(&change)).await;
        outcome.record(patched.map_err(|source| ApplyError::PatchPod {
            operation: "label",
            pod: name.into(),
            source: Box::new(source),
        }));
    }
}

/// Copies each StatefulSet's restart request to the pods that have yet to restart, so that the request
/// outlives the StatefulSet. Updates these pods in `observed`, and returns the errors of the failed writes.
pub async fn record_restart_requests(
    client: &Client,
    source: &DynamoCluster,
    observed: &mut Observed,
) -> Vec<ApplyError> {
    let params = patch_params();
    let api = Api::<Pod>::namespaced(client.clone(), &source.namespace().unwrap_or_default());
    let mut sets: BTreeSet<String> = observed.stateful_sets.keys().cloned().collect();
    mutant!("OrphaningDropsRestart", sets.clear());
    sets.extend(observed.stored_restarts.keys().cloned());
    let mut errors = Vec::new();
    for set in sets {
        let requests = restarts::requests(source, observed, &set);
        for (name, restarted_at) in restarts::unrecorded_pods(observed, &set, &requests) {
            let change = json!({"metadata": {
                "resourceVersion": observed.pods[&name].resource_version,
                "annotations": {names::RESTART_REQUESTED: restarted_at},
            }});
            let patched = api.patch(&name, &params, &Patch::Merge(&change)).await;
            match patched {
                Ok(pod) => {
                    observed.pods.insert(name, PodInfo::from(&pod));
                }
                Err(error) => errors.push(ApplyError::PatchPod {
                    operation: "record the restart request of",
                    pod: name,
                    source: Box::new(error),
                }),
            }
        }
    }
    errors
}
