//! Admission of requests: rate limits, storage quotas, background work and the concurrency limit.

use dynamo_proto::{
    admin::{Bucket, BucketLimits, SetBucketRequest},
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
    set_limits(cluster, 6, 0).await;
}

async fn set_limits(cluster: &Cluster, requests_per_second: u64, storage_bytes: u64) {
    cluster.wait_settled().await;
    let request = SetBucketRequest {
        bucket: Some(Bucket {
            name: "tenant".into(),
            ..Bucket::default()
        }),
        limits: Some(BucketLimits {
            requests_per_second,
            storage_bytes,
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
        assert_eq!(
            cluster.metric(0, "dynamo_request_duration_seconds_count").await,
            3
        );
    });
}

/// Returns the status code of an HTTP request to node 0.
async fn status_of(cluster: &Cluster, request: &str, headers: &[&str]) -> u16 {
    cluster.http_with_headers(0, 7700, request, headers).await[9..12]
        .parse()
        .unwrap()
}

fn tenant_put(key: &str, value: &str) -> v1::PutRequest {
    v1::PutRequest {
        bucket: "tenant".into(),
        ..put(key, value, 3)
    }
}

#[test]
fn only_background_work_waits_for_an_application_and_it_is_not_shed() {
    let options = ClusterOptions {
        configure: |config| config.limits.requests_in_flight_max = 100,
        ..ClusterOptions::new(3)
    };
    run(options, 3, |cluster| async move {
        let cluster = &cluster;
        cluster.wait_settled().await;
        assert_eq!(status_of(cluster, "PUT /v1/light/key", &[]).await, 204);
        assert_eq!(send_burst(cluster, "PUT", 100).await, 100);
        assert_eq!(cluster.metric(0, "dynamo_bucket_queue_seconds_total").await, 0);
        // The rate starts at 200 reads or 40 writes per second, and grows by at most 5% every 100 ms.
        for (method, count, status, duration_ms) in [("GET", 150, 404, 600), ("PUT", 30, 204, 400)] {
            let send = |key| async move {
                let request = format!("{method} /v1/import/{key}");
                status_of(cluster, &request, &["dynamo-priority: background"]).await
            };
            let started_ms = host::now_ms();
            assert_eq!(join_all((0..count).map(send)).await, vec![status; count]);
            assert!(host::now_ms() - started_ms >= duration_ms, "{method}");
            assert_eq!(send_burst(cluster, "PUT", 3).await, 3);
        }
    });
}

#[test]
fn background_work_keeps_pace_with_a_busy_application() {
    run(ClusterOptions::new(3), 10, |cluster| async move {
        let cluster = &cluster;
        cluster.wait_settled().await;
        let application = async {
            loop {
                assert_eq!(send_burst(cluster, "PUT", 20).await, 20);
            }
        };
        let import = async {
            host::sleep(200).await;
            let send = |key| async move {
                let request = format!("PUT /v1/import/{key}");
                status_of(cluster, &request, &["dynamo-priority: background"]).await
            };
            let started_ms = host::now_ms();
            assert_eq!(join_all((0..60).map(send)).await, [204; 60]);
            host::now_ms() - started_ms
        };
        tokio::select! {
            biased;
            () = application => {}
            // From the minimum rate, these writes would take more than a second.
            elapsed_ms = import => assert!((100..600).contains(&elapsed_ms), "{elapsed_ms}"),
        }
    });
}

#[test]
fn write_with_if_match_counts_once() {
    run(ClusterOptions::new(3), 6, |cluster| async move {
        cluster.wait_settled().await;
        cluster.kv(1).put(tenant_put("lease", "owner")).await.unwrap();
        set_limits(&cluster, 1, 0).await;
        assert_eq!(
            status_of(&cluster, "PUT /v1/tenant/lease", &["if-match: *"]).await,
            204
        );
        assert_eq!(cluster.metric(0, "dynamo_bucket_requests_total").await, 1);
    });
}

#[test]
fn start_of_a_watch_is_limited_and_counted() {
    run(ClusterOptions::new(3), 7, |cluster| async move {
        set_limits(&cluster, 1, 0).await;
        for expected in [200, 429] {
            assert_eq!(status_of(&cluster, "HEAD /v1/tenant?watch", &[]).await, expected);
        }
        assert_eq!(cluster.metric(0, "dynamo_bucket_requests_total").await, 2);
    });
}

#[test]
fn batch_that_waits_for_its_rate_limit_holds_no_permit() {
    run(ClusterOptions::new(3), 8, |cluster| async move {
        limit_rate(&cluster).await;
        let requests = ["a", "b", "c"].map(|key| tenant_put(key, "value")).to_vec();
        let mut kv = cluster.kv(0);
        let (response, ()) = tokio::join!(kv.batch_put(v1::BatchPutRequest { requests }), async {
            // The third key waits for 500 ms.
            host::sleep(300).await;
            assert_eq!(cluster.in_flight(0).await, 0);
        });
        let last = response.unwrap().into_inner().results.remove(2).result;
        assert!(
            matches!(last, Some(v1::put_result::Result::Response(_))),
            "{last:?}"
        );
    });
}

#[test]
fn full_bucket_accepts_only_conditional_writes_that_do_not_enlarge_it() {
    run(ClusterOptions::new(3), 9, |cluster| async move {
        cluster.wait_settled().await;
        let written = cluster
            .kv(0)
            .put(tenant_put("lease", "owner"))
            .await
            .unwrap()
            .into_inner();
        set_limits(&cluster, 0, 1).await;
        let replace = async |value: &str| {
            let put = Some(v1::PutRequest {
                context: written.context.clone(),
                ..tenant_put("lease", value)
            });
            cluster.kv(0).put_if(v1::PutIfRequest { put }).await
        };
        let rejection = replace("owner!").await.unwrap_err();
        assert_eq!(reason_of(&rejection).1, "QUOTA_EXCEEDED");
        assert!(rejection.message().contains("garbage collection"), "{rejection}");
        let renewal = replace("owner").await.unwrap().into_inner().result;
        assert!(
            matches!(renewal, Some(v1::put_if_response::Result::Written(_))),
            "{renewal:?}"
        );
        // The renewal has outdated the context.
        let lost = replace("owner!").await.unwrap().into_inner().result;
        assert!(
            matches!(lost, Some(v1::put_if_response::Result::There(_))),
            "{lost:?}"
        );
        let headers = ["if-match: *", "idempotency-key: 1"];
        assert_eq!(
            status_of(&cluster, "DELETE /v1/tenant/absent", &headers).await,
            507
        );
        assert_eq!(
            status_of(&cluster, "DELETE /v1/tenant/lease", &headers).await,
            204
        );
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
