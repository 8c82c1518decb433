//! The value in the reply to an update is a read.

use dynamo_local::certificates::CertificateAuthority;
use dynamo_proto::v1::{self, key_value_client::KeyValueClient};
use serde_json::json;
use tonic::Code;

use super::{Operator, error_of, single_tls_node, with_token};
use crate::harness::{channel, reason_of};

#[tokio::test(flavor = "multi_thread")]
async fn update_returns_its_value_only_with_a_read_grant() {
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = Operator::new(
        &[&peers],
        &[
            json!({"serviceAccount": "counter", "write": ["visits"]}),
            json!({"serviceAccount": "keeper", "read": ["visits"], "write": ["visits"], "admin": ["visits"]}),
        ],
    );
    let cluster = single_tls_node(&operator, &peers).await;
    let anonymous = operator.credentials("nobody", &[&peers], None, "");
    let mut kv = KeyValueClient::new(channel(cluster.node(0).client, Some(&anonymous)));
    let [counter, keeper] = ["counter", "keeper"].map(|account| operator.token(account, 3600));
    let bucket = v1::EnsureBucketRequest {
        bucket: "visits".into(),
        conflict: v1::ensure_bucket_request::Conflict::Counter.into(),
        ttl_ms: 0,
    };
    kv.ensure_bucket(with_token(bucket, &keeper)).await.unwrap();
    let add = |return_value| v1::UpdateRequest {
        bucket: "visits".into(),
        key: "home".into(),
        operation: Some(v1::update_request::Operation::Increment(1)),
        return_value,
        ..v1::UpdateRequest::default()
    };

    kv.update(with_token(add(false), &counter)).await.unwrap();
    let status = kv.update(with_token(add(true), &counter)).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        error_of(Code::PermissionDenied, "NOT_GRANTED")
    );
    let requests = vec![v1::Request {
        request: Some(v1::request::Request::Update(add(true))),
        ..v1::Request::default()
    }];
    let message = futures::stream::iter([v1::Requests { requests }]);
    let stream = futures::StreamExt::chain(message, futures::stream::pending());
    let mut responses = kv.serve(with_token(stream, &counter)).await.unwrap().into_inner();
    let response = responses.message().await.unwrap().unwrap().responses.remove(0);
    assert!(
        matches!(&response.response, Some(v1::response::Response::Error(error)) if error.reason == "NOT_GRANTED"),
        "{response:?}"
    );

    let reply = kv.update(with_token(add(true), &keeper)).await.unwrap();
    let value = reply.into_inner().typed.unwrap().value;
    assert_eq!(value, Some(v1::typed_value::Value::Counter(2)));
}
