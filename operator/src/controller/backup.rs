//! The `DynamoBackup` controller. Each object becomes a CronJob or a Job that runs `dynamoctl backup create`.
//! The operator reports the results and resumes failed backups, but never accesses backup data itself.
//!
//! Modules in reading order: `schedule` (cron evaluation); `runs` (Job results and retries);
//! `jobs` (building the CronJob and the Jobs).

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{
    api::{
        batch::v1::{CronJob, Job},
        core::v1::Pod,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Api, Client, Resource as _, ResourceExt as _,
    api::{ListParams, Patch, PatchParams},
    runtime::controller::Action,
};
use serde_json::json;

use self::{
    runs::{BackupRun, NextAction},
    schedule::Schedule,
};
use super::{
    context::Context,
    jobs::{
        api::{
            create_job, delete, ensure_service_account, final_output, force_delete, missing_pod_reason,
            progress_suffix,
        },
        credentials::{self, Credentials},
        outcome::is_stuck_terminating,
    },
    k8s::{can_manage, contains_desired, hash_of, is_permanent_rejection, name_conflict_message, owner_of},
    model::cluster::RestoreState,
    names,
    plan::deadline::DEADLINE_S,
    restore_state,
};
use crate::{
    admin::Admin,
    crd::{
        DynamoCluster,
        backup::{DynamoBackup, DynamoBackupStatus},
        conditions::{self, ConditionStatus, ConditionUpdate},
    },
};

mod jobs;
mod runs;
mod schedule;

/// Delay before a DynamoBackup is reconciled again while it has no running Job and waits for nothing.
const WHILE_STEADY: Duration = Duration::from_mins(1);
/// Delay before a DynamoBackup is reconciled again while its Job runs, while a prerequisite such as its
/// cluster is missing, or after an error.
const WHILE_WAITING: Duration = Duration::from_secs(5);

/// The reason of a backup whose Job cannot run.
const WAITING: &str = "Waiting";

/// Reconciles one DynamoBackup.
///
/// # Errors
/// Fails on transient API server errors. Permanent rejections are reported in the status instead.
pub async fn reconcile<A: Admin>(
    cached: Arc<DynamoBackup>,
    context: Arc<Context<A>>,
) -> Result<Action, kube::Error> {
    let now = (context.now)();
    let schedule = cached.spec.schedule.as_deref().map(Schedule::parse).transpose();
    if let Ok(Some(schedule)) = &schedule {
        let (namespace, cluster) = (cached.namespace().unwrap_or_default(), &cached.spec.cluster);
        let missed_runs = if cached.spec.suspend {
            0
        } else {
            missed_runs(&cached, schedule, now)
        };
        context
            .metrics
            .record_missed_backups([&namespace, cluster, &cached.name_any()], missed_runs);
    }
    let api =
        Api::<DynamoBackup>::namespaced(context.client.clone(), &cached.namespace().unwrap_or_default());
    let live = api.get_opt(&cached.name_any()).await?;
    let live = live.filter(|live| live.uid() == cached.uid() && live.metadata.deletion_timestamp.is_none());
    let Some(backup) = live else {
        return Ok(Action::await_change());
    };
    let old = backup.status.clone().unwrap_or_default();
    let mut status = old.clone();
    let update = match schedule {
        Err(reason) => not_ready("InvalidSchedule", format!("spec.schedule is invalid: {reason}")),
        Ok(schedule) => match Box::pin(run_pass(&context, &backup, schedule, &mut status, now)).await {
            Ok(update) => update,
            Err(error) if is_permanent_rejection(&error) => not_ready("ObjectRefused", error.to_string()),
            Err(error) => return Err(error),
        },
    };
    let is_waiting =
        status.job.is_some() || matches!(update.reason, "ClusterNotFound" | "Restoring" | "NameTaken");
    let generation = backup.metadata.generation;
    let stalled = stalled_condition(&old, &update, now);
    let labels = [
        &backup.namespace().unwrap_or_default(),
        &backup.spec.cluster,
        &backup.name_any(),
    ];
    let is_stalled = stalled
        .as_ref()
        .is_some_and(|stalled| stalled.truth == ConditionStatus::True);
    context
        .metrics
        .record_backup_stalled(labels.map(String::as_str), is_stalled);
    let updates = [update].into_iter().chain(stalled);
    status.conditions = updates
        .map(|update| conditions::condition(&old.conditions, update, generation, now))
        .collect();
    if status != old {
        let patch = json!({
            "apiVersion": DynamoBackup::api_version(&()),
            "kind": DynamoBackup::kind(&()),
            "metadata": {"resourceVersion": backup.resource_version()},
            "status": status,
        });
        let params = PatchParams::apply(names::STATUS_FIELD_MANAGER).force();
        api.patch_status(&backup.name_any(), &params, &Patch::Apply(&patch))
            .await?;
    }
    Ok(Action::requeue(if is_waiting {
        WHILE_WAITING
    } else {
        WHILE_STEADY
    }))
}

/// Returns the `Stalled` condition, which exists only while a Job cannot run, and becomes true after
/// [`DEADLINE_S`].
fn stalled_condition(
    old: &DynamoBackupStatus,
    ready: &ConditionUpdate,
    now: Timestamp,
) -> Option<ConditionUpdate> {
    let is_overdue = conditions::find(&old.conditions, conditions::STALLED).is_some_and(|old| {
        old.status == "True" || now.duration_since(old.last_transition_time.0).as_secs() >= DEADLINE_S
    });
    let (truth, message) = if is_overdue {
        let remedy =
            "Resolve that, or correct the spec. No later backup starts before the Job ends or is deleted";
        (
            ConditionStatus::True,
            format!("{}. {remedy}", conditions::truncate(ready.message.clone(), 800)),
        )
    } else {
        (ConditionStatus::False, ready.message.clone())
    };
    (ready.reason == WAITING).then(|| ConditionUpdate::new(conditions::STALLED, truth, WAITING, message))
}

/// Logs a failed reconcile pass and schedules a retry.
#[expect(
    clippy::needless_pass_by_value,
    reason = "Controller::run requires this signature"
)]
pub fn on_error<A: Admin>(backup: Arc<DynamoBackup>, error: &kube::Error, _: Arc<Context<A>>) -> Action {
    tracing::warn!(backup = backup.name_any(), namespace = backup.namespace(), %error, "reconcile failed");
    Action::requeue(WHILE_WAITING)
}

