//! Computes the `WithinQuota` condition of a `DynamoBucket`. Performs no I/O.

use dynamo_proto::{admin::QuotaUsage, quota::WARNING_PERCENT};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::crd::conditions::{self, ConditionStatus, ConditionUpdate};

const WITHIN_QUOTA: &str = "WithinQuota";

/// Returns the condition for `usage`. The message omits the current size, because each change of the status
/// triggers another reconciliation pass.
pub(super) fn condition(usage: &QuotaUsage) -> ConditionUpdate {
    let quota = format!("its storage quota of {} bytes", usage.quota_bytes);
    let remedy = "Delete keys, or raise spec.limits.storage";
    let (truth, reason, message) = if usage.is_full() {
        let message = format!("the bucket has reached {quota}, and rejects puts and updates. {remedy}");
        (ConditionStatus::False, "QuotaExceeded", message)
    } else if usage.is_nearly_full() {
        let message = format!("the bucket uses at least {WARNING_PERCENT}% of {quota}. {remedy}");
        (ConditionStatus::True, "NearlyFull", message)
    } else {
        let message = format!("the bucket uses less than {WARNING_PERCENT}% of {quota}");
        (ConditionStatus::True, "BelowQuota", message)
    };
    ConditionUpdate::new(WITHIN_QUOTA, truth, reason, message)
}

/// Returns the condition after a pass that could not read the usage, or `None` if the bucket had no quota.
pub(super) fn unknown_condition(old: &[Condition]) -> Option<ConditionUpdate> {
    let message = "the operator has not read the bucket's size; the condition Ready shows the cause";
    conditions::find(old, WITHIN_QUOTA)
        .map(|_| ConditionUpdate::new(WITHIN_QUOTA, ConditionStatus::Unknown, "NotObserved", message))
}
