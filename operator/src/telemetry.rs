//! Logs, metrics, and the plain HTTP port: `/livez`, `/readyz`, `/metrics`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use axum::{Router, extract::State, http::StatusCode, routing::get};
use dynamo_daemon::log::{self, FlushGuard, LineFormat};
use kube::ResourceExt as _;
use opentelemetry::{
    KeyValue,
    metrics::{Counter, Gauge, Histogram, MeterProvider as _},
};
use opentelemetry_sdk::metrics::SdkMeterProvider;
use prometheus::{IntGaugeVec, Opts, Registry, TextEncoder};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::crd::{DynamoCluster, DynamoClusterStatus, conditions};

/// Histogram buckets in seconds, from 5 ms to 10 s.
const DURATION_BUCKETS_S: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// A per-object metric that has not been updated for this long is dropped: the object was deleted, or another
/// operator manages it.
const SERIES_TTL: Duration = Duration::from_mins(5);

const BACKUP_MISSED_RUNS: &str = "dynamo_backup_missed_runs";

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// One JSON object per line.
    Json,
    /// Human-readable text.
    Text,
}

/// Starts logging to standard error.
///
/// # Errors
/// Fails if the filter is invalid or logging is already initialized.
pub fn init_logging(format: LogFormat, filter: &str) -> anyhow::Result<FlushGuard> {
    let format = match format {
        LogFormat::Json => LineFormat::Json,
        LogFormat::Text => LineFormat::Text,
    };
    Ok(log::start(format, filter)?)
}

#[derive(Clone, Debug)]
pub struct Metrics {
    registry: Registry,
    _provider: SdkMeterProvider,
    duration: Histogram<f64>,
    errors: Counter<u64>,
    leader: Gauge<u64>,
    backup_missed_runs: PerObjectGauge<3>,
    backup_stalled: PerObjectGauge<3>,
    claims_terminating: PerObjectGauge<2>,
    partitions_stuck: PerObjectGauge<2>,
    expansions_blocked: PerObjectGauge<3>,
    members_desired: PerObjectGauge<2>,
    members_serving: PerObjectGauge<2>,
    condition: PerObjectGauge<5>,
}

/// Time of the last update of each label set.
type UpdateTimes<const LABELS: usize> = BTreeMap<[String; LABELS], Instant>;

/// A gauge with one series per Kubernetes object. It uses the Prometheus client directly, because an
/// OpenTelemetry gauge would export the series of deleted objects forever.
#[derive(Clone, Debug)]
struct PerObjectGauge<const LABELS: usize> {
    gauge: IntGaugeVec,
    updated_at: Arc<Mutex<UpdateTimes<LABELS>>>,
}

impl<const LABELS: usize> PerObjectGauge<LABELS> {
    fn new(registry: &Registry, name: &str, help: &str, labels: [&str; LABELS]) -> anyhow::Result<Self> {
        let gauge = IntGaugeVec::new(Opts::new(name, help), &labels)?;
        registry.register(Box::new(gauge.clone()))?;
        Ok(Self {
            gauge,
            updated_at: Arc::default(),
        })
    }

    fn set(&self, labels: [&str; LABELS], number: i64) {
        self.gauge.with_label_values(&labels).set(number);
        let mut updated_at = self.updated_at.lock().unwrap_or_else(PoisonError::into_inner);
        updated_at.insert(labels.map(ToOwned::to_owned), Instant::now());
    }

    fn expire(&self, after: Duration) {
        self.retain(|_, age| age < after);
    }

    /// Removes the series for whose labels and age `should_keep` returns false.
    fn retain(&self, should_keep: impl Fn([&str; LABELS], Duration) -> bool) {
        let mut updated_at = self.updated_at.lock().unwrap_or_else(PoisonError::into_inner);
        updated_at.retain(|labels, updated_at| {
            let labels = labels.each_ref().map(String::as_str);
            let is_current = should_keep(labels, updated_at.elapsed());
            if !is_current {
                // Removal fails only if the series no longer exists.
                let _ = self.gauge.remove_label_values(&labels);
            }
            is_current
        });
    }
}

