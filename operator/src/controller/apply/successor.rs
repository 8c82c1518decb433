//! I/O: whether Kubernetes would create a pod again, asked before the old one ends.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{
            Container, PersistentVolumeClaimVolumeSource, Pod, PodSpec, ResourceRequirements, Volume,
        },
    },
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::ObjectMeta},
};
use kube::{Api, Client, Resource as _, ResourceExt as _, api::PostParams, core::Status};

use super::{ApplyError, error::refused, pods::failed};
use crate::{
    controller::{names, plan::PodVersion, validate::ValidatedCluster},
    crd::quantity,
};

/// Ends the name of a pod that is only tried.
const TRIED: &str = "-tried";

/// Creates the pod that would come next, without keeping it: a quota, a `LimitRange`, a webhook or a policy says what it
/// would say later.
///
/// # Errors
/// If they would refuse it. Where nobody can say, as with a webhook that knows no dry runs, it is taken for allowed.
pub(super) async fn tried(
    client: &Client,
    cluster: &ValidatedCluster,
    pod: &PodVersion,
) -> Result<(), ApplyError> {
    let pods = Api::<Pod>::namespaced(client.clone(), &cluster.namespace);
    let sets = Api::<StatefulSet>::namespaced(client.clone(), &cluster.namespace);
    let error = |source| failed(pod, source);
    let mut own = cluster.zones.iter().map(|zone| &zone.layout.stateful_set);
    let Some(name) = own.find(|set| names::ordinal(set, &pod.name).is_some()) else {
        return Ok(());
    };
    let Some(set) = sets.get_opt(name).await.map_err(error)? else {
        return Ok(());
    };
    let Some(successor) = successor(&set, &pod.name) else {
        return Ok(());
    };
    let params = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let status = match pods.create(&params, &successor).await {
        Ok(_) => return Ok(()),
        Err(kube::Error::Api(status)) => status,
        Err(source) => return Err(error(source)),
    };
    // Roles of earlier releases do not let the operator create pods.
    if lacks_right(&status, "pods") || knows_no_dry_run(&status) {
        return Ok(());
    }
    if status.message.contains(EXCEEDED) {
        let old = pods.get_opt(&pod.name).await.map_err(error)?;
        if old.is_none_or(|old| makes_room(&status.message, &old)) {
            return Ok(());
        }
    }
    let why = status.message.replace(TRIED, "");
    let source = kube::Error::Api(status);
    if !refused(&source) {
        return Err(error(source));
    }
    Err(ApplyError::Successor {
        pod: pod.name.clone(),
        why,
    })
}

/// As the controller of StatefulSets would make it, with the volumes of its claims, but for the name: that is taken.
fn successor(set: &StatefulSet, pod: &str) -> Option<Pod> {
    let spec = set.spec.clone()?;
    let (template, claims) = (spec.template, spec.volume_claim_templates.unwrap_or_default());
    let metadata = template.metadata.unwrap_or_default();
    let mut spec = template.spec?;
    let claimed = claims.iter().map(|claim| Volume {
        name: claim.name_any(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: format!("{}-{pod}", claim.name_any()),
            read_only: None,
        }),
        ..Volume::default()
    });
    spec.volumes.get_or_insert_default().extend(claimed);
    Some(Pod {
        metadata: ObjectMeta {
            name: Some(format!("{pod}{TRIED}")),
            labels: metadata.labels,
            annotations: metadata.annotations,
            // Some policies forbid pods that nobody controls.
            owner_references: set.controller_owner_ref(&()).map(|owner| vec![owner]),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
        status: None,
    })
}

/// The API server itself says that the operator may not do this. What admission says reads otherwise.
/// <https://github.com/kubernetes/kubernetes/blob/master/staging/src/k8s.io/apiserver/pkg/endpoints/handlers/responsewriters/errors.go>
pub(super) fn lacks_right(status: &Status, resource: &str) -> bool {
    let said = format!("cannot create resource {resource:?}");
    status.is_forbidden() && status.message.contains(&said)
}

/// A webhook with effects beside its answer is not asked, and the dry run fails.
/// <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/#side-effects>
pub(super) fn knows_no_dry_run(status: &Status) -> bool {
    status.message.contains("does not support dry run")
}

/// How a quota refuses: `exceeded quota: NAME, requested: limits.cpu=1,pods=1, used: ..., limited: ...`. `checkRequest` in
/// <https://github.com/kubernetes/kubernetes/blob/master/staging/src/k8s.io/apiserver/pkg/admission/plugin/resourcequota/controller.go>
const EXCEEDED: &str = "exceeded quota: ";

