//! Disaster recovery: a cluster is lost entirely and restored from its backup.

use std::path::Path;

use anyhow::{Context as _, ensure};
use dynamo_e2e::{
    cluster::{Cluster, repo_root},
    image, install,
    loader::{Loader, RECORDS_PATH},
    wait::{self, PollResult},
};
use dynamo_operator::crd::{
    backup::{DynamoBackup, DynamoBackupStatus},
    conditions,
};
use kube::{Api, ResourceExt};

use crate::{Suite, data, log_progress, seconds};

/// A namespace that the simulated disaster does not delete.
const SURVIVING_NAMESPACE: &str = "default";

/// The access key ID for the test's temporary Garage server.
const ACCESS_KEY_ID: &str = "GK000000000000000000000001";

const GARAGE_CONFIG: &str = r#"replication_factor = 1
metadata_dir = "/tmp/meta"
data_dir = "/tmp/data"
db_engine = "lmdb"
rpc_secret = "0000000000000000000000000000000000000000000000000000000000000001"
rpc_bind_addr = "127.0.0.1:3901"
rpc_public_addr = "127.0.0.1:3901"
allow_world_readable_secrets = true

[s3_api]
s3_region = "garage"
api_bind_addr = "0.0.0.0:3900"
"#;

/// Restores a backup from a PVC into a cluster with a different size and replication factor.
pub(crate) async fn lost_cluster_is_restored_with_different_topology(suite: &Suite) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    create_pvc(cluster, "backups").await?;
    back_up(suite, "once", "to: 'claim://backups/demo'").await?;
    destroy_cluster(cluster).await?;
    restore_and_verify(suite, "from: 'claim://backups/demo/latest'").await
}

/// Restores a backup from Garage after the operator, the CRDs and the namespaces are also deleted.
pub(crate) async fn cluster_is_restored_from_object_store_after_total_loss(
    suite: &Suite,
) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let secret = start_garage(cluster).await?;
    cluster.apply(cluster.namespace, &secret).await?;
    back_up(suite, "to-garage", "to: 's3://acme/demo', credentials: garage").await?;
    destroy_cluster(cluster).await?;
    let uninstall = [
        "uninstall",
        install::RELEASE,
        "--namespace",
        cluster.operator_namespace,
        "--wait",
    ];
    cluster.helm(&uninstall, seconds(90)).await?;
    crate::install::remove_leftovers(cluster).await?;
    let wait_args = [
        "wait",
        "--for=delete",
        "crd/dynamoclusters.dynamo.rs",
        "crd/dynamobackups.dynamo.rs",
    ];
    cluster
        .kubectl_with(&wait_args, None, seconds(60))
        .await?
        .expect_success()?;
    install::install_operator(cluster).await?;
    cluster.apply(cluster.namespace, &secret).await?;
    restore_and_verify(suite, "from: 's3://acme/demo/latest', credentials: garage").await?;
    let delete = [
        "-n",
        SURVIVING_NAMESPACE,
        "delete",
        "pod,service",
        "garage",
        "--wait=false",
    ];
    cluster.kubectl(&delete).await.map(drop)
}

/// Starts Garage with an empty bucket. Returns the manifest of the Secret with its credentials.
async fn start_garage(cluster: &Cluster) -> anyhow::Result<String> {
    let install = tokio::process::Command::new(repo_root().join("bench/peers/install"))
        .arg("garage")
        .output()
        .await?;
    ensure!(install.status.success(), "cannot install Garage: {install:?}");
    let dir = String::from_utf8(install.stdout)?;
    let settings = std::env::temp_dir().join("dynamo-garage.toml");
    std::fs::write(&settings, GARAGE_CONFIG)?;
    let binary = Path::new(dir.trim()).join("bin/garage");
    let files = [(binary.as_path(), "/garage"), (&settings, "/etc/garage.toml")];
    image::build_and_load(cluster, "garage:test", &files).await?;
    let secret = format!("{:064x}", 1);
    let environment = format!(
        "[{{name: GARAGE_DEFAULT_BUCKET, value: acme}}, {{name: GARAGE_DEFAULT_ACCESS_KEY, value: {ACCESS_KEY_ID}}}, \
         {{name: GARAGE_DEFAULT_SECRET_KEY, value: '{secret}'}}]"
    );
    let manifest = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: garage, labels: {{app: garage}}}}, spec: {{containers: [\
         {{name: garage, image: 'garage:test', args: [server, --single-node, --default-bucket], \
         env: {environment}, readinessProbe: {{tcpSocket: {{port: 3900}}}}}}]}}}}\n---\n\
         {{apiVersion: v1, kind: Service, metadata: {{name: garage}}, \
         spec: {{selector: {{app: garage}}, ports: [{{port: 3900}}]}}}}"
    );
    cluster.apply(SURVIVING_NAMESPACE, &manifest).await?;
    let wait = [
        "-n",
        SURVIVING_NAMESPACE,
        "wait",
        "--for=condition=Ready",
        "pod/garage",
        "--timeout=60s",
    ];
    cluster
        .kubectl_with(&wait, None, seconds(70))
        .await?
        .expect_success()?;
    Ok(format!(
        "{{apiVersion: v1, kind: Secret, metadata: {{name: garage}}, stringData: {{\
         AWS_ENDPOINT: 'http://garage.{SURVIVING_NAMESPACE}.svc:3900', AWS_REGION: garage, AWS_ACCESS_KEY_ID: {ACCESS_KEY_ID}, \
         AWS_SECRET_ACCESS_KEY: '{secret}'}}}}"
    ))
}

