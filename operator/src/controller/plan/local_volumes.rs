//! Handles local volumes, which tie a pod to one Kubernetes node.

use super::{Planner, ReconcileState, Replacement, Step};
use crate::controller::{
    message::format_list,
    model::{
        members::MemberView,
        objects::{K8sNode, ObjectVersion},
    },
    names,
};

impl Planner<'_> {
    /// Returns true if the member's volume is local, and no Kubernetes node with access to it matches the spec's
    /// node selector and satisfies `is_usable`.
    fn has_no_host(&self, member: &MemberView<'_>, is_usable: impl Fn(&K8sNode) -> bool) -> bool {
        let pvc = self.observed.pvcs.get(&names::pvc(&member.id));
        let Some((pvc, zone)) = pvc.zip(self.cluster.zone_of(member.stateful_set)) else {
            return false;
        };
        let mut nodes = self.observed.k8s_nodes.iter().flatten();
        let fits = |node: &K8sNode| pvc.hosts.contains(&node.name) && node.matches(&zone.node_selector);
        !pvc.hosts.is_empty() && !pvc.deleting && !nodes.any(|node| fits(node) && is_usable(node))
    }

    /// Returns true if a new pod of the member could not be scheduled, because its volume cannot follow the node
    /// selector.
    pub(super) fn is_stranded(&self, member: &MemberView<'_>) -> bool {
        self.has_no_host(member, |_| true)
    }

    /// Reports the running members that must be evacuated to match the node selector.
    pub(super) fn stranded_volumes(&self) -> Option<(&'static str, String)> {
        let needs_evacuation = |member: &&MemberView| {
            let is_running = member
                .pod
                .is_some_and(|pod| pod.k8s_node.is_some() && !pod.evacuate);
            member.wanted && is_running && self.is_stranded(member) && self.outdated(member).is_some()
        };
        let pods: Vec<&str> = self
            .members
            .iter()
            .filter(needs_evacuation)
            .map(|member| member.id.as_str())
            .collect();
        let message = format!(
            "local volumes cannot follow the node selector, so no pod is restarted. Revert the selector, or move \
             each member with kubectl -n {} annotate pod {} {}=true. Members to move: {}",
            self.cluster.namespace,
            pods.first()?,
            names::EVACUATE,
            format_list(pods.iter().copied())
        );
        Some(("VolumesCannotMove", message))
    }

    /// Plans to replace the volume that a former member has left on a Kubernetes node which its successor cannot
    /// use. No ring lists the member, so the volume has no data.
    pub(super) fn replace_leftover_volume(&self) -> Option<(Step, ReconcileState)> {
        let member = self.members.iter().find(|member| {
            let is_unschedulable = member
                .pod
                .is_some_and(|pod| pod.unscheduled_since.is_some() && !pod.gated);
            member.wanted
                && is_unschedulable
                && self.cluster.rings.is_released(&member.id)
                && !self.cluster.rings.awaits(&member.id)
                && self.has_no_host(member, |node| !node.cordoned)
        })?;
        let (pod, pvc) = (member.pod?, self.observed.pvcs.get(&names::pvc(&member.id))?);
        let reason = format!(
            "{} is not in the ring, and the volume of its predecessor keeps its pod from being scheduled. The \
             operator recreates the PVC and the pod",
            member.label()
        );
        let step = Step::Replace(Replacement {
            member: member.id.clone(),
            pvc: Some(ObjectVersion::new(&pvc.uid, &pvc.resource_version)),
            pod: Some(ObjectVersion::new(&pod.uid, &pod.resource_version)),
            lost: true,
            reason: reason.clone(),
        });
        Some((step, ReconcileState::Progressing("ReplacingVolume", reason)))
    }
}
