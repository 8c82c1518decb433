//! Extracts the fields that the operator needs from Kubernetes nodes, StatefulSets, pods and
//! PersistentVolumeClaims (PVCs). Performs no I/O.

use std::{collections::BTreeMap, net::IpAddr};

use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::StatefulSet,
        core::v1::{Node, PersistentVolumeClaim, Pod, PodCondition, PodSpec},
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time},
};
use kube::{Resource, ResourceExt as _};

use super::{
    resize::{self, Resize},
    template_edits::TemplateEdits,
};
use crate::{controller::names, crd::Quantity};

/// The scheduling-related state of a Kubernetes node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct K8sNode {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// True if the node is marked unschedulable, as by `kubectl cordon`.
    pub cordoned: bool,
    /// The node's `NoSchedule` and `NoExecute` taints, as (key, value, effect).
    pub taints: Vec<(String, String, String)>,
}

/// The observed state of one of the cluster's StatefulSets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatefulSetInfo {
    /// Distinguishes the StatefulSet from others with the same name.
    pub uid: String,
    pub resource_version: String,
    pub created: Option<Timestamp>,
    pub deleting: bool,
    /// The StatefulSet's zone. Empty in a cluster without zones.
    pub zone: String,
    pub members: u32,
    /// The zone's share of `spec.members`, if the StatefulSet has more pods than that.
    pub permanent_members: Option<u32>,
    /// The ring weight of each of the StatefulSet's members, which determines a member's share of the
    /// partitions.
    pub weight: u32,
    /// The id of the cluster that the StatefulSet was created for.
    pub cluster_id: Option<String>,
    /// The size in the volume claim template, which is immutable.
    pub pvc_size: Option<Quantity>,
    /// The storage class in the volume claim template, which is immutable.
    pub pvc_class: Option<String>,
    pub image: Option<String>,
    /// Hash of the pod template, from the operator's annotation.
    pub template_hash: Option<String>,
    /// Hash of the CPU and memory in the pod template. Templates from the first release have none.
    pub resources_hash: Option<String>,
    /// Timestamp of the last `kubectl rollout restart`.
    pub restarted_at: Option<String>,
    /// True if the StatefulSet's new pods get a scheduling gate, because a volume in the zone is under
    /// repair. The operator removes the gate from pods that may start.
    pub gated: bool,
    /// True if the StatefulSet controller has observed the latest generation.
    pub current: bool,
    /// Labels of the Kubernetes nodes that the pods may run on.
    pub node_selector: BTreeMap<String, String>,
    pub template_edits: TemplateEdits,
    /// True if new pods mount the certificate directory.
    pub mounts_certificates: bool,
    /// True if new pods get the label [`names::IN_SERVICE`].
    pub in_service: bool,
}

/// The `restartedAt` values of one StatefulSet, each with the creation time of its first revision. The values
/// come from clients' clocks, so they are never compared with a pod's creation time.
pub type RestartRequests = BTreeMap<String, Timestamp>;

