//! Gives every wait a deadline, and names the cause and the remedy for when it passes.
//!
//! The operator keeps nothing in memory, so `status.progress` records a summary of the work that is done, and the
//! time at which it last changed. Members that come and go do not change the summary.

use dynamo_core::types::digest_u64;
use jiff::Timestamp;

use super::{Planner, ReconcileState, Step, restarts::HINTS_WAIT_MAX_S};
use crate::{
    controller::{
        disruption::Obstacle,
        model::{
            members::{MemberState, MemberView, unreachable_k8s_node},
            objects::ContainerStatus,
        },
        names,
    },
    crd::{
        DynamoCluster, ProgressStatus,
        conditions::{truncate, truncate_to_second},
    },
};

/// The time without progress after which a cluster is `Stalled`.
pub const DEADLINE_S: i64 = 300;
/// The same while the members copy a partition, a volume is expanded, or an autoscaler adds a Kubernetes node.
const SLOW_DEADLINE_S: i64 = 1800;
/// The number of container restarts from which an unready member is in a crash loop.
const CRASH_LOOP_RESTARTS: i32 = 3;

/// The limit of the current wait, and the problem to report after it.
#[derive(Clone, Debug, PartialEq)]
pub struct Deadline {
    pub progress: ProgressStatus,
    pub limit_s: i64,
    pub reason: &'static str,
    /// The cause, if it is more specific than the message of `Reconciling`.
    pub cause: Option<String>,
    pub remedy: String,
}

/// Returns the progress for the status, which keeps its time if the summary is unchanged.
pub fn progress(source: &DynamoCluster, summary: &str, now: Timestamp) -> ProgressStatus {
    let state = format!("{:016x}", digest_u64(summary.as_bytes()));
    let old = source.status.as_ref().and_then(|status| status.progress.clone());
    old.filter(|old| old.state == state)
        .unwrap_or_else(|| ProgressStatus {
            state,
            since: truncate_to_second(now).to_string(),
        })
}

