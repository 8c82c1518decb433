//! The part of `status` that names the buckets at or near their storage quota.

use dynamo_proto::{
    admin::{QuotaUsage, StatusResponse},
    quota,
};
use serde_json::{Value, json};

use crate::{commands::fan_out::NodeResult, values};

/// Returns the highest usage of each bucket that a node warns about.
pub(super) fn collect(results: &[NodeResult<StatusResponse>]) -> Vec<QuotaUsage> {
    let statuses = results.iter().filter_map(|result| result.response.as_ref().ok());
    quota::combine(statuses.flat_map(|status| &status.quota_warnings))
}

/// Appends the number of full buckets to the summary of the cluster's availability.
pub(super) fn qualify_summary(summary: String, quotas: &[QuotaUsage]) -> String {
    match quotas.iter().filter(|usage| usage.is_full()).count() {
        0 => summary,
        1 => format!("{summary}; however, 1 bucket is over quota and rejects writes"),
        count => format!("{summary}; however, {count} buckets are over quota and reject writes"),
    }
}

pub(super) fn warning(usage: &QuotaUsage) -> String {
    let effect = if usage.is_full() {
        " and rejects puts and updates"
    } else {
        ""
    };
    format!(
        "warning: bucket {:?} uses {}% of its {} quota{effect}; delete keys, or raise its --storage-quota \
         with `dynamoctl bucket set`",
        usage.bucket,
        usage.percent(),
        values::size(usage.quota_bytes)
    )
}

pub(super) fn json(usage: &QuotaUsage) -> Value {
    json!({
        "bucket": usage.bucket, "quota_bytes": usage.quota_bytes, "used_bytes": usage.used_bytes,
        "rejects_writes": usage.is_full(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bucket_is_reported_once_with_its_highest_quota_usage() {
        let reports = [("b", 900), ("b", 1000), ("a", 999), ("b", 950)];
        let reports = reports.map(|(bucket, used_bytes)| QuotaUsage {
            bucket: bucket.to_owned(),
            quota_bytes: 1000,
            used_bytes,
        });
        let quotas = quota::combine(&reports);
        let remedy = "delete keys, or raise its --storage-quota with `dynamoctl bucket set`";
        assert_eq!(
            quotas.iter().map(warning).collect::<Vec<_>>(),
            [
                format!("warning: bucket \"a\" uses 99% of its 1000B quota; {remedy}"),
                format!(
                    "warning: bucket \"b\" uses 100% of its 1000B quota and rejects puts and updates; {remedy}"
                ),
            ]
        );
        assert_eq!(qualify_summary("ok".to_owned(), &quotas[..1]), "ok");
        assert_eq!(
            qualify_summary("ok".to_owned(), &quotas),
            "ok; however, 1 bucket is over quota and rejects writes"
        );
    }
}
