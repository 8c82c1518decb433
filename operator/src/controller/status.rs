//! Computes a DynamoCluster's status after a reconciliation pass, and the Kubernetes events that report
//! changes to it. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_core::ring::Placement;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::runtime::events::EventType;

use self::health::{
    TEMPLATE_EDITED, UNEQUAL_ZONES, balanced, for_new_region, quorum, ready, reconciling, stalled,
    with_template_edits,
};
use super::{
    apply::{ApplyError, CompletedAction},
    layout::LayoutError,
    model::{
        cluster::{ValidatedCluster, ZoneLayout},
        members::{MemberState, MemberView},
        observed::{Observed, Preview},
    },
    names,
    plan::{
        Plan, ReconcileState, combine_problems,
        deadline::{DEADLINE_S, Deadline, progress},
    },
    validate::ValidateError,
};
use crate::{
    admin::NodeReport,
    crd::{
        DynamoCluster, DynamoClusterStatus, NodeStatus, RingStatus, ZoneStatus,
        conditions::{self, ConditionStatus, ConditionUpdate, truncate, truncate_to_second},
    },
};

mod clocks;
mod deadline;
mod disk_space;
mod faults;
mod health;
mod regions;
mod security;
mod transition;
mod unchecked;
mod zones;

pub use deadline::enforce_deadline;
pub use disk_space::add_disk_space_status;
pub use regions::add_regions_status;
pub use security::add_security_status;
pub use unchecked::unchecked_status;

/// A Kubernetes event about a DynamoCluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    /// Normal or Warning.
    pub type_: EventType,
    /// Machine-readable reason, in CamelCase.
    pub reason: String,
    /// Human-readable message.
    pub message: String,
}

/// Returns the status of a cluster that failed validation.
pub fn invalid(
    source: &DynamoCluster,
    observed: &Observed,
    error: &ValidateError,
    now: Timestamp,
) -> DynamoClusterStatus {
    let message = error.to_string();
    let (reason, stalled) = match error {
        ValidateError::Spec(_) => ("InvalidSpec", true),
        ValidateError::Layout(LayoutError::NoNode { .. }) => ("NoNode", false),
        ValidateError::AwaitingDeletion(_) => ("Founding", false),
        ValidateError::Layout(LayoutError::Forbidden) => ("ZonesUnknown", true),
        ValidateError::Layout(LayoutError::Annotation { .. }) | ValidateError::ClusterId(_) => {
            ("BadAnnotation", true)
        }
        ValidateError::Layout(LayoutError::Volumes { .. })
        | ValidateError::SeveralIds(_)
        | ValidateError::Retained(_) => ("ForeignVolume", true),
    };
    let truth = |holds: bool| {
        if holds {
            ConditionStatus::True
        } else {
            ConditionStatus::False
        }
    };
    let updates = [
        ConditionUpdate::new(conditions::READY, ConditionStatus::False, reason, message.clone()),
        ConditionUpdate::new(conditions::RECONCILING, truth(!stalled), reason, message.clone()),
        ConditionUpdate::new(conditions::STALLED, truth(stalled), reason, message),
    ];
    let mut status = unchecked_status(source, Some(&observed.pods), now);
    for update in updates {
        set_condition(source, &mut status, update, now);
    }
    let deadline = Deadline {
        progress: progress(source, reason, now),
        limit_s: DEADLINE_S,
        reason,
        cause: None,
        remedy: "The operator continues once that is resolved".into(),
    };
    enforce_deadline(source, &deadline, &mut status, now);
    status
}

/// Drops a status that was copied from another cluster, for example by a tool that backs up Kubernetes
/// objects.
pub fn without_copied_status(mut source: DynamoCluster, cluster: &ValidatedCluster) -> DynamoCluster {
    let id = source
        .status
        .as_ref()
        .and_then(|status| status.cluster_id.as_ref());
    if id.is_some_and(|id| *id != cluster.cluster_id.to_string()) {
        source.status = None;
    }
    source
}

