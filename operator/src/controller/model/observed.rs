//! The inputs of a reconciliation pass, as read from the API server and the nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dynamo_core::ring::Placement;
use dynamo_proto::admin as pb;
use jiff::Timestamp;

use super::{
    objects::{K8sNode, PodInfo, PvcInfo, RestartRequests, StatefulSetInfo},
    tls::TlsSecrets,
};
use crate::{
    admin::{Credentials, NodeReport},
    controller::names,
};

/// The observed state of a cluster. `None` or a missing entry only means that the item was absent when it was
/// read, which never justifies a deletion.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The Kubernetes nodes, or `None` if the operator is not allowed to list them.
    pub k8s_nodes: Option<Vec<K8sNode>>,
    /// The StatefulSets that are controlled by this DynamoCluster (by UID) or orphaned, by name.
    pub stateful_sets: BTreeMap<String, StatefulSetInfo>,
    /// The pods that are controlled by `stateful_sets`, or orphaned while a StatefulSet is recreated, by
    /// name.
    pub pods: BTreeMap<String, PodInfo>,
    /// The restart requests in ControllerRevisions, by the name of the StatefulSet, which may be deleted.
    pub stored_restarts: BTreeMap<String, RestartRequests>,
    /// The errors that keep Kubernetes from creating missing pods, by pod name.
    pub pod_creation_errors: BTreeMap<String, String>,
    /// The permanent error, if any, that prevents provisioning a volume for a pending pod's PVC.
    pub provisioning_error: Option<String>,
    /// True if an autoscaler is adding Kubernetes nodes for unschedulable pods.
    pub is_scaling_up: bool,
    /// All PVCs with the cluster's labels, regardless of their creator, by name.
    pub pvcs: BTreeMap<String, PvcInfo>,
    /// The nodes' status reports, by pod name. An error does not imply that the node is down.
    pub reports: BTreeMap<String, Result<NodeReport, String>>,
    /// The newest ring that a node returned.
    pub ring: Option<Arc<Placement>>,
    /// The ring transition state reported by each node that has a ring, by pod name. A response may omit the
    /// members of its rings if another response lists them.
    pub transitions: BTreeMap<String, Result<pb::TransitionResponse, String>>,
    /// The cluster's TLS Secrets, or `None` if the cluster does not use TLS.
    pub secrets: Option<TlsSecrets>,
    /// True if the cluster uses TLS and has a backup ServiceAccount, which then needs a grant on the nodes.
    pub backup_account: bool,
    /// The operator's TLS credentials for calling the nodes, if the nodes need any.
    pub credentials: Option<Arc<Credentials>>,
    /// Pods that mount the certificate directory but whose image does not support TLS.
    pub without_tls_support: BTreeSet<String>,
    /// The time at which the observation of the cluster finished. The pass uses it as the current time.
    pub at: Timestamp,
}

impl Observed {
    /// Returns the members whose PVCs have been deleted and not yet replaced. Their volumes exist only as
    /// long as their pods do.
    pub fn members_with_deleted_pvc(&self) -> impl Iterator<Item = &str> {
        let pods = self.pods.iter().filter(|(member, pod)| {
            let pvc = self.pvcs.get(&names::pvc(member));
            let keeps_volume = pod.protects_volume() || (pod.k8s_node.is_some() && self.is_wanted(member));
            keeps_volume && pvc.is_some_and(|pvc| pvc.deleting)
        });
        pods.map(|(member, _)| member.as_str())
    }

    /// Returns true if all pods are gone or terminating, and no StatefulSet replaces them.
    pub fn is_scaled_to_zero(&self) -> bool {
        self.stateful_sets.values().all(|set| set.members == 0) && self.pods.values().all(|pod| pod.deleting)
    }

    /// Returns true if the member's StatefulSet recreates the pod when it terminates.
    fn is_wanted(&self, member: &str) -> bool {
        let mut sets = self.stateful_sets.iter();
        sets.any(|(name, set)| names::ordinal(name, member).is_some_and(|ordinal| ordinal < set.members))
    }

    /// Returns the current or last known number of pods in a zone. Uses the StatefulSet's replica count.
    /// Falls back to the highest pod ordinal while the StatefulSet is being recreated, and to the highest PVC
    /// ordinal while the cluster is stopped.
    pub fn pod_count(&self, stateful_set: &str) -> u32 {
        let set = self.stateful_sets.get(stateful_set).map(|set| set.members);
        let pvcs = self.pvcs.iter().filter(|(_, pvc)| !pvc.deleting && !pvc.left);
        let prefix = names::pvc("");
        set.filter(|members| *members > 0)
            .or_else(|| replicas_covering(stateful_set, self.pods.keys().map(String::as_str)))
            .or_else(|| {
                replicas_covering(
                    stateful_set,
                    pvcs.filter_map(|(name, _)| name.strip_prefix(&prefix)),
                )
            })
            .unwrap_or(0)
    }
}

/// Returns the replica count that covers the highest ordinal among the `members` of this StatefulSet, or
/// `None` if there are none.
fn replicas_covering<'a>(stateful_set: &str, members: impl Iterator<Item = &'a str>) -> Option<u32> {
    let ordinals = members.filter_map(|member| names::ordinal(stateful_set, member));
    ordinals.map(|ordinal| ordinal + 1).max()
}

/// A node's preview of the data movement that a ring change would cause.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Preview {
    /// The id of the member that computed the preview of the ring change.
    pub member: String,
    /// The members and partition count of the ring whose preview was requested.
    pub target: pb::RingTarget,
    /// The node's preview: the ring that the change would produce, and the data that would move.
    pub plan: pb::PlanResponse,
}
