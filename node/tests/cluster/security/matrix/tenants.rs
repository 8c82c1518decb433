//! The share of the policies, and the buckets and usage that a tenant with a prefix grant can see.

use std::sync::Arc;

use dynamo_local::certificates::CertificateAuthority;
use dynamo_proto::{
    admin::{
        DeleteBucketPolicyRequest, ListBucketsRequest, SlowRequestsRequest, admin_client::AdminClient,
        diagnostics_client::DiagnosticsClient,
    },
    v1::{self, key_value_client::KeyValueClient},
};
use dynamo_tls::Credentials;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::rows::set_bucket;
use crate::{
    harness::{Cluster, ClusterSpec, channel, until},
    http::send_on,
    security::{Operator, node_identity, put, single_tls_node, with_token},
};

fn two_tenants(peers: &CertificateAuthority) -> Operator {
    let grants = [
        json!({"serviceAccount": "a", "read": ["a-*"], "write": ["a-*"], "admin": ["a-*"]}),
        json!({"serviceAccount": "b", "admin": ["b-*"]}),
    ];
    Operator::new(&[peers], &grants)
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_cannot_use_up_the_policies() {
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = two_tenants(&peers);
    let cluster = single_tls_node(&operator, &peers).await;
    let credentials = operator.credentials("anonymous", &[&peers], None, "");
    let mut admin = AdminClient::new(channel(cluster.node(0).admin, Some(&credentials)));
    let (tenant, other) = (operator.token("a", 3600), operator.token("b", 3600));
    let set = |bucket: &str, token: &str| with_token(set_bucket(bucket, None), token);
    for number in 0..500 {
        admin
            .set_bucket(set(&format!("a-{number}"), &tenant))
            .await
            .unwrap();
    }
    let ensure = v1::EnsureBucketRequest {
        bucket: "a-new".to_owned(),
        conflict: v1::ensure_bucket_request::Conflict::Lww.into(),
        ttl_ms: 0,
    };
    let mut kv = KeyValueClient::new(channel(cluster.node(0).client, Some(&credentials)));
    for status in [
        admin.set_bucket(set("a-new", &tenant)).await.unwrap_err(),
        kv.ensure_bucket(with_token(ensure, &tenant)).await.unwrap_err(),
    ] {
        assert!(
            status.message().contains("already cover 500 policies"),
            "{status}"
        );
    }
    admin.set_bucket(set("a-0", &tenant)).await.unwrap();
    admin.set_bucket(set("b-0", &other)).await.unwrap();
    cluster
        .admin(0)
        .set_bucket(set_bucket("a-new", None))
        .await
        .unwrap();

    let delete = DeleteBucketPolicyRequest {
        name: "b-0".to_owned(),
        force: true,
    };
    admin
        .delete_bucket_policy(with_token(delete, &tenant))
        .await
        .unwrap_err();
    let mut diagnostics = DiagnosticsClient::new(cluster.channel(0, cluster.node(0).admin));
    let query = SlowRequestsRequest {
        bucket: "b-0".to_owned(),
        ..SlowRequestsRequest::default()
    };
    let logged = diagnostics
        .slow_requests(query)
        .await
        .unwrap()
        .into_inner()
        .requests;
    let logged: Vec<_> = logged
        .into_iter()
        .map(|request| [request.operation, request.client, request.result].join(" "))
        .collect();
    assert_eq!(logged, ["policy shop/a NOT_GRANTED"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_lists_its_buckets_without_a_policy_on_every_node() {
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = two_tenants(&peers);
    operator.write_node_dir("require", &node_identity(&peers), &[&peers]);
    let spec = ClusterSpec {
        security: Some(operator.path()),
        ..ClusterSpec::fast(2, 1).with_factor(1)
    };
    let cluster = Cluster::start(spec).await;
    for bucket in ["a-new", "b-new"] {
        cluster.put_ok(0, put(bucket)).await;
    }
    let credentials = operator.credentials("anonymous", &[&peers], None, "");
    let token = operator.token("a", 3600);
    // Only one of the nodes stores the key.
    for node in 0..2 {
        until("the bucket is listed", || async {
            let mut admin = AdminClient::new(channel(cluster.node(node).admin, Some(&credentials)));
            let listed = admin
                .list_buckets(with_token(ListBucketsRequest {}, &token))
                .await;
            listed.unwrap().into_inner().stored_buckets == ["a-new"]
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_page_shows_only_the_callers_limits_and_only_over_tls() {
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = two_tenants(&peers);
    let cluster = single_tls_node(&operator, &peers).await;
    for bucket in ["a-main", "b-main"] {
        let request = set_bucket(bucket, Some((50, 4096)));
        cluster.admin(0).set_bucket(request).await.unwrap();
    }
    let credentials = operator.credentials("anonymous", &[&peers], None, "");
    let connect = || async { TcpStream::connect(cluster.node(0).client).await.unwrap() };
    let send = async |head: &str| {
        let mut tls = Arc::unwrap_or_clone(Arc::clone(Credentials::read(&credentials).unwrap().tls()));
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let stream = dynamo_tls::connect(&Arc::new(tls), "localhost", connect().await).await;
        send_on(stream.unwrap(), head, b"").await
    };
    let page = send("GET /ui/usage/").await;
    assert!(
        page.header("content-security-policy")
            .contains("script-src 'self'")
    );
    assert_eq!(send_on(connect().await, "GET /ui/usage/", b"").await.status, 404);

    let head = format!(
        "GET /ui/v1/usage\nauthorization: Bearer {}",
        operator.token("a", 3600)
    );
    let usage = || async {
        let response = send(&head).await;
        serde_json::from_str::<Value>(response.status_and_body().1).unwrap()
    };
    let idle = json!({
        "quota": {"bytes": 4096, "used_bytes": 0}, "rate_limit": 50, "requests_per_second": 0.0,
        "rejected": {},
    });
    assert_eq!(usage().await, json!({"a-main": idle}));
    cluster.put_ok(0, put("a-new")).await;
    until("a bucket that shares the limits is included", || async {
        let row = usage().await["a-main"].clone();
        row["quota"]["used_bytes"].as_u64() > Some(0) && row["requests_per_second"].as_f64() > Some(0.0)
    })
    .await;
}
