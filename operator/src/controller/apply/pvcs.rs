//! Updates PersistentVolumeClaims (PVCs). This module never deletes one.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::{
    Api, Client, ResourceExt as _,
    api::{ListParams, Patch},
};
use serde_json::{Map, Value, json};

use super::{ApplyError, ApplyInputs, CompletedAction, Outcome, patch_params};
use crate::{
    controller::{
        k8s::is_permanent_rejection,
        model::{
            cluster::{RestoreState, ValidatedCluster},
            objects::PvcInfo,
            observed::Observed,
            volumes,
        },
        names,
        plan::auto_expand::Decision,
        restore_state,
    },
    crd::{Quantity, WhenDeleted},
};

/// Updates the metadata of the cluster's PVCs: the annotation for members that have left, the owner
/// references, and the annotations that prevent pruning.
pub(super) async fn update_metadata(
    client: &Client,
    cluster: &ValidatedCluster,
    observed: &Observed,
    outcome: &mut Outcome,
) {
    let id = cluster.cluster_id.to_string();
    let is_owned = |pvc: &PvcInfo| !pvc.deleting && pvc.cluster_id.as_deref() == Some(id.as_str());
    for (name, pvc) in observed.pvcs.iter().filter(|(_, pvc)| is_owned(pvc)) {
        if let Some(mut metadata) = metadata_patch(cluster, observed, name, pvc) {
            metadata["resourceVersion"] = json!(pvc.resource_version);
            let change = json!({"metadata": metadata});
            outcome.record(patch(client, cluster, name, pvc, change).await);
        }
    }
}

/// Re-lists the PVCs before the last pods are stopped, and fails if a needed PVC is terminating. A stale read
/// may have missed its deletion, and stopping the pod would destroy the volume.
pub(super) async fn check_none_deleted(
    client: &Client,
    cluster: &ValidatedCluster,
    observed: &Observed,
) -> Result<(), ApplyError> {
    let labels = names::selector_text(&names::labels(&cluster.name));
    let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &cluster.namespace);
    let pvcs = api.list(&ListParams::default().labels(&labels)).await;
    let pvcs = pvcs.map_err(|source| ApplyError::Pvc {
        claim: "of the cluster".into(),
        source: Box::new(source),
    })?;
    let protects = |pvc: &PersistentVolumeClaim| {
        let pods = observed.pods.iter().filter(|(_, pod)| pod.protects_volume());
        let mut members = pods.filter(|(member, _)| cluster.rings.may_hold_data(member));
        members.any(|(member, _)| names::pvc(member) == pvc.name_any())
    };
    let mut deleted = pvcs
        .iter()
        .filter(|pvc| pvc.metadata.deletion_timestamp.is_some());
    match deleted.find(|pvc| protects(pvc)) {
        Some(pvc) => Err(ApplyError::PvcDeleted(pvc.name_any())),
        None => Ok(()),
    }
}

/// Expands the PVCs that are smaller than `storage.size`, and those that `storage.autoExpand` has selected.
/// Lowers unfinished expansions that exceed the spec.
///
/// If Kubernetes rejects an automatic expansion, the cluster still matches its spec. The rejection is then
/// not an error of the pass, and is only recorded in [`Outcome::rejected_expansions`].
pub(super) async fn expand(client: &Client, inputs: ApplyInputs<'_>, outcome: &mut Outcome) {
    let (cluster, observed) = (inputs.cluster, inputs.observed);
    let spec_size = &cluster.spec.storage.size;
    for planned in cluster.members() {
        let name = names::pvc(&planned.id());
        let Some(pvc) = observed.pvcs.get(&name).filter(|pvc| !pvc.deleting) else {
            continue;
        };
        let volume = inputs.plan.volumes.iter().find(|volume| volume.pvc == name);
        let mut metadata = json!({"annotations": {names::EXPANDED_AT: observed.at.to_string()}});
        let (size, is_automatic) = match volume.map(|volume| &volume.decision) {
            Some(Decision::Expand(bytes)) if Some(*bytes) > spec_size.bytes() => {
                (Quantity::from_bytes(*bytes), true)
            }
            _ if volumes::needs_expansion(pvc, spec_size) => (spec_size.clone(), false),
            _ => {
                let Some(size) = volumes::lowered_request(pvc, &cluster.spec.storage) else {
                    continue;
                };
                // A stale read could miss that the expansion has finished.
                metadata["resourceVersion"] = json!(pvc.resource_version);
                (size, volumes::has_automatic_request(pvc, &cluster.spec.storage))
            }
        };
        if is_automatic {
            // A stale read could miss the previous expansion, and with it the cooldown.
            metadata["resourceVersion"] = json!(pvc.resource_version);
            metadata["annotations"][names::AUTO_EXPANDED_TO] = json!(size.0);
        }
        let change = json!({"metadata": metadata, "spec": {"resources": {"requests": {"storage": size.0}}}});
        let Err(error) = patch(client, cluster, &name, pvc, change).await else {
            outcome.done.push(CompletedAction::Expanded(name, size.0));
            continue;
        };
        let rejection = rejection_message(&error);
        if rejection.is_none() || !is_automatic {
            outcome.errors.push(error);
        }
        outcome
            .rejected_expansions
            .extend(rejection.map(|message| (name, message)));
    }
}

