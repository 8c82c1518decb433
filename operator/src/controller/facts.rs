//! Pure: what the operator needs to know of Kubernetes' objects.

use std::{collections::BTreeMap, net::IpAddr};

use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{Node, PersistentVolumeClaim, Pod, PodCondition, PodSpec},
    },
    apimachinery::pkg::apis::meta::v1::{OwnerReference, Time},
};
use kube::{Resource, ResourceExt as _};

use super::{
    names,
    resize::{self, Resize},
};
use crate::crd::Quantity;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct K8sNode {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// `kubectl cordon` was here.
    pub cordoned: bool,
    /// Taints that keep pods away (NoSchedule, NoExecute): key, value, effect.
    pub taints: Vec<(String, String, String)>,
}

/// A StatefulSet of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatefulSetFacts {
    /// Which StatefulSet of this name.
    pub uid: String,
    pub resource_version: String,
    pub created: Option<Timestamp>,
    pub deleting: bool,
    /// Its zone; empty without zones.
    pub zone: String,
    pub members: u32,
    /// Weight of each.
    pub weight: u32,
    /// The cluster id it was made for.
    pub cluster_id: Option<String>,
    /// Size in its claim template, which cannot be changed.
    pub claim_size: Option<Quantity>,
    /// Storage class in its claim template, which cannot be changed.
    pub claim_class: Option<String>,
    pub image: Option<String>,
    /// Hash of its pod template, as the operator noted it.
    pub template_hash: Option<String>,
    /// Hash of the CPU and memory in its pod template. Templates of the first release have none.
    pub resources_hash: Option<String>,
    /// When somebody asked for a restart of its pods with `kubectl rollout restart`.
    pub restarted_at: Option<String>,
    /// New pods wait until the operator lets them start.
    pub gated: bool,
    /// Kubernetes' controller has seen the newest template.
    pub current: bool,
    /// Labels of the k8s nodes that its pods may run on.
    pub node_selector: BTreeMap<String, String>,
    /// Its new pods get the folder of certificates.
    pub mounted: bool,
}

/// A pod of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodFacts {
    /// Which pod of this name.
    pub uid: String,
    pub resource_version: String,
    /// Its address, once it has one.
    pub ip: Option<IpAddr>,
    /// Where it runs, once that is decided.
    pub k8s_node: Option<String>,
    /// What its k8s node or the scheduler says about its container.
    pub container: Container,
    /// Its readiness probe succeeds.
    pub ready: bool,
    /// Since when it is ready or not.
    pub ready_since: Option<Timestamp>,
    pub deleting: bool,
    pub image: Option<String>,
    /// Hash of the template that it was made from.
    pub template_hash: Option<String>,
    /// Hash of the CPU and memory that it was made with, or that it was given since.
    pub resources_hash: Option<String>,
    /// The in-place resize that the kubelet has not completed.
    pub resize: Option<Resize>,
    /// The memory limit in effect for the node's container.
    pub memory_limit: Option<Quantity>,
    /// The `kubectl rollout restart` that it was made after.
    pub restarted_at: Option<String>,
    /// It waits until the operator lets it start.
    pub gated: bool,
    /// Somebody wants its data away from it.
    pub evacuate: bool,
    /// Since when the scheduler has found no k8s node for it.
    pub unscheduled_since: Option<Timestamp>,
    /// It has the folder of certificates.
    pub mounted: bool,
}

/// What Kubernetes says about a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Container {
    Running,
    /// It does not, positively; with the reason.
    Stopped(String),
    /// Nobody said.
    #[default]
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClaimFacts {
    /// Which claim of this name.
    pub uid: String,
    pub resource_version: String,
    pub created: Option<Timestamp>,
    /// The cluster id it was made for.
    pub cluster_id: Option<String>,
    /// The StatefulSet it was made for.
    pub stateful_set: Option<String>,
    /// Its zone; empty without zones.
    pub zone: String,
    /// Size asked for.
    pub size: Option<Quantity>,
    /// Size that its volume has.
    pub capacity: Option<Quantity>,
    pub class: Option<String>,
    /// It waits for its first volume, so that nothing was ever written on it.
    pub pending: bool,
    /// It has a volume.
    pub bound: bool,
    /// Why its volume could not grow.
    pub resize_error: Option<String>,
    pub owners: Vec<OwnerReference>,
    /// Somebody repairs what is on it, and no pod may use it.
    pub repair: bool,
    /// Its annotations keep tools from deleting it that prune what is in no manifest.
    pub kept: bool,
    pub deleting: bool,
    /// Its member left the ring: the data on it are nobody's any more.
    pub left: bool,
    /// It has what a new cluster was to begin with, and what came later.
    pub restored: bool,
    pub volume: Option<String>,
    /// Its volume is lost, positively.
    pub lost: Option<Loss>,
}