/// Creates a PVC for backups.
pub(crate) async fn create_pvc(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let manifest = format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}}, \
         spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}}}"
    );
    cluster.apply(cluster.namespace, &manifest).await
}

/// Creates the `DynamoBackup` `name` and waits for its backup. `destination` holds YAML fields of its spec.
pub(crate) async fn back_up(suite: &Suite, name: &str, destination: &str) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let manifest = format!(
        "{{apiVersion: dynamo.rs/v1alpha1, kind: DynamoBackup, metadata: {{name: {name}}}, \
         spec: {{cluster: {}, {destination}}}}}",
        cluster.name
    );
    cluster.apply(cluster.namespace, &manifest).await?;
    let backups = Api::<DynamoBackup>::namespaced(cluster.client.clone(), cluster.namespace);
    let status = wait::until("the backup is complete", seconds(180), || async {
        let status: DynamoBackupStatus = backups.get(name).await?.status.unwrap_or_default();
        let ready = conditions::find(&status.conditions, conditions::READY).context("no condition yet")?;
        Ok(if ready.reason == "Complete" {
            PollResult::Done(status)
        } else {
            PollResult::NotYet(format!("{}: {}", ready.reason, ready.message))
        })
    })
    .await?;
    let backup = status
        .last_backup
        .context("the backup is Complete, but status.lastBackup is not set")?;
    let is_complete = usize::try_from(backup.records).is_ok_and(|records| records >= suite.records);
    ensure!(is_complete, "{backup:?}");
    log_progress(&format!(
        "backup {}: {} records, {} bytes",
        backup.number, backup.records, backup.bytes
    ));
    Ok(())
}

/// Deletes the cluster and its volumes.
async fn destroy_cluster(cluster: &Cluster) -> anyhow::Result<()> {
    let delete = [
        "-n",
        cluster.namespace,
        "delete",
        "dync",
        cluster.name,
        "--timeout=60s",
    ];
    cluster
        .kubectl_with(&delete, None, seconds(70))
        .await?
        .expect_success()?;
    let pvcs: Vec<String> = cluster.pvcs().await?.iter().map(ResourceExt::name_any).collect();
    let mut delete = vec!["-n", cluster.namespace, "delete", "pvc", "--timeout=90s"];
    delete.extend(pvcs.iter().map(String::as_str));
    cluster
        .kubectl_with(&delete, None, seconds(100))
        .await?
        .expect_success()
        .map(drop)
}

/// Restores into a new cluster with four members and two replicas (originally three and three), and verifies
/// every record.
async fn restore_and_verify(suite: &Suite, source: &str) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let manifest = format!(
        "{{apiVersion: dynamo.rs/v1alpha1, kind: DynamoCluster, metadata: {{name: {}}}, spec: {{members: 4, \
         replication: {{factor: 2}}, storage: {{size: 1Gi}}, restore: {{{source}}}}}}}",
        cluster.name
    );
    cluster.apply(cluster.namespace, &manifest).await?;
    cluster.wait_until_ready(seconds(240)).await?;
    log_progress(&cluster.condition(conditions::RESTORED).await?.message);
    let args = ["verify", "--file", RECORDS_PATH, "--bucket", data::BUCKET];
    let verify = Loader::start(cluster, &suite.image, "verify-restored", "", &args).await?;
    data::check_all_verified(&verify.wait_for_completion(seconds(90)).await?, suite.records)
}
