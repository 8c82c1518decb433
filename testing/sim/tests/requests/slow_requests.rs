//! A slow or failed HTTP request leaves exactly one record, whichever of its steps is the cause.

use dynamo_proto::admin::{SlowRequest, SlowRequestsRequest, diagnostics_client::DiagnosticsClient};
use dynamo_sim::host;

use super::{
    cancellation::{hold_peer_traffic, long_peer_timeout, release_peer_traffic},
    harness::{ClusterOptions, channel, run},
};

/// Returns node 0's only record of a request for `bucket`.
async fn only_record(bucket: &str) -> SlowRequest {
    let query = SlowRequestsRequest {
        bucket: bucket.to_owned(),
        ..SlowRequestsRequest::default()
    };
    let response = DiagnosticsClient::new(channel(0, 7702))
        .slow_requests(query)
        .await;
    let mut requests = response.unwrap().into_inner().requests;
    assert_eq!(requests.len(), 1, "{bucket}: {requests:?}");
    requests.remove(0)
}

#[test]
fn invalid_http_requests_are_recorded_once() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        for (request, bucket, operation) in [
            ("GET /v1/parameter/key?r=x", "parameter", "get"),
            ("POST /v1/body/key", "body", "update"),
            // The coordinator rejects this request, and not the HTTP layer.
            ("PUT /v1/quorum/key?w=5", "quorum", "put"),
        ] {
            let response = cluster.http(0, 7700, request).await;
            assert!(response.starts_with("HTTP/1.1 400"), "{response}");
            let record = only_record(bucket).await;
            assert_eq!(record.operation, operation);
            assert!(
                response.contains(&format!("dynamo-reason: {}\r\n", record.result)),
                "{record:?}"
            );
        }
        assert_eq!(cluster.metric(0, "dynamo_bucket_errors_total").await, 3);
    });
}

#[test]
fn http_put_whose_read_fails_is_recorded_with_its_replicas() {
    run(long_peer_timeout(3), 2, |cluster| async move {
        cluster.wait_settled().await;
        hold_peer_traffic();
        let response = cluster.http(0, 7700, "PUT /v1/carts/key").await;
        assert!(response.starts_with("HTTP/1.1 504"), "{response}");
        release_peer_traffic();
        let record = only_record("carts").await;
        assert_eq!([record.operation, record.result], ["put", "READ_TIMED_OUT"]);
        assert_eq!(record.replicas.len(), 2);
        let metrics = cluster.http(0, 9700, "GET /metrics").await;
        assert!(
            metrics.contains("dynamo_bucket_errors_total{bucket=\"carts\"} 1\n"),
            "{metrics}"
        );
    });
}

#[test]
fn http_put_whose_read_is_slow_is_recorded_and_counted_once() {
    run(long_peer_timeout(3), 3, |cluster| async move {
        cluster.wait_settled().await;
        hold_peer_traffic();
        let release = async {
            host::sleep(300).await;
            release_peer_traffic();
        };
        let (response, ()) = tokio::join!(cluster.http(0, 7700, "PUT /v1/carts/key"), release);
        assert!(response.starts_with("HTTP/1.1 204"), "{response}");
        let record = only_record("carts").await;
        assert!(
            record.result == "OK" && record.replicas[0].wait_us > 250_000,
            "{record:?}"
        );
        assert_eq!(cluster.metric(0, "dynamo_bucket_requests_total").await, 1);
    });
}