/// Counts the scheduled times that have passed without a complete backup: those since the last complete
/// backup finished or the schedule became active, whichever is later.
fn missed_runs(backup: &DynamoBackup, schedule: &Schedule, now: Timestamp) -> u32 {
    let status = backup.status.as_ref();
    let known = status.and_then(|status| status.last_complete.as_ref().max(status.since.as_ref()));
    let since = known.or(backup.metadata.creation_timestamp.as_ref());
    since.map_or(0, |since| schedule.count_runs(since.0, now))
}

fn not_ready(reason: &'static str, message: impl Into<String>) -> ConditionUpdate {
    ConditionUpdate::new(conditions::READY, ConditionStatus::False, reason, message)
}

/// Records finished Jobs in `status`, creates the CronJob or Job that is due, and returns the Ready
/// condition.
async fn run_pass<A: Admin>(
    context: &Context<A>,
    backup: &DynamoBackup,
    schedule: Option<Schedule>,
    status: &mut DynamoBackupStatus,
    now: Timestamp,
) -> Result<ConditionUpdate, kube::Error> {
    let (client, image) = (&context.client, &context.dynamoctl_image);
    let namespace = backup.namespace().unwrap_or_default();
    let runs = runs(client, backup, now).await?;
    for (run, end) in runs::newly_finished(status, &runs) {
        let output = final_output(client, &namespace, run.pod.as_deref(), &run.output).await?;
        runs::record_result(status, run, end, &output);
    }
    status.job = runs
        .iter()
        .find(|run| run.end.is_none())
        .map(|run| run.name.clone());
    let scheduled = status.next.take().is_some();
    let clusters = Api::<DynamoCluster>::namespaced(client.clone(), &namespace);
    let cluster = clusters.get_opt(&backup.spec.cluster).await?;
    let cluster = match cluster {
        Some(cluster) if restore_state::state(&cluster) != Some(RestoreState::Pending) => cluster,
        // Do not back up a cluster whose restore is pending. Its empty backup would become the latest
        // complete one, which is the one to be restored.
        other => {
            write_cron_job(client, backup, None).await?;
            let name = &backup.spec.cluster;
            return Ok(match other {
                Some(_) => not_ready(
                    "Restoring",
                    format!("cluster {name} is being restored from a backup; backups start afterwards"),
                ),
                None => not_ready(
                    "ClusterNotFound",
                    format!("there is no DynamoCluster {name:?} in this namespace"),
                ),
            });
        }
    };
    let credentials = credentials::read(client, &namespace, backup.spec.credentials.as_deref()).await?;
    let credentials = credentials.as_ref();
    if cluster.status.as_ref().is_none_or(|status| status.ring.is_none()) {
        return suspend_without_ring(context, backup, &cluster, credentials).await;
    }
    ensure_service_account(client, &cluster).await?;
    let cron_job = backup.spec.schedule.as_deref().zip(schedule);
    let cron_job = cron_job.map(|(text, schedule)| {
        status.next = schedule.after(now).map(Time).filter(|_| !backup.spec.suspend);
        if !scheduled {
            status.since = Some(Time(conditions::truncate_to_second(now)));
        }
        jobs::cron_job(backup, &cluster, credentials, text, image)
    });
    let cron_job = match cron_job.transpose() {
        Ok(cron_job) => cron_job,
        Err(reason) => return Ok(not_ready("PodTemplateRefused", format!("spec.{reason}"))),
    };
    if let Some(reason) = write_cron_job(client, backup, cron_job).await? {
        return Ok(not_ready("NameTaken", reason));
    }
    let next = runs::next(backup, &runs, now);
    if let NextAction::Create(attempt, instead_of) = &next {
        let job = match jobs::attempt(backup, &cluster, credentials, attempt, image) {
            Ok(job) => job,
            Err(reason) => return Ok(not_ready("PodTemplateRefused", format!("spec.{reason}"))),
        };
        if let Some(reason) = create_job(client, &job, "DynamoBackup").await? {
            return Ok(not_ready("NameTaken", reason));
        }
        status.job = Some(attempt.name.clone());
        if let Some(stuck) = instead_of {
            delete_job(client, backup, stuck).await?;
        }
    }
    status.observed_generation = backup.metadata.generation;
    let mut ready = ready_condition(backup, status, &runs, &next);
    let running = runs
        .iter()
        .find(|run| Some(&run.name) == status.job.as_ref() && run.pending_reason.is_none());
    if let Some(pod) = running.and_then(|run| run.pod.as_deref()) {
        ready.message += &progress_suffix(client, &namespace, pod).await;
    }
    if let Some(last) = status
        .last_backup
        .as_ref()
        .filter(|last| !last.prune_withheld.is_empty())
    {
        ready.message = format!(
            "{}. Older backups were not pruned: {}",
            ready.message, last.prune_withheld
        );
    }
    Ok(ready)
}

