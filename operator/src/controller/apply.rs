//! The apply stage (I/O): writes the objects that differ, executes the planned step and patches the status.
//!
//! The operator can be killed between any two writes, because every write is idempotent and the next pass
//! decides again from freshly read state. A rejected write does not block the others.

use std::collections::BTreeMap;

use dynamo_core::mutant;
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::{
    Api, Client, Resource as _, ResourceExt as _,
    api::{DeleteParams, Patch, PatchParams},
};
use serde_json::{Value, json};

use super::{
    build::Desired,
    model::{
        cluster::ValidatedCluster,
        objects::{ContainerStatus, ObjectVersion, PodInfo},
        observed::Observed,
    },
    names,
    plan::{NodeRequest, Plan, Step},
    restore_state,
};
use crate::{
    admin::{Admin, AdminError},
    crd::{DynamoCluster, DynamoClusterStatus},
};

mod admission;
mod error;
mod objects;
mod pods;
mod pvcs;
mod quota;
mod secrets;
mod steps;

pub use error::ApplyError;
pub use objects::write_budget;
pub use pods::record_restart_requests;

/// An action that the apply stage has completed. Each action becomes a Kubernetes event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompletedAction {
    /// The operator recorded the cluster ID and zones in annotations of the DynamoCluster.
    Initialized,
    /// The named member created the cluster's first ring.
    Bootstrapped(String),
    /// A member was assigned its identity: (member, zone).
    Joined(String, String),
    /// A pod was evicted: (pod, reason).
    Restarted(String, String),
    /// A pod's CPU and memory were changed: (pod, reason).
    Resized(String, String),
    /// A PVC was expanded: (PVC, requested size).
    Expanded(String, String),
    /// A ring was proposed: (proposing member, epoch, description of the change).
    Committed(String, u64, String),
    /// A StatefulSet was scaled: (name, old replicas, new replicas).
    Scaled(String, u32, u32),
    /// A member's PVC and pod were deleted: (member, lost, reason). `lost` is true if the volume was lost,
    /// and false if the member was evacuated.
    Replaced(String, bool, String),
    /// The StatefulSet of a removed zone was deleted.
    ZoneRemoved(String),
    /// Possible data loss was accepted cluster-wide: (member that took the request, description of the loss).
    LossAccepted(String, String),
    /// The operator changed a certificate, a CA or the state of the TLS migration: (event reason, message).
    Secured(&'static str, String),
}

/// The result of the apply stage.
#[derive(Debug, Default)]
pub struct Outcome {
    pub done: Vec<CompletedAction>,
    /// The errors of the writes and admin calls that failed in this pass. They did not block the other
    /// actions.
    pub errors: Vec<ApplyError>,
    /// The API server's message for each volume expansion that it rejected, by PVC name.
    pub rejected_expansions: BTreeMap<String, String>,
}

impl Outcome {
    fn record<T>(&mut self, result: Result<T, ApplyError>) -> Option<T> {
        result.map_err(|error| self.errors.push(error)).ok()
    }
}

/// The inputs of the apply stage.
#[derive(Clone, Copy)]
pub struct ApplyInputs<'a> {
    /// The DynamoCluster as read from the API server, before validation.
    pub source: &'a DynamoCluster,
    /// The validated DynamoCluster.
    pub cluster: &'a ValidatedCluster,
    pub observed: &'a Observed,
    pub plan: &'a Plan<'a>,
}

/// Writes a cluster's desired Kubernetes objects unless the cluster is paused or stalled, and executes the
/// action that the planner chose. Renews certificates and updates the disruption budget in either case.
/// Returns the completed actions and the errors.
pub async fn apply<A: Admin>(
    client: &Client,
    admin: &A,
    inputs: ApplyInputs<'_>,
    desired: Desired,
) -> Outcome {
    let ApplyInputs {
        cluster,
        observed,
        plan,
        ..
    } = inputs;
    let mut outcome = Outcome::default();
    let mut secrets_written = true;
    // Certificates expire regardless, so renew them even if the cluster is paused or stalled.
    let tls_secrets = observed.secrets.as_ref().filter(|_| cluster.initialized);
    mutant!("PausedCertificatesExpire", let tls_secrets = tls_secrets.filter(|_| !cluster.spec.paused));
    if let Some(tls_secrets) = tls_secrets {
        secrets_written = match &desired.renewal {
            Some(renewal) => secrets::write_all(client, cluster, tls_secrets, renewal, &mut outcome).await,
            None => cluster.tls_migration.is_none(),
        };
    }
    let stops = cluster.should_stop && observed.stateful_sets.values().any(|set| set.members > 0);
    if stops
        && outcome
            .record(pvcs::check_none_deleted(client, cluster, observed).await)
            .is_none()
    {
        return outcome;
    }
    let needs_budget = plan.ring.is_some() || (cluster.initialized && !observed.pods.is_empty());
    mutant!("PauseFreezesBudget", let needs_budget = false);
    if plan.state.writes_objects() && cluster.initialized {
        pvcs::update_metadata(client, cluster, observed, &mut outcome).await;
        Box::pin(pods::update_labels(client, cluster, observed, &mut outcome)).await;
        Box::pin(objects::write_all(
            client,
            cluster,
            observed,
            desired,
            secrets_written,
            &mut outcome,
        ))
        .await;
        if let Some(tls_secrets) = observed
            .secrets
            .as_ref()
            .filter(|_| cluster.tls_migration.is_none())
        {
            secrets::remove_all(client, cluster, tls_secrets, &mut outcome).await;
        }
        pvcs::expand(client, inputs, &mut outcome).await;
    } else if needs_budget {
        let budget = Box::pin(write_budget(
            client,
            &cluster.namespace,
            &cluster.owner,
            desired.pdb,
        ));
        outcome.record(budget.await);
    }
    Box::pin(execute_step(client, admin, inputs, &mut outcome)).await;
    outcome
}

