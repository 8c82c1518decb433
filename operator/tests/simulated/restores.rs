//! New clusters that are restored from a backup. The tests play the Job controller and `dynamoctl`.

use dynamo_operator::crd::{DynamoCluster, conditions::find};
use dynamo_operator_sim::{
    faults::{CallOutcome, Faults},
    world::{Operator, Simulated, World, condition_status, k8s_node, message, ready_reason},
};
use dynamo_proto::admin::{MissingFile, RestoreStatus, restore_status::Phase};
use k8s_openapi::api::{
    batch::v1::{CronJob, Job},
    core::v1::{Node, Pod, Service, ServiceAccount},
};
use kube::{
    Api, ResourceExt as _,
    api::{DeleteParams, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use super::{
    backups::{args, create, finish_job, jobs, reconcile_backup, set_job_pod},
    replica_loss::pin_to_local_disks,
};

/// Returns the members' report of the backup that [`restore_spec`] selects.
pub(crate) fn report(phase: Phase) -> RestoreStatus {
    RestoreStatus {
        phase: phase.into(),
        backup: "s3://acme/demo/42-7f".into(),
        records: 7,
        is_latest: true,
        ..RestoreStatus::default()
    }
}

/// Runs a few rounds, and asserts the reason and a part of the message of the `Restored` condition.
pub(crate) async fn assert_restored(world: &World, operator: &Operator, reason: &str, part: &str) {
    world.run_rounds(operator, 3).await;
    let status = world.status("demo").await;
    let restored = find(&status.conditions, "Restored").unwrap();
    assert!(
        restored.reason == reason && restored.message.contains(part),
        "{restored:?}"
    );
}

/// Asserts that the cluster becomes ready, admits clients and has no Job.
pub(crate) async fn assert_open(world: &World, operator: &Operator) {
    world.settle(operator).await;
    world.run_rounds(operator, 1).await;
    assert_eq!(
        (jobs(world).await.len(), is_open_to_clients(world).await),
        (0, true)
    );
}

async fn job_uid(world: &World) -> String {
    world
        .api::<Job>()
        .get("demo-restore")
        .await
        .unwrap()
        .uid()
        .unwrap()
}

pub(crate) fn restore_spec() -> Value {
    json!({
        "ring": {"partitions": 16},
        "restore": {"from": "s3://acme/demo/latest", "credentials": "s3-keys"},
    })
}

/// Returns true if the client Service selects the pods.
pub(crate) async fn is_open_to_clients(world: &World) -> bool {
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
pub(crate) async fn restoring_cluster() -> (Simulated, Operator) {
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
async fn running_restore_shows_its_progress() {
    let (simulated, operator) = restoring_cluster().await;
    let (world, log) = (&simulated.world, r#"{"progress":"loading: 60%"}"#);
    set_job_pod(world, "demo-restore", log, "Running", json!({"running": {}})).await;
    assert_restored(
        world,
        &operator,
        "Restoring",
        "s3://acme/demo/latest (loading: 60%)",
    )
    .await;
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
    world.nodes.set_restore(Some(&report(Phase::Restored)));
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
    let other = json!({"members": 5, "restore": {"from": "s3://acme/demo/41"}});
    world.patch_spec("demo", other).await.unwrap();
    let another = world.operator();
    world.settle(&another).await;
    world.run_rounds(&another, 2).await;
    assert_eq!(
        (jobs(world).await.len(), is_open_to_clients(world).await),
        (0, true)
    );
    assert_restored(world, &another, "NotNew", "backup 42").await;
}

#[tokio::test(start_paused = true)]
async fn restore_completes_once_despite_operator_crash_at_any_write() {
    let (initial, _) = restoring_cluster().await;
    initial.world.nodes.set_restore(Some(&report(Phase::Restored)));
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
            assert!(jobs(&world).await.is_empty());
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

#[tokio::test(start_paused = true)]
async fn restore_can_be_corrected_or_cancelled() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    world.nodes.set_restore(Some(&report(Phase::Loading)));
    let other = json!({"restore": {"from": "claim://old/prod/latest"}});
    world.patch_spec("demo", other).await.unwrap();
    world.run_rounds(&operator, 3).await;
    assert_eq!(
        args(world, "demo-restore").await[2..],
        ["restore", "/claims/old/prod/latest", "--instead"]
    );
    world.patch_spec("demo", json!({"restore": null})).await.unwrap();
    for phase in [Phase::Loading, Phase::Cancelling] {
        world.nodes.set_restore(Some(&report(phase)));
        world.run_rounds(&operator, 4).await;
        assert!(!is_open_to_clients(world).await, "wrong value: open in {phase:?}");
        assert_eq!(
            args(world, "demo-restore").await[2..],
            ["cancel-restore", "--yes"]
        );
    }
    world.nodes.set_restore(Some(&report(Phase::Cancelled)));
    world.nodes.isolate(world.ip("demo-a-0").await);
    world.run_rounds(&operator, 4).await;
    assert!(
        !is_open_to_clients(world).await,
        "a member may still be restoring"
    );
    world.nodes.heal();
    assert_open(world, &operator).await;
    assert_eq!(condition_status(&world.status("demo").await, "Restored"), "");
    world.patch_spec("demo", restore_spec()).await.unwrap();
    assert_restored(world, &operator, "NotNew", "has no effect").await;
    assert_open(world, &operator).await;
}

#[tokio::test(start_paused = true)]
async fn previous_pod_ends_before_the_next_job_starts_or_clients_are_admitted() {
    for (restore, reason) in [
        (json!({"from": "s3://acme/demo/41"}), "Restoring"),
        (Value::Null, "Cancelling"),
    ] {
        let (simulated, operator) = restoring_cluster().await;
        let world = &simulated.world;
        set_job_pod(world, "demo-restore", "", "Running", json!({"running": {}})).await;
        let scheduled = Patch::Merge(json!({"spec": {"nodeName": "worker-a"}}));
        world
            .api::<Pod>()
            .patch("demo-restore", &PatchParams::default(), &scheduled)
            .await
            .unwrap();
        world
            .kubelet
            .on_unreachable_hosts
            .lock()
            .unwrap()
            .insert("demo-restore".into());
        world
            .patch_spec("demo", json!({"restore": restore}))
            .await
            .unwrap();
        assert_restored(world, &operator, reason, "pod demo-restore is terminating").await;
        assert!(jobs(world).await.is_empty() && !is_open_to_clients(world).await);
    }
}

#[tokio::test(start_paused = true)]
async fn restore_that_is_requested_again_during_a_cancellation_still_runs() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    world.patch_spec("demo", json!({"restore": null})).await.unwrap();
    world.run_rounds(&operator, 1).await;
    let (removed, operator) = (world.get("demo").await, world.operator());
    let mut pass = Box::pin(operator.reconcile(&removed));
    while !operator
        .faults
        .calls()
        .iter()
        .any(|call| call.description.ends_with("jobs/demo-restore"))
    {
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

#[tokio::test(start_paused = true)]
async fn committed_restore_is_not_reported_as_the_backup_that_replaced_it_in_the_spec() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    world.nodes.set_restore(Some(&report(Phase::Committing)));
    let other = json!({"restore": {"from": "s3://acme/demo/41"}});
    world.patch_spec("demo", other).await.unwrap();
    world.run_rounds(&operator, 3).await;
    world.nodes.set_restore(Some(&report(Phase::Restored)));
    assert_restored(world, &operator, "BackupMismatch", "s3://acme/demo/42-7f").await;
    assert!(jobs(world).await.is_empty() && !is_open_to_clients(world).await);
    world.patch_spec("demo", json!({"restore": null})).await.unwrap();
    assert_open(world, &operator).await;
    assert_eq!(
        world.status("demo").await.restored.unwrap().from,
        "s3://acme/demo/42-7f"
    );
}

#[tokio::test(start_paused = true)]
async fn successful_job_is_repeated_until_all_members_have_the_backup() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    world.nodes.set_restore(Some(&report(Phase::Restored)));
    let (first, pvc) = (job_uid(world).await, world.pvc_uid("data-demo-b-0").await);
    let mut volume = world.nodes.volume(&pvc).unwrap();
    volume.restore = Some(report(Phase::Merging));
    world.nodes.set_volume(&pvc, volume);
    finish_job(world, "demo-restore", Ok(r#"{"number":42,"records":7}"#)).await;
    assert_restored(world, &operator, "Restoring", "Job demo-restore").await;
    assert!(job_uid(world).await != first && !is_open_to_clients(world).await);
}

#[tokio::test(start_paused = true)]
async fn missing_files_stop_the_job_and_are_reported_until_they_are_restored() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    world.nodes.set_restore(Some(&RestoreStatus {
        missing: vec![MissingFile {
            file: "files/7f/3".into(),
            ..MissingFile::default()
        }],
        missing_files: 1,
        missing_records: 4,
        ..report(Phase::Restored)
    }));
    assert_open(world, &operator).await;
    let missing = "with 4 records, could not be restored: files/7f/3";
    assert_restored(world, &operator, "FilesMissing", missing).await;
    world
        .patch_spec("demo", json!({"restore": null, "stopped": true}))
        .await
        .unwrap();
    assert_restored(world, &operator, "FilesMissing", missing).await;
    world.patch_spec("demo", json!({"stopped": false})).await.unwrap();
    world.nodes.set_restore(Some(&report(Phase::Restored)));
    world.settle(&operator).await;
    assert_eq!(world.status("demo").await.restored.unwrap().missing, "");
}

/// The members know no details of a restore that an earlier `dynamoctl` has started.
#[tokio::test(start_paused = true)]
async fn result_of_earlier_dynamoctl_comes_from_the_job_and_outlasts_the_disks() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    world.nodes.set_restore(Some(&RestoreStatus {
        records: 0,
        ..report(Phase::Restored)
    }));
    let log = "{\"number\":42,\"records\":7}\n{\"error\":\"files/7f/3 is damaged\",\"partial_restore\":true}";
    set_job_pod(world, "demo-restore", log, "Running", json!({"running": {}})).await;
    assert_restored(world, &operator, "Restoring", "waiting for the result").await;
    let failed = json!({"terminated": {"exitCode": 1, "message": log}});
    set_job_pod(world, "demo-restore", log, "Running", failed).await;
    assert_open(world, &operator).await;
    world.nodes.set_restore(None);
    assert_restored(world, &operator, "FilesMissing", "files/7f/3 is damaged").await;
    assert_open(world, &operator).await;
    assert_eq!(world.status("demo").await.restored.unwrap().records, 7);
}

#[tokio::test(start_paused = true)]
async fn job_is_replaced_after_repeated_failures_or_a_new_workload_identity() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    world.nodes.set_restore(Some(&report(Phase::Loading)));
    let first = job_uid(world).await;
    world.run_rounds(&operator, 3).await;
    assert_eq!(job_uid(world).await, first);
    let role = Patch::Merge(json!({"metadata": {"annotations": {"eks.amazonaws.com/role-arn": "restore"}}}));
    world
        .api::<ServiceAccount>()
        .patch("demo-backup", &PatchParams::default(), &role)
        .await
        .unwrap();
    world.run_rounds(&operator, 3).await;
    let second = world.api::<Job>().get("demo-restore").await.unwrap();
    assert_ne!(second.uid().unwrap(), first);
    finish_job(world, "demo-restore", Err("access denied")).await;
    world.run_rounds(&operator, 3).await;
    assert_ne!(job_uid(world).await, second.uid().unwrap());
    assert_eq!(second.spec.unwrap().backoff_limit, Some(6));
}

#[tokio::test(start_paused = true)]
async fn lost_member_is_replaced_and_rejoins_during_a_restore() {
    let (simulated, operator) = restoring_cluster().await;
    let world = &simulated.world;
    world.nodes.set_restore(Some(&report(Phase::Loading)));
    pin_to_local_disks(world).await;
    let lost = world.pvc_uid("data-demo-c-0").await;
    let (hosts, mut spare) = (Api::<Node>::all(world.client.clone()), k8s_node("c"));
    spare.metadata.name = Some("spare".into());
    spare
        .labels_mut()
        .insert("kubernetes.io/hostname".into(), "spare".into());
    hosts.create(&PostParams::default(), &spare).await.unwrap();
    hosts.delete("worker-c", &DeleteParams::default()).await.unwrap();
    world
        .kubelet
        .unschedulable
        .lock()
        .unwrap()
        .insert("demo-c-0".into());
    world.delete_pod("demo-c-0").await;
    world.run_rounds(&operator, 15).await;
    assert_ne!(world.pvc_uid("data-demo-c-0").await, lost);
    assert_eq!(world.nodes.intact_members().len(), 3);
    assert_restored(world, &operator, "Restoring", "Job demo-restore").await;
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
            world.nodes.set_restore(Some(&report(Phase::Restored)));
        }
        world.settle(&operator).await;
        world.run_rounds(&operator, 2).await;
        assert!(is_open_to_clients(&world).await);
        let restored = world.status("demo").await.restored.map(|backup| backup.number);
        assert_eq!(restored, (!is_cancelled).then_some(42));
    }
}

/// Existing data is kept until the user chooses between it and the backup.
#[tokio::test(start_paused = true)]
async fn restore_does_not_overwrite_volumes_of_previous_cluster() {
    let world = Simulated::serving(json!({"ring": {"partitions": 16}}))
        .await
        .world;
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
