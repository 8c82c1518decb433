//! `DynamoBackup` objects, and clusters that are restored from a backup. The tests play the role of the Job
//! controller.

use std::{sync::Arc, time::Duration};

use dynamo_operator::{
    controller::backup,
    crd::{
        DynamoCluster,
        backup::{DynamoBackup, DynamoBackupStatus},
    },
};
use dynamo_operator_sim::{
    api_server::LOG,
    faults::{Call, CallOutcome, Faults},
    world::{Operator, Simulated, World, advance_clock, condition_status, message, now, ready_reason},
};
use dynamo_tls::nodes::TlsStep;
use k8s_openapi::api::{
    batch::v1::{CronJob, Job},
    core::v1::{Event, Pod, Secret, Service},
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

async fn create(world: &World, name: &str, schedule: Option<&str>) {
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
async fn reconcile_backup(operator: &Operator, world: &World, name: &str) -> String {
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
async fn args(world: &World, job: &str) -> Vec<String> {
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

// --- Restoring a new cluster from a backup

fn restore_spec() -> Value {
    json!({
        "ring": {"partitions": 16},
        "restore": {"from": "s3://acme/demo/latest", "credentials": "s3-keys"},
    })
}

/// Returns true if the client Service selects the pods.
async fn is_open_to_clients(world: &World) -> bool {
    let service = world.api::<Service>().get("demo-client").await.unwrap();
    let selector = service.spec.unwrap().selector.unwrap();
    let pods = world.pods().await;
    pods.iter().all(|pod| {
        selector
            .iter()
            .all(|(key, value)| pod.labels().get(key) == Some(value))
    })
}

/// Returns a cluster whose members are serving and whose restore has not finished.
async fn restoring_cluster() -> (Simulated, Operator) {
    let simulated = Simulated::new().await;
    simulated.world.create("demo", restore_spec()).await.unwrap();
    let operator = simulated.world.operator();
    simulated
        .world
        .run_until_reason(&operator, "demo", "Restoring")
        .await;
    (simulated, operator)
}

#[tokio::test(start_paused = true)]
async fn new_cluster_admits_clients_after_restore_and_restores_only_once() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    assert_eq!(
        (jobs(world).await, is_open_to_clients(world).await),
        (vec!["demo-restore".into()], false)
    );
    // No backup is scheduled during the restore, because a backup of the empty cluster would become the
    // latest.
    create(world, "nightly", Some("15 2 * * *")).await;
    assert_eq!(reconcile_backup(&operator, world, "nightly").await, "Restoring");
    assert!(world.api::<CronJob>().get("nightly").await.is_err());
    let failed = json!({"terminated": {"exitCode": 1, "message": r#"{"error":"no such bucket"}"#}});
    set_job_pod(world, "demo-restore", "", "Running", failed).await;
    world.run_rounds(&operator, 2).await;
    let status = world.status("demo").await;
    assert!(
        message(&status, "Restored").contains("no such bucket"),
        "{status:#?}"
    );
    assert_eq!(
        (ready_reason(&status), is_open_to_clients(world).await),
        ("Restoring", false)
    );

    world
        .api::<Pod>()
        .delete("demo-restore", &DeleteParams::default())
        .await
        .unwrap();
    finish_job(world, "demo-restore", Ok(r#"{"number":42,"records":7}"#)).await;
    world.settle(&operator).await;
    world.run_rounds(&operator, 2).await;
    let status = world.status("demo").await;
    assert_eq!(
        (
            condition_status(&status, "Restored"),
            is_open_to_clients(world).await
        ),
        ("True", true)
    );
    assert_eq!(status.restored.unwrap().number, 42);
    assert_eq!(reconcile_backup(&operator, world, "nightly").await, "Scheduled");

    // A scale-out, a new operator or a changed `spec.restore` does not restore again.
    let (api, params) = (world.api::<Job>(), DeleteParams::default());
    api.delete("demo-restore", &params).await.unwrap();
    let other = json!({"members": 5, "restore": {"from": "s3://acme/demo/41"}});
    world.patch_spec("demo", other).await.unwrap();
    let another = world.operator();
    world.settle(&another).await;
    world.run_rounds(&another, 2).await;
    assert_eq!(
        (jobs(world).await.len(), is_open_to_clients(world).await),
        (0, true)
    );

    // Neither does a new DynamoCluster that adopts the volumes.
    let old = world.get("demo").await;
    world
        .api::<DynamoCluster>()
        .delete("demo", &params)
        .await
        .unwrap();
    world.kubelet.collect_garbage(&old.uid().unwrap()).await;
    let mut again = restore_spec();
    again["members"] = json!(5);
    world.create("demo", again).await.unwrap();
    world.settle(&another).await;
    assert_eq!(
        (jobs(world).await.len(), is_open_to_clients(world).await),
        (0, true)
    );
    assert_eq!(condition_status(&world.status("demo").await, "Restored"), "True");
}

#[tokio::test(start_paused = true)]
async fn restore_completes_once_despite_operator_crash_at_any_write() {
    let (initial, _) = restoring_cluster().await;
    finish_job(&initial.world, "demo-restore", Ok(r#"{"number":42,"records":7}"#)).await;
    for write in 0.. {
        let mut crashed = false;
        for fault in [CallOutcome::CrashBefore, CallOutcome::CrashAfter] {
            let world = initial.fork().world;
            let crashing = world.operator_with(Faults::at_write(write, fault));
            world.settle(&crashing).await;
            crashed = crashing.faults.has_crashed();
            let successor = world.operator();
            world.settle(&successor).await;
            world.run_rounds(&successor, 1).await;
            assert!(is_open_to_clients(&world).await, "{fault:?} {write}");
            assert_eq!(
                world.status("demo").await.restored.unwrap().number,
                42,
                "{fault:?} {write}"
            );
            assert_eq!(jobs(&world).await, ["demo-restore"]);
        }
        if !crashed {
            assert!(write > 3, "only {write} writes");
            break;
        }
    }
}

/// A status written before the cluster is initialized does not make it count as an existing cluster.
#[tokio::test(start_paused = true)]
async fn cluster_created_paused_starts_restore_when_unpaused() {
    let world = Simulated::new().await.world;
    let operator = world.operator();
    let mut spec = restore_spec();
    spec["paused"] = json!(true);
    world.create("demo", spec).await.unwrap();
    world.run_rounds(&operator, 2).await;
    world.patch_spec("demo", json!({"paused": false})).await.unwrap();
    world.run_until_reason(&operator, "demo", "Restoring").await;
    assert_eq!(
        (jobs(&world).await, is_open_to_clients(&world).await),
        (vec!["demo-restore".into()], false)
    );
}

/// Returns the number of requests to cancel a restore that were sent to members.
fn count_cancel_requests(operator: &Operator) -> usize {
    let writes = operator.faults.writes();
    writes
        .iter()
        .filter(|write| write.contains("cancel restore"))
        .count()
}

/// A new backup location starts a new Job, and removing the location leaves the cluster empty. In both cases
/// the members first cancel the restore in progress.
#[tokio::test(start_paused = true)]
async fn restore_can_be_corrected_or_cancelled() {
    let (initial, _) = restoring_cluster().await;
    let world = initial.fork().world;
    let operator = world.operator();
    let credentials = json!({"restore": {"from": "s3://acme/demo/latest", "credentials": "other-keys"}});
    world.patch_spec("demo", credentials).await.unwrap();
    world.run_rounds(&operator, 3).await;
    assert_eq!(count_cancel_requests(&operator), 0, "the same restore continues");
    let other = json!({"restore": {"from": "s3://acme/prod/latest"}});
    world.patch_spec("demo", other).await.unwrap();
    world.run_rounds(&operator, 4).await;
    assert!(
        args(&world, "demo-restore")
            .await
            .contains(&"s3://acme/prod/latest".to_owned())
    );
    assert_eq!(
        (count_cancel_requests(&operator), is_open_to_clients(&world).await),
        (6, false)
    );
    world.patch_spec("demo", json!({"restore": null})).await.unwrap();
    world.settle(&operator).await;
    world.run_rounds(&operator, 1).await;
    assert_eq!(
        (jobs(&world).await.len(), is_open_to_clients(&world).await),
        (0, true)
    );
    assert_eq!(count_cancel_requests(&operator), 12);
    // From now on, `spec.restore` has no effect, as on any existing cluster.
    world.patch_spec("demo", restore_spec()).await.unwrap();
    world.settle(&operator).await;
    let status = world.status("demo").await;
    assert!(
        message(&status, "Restored").contains("has no effect"),
        "{status:#?}"
    );
    assert_eq!(
        (jobs(&world).await.len(), is_open_to_clients(&world).await),
        (0, true)
    );
}

#[tokio::test(start_paused = true)]
async fn restore_that_one_member_has_completed_is_completed_instead_of_cancelled() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    let uids: Vec<String> = world.pvcs().await.into_iter().map(|(_, uid, _)| uid).collect();
    let mut volume = world.nodes.volume(&uids[1]).unwrap();
    volume.completed_restore = Some(7);
    world.nodes.set_volume(&uids[1], volume);
    world.patch_spec("demo", json!({"restore": null})).await.unwrap();
    world.settle(&operator).await;
    let completed = uids
        .iter()
        .map(|uid| world.nodes.volume(uid).unwrap().completed_restore);
    assert_eq!(completed.collect::<Vec<_>>(), [Some(7); 3]);
}

#[tokio::test(start_paused = true)]
async fn restore_that_is_requested_again_during_a_cancellation_still_runs() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    let removed = world.patch_spec("demo", json!({"restore": null})).await.unwrap();
    let mut pass = Box::pin(operator.reconcile(&removed));
    while count_cancel_requests(&operator) == 0 {
        assert!(futures::poll!(&mut pass).is_pending());
        tokio::task::yield_now().await;
    }
    world.patch_spec("demo", restore_spec()).await.unwrap();
    // The pass may end with a conflict.
    let _ = pass.await;
    world.run_rounds(&operator, 4).await;
    assert_eq!(
        (jobs(world).await.len(), is_open_to_clients(world).await),
        (1, false)
    );
}

/// Clients are admitted only after all members have cancelled the restore.
#[tokio::test(start_paused = true)]
async fn clients_are_blocked_until_all_members_acknowledge_cancelled_restore() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    let running = json!({"running": {}});
    set_job_pod(world, "demo-restore", "", "Running", running).await;
    world.patch_spec("demo", json!({"restore": null})).await.unwrap();
    world.run_rounds(&operator, 2).await;
    let status = world.status("demo").await;
    assert!(
        message(&status, "Restored").contains("pod demo-restore is terminating"),
        "{status:#?}"
    );
    assert_eq!(
        count_cancel_requests(&operator),
        0,
        "the Job's pod could restart the restore"
    );
    let params = DeleteParams::default();
    world.api::<Pod>().delete("demo-restore", &params).await.unwrap();
    let unreachable = world.pod_names().await.remove(0);
    world.nodes.isolate(world.ip(&unreachable).await);
    world.run_rounds(&operator, 2).await;
    let status = world.status("demo").await;
    assert!(message(&status, "Restored").contains(&unreachable), "{status:#?}");
    assert!(!is_open_to_clients(world).await);
    world.nodes.heal();
    world.settle(&operator).await;
    world.run_rounds(&operator, 1).await;
    assert!(is_open_to_clients(world).await);
}

/// `kubectl replace` removes the annotations, as does Argo CD with `Replace=true`.
#[tokio::test(start_paused = true)]
async fn restore_continues_when_annotations_are_removed() {
    let (initial, _) = restoring_cluster().await;
    for is_cancelled in [false, true] {
        let world = initial.fork().world;
        let operator = world.operator();
        let annotations = world.get("demo").await.annotations().clone();
        let removals: Value = annotations.keys().map(|key| (key.clone(), Value::Null)).collect();
        let change = json!({
            "metadata": {"annotations": removals},
            "spec": {"restore": if is_cancelled { Value::Null } else { restore_spec()["restore"].clone() }},
        });
        let clusters = world.api::<DynamoCluster>();
        clusters
            .patch("demo", &PatchParams::default(), &Patch::Merge(change))
            .await
            .unwrap();
        world.run_rounds(&operator, 2).await;
        let status = world.status("demo").await;
        assert_ne!(ready_reason(&status), "ForeignVolume", "{status:#?}");
        if !is_cancelled {
            assert!(!is_open_to_clients(&world).await, "the restore has not finished");
            finish_job(&world, "demo-restore", Ok(r#"{"number":42,"records":7}"#)).await;
        }
        world.settle(&operator).await;
        world.run_rounds(&operator, 2).await;
        assert!(is_open_to_clients(&world).await);
        let restored = world.status("demo").await.restored.map(|backup| backup.number);
        assert_eq!(restored, (!is_cancelled).then_some(42));
        assert_eq!(count_cancel_requests(&operator) > 0, is_cancelled);
    }
}

/// Existing data is kept until the user chooses between it and the backup.
#[tokio::test(start_paused = true)]
async fn restore_does_not_overwrite_volumes_of_previous_cluster() {
    let world = serving().await.world;
    let operator = world.operator();
    let old = world.get("demo").await;
    let clusters = world.api::<DynamoCluster>();
    clusters.delete("demo", &DeleteParams::default()).await.unwrap();
    world.kubelet.collect_garbage(&old.uid().unwrap()).await;
    world.create("demo", restore_spec()).await.unwrap();
    world.run_rounds(&operator, 3).await;
    let status = world.status("demo").await;
    assert_eq!(ready_reason(&status), "ForeignVolume");
    assert!(
        message(&status, "Stalled").contains("remove spec.restore"),
        "{status:#?}"
    );
    assert_eq!(world.pods().await.len(), 0);
    world.patch_spec("demo", json!({"restore": null})).await.unwrap();
    world.settle(&operator).await;
    assert!(is_open_to_clients(&world).await);
}
