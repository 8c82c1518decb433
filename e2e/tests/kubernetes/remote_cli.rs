//! Uses `dynamoctl` from outside the cluster, with only a kubeconfig.

use std::fmt::Write as _;

use anyhow::{Context as _, ensure};

use crate::{Suite, install, log_progress, outages, seconds};

const RECORDS: usize = 10_000;

/// Runs against a cluster with TLS and grants, including during a pod restart.
pub(crate) async fn dynamoctl_needs_only_a_kubeconfig(suite: &Suite) -> anyhow::Result<()> {
    let cluster = suite.cluster.with_name("laptop");
    let sample = install::sample()?.replace("name: demo", "name: laptop");
    cluster.apply(cluster.namespace, &sample).await?;
    cluster.wait_until_ready(seconds(180)).await?;
    let status = cluster
        .dynamoctl(&["status", "--all"], None)
        .await?
        .expect_success()?;
    log_progress(&status);
    ensure!(
        status.starts_with("every key can be read and written now") && status.matches(" valid ").count() == 3,
        "{status}"
    );
    let mut records = String::new();
    for number in 0..RECORDS {
        writeln!(records, "{{\"key\": \"k{number}\", \"value\": \"{number}\"}}")?;
    }
    let before = outages::pod_uids(&cluster.pods().await?);
    let pod = before.keys().next().context("there are no pods")?;
    let import = ["import", "--format", "ndjson", "-"];
    let victim = [pod.as_str()];
    let (imported, killed) = tokio::join!(
        cluster.dynamoctl(&import, Some(&records)),
        outages::kill(&cluster, &victim)
    );
    killed?;
    log_progress(&imported?.expect_success()?);
    let keys = cluster.dynamoctl(&["keys"], None).await?.expect_success()?;
    ensure!(keys.lines().count() == RECORDS, "{} keys", keys.lines().count());
    // The status can still be Ready from before the kill.
    outages::wait_for_recreation(&cluster, &before, &victim).await?;
    for command in ["hints", "exchanges"] {
        cluster.wait_until_ready(seconds(180)).await?;
        cluster
            .dynamoctl(&[command, "--all"], None)
            .await?
            .expect_success()?;
    }
    let absent = cluster
        .with_name("absent")
        .dynamoctl(&["status"], None)
        .await?
        .expect_failure()?;
    ensure!(
        absent.contains("/laptop"),
        "the error does not list the existing clusters: {absent}"
    );
    cluster.delete().await
}
