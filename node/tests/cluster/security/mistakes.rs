//! Tests of a forgotten security directory, and of a certificate for the wrong name.

use dynamo_core::formats::FORMATS_MIN;
use dynamo_local::certificates::CertificateAuthority;
use dynamo_proto::{
    admin::{StatusRequest, admin_client::AdminClient},
    health,
    v1::{GetRequest, key_value_client::KeyValueClient},
};
use dynamo_test_support::{until, until_ok, within_deadline};
use futures::FutureExt as _;

use super::{Operator, node_identity, single_tls_node};
use crate::{
    harness::{Cluster, ClusterSpec, count, get},
    upgrade::Release,
};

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

#[tokio::test(flavor = "multi_thread")]
async fn members_without_a_marker_do_not_run_in_plaintext_if_a_peer_requires_tls() {
    Box::pin(upgrade_without_security_directories(false)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_in_plaintext_do_not_keep_a_tls_member_from_raising_its_store() {
    Box::pin(upgrade_without_security_directories(true)).await;
}

/// Earlier releases write no marker file. With `is_older`, the stores also have an older format generation.
async fn upgrade_without_security_directories(is_older: bool) {
    let peers = CertificateAuthority::new("nodes").unwrap();
    let operator = Operator::new(&[&peers], &[]);
    operator.write_node_dir("require", &node_identity(&peers), &[&peers]);
    let mut spec = ClusterSpec {
        security: Some(operator.path()),
        ..ClusterSpec::fast(3, 1)
    };
    let start_current = spec.start;
    if is_older {
        spec.start =
            |config| dynamo_node::start_on(Release(FORMATS_MIN - 1, FORMATS_MIN - 1), config).boxed();
    }
    let mut cluster = Cluster::start(spec).await;
    cluster.spec.start = start_current;
    cluster.keep_ports = true;
    let any_port = ([127, 0, 0, 1], 0).into();
    let configs = [0, 1].map(|index| dynamo_node::Config {
        data_dir: cluster.dir(index).to_owned(),
        listen: dynamo_node::config::ListenConfig {
            client: any_port,
            peer: cluster.node(index).peer,
            admin: any_port,
            http: any_port,
        },
        ..dynamo_node::Config::default()
    });
    let start_without_marker = async |index: usize| {
        let marker = configs[index].data_dir.join("requires-tls");
        if marker.exists() {
            std::fs::remove_file(marker).unwrap();
        }
        // The tasks of a stopped node may briefly hold its store or its port.
        let start = async || match dynamo_node::start(configs[index].clone()).await {
            Err(error) if !error.to_string().contains("--security-dir") => Err(error.to_string()),
            result => Ok(result),
        };
        until_ok("the node opens its store", start).await
    };
    cluster.stop_node(0).await;
    let error = start_without_marker(0).await.err().unwrap().to_string();
    let expected = if is_older {
        "cannot check the release of the running member at"
    } else {
        "cannot start without --security-dir: the member at"
    };
    assert!(error.starts_with(expected), "{error}");

    // In an upgrade with a full stop, two nodes with the same mistake start before the third.
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    let first = start_without_marker(0).await.unwrap();
    // The wait for a peer to confirm the store times out, but the node must still serve nothing.
    let admin = AdminClient::connect(format!("http://{}", first.admin))
        .await
        .unwrap();
    let has_timed_out = async || {
        let status = admin.clone().status(StatusRequest {}).await.unwrap();
        let names = health::names(status.get_ref());
        names.iter().all(|name| name != "Confirming" && name != "NoRing")
    };
    until("the wait for a peer times out", has_timed_out).await;
    let mut kv = KeyValueClient::connect(format!("http://{}", first.client))
        .await
        .unwrap();
    let request = GetRequest {
        r: count(1),
        ..get("secret")
    };
    let error = kv.get(request).await.unwrap_err();
    assert!(error.message().contains("or pass --security-dir"), "{error}");
    let nodes = [first, start_without_marker(1).await.unwrap()];
    cluster.start_node(2).await;
    for (index, node) in nodes.into_iter().enumerate() {
        let result = within_deadline("the node stops", node.run_until(std::future::pending())).await;
        let error = result.unwrap_err().to_string();
        assert!(error.contains("requires TLS"), "{error}");
        assert!(cluster.dir(index).join("requires-tls").exists());
    }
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
