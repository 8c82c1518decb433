//! A cluster returns as a new object: Velero restores its namespace, or a user recreates it.

use dynamo_operator::{
    controller::{apply::write_budget, names},
    crd::DynamoCluster,
};
use dynamo_operator_sim::world::{Operator, Simulated, World, condition_status, message};
use dynamo_proto::admin::restore_status::Phase;
use dynamo_tls::nodes::TlsStep;
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    batch::v1::CronJob,
    core::v1::{PersistentVolumeClaim, Secret},
    policy::v1::PodDisruptionBudget,
};
use kube::{
    ResourceExt as _,
    api::{DeleteParams, Patch, PatchParams},
};
use serde_json::{Value, json};

use super::{
    backups::{create, jobs, reconcile_backup},
    replica_loss::MEMBERS,
    restores::{assert_open, assert_restored, is_open_to_clients, report, restore_spec, restoring_cluster},
    security::secret_file,
};

async fn restored_cluster() -> (World, Operator) {
    let (simulated, operator) = restoring_cluster().await;
    simulated.world.nodes.set_restore(Some(&report(Phase::Restored)));
    assert_open(&simulated.world, &operator).await;
    (simulated.world, operator)
}

/// Deletes the DynamoCluster but not its dependents, and returns its UID.
async fn delete_cluster(world: &World) -> String {
    let uid = world.get("demo").await.uid().unwrap();
    world
        .api::<DynamoCluster>()
        .delete("demo", &DeleteParams::default())
        .await
        .unwrap();
    uid
}

async fn recreate(world: &World, spec: Value) {
    world.kubelet.collect_garbage(&delete_cluster(world).await).await;
    world.create("demo", spec).await.unwrap();
}

/// A pass that began before `kubectl delete --cascade=orphan` finds objects without an owner.
#[tokio::test(start_paused = true)]
async fn orphaned_object_is_adopted_only_while_its_cluster_exists() {
    let (world, _operator) = restored_cluster().await;
    let budgets = world.api::<PodDisruptionBudget>();
    let mut budget = budgets.get("demo").await.unwrap();
    (budget.metadata.resource_version, budget.metadata.managed_fields) = (None, None);
    let (owner, namespace) = (budget.owner_references()[0].clone(), budget.namespace().unwrap());
    let is_adopted = async || {
        let orphan = Patch::Merge(json!({"metadata": {"ownerReferences": null}}));
        budgets
            .patch("demo", &PatchParams::default(), &orphan)
            .await
            .unwrap();
        write_budget(&world.client, &namespace, &owner, budget.clone())
            .await
            .unwrap();
        !budgets.get("demo").await.unwrap().owner_references().is_empty()
    };
    assert!(is_adopted().await);
    delete_cluster(&world).await;
    assert!(!is_adopted().await);
}

