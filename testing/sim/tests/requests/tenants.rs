//! A bucket's rate limit and its share of a node also cover the read that precedes an HTTP write.

use dynamo_proto::admin::{Bucket, BucketLimits, FinishUpgradeRequest, SetBucketRequest};
use dynamo_sim::host;
use futures::future::join_all;

use super::{
    cancellation::{hold_peer_traffic, release_peer_traffic},
    harness::{Cluster, ClusterOptions, run},
};

/// Sends `count` concurrent requests for different keys of the bucket `tenant`. Returns the number of
/// successes, and asserts that all others were rejected without an effect.
async fn send_burst(cluster: &Cluster, method: &str, count: usize) -> usize {
    let send = |key| async move { cluster.http(0, 7700, &format!("{method} /v1/tenant/{key}")).await };
    let mut responses = join_all((0..count).map(send)).await;
    responses.retain(|response| !response.starts_with("HTTP/1.1 204"));
    for response in &responses {
        assert!(
            response.starts_with("HTTP/1.1 429") && response.contains("dynamo-outcome: not_applied"),
            "{response}"
        );
    }
    count - responses.len()
}

/// Lets each of three nodes admit two requests at once, and one more within half of the request timeout.
async fn limit_rate(cluster: &Cluster) {
    cluster.wait_settled().await;
    cluster
        .admin(0)
        .finish_upgrade(FinishUpgradeRequest::default())
        .await
        .unwrap();
    let request = SetBucketRequest {
        bucket: Some(Bucket {
            name: "tenant".into(),
            ..Bucket::default()
        }),
        limits: Some(BucketLimits {
            requests_per_second: 6,
            ..BucketLimits::default()
        }),
    };
    cluster.admin(0).set_bucket(request).await.unwrap();
    cluster.wait_settled().await;
}

#[test]
fn http_deletes_of_absent_keys_are_rate_limited() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        limit_rate(&cluster).await;
        assert_eq!(send_burst(&cluster, "DELETE", 20).await, 3);
        assert_eq!(cluster.metric(0, "dynamo_bucket_requests_total").await, 20);
    });
}

#[test]
fn http_puts_above_the_rate_limit_read_nothing() {
    run(ClusterOptions::new(3), 2, |cluster| async move {
        limit_rate(&cluster).await;
        assert_eq!(send_burst(&cluster, "PUT", 20).await, 3);
        // One get and one put for each admitted request.
        assert_eq!(
            cluster.metric(0, "dynamo_request_duration_seconds_count").await,
            6
        );
    });
}

#[test]
fn flood_of_http_puts_waits_for_its_share_and_is_not_shed() {
    let options = ClusterOptions {
        configure: |config| config.limits.requests_in_flight_max = 150,
        ..ClusterOptions::new(3)
    };
    run(options, 3, |cluster| async move {
        cluster.wait_settled().await;
        let response = cluster.http(0, 7700, "PUT /v1/light/key").await;
        assert!(response.starts_with("HTTP/1.1 204"), "{response}");
        // Makes all requests arrive before the first one ends.
        hold_peer_traffic();
        let release = async {
            host::sleep(50).await;
            release_peer_traffic();
        };
        let (succeeded, ()) = tokio::join!(send_burst(&cluster, "PUT", 200), release);
        assert_eq!(succeeded, 200);
    });
}
