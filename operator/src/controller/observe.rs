//! Reads all inputs of a reconciliation pass from the API server and the Dynamo nodes, and returns them as
//! plain data.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    net::IpAddr,
    sync::Arc,
};

use dynamo_core::{ring::Placement, types::ClusterId};
use dynamo_proto::admin as pb;
use jiff::Timestamp;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        apps::v1::StatefulSet,
        core::v1::{Event, PersistentVolumeClaim, Pod},
    },
};
use kube::{Api, Client, Resource, ResourceExt as _, api::ListParams};
use serde::de::DeserializeOwned;

pub use super::facts::{
    ClaimFacts, Container, K8sNode, Loss, PodFacts, StatefulSetFacts, controller, template_hash,
};
use super::{
    Context,
    backup::has_account,
    certificates::renewal::Vault,
    names,
    vault::{credentials, vault},
    volumes,
};
use crate::{
    admin::{Admin, AdminError, Credentials, NodeReport},
    crd::DynamoCluster,
};

/// The observed state of a cluster. `None` or a missing entry only means that the item was absent when it was
/// read, which never justifies a deletion.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The Kubernetes nodes, or `None` if the operator is not allowed to list them.
    pub k8s_nodes: Option<Vec<K8sNode>>,
    /// The StatefulSets that are controlled by this DynamoCluster (by UID) or orphaned, by name.
    pub stateful_sets: BTreeMap<String, StatefulSetFacts>,
    /// The pods that are controlled by `stateful_sets`, or orphaned while a StatefulSet is recreated, by
    /// name.
    pub pods: BTreeMap<String, PodFacts>,
    /// The errors that keep Kubernetes from creating missing pods, by pod name.
    pub refused: BTreeMap<String, String>,
    /// The permanent error, if any, that prevents provisioning a volume for a pending pod's PVC.
    pub unprovided: Option<String>,
    /// True if an autoscaler is adding Kubernetes nodes for unschedulable pods.
    pub scales_up: bool,
    /// All PVCs with the cluster's labels, regardless of their creator, by name.
    pub claims: BTreeMap<String, ClaimFacts>,
    /// The nodes' status reports, by pod name. An error does not imply that the node is down.
    pub answers: BTreeMap<String, Result<NodeReport, String>>,
    /// The newest ring that a node returned.
    pub ring: Option<Arc<Placement>>,
    /// The ring transition state reported by each node that has a ring, by pod name.
    pub changes: BTreeMap<String, Result<pb::TransitionResponse, String>>,
    /// The cluster's TLS Secrets, or `None` if the cluster does not use TLS.
    pub vault: Option<Vault>,
    /// True if the cluster uses TLS and has a backup ServiceAccount, which then needs a grant on the nodes.
    pub backup_account: bool,
    /// The operator's TLS credentials for calling the nodes, if the nodes need any.
    pub credentials: Option<Arc<Credentials>>,
    /// Pods that mount the certificate directory but whose image does not support TLS.
    pub too_old: BTreeSet<String>,
    /// The time at which the last response arrived.
    pub at: Timestamp,
}

impl Observed {
    /// Returns the members whose PVCs have been deleted and not yet replaced. Their volumes exist only as
    /// long as their pods do.
    pub fn terminating(&self) -> impl Iterator<Item = &str> {
        let pods = self.pods.iter().filter(|(member, pod)| {
            let claim = self.claims.get(&names::claim(member));
            let returns = pod.protects_volume() || (pod.k8s_node.is_some() && self.is_wanted(member));
            returns && claim.is_some_and(|claim| claim.deleting)
        });
        pods.map(|(member, _)| member.as_str())
    }

    /// Returns true if the member's StatefulSet recreates the pod when it terminates.
    fn is_wanted(&self, member: &str) -> bool {
        let mut sets = self.stateful_sets.iter();
        sets.any(|(name, set)| names::ordinal(name, member).is_some_and(|ordinal| ordinal < set.members))
    }

    /// Returns the current or last known number of pods in a zone. Uses the StatefulSet's replica count.
    /// Falls back to the highest pod ordinal while the StatefulSet is being recreated, and to the highest PVC
    /// ordinal while the cluster is stopped.
    pub fn pods_of(&self, stateful_set: &str) -> u32 {
        let set = self.stateful_sets.get(stateful_set).map(|set| set.members);
        let claims = self
            .claims
            .iter()
            .filter(|(_, claim)| !claim.deleting && !claim.left);
        let prefix = names::claim("");
        set.filter(|members| *members > 0)
            .or_else(|| last(stateful_set, self.pods.keys().map(String::as_str)))
            .or_else(|| {
                last(
                    stateful_set,
                    claims.filter_map(|(name, _)| name.strip_prefix(&prefix)),
                )
            })
            .unwrap_or(0)
    }
}

