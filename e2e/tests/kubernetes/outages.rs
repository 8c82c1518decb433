//! Outages: a killed pod, the loss of all pods, a rolling restart, and a missing operator.

use std::{collections::BTreeMap, ops::Range};

use anyhow::{Context as _, bail, ensure};
use dynamo_e2e::{
    cluster::{Cluster, is_ready},
    forward,
    loader::{Loader, RECORDS_PATH},
    records,
    report::{Line, now_ms},
    wait::{self, PollResult},
};
use dynamo_proto::admin as pb;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;

use crate::{Suite, data, log_progress, placement, seconds};

/// Number of keys whose replicas are compared before and after a kill.
const COMPARED_KEYS: usize = 100;

/// The pod returns with the same records and the same ring. Only its incarnation may change.
pub(crate) async fn killed_pod_restarts_with_same_data_and_ring(suite: &Suite) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let before = pod_uids(&cluster.pods().await?);
    let victim = before.keys().next().context("there are no pods")?.clone();
    let (ring, digests) = (
        placement::fetch_ring(cluster, &victim).await?.ring().version(),
        replica_digests(suite, &victim).await?,
    );
    ensure!(
        digests.len() == COMPARED_KEYS,
        "{victim} has {} of {COMPARED_KEYS} keys",
        digests.len()
    );
    let start_time = std::time::Instant::now();
    kill(cluster, &[&victim]).await?;
    wait_for_recreation(cluster, &before, &[&victim]).await?;
    log_progress(&format!(
        "{victim} was killed and is ready again after {:.1} s",
        start_time.elapsed().as_secs_f64()
    ));
    let after = placement::fetch_ring(cluster, &victim).await?.ring().version();
    ensure!(after == ring, "the ring was {ring:?} and is {after:?}");
    let current = replica_digests(suite, &victim).await?;
    ensure!(current == digests, "the replicas on {victim} have changed");
    wait_until_ready(cluster).await
}

/// Nodes start in any order and discover each other without intervention.
pub(crate) async fn data_survives_deletion_of_all_pods_at_once(suite: &Suite) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let before = pod_uids(&cluster.pods().await?);
    let all: Vec<&str> = before.keys().map(String::as_str).collect();
    let ring = placement::fetch_ring(cluster, all[0]).await?.ring().version();
    let start_time = std::time::Instant::now();
    kill(cluster, &all).await?;
    wait_for_recreation(cluster, &before, &all).await?;
    wait_until_ready(cluster).await?;
    log_progress(&format!(
        "all were killed, and the cluster is Ready again after {:.1} s",
        start_time.elapsed().as_secs_f64()
    ));
    let after = placement::fetch_ring(cluster, all[0]).await?.ring().version();
    ensure!(after == ring, "the ring was {ring:?} and is {after:?}");
    let args = ["verify", "--file", RECORDS_PATH, "--bucket", data::BUCKET];
    let verify = Loader::start(cluster, &suite.image, "verify-all-killed", "", &args).await?;
    data::check_all_verified(&verify.wait_for_completion(seconds(90)).await?, suite.records)
}

/// A rolling restart, requested with `kubectl rollout restart`, fails no operation.
pub(crate) async fn rolling_restart_under_load_fails_no_request(suite: &Suite) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let before = pod_uids(&cluster.pods().await?);
    let all: Vec<&str> = before.keys().map(String::as_str).collect();
    let args = ["steady", "--bucket", "rolling"];
    let loader = Loader::start(cluster, &suite.image, "rolling", "", &args).await?;
    loader.wait_for_progress(1, seconds(60)).await?;
    let start_time = std::time::Instant::now();
    let selector = format!("--selector=app.kubernetes.io/instance={}", cluster.name);
    let restart = [
        "-n",
        cluster.namespace,
        "rollout",
        "restart",
        "statefulset",
        &selector,
    ];
    cluster.kubectl(&restart).await?;
    wait_for_recreation(cluster, &before, &all).await?;
    log_progress(&format!(
        "all pods have restarted after {:.1} s",
        start_time.elapsed().as_secs_f64()
    ));
    wait_until_ready(cluster).await?;
    let lines = loader.stop("rolling", seconds(90)).await?;
    check_load_report(&lines, None)
}

/// Requests are served without the operator, even while a pod is lost and returns with a new address.
pub(crate) async fn cluster_serves_requests_without_operator(suite: &Suite) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    scale_operator(cluster, "0").await?;
    let result = check_serving_during_pod_kill(suite).await;
    scale_operator(cluster, "1").await?;
    result?;
    wait_until_ready(cluster).await
}

async fn check_serving_during_pod_kill(suite: &Suite) -> anyhow::Result<()> {
    let cluster = &suite.cluster;
    let before = pod_uids(&cluster.pods().await?);
    let victim = before.keys().next_back().context("there are no pods")?.clone();
    let args = ["steady", "--bucket", "no-operator"];
    let loader = Loader::start(cluster, &suite.image, "no-operator", "", &args).await?;
    loader.wait_for_progress(1, seconds(60)).await?;
    let before_kill_ms = now_ms();
    kill(cluster, &[&victim]).await?;
    let kill_ms = before_kill_ms..now_ms();
    wait_for_recreation(cluster, &before, &[&victim]).await?;
    let lines = loader.stop("no-operator", seconds(90)).await?;
    check_load_report(&lines, Some(kill_ms))
}

