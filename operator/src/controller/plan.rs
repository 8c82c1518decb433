//! Compares the desired and the observed state, and chooses one safe next [`Step`]. Performs no I/O.
//!
//! A missing, failed or empty response never justifies an irreversible action. The planner waits instead.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use dynamo_core::{mutant, ring::Placement};
use dynamo_proto::admin as pb;

use super::{
    build::Desired,
    disruption::{self, Obstacle},
    layout,
    message::format_list,
    model::{
        cluster::ValidatedCluster,
        members::{MemberState, MemberView},
        objects::{K8sNode, ObjectVersion},
        observed::{Observed, Preview},
    },
    names,
    ring_change::NextRing,
    topology::Topology,
};
use crate::crd::{DynamoCluster, conditions::truncate};

pub mod auto_expand;
pub mod deadline;
mod intervention;
mod joins;
mod local_volumes;
mod old_members;
mod resizes;
mod restarts;
mod reverts;
mod safety;
mod steps;
mod stuck_pods;
mod volumes;

/// The planner's decision for one pass, and the state on which it is based.
#[derive(Clone, Debug)]
pub struct Plan<'a> {
    /// The single disruptive action of this pass, or [`Step::Idle`].
    pub step: Step,
    pub state: ReconcileState,
    /// The state of every member that needs a pod, ordered by zone and ordinal.
    pub members: Vec<MemberView<'a>>,
    /// The observed ring, if it belongs to this cluster.
    pub ring: Option<Arc<Placement>>,
    /// The ring change that the spec requires, if any.
    pub change: NextRing,
    /// Reason and message of the problems that block part of the spec until an administrator intervenes.
    /// Other reconciliation work continues.
    pub blocked: Option<(&'static str, String)>,
    /// True if all volumes have the size that the spec requests.
    pub volumes_expanded: bool,
    /// The decisions of `storage.autoExpand`. Expansion is not disruptive, so it is independent of `step`.
    pub volumes: Vec<auto_expand::VolumePlan>,
    /// Reason and message of a problem that needs manual intervention and is reported even while the cluster
    /// is paused.
    pub urgent: Option<(&'static str, String)>,
    /// The fields that users have added directly to pod templates, each as a StatefulSet's name and a path.
    pub added_fields: Vec<String>,
    /// The limit of the current wait. Applies only while the cluster is reconciling.
    pub deadline: deadline::Deadline,
    /// True if any one member can be stopped.
    pub is_healthy: bool,
    /// The faulty ring member that `step` restarts. The disruption budget must allow that.
    pub exempt: Option<String>,
    /// The image of the desired pod template, if all desired members serve with that template.
    pub served_image: Option<String>,
}

/// An action that changes the cluster. A pass takes at most one.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Take no disruptive action in this reconciliation pass.
    Idle,
    /// Initialize the cluster: record its id and zones in annotations on the DynamoCluster. No other object
    /// is created before this step.
    Initialize,
    /// Create the cluster's first ring, through a Bootstrap call to one node.
    Bootstrap(NodeRequest<pb::BootstrapRequest>),
    /// Assign a cluster id, member id and zone to unassigned nodes.
    Join(Vec<NodeRequest<pb::JoinRequest>>),
    /// Evict a pod, so that its StatefulSet recreates it from the latest template.
    Restart { pod: PodVersion, reason: String },
    /// Resize a pod to the CPU and memory of the spec. Falls back to a restart if Kubernetes cannot resize
    /// the pod in place.
    Resize {
        pod: PodVersion,
        /// Hash of the new CPU and memory settings.
        hash: String,
        reason: String,
    },
    /// Remove the scheduling gate from these pods, so that they can start.
    RemoveGates(Vec<PodVersion>),
    /// Propose a ring. The nodes are tried in order until one accepts the proposal.
    Commit {
        /// Ids and addresses of the members to send the ring proposal to, starting with the member that
        /// computed its preview.
        nodes: Vec<(String, IpAddr)>,
        request: pb::CommitRequest,
        reason: String,
    },
    /// Accept possible data loss, so that all members resume with the data that remains. The nodes are tried
    /// in order until one accepts the request.
    AcceptLoss {
        /// Ids and addresses of the members through which to accept the data loss, in the order in which they
        /// are tried.
        nodes: Vec<(String, IpAddr)>,
        /// The nodes' description of the acknowledged writes that may be lost, for the log and the Kubernetes
        /// event.
        reason: String,
    },
    /// Delete a member's PVC and then its pod, so that both are recreated with an empty volume.
    Replace(Replacement),
    /// Delete the StatefulSet of a zone whose members have all left the ring.
    RemoveZone {
        stateful_set: String,
        /// UID of the observed StatefulSet, a precondition of the deletion.
        uid: String,
        /// Resource version of the observed StatefulSet, a precondition of the deletion.
        resource_version: String,
    },
}

