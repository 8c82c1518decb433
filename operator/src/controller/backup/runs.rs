//! Evaluates the Jobs of a DynamoBackup and decides which Job is due. No I/O.
//!
//! A CronJob creates the first attempt of each scheduled run. A failed `dynamoctl` prints the ID to resume
//! from, and Job templates are immutable, so each retry is a separate Job. The retry's name is derived from
//! the failed Job's name, so it cannot be created twice.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::{batch::v1::Job, core::v1::Pod},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::ResourceExt;

use crate::{
    controller::{
        jobs::outcome::{
            JobResult, MESSAGE_BYTES_MAX, failure_message, job_result, parse_json_output, pending_reason,
            resume_id, termination_message,
        },
        message::format_list,
        model::objects::controller_uid,
        names,
    },
    crd::{
        backup::{DynamoBackup, DynamoBackupStatus, FailedBackup, MadeBackup},
        conditions::truncate,
    },
};

/// Maximum number of attempts per backup. The delays between them add up to about an hour.
const ATTEMPTS_MAX: u32 = 7;
/// Delay before the second attempt. It doubles with each further attempt.
const RETRY_DELAY: SignedDuration = SignedDuration::from_mins(1);
/// Placeholder for the status field `lacks`, which explains why a backup is incomplete, if the Job's output
/// could not be read.
const UNREAD: &str = "unknown: the operator could not read the log of the Job";

/// The state of a backup Job and its pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct BackupRun {
    pub name: String,
    /// Generation of the spec that the Job was created from.
    pub generation: i64,
    /// The Job's attempt number for its backup: 1 for the first Job, and one more for each retry.
    pub attempt: u32,
    /// ID of the interrupted backup that the Job resumes.
    pub resumes: Option<String>,
    pub created: Timestamp,
    pub end: Option<JobResult>,
    /// Name of the Job's newest pod.
    pub pod: Option<String>,
    /// The reason that the Job is not running yet.
    pub pending_reason: Option<String>,
    /// The termination message of the Job's `dynamoctl` container. Empty unless the container has failed.
    pub output: String,
}

/// The next action for a DynamoBackup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NextAction {
    /// Nothing to do until the schedule or a user starts a backup.
    Nothing,
    /// Wait, because the named backup Job has not finished.
    Running(String),
    /// The last backup Job failed, and its retry is due at this time.
    RetryAt(Timestamp),
    /// Create a backup Job. The second field, if set, names a Job to delete, which was created from an older
    /// spec and cannot start.
    Create(Attempt, Option<String>),
}

/// The parameters of a backup Job to create: either the first attempt at a backup, or a retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    pub name: String,
    /// The attempt number: 1 for a backup's first Job, and one more for each retry.
    pub number: u32,
    /// ID of the interrupted backup that the Job resumes, or `None` to start a new backup.
    pub resumes: Option<String>,
}

impl BackupRun {
    /// Reads the state of a Job. Returns `None` if the Job was not created for this DynamoBackup, for example
    /// for an earlier one of the same name.
    pub(super) fn from_job(job: &Job, pods: &[Pod], backup: &DynamoBackup) -> Option<Self> {
        let annotation = |key: &str| job.annotations().get(key);
        let (uid, generation) = annotation(names::CREATED_FROM)?.split_once('/')?;
        if backup.metadata.uid.as_deref() != Some(uid) {
            return None;
        }
        let own = pods
            .iter()
            .filter(|pod| controller_uid(*pod) == job.metadata.uid.as_deref());
        let pod = own.max_by_key(|pod| pod.metadata.creation_timestamp.clone());
        Some(Self {
            name: job.name_any(),
            generation: generation.parse().ok()?,
            attempt: annotation(names::ATTEMPT)
                .and_then(|number| number.parse().ok())
                .unwrap_or(1),
            resumes: annotation(names::RESUMES).cloned(),
            created: job
                .metadata
                .creation_timestamp
                .as_ref()
                .map_or(Timestamp::UNIX_EPOCH, |time| time.0),
            end: job_result(job),
            pod: pod.map(ResourceExt::name_any),
            pending_reason: pod.and_then(pending_reason),
            output: pod.map_or_default(termination_message),
        })
    }
}

