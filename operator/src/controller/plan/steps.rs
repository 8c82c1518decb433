//! Plans the steps around ring changes: proposing a ring, removing the pods and zones that have left it, and
//! replacing lost or evacuated volumes.

use dynamo_proto::admin as pb;

use super::{
    Planner, ReconcileState, Replacement, Step, combine_problems, proposers, stuck_pods::group_messages,
};
use crate::{
    controller::{
        capacity,
        message::{format_bytes, format_list},
        model::{
            members::{MemberState, MemberView},
            objects::{ContainerStatus, ObjectVersion, PodInfo, VolumeLoss},
            observed::Preview,
            rings::RingChange,
        },
        names,
        ring_change::{self, NextRing},
        validate::can_remove_pod,
    },
    crd::{WhenLost, conditions::truncate},
};

/// The action for a member whose volume is lost.
enum LostVolumeAction {
    /// Replace the volume.
    Replace(Replacement),
    /// Do not replace the lost volume yet, for the given reason.
    Wait(String),
    /// Replace the lost volume only after an administrator's decision. Holds the reason and the command to
    /// run.
    Manual(String),
}

impl Planner<'_> {
    /// Returns the combined reason and message of the problems that block the spec until an administrator
    /// intervenes.
    pub(super) fn blocked(&self) -> Option<(&'static str, String)> {
        let urgent = self.urgent_problem();
        // Other problems take precedence over `MembersNeedHelp`, because the remedy for a full disk may
        // itself be blocked, by a missing approval or by a volume that cannot be expanded.
        if urgent
            .as_ref()
            .is_some_and(|(reason, _)| *reason != "MembersNeedHelp")
        {
            return urgent;
        }
        let ring = match (self.change, self.preview) {
            (NextRing::Blocked(reason, message), _) => Some((*reason, message.clone())),
            (NextRing::Propose(_), Some(Ok(preview))) if !preview.plan.unchanged => {
                match self.rejection(preview) {
                    None => return urgent,
                    objection => objection,
                }
            }
            _ => None,
        };
        let others = [
            self.retained_lost_volume(),
            self.rejected_pods(),
            self.no_such_zone(),
            self.cannot_start(),
            self.crash_loop(),
            self.stranded_volumes(),
            self.no_volume(),
            self.failed_expansion(),
            self.stuck_resize(),
        ];
        combine_problems(ring.into_iter().chain(others.into_iter().flatten())).or(urgent)
    }

    /// Returns the reason and message if a previewed ring must not be proposed.
    fn rejection(&self, preview: &Preview) -> Option<(&'static str, String)> {
        capacity::shortfall(self.cluster, self.observed, self.members, preview)
            .or_else(|| ring_change::rejection_reason(self.cluster, preview))
    }

    /// Returns the condition reason and message for a lost volume that the operator does not replace without
    /// an administrator's decision, if there is one.
    fn retained_lost_volume(&self) -> Option<(&'static str, String)> {
        let manual = |(_, action)| match action {
            LostVolumeAction::Manual(reason) => Some(("VolumeLost", reason)),
            LostVolumeAction::Replace(_) | LostVolumeAction::Wait(_) => None,
        };
        self.lost().find_map(manual)
    }

    /// Reports pods that Kubernetes cannot create because a quota, an admission webhook or a security policy
    /// rejects them.
    fn rejected_pods(&self) -> Option<(&'static str, String)> {
        let is_rejected = |member: &&MemberView| {
            member.state == MemberState::Absent && self.observed.pod_creation_errors.contains_key(&member.id)
        };
        let members: Vec<&MemberView> = self.members.iter().filter(is_rejected).collect();
        (!members.is_empty()).then(|| ("PodRefused", group_messages(&members)))
    }

    /// Plans the proposal of the ring that the spec requires. Returns `None` if the latest ring already
    /// matches, or the change is blocked, unapproved or not previewed yet. The proposal immediately
    /// supersedes any transition in progress.
    pub(super) fn commit(&self) -> Option<(Step, ReconcileState)> {
        let NextRing::Propose(target) = self.change else {
            return None;
        };
        let preview = self.preview?.as_ref().ok()?;
        let is_rejected = self.rejection(preview).is_some();
        if preview.target != *target || preview.plan.unchanged || is_rejected {
            return None;
        }
        let mut nodes = proposers(self.members);
        nodes.sort_by_key(|(member, _)| *member != preview.member);
        let plan = &preview.plan;
        let reason = ring_change::summary(plan);
        let step = Step::Commit {
            nodes,
            request: pb::CommitRequest {
                target: Some(target.clone()),
                expected_epoch: plan.expected_epoch,
                expected_hash: plan.ring.as_ref().map_or(0, |ring| ring.hash),
            },
            reason: reason.clone(),
        };
        Some((step, ReconcileState::Progressing("ProposingRing", reason)))
    }

    /// Plans to give one member an empty volume and a new pod: an evacuated member that no ring lists any
    /// more, or else a member whose volume is lost. Returns `None` if no member qualifies.
    pub(super) fn replace(&self) -> Option<(Step, ReconcileState)> {
        let evacuated = self
            .members
            .iter()
            .filter(|member| member.is_evacuating())
            .find_map(|member| self.evacuation_replacement(member));
        let lost = || {
            self.lost().find_map(|(_, action)| match action {
                LostVolumeAction::Replace(replacement) => Some(replacement),
                LostVolumeAction::Wait(_) | LostVolumeAction::Manual(_) => None,
            })
        };
        let replacement = evacuated.or_else(lost)?;
        let reason = if replacement.lost {
            "ReplacingVolume"
        } else {
            "Evacuated"
        };
        let state = ReconcileState::Progressing(reason, replacement.reason.clone());
        Some((Step::Replace(replacement), state))
    }

    /// Returns true if the member's evacuation is complete and its pod is waiting to be recreated.
    pub(super) fn is_evacuated(&self, member: &MemberView<'_>) -> bool {
        member.wanted
            && !member.listed
            && member.pod.is_some_and(|pod| pod.evacuate)
            && can_remove_pod(self.observed, &self.cluster.rings, &member.id)
    }

    fn evacuation_replacement(&self, member: &MemberView<'_>) -> Option<Replacement> {
        let pod = member.pod.filter(|_| self.is_evacuated(member))?;
        if self.recovery_in_progress(member).is_some() {
            return None;
        }
        Some(Replacement {
            member: member.id.clone(),
            pvc: self.pvc_to_delete(&member.id),
            pod: Some(ObjectVersion::new(&pod.uid, &pod.resource_version)),
            lost: false,
            reason: format!(
                "{} is evacuated: its data has moved to other members. The operator replaces its PVC and \
                 pod, and it rejoins with an empty volume",
                member.label()
            ),
        })
    }

    fn pvc_to_delete(&self, member: &str) -> Option<ObjectVersion> {
        let pvc = self.observed.pvcs.get(&names::pvc(member))?;
        (!pvc.deleting).then(|| ObjectVersion::new(&pvc.uid, &pvc.resource_version))
    }

    /// Returns the members whose volumes are confirmed lost, each with the action to take.
    fn lost(&self) -> impl Iterator<Item = (&MemberView<'_>, LostVolumeAction)> {
        // A member that has left needs no new volume.
        let members = self.members.iter().filter(|member| member.counts_for_health());
        members.filter_map(|member| {
            let loss = self.lost_volume(member)?;
            Some((member, self.lost_volume_action(member, &loss)))
        })
    }

    pub(super) fn lost_volume(&self, member: &MemberView<'_>) -> Option<VolumeLoss> {
        let is_unscheduled = |pod: &&PodInfo| !pod.deleting && !pod.gated && pod.k8s_node.is_none();
        let pod = member.pod.filter(is_unscheduled)?;
        pod.unscheduled_since?;
        let stopped = matches!(pod.container, ContainerStatus::Stopped(_));
        let pvc = self.observed.pvcs.get(&names::pvc(&member.id));
        match pvc {
            _ if !stopped => None,
            // An interrupted replacement leaves a pod without a PVC.
            None => Some(VolumeLoss::permanent("its PVC no longer exists")),
            // No scheduled pod uses the PVC, so nothing prevents its deletion.
            Some(pvc) if pvc.deleting => Some(VolumeLoss::permanent("its PVC is being deleted")),
            // Not every provisioner releases an unbound PVC from a deleted Kubernetes node.
            Some(pvc) if pvc.pending => {
                let host = pvc.selected_node.as_ref()?;
                let nodes = self.observed.k8s_nodes.as_ref()?;
                nodes.iter().all(|node| node.name != *host).then(|| {
                    VolumeLoss::permanent(format!(
                        "its PVC waits for a volume on Kubernetes node {host}, which no longer exists"
                    ))
                })
            }
            Some(pvc) => pvc.lost.clone(),
        }
    }

    fn lost_volume_action(&self, member: &MemberView<'_>, loss: &VolumeLoss) -> LostVolumeAction {
        let storage = &self.cluster.spec.storage;
        let (label, reason) = (member.label(), &loss.reason);
        let manual_command = format!(
            "kubectl -n {namespace} delete --wait=false pvc/{} pod/{}",
            names::pvc(&member.id),
            member.id,
            namespace = self.cluster.namespace
        );
        if storage.when_lost == WhenLost::Keep {
            return LostVolumeAction::Manual(format!(
                "{label}: {reason}, and storage.whenLost is Keep. To give the member an empty volume, run \
                 {manual_command}"
            ));
        }
        let Some((pod, since)) = member.pod.and_then(|pod| Some((pod, pod.unscheduled_since?))) else {
            return LostVolumeAction::Wait(format!("{label}: {reason}"));
        };
        let waited = self.observed.at.duration_since(since).as_secs();
        let grace_s = i64::from(storage.lost_after_seconds);
        if waited < grace_s {
            // Report the start time instead of a countdown, which would change the status on every pass.
            return LostVolumeAction::Wait(format!(
                "{label}: {reason}. The operator replaces the volume if the pod is still unschedulable \
                 {grace_s} s after {since}"
            ));
        }
        // A volume that no longer exists is not a replica, so replacing it is always safe. A disk that may
        // return could hold one of the last two intact replicas.
        let needed = if loss.may_return {
            self.removal_blocker(member)
        } else {
            None
        };
        if let Some(needed) = needed.filter(|_| member.listed) {
            let message = format!(
                "{label}: {reason}. Its data may still be intact, so the operator keeps the volume: {needed}"
            );
            if !self.would_deadlock(member) {
                return LostVolumeAction::Wait(message);
            }
            return LostVolumeAction::Manual(format!(
                "{message}. Waiting will not resolve this: bring the Kubernetes node back under the same \
                 name. Only if its disk is permanently lost, run {manual_command}"
            ));
        }
        LostVolumeAction::Replace(Replacement {
            member: member.id.clone(),
            pvc: self.pvc_to_delete(&member.id),
            pod: Some(ObjectVersion::new(&pod.uid, &pod.resource_version)),
            lost: true,
            reason: format!(
                "{label}: {reason}. The member gets an empty volume and recovers its data from the other \
                 members"
            ),
        })
    }

    /// Plans the deletion of the StatefulSet of a zone that was removed from the spec, after all of its
    /// members have left the ring. Returns `None` if there is no such zone.
    pub(super) fn remove_zone(&self) -> Option<(Step, ReconcileState)> {
        let mut zones = self.cluster.zones.iter();
        let (zone, set) = zones.find_map(|zone| {
            let set = self.observed.stateful_sets.get(&zone.layout.stateful_set);
            set.filter(|_| zone.layout.leaving && zone.pods == 0)
                .map(|set| (zone, set))
        })?;
        let step = Step::RemoveZone {
            stateful_set: zone.layout.stateful_set.clone(),
            uid: set.uid.clone(),
            resource_version: set.resource_version.clone(),
        };
        let message = format!(
            "all members of zone {:?} have left the ring. The operator deletes the zone's StatefulSet; the \
             volumes are retained",
            zone.layout.zone
        );
        Some((step, ReconcileState::Progressing("RemovingZone", message)))
    }

    /// Returns the `Progressing` state of a cluster that is waiting for a volume repair, a lost volume or a
    /// ring change, or `None` if it is waiting for none of these.
    pub(super) fn waiting_state(&self) -> Option<ReconcileState> {
        if let Some(Err(state)) = self.repair() {
            return Some(state);
        }
        if let Some((_, LostVolumeAction::Wait(cause) | LostVolumeAction::Manual(cause))) = self.lost().next()
        {
            return Some(ReconcileState::Progressing("VolumeLost", truncate(cause, 900)));
        }
        if let Some(change) = &self.cluster.rings.change {
            return Some(ReconcileState::Progressing("RingChanging", self.progress(change)));
        }
        match (self.change, self.preview) {
            (NextRing::Wait(reason, message), _) => {
                Some(ReconcileState::Progressing(reason, message.clone()))
            }
            (NextRing::Propose(_), Some(Err(cause))) => {
                let message = format!("the ring has to change, but no member could plan the change: {cause}");
                Some(ReconcileState::Progressing(
                    "ProposingRing",
                    truncate(message, 900),
                ))
            }
            _ => None,
        }
    }

    fn progress(&self, change: &RingChange) -> String {
        let label = |id: &String| {
            let member = self.members.iter().find(|member| member.id == *id);
            member.map_or_else(
                || id.clone(),
                |member| match member.message.as_str() {
                    "" => member.label(),
                    reason => format!("{}: {reason}", member.label()),
                },
            )
        };
        let pending_members: Vec<String> = change.waits_for.iter().map(label).collect();
        let activity = match change.step.as_str() {
            "known" => "to learn the new ring and to finish older requests",
            "synced" => "to copy their new partitions",
            "reading" => "to switch reads to the new ring",
            other => other,
        };
        let message = format!(
            "the transition to ring {} is in progress; waiting for {} {activity}; {} of {} partitions copied{}{}",
            change.ring.epoch,
            if pending_members.is_empty() {
                "its members".to_owned()
            } else {
                format_list(pending_members.iter().map(String::as_str))
            },
            change.pulled,
            change.pulls,
            match [change.pulled_bytes, change.pulled_bytes_per_s] {
                [_, 0] => String::new(),
                [bytes, rate] => format!(" ({} at {}/s)", format_bytes(bytes), format_bytes(rate)),
            },
            match change.minutes_left {
                None => String::new(),
                Some(1) => ", less than a minute left".to_owned(),
                Some(minutes) => format!(", about {minutes} minutes left"),
            }
        );
        truncate(message, 900)
    }

    /// Reports pods of removed members that are still terminating. If there are none, reports volume
    /// expansion or a steady cluster.
    fn terminating_pods(&self) -> ReconcileState {
        let known = |pod: &&String| self.members.iter().any(|member| member.id == **pod);
        let pods = self.observed.pods.keys();
        let terminating: Vec<&str> = pods.filter(|pod| !known(pod)).map(String::as_str).collect();
        if terminating.is_empty() {
            return self
                .expanding()
                .or_else(|| self.recreating_stateful_set())
                .unwrap_or(ReconcileState::Steady);
        }
        let message = format!(
            "members have left the ring, and their pods are stopping: {}. Their volumes are retained",
            format_list(terminating.into_iter())
        );
        ReconcileState::Progressing("RemovingPods", message)
    }

    /// Reports members that have left the ring but still have pods. A pod is removed once a majority confirms
    /// the departure and its hints are delivered.
    pub(super) fn departed_members(&self) -> ReconcileState {
        let departed: Vec<&MemberView> = self
            .members
            .iter()
            .filter(|member| !member.counts_for_health())
            .collect();
        let Some(first) = departed.first() else {
            return self.terminating_pods();
        };
        let hints = first.report.map_or(0, |report| report.hints);
        let message = if self.cluster.rings.awaits(&first.id) {
            format!(
                "{} was declared dead, and keeps its pod so that it can hand off its writes if it returns. If its \
                 disk is destroyed, run: dynamoctl --cluster {}/{} forget {}",
                first.label(),
                self.cluster.namespace,
                self.cluster.name,
                first.id
            )
        } else if hints > 0 {
            format!(
                "{} has left the ring, but still stores {hints} hints for other members. Its pod is \
                 removed after they are delivered",
                first.label()
            )
        } else {
            format!(
                "{} and {} more appear to have left the ring. Their pods are removed once a majority of \
                 the ring confirms this and no member disagrees",
                first.label(),
                departed.len() - 1
            )
        };
        ReconcileState::Progressing("RemovingPods", message)
    }
}
