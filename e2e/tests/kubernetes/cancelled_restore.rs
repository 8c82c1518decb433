//! A restore hangs halfway, and the user cancels it by removing `spec.restore`.

use anyhow::{Context as _, ensure};
use dynamo_client::Context;
use dynamo_e2e::{
    cluster::Cluster,
    forward,
    wait::{self, PollResult},
};
use dynamo_operator::{controller::names, crd::conditions};
use dynamo_proto::admin::StatusRequest;
use k8s_openapi::api::{batch::v1::Job, core::v1::PersistentVolumeClaim};
use kube::{Api, ResourceExt as _};
use serde_json::json;

use crate::{Suite, data, disaster, log_progress, seconds};

/// Name of the restored cluster, of the `DynamoBackup` and of the PVC that holds the backup.
const NAME: &str = "cancelled";
/// Key that a client writes during the restore.
const KEY: &str = "written-during-the-restore";

/// The members delete the restored records, keep client writes, and serve reads again.
pub(crate) async fn cancelled_restore_keeps_only_client_writes(suite: &Suite) -> anyhow::Result<()> {
    let cluster = suite.cluster.with_name(NAME);
    disaster::create_pvc(&cluster, NAME).await?;
    disaster::back_up(suite, NAME, &format!("to: 'claim://{NAME}/demo'")).await?;
    block_last_backup_file(&cluster).await?;
    // The blocked read outlasts SIGTERM, so the Job's pod takes its whole grace period to end.
    let manifest = json!({
        "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster", "metadata": {"name": NAME},
        "spec": {
            "storage": {"whenDeleted": "Delete"},
            "restore": {
                "from": format!("claim://{NAME}/demo/latest"),
                "podTemplate": {"spec": {"terminationGracePeriodSeconds": 3}},
            },
        },
    });
    cluster.apply(cluster.namespace, &manifest.to_string()).await?;
    wait_for_restored_records(&cluster, suite.records as u64 / 2).await?;
    let ready = cluster.condition(conditions::READY).await?;
    ensure!(ready.status == "False", "Ready during the restore: {ready:?}");

    let members = cluster.pods().await?;
    let first = members.first().context("the cluster has no pods")?;
    let (_forward, client) = forward::client(&cluster, &first.name_any()).await?;
    let client = client.with_bucket(data::BUCKET);
    client.put(KEY, "kept", &Context::none()).await?;
    let read = client.get(KEY).await;
    ensure!(
        read.as_ref().is_err_and(|error| !error.is_not_found()),
        "a read was served during the restore: {read:?}"
    );

    cluster.patch_spec(&json!({"restore": null})).await?;
    cluster.wait_until_ready(seconds(180)).await?;
    let status = cluster.dynamo_cluster().await?.status.unwrap_or_default();
    let restored = conditions::find(&status.conditions, conditions::RESTORED);
    ensure!(
        status.restored.is_none() && restored.is_none(),
        "the status still reports a restore: {status:?}"
    );
    let jobs = Api::<Job>::namespaced(cluster.client.clone(), cluster.namespace);
    let job = jobs.get_opt(&names::restore_job(NAME)).await?;
    ensure!(job.is_none(), "the restore Job still exists");
    let list = ["keys", "--bucket", data::BUCKET];
    let keys = cluster.dynamoctl(&list, None).await?.expect_success()?;
    ensure!(
        keys.lines().eq([KEY]),
        "wrong value: expected only the client's key, found {} keys",
        keys.lines().count()
    );
    let found = client.get(KEY).await?;
    ensure!(
        found.values().eq(["kept"]),
        "wrong value of the client's key: {found:?}"
    );

    cluster.delete().await?;
    let delete = [
        "-n",
        cluster.namespace,
        "delete",
        "--wait=false",
        "dynamobackup,pvc",
        NAME,
    ];
    cluster.kubectl(&delete).await.map(drop)
}

/// Replaces the backup's last data file with a FIFO. Opening it blocks, like a read from a hung NFS mount, so
/// the restore loads all other files and never completes.
async fn block_last_backup_file(cluster: &Cluster) -> anyhow::Result<()> {
    let pvcs = Api::<PersistentVolumeClaim>::namespaced(cluster.client.clone(), cluster.namespace);
    let pvc = pvcs.get(NAME).await?;
    let host = pvc.annotations().get("volume.kubernetes.io/selected-node");
    let host = host.context("the backup's PVC names no Kubernetes node")?.clone();
    let volume = pvc.spec.and_then(|spec| spec.volume_name);
    let volume = volume.context("the backup's PVC is not bound")?;
    let path = "-o=jsonpath={.spec.hostPath.path}{.spec.local.path}";
    let directory = cluster.kubectl(&["get", "pv", &volume, path]).await?;
    let script = format!(
        "docker exec '{host}' sh -ec 'file=$(ls -d {directory}/demo/files/*/* | tail -n 1); \
         rm \"$file\"; mkfifo -m 666 \"$file\"'"
    );
    cluster.run_with_docker(&script, seconds(30)).await.map(drop)
}

/// Waits until each of the three members stores at least `count` records.
async fn wait_for_restored_records(cluster: &Cluster, count: u64) -> anyhow::Result<()> {
    let stored = wait::until("the backup is partly restored", seconds(240), || async {
        let restored = cluster.condition(conditions::RESTORED).await?;
        if restored.reason != "Restoring" {
            return Ok(PollResult::NotYet(format!(
                "{}: {}",
                restored.reason, restored.message
            )));
        }
        let mut stored = Vec::new();
        for pod in cluster.pods().await? {
            let (_forward, mut admin) = forward::admin(cluster, &pod.name_any()).await?;
            let status = admin.status(StatusRequest::default()).await?;
            stored.push(status.into_inner().keys_estimate);
        }
        Ok(if stored.len() == 3 && stored.iter().all(|keys| *keys >= count) {
            PollResult::Done(stored)
        } else {
            PollResult::NotYet(format!("{}; records per member: {stored:?}", restored.message))
        })
    })
    .await?;
    log_progress(&format!("records per member before the cancellation: {stored:?}"));
    Ok(())
}