/// Returns the status of a valid cluster after a reconciliation pass.
pub fn status(
    source: &DynamoCluster,
    cluster: &ValidatedCluster,
    plan: &Plan<'_>,
    preview: Option<&Preview>,
    errors: &[ApplyError],
    now: Timestamp,
) -> DynamoClusterStatus {
    let old = source.status.clone().unwrap_or_default();
    let generation = source.metadata.generation;
    let valid = |member: &&MemberView| member.state == MemberState::Valid && member.counts_for_health();
    let stall_problem = stall_problem(plan, errors);
    let quorum = quorum(cluster, plan, &old);
    let ready = ready(cluster, plan, stall_problem.as_ref(), &quorum);
    let (ready, quorum) = if regions::rejects_reads(&plan.members) {
        for_new_region(ready, quorum)
    } else {
        (ready, quorum)
    };
    let updates = [
        ready,
        with_template_edits(reconciling(&plan.state, stall_problem.as_ref(), errors), plan),
        stalled(stall_problem.as_ref()),
        quorum,
        balanced(cluster, plan),
        zones::sufficient(plan),
    ];
    DynamoClusterStatus {
        observed_generation: generation,
        members: count(plan.members.iter().filter(|member| member.pod.is_some()).count()),
        ready_members: count(plan.members.iter().filter(valid).count()),
        selector: Some(names::selector_text(&names::selector(&cluster.name))),
        // Read the id from the annotation, which stays set while a zone change makes `initialized` false.
        cluster_id: names::cluster_id_of(source).map(|id| id.to_string()),
        version: release(plan).or(old.version),
        image: plan.served_image.clone().or(old.image),
        new_image: cluster.new_image.clone(),
        restarts_since: old
            .restarts_since
            .or_else(|| Some(truncate_to_second(now).to_string())),
        volume_size: plan
            .volumes_expanded
            .then_some(cluster.spec.storage.size.clone())
            .or(old.volume_size),
        expanded_volume_size: cluster.expanded_volume_size.clone(),
        endpoint: Some(format!(
            "{}.{}.svc:7700",
            names::client_service(&cluster.name),
            cluster.namespace
        )),
        transition: transition::transition(&cluster.rings, old.transition.as_ref(), now),
        progress: None,
        plan: transition::plan_status(plan, cluster, preview, old.plan.as_ref()),
        ring: plan.ring.as_deref().map(ring_status).or(old.ring),
        security: None,
        restored: old.restored,
        linked_regions: None,
        regions: Vec::new(),
        hints: reports(plan).fold(0, |sum, report| {
            sum.saturating_add(i64::try_from(report.hints).unwrap_or(i64::MAX))
        }),
        suspect_partitions: count(
            reports(plan)
                .map(|report| report.partitions_suspect as usize)
                .sum(),
        ),
        zones: cluster
            .zones
            .iter()
            .map(|zone| zone_status(&zone.layout, plan))
            .collect(),
        nodes: plan
            .members
            .iter()
            .map(|member| node_status(member, plan.ring.as_deref(), &old.nodes))
            .collect(),
        conditions: updates
            .into_iter()
            .chain(clocks::synchronized(plan, &old.conditions))
            .chain(faults::members_healthy(plan, &old.conditions))
            .map(|f| conditions::condition(&old.conditions, f, generation, now))
            .collect(),
    }
}

/// Returns the reason and message of the `Stalled` condition, which combine all problems that need manual
/// intervention. Other reconciliation work may continue despite them.
fn stall_problem(plan: &Plan<'_>, errors: &[ApplyError]) -> Option<(&'static str, String)> {
    let rejections = errors
        .iter()
        .filter_map(|error| Some((error.stall_reason()?, error.to_string())));
    let planned = match &plan.state {
        ReconcileState::Stalled(reason, message) => Some((*reason, message.clone())),
        ReconcileState::Paused => plan.urgent.clone(),
        ReconcileState::Stopped => None,
        ReconcileState::Steady | ReconcileState::Progressing(..) => plan.blocked.clone(),
    };
    combine_problems(rejections.chain(planned))
}

