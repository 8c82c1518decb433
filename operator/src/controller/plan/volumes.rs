//! Reports on volume expansion, and recreates outdated PVCs that were never bound.

use super::{Planner, ReconcileState, Replacement, Step};
use crate::controller::{
    message::{format_bytes, format_list},
    model::{
        members::MemberView,
        objects::{ObjectVersion, PvcInfo},
        volumes::{
            has_automatic_request, has_outdated_pvc_template, is_expanding, is_infeasible, is_outdated,
            is_overdue, is_smaller, needs_expansion, overdue_remedy,
        },
    },
    names,
};

impl Planner<'_> {
    /// Plans to recreate an unbound PVC that no longer matches its StatefulSet, for example because it names
    /// a storage class that does not exist. This is safe because the PVC never held data. Returns `None` if
    /// there is no such PVC.
    pub(super) fn recreate_unbound_pvc(&self) -> Option<(Step, ReconcileState)> {
        let (member, pvc) = self.claims().find(|(member, pvc)| {
            let set = self.observed.stateful_sets.get(member.stateful_set);
            let is_unscheduled = member.pod.is_none_or(|pod| pod.k8s_node.is_none());
            is_unscheduled && set.is_some_and(|set| !set.deleting && is_outdated(pvc, set))
        })?;
        let reason = format!(
            "{}: its PVC {} was never bound and does not match the spec. The operator recreates the PVC \
             and the pod",
            member.label(),
            names::pvc(&member.id)
        );
        let pod = member
            .pod
            .map(|pod| ObjectVersion::new(&pod.uid, &pod.resource_version));
        let step = Step::Replace(Replacement {
            member: member.id.clone(),
            pvc: Some(ObjectVersion::new(&pvc.uid, &pvc.resource_version)),
            pod,
            lost: true,
            reason: reason.clone(),
        });
        Some((step, ReconcileState::Progressing("ReplacingVolume", reason)))
    }

    /// Reports volumes that are smaller than `storage.size` or than their PVCs request. Automatic expansions
    /// have their own condition.
    pub(super) fn expanding(&self) -> Option<ReconcileState> {
        let storage = &self.cluster.spec.storage;
        let texts = self.claims().filter_map(|(member, pvc)| {
            let capacity = describe_capacity(member, pvc);
            let text = if is_smaller(pvc, &storage.size) {
                capacity
            } else if is_expanding(pvc) && !has_automatic_request(pvc, storage) {
                format!(
                    "{capacity}, but PVC {} still requests {} (evacuate the pod to discard the request)",
                    names::pvc(&member.id),
                    pvc.size.as_ref()?.0
                )
            } else {
                return None;
            };
            Some(match &pvc.resize_error {
                Some(error) => format!("{text}: {error}"),
                None => text,
            })
        });
        let texts: Vec<String> = texts.collect();
        (!texts.is_empty()).then(|| {
            let volumes = format_list(texts.iter().map(String::as_str));
            let message = format!(
                "volumes are being expanded; storage.size is {}: {volumes}",
                storage.size.0
            );
            ReconcileState::Progressing("VolumesGrowing", message)
        })
    }

    /// Reports a StatefulSet that is missing, or is being replaced for a new volume claim template.
    pub(super) fn recreating_stateful_set(&self) -> Option<ReconcileState> {
        let member = self.members.iter().find(|member| {
            let set = self.observed.stateful_sets.get(member.stateful_set);
            set.is_none_or(|set| set.deleting || has_outdated_pvc_template(self.cluster, set))
        })?;
        let message = format!(
            "StatefulSet {} is being recreated. Its pods keep running",
            member.stateful_set
        );
        Some(ReconcileState::Progressing("RecreatingStatefulSets", message))
    }

    /// Reports a volume whose expansion to the desired size is infeasible or overdue.
    pub(super) fn failed_expansion(&self) -> Option<(&'static str, String)> {
        let size = &self.cluster.spec.storage.size;
        let (member, pvc) = self.claims().find(|(_, pvc)| {
            let is_stuck = is_infeasible(pvc) || is_overdue(pvc, self.observed.at);
            is_stuck && is_smaller(pvc, size) && !needs_expansion(pvc, size)
        })?;
        let remedy = match &pvc.resize_error {
            Some(error) => format!(": {error}. Lower storage.size, or add capacity to the storage backend"),
            None => format!(". {}", overdue_remedy(pvc)),
        };
        let message = format!(
            "cannot expand the volumes to {}: {}{remedy}",
            size.0,
            describe_capacity(member, pvc)
        );
        Some(("VolumeNotChanged", message))
    }

    /// Returns true if the volumes of all desired members have at least the desired size.
    pub(super) fn are_volumes_expanded(&self) -> bool {
        let size = &self.cluster.spec.storage.size;
        let is_expanded = |pvc: &PvcInfo| pvc.capacity.is_some() && !is_smaller(pvc, size);
        self.members.iter().filter(|member| member.wanted).all(|member| {
            let pvc = self.observed.pvcs.get(&names::pvc(&member.id));
            pvc.is_some_and(is_expanded)
        })
    }

    fn claims(&self) -> impl Iterator<Item = (&MemberView<'_>, &PvcInfo)> {
        self.members.iter().filter_map(|member| {
            let pvc = self.observed.pvcs.get(&names::pvc(&member.id))?;
            Some((member, pvc))
        })
    }
}

/// Formats a member's volume capacity, as in `demo-a-0 (zone a) has 1.0 GiB`.
fn describe_capacity(member: &MemberView<'_>, pvc: &PvcInfo) -> String {
    let capacity = pvc.capacity.as_ref().and_then(crate::crd::Quantity::bytes);
    format!("{} has {}", member.label(), format_bytes(capacity.unwrap_or(0)))
}