/// Returns the replica count that covers the highest ordinal among the `members` of this StatefulSet, or
/// `None` if there are none.
fn last<'a>(stateful_set: &str, members: impl Iterator<Item = &'a str>) -> Option<u32> {
    let ordinals = members.filter_map(|member| names::ordinal(stateful_set, member));
    ordinals.map(|ordinal| ordinal + 1).max()
}

/// A node's preview of the data movement that a ring change would cause.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Preview {
    /// The member that computed the preview.
    pub member: String,
    /// The requested ring.
    pub target: pb::RingTarget,
    /// The resulting ring and data movement.
    pub plan: pb::PlanResponse,
}

/// An API server error that occurred while observing a cluster.
#[derive(Debug, thiserror::Error)]
#[error("cannot list {what}: {source}")]
pub struct ObserveError {
    pub(super) what: &'static str,
    pub(super) source: Box<kube::Error>,
}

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
    let (sets, pods, claims, k8s_nodes) = tokio::try_join!(
        list::<StatefulSet>(client, &namespace, &labels, "StatefulSets"),
        list::<Pod>(client, &namespace, &labels, "pods"),
        list::<PersistentVolumeClaim>(client, &namespace, &labels, "PersistentVolumeClaims"),
        context.k8s_nodes.all(client),
    )?;
    // A StatefulSet that has the operator's labels but no controller was orphaned by a non-cascading
    // deletion.
    let stateful_sets: BTreeMap<String, StatefulSetFacts> = sets
        .iter()
        .filter(|set| controller(*set).is_none_or(|owner| owner == uid))
        .map(|set| (set.name_any(), set.into()))
        .collect();
    let known = |owner: &str| stateful_sets.values().any(|set| set.uid == owner);
    let pods: BTreeMap<String, PodFacts> = pods
        .iter()
        .filter(|pod| controller(*pod).is_none_or(known))
        .map(|pod| (pod.name_any(), pod.into()))
        .collect();
    let refused = refused(client, &namespace, &stateful_sets, &pods).await;
    let mut vault = vault(client, cluster, &stateful_sets, &pods).await?;
    let backup_account = match &vault {
        Some(_) => has_account(client, cluster)
            .await
            .map_err(|source| ObserveError {
                what: "ServiceAccounts",
                source: Box::new(source),
            })?,
        None => false,
    };
    let credentials = credentials(vault.as_ref(), &name, &pods);
    let admin = &context.admin.with(credentials.clone());
    let (answers, too_old) = ask(admin, &pods).await;
    let cluster_id = names::cluster_id_of(cluster);
    let (ring, changes) = tokio::join!(
        ask_ring(admin, &pods, &answers, cluster_id),
        ask_changes(admin, &pods, &answers, cluster_id),
    );
    let mut claims: BTreeMap<String, ClaimFacts> = claims
        .iter()
        .map(|claim| (claim.name_any(), claim.into()))
        .collect();
    let unprovided = unprovided(client, &namespace, &pods, &claims).await;
    let scales_up = scales_up(client, &namespace, &pods).await;
    volumes::find_lost(client, &pods, &mut claims, k8s_nodes.as_deref()).await?;
    let at = (context.now)();
    if let Some(vault) = &mut vault {
        vault.tokens = context.tokens.get(client, at).await;
    }
    Ok(Observed {
        k8s_nodes,
        stateful_sets,
        pods,
        refused,
        unprovided,
        scales_up,
        claims,
        answers,
        ring,
        changes,
        vault,
        backup_account,
        credentials,
        too_old,
        at,
    })
}

pub(super) async fn list<K>(
    client: &Client,
    namespace: &str,
    labels: &str,
    what: &'static str,
) -> Result<Vec<K>, ObserveError>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug,
{
    let api = Api::<K>::namespaced(client.clone(), namespace);
    let list = api.list(&ListParams::default().labels(labels)).await;
    Ok(list
        .map_err(|source| ObserveError {
            what,
            source: Box::new(source),
        })?
        .items)
}