async fn execute_step<A: Admin>(client: &Client, admin: &A, inputs: ApplyInputs<'_>, outcome: &mut Outcome) {
    let cluster = inputs.cluster;
    match &inputs.plan.step {
        Step::Idle => {}
        Step::Initialize => {
            if outcome.record(initialize(client, inputs).await).is_some() {
                outcome.done.push(CompletedAction::Initialized);
            }
        }
        Step::Bootstrap(node_request) => {
            let response = admin
                .bootstrap(node_request.node, node_request.request.clone())
                .await;
            if outcome.record(with_member_context("bootstrap", node_request, response)) == Some(true) {
                outcome
                    .done
                    .push(CompletedAction::Bootstrapped(node_request.member.clone()));
            }
        }
        Step::Join(node_requests) => {
            for node_request in node_requests {
                let response = admin.join(node_request.node, node_request.request.clone()).await;
                if outcome.record(with_member_context("join", node_request, response)) == Some(true) {
                    let joined =
                        CompletedAction::Joined(node_request.member.clone(), node_request.zone.clone());
                    outcome.done.push(joined);
                }
            }
        }
        Step::Restart { pod, reason } => {
            let restarted = if needs_admission_check(inputs.observed, &pod.name) {
                pods::restart_if_admitted(client, cluster, pod).await
            } else {
                pods::restart(client, cluster, pod).await
            };
            if outcome.record(restarted) == Some(true) {
                outcome
                    .done
                    .push(CompletedAction::Restarted(pod.name.clone(), reason.clone()));
            }
        }
        Step::Resize { pod, hash, reason } => {
            if outcome.record(pods::resize(client, cluster, pod, hash).await) == Some(true) {
                outcome
                    .done
                    .push(CompletedAction::Resized(pod.name.clone(), reason.clone()));
            }
        }
        Step::RemoveGates(waiting) => {
            for pod in waiting {
                outcome.record(pods::remove_gates(client, cluster, pod).await);
            }
        }
        Step::Commit {
            nodes,
            request,
            reason,
        } => {
            let committed = steps::commit(admin, nodes, request, reason).await;
            let committed = outcome.record(committed);
            outcome.done.extend(committed);
        }
        Step::AcceptLoss { nodes, reason } => {
            let accepted = steps::accept_loss(admin, nodes, reason).await;
            let accepted = outcome.record(accepted);
            outcome.done.extend(accepted);
        }
        Step::Replace(replacement) => {
            let replaced = steps::replace(client, cluster, replacement).await;
            if outcome.record(replaced).is_some() {
                let (member, reason) = (replacement.member.clone(), replacement.reason.clone());
                outcome
                    .done
                    .push(CompletedAction::Replaced(member, replacement.lost, reason));
            }
        }
        Step::RemoveZone {
            stateful_set,
            uid,
            resource_version,
        } => {
            let version = ObjectVersion::new(uid, resource_version);
            let background = DeleteParams::background();
            let deleted = steps::delete::<StatefulSet>(client, cluster, stateful_set, &version, background);
            if outcome.record(deleted.await).is_some() {
                outcome
                    .done
                    .push(CompletedAction::ZoneRemoved(stateful_set.clone()));
            }
        }
    }
}

/// Returns true if a dry run must confirm, before `pod` is evicted, that Kubernetes would admit its
/// replacement. The check applies if the pod is running and the user has not annotated its PVC for repair.
fn needs_admission_check(observed: &Observed, pod: &str) -> bool {
    let is_running = |pod: &PodInfo| !matches!(pod.container, ContainerStatus::Stopped(_));
    let pvc = observed.pvcs.get(&names::pvc(pod));
    observed.pods.get(pod).is_some_and(is_running) && pvc.is_none_or(|pvc| !pvc.repair)
}

fn with_member_context<T, R>(
    operation: &'static str,
    node_request: &NodeRequest<R>,
    response: Result<T, AdminError>,
) -> Result<T, ApplyError> {
    response.map_err(|source| ApplyError::Node {
        operation,
        member: node_request.member.clone(),
        source,
    })
}

