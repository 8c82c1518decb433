//! Metrics of client requests. They have their own registry, so that a status request can read them without
//! collecting all other metrics.

use std::{
    collections::BTreeMap,
    sync::OnceLock,
    time::{Duration, Instant},
};

use dynamo_proto::admin::{
    RequestTotals,
    request_totals::{ErrorCount, LatencyBucket},
};
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, Registry,
    proto::{Metric, MetricFamily, MetricType},
};

use super::ClientOperation;
use crate::failure::Reason;

/// The bucket bounds of the request latency histogram, from 100 µs to 10 s, about three per decade.
const SECONDS: [f64; 16] = [
    0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0,
];

#[derive(Debug)]
pub(crate) struct RequestMetrics {
    registry: Registry,
    started: Instant,
    duration: HistogramVec,
    /// The series of successful gets, which are cheap enough for a lookup by labels to be measurable.
    successful_gets: OnceLock<Histogram>,
    shed: IntCounter,
}

impl RequestMetrics {
    pub(super) fn new() -> anyhow::Result<Self> {
        let duration = HistogramOpts::new("dynamo_request_duration_seconds", "Latency of client requests");
        let duration = HistogramVec::new(duration.buckets(SECONDS.to_vec()), &["op", "result"])?;
        let shed = IntCounter::new(
            "dynamo_requests_shed_total",
            "Requests rejected because too many are in flight",
        )?;
        let registry = Registry::new();
        registry.register(Box::new(duration.clone()))?;
        registry.register(Box::new(shed.clone()))?;
        Ok(Self {
            registry,
            started: Instant::now(),
            duration,
            successful_gets: OnceLock::new(),
            shed,
        })
    }

    pub(super) fn record(&self, operation: ClientOperation, result: &'static str, elapsed: Duration) {
        let series = || self.duration.with_label_values(&[operation.name(), result]);
        let seconds = elapsed.as_secs_f64();
        match (operation, result) {
            (ClientOperation::Get, "ok") => self.successful_gets.get_or_init(series).observe(seconds),
            _ => series().observe(seconds),
        }
    }

    pub(super) fn record_shed(&self) {
        self.shed.inc();
    }

    pub(super) fn gather(&self) -> Vec<MetricFamily> {
        self.registry.gather()
    }

    /// Returns the count, server errors and latency histogram of client requests since startup. Excludes
    /// listings, whose duration depends on the bucket's size.
    pub(crate) fn totals(&self) -> RequestTotals {
        let families = self.gather();
        let series_of = |kind: MetricType| {
            let matching = families
                .iter()
                .filter(move |family| family.get_field_type() == kind);
            matching.flat_map(MetricFamily::get_metric)
        };
        let shed = series_of(MetricType::COUNTER).map(|series| series.get_counter().get_value() as u64);
        let shed: u64 = shed.sum();
        let mut errors = BTreeMap::from([(Reason::Overloaded.name(), shed)]);
        // The last entry is the bucket without an upper bound.
        let mut cumulative = [0; SECONDS.len() + 1];
        for series in series_of(MetricType::HISTOGRAM) {
            if label(series, "op") == ClientOperation::ListKeys.name() {
                continue;
            }
            let histogram = series.get_histogram();
            let buckets = histogram.get_bucket().iter();
            let counts = buckets.map(prometheus::proto::Bucket::cumulative_count);
            for (sum, count) in cumulative
                .iter_mut()
                .zip(counts.chain([histogram.get_sample_count()]))
            {
                *sum += count;
            }
            let result = label(series, "result");
            // UNKNOWN is a forwarded write that failed without a reason, for example on a broken connection.
            if Reason::parse(result).is_some_and(Reason::is_server_error) {
                *errors.entry(result).or_default() += histogram.get_sample_count();
            }
        }
        let mut below = 0;
        let latency = cumulative
            .iter()
            .enumerate()
            .map(|(index, &count)| LatencyBucket {
                upper_us: SECONDS.get(index).map(|seconds| (seconds * 1e6).round() as u64),
                count: count - std::mem::replace(&mut below, count),
            });
        let errors = errors.into_iter().map(|(reason, count)| ErrorCount {
            reason: reason.to_owned(),
            count,
        });
        RequestTotals {
            uptime_ms: self.started.elapsed().as_millis() as u64,
            total: cumulative[SECONDS.len()] + shed,
            errors: errors.filter(|error| error.count > 0).collect(),
            latency: latency.filter(|bucket| bucket.count > 0).collect(),
        }
    }
}

fn label<'a>(series: &'a Metric, name: &str) -> &'a str {
    let pair = series.get_label().iter().find(|pair| pair.name() == name);
    pair.map_or("", |pair| pair.value())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_count_server_errors_and_shed_requests_but_no_listings() {
        let metrics = RequestMetrics::new().unwrap();
        for (operation, result, elapsed_us) in [
            (ClientOperation::Get, "ok", 150),
            (ClientOperation::Get, "KEY_NOT_FOUND", 180),
            (ClientOperation::Put, "INVALID_CONTEXT", 30),
            (ClientOperation::Get, "QUORUM_NOT_MET", 3000),
            (ClientOperation::Put, "QUORUM_NOT_MET", 4000),
            (ClientOperation::Update, "WRITE_TIMED_OUT", 11_000_000),
            (ClientOperation::ListKeys, "QUORUM_NOT_MET", 700_000),
        ] {
            metrics.record(operation, result, Duration::from_micros(elapsed_us));
        }
        metrics.record_shed();
        let totals = metrics.totals();
        assert_eq!(totals.total, 7);
        let errors = totals
            .errors
            .iter()
            .map(|error| (error.reason.as_str(), error.count));
        assert_eq!(
            errors.collect::<Vec<_>>(),
            [("OVERLOADED", 1), ("QUORUM_NOT_MET", 2), ("WRITE_TIMED_OUT", 1)]
        );
        let latency = totals
            .latency
            .iter()
            .map(|bucket| (bucket.upper_us, bucket.count));
        assert_eq!(
            latency.collect::<Vec<_>>(),
            [(Some(100), 1), (Some(200), 2), (Some(5000), 2), (None, 1)]
        );
    }
}
