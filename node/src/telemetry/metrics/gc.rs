//! Metrics of tombstone garbage collection.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use dynamo_clock as clock;
use dynamo_core::gc::{GcRejection, GcReport};
use opentelemetry::{
    KeyValue,
    metrics::{Counter, Gauge, Meter},
};

#[derive(Debug)]
pub(crate) struct GcMetrics {
    removed: Counter<u64>,
    deferred: Counter<u64>,
    backlog: Gauge<u64>,
    /// Monotonic time at which the next tombstone garbage collection scan is due.
    due_ms: Arc<AtomicU64>,
}

impl GcMetrics {
    pub(super) fn new(meter: &Meter) -> Self {
        let counter = |name, text| meter.u64_counter(name).with_description(text).build();
        let metrics = Self {
            removed: counter("dynamo_gc_removed", "Deleted and expired records removed, and version vectors truncated"),
            deferred: counter("dynamo_gc_deferred", "Removals that a member refused; a later scan retries them"),
            backlog: meter
                .u64_gauge("dynamo_gc_backlog_records")
                .with_description("Deleted and expired records, older than two grace periods, that the latest scan could not remove")
                .build(),
            due_ms: Arc::new(AtomicU64::new(u64::MAX)),
        };
        let due_ms = Arc::clone(&metrics.due_ms);
        meter
            .u64_observable_gauge("dynamo_gc_lag_seconds")
            .with_description("Seconds since a garbage collection scan was due that has not completed")
            .with_callback(move |gauge| {
                gauge.observe(
                    clock::monotonic_ms().saturating_sub(due_ms.load(Relaxed)) / 1000,
                    &[],
                );
            })
            .build();
        // Prometheus misses the first increment of a series that does not start at 0.
        metrics.removed.add(0, &[]);
        metrics.backlog.record(0, &[]);
        for rejection in [
            GcRejection::Transition,
            GcRejection::Suspect,
            GcRejection::Differs,
            GcRejection::NotQuiet,
            GcRejection::NotClear,
            GcRejection::NoResponse,
        ] {
            metrics.deferred.add(0, &[reason(rejection)]);
        }
        metrics
    }

    pub(crate) fn on_round(&self, report: &GcReport) {
        self.removed.add(report.removed, &[]);
        for (rejection, keys) in &report.rejected {
            self.deferred.add(*keys, &[reason(*rejection)]);
        }
    }

    pub(crate) fn set_backlog(&self, records: u64) {
        self.backlog.record(records, &[]);
    }

    /// Records that the next garbage collection scan is due in `interval_ms`. `dynamo_gc_lag_seconds`
    /// counts from that time.
    pub(crate) fn set_next_scan(&self, interval_ms: u64) {
        self.due_ms.store(clock::monotonic_ms() + interval_ms, Relaxed);
    }
}

fn reason(rejection: GcRejection) -> KeyValue {
    let reason = match rejection {
        GcRejection::OtherEpoch | GcRejection::Transition => "ring_change",
        GcRejection::Suspect => "recovering",
        GcRejection::Differs | GcRejection::NotMarked => "replicas_differ",
        GcRejection::NotQuiet => "grace_period",
        GcRejection::NotClear => "hints_pending",
        GcRejection::NoResponse => "unreachable",
    };
    KeyValue::new("reason", reason)
}
