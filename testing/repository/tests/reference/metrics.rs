//! The metrics page, generated from real scrapes. A metric appears in a scrape only once it has a value, so
//! the scrapes are checked against the metric names in the source.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use dynamo_local::LocalRing;
use dynamo_test_cluster::{ProcessCluster, binary, http_get};
use dynamo_test_support::until_ok;
use tokio::process::Command;

use super::{
    markdown::{Page, code, code_list, escape},
    source,
};

const INTRODUCTION: &str = "\
Nodes and the operator serve Prometheus metrics at `/metrics`, by default on port 9700. \
[Operations](../operations.md#monitor) lists the metrics to watch, and [alerts](../alerts.md) has the \
runbooks. A histogram is exported as the series `_bucket`, `_sum` and `_count`. Label values are listed where \
all of them are exported from startup. Those counters start at 0, so that their first increment is visible.";

const NODE_NOTE: &str = "\
The metrics of connections, TLS, tokens and authorization are exported only by nodes with a \
[security directory](../security.md). The `dynamo_region_` metrics are exported only by the nodes of a \
[region](../regions.md); their label `region` is the other region.";

/// The metrics whose label values depend on the cluster, the release or the traffic, or have their own page.
const UNLISTED_LABEL_VALUES: [&str; 7] = [
    "dynamo_build_info",
    "dynamo_denied_total",
    "dynamo_limit_reached_total",
    "dynamo_member_condition",
    "dynamo_peer_up",
    "dynamo_request_duration_seconds",
    "dynamo_tls_handshakes_total",
];

/// String literals in the source that look like metric names: two log targets and a label.
const NOT_METRICS: [&str; 3] = ["dynamo_node", "dynamo_storage", "dynamo_cluster"];

const REGION_PREFIX: &str = "dynamo_region_";
const BUCKET_PREFIX: &str = "dynamo_bucket_";

#[derive(Default)]
struct Metric {
    kind: String,
    help: String,
    /// The values of each label.
    labels: BTreeMap<String, BTreeSet<String>>,
}

type Metrics = BTreeMap<String, Metric>;

#[tokio::test]
async fn metrics_page_is_current() {
    let header = ["metric", "type", "labels", "meaning"];
    let mut page = Page::new("Metrics", "the instruments in node/src and operator/src");
    page.push(INTRODUCTION);
    page.push("## Node");
    page.push(NODE_NOTE);
    let has_fixed_values = |name: &str| {
        !UNLISTED_LABEL_VALUES.contains(&name)
            && !name.starts_with(REGION_PREFIX)
            && !name.starts_with(BUCKET_PREFIX)
    };
    page.push_table(header, &rows(&node_metrics().await, has_fixed_values));
    page.push("## Operator");
    page.push_table(header, &rows(&operator_metrics(), |_| false));
    page.check("metrics");
}

/// Runs two linked regions of one node each, and scrapes the first for the region metrics.
async fn region_metrics(names: &BTreeSet<String>) -> Metrics {
    let mut rings =
        ProcessCluster::start_regions(2, 1, |settings| settings.layout.partitions = Some(8)).await;
    let mut metrics = scrape_until_exported(rings[0].nodes()[0].addresses().http, names).await;
    metrics.retain(|name, _| name.starts_with(REGION_PREFIX));
    for ring in &mut rings {
        ring.stop("all").await.unwrap();
    }
    metrics
}

/// Runs two nodes, gives every metric a value, and scrapes the first node.
async fn node_metrics() -> Metrics {
    let mut ring = ProcessCluster::start_with(2, 2, |settings| {
        settings.layout.partitions = Some(8);
        settings.tls = true;
    })
    .await;
    let node = ring.nodes()[0].addresses();

    dynamoctl(&ring, &["put", "key", "value"]).await;
    dynamoctl(&ring, &["bucket", "set", "limited", "--storage-quota", "1GiB"]).await;
    http_get(node.client, "/v1/default/denied-without-tls");
    // The clock offset needs a gossip response from the peer.
    scrape_until_exported(node.http, &["dynamo_clock_ahead_seconds".to_owned()].into()).await;
    // Without the peer, the first node coordinates the get, and the ring transition stays in progress.
    let peer = ring.nodes()[1].member().to_owned();
    ring.kill(&peer).await.unwrap();
    dynamoctl(&ring, &["get", "key", "-r", "1"]).await;
    dynamoctl(&ring, &["change", "commit", "--double-partitions", "--yes"]).await;

    let names = names_in_source("node/src").into_iter();
    let (region_names, names) = names.partition(|name| name.starts_with(REGION_PREFIX));
    let mut metrics = scrape_until_exported(node.http, &names).await;
    ring.stop("all").await.unwrap();
    metrics.extend(region_metrics(&region_names).await);
    metrics
}