/// Why a volume counts as lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// For people.
    pub why: String,
    /// The volume is still there, on a k8s node that is not. Both may return, with all data.
    pub may_return: bool,
}

impl Loss {
    /// Nothing is left that could return.
    pub fn gone(why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            may_return: false,
        }
    }
}

impl PodFacts {
    /// It keeps the volume of a claim that somebody has deleted, until it ends itself.
    /// <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#storage-object-in-use-protection>
    pub fn protects_volume(&self) -> bool {
        !self.deleting && self.k8s_node.is_some()
    }
}

/// UID of the object that controls another.
pub fn controller<K: Resource>(object: &K) -> Option<&str> {
    let owners = object.meta().owner_references.as_deref().unwrap_or_default();
    owners
        .iter()
        .find(|owner| owner.controller == Some(true))
        .map(|owner| owner.uid.as_str())
}

fn created<K: Resource>(object: &K) -> Option<Timestamp> {
    object.meta().creation_timestamp.as_ref().map(|time| time.0)
}

impl From<&Node> for K8sNode {
    fn from(node: &Node) -> Self {
        let spec = node.spec.clone().unwrap_or_default();
        let taints = spec.taints.unwrap_or_default().into_iter();
        Self {
            name: node.name_any(),
            labels: node.labels().clone(),
            cordoned: spec.unschedulable == Some(true),
            taints: taints
                .filter(|taint| taint.effect != "PreferNoSchedule")
                .map(|taint| (taint.key, taint.value.unwrap_or_default(), taint.effect))
                .collect(),
        }
    }
}

impl From<&StatefulSet> for StatefulSetFacts {
    fn from(set: &StatefulSet) -> Self {
        let annotation = |key: &str| set.annotations().get(key).cloned();
        let spec = set.spec.clone().unwrap_or_default();
        let claim = spec.volume_claim_templates.unwrap_or_default().into_iter().next();
        let pod = spec.template.spec.unwrap_or_default();
        let own = pod.containers.iter().find(|c| c.name == names::CONTAINER);
        Self {
            uid: set.uid().unwrap_or_default(),
            resource_version: set.resource_version().unwrap_or_default(),
            created: created(set),
            deleting: set.metadata.deletion_timestamp.is_some(),
            zone: annotation(names::ZONE).unwrap_or_default(),
            members: u32::try_from(spec.replicas.unwrap_or(0)).unwrap_or(0),
            weight: annotation(names::WEIGHT)
                .and_then(|weight| weight.parse().ok())
                .unwrap_or(1),
            cluster_id: annotation(names::CLUSTER_ID),
            claim_size: claim.as_ref().and_then(claim_size),
            claim_class: claim.and_then(|claim| claim.spec?.storage_class_name),
            image: own.and_then(|own| own.image.clone()),
            template_hash: template_annotation(set, names::TEMPLATE_HASH),
            resources_hash: template_annotation(set, names::RESOURCES_HASH),
            restarted_at: template_annotation(set, names::RESTARTED_AT),
            mounted: mounted(&pod),
            gated: pod.scheduling_gates.is_some_and(|gates| !gates.is_empty()),
            current: set.status.as_ref().and_then(|status| status.observed_generation)
                == set.metadata.generation,
            node_selector: pod.node_selector.unwrap_or_default(),
        }
    }
}

/// Hash of a StatefulSet's pod template, as the operator noted it.
pub fn template_hash(set: &StatefulSet) -> Option<String> {
    template_annotation(set, names::TEMPLATE_HASH)
}

/// An annotation of a StatefulSet's pods.
pub fn template_annotation(set: &StatefulSet, key: &str) -> Option<String> {
    let metadata = set.spec.as_ref()?.template.metadata.as_ref()?;
    metadata.annotations.as_ref()?.get(key).cloned()
}

fn claim_size(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    requests
        .get("storage")
        .map(|quantity| Quantity(quantity.0.clone()))
}