/// The observed state of one of the cluster's pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodInfo {
    /// Distinguishes the pod from others with the same name.
    pub uid: String,
    pub resource_version: String,
    pub created: Option<Timestamp>,
    /// The pod's IP address, once assigned.
    pub ip: Option<IpAddr>,
    /// The name of the pod's Kubernetes node, once scheduled.
    pub k8s_node: Option<String>,
    /// The state of the Dynamo container, as reported by the kubelet or the scheduler.
    pub container: ContainerStatus,
    /// True if the pod's `Ready` condition is true.
    pub ready: bool,
    /// The last transition time of the `Ready` condition, in either direction.
    pub ready_since: Option<Timestamp>,
    pub deleting: bool,
    /// The number of restarts of the Dynamo container.
    pub restarts: i32,
    /// The image in the pod's spec, which an admission webhook may have rewritten.
    pub image: Option<String>,
    /// Hash of the template that the pod was created from.
    pub template_hash: Option<String>,
    /// Hash of the CPU and memory that the pod was created with or last resized to.
    pub resources_hash: Option<String>,
    /// The in-place resize that the kubelet has not completed.
    pub resize: Option<Resize>,
    /// The memory limit in effect for the node's container.
    pub memory_limit: Option<Quantity>,
    /// Timestamp of the last `kubectl rollout restart` before the pod was created.
    pub restarted_at: Option<String>,
    /// True if the operator has recorded a restart request on the pod.
    pub restart_requested: bool,
    /// True if a scheduling gate keeps the pod from starting. The operator removes the gate unless the pod's
    /// volume is under repair.
    pub gated: bool,
    /// True if the pod is annotated for evacuation, which moves its data to other members.
    pub evacuate: bool,
    /// The time since which the pod has been unschedulable.
    pub unscheduled_since: Option<Timestamp>,
    /// True if the pod mounts the certificate directory.
    pub mounts_certificates: bool,
    /// True if the pod has the label [`names::IN_SERVICE`].
    pub in_service: bool,
}

/// A container's state, as reported by Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ContainerStatus {
    Running,
    /// The container is known not to be running, for the given reason.
    Stopped(String),
    /// Kubernetes has not reported a state.
    #[default]
    Unknown,
}

/// The observed state of one of the cluster's PVCs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PvcInfo {
    /// Distinguishes the PVC from others with the same name.
    pub uid: String,
    pub resource_version: String,
    pub created: Option<Timestamp>,
    /// The id of the cluster that the PVC was created for.
    pub cluster_id: Option<String>,
    /// The name of the StatefulSet that the PVC was created for.
    pub stateful_set: Option<String>,
    /// The PVC's zone. Empty in a cluster without zones.
    pub zone: String,
    /// The storage size that the PVC requests.
    pub size: Option<Quantity>,
    /// The actual size of the bound volume.
    pub capacity: Option<Quantity>,
    pub class: Option<String>,
    /// True if the PVC has never been bound, and so has never held data.
    pub pending: bool,
    /// True if the PVC is bound to a volume.
    pub bound: bool,
    /// The error message of a failed volume expansion.
    pub resize_error: Option<String>,
    /// True if Kubernetes considers the expansion feasible, and retries it after a `resize_error`.
    pub is_resize_retried: bool,
    /// True if the volume has grown, but its file system has not.
    pub is_file_system_resize_pending: bool,
    /// The time at which the operator last requested an expansion.
    pub expanded_at: Option<Timestamp>,
    /// The size that the last automatic expansion requested.
    pub auto_expanded_to: Option<Quantity>,
    pub owners: Vec<OwnerReference>,
    /// True if an administrator has annotated the PVC with `dynamo.rs/repair`, to work on its volume. The
    /// member's pod is then kept from running.
    pub repair: bool,
    /// True if the PVC has the annotations that keep Argo CD from pruning or deleting it.
    pub prune_protected: bool,
    pub deleting: bool,
    /// True if the PVC's member has left the ring, so that its data is obsolete.
    pub left: bool,
    /// True if the PVC has belonged to a restored cluster. Only the member can confirm the volume's contents.
    pub restored: bool,
    pub volume: Option<String>,
    /// The Kubernetes node for which the volume is, or was, provisioned.
    pub selected_node: Option<String>,
    /// The cause of the loss if the PVC's volume, or the Kubernetes node that it is tied to, is confirmed
    /// gone.
    pub lost: Option<VolumeLoss>,
    /// The Kubernetes nodes that a local volume is tied to. Known only if the pod is unschedulable or must move.
    pub hosts: Vec<String>,
}

/// The observed version of an object. As a precondition, it makes a deletion fail after a stale read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectVersion {
    pub uid: String,
    pub resource_version: String,
}

impl ObjectVersion {
    pub fn new(uid: &str, resource_version: &str) -> Self {
        Self {
            uid: uid.into(),
            resource_version: resource_version.into(),
        }
    }
}