/// The observed version of a pod. A step uses it as a precondition, so that the step fails after a stale
/// read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodVersion {
    pub name: String,
    /// Distinguishes the pod from other pods with the same name.
    pub uid: String,
    pub resource_version: String,
}

/// A member whose volume is to be replaced with an empty one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    pub member: String,
    /// UID and resource version of the member's PVC, if the PVC still has to be deleted.
    pub pvc: Option<ObjectVersion>,
    /// UID and resource version of the member's pod, if the pod still has to be deleted.
    pub pod: Option<ObjectVersion>,
    /// True if the volume was lost or never provisioned, false if the member was evacuated.
    pub lost: bool,
    pub reason: String,
}

/// An admin request (Bootstrap or Join) that the operator plans to send, with the receiving node's member id,
/// zone and address.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeRequest<R> {
    pub member: String,
    pub zone: String,
    pub node: IpAddr,
    pub request: R,
}

/// A cluster's reconciliation state. `Progressing` and `Stalled` carry a condition's reason and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReconcileState {
    /// The cluster matches its spec.
    Steady,
    /// The cluster is converging on its spec.
    Progressing(&'static str, String),
    /// The cluster cannot make progress without manual intervention.
    Stalled(&'static str, String),
    /// `spec.paused` is set, so the operator makes no changes.
    Paused,
    /// `spec.stopped` is set, and all pods have terminated.
    Stopped,
}

impl ReconcileState {
    /// Returns true if the operator may apply the desired objects, which it must not while the cluster is
    /// stalled or paused.
    pub fn writes_objects(&self) -> bool {
        matches!(self, Self::Steady | Self::Progressing(..) | Self::Stopped)
    }
}

/// Compares a cluster's desired and observed state, chooses at most one safe action for this reconciliation
/// pass, and collects the problems that need an administrator. `preview` is a node's preview of the required
/// ring change, if one was requested.
pub fn plan<'a>(
    cluster: &ValidatedCluster,
    desired: &Desired,
    observed: &Observed,
    source: &DynamoCluster,
    topology: Topology<'a>,
    preview: Option<&Result<Preview, String>>,
) -> Plan<'a> {
    let Topology {
        members,
        ring,
        change,
    } = topology;
    let planner = Planner {
        cluster,
        desired,
        observed,
        source,
        members: &members,
        ring: ring.as_deref(),
        change: &change,
        preview,
        obstacles: disruption::in_ring(&members, observed.at),
    };
    let (step, state) = planner.plan();
    let deadline = planner.deadline(&step, &state);
    let is_healthy = planner.obstacles.is_empty();
    let exempt = planner.exempt_member(&step);
    let served_image = planner.served_image();
    let blocked = planner.blocked();
    let volumes_expanded = planner.are_volumes_expanded();
    let urgent = planner.urgent_problem();
    let volumes = auto_expand::plan(cluster, observed, &members);
    Plan {
        step,
        state,
        members,
        ring,
        change,
        blocked,
        volumes_expanded,
        volumes,
        urgent,
        added_fields: added_fields(desired, observed),
        deadline,
        is_healthy,
        exempt,
        served_image,
    }
}

fn added_fields(desired: &Desired, observed: &Observed) -> Vec<String> {
    let mut fields = Vec::new();
    for wanted in &desired.stateful_sets {
        let name = wanted.metadata.name.as_deref().unwrap_or_default();
        if let Some(set) = observed.stateful_sets.get(name) {
            let paths = set.template_edits.added_fields(wanted);
            fields.extend(paths.iter().map(|path| format!("{name}: {path}")));
        }
    }
    fields
}

/// Combines several problems into one reason and message. The reason is that of the first problem. Each
/// distinct reason gets an equal share of the message length, so that no problem hides another.
pub fn combine_problems(
    problems: impl Iterator<Item = (&'static str, String)>,
) -> Option<(&'static str, String)> {
    let mut kinds: Vec<(&'static str, Vec<String>)> = Vec::new();
    for (reason, message) in problems {
        match kinds.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, messages)) => messages.push(message),
            None => kinds.push((reason, vec![message])),
        }
    }
    let bytes_per_reason = MESSAGE_BYTES_MAX / kinds.len().max(1);
    let texts = kinds.iter().map(|(_, messages)| {
        let text = format_list(messages.iter().map(String::as_str));
        truncate(text, bytes_per_reason)
    });
    let text = texts.collect::<Vec<_>>().join(". Also: ");
    Some((kinds.first()?.0, text))
}

