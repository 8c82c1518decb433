//! Implements `spec.restore` of a DynamoCluster. A Job runs `dynamoctl`, which alone changes the state of the
//! restore. The members' reports decide when clients are admitted, whatever the Job's exit code.
//!
//! `restore_state` determines whether a restore is pending. Each pass then queries the `members`, derives the
//! `goal`, has the `runner` start or stop the `job`, and finally records the `result`.

use dynamo_proto::admin::RestoreStatus;
use kube::{
    Api, ResourceExt,
    api::{Patch, PatchParams},
};
use serde_json::{Value, json};

use self::{
    goal::{Goal, Progress},
    result::not_restored,
    runner::{CANCELLING, Runner, SKIP_RESTORE_HINT, WAITING_FOR_MEMBERS},
};
use super::{
    apply::ApplyInputs,
    context::Context,
    k8s::is_permanent_rejection,
    message::NODES_TOO_OLD,
    model::{cluster::RestoreState, members::too_old_message},
    names,
    restore_state::{DONE, NOT_NEW, state},
    status::set_condition,
};
use crate::{
    admin::Admin,
    crd::{
        DynamoCluster, DynamoClusterStatus,
        conditions::{
            self,
            ConditionStatus::{False, True},
            ConditionUpdate, READY, RECONCILING, RESTORED, STALLED,
        },
    },
};

mod goal;
mod identity;
mod job;
mod members;
mod result;
mod runner;

/// Condition reason: the members hold data other than the backup in `spec.restore`.
const BACKUP_MISMATCH: &str = "BackupMismatch";

/// Advances the restore of a new cluster, and updates `status`. Errors are reported in the `Restored`
/// condition. Returns true if the restore's Job is at work, for which no deadline applies.
pub async fn advance<A: Admin>(
    context: &Context<A>,
    inputs: ApplyInputs<'_>,
    status: &mut DynamoClusterStatus,
) -> bool {
    let (source, now) = (inputs.source, inputs.observed.at);
    if !inputs.cluster.initialized {
        // The annotations are being written in this pass. Until then only the status records the restore
        // state, so keep that state unless it was copied from another cluster.
        let old = source.status.iter().flat_map(|status| &status.conditions);
        let known = old.filter(|known| known.type_ == RESTORED && state(source).is_some());
        status.conditions.extend(known.cloned());
        status.restored.take_if(|_| state(source).is_none());
        return false;
    }
    let from = requested_backup(source);
    let reports = inputs.plan.members.iter().filter_map(|member| member.report);
    let progress = Progress::of(reports.filter_map(|report| report.restore.clone()));
    if matches!(progress, Progress::Unfinished) && inputs.cluster.restore != Some(RestoreState::Pending) {
        report_unmanaged_restore(inputs, status);
    }
    let mut is_running = false;
    let update = match inputs.cluster.restore {
        // The volumes of an earlier cluster, or a restore by a user.
        None if let Progress::Restored(report) = &progress
            && report.missing_files > 0
            && from.is_none() =>
        {
            status.restored = Some(result::update(None, report, from, now));
            Some(result::condition(status.restored.as_ref(), from))
        }
        None => from.map(|_| not_restored(NOT_NEW, result::NO_EFFECT)),
        Some(RestoreState::Done) => {
            if let Progress::Restored(report) = progress {
                status.restored = Some(result::update(status.restored.take(), &report, from, now));
            }
            let backup = status.restored.as_ref();
            let is_incomplete = backup.is_some_and(|backup| !backup.missing.is_empty());
            (from.is_some() || is_incomplete).then(|| result::condition(backup, from))
        }
        Some(RestoreState::Pending) => {
            let update = Box::pin(advance_pending(context, inputs, status, &mut is_running)).await;
            let update = update.unwrap_or_else(|error| Some(api_failure(from, &error)));
            update.inspect(|update| withhold_ready(inputs, update, status))
        }
    };
    if let Some(update) = update {
        set_condition(source, status, update, now);
    }
    is_running
}

/// Reports a restore that a user has started, or that an earlier cluster has left on these volumes.
fn report_unmanaged_restore(inputs: ApplyInputs<'_>, status: &mut DynamoClusterStatus) {
    if conditions::is_true(&status.conditions, STALLED) {
        return;
    }
    let message = format!(
        "the members reject reads because of a restore that the operator does not run. Unless its command is \
         still running, run that command again, or: dynamoctl --cluster {}/{} backup cancel-restore",
        inputs.cluster.namespace, inputs.cluster.name
    );
    for (type_, truth) in [(READY, False), (RECONCILING, False), (STALLED, True)] {
        let update = ConditionUpdate::new(type_, truth, "UnmanagedRestore", &message);
        set_condition(inputs.source, status, update, inputs.observed.at);
    }
}

fn requested_backup(source: &DynamoCluster) -> Option<&str> {
    source.spec.restore.as_ref().map(|restore| restore.from.as_str())
}

fn api_failure(from: Option<&str>, error: &kube::Error) -> ConditionUpdate {
    let message = match from {
        Some(from) => format!("cannot restore {from}: {error}. {SKIP_RESTORE_HINT}"),
        None => format!("cannot cancel the restore: {error}"),
    };
    let is_refused = is_permanent_rejection(error);
    not_restored(if is_refused { "ObjectRefused" } else { "Retrying" }, message)
}