/// A quota counts the old pod beside the new one that is tried. It would be content without the old one.
fn makes_room(refusal: &str, old: &Pod) -> bool {
    let amounts = |word: &str| -> Option<BTreeMap<&str, i128>> {
        let (_, rest) = refusal.split_once(word)?;
        let list = rest.split(", ").next()?;
        let pairs = list.split(',').map(|pair| pair.split_once('='));
        pairs
            .map(|pair| pair.and_then(|(name, amount)| Some((name, quantity::milli(amount)?))))
            .collect()
    };
    let all = (amounts("requested: "), amounts("used: "), amounts("limited: "));
    let (Some(requested), Some(used), Some(limited)) = all else {
        return false;
    };
    requested.iter().all(|(name, requested)| {
        let of = |amounts: &BTreeMap<&str, i128>| amounts.get(name).copied().unwrap_or(0);
        requested + of(&used) - frees(old, name) <= of(&limited)
    })
}

/// Thousandths of what a quota gets back when a pod ends. `podComputeUsageHelper` in
/// <https://github.com/kubernetes/kubernetes/blob/master/pkg/quota/v1/evaluator/core/pods.go>
fn frees(pod: &Pod, counted: &str) -> i128 {
    if matches!(counted, "pods" | "count/pods") {
        return 1000;
    }
    let Some(spec) = &pod.spec else { return 0 };
    let (limits, resource) = match counted.split_once('.') {
        Some(("limits", resource)) => (true, resource),
        Some(("requests", resource)) => (false, resource),
        _ => (false, counted),
    };
    uses(spec, |resources| {
        let amounts = if limits {
            &resources.limits
        } else {
            &resources.requests
        };
        amounts.as_ref()?.get(resource)
    }) + overhead(spec, resource)
}

fn uses(spec: &PodSpec, amount: impl Fn(&ResourceRequirements) -> Option<&Quantity>) -> i128 {
    let said = |resources: Option<&ResourceRequirements>| {
        let amount = resources.and_then(&amount);
        amount.and_then(|amount| quantity::milli(&amount.0))
    };
    // What a pod says as a whole counts in place of what its containers say.
    if let Some(whole) = said(spec.resources.as_ref()) {
        return whole;
    }
    let of = |container: &Container| said(container.resources.as_ref()).unwrap_or(0);
    // Those that run beside the others, and those that run before them.
    let first = spec.init_containers.as_deref().unwrap_or_default();
    let (beside, before): (Vec<_>, Vec<_>) = first
        .iter()
        .partition(|container| container.restart_policy.as_deref() == Some("Always"));
    let together: i128 = spec.containers.iter().chain(beside).map(of).sum();
    before.into_iter().map(of).fold(together, i128::max)
}

fn overhead(spec: &PodSpec, resource: &str) -> i128 {
    let overhead = spec.overhead.as_ref().and_then(|overhead| overhead.get(resource));
    overhead
        .and_then(|amount| quantity::milli(&amount.0))
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(cpu: &str, memory: &str) -> Pod {
        let amounts = json!({"cpu": cpu, "memory": memory});
        let container = json!({"name": "node", "resources": {"limits": amounts, "requests": amounts}});
        let small = json!({"name": "proxy", "resources": {"limits": {"memory": "16Mi"}}});
        serde_json::from_value(json!({"spec": {"containers": [container, small]}})).unwrap()
    }

    /// The old pod has 500m, and 256Mi and 16Mi.
    #[test]
    fn a_quota_is_asked_as_if_the_old_pod_were_gone() {
        let old = pod("500m", "256Mi");
        for (requested, used, limited, fits) in [
            (
                "limits.memory=272Mi",
                "limits.memory=816Mi",
                "limits.memory=816Mi",
                true,
            ),
            (
                "limits.memory=300Mi",
                "limits.memory=816Mi",
                "limits.memory=816Mi",
                false,
            ),
            (
                "limits.memory=300Mi",
                "limits.memory=816Mi",
                "limits.memory=844Mi",
                true,
            ),
            ("pods=1", "pods=3", "pods=3", true),
            ("cpu=1,pods=1", "cpu=2,pods=3", "cpu=2500m,pods=3", true),
            ("cpu=1,pods=1", "cpu=2,pods=3", "cpu=2,pods=3", false),
            (
                "requests.memory=256Mi",
                "requests.memory=768Mi",
                "requests.memory=768Mi",
                true,
            ),
            (
                "limits.ephemeral-storage=1Gi",
                "limits.ephemeral-storage=0",
                "limits.ephemeral-storage=1",
                false,
            ),
        ] {
            let refusal = format!(
                "pods \"demo-a-0-tried\" is forbidden: exceeded quota: q, requested: {requested}, used: {used}, limited: {limited}"
            );
            assert_eq!(makes_room(&refusal, &old), fits, "{refusal}");
        }
        assert!(!makes_room("exceeded quota: of another release", &old));
    }
}
