//! Derives each planned member's state from its pod and its node's status report. Performs no I/O.

use dynamo_core::{
    formats::FORMATS_MIN,
    health::{Condition, Use},
    mutant,
};
use dynamo_proto::admin as pb;

use super::{
    cluster::ValidatedCluster,
    objects::{ContainerStatus, PodInfo},
    observed::Observed,
};
use crate::{
    admin::{NodeReport, NodeState},
    controller::{
        message::{UPGRADE_WITH_STOP, format_list},
        names,
    },
};

/// A member's state. Only `Valid` confirms that the member is serving with complete data, and so can be
/// relied on while another member is down. A member whose state is unknown is never `Valid`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberState {
    /// The member has no pod.
    Absent,
    /// The member's container is not running.
    Pending,
    /// The node did not respond, or a different member responded at its address.
    Silent,
    /// The node has not been assigned an identity.
    Unassigned,
    /// The node has a member id, but is waiting to be added to the ring or for its data.
    Joining,
    /// The ring lists the member, but it is recovering data from its peers or is not ready.
    Recovering,
    /// The member serves all of its partitions from an intact store.
    Valid,
    /// The node is shutting down, or its pod is being deleted.
    Draining,
    /// The member's volume belongs to another cluster.
    Foreign,
    /// The member's volume belongs to a different zone than its StatefulSet.
    Misplaced,
}

impl MemberState {
    /// Returns the name shown in the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Absent => "Absent",
            Self::Pending => "Pending",
            Self::Silent => "Silent",
            Self::Unassigned => "Unassigned",
            Self::Joining => "Joining",
            Self::Recovering => "Recovering",
            Self::Valid => "Valid",
            Self::Draining => "Draining",
            Self::Foreign => "Foreign",
            Self::Misplaced => "Misplaced",
        }
    }
}

/// A member that needs a pod, combined with the state of its pod and its node's status report.
#[derive(Clone, Debug)]
pub struct MemberView<'a> {
    /// The member id, which is also the pod's name.
    pub id: String,
    pub zone: &'a str,
    pub stateful_set: &'a str,
    pub state: MemberState,
    /// The reason why the member is not `Valid`.
    pub message: String,
    pub pod: Option<&'a PodInfo>,
    /// The node's status report, if the node is unassigned or has this member's identity in this cluster.
    pub report: Option<&'a NodeReport>,
    /// True if the spec includes the member, false if the member is to leave.
    pub wanted: bool,
    /// True if the member is wanted only while another member of its zone is evacuated.
    pub temporary: bool,
    /// True if the ring that currently serves requests (the base ring) lists the member. This does not imply
    /// that the member has its data: see [`MemberState::Valid`].
    pub in_ring: bool,
    /// True if the member may hold data: the serving ring or a proposed ring lists it, or no ring was
    /// reported.
    pub listed: bool,
}

impl MemberView<'_> {
    /// Returns the epoch and hash of the node's ring, if it has one.
    pub fn ring(&self) -> Option<(u64, u64)> {
        self.report
            .filter(|report| report.ring_epoch > 0)
            .map(|report| (report.ring_epoch, report.ring_hash))
    }

    /// Returns true if the member counts towards the cluster's health: it is desired, or has not left the
    /// ring yet.
    pub fn counts_for_health(&self) -> bool {
        self.wanted || self.listed
    }

    /// Returns true if the member is running and has lost no data: it is serving, or is unready only because
    /// the cluster is restoring a backup.
    pub fn is_intact(&self) -> bool {
        let is_restoring = |report: &NodeReport| {
            report.partitions_suspect == 0
                && report.conditions.blocker(Use::Ready) == Some(Condition::Restoring)
                && !report.conditions.is_down()
        };
        self.state == MemberState::Valid
            || (self.state == MemberState::Recovering && self.report.is_some_and(is_restoring))
    }

    /// Returns true if the member is unready only while it receives data: in a recovery, a restore or a join.
    pub fn is_receiving_data(&self) -> bool {
        self.report.is_some_and(|report| {
            let is_new = matches!(self.state, MemberState::Unassigned | MemberState::Joining);
            let is_restoring = report.conditions.contains(Condition::Restoring);
            (is_new || is_restoring || report.partitions_suspect > 0)
                && report.conditions.faults().permit(Use::Cover)
        })
    }

    /// Returns true if the member's data is to move. Restarting its pod would remove the annotation that requests this.
    pub fn is_evacuating(&self) -> bool {
        self.wanted && self.pod.is_some_and(|pod| pod.evacuate && !pod.deleting)
    }

    pub fn has_ready_pod(&self) -> bool {
        self.pod.is_some_and(|pod| pod.ready && !pod.deleting)
    }

    /// Returns the state shown in the status, which is `Leaving` or `Left` for a running member that the spec
    /// no longer includes.
    pub fn display_state(&self) -> &'static str {
        match self.state {
            MemberState::Valid | MemberState::Recovering if !self.wanted => "Leaving",
            MemberState::Joining if !self.wanted && self.listed => "Leaving",
            MemberState::Joining if !self.wanted => "Left",
            state => state.as_str(),
        }
    }

    /// Returns the member's id and zone for messages, as in `demo-a-0 (zone a)`.
    pub fn label(&self) -> String {
        if self.zone.is_empty() {
            self.id.clone()
        } else {
            format!("{} (zone {})", self.id, self.zone)
        }
    }
}