/// Returns the creation error of each missing pod, from the StatefulSet controller's latest event about the
/// pod. Rejections by quotas, admission webhooks and security policies are visible only in these events. See
/// `recordPodEvent` in
/// <https://github.com/kubernetes/kubernetes/blob/master/pkg/controller/statefulset/stateful_pod_control.go>
async fn refused(
    client: &Client,
    namespace: &str,
    sets: &BTreeMap<String, StatefulSetFacts>,
    pods: &BTreeMap<String, PodFacts>,
) -> BTreeMap<String, String> {
    let mut refused = BTreeMap::new();
    for (name, set) in sets {
        let members = (0..set.members).map(|ordinal| names::member_id(name, ordinal));
        let missing: Vec<String> = members.filter(|member| !pods.contains_key(member)).collect();
        if missing.is_empty() {
            continue;
        }
        let Some(events) = events_about(client, namespace, &set.uid).await else {
            continue;
        };
        for pod in missing {
            let own = format!("Pod {pod} in StatefulSet ");
            let told = events
                .iter()
                .filter(|event| event.message.as_deref().is_some_and(|text| text.contains(&own)));
            if let Some(why) = uncreated(told) {
                refused.insert(pod, why);
            }
        }
    }
    refused
}

/// Returns the PersistentVolume controller's error if a pending PVC cannot be provisioned because its storage
/// class is missing. Checks only the first PVC that a pod is waiting for, since all have the same class. See
/// `provisionClaimOperation` and `syncUnboundClaim` in
/// <https://github.com/kubernetes/kubernetes/blob/master/pkg/controller/volume/persistentvolume/pv_controller.go>
async fn unprovided(
    client: &Client,
    namespace: &str,
    pods: &BTreeMap<String, PodFacts>,
    claims: &BTreeMap<String, ClaimFacts>,
) -> Option<String> {
    let waits = pods.iter().filter(|(_, pod)| pod.unscheduled_since.is_some());
    let mut pending = waits.filter_map(|(member, _)| {
        let name = names::claim(member);
        let claim = claims.get(&name).filter(|claim| claim.pending)?;
        Some((name, claim))
    });
    let (name, claim) = pending.next()?;
    let events = events_about(client, namespace, &claim.uid).await?;
    let why = events
        .iter()
        .max_by_key(|event| last_seen(event))?
        .message
        .as_ref()?;
    let classless = why.contains("storageclass") && why.contains("not found");
    let for_good = classless || why.contains("no storage class is set");
    for_good.then(|| format!("cannot provision a volume for PVC {name}: {why}"))
}

/// Reasons of the events that Cluster Autoscaler and Karpenter emit for pods that they provision Kubernetes
/// nodes for.
/// <https://github.com/kubernetes/autoscaler/blob/master/cluster-autoscaler/FAQ.md#what-events-are-emitted-by-ca>
/// <https://github.com/kubernetes-sigs/karpenter/blob/main/pkg/controllers/provisioning/scheduling/events.go>
const SCALES_UP: [&str; 2] = ["TriggeredScaleUp", "Nominated"];

/// Returns true if an autoscaler is adding a Kubernetes node for any unschedulable pod. Autoscalers do not
/// emit an event for every pod that they account for, so one event counts for all pods.
async fn scales_up(client: &Client, namespace: &str, pods: &BTreeMap<String, PodFacts>) -> bool {
    let waiting = pods.values().filter(|pod| pod.unscheduled_since.is_some());
    let waiting: BTreeSet<&str> = waiting.map(|pod| pod.uid.as_str()).collect();
    if waiting.is_empty() {
        return false;
    }
    let events = Api::<Event>::namespaced(client.clone(), namespace);
    for reason in SCALES_UP {
        let told = ListParams::default().fields(&format!("reason={reason}"));
        let Ok(told) = events.list(&told).await else {
            continue;
        };
        let mut about = told
            .iter()
            .filter_map(|event| event.involved_object.uid.as_deref());
        if about.any(|pod| waiting.contains(pod)) {
            return true;
        }
    }
    false
}

/// Returns the events about the object with this UID, or `None` if listing them failed.
pub(super) async fn events_about(client: &Client, namespace: &str, uid: &str) -> Option<Vec<Event>> {
    let about = ListParams::default().fields(&format!("involvedObject.uid={uid}"));
    let events = Api::<Event>::namespaced(client.clone(), namespace);
    Some(events.list(&about).await.ok()?.items)
}

