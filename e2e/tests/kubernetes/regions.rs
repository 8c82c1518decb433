//! Multi-region replication between two namespaces of one Kubernetes cluster.

use anyhow::{Context as _, ensure};
use dynamo_e2e::{
    cluster::Cluster,
    wait::{self, PollResult},
};
use serde_json::{Value, json};

use crate::{Suite, log_progress, seconds};

/// `eu` has data before it becomes a region, and `us` is new.
pub(crate) async fn linked_regions_replicate_writes_and_share_contexts(suite: &Suite) -> anyhow::Result<()> {
    let [eu, us] = ["dynamo-eu", "dynamo-us"].map(|namespace| suite.cluster.with_namespace(namespace));
    let result = link_and_replicate(&eu, &us).await;
    for cluster in [&eu, &us] {
        // The suite's diagnostics do not cover these namespaces.
        if result.is_err() {
            let logs = [
                "logs",
                "--prefix",
                "--tail=30",
                "-l",
                "app.kubernetes.io/name=dynamo",
            ];
            for command in [&["describe", "dync"][..], &logs] {
                let output = cluster
                    .kubectl(&[&["-n", cluster.namespace], command].concat())
                    .await;
                log_progress(&output.unwrap_or_default());
            }
        }
        let delete = [
            "delete",
            "namespace",
            cluster.namespace,
            "--wait=false",
            "--ignore-not-found",
        ];
        cluster.kubectl(&delete).await?;
    }
    result
}

async fn link_and_replicate(eu: &Cluster, us: &Cluster) -> anyhow::Result<()> {
    apply(eu, None).await?;
    eu.wait_until_ready(seconds(180)).await?;
    run(eu, &["put", "before", "linking"]).await?;

    apply(eu, Some("eu")).await?;
    apply(us, Some("us")).await?;
    let [eu_name, us_name] = [eu, us].map(|cluster| format!("{}/{}", cluster.namespace, cluster.name));
    let link = ["region", "link", "--cluster", &eu_name, "--cluster", &us_name];
    log_progress(&eu.dynamoctl(&link, None).await?.expect_success()?);
    for cluster in [eu, us] {
        cluster.wait_until_ready(seconds(240)).await?;
    }
    for cluster in [us, eu] {
        wait_until_linked(cluster).await?;
        let table = cluster.kubectl(&["-n", cluster.namespace, "get", "dync"]).await?;
        log_progress(&table);
        ensure!(table.contains("REGIONS") && table.contains(" 2/2 "), "{table}");
    }
    let copied = values(&run(us, &["get", "before"]).await?);
    ensure!(copied == ["linking"], "wrong value in the new region: {copied:?}");

    let written = run(eu, &["put", "cart", "potato"]).await?;
    let context = written["context"]
        .as_str()
        .context("the put returned no context")?;
    wait_for_only_value(us, "cart", "potato").await?;
    run(us, &["put", "cart", "onion", "--context", context]).await?;
    for cluster in [us, eu] {
        wait_for_only_value(cluster, "cart", "onion").await?;
    }
    Ok(())
}

/// Applies the cluster's namespace and manifest. The cluster has regions only if `region` is set.
async fn apply(cluster: &Cluster, region: Option<&str>) -> anyhow::Result<()> {
    wait::until("the namespace accepts objects", seconds(90), || async {
        let namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": cluster.namespace}});
        let mut spec = json!({
            "members": 3, "ring": {"partitions": 16},
            "resources": {"requests": {"cpu": "50m", "memory": "64Mi"}}, "storage": {"size": "256Mi"},
            "security": {"tls": "Required"}, "regionService": {"type": "ClusterIP"},
        });
        if let Some(region) = region {
            spec["region"] = json!(region);
            spec["regions"] = json!([{"name": "eu"}, {"name": "us"}]);
        }
        let object = json!({
            "apiVersion": "dynamo.rs/v1alpha1", "kind": "DynamoCluster", "metadata": {"name": cluster.name},
            "spec": spec,
        });
        for manifest in [namespace, object] {
            cluster.apply(cluster.namespace, &manifest.to_string()).await?;
        }
        Ok(PollResult::Done(()))
    })
    .await
}

async fn wait_until_linked(cluster: &Cluster) -> anyhow::Result<()> {
    let description = format!("{} is Linked", cluster.namespace);
    wait::until(&description, seconds(240), || async {
        let linked = cluster.condition("Linked").await?;
        Ok(if linked.status == "True" {
            PollResult::Done(())
        } else {
            PollResult::NotYet(format!("{}: {}", linked.reason, linked.message))
        })
    })
    .await
}

/// Waits until the key has `value` and no sibling. The timeout is far below the anti-entropy interval between
/// regions, so the write must arrive by notification.
async fn wait_for_only_value(cluster: &Cluster, key: &str, value: &str) -> anyhow::Result<()> {
    let description = format!("{key} is {value} in {}", cluster.namespace);
    wait::until(&description, seconds(30), || async {
        let values = values(&run(cluster, &["get", key]).await?);
        Ok(if values == [value] {
            PollResult::Done(())
        } else {
            PollResult::NotYet(format!("{values:?}"))
        })
    })
    .await
}

/// Runs `dynamoctl` and returns its JSON output.
async fn run(cluster: &Cluster, args: &[&str]) -> anyhow::Result<Value> {
    let output = cluster
        .dynamoctl(&[args, &["--output=json"]].concat(), None)
        .await?;
    Ok(serde_json::from_str(&output.expect_success()?)?)
}

fn values(found: &Value) -> Vec<Value> {
    let versions = found["versions"].as_array().into_iter().flatten();
    versions.map(|version| version["value"].clone()).collect()
}
