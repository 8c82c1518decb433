//! Tests that the region port serves only regions, and that a region's certificate opens nothing else.

use std::{net::SocketAddr, path::Path};

use dynamo_local::certificates::replace_files;
use dynamo_proto::{
    admin::{StatusRequest, admin_client::AdminClient},
    peer::{HandshakeRequest, RegionRequest, peer_client::PeerClient, region_client::RegionClient},
    v1::key_value_client::KeyValueClient,
};
use dynamo_tls::{Credentials, TlsRejection, find_rejection, regions::SERVER_NAME};
use futures::TryFutureExt as _;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::{Code, transport::Channel};

use super::site::{Site, configure, spec};
use crate::harness::{channel, get, reason_of};

/// Opens a channel to a region port with the credentials in `dir`.
async fn connect(address: SocketAddr, dir: &Path) -> Result<Channel, Option<TlsRejection>> {
    let tls = std::sync::Arc::clone(Credentials::read(dir).unwrap().tls());
    let connect = move |_| {
        let tls = tls.clone();
        let connected = async move {
            let stream = TcpStream::connect(address).await?;
            let mut stream = dynamo_tls::connect(&tls, SERVER_NAME, stream).await?;
            // The server sends its HTTP/2 preface, or an alert, once it has checked the client's certificate.
            tokio::io::AsyncBufReadExt::fill_buf(&mut stream).await?;
            std::io::Result::Ok(stream)
        };
        connected.map_ok(TokioIo::new)
    };
    let connected = Channel::from_static("http://region")
        .connect_with_connector(tower::service_fn(connect))
        .await;
    connected.map_err(|error| find_rejection(&error))
}

#[tokio::test(flavor = "multi_thread")]
async fn region_port_and_region_certificate_work_only_with_each_other() {
    let eu = Site::start("eu", &["eu"], spec(1, configure).with_factor(1)).await;
    let (node, port) = (eu.node(0), eu.node(0).region.unwrap());
    let read = |dir: &str, name: &str| std::fs::read_to_string(eu.path(dir).join(name)).unwrap();
    let credentials = |name: &str, ca: &str, identity: &[&str]| {
        let names = ["ca.crt", "tls.crt", "tls.key"].into_iter();
        let files: Vec<_> = names
            .zip([ca].into_iter().chain(identity.iter().copied()))
            .collect();
        replace_files(&eu.path(name), &files).unwrap();
        eu.path(name)
    };
    let region_identity = [eu.keys.client.certificate.as_str(), &eu.keys.client.key];

    for dir in [
        credentials("anonymous", &eu.keys.ca, &[]),
        credentials(
            "client",
            &eu.keys.ca,
            &[&read("user", "tls.crt"), &read("user", "tls.key")],
        ),
        credentials(
            "node",
            &eu.keys.ca,
            &[&read("nodes", "tls.crt"), &read("nodes", "tls.key")],
        ),
    ] {
        let rejection = connect(port, &dir).await.unwrap_err();
        assert!(
            matches!(rejection, Some(TlsRejection::ClientCertificate(_))),
            "{dir:?}: {rejection:?}"
        );
    }
    let plaintext = RegionClient::new(channel(port, None))
        .call(RegionRequest::default())
        .await;
    assert_eq!(
        reason_of(&plaintext.unwrap_err()).1,
        "",
        "the connection is closed"
    );

    let as_region = connect(port, &credentials("region", &eu.keys.ca, &region_identity))
        .await
        .unwrap();
    let empty = RegionClient::new(as_region.clone())
        .call(RegionRequest::default())
        .await;
    assert_eq!(empty.unwrap_err().code(), Code::InvalidArgument);
    let peer = PeerClient::new(as_region.clone())
        .handshake(HandshakeRequest::default())
        .await;
    let kv = KeyValueClient::new(as_region).get(get("key")).await;
    assert_eq!(
        [peer.unwrap_err().code(), kv.unwrap_err().code()],
        [Code::Unimplemented; 2]
    );

    // Not even the grant to everyone applies.
    let dir = credentials("elsewhere", &read("user", "ca.crt"), &region_identity);
    let kv = KeyValueClient::new(channel(node.client, Some(&dir)))
        .get(get("key"))
        .await;
    let admin = AdminClient::new(channel(node.admin, Some(&dir)))
        .status(StatusRequest {})
        .await;
    for status in [kv.unwrap_err(), admin.unwrap_err()] {
        assert_eq!(reason_of(&status), (Code::PermissionDenied, "NOT_GRANTED".into()));
    }
    let peer = PeerClient::new(channel(node.peer, Some(&dir)))
        .handshake(HandshakeRequest::default())
        .await;
    assert_eq!(reason_of(&peer.unwrap_err()).1, "", "the handshake fails");
}