/// Returns the Kubernetes events to publish after a reconciliation pass: one for each completed action in
/// `done`, and others for the changes from the previous status to `new`. Returns no events if nothing
/// changed.
pub fn events(
    source: &DynamoCluster,
    new: &DynamoClusterStatus,
    done: &[CompletedAction],
) -> Vec<ClusterEvent> {
    let old = source.status.clone().unwrap_or_default();
    let mut events: Vec<ClusterEvent> = done.iter().map(|done| action_event(done, new)).collect();
    events.extend(transition::completion_event(&old, new));
    events.extend(shared_hosts(&old, new));
    events.extend(zones::warning_event(&old, new));
    events.extend(disk_space::warning_event(&old, new));
    events.extend(upgrade(&old, new));
    events.extend(security::warning_event(&old, new));
    events.extend(regions::link_event(&old, new));
    for reason in [TEMPLATE_EDITED, UNEQUAL_ZONES] {
        let has_reason = |condition: &&Condition| condition.reason == reason;
        if old.conditions.iter().find(has_reason).is_none() {
            let found = new.conditions.iter().find(has_reason);
            events.extend(found.map(|condition| warning(reason, &condition.message)));
        }
    }
    let find = conditions::find;
    if let Some(condition) = find(&new.conditions, conditions::QUORUM_AVAILABLE) {
        let before = find(&old.conditions, conditions::QUORUM_AVAILABLE).map(quorum_status);
        match (before, quorum_status(condition)) {
            (Some("True" | "Unknown"), "False") => events.push(warning("QuorumLost", &condition.message)),
            (Some("False"), "True") => events.push(normal("QuorumRestored", &condition.message)),
            _ => {}
        }
    }
    if let Some(ready) = find(&new.conditions, conditions::READY) {
        let before = find(&old.conditions, conditions::READY);
        let changed = before.is_none_or(|b| b.status != ready.status || b.reason != ready.reason);
        let stalled = find(&new.conditions, conditions::STALLED).filter(|stalled| stalled.status == "True");
        // Skip reasons that an action event or a quorum event already covers.
        let known = events.iter().any(|event| event.reason == ready.reason)
            || matches!(
                ready.reason.as_str(),
                "Founding" | "Bootstrapping" | "Joining" | "QuorumLost" | "ProposingRing" | "RingChanging"
            );
        match stalled {
            Some(stalled) if changed => events.push(warning(&stalled.reason, &stalled.message)),
            None if changed && !known => {
                let reason = ready.reason.as_str();
                let quiet = matches!(
                    reason,
                    "AllMembersValid"
                        | "MembersNotValid"
                        | "WaitingForPods"
                        | "RollingRestart"
                        | "Paused"
                        | "RemovingPods"
                        | "Resizing"
                        | "Restoring"
                        | "RingSpreading"
                        | "Stopped"
                        | "Stopping"
                );
                events.push(if quiet {
                    normal(reason, &ready.message)
                } else {
                    warning(reason, &ready.message)
                });
            }
            _ => {}
        }
    }
    events
}

/// Returns the status of the `QuorumAvailable` condition for events. A new region has a quorum although it
/// rejects reads.
fn quorum_status(condition: &Condition) -> &str {
    if condition.reason == regions::NEW_REGION {
        "True"
    } else {
        &condition.status
    }
}

