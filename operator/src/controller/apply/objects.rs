//! Writes the Kubernetes objects of a cluster. Each is written separately, so one rejection does not block
//! the others.

use std::fmt::Debug;

use k8s_openapi::{
    NamespaceResourceScope,
    api::{apps::v1::StatefulSet, policy::v1::PodDisruptionBudget},
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use kube::{
    Api, Client, Resource, ResourceExt as _,
    api::{DeleteParams, Patch, PatchParams, PostParams},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use super::{ApplyError, CompletedAction, Outcome, patch_params, quota::Rejection, steps::delete};
use crate::controller::{
    build::Desired,
    k8s::{can_manage, contains_desired, owner_of},
    model::{
        cluster::ValidatedCluster,
        objects::{ObjectVersion, StatefulSetInfo, controller_uid},
        observed::Observed,
        restarts::unrecorded_pods,
        volumes::has_outdated_pvc_template,
    },
    names,
};
use crate::crd::DynamoCluster;

/// Writes a cluster's desired Kubernetes objects in dependency order, with the StatefulSets last. Pod
/// templates stay unchanged unless `secrets_written` confirms that the TLS Secrets that new pods need are up
/// to date.
pub(super) async fn write_all(
    client: &Client,
    cluster: &ValidatedCluster,
    observed: &Observed,
    desired: Desired,
    secrets_written: bool,
    outcome: &mut Outcome,
) {
    let Desired {
        service_account,
        config_map,
        nodes_service,
        client_service,
        region_service,
        pdb,
        stateful_sets,
        template_error,
        renewal: _,
    } = desired;
    outcome.record(write(client, cluster, service_account).await);
    // Pods read the ConfigMap once at startup, so pods of a new template must not start with the old
    // configuration.
    let configured = outcome.record(write(client, cluster, config_map).await).is_some();
    outcome.record(write(client, cluster, nodes_service).await);
    outcome.record(write(client, cluster, client_service).await);
    // The Service is deleted with the region's Secret (`secrets::remove_unneeded`), so it must not exist
    // without that Secret.
    if let Some(service) = region_service.filter(|_| secrets_written) {
        outcome.record(write(client, cluster, service).await);
    }
    outcome.record(write_budget(client, &cluster.namespace, &cluster.owner, pdb).await);
    let can_update = configured && secrets_written && template_error.is_none();
    if let Some(template_error) = template_error {
        outcome.errors.push(ApplyError::Template(template_error));
    }
    for stateful_set in stateful_sets {
        write_set(client, cluster, observed, stateful_set, can_update, outcome).await;
    }
}

/// Creates or updates a StatefulSet. Updates only its replica count if `can_update` is false, because the new
/// pod template is invalid or its ConfigMap or Secrets were not written, or if the full update fails.
async fn write_set(
    client: &Client,
    cluster: &ValidatedCluster,
    observed: &Observed,
    mut wanted: StatefulSet,
    mut can_update: bool,
    outcome: &mut Outcome,
) {
    let name = wanted.name_any();
    // Added after the build stage, so that a paused cluster stays `Ready` after an operator upgrade.
    wanted
        .annotations_mut()
        .insert(names::DURABLE_RESTARTS.into(), "true".into());
    let existing = observed.stateful_sets.get(&name);
    // A new StatefulSet lacks its predecessor's restart request, so the pods must have the request first.
    let is_restart_recorded = cluster
        .zone_of(&name)
        .is_none_or(|zone| unrecorded_pods(observed, &name, &zone.restarts).is_empty());
    if !is_restart_recorded && existing.is_none_or(|existing| existing.deleting) {
        return;
    }
    if let Some(existing) =
        existing.filter(|existing| !existing.deleting && has_outdated_pvc_template(cluster, existing))
    {
        // Volume claim templates are immutable. If a dry run accepts the new StatefulSet, delete the old one
        // and orphan its pods. They keep running, and the new StatefulSet adopts them.
        // https://kubernetes.io/docs/concepts/workloads/controllers/statefulset/#volume-claim-templates
        can_update = can_update
            && is_restart_recorded
            && outcome
                .record(dry_run_create(client, cluster, &wanted).await)
                .is_some();
        if can_update {
            let version = ObjectVersion::new(&existing.uid, &existing.resource_version);
            let orphan = DeleteParams::orphan();
            outcome.record(delete::<StatefulSet>(client, cluster, &name, &version, orphan).await);
            return;
        }
    }
    let pods = wanted.spec.as_ref().and_then(|spec| spec.replicas);
    let pods = u32::try_from(pods.unwrap_or(0)).unwrap_or(0);
    let scaled = existing.filter(|existing| existing.members != pods);
    if let Some(existing) = scaled.filter(|existing| pods < existing.members) {
        // Make the scale-in conditional on the observed version, so that it fails if another operator has
        // written since.
        wanted.metadata.resource_version = Some(existing.resource_version.clone());
    }
    let written = can_update && outcome.record(write(client, cluster, wanted).await).is_some();
    let Some(existing) = scaled else { return };
    if written
        || outcome
            .record(scale(client, cluster, &name, existing, pods).await)
            .is_some()
    {
        outcome
            .done
            .push(CompletedAction::Scaled(name, existing.members, pods));
    }
}

/// Checks with a dry run that the API server would create this StatefulSet after the deletion of the old one.
async fn dry_run_create(
    client: &Client,
    cluster: &ValidatedCluster,
    wanted: &StatefulSet,
) -> Result<(), ApplyError> {
    let mut wanted = wanted.clone();
    let name = wanted.name_any();
    wanted.metadata.name = Some(format!("{name}-tried"));
    let params = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let api = Api::<StatefulSet>::namespaced(client.clone(), &cluster.namespace);
    let created = api.create(&params, &wanted).await;
    // Quotas are the last admission step, and count the dry run in addition to the old StatefulSet.
    if let Err(kube::Error::Api(status)) = &created
        && Rejection::parse(&status.message).is_some_and(|rejection| rejection.is_usage_within_limits())
    {
        return Ok(());
    }
    created.map(drop).map_err(|source| ApplyError::Write {
        kind: "StatefulSet".into(),
        name,
        source: Box::new(source),
    })
}

async fn scale(
    client: &Client,
    cluster: &ValidatedCluster,
    name: &str,
    existing: &StatefulSetInfo,
    pods: u32,
) -> Result<(), ApplyError> {
    let change = json!({
        "metadata": {"uid": existing.uid, "resourceVersion": existing.resource_version},
        "spec": {"replicas": pods},
    });
    let params = patch_params();
    let api = Api::<StatefulSet>::namespaced(client.clone(), &cluster.namespace);
    let patched = api.patch(name, &params, &Patch::Merge(&change)).await;
    patched.map(drop).map_err(|source| ApplyError::Write {
        kind: "StatefulSet".into(),
        name: name.into(),
        source: Box::new(source),
    })
}

/// Writes the PodDisruptionBudget of the DynamoCluster `owner`.
pub async fn write_budget(
    client: &Client,
    namespace: &str,
    owner: &OwnerReference,
    pdb: PodDisruptionBudget,
) -> Result<(), ApplyError> {
    let result = Box::pin(write_owned(client, namespace, owner, pdb.clone())).await;
    let has_both_limits = |error: &kube::Error| match error {
        kube::Error::Api(status) => status.message.contains("cannot be both set"),
        _ => false,
    };
    if !matches!(&result, Err(ApplyError::Write { source, .. }) if has_both_limits(source)) {
        return result;
    }
    // Server-side apply does not remove a field that has another manager, as after the restore of a
    // namespace. This patch sets no limit, because it would become such a manager itself. A budget without
    // limits allows no eviction.
    let change = json!({"spec": {"minAvailable": null, "maxUnavailable": null}});
    let api = Api::<PodDisruptionBudget>::namespaced(client.clone(), namespace);
    if api
        .patch(&owner.name, &patch_params(), &Patch::Merge(&change))
        .await
        .is_err()
    {
        return result;
    }
    Box::pin(write_owned(client, namespace, owner, pdb)).await
}

pub(super) async fn write<K>(
    client: &Client,
    cluster: &ValidatedCluster,
    desired: K,
) -> Result<(), ApplyError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Serialize
        + DeserializeOwned
        + Debug,
{
    Box::pin(write_owned(client, &cluster.namespace, &cluster.owner, desired)).await
}

async fn write_owned<K>(
    client: &Client,
    namespace: &str,
    owner: &OwnerReference,
    desired: K,
) -> Result<(), ApplyError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Serialize
        + DeserializeOwned
        + Debug,
{
    let api = Api::<K>::namespaced(client.clone(), namespace);
    let (kind, name) = (K::kind(&()).into_owned(), desired.name_any());
    let failed = |source| ApplyError::Write {
        kind: kind.clone(),
        name: name.clone(),
        source: Box::new(source),
    };
    let desired = serde_json::to_value(&desired)?;
    if let Some(live) = api.get_opt(&name).await.map_err(failed)? {
        if live.meta().deletion_timestamp.is_some() {
            // A later pass recreates the object once its deletion has finished.
            return Ok(());
        }
        if !can_adopt(&live, owner) {
            return Err(ApplyError::NameTaken {
                kind: kind.clone(),
                name: name.clone(),
                owner: owner_of(&live),
            });
        }
        if contains_desired(&serde_json::to_value(&live)?, &desired) {
            return Ok(());
        }
        // `kubectl delete --cascade=orphan` may have removed the owner reference since this pass began. Restoring
        // it would get the object deleted. Kubernetes' controllers do the same check (`RecheckDeletionTimestamp`).
        if controller_uid(&live).is_none() {
            let clusters = Api::<DynamoCluster>::namespaced(client.clone(), namespace);
            let cluster = clusters.get_opt(&owner.name).await.map_err(failed)?;
            if cluster.is_none_or(|cluster| {
                cluster.metadata.uid.as_ref() != Some(&owner.uid)
                    || cluster.metadata.deletion_timestamp.is_some()
            }) {
                return Ok(());
            }
        }
    }
    tracing::info!(kind, name, namespace, "writing an object");
    let params = PatchParams::apply(names::FIELD_MANAGER).force();
    api.patch(&name, &params, &Patch::Apply(&desired))
        .await
        .map_err(failed)?;
    Ok(())
}

/// Returns true if the operator may manage the object: this DynamoCluster is its controller, or it has no
/// controller and has the operator's labels for a cluster of this name.
pub(super) fn can_adopt<K: Resource>(live: &K, owner: &OwnerReference) -> bool {
    can_manage(live, &owner.uid, &names::labels(&owner.name))
}