/// Keeps `Ready` false while the restore is pending, with the message of the `Restored` condition `restored`,
/// unless `Ready` already names a more specific cause.
fn withhold_ready(inputs: ApplyInputs<'_>, restored: &ConditionUpdate, status: &mut DynamoClusterStatus) {
    let is_true = |type_| conditions::is_true(&status.conditions, type_);
    let (reason, updates) = match restored.reason {
        _ if is_true(STALLED) => return,
        WAITING_FOR_MEMBERS if !is_true(READY) => return,
        BACKUP_MISMATCH => (
            BACKUP_MISMATCH,
            vec![(READY, False), (RECONCILING, False), (STALLED, True)],
        ),
        _ => ("Restoring", vec![(READY, False), (RECONCILING, True)]),
    };
    for (type_, truth) in updates {
        let update = ConditionUpdate::new(type_, truth, reason, &restored.message);
        set_condition(inputs.source, status, update, inputs.observed.at);
    }
}

/// Takes one step towards the [`Goal`]. Returns the `Restored` condition, or `None` once the restore is
/// cancelled. Sets `is_running` if the Job is at work and needs no member that is down.
async fn advance_pending<A: Admin>(
    context: &Context<A>,
    inputs: ApplyInputs<'_>,
    status: &mut DynamoClusterStatus,
    is_running: &mut bool,
) -> Result<Option<ConditionUpdate>, kube::Error> {
    let (source, cluster) = (inputs.source, inputs.cluster);
    if source.spec.paused {
        let message = "spec.paused is true, so the operator changes nothing";
        return Ok(Some(not_restored("Paused", message)));
    }
    // Such members may omit a restore from their reports, which would look like a finished cancellation.
    if let Some(message) = too_old_message(cluster, &inputs.plan.members) {
        return Ok(Some(not_restored(NODES_TOO_OLD, message)));
    }
    // Read the Job first, so that the members' reports include all effects of a pod that has ended.
    let runner = Runner::read(&context.client, source).await?;
    let admin = context
        .admin
        .with_credentials(inputs.observed.credentials.clone());
    let members = members::query(&admin, &inputs.plan.members).await;
    let from = requested_backup(source);
    let update = match Goal::of(from, &members, cluster.is_adopted(), status.ring.is_some()) {
        Goal::Record(report) => return record(context, inputs, &runner, report, status).await.map(Some),
        Goal::RunJob => {
            let delay = members.start_delay(conditions::is_true(&status.conditions, READY));
            *is_running =
                runner.is_running() && inputs.plan.members.iter().all(|member| member.report.is_some());
            runner.run(&context.dynamoctl_image, delay).await?
        }
        Goal::Verify(cause) => {
            runner.stop().await?;
            let message = format!("checking that the existing volumes hold the backup: {cause}");
            not_restored(WAITING_FOR_MEMBERS, message)
        }
        Goal::Refuse(contents) => {
            runner.stop().await?;
            let message = format!(
                "spec.restore names {}, but the volumes hold {contents}. To use these volumes, remove \
                 spec.restore. To discard them and restore the backup, {}",
                from.unwrap_or_default(),
                cluster.recreation_steps()
            );
            not_restored(BACKUP_MISMATCH, message)
        }
        Goal::Abandon => {
            let Some(cause) = runner.stop().await? else {
                return set_annotation(context, source, &Value::Null).await.map(|()| None);
            };
            not_restored(CANCELLING, format!("spec.restore was removed: {cause}"))
        }
    };
    Ok(Some(update))
}

/// Records a finished restore in the status. One pass later, deletes the Job and marks the restore as done.
async fn record<A: Admin>(
    context: &Context<A>,
    inputs: ApplyInputs<'_>,
    runner: &Runner<'_>,
    report: &RestoreStatus,
    status: &mut DynamoClusterStatus,
) -> Result<ConditionUpdate, kube::Error> {
    let from = requested_backup(inputs.source);
    let mut backup = result::update(status.restored.clone(), report, from, inputs.observed.at);
    if status.restored.is_some() {
        runner.stop().await?;
        set_annotation(context, inputs.source, &json!(DONE)).await?;
    } else if !result::has_details(report) {
        let Some(log) = runner.final_log().await? else {
            return Ok(not_restored(
                "Restoring",
                "waiting for the result of the restore Job",
            ));
        };
        result::add_job_output(&mut backup, &log, &runner.last_error());
    }
    status.restored = Some(backup);
    Ok(result::condition(status.restored.as_ref(), from))
}

/// Sets the restore annotation of the DynamoCluster. JSON null removes the annotation.
async fn set_annotation<A: Admin>(
    context: &Context<A>,
    source: &DynamoCluster,
    value: &Value,
) -> Result<(), kube::Error> {
    let mut change = json!({"metadata": {"uid": source.uid(), "annotations": {names::RESTORE: value}}});
    if value.is_null() {
        // The removal is final, so it must fail if `spec.restore` was set again during the cancellation.
        change["metadata"]["resourceVersion"] = json!(source.resource_version());
    }
    let namespace = source.namespace().unwrap_or_default();
    let clusters = Api::<DynamoCluster>::namespaced(context.client.clone(), &namespace);
    let (name, params) = (source.name_any(), PatchParams::default());
    let patched = clusters
        .patch_metadata(&name, &params, &Patch::Merge(&change))
        .await;
    patched.map(drop)
}
