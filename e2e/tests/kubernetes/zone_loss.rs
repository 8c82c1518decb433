//! Disconnects a zone under load.

use anyhow::{Context as _, ensure};
use dynamo_e2e::{
    loader::Loader,
    report::{Line, now_ms},
    signal,
    wait::{self, PollResult},
};
use dynamo_history::case_count;
use dynamo_operator::crd::conditions;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use tokio::time::Instant;

use crate::{Suite, log_progress, outages, seconds};

const BUCKET: &str = "zone-loss";

/// Returns the duration of the outage. In full runs it exceeds the 50 s after which Kubernetes considers the
/// zone's pods lost.
fn outage_s() -> u64 {
    case_count(120, 30)
}

/// With N=3 and R=W=2, no operation fails after the first 5 s, and no acknowledged write is missing during or
/// after the outage. The status reports the outage, and that requests are still served.
pub(crate) async fn zone_outage_keeps_cluster_available_and_loses_no_write(
    suite: &Suite,
) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let kind = cluster.kind()?;
    let (lost_zone, load_zone) = choose_zones(suite).await?;
    log_progress(&format!(
        "the zone to lose is {lost_zone}, the loader is in {load_zone}"
    ));
    let args = ["steady", "--bucket", BUCKET];
    let loader = Loader::start(cluster, &suite.image, "zone-loss", &load_zone, &args).await?;
    loader.wait_for_progress(5, seconds(60)).await?;

    let before_cut_ms = now_ms();
    run_zone_script(suite, "cut", kind, &lost_zone).await?;
    let (cut_at, cut_ms) = (Instant::now(), now_ms());
    let result = tokio::try_join!(
        check_status_during_outage(suite, cut_at, &lost_zone),
        verify_during_outage(suite, &loader, cut_at, &load_zone)
    );
    run_zone_script(suite, "heal", kind, &lost_zone).await?;
    result?;

    let start_time = Instant::now();
    outages::wait_until_ready(cluster).await?;
    log_progress(&format!(
        "Ready {:.1} s after the zone is back",
        start_time.elapsed().as_secs_f64()
    ));
    let lines = loader.stop(BUCKET, seconds(90)).await?;
    outages::check_load_report(&lines, Some(before_cut_ms..cut_ms))
}

/// Makes the loader verify the acknowledged writes late in the outage, and waits until it has done so.
async fn verify_during_outage(
    suite: &Suite,
    loader: &Loader<'_>,
    cut_at: Instant,
    load_zone: &str,
) -> anyhow::Result<()> {
    let pods = suite.cluster.pods().await?;
    let is_connected = |pod: &&Pod| {
        pod.labels()
            .get("dynamo.rs/zone")
            .is_some_and(|zone| zone == load_zone)
    };
    let member = pods
        .iter()
        .find(is_connected)
        .context("the loader's zone has no member")?;
    // Most of the verified writes are then from the outage.
    tokio::time::sleep_until(cut_at + seconds(outage_s() * 2 / 3)).await;
    loader
        .send_signal(&member.name_any(), BUCKET, signal::VERIFY)
        .await?;
    let is_verified = |line: &Line| matches!(line, Line::Verified { checked: 100.., .. });
    let description = "acknowledged writes are verified during the outage";
    // A verification prints one line for the plain keys and one for the carts.
    loader
        .wait_for_output(description, seconds(60), |lines| {
            lines.iter().filter(|line| is_verified(line)).count() >= 2
        })
        .await
        .map(drop)
}

/// Waits until the status reports the outage, then checks that it keeps doing so while the zone is
/// disconnected.
async fn check_status_during_outage(suite: &Suite, cut_at: Instant, lost_zone: &str) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let ready = wait::until("the status reports the zone outage", seconds(60), || async {
        let ready = cluster.condition(conditions::READY).await?;
        Ok(if ready.status == "False" {
            PollResult::Done(ready)
        } else {
            PollResult::NotYet(format!("{}: {}", ready.reason, ready.message))
        })
    })
    .await?;
    log_progress(&format!(
        "after {:.1} s: Ready False, {}: {}",
        cut_at.elapsed().as_secs_f64(),
        ready.reason,
        ready.message
    ));
    wait::assert_holds("a quorum is available", cut_at + seconds(outage_s()), || async {
        let status = cluster.dynamo_cluster().await?.status.unwrap_or_default();
        let find = |type_| conditions::find(&status.conditions, type_);
        let quorum = find(conditions::QUORUM_AVAILABLE).context("no condition QuorumAvailable")?;
        ensure!(quorum.status == "True", "{quorum:?}");
        let ready = find(conditions::READY).context("no condition Ready")?;
        ensure!(ready.status == "False", "{ready:?}");
        Ok(())
    })
    .await?;
    let status = cluster.dynamo_cluster().await?.status.unwrap_or_default();
    let ready = conditions::find(&status.conditions, conditions::READY).context("no condition Ready")?;
    log_progress(&format!("at the end: {}: {}", ready.reason, ready.message));
    for node in &status.nodes {
        let is_serving = node.state == "Valid";
        ensure!(
            is_serving == (node.zone != lost_zone) && (is_serving || !node.message.is_empty()),
            "{node:?}"
        );
        if !is_serving {
            log_progress(&format!("{} is {}: {}", node.name, node.state, node.message));
        }
    }
    ensure!(
        ready.message.contains("2 of 3") || ready.message.contains(lost_zone),
        "the message does not describe the outage: {ready:?}"
    );
    Ok(())
}

/// Returns a zone to disconnect, which has a member but neither the operator nor DNS, and another zone with a
/// member, for the loader.
pub(crate) async fn choose_zones(suite: &Suite) -> anyhow::Result<(String, String)> {
    let cluster = &suite.cluster;
    let mut busy = cluster.pod_zones(cluster.operator_namespace, "").await?;
    busy.extend(cluster.pod_zones("kube-system", "k8s-app=kube-dns").await?);
    let mut free = Vec::new();
    for pod in cluster.pods().await? {
        let zone = pod
            .labels()
            .get("dynamo.rs/zone")
            .context("a pod has no zone")?
            .clone();
        if !busy.contains(&zone) {
            free.push(zone);
        }
    }
    let lost_zone = free.pop().context("the operator or DNS is in every zone")?;
    let other = free
        .pop()
        .or_else(|| busy.into_iter().find(|zone| !zone.is_empty()));
    Ok((lost_zone, other.context("there is only one zone")?))
}

pub(crate) async fn run_zone_script(
    suite: &Suite,
    action: &str,
    kind: &str,
    zone: &str,
) -> anyhow::Result<()> {
    let script = format!("e2e/kind/zone {action} '{kind}' '{zone}'");
    suite
        .cluster
        .run_with_docker(&script, seconds(60))
        .await
        .map(drop)
}
