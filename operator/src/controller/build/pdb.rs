//! The cluster's PodDisruptionBudget.

use dynamo_core::mutant;
use k8s_openapi::{
    api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec},
    apimachinery::pkg::{
        apis::meta::v1::{LabelSelector, LabelSelectorRequirement, OwnerReference},
        util::intstr::IntOrString,
    },
};

use super::{BuildError, meta};
use crate::controller::{budget::Budget, names};

/// Builds a single PodDisruptionBudget for the whole cluster, because Kubernetes refuses to evict a pod that
/// two budgets cover.
///
/// An unready pod serves no key range, so evicting it costs nothing. Without `AlwaysAllow`, a crashing pod
/// would block the drain of its Kubernetes node.
pub fn pdb(
    namespace: &str,
    owner: &OwnerReference,
    budget: &Budget,
) -> Result<PodDisruptionBudget, BuildError> {
    let not_in = |key: &str, values: Vec<String>| LabelSelectorRequirement {
        key: key.into(),
        operator: "NotIn".into(),
        values: Some(values),
    };
    let zone = budget
        .zone
        .iter()
        .map(|zone| not_in(names::ZONE, vec![zone.clone()]));
    let idle = Some(budget.idle.clone()).filter(|idle| !idle.is_empty());
    let rules: Vec<_> = zone
        .chain(idle.map(|idle| not_in(names::POD_NAME, idle)))
        .collect();
    // Kubernetes evaluates `maxUnavailable` against the replica counts of the pods' StatefulSets, which
    // include idle pods and omit orphaned pods. An integer `minAvailable` does not depend on the pods'
    // owners.
    // https://kubernetes.io/docs/tasks/run-application/configure-pdb/#arbitrary-controllers-and-selectors
    let available = budget.available_min.and_then(|count| i32::try_from(count).ok());
    mutant!("BudgetNeedsStatefulSets", let available = available.filter(|_| !rules.is_empty()));
    let unready = if budget.protects_volumes {
        "IfHealthyBudget"
    } else {
        "AlwaysAllow"
    };
    let mut pdb = PodDisruptionBudget {
        metadata: meta::owned_by(namespace, owner, owner.name.clone()),
        spec: Some(PodDisruptionBudgetSpec {
            max_unavailable: available.is_none().then_some(IntOrString::Int(1)),
            min_available: available.map(IntOrString::Int),
            selector: Some(LabelSelector {
                match_labels: Some(names::selector(&owner.name)),
                match_expressions: Some(rules).filter(|rules| !rules.is_empty()),
            }),
            unhealthy_pod_eviction_policy: Some(unready.into()),
        }),
        status: None,
    };
    meta::annotate_hash(&mut pdb)?;
    Ok(pdb)
}
