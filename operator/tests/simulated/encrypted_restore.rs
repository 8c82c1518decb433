//! A new cluster that is restored from an encrypted backup.

use dynamo_operator_sim::world::Simulated;
use dynamo_proto::admin::restore_status::Phase;
use k8s_openapi::api::{batch::v1::Job, core::v1::Secret};
use kube::api::{DeleteParams, PostParams};
use serde_json::json;

use super::{
    backups::{finish_job, jobs, set_job_pod},
    restores::{assert_restored, report},
};

#[tokio::test(start_paused = true)]
async fn restore_reports_missing_or_wrong_identity_and_mounts_it_only_into_its_job() {
    let world = Simulated::new().await.world;
    let restore = json!({"from": "s3://acme/demo/latest", "identitySecret": {"name": "backup-key"}});
    let spec = json!({"ring": {"partitions": 16}, "restore": restore});
    world.create("demo", spec).await.unwrap();
    let operator = world.operator();
    world.run_until_reason(&operator, "demo", "Restoring").await;
    assert_restored(
        &world,
        &operator,
        "IdentityMissing",
        "Secret backup-key does not exist",
    )
    .await;

    let secrets = world.api::<Secret>();
    let secret = json!({"metadata": {"name": "backup-key"}, "data": {"key.txt": "eA=="}});
    let secret = serde_json::from_value(secret).unwrap();
    secrets.create(&PostParams::default(), &secret).await.unwrap();
    assert_restored(&world, &operator, "IdentityMissing", "one of its keys: [key.txt]").await;
    assert!(jobs(&world).await.is_empty());

    let key = json!({"restore": {"identitySecret": {"key": "key.txt"}}});
    world.patch_spec("demo", key).await.unwrap();
    assert_restored(&world, &operator, "Restoring", "Job demo-restore").await;
    let job = json!(world.api::<Job>().get("demo-restore").await.unwrap());
    let pod = &job["spec"]["template"]["spec"];
    let volume = json!({"secretName": "backup-key", "items": [{"key": "key.txt", "path": "key.txt"}]});
    assert_eq!(pod["volumes"][0]["secret"], volume);
    let dir = pod["containers"][0]["volumeMounts"][0]["mountPath"]
        .as_str()
        .unwrap();
    let variable = json!({"name": "DYNAMO_BACKUP_IDENTITY_FILE", "value": format!("{dir}/key.txt")});
    assert!(
        pod["containers"][0]["env"]
            .as_array()
            .unwrap()
            .contains(&variable),
        "{pod}"
    );
    assert!(!json!(world.pods().await).to_string().contains("backup-key"));

    let error = r#"{"error":"no identity matches the backup's recipients"}"#;
    let state = json!({"terminated": {"exitCode": 1, "message": error}});
    let final_log = r#"{"number":42,"records":7}"#;
    set_job_pod(&world, "demo-restore", final_log, "Running", state).await;
    assert_restored(&world, &operator, "RestoreFailed", "no identity matches").await;

    // The user may delete the private key as soon as the Job has finished.
    world.nodes.set_restore(Some(&report(Phase::Restored)));
    finish_job(&world, "demo-restore", Ok(final_log)).await;
    secrets
        .delete("backup-key", &DeleteParams::default())
        .await
        .unwrap();
    assert_restored(&world, &operator, "Restored", "backup 42").await;
}
