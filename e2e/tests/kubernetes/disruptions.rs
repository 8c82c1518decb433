//! Tests that restarts, drains, a bad setting and a node pool move fail no call of a default client.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use dynamo_e2e::{
    cluster::Cluster,
    loader::Loader,
    wait::{self, PollResult},
};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    Suite, log_progress,
    outages::{check_load_report, pod_uids, wait_for_recreation},
    seconds,
};

pub(crate) async fn restart_drains_bad_setting_and_move_of_three_members_fail_no_request(
    suite: &Suite,
) -> anyhow::Result<()> {
    Box::pin(disrupt(suite, &suite.cluster.with_name("three"), 3)).await
}

pub(crate) async fn restart_drains_bad_setting_and_move_of_six_members_fail_no_request(
    suite: &Suite,
) -> anyhow::Result<()> {
    Box::pin(disrupt(suite, &suite.cluster.with_name("six"), 6)).await
}

async fn disrupt(suite: &Suite, cluster: &Cluster, members: usize) -> anyhow::Result<()> {
    let names = "--output=jsonpath={.items[*].metadata.name}";
    let workers = cluster
        .kubectl(&["get", "nodes", "--selector=topology.kubernetes.io/zone", names])
        .await?;
    let mut workers: Vec<&str> = workers.split_whitespace().take(3).collect();
    let manifest = json!({
        "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster", "metadata": {"name": cluster.name},
        "spec": {
            "members": members, "zones": zones(&workers),
            "resources": {"requests": {"cpu": "50m", "memory": "64Mi"}},
            "storage": {"size": "1Gi", "whenDeleted": "Delete"},
        },
    });
    cluster.apply(cluster.namespace, &manifest.to_string()).await?;
    cluster.wait_until_ready(seconds(180)).await?;
    let loader = Loader::start(cluster, &suite.image, cluster.name, "", &["steady"]).await?;
    loader.wait_for_progress(1, seconds(60)).await?;
    timed("the rolling restart", restart(cluster)).await?;
    timed("the drains", drain_in_turn(cluster, &workers)).await?;
    timed("the bad setting and its revert", break_dns_and_revert(cluster)).await?;
    workers.rotate_left(1);
    timed("the move", move_to(cluster, &workers)).await?;
    check_load_report(&loader.stop("steady", seconds(180)).await?, None)?;
    cluster.delete().await
}

async fn timed(name: &str, work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let start_time = Instant::now();
    Box::pin(work).await.with_context(|| format!("{name} failed"))?;
    log_progress(&format!("{name} took {} s", start_time.elapsed().as_secs()));
    Ok(())
}

/// Gives each zone one Kubernetes node as its node pool.
fn zones(workers: &[&str]) -> Vec<Value> {
    let zone = |(name, worker)| json!({"name": name, "nodeSelector": {"kubernetes.io/hostname": worker}});
    ["a", "b", "c"].into_iter().zip(workers).map(zone).collect()
}

fn selector(cluster: &Cluster) -> String {
    format!("app.kubernetes.io/instance={}", cluster.name)
}

/// Returns the warning events of the DynamoCluster and its pods, except failed probes. The kubelet reports those by
/// chance, because it also probes a process that has just started or exited (`SyncTerminatingPod` in Kubernetes'
/// pkg/kubelet/kubelet.go).
async fn warnings(cluster: &Cluster) -> anyhow::Result<BTreeSet<String>> {
    let columns =
        "--output=custom-columns=OBJECT:.involvedObject.name,ID:.metadata.name,COUNT:.count,TEXT:.message";
    let events = [
        "-n",
        cluster.namespace,
        "get",
        "events",
        "--field-selector=type=Warning,reason!=Unhealthy",
        columns,
    ];
    let events = cluster.kubectl(&events).await?;
    let own = events.lines().filter(|line| line.starts_with(cluster.name));
    Ok(own
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect())
}

async fn restart(cluster: &Cluster) -> anyhow::Result<()> {
    let (before, warned) = (pod_uids(&cluster.pods().await?), warnings(cluster).await?);
    let restart = [
        "-n",
        cluster.namespace,
        "rollout",
        "restart",
        "statefulset",
        "--selector",
        &selector(cluster),
    ];
    cluster.kubectl(&restart).await?;
    for pod in before.keys() {
        wait_for_recreation(cluster, &before, &[pod]).await?;
    }
    cluster.wait_until_ready(seconds(120)).await?;
    let new = &warnings(cluster).await? - &warned;
    ensure!(new.is_empty(), "a routine restart has caused warnings: {new:#?}");
    let status = cluster.dynamo_cluster().await?.status.unwrap_or_default();
    ensure!(
        status.new_image.is_none(),
        "a rewritten image counts as outdated: {:?}",
        status.image
    );
    Ok(())
}

