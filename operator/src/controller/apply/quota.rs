//! Predicts whether a namespace's resource quotas admit a pod's replacement once the pod is gone. Performs no
//! I/O.
//!
//! A dry run cannot decide that. Admission counts the old pod as well, and reports only the first quota that
//! is exceeded: see `CheckRequest` in
//! <https://github.com/kubernetes/apiserver/blob/v0.34.4/pkg/admission/plugin/resourcequota/controller.go>.
//! Scopes and usage follow
//! <https://github.com/kubernetes/kubernetes/blob/v1.34.4/pkg/quota/v1/evaluator/core/pods.go>.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{
        Container, LimitRange, Pod, PodAffinityTerm, PodSpec, ResourceQuota, ResourceQuotaStatus,
        ResourceRequirements,
    },
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::ObjectMeta},
};
use kube::ResourceExt as _;

use crate::{
    controller::model::resize::{self, ResizeStage},
    crd::quantity,
};

type Amounts = BTreeMap<String, Quantity>;

/// A quota's rejection of a dry run. It lists only the resources that are exceeded.
#[derive(Debug)]
pub(super) struct Rejection {
    /// The ResourceQuota that rejected the pod, reconstructed from the rejection message, which omits its
    /// scopes.
    quota: ResourceQuota,
    /// The amounts that the replacement pod would be charged for the exceeded resources, after all mutating
    /// admission plugins.
    requested: Amounts,
}

impl Rejection {
    /// Parses `... exceeded quota: NAME, requested: cpu=1,pods=1, used: ..., limited: ...`. Returns `None` for
    /// any other message.
    pub(super) fn parse(message: &str) -> Option<Self> {
        let (_, rest) = message.split_once("exceeded quota: ")?;
        let (name, rest) = rest.split_once(", requested: ")?;
        let (requested, rest) = rest.split_once(", used: ")?;
        let (used, hard) = rest.split_once(", limited: ")?;
        let amounts = |list: &str| -> Option<Amounts> {
            let amount = |pair: &str| {
                let (name, amount) = pair.split_once('=')?;
                quantity::milli(amount).map(|_| (name.to_owned(), Quantity(amount.into())))
            };
            list.split(',').map(amount).collect()
        };
        let quota = ResourceQuota {
            metadata: ObjectMeta {
                name: Some(name.into()),
                ..ObjectMeta::default()
            },
            spec: None,
            status: Some(ResourceQuotaStatus {
                used: Some(amounts(used)?),
                hard: Some(amounts(hard)?),
            }),
        };
        let requested = amounts(requested)?;
        Some(Self { quota, requested })
    }

    /// Returns true if the current usage does not exceed the quota, so that an object can be replaced by an
    /// equal object.
    pub(super) fn is_usage_within_limits(&self) -> bool {
        self.quota.status.as_ref().is_some_and(|status| {
            let mut resources = self.requested.keys();
            resources.all(|name| amount(status.used.as_ref(), name) <= amount(status.hard.as_ref(), name))
        })
    }
}

/// Describes a ResourceQuota that the replacement pod `new` would exceed after the pod `old` is deleted, or
/// returns `None` if all quotas admit it.
///
/// `new` is the pod as its StatefulSet would submit it. If `quotas` lacks the quota that `rejection` names,
/// the rejection's figures are used, and `old` is assumed to be in that quota's scope.
pub(super) fn exceeded(
    rejection: &Rejection,
    quotas: &[ResourceQuota],
    limit_ranges: &[LimitRange],
    old: &Pod,
    new: &Pod,
) -> Option<String> {
    let new = predict_admitted(new.spec.clone()?, old, limit_ranges);
    let old = charged_spec(old)?;
    let is_reported = |quota: &ResourceQuota| quota.metadata.name == rejection.quota.metadata.name;
    let unlisted = (!quotas.iter().any(is_reported)).then_some(&rejection.quota);
    let all = quotas.iter().chain(unlisted);
    all.filter(|quota| is_reported(quota) || is_in_scope(quota, &new))
        .find_map(|quota| {
            let status = quota.status.as_ref()?;
            let counts_old = is_in_scope(quota, &old);
            status.hard.iter().flatten().find_map(|(name, hard)| {
                let exact = amount(Some(&rejection.requested), name);
                let requested = exact.unwrap_or_else(|| usage(&new, name));
                let freed = if counts_old { usage(&old, name) } else { 0 };
                let used = amount(status.used.as_ref(), name).unwrap_or(0);
                let others = (used - freed).max(0);
                (requested > 0 && requested + others > quantity::milli(&hard.0)?).then(|| {
                    format!(
                        "exceeded quota: {}, requested: {name}={}, used by other pods: {name}={}, limited: {name}={}",
                        quota.name_any(),
                        quantity::format_milli(requested),
                        quantity::format_milli(others),
                        hard.0
                    )
                })
            })
        })
}

