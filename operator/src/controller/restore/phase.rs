//! The state machine of a pending restore. No I/O.
//!
//! ```text
//!   WaitingForMembers ──▶ Starting ──▶ Running ──▶ Succeeded
//!                          ▲   ▲          │
//!                          │   └──────────┼── Outdated
//!                          └─ Cancelling ◀┴── Superseded, Conflicting
//! ```
//!
//! The phase is not stored. Each pass derives it from the Job and the `Restored` condition.

use jiff::Timestamp;
use k8s_openapi::api::{batch::v1::Job, core::v1::Pod};
use kube::ResourceExt as _;

use super::job::{FROM_ANNOTATION, location};
use crate::controller::{jobs::outcome, model::objects::controller_uid, names};

/// The inputs of [`Phase::of`].
pub(super) struct Observation<'a> {
    /// The Job that the spec requires.
    pub(super) wanted: &'a Job,
    /// The existing Job with that name.
    pub(super) job: Option<&'a Job>,
    /// The Job's newest pod, and its termination message.
    pub(super) pod: Option<&'a Pod>,
    pub(super) output: &'a str,
    /// True if all members are serving.
    pub(super) is_ready: bool,
    /// True if an earlier pass has recorded a cancellation in the `Restored` condition.
    pub(super) is_cancelling: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Phase<'a> {
    WaitingForMembers,
    /// The Job can be created.
    Starting,
    /// The Job is pending, running or retrying.
    Running(&'a Job),
    Succeeded(&'a Job, Timestamp),
    /// The Job has failed or differs from the spec. Job templates are immutable, so it must be recreated.
    Outdated(&'a Job),
    /// The Job restores a different backup than the spec names. The Job is the only evidence that the members
    /// have started a restore, so the status must record the cancellation before the Job is deleted.
    Superseded,
    /// The members are in another restore, which was started manually, or by an older operator that did not
    /// cancel it when the spec changed.
    Conflicting(&'a Job),
    /// The members must cancel the previous restore before the Job is created.
    Cancelling,
    /// A Job with a different owner has the name.
    NameTaken(&'a Job),
}

impl<'a> Phase<'a> {
    pub(super) fn of(observed: &Observation<'a>) -> Self {
        let wanted = observed.wanted;
        let job = match observed.job {
            None if observed.is_cancelling => return Self::Cancelling,
            None if observed.is_ready => return Self::Starting,
            None => return Self::WaitingForMembers,
            Some(job) => job,
        };
        let differs = |annotation| job.annotations().get(annotation) != wanted.annotations().get(annotation);
        // Jobs created by earlier releases lack the annotation.
        let is_other_backup = if job.annotations().contains_key(FROM_ANNOTATION) {
            differs(FROM_ANNOTATION)
        } else {
            location(job) != location(wanted)
        };
        match outcome::job_result(job) {
            _ if controller_uid(job) != controller_uid(wanted) => Self::NameTaken(job),
            Some(result) if result.failed.is_none() => Self::Succeeded(job, result.at),
            _ if is_other_backup && observed.is_cancelling => Self::Cancelling,
            _ if is_other_backup => Self::Superseded,
            _ if outcome::is_conflicting_restore(observed.output) => Self::Conflicting(job),
            None if !differs(names::DESIRED_HASH) => Self::Running(job),
            _ => Self::Outdated(job),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Phase::*, *};

    fn job(owner: &str, from: &str, hash: &str, condition: &str) -> Job {
        let container = json!({"name": "dynamoctl", "args": ["", "", "", from]});
        let owner = json!({"apiVersion": "", "kind": "", "name": "", "uid": owner, "controller": true});
        let job = json!({
            "metadata": {
                "annotations": {FROM_ANNOTATION: from, names::DESIRED_HASH: hash},
                "ownerReferences": [owner],
            },
            "spec": {"template": {"spec": {"containers": [container]}}},
            "status": {"conditions": [{"type": condition, "status": "True"}]},
        });
        serde_json::from_value(job).unwrap()
    }

    #[test]
    fn phase_follows_from_the_job_and_the_recorded_cancellation() {
        let (wanted, other) = (&job("us", "a", "1", ""), &job("us", "b", "2", ""));
        let (changed, failed) = (&job("us", "a", "2", ""), &job("us", "a", "1", "Failed"));
        let (complete, foreign) = (
            &job("us", "b", "2", "Complete"),
            &job("them", "b", "1", "Complete"),
        );
        let [released, released_other] = &[wanted, other].map(|job| {
            let mut job = job.clone();
            job.annotations_mut().remove(FROM_ANNOTATION);
            job
        });
        let succeeded = Succeeded(complete, Timestamp::UNIX_EPOCH);
        let conflict = r#"{"conflicting_restore":true}"#;
        for (job, output, is_ready, is_cancelling, expected) in [
            (None, "", false, false, WaitingForMembers),
            (None, "", true, false, Starting),
            (None, "", true, true, Cancelling),
            (Some(wanted), "error", false, true, Running(wanted)),
            (Some(wanted), conflict, true, false, Conflicting(wanted)),
            (Some(changed), "", true, false, Outdated(changed)),
            (Some(failed), "", true, false, Outdated(failed)),
            (Some(other), conflict, true, false, Superseded),
            (Some(other), "", false, true, Cancelling),
            (Some(complete), "", true, true, succeeded),
            (Some(foreign), "", true, true, NameTaken(foreign)),
            (Some(released), "", true, false, Running(released)),
            (Some(released_other), "", true, false, Superseded),
        ] {
            let observed = Observation {
                wanted,
                job,
                pod: None,
                output,
                is_ready,
                is_cancelling,
            };
            assert_eq!(Phase::of(&observed), expected);
        }
    }
}
