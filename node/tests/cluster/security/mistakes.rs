//! Tests of a forgotten security directory, and of a certificate for the wrong name.

use dynamo_local::certificates::CertificateAuthority;
use dynamo_test_support::within_deadline;

use super::{Operator, node_identity, single_tls_node};
use crate::harness::{Cluster, ClusterSpec};

#[tokio::test(flavor = "multi_thread")]
async fn member_of_a_tls_cluster_does_not_start_without_its_security_directory() {
    let peers = CertificateAuthority::new("nodes").unwrap();
    let operator = Operator::new(&[&peers], &[]);
    let mut cluster = single_tls_node(&operator, &peers).await;
    cluster.stop_node(0).await;
    let config = dynamo_node::Config {
        data_dir: cluster.dir(0).to_owned(),
        ..dynamo_node::Config::default()
    };
    let error = dynamo_node::start(config).await.err().unwrap().to_string();
    assert!(
        error.starts_with("cannot start without --security-dir"),
        "{error}"
    );
}

/// The previous release writes no marker file.
#[tokio::test(flavor = "multi_thread")]
async fn member_without_a_marker_does_not_run_in_plaintext_if_its_peers_require_tls() {
    let peers = CertificateAuthority::new("nodes").unwrap();
    let operator = Operator::new(&[&peers], &[]);
    operator.write_node_dir("require", &node_identity(&peers), &[&peers]);
    let spec = ClusterSpec {
        security: Some(operator.path()),
        ..ClusterSpec::fast(2, 1).with_factor(2)
    };
    let mut cluster = Cluster::start(spec).await;
    cluster.stop_node(0).await;
    std::fs::remove_file(cluster.dir(0).join("requires-tls")).unwrap();
    let any_port = ([127, 0, 0, 1], 0).into();
    let config = dynamo_node::Config {
        data_dir: cluster.dir(0).to_owned(),
        listen: dynamo_node::config::ListenConfig {
            client: any_port,
            peer: any_port,
            admin: any_port,
            http: any_port,
        },
        ..dynamo_node::Config::default()
    };
    let error = dynamo_node::start(config.clone())
        .await
        .err()
        .unwrap()
        .to_string();
    assert!(
        error.starts_with("cannot start without --security-dir: the member at"),
        "{error}"
    );

    // In an upgrade with a full stop, the first node starts before its peers.
    cluster.keep_ports = true;
    cluster.stop_node(1).await;
    let mut node = dynamo_node::start(config).await.unwrap();
    cluster.start_node(1).await;
    let reason = within_deadline("the node stops", node.wait_for_exit_reason()).await;
    assert!(format!("{reason:?}").contains("requires TLS"), "{reason:?}");
    assert!(!cluster.dir(0).join("allows-plaintext").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn status_warns_of_a_certificate_that_lacks_the_advertised_name() {
    let peers = CertificateAuthority::new("nodes").unwrap();
    let operator = Operator::new(&[&peers], &[]);
    operator.write_node_dir("require", &node_identity(&peers), &[&peers]);
    let spec = ClusterSpec {
        security: Some(operator.path()),
        configure: |config| config.advertise_host = "n1.invalid".to_owned(),
        ..ClusterSpec::fast(1, 1).with_factor(1)
    };
    let warning = Cluster::unassigned(spec)
        .await
        .status(0)
        .await
        .security
        .unwrap()
        .warning;
    assert!(
        warning.contains("not valid for the advertised name n1.invalid"),
        "{warning}"
    );
}