fn operator_metrics() -> Metrics {
    let recorder = dynamo_operator::telemetry::Metrics::new().unwrap();
    recorder.record_reconcile(Duration::ZERO, Some("apply"));
    recorder.set_leader(true);
    let cluster = serde_json::json!({"metadata": {"namespace": "shop", "name": "demo"}, "spec": {}});
    let status = serde_json::json!({"conditions": [{
        "type": "Ready", "status": "True", "reason": "AllMembersValid",
        "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z",
    }]});
    recorder.record_cluster(
        &serde_json::from_value(cluster).unwrap(),
        &serde_json::from_value(status).unwrap(),
    );
    recorder.record_missed_backups(["shop", "demo", "nightly"], 0);
    recorder.record_backup_stalled(["shop", "demo", "nightly"], false);
    recorder.record_data_risks(["shop", "demo"], 0, 0);
    recorder.record_blocked_expansions(["shop", "demo"], &[("MaxSizeReached", 0)]);
    let metrics = parse(&recorder.encode().unwrap());
    let problem = check_exported(&metrics, &names_in_source("operator/src"));
    problem.unwrap_or_else(|problem| panic!("{problem}"));
    metrics
}

fn names_in_source(dir: &str) -> BTreeSet<String> {
    let text = source::read_all(dir).concat();
    let names = source::captures(r#""(dynamo_[a-z0-9_]+)""#, &text).into_iter();
    let names = names
        .map(|[name]| name)
        .filter(|name| !NOT_METRICS.contains(name));
    let names: BTreeSet<String> = names.map(str::to_owned).collect();
    assert!(!names.is_empty(), "no metric names were found in {dir}");
    names
}

/// Returns an error message if one of `names` is missing. The exporter appends `_total` to a counter's name.
fn check_exported(metrics: &Metrics, names: &BTreeSet<String>) -> Result<(), String> {
    let is_exported =
        |name: &str| metrics.contains_key(name) || metrics.contains_key(&format!("{name}_total"));
    let missing: Vec<_> = names.iter().filter(|name| !is_exported(name)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(format!(
        "the scrape lacks {missing:?}: give each metric a value in {}, then run `make reference`",
        file!()
    ))
}

async fn scrape_until_exported(http: SocketAddr, names: &BTreeSet<String>) -> Metrics {
    until_ok("the node exports all metrics", async || {
        let metrics = parse(&http_get(http, "/metrics"));
        check_exported(&metrics, names).map(|()| metrics)
    })
    .await
}

/// Runs `dynamoctl` against the first node.
async fn dynamoctl(ring: &LocalRing, args: &[&str]) {
    let node = ring.nodes()[0].addresses();
    let output = Command::new(binary("dynamoctl"))
        .args(args)
        .args(["--timeout", "30s"])
        .env_clear()
        .env("DYNAMO_ENDPOINT", node.client.to_string())
        .env("DYNAMO_ADMIN", node.admin.to_string())
        .env("DYNAMO_CREDENTIALS", ring.credentials().unwrap())
        .output()
        .await
        .unwrap();
    assert!(output.status.success(), "dynamoctl {args:?}: {output:?}");
}

/// Parses Prometheus' text format. Every metric must have a description.
fn parse(scrape: &str) -> Metrics {
    let mut metrics = Metrics::new();
    let mut current = "";
    for line in scrape.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').unwrap();
            help.clone_into(&mut metrics.entry(name.to_owned()).or_default().help);
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap();
            let metric = metrics.get_mut(name);
            kind.clone_into(&mut metric.unwrap_or_else(|| panic!("{name} has no description")).kind);
            current = name;
        } else if let Some((_, labels)) = line.split_once('{') {
            let pairs = labels.split("\",").filter_map(|pair| pair.split_once("=\""));
            for (label, rest) in pairs.filter(|(label, _)| *label != "le") {
                let values = metrics.get_mut(current).unwrap().labels.entry(label.to_owned());
                values
                    .or_default()
                    .extend(rest.split('"').next().map(str::to_owned));
            }
        }
    }
    metrics
}

fn rows(metrics: &Metrics, has_fixed_values: impl Fn(&str) -> bool) -> Vec<[String; 4]> {
    let row = |(name, metric): (&String, &Metric)| {
        let labels = metric.labels.iter().map(|(label, values)| {
            if has_fixed_values(name) {
                format!("{}: {}", code(label), code_list(values))
            } else {
                code(label)
            }
        });
        let meaning = escape(metric.help.trim_end_matches('.'));
        [
            code(name),
            metric.kind.clone(),
            labels.collect::<Vec<_>>().join("<br>"),
            meaning.replace("docs/limits.md", "[Limits](../limits.md)"),
        ]
    };
    // The glossary lists the aliases.
    let standard = metrics
        .iter()
        .filter(|(_, metric)| !metric.help.starts_with("Alias of "));
    standard.map(row).collect()
}