#[tokio::test(start_paused = true)]
async fn retained_volumes_satisfy_only_the_backup_that_they_hold() {
    let (world, operator) = restored_cluster().await;
    let mut spec = restore_spec();
    spec["restore"]["from"] = json!("s3://acme/demo/41");
    recreate(&world, spec).await;
    world.run_rounds(&operator, 4).await;
    assert!(
        !is_open_to_clients(&world).await,
        "wrong value: clients read backup 42"
    );
    assert_restored(
        &world,
        &operator,
        "BackupMismatch",
        "hold the backup s3://acme/demo/42-7f",
    )
    .await;
    assert_eq!(condition_status(&world.status("demo").await, "Stalled"), "True");

    // A member that is down does not delay the confirmation.
    world.nodes.isolate(world.ip("demo-c-0").await);
    world.patch_spec("demo", restore_spec()).await.unwrap();
    assert_restored(&world, &operator, "Restored", "backup 42").await;
    assert!(is_open_to_clients(&world).await && jobs(&world).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn annotated_volumes_without_a_restore_are_refused() {
    let (world, operator) = restored_cluster().await;
    world.nodes.set_restore(None);
    recreate(&world, restore_spec()).await;
    world.run_until_reason(&operator, "demo", "BackupMismatch").await;
    assert!(!is_open_to_clients(&world).await && jobs(&world).await.is_empty());
    world.patch_spec("demo", json!({"restore": null})).await.unwrap();
    assert_open(&world, &operator).await;
}

#[tokio::test(start_paused = true)]
async fn namespace_without_volume_data_starts_no_ring_and_no_backups() {
    for restore in [Value::Null, restore_spec()["restore"].clone()] {
        let (mut world, operator) = restored_cluster().await;
        world
            .patch_spec("demo", json!({"restore": restore}))
            .await
            .unwrap();
        create(&world, "nightly", Some("15 2 * * *")).await;
        assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Scheduled");
        world.restore_namespace("simulated", false).await;
        world.run_rounds(&operator, 6).await;
        assert_eq!(
            world.nodes.bootstraps(),
            1,
            "wrong value: a second ring has the same id"
        );
        let status = world.status("demo").await;
        assert!(
            message(&status, "Stalled").contains("all volumes are empty"),
            "{status:#?}"
        );
        assert_ne!(condition_status(&status, "Restored"), "True");
        reconcile_backup(&operator, &world, "nightly").await;
        let cron_job = world.api::<CronJob>().get_opt("nightly").await.unwrap();
        let is_suspended = cron_job.map(|cron_job| cron_job.spec.unwrap().suspend == Some(true));
        assert_eq!(is_suspended, restore.is_null().then_some(true));

        // The remedy gives the cluster a new id.
        for member in MEMBERS {
            world.delete_pvc(member).await;
            let set = member.trim_end_matches("-0");
            world
                .api::<StatefulSet>()
                .delete(set, &DeleteParams::default())
                .await
                .unwrap();
        }
        recreate(&world, restore_spec()).await;
        world.run_until_reason(&operator, "demo", "Restoring").await;
        assert_ne!(world.status("demo").await.cluster_id, status.cluster_id);
    }
}

#[tokio::test(start_paused = true)]
async fn namespace_with_volume_data_serves_and_adopts_its_cron_job() {
    let (mut world, operator) = restored_cluster().await;
    create(&world, "nightly", Some("15 2 * * *")).await;
    reconcile_backup(&operator, &world, "nightly").await;
    world.restore_namespace("simulated", true).await;
    assert_eq!(
        reconcile_backup(&operator, &world, "nightly").await,
        "ClusterNotFound"
    );
    assert_open(&world, &operator).await;
    assert_restored(&world, &operator, "Restored", "backup 42").await;
    assert_eq!(reconcile_backup(&operator, &world, "nightly").await, "Scheduled");
    let cron_job = world.api::<CronJob>().get("nightly").await.unwrap();
    assert_eq!(cron_job.owner_references()[0].kind, "DynamoBackup");
    let id = world.get("demo").await.annotations()[names::CLUSTER_ID].clone();
    let variable = json!({"name": "DYNAMO_BACKUP_CLUSTER_ID", "value": id});
    assert!(json!(cron_job).to_string().contains(&variable.to_string()));
    assert_ne!(cron_job.spec.unwrap().suspend, Some(true));
}

#[tokio::test(start_paused = true)]
async fn ca_is_kept_only_in_the_same_namespace() {
    let security = json!({"tls": "Required", "grants": [{"certificate": "billing", "read": ["*"]}]});
    for (namespace, is_kept) in [("simulated", true), ("staging", false)] {
        let spec = json!({"ring": {"partitions": 16}, "security": security});
        let mut world = Simulated::serving(spec).await.world;
        let operator = world.operator();
        let ca = secret_file(&world, "demo-client-billing", "ca.crt").await;
        let key = secret_file(&world, "demo-clients-ca", "tls.key").await;
        world.restore_namespace(namespace, true).await;
        for _ in 0..2 {
            operator.reconcile(&world.get("demo").await).await.unwrap();
        }
        world.run_until_tls_step(&operator, Some(TlsStep::Require)).await;
        assert_eq!(
            secret_file(&world, "demo-client-billing", "ca.crt").await == ca,
            is_kept
        );
        assert_eq!(
            secret_file(&world, "demo-clients-ca", "tls.key").await == key,
            is_kept
        );
        let secret = world.api::<Secret>().get("demo-ca").await.unwrap();
        assert_eq!(
            secret.owner_references()[0].uid,
            world.get("demo").await.uid().unwrap()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn replacement_does_not_adopt_volumes_that_await_garbage_collection() {
    let spec = json!({"ring": {"partitions": 16}, "storage": {"whenDeleted": "Delete"}});
    let world = Simulated::serving(spec.clone()).await.world;
    let operator = world.operator();
    let old = delete_cluster(&world).await;
    let new = world.create("demo", spec).await.unwrap();
    world.run_rounds(&operator, 3).await;
    assert_eq!(names::cluster_id_of(&world.get("demo").await), None);
    world.kubelet.collect_garbage(&old).await;
    operator.reconcile(&new).await.unwrap();
    assert_eq!(
        world.get("demo").await.annotations()[names::CLUSTER_ID],
        new.uid().unwrap()
    );
}

#[tokio::test(start_paused = true)]
async fn argo_cd_neither_prunes_nor_deletes_volumes() {
    let world = Simulated::serving(json!({"ring": {"partitions": 16}}))
        .await
        .world;
    let pvc = world
        .api::<PersistentVolumeClaim>()
        .get("data-demo-a-0")
        .await
        .unwrap();
    assert_eq!(
        pvc.annotations()["argocd.argoproj.io/sync-options"],
        "Prune=false,Delete=false"
    );
}

#[tokio::test(start_paused = true)]
async fn unfinished_restore_on_retained_volumes_stalls_with_the_remedy() {
    let (Simulated { world, .. }, operator) = restoring_cluster().await;
    world.nodes.set_restore(Some(&report(Phase::Loading)));
    let mut spec = restore_spec();
    spec.as_object_mut().unwrap().remove("restore");
    recreate(&world, spec).await;
    world.run_rounds(&operator, 10).await;
    let status = world.status("demo").await;
    assert_eq!(condition_status(&status, "Stalled"), "True");
    assert!(message(&status, "Stalled").contains("backup cancel-restore"));
    world.nodes.set_restore(Some(&report(Phase::Cancelled)));
    world.run_rounds(&operator, 4).await;
    assert_eq!(condition_status(&world.status("demo").await, "Ready"), "True");
}

#[tokio::test(start_paused = true)]
async fn missing_files_are_reported_for_a_cluster_that_adopts_the_volumes() {
    let (world, operator) = restored_cluster().await;
    let mut incomplete = report(Phase::Restored);
    incomplete.missing_files = 2;
    world.nodes.set_restore(Some(&incomplete));
    let mut spec = restore_spec();
    spec.as_object_mut().unwrap().remove("restore");
    recreate(&world, spec).await;
    world.run_rounds(&operator, 10).await;
    assert_restored(&world, &operator, "FilesMissing", "2 of the backup's files").await;
    assert!(is_open_to_clients(&world).await);
}