/// Returns the ids and addresses of the nodes that can plan or propose a ring change: the responsive members
/// of the base ring, valid members first.
pub fn proposers(members: &[MemberView<'_>]) -> Vec<(String, IpAddr)> {
    let mut candidates: Vec<&MemberView> = members
        .iter()
        .filter(|member| member.in_ring && member.report.is_some())
        .filter(|member| {
            let candidates = [MemberState::Valid, MemberState::Recovering, MemberState::Joining];
            candidates.contains(&member.state)
        })
        .collect();
    candidates.sort_by_key(|member| (member.state != MemberState::Valid, !member.wanted));
    candidates
        .iter()
        .filter_map(|member| Some((member.id.clone(), member.pod?.ip?)))
        .collect()
}

struct Planner<'a> {
    cluster: &'a ValidatedCluster,
    desired: &'a Desired,
    observed: &'a Observed,
    source: &'a DynamoCluster,
    members: &'a [MemberView<'a>],
    ring: Option<&'a Placement>,
    change: &'a NextRing,
    /// A node's preview of the ring change's data movement, if a preview was requested.
    preview: Option<&'a Result<Preview, String>>,
    /// The reasons why ring members cannot be relied on while another is stopped.
    obstacles: Vec<Obstacle<'a>>,
}

/// Maximum length of a condition message that combines several problems. Leaves space for a few more words
/// within a condition's limit.
const MESSAGE_BYTES_MAX: usize = 960;

