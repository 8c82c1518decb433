//! Status fields and events that describe ring transitions.

use jiff::Timestamp;

use super::{ClusterEvent, count, normal};
use crate::{
    controller::{
        model::{cluster::ValidatedCluster, observed::Preview, rings::Rings},
        plan::Plan,
        ring_change::{NextRing, plan_hash},
    },
    crd::{
        DynamoClusterStatus, PlanStatus, PlannedMember, Rebalance, TransitionStatus,
        conditions::{truncate, truncate_to_second},
    },
};

/// Returns the status of the ring transition in progress. Its `since` is the time at which the operator first
/// observed the proposed ring.
pub(super) fn transition(
    rings: &Rings,
    old: Option<&TransitionStatus>,
    now: Timestamp,
) -> Option<TransitionStatus> {
    let change = rings.change.as_ref()?;
    let epoch = i64::try_from(change.ring.epoch).unwrap_or(i64::MAX);
    let same_ring = old.filter(|old| old.epoch == epoch);
    let progress = match change.step.as_str() {
        "synced" => format!("{} {}/{}", change.step, change.pulled, change.pulls),
        step => step.to_owned(),
    };
    Some(TransitionStatus {
        epoch,
        step: change.step.clone(),
        waits_for: change.waits_for.iter().take(200).cloned().collect(),
        pulls: i64::try_from(change.pulls).unwrap_or(i64::MAX),
        pulled: i64::try_from(change.pulled).unwrap_or(i64::MAX),
        progress,
        since: same_ring.map_or_else(|| truncate_to_second(now).to_string(), |old| old.since.clone()),
    })
}

/// Returns the rebalance plan that awaits manual approval. Keeps the previous plan while no node can provide
/// a preview.
pub(super) fn plan_status(
    plan: &Plan<'_>,
    cluster: &ValidatedCluster,
    preview: Option<&Preview>,
    old: Option<&PlanStatus>,
) -> Option<PlanStatus> {
    let manual = cluster.spec.rebalance == Rebalance::Manual && matches!(plan.change, NextRing::Propose(_));
    let Some(preview) = preview.filter(|_| manual) else {
        return old.filter(|_| manual).cloned();
    };
    let planned = Some(&preview.plan).filter(|planned| !planned.unchanged)?;
    let ring = planned.ring.as_ref()?;
    let members = planned.members.iter().take(200).map(|member| PlannedMember {
        name: member.member_id.clone(),
        owned_before: count(member.tokens_before as usize),
        owned_after: count(member.tokens_after as usize),
        gets: count(member.gets as usize),
    });
    let warnings = planned.warnings.iter().take(16);
    Some(PlanStatus {
        epoch: i64::try_from(ring.epoch).unwrap_or(i64::MAX),
        hash: plan_hash(planned),
        partitions: count(ring.owners.len()),
        moves: i64::from(planned.moves),
        minimum_moves: i64::from(planned.moves_min),
        bytes: i64::try_from(planned.bytes).unwrap_or(i64::MAX),
        zone_violations_before: i64::from(planned.zone_violations_before),
        zone_violations_after: i64::from(planned.zone_violations_after),
        members: members.collect(),
        warnings: warnings.map(|warning| truncate(warning.clone(), 256)).collect(),
    })
}

/// Returns a `RingChangeCompleted` event if the transition in the previous status has ended.
pub(super) fn completion_event(old: &DynamoClusterStatus, new: &DynamoClusterStatus) -> Option<ClusterEvent> {
    let previous = old.transition.as_ref()?;
    let ring = new.ring.as_ref().filter(|_| new.transition.is_none())?;
    // The transition is also absent from the status if no member responded, which does not mean that it has
    // ended.
    let has_responses = new.nodes.iter().any(|node| node.state == "Valid");
    let message = format!(
        "the transition to ring {} is complete. The ring has {} members. The operator first observed the \
         transition at {}",
        ring.epoch,
        new.nodes.iter().filter(|node| node.owned > 0).count(),
        previous.since
    );
    has_responses.then(|| normal("RingChangeCompleted", message))
}
