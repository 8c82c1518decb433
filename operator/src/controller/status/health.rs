//! Computes the `Ready`, `Reconciling`, `Stalled`, `QuorumAvailable` and `RingBalanced` conditions. Performs
//! no I/O.

use std::collections::BTreeSet;

use super::regions::{NEW_REGION, REJECTS_READS};
use crate::{
    controller::{
        apply::ApplyError,
        model::{
            cluster::{RestoreState, ValidatedCluster},
            members::{MemberState, MemberView, worst_availability},
        },
        plan::{Plan, ReconcileState},
        ring_change::NextRing,
    },
    crd::{
        DynamoClusterStatus,
        conditions::{self, ConditionStatus, ConditionUpdate, truncate},
    },
    ring,
};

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
    let update =
        |truth, reason, message: String| ConditionUpdate::new(conditions::READY, truth, reason, message);
    if let Some((reason, message)) = stall {
        return update(ConditionStatus::False, reason, message.clone());
    }
    let ring_version = plan.ring.as_ref().map(|ring| ring.ring().version());
    let agreed = rings.len() == 1 && ring_version.is_some() && rings.contains(&ring_version);
    // After a change, Ready waits for the last restart, resize and volume replacement.
    let restarts = matches!(
        plan.state,
        ReconcileState::Progressing("RollingRestart" | "Resizing" | "ClaimsTerminating", _)
    );
    let available = quorum.truth == ConditionStatus::True || is_restoring;
    if valid == total && agreed && matches_spec && !restarts && available {
        return update(
            ConditionStatus::True,
            "AllMembersValid",
            format!("{valid} of {total} members are serving"),
        );
    }
    match &plan.state {
        _ if quorum.truth == ConditionStatus::False => {
            update(ConditionStatus::False, "QuorumLost", quorum.message.clone())
        }
        ReconcileState::Progressing(reason, message) => {
            update(ConditionStatus::False, reason, message.clone())
        }
        ReconcileState::Paused => update(
            ConditionStatus::False,
            "Paused",
            format!(
                "{valid} of {total} members are serving. spec.paused is true, so the operator makes no \
                 changes"
            ),
        ),
        ReconcileState::Stopped => update(ConditionStatus::False, "Stopped", STOPPED.into()),
        ReconcileState::Steady | ReconcileState::Stalled(..) => update(
            ConditionStatus::False,
            "MembersNotValid",
            format!("{valid} of {total} members are serving"),
        ),
    }
}

/// Adjusts the `Ready` and `QuorumAvailable` conditions of a new region that rejects reads. The region stays
/// ready, because an outage of another region must not block a rollout.
pub(super) fn for_new_region(
    mut ready: ConditionUpdate,
    mut quorum: ConditionUpdate,
) -> (ConditionUpdate, ConditionUpdate) {
    if ready.truth == ConditionStatus::True {
        ready.message = format!("{}; {REJECTS_READS}", ready.message);
    }
    if quorum.truth == ConditionStatus::True {
        let message = format!("{REJECTS_READS}. The condition Linked shows the progress");
        quorum = ConditionUpdate::new(quorum.type_, ConditionStatus::False, NEW_REGION, message);
    }
    (ready, quorum)
}

const STOPPED: &str = "spec.stopped is true, so the cluster has no pods. Its volumes are retained";

pub(super) fn reconciling(
    reconcile_state: &ReconcileState,
    stall: StallProblem,
    errors: &[ApplyError],
) -> ConditionUpdate {
    let update = |truth, reason, message: String| {
        ConditionUpdate::new(conditions::RECONCILING, truth, reason, message)
    };
    match (reconcile_state, stall) {
        (ReconcileState::Progressing(reason, message), Some((stall, _))) if reason != stall => {
            update(ConditionStatus::True, reason, message.clone())
        }
        (_, Some((reason, message))) => update(ConditionStatus::False, reason, message.clone()),
        _ if !errors.is_empty() => update(ConditionStatus::True, "Retrying", errors[0].to_string()),
        (ReconcileState::Progressing(reason, message) | ReconcileState::Stalled(reason, message), None) => {
            update(ConditionStatus::True, reason, message.clone())
        }
        (ReconcileState::Paused, None) => update(
            ConditionStatus::False,
            "Paused",
            "spec.paused is true, so the operator makes no changes".into(),
        ),
        (ReconcileState::Stopped, None) => update(ConditionStatus::False, "Stopped", STOPPED.into()),
        (ReconcileState::Steady, None) => update(
            ConditionStatus::False,
            "Steady",
            "the cluster matches its spec".into(),
        ),
    }
}

pub(super) fn stalled(stall: StallProblem) -> ConditionUpdate {
    match stall {
        Some((reason, message)) => ConditionUpdate::new(
            conditions::STALLED,
            ConditionStatus::True,
            reason,
            message.clone(),
        ),
        None => ConditionUpdate::new(
            conditions::STALLED,
            ConditionStatus::False,
            "NotStalled",
            "no manual intervention is needed",
        ),
    }
}

