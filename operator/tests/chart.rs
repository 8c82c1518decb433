//! Tests the Helm chart by rendering and linting it with Helm.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    process::{Command, Output},
};

use dynamo_core::health::{Condition, Conditions, Use};
use dynamo_operator::{controller::names, crd::definition::definitions, telemetry::Metrics};
use serde::Deserialize as _;
use serde_json::{Value, json};

fn chart() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .unwrap()
        .join("charts/dynamo-operator")
}

fn helm(args: &[&str]) -> Output {
    let helm = tool("helm");
    let home = tempfile::tempdir().unwrap();
    Command::new(&helm)
        .args(args)
        .env("HELM_CACHE_HOME", home.path())
        .env("HELM_CONFIG_HOME", home.path())
        .env("HELM_DATA_HOME", home.path())
        .env("KUBECONFIG", "/dev/null")
        .output()
        .unwrap_or_else(|error| panic!("cannot run {}: {error}", helm.display()))
}

fn tool(name: &str) -> PathBuf {
    let per_user = || {
        let base = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
        base.unwrap_or_else(|| PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache"))
            .join("dynamo-kubernetes")
    };
    let cache = std::env::var_os("DYNAMO_CACHE").map_or_else(per_user, PathBuf::from);
    let path = cache.join("kube/bin").join(name);
    assert!(
        path.exists(),
        "{} is missing: build it with `e2e/kind/build-tools api`",
        path.display()
    );
    path
}

fn ci_values() -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(chart().join("ci"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.to_str().unwrap().ends_with("-values.yaml"))
        .collect();
    files.sort();
    assert!(files.len() >= 4);
    files
}

fn template(args: &[&str]) -> Result<Vec<Value>, String> {
    let chart = chart();
    let mut all = vec!["template", "rel", chart.to_str().unwrap(), "--namespace", "sys"];
    all.extend(args);
    let output = helm(&all);
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    let text = String::from_utf8(output.stdout).unwrap();
    let documents =
        serde_yaml::Deserializer::from_str(&text).map(|document| Value::deserialize(document).unwrap());
    Ok(documents.filter(|document| !document.is_null()).collect())
}

fn rendered(values: &Path) -> Vec<Value> {
    template(&["--values", values.to_str().unwrap()]).unwrap()
}

fn of_kind<'a>(objects: &'a [Value], kind: &str) -> Vec<&'a Value> {
    objects.iter().filter(|object| object["kind"] == kind).collect()
}

#[test]
fn helm_lint_reports_no_warnings() {
    for values in ci_values() {
        let output = helm(&[
            "lint",
            "--strict",
            chart().to_str().unwrap(),
            "--values",
            values.to_str().unwrap(),
        ]);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success() && !text.contains("[WARNING]"),
            "{}: {text}",
            values.display()
        );
    }
}

#[test]
fn the_chart_installs_the_committed_crd_and_keeps_it() {
    let objects = template(&[]).unwrap();
    let installed = of_kind(&objects, "CustomResourceDefinition");
    for (file, crd) in definitions().unwrap() {
        let actual = installed
            .iter()
            .find(|object| object["metadata"]["name"] == crd["metadata"]["name"]);
        let actual = actual.unwrap_or_else(|| panic!("{file} is not installed"));
        assert_eq!(actual["spec"], crd["spec"]);
        assert_eq!(
            actual["metadata"]["annotations"]["helm.sh/resource-policy"],
            "keep"
        );
    }
    let without = template(&["--set", "crds.keep=false"]).unwrap();
    assert!(of_kind(&without, "CustomResourceDefinition")[0]["metadata"]["annotations"].is_null());
    assert!(
        of_kind(
            &template(&["--set", "crds.install=false"]).unwrap(),
            "CustomResourceDefinition"
        )
        .is_empty()
    );
}

#[test]
fn chart_version_matches_operator_version() {
    let text = std::fs::read_to_string(chart().join("Chart.yaml")).unwrap();
    let chart: Value = serde_yaml::from_str(&text).unwrap();
    assert_eq!(chart["appVersion"], env!("CARGO_PKG_VERSION"));
    assert_eq!(chart["version"], env!("CARGO_PKG_VERSION"));
}

