//! Tests of this release's format generations. The simulator's tests cover upgrades between emulated releases.

use std::{io, net::SocketAddr};

use dynamo_core::formats::{FORMATS, FORMATS_MIN, FormatRange};
use dynamo_node::{Config, Host, Machine, Stores};
use dynamo_proto::{
    admin::{BootstrapRequest, FinishUpgradeRequest, FinishUpgradeResponse},
    peer::{GossipRequest, HandshakeRequest},
};
use tokio::net::TcpStream;
use tonic::Status;

use crate::harness::{Cluster, ClusterSpec, reason_of};

/// A host whose nodes emulate the release with these format generations.
pub(crate) struct Release(pub(crate) u32, pub(crate) u32);

impl Host for Release {
    type Listener = <Machine as Host>::Listener;

    async fn listen(&self, address: SocketAddr) -> io::Result<Self::Listener> {
        Machine.listen(address).await
    }

    fn connect(&self, address: &str) -> impl Future<Output = io::Result<TcpStream>> + Send + 'static {
        Machine.connect(address)
    }

    async fn open(&self, config: &Config) -> anyhow::Result<Stores> {
        Machine.open(config).await
    }

    fn formats(&self) -> FormatRange {
        FormatRange {
            oldest: self.0,
            newest: self.1,
        }
    }
}

pub(crate) async fn finish(
    cluster: &Cluster,
    index: usize,
    dry_run: bool,
) -> Result<FinishUpgradeResponse, Status> {
    let request = FinishUpgradeRequest { dry_run };
    let finished = cluster.admin(index).finish_upgrade(request).await;
    finished.map(tonic::Response::into_inner)
}

/// Sends a handshake and a gossip request as a node of the first release would. Returns both results.
async fn call_as_old_release(cluster: &Cluster, index: usize) -> [Result<(), String>; 2] {
    let (mut peer, mut header) = cluster.peer(index, 0);
    header.formats_read = 0;
    let header = Some(header);
    let hello = HandshakeRequest {
        header: header.clone(),
        protocol_version_min: 1,
        protocol_version_max: 1,
        state_format_version: 1,
        release: "0.1.0".into(),
        ..HandshakeRequest::default()
    };
    let gossip = GossipRequest {
        header,
        ..GossipRequest::default()
    };
    let reason = |status: Status| reason_of(&status).1;
    [
        peer.handshake(hello).await.map(drop).map_err(reason),
        peer.gossip(gossip).await.map(drop).map_err(reason),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_rejects_older_releases_whatever_its_bootstrap_flags() {
    for (upgrade_finished, upgrade_finished_if_current, generation) in [
        (false, false, FORMATS_MIN),
        (false, true, FORMATS),
        (true, false, FORMATS),
    ] {
        let mut cluster = Cluster::unassigned(ClusterSpec::fast(3, 0)).await;
        let request = BootstrapRequest {
            upgrade_finished,
            upgrade_finished_if_current,
            ..cluster.bootstrap_request()
        };
        cluster.form(request).await;
        cluster.restart_node(2).await;
        cluster.wait_ready().await;
        for index in 0..3 {
            let (status, is_finished) = (cluster.status(index).await, generation == FORMATS);
            assert_eq!(
                (status.formats_written, status.upgrade_unfinished),
                (generation, !is_finished)
            );
            assert_eq!(
                finish(&cluster, index, true).await.unwrap().was_finished,
                is_finished
            );
            let rejected = [(); 2].map(|()| Err("UNSUPPORTED_PROTOCOL".to_owned()));
            assert_eq!(call_as_old_release(&cluster, index).await, rejected);
        }
    }
}
