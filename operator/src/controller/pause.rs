//! Keeps a paused cluster from being `Ready` while it differs from its spec. The check is a dry run of the
//! pass that would follow the end of the pause.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use kube::{Api, Client, Resource, ResourceExt as _};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use super::{
    budget::Budget,
    build::{Desired, build},
    certificates::renewal::{Renewal, plan_renewal},
    k8s::{ObserveError, contains_desired},
    model::{
        cluster::{Defaults, ValidatedCluster},
        observed::Observed,
        volumes::lowered_request,
    },
    names,
    plan::{ReconcileState, plan},
    status::set_condition,
    topology::Topology,
    validate::validate,
};
use crate::crd::{
    DynamoCluster, DynamoClusterStatus, WhenDeleted,
    conditions::{ConditionStatus, ConditionUpdate, READY, is_true},
};

/// Sets `Ready` to false if the cluster is paused and has deferred changes. `renewal` holds the changes to
/// Secrets that this pass made despite the pause.
pub async fn report_deferred_changes(
    client: &Client,
    defaults: &Defaults,
    source: &DynamoCluster,
    observed: &Observed,
    renewal: Option<&Renewal>,
    status: &mut DynamoClusterStatus,
) -> Result<(), ObserveError> {
    if !source.spec.paused || !is_true(&status.conditions, READY) {
        return Ok(());
    }
    if let Some(desired) = build_if_steady(defaults, source, observed, renewal)
        && are_applied(client, &desired).await?
    {
        return Ok(());
    }
    let message = "all members are serving, but the cluster differs from its spec or has a restart pending. \
                   Set spec.paused to false to apply the changes";
    let update = ConditionUpdate::new(READY, ConditionStatus::False, "Paused", message);
    set_condition(source, status, update, observed.at);
    Ok(())
}

/// Returns the desired objects of the resumed cluster, or `None` if its pods, PVCs or Secrets would change.
fn build_if_steady(
    defaults: &Defaults,
    source: &DynamoCluster,
    observed: &Observed,
    renewal: Option<&Renewal>,
) -> Option<Box<Desired>> {
    let mut resumed = source.clone();
    resumed.spec.paused = false;
    let cluster = validate(&resumed, observed, defaults).ok()?;
    let desired = build(&cluster, &Budget::default()).ok()?;
    let topology = Topology::new(&cluster, observed);
    let state = plan(&cluster, &desired, observed, &resumed, topology, None).state;
    let resumed_renewal = plan_renewal(&cluster, observed).transpose().ok()?;
    let is_steady = state == ReconcileState::Steady
        && desired.template_error.is_none()
        && !has_deferred_pvc_change(&cluster, observed)
        && changed_secrets(observed, resumed_renewal.as_ref()) == changed_secrets(observed, renewal)
        && resumed_renewal.as_ref().map(|all| &all.policy) == renewal.map(|all| &all.policy);
    is_steady.then(|| Box::new(desired))
}

/// Returns true if a lower `maxSize` or a change of `whenDeleted` has not reached a member's PVC.
fn has_deferred_pvc_change(cluster: &ValidatedCluster, observed: &Observed) -> bool {
    let storage = &cluster.spec.storage;
    let mut pvcs = observed
        .pods
        .keys()
        .filter_map(|pod| observed.pvcs.get(&names::pvc(pod)));
    pvcs.any(|pvc| {
        let is_owned = pvc.owners.iter().any(|owner| owner.uid == cluster.owner.uid);
        lowered_request(pvc, storage).is_some() || is_owned != (storage.when_deleted == WhenDeleted::Delete)
    })
}

/// Returns the names of the Secrets that `renewal` deletes, or whose files it changes.
fn changed_secrets<'a>(observed: &Observed, renewal: Option<&'a Renewal>) -> Vec<&'a String> {
    let (Some(secrets), Some(renewal)) = (&observed.secrets, renewal) else {
        return Vec::new();
    };
    let writes = renewal.writes.iter().filter(|write| {
        let stored = secrets.owned.get(&write.name);
        stored.is_none_or(|stored| stored.files != write.files)
    });
    writes.map(|write| &write.name).chain(&renewal.obsolete).collect()
}

/// Returns true if the objects that a pause leaves unchanged match `desired`.
async fn are_applied(client: &Client, desired: &Desired) -> Result<bool, ObserveError> {
    let mut services = vec![&desired.nodes_service, &desired.client_service];
    services.extend(desired.region_service.as_ref());
    let mut is_current = is_applied(client, "ServiceAccounts", &desired.service_account).await?;
    is_current &= is_applied(client, "ConfigMaps", &desired.config_map).await?;
    for service in services {
        is_current &= is_applied(client, "Services", service).await?;
    }
    for stateful_set in &desired.stateful_sets {
        is_current &= is_applied(client, "StatefulSets", stateful_set).await?;
    }
    Ok(is_current)
}

async fn is_applied<K>(client: &Client, resource: &'static str, desired: &K) -> Result<bool, ObserveError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Serialize
        + DeserializeOwned
        + Debug,
{
    let api = Api::<K>::namespaced(client.clone(), &desired.namespace().unwrap_or_default());
    let live = api
        .get_opt(&desired.name_any())
        .await
        .map_err(|source| ObserveError {
            resource,
            source: Box::new(source),
        })?;
    Ok(contains_desired(&json!(live), &json!(desired)))
}
