//! Tests that the HTTP API enforces the same TLS, tokens and grants as gRPC.

use std::{path::Path, sync::Arc};

use dynamo_local::certificates::CertificateAuthority;
use dynamo_node::config::UiMode;
use dynamo_tls::Credentials;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::{Operator, node_identity};
use crate::{
    harness::{Cluster, ClusterSpec, until_ok},
    http::send_on,
};

#[tokio::test(flavor = "multi_thread")]
async fn http_authenticates_callers_by_token_or_certificate() {
    let peers = CertificateAuthority::new("peers").unwrap();
    let grants = [json!({"serviceAccount": "writer", "write": ["carts"]})];
    let operator = Operator::new(&[&peers], &grants);
    operator.write_node_dir("require", &node_identity(&peers), &[&peers]);
    let spec = ClusterSpec {
        security: Some(operator.path()),
        configure_node: |_, config| config.cors.allowed_origins = vec!["https://app.example".to_owned()],
        ..ClusterSpec::fast(1, 1).with_factor(1)
    };
    let cluster = Cluster::start(spec).await;
    let connect = || async { TcpStream::connect(cluster.node(0).client).await.unwrap() };
    let send = async |dir: &Path, line: &str, body: &str| {
        let mut tls = Arc::unwrap_or_clone(Arc::clone(Credentials::read(dir).unwrap().tls()));
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let stream = dynamo_tls::connect(&Arc::new(tls), "localhost", connect().await).await;
        send_on(stream.unwrap(), line, body.as_bytes()).await
    };
    let anonymous = operator.credentials("nobody", &[&peers], None, "");
    let user = operator.path().join("user");
    let plain = send_on(connect().await, "GET /v1/carts/alice", b"").await;
    assert_eq!(plain.status_and_reason(), (403, "TLS_REQUIRED"));
    for line in [
        "GET /v1/carts/alice",
        "GET /v1/carts",
        "GET /v1/carts?watch",
        "PUT /v1/carts/alice",
        "DELETE /v1/carts/alice",
        "PUT /v1/carts?conflict=lww",
        "DELETE /v1/carts?policy",
    ] {
        assert_eq!(
            send(&anonymous, line, "").await.status_and_reason(),
            (401, "NO_IDENTITY"),
            "{line}"
        );
    }
    let token = format!("authorization: Bearer {}", operator.token("writer", 3600));
    for value in ["old", "new"] {
        assert_eq!(
            send(&anonymous, &format!("PUT /v1/carts/alice\n{token}"), value)
                .await
                .status,
            204
        );
    }
    // Conditional writes need read access, because a failed condition reveals the value.
    for line in [
        "GET /v1/carts/alice",
        "PUT /v1/carts/alice\nif-none-match: *",
        "DELETE /v1/carts/alice\nif-match: AAAA",
        "PUT /v1/other/alice",
    ] {
        let response = send(&anonymous, &format!("{line}\n{token}"), "").await;
        assert_eq!(response.status_and_reason(), (403, "NOT_GRANTED"), "{line}");
    }
    let with_host = send(&user, "GET /v1/carts/alice\nhost: store.example.net", "").await;
    assert_eq!(with_host.status_and_body(), (200, "new"));
    let foreign = send(
        &user,
        "GET /v1/carts/alice\norigin: https://elsewhere.example",
        "",
    )
    .await;
    assert_eq!(foreign.status_and_reason(), (403, "FOREIGN_SITE"));

    // A listed origin passes the preflight without credentials, but gains no rights.
    for (request, status) in [
        (
            "OPTIONS /v1/carts/alice\naccess-control-request-method: PUT".to_owned(),
            204,
        ),
        ("PUT /v1/carts/alice".to_owned(), 401),
        (format!("GET /v1/carts/alice\n{token}"), 403),
        (format!("PUT /v1/carts/alice\n{token}"), 204),
    ] {
        let response = send(&anonymous, &format!("{request}\norigin: https://app.example"), "").await;
        let allowed = response.header("access-control-allow-origin");
        assert_eq!(
            (response.status, allowed),
            (status, "https://app.example"),
            "{request}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn page_lists_no_buckets_with_tls() {
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = Operator::new(&[&peers], &[]);
    operator.write_node_dir("require", &node_identity(&peers), &[&peers]);
    let spec = ClusterSpec {
        security: Some(operator.path()),
        ..ClusterSpec::fast(1, 1).with_factor(1)
    };
    let cluster = Cluster::start(spec).await;
    for (line, status, text) in [
        ("GET /ui/v1/cluster", 200, r#""tls":true"#),
        ("GET /ui/v1/buckets", 403, "while TLS is on"),
        ("POST /ui/v1/buckets", 403, "while TLS is on"),
    ] {
        let stream = TcpStream::connect(cluster.node(0).http).await.unwrap();
        let response = send_on(stream, line, b"").await;
        assert_eq!(response.status, status, "{line}");
        assert!(response.status_and_body().1.contains(text), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn page_names_no_busy_key_bucket_or_client_with_tls() {
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = Operator::new(&[&peers], &[json!({"everyone": true, "write": ["carts"]})]);
    operator.write_node_dir("guard", &node_identity(&peers), &[&peers]);
    let spec = ClusterSpec {
        security: Some(operator.path()),
        configure_node: |_, config| config.ui.mode = UiMode::Values,
        ..ClusterSpec::fast(1, 1).with_factor(1)
    };
    let cluster = Cluster::start(spec).await;
    let node = cluster.node(0);
    let top = until_ok("the puts are reported", async || {
        for _ in 0..20 {
            let stream = TcpStream::connect(node.client).await.unwrap();
            assert_eq!(send_on(stream, "PUT /v1/carts/alice", b"milk").await.status, 204);
        }
        let stream = TcpStream::connect(node.http).await.unwrap();
        let response = send_on(stream, "GET /ui/v1/top", b"").await;
        let top: Value = serde_json::from_str(response.status_and_body().1).unwrap();
        if top["nodes"][0]["requests_per_second"].as_f64() > Some(0.0) {
            Ok(top.to_string())
        } else {
            Err(top.to_string())
        }
    })
    .await;
    for name in ["alice", "hash", "carts", "127.0.0.1"] {
        assert!(!top.contains(name), "{top}");
    }
}