/// Suspends the CronJob while the cluster has no ring, because it is new or its volumes are empty. Returns the
/// Ready condition.
async fn suspend_without_ring<A: Admin>(
    context: &Context<A>,
    backup: &DynamoBackup,
    cluster: &DynamoCluster,
    credentials: Option<&Credentials>,
) -> Result<ConditionUpdate, kube::Error> {
    let mut suspended = backup.clone();
    suspended.spec.suspend = true;
    let cron_job = backup.spec.schedule.as_deref().and_then(|schedule| {
        jobs::cron_job(
            &suspended,
            cluster,
            credentials,
            schedule,
            &context.dynamoctl_image,
        )
        .ok()
    });
    write_cron_job(&context.client, backup, cron_job).await?;
    let message = format!(
        "backups start once DynamoCluster {} has a ring",
        backup.spec.cluster
    );
    Ok(not_ready("ClusterNotFound", message))
}

/// Returns a DynamoBackup's Ready condition, which reports the running Job, the last result or the next
/// scheduled backup.
fn ready_condition(
    backup: &DynamoBackup,
    status: &DynamoBackupStatus,
    runs: &[BackupRun],
    next: &NextAction,
) -> ConditionUpdate {
    let ready = |reason, message: String| {
        ConditionUpdate::new(conditions::READY, ConditionStatus::True, reason, message)
    };
    let last_backup = status.last_backup.as_ref();
    let failed = status.last_failure.as_ref();
    let failed = failed.filter(|failed| last_backup.is_none_or(|last_backup| last_backup.time < failed.time));
    if let Some(job) = &status.job {
        let run = runs.iter().find(|run| run.name == *job);
        return match run.and_then(|run| run.pending_reason.as_ref()) {
            Some(cause) => not_ready(WAITING, format!("Job {job} is not running: {cause}")),
            // A one-off backup is not Ready until it finishes, so that users can wait for the condition.
            None if failed.is_some() || backup.spec.schedule.is_none() => {
                not_ready("Running", format!("Job {job} is creating a backup"))
            }
            None => ready("Running", format!("Job {job} is creating a backup")),
        };
    }
    let suspended = backup.spec.suspend && backup.spec.schedule.is_some();
    if suspended {
        let last = match (failed, last_backup) {
            (Some(failed), _) => format!("The last Job failed: {}", failed.message),
            (None, Some(last_backup)) => format!("The last backup is number {}", last_backup.number),
            (None, None) => "There is no backup yet".into(),
        };
        let message = format!("spec.suspend is true, so no scheduled backups start. {last}");
        let truth = if last_backup.is_some_and(|last_backup| last_backup.complete) && failed.is_none() {
            ConditionStatus::True
        } else {
            ConditionStatus::False
        };
        return ConditionUpdate::new(conditions::READY, truth, "Suspended", message);
    }
    if let Some(failed) = failed {
        let retry = match next {
            NextAction::RetryAt(due) => format!("It will be retried at {due}"),
            _ if backup.spec.schedule.is_some() => "It will be retried at the next scheduled run".into(),
            _ => "It will be retried when the spec changes".into(),
        };
        return not_ready(
            "Failed",
            format!("Job {} failed: {}. {retry}", failed.job, failed.message),
        );
    }
    match last_backup {
        Some(last_backup) if last_backup.complete => {
            let message = format!(
                "backup {} has {} records, and is complete",
                last_backup.number, last_backup.records
            );
            ready("Complete", message)
        }
        Some(last_backup) => not_ready(
            "Incomplete",
            format!(
                "backup {} may be missing acknowledged writes: {}",
                last_backup.number, last_backup.lacks
            ),
        ),
        None => match &status.next {
            Some(next) => ready("Scheduled", format!("the first backup starts at {}", next.0)),
            None if backup.spec.schedule.is_some() => {
                not_ready("InvalidSchedule", "spec.schedule matches no date")
            }
            None => not_ready(
                "JobDeleted",
                "the backup Job was deleted before a result was recorded. A new Job is created when the spec \
                 changes",
            ),
        },
    }
}