/// Starts each drain right after the previous one, so that only the disruption budget keeps them apart.
async fn drain_in_turn(cluster: &Cluster, workers: &[&str]) -> anyhow::Result<()> {
    for worker in workers {
        let drain = [
            "drain",
            worker,
            "--pod-selector",
            &selector(cluster),
            "--timeout=170s",
        ];
        let result = cluster.kubectl_with(&drain, None, seconds(180)).await;
        cluster.kubectl(&["uncordon", worker]).await?;
        result?.expect_success()?;
    }
    let is_back = || async {
        let pods = cluster.pods().await?;
        let members = usize::try_from(cluster.dynamo_cluster().await?.spec.members)?;
        let ready = pods
            .iter()
            .filter(|pod| dynamo_e2e::cluster::is_ready(pod))
            .count();
        Ok(if ready == members {
            PollResult::Done(())
        } else {
            PollResult::NotYet(format!("{ready} ready pods"))
        })
    };
    wait::until("the drained pods are back", seconds(120), is_back).await?;
    cluster.wait_until_ready(seconds(120)).await
}

/// Waits until the message of a true condition contains `text`.
async fn wait_for_message(cluster: &Cluster, type_: &str, text: &str) -> anyhow::Result<()> {
    wait::until(&format!("{type_} reports {text}"), seconds(120), || async {
        let condition = cluster.condition(type_).await?;
        Ok(
            if condition.status == "True" && condition.message.contains(text) {
                PollResult::Done(())
            } else {
                PollResult::NotYet(condition.message)
            },
        )
    })
    .await
}

/// Returns the number of pods in `before` that no longer exist.
async fn replaced_pods(cluster: &Cluster, before: &BTreeMap<String, String>) -> anyhow::Result<usize> {
    let now = pod_uids(&cluster.pods().await?);
    Ok(before
        .iter()
        .filter(|(name, uid)| now.get(*name) != Some(uid))
        .count())
}

async fn break_dns_and_revert(cluster: &Cluster) -> anyhow::Result<()> {
    let before = pod_uids(&cluster.pods().await?);
    let dns = json!({"dnsPolicy": "None", "dnsConfig": {"nameservers": ["127.0.0.1"]}});
    cluster.patch_spec(&json!({"podTemplate": {"spec": dns}})).await?;
    wait_for_message(cluster, "Reconciling", "DnsFailing").await?;
    let other = before.keys().next_back().context("there are no pods")?;
    let host = cluster
        .pods()
        .await?
        .pop()
        .and_then(|pod| pod.spec?.node_name)
        .context("a pod has no node")?;
    let drain = [
        "drain",
        &host,
        "--pod-selector",
        &selector(cluster),
        "--timeout=15s",
    ];
    let result = cluster.kubectl_with(&drain, None, seconds(60)).await;
    cluster.kubectl(&["uncordon", &host]).await?;
    let stderr = result?.expect_failure()?;
    ensure!(
        stderr.contains("disruption budget") && stderr.contains(other),
        "{stderr}"
    );
    cluster.patch_spec(&json!({"podTemplate": null})).await?;
    cluster.wait_until_ready(seconds(120)).await?;
    let replaced = replaced_pods(cluster, &before).await?;
    ensure!(replaced == 1, "the bad setting has reached {replaced} pods");
    Ok(())
}

async fn move_to(cluster: &Cluster, workers: &[&str]) -> anyhow::Result<()> {
    let before = pod_uids(&cluster.pods().await?);
    cluster.patch_spec(&json!({"zones": zones(workers)})).await?;
    wait_for_message(cluster, "Stalled", "dynamo.rs/evacuate=true").await?;
    ensure!(
        replaced_pods(cluster, &before).await? == 0,
        "a pod with a local volume was stopped"
    );
    let mut annotate = vec!["-n", cluster.namespace, "annotate", "pod"];
    annotate.extend(before.keys().map(String::as_str));
    annotate.push("dynamo.rs/evacuate=true");
    cluster.kubectl(&annotate).await?;
    wait::until("all members have moved", seconds(600), || async {
        let (pods, replaced) = (
            cluster.pods().await?.len(),
            replaced_pods(cluster, &before).await?,
        );
        let ready = cluster.condition("Ready").await?;
        Ok(
            if ready.status == "True" && pods == before.len() && replaced == pods {
                PollResult::Done(())
            } else {
                PollResult::NotYet(format!("{replaced} of {pods} pods are new; {}", ready.message))
            },
        )
    })
    .await?;
    let first = cluster
        .pods()
        .await?
        .remove(0)
        .spec
        .and_then(|spec| spec.node_name);
    ensure!(first.as_deref() == Some(workers[0]), "zone a is on {first:?}");
    Ok(())
}
