//! Admission of writes: a bucket's rate limit and its share of a node also cover the read that precedes an HTTP
//! write, and a rejection does not hide an earlier attempt.

use dynamo_proto::{
    admin::{Bucket, BucketLimits, FinishUpgradeRequest, SetBucketRequest},
    v1,
};
use dynamo_sim::host;
use futures::future::join_all;

use super::{
    cancellation::{hold_peer_traffic, release_peer_traffic},
    harness::{Cluster, ClusterOptions, put, reason_of, run},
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

#[test]
fn grpc_retry_above_the_rate_limit_has_an_unknown_outcome() {
    run(ClusterOptions::new(3), 4, |cluster| async move {
        limit_rate(&cluster).await;
        let cases = [
            (0, false, "not_applied"),
            (0, true, "unknown"),
            (5, false, "unknown"),
        ];
        for (retry_age_ms, may_be_retry, expected) in cases {
            for is_conditional in [false, true] {
                let send = async |key: u8| {
                    let put = v1::PutRequest {
                        bucket: "tenant".into(),
                        op_id: vec![key; 16].into(),
                        attempt: Some(v1::Attempt {
                            retry_age_ms,
                            may_be_retry,
                        }),
                        ..put(&format!("{is_conditional}-{key}"), "value", 2)
                    };
                    if is_conditional {
                        cluster
                            .kv(0)
                            .put_if(v1::PutIfRequest { put: Some(put) })
                            .await
                            .err()
                    } else {
                        cluster.kv(0).put(put).await.err()
                    }
                };
                let rejections: Vec<_> = join_all((1..=10).map(send)).await.into_iter().flatten().collect();
                assert!(rejections.len() >= 7, "{rejections:?}");
                for rejection in rejections {
                    assert_eq!(reason_of(&rejection).1, "OVERLOADED");
                    assert_eq!(rejection.metadata().get("dynamo-outcome").unwrap(), expected);
                }
            }
        }
    });
}

#[test]
fn shed_batch_has_an_unknown_outcome_if_it_contains_a_retry() {
    let options = ClusterOptions {
        configure: |config| config.limits.requests_in_flight_max = 150,
        ..ClusterOptions::new(3)
    };
    run(options, 5, |cluster| async move {
        cluster.wait_settled().await;
        hold_peer_traffic();
        let send = async |key: u8, may_be_retry: bool| {
            let last = v1::PutRequest {
                op_id: vec![key; 16].into(),
                attempt: Some(v1::Attempt {
                    retry_age_ms: 0,
                    may_be_retry,
                }),
                ..put(&format!("last-{key}"), "value", 2)
            };
            let requests = vec![put(&format!("first-{key}"), "value", 2), last];
            cluster.kv(0).batch_put(v1::BatchPutRequest { requests }).await
        };
        tokio::join!(join_all((1..=150).map(|key| send(key, false))), async {
            host::sleep(50).await;
            for (may_be_retry, expected) in [(false, "not_applied"), (true, "unknown")] {
                let rejection = send(200, may_be_retry).await.unwrap_err();
                assert_eq!(reason_of(&rejection).1, "OVERLOADED");
                assert_eq!(rejection.metadata().get("dynamo-outcome").unwrap(), expected);
            }
            release_peer_traffic();
        });
    });
}