pub(super) fn quorum(
    cluster: &ValidatedCluster,
    plan: &Plan<'_>,
    old: &DynamoClusterStatus,
) -> ConditionUpdate {
    let update = |truth, reason, message: String| {
        ConditionUpdate::new(conditions::QUORUM_AVAILABLE, truth, reason, message)
    };
    let down = || {
        let down = plan
            .members
            .iter()
            .filter(|member| member.counts_for_health() && member.state != MemberState::Valid);
        let labels: Vec<String> = down
            .map(|m| format!("{} {}", m.label(), m.state.as_str()))
            .collect();
        truncate(labels.join(", "), 700)
    };
    // Stopping a cluster, or starting it again, is not reported as a loss of quorum.
    let before = conditions::find(&old.conditions, conditions::QUORUM_AVAILABLE);
    let starting = before.is_some_and(|before| matches!(before.reason.as_str(), "Stopped" | "Starting"));
    let starting_condition = || {
        update(
            ConditionStatus::Unknown,
            "Starting",
            format!("members are starting: {}", down()),
        )
    };
    if cluster.should_stop {
        return update(ConditionStatus::Unknown, "Stopped", STOPPED.into());
    }
    let Some(placement) = plan.ring.as_deref() else {
        return match &old.ring {
            _ if starting => starting_condition(),
            None => update(ConditionStatus::Unknown, "NoRing", "there is no ring yet".into()),
            Some(_) => update(
                ConditionStatus::Unknown,
                "RingUnknown",
                format!("no member has reported the ring: {}", down()),
            ),
        };
    };
    if cluster.restore == Some(RestoreState::Pending) {
        let message = "a backup is being restored. Clients can connect once the restore is complete";
        return update(ConditionStatus::Unknown, "Restoring", message.into());
    }
    let needed = cluster.quorum_needed();
    let is_serving = |id: &str| {
        plan.members
            .iter()
            .any(|member| member.id == id && member.state == MemberState::Valid)
    };
    let lacks_data = |member: &MemberView| member.report.is_some_and(|report| report.partitions_suspect > 0);
    // While the initial members join, there is no earlier quorum that could have been lost.
    let is_joining = |id: &str| {
        let is_joining = [
            MemberState::Valid,
            MemberState::Recovering,
            MemberState::Unassigned,
            MemberState::Joining,
        ];
        let member = plan.members.iter().find(|member| member.id == id);
        member.is_some_and(|member| is_joining.contains(&member.state) && !lacks_data(member))
    };
    // A running member with suspect partitions does not count as starting.
    let starting = starting
        && plan.members.iter().any(|member| {
            member.counts_for_health() && member.state != MemberState::Valid && !lacks_data(member)
        });
    // Prefer the nodes' availability report. Unlike the operator, the nodes know how many replicas each
    // bucket needs, which disks are full, and which nodes can reach each other.
    let availability = worst_availability(&plan.members);
    let known = before.is_some_and(|condition| condition.status != ConditionStatus::Unknown.as_str())
        || plan.members.iter().any(lacks_data)
        || plan
            .members
            .iter()
            .all(|member| member.state == MemberState::Valid);
    let total = placement.ring().partitions();
    let unavailable = match availability {
        Some(summary) => summary.unreadable.max(summary.unwritable),
        None => ring::partitions_without_quorum(placement, needed, is_serving),
    };
    match unavailable {
        1.. if starting => starting_condition(),
        lost @ 1.. if !known && ring::partitions_without_quorum(placement, needed, is_joining) == 0 => {
            update(
                ConditionStatus::Unknown,
                "Joining",
                format!(
                    "{lost} of {total} partitions are waiting for members to join: {}",
                    down()
                ),
            )
        }
        0 => update(
            ConditionStatus::True,
            "EveryPartitionHasQuorum",
            match availability {
                Some(summary) => truncate(summary.sentence.clone(), 900),
                None => format!("{total} of {total} partitions have at least {needed} available replicas"),
            },
        ),
        lost => update(
            ConditionStatus::False,
            "QuorumLost",
            match availability {
                Some(summary) => {
                    let sentence = summary.sentence.trim_end_matches('.');
                    truncate(format!("{sentence}. Members not serving: {}", down()), 1000)
                }
                None => format!(
                    "{lost} of {total} partitions have fewer than {needed} available replicas: {}",
                    down()
                ),
            },
        ),
    }
}

pub(super) fn balanced(cluster: &ValidatedCluster, plan: &Plan<'_>) -> ConditionUpdate {
    let update = |truth, reason, message: String| {
        ConditionUpdate::new(conditions::RING_BALANCED, truth, reason, message)
    };
    let Some(placement) = plan.ring.as_deref() else {
        return update(
            ConditionStatus::Unknown,
            "NoRing",
            "no member has reported the ring".into(),
        );
    };
    if let Some(change) = &cluster.rings.change {
        let message = format!(
            "the transition to ring {} is in progress, at step {}",
            change.ring.epoch, change.step
        );
        return update(ConditionStatus::False, "RingChanging", message);
    }
    if plan.change != NextRing::None {
        return update(
            ConditionStatus::False,
            "ChangeWanted",
            "the spec requires a ring change, which has not started yet".into(),
        );
    }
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
        (Some(imbalance), _) => update(ConditionStatus::False, "UnevenShares", imbalance),
        (None, 0) => update(
            ConditionStatus::True,
            "EvenShares",
            "every member owns its fair share of partitions, and replicas are spread as evenly as the \
             zones allow"
                .into(),
        ),
        (None, count) => update(
            ConditionStatus::False,
            "ZonesTooSmall",
            format!(
                "the replicas of {count} partitions are not spread over the zones as evenly as possible: some zone has too few members"
            ),
        ),
    }
}