/// The reason why a volume is considered lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeLoss {
    /// Human-readable cause of the volume's loss, for status messages.
    pub reason: String,
    /// True if the volume still exists but its Kubernetes node does not. The node may return with the data
    /// intact.
    pub may_return: bool,
}

impl VolumeLoss {
    /// Describes a volume that no longer exists and cannot return, unlike one whose Kubernetes node is
    /// missing.
    pub fn permanent(reason: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            may_return: false,
        }
    }
}

impl K8sNode {
    /// Returns true if the node has all labels of a `nodeSelector`.
    pub fn matches(&self, selector: &BTreeMap<String, String>) -> bool {
        selector
            .iter()
            .all(|(key, value)| self.labels.get(key) == Some(value))
    }
}

impl PodInfo {
    /// Returns a restart request that the pod predates. Creation times are whole seconds, so a tie counts.
    pub fn pending_restart<'a>(&self, requests: &'a RestartRequests) -> Option<&'a String> {
        requests.iter().find_map(|(value, stored_at)| {
            let is_older = self.created.is_none_or(|created| created <= *stored_at);
            (is_older && self.restarted_at.as_ref() != Some(value)).then_some(value)
        })
    }

    /// Returns true if the pod keeps Kubernetes from removing a deleted PVC and its volume. The protection
    /// lasts until the pod terminates.
    /// <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#storage-object-in-use-protection>
    pub fn protects_volume(&self) -> bool {
        !self.deleting && self.k8s_node.is_some()
    }
}

