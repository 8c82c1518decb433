//! Fault injection tests with real nodes in one process: cut and slow links, full disks
//! and failing reads. The module `namespaces` runs node processes instead, and needs root.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "tests")]

#[path = "../cluster/harness.rs"]
#[allow(dead_code, reason = "the other test target uses all of it")]
mod harness;

mod disks;

mod network;

mod lost_records;

mod retries;

#[path = "../namespaces/mod.rs"]
mod namespaces;

use dynamo_proto::fault::{DropKeyRequest, PeerFault, SetRequest, fault_client::FaultClient};
use harness::Cluster;

/// Replaces the injected faults of node `index`.
async fn set_faults(cluster: &Cluster, index: usize, faults: SetRequest) {
    let address = format!("http://{}", cluster.node(index).admin);
    let mut client = FaultClient::connect(address).await.unwrap();
    client.set(faults).await.unwrap();
}

/// Clears all injected faults on all running nodes.
async fn heal(cluster: &Cluster) {
    for index in cluster.running() {
        set_faults(cluster, index, SetRequest::default()).await;
    }
}

/// Returns a request that applies `fault` to a node's traffic with each of `others`.
fn peer_faults(others: impl IntoIterator<Item = usize>, fault: &PeerFault) -> SetRequest {
    let peers = others.into_iter().map(|other| PeerFault {
        member_id: Cluster::id(other),
        ..fault.clone()
    });
    SetRequest {
        peers: peers.collect(),
        ..SetRequest::default()
    }
}

/// Returns a fault that drops outgoing requests.
fn cut() -> PeerFault {
    PeerFault {
        drop_requests: true,
        ..PeerFault::default()
    }
}

/// Silently drops a node's record of `key`. Returns true if there was one.
async fn drop_key(cluster: &Cluster, index: usize, key: &str) -> bool {
    let address = format!("http://{}", cluster.node(index).admin);
    let mut client = FaultClient::connect(address).await.unwrap();
    let request = DropKeyRequest {
        bucket: String::new(),
        key: bytes::Bytes::copy_from_slice(key.as_bytes()),
    };
    client.drop_key(request).await.unwrap().into_inner().dropped
}
