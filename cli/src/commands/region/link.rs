//! The `region link` command, which copies each region's Secret to the other regions.

use std::{collections::BTreeSet, time::Duration};

use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    cli::{Global, region::RegionLink},
    failure::Failure,
    kubernetes::{RegionCluster, RegionSecret},
    output::{Columns, Output},
};

const ATTEMPTED: &str = "cannot link the regions";
/// The interval at which a Secret is read until it is complete.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Writes no copy until all clusters are checked and all Secrets are read.
pub(super) async fn link(global: &Global, options: &RegionLink, output: Output) -> Result<(), Failure> {
    let mut clusters = Vec::new();
    for (cluster, context) in pair_up(&options.cluster, &options.kube_context)? {
        clusters.push(RegionCluster::find(cluster, context, global.timeout).await?);
    }
    check_lists(&clusters)?;
    let started = Instant::now();
    let mut secrets = Vec::new();
    for source in &clusters {
        let has_address = |other: &RegionCluster| {
            let entry = other.entry(&source.region);
            entry.is_some_and(|entry| entry.address.is_some())
        };
        let needs_address = !others(&clusters, source).all(has_address);
        secrets.push(wait_for_secret(source, needs_address, started, options.wait, output).await?);
    }
    let mut table = Columns::new(&["FROM", "TO", "SECRET", "RESULT"], &[]);
    let mut copies = Vec::new();
    for (source, secret) in clusters.iter().zip(&secrets) {
        for target in others(&clusters, source) {
            let changed = target.write_copy(&source.region, secret).await?;
            let name = target.secret_name(&source.region);
            let result = if changed { "written" } else { "unchanged" };
            table.row([source.region.as_str(), &target.region, &name, result]);
            copies.push(
                json!({"from": source.region, "to": target.region, "secret": name, "changed": changed}),
            );
        }
    }
    let listed = clusters.iter().flat_map(|cluster| &cluster.regions);
    let mut skipped: BTreeSet<&str> = listed.map(|entry| entry.name.as_str()).collect();
    skipped.retain(|name| clusters.iter().all(|cluster| cluster.region != *name));
    for name in &skipped {
        output.note(&format!(
            "warning: region {name} is listed in spec.regions but was not given, so it was not linked"
        ));
    }
    for (source, secret) in clusters.iter().zip(&secrets) {
        if skipped.is_empty() && Box::pin(source.confirm_copies(secret)).await? {
            output.note(&format!(
                "note: region {} rejects the credentials of removed regions within ten minutes",
                source.region
            ));
        }
    }
    output.print(&json!({"copies": copies, "skipped": skipped}), |output| {
        let waits = clusters.iter().map(|cluster| {
            format!(
                "  {} --timeout=2h",
                cluster.kubectl("wait --for=condition=Linked")
            )
        });
        format!(
            "{}\nthe nodes load the copies within three minutes. To wait for replication, run:\n{}",
            output.table(&table),
            waits.collect::<Vec<_>>().join("\n")
        )
    })
}

/// Returns the cluster and the kubeconfig context of each region. A single value applies to all regions.
fn pair_up<'a>(
    clusters: &'a [String],
    contexts: &'a [String],
) -> Result<Vec<(&'a str, Option<&'a str>)>, Failure> {
    let count = clusters.len().max(contexts.len());
    let cause = if clusters.is_empty() {
        "--cluster is missing".to_owned()
    } else if count < 2 {
        "only one region was given".to_owned()
    } else if clusters.len() != contexts.len() && clusters.len().min(contexts.len()) > 1 {
        format!(
            "--cluster was given {} times, but --kube-context {} times",
            clusters.len(),
            contexts.len()
        )
    } else {
        let nth = |values: &'a [String], index| values.get(index).or(values.first()).map(String::as_str);
        let pairs = (0..count).filter_map(|index| Some((nth(clusters, index)?, nth(contexts, index))));
        return Ok(pairs.collect());
    };
    Err(Failure::new(ATTEMPTED, cause).hint(
        "after `region link`, repeat --kube-context, --cluster or both, once for each region: dynamoctl \
         region link --cluster prod/demo --kube-context eu --kube-context us",
    ))
}

fn others<'a>(
    clusters: &'a [RegionCluster],
    own: &'a RegionCluster,
) -> impl Iterator<Item = &'a RegionCluster> {
    clusters.iter().filter(|other| other.region != own.region)
}

/// Checks that the clusters are distinct regions and list each other, so that credentials never reach a
/// cluster that is not meant to have them.
fn check_lists(clusters: &[RegionCluster]) -> Result<(), Failure> {
    for (index, cluster) in clusters.iter().enumerate() {
        let (label, region) = (cluster.label(), &cluster.region);
        if let Some(twin) = clusters[..index].iter().find(|other| other.region == *region) {
            let cause = format!("both {} and {label} are the region {region}", twin.label());
            return Err(Failure::new(ATTEMPTED, cause).hint("each cluster needs its own name in spec.region"));
        }
        if let Some(other) = others(clusters, cluster).find(|other| other.entry(region).is_none()) {
            let cause = format!("{} does not list the region {region}", other.label());
            return Err(Failure::new(ATTEMPTED, cause).hint("list the same names in every spec.regions"));
        }
    }
    Ok(())
}

/// Polls a region's published Secret until it is current and, if `needs_address`, has an address. Fails once
/// `wait` has elapsed since `started`.
async fn wait_for_secret(
    cluster: &RegionCluster,
    needs_address: bool,
    started: Instant,
    wait: Duration,
    output: Output,
) -> Result<RegionSecret, Failure> {
    let secret = format!(
        "the Secret {} of {}",
        cluster.secret_name(&cluster.region),
        cluster.label()
    );
    let mut last_cause = String::new();
    loop {
        let (cause, hint) = match cluster.read_published().await? {
            Some(data) if !needs_address || data.contains_key("address") => return Ok(data),
            Some(_) => (
                format!("{secret} has no address yet"),
                "check that the region's Service has a load balancer, or set its address in spec.regions"
                    .to_owned(),
            ),
            None => (
                format!("{secret} does not exist yet, or still has the credentials of a removed region"),
                format!(
                    "the operator writes it; `{}` shows why it has not",
                    cluster.kubectl("describe")
                ),
            ),
        };
        let remaining = wait.saturating_sub(started.elapsed());
        if remaining.is_zero() {
            return Err(Failure::new(ATTEMPTED, format!("timed out after {wait:?}: {cause}")).hint(hint));
        }
        if cause != last_cause {
            output.note(&format!("waiting: {cause}"));
            last_cause = cause;
        }
        sleep(POLL_INTERVAL.min(remaining)).await;
    }
}
