//! Implements `spec.restore` of a DynamoCluster. Once all members of a new cluster are serving, one Job
//! restores the backup, and clients are admitted afterwards.
//!
//! The restore advances once per pass of the DynamoCluster controller. `restore_state` determines whether it
//! is pending, and [`Phase`] is the state machine of a pending restore. If the user removes `spec.restore`
//! before it is done, the operator deletes the Job and cancels the restore on all members.

use dynamo_core::mutant;
use k8s_openapi::{
    api::{batch::v1::Job, core::v1::Pod},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Api, ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use serde_json::{Value, json};

use self::{
    job::FROM_ANNOTATION,
    phase::{Observation, Phase},
};
use super::{
    context::Context,
    jobs::{
        api::{create_job, delete, ensure_service_account, final_output, missing_pod_reason},
        credentials, outcome, pods,
    },
    k8s::{hash_of, is_permanent_rejection, name_conflict_message, owner_of},
    model::{
        cluster::{RestoreState, ValidatedCluster},
        objects::controller_uid,
    },
    names, observe,
    restore_state::{DONE, NOT_NEW, state},
    status::set_condition,
};
use crate::{
    admin::Admin,
    crd::{
        DynamoCluster, DynamoClusterStatus,
        backup::{Restore, RestoredBackup},
        conditions::{
            self,
            ConditionStatus::{False, True},
            ConditionUpdate,
        },
    },
};

mod cancel;
mod identity;
mod job;
mod phase;

/// The remedy for a restore that cannot finish.
const SKIP_RESTORE_HINT: &str = "To admit clients without the restore, remove spec.restore";
/// Condition reason: a started restore is being cancelled.
const CANCELLING: &str = "Cancelling";

/// Advances the restore of a new cluster from the backup in `spec.restore`: creates, checks or cancels the
/// restore Job, and updates the conditions in `status`. Errors are reported in the `Restored` condition.
pub async fn advance<A: Admin>(
    context: &Context<A>,
    source: &DynamoCluster,
    cluster: &ValidatedCluster,
    status: &mut DynamoClusterStatus,
) {
    if !cluster.initialized {
        // The annotations are being written in this pass. Until then only the status records the restore
        // state, so keep its condition.
        let old = source.status.iter().flat_map(|status| &status.conditions);
        let known = old
            .filter(|known| known.type_ == conditions::RESTORED && state(source).is_some())
            .cloned();
        status.conditions.extend(known);
        return;
    }
    let result = match (&source.spec.restore, cluster.restore) {
        (_, Some(RestoreState::Pending)) if source.spec.paused => Ok(not_restored(
            "Paused",
            "spec.paused is true, so the operator changes nothing",
        )),
        (Some(restore), Some(RestoreState::Pending)) => reconcile_job(context, source, restore, status).await,
        (None, Some(RestoreState::Pending)) => match cancel_restore(context, source).await.transpose() {
            Some(waiting) => waiting,
            None => return,
        },
        (None, _) => return,
        (Some(_), Some(RestoreState::Done)) => Ok(restored(status.restored.as_ref())),
        (Some(_), None) => Ok(not_restored(
            NOT_NEW,
            "spec.restore has no effect: it applies only to new clusters, and this cluster already existed. \
             To restore a single bucket, use dynamoctl backup restore --only",
        )),
    };
    let update = result.unwrap_or_else(|error| {
        let message = match &source.spec.restore {
            Some(restore) => format!("cannot restore {}: {error}. {SKIP_RESTORE_HINT}", restore.from),
            None => format!("cannot cancel the restore: {error}"),
        };
        let is_refused = is_permanent_rejection(&error);
        not_restored(if is_refused { "ObjectRefused" } else { "Retrying" }, message)
    });
    // Ready must stay false until the data is restored. Members are unready during a restore, which is
    // expected and needs no intervention.
    if cluster.restore == Some(RestoreState::Pending)
        && (is_ready(status) || update.reason != "WaitingForMembers")
    {
        for (type_, truth) in [(conditions::READY, False), (conditions::RECONCILING, True)] {
            let restoring = ConditionUpdate::new(type_, truth, "Restoring", &update.message);
            set_condition(source, status, restoring, (context.now)());
        }
    }
    set_condition(source, status, update, (context.now)());
}

fn is_ready(status: &DynamoClusterStatus) -> bool {
    conditions::is_true(&status.conditions, conditions::READY)
}

fn not_restored(reason: &'static str, message: impl Into<String>) -> ConditionUpdate {
    ConditionUpdate::new(conditions::RESTORED, False, reason, message)
}

fn restored(backup: Option<&RestoredBackup>) -> ConditionUpdate {
    let summary = match backup {
        None => "the volumes already contain the restored backup".into(),
        Some(backup) => format!(
            "the cluster was restored from backup {} of {}, which has {} records",
            backup.number, backup.from, backup.records
        ),
    };
    let message = format!("{summary}. The restore will not be repeated");
    ConditionUpdate::new(conditions::RESTORED, True, "Restored", message)
}

/// Observes the restore Job, executes the action of its [`Phase`], and returns the `Restored` condition.
async fn reconcile_job<A: Admin>(
    context: &Context<A>,
    source: &DynamoCluster,
    restore: &Restore,
    status: &mut DynamoClusterStatus,
) -> Result<ConditionUpdate, kube::Error> {
    let (client, namespace) = (&context.client, source.namespace().unwrap_or_default());
    let credentials = credentials::read(client, &namespace, restore.credentials.as_deref()).await?;
    let invocation = pods::Invocation {
        subcommand: "restore",
        location: &restore.from,
        credentials: credentials.as_ref(),
        identity: restore.identity_secret.as_ref(),
        options: Vec::new(),
        pod_template: restore.pod_template.as_ref(),
    };
    let mut wanted = match job::restore(source, &invocation, &context.dynamoctl_image) {
        Ok(job) => job,
        Err(cause) => {
            let message = format!("spec.restore.{cause}. {SKIP_RESTORE_HINT}");
            return Ok(not_restored("PodTemplateRefused", message));
        }
    };
    let hash = hash_of(&wanted).map_err(kube::Error::SerdeError)?;
    let annotations = wanted.annotations_mut();
    annotations.insert(FROM_ANNOTATION.into(), restore.from.clone());
    annotations.insert(names::DESIRED_HASH.into(), hash);
    let jobs = Api::<Job>::namespaced(client.clone(), &namespace);
    let job = jobs.get_opt(&wanted.name_any()).await?;
    let pods = match job {
        Some(_) => job_pods(context, source).await?,
        None => Vec::new(),
    };
    let pod = pods.iter().max_by_key(|pod| &pod.metadata.creation_timestamp);
    let old = source.status.as_ref().map(|status| &status.conditions);
    let old = old.and_then(|old| conditions::find(old, conditions::RESTORED));
    let observed = Observation {
        wanted: &wanted,
        job: job.as_ref(),
        pod,
        output: &pod.map(outcome::termination_message).unwrap_or_default(),
        is_ready: is_ready(status),
        is_cancelling: old.is_some_and(|old| old.reason == CANCELLING),
    };
    apply_phase(context, source, restore, &observed, status).await
}

/// Executes the action of the restore's phase, and returns the `Restored` condition.
async fn apply_phase<A: Admin>(
    context: &Context<A>,
    source: &DynamoCluster,
    restore: &Restore,
    observed: &Observation<'_>,
    status: &mut DynamoClusterStatus,
) -> Result<ConditionUpdate, kube::Error> {
    let (client, namespace) = (&context.client, source.namespace().unwrap_or_default());
    let (name, from) = (observed.wanted.name_any(), &restore.from);
    let jobs = Api::<Job>::namespaced(client.clone(), &namespace);
    let phase = Phase::of(observed);
    if let Phase::Outdated(job) | Phase::Conflicting(job) = phase {
        delete(&jobs, &name, job.uid()).await?;
    }
    if let Phase::Cancelling = phase
        && let Some(cause) = cancel_on_members(context, source).await?
    {
        let message = format!("{from} will be restored once all members have cancelled the previous restore");
        return Ok(not_restored(CANCELLING, format!("{message}: {cause}")));
    }
    if let Phase::Starting | Phase::Cancelling | Phase::Running(_) = phase
        && let Some(problem) = identity::find_problem(client, &namespace, restore).await?
    {
        return Ok(not_restored("IdentityMissing", problem));
    }
    let (reason, message) = match phase {
        Phase::WaitingForMembers => {
            let message = format!("{from} will be restored as soon as all members are serving");
            ("WaitingForMembers", message)
        }
        Phase::Starting | Phase::Cancelling => {
            ensure_service_account(client, source).await?;
            create_job(client, observed.wanted, "DynamoCluster").await?;
            ("Restoring", format!("Job {name} is restoring {from}"))
        }
        Phase::Running(_) if !observed.output.is_empty() => {
            let cause = outcome::failure_message(observed.output, "");
            let message = format!("the restore of {from} failed and is being retried: {cause}");
            ("RestoreFailed", format!("{message}. {SKIP_RESTORE_HINT}"))
        }
        Phase::Running(job) => {
            let cause = match observed.pod {
                None => Some(missing_pod_reason(client, job).await),
                Some(pod) => outcome::pending_reason(pod),
            };
            match cause {
                Some(cause) => ("Restoring", format!("Job {name} is not running yet: {cause}")),
                None => ("Restoring", format!("Job {name} is restoring {from}")),
            }
        }
        Phase::Succeeded(job, at) => {
            let from = job.annotations().get(FROM_ANNOTATION).unwrap_or(from);
            return record_success(context, source, observed, from, Time(at), status).await;
        }
        Phase::Outdated(_) => (
            "Restoring",
            format!("Job {name} is being recreated to restore {from}"),
        ),
        Phase::Superseded | Phase::Conflicting(_) => {
            let message = "the members are cancelling the previous restore";
            (
                CANCELLING,
                format!("{message}. {from} will be restored afterwards"),
            )
        }
        Phase::NameTaken(job) => {
            let cause = name_conflict_message(owner_of(job).as_deref(), "DynamoCluster");
            (
                "NameTaken",
                format!("cannot write Job {name}: {cause}. {SKIP_RESTORE_HINT}"),
            )
        }
    };
    Ok(not_restored(reason, message))
}

/// Records a successful restore in the status, and in the annotation one pass later. Once the annotation
/// marks the restore as done, the Job is never read again.
async fn record_success<A: Admin>(
    context: &Context<A>,
    source: &DynamoCluster,
    observed: &Observation<'_>,
    from: &str,
    time: Time,
    status: &mut DynamoClusterStatus,
) -> Result<ConditionUpdate, kube::Error> {
    if status.restored.is_some() {
        set_annotation(context, source, &json!(DONE)).await?;
    } else {
        let namespace = source.namespace().unwrap_or_default();
        let pod = observed.pod.map(ResourceExt::name_any);
        // Read the log, because the termination message may be from an earlier, failed attempt.
        let log = final_output(&context.client, &namespace, pod.as_deref(), "").await?;
        let result = outcome::parse_json_output(&log);
        status.restored = Some(RestoredBackup {
            from: from.into(),
            time,
            number: result["number"].as_i64().unwrap_or_default(),
            records: result["records"].as_i64().unwrap_or_default(),
        });
    }
    let mut update = restored(status.restored.as_ref());
    if outcome::is_partial_restore(observed.output) {
        let damage = outcome::failure_message(observed.output, "");
        update.message = format!("{}. But {damage}", update.message);
    }
    Ok(update)
}

/// Cancels a pending restore after the user has removed `spec.restore`. Returns the `Restored` condition that
/// explains the wait, or `None` once the cancellation is complete.
async fn cancel_restore<A: Admin>(
    context: &Context<A>,
    source: &DynamoCluster,
) -> Result<Option<ConditionUpdate>, kube::Error> {
    if let Some(cause) = cancel_on_members(context, source).await? {
        let message = format!(
            "spec.restore was removed. Clients are admitted once all members have cancelled the restore: \
             {cause}"
        );
        return Ok(Some(not_restored(CANCELLING, message)));
    }
    set_annotation(context, source, &Value::Null).await?;
    Ok(None)
}

/// Cancels the restore on all members, which then remove the restored data. Returns the reason for waiting,
/// or `None` when done.
async fn cancel_on_members<A: Admin>(
    context: &Context<A>,
    source: &DynamoCluster,
) -> Result<Option<String>, kube::Error> {
    let name = names::restore_job(&source.name_any());
    let namespace = source.namespace().unwrap_or_default();
    // Delete the Job first, or it would start another pod.
    let jobs = Api::<Job>::namespaced(context.client.clone(), &namespace);
    let job = jobs.get_opt(&name).await?;
    if let Some(job) = job.filter(|job| controller_uid(job) == source.metadata.uid.as_deref()) {
        delete(&jobs, &name, job.uid()).await?;
    }
    let is_running = |pod: &&Pod| {
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        !matches!(phase, Some("Succeeded" | "Failed"))
    };
    if let Some(pod) = job_pods(context, source).await?.iter().find(is_running) {
        return Ok(Some(format!("pod {} is terminating", pod.name_any())));
    }
    if source.status.as_ref().is_none_or(|status| status.ring.is_none()) {
        // Without a ring, no member can have started the restore.
        return Ok(None);
    }
    let observed = match observe::observe(context, source).await {
        Ok(observed) => observed,
        Err(error) => return Ok(Some(error.to_string())),
    };
    let admin = context.admin.with_credentials(observed.credentials.clone());
    mutant!("RestoreNotCancelled", return Ok(None));
    Ok(cancel::end_restore(&admin, &observed).await.err())
}

async fn job_pods<A: Admin>(context: &Context<A>, source: &DynamoCluster) -> Result<Vec<Pod>, kube::Error> {
    let job = names::restore_job(&source.name_any());
    let params = ListParams::default().labels(&format!("batch.kubernetes.io/job-name={job}"));
    let pods = Api::<Pod>::namespaced(context.client.clone(), &source.namespace().unwrap_or_default());
    Ok(pods.list(&params).await?.items)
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
