//! The reports of a bucket over its quota, against a real node.

use dynamo_test_cluster::http_get;
use serde_json::{Value, json};

use crate::rings::{ctl, ring, sum_merkle_roots};

#[tokio::test]
async fn full_bucket_is_in_status_ui_and_metrics_until_its_quota_is_removed() {
    let ring = ring(1, 1, 1, 8).await;
    // Sizes are exact once the Merkle trees are built, for which this waits.
    sum_merkle_roots(&ring).await;
    for (bucket, quota) in [("a", "10B"), ("b", "1MB")] {
        ctl(&ring, &["-b", bucket, "put", "k", "v"]).await.success();
        ctl(&ring, &["bucket", "set", bucket, "--storage-quota", quota])
            .await
            .success();
    }
    let http = ring.nodes()[0].addresses().http;
    let metric = |name: &str| -> Option<u64> {
        let (text, prefix) = (http_get(http, "/metrics"), format!("{name}{{bucket=\"a\"}} "));
        text.lines()
            .find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
    };
    let stored = metric("dynamo_bucket_stored_bytes").unwrap();
    assert_eq!(metric("dynamo_bucket_quota_bytes"), Some(10));
    assert_eq!(metric("dynamo_bucket_quota_used_bytes"), Some(stored));
    let status = ctl(&ring, &["status", "-o", "json"]).await.success().json();
    assert_eq!(
        status["quota_warnings"],
        json!([{"bucket": "a", "quota_bytes": 10, "used_bytes": stored, "rejects_writes": true}])
    );
    let overview = http_get(http, "/ui/v1/cluster");
    assert!(overview.contains("\"full_buckets\":1,"), "{overview}");

    ctl(&ring, &["bucket", "set", "a", "--storage-quota", "unlimited"])
        .await
        .success();
    assert_eq!(metric("dynamo_bucket_quota_bytes"), None);
    let status = ctl(&ring, &["status", "-o", "json"]).await.success().json();
    assert_eq!(status["quota_warnings"], Value::Null);
}