/// Returns the Jobs that finished after the latest result in `status`, oldest first.
pub(super) fn newly_finished<'a>(
    status: &DynamoBackupStatus,
    runs: &'a [BackupRun],
) -> Vec<(&'a BackupRun, &'a JobResult)> {
    let created = status
        .last_backup
        .as_ref()
        .map(|created| (created.time.0, &created.job));
    let failed = status
        .last_failure
        .as_ref()
        .map(|failed| (failed.time.0, &failed.job));
    let known = created.max(failed);
    let ended = runs.iter().filter_map(|run| Some((run, run.end.as_ref()?)));
    let mut finished: Vec<_> = ended
        .filter(|(run, end)| Some((end.at, &run.name)) > known)
        .collect();
    finished.sort_by_key(|(run, end)| (end.at, &run.name));
    finished
}

/// Records a finished Job's result in `status`. `output` is the Job's final output.
pub(super) fn record_result(status: &mut DynamoBackupStatus, run: &BackupRun, end: &JobResult, output: &str) {
    let (time, job) = (Time(end.at), run.name.clone());
    if let Some(failed) = &end.failed {
        let message = failure_message(output, failed);
        status.last_failure = Some(FailedBackup { time, job, message });
        return;
    }
    let result = parse_json_output(output);
    let number = |field: &str| result[field].as_i64().unwrap_or_default();
    let complete = result["complete"] == true;
    let lacks = match result["lacks"].as_object() {
        _ if complete => String::new(),
        None => UNREAD.into(),
        Some(lacks) => {
            let members = lacks
                .iter()
                .map(|(member, reason)| format!("{member}: {}", reason.as_str().unwrap_or_default()));
            format_list(members.collect::<Vec<_>>().iter().map(String::as_str))
        }
    };
    if complete {
        status.last_complete = Some(time.clone());
    }
    let prune_withheld = result["prune_withheld"].as_str().unwrap_or_default();
    status.last_backup = Some(MadeBackup {
        time,
        job,
        number: number("number"),
        records: number("records"),
        bytes: number("bytes"),
        new_bytes: number("new_bytes"),
        complete,
        lacks: truncate(lacks, MESSAGE_BYTES_MAX),
        prune_withheld: truncate(prune_withheld.into(), MESSAGE_BYTES_MAX),
    });
}

/// Decides from a DynamoBackup's existing Jobs whether to create a Job, wait or do nothing. Without a
/// schedule, each generation of the spec gets one backup.
pub(super) fn next(backup: &DynamoBackup, runs: &[BackupRun], now: Timestamp) -> NextAction {
    let generation = backup.metadata.generation.unwrap_or(1);
    let first = || Attempt {
        name: format!("{}-{generation}", backup.name_any()),
        number: 1,
        resumes: None,
    };
    let suspended = backup.spec.suspend && backup.spec.schedule.is_some();
    let mut unfinished = runs.iter().filter(|run| run.end.is_none());
    if let Some(run) = unfinished
        .clone()
        .find(|run| run.generation < generation && run.pending_reason.is_some() && !suspended)
    {
        return NextAction::Create(first(), Some(run.name.clone()));
    }
    if let Some(run) = unfinished.next() {
        return NextAction::Running(run.name.clone());
    }
    if suspended {
        return NextAction::Nothing;
    }
    let last = runs.iter().max_by_key(|run| run.created);
    let failed = last.and_then(|run| Some((run, run.end.as_ref()?)));
    match failed.filter(|(_, end)| end.failed.is_some()) {
        // The spec changed after the failure. Retry now, because the next scheduled run may be a day away and
        // the user wants to know whether the fix worked.
        Some((run, _)) if run.generation < generation => return NextAction::Create(first(), None),
        Some((run, end)) if run.attempt < ATTEMPTS_MAX => {
            let due = end.at + RETRY_DELAY * (1 << (run.attempt.max(1) - 1));
            return if now < due {
                NextAction::RetryAt(due)
            } else {
                NextAction::Create(retry_attempt(run), None)
            };
        }
        _ => {}
    }
    let status = backup.status.as_ref();
    let created = runs.iter().any(|run| run.generation == generation)
        || status.and_then(|status| status.observed_generation) == Some(generation);
    if backup.spec.schedule.is_some() || created {
        return NextAction::Nothing;
    }
    NextAction::Create(first(), None)
}

