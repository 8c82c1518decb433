//! Tests of a `ca.crt` that also verifies the certificates of other services.

use dynamo_local::certificates::{
    CertificateAuthority, FULL_ACCESS_URI, host_params, node_params, replace_files,
};
use dynamo_proto::admin::{StatusRequest, admin_client::AdminClient};
use dynamo_tls::nodes::{CERTIFICATE, CLIENTS_CA, FULL_ACCESS, KEY, PEERS_CA, POLICY};
use tonic::Code;

use super::{Operator, error_of, single_tls_node};
use crate::harness::{channel, reason_of, until};

#[tokio::test(flavor = "multi_thread")]
async fn only_a_certificate_with_the_uri_has_full_access() {
    let company = CertificateAuthority::new("company").unwrap();
    let operator = Operator::new(&[&company], &[]);
    let cluster = single_tls_node(&operator, &company).await;
    let mut other_cluster = host_params(&["localhost"]).unwrap();
    let other_uri = format!("{FULL_ACCESS_URI}-staging").try_into().unwrap();
    other_cluster
        .subject_alt_names
        .push(rcgen::SanType::URI(other_uri));
    let status_as = async |name: &str, params| {
        let dir = operator.credentials(name, &[&company], Some(&company.sign(params).unwrap()), "");
        let mut admin = AdminClient::new(channel(cluster.node(0).admin, Some(&dir)));
        admin
            .status(StatusRequest {})
            .await
            .map(drop)
            .map_err(|status| reason_of(&status))
    };
    let (administrator, wiki) = (
        node_params().unwrap(),
        host_params(&["wiki.example.com"]).unwrap(),
    );
    let denied = Err(error_of(Code::Unauthenticated, "NO_IDENTITY"));
    assert_eq!(status_as("administrator", &administrator).await, Ok(()));
    assert_eq!(status_as("wiki", &wiki).await, denied);
    assert_eq!(status_as("staging", &other_cluster).await, denied);
    assert_eq!(cluster.status(0).await.security.unwrap().warning, "");

    let dir = operator.path().join("nodes");
    let names = [POLICY, CERTIFICATE, KEY, PEERS_CA, CLIENTS_CA];
    let contents = names.map(|name| std::fs::read_to_string(dir.join(name)).unwrap());
    let files: Vec<_> = names
        .into_iter()
        .zip(contents.iter().map(String::as_str))
        .collect();
    // The nodes would reject each other.
    replace_files(&dir, &[&files[..], &[(FULL_ACCESS, "dynamo://typo")]].concat()).unwrap();
    until("the directory is rejected", || async {
        let security = cluster.status(0).await.security.unwrap();
        security.rejected.contains("lacks the URI name dynamo://typo")
    })
    .await;

    // The directory of an earlier release keeps working.
    replace_files(&dir, &files).unwrap();
    until("the status reports the risk", || async {
        let security = cluster.status(0).await.security.unwrap();
        security.warning.contains("to the file full-access")
    })
    .await;
    assert_eq!(status_as("wiki", &wiki).await, Ok(()));
}