/// Returns the error from a controller's latest pod creation event, if that event is a failure. For the pods
/// of Jobs, see `createPods` in
/// <https://github.com/kubernetes/kubernetes/blob/master/pkg/controller/controller_utils.go>
pub(super) fn uncreated<'a>(events: impl Iterator<Item = &'a Event>) -> Option<String> {
    let of_pods = |event: &&Event| {
        let reason = event.reason.as_deref();
        reason.is_some_and(|reason| reason.ends_with("Create"))
    };
    let last = events.filter(of_pods).max_by_key(|event| last_seen(event))?;
    if last.reason.as_deref() != Some("FailedCreate") {
        return None;
    }
    let message = last.message.clone().unwrap_or_default();
    let words = ["failed error: ", "Error creating: "];
    let why = words.iter().find_map(|word| message.split_once(word));
    Some(why.map_or(message.as_str(), |(_, why)| why).to_owned())
}

fn last_seen(event: &Event) -> Option<Timestamp> {
    let seen = event.last_timestamp.as_ref().map(|time| time.0);
    seen.or_else(|| event.event_time.as_ref().map(|time| time.0))
}

type Answers = BTreeMap<String, Result<NodeReport, String>>;

/// Requests the status of all nodes concurrently. Also returns the pods that mount certificates but whose
/// image does not support TLS.
async fn ask<A: Admin>(admin: &A, pods: &BTreeMap<String, PodFacts>) -> (Answers, BTreeSet<String>) {
    let calls = pods.iter().filter_map(|(name, pod)| {
        let ip = pod
            .ip
            .filter(|_| !matches!(pod.container, Container::Stopped(_)))?;
        Some(async move { (name.clone(), pod.mounted, admin.status(ip).await) })
    });
    let (mut answers, mut too_old) = (Answers::new(), BTreeSet::new());
    for (name, mounted, answer) in futures::future::join_all(calls).await {
        let unaware = match &answer {
            Ok(report) => report.security.is_none(),
            Err(error) => matches!(error, AdminError::NoTls { .. }),
        };
        if mounted && unaware {
            too_old.insert(name.clone());
        }
        answers.insert(name, answer.map_err(|error| error.to_string()));
    }
    (answers, too_old)
}

/// Fetches the cluster's newest ring. Tries up to three nodes, in descending order of their reported ring
/// version.
async fn ask_ring<A: Admin>(
    admin: &A,
    pods: &BTreeMap<String, PodFacts>,
    answers: &BTreeMap<String, Result<NodeReport, String>>,
    cluster_id: Option<ClusterId>,
) -> Option<Arc<Placement>> {
    let mut holders: Vec<(&String, &NodeReport)> = answers
        .iter()
        .filter_map(|(name, answer)| Some((name, answer.as_ref().ok()?)))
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
async fn ask_changes<A: Admin>(
    admin: &A,
    pods: &BTreeMap<String, PodFacts>,
    answers: &BTreeMap<String, Result<NodeReport, String>>,
    cluster_id: Option<ClusterId>,
) -> BTreeMap<String, Result<pb::TransitionResponse, String>> {
    let holders = answers
        .iter()
        .filter_map(|(name, answer)| Some((name, answer.as_ref().ok()?)))
        .filter(|(_, report)| report.ring_epoch > 0 && report.cluster_id == cluster_id);
    let calls = holders.filter_map(|(name, _)| {
        let ip = pods.get(name)?.ip?;
        Some(async move {
            (
                name.clone(),
                admin.transition(ip).await.map_err(|error| error.to_string()),
            )
        })
    });
    futures::future::join_all(calls).await.into_iter().collect()
}

/// Maximum number of nodes that are tried for one preview.
const PLAN_TRIES: usize = 3;

/// Requests a preview of the change to `target` from each node in turn, until one succeeds.
pub async fn preview<A: Admin>(
    admin: &A,
    nodes: &[(String, IpAddr)],
    target: &pb::RingTarget,
) -> Result<Preview, String> {
    let mut why = Vec::new();
    for (member, ip) in nodes.iter().take(PLAN_TRIES) {
        match admin.plan(*ip, target.clone()).await {
            Ok(plan) => {
                return Ok(Preview {
                    member: member.clone(),
                    target: target.clone(),
                    plan,
                });
            }
            Err(error) => why.push(format!("{member}: {error}")),
        }
    }
    Err(if why.is_empty() {
        "no member of the ring is responding".into()
    } else {
        why.join("; ")
    })
}
