//! Collects the metrics of all components for a scrape or a bug report.

use std::sync::atomic::Ordering::Relaxed;

use dynamo_clock as clock;

use super::buckets;
use crate::{
    api::Api,
    maintenance::regions,
    telemetry::{
        metrics::Snapshot,
        quotas,
        regions::{self as region_metrics, LinkTotals},
    },
};

/// Returns all metrics in Prometheus' text format.
pub(crate) fn encode(api: &Api) -> anyhow::Result<String> {
    let mut text = api.metrics.encode(&snapshot(api))?;
    text += &encode_usage_metrics(api)?;
    text += &quotas::encode(&buckets::quota_usage(api))?;
    text += &encode_region_metrics(api)?;
    text += &api.security.encode_metrics()?;
    Ok(text)
}

/// Collects the current values for a metrics scrape.
fn snapshot(api: &Api) -> Snapshot {
    let estimate = api.replica.size_estimate();
    let writer = api.replica.records.writer.counters();
    let (in_flight, bound) = api.coordinator.limiter.usage();
    let mut snapshot = Snapshot {
        conditions: api.replica.conditions(),
        started_at_s: api.cluster.process.started_at_s,
        requests_in_flight: in_flight,
        requests_in_flight_bound: bound,
        watches: api.watches.watchers() as u64,
        watches_bytes: api.watches.bytes() as u64,
        keys: estimate.keys,
        data_bytes: estimate.bytes,
        bucket_sizes: api.replica.bucket_sizes(),
        writer_batches: writer.groups,
        writer_operations: writer.operations,
        writer_syncs: writer.syncs,
        writer_queue: writer.queued,
        read_errors: writer.read_errors,
        hints_declined: api.replica.records.hints.counters().size_limit_reached,
        partitions_suspect: api.replica.trust.partitions_suspect().into(),
        background_rate: api.maintenance.throttle.latency_and_rate().1,
        ..Snapshot::default()
    };
    for count in api.replica.records.hints.owners().into_values() {
        snapshot.hints += count.records;
        snapshot.hints_bytes += count.bytes;
    }
    let overdue = api
        .replica
        .with_schedule(|schedule| schedule.overdue_count(clock::monotonic_ms()));
    snapshot.exchanges_overdue = overdue as u64;
    if let Some(transition) = api.cluster.membership.transition()
        && transition.next().is_some()
    {
        let newest = transition.newest();
        let steps = transition.next_rings().marks.iter();
        let steps = steps.filter(|mark| mark.ring == newest).count();
        snapshot.ring_change = Some((newest.epoch, steps));
    }
    if let Some(rings) = api.cluster.rings.active() {
        let placement = rings.placement();
        snapshot.ring_epoch = placement.ring().epoch();
        if let Some(me) = placement.ring().index_of(rings.me()) {
            snapshot.tokens = placement.tokens(me).into();
            snapshot.partitions = placement.replica_partitions(me).into();
        }
        snapshot.zone_violations = placement.zone_violations().into();
        let others = placement
            .ring()
            .members()
            .iter()
            .filter(|member| member.id != *rings.me());
        snapshot.peers = others
            .map(|member| (member.id.to_string(), api.cluster.peers.is_reachable(&member.id)))
            .collect();
    }
    snapshot
}

/// Returns the metrics of the memory budget in Prometheus' text format.
///
/// # Errors
/// If they cannot be encoded.
fn encode_usage_metrics(api: &Api) -> anyhow::Result<String> {
    let responses = ("responses", api.coordinator.memory.responses.used());
    let used = api.watches.usage().into_iter().chain([responses]);
    Ok(api
        .coordinator
        .memory
        .metrics
        .encode(used, api.watches.buckets())?)
}

/// Returns the metrics of multi-region replication in Prometheus' text format, or nothing without regions.
fn encode_region_metrics(api: &Api) -> anyhow::Result<String> {
    let Some(mut status) = regions::status::local(&api.replica) else {
        return Ok(String::new());
    };
    // A node outside the ring replicates nothing, and its unknown lag must not raise an alert.
    if api.cluster.is_awaiting_ring() {
        status.links.clear();
    }
    let links = api.cluster.regions.links();
    let totals = links.iter().map(|link| LinkTotals {
        region: link.name.to_string(),
        pulled_records: link.pulled_records.load(Relaxed),
        pulled_bytes: link.pulled_bytes.load(Relaxed),
        dropped_notifications: link.dropped_notifications.load(Relaxed),
    });
    region_metrics::encode(
        &status,
        &totals.collect::<Vec<_>>(),
        api.security.region_not_after_s(),
    )
}
