//! Tests of a node whose certificate has expired.

use std::time::{Duration, SystemTime};

use dynamo_local::certificates::{CertificateAuthority, node_params, replace_files};
use dynamo_tls::nodes::{CERTIFICATE, CLIENTS_CA, KEY, PEERS_CA, POLICY, PUBLIC_CERTIFICATE, PUBLIC_KEY};

use super::{Operator, node_identity, single_tls_node};
use crate::harness::until;

const METRIC: &str = "dynamo_member_condition";

#[tokio::test(flavor = "multi_thread")]
async fn node_is_not_ready_until_its_expired_certificate_is_replaced() {
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = Operator::new(&[&peers], &[]);
    let cluster = single_tls_node(&operator, &peers).await;
    let install_short_certificate = || {
        let mut params = node_params().unwrap();
        params.not_after = (SystemTime::now() + Duration::from_secs(6)).into();
        operator.write_node_dir("require", &peers.sign(&params).unwrap(), &[&peers]);
    };
    install_short_certificate();
    until("the node is not ready", || async {
        // A busy node may load the certificate only after its expiry, and then rejects it.
        if cluster.metric(0, METRIC, "SecurityRejected").await == 1 {
            install_short_certificate();
        }
        let (code, body) = cluster.http(0, "/readyz").await;
        code == 503 && body.contains("its certificate has expired")
    })
    .await;
    assert_eq!(cluster.metric(0, METRIC, "\"CertificateExpired").await, 1);
    operator.write_node_dir("require", &node_identity(&peers), &[&peers]);
    until("the node is healthy", || async {
        cluster.metric(0, METRIC, "").await == 0
    })
    .await;
    assert_eq!(cluster.http(0, "/readyz").await.0, 200);
}

/// Clients that use the node's own names are not affected, and must still be routed to it.
#[tokio::test(flavor = "multi_thread")]
async fn expired_public_certificate_is_reported_and_leaves_the_node_ready() {
    let peers = CertificateAuthority::new("peers").unwrap();
    let operator = Operator::new(&[&peers], &[]);
    let cluster = single_tls_node(&operator, &peers).await;
    let dir = operator.path().join("nodes");
    let names = [POLICY, CERTIFICATE, KEY, PEERS_CA, CLIENTS_CA];
    let contents = names.map(|name| std::fs::read_to_string(dir.join(name)).unwrap());
    let mut expired = node_params().unwrap();
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    for (params, is_expired) in [(expired, 1), (node_params().unwrap(), 0)] {
        let public = peers.sign(&params).unwrap();
        let mut files: Vec<_> = names
            .into_iter()
            .zip(contents.iter().map(String::as_str))
            .collect();
        files.extend([
            (PUBLIC_CERTIFICATE, public.certificate.as_str()),
            (PUBLIC_KEY, &public.key),
        ]);
        replace_files(&dir, &files).unwrap();
        until("the condition changes", || async {
            cluster.metric(0, METRIC, "PublicCertificateExpired").await == is_expired
        })
        .await;
        assert_eq!(cluster.http(0, "/readyz").await.0, 200);
    }
}
