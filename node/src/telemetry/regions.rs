//! Metrics of multi-region replication. Only the nodes of a region export them.

use dynamo_proto::{admin::RegionsStatus, regions::state_name};
use prometheus::{
    GaugeVec, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder, core::Collector,
};

/// The totals of this node's link to one region.
pub(crate) struct LinkTotals {
    pub(crate) region: String,
    pub(crate) pulled_records: u64,
    pub(crate) pulled_bytes: u64,
    pub(crate) dropped_notifications: u64,
}

/// Returns the metrics in Prometheus' text format. They are built for each scrape, so that the series of
/// removed regions and past states disappear.
///
/// # Errors
/// If the metrics cannot be encoded.
pub(crate) fn encode(
    status: &RegionsStatus,
    totals: &[LinkTotals],
    not_after_s: Option<u64>,
) -> anyhow::Result<String> {
    let gauge = |name, help| GaugeVec::new(Opts::new(name, help), &["region"]);
    let counter = |name, help| IntCounterVec::new(Opts::new(name, help), &["region"]);
    let state = Opts::new(
        "dynamo_region_link_state",
        "1 for the current state of the link to another region",
    );
    let state = IntGaugeVec::new(state, &["region", "state"])?;
    let lag = gauge(
        "dynamo_region_lag_seconds",
        "Time since this region last provably had all acknowledged writes of another region; +Inf if unknown",
    )?;
    let outgoing = gauge(
        "dynamo_region_outgoing_lag_seconds",
        "Age of this node's oldest write that another region has not pulled",
    )?;
    let queued = gauge(
        "dynamo_region_queued_keys",
        "Written keys that another region has not pulled",
    )?;
    let left = gauge(
        "dynamo_region_partitions_left",
        "Partitions that anti-entropy has yet to compare to catch up with another region",
    )?;
    let records = counter(
        "dynamo_region_pulled_records_total",
        "Records pulled from another region",
    )?;
    let bytes = counter(
        "dynamo_region_pulled_bytes_total",
        "Bytes of the records pulled from another region",
    )?;
    let dropped = counter(
        "dynamo_region_dropped_notifications_total",
        "Written keys that did not fit into the queue for another region; anti-entropy replicates them",
    )?;
    for link in &status.links {
        let region = [link.region.as_str()];
        state
            .with_label_values(&[region[0], state_name(link.state())])
            .set(1);
        let lag_s = link.replicated_until_ms.map(|_| link.lag_ms as f64 / 1000.0);
        lag.with_label_values(&region).set(lag_s.unwrap_or(f64::INFINITY));
        outgoing
            .with_label_values(&region)
            .set(link.outgoing_lag_ms as f64 / 1000.0);
        queued.with_label_values(&region).set(link.queued_keys as f64);
        left.with_label_values(&region).set(link.partitions_left.into());
    }
    for link in totals {
        let region = [link.region.as_str()];
        records.with_label_values(&region).inc_by(link.pulled_records);
        bytes.with_label_values(&region).inc_by(link.pulled_bytes);
        dropped
            .with_label_values(&region)
            .inc_by(link.dropped_notifications);
    }
    let mut collectors: Vec<Box<dyn Collector>> = vec![
        Box::new(state),
        Box::new(lag),
        Box::new(outgoing),
        Box::new(queued),
        Box::new(left),
        Box::new(records),
        Box::new(bytes),
        Box::new(dropped),
    ];
    if let Some(not_after_s) = not_after_s {
        let expiry = IntGauge::new(
            "dynamo_region_certificate_not_after_seconds",
            "Expiry of the region port's certificate, in Unix seconds",
        )?;
        expiry.set(not_after_s.cast_signed());
        collectors.push(Box::new(expiry));
    }
    let registry = Registry::new();
    for collector in collectors {
        registry.register(collector)?;
    }
    Ok(TextEncoder::new().encode_to_string(&registry.gather())?)
}

#[cfg(test)]
mod tests {
    use dynamo_proto::admin::RegionLink;

    use super::*;

    #[test]
    fn lag_is_infinite_without_a_watermark() {
        for (replicated_until_ms, expected) in [(Some(1), 1.5), (None, f64::INFINITY)] {
            let mut status = RegionsStatus::default();
            status.links.push(RegionLink {
                region: "us".to_owned(),
                lag_ms: 1500,
                replicated_until_ms,
                ..RegionLink::default()
            });
            let text = encode(&status, &[], None).unwrap();
            let prefix = "dynamo_region_lag_seconds{region=\"us\"} ";
            let lag = text.lines().find_map(|line| line.strip_prefix(prefix));
            assert_eq!(lag.unwrap().parse::<f64>(), Ok(expected));
        }
    }
}
