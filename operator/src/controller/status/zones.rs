//! Computes the `ZonesSufficient` condition. Performs no I/O.

use std::collections::BTreeSet;

use super::{ClusterEvent, warning};
use crate::{
    controller::{names, plan::Plan},
    crd::{
        DynamoClusterStatus,
        conditions::{self, ConditionStatus, ConditionUpdate, ZONES_SUFFICIENT},
    },
};

const TOO_FEW_ZONES: &str = "TooFewZones";

/// Returns the condition, which compares the zones of the ring's members with the replication factor.
pub(super) fn sufficient(plan: &Plan<'_>) -> ConditionUpdate {
    let Some(placement) = plan.ring.as_deref() else {
        let message = "no member has reported the ring";
        return ConditionUpdate::new(ZONES_SUFFICIENT, ConditionStatus::Unknown, "NoRing", message);
    };
    let ring = placement.ring();
    let zones: BTreeSet<&str> = ring.members().iter().map(|member| member.zone.as_str()).collect();
    let (count, factor) = (zones.len(), ring.factor() as usize);
    if count >= factor {
        let message = format!("the number of zones, {count}, is at least replication.factor");
        return ConditionUpdate::new(ZONES_SUFFICIENT, ConditionStatus::True, "EnoughZones", message);
    }
    let finding = match Vec::from_iter(zones)[..] {
        [""] => format!(
            "the members have no zone, because no Kubernetes node had the label {}",
            names::TOPOLOGY_ZONE
        ),
        [zone] => format!("all members are in the zone {zone}"),
        ref zones => format!("the members are in only {count} zones ({})", zones.join(", ")),
    };
    let message = format!(
        "{finding}. With replication.factor {factor}, a zone outage can take several replicas of a key. List \
         {factor} zones in spec.zones, including zones in which an autoscaler has yet to create Kubernetes \
         nodes"
    );
    ConditionUpdate::new(ZONES_SUFFICIENT, ConditionStatus::False, TOO_FEW_ZONES, message)
}

/// Returns a `TooFewZones` warning when the condition becomes false.
pub(super) fn warning_event(old: &DynamoClusterStatus, new: &DynamoClusterStatus) -> Option<ClusterEvent> {
    let [before, now] = [old, new].map(|status| {
        conditions::find(&status.conditions, ZONES_SUFFICIENT).filter(|condition| condition.status == "False")
    });
    now.filter(|_| before.is_none())
        .map(|condition| warning(TOO_FEW_ZONES, &condition.message))
}
