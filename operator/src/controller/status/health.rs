//! Computes the `Ready`, `Reconciling`, `Stalled`, `QuorumAvailable` and `RingBalanced` conditions. Performs
//! no I/O.

use std::collections::BTreeSet;

use dynamo_core::ring::Placement;

use super::regions::{NEW_REGION, REJECTS_READS};
use crate::{
    controller::{
        apply::ApplyError,
        capacity,
        message::format_list,
        model::{
            cluster::{RestoreState, ValidatedCluster},
            members::{MemberState, MemberView, worst_availability},
        },
        plan::{Plan, ReconcileState},
        ring_change::NextRing,
    },
    crd::{
        DynamoClusterStatus,
        conditions::{
            self, ConditionStatus,
            ConditionStatus::{False, True, Unknown},
            ConditionUpdate, truncate,
        },
    },
    ring,
};

/// The status, reason and message of a condition.
type Finding = (ConditionStatus, &'static str, String);

/// Reason and message of a problem that needs manual intervention, if there is one.
type StallProblem<'a> = Option<&'a (&'static str, String)>;

pub(super) fn ready(
    cluster: &ValidatedCluster,
    plan: &Plan<'_>,
    stall: StallProblem,
    quorum: &ConditionUpdate,
) -> ConditionUpdate {
    let wanted = || plan.members.iter().filter(|member| member.wanted);
    let total = wanted().count();
    // The restore Job starts once the cluster is Ready, but members lack data until the Job ends, so
    // recovering members count as serving here. `restore::advance` resets Ready to False before the status is
    // written, so users never see this value.
    let is_restoring = cluster.restore == Some(RestoreState::Pending);
    let is_serving = |member: &&MemberView| match member.state {
        MemberState::Valid => true,
        MemberState::Recovering => is_restoring,
        _ => false,
    };
    let valid = wanted().filter(is_serving).count();
    let rings: BTreeSet<_> = wanted().map(MemberView::ring).collect();
    let matches_spec = plan.change == NextRing::None && cluster.rings.change.is_none();
    let ring_version = plan.ring.as_ref().map(|ring| ring.ring().version());
    let agreed = rings.len() == 1 && ring_version.is_some() && rings.contains(&ring_version);
    // After a change, Ready waits for the last restart, resize and volume replacement.
    let restarts = matches!(
        plan.state,
        ReconcileState::Progressing("RollingRestart" | "Resizing" | "ClaimsTerminating", _)
    );
    let available = quorum.truth == True || is_restoring;
    let is_ready = valid == total && agreed && matches_spec && !restarts && available;
    let serving = format!("{valid} of {total} members are serving");
    let (truth, reason, message) = match (stall, &plan.state) {
        (Some((reason, message)), _) => (False, *reason, message.clone()),
        _ if is_ready => (True, "AllMembersValid", serving),
        _ if quorum.truth == False => (False, "QuorumLost", quorum.message.clone()),
        (_, ReconcileState::Progressing(reason, message)) => (False, *reason, message.clone()),
        (_, ReconcileState::Paused) => (False, "Paused", format!("{serving}. {PAUSED}")),
        (_, ReconcileState::Stopped) => (False, "Stopped", STOPPED.into()),
        (_, ReconcileState::Steady | ReconcileState::Stalled(..)) => (False, "MembersNotValid", serving),
    };
    ConditionUpdate::new(conditions::READY, truth, reason, message)
}

/// Adjusts the `Ready` and `QuorumAvailable` conditions of a new region that rejects reads. The region stays
/// ready, because an outage of another region must not block a rollout.
pub(super) fn for_new_region(
    mut ready: ConditionUpdate,
    mut quorum: ConditionUpdate,
) -> (ConditionUpdate, ConditionUpdate) {
    if ready.truth == True {
        ready.message = format!("{}; {REJECTS_READS}", ready.message);
    }
    if quorum.truth == True {
        let message = format!("{REJECTS_READS}. The condition Linked shows the progress");
        quorum = ConditionUpdate::new(quorum.type_, False, NEW_REGION, message);
    }
    (ready, quorum)
}

const STOPPED: &str = "spec.stopped is true, so the cluster has no pods. Its volumes are retained";
const PAUSED: &str = "spec.paused is true, so the operator makes no changes";

pub(super) fn reconciling(
    reconcile_state: &ReconcileState,
    stall: StallProblem,
    errors: &[ApplyError],
) -> ConditionUpdate {
    let (truth, reason, message) = match (reconcile_state, stall) {
        (ReconcileState::Progressing(reason, message), Some((stall, _))) if reason != stall => {
            (True, *reason, message.clone())
        }
        (_, Some((reason, message))) => (False, *reason, message.clone()),
        _ if !errors.is_empty() => (True, "Retrying", errors[0].to_string()),
        (ReconcileState::Progressing(reason, message) | ReconcileState::Stalled(reason, message), None) => {
            (True, *reason, message.clone())
        }
        (ReconcileState::Paused, None) => (False, "Paused", PAUSED.into()),
        (ReconcileState::Stopped, None) => (False, "Stopped", STOPPED.into()),
        (ReconcileState::Steady, None) => (False, "Steady", "the cluster matches its spec".into()),
    };
    ConditionUpdate::new(conditions::RECONCILING, truth, reason, message)
}

pub(super) const TEMPLATE_EDITED: &str = "TemplateEdited";

/// Adds direct edits of the pod templates to the `Reconciling` condition. They do not affect `Ready`, because
/// they may be intentional.
pub(super) fn with_template_edits(mut update: ConditionUpdate, plan: &Plan<'_>) -> ConditionUpdate {
    if plan.added_fields.is_empty() {
        return update;
    }
    let message = format!(
        "pod templates have fields that are not in the spec ({}). To keep them, add them to the spec. To \
         remove them, run `kubectl delete statefulset NAME --cascade=orphan`, and then `kubectl rollout \
         restart` on the recreated StatefulSet",
        format_list(plan.added_fields.iter().map(String::as_str))
    );
    if update.reason == "Steady" {
        update.reason = TEMPLATE_EDITED;
        update.message = message;
    } else {
        update.message = format!("{}. Also: {message}", update.message);
    }
    update
}

pub(super) fn stalled(stall: StallProblem) -> ConditionUpdate {
    let (truth, reason, message) = match stall {
        Some((reason, message)) => (True, *reason, message.as_str()),
        None => (False, "NotStalled", "no manual intervention is needed"),
    };
    ConditionUpdate::new(conditions::STALLED, truth, reason, message)
}

pub(super) fn quorum(
    cluster: &ValidatedCluster,
    plan: &Plan<'_>,
    old: &DynamoClusterStatus,
) -> ConditionUpdate {
    // Stopping a cluster, or starting it again, is not reported as a loss of quorum.
    let before = conditions::find(&old.conditions, conditions::QUORUM_AVAILABLE);
    let was_stopped = before.is_some_and(|before| matches!(before.reason.as_str(), "Stopped" | "Starting"));
    let was_known = before.is_some_and(|before| before.status != Unknown.as_str());
    let is_new = cluster.restore == Some(RestoreState::Pending)
        || before.is_some_and(|before| before.reason == "Joining");
    let (truth, reason, message) = match plan.ring.as_deref() {
        _ if cluster.should_stop => (Unknown, "Stopped", STOPPED.into()),
        None if was_stopped => starting(&plan.members),
        None if old.ring.is_none() => (Unknown, "NoRing", "there is no ring yet".into()),
        None if !is_new && !plan.members.iter().any(MemberView::has_ready_pod) => {
            let message = format!("no member is serving: {}", list_down(&plan.members));
            (False, "QuorumLost", message)
        }
        // A ready pod that the operator cannot reach may still be serving clients.
        None => {
            let message = format!("no member has reported the ring: {}", list_down(&plan.members));
            (Unknown, "RingUnknown", message)
        }
        Some(_) if cluster.restore == Some(RestoreState::Pending) => {
            let message = "a backup is being restored. Clients can connect once the restore is complete";
            (Unknown, "Restoring", message.into())
        }
        Some(ring) => partition_quorum(&plan.members, ring, cluster, was_stopped, was_known),
    };
    ConditionUpdate::new(conditions::QUORUM_AVAILABLE, truth, reason, message)
}

/// Evaluates `QuorumAvailable` for a running cluster. `was_stopped` and `was_known` describe the previous
/// condition.
fn partition_quorum(
    members: &[MemberView],
    placement: &Placement,
    cluster: &ValidatedCluster,
    was_stopped: bool,
    was_known: bool,
) -> Finding {
    let (total, needed) = (placement.ring().partitions(), cluster.quorum_needed());
    let without_quorum = |counts: fn(&MemberView) -> bool| {
        let has_vote = |id: &str| members.iter().any(|member| member.id == id && counts(member));
        ring::partitions_without_quorum(placement, needed, has_vote)
    };
    // Prefer the nodes' availability report. Unlike the operator, the nodes know how many replicas each
    // bucket needs, which disks are full, and which nodes can reach each other.
    let report = worst_availability(members);
    let lost = match report {
        Some(report) => report.unreadable.max(report.unwritable),
        None => without_quorum(is_valid),
    };
    if lost == 0 {
        let message = match report {
            Some(report) => truncate(report.sentence.clone(), 900),
            None => format!("{total} of {total} partitions have at least {needed} available replicas"),
        };
        return (True, "EveryPartitionHasQuorum", message);
    }
    // A running member with suspect partitions does not count as starting.
    if was_stopped && members.iter().any(|m| is_down(m) && !lacks_data(m)) {
        return starting(members);
    }
    // While the initial members join, there is no earlier quorum that could have been lost.
    let is_new = !was_known && !members.iter().any(lacks_data) && !members.iter().all(is_valid);
    let down = list_down(members);
    if is_new && without_quorum(is_valid_or_joining) == 0 {
        let message = format!("{lost} of {total} partitions are waiting for members to join: {down}");
        return (Unknown, "Joining", message);
    }
    let message = match report.map(|report| report.sentence.trim_end_matches('.')) {
        Some(sentence) if down.is_empty() => truncate(sentence.to_owned(), 1000),
        Some(sentence) => truncate(format!("{sentence}. Members not serving: {down}"), 1000),
        None => format!("{lost} of {total} partitions have fewer than {needed} available replicas: {down}"),
    };
    (False, "QuorumLost", message)
}

fn starting(members: &[MemberView]) -> Finding {
    let message = format!("members are starting: {}", list_down(members));
    (Unknown, "Starting", message)
}

fn is_valid(member: &MemberView) -> bool {
    member.state == MemberState::Valid
}

fn is_valid_or_joining(member: &MemberView) -> bool {
    use MemberState::{Joining, Recovering, Unassigned, Valid};
    matches!(member.state, Valid | Recovering | Unassigned | Joining)
}

fn lacks_data(member: &MemberView) -> bool {
    member.report.is_some_and(|report| report.partitions_suspect > 0)
}

fn is_down(member: &MemberView) -> bool {
    member.counts_for_health() && !is_valid(member)
}

fn list_down(members: &[MemberView]) -> String {
    let down = members.iter().filter(|member| is_down(member));
    let labels = down.map(|member| format!("{} {}", member.label(), member.state.as_str()));
    truncate(labels.collect::<Vec<_>>().join(", "), 700)
}

pub(super) const UNEQUAL_ZONES: &str = "UnequalZones";

pub(super) fn balanced(cluster: &ValidatedCluster, plan: &Plan<'_>) -> ConditionUpdate {
    let (truth, reason, message) = match (plan.ring.as_deref(), &cluster.rings.change) {
        (None, _) => (Unknown, "NoRing", "no member has reported the ring".into()),
        (_, Some(change)) => {
            let (epoch, step) = (change.ring.epoch, &change.step);
            let message = format!("the transition to ring {epoch} is in progress, at step {step}");
            (False, "RingChanging", message)
        }
        _ if plan.change != NextRing::None => {
            let message = "the spec requires a ring change, which has not started yet";
            (False, "ChangeWanted", message.into())
        }
        (Some(placement), None) => balance(placement),
    };
    ConditionUpdate::new(conditions::RING_BALANCED, truth, reason, message)
}

fn balance(placement: &Placement) -> Finding {
    let ring = placement.ring();
    let weights: u32 = ring.members().iter().map(|member| member.weight).sum();
    let imbalance = ring.members().iter().enumerate().find_map(|(index, member)| {
        let share = u64::from(ring.partitions()) * u64::from(member.weight);
        let (floor, owned) = (
            share / u64::from(weights.max(1)),
            u64::from(placement.tokens(index)),
        );
        let fair = owned == floor || owned == share.div_ceil(u64::from(weights.max(1)));
        (!fair).then(|| {
            format!(
                "the ring is unbalanced: {} owns {owned} partitions, but its fair share is {floor}",
                member.id
            )
        })
    });
    match (imbalance, placement.zone_violations()) {
        (Some(imbalance), _) => (False, "UnevenShares", imbalance),
        (None, 0) if let Some(message) = capacity::unequal_zones(ring) => (True, UNEQUAL_ZONES, message),
        (None, 0) => {
            let message = "every member owns its fair share of partitions, and replicas are spread as evenly \
                           as the zones allow";
            (True, "EvenShares", message.into())
        }
        (None, count) => {
            let message = format!(
                "the replicas of {count} partitions are not spread over the zones as evenly as possible: \
                 some zone has too few members"
            );
            (False, "ZonesTooSmall", message)
        }
    }
}
