//! Turns a wait that has passed its [deadline](crate::controller::plan::deadline) into `Stalled`. Performs no I/O.

use jiff::Timestamp;

use super::set_condition;
use crate::{
    controller::plan::deadline::Deadline,
    crd::{
        DynamoCluster, DynamoClusterStatus,
        conditions::{
            self,
            ConditionStatus::{False, True},
            ConditionUpdate, READY, RECONCILING, STALLED, truncate,
        },
    },
};

/// Records the progress of a reconciling cluster, and reports it as stalled after the deadline. Must run after all
/// other changes to the conditions.
pub fn enforce_deadline(
    source: &DynamoCluster,
    deadline: &Deadline,
    status: &mut DynamoClusterStatus,
    now: Timestamp,
) {
    let find = |type_| conditions::find(&status.conditions, type_);
    let reconciling = find(RECONCILING).filter(|condition| condition.status == "True");
    // Members can lose the quorum although they match the spec.
    let quorum_lost = find(READY).filter(|condition| condition.reason == "QuorumLost");
    let Some(waiting) = reconciling.or(quorum_lost).filter(|_| !source.spec.paused) else {
        return;
    };
    status.progress = Some(deadline.progress.clone());
    if deadline.progress.waited_s(now) < deadline.limit_s || conditions::is_true(&status.conditions, STALLED)
    {
        return;
    }
    let cause = deadline
        .cause
        .clone()
        .unwrap_or_else(|| truncate(waiting.message.clone(), 700));
    let (since, remedy) = (&deadline.progress.since, &deadline.remedy);
    let message = format!(
        "no progress since {since}: {}. {remedy}",
        cause.trim_end_matches('.')
    );
    for (type_, truth) in [(READY, False), (STALLED, True)] {
        let update = ConditionUpdate::new(type_, truth, deadline.reason, &message);
        set_condition(source, status, update, now);
    }
}
