//! Upgrades from the previous release to this one as `docs/upgrade.md` describes, rolls back, and upgrades
//! again, under load from plain gRPC clients. No request may fail.
//!
//! Needs that release's `dynamo-node` and `dynamo-operator` binaries and their `librocksdb.so` in the
//! directory `DYNAMO_RELEASED`, and its commit in `DYNAMO_RELEASED_COMMIT`, from which the chart is taken.
//! `scripts/test upgrade` provides both. The newer release is the checkout's chart with the development images,
//! or the one that `make release` has published to `DYNAMO_REGISTRY`, as in `scripts/test release`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use dynamo_core::formats::{FORMATS, FORMATS_MIN};
use dynamo_e2e::{
    cluster::{Cluster, is_ready, repo_root},
    command, forward, image, install,
    wait::{self, PollResult},
};
use dynamo_proto::admin::{FinishUpgradeRequest, StatusRequest};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use serde_json::json;
use tokio::time::Instant;

use crate::{
    Suite,
    clients::Clients,
    install::{apply_and_wait, delete_cluster, remove_leftovers},
    log_progress,
    outages::pod_uids,
    seconds,
};

/// The older release's node image.
const OLDER_IMAGE: &str = "dynamo-node:released";
/// The newer release's version.
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Time to watch for unwanted restarts by the newer operator, which checks the cluster every 10 s.
const QUIET_S: u64 = 25;

pub(crate) async fn older_release_is_upgraded_under_load(suite: &Suite) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    build_older_images(cluster).await?;
    let tags = ["--set", "image.tag=released", "--set", "nodeImage.tag=released"];
    install::install_chart(cluster, &extract_older_chart().await?, &tags).await?;
    apply_and_wait(suite).await?;
    let older_formats = formats_written(cluster).await?;
    ensure!(
        older_formats >= FORMATS_MIN,
        "the older release runs at format generation {older_formats}, which allows no rolling upgrade"
    );
    let clients = Clients::start(suite, cluster, "upgrade", "").await?;

    let registry = std::env::var("DYNAMO_REGISTRY").ok();
    let upgrade_operator =
        || without_restarts(cluster, Box::pin(upgrade_chart(cluster, registry.as_deref())));
    step(&clients, "upgrade of the operator", upgrade_operator()).await?;
    let newer = wait_for_newer_image(cluster).await?;
    if let Some(registry) = &registry {
        let published = format!("{registry}/dynamo-node:{VERSION}");
        ensure!(newer == published, "the operator offers {newer}, not {published}");
    }
    let upgrade_members = async {
        cluster.patch_spec(&json!({"image": newer})).await?;
        wait_for_mixed_versions(cluster, &newer).await?;
        cluster.patch_spec(&json!({"members": 4})).await?;
        wait_for_rollout(cluster, &newer).await
    };
    step(
        &clients,
        "upgrade of the members, and a new member",
        upgrade_members,
    )
    .await?;

    let roll_back = async {
        cluster.patch_spec(&json!({"image": OLDER_IMAGE})).await?;
        wait_for_rollout(cluster, OLDER_IMAGE).await?;
        let namespace = cluster.operator_namespace;
        let rollback = ["rollback", install::RELEASE, "--namespace", namespace, "--wait"];
        without_restarts(cluster, cluster.helm(&rollback, seconds(130))).await
    };
    step(&clients, "rollback of the members and the operator", roll_back).await?;

    let upgrade_again = async {
        upgrade_operator().await?;
        cluster.patch_spec(&json!({"image": newer})).await?;
        wait_for_rollout(cluster, &newer).await?;
        finish_upgrade(cluster, older_formats).await
    };
    step(&clients, "second upgrade, and its finish", upgrade_again).await?;
    clients.stop().await?;

    delete_cluster(suite).await?;
    let uninstall = [
        "uninstall",
        install::RELEASE,
        "--namespace",
        cluster.operator_namespace,
        "--wait",
    ];
    cluster.helm(&uninstall, seconds(90)).await?;
    remove_leftovers(cluster).await
}

/// Upgrades the operator with the chart in `registry`, or else with the checkout's. Returns Helm's output.
async fn upgrade_chart(cluster: &Cluster, registry: Option<&str>) -> anyhow::Result<String> {
    // The older release's images have a tag of their own, which must not be kept.
    let mut flags = vec!["--reset-then-reuse-values", "--set=image.tag=,nodeImage.tag="];
    let Some(registry) = registry else {
        return install::install_packaged_chart(cluster, &flags).await;
    };
    flags.extend(["--version", VERSION]);
    let chart = format!("oci://{registry}/charts/dynamo-operator");
    install::install_chart(cluster, &chart, &flags).await
}

/// Runs one step of the upgrade, and checks that no request fails during it.
async fn step(
    clients: &Clients<'_>,
    description: &str,
    change: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let stats = clients
        .measure_during(change)
        .await
        .context(description.to_owned())?;
    log_progress(&format!("{description}: {stats}"));
    ensure!(stats.failures == 0, "{description}: {:?}", stats.examples);
    Ok(())
}

/// Runs `change`, and checks that the operator that it starts restarts no member.
async fn without_restarts(
    cluster: &Cluster,
    change: impl Future<Output = anyhow::Result<String>>,
) -> anyhow::Result<()> {
    let before = pod_uids(&cluster.pods().await?);
    change.await?;
    wait::assert_holds(
        "no member restarts",
        Instant::now() + seconds(QUIET_S),
        || async {
            let current = pod_uids(&cluster.pods().await?);
            ensure!(current == before, "the pods were {before:?} and are {current:?}");
            Ok(())
        },
    )
    .await
}