/// Returns the name, attempt number and resume ID of the Job that retries the failed backup Job `run`.
fn retry_attempt(run: &BackupRun) -> Attempt {
    let number = run.attempt + 1;
    let first = run.name.strip_suffix(&format!("-try{}", run.attempt));
    Attempt {
        name: format!("{}-try{number}", first.unwrap_or(&run.name)),
        number,
        resumes: id_to_resume(&run.output, run.resumes.as_deref()),
    }
}

/// Returns the ID of the interrupted backup to resume, from the failed run's `output`.
///
/// If the output has no ID to resume, the run's own ID `resumed` is kept, because the run may have failed
/// before it started. If the output mentions that ID, the run found it unusable, and it is dropped.
fn id_to_resume(output: &str, resumed: Option<&str>) -> Option<String> {
    resume_id(output).or_else(|| resumed.filter(|id| !output.contains(id)).map(ToOwned::to_owned))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FAILED: &str = r#"{"note":"trying again for up to an hour"}
{"error":"cannot back up part 7 of the data: s3://acme/demo: 503","hint":"to go on: dynamoctl backup create s3://acme/demo --resume 7f3a91bc","code":1}
"#;

    fn at(minute: i64) -> Timestamp {
        Timestamp::from_second(1_767_225_600 + minute * 60).unwrap()
    }

    fn backup(generation: i64, schedule: Option<&str>) -> DynamoBackup {
        serde_json::from_value(json!({
            "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoBackup",
            "metadata": {"name": "nightly", "uid": "u", "generation": generation},
            "spec": {"cluster": "demo", "to": "s3://acme/demo", "schedule": schedule},
        }))
        .unwrap()
    }

    fn run(name: &str, ended: i64, failed: Option<&str>) -> BackupRun {
        BackupRun {
            name: name.into(),
            generation: 1,
            attempt: 1,
            created: at(0),
            end: Some(JobResult {
                at: at(ended),
                failed: failed.map(Into::into),
            }),
            output: failed.unwrap_or_default().into(),
            ..BackupRun::default()
        }
    }

    fn created(next: NextAction) -> (String, Option<String>) {
        match next {
            NextAction::Create(attempt, None) => (attempt.name, attempt.resumes),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn failed_backup_resumes_with_exponential_backoff_up_to_attempt_limit() {
        let backup = backup(1, Some("15 2 * * *"));
        let mut last = run("nightly-29453895", 10, Some(FAILED));
        for (number, pause) in [(2, 1), (3, 2), (4, 4), (5, 8), (6, 16), (7, 32)] {
            let due = 10 + pause;
            let runs = [last.clone()];
            assert_eq!(next(&backup, &runs, at(due - 1)), NextAction::RetryAt(at(due)));
            let (name, resumes) = created(next(&backup, &runs, at(due)));
            assert_eq!(name, format!("nightly-29453895-try{number}"));
            assert_eq!(resumes.as_deref(), Some("7f3a91bc"));
            (last.name, last.attempt) = (name, number);
        }
        assert_eq!(next(&backup, &[last], at(999)), NextAction::Nothing);
    }

    #[test]
    fn backup_stays_resumable_until_its_progress_is_reported_missing() {
        for (output, expected) in [
            (FAILED, Some("7f3a91bc")),
            ("", Some("00ff")),
            (r#"{"error":"cannot open s3://acme/demo: 503"}"#, Some("00ff")),
            (
                r#"{"error":"cannot resume the backup 00ff: its saved progress no longer exists"}"#,
                None,
            ),
        ] {
            assert_eq!(
                id_to_resume(output, Some("00ff")).as_deref(),
                expected,
                "{output}"
            );
        }
        assert_eq!(id_to_resume("killed", None), None);
    }

    #[test]
    fn corrected_spec_replaces_failed_or_stuck_backup_immediately() {
        let old = run("nightly-29453895", 10, Some("no such bucket"));
        let retry_attempt = created(next(&backup(2, Some("15 2 * * *")), &[old], at(10)));
        assert_eq!(retry_attempt, ("nightly-2".into(), None));
        // With a missing Secret, the pod would stay pending forever and block all later scheduled runs.
        let mut stuck = run("nightly-29453895", 10, None);
        (stuck.end, stuck.pending_reason) = (None, Some("secret \"s3-kyes\" not found".into()));
        let runs = [stuck];
        let action = next(&backup(1, Some("15 2 * * *")), &runs, at(10));
        assert_eq!(action, NextAction::Running("nightly-29453895".into()));
        match next(&backup(2, Some("15 2 * * *")), &runs, at(10)) {
            NextAction::Create(attempt, replaced_job) => {
                assert_eq!(attempt.name, "nightly-2");
                assert_eq!(replaced_job.as_deref(), Some("nightly-29453895"));
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn unscheduled_backup_runs_once_per_generation() {
        assert_eq!(created(next(&backup(1, None), &[], at(0))).0, "nightly-1");
        let done = [run("nightly-1", 10, None)];
        assert_eq!(next(&backup(1, None), &done, at(99)), NextAction::Nothing);
        assert_eq!(created(next(&backup(2, None), &done, at(99))).0, "nightly-2");
        // The Job has been garbage collected.
        let mut observed_backup = backup(2, None);
        observed_backup.status = Some(DynamoBackupStatus {
            observed_generation: Some(2),
            ..DynamoBackupStatus::default()
        });
        assert_eq!(next(&observed_backup, &[], at(99)), NextAction::Nothing);
        assert_eq!(
            next(&backup(1, Some("15 2 * * *")), &[], at(0)),
            NextAction::Nothing
        );
    }

    #[test]
    fn status_records_finished_backups_and_failure_reasons() {
        let mut status = DynamoBackupStatus::default();
        let runs = [run("b", 2, None), run("a", 1, Some(FAILED)), run("c", 3, None)];
        let newly_finished_names = |status: &DynamoBackupStatus| -> Vec<String> {
            let newly_finished = newly_finished(status, &runs);
            newly_finished.iter().map(|(run, _)| run.name.clone()).collect()
        };
        assert_eq!(newly_finished_names(&status), ["a", "b", "c"]);
        let mut record_result = |run: &BackupRun, output: &str| {
            record_result(&mut status, run, run.end.as_ref().unwrap(), output);
            status.clone()
        };
        let failed = record_result(&runs[1], FAILED).last_failure.unwrap();
        assert_eq!(
            failed.message,
            "cannot back up part 7 of the data: s3://acme/demo: 503"
        );
        let finished =
            r#"{"number":42,"records":1204118,"bytes":9,"new_bytes":3,"complete":true,"lacks":{}}"#;
        let finished = record_result(&runs[0], finished);
        assert_eq!(finished.last_complete, Some(Time(at(2))));
        assert_eq!(
            (
                finished.last_backup.as_ref().unwrap().number,
                newly_finished_names(&finished)
            ),
            (42, vec!["c".into()])
        );
        let incomplete = record_result(
            &runs[2],
            r#"{"number":43,"complete":false,"lacks":{"demo-c-0":"it does not answer"}}"#,
        );
        assert_eq!(
            incomplete.last_backup.unwrap().lacks,
            "demo-c-0: it does not answer"
        );
        assert_eq!(incomplete.last_complete, finished.last_complete);
        let unread = record_result(&runs[2], "").last_backup.unwrap();
        assert_eq!((unread.complete, unread.lacks.as_str()), (false, UNREAD));
        assert_eq!(
            failure_message("", "BackoffLimitExceeded"),
            "BackoffLimitExceeded"
        );
    }
}
