//! The node's metrics: OpenTelemetry instruments, exported for Prometheus, in base units. No label holds a
//! key, a client or a partition.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::{
    anti_entropy::ExchangeReport,
    health::{Condition, Conditions, Use},
};
use dynamo_mux::Traffic;
use dynamo_storage::Store;
use opentelemetry::{
    KeyValue,
    metrics::{Counter, Gauge, Histogram, MeterProvider as _},
};
use opentelemetry_sdk::metrics::SdkMeterProvider;
use prometheus::{
    Registry, TextEncoder,
    proto::{self, MetricFamily, MetricType},
};

use super::{activity::Activity, observed, slow_requests::SlowRequestLog};

mod gc;

mod requests;

/// The metrics that are also exported under a released name, with that alias.
const ALIASES: [(&str, &str); 9] = [
    ("dynamo_gc_backlog_records", "dynamo_reap_backlog_records"),
    ("dynamo_gc_deferred_total", "dynamo_reap_deferred_total"),
    ("dynamo_gc_lag_seconds", "dynamo_reap_lag_seconds"),
    ("dynamo_gc_removed_total", "dynamo_reaped_total"),
    ("dynamo_hints_declined_total", "dynamo_hints_declined"),
    ("dynamo_read_errors_total", "dynamo_read_errors"),
    ("dynamo_writer_batches_total", "dynamo_writer_batches"),
    ("dynamo_writer_operations_total", "dynamo_writer_operations"),
    ("dynamo_writer_syncs_total", "dynamo_writer_syncs"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientOperation {
    Get,
    Put,
    Delete,
    Update,
    ListKeys,
}

impl ClientOperation {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Update => "update",
            Self::ListKeys => "list_keys",
        }
    }
}

/// The OpenTelemetry counters, gauges and histograms of one node, and their Prometheus registry.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    _provider: SdkMeterProvider,
    pub(crate) requests: requests::RequestMetrics,
    pub(crate) activity: Activity,
    pub(crate) slow_requests: SlowRequestLog,
    quorum_failures: Counter<u64>,
    forwards: Counter<u64>,
    siblings: Histogram<u64>,
    fallbacks_counted: Counter<u64>,
    sloppy_reads: Counter<u64>,
    hints_delivered: Counter<u64>,
    read_repairs: Counter<u64>,
    reads_hedged: Counter<u64>,
    watch_reads: Counter<u64>,
    exchanges: Counter<u64>,
    exchange_keys: Counter<u64>,
    pulled_bytes: Counter<u64>,
    pub(crate) gc: gc::GcMetrics,
    gossip_exchanges: Counter<u64>,
    gossip_entries: Counter<u64>,
    peers: observed::PeerReachability,
    change: observed::TransitionIdleTime,
    clock_ahead: Gauge<f64>,
    gauges: Gauges,
    totals: Totals,
}

#[derive(Debug)]
struct Totals {
    writer_batches: Total,
    writer_operations: Total,
    writer_syncs: Total,
    read_errors: Total,
    hints_declined: Total,
}

/// A counter that another component maintains and that is copied at each scrape.
#[derive(Debug)]
struct Total {
    last_value: AtomicU64,
    counter: Counter<u64>,
}

impl Total {
    fn update(&self, value: u64) {
        // Scrapes may run concurrently.
        let before = self.last_value.fetch_max(value, Ordering::Relaxed);
        self.counter.add(value.saturating_sub(before), &[]);
    }
}

