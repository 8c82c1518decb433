//! Reads all inputs of a reconciliation pass from the API server and the Dynamo nodes, and returns them as
//! plain data.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use dynamo_core::{ring::Placement, types::ClusterId};
use dynamo_proto::admin as pb;
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{Event, PersistentVolumeClaim, Pod},
};
use kube::{Api, Client, ResourceExt as _, api::ListParams};

use self::secrets::{credentials, read_tls_secrets};
use super::{
    context::Context,
    jobs::api::has_service_account,
    k8s::{ObserveError, last_seen, list, list_events, pod_creation_error},
    model::{
        objects::{ContainerStatus, PodInfo, PvcInfo, StatefulSetInfo, controller_uid},
        observed::{Observed, Preview},
    },
    names, survey,
};
use crate::{
    admin::{Admin, AdminError, NodeReport},
    crd::DynamoCluster,
};

mod regions;
mod revisions;
pub mod secrets;
mod volumes;

/// Reads a cluster's Kubernetes objects and queries its nodes.
///
/// # Errors
/// Fails if a request to the API server fails. Errors from nodes are recorded in the result instead.
pub async fn observe<A: Admin>(
    context: &Context<A>,
    cluster: &DynamoCluster,
) -> Result<Observed, ObserveError> {
    let client = &context.client;
    let (name, namespace) = (cluster.name_any(), cluster.namespace().unwrap_or_default());
    let uid = cluster.uid().unwrap_or_default();
    let labels = names::selector_text(&names::labels(&name));
    let (sets, pods, pvcs, k8s_nodes) = tokio::try_join!(
        list::<StatefulSet>(client, &namespace, &labels, "StatefulSets"),
        list::<Pod>(client, &namespace, &labels, "pods"),
        list::<PersistentVolumeClaim>(client, &namespace, &labels, "PersistentVolumeClaims"),
        context.k8s_nodes.all(client),
    )?;
    // A StatefulSet that has the operator's labels but no controller was orphaned by a non-cascading
    // deletion.
    let stateful_sets: BTreeMap<String, StatefulSetInfo> = sets
        .iter()
        .filter(|set| controller_uid(*set).is_none_or(|owner| owner == uid))
        .map(|set| (set.name_any(), set.into()))
        .collect();
    let known = |owner: &str| stateful_sets.values().any(|set| set.uid == owner);
    let pods: BTreeMap<String, PodInfo> = pods
        .iter()
        .filter(|pod| controller_uid(*pod).is_none_or(known))
        .map(|pod| (pod.name_any(), pod.into()))
        .collect();
    let stored_restarts = revisions::stored_restarts(client, &namespace, &labels).await?;
    let pod_creation_errors = pod_creation_errors(client, &namespace, &stateful_sets, &pods).await;
    let mut tls_secrets = read_tls_secrets(client, cluster, &stateful_sets, &pods).await?;
    let backup_account = match &tls_secrets {
        Some(_) => has_service_account(client, cluster)
            .await
            .map_err(|source| ObserveError {
                resource: "ServiceAccounts",
                source: Box::new(source),
            })?,
        None => false,
    };
    let credentials = credentials(tls_secrets.as_ref(), &name, &pods);
    let admin = &context.admin.with_credentials(credentials.clone());
    let (reports, without_tls_support) = fetch_statuses(admin, &pods).await;
    let cluster_id = names::cluster_id_of(cluster);
    let (ring, transitions) = tokio::join!(
        fetch_ring(admin, &pods, &reports, cluster_id),
        fetch_transitions(admin, &pods, &reports, cluster_id),
    );
    let mut pvcs: BTreeMap<String, PvcInfo> = pvcs.iter().map(|pvc| (pvc.name_any(), pvc.into())).collect();
    let provisioning_error = provisioning_error(client, &namespace, &pods, &pvcs).await;
    let is_scaling_up = is_scaling_up(client, &namespace, &pods).await;
    volumes::inspect(client, &stateful_sets, &pods, &mut pvcs, k8s_nodes.as_deref()).await?;
    let at = (context.now)();
    if let Some(tls_secrets) = &mut tls_secrets {
        tls_secrets.regions = regions::read(client, cluster).await?;
        tls_secrets.tokens = context.tokens.get(client, at).await;
    }
    Ok(Observed {
        k8s_nodes,
        stateful_sets,
        pods,
        stored_restarts,
        pod_creation_errors,
        provisioning_error,
        is_scaling_up,
        pvcs,
        reports,
        ring,
        transitions,
        secrets: tls_secrets,
        backup_account,
        credentials,
        without_tls_support,
        at,
    })
}

