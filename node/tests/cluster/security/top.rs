//! `Top` shows a key only to callers who may read its bucket, and `SlowRequests` lists rejected requests.

use dynamo_local::certificates::CertificateAuthority;
use dynamo_proto::{
    admin::{SlowRequestsRequest, TopRequest, diagnostics_client::DiagnosticsClient},
    v1::{self, key_value_client::KeyValueClient},
};
use serde_json::json;
use tokio::net::TcpStream;

use super::{Operator, node_identity, with_token};
use crate::{
    harness::{Cluster, ClusterSpec, channel, reason_of},
    http::send_on,
};

#[tokio::test(flavor = "multi_thread")]
async fn top_hides_the_keys_of_unreadable_buckets_and_ignores_those_of_denied_requests() {
    let ca = CertificateAuthority::new("peers").unwrap();
    let grants = [
        json!({"serviceAccount": "web", "write": ["carts", "sessions"]}),
        json!({"serviceAccount": "on-call", "admin": ["*"], "read": ["carts"]}),
    ];
    let operator = Operator::new(&[&ca], &grants);
    operator.write_node_dir("require", &node_identity(&ca), &[&ca]);
    let cluster = Cluster::start(ClusterSpec {
        security: Some(operator.path()),
        ..ClusterSpec::new(3, 3)
    })
    .await;
    let anonymous = operator.credentials("anonymous", &[&ca], None, "");
    let (web, on_call) = (operator.token("web", 600), operator.token("on-call", 600));
    let mut kv = KeyValueClient::new(channel(cluster.node(0).client, Some(&anonymous)));
    for (bucket, bytes) in [("denied", 30), ("sessions", 20), ("carts", 10)] {
        let put = v1::PutRequest {
            bucket: bucket.to_owned(),
            key: "secret".into(),
            value: vec![0; bytes].into(),
            ..v1::PutRequest::default()
        };
        assert_eq!(kv.put(with_token(put, &web)).await.is_ok(), bucket != "denied");
    }

    let mut diagnostics = DiagnosticsClient::new(channel(cluster.node(1).admin, Some(&anonymous)));
    let denied = diagnostics.top(with_token(TopRequest::default(), &web)).await;
    assert_eq!(reason_of(&denied.unwrap_err()).1, "NOT_GRANTED");
    let top = diagnostics.top(with_token(TopRequest::default(), &on_call)).await;
    let keys = top.unwrap().into_inner().large_keys.into_iter();
    let keys: Vec<_> = keys.map(|entry| (entry.bucket, entry.key)).collect();
    assert_eq!(
        keys,
        [("sessions".into(), None), ("carts".into(), Some("secret".into()))]
    );

    let query = SlowRequestsRequest {
        only_failed: true,
        ..SlowRequestsRequest::default()
    };
    let failed = diagnostics.slow_requests(with_token(query, &on_call)).await;
    let failed = failed.unwrap().into_inner().requests.into_iter();
    let failed: Vec<_> = failed
        .map(|request| [request.member_id, request.bucket, request.client, request.result].join(" "))
        .collect();
    assert_eq!(
        failed,
        [format!("{} denied shop/web NOT_GRANTED", Cluster::id(0))]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_requests_include_requests_rejected_before_admission() {
    let ca = CertificateAuthority::new("peers").unwrap();
    let operator = Operator::new(&[&ca], &[]);
    operator.write_node_dir("guard", &node_identity(&ca), &[&ca]);
    let cluster = Cluster::start(ClusterSpec {
        security: Some(operator.path()),
        ..ClusterSpec::fast(1, 1).with_factor(1)
    })
    .await;
    let put = |bucket: &str| v1::PutRequest {
        bucket: bucket.to_owned(),
        key: "key".into(),
        context: "context".into(),
        ..v1::PutRequest::default()
    };
    let mut kv = cluster.kv(0);
    let with_context = v1::OverwriteRequest {
        put: Some(put("overwrite")),
        ..v1::OverwriteRequest::default()
    };
    kv.overwrite(with_context).await.unwrap_err();
    kv.put_if(v1::PutIfRequest::default()).await.unwrap_err();
    let requests = vec![put("batch"); 101];
    kv.batch_put(v1::BatchPutRequest { requests }).await.unwrap_err();
    let stream = TcpStream::connect(cluster.node(0).client).await.unwrap();
    assert_eq!(send_on(stream, "DELETE /v1/http/key", b"").await.status, 401);

    let mut diagnostics = DiagnosticsClient::new(cluster.channel(0, cluster.node(0).admin));
    let query = SlowRequestsRequest {
        only_failed: true,
        ..SlowRequestsRequest::default()
    };
    let failed = diagnostics.slow_requests(query).await;
    let failed = failed.unwrap().into_inner().requests.into_iter();
    let mut failed: Vec<_> = failed
        .map(|request| [request.bucket, request.operation, request.result].join(" "))
        .collect();
    failed.sort();
    let expected = [
        "batch put INVALID_ARGUMENT",
        "default put INVALID_ARGUMENT",
        "http delete NO_IDENTITY",
        "overwrite put INVALID_ARGUMENT",
    ];
    assert_eq!(failed, expected);
}