/// Returns all of the operator's RBAC verbs, by resource. A change here changes its privileges and needs
/// careful review.
fn golden_rules() -> Value {
    json!([
        "apps/controllerrevisions: list",
        "apps/statefulsets: create delete get list patch watch",
        "batch/cronjobs: create delete get patch",
        "batch/jobs: create delete get list",
        "configmaps: create delete get list patch watch",
        "dynamo.rs/dynamobackups/status: patch",
        "dynamo.rs/dynamobackups: get list watch",
        "dynamo.rs/dynamobuckets/status: patch",
        "dynamo.rs/dynamobuckets: get list watch",
        "dynamo.rs/dynamoclusters/status: patch",
        "dynamo.rs/dynamoclusters: get list patch watch",
        "events.k8s.io/events: create patch",
        "events: list",
        "limitranges: list",
        "networking.k8s.io/networkpolicies: delete get list",
        "persistentvolumeclaims: delete get list patch watch",
        "pods/eviction: create",
        "pods/log: get",
        "pods/resize: patch",
        "pods: create delete get list patch watch",
        "policy/poddisruptionbudgets: create delete get list patch watch",
        "resourcequotas: list",
        "secrets: create delete get list update",
        "serviceaccounts: create delete get list patch watch",
        "services: create delete get list patch watch",
    ])
}

fn rules(role: &Value) -> Value {
    let mut lines = Vec::new();
    for rule in role["rules"].as_array().unwrap() {
        let mut verbs: Vec<&str> = rule["verbs"]
            .as_array()
            .unwrap()
            .iter()
            .map(|verb| verb.as_str().unwrap())
            .collect();
        verbs.sort_unstable();
        for group in rule["apiGroups"].as_array().unwrap() {
            for resource in rule["resources"].as_array().unwrap() {
                let slash = if group == "" { "" } else { "/" };
                lines.push(format!(
                    "{}{slash}{}: {}",
                    group.as_str().unwrap(),
                    resource.as_str().unwrap(),
                    verbs.join(" ")
                ));
            }
        }
    }
    lines.sort();
    json!(lines)
}

#[test]
fn rbac_rules_match_expected_list_and_have_no_wildcards() {
    for values in ci_values() {
        for role in rendered(&values)
            .iter()
            .filter(|o| o["kind"].as_str().unwrap().ends_with("Role"))
        {
            for rule in role["rules"].as_array().unwrap() {
                assert!(!rule.to_string().contains('*'), "{role}");
            }
        }
    }
    let default = template(&[]).unwrap();
    let find_object = |kind: &str, name: &str| {
        let matching = of_kind(&default, kind)
            .into_iter()
            .find(|object| object["metadata"]["name"] == name)
            .cloned();
        matching.unwrap_or_else(|| panic!("{kind} {name} is missing"))
    };
    assert_eq!(
        rules(&find_object("ClusterRole", "sys-rel-dynamo-operator")),
        golden_rules()
    );
    assert_eq!(
        rules(&find_object("ClusterRole", "sys-rel-dynamo-operator-nodes")),
        json!(["nodes: get list watch", "persistentvolumes: get"])
    );
    assert_eq!(
        rules(&find_object("Role", "rel-dynamo-operator-lease")),
        json!(["coordination.k8s.io/leases: create get patch"])
    );
}

#[test]
fn namespaced_install_creates_only_namespaced_roles() {
    let objects = rendered(&chart().join("ci/namespaced-values.yaml"));
    assert!(
        of_kind(&objects, "ClusterRole").is_empty() && of_kind(&objects, "ClusterRoleBinding").is_empty()
    );
    let mut namespaces: Vec<&str> = of_kind(&objects, "Role")
        .iter()
        .filter(|role| rules(role) == golden_rules())
        .map(|role| role["metadata"]["namespace"].as_str().unwrap())
        .collect();
    namespaces.sort_unstable();
    assert_eq!(namespaces, ["cart", "shop"]);
    let deployment = of_kind(&objects, "Deployment")[0];
    let args = deployment["spec"]["template"]["spec"]["containers"][0]["args"].to_string();
    assert!(args.contains("--watch-namespaces=shop,cart"), "{args}");
}

#[test]
fn operator_pod_has_the_default_ids_except_on_openshift() {
    let ids = |args: &[&str]| {
        let objects = template(args).unwrap();
        let pod = &of_kind(&objects, "Deployment")[0]["spec"]["template"]["spec"];
        ["runAsUser", "runAsGroup"].map(|id| pod["securityContext"][id].as_u64())
    };
    let openshift = "--api-versions=security.openshift.io/v1";
    assert_eq!(ids(&[]), [Some(65532); 2]);
    assert_eq!(ids(&[openshift]), [None; 2]);
    let own_user = "--set=podSecurityContext.runAsUser=1000650000";
    assert_eq!(ids(&[openshift, own_user]), [Some(1_000_650_000), None]);
}