/// Reads only the cluster's pods. Returns `None` if listing them fails.
pub async fn list_pods(client: &Client, cluster: &DynamoCluster) -> Option<BTreeMap<String, PodInfo>> {
    let namespace = cluster.namespace().unwrap_or_default();
    let labels = names::selector_text(&names::labels(&cluster.name_any()));
    let pods = list::<Pod>(client, &namespace, &labels, "pods").await.ok()?;
    Some(pods.iter().map(|pod| (pod.name_any(), pod.into())).collect())
}

/// Returns the creation error of each missing pod, from the StatefulSet controller's latest event about the
/// pod. Rejections by quotas, admission webhooks and security policies are visible only in these events. See
/// `recordPodEvent` in
/// <https://github.com/kubernetes/kubernetes/blob/master/pkg/controller/statefulset/stateful_pod_control.go>
async fn pod_creation_errors(
    client: &Client,
    namespace: &str,
    sets: &BTreeMap<String, StatefulSetInfo>,
    pods: &BTreeMap<String, PodInfo>,
) -> BTreeMap<String, String> {
    let mut errors = BTreeMap::new();
    for (name, set) in sets {
        let members = (0..set.members).map(|ordinal| names::member_id(name, ordinal));
        let missing: Vec<String> = members.filter(|member| !pods.contains_key(member)).collect();
        if missing.is_empty() {
            continue;
        }
        let Some(events) = list_events(client, namespace, &set.uid).await else {
            continue;
        };
        for pod in missing {
            let needle = format!("Pod {pod} in StatefulSet ");
            let pod_events = events.iter().filter(|event| {
                event
                    .message
                    .as_deref()
                    .is_some_and(|text| text.contains(&needle))
            });
            if let Some(reason) = pod_creation_error(pod_events) {
                errors.insert(pod, reason);
            }
        }
    }
    errors
}

/// Returns the PersistentVolume controller's error if a pending PVC cannot be provisioned because its storage
/// class is missing. Checks only the first PVC that a pod is waiting for, since all have the same class. See
/// `provisionClaimOperation` and `syncUnboundClaim` in
/// <https://github.com/kubernetes/kubernetes/blob/master/pkg/controller/volume/persistentvolume/pv_controller.go>
async fn provisioning_error(
    client: &Client,
    namespace: &str,
    pods: &BTreeMap<String, PodInfo>,
    pvcs: &BTreeMap<String, PvcInfo>,
) -> Option<String> {
    let unschedulable = pods.iter().filter(|(_, pod)| pod.unscheduled_since.is_some());
    let mut pending = unschedulable.filter_map(|(member, _)| {
        let name = names::pvc(member);
        let pvc = pvcs.get(&name).filter(|pvc| pvc.pending)?;
        Some((name, pvc))
    });
    let (name, pvc) = pending.next()?;
    let events = list_events(client, namespace, &pvc.uid).await?;
    let reason = events
        .iter()
        .max_by_key(|event| last_seen(event))?
        .message
        .as_ref()?;
    let is_class_missing = reason.contains("storageclass") && reason.contains("not found");
    let is_permanent = is_class_missing || reason.contains("no storage class is set");
    is_permanent.then(|| format!("cannot provision a volume for PVC {name}: {reason}"))
}

/// Reasons of the events that Cluster Autoscaler and Karpenter emit for pods that they provision Kubernetes
/// nodes for.
/// <https://github.com/kubernetes/autoscaler/blob/master/cluster-autoscaler/FAQ.md#what-events-are-emitted-by-ca>
/// <https://github.com/kubernetes-sigs/karpenter/blob/main/pkg/controllers/provisioning/scheduling/events.go>
const SCALE_UP_REASONS: [&str; 2] = ["TriggeredScaleUp", "Nominated"];

/// Returns true if an autoscaler is adding a Kubernetes node for any unschedulable pod. Autoscalers do not
/// emit an event for every pod that they account for, so one event counts for all pods.
async fn is_scaling_up(client: &Client, namespace: &str, pods: &BTreeMap<String, PodInfo>) -> bool {
    let waiting = pods.values().filter(|pod| pod.unscheduled_since.is_some());
    let waiting: BTreeSet<&str> = waiting.map(|pod| pod.uid.as_str()).collect();
    if waiting.is_empty() {
        return false;
    }
    let events = Api::<Event>::namespaced(client.clone(), namespace);
    for reason in SCALE_UP_REASONS {
        let scale_up_events = ListParams::default().fields(&format!("reason={reason}"));
        let Ok(scale_up_events) = events.list(&scale_up_events).await else {
            continue;
        };
        let mut pod_uids = scale_up_events
            .iter()
            .filter_map(|event| event.involved_object.uid.as_deref());
        if pod_uids.any(|pod| waiting.contains(pod)) {
            return true;
        }
    }
    false
}