/// Returns the worst cluster-wide availability that a ring member reports. Returns `None` if there is no such
/// report. The view of an isolated member counts only if all are isolated, because clients fail over to the others.
pub fn worst_availability<'a>(members: &[MemberView<'a>]) -> Option<&'a pb::Availability> {
    let listed = members.iter().filter(|member| member.in_ring);
    let summaries = listed.filter_map(|member| {
        let report = member.report?;
        Some((
            report.conditions.contains(Condition::Isolated),
            report.availability.as_ref()?,
        ))
    });
    let summaries = summaries.filter(|(_, summary)| !summary.sentence.is_empty());
    let worst = summaries.max_by_key(|(is_isolated, summary)| {
        let unavailable = summary.unreadable.max(summary.unwritable);
        (
            !is_isolated,
            unavailable,
            summary.stuck,
            !summary.command.is_empty(),
            summary.degraded,
        )
    });
    worst.map(|(_, summary)| summary)
}

/// Lists the members that are [too old](NodeReport::is_too_old), and the steps that upgrade them. Returns
/// `None` if no member reports that.
pub fn too_old_message(cluster: &ValidatedCluster, members: &[MemberView<'_>]) -> Option<String> {
    let counted = members.iter().filter(|member| member.counts_for_health());
    let reports = counted.filter_map(|member| member.report);
    let too_old: Vec<&NodeReport> = reports.filter(|report| report.is_too_old()).collect();
    if too_old.is_empty() {
        return None;
    }
    let message = format!(
        "members run below format generation {FORMATS_MIN} ({}). {UPGRADE_WITH_STOP}",
        format_list(too_old.iter().map(|report| report.member_id.as_str()))
    );
    if too_old.iter().any(|report| report.formats_written == 0) {
        return Some(message);
    }
    Some(format!(
        "{message}. Or, without a stop, finish the previous upgrade with the dynamoctl of the members' \
         release: dynamoctl --cluster {}/{} finish-upgrade --yes",
        cluster.namespace, cluster.name
    ))
}

/// Returns the state, pod and status report of every member that needs a pod, ordered by zone and ordinal.
pub fn members<'a>(cluster: &'a ValidatedCluster, observed: &'a Observed) -> Vec<MemberView<'a>> {
    cluster
        .members()
        .map(|planned| {
            let id = planned.id();
            let zone = planned.zone.layout.zone.as_str();
            let pod = observed.pods.get(&id);
            let (state, mut message, report) = state(cluster, observed, &id, zone);
            if let Some(host) = pod
                .filter(|_| state != MemberState::Valid)
                .and_then(|pod| unreachable_k8s_node(observed, &id, pod))
            {
                message = format!(
                    "Kubernetes node {host} is unreachable. If it is permanently down, delete it. Unless \
                     the volume is local, you can instead run kubectl taint nodes {host} \
                     node.kubernetes.io/out-of-service=nodeshutdown:NoExecute. {message}"
                );
            }
            MemberView {
                stateful_set: &planned.zone.layout.stateful_set,
                wanted: planned.wanted,
                temporary: planned.is_temporary(),
                in_ring: in_ring(cluster, observed, &id),
                // If no member has reported the rings, assume that every member is listed.
                listed: cluster.rings.may_hold_data(&id),
                id,
                zone,
                state,
                message,
                pod,
                report,
            }
        })
        .collect()
}

/// Returns true if the base ring lists the member. Uses the reported transition state, and falls back to the
/// fetched ring if no member reports that state, so that failed calls do not hide a member from the safety
/// checks.
fn in_ring(cluster: &ValidatedCluster, observed: &Observed, id: &str) -> bool {
    if cluster.rings.base.is_some() {
        return cluster.rings.in_base(id);
    }
    let ring = observed.ring.as_ref().map(|placement| placement.ring());
    ring.is_some_and(|ring| ring.members().iter().any(|member| member.id.as_str() == id))
}

/// Returns the name of the pod's Kubernetes node if that node is tainted as unreachable. Kubernetes then
/// neither terminates the pod nor detaches its volume until an administrator confirms that the node is down.
/// <https://kubernetes.io/docs/concepts/cluster-administration/node-shutdown/#non-graceful-node-shutdown>
///
/// For an unscheduled pod, checks the Kubernetes node for which its volume was provisioned.
pub fn unreachable_k8s_node<'a>(observed: &'a Observed, id: &str, pod: &'a PodInfo) -> Option<&'a str> {
    let name = match &pod.k8s_node {
        Some(name) => name.as_str(),
        None => observed.pvcs.get(&names::pvc(id))?.selected_node.as_deref()?,
    };
    let mut nodes = observed.k8s_nodes.iter().flatten();
    let node = nodes.find(|node| node.name == name)?;
    node.taints
        .iter()
        .any(|(key, ..)| key == names::UNREACHABLE)
        .then_some(name)
}

type Classification<'a> = (MemberState, String, Option<&'a NodeReport>);

