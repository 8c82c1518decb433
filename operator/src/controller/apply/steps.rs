//! I/O: the steps of a ring that changes.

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

use super::{ApplyError, Done, successor};
use crate::{
    admin::Admin,
    controller::{change::named, names, plan::Replacement, validate::ValidatedCluster},
    crd::conditions::shortened,
};

/// A proposal goes to at most this many nodes.
const COMMIT_TRIES: usize = 5;

/// Proposes a ring to one node after the other, until one takes it. A node that did and whose answer was lost is asked
/// nothing else: the next one has heard of the ring or refuses the plan as stale, and either is well.
pub(super) async fn commit<A: Admin>(
    admin: &A,
    nodes: &[(String, IpAddr)],
    request: &pb::CommitRequest,
    why: &str,
) -> Result<Done, ApplyError> {
    let mut refused = Vec::new();
    for (member, ip) in nodes.iter().take(COMMIT_TRIES) {
        match admin.commit(*ip, request.clone()).await {
            Ok(answer) => {
                tracing::info!(
                    member,
                    epoch = answer.epoch,
                    proposed = answer.proposed,
                    why,
                    "a ring"
                );
                return Ok(Done::Committed(member.clone(), answer.epoch, why.to_owned()));
            }
            Err(error) => refused.push(format!("{member}: {error}")),
        }
    }
    let refused = named(refused.iter().map(String::as_str));
    Err(ApplyError::Commit(shortened(
        if refused.is_empty() {
            "no member of the ring answers".into()
        } else {
            refused
        },
        900,
    )))
}

/// Has all members go on without what may be lost, by one of these nodes. To say it twice changes nothing.
pub(super) async fn accept_loss<A: Admin>(
    admin: &A,
    nodes: &[(String, IpAddr)],
    why: &str,
) -> Result<Done, ApplyError> {
    let mut refused = ApplyError::Commit("no member of the ring answers".into());
    for (member, ip) in nodes.iter().take(COMMIT_TRIES) {
        match admin.accept_loss(*ip).await {
            Ok(answer) => {
                let (partitions, unreached) = (answer.accepted.len(), answer.unreached.len());
                tracing::warn!(member, partitions, unreached, why, "a loss is accepted");
                return Ok(Done::LossAccepted(member.clone(), why.to_owned()));
            }
            Err(source) => {
                refused = ApplyError::Node {
                    what: "accept the loss at",
                    member: member.clone(),
                    source,
                };
            }
        }
    }
    Err(refused)
}

/// Deletes a claim and then its pod. The claim stays until the pod is gone, and is marked: an operator that
/// is killed in between finds both as they were, or the claim on its way.
pub(super) async fn replace(
    client: &Client,
    cluster: &ValidatedCluster,
    replacement: &Replacement,
) -> Result<(), ApplyError> {
    let claim = names::claim(&replacement.member);
    let now = DeleteParams::background;
    match &replacement.claim {
        Some(version) => {
            if let Some(pod) = &replacement.pod {
                unchanged(client, cluster, &replacement.member, pod).await?;
            }
            delete::<PersistentVolumeClaim>(client, cluster, &claim, version, now()).await?;
        }
        None => gone(client, cluster, &claim).await?,
    }
    if let Some(version) = &replacement.pod {
        delete::<Pod>(client, cluster, &replacement.member, version, now()).await?;
    }
    Ok(())
}

/// The pod is the reason for which its claim goes, and the two were listed apart: the claim may be that of
/// the next pod, or nobody may want the pod evacuated any more. A dry run of its deletion checks the version
/// as the deletion itself will, and a pod that has gone is an error here. `Store.Delete` in
/// <https://github.com/kubernetes/apiserver/blob/v0.34.4/pkg/registry/generic/registry/store.go#L1131>
async fn unchanged(
    client: &Client,
    cluster: &ValidatedCluster,
    pod: &str,
    version: &(String, String),
) -> Result<(), ApplyError> {
    let pods = Api::<Pod>::namespaced(client.clone(), &cluster.namespace);
    let tried = DeleteParams::background().dry_run();
    match pods.delete(pod, &only(version, tried)).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if successor::knows_no_dry_run(&status) => Ok(()),
        Err(source) => Err(ApplyError::Delete {
            kind: "pod",
            name: pod.into(),
            source: Box::new(source),
        }),
    }
}

/// A claim that was not there may be one that an old answer did not know: its pod would come back with all that is on it.
async fn gone(client: &Client, cluster: &ValidatedCluster, claim: &str) -> Result<(), ApplyError> {
    let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &cluster.namespace);
    let found = claims.get_opt(claim).await.map_err(|source| ApplyError::Delete {
        kind: "claim",
        name: claim.into(),
        source: Box::new(source),
    })?;
    match found {
        Some(found) if found.metadata.deletion_timestamp.is_none() => {
            Err(ApplyError::ClaimAppeared(claim.into()))
        }
        _ => Ok(()),
    }
}

fn only((uid, resource_version): &(String, String), params: DeleteParams) -> DeleteParams {
    params.preconditions(Preconditions {
        uid: Some(uid.clone()),
        resource_version: Some(resource_version.clone()),
    })
}

/// Deletes exactly the version that was decided upon.
pub(super) async fn delete<K>(
    client: &Client,
    cluster: &ValidatedCluster,
    name: &str,
    version: &(String, String),
    params: DeleteParams,
) -> Result<(), ApplyError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug,
{
    tracing::info!(kind = %K::kind(&()), name, namespace = cluster.namespace, "deleting an object");
    let deleted = Api::<K>::namespaced(client.clone(), &cluster.namespace)
        .delete(name, &only(version, params))
        .await;
    match deleted {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        Err(source) => Err(ApplyError::Delete {
            kind: match K::kind(&()).as_ref() {
                "Pod" => "pod",
                "StatefulSet" => "StatefulSet",
                "Secret" => "Secret",
                "ConfigMap" => "ConfigMap",
                "NetworkPolicy" => "NetworkPolicy",
                _ => "claim",
            },
            name: name.into(),
            source: Box::new(source),
        }),
    }
}