/// Returns the API server's message if it has permanently rejected a change to a PVC.
fn rejection_message(error: &ApplyError) -> Option<String> {
    match error {
        ApplyError::Pvc { source, .. } if is_permanent_rejection(source) => Some(match &**source {
            kube::Error::Api(status) => status.message.clone(),
            other => other.to_string(),
        }),
        _ => None,
    }
}

async fn patch(
    client: &Client,
    cluster: &ValidatedCluster,
    name: &str,
    pvc: &PvcInfo,
    mut change: Value,
) -> Result<(), ApplyError> {
    change["metadata"]["uid"] = json!(pvc.uid);
    tracing::info!(claim = name, %change, "patching a PersistentVolumeClaim");
    let params = patch_params();
    let api = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &cluster.namespace);
    let patched = api.patch(name, &params, &Patch::Merge(&change)).await;
    patched.map(drop).map_err(|source| ApplyError::Pvc {
        claim: name.into(),
        source: Box::new(source),
    })
}

/// Returns the metadata patch for a PVC, or `None` if nothing needs to change.
fn metadata_patch(
    cluster: &ValidatedCluster,
    observed: &Observed,
    name: &str,
    pvc: &PvcInfo,
) -> Option<Value> {
    let member = name.strip_prefix(&names::pvc(""))?;
    names::ordinal(pvc.stateful_set.as_deref()?, member)?;
    let planned = cluster.members().any(|planned| planned.id() == member);
    let mut metadata = Map::new();
    let mut annotations = Map::new();
    if let Some(left_annotation) = left_annotation(cluster, observed, member, pvc, planned) {
        annotations.insert(names::LEFT.into(), left_annotation);
    }
    if !pvc.prune_protected {
        annotations.extend(names::NO_PRUNE_ANNOTATIONS.map(|(key, value)| (key.to_owned(), json!(value))));
    }
    if cluster.restore == Some(RestoreState::Done) && !pvc.restored {
        annotations.insert(names::RESTORE.into(), json!(restore_state::DONE));
    }
    if !annotations.is_empty() {
        metadata.insert("annotations".into(), Value::Object(annotations));
    }
    if let Some(owners) = owners(cluster, pvc) {
        metadata.insert("ownerReferences".into(), owners);
    }
    (!metadata.is_empty()).then_some(Value::Object(metadata))
}

/// Returns the new value of the [`names::LEFT`] annotation, which marks the PVC of a member that has left the
/// ring: the ring epoch, or JSON null to remove the annotation. Returns `None` if it is unchanged. `planned`
/// is true if the member still needs a pod.
fn left_annotation(
    cluster: &ValidatedCluster,
    observed: &Observed,
    member: &str,
    pvc: &PvcInfo,
    planned: bool,
) -> Option<Value> {
    let rings = &cluster.rings;
    let left = !planned && !observed.pods.contains_key(member) && rings.is_released(member);
    match (pvc.left, planned || rings.lists(member), left) {
        (true, true, _) => Some(Value::Null),
        (false, _, true) => Some(json!(rings.base.as_ref()?.epoch.to_string())),
        _ => None,
    }
}

/// Returns the PVC's desired owner references, or `None` if they are unchanged.
fn owners(cluster: &ValidatedCluster, pvc: &PvcInfo) -> Option<Value> {
    let owned = pvc.owners.iter().any(|owner| owner.uid == cluster.owner.uid);
    let is_owned = cluster.spec.storage.when_deleted == WhenDeleted::Delete;
    // Make the DynamoCluster a non-controlling owner, so that the PVC is garbage collected with it. Deleting
    // a StatefulSet manually deletes no data.
    let mut owner = cluster.owner.clone();
    owner.controller = None;
    owner.block_owner_deletion = None;
    let others = pvc.owners.iter().filter(|other| other.uid != owner.uid).cloned();
    let owners: Vec<_> = others.chain(is_owned.then(|| owner.clone())).collect();
    (owned != is_owned).then(|| json!(owners))
}