/// Lists all Jobs of a DynamoBackup, including those created manually. Removes their pods from dead
/// Kubernetes nodes, so that the Jobs fail and later backups can start.
async fn runs(client: &Client, backup: &DynamoBackup, now: Timestamp) -> Result<Vec<BackupRun>, kube::Error> {
    let namespace = backup.namespace().unwrap_or_default();
    let owned = ListParams::default().labels(&format!("{}={}", names::BACKUP, backup.name_any()));
    let jobs = Api::<Job>::namespaced(client.clone(), &namespace)
        .list(&owned)
        .await?;
    let api = Api::<Pod>::namespaced(client.clone(), &namespace);
    let pods = api.list(&owned).await?;
    for pod in pods.iter().filter(|pod| is_stuck_terminating(pod, now)) {
        force_delete(&api, pod).await?;
    }
    let runs = jobs
        .iter()
        .filter_map(|job| Some((job, BackupRun::from_job(job, &pods.items, backup)?)));
    let mut runs: Vec<(&Job, BackupRun)> = runs.collect();
    for (job, run) in &mut runs {
        if run.end.is_none() && run.pod.is_none() {
            run.pending_reason = Some(missing_pod_reason(client, job).await);
        }
    }
    Ok(runs.into_iter().map(|(_, run)| run).collect())
}

/// Applies the `wanted` CronJob, or deletes the existing one if `wanted` is `None`. Returns an error message
/// if the name is taken by a CronJob that this DynamoBackup neither owns nor can adopt.
async fn write_cron_job(
    client: &Client,
    backup: &DynamoBackup,
    wanted: Option<CronJob>,
) -> Result<Option<String>, kube::Error> {
    let (name, namespace) = (backup.name_any(), backup.namespace().unwrap_or_default());
    let api = Api::<CronJob>::namespaced(client.clone(), &namespace);
    let live = api.get_opt(&name).await?;
    let owned = live
        .as_ref()
        .filter(|live| can_manage(*live, &backup.uid().unwrap_or_default(), &jobs::labels(backup)));
    let Some(mut wanted) = wanted else {
        if let Some(owned) = owned {
            delete(&api, &name, owned.uid()).await?;
        }
        return Ok(None);
    };
    if let (Some(live), None) = (&live, owned) {
        let reason = name_conflict_message(owner_of(live).as_deref(), "DynamoBackup");
        return Ok(Some(format!("cannot write CronJob {name}: {reason}")));
    }
    let hash = hash_of(&wanted).map_err(kube::Error::SerdeError)?;
    wanted.annotations_mut().insert(names::DESIRED_HASH.into(), hash);
    let wanted = serde_json::to_value(&wanted).map_err(kube::Error::SerdeError)?;
    let live = serde_json::to_value(owned).map_err(kube::Error::SerdeError)?;
    if !contains_desired(&live, &wanted) {
        tracing::info!(kind = "CronJob", name, namespace, "writing an object");
        let params = PatchParams::apply(names::FIELD_MANAGER).force();
        api.patch(&name, &params, &Patch::Apply(&wanted)).await?;
    }
    Ok(None)
}

/// Deletes the named Job if it was created for `backup`.
async fn delete_job(client: &Client, backup: &DynamoBackup, name: &str) -> Result<(), kube::Error> {
    let api = Api::<Job>::namespaced(client.clone(), &backup.namespace().unwrap_or_default());
    match api.get_opt(name).await? {
        Some(job) if BackupRun::from_job(&job, &[], backup).is_some() => delete(&api, name, job.uid()).await,
        _ => Ok(()),
    }
}