#[derive(Debug)]
struct Gauges {
    ring_epoch: Gauge<u64>,
    tokens: Gauge<u64>,
    partitions: Gauge<u64>,
    zone_violations: Gauge<u64>,
    ready: Gauge<u64>,
    condition: Gauge<u64>,
    started_at: Gauge<u64>,
    requests_in_flight: Gauge<u64>,
    requests_in_flight_bound: Gauge<u64>,
    watches: Gauge<u64>,
    watches_bytes: Gauge<u64>,
    keys: Gauge<u64>,
    data_bytes: Gauge<u64>,
    writer_queue: Gauge<u64>,
    hints: Gauge<u64>,
    hints_bytes: Gauge<u64>,
    partitions_suspect: Gauge<u64>,
    exchanges_overdue: Gauge<u64>,
    background_rate: Gauge<u64>,
    build_info: Gauge<u64>,
}

/// The values that are collected from the node's components for one scrape.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) ring_epoch: u64,
    pub(crate) tokens: u64,
    pub(crate) partitions: u64,
    pub(crate) zone_violations: u64,
    pub(crate) peers: Vec<(String, bool)>,
    /// During a ring transition: the newest ring's epoch, and the total steps that members have completed.
    pub(crate) ring_change: Option<(u64, usize)>,
    pub(crate) conditions: Conditions,
    pub(crate) started_at_s: u64,
    pub(crate) requests_in_flight: u64,
    pub(crate) requests_in_flight_bound: u64,
    pub(crate) watches: u64,
    pub(crate) watches_bytes: u64,
    pub(crate) keys: u64,
    pub(crate) data_bytes: u64,
    pub(crate) bucket_sizes: Vec<(String, u64)>,
    pub(crate) writer_batches: u64,
    pub(crate) writer_operations: u64,
    pub(crate) writer_syncs: u64,
    pub(crate) writer_queue: u64,
    pub(crate) read_errors: u64,
    pub(crate) hints: u64,
    pub(crate) hints_bytes: u64,
    pub(crate) hints_declined: u64,
    pub(crate) partitions_suspect: u64,
    pub(crate) exchanges_overdue: u64,
    pub(crate) background_rate: u64,
}

/// Creates a Prometheus registry and a meter provider that exports to it.
fn new_registry() -> anyhow::Result<(Registry, SdkMeterProvider)> {
    let registry = Registry::new();
    let exporter = opentelemetry_prometheus::exporter()
        .with_registry(registry.clone())
        .without_units()
        .scope_info_enabled(false)
        .without_target_info()
        .build()?;
    let provider = SdkMeterProvider::builder().with_reader(exporter).build();
    Ok((registry, provider))
}

/// Copies a metric under the name `alias`. A counter's alias without the `_total` suffix is a gauge, because
/// it was released as one.
fn copy_as_alias(family: &MetricFamily, alias: &str) -> MetricFamily {
    let mut copy = family.clone();
    copy.set_name(alias.to_owned());
    copy.set_help(format!("Alias of {}", family.name()));
    if family.get_field_type() == MetricType::COUNTER && !alias.ends_with("_total") {
        copy.set_field_type(MetricType::GAUGE);
        for metric in copy.mut_metric() {
            let mut gauge = proto::Gauge::default();
            gauge.set_value(metric.get_counter().get_value());
            metric.set_gauge(gauge);
        }
    }
    copy
}