fn state<'a>(cluster: &ValidatedCluster, observed: &'a Observed, id: &str, zone: &str) -> Classification<'a> {
    let Some(pod) = observed.pods.get(id) else {
        let reason = match observed.pod_creation_errors.get(id) {
            Some(reason) => format!("Kubernetes cannot create its pod: {reason}"),
            None => "it has no pod yet".into(),
        };
        return (MemberState::Absent, reason, None);
    };
    if pod.gated {
        let reason = format!(
            "the member is out for repair, and no pod uses PVC {}. Remove annotation {} from the PVC to \
             bring the member back",
            names::pvc(id),
            names::REPAIR
        );
        return (MemberState::Pending, reason, None);
    }
    if let ContainerStatus::Stopped(reason) = &pod.container {
        return (
            MemberState::Pending,
            format!("its container is not running: {reason}"),
            None,
        );
    }
    match observed.reports.get(id) {
        None => (MemberState::Pending, "its pod has no address yet".into(), None),
        Some(Err(reason)) => (MemberState::Silent, reason.clone(), None),
        Some(Ok(report)) => classify_report(cluster, pod, report, id, zone),
    }
}

fn classify_report<'a>(
    cluster: &ValidatedCluster,
    pod: &PodInfo,
    report: &'a NodeReport,
    id: &str,
    zone: &str,
) -> Classification<'a> {
    let Some(cluster_id) = report.cluster_id else {
        return (
            MemberState::Unassigned,
            "its volume is empty".into(),
            Some(report),
        );
    };
    if cluster_id != cluster.cluster_id {
        return (
            MemberState::Foreign,
            format!("its volume belongs to cluster {cluster_id}"),
            None,
        );
    }
    if report.member_id != id {
        return (
            MemberState::Silent,
            format!(
                "a different member responded at this member's pod IP: {}",
                report.member_id
            ),
            None,
        );
    }
    if report.zone != zone {
        let reason = format!(
            "its volume belongs to zone {:?}, but its StatefulSet to zone {zone:?}; a member cannot change \
             its zone",
            report.zone
        );
        return (MemberState::Misplaced, reason, None);
    }
    let reason = || match report.not_ready_reason.as_str() {
        "" => "it is not ready".to_owned(),
        reason => reason.to_owned(),
    };
    match report.state {
        _ if pod.deleting => (
            MemberState::Draining,
            "its pod is being deleted".into(),
            Some(report),
        ),
        NodeState::Valid => {
            let reason = not_serving_reason(cluster, pod, report);
            mutant!("RecoveringMemberServes", let reason = None);
            match reason {
                Some(reason) => (MemberState::Recovering, reason, Some(report)),
                None => (MemberState::Valid, String::new(), Some(report)),
            }
        }
        NodeState::Draining => (MemberState::Draining, "it is shutting down".into(), Some(report)),
        NodeState::Joining | NodeState::Unassigned => (MemberState::Joining, reason(), Some(report)),
    }
}

/// Returns the reason why a ring member is not fully serving, or `None` if it is. A node reports itself as
/// valid as soon as the ring lists it, regardless of the state of its store.
fn not_serving_reason(cluster: &ValidatedCluster, pod: &PodInfo, report: &NodeReport) -> Option<String> {
    let (suspect, reason) = (report.partitions_suspect, report.not_ready_reason.as_str());
    // A leaving member becomes unready early to drain its clients, but keeps all of its data until the next
    // ring serves.
    let change = cluster.rings.change.as_ref();
    let leaves = change.is_some_and(|change| !change.ring.members.contains(&report.member_id));
    match (suspect, reason) {
        (0, _) if leaves => None,
        (0, "") => (!pod.ready).then(|| "its pod is not ready yet".to_owned()),
        (_, "") => Some(format!(
            "{suspect} partitions still have to be recovered from other members"
        )),
        (_, reason) => Some(reason.to_owned()),
    }
}
