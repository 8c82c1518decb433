//! The metrics per bucket. They use the Prometheus library directly, because the OpenTelemetry SDK cannot
//! remove the series of a bucket that is no longer used.

use std::{cmp::Reverse, collections::BTreeMap};

use prometheus::{
    Counter, CounterVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGaugeVec,
    Opts, Registry, proto::MetricFamily,
};

use super::{FinishedRequest, OTHER_BUCKETS};

/// Maximum number of values of the label `bucket` in each metric, apart from [`OTHER_BUCKETS`].
const LABELS_MAX: usize = 100;
/// The time without requests after which a bucket's label may be given to another bucket.
const IDLE_MS: u64 = 10 * 60 * 1000;
/// The bounds of the latency histogram. Fewer than for the whole node, because each costs a series per bucket.
const SECONDS: [f64; 9] = [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.5, 2.0];
/// The values of the label `kind`, indexed by whether the request is a write.
const KINDS: [&str; 2] = ["read", "write"];

pub(super) struct BucketMetrics {
    registry: Registry,
    requests: IntCounterVec,
    errors: IntCounterVec,
    latency: HistogramVec,
    queue_time: CounterVec,
    stored_bytes: IntGaugeVec,
    /// The series of the buckets that have a label, and of [`OTHER_BUCKETS`].
    series: BTreeMap<String, BucketSeries>,
    /// No label can be idle before this time.
    next_eviction_ms: u64,
}

struct BucketSeries {
    requests: [IntCounter; 2],
    errors: IntCounter,
    latency: Histogram,
    queue_time: Counter,
    last_used_ms: u64,
}

impl BucketMetrics {
    pub(super) fn new() -> prometheus::Result<Self> {
        let requests = Opts::new("dynamo_bucket_requests_total", "Client requests, by bucket");
        let errors = Opts::new(
            "dynamo_bucket_errors_total",
            "Failed client requests, by bucket; a missing key or a failed condition is not an error",
        );
        let latency = HistogramOpts::new(
            "dynamo_bucket_request_duration_seconds",
            "Latency of client requests, by bucket, including the time in queues",
        );
        let queue_time = Opts::new(
            "dynamo_bucket_queue_seconds_total",
            "Time that requests waited as background work, for their bucket's rate limit, or for a key's lock",
        );
        let stored_bytes = Opts::new(
            "dynamo_bucket_stored_bytes",
            "Estimated bytes of the records that this node stores, by bucket",
        );
        let mut metrics = Self {
            registry: Registry::new(),
            requests: IntCounterVec::new(requests, &["bucket", "kind"])?,
            errors: IntCounterVec::new(errors, &["bucket"])?,
            latency: HistogramVec::new(latency.buckets(SECONDS.to_vec()), &["bucket"])?,
            queue_time: CounterVec::new(queue_time, &["bucket"])?,
            stored_bytes: IntGaugeVec::new(stored_bytes, &["bucket"])?,
            series: BTreeMap::new(),
            next_eviction_ms: 0,
        };
        metrics.registry.register(Box::new(metrics.requests.clone()))?;
        metrics.registry.register(Box::new(metrics.errors.clone()))?;
        metrics.registry.register(Box::new(metrics.latency.clone()))?;
        metrics.registry.register(Box::new(metrics.queue_time.clone()))?;
        metrics
            .registry
            .register(Box::new(metrics.stored_bytes.clone()))?;
        metrics.add_label(OTHER_BUCKETS);
        Ok(metrics)
    }

    pub(super) fn record(&mut self, request: &FinishedRequest<'_>, now_ms: u64) {
        if let Some(series) = self.series.get_mut(request.bucket) {
            return series.record(request, now_ms);
        }
        if self.series.len() <= LABELS_MAX || self.evict_idle_label(now_ms) {
            self.add_label(request.bucket).record(request, now_ms);
        } else if let Some(other) = self.series.get_mut(OTHER_BUCKETS) {
            other.record(request, now_ms);
        }
    }

    pub(super) fn gather(&self, sizes: &[(String, u64)]) -> Vec<MetricFamily> {
        let mut sizes: Vec<_> = sizes.iter().collect();
        sizes.sort_by_key(|(_, bytes)| Reverse(*bytes));
        self.stored_bytes.reset();
        let other = self.stored_bytes.with_label_values(&[OTHER_BUCKETS]);
        for (rank, (bucket, bytes)) in sizes.into_iter().enumerate() {
            let bytes = i64::try_from(*bytes).unwrap_or(i64::MAX);
            if rank < LABELS_MAX {
                self.stored_bytes.with_label_values(&[bucket]).add(bytes);
            } else {
                other.add(bytes);
            }
        }
        self.registry.gather()
    }

    fn add_label(&mut self, bucket: &str) -> &mut BucketSeries {
        let series = BucketSeries {
            requests: KINDS.map(|kind| self.requests.with_label_values(&[bucket, kind])),
            errors: self.errors.with_label_values(&[bucket]),
            latency: self.latency.with_label_values(&[bucket]),
            queue_time: self.queue_time.with_label_values(&[bucket]),
            last_used_ms: 0,
        };
        self.series.entry(bucket.to_owned()).or_insert(series)
    }

    /// Removes the least recently used label if it is idle. Returns true if it did.
    fn evict_idle_label(&mut self, now_ms: u64) -> bool {
        if now_ms < self.next_eviction_ms {
            return false;
        }
        let labels = self.series.iter().filter(|(bucket, _)| *bucket != OTHER_BUCKETS);
        let Some((last_used_ms, bucket)) = labels.map(|(bucket, series)| (series.last_used_ms, bucket)).min()
        else {
            return false;
        };
        self.next_eviction_ms = last_used_ms + IDLE_MS;
        if now_ms < self.next_eviction_ms {
            return false;
        }
        let bucket = &bucket.clone();
        self.series.remove(bucket);
        // Removal fails only for a series that does not exist.
        for kind in KINDS {
            let _ = self.requests.remove_label_values(&[bucket.as_str(), kind]);
        }
        let _ = self.errors.remove_label_values(&[bucket]);
        let _ = self.latency.remove_label_values(&[bucket]);
        let _ = self.queue_time.remove_label_values(&[bucket]);
        true
    }
}

impl BucketSeries {
    fn record(&mut self, request: &FinishedRequest<'_>, now_ms: u64) {
        self.last_used_ms = now_ms;
        self.requests[usize::from(request.is_write)].inc();
        self.latency.observe(request.latency.as_secs_f64());
        if request.has_failed {
            self.errors.inc();
        }
        if !request.queue_time.is_zero() {
            self.queue_time.inc_by(request.queue_time.as_secs_f64());
        }
    }
}