impl Metrics {
    /// Creates the instruments. Each entry of `streams` and `stores` is paired with its label value.
    ///
    /// # Errors
    /// If the exporter cannot be registered.
    pub(crate) fn new(
        streams: &[(&'static str, Arc<Traffic>); 2],
        stores: &[(&'static str, Arc<dyn Store>); 2],
    ) -> anyhow::Result<Self> {
        let (registry, provider) = new_registry()?;
        let meter = provider.meter("dynamo");
        observed::traffic(&meter, streams);
        observed::stores(&meter, stores);
        observed::limits(&meter);
        observed::dropped_log_lines(&meter);
        observed::disk(&meter, &stores[0].1);
        let gauge =
            |name: &'static str, text: &'static str| meter.u64_gauge(name).with_description(text).build();
        // Prometheus misses the first increment of a series that does not start at 0.
        let labelled = |name: &'static str, text: &'static str, series: &[KeyValue]| {
            let counter = meter.u64_counter(name).with_description(text).build();
            for label in series {
                counter.add(0, std::slice::from_ref(label));
            }
            counter
        };
        let counter = |name: &'static str, text: &'static str| {
            let counter = labelled(name, text, &[]);
            counter.add(0, &[]);
            counter
        };
        let total = |name: &'static str, text: &'static str| Total {
            last_value: AtomicU64::new(0),
            counter: counter(name, text),
        };
        Ok(Self {
            requests: requests::RequestMetrics::new()?,
            activity: Activity::new()?,
            slow_requests: SlowRequestLog::default(),
            quorum_failures: labelled(
                "dynamo_quorum_failures",
                "Requests that failed to reach their quorum",
                &[
                    ClientOperation::Get,
                    ClientOperation::Put,
                    ClientOperation::Delete,
                    ClientOperation::Update,
                ]
                .map(|operation| KeyValue::new("op", operation.name())),
            ),
            forwards: counter("dynamo_forwards", "Writes forwarded to a coordinator"),
            siblings: meter
                .u64_histogram("dynamo_siblings")
                .with_description("Live versions in a get response")
                .with_boundaries(vec![1.0, 2.0, 3.0, 5.0, 10.0, 25.0, 50.0, 100.0])
                .build(),
            fallbacks_counted: counter(
                "dynamo_fallbacks_counted",
                "Acknowledgements from fallback nodes that counted towards a write quorum",
            ),
            sloppy_reads: counter(
                "dynamo_sloppy_reads",
                "Reads that counted a fallback node towards R and may have returned a stale value",
            ),
            hints_delivered: counter("dynamo_hints_delivered", "Hints delivered to their owners"),
            read_repairs: counter("dynamo_read_repairs", "Replicas brought up to date by gets"),
            reads_hedged: counter(
                "dynamo_reads_hedged",
                "Gets that sent hedged reads because a replica was slow",
            ),
            watch_reads: counter(
                "dynamo_watch_reads",
                "Key reads for watches; a read shared by several clients counts once",
            ),
            exchanges: labelled(
                "dynamo_exchanges",
                "Anti-entropy exchanges of a partition with another primary",
                &["finished", "unfinished"].map(|result| KeyValue::new("result", result)),
            ),
            exchange_keys: labelled(
                "dynamo_exchange_keys",
                "Records transferred by anti-entropy, by direction",
                &["pulled", "pushed"].map(|direction| KeyValue::new("direction", direction)),
            ),
            pulled_bytes: labelled(
                "dynamo_pulled_bytes",
                "Bytes of records pulled from peers: by anti-entropy (exchange), as a small partition in one response (page), or by bulk transfer (run)",
                &["exchange", "page", "run"].map(|method| KeyValue::new("by", method)),
            ),
            gc: gc::GcMetrics::new(&meter),
            gossip_exchanges: counter("dynamo_gossip_exchanges", "Gossip exchanges started by this node"),
            gossip_entries: counter(
                "dynamo_gossip_entries_sent",
                "Member entries sent by gossip; 0 while peers agree",
            ),
            peers: observed::peers(&meter),
            change: observed::TransitionIdleTime::new(&meter),
            clock_ahead: meter
                .f64_gauge("dynamo_clock_ahead_seconds")
                .with_description("Seconds by which this node's clock is ahead of those of most other nodes")
                .build(),
            gauges: Gauges {
                ring_epoch: gauge("dynamo_ring_epoch", "Epoch of the ring in use; 0: none"),
                tokens: gauge("dynamo_tokens_owned", "Tokens of this node"),
                partitions: gauge(
                    "dynamo_partitions_replicated",
                    "Partitions of which this node is a primary",
                ),
                zone_violations: gauge(
                    "dynamo_zone_violations",
                    "Partitions whose replicas break the zone rule",
                ),
                ready: gauge("dynamo_ready", "1 if this node serves its ranges"),
                condition: gauge("dynamo_member_condition", "1 if this node is in the condition"),
                started_at: gauge(
                    "dynamo_start_time_seconds",
                    "Start of this process, in Unix seconds",
                ),
                requests_in_flight: gauge("dynamo_requests_in_flight", "Client requests being served"),
                requests_in_flight_bound: gauge(
                    "dynamo_requests_in_flight_bound",
                    "Concurrency limit for client requests; lowered while latency is high",
                ),
                watches: gauge("dynamo_watches", "Watches that clients have open on this node"),
                watches_bytes: gauge(
                    "dynamo_watches_bytes",
                    "Bytes of keys and values that this node keeps for watches",
                ),
                keys: gauge("dynamo_keys_estimate", "Estimated number of records on this node"),
                data_bytes: gauge("dynamo_data_bytes", "Estimated bytes of records on this node"),
                writer_queue: gauge("dynamo_writer_queue_length", "Operations waiting for the writer"),
                hints: gauge("dynamo_hints", "Hints that this node keeps for others"),
                hints_bytes: gauge(
                    "dynamo_hints_bytes",
                    "Bytes of hints that this node keeps for others",
                ),
                partitions_suspect: gauge(
                    "dynamo_partitions_suspect",
                    "Partitions for which this node serves no reads, because its store may have lost writes",
                ),
                exchanges_overdue: gauge(
                    "dynamo_exchanges_overdue",
                    "Pairs of partition and primary whose anti-entropy exchange is overdue",
                ),
                background_rate: gauge(
                    "dynamo_background_operations_per_second",
                    "Current rate limit of background work, in operations per second",
                ),
                build_info: gauge("dynamo_build_info", "Always 1; the release is a label"),
            },
            totals: Totals {
                writer_batches: total("dynamo_writer_batches", "Batches committed since the start"),
                writer_operations: total("dynamo_writer_operations", "Operations committed since the start"),
                writer_syncs: total(
                    "dynamo_writer_syncs",
                    "Syncs of the write-ahead log since the start",
                ),
                read_errors: total(
                    "dynamo_read_errors",
                    "Writes that failed because their record could not be read, since the start",
                ),
                hints_declined: total(
                    "dynamo_hints_declined",
                    "Hints declined for lack of space, since the start",
                ),
            },
            registry,
            _provider: provider,
        })
    }

    pub(crate) fn record_request(&self, operation: ClientOperation, result: &'static str, elapsed: Duration) {
        self.requests.record(operation, result, elapsed);
    }

    pub(crate) fn record_quorum_failure(&self, operation: ClientOperation) {
        self.quorum_failures
            .add(1, &[KeyValue::new("op", operation.name())]);
    }

    pub(crate) fn record_forward(&self) {
        self.forwards.add(1, &[]);
    }

    pub(crate) fn record_shed(&self) {
        self.requests.record_shed();
    }

    pub(crate) fn siblings(&self, count: usize) {
        self.siblings.record(count as u64, &[]);
    }

    pub(crate) fn fallbacks_counted(&self, count: u32) {
        self.fallbacks_counted.add(count.into(), &[]);
    }

    pub(crate) fn record_sloppy_read(&self) {
        self.sloppy_reads.add(1, &[]);
    }

    pub(crate) fn record_hint_delivered(&self) {
        self.hints_delivered.add(1, &[]);
    }

    pub(crate) fn record_read_repair(&self) {
        self.read_repairs.add(1, &[]);
    }

    pub(crate) fn record_hedged_read(&self) {
        self.reads_hedged.add(1, &[]);
    }

    pub(crate) fn record_watch_read(&self) {
        self.watch_reads.add(1, &[]);
    }

    pub(crate) fn record_exchange(&self, report: &ExchangeReport) {
        let result = if report.finished { "finished" } else { "unfinished" };
        self.exchanges.add(1, &[KeyValue::new("result", result)]);
        let moved = [("pulled", report.keys_pulled), ("pushed", report.keys_pushed)];
        for (direction, keys) in moved {
            self.exchange_keys
                .add(keys, &[KeyValue::new("direction", direction)]);
        }
    }

    /// Counts the bytes of records fetched from a peer. `method` is `exchange`, `page` or `run`.
    pub(crate) fn record_pulled(&self, method: &'static str, bytes: u64) {
        self.pulled_bytes.add(bytes, &[KeyValue::new("by", method)]);
    }

    pub(crate) fn record_gossip(&self, entries_sent: usize) {
        self.gossip_exchanges.add(1, &[]);
        self.gossip_entries.add(entries_sent as u64, &[]);
    }

    /// Records the milliseconds by which this node's clock is ahead of the cluster's time, if that is known.
    pub(crate) fn record_clock_ahead(&self, ahead_ms: Option<i64>) {
        if let Some(ahead_ms) = ahead_ms {
            self.clock_ahead.record(ahead_ms as f64 / 1000.0, &[]);
        }
    }

    /// Returns all metrics in Prometheus' text format.
    ///
    /// # Errors
    /// If the metrics cannot be encoded.
    pub(crate) fn encode(&self, snapshot: &Snapshot) -> anyhow::Result<String> {
        let gauges = &self.gauges;
        gauges.ring_epoch.record(snapshot.ring_epoch, &[]);
        gauges.tokens.record(snapshot.tokens, &[]);
        gauges.partitions.record(snapshot.partitions, &[]);
        gauges.zone_violations.record(snapshot.zone_violations, &[]);
        self.peers.lock().clone_from(&snapshot.peers);
        self.change.update(snapshot.ring_change, clock::monotonic_ms());
        let conditions = snapshot.conditions;
        gauges.ready.record(conditions.permit(Use::Ready).into(), &[]);
        for condition in Condition::ALL {
            let label = KeyValue::new("condition", condition.name());
            gauges
                .condition
                .record(conditions.contains(condition).into(), &[label]);
        }
        gauges.started_at.record(snapshot.started_at_s, &[]);
        gauges.requests_in_flight.record(snapshot.requests_in_flight, &[]);
        gauges
            .requests_in_flight_bound
            .record(snapshot.requests_in_flight_bound, &[]);
        gauges.watches.record(snapshot.watches, &[]);
        gauges.watches_bytes.record(snapshot.watches_bytes, &[]);
        gauges.keys.record(snapshot.keys, &[]);
        gauges.data_bytes.record(snapshot.data_bytes, &[]);
        let totals = &self.totals;
        totals.writer_batches.update(snapshot.writer_batches);
        totals.writer_operations.update(snapshot.writer_operations);
        totals.writer_syncs.update(snapshot.writer_syncs);
        totals.read_errors.update(snapshot.read_errors);
        totals.hints_declined.update(snapshot.hints_declined);
        gauges.writer_queue.record(snapshot.writer_queue, &[]);
        gauges.hints.record(snapshot.hints, &[]);
        gauges.hints_bytes.record(snapshot.hints_bytes, &[]);
        gauges.partitions_suspect.record(snapshot.partitions_suspect, &[]);
        gauges.exchanges_overdue.record(snapshot.exchanges_overdue, &[]);
        gauges.background_rate.record(snapshot.background_rate, &[]);
        gauges
            .build_info
            .record(1, &[KeyValue::new("release", env!("CARGO_PKG_VERSION"))]);
        let mut families = self.registry.gather();
        for (name, alias) in ALIASES {
            let family = families.iter().find(|family| family.name() == name);
            let aliased = family.map(|family| copy_as_alias(family, alias));
            families.extend(aliased);
        }
        families.extend(self.requests.gather());
        families.extend(self.activity.gather(&snapshot.bucket_sizes));
        Ok(TextEncoder::new().encode_to_string(&families)?)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, path::Path};

    use super::*;
    use dynamo_storage::{RocksStore, memory::MemoryStore, rocks::RocksOptions};

    fn metrics(store: &Arc<dyn Store>) -> Metrics {
        let streams = ["nodes", "clients"].map(|name| (name, Arc::default()));
        let stores = ["data", "hints"].map(|name| (name, Arc::clone(store)));
        Metrics::new(&streams, &stores).unwrap()
    }

    #[test]
    fn peer_series_are_removed_when_members_leave() {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
        let metrics = metrics(&store);
        let peer_series = |peers: &[(&str, bool)]| {
            let peers = peers.iter().map(|(peer, up)| ((*peer).to_owned(), *up));
            let snapshot = Snapshot {
                peers: peers.collect(),
                ..Snapshot::default()
            };
            let text = metrics.encode(&snapshot).unwrap();
            let lines = text.lines().filter(|line| line.starts_with("dynamo_peer_up{"));
            let mut lines: Vec<String> = lines.map(ToOwned::to_owned).collect();
            lines.sort();
            lines
        };
        let (a, b) = ("dynamo_peer_up{peer=\"a\"} 1", "dynamo_peer_up{peer=\"b\"} 0");
        assert_eq!(peer_series(&[("a", true), ("b", false)]), [a, b]);
        assert_eq!(peer_series(&[("b", false)]), [b]);
        assert_eq!(peer_series(&[]), [""; 0]);
    }

    #[test]
    fn alias_has_the_value_of_its_metric() {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
        let metrics = metrics(&store);
        for hints_declined in [0, 3, 3, 5] {
            let snapshot = Snapshot {
                hints_declined,
                ..Snapshot::default()
            };
            metrics.gc.set_backlog(hints_declined);
            let text = metrics.encode(&snapshot).unwrap();
            for name in [
                "dynamo_hints_declined_total",
                "dynamo_hints_declined",
                "dynamo_gc_backlog_records",
                "dynamo_reap_backlog_records",
            ] {
                let line = format!("\n{name} {hints_declined}\n");
                assert!(text.contains(&line), "{line} {text}");
            }
            assert!(text.contains("# TYPE dynamo_hints_declined_total counter"));
            assert!(text.contains("# TYPE dynamo_hints_declined gauge"));
        }
    }

    /// Dashboards and alerts depend on these names and labels, so lines may only be added to `metrics.txt`.
    /// The Helm chart's tests also read that file.
    #[test]
    fn metric_names_and_labels_match_the_golden_file() {
        let dir = tempfile::tempdir().unwrap();
        let store: Arc<dyn Store> = Arc::new(RocksStore::open(dir.path(), RocksOptions::default()).unwrap());
        let metrics = metrics(&store);
        metrics.record_request(ClientOperation::Get, "ok", Duration::from_millis(3));
        metrics.siblings(1);
        metrics.record_clock_ahead(Some(0));
        let snapshot = Snapshot {
            peers: vec![("demo-b-0".to_owned(), true)],
            ring_change: Some((2, 0)),
            ..Snapshot::default()
        };
        let text = metrics.encode(&snapshot).unwrap();
        let series = text.lines().filter(|line| !line.starts_with('#'));
        // Strip the label values and the sample value.
        let names = series.map(|line| line.rsplit_once(' ').unwrap().0.split('"').step_by(2).collect());
        let names: BTreeSet<String> = names.collect();
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/telemetry/metrics.txt");
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            let lines: Vec<&str> = names.iter().map(String::as_str).collect();
            std::fs::write(&path, lines.join("\n") + "\n").unwrap();
        }
        let golden = std::fs::read_to_string(&path).unwrap();
        let golden: BTreeSet<String> = golden.lines().map(ToOwned::to_owned).collect();
        assert_eq!(golden, names, "UPDATE_GOLDEN=1 writes {}", path.display());
    }
}
