//! `DynamoBackup` objects. The tests play the role of the Job controller.

use std::{sync::Arc, time::Duration};

use dynamo_operator::{
    controller::backup,
    crd::backup::{DynamoBackup, DynamoBackupStatus},
};
use dynamo_operator_sim::{
    api_server::LOG,
    faults::{Call, CallOutcome, Faults},
    world::{Operator, Simulated, World, advance_clock, now},
};
use dynamo_tls::nodes::TlsStep;
use k8s_openapi::api::{
    batch::v1::{CronJob, Job},
    core::v1::{Event, Pod, Secret},
};
use kube::{
    ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

/// The output of `dynamoctl --output json backup create`.
const COMPLETE: &str = r#"{"number":42,"records":7,"bytes":9,"new_bytes":3,"complete":true,"lacks":{}}"#;
const INTERRUPTED: &str = r#"{"error":"cannot back up part 7 of the data: 503","hint":"to go on: dynamoctl backup create s3://acme/demo --resume 7f3a91bc"}"#;

async fn serving() -> Simulated {
    Simulated::serving(json!({"ring": {"partitions": 16}})).await
}

fn backup(name: &str, schedule: Option<&str>) -> DynamoBackup {
    serde_json::from_value(json!({
        "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoBackup", "metadata": {"name": name},
        "spec": {"cluster": "demo", "to": "s3://acme/demo", "credentials": "s3-keys", "schedule": schedule},
    }))
    .unwrap()
}

pub(crate) async fn create(world: &World, name: &str, schedule: Option<&str>) {
    let api = world.api::<DynamoBackup>();
    api.create(&PostParams::default(), &backup(name, schedule))
        .await
        .unwrap();
}

async fn status(world: &World, name: &str) -> DynamoBackupStatus {
    let object = world.api::<DynamoBackup>().get(name).await;
    object.unwrap().status.unwrap()
}

/// Reconciles a DynamoBackup once, and returns the reason of its Ready condition.
pub(crate) async fn reconcile_backup(operator: &Operator, world: &World, name: &str) -> String {
    let api = world.api::<DynamoBackup>();
    let object = Arc::new(api.get(name).await.unwrap());
    let _ = backup::reconcile(object, operator.context.clone()).await;
    let status = api.get(name).await.unwrap().status.unwrap_or_default();
    status
        .conditions
        .first()
        .map_or(String::new(), |ready| ready.reason.clone())
}

pub(crate) async fn jobs(world: &World) -> Vec<String> {
    let jobs = world.api::<Job>().list(&ListParams::default()).await.unwrap();
    jobs.iter().map(ResourceExt::name_any).collect()
}

/// Returns the `dynamoctl` arguments of a Job.
pub(crate) async fn args(world: &World, job: &str) -> Vec<String> {
    let spec = world.api::<Job>().get(job).await.unwrap().spec.unwrap();
    spec.template.spec.unwrap().containers[0].args.clone().unwrap()
}

/// Creates a Job for one scheduled run of a CronJob, and returns its name.
async fn create_scheduled_job(world: &World, name: &str, number: u32) -> String {
    let cron_job = world.api::<CronJob>().get(name).await.unwrap();
    let template = cron_job.spec.clone().unwrap().job_template;
    let job = format!("{name}-{number}");
    let mut metadata = serde_json::to_value(template.metadata).unwrap();
    metadata["name"] = json!(job);
    metadata["ownerReferences"] = json!([{
        "apiVersion": "batch/v1", "kind": "CronJob", "name": name, "uid": cron_job.uid(), "controller": true,
    }]);
    let object = serde_json::from_value(json!({"metadata": metadata, "spec": template.spec})).unwrap();
    world
        .api::<Job>()
        .create(&PostParams::default(), &object)
        .await
        .unwrap();
    job
}

/// Creates or updates the Job's pod with this log, phase and container state.
pub(crate) async fn set_job_pod(world: &World, job: &str, output: &str, phase: &str, state: Value) {
    let (api, params) = (world.api::<Pod>(), PatchParams::default());
    let job = world.api::<Job>().get(job).await.unwrap();
    let name = job.name_any();
    let mut pod = serde_json::to_value(job.spec.unwrap().template).unwrap();
    pod["metadata"]["name"] = json!(name);
    pod["metadata"]["annotations"] = json!({LOG: output});
    pod["metadata"]["labels"]["batch.kubernetes.io/job-name"] = json!(name);
    pod["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": job.metadata.uid, "controller": true,
    }]);
    if api.get_opt(&name).await.unwrap().is_none() {
        let pod = serde_json::from_value(pod).unwrap();
        api.create(&PostParams::default(), &pod).await.unwrap();
    }
    let status = json!({"status": {"phase": phase, "containerStatuses": [{
        "name": "dynamoctl", "image": "x", "imageID": "x", "ready": false, "restartCount": 0, "state": state,
    }]}});
    api.patch_status(&name, &params, &Patch::Merge(status))
        .await
        .unwrap();
}