/// Predicts the spec after defaulting and mutating admission, which a rejected dry run does not return.
/// Admission is assumed to inject the same containers and default priority class as it did into `old`.
fn predict_admitted(mut new: PodSpec, old: &Pod, limit_ranges: &[LimitRange]) -> PodSpec {
    let items = limit_ranges.iter().flat_map(|range| &range.spec);
    let defaults = items.flat_map(|spec| &spec.limits);
    let defaults = defaults.filter(|item| item.type_ == "Container");
    let fill = |amounts: &mut Option<Amounts>, defaults: Option<&Amounts>| {
        for (name, default) in defaults.into_iter().flatten() {
            let amounts = amounts.get_or_insert_default();
            amounts.entry(name.clone()).or_insert_with(|| default.clone());
        }
    };
    for container in new
        .containers
        .iter_mut()
        .chain(new.init_containers.iter_mut().flatten())
    {
        let resources = container.resources.get_or_insert_default();
        fill(&mut resources.requests, resources.limits.as_ref());
        for item in defaults.clone() {
            fill(&mut resources.limits, item.default.as_ref());
            fill(&mut resources.requests, item.default_request.as_ref());
        }
    }
    let Some(spec) = &old.spec else { return new };
    let inject = |list: &str, new: &mut Vec<Container>, containers: &[Container]| {
        for container in containers {
            let key = format!("k:{{\"name\":\"{}\"}}", container.name);
            if !was_submitted(old, &[list, &key]) && new.iter().all(|own| own.name != container.name) {
                new.push(container.clone());
            }
        }
    };
    inject("f:containers", &mut new.containers, &spec.containers);
    let init = spec.init_containers.as_deref().unwrap_or_default();
    inject(
        "f:initContainers",
        new.init_containers.get_or_insert_default(),
        init,
    );
    if new.priority_class_name.is_none() && !was_submitted(old, &["f:priorityClassName"]) {
        new.priority_class_name.clone_from(&spec.priority_class_name);
    }
    if new.runtime_class_name == spec.runtime_class_name {
        new.overhead.clone_from(&spec.overhead);
    }
    new
}

/// Returns true if a client set this field of the pod's spec. The API server records field managers before
/// mutating admission runs, so a field that admission added has no manager.
fn was_submitted(pod: &Pod, path: &[&str]) -> bool {
    let mut managed = pod.managed_fields().iter().flat_map(|entry| &entry.fields_v1);
    managed.any(|fields| {
        let field = path.iter().fold(&fields.0["f:spec"], |parent, key| &parent[*key]);
        !field.is_null()
    })
}

/// Returns the spec with the resources that quotas charge for the pod. During a resize, that is the larger of
/// the desired and the actual amount, or the actual amount if the resize is infeasible.
fn charged_spec(pod: &Pod) -> Option<PodSpec> {
    let mut spec = pod.spec.clone()?;
    let is_infeasible =
        resize::incomplete_resize(pod).is_some_and(|resize| resize.stage == ResizeStage::Infeasible);
    let statuses = pod.status.iter().flat_map(|status| &status.container_statuses);
    for status in statuses.flatten() {
        let container = spec.containers.iter_mut().find(|own| own.name == status.name);
        let (Some(container), Some(actual)) = (container, &status.resources) else {
            continue;
        };
        if is_infeasible {
            container.resources = None;
        }
        let charged = container.resources.get_or_insert_default();
        for (charged, actual) in [
            (&mut charged.requests, &actual.requests),
            (&mut charged.limits, &actual.limits),
        ] {
            for (name, actual) in actual.iter().flatten() {
                if quantity::milli(&actual.0) > amount(charged.as_ref(), name) {
                    charged
                        .get_or_insert_default()
                        .insert(name.clone(), actual.clone());
                }
            }
        }
    }
    Some(spec)
}

fn is_in_scope(quota: &ResourceQuota, pod: &PodSpec) -> bool {
    let Some(spec) = &quota.spec else { return true };
    let selectors = spec.scope_selector.iter().flat_map(|all| &all.match_expressions);
    let mut scopes = spec.scopes.iter().flatten();
    scopes.all(|scope| matches_scope(pod, scope, "Exists", &[]))
        && selectors.flatten().all(|selector| {
            let values = selector.values.as_deref().unwrap_or_default();
            matches_scope(pod, &selector.scope_name, &selector.operator, values)
        })
}