/// Records the cluster ID and zones in annotations of the DynamoCluster. The write is conditional on the
/// observed resource version, so if two operators race, one fails and reads the other's values.
async fn initialize(client: &Client, inputs: ApplyInputs<'_>) -> Result<(), ApplyError> {
    let (source, cluster) = (inputs.source, inputs.cluster);
    let layout: Vec<_> = cluster.zones.iter().map(|zone| &zone.layout).collect();
    let mut change = json!({"metadata": {
        "uid": source.uid(),
        "resourceVersion": source.resource_version(),
        "annotations": {
            names::CLUSTER_ID: cluster.cluster_id.to_string(),
            names::LAYOUT: serde_json::to_string(&layout)?,
            names::INITIALIZED_FOR: source.uid(),
        },
    }});
    if let Some(restore) = restore_state::initial_annotation(source) {
        change["metadata"]["annotations"][names::RESTORE] = restore;
    }
    let params = patch_params();
    let api = Api::<DynamoCluster>::namespaced(client.clone(), &cluster.namespace);
    let patched = api
        .patch_metadata(&cluster.name, &params, &Patch::Merge(&change))
        .await;
    patched.map_err(|source| ApplyError::Initialize(Box::new(source)))?;
    Ok(())
}

/// Writes the status if it has changed and the DynamoCluster still has the same UID. Returns true if it was
/// written.
///
/// # Errors
/// Fails if the API request fails.
pub async fn patch_status(
    client: &Client,
    source: &DynamoCluster,
    status: &DynamoClusterStatus,
) -> Result<bool, ApplyError> {
    if source.status.as_ref() == Some(status) {
        return Ok(false);
    }
    let (name, namespace) = (source.name_any(), source.namespace().unwrap_or_default());
    let api = Api::<DynamoCluster>::namespaced(client.clone(), &namespace);
    let failed = |source| ApplyError::Status(Box::new(source));
    // The API server ignores the UID in status writes but checks the resource version, so compare the UID
    // here.
    let live = api.get_opt(&name).await.map_err(failed)?;
    let Some(live) = live.filter(|live| live.uid() == source.uid()) else {
        return Ok(false);
    };
    let mut patch = json!({
        "apiVersion": DynamoCluster::api_version(&()),
        "kind": DynamoCluster::kind(&()),
        "metadata": {"resourceVersion": live.resource_version()},
        "status": status,
    });
    let params = PatchParams::apply(names::STATUS_FIELD_MANAGER).force();
    let mut patched = api.patch_status(&name, &params, &Patch::Apply(&patch)).await;
    if let Err(kube::Error::Api(rejection)) = &patched
        && remove_unknown_fields(&mut patch, &rejection.message)
    {
        tracing::warn!(
            name,
            namespace,
            reason = rejection.message,
            "writing the status without the fields that the installed CRD lacks; install the newer CRDs"
        );
        patched = api.patch_status(&name, &params, &Patch::Apply(&patch)).await;
    }
    patched.map_err(failed)?;
    Ok(true)
}

/// Removes from `patch` the fields that the error message `rejection` reports as undeclared. Returns false if
/// there are none.
///
/// With the CRD of an earlier release, the API server rejects the whole status because of such fields.
/// <https://github.com/kubernetes/kubernetes/issues/139253>
fn remove_unknown_fields(patch: &mut Value, rejection: &str) -> bool {
    let mut removed = false;
    for line in rejection.lines() {
        let field_error = line.strip_suffix(": field not declared in schema");
        let path = field_error.and_then(|line| line.rsplit(' ').next());
        let pointer = path.unwrap_or_default().replace('.', "/");
        let Some((parent, field)) = pointer.rsplit_once('/') else {
            continue;
        };
        if let Some(Value::Object(fields)) = patch.pointer_mut(parent) {
            removed |= fields.remove(field).is_some();
        }
    }
    removed
}

/// Returns the parameters for patches that change part of an object and leave the other fields to their
/// managers.
fn patch_params() -> PatchParams {
    PatchParams {
        field_manager: Some(names::FIELD_MANAGER.into()),
        ..PatchParams::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_patch_drops_fields_unknown_to_older_crd() {
        let patched = |rejection: &str| {
            let mut patch =
                json!({"status": {"members": 3, "image": "x", "security": {"step": "dial", "asked": {}}}});
            remove_unknown_fields(&mut patch, rejection).then_some(patch)
        };
        let prefix =
            "failed to create typed patch object (shop/demo; dynamo.rs/v1alpha1, Kind=DynamoCluster): ";
        let one_field = format!("{prefix}.status.security.asked: field not declared in schema");
        let expected = json!({"status": {"members": 3, "image": "x", "security": {"step": "dial"}}});
        assert_eq!(patched(&one_field), Some(expected));
        let several_fields = format!(
            "{prefix}errors:\n  .status.image: field not declared in schema\n  .status.security: field not declared in schema"
        );
        assert_eq!(patched(&several_fields), Some(json!({"status": {"members": 3}})));
        assert_eq!(patched("the object has been modified"), None);
    }
}