impl Metrics {
    /// Creates the instruments in a new registry.
    ///
    /// # Errors
    /// Fails if the exporter cannot be registered.
    pub fn new() -> anyhow::Result<Self> {
        let registry = Registry::new();
        let exporter = opentelemetry_prometheus::exporter()
            .with_registry(registry.clone())
            .without_target_info()
            .scope_info_enabled(false)
            .build()?;
        let provider = SdkMeterProvider::builder().with_reader(exporter).build();
        let meter = provider.meter("dynamo-operator");
        let info = meter
            .u64_gauge("dynamo_operator_build_info")
            .with_description("Always 1.")
            .build();
        info.record(1, &[KeyValue::new("release", env!("CARGO_PKG_VERSION"))]);
        meter
            .u64_observable_counter("dynamo_operator_log_lines_dropped")
            .with_description("Log lines that were not written.")
            .with_callback(log::observe_dropped_lines)
            .build();
        let backup_missed_runs = PerObjectGauge::new(
            &registry,
            BACKUP_MISSED_RUNS,
            "Scheduled runs of a DynamoBackup since its last complete backup finished.",
            ["namespace", "dynamo_cluster", "backup"],
        )?;
        let backup_stalled = PerObjectGauge::new(
            &registry,
            "dynamo_backup_stalled",
            "1 if a Job of a DynamoBackup has been unable to run for five minutes.",
            ["namespace", "dynamo_cluster", "backup"],
        )?;
        let claims_terminating = PerObjectGauge::new(
            &registry,
            "dynamo_claims_terminating",
            "Deleted PersistentVolumeClaims whose volumes exist only until their pods are removed.",
            ["namespace", "dynamo_cluster"],
        )?;
        let partitions_stuck = PerObjectGauge::new(
            &registry,
            "dynamo_partitions_stuck",
            "Partitions whose replicas are blocked in recovery because an acknowledged write may be lost.",
            ["namespace", "dynamo_cluster"],
        )?;
        let expansions_blocked = PerObjectGauge::new(
            &registry,
            "dynamo_volume_expansions_blocked",
            "Volumes that need more space but are not expanded automatically, by the reason in the condition \
             DiskSpaceSufficient.",
            ["namespace", "dynamo_cluster", "reason"],
        )?;
        let members_desired = PerObjectGauge::new(
            &registry,
            "dynamo_cluster_members_desired",
            "Members that a DynamoCluster's spec requests; 0 if the cluster is stopped.",
            ["namespace", "dynamo_cluster"],
        )?;
        let members_serving = PerObjectGauge::new(
            &registry,
            "dynamo_cluster_members_serving",
            "Members that serve requests; absent while the operator cannot check them.",
            ["namespace", "dynamo_cluster"],
        )?;
        let condition = PerObjectGauge::new(
            &registry,
            "dynamo_cluster_condition",
            "1 for the current status and reason of each condition of a DynamoCluster.",
            ["namespace", "dynamo_cluster", "condition", "status", "reason"],
        )?;
        Ok(Self {
            expansions_blocked,
            members_desired,
            members_serving,
            condition,
            backup_missed_runs,
            backup_stalled,
            claims_terminating,
            partitions_stuck,
            duration: meter
                .f64_histogram("dynamo_operator_reconcile_duration_seconds")
                .with_description("Duration of one reconcile pass over one DynamoCluster.")
                .with_boundaries(DURATION_BUCKETS_S.into())
                .build(),
            errors: meter
                .u64_counter("dynamo_operator_reconcile_errors")
                .with_description("Failed reconcile passes, by failed step.")
                .build(),
            leader: meter
                .u64_gauge("dynamo_operator_leader")
                .with_description("1 while this operator holds the lease.")
                .build(),
            registry,
            _provider: provider,
        })
    }

    /// Records the duration of a DynamoCluster's reconciliation pass in the metrics. `failed_step` is the
    /// stage that failed, or `None` if the pass succeeded.
    pub fn record_reconcile(&self, duration: Duration, failed_step: Option<&'static str>) {
        let result = if failed_step.is_some() { "error" } else { "ok" };
        self.duration
            .record(duration.as_secs_f64(), &[KeyValue::new("result", result)]);
        if let Some(step) = failed_step {
            self.errors.add(1, &[KeyValue::new("step", step)]);
        }
    }

    /// Records whether this operator is the leader.
    pub fn set_leader(&self, is_leader: bool) {
        self.leader.record(u64::from(is_leader), &[]);
    }

    /// Records the number of scheduled runs since the last complete backup. The labels are namespace, cluster
    /// and DynamoBackup.
    pub fn record_missed_backups(&self, labels: [&str; 3], runs: u32) {
        self.backup_missed_runs.set(labels, runs.into());
    }

    /// Records the `Stalled` condition of a DynamoBackup, with the labels of [`Self::record_missed_backups`].
    pub fn record_backup_stalled(&self, labels: [&str; 3], is_stalled: bool) {
        self.backup_stalled.set(labels, is_stalled.into());
    }