impl Planner<'_> {
    fn current_progress(&self) -> ProgressStatus {
        let rings = &self.cluster.rings;
        let known = self
            .source
            .status
            .as_ref()
            .and_then(|status| status.ring.as_ref());
        let epoch = rings.base.as_ref().map(|base| base.epoch.cast_signed());
        let change = rings.change.as_ref();
        let (mut outdated, mut suspect, mut departed_hints) = (0, 0, 0);
        for member in self.members {
            outdated += usize::from(self.difference_from_spec(member).is_some());
            if let Some(report) = member.report {
                suspect += u64::from(report.partitions_suspect);
                departed_hints += if member.counts_for_health() {
                    0
                } else {
                    report.hints
                };
            }
        }
        let bound = self.observed.pvcs.values().filter(|pvc| pvc.bound);
        let volumes: Vec<_> = bound.map(|pvc| (&pvc.uid, &pvc.capacity)).collect();
        let summary = (
            self.source.metadata.generation,
            epoch.or(known.map(|ring| ring.epoch)),
            change.map(|change| {
                (
                    change.ring.epoch,
                    &change.step,
                    change.pulled,
                    change.pulled_bytes >> 26,
                )
            }),
            (outdated, suspect, departed_hints),
            volumes,
        );
        let awaiting = if self.awaits_dead_member() {
            " awaiting"
        } else {
            ""
        };
        progress(self.source, &format!("{summary:?}{awaiting}"), self.observed.at)
    }

    fn awaits_dead_member(&self) -> bool {
        self.members
            .iter()
            .any(|member| self.cluster.rings.awaits(&member.id))
    }

    /// Returns the seconds since the last progress.
    pub(super) fn waited_s(&self) -> i64 {
        self.current_progress().waited_s(self.observed.at)
    }

    pub(super) fn deadline(&self, step: &Step, state: &ReconcileState) -> Deadline {
        let is_down = |member: &&MemberView| {
            member.counts_for_health()
                && member
                    .report
                    .is_none_or(|_| member.state == MemberState::Draining)
        };
        let down = self
            .members
            .iter()
            .filter(is_down)
            .min_by_key(|member| member.state);
        let fault = self.obstacles.iter().find(|obstacle| obstacle.is_fault());
        let is_copying = self.cluster.rings.change.is_some()
            || self
                .members
                .iter()
                .any(|member| member.in_ring && member.is_receiving_data());
        let limit_s = match state {
            _ if self.observed.is_scaling_up => SLOW_DEADLINE_S,
            ReconcileState::Progressing("VolumeLost", _) => {
                DEADLINE_S + i64::from(self.cluster.spec.storage.lost_after_seconds)
            }
            _ if down.is_some() || fault.is_some() => DEADLINE_S,
            ReconcileState::Progressing("VolumesGrowing", _) => SLOW_DEADLINE_S,
            _ if is_copying => SLOW_DEADLINE_S,
            // The members end this wait themselves, after days.
            ReconcileState::Progressing("RemovingPods", _) if self.awaits_dead_member() => i64::MAX,
            _ if self.undelivered_hints().is_some() => DEADLINE_S + HINTS_WAIT_MAX_S,
            _ => DEADLINE_S,
        };
        let (namespace, name) = (&self.cluster.namespace, &self.cluster.name);
        let status_command = format!("dynamoctl --cluster {namespace}/{name} status --all");
        let (reason, cause, remedy) = match (down, fault, step) {
            (Some(member), ..) => {
                let (reason, remedy) = self.diagnose(member);
                (reason, Some(Obstacle::NotServing(member).to_string()), remedy)
            }
            (None, Some(fault), _) => {
                let remedy = format!(
                    "Revert the last change of the spec if it is the cause. {status_command} shows the details"
                );
                ("MembersImpaired", Some(fault.to_string()), remedy)
            }
            (None, None, Step::Restart { pod, .. } | Step::Resize { pod, .. }) => {
                let remedy = format!(
                    "Look for another PodDisruptionBudget that selects it: kubectl -n {namespace} get pdb"
                );
                (
                    "EvictionBlocked",
                    Some(format!("pod {} cannot be evicted", pod.name)),
                    remedy,
                )
            }
            (None, None, _) => (
                "NoProgress",
                None,
                format!("{status_command} shows the members' view"),
            ),
        };
        Deadline {
            progress: self.current_progress(),
            limit_s,
            reason,
            cause: cause.map(|cause| truncate(cause, 600)),
            remedy,
        }
    }

    /// Returns the reason and the remedy for a member that does not respond or is shutting down.
    fn diagnose(&self, member: &MemberView<'_>) -> (&'static str, String) {
        let (kubectl, id) = (format!("kubectl -n {}", self.cluster.namespace), &member.id);
        let Some(pod) = member.pod else {
            return (
                "PodRefused",
                format!(
                    "{kubectl} describe statefulset {} shows the cause",
                    member.stateful_set
                ),
            );
        };
        let empty_volume = format!("{kubectl} delete --wait=false pvc/{} pod/{id}", names::pvc(id));
        // Suggest discarding a volume only while the other members have all of its data.
        let rebuild = match self.removal_blocker(member) {
            None => format!(". To rebuild the member on an empty volume, run {empty_volume}"),
            Some(_) => String::new(),
        };
        if let Some(host) = unreachable_k8s_node(self.observed, id, pod) {
            (
                "NodeUnreachable",
                format!("Bring {host} back, or run kubectl delete node {host}"),
            )
        } else if pod.gated {
            ("UnderRepair", "Restarts and ring changes wait for it".into())
        } else if pod.deleting {
            (
                "PodTerminating",
                format!("Check its finalizers and its kubelet: {kubectl} describe pod {id}"),
            )
        } else if pod.k8s_node.is_none() {
            let remedy = format!(
                "Add or uncordon a Kubernetes node that fits, or revert the last change of the spec{rebuild}"
            );
            ("PodUnschedulable", remedy)
        } else if pod.restarts >= CRASH_LOOP_RESTARTS && !pod.ready {
            let remedy = format!(
                "{kubectl} logs {id} --previous shows the cause. Correct or revert the spec{rebuild}"
            );
            ("CrashLoop", remedy)
        } else if member.state == MemberState::Pending {
            (
                "PodCannotStart",
                format!("{kubectl} describe pod {id} shows the cause"),
            )
        } else {
            let remedy =
                "Allow the operator to reach port 7702 of the pod, or revert the last change of the spec";
            ("MemberUnreachable", remedy.into())
        }
    }

    /// Reports a member that has kept crashing for [`DEADLINE_S`]. Its brief runs can look like progress.
    pub(super) fn crash_loop(&self) -> Option<(&'static str, String)> {
        let member = self.members.iter().find(|member| {
            member.pod.is_some_and(|pod| {
                let is_overdue = |since| self.observed.at.duration_since(since).as_secs() >= DEADLINE_S;
                let is_stopped = matches!(pod.container, ContainerStatus::Stopped(_));
                pod.restarts >= CRASH_LOOP_RESTARTS && is_stopped && pod.ready_since.is_some_and(is_overdue)
            })
        })?;
        let (reason, remedy) = self.diagnose(member);
        let cause = truncate(Obstacle::NotServing(member).to_string(), 500);
        Some((reason, format!("{cause}. {remedy}")))
    }
}