type Reports = BTreeMap<String, Result<NodeReport, String>>;

/// Requests the status of all nodes concurrently. Also returns the pods that mount certificates but whose
/// image does not support TLS.
async fn fetch_statuses<A: Admin>(
    admin: &A,
    pods: &BTreeMap<String, PodInfo>,
) -> (Reports, BTreeSet<String>) {
    let running = pods.iter().filter_map(|(name, pod)| {
        let ip = pod
            .ip
            .filter(|_| !matches!(pod.container, ContainerStatus::Stopped(_)))?;
        Some(((name, pod.mounts_certificates), ip))
    });
    let (running, ips): (Vec<_>, Vec<_>) = running.unzip();
    let (mut reports, mut without_tls_support) = (Reports::new(), BTreeSet::new());
    for ((name, mounted), response) in running.into_iter().zip(survey::statuses(admin, &ips).await) {
        let lacks_tls = match &response {
            Ok(report) => report.security.is_none(),
            Err(error) => matches!(error, AdminError::NoTls { .. }),
        };
        if mounted && lacks_tls {
            without_tls_support.insert(name.clone());
        }
        reports.insert(name.clone(), response.map_err(|error| error.to_string()));
    }
    (reports, without_tls_support)
}

/// Fetches the cluster's newest ring. Tries up to three nodes, in descending order of their reported ring
/// version.
async fn fetch_ring<A: Admin>(
    admin: &A,
    pods: &BTreeMap<String, PodInfo>,
    reports: &BTreeMap<String, Result<NodeReport, String>>,
    cluster_id: Option<ClusterId>,
) -> Option<Arc<Placement>> {
    let mut holders: Vec<(&String, &NodeReport)> = reports
        .iter()
        .filter_map(|(name, response)| Some((name, response.as_ref().ok()?)))
        .filter(|(_, report)| report.ring_epoch > 0 && report.cluster_id == cluster_id)
        .collect();
    holders.sort_by_key(|(_, report)| std::cmp::Reverse((report.ring_epoch, report.ring_hash)));
    for (name, _) in holders.into_iter().take(3) {
        let Some(ip) = pods.get(name).and_then(|pod| pod.ip) else {
            continue;
        };
        match admin.ring(ip).await {
            Ok(ring) => return Some(ring),
            Err(error) => tracing::info!(pod = name, %error, "failed to fetch the ring from a node"),
        }
    }
    None
}

/// Requests the ring transition state from every node that reports a ring of this cluster.
async fn fetch_transitions<A: Admin>(
    admin: &A,
    pods: &BTreeMap<String, PodInfo>,
    reports: &BTreeMap<String, Result<NodeReport, String>>,
    cluster_id: Option<ClusterId>,
) -> BTreeMap<String, Result<pb::TransitionResponse, String>> {
    let holders = reports
        .iter()
        .filter_map(|(name, response)| Some((name, response.as_ref().ok()?)))
        .filter(|(_, report)| report.ring_epoch > 0 && report.cluster_id == cluster_id);
    let holders = holders.filter_map(|(name, _)| Some((name.clone(), pods.get(name)?.ip?)));
    let (names, ips): (Vec<_>, Vec<_>) = holders.unzip();
    let responses = survey::transitions(admin, &ips).await.into_iter();
    let responses = responses.map(|response| response.map_err(|error| error.to_string()));
    names.into_iter().zip(responses).collect()
}

/// Maximum number of nodes from which the operator requests the preview of a ring change in one pass.
const PLAN_TRIES: usize = 3;

/// Requests a preview of the data movement that changing the ring to `target` would cause. Tries up to three
/// of `nodes` (member id and address) in turn, and returns their errors if all fail.
pub async fn preview<A: Admin>(
    admin: &A,
    nodes: &[(String, IpAddr)],
    target: &pb::RingTarget,
) -> Result<Preview, String> {
    let mut failures = Vec::new();
    for (member, ip) in nodes.iter().take(PLAN_TRIES) {
        match admin.plan(*ip, target.clone()).await {
            Ok(plan) => {
                return Ok(Preview {
                    member: member.clone(),
                    target: target.clone(),
                    plan,
                });
            }
            Err(error) => failures.push(format!("{member}: {error}")),
        }
    }
    Err(if failures.is_empty() {
        "no member of the ring is responding".into()
    } else {
        failures.join("; ")
    })
}