/// Builds the older release's images and loads them onto every Kubernetes node.
async fn build_older_images(cluster: &Cluster) -> anyhow::Result<()> {
    let dir = std::env::var_os("DYNAMO_RELEASED")
        .context("DYNAMO_RELEASED must name the directory with the binaries of the older release")?;
    let dir = PathBuf::from(dir);
    let (node, library) = (dir.join("dynamo-node"), dir.join("librocksdb.so"));
    let files = [
        (node.as_path(), "/usr/local/bin/dynamo-node"),
        (&library, "/usr/lib/librocksdb.so"),
    ];
    image::build_and_load(cluster, OLDER_IMAGE, &files).await?;
    let operator = dir.join("dynamo-operator");
    let files = [(operator.as_path(), "/usr/local/bin/dynamo-operator")];
    image::build_and_load(cluster, "dynamo-operator:released", &files).await
}

/// Extracts the older release's chart from git, and returns its directory.
async fn extract_older_chart() -> anyhow::Result<String> {
    let commit = std::env::var("DYNAMO_RELEASED_COMMIT").context("DYNAMO_RELEASED_COMMIT must be set")?;
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(&commit);
    let dir = dir.to_string_lossy();
    let script = format!(
        "set -o pipefail; mkdir -p '{dir}' && git archive '{commit}' charts/dynamo-operator | tar -x -C '{dir}'"
    );
    let bash = ["-c", script.as_str()];
    command::run(Path::new("bash"), &bash, &repo_root(), None, seconds(30))
        .await?
        .expect_success()?;
    Ok(format!("{dir}/charts/dynamo-operator"))
}

/// Waits until the newer operator offers its node image in the status, and returns the image.
async fn wait_for_newer_image(cluster: &Cluster) -> anyhow::Result<String> {
    wait::until("the newer operator offers its image", seconds(90), || async {
        let status = cluster.dynamo_cluster().await?.status.unwrap_or_default();
        Ok(status
            .new_image
            .map_or_else(|| PollResult::NotYet("none".into()), PollResult::Done))
    })
    .await
}

fn image_of(pod: &Pod) -> &str {
    let container = pod.spec.as_ref().and_then(|spec| spec.containers.first());
    let image = container.and_then(|container| container.image.as_deref());
    // `kind/rewrite-images.yaml` adds the default registry.
    image.unwrap_or_default().trim_start_matches("docker.io/library/")
}

/// Waits until members of both releases are ready.
async fn wait_for_mixed_versions(cluster: &Cluster, newer: &str) -> anyhow::Result<()> {
    wait::until("members of both releases serve", seconds(120), || async {
        let pods = cluster.pods().await?;
        let (new, old): (Vec<&Pod>, Vec<&Pod>) = pods
            .iter()
            .filter(|pod| is_ready(pod) && pod.metadata.deletion_timestamp.is_none())
            .partition(|pod| image_of(pod) == newer);
        Ok(match (new.len(), old.len()) {
            (1.., 1..) => PollResult::Done(()),
            (new, old) => PollResult::NotYet(format!("{new} newer, {old} older")),
        })
    })
    .await
}

/// Waits until the DynamoCluster is Ready, and all members have this image.
async fn wait_for_rollout(cluster: &Cluster, expected: &str) -> anyhow::Result<()> {
    cluster.wait_until_ready(seconds(300)).await?;
    let pods = cluster.pods().await?;
    let others: Vec<&str> = pods
        .iter()
        .map(image_of)
        .filter(|image| *image != expected)
        .collect();
    ensure!(
        others.is_empty(),
        "Ready, though members have {others:?}, not {expected}"
    );
    Ok(())
}

async fn first_member(cluster: &Cluster) -> anyhow::Result<String> {
    Ok(cluster.pods().await?.first().context("no members")?.name_any())
}

/// Returns the format generation of the cluster's last finished upgrade.
async fn formats_written(cluster: &Cluster) -> anyhow::Result<u32> {
    let (_forward, mut admin) = forward::admin(cluster, &first_member(cluster).await?).await?;
    Ok(admin.status(StatusRequest {}).await?.into_inner().formats_written)
}

/// Finishes the upgrade from the format generation `older_formats`. Between releases of the same generation,
/// the upgrade must be reported as already finished.
async fn finish_upgrade(cluster: &Cluster, older_formats: u32) -> anyhow::Result<()> {
    let (_forward, mut admin) = forward::admin(cluster, &first_member(cluster).await?).await?;
    let is_same = older_formats == FORMATS;
    for (dry_run, expected) in [(true, is_same), (false, is_same), (true, true)] {
        let response = admin.finish_upgrade(FinishUpgradeRequest { dry_run }).await?;
        let was_finished = response.into_inner().was_finished;
        ensure!(
            was_finished == expected,
            "was_finished is {was_finished} with dry_run {dry_run}, from generation {older_formats} to {FORMATS}"
        );
    }
    let written = formats_written(cluster).await?;
    ensure!(
        written == FORMATS,
        "the cluster writes generation {written}, not {FORMATS}"
    );
    Ok(())
}