fn action_event(done: &CompletedAction, status: &DynamoClusterStatus) -> ClusterEvent {
    let (reason, message) = match done {
        CompletedAction::Initialized => {
            let zones: Vec<String> = status
                .zones
                .iter()
                .map(|zone| format!("{} ({})", zone.name, zone.members))
                .collect();
            (
                "Founded",
                format!(
                    "assigned the cluster's id and zones; members per zone: {}",
                    zones.join(", ")
                ),
            )
        }
        CompletedAction::Bootstrapped(member) => ("Bootstrapped", format!("{member} created the first ring")),
        CompletedAction::Joined(member, zone) if zone.is_empty() => {
            ("NodeJoined", format!("{member} joined the cluster"))
        }
        CompletedAction::Joined(member, zone) => (
            "NodeJoined",
            format!("{member} joined the cluster in zone {zone}"),
        ),
        CompletedAction::Restarted(_, cause) => ("RollingRestart", cause.clone()),
        CompletedAction::Resized(_, cause) => ("Resized", cause.clone()),
        CompletedAction::Expanded(pvc, size) => {
            ("StorageExpanding", format!("PVC {pvc} now requests {size}"))
        }
        CompletedAction::Committed(member, epoch, description) => (
            "RingChangeStarted",
            format!("{member} started the transition to ring {epoch}: {description}"),
        ),
        CompletedAction::LossAccepted(member, description) => {
            let message = format!(
                "accepted possible data loss through {member}, because storage.whenSeveralLost is Continue. \
                 All members continue with the data of the remaining replicas. Previous status: {description}"
            );
            return warning("LossAccepted", message);
        }
        CompletedAction::Scaled(set, _, 0) => (
            "PodsStopped",
            format!(
                "scaled StatefulSet {set} to 0 pods, because spec.stopped is true. The volumes are retained"
            ),
        ),
        CompletedAction::Scaled(set, before, now) if now < before => (
            "PodsRemoved",
            format!(
                "StatefulSet {set} now has {now} pods instead of {before}: the members of the removed pods have left the ring"
            ),
        ),
        CompletedAction::Scaled(set, before, now) => (
            "PodsAdded",
            format!("StatefulSet {set} now has {now} pods instead of {before}"),
        ),
        CompletedAction::Replaced(_, lost, cause) => {
            (if *lost { "VolumeReplaced" } else { "Evacuated" }, cause.clone())
        }
        CompletedAction::Secured(reason, message) => (*reason, message.clone()),
        CompletedAction::ZoneRemoved(set) => (
            "ZoneRemoved",
            format!(
                "deleted StatefulSet {set}, because its members have left the ring. Their volumes are \
                 retained"
            ),
        ),
    };
    normal(reason, message)
}

fn normal(reason: &str, message: impl Into<String>) -> ClusterEvent {
    ClusterEvent {
        type_: EventType::Normal,
        reason: reason.into(),
        message: message.into(),
    }
}

fn warning(reason: &str, message: impl Into<String>) -> ClusterEvent {
    ClusterEvent {
        type_: EventType::Warning,
        ..normal(reason, message)
    }
}

/// Adds a condition to `status`, or replaces the condition of that type.
pub(super) fn set_condition(
    source: &DynamoCluster,
    status: &mut DynamoClusterStatus,
    update: ConditionUpdate,
    now: Timestamp,
) {
    let old = source.status.as_ref().map_or(&[][..], |old| &old.conditions);
    let new = conditions::condition(old, update, source.metadata.generation, now);
    match status.conditions.iter_mut().find(|c| c.type_ == new.type_) {
        Some(known) => *known = new,
        None => status.conditions.push(new),
    }
}

/// Returns an `UpgradeAvailable` event when the operator's default node image first differs from the
/// cluster's image.
fn upgrade(old: &DynamoClusterStatus, new: &DynamoClusterStatus) -> Option<ClusterEvent> {
    let image = new
        .new_image
        .as_ref()
        .filter(|_| new.new_image != old.new_image)?;
    let message = format!(
        "the operator's default node image is {image}. To upgrade the cluster, set spec.image to that image"
    );
    Some(normal("UpgradeAvailable", message))
}