    /// Sets a cluster's gauges for data at risk: the number of deleted PVCs that pods still use, and the
    /// number of partitions that cannot recover because an acknowledged write may be lost. `cluster` is the
    /// namespace and name.
    pub fn record_data_risks(&self, cluster: [&str; 2], claims_terminating: usize, partitions_stuck: u32) {
        let pvcs = i64::try_from(claims_terminating).unwrap_or(i64::MAX);
        self.claims_terminating.set(cluster, pvcs);
        self.partitions_stuck.set(cluster, partitions_stuck.into());
    }

    /// Sets the number of a cluster's volumes whose automatic expansion is blocked, for each reason.
    /// `cluster` is the namespace and name.
    pub fn record_blocked_expansions(&self, cluster: [&str; 2], counts: &[(&str, usize)]) {
        let [namespace, name] = cluster;
        for (reason, volumes) in counts {
            let volumes = i64::try_from(*volumes).unwrap_or(i64::MAX);
            self.expansions_blocked.set([namespace, name, reason], volumes);
        }
    }

    /// Exports a cluster's conditions and member counts from its new `status`, and removes the series that
    /// the status supersedes.
    pub fn record_cluster(&self, source: &DynamoCluster, status: &DynamoClusterStatus) {
        let (namespace, name) = (source.namespace().unwrap_or_default(), source.name_any());
        let cluster = [namespace.as_str(), name.as_str()];
        let quorum = conditions::find(&status.conditions, conditions::QUORUM_AVAILABLE);
        // A stop that is deferred, as by a pause, must not silence the alerts of a running cluster.
        let desired = if quorum.is_some_and(|quorum| quorum.reason == "Stopped") {
            0
        } else {
            source.spec.members
        };
        self.members_desired.set(cluster, desired.into());
        // The count is unconfirmed, and could hide an outage. Its absence fires `ClusterNotObserved`.
        if quorum.is_some_and(|quorum| quorum.reason == "NotObserved") {
            self.members_serving.retain(|labels, _| labels != cluster);
        } else {
            self.members_serving.set(cluster, status.ready_members.into());
        }
        let mut current = Vec::new();
        for condition in &status.conditions {
            let labels: [&str; 5] = [
                &namespace,
                &name,
                &condition.type_,
                &condition.status,
                &condition.reason,
            ];
            self.condition.set(labels, 1);
            current.push(labels);
        }
        self.condition
            .retain(|labels, _| !labels.starts_with(&cluster) || current.contains(&labels));
    }

    fn expire(&self, after: Duration) {
        self.expansions_blocked.expire(after);
        self.members_desired.expire(after);
        self.members_serving.expire(after);
        self.condition.expire(after);
        self.backup_missed_runs.expire(after);
        self.backup_stalled.expire(after);
        self.claims_terminating.expire(after);
        self.partitions_stuck.expire(after);
    }

    /// Encodes all metrics in the Prometheus text format.
    ///
    /// # Errors
    /// Fails if a metric cannot be encoded.
    pub fn encode(&self) -> Result<String, prometheus::Error> {
        self.expire(SERIES_TTL);
        let mut families = self.registry.gather();
        let missed_runs = families.iter().find(|family| family.name() == BACKUP_MISSED_RUNS);
        if let Some(mut alias) = missed_runs.cloned() {
            alias.set_name("dynamo_backup_turns_missed".to_owned());
            alias.set_help(format!("Alias of {BACKUP_MISSED_RUNS}"));
            families.push(alias);
        }
        TextEncoder::new().encode_to_string(&families)
    }
}

/// The readiness state that `/readyz` reports.
#[derive(Clone, Debug)]
pub struct Readiness(Arc<Mutex<Option<String>>>);

impl Readiness {
    /// Creates a state that is not ready, with the given reason.
    pub fn not_ready(reason: &str) -> Self {
        Self(Arc::new(Mutex::new(Some(reason.into()))))
    }

    /// Sets the reason that the operator is not ready. `None` means ready.
    pub fn set(&self, reason: Option<&str>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = reason.map(Into::into);
    }

