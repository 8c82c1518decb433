//! Computes the `MembersHealthy` condition from the conditions that the nodes report. Performs no I/O.

use dynamo_core::health::Condition as MemberCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::{
    controller::{model::members::MemberView, plan::Plan},
    crd::conditions::{self, ConditionStatus, ConditionUpdate, truncate},
};

/// Returns the condition, or `None` if no member has ever reported a fault. The reason is the first fault.
pub(super) fn members_healthy(plan: &Plan<'_>, old: &[Condition]) -> Option<ConditionUpdate> {
    let faults = |member: &MemberView<'_>| member.report.map_or_default(|report| report.conditions.faults());
    let update = |truth, reason, message: String| {
        ConditionUpdate::new(conditions::MEMBERS_HEALTHY, truth, reason, message)
    };
    let Some(first) = plan.members.iter().flat_map(|member| faults(member).iter()).min() else {
        conditions::find(old, conditions::MEMBERS_HEALTHY)?;
        let message = "no member that responds reports a fault".into();
        return Some(update(ConditionStatus::True, "NoFaults", message));
    };
    // The message omits the nodes' descriptions, whose figures change with every measurement.
    let faulty = plan.members.iter().filter(|member| !faults(member).is_empty());
    let descriptions = faulty.map(|member| {
        let names: Vec<_> = faults(member).iter().map(MemberCondition::name).collect();
        format!("{}: {}", member.label(), names.join(", "))
    });
    let message = format!(
        "{}. `dynamoctl status --all` shows the causes and remedies",
        truncate(descriptions.collect::<Vec<_>>().join("; "), 700)
    );
    Some(update(ConditionStatus::False, first.name(), message))
}