fn matches_scope(pod: &PodSpec, scope: &str, operator: &str, values: &[String]) -> bool {
    let class = pod.priority_class_name.as_ref().filter(|class| !class.is_empty());
    let is_listed = class.is_some_and(|class| values.contains(class));
    let is_best_effort = || {
        let mut amounts = ["cpu", "memory"]
            .into_iter()
            .flat_map(|name| [Side::Requests, Side::Limits].map(|side| containers_total(pod, side, name)));
        amounts.all(|amount| amount == 0)
    };
    match (scope, operator) {
        ("Terminating", _) => pod.active_deadline_seconds.is_some(),
        ("NotTerminating", _) => pod.active_deadline_seconds.is_none(),
        ("BestEffort", _) => is_best_effort(),
        ("NotBestEffort", _) => !is_best_effort(),
        ("PriorityClass", "Exists") => class.is_some(),
        ("PriorityClass", "DoesNotExist") => class.is_none(),
        ("PriorityClass", "In") => is_listed,
        ("PriorityClass", "NotIn") => !is_listed,
        ("CrossNamespacePodAffinity", _) => has_cross_namespace_affinity(pod),
        _ => false,
    }
}

fn has_cross_namespace_affinity(pod: &PodSpec) -> bool {
    let Some(affinity) = &pod.affinity else {
        return false;
    };
    let attracting = affinity.pod_affinity.iter().map(|rules| {
        (
            &rules.required_during_scheduling_ignored_during_execution,
            &rules.preferred_during_scheduling_ignored_during_execution,
        )
    });
    let repelling = affinity.pod_anti_affinity.iter().map(|rules| {
        (
            &rules.required_during_scheduling_ignored_during_execution,
            &rules.preferred_during_scheduling_ignored_during_execution,
        )
    });
    let crosses = |term: &PodAffinityTerm| {
        term.namespace_selector.is_some() || term.namespaces.as_ref().is_some_and(|all| !all.is_empty())
    };
    attracting.chain(repelling).any(|(required, preferred)| {
        let preferred = preferred.iter().flatten().map(|term| &term.pod_affinity_term);
        required.iter().flatten().chain(preferred).any(crosses)
    })
}

#[derive(Clone, Copy, PartialEq)]
enum Side {
    Requests,
    Limits,
}

/// Returns the pod's usage of the quota resource `name`, such as `limits.cpu`, in thousandths.
fn usage(pod: &PodSpec, name: &str) -> i128 {
    let is_compute = |name| matches!(name, "cpu" | "memory" | "ephemeral-storage");
    let (side, resource) = match name.split_once('.') {
        _ if matches!(name, "pods" | "count/pods") => return 1000,
        Some(("requests", resource)) => (Side::Requests, resource),
        Some(("limits", resource)) if is_compute(resource) => (Side::Limits, resource),
        _ if is_compute(name) || name.starts_with("hugepages-") => (Side::Requests, name),
        _ => return 0,
    };
    let total = containers_total(pod, side, resource);
    if side == Side::Limits && total == 0 {
        return 0;
    }
    total + amount(pod.overhead.as_ref(), resource).unwrap_or(0)
}

/// Returns the pod's effective request or limit for `resource`, in thousandths: the peak total of the
/// containers that run at the same time. Pod-level resources take precedence.
fn containers_total(pod: &PodSpec, side: Side, resource: &str) -> i128 {
    let declared = |resources: Option<&ResourceRequirements>| match side {
        Side::Requests => amount(resources?.requests.as_ref(), resource),
        Side::Limits => amount(resources?.limits.as_ref(), resource),
    };
    let container_amount = |container: &Container| declared(container.resources.as_ref()).unwrap_or(0);
    let (mut sidecars, mut init_peak) = (0, 0);
    for container in pod.init_containers.iter().flatten() {
        if container.restart_policy.as_deref() == Some("Always") {
            sidecars += container_amount(container);
        } else {
            init_peak = init_peak.max(sidecars + container_amount(container));
        }
    }
    let running = sidecars + pod.containers.iter().map(container_amount).sum::<i128>();
    declared(pod.resources.as_ref()).unwrap_or(running.max(init_peak))
}

fn amount(amounts: Option<&Amounts>, name: &str) -> Option<i128> {
    quantity::milli(&amounts?.get(name)?.0)
}

#[cfg(test)]
mod tests;