/// Returns the UID of the object's controlling owner.
pub fn controller_uid<K: Resource>(object: &K) -> Option<&str> {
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

impl From<&StatefulSet> for StatefulSetInfo {
    fn from(set: &StatefulSet) -> Self {
        let annotation = |key: &str| set.annotations().get(key).cloned();
        let spec = set.spec.clone().unwrap_or_default();
        let pvc = spec.volume_claim_templates.unwrap_or_default().into_iter().next();
        let pod = spec.template.spec.unwrap_or_default();
        let own = pod.containers.iter().find(|c| c.name == names::CONTAINER);
        Self {
            uid: set.uid().unwrap_or_default(),
            resource_version: set.resource_version().unwrap_or_default(),
            created: created(set),
            deleting: set.metadata.deletion_timestamp.is_some(),
            zone: annotation(names::ZONE).unwrap_or_default(),
            members: u32::try_from(spec.replicas.unwrap_or(0)).unwrap_or(0),
            permanent_members: annotation(names::MEMBERS).and_then(|members| members.parse().ok()),
            weight: annotation(names::WEIGHT)
                .and_then(|weight| weight.parse().ok())
                .unwrap_or(1),
            cluster_id: annotation(names::CLUSTER_ID),
            pvc_size: pvc.as_ref().and_then(pvc_size),
            pvc_class: pvc.and_then(|pvc| pvc.spec?.storage_class_name),
            image: own.and_then(|own| own.image.clone()),
            template_hash: template_annotation(set, names::TEMPLATE_HASH),
            resources_hash: template_annotation(set, names::RESOURCES_HASH),
            restarted_at: template_annotation(set, names::RESTARTED_AT),
            template_edits: set.into(),
            mounts_certificates: mounts_certificates(&pod),
            in_service: spec.template.metadata.as_ref().is_some_and(is_in_service),
            gated: pod.scheduling_gates.is_some_and(|gates| !gates.is_empty()),
            current: set.status.as_ref().and_then(|status| status.observed_generation)
                == set.metadata.generation,
            node_selector: pod.node_selector.unwrap_or_default(),
        }
    }
}

/// Returns the hash of a StatefulSet's pod template, from the operator's annotation.
pub fn template_hash(set: &StatefulSet) -> Option<String> {
    template_annotation(set, names::TEMPLATE_HASH)
}

/// Returns an annotation of a StatefulSet's pod template.
pub fn template_annotation(set: &StatefulSet, key: &str) -> Option<String> {
    let metadata = set.spec.as_ref()?.template.metadata.as_ref()?;
    metadata.annotations.as_ref()?.get(key).cloned()
}

fn is_in_service(metadata: &ObjectMeta) -> bool {
    let label = metadata
        .labels
        .as_ref()
        .and_then(|all| all.get(names::IN_SERVICE));
    label.is_some_and(|value| value == "true")
}

fn pvc_size(pvc: &PersistentVolumeClaim) -> Option<Quantity> {
    let requests = pvc.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    requests
        .get("storage")
        .map(|quantity| Quantity(quantity.0.clone()))
}

impl From<&PersistentVolumeClaim> for PvcInfo {
    fn from(pvc: &PersistentVolumeClaim) -> Self {
        let status = pvc.status.clone().unwrap_or_default();
        let spec = pvc.spec.clone().unwrap_or_default();
        let phase = |phase: &str| status.phase.as_deref() == Some(phase);
        let volume = spec.volume_name.filter(|name| !name.is_empty());
        let capacity = status.capacity.as_ref().and_then(|all| all.get("storage"));
        let annotation = |key: &str| pvc.annotations().get(key).map(String::as_str);
        Self {
            uid: pvc.uid().unwrap_or_default(),
            resource_version: pvc.resource_version().unwrap_or_default(),
            created: created(pvc),
            cluster_id: pvc.annotations().get(names::CLUSTER_ID).cloned(),
            stateful_set: pvc.labels().get(names::STATEFUL_SET).cloned(),
            zone: pvc.annotations().get(names::ZONE).cloned().unwrap_or_default(),
            size: pvc_size(pvc),
            capacity: capacity.map(|quantity| Quantity(quantity.0.clone())),
            class: spec.storage_class_name,
            pending: phase("Pending") && volume.is_none(),
            bound: phase("Bound"),
            // The external resizer and the kubelet set these conditions. See "Recovering from Failure when
            // Expanding Volumes" in https://kubernetes.io/docs/concepts/storage/persistent-volumes/
            resize_error: status
                .conditions
                .iter()
                .flatten()
                .find(|c| ["ControllerResizeError", "NodeResizeError"].contains(&c.type_.as_str()))
                .filter(|condition| condition.status == "True")
                .map(|condition| condition.message.clone().unwrap_or_default()),
            is_resize_retried: status
                .allocated_resource_statuses
                .iter()
                .flatten()
                .any(|(_, stage)| stage.ends_with("InProgress") || stage.ends_with("Pending")),
            is_file_system_resize_pending: status
                .conditions
                .iter()
                .flatten()
                .any(|c| c.type_ == "FileSystemResizePending" && c.status == "True"),
            expanded_at: annotation(names::EXPANDED_AT).and_then(|time| time.parse().ok()),
            auto_expanded_to: annotation(names::AUTO_EXPANDED_TO).map(Quantity::from),
            owners: pvc.owner_references().to_vec(),
            repair: pvc.annotations().get(names::REPAIR).map(String::as_str) == Some("true"),
            prune_protected: names::NO_PRUNE_ANNOTATIONS
                .iter()
                .all(|(key, value)| pvc.annotations().get(*key).map(String::as_str) == Some(value)),
            deleting: pvc.metadata.deletion_timestamp.is_some(),
            left: pvc.annotations().contains_key(names::LEFT),
            restored: pvc.annotations().contains_key(names::RESTORE),
            volume,
            hosts: Vec::new(),
            selected_node: pvc.annotations().get(names::SELECTED_NODE).cloned(),
            // The PersistentVolume controller sets this phase permanently once the volume of a bound PVC is
            // gone.
            lost: phase("Lost").then(|| VolumeLoss::permanent("its PVC is in phase Lost")),
        }
    }
}

impl From<&Pod> for PodInfo {
    fn from(pod: &Pod) -> Self {
        let annotation = |key: &str| pod.annotations().get(key).cloned();
        let status = pod.status.clone().unwrap_or_default();
        let since = |condition: &PodCondition| condition.last_transition_time.as_ref().map(|time| time.0);
        let ready = condition(pod, "Ready");
        let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        Self {
            uid: pod.uid().unwrap_or_default(),
            resource_version: pod.resource_version().unwrap_or_default(),
            created: created(pod),
            ip: status.pod_ip.as_deref().and_then(|ip| ip.parse().ok()),
            k8s_node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
            container: container_status(pod, names::CONTAINER),
            ready: ready.is_some_and(|condition| condition.status == "True"),
            ready_since: ready.and_then(since),
            deleting: pod.metadata.deletion_timestamp.is_some(),
            restarts: status
                .container_statuses
                .iter()
                .flatten()
                .find(|own| own.name == names::CONTAINER)
                .map_or(0, |own| own.restart_count),
            image: containers
                .filter(|container| container.name == names::CONTAINER)
                .find_map(|own| own.image.clone()),
            template_hash: annotation(names::TEMPLATE_HASH),
            resources_hash: annotation(names::RESOURCES_HASH),
            resize: resize::incomplete_resize(pod),
            memory_limit: resize::memory_limit(pod),
            restarted_at: annotation(names::RESTARTED_AT),
            restart_requested: annotation(names::RESTART_REQUESTED).is_some(),
            gated: pod
                .spec
                .as_ref()
                .and_then(|spec| spec.scheduling_gates.as_ref())
                .is_some_and(|gates| !gates.is_empty()),
            mounts_certificates: pod.spec.as_ref().is_some_and(mounts_certificates),
            in_service: is_in_service(&pod.metadata),
            evacuate: annotation(names::EVACUATE).as_deref() == Some("true"),
            unscheduled_since: unschedulable_condition(pod).map(|condition| {
                let since: Option<&Time> = condition
                    .last_transition_time
                    .as_ref()
                    .or(pod.metadata.creation_timestamp.as_ref());
                since.map_or(Timestamp::MAX, |time| time.0)
            }),
        }
    }
}

fn mounts_certificates(pod: &PodSpec) -> bool {
    pod.volumes
        .iter()
        .flatten()
        .any(|volume| volume.name == names::SECURITY_VOLUME)
}

fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// Returns the pod's `PodScheduled` condition if the pod cannot be scheduled.
fn unschedulable_condition(pod: &Pod) -> Option<&PodCondition> {
    condition(pod, "PodScheduled").filter(|condition| condition.status == "False")
}

/// Returns the state of the pod's container with the given name.
pub fn container_status(pod: &Pod, name: &str) -> ContainerStatus {
    let Some(status) = &pod.status else {
        return ContainerStatus::Unknown;
    };
    let own = status
        .container_statuses
        .iter()
        .flatten()
        .find(|status| status.name == name);
    let describe = |reason: Option<&String>, message: Option<&String>| {
        let parts: Vec<&str> = [reason, message]
            .into_iter()
            .flatten()
            .map(String::as_str)
            .collect();
        parts.join(": ")
    };
    if let Some(state) = own.and_then(|own| own.state.as_ref()) {
        if state.running.is_some() {
            return ContainerStatus::Running;
        }
        if let Some(waiting) = &state.waiting {
            return ContainerStatus::Stopped(describe(waiting.reason.as_ref(), waiting.message.as_ref()));
        }
        if let Some(ended) = &state.terminated {
            let cause = describe(ended.reason.as_ref(), ended.message.as_ref());
            return ContainerStatus::Stopped(format!("exit code {}: {cause}", ended.exit_code));
        }
    }
    // Until the kubelet has the pod, use the scheduler's message, which explains why no Kubernetes node fits
    // or that a PVC is unbound.
    match unschedulable_condition(pod) {
        Some(condition) => {
            ContainerStatus::Stopped(describe(condition.reason.as_ref(), condition.message.as_ref()))
        }
        None => ContainerStatus::Unknown,
    }
}