/// Finishes the Job. Kubernetes records a termination message only if it failed.
pub(crate) async fn finish_job(world: &World, job: &str, output: Result<&str, &str>) {
    let (log, exit_code, phase, type_) = match output {
        Ok(log) => (log, 0, "Succeeded", "Complete"),
        Err(log) => (log, 1, "Failed", "Failed"),
    };
    let message = output.err();
    let state = json!({"terminated": {"exitCode": exit_code, "message": message}});
    set_job_pod(world, job, log, phase, state).await;
    let patch = json!({"status": {"conditions": [{
        "type": type_, "status": "True", "lastTransitionTime": now().to_string(), "message": "simulated",
    }]}});
    let jobs = world.api::<Job>();
    jobs.patch_status(job, &PatchParams::default(), &Patch::Merge(patch))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn running_backup_shows_its_progress() {
    let world = serving().await.world;
    let operator = world.operator();
    create(&world, "now", None).await;
    reconcile_backup(&operator, &world, "now").await;
    let log = r#"{"progress":"backing up: 60%, 7.0GiB at 9.5MiB/s"}"#;
    set_job_pod(&world, "now-1", log, "Running", json!({"running": {}})).await;
    reconcile_backup(&operator, &world, "now").await;
    assert_eq!(
        status(&world, "now").await.conditions[0].message,
        "Job now-1 is creating a backup (backing up: 60%, 7.0GiB at 9.5MiB/s)"
    );
}

#[tokio::test(start_paused = true)]
async fn unscheduled_backup_runs_once_and_is_reported_in_status() {
    let world = serving().await.world;
    let operator = world.operator();
    create(&world, "now", None).await;
    assert_eq!(reconcile_backup(&operator, &world, "now").await, "Running");
    assert_eq!(jobs(&world).await, ["now-1"]);
    finish_job(&world, "now-1", Ok(COMPLETE)).await;
    assert_eq!(reconcile_backup(&operator, &world, "now").await, "Complete");
    let writes = operator.faults.writes().len();
    // Completion is permanent, even after the Job has been cleaned up.
    world
        .api::<Job>()
        .delete("now-1", &DeleteParams::default())
        .await
        .unwrap();
    advance_clock(Duration::from_hours(99));
    assert_eq!(
        reconcile_backup(&world.operator(), &world, "now").await,
        "Complete"
    );
    assert_eq!(reconcile_backup(&operator, &world, "now").await, "Complete");
    assert_eq!(
        (jobs(&world).await.len(), operator.faults.writes().len()),
        (0, writes)
    );
    let status = status(&world, "now").await;
    let last_backup = status.last_backup.unwrap();
    assert_eq!(
        (last_backup.number, last_backup.records, last_backup.complete),
        (42, 7, true)
    );
    assert_eq!(status.last_complete, Some(last_backup.time));
}

#[tokio::test(start_paused = true)]
async fn failed_scheduled_backup_resumes_where_it_stopped() {
    let world = serving().await.world;
    let operator = world.operator();
    create(&world, "nightly", Some("15 2 * * *")).await;
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Scheduled");
    let writes = operator.faults.writes().len();
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Scheduled");
    assert_eq!(operator.faults.writes().len(), writes);
    let first = create_scheduled_job(&world, "nightly", 29_453_895).await;
    finish_job(&world, &first, Err(INTERRUPTED)).await;
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Failed");
    assert_eq!(jobs(&world).await, [first.as_str()]);
    advance_clock(Duration::from_mins(2));
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Running");
    let second = format!("{first}-try2");
    assert_eq!(args(&world, &second).await.last().unwrap(), "--resume=7f3a91bc");
    finish_job(&world, &second, Ok(COMPLETE)).await;
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Complete");
    let status = status(&world, "nightly").await;
    assert_eq!(
        status.last_failure.unwrap().message,
        "cannot back up part 7 of the data: 503"
    );
}

/// A successor finds the Job that the crashed operator created.
#[tokio::test(start_paused = true)]
async fn backup_creates_one_job_despite_operator_crash_at_any_call() {
    let initial = serving().await;
    create(&initial.world, "now", None).await;
    for number in 0.. {
        let mut crashed = false;
        for fault in [CallOutcome::CrashBefore, CallOutcome::CrashAfter] {
            let world = initial.fork().world;
            let crashing = world.operator_with(Faults::at_call(number, fault));
            reconcile_backup(&crashing, &world, "now").await;
            crashed = crashing.faults.has_crashed();
            let successor = world.operator();
            reconcile_backup(&successor, &world, "now").await;
            assert_eq!(jobs(&world).await, ["now-1"], "{fault:?} {number}");
            finish_job(&world, "now-1", Ok(COMPLETE)).await;
            assert_eq!(reconcile_backup(&successor, &world, "now").await, "Complete");
        }
        if !crashed {
            assert!(number > 8, "only {number} calls");
            break;
        }
    }
}

/// A missing Secret keeps the pod waiting, which blocks all later scheduled runs.
#[tokio::test(start_paused = true)]
async fn stuck_backup_job_is_replaced_after_spec_is_corrected() {
    let world = serving().await.world;
    let operator = world.operator();
    create(&world, "nightly", Some("15 2 * * *")).await;
    reconcile_backup(&operator, &world, "nightly").await;
    let stuck = create_scheduled_job(&world, "nightly", 29_453_895).await;
    let waiting = json!({"waiting": {"reason": "CreateContainerConfigError", "message": "secret \"s3-keys\" not found"}});
    set_job_pod(&world, &stuck, "", "Pending", waiting).await;
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Waiting");
    let objects = world.api::<DynamoBackup>();
    let conditions = objects.get("nightly").await.unwrap().status.unwrap().conditions;
    assert!(
        conditions[0].message.contains("secret \"s3-keys\" not found"),
        "{conditions:?}"
    );
    let change = Patch::Merge(json!({"spec": {"credentials": "keys"}}));
    objects
        .patch("nightly", &PatchParams::default(), &change)
        .await
        .unwrap();
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Running");
    assert_eq!(jobs(&world).await, ["nightly-2"]);
}

/// For example, a quota requires limits. Only the Job's events report the rejection.
#[tokio::test(start_paused = true)]
async fn backup_status_includes_reason_for_pod_rejection() {
    let world = serving().await.world;
    let operator = world.operator();
    create(&world, "now", None).await;
    assert_eq!(reconcile_backup(&operator, &world, "now").await, "Running");
    let job = world.api::<Job>().get("now-1").await.unwrap();
    let event: Event = serde_json::from_value(json!({
        "metadata": {"name": "now-1.1"},
        "involvedObject": {"kind": "Job", "name": "now-1", "uid": job.metadata.uid},
        "reason": "FailedCreate", "lastTimestamp": now().to_string(),
        "message": "Error creating: pods \"now-1-x\" is forbidden: failed quota: q: must specify limits.cpu",
    }))
    .unwrap();
    let events = world.api::<Event>();
    events.create(&PostParams::default(), &event).await.unwrap();
    assert_eq!(reconcile_backup(&operator, &world, "now").await, "Waiting");
    let backup_status = status(&world, "now").await;
    let message = &backup_status.conditions[0].message;
    assert!(message.contains("must specify limits.cpu"), "{message}");
}

/// `kubectl create job --from=cronjob/nightly` creates a manual backup Job.
#[tokio::test(start_paused = true)]
async fn schedule_can_be_suspended_and_manual_backup_is_recorded() {
    let world = serving().await.world;
    let operator = world.operator();
    create(&world, "nightly", Some("15 2 * * *")).await;
    reconcile_backup(&operator, &world, "nightly").await;
    let objects = world.api::<DynamoBackup>();
    let set = async |suspend: bool| {
        let change = Patch::Merge(json!({"spec": {"suspend": suspend}}));
        objects
            .patch("nightly", &PatchParams::default(), &change)
            .await
            .unwrap();
    };
    let is_suspended = async || {
        let cron_job = world.api::<CronJob>().get("nightly").await.unwrap();
        cron_job.spec.unwrap().suspend == Some(true)
    };
    set(true).await;
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Suspended");
    assert!(is_suspended().await);
    let manual_job = create_scheduled_job(&world, "nightly", 1).await;
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Waiting");
    finish_job(&world, &manual_job, Ok(COMPLETE)).await;
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Suspended");
    let status = objects.get("nightly").await.unwrap().status.unwrap();
    assert_eq!((status.last_backup.unwrap().number, status.next), (42, None));
    set(false).await;
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Complete");
    assert!(!is_suspended().await);
}

/// Custom roles that were written for an earlier release lack the Job permissions.
#[tokio::test(start_paused = true)]
async fn missing_job_permission_is_reported_and_does_not_block_scaling() {
    let world = serving().await.world;
    let forbids = |call: &Call| {
        if call.description.contains("/apis/batch/") || call.description.ends_with("/log") {
            CallOutcome::Rejected(403)
        } else {
            CallOutcome::Delivered
        }
    };
    let operator = world.operator_with(Faults::new(forbids));
    create(&world, "nightly", Some("15 2 * * *")).await;
    assert_eq!(
        reconcile_backup(&operator, &world, "nightly").await,
        "ObjectRefused"
    );
    world.set_members(4).await;
    world.settle(&operator).await;
}

#[tokio::test(start_paused = true)]
async fn backup_service_account_is_registered_with_nodes_under_tls() {
    let security = json!({"tls": "Required", "grants": [{"serviceAccount": "cart", "read": ["*"]}]});
    let world = Simulated::serving(json!({"ring": {"partitions": 16}, "security": security})).await;
    let world = world.world;
    let operator = world.operator();
    let accounts = async || {
        world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
        let secret = world.api::<Secret>().get("demo-nodes").await.unwrap();
        let policy: Value = serde_json::from_slice(&secret.data.unwrap()["security.json"].0).unwrap();
        let grants = policy["grants"].as_array().unwrap().clone();
        let admins = grants.iter().filter(|grant| grant["admin"] == json!(["*"]));
        admins
            .map(|grant| grant["serviceAccount"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(accounts().await, [] as [Value; 0]);
    create(&world, "now", None).await;
    reconcile_backup(&operator, &world, "now").await;
    assert_eq!(accounts().await, ["demo-backup"]);
    let pod = world
        .api::<Job>()
        .get("now-1")
        .await
        .unwrap()
        .spec
        .unwrap()
        .template;
    let pod = pod.spec.unwrap();
    assert_eq!(pod.service_account_name.as_deref(), Some("demo-backup"));
    assert!(pod.volumes.unwrap()[0].projected.is_some());
}

#[tokio::test(start_paused = true)]
async fn withheld_pruning_is_reported_until_the_next_backup() {
    let world = serving().await.world;
    let operator = world.operator();
    create(&world, "nightly", Some("15 2 * * *")).await;
    reconcile_backup(&operator, &world, "nightly").await;
    let withheld = r#"{"number":41,"complete":true,"prune_withheld":"backup 41 is nearly empty"}"#;
    for (number, output, ending) in [
        (1, withheld, "not pruned: backup 41 is nearly empty"),
        (2, COMPLETE, "is complete"),
    ] {
        let job = create_scheduled_job(&world, "nightly", number).await;
        finish_job(&world, &job, Ok(output)).await;
        for _ in 0..2 {
            assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Complete");
        }
        let conditions = status(&world, "nightly").await.conditions;
        assert!(conditions[0].message.ends_with(ending), "{conditions:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn backup_on_a_dead_kubernetes_node_is_not_ready_stalls_and_has_its_pod_removed() {
    let world = serving().await.world;
    let (operator, pods) = (world.operator(), world.api::<Pod>());
    create(&world, "nightly", Some("0 3 * * *")).await;
    reconcile_backup(&operator, &world, "nightly").await;
    let job = create_scheduled_job(&world, "nightly", 1).await;
    set_job_pod(&world, &job, "", "Running", json!({"running": {}})).await;
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Running");
    let conditions =
        json!([{"type": "Ready", "status": "False"}, {"type": "ContainersReady", "status": "True"}]);
    let (params, status_patch) = (
        PatchParams::default(),
        json!({"status": {"conditions": conditions}}),
    );
    pods.patch_status(&job, &params, &Patch::Merge(status_patch))
        .await
        .unwrap();
    pods.patch(
        &job,
        &params,
        &Patch::Merge(json!({"spec": {"nodeName": "worker-b"}})),
    )
    .await
    .unwrap();
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Waiting");
    assert_eq!(operator.gauge("dynamo_backup_stalled"), Some(0));
    advance_clock(Duration::from_mins(5));
    reconcile_backup(&operator, &world, "nightly").await;
    let stalled = status(&world, "nightly").await.conditions.remove(1);
    assert!(
        stalled.status == "True" && stalled.message.contains("worker-b is unreachable"),
        "{stalled:?}"
    );
    assert_eq!(operator.gauge("dynamo_backup_stalled"), Some(1));

    // Kubernetes evicts the pod, whose kubelet never confirms that.
    world.delete_pod(&job).await;
    assert!(pods.get_opt(&job).await.unwrap().is_some());
    reconcile_backup(&operator, &world, "nightly").await;
    assert!(pods.get_opt(&job).await.unwrap().is_none());
}