    pub fn reason(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Serves probes and metrics until `shutdown`.
///
/// # Errors
/// If the listener fails.
pub async fn serve(
    listener: TcpListener,
    metrics: Metrics,
    readiness: Readiness,
    shutdown: CancellationToken,
) -> std::io::Result<()> {
    let router = Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .with_state(readiness)
        .merge(Router::new().route("/metrics", get(scrape)).with_state(metrics));
    axum::serve(listener, router)
        .with_graceful_shutdown(shutdown.cancelled_owned())
        .await
}

async fn readyz(State(readiness): State<Readiness>) -> (StatusCode, String) {
    match readiness.reason() {
        None => (StatusCode::OK, "ok\n".into()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

async fn scrape(State(metrics): State<Metrics>) -> (StatusCode, String) {
    match metrics.encode() {
        Ok(text) => (StatusCode::OK, text),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn metrics_have_the_documented_names() {
        let metrics = Metrics::new().unwrap();
        metrics.record_reconcile(Duration::from_millis(3), None);
        metrics.record_reconcile(Duration::from_millis(3), Some("apply"));
        metrics.set_leader(true);
        metrics.record_missed_backups(["shop", "demo", "nightly"], 2);
        metrics.record_data_risks(["shop", "demo"], 3, 256);
        let text = metrics.encode().unwrap();
        for line in [
            "dynamo_operator_reconcile_duration_seconds_bucket{result=\"ok\",le=\"0.005\"} 1",
            "dynamo_operator_reconcile_errors_total{step=\"apply\"} 1",
            "dynamo_operator_leader 1",
            "dynamo_backup_missed_runs{backup=\"nightly\",dynamo_cluster=\"demo\",namespace=\"shop\"} 2",
            "dynamo_backup_turns_missed{backup=\"nightly\",dynamo_cluster=\"demo\",namespace=\"shop\"} 2",
            "dynamo_claims_terminating{dynamo_cluster=\"demo\",namespace=\"shop\"} 3",
            "dynamo_partitions_stuck{dynamo_cluster=\"demo\",namespace=\"shop\"} 256",
            "dynamo_operator_build_info{",
            "dynamo_operator_log_lines_dropped_total{reason=\"queue_full\"} 0",
        ] {
            assert!(text.contains(line), "{line} is missing in:\n{text}");
        }
    }

    #[test]
    fn cluster_series_follow_the_latest_status() {
        let metrics = Metrics::new().unwrap();
        let record = |name: &str, stopped: bool, serving: i32, status: &str, reason: &str| {
            let source = json!({
                "metadata": {"namespace": "shop", "name": name}, "spec": {"members": 3, "stopped": stopped},
            });
            let status = json!({"readyMembers": serving, "conditions": [{
                "type": "QuorumAvailable", "status": status, "reason": reason,
                "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z",
            }]});
            metrics.record_cluster(&from_value(source).unwrap(), &from_value(status).unwrap());
        };
        let series = |name: &str| -> Vec<String> {
            let labels = format!("dynamo_cluster=\"{name}\",namespace=\"shop\"");
            let text = metrics.encode().unwrap();
            let lines = text.lines().filter(|line| line.contains(&labels));
            lines.map(|line| line.replace(&labels, "_")).collect()
        };
        record("other", true, 3, "True", "EveryPartitionHasQuorum");
        assert_eq!(series("other")[1], "dynamo_cluster_members_desired{_} 3");
        record("other", true, 0, "Unknown", "Stopped");
        record("demo", false, 1, "False", "QuorumLost");
        assert_eq!(
            series("demo"),
            [
                r#"dynamo_cluster_condition{condition="QuorumAvailable",_,reason="QuorumLost",status="False"} 1"#,
                "dynamo_cluster_members_desired{_} 3",
                "dynamo_cluster_members_serving{_} 1",
            ]
        );
        record("demo", false, 1, "Unknown", "NotObserved");
        assert_eq!(
            series("demo"),
            [
                r#"dynamo_cluster_condition{condition="QuorumAvailable",_,reason="NotObserved",status="Unknown"} 1"#,
                "dynamo_cluster_members_desired{_} 3",
            ]
        );
        assert_eq!(
            series("other"),
            [
                r#"dynamo_cluster_condition{condition="QuorumAvailable",_,reason="Stopped",status="Unknown"} 1"#,
                "dynamo_cluster_members_desired{_} 0",
                "dynamo_cluster_members_serving{_} 0",
            ]
        );
        metrics.expire(Duration::ZERO);
        assert_eq!(series("other"), [""; 0]);
    }

    #[test]
    fn missed_runs_metric_of_deleted_backup_is_removed() {
        let metrics = Metrics::new().unwrap();
        metrics.record_missed_backups(["shop", "demo", "nightly"], 2);
        metrics.expire(Duration::ZERO);
        assert!(!metrics.encode().unwrap().contains("nightly"));
    }
}