/// Checks that no acknowledged write is missing, and that operations failed only within 5 s of a fault.
/// `fault_ms` is the period in which the fault was injected, in Unix milliseconds.
pub(crate) fn check_load_report(lines: &[Line], fault_ms: Option<Range<u64>>) -> anyhow::Result<()> {
    let tolerated_ms = fault_ms.map_or(0..0, |fault_ms| fault_ms.start..fault_ms.end + 5_000);
    let mut verifications = 0;
    for line in lines {
        match line {
            Line::Failure { at_ms, .. } if !tolerated_ms.contains(at_ms) => {
                bail!("an operation failed outside the fault's period {tolerated_ms:?}: {line:?}");
            }
            Line::Verified {
                missing, unreadable, ..
            } => {
                ensure!(*missing == 0 && *unreadable == 0, "{line:?}");
                verifications += 1;
            }
            _ => {}
        }
    }
    let Some(Line::Done {
        ops,
        acknowledged,
        failures,
    }) = lines.last()
    else {
        bail!("the loader printed no summary: {:?}", lines.last());
    };
    ensure!(
        *acknowledged > 100 && verifications >= 2,
        "too few operations: {acknowledged} writes, {verifications} verifications"
    );
    let seconds = lines.iter().filter_map(|line| match line {
        Line::Second { ops, slowest_ms, .. } => Some((*ops, *slowest_ms)),
        _ => None,
    });
    let seconds: Vec<_> = seconds.collect();
    // The target rate is 100 per second. A busy host may fall short, but a stalled load would prove nothing.
    ensure!(
        *ops >= 50 * seconds.len() as u64,
        "only {ops} operations in {} s",
        seconds.len()
    );
    let (fewest, slowest_ms) = seconds
        .into_iter()
        .fold((u64::MAX, 0), |(fewest, slowest), (ops, ms)| {
            (fewest.min(ops), slowest.max(ms))
        });
    log_progress(&format!(
        "{ops} operations, {failures} failed within 5 s of the fault, {acknowledged} writes acknowledged and found; \
         slowest operation {slowest_ms} ms, fewest operations in a second {fewest}"
    ));
    Ok(())
}

/// Waits until the DynamoCluster is Ready.
pub(crate) async fn wait_until_ready(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.wait_until_ready(seconds(120)).await
}

/// Returns the pods' UIDs, by name.
pub(crate) fn pod_uids(pods: &[Pod]) -> BTreeMap<String, String> {
    pods.iter()
        .map(|pod| (pod.name_any(), pod.uid().unwrap_or_default()))
        .collect()
}

/// Force-deletes pods, without a grace period.
pub(crate) async fn kill(cluster: &Cluster, pods: &[&str]) -> anyhow::Result<()> {
    let mut args = vec!["-n", cluster.namespace, "delete", "pod", "--wait=false"];
    args.extend(["--grace-period=0", "--force"]);
    args.extend(pods);
    cluster.kubectl(&args).await.map(drop)
}

/// Waits until the named pods have been recreated and are ready.
pub(crate) async fn wait_for_recreation(
    cluster: &Cluster,
    before: &BTreeMap<String, String>,
    names: &[&str],
) -> anyhow::Result<()> {
    wait::until("the killed pods are ready again", seconds(120), || async {
        let pods = cluster.pods().await?;
        let waiting: Vec<String> = names
            .iter()
            .filter(|name| {
                !pods.iter().any(|pod| {
                    pod.name_any() == **name && pod.uid().as_ref() != before.get(**name) && is_ready(pod)
                })
            })
            .map(ToString::to_string)
            .collect();
        Ok(if waiting.is_empty() {
            PollResult::Done(())
        } else {
            PollResult::NotYet(format!("not ready: {}", waiting.join(", ")))
        })
    })
    .await
}

/// Scales the operator's Deployment to `count` replicas and waits for the result.
pub(crate) async fn scale_operator(cluster: &Cluster, count: &str) -> anyhow::Result<()> {
    let replicas = format!("--replicas={count}");
    cluster
        .kubectl(&[
            "-n",
            cluster.operator_namespace,
            "scale",
            "deployment",
            "--all",
            &replicas,
        ])
        .await?;
    wait::until(
        "the operator has the requested number of replicas",
        seconds(60),
        || async {
            let phases = [
                "-n",
                cluster.operator_namespace,
                "get",
                "pods",
                "-o",
                "jsonpath={.items[*].status.containerStatuses[*].ready}",
            ];
            let readiness = cluster.kubectl(&phases).await?;
            let expected = if count == "0" { "" } else { "true" };
            Ok(if readiness.trim() == expected {
                PollResult::Done(())
            } else {
                PollResult::NotYet(readiness)
            })
        },
    )
    .await
}

/// Returns the digests of a member's local replicas of a sample of the records.
async fn replica_digests(suite: &Suite, member: &str) -> anyhow::Result<BTreeMap<String, u64>> {
    let (_forward, mut admin) = forward::admin(&suite.cluster, member).await?;
    let (_, records) = records::collect().await?;
    let mut digests = BTreeMap::new();
    for record in records
        .iter()
        .step_by(records.len() / COMPARED_KEYS)
        .take(COMPARED_KEYS)
    {
        let request = pb::LocalGetRequest {
            bucket: data::BUCKET.into(),
            key: record.key.clone().into_bytes().into(),
        };
        let state = admin
            .local_get(request)
            .await
            .with_context(|| format!("cannot read the local replica on {member}"))?
            .into_inner()
            .state
            .unwrap_or_default();
        if state.present {
            digests.insert(record.key.clone(), state.digest);
        }
    }
    Ok(digests)
}