impl From<&PersistentVolumeClaim> for ClaimFacts {
    fn from(claim: &PersistentVolumeClaim) -> Self {
        let status = claim.status.clone().unwrap_or_default();
        let spec = claim.spec.clone().unwrap_or_default();
        let phase = |phase: &str| status.phase.as_deref() == Some(phase);
        let volume = spec.volume_name.filter(|name| !name.is_empty());
        let capacity = status.capacity.as_ref().and_then(|all| all.get("storage"));
        Self {
            uid: claim.uid().unwrap_or_default(),
            resource_version: claim.resource_version().unwrap_or_default(),
            created: created(claim),
            cluster_id: claim.annotations().get(names::CLUSTER_ID).cloned(),
            stateful_set: claim.labels().get(names::STATEFUL_SET).cloned(),
            zone: claim.annotations().get(names::ZONE).cloned().unwrap_or_default(),
            size: claim_size(claim),
            capacity: capacity.map(|quantity| Quantity(quantity.0.clone())),
            class: spec.storage_class_name,
            pending: phase("Pending") && volume.is_none(),
            bound: phase("Bound"),
            // As the resizer and the kubelet say it: "Recovering from Failure when Expanding Volumes" in
            // https://kubernetes.io/docs/concepts/storage/persistent-volumes/
            resize_error: status
                .conditions
                .iter()
                .flatten()
                .find(|c| ["ControllerResizeError", "NodeResizeError"].contains(&c.type_.as_str()))
                .filter(|condition| condition.status == "True")
                .map(|condition| condition.message.clone().unwrap_or_default()),
            owners: claim.owner_references().to_vec(),
            repair: claim.annotations().get(names::REPAIR).map(String::as_str) == Some("true"),
            kept: names::KEPT
                .iter()
                .all(|(key, value)| claim.annotations().get(*key).map(String::as_str) == Some(value)),
            deleting: claim.metadata.deletion_timestamp.is_some(),
            left: claim.annotations().contains_key(names::LEFT),
            restored: claim.annotations().contains_key(names::RESTORE),
            volume,
            // The controller of volumes says so permanently, once the volume of a bound claim is gone.
            lost: phase("Lost").then(|| Loss::gone("Kubernetes says that its claim is Lost")),
        }
    }
}

impl From<&Pod> for PodFacts {
    fn from(pod: &Pod) -> Self {
        let annotation = |key: &str| pod.annotations().get(key).cloned();
        let status = pod.status.clone().unwrap_or_default();
        let since = |condition: &PodCondition| condition.last_transition_time.as_ref().map(|time| time.0);
        let ready = condition(pod, "Ready");
        let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        Self {
            uid: pod.uid().unwrap_or_default(),
            resource_version: pod.resource_version().unwrap_or_default(),
            ip: status.pod_ip.as_deref().and_then(|ip| ip.parse().ok()),
            k8s_node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
            container: container(pod, names::CONTAINER),
            ready: ready.is_some_and(|condition| condition.status == "True"),
            ready_since: ready.and_then(since),
            deleting: pod.metadata.deletion_timestamp.is_some(),
            image: containers
                .filter(|container| container.name == names::CONTAINER)
                .find_map(|own| own.image.clone()),
            template_hash: annotation(names::TEMPLATE_HASH),
            resources_hash: annotation(names::RESOURCES_HASH),
            resize: resize::incomplete(pod),
            memory_limit: resize::memory_limit(pod),
            restarted_at: annotation(names::RESTARTED_AT),
            gated: pod
                .spec
                .as_ref()
                .and_then(|spec| spec.scheduling_gates.as_ref())
                .is_some_and(|gates| !gates.is_empty()),
            mounted: pod.spec.as_ref().is_some_and(mounted),
            evacuate: annotation(names::EVACUATE).as_deref() == Some("true"),
            unscheduled_since: unscheduled(pod).map(|condition| {
                let since: Option<&Time> = condition
                    .last_transition_time
                    .as_ref()
                    .or(pod.metadata.creation_timestamp.as_ref());
                since.map_or(Timestamp::MAX, |time| time.0)
            }),
        }
    }
}

fn mounted(pod: &PodSpec) -> bool {
    pod.volumes
        .iter()
        .flatten()
        .any(|volume| volume.name == names::SECURITY_VOLUME)
}

pub(super) fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// What the scheduler says about a pod for which it finds no k8s node.
fn unscheduled(pod: &Pod) -> Option<&PodCondition> {
    condition(pod, "PodScheduled").filter(|condition| condition.status == "False")
}

/// What Kubernetes says about one container of a pod.
pub fn container(pod: &Pod, name: &str) -> Container {
    let Some(status) = &pod.status else {
        return Container::Unknown;
    };
    let own = status
        .container_statuses
        .iter()
        .flatten()
        .find(|status| status.name == name);
    let with = |reason: Option<&String>, message: Option<&String>| {
        let parts: Vec<&str> = [reason, message]
            .into_iter()
            .flatten()
            .map(String::as_str)
            .collect();
        parts.join(": ")
    };
    if let Some(state) = own.and_then(|own| own.state.as_ref()) {
        if state.running.is_some() {
            return Container::Running;
        }
        if let Some(waiting) = &state.waiting {
            return Container::Stopped(with(waiting.reason.as_ref(), waiting.message.as_ref()));
        }
        if let Some(ended) = &state.terminated {
            let why = with(ended.reason.as_ref(), ended.message.as_ref());
            return Container::Stopped(format!("exit code {}: {why}", ended.exit_code));
        }
    }
    // Before the kubelet has it, the scheduler speaks: which k8s nodes do not fit, which claim is not bound.
    match unscheduled(pod) {
        Some(condition) => Container::Stopped(with(condition.reason.as_ref(), condition.message.as_ref())),
        None => Container::Unknown,
    }
}