#[test]
fn operator_pod_leaves_failed_k8s_node_after_30_seconds() {
    let objects = template(&[]).unwrap();
    let pod = &of_kind(&objects, "Deployment")[0]["spec"]["template"]["spec"];
    for (index, taint) in ["not-ready", "unreachable"].into_iter().enumerate() {
        let toleration = &pod["tolerations"][index];
        assert_eq!(toleration["key"], format!("node.kubernetes.io/{taint}"));
        assert_eq!(toleration["tolerationSeconds"], 30);
    }
}

#[test]
fn operator_pod_has_restricted_security_context() {
    for values in ci_values() {
        let objects = rendered(&values);
        let pod = &of_kind(&objects, "Deployment")[0]["spec"]["template"]["spec"];
        assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
        assert_eq!(pod["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
        let container = &pod["containers"][0];
        assert_eq!(
            container["securityContext"],
            json!({
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": {"drop": ["ALL"]},
            })
        );
        assert_eq!(container["args"][0], "run");
        let names: Vec<&str> = container["env"]
            .as_array()
            .unwrap()
            .iter()
            .map(|env| env["name"].as_str().unwrap())
            .collect();
        let distinct: BTreeSet<&&str> = names.iter().collect();
        assert_eq!(
            names.len(),
            distinct.len(),
            "server-side apply refuses duplicates: {names:?}"
        );
    }
}

#[test]
fn operator_accepts_every_deployment_flag() {
    use clap::Parser as _;
    #[derive(clap::Parser)]
    struct Cli {
        #[command(flatten)]
        settings: dynamo_operator::run::Settings,
    }
    for values in ci_values() {
        let objects = rendered(&values);
        let args = &of_kind(&objects, "Deployment")[0]["spec"]["template"]["spec"]["containers"][0]["args"];
        let args = args
            .as_array()
            .unwrap()
            .iter()
            .map(|arg| arg.as_str().unwrap().to_owned());
        let cli = Cli::try_parse_from(args).unwrap_or_else(|error| panic!("{}: {error}", values.display()));
        assert!(cli.settings.node_image.contains("dynamo-node:"));
        // A custom registry applies to all images.
        let expected = cli.settings.node_image.replace("dynamo-node:", "dynamoctl:");
        let repository = |image: &str| image.rsplit_once(':').unwrap().0.to_owned();
        assert_eq!(repository(&cli.settings.dynamoctl_image), repository(&expected));
    }
}

#[test]
fn invalid_values_are_rejected_with_field_name() {
    for (value, field) in [
        ("replicaCont=2", "replicaCont"),
        ("replicaCount=two", "replicaCount"),
        ("image.repo=x", "repo"),
        ("image.pullPolicy=Sometimes", "pullPolicy"),
        ("crds.install=maybe", "install"),
        ("watchNamespaces={Bad_Name}", "watchNamespaces"),
        ("leaderElection.leaseDurationSeconds=1", "leaseDurationSeconds"),
        ("logging.format=xml", "format"),
        ("metrics.port=80", "port"),
        ("clusters[0].spec.members=3", "clusters"),
        ("clusters[0].name=Bad", "name"),
        ("rbac.wildcards=true", "wildcards"),
        ("monitoring.disabledAlerts={MemberUp}", "disabledAlerts"),
    ] {
        let error = template(&["--set", value]).expect_err(value);
        assert!(error.contains(field), "{value}: {error}");
    }
}

#[test]
fn clusters_in_values_render_as_valid_dynamo_clusters() {
    let objects = rendered(&chart().join("ci/full-values.yaml"));
    let clusters = of_kind(&objects, "DynamoCluster");
    assert_eq!(clusters.len(), 2);
    for cluster in clusters {
        serde_json::from_value::<dynamo_operator::crd::DynamoCluster>(cluster.clone()).unwrap();
    }
}

#[test]
fn chart_renders_only_for_supported_kubernetes_versions() {
    for version in ["1.30.0", "1.34.4", "1.36.0"] {
        template(&["--kube-version", version]).unwrap();
    }
    let error = template(&["--kube-version", "1.29.0"]).expect_err("1.29");
    assert!(error.contains("1.30"), "{error}");
}

#[test]
fn chart_notes_contain_sample_manifest() {
    let chart = chart();
    let notes = std::fs::read_to_string(chart.join("templates/NOTES.txt")).unwrap();
    let sample = std::fs::read_to_string(chart.join("../../operator/samples/dynamocluster.yaml")).unwrap();
    for line in sample.lines() {
        assert!(notes.contains(line), "{line} is not in NOTES.txt");
    }
}

// --- Monitoring

/// The labels that the PodMonitors make Prometheus add to every series.
const TARGET_LABELS: [&str; 3] = ["namespace", "pod", "dynamo_cluster"];

fn file(path: &str) -> String {
    let path = chart().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn alerts() -> Vec<Value> {
    let read = |path: &str| {
        let rules: Value = serde_yaml::from_str(&file(path)).unwrap();
        rules["groups"][0]["rules"].as_array().unwrap().clone()
    };
    [read("files/alerts.yaml"), read("files/operator-alerts.yaml")].concat()
}

/// Returns the names of the alerts that the chart renders with `values`.
fn alert_names(values: &str) -> Vec<String> {
    let objects = template(&["--set", "monitoring.enabled=true", "--set", values]).unwrap();
    let rules = &of_kind(&objects, "PrometheusRule")[0]["spec"]["groups"][0]["rules"];
    let name = |alert: &Value| alert["alert"].as_str().unwrap().to_owned();
    rules.as_array().unwrap().iter().map(name).collect()
}

#[test]
fn monitoring_objects_are_rendered_only_when_enabled() {
    let known = BTreeSet::from(["PodMonitor", "PrometheusRule", "ServiceMonitor", "ConfigMap"]);
    let kinds = |values: &str| -> Vec<String> {
        let objects = template(&["--set", values]).unwrap();
        let kinds = objects.iter().map(|object| object["kind"].as_str().unwrap());
        kinds
            .filter(|kind| known.contains(kind))
            .map(ToOwned::to_owned)
            .collect()
    };
    assert_eq!(kinds("monitoring.enabled=false"), [""; 0]);
    // The value is null after `helm upgrade --reuse-values` from a release that did not have it.
    assert_eq!(kinds("monitoring=null"), [""; 0]);
    let mut enabled_kinds = kinds("monitoring.enabled=true");
    enabled_kinds.sort();
    // A ServiceMonitor in addition to the PodMonitors would scrape everything twice.
    assert_eq!(
        enabled_kinds,
        ["ConfigMap", "PodMonitor", "PodMonitor", "PrometheusRule"]
    );
}

#[test]
fn pod_monitors_select_node_and_operator_pods() {
    let objects = rendered(&chart().join("ci/full-values.yaml"));
    let monitors = of_kind(&objects, "PodMonitor");
    let operator = &of_kind(&objects, "Deployment")[0]["spec"]["template"];
    let pods = [
        json!(names::labels("demo")),
        operator["metadata"]["labels"].clone(),
    ];
    for (monitor, labels) in monitors.iter().zip(pods) {
        for (label, value) in monitor["spec"]["selector"]["matchLabels"].as_object().unwrap() {
            assert_eq!(&labels[label], value, "{label} of {monitor}");
        }
        assert_eq!(monitor["spec"]["podMetricsEndpoints"][0]["port"], "http");
        assert_eq!(monitor["metadata"]["labels"]["release"], "prometheus");
    }
    assert_eq!(operator["spec"]["containers"][0]["ports"][0]["name"], "http");
    let namespaced = template(&["--set", "monitoring.enabled=true,watchNamespaces={shop}"]).unwrap();
    let nodes = &of_kind(&namespaced, "PodMonitor")[0]["spec"]["namespaceSelector"];
    assert_eq!(*nodes, json!({"matchNames": ["shop"]}));
}

#[test]
fn rendered_alerts_and_dashboard_match_source_files() {
    let objects = rendered(&chart().join("ci/full-values.yaml"));
    let mut expected = alerts();
    expected.retain(|alert| alert["alert"] != "ComparedLate");
    let rule = of_kind(&objects, "PrometheusRule")[0];
    assert_eq!(rule["spec"]["groups"][0]["rules"], json!(expected));
    let dashboard = of_kind(&objects, "ConfigMap")[0];
    assert_eq!(
        dashboard["data"]["dynamo.json"].as_str().unwrap(),
        file("files/dashboard.json").trim_end()
    );
    assert_eq!(dashboard["metadata"]["labels"]["grafana_dashboard"], "1");
}

#[test]
fn every_alert_is_documented_and_can_be_disabled_by_either_name() {
    let page = file("../../docs/alerts.md");
    let headings: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    let standard = alert_names("monitoring.standardAlertNames=true");
    assert_eq!(headings, standard);
    let released = alert_names("monitoring.standardAlertNames=false");
    for name in released.iter().filter(|name| !standard.contains(name)) {
        assert!(page.contains(&format!("<a id=\"{}\">", name.to_lowercase())));
    }
    for names in [&standard, &released] {
        let disabled = format!("monitoring.disabledAlerts={{{}}}", names.join(","));
        assert_eq!(alert_names(&disabled), [""; 0]);
    }
    let schema: Value = serde_json::from_str(&file("values.schema.json")).unwrap();
    let disabled = &schema["properties"]["monitoring"]["properties"]["disabledAlerts"];
    let names: BTreeSet<&String> = standard.iter().chain(&released).collect();
    assert_eq!(disabled["items"]["enum"].as_array().unwrap().len(), names.len());
}

#[test]
fn every_member_condition_has_a_metric_an_alert_and_a_runbook() {
    assert!(exported_metrics()["dynamo_member_condition"].contains("condition"));
    let (page, alerts) = (file("../../docs/reference/conditions.md"), alerts());
    let standard_names = alert_names("monitoring.standardAlertNames=true");
    for condition in Condition::ALL {
        // These alerts use the measurements behind the conditions, which the previous release exports too.
        let needed = match condition {
            Condition::Recovering => vec!["dynamo_partitions_suspect"],
            Condition::ClockWrong => vec!["dynamo_clock_ahead_seconds"],
            _ => vec!["dynamo_member_condition", condition.name()],
        };
        let is_queried = |alert: &Value| {
            let found: Vec<&str> = words(alert["expr"].as_str().unwrap()).collect();
            needed.iter().all(|word| found.contains(word))
        };
        let index = alerts.iter().position(is_queried);
        let alert = &standard_names[index.unwrap_or_else(|| panic!("{condition:?} has no alert"))];
        let start = format!("| `{}` |", condition.name());
        let row = page.lines().find(|line| line.starts_with(&start));
        let is_ready = Conditions::from(condition).permit(Use::Ready);
        let end = format!(
            "| {} | [{alert}](../alerts.md#{}) |",
            if is_ready { "yes" } else { "no" },
            alert.to_lowercase()
        );
        assert!(row.is_some_and(|row| row.ends_with(&end)), "{start} ... {end}");
    }
}

/// Returns the label names of each exported metric, parsed from lines such as `name{op=,result=}`.
fn exported_metrics() -> BTreeMap<String, BTreeSet<String>> {
    let operator = Metrics::new().unwrap();
    operator.record_reconcile(std::time::Duration::from_millis(3), Some("apply"));
    operator.set_leader(true);
    let cluster = json!({"metadata": {"namespace": "shop", "name": "demo"}, "spec": {}});
    let status = json!({"conditions": [{
        "type": "Ready", "status": "True", "reason": "AllMembersValid",
        "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z",
    }]});
    operator.record_cluster(
        &serde_json::from_value(cluster).unwrap(),
        &serde_json::from_value(status).unwrap(),
    );
    operator.record_missed_backups(["shop", "demo", "nightly"], 2);
    operator.record_backup_stalled(["shop", "demo", "nightly"], true);
    operator.record_data_risks(["shop", "demo"], 3, 256);
    operator.record_blocked_expansions(["shop", "demo"], &[("MaxSizeReached", 1)]);
    let operator = operator.encode().unwrap();
    let operator = operator.lines().filter(|line| !line.starts_with('#'));
    let operator = operator.map(|line| line.rsplit_once(' ').unwrap().0.split('"').step_by(2).collect());
    // A test in the node crate keeps this list up to date.
    let nodes = file("../../node/src/telemetry/metrics.txt");
    let series = nodes.lines().map(ToOwned::to_owned).chain(operator);
    // The list comes from a node without TLS, regions and quotas, which lacks these metrics.
    let optional = [
        "dynamo_bucket_quota_bytes{bucket=}",
        "dynamo_bucket_quota_used_bytes{bucket=}",
        "dynamo_token_keys_age_seconds",
        "dynamo_region_certificate_not_after_seconds",
        "dynamo_region_lag_seconds{region=}",
        "dynamo_region_link_state{region=,state=}",
    ];
    let series = series.chain(optional.map(ToOwned::to_owned));
    let labels = |line: String| {
        let (name, labels) = line.split_once('{').unwrap_or((&line, ""));
        let labels = labels
            .trim_end_matches('}')
            .split(',')
            .map(|label| label.trim_end_matches('='));
        (
            name.to_owned(),
            labels.chain(TARGET_LABELS).map(ToOwned::to_owned).collect(),
        )
    };
    series.map(labels).collect()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}

/// Returns the metrics in a query, each with the labels in its selector.
fn queried_metrics(query: &str) -> Vec<(&str, Vec<&str>)> {
    let names = query.match_indices("dynamo_").map(|(at, _)| {
        let name = words(&query[at..]).next().unwrap();
        (name, &query[at + name.len()..])
    });
    let metrics = names.filter(|(name, _)| !TARGET_LABELS.contains(name));
    let selected = metrics.map(|(name, suffix)| {
        let selector = suffix.strip_prefix('{').and_then(|rest| rest.split('}').next());
        let labels = selector.into_iter().flat_map(|selector| selector.split(", "));
        (name, labels.filter_map(|label| words(label).next()).collect())
    });
    selected.collect()
}

/// Returns the labels in a query's `by (...)` and `on (...)` clauses.
fn grouping_labels(query: &str) -> impl Iterator<Item = &str> {
    let groups = query.split("by (").skip(1).chain(query.split("on (").skip(1));
    groups.flat_map(|rest| words(rest.split(')').next().unwrap()))
}

#[test]
fn every_metric_and_label_of_alerts_and_dashboard_is_exported() {
    let exported = exported_metrics();
    let dashboard: Value = serde_json::from_str(&file("files/dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let variables = dashboard["templating"]["list"].as_array().unwrap().iter();
    let queries = targets
        .map(|target| target["expr"].clone())
        .chain(variables.filter_map(|variable| variable["query"].get("query").cloned()))
        .chain(alerts().into_iter().map(|alert| alert["expr"].clone()));
    let mut count = 0;
    for query in queries {
        let query = query.as_str().unwrap();
        let mut known = BTreeSet::new();
        for (metric, selected) in queried_metrics(query) {
            let labels = exported
                .get(metric)
                .unwrap_or_else(|| panic!("{metric} is not exported: {query}"));
            for label in selected {
                assert!(labels.contains(label), "{metric} has no label {label}: {query}");
            }
            known.extend(labels);
            count += 1;
        }
        for label in grouping_labels(query) {
            assert!(
                known.iter().any(|known| *known == label),
                "no series has a label {label}: {query}"
            );
        }
    }
    assert!(count > 40, "only {count} metrics were found");
}

/// A stat panel with a range query shows its last value after the series has ended. Without data, it has the
/// colour of its lowest threshold unless a mapping overrides that.
#[test]
fn no_panel_shows_missing_data_as_healthy() {
    let text = file("files/dashboard.json");
    assert!(!text.contains("vector("));
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    for panel in panels.filter(|panel| panel["type"] == "stat") {
        assert_eq!(panel["targets"][0]["instant"], true, "{panel}");
        assert_eq!(
            panel["fieldConfig"]["defaults"]["mappings"][0]["options"],
            json!({"match": "null+nan", "result": {"text": "No data", "color": "gray"}}),
            "{panel}"
        );
    }
}

#[test]
fn every_critical_alert_is_tested_without_its_metrics() {
    let tests = file("ci/silence-test.yaml");
    let titles = tests
        .lines()
        .filter(|line| line.contains("- name: no metrics for"));
    let tested: BTreeSet<&str> = titles.flat_map(words).collect();
    for alert in alerts() {
        let name = alert["alert"].as_str().unwrap();
        assert!(
            alert["labels"]["severity"] != "critical" || tested.contains(name),
            "{name}"
        );
    }
}

/// A reference to a label that the alert lacks would render as an empty string.
#[test]
fn alert_annotations_reference_only_existing_labels() {
    let exported = exported_metrics();
    for alert in alerts() {
        let query = alert["expr"].as_str().unwrap();
        let labels: BTreeSet<&str> =
            if words(query).next().unwrap().starts_with("dynamo_") || query.starts_with('(') {
                exported[queried_metrics(query)[0].0]
                    .iter()
                    .map(String::as_str)
                    .collect()
            } else {
                grouping_labels(query).collect()
            };
        for text in ["summary", "description"] {
            let text = alert["annotations"][text].as_str().unwrap();
            for label in text
                .split("$labels.")
                .skip(1)
                .map(|rest| words(rest).next().unwrap())
            {
                assert!(
                    labels.contains(label),
                    "{} has no label {label}: {text}",
                    alert["alert"]
                );
            }
        }
    }
}