/// Returns a `SharedHost` warning if members share a Kubernetes node and the sharing has changed since the
/// previous status.
fn shared_hosts(old: &DynamoClusterStatus, new: &DynamoClusterStatus) -> Option<ClusterEvent> {
    let shared = |status: &DynamoClusterStatus| {
        let mut by_host = BTreeMap::<String, Vec<String>>::new();
        for node in status.nodes.iter().filter(|node| !node.k8s_node.is_empty()) {
            by_host
                .entry(node.k8s_node.clone())
                .or_default()
                .push(node.name.clone());
        }
        by_host.retain(|_, members| members.len() > 1);
        by_host
    };
    let (before, now) = (shared(old), shared(new));
    if now.is_empty() || now == before {
        return None;
    }
    let text: Vec<String> = now
        .iter()
        .take(5)
        .map(|(host, members)| format!("{} on {host}", members.join(", ")))
        .collect();
    let message = format!(
        "several members run on the same Kubernetes node and would fail together: {}",
        text.join("; ")
    );
    Some(warning("SharedHost", truncate(message, 900)))
}

/// Returns the status reports of the cluster's members.
fn reports<'a>(plan: &'a Plan<'_>) -> impl Iterator<Item = &'a NodeReport> {
    plan.members.iter().filter_map(|member| member.report)
}

fn release(plan: &Plan<'_>) -> Option<String> {
    let releases: BTreeSet<&str> = reports(plan)
        .map(|report| report.release.as_str())
        .filter(|release| !release.is_empty())
        .collect();
    let text = releases.into_iter().collect::<Vec<_>>().join(", ");
    (!text.is_empty()).then_some(text)
}

fn ring_status(placement: &Placement) -> RingStatus {
    let ring = placement.ring();
    let tokens = || (0..ring.members().len()).map(|index| placement.tokens(index));
    RingStatus {
        epoch: i64::try_from(ring.epoch()).unwrap_or(i64::MAX),
        hash: format!("{:016x}", ring.hash()),
        partitions: count(ring.partitions() as usize),
        min_owned: count(tokens().min().unwrap_or(0) as usize),
        max_owned: count(tokens().max().unwrap_or(0) as usize),
    }
}

fn zone_status(layout: &ZoneLayout, plan: &Plan<'_>) -> ZoneStatus {
    let of_zone = |member: &&MemberView| {
        member.stateful_set == layout.stateful_set && member.state == MemberState::Valid
    };
    ZoneStatus {
        name: if layout.zone.is_empty() {
            "-".into()
        } else {
            layout.zone.clone()
        },
        stateful_set: layout.stateful_set.clone(),
        members: count(layout.members as usize),
        ready_members: count(plan.members.iter().filter(of_zone).count()),
    }
}

fn node_status(member: &MemberView<'_>, ring: Option<&Placement>, old: &[NodeStatus]) -> NodeStatus {
    let owned = ring.and_then(|placement| {
        let index = placement
            .ring()
            .members()
            .iter()
            .position(|m| m.id.as_str() == member.id)?;
        Some(placement.tokens(index))
    });
    NodeStatus {
        name: member.id.clone(),
        zone: member.zone.into(),
        k8s_node: member
            .pod
            .and_then(|pod| pod.k8s_node.clone())
            .or_else(|| Some(old.iter().find(|old| old.name == member.id)?.k8s_node.clone()))
            .unwrap_or_default(),
        state: member.display_state().into(),
        owned: count(owned.unwrap_or(0) as usize),
        message: truncate(member.message.clone(), 256),
    }
}

/// Formats Unix seconds as a UTC timestamp.
fn time(seconds: i64) -> String {
    Timestamp::from_second(seconds)
        .unwrap_or(Timestamp::MAX)
        .to_string()
}

/// Returns the value of a fluctuating figure to show in the status: the old value, unless either value is
/// zero or they differ by more than a factor of two. Otherwise every change would cause a status write.
fn dampen(new: u64, old: Option<i64>) -> i64 {
    let new = i64::try_from(new).unwrap_or(i64::MAX);
    match old {
        Some(old) if new > 0 && old > 0 && new / 2 <= old && old / 2 <= new => old,
        _ => new,
    }
}

fn count(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}
