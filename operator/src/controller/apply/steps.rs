//! Executes ring proposals, loss acceptance, volume replacement and conditional deletions.

use std::{fmt::Debug, net::IpAddr};

use dynamo_proto::admin as pb;
use k8s_openapi::{
    NamespaceResourceScope,
    api::core::v1::{PersistentVolumeClaim, Pod},
};
use kube::{
    Api, Client, Resource,
    api::{DeleteParams, Preconditions},
};
use serde::de::DeserializeOwned;

use super::{ApplyError, CompletedAction, admission};
use crate::{
    admin::Admin,
    controller::{
        message::format_list,
        model::{cluster::ValidatedCluster, objects::ObjectVersion},
        names,
        plan::Replacement,
    },
    crd::conditions::truncate,
};

/// Maximum number of nodes that a ring proposal or a loss acceptance is sent to.
const COMMIT_TRIES: usize = 5;

/// Sends a ring proposal to each of `nodes` (member ID and address) in turn, until one accepts it. `reason`
/// describes the change for the log and the Kubernetes event.
///
/// If a node accepts but its response is lost, the next node either knows the ring already or rejects the
/// plan as stale. Both outcomes are safe.
pub(super) async fn commit<A: Admin>(
    admin: &A,
    nodes: &[(String, IpAddr)],
    request: &pb::CommitRequest,
    reason: &str,
) -> Result<CompletedAction, ApplyError> {
    let mut failures = Vec::new();
    for (member, ip) in nodes.iter().take(COMMIT_TRIES) {
        match admin.commit(*ip, request.clone()).await {
            Ok(response) => {
                tracing::info!(
                    member,
                    epoch = response.epoch,
                    proposed = response.proposed,
                    reason,
                    "proposed a ring"
                );
                return Ok(CompletedAction::Committed(
                    member.clone(),
                    response.epoch,
                    reason.to_owned(),
                ));
            }
            Err(error) => failures.push(format!("{member}: {error}")),
        }
    }
    let failures = format_list(failures.iter().map(String::as_str));
    Err(ApplyError::Commit(truncate(
        if failures.is_empty() {
            "no member of the ring responds".into()
        } else {
            failures
        },
        900,
    )))
}

/// Lets partitions that are deadlocked in recovery continue without their possibly lost writes, on all
/// members. Tries each of `nodes` (member ID and address) until a call succeeds. `reason` describes the loss
/// for the log and the Kubernetes event. Idempotent.
pub(super) async fn accept_loss<A: Admin>(
    admin: &A,
    nodes: &[(String, IpAddr)],
    reason: &str,
) -> Result<CompletedAction, ApplyError> {
    let mut last_error = ApplyError::AcceptLoss;
    for (member, ip) in nodes.iter().take(COMMIT_TRIES) {
        match admin.accept_loss(*ip).await {
            Ok(response) => {
                let (partitions, unreached) = (response.accepted.len(), response.unreached.len());
                tracing::warn!(
                    member,
                    partitions,
                    unreached,
                    reason,
                    "accepted possible data loss"
                );
                return Ok(CompletedAction::LossAccepted(member.clone(), reason.to_owned()));
            }
            Err(source) => {
                last_error = ApplyError::Node {
                    operation: "accept data loss on",
                    member: member.clone(),
                    source,
                };
            }
        }
    }
    Err(last_error)
}

/// Deletes a member's PVC and then its pod. The PVC stays terminating until the pod is gone, so after an
/// operator crash either both are untouched or the PVC is marked for deletion.
pub(super) async fn replace(
    client: &Client,
    cluster: &ValidatedCluster,
    replacement: &Replacement,
) -> Result<(), ApplyError> {
    let pvc = names::pvc(&replacement.member);
    let background = DeleteParams::background;
    match &replacement.pvc {
        Some(version) => {
            if let Some(pod) = &replacement.pod {
                check_pod_unchanged(client, cluster, &replacement.member, pod).await?;
            }
            delete::<PersistentVolumeClaim>(client, cluster, &pvc, version, background()).await?;
        }
        None => check_pvc_gone(client, cluster, &pvc).await?,
    }
    if let Some(version) = &replacement.pod {
        delete::<Pod>(client, cluster, &replacement.member, version, background()).await?;
    }
    Ok(())
}

/// Checks that the pod is still at the observed version, and fails if it has changed or is gone.
///
/// The pod's state justifies deleting its PVC, but the two were listed separately: the PVC may belong to the
/// next pod, or the evacuation may have been cancelled. A dry-run deletion checks the version in the same way
/// as the real one. See `Store.Delete` in
/// <https://github.com/kubernetes/apiserver/blob/v0.34.4/pkg/registry/generic/registry/store.go#L1131>
async fn check_pod_unchanged(
    client: &Client,
    cluster: &ValidatedCluster,
    pod: &str,
    version: &ObjectVersion,
) -> Result<(), ApplyError> {
    let pods = Api::<Pod>::namespaced(client.clone(), &cluster.namespace);
    let dry_run = DeleteParams::background().dry_run();
    match pods.delete(pod, &with_preconditions(version, dry_run)).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if admission::is_dry_run_unsupported(&status) => Ok(()),
        Err(source) => Err(ApplyError::Delete {
            kind: "pod",
            name: pod.into(),
            source: Box::new(source),
        }),
    }
}

/// Checks that a PVC observed as missing is really gone or terminating. A stale read may have missed it, and
/// the new pod would then start with the old data.
async fn check_pvc_gone(client: &Client, cluster: &ValidatedCluster, pvc: &str) -> Result<(), ApplyError> {
    let pvcs = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &cluster.namespace);
    let live = pvcs.get_opt(pvc).await.map_err(|source| ApplyError::Delete {
        kind: "claim",
        name: pvc.into(),
        source: Box::new(source),
    })?;
    match live {
        Some(live) if live.metadata.deletion_timestamp.is_none() => Err(ApplyError::PvcAppeared(pvc.into())),
        _ => Ok(()),
    }
}

fn with_preconditions(version: &ObjectVersion, params: DeleteParams) -> DeleteParams {
    params.preconditions(Preconditions {
        uid: Some(version.uid.clone()),
        resource_version: Some(version.resource_version.clone()),
    })
}

/// Deletes an object only if it still has the observed UID and resource version.
pub(super) async fn delete<K>(
    client: &Client,
    cluster: &ValidatedCluster,
    name: &str,
    version: &ObjectVersion,
    params: DeleteParams,
) -> Result<(), ApplyError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug,
{
    tracing::info!(kind = %K::kind(&()), name, namespace = cluster.namespace, "deleting an object");
    let deleted = Api::<K>::namespaced(client.clone(), &cluster.namespace)
        .delete(name, &with_preconditions(version, params))
        .await;
    match deleted {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        Err(source) => Err(ApplyError::Delete {
            kind: match K::kind(&()).as_ref() {
                "Pod" => "pod",
                "StatefulSet" => "StatefulSet",
                "Secret" => "Secret",
                "Service" => "Service",
                "ConfigMap" => "ConfigMap",
                "NetworkPolicy" => "NetworkPolicy",
                _ => "claim",
            },
            name: name.into(),
            source: Box::new(source),
        }),
    }
}
