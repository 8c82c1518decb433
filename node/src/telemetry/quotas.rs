//! Metrics of the buckets' storage quotas.

use dynamo_proto::admin::QuotaUsage;
use prometheus::{GaugeVec, Opts, Registry, TextEncoder};

/// Returns the metrics in Prometheus' text format. They are built for each scrape, so that the series of a
/// removed quota disappear.
///
/// # Errors
/// If the metrics cannot be encoded.
pub(crate) fn encode(quotas: &[QuotaUsage]) -> anyhow::Result<String> {
    let gauge = |name, help| GaugeVec::new(Opts::new(name, help), &["bucket"]);
    let quota = gauge(
        "dynamo_bucket_quota_bytes",
        "Storage quota of each bucket that has one",
    )?;
    let used = gauge(
        "dynamo_bucket_quota_used_bytes",
        "This node's estimate of the whole bucket's size, by which it enforces the storage quota",
    )?;
    for usage in quotas {
        let labels = [usage.bucket.as_str()];
        quota.with_label_values(&labels).set(usage.quota_bytes as f64);
        used.with_label_values(&labels).set(usage.used_bytes as f64);
    }
    let registry = Registry::new();
    registry.register(Box::new(quota))?;
    registry.register(Box::new(used))?;
    Ok(TextEncoder::new().encode_to_string(&registry.gather())?)
}