impl Planner<'_> {
    fn plan(&self) -> (Step, ReconcileState) {
        let (step, state) = self.next();
        match (self.deleted_pvcs_message(), state) {
            (Some(pvcs), ReconcileState::Steady) => {
                (step, ReconcileState::Progressing("ClaimsTerminating", pvcs))
            }
            (Some(pvcs), ReconcileState::Progressing(_, message)) => {
                let message = truncate(format!("{pvcs}. Current step: {message}"), 1000);
                (step, ReconcileState::Progressing("ClaimsTerminating", message))
            }
            (_, state) => (step, state),
        }
    }

    fn next(&self) -> (Step, ReconcileState) {
        if self.cluster.spec.paused {
            return (Step::Idle, ReconcileState::Paused);
        }
        if !self.cluster.initialized {
            let message = "recording the cluster's id and zones on the DynamoCluster".to_owned();
            return (Step::Initialize, ReconcileState::Progressing("Founding", message));
        }
        if self.cluster.should_stop {
            return (Step::Idle, self.stopped());
        }
        if let Some(stalled) = self
            .foreign_volume()
            .or_else(|| self.ring_mismatch())
            .or_else(|| self.too_old_for_change())
        {
            return (Step::Idle, stalled);
        }
        let repair = || self.repair()?.ok();
        if let Some(step) = self
            .recreate_unbound_pvc()
            .or_else(|| self.remove_gates())
            .or_else(repair)
        {
            return step;
        }
        let live_ring = self.members.iter().any(|member| member.ring().is_some());
        match (live_ring, self.has_had_ring()) {
            (false, false) => self.bootstrap(),
            (false, true) => self.plan_without_ring(),
            (true, _) => self
                .join()
                .or_else(|| self.restart_stopped())
                .or_else(|| self.restart_faulty())
                .or_else(|| self.replace_leftover_volume())
                .or_else(|| self.accept_loss())
                .or_else(|| self.replace())
                .or_else(|| self.commit())
                .or_else(|| self.remove_zone())
                .or_else(|| self.restart())
                .unwrap_or_else(|| self.idle()),
        }
    }

    /// Returns true if a ring may ever have existed under this cluster id. A second ring must not use the id,
    /// because retention would count its backups as successors of those with the lost data.
    fn has_had_ring(&self) -> bool {
        let status = self.source.status.as_ref();
        let is_adopted = self.cluster.is_adopted();
        mutant!("NewRingUnderAdoptedId", let is_adopted = false);
        is_adopted || status.is_some_and(|status| status.ring.is_some())
    }

    fn stopped(&self) -> ReconcileState {
        let pods: Vec<&str> = self.observed.pods.keys().map(String::as_str).collect();
        if pods.is_empty() {
            return ReconcileState::Stopped;
        }
        let message = format!(
            "the pods are stopping: {}. Their volumes are retained",
            format_list(pods.into_iter())
        );
        ReconcileState::Progressing("Stopping", message)
    }

    fn in_state(&self, state: MemberState) -> impl Iterator<Item = &MemberView<'_>> {
        self.members.iter().filter(move |member| member.state == state)
    }

    fn foreign_volume(&self) -> Option<ReconcileState> {
        let foreign = self.in_state(MemberState::Foreign).next()?;
        let message = format!(
            "{}: {}, but this cluster's id is {}. The operator makes no changes. To use the data on that \
             volume, create a new DynamoCluster with annotation {} set to the volume's cluster id. To \
             start with an empty volume, delete PVC {} and pod {}",
            foreign.label(),
            foreign.message,
            self.cluster.cluster_id,
            names::CLUSTER_ID,
            names::pvc(&foreign.id),
            foreign.id
        );
        Some(ReconcileState::Stalled("ForeignVolume", message))
    }

    fn ring_mismatch(&self) -> Option<ReconcileState> {
        let ring = self.ring?.ring();
        let known = |id: &str| {
            let mut zones = self.cluster.zones.iter();
            zones.any(|zone| names::ordinal(&zone.layout.stateful_set, id).is_some())
        };
        let listed = ring.members().iter().map(|member| member.id.as_str());
        let unknown: Vec<&str> = listed.filter(|id| !known(id)).collect();
        if unknown.is_empty() {
            return None;
        }
        let message = format!(
            "the ring lists members in zones that are not part of this DynamoCluster ({}). The operator \
             makes no changes. Restore the previous value of annotation {}, or remove it so that the \
             operator rebuilds it from the StatefulSets",
            unknown.join(", "),
            names::LAYOUT
        );
        Some(ReconcileState::Stalled("RingMismatch", truncate(message, 900)))
    }

    fn idle(&self) -> (Step, ReconcileState) {
        if let Some(state) = self.waiting_state() {
            return (Step::Idle, state);
        }
        let counted = || self.members.iter().filter(|member| member.counts_for_health());
        // Ignore new members that are waiting for a blocked ring change. The cause is reported separately.
        let is_joining = |member: &MemberView| member.state == MemberState::Joining && !member.listed;
        let valid = counted().all(|member| {
            member.state == MemberState::Valid || is_joining(member) || self.is_evacuated(member)
        });
        let rings: BTreeSet<_> = counted()
            .filter(|member| member.in_ring)
            .map(MemberView::ring)
            .collect();
        let outdated = counted().any(|member| self.outdated(member).is_some());
        let outdated = outdated || self.are_templates_changing();
        let state = match (valid, rings.len() <= 1, outdated) {
            (false, ..) => self.waiting(),
            (true, false, _) => ReconcileState::Progressing(
                "RingSpreading",
                "some members do not have the newest ring yet".into(),
            ),
            (true, true, true) => ReconcileState::Progressing("RollingRestart", self.restart_delay_reason()),
            (true, true, false) => self.resizing().unwrap_or_else(|| self.departed_members()),
        };
        (Step::Idle, state)
    }

    /// Returns a `Progressing` state whose message lists the members that are not fully serving yet, worst
    /// state first.
    fn waiting(&self) -> ReconcileState {
        let mut not_valid: Vec<&MemberView> = self
            .members
            .iter()
            .filter(|member| member.counts_for_health() && member.state != MemberState::Valid)
            .collect();
        not_valid.sort_by_key(|member| member.state);
        let message = truncate(
            format!("waiting for {}", stuck_pods::group_messages(&not_valid)),
            900,
        );
        let Some(worst) = not_valid.first() else {
            return ReconcileState::Progressing("WaitingForPods", message);
        };
        if let Some(empty) = self.empty_zone(worst) {
            return ReconcileState::Progressing("ZoneEmpty", format!("{empty}; {message}"));
        }
        let reason = match worst.state {
            MemberState::Absent | MemberState::Pending | MemberState::Draining => "WaitingForPods",
            _ => "MembersNotValid",
        };
        ReconcileState::Progressing(reason, message)
    }

    fn empty_zone(&self, member: &MemberView) -> Option<String> {
        let pending = matches!(member.state, MemberState::Absent | MemberState::Pending);
        let unscheduled = member.pod.is_none_or(|pod| pod.k8s_node.is_none());
        let zone = self
            .cluster
            .zones
            .iter()
            .find(|zone| zone.layout.zone == member.zone)?;
        let nodes = layout::eligible(self.source, self.observed.k8s_nodes.as_deref()?);
        let fits = |node: &&K8sNode| node.matches(&zone.node_selector);
        let empty = pending && unscheduled && !member.zone.is_empty() && !nodes.iter().any(fits);
        empty.then(|| {
            format!(
                "no Kubernetes node in zone {} can currently run a member",
                member.zone
            )
        })
    }
}
