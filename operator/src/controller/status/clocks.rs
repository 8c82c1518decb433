//! Computes the `ClocksSynchronized` condition. Performs no I/O.

use dynamo_core::health::Condition::ClockWrong;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::{
    controller::plan::Plan,
    crd::conditions::{self, ConditionStatus, ConditionUpdate, truncate},
};

/// Returns the condition, or `None` if no member has ever reported a wrong clock.
pub(super) fn synchronized(plan: &Plan<'_>, old: &[Condition]) -> Option<ConditionUpdate> {
    let members = plan.members.iter();
    let wrong = members.filter(|member| {
        member
            .report
            .is_some_and(|report| report.conditions.contains(ClockWrong))
    });
    let labels: Vec<String> = wrong.map(|member| member.label().clone()).collect();
    let update = |truth, reason, message: String| {
        ConditionUpdate::new(conditions::CLOCKS_SYNCHRONIZED, truth, reason, message)
    };
    if labels.is_empty() {
        conditions::find(old, conditions::CLOCKS_SYNCHRONIZED)?;
        return Some(update(
            ConditionStatus::True,
            "Synchronized",
            "no member reports a wrong clock".into(),
        ));
    }
    // The message omits the differences, which change with every measurement.
    let message = format!(
        "the clock differs from the cluster's time by more than a second on: {}. Check NTP on the Kubernetes \
         nodes of these members",
        truncate(labels.join(", "), 700)
    );
    Some(update(ConditionStatus::False, "ClockWrong", message))
}
