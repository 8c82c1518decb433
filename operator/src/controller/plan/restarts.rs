//! Plans rolling restarts and in-place resizes of outdated pods, one pod at a time, and takes pods out of
//! service for volume repair.

use std::{cmp::Ordering, collections::BTreeSet};

use k8s_openapi::api::apps::v1::StatefulSet;

use super::{Planner, PodVersion, ReconcileState, Step};
use crate::{
    controller::{
        disruption,
        model::{
            members::{MemberState, MemberView},
            objects::{ContainerStatus, PodInfo, StatefulSetInfo, template_annotation, template_hash},
            resize::ResizeStage,
        },
        names,
    },
    crd::conditions::truncate,
    ring,
};

/// The reason why a pod is outdated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outdated {
    /// The pod must be recreated from the current template.
    Template,
    /// Only the CPU and memory differ, which can be changed in place. Holds the hash of the desired values.
    Resources(String),
    /// The pod's PVC was deleted, so the pod needs a new volume.
    Volume,
}

/// Maximum time, in seconds after the last pod became ready, for which undelivered hints delay the next
/// restart. The limit is needed because some hints are for members that stay down, and under load there are
/// always some hints.
pub(super) const HINTS_WAIT_MAX_S: i64 = 300;

impl Planner<'_> {
    /// Plans the restart or in-place resize of the next running pod that differs from the spec, if stopping
    /// it is [safe](disruption). Returns `None` if no pod can be updated now, as during a ring
    /// transition, which would have to wait for each restart.
    pub(super) fn restart(&self) -> Option<(Step, ReconcileState)> {
        let is_stranded = |member: &MemberView| member.counts_for_health() && self.is_stranded(member);
        if self.cluster.rings.change.is_some() || self.members.iter().any(is_stranded) {
            return None;
        }
        let outdated: Vec<(&MemberView, Outdated)> = self
            .members
            .iter()
            .filter(|member| member.in_ring && !member.is_evacuating())
            .filter_map(|member| Some((member, self.pending_update(member)?)))
            .collect();
        // A recovering member goes first: the new pod may fix its problem, and its restart does not reduce
        // availability.
        let is_recovering = |(member, _): &&(&MemberView, Outdated)| member.state == MemberState::Recovering;
        let (next, update) = outdated.iter().find(is_recovering).or(outdated.first())?;
        let is_safe = match next.state {
            MemberState::Recovering => disruption::can_stop(&self.obstacles, &[next]),
            _ => self.obstacles.is_empty(),
        };
        if !is_safe || !self.have_same_ring() || self.undelivered_hints().is_some() {
            return None;
        }
        // If R or W equals N, every restart loses quorum. In that case restart anyway and report the impact.
        let needed = self.cluster.quorum_needed();
        let lost = self
            .ring
            .map(|ring| ring::partitions_without_quorum(ring, needed, |id| id != next.id))?;
        let cost = match lost {
            0 => "every partition keeps its quorum".to_owned(),
            lost if needed == self.ring.map_or(0, |ring| ring.ring().factor()) => {
                format!(
                    "{lost} partitions lose their quorum until the pod is back, because the read or write \
                     quorum equals replication.factor"
                )
            }
            _ => return None,
        };
        let (version, label) = (version(next)?, next.label());
        if *update == Outdated::Volume {
            let reason = format!(
                "restarting {label} with an empty volume, because its PVC {} was deleted. It will recover \
                 its data from the other members. Volumes still to replace: {}",
                names::pvc(&next.id),
                self.cluster.deleted_pvc_members.len()
            );
            let step = Step::Restart {
                pod: version,
                reason: reason.clone(),
            };
            return Some((step, ReconcileState::Progressing("ClaimsTerminating", reason)));
        }
        let Outdated::Resources(hash) = update else {
            let reason = format!("pods still to restart: {}; {cost}", outdated.len());
            return restart_step(next, &reason);
        };
        let mut message =
            format!("resizing {label} to the CPU and memory of the spec, in place if Kubernetes allows it");
        let wanted = self.cluster.spec.resources.limits.memory.as_ref();
        let limits = wanted.zip(next.pod?.memory_limit.as_ref());
        if limits.is_some_and(|(wanted, actual)| wanted.compare(actual) == Some(Ordering::Greater)) {
            message += ". The page cache uses the higher memory limit at once, but the node raises its own \
                        memory budget only after its next restart";
        }
        let step = Step::Resize {
            pod: version,
            hash: hash.clone(),
            reason: message.clone(),
        };
        Some((step, ReconcileState::Progressing("RollingRestart", message)))
    }

    /// Plans the eviction of a pod whose PVC is annotated for repair, if every partition keeps its quorum
    /// without the pod. A scheduling gate then holds back the replacement pod:
    /// <https://kubernetes.io/docs/concepts/scheduling-eviction/pod-scheduling-readiness/>
    ///
    /// Returns `Some(Err(state))` if the eviction has to wait.
    pub(super) fn repair(&self) -> Option<Result<(Step, ReconcileState), ReconcileState>> {
        let member = self.members.iter().find(|member| {
            let gated = self.observed.stateful_sets.get(member.stateful_set);
            let gated = gated.is_some_and(|set| set.gated && set.current);
            gated && self.is_under_repair(member) && member.pod.is_some_and(|pod| !pod.gated && !pod.deleting)
        })?;
        self.ring?;
        let label = member.label();
        // A ready pod that the operator cannot reach may still be serving clients and peers.
        let is_running = matches!(member.state, MemberState::Valid | MemberState::Recovering)
            || member.pod.is_some_and(|pod| pod.ready);
        if let Some(reason) = self
            .removal_blocker(member)
            .filter(|_| is_running || self.has_deleted_pvc(member))
        {
            let reason = truncate(format!("{label} cannot be repaired now: {reason}"), 900);
            return Some(Err(ReconcileState::Progressing("RepairWaits", reason)));
        }
        let reason = format!("stopping {label} so that its volume can be repaired");
        let step = Step::Restart {
            pod: version(member)?,
            reason: reason.clone(),
        };
        Some(Ok((step, ReconcileState::Progressing("Repairing", reason))))
    }

    /// Plans to remove the scheduling gate from pods whose volumes are not, or no longer, under repair, so
    /// that the pods can start. Returns `None` if there are no such pods.
    pub(super) fn remove_gates(&self) -> Option<(Step, ReconcileState)> {
        let gated = self
            .members
            .iter()
            .filter(|member| member.pod.is_some_and(|pod| pod.gated));
        let ready = gated.filter(|member| !self.is_under_repair(member));
        let pods: Vec<PodVersion> = ready.filter_map(version).collect();
        let first = pods.first()?;
        let reason = format!(
            "removing the scheduling gate from {} and {} more pods, whose volumes are not under repair, so \
             that they can start",
            first.name,
            pods.len() - 1
        );
        Some((
            Step::RemoveGates(pods),
            ReconcileState::Progressing("WaitingForPods", reason),
        ))
    }

    fn is_under_repair(&self, member: &MemberView) -> bool {
        let pvc = self.observed.pvcs.get(&names::pvc(&member.id));
        pvc.is_some_and(|pvc| pvc.repair)
    }

    /// Plans the restart of a pod that differs from the spec and whose container Kubernetes reports as not
    /// running, if there is one. This does not reduce availability, and without it a cluster could never
    /// recover from a bad image.
    pub(super) fn restart_stopped(&self) -> Option<(Step, ReconcileState)> {
        let stopped = |member: &&MemberView| {
            let stopped = |pod: &PodInfo| !pod.gated && matches!(pod.container, ContainerStatus::Stopped(_));
            member.pod.is_some_and(stopped)
        };
        let next = self
            .members
            .iter()
            .filter(stopped)
            // If the PVC was deleted, restarting the pod also destroys the volume's data.
            .filter(|member| !self.has_deleted_pvc(member) || self.may_be_emptied(member))
            .find(|member| {
                let another_volume = self.ring.is_some() && self.has_deleted_pvc(member);
                another_volume || (self.outdated(member).is_some() && !self.is_stranded(member))
            })?;
        restart_step(next, "its container is not running")
    }

    /// Returns the reason why the next restart is delayed.
    pub(super) fn restart_delay_reason(&self) -> String {
        if let Some(obstacle) = self.obstacles.first() {
            return format!("the next pod restarts once all members serve and reach each other: {obstacle}");
        }
        match self.undelivered_hints() {
            Some(hints) => format!(
                "the next pod restarts after the other members have delivered {hints} hints (writes stored \
                 for a member that was down), or {HINTS_WAIT_MAX_S} s after the last pod became ready"
            ),
            None => "waiting until the next pod can be restarted safely".into(),
        }
    }

    /// Returns the number of undelivered hints (writes stored for a member that was down) that delay the next
    /// pod restart. Returns `None` if there are none, or `HINTS_WAIT_MAX_S` after the last change of a pod's
    /// readiness.
    pub(super) fn undelivered_hints(&self) -> Option<u64> {
        let hints: u64 = self
            .members
            .iter()
            .filter_map(|member| member.report)
            .fold(0, |sum, report| sum.saturating_add(report.hints));
        let pods = self.members.iter().filter_map(|member| member.pod?.ready_since);
        let waited = self.observed.at.duration_since(pods.max()?).as_secs();
        (hints > 0 && waited < HINTS_WAIT_MAX_S).then_some(hints)
    }

    /// Returns the update that the member's pod needs. If its PVC was deleted, any restart empties the
    /// volume, so this returns `Outdated::Volume` if that is safe and `None` otherwise.
    pub(super) fn pending_update(&self, member: &MemberView) -> Option<Outdated> {
        if self.has_deleted_pvc(member) {
            return self.may_be_emptied(member).then_some(Outdated::Volume);
        }
        self.outdated(member)
    }

    fn may_be_emptied(&self, member: &MemberView) -> bool {
        let never_served = self.ring.is_none() && !self.has_had_ring();
        never_served || (self.manual_procedure().is_none() && self.removal_blocker(member).is_none())
    }

    /// Returns the reason why the member's pod needs a restart or resize to match its StatefulSet's template.
    /// Returns `None` if the pod is up to date, or while that template is itself out of date, because a
    /// replacement pod would be outdated too.
    pub(super) fn outdated(&self, member: &MemberView) -> Option<Outdated> {
        member.pod.filter(|pod| !pod.deleting)?;
        let set = self.observed.stateful_sets.get(member.stateful_set)?;
        self.difference_from_spec(member).filter(|_| {
            self.desired_set(member)
                .is_some_and(|wanted| has_template(set, wanted))
        })
    }

    /// Returns the image of the desired template if all desired members serve with that template. The pods' own
    /// images may have been rewritten by an admission webhook.
    pub(super) fn served_image(&self) -> Option<String> {
        let is_current = |member: &MemberView| {
            let wanted = self.desired_set(member).and_then(template_hash);
            member.state == MemberState::Valid && member.pod.is_some_and(|pod| pod.template_hash == wanted)
        };
        let are_current = self.members.iter().filter(|member| member.wanted).all(is_current);
        StatefulSetInfo::from(self.desired.stateful_sets.first().filter(|_| are_current)?).image
    }

    fn desired_set(&self, member: &MemberView) -> Option<&StatefulSet> {
        let mut sets = self.desired.stateful_sets.iter();
        sets.find(|set| set.metadata.name.as_deref() == Some(member.stateful_set))
    }

    /// Returns the update that the member's pod needs to match the spec, whatever the current template of its
    /// StatefulSet.
    pub(super) fn difference_from_spec(&self, member: &MemberView) -> Option<Outdated> {
        let (pod, wanted) = (member.pod?, self.desired_set(member)?);
        let hash = template_hash(wanted)?;
        let zone = self.cluster.zone_of(member.stateful_set)?;
        let restart_requested = zone.is_restart_pending(pod);
        // Another Kubernetes node may be large enough for the replacement.
        let resize = pod.resize.as_ref();
        let is_infeasible = resize.is_some_and(|resize| resize.stage == ResizeStage::Infeasible);
        if restart_requested || is_infeasible || pod.template_hash.as_ref() != Some(&hash) {
            return Some(Outdated::Template);
        }
        let resources = template_annotation(wanted, names::RESOURCES_HASH)?;
        if pod.resources_hash.as_ref() == Some(&resources) {
            None
        } else if self.is_memory_limit_lowered(pod) {
            Some(Outdated::Template)
        } else {
            Some(Outdated::Resources(resources))
        }
    }

    /// Returns true if the spec lowers the pod's memory limit or sets its first one. That needs a restart: a
    /// node derives its memory budget from the limit at startup, and the kubelet does not apply a limit below
    /// the current usage, which includes the page cache.
    fn is_memory_limit_lowered(&self, pod: &PodInfo) -> bool {
        let wanted = self.cluster.spec.resources.limits.memory.as_ref();
        wanted.is_some_and(|wanted| {
            let order = pod
                .memory_limit
                .as_ref()
                .and_then(|actual| wanted.compare(actual));
            order.is_none_or(Ordering::is_lt)
        })
    }

    /// Returns true if a StatefulSet's pod template is being updated, which will make its pods outdated, or
    /// if outdated pods are waiting for their StatefulSet to be recreated.
    pub(super) fn are_templates_changing(&self) -> bool {
        self.desired.template_error.is_none()
            && self.desired.stateful_sets.iter().any(|wanted| {
                let name = wanted.metadata.name.as_deref().unwrap_or_default();
                if let Some(found) = self.observed.stateful_sets.get(name) {
                    return !has_template(found, wanted);
                }
                let members = self.members.iter().filter(|member| member.stateful_set == name);
                members.filter_map(|member| member.pod).any(|pod| {
                    self.cluster
                        .zone_of(name)
                        .is_some_and(|zone| zone.is_restart_pending(pod))
                        || pod.template_hash != template_hash(wanted)
                        || pod.resources_hash != template_annotation(wanted, names::RESOURCES_HASH)
                })
            })
    }

    fn have_same_ring(&self) -> bool {
        let listed = self.members.iter().filter(|member| member.in_ring);
        listed.map(MemberView::ring).collect::<BTreeSet<_>>().len() == 1
    }
}

/// Returns true if the StatefulSet controller creates pods from the template of `wanted`.
fn has_template(set: &StatefulSetInfo, wanted: &StatefulSet) -> bool {
    set.current
        && set.template_hash == template_hash(wanted)
        && set.resources_hash == template_annotation(wanted, names::RESOURCES_HASH)
}

pub(super) fn restart_step(member: &MemberView, reason: &str) -> Option<(Step, ReconcileState)> {
    let message = format!(
        "restarting {} with the latest image and configuration: {reason}",
        member.label()
    );
    let step = Step::Restart {
        pod: version(member)?,
        reason: message.clone(),
    };
    Some((step, ReconcileState::Progressing("RollingRestart", message)))
}

fn version(member: &MemberView) -> Option<PodVersion> {
    let pod = member.pod?;
    Some(PodVersion {
        name: member.id.clone(),
        uid: pod.uid.clone(),
        resource_version: pod.resource_version.clone(),
    })
}
