//! Clusters whose nodes run in the test's process.
//!
//! The node's tests pass the node in as a [`NodeRunner`]. If this crate depended on `dynamo-node`, the node's
//! unit tests would compile the node twice, and the tests of the CLI and the clients would link it.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use dynamo_client::Dial;
use dynamo_local::Addresses;
use dynamo_proto::admin::{
    BootstrapRequest, JoinRequest, Member, PeersRequest, StatusRequest, StatusResponse,
    admin_client::AdminClient,
};
use dynamo_test_support::{until, until_ok};
use dynamo_tls::Credentials;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::free_addresses;

/// The ID of every in-process cluster.
pub const CLUSTER_ID: [u8; 16] = [7; 16];

/// The description of a cluster, and the function that runs one of its nodes.
pub trait NodeRunner {
    /// A running node.
    type Node;

    /// Returns the cluster's size and the parameters of its first ring.
    fn topology(&self) -> Topology;

    /// Returns the directory with the test's TLS credentials, or `None` if nodes are started without TLS.
    fn credentials(&self) -> Option<PathBuf>;

    /// Starts a node and returns once it listens.
    fn run(&self, setup: NodeSetup) -> impl Future<Output = anyhow::Result<Self::Node>>;
}

/// A cluster's size and the parameters of its first ring.
#[derive(Debug, Clone, Copy)]
pub struct Topology {
    pub nodes: usize,
    /// The number of nodes in the first ring. The others join and wait for a ring that lists them.
    pub ring_size: usize,
    /// The number of zones. With 0, the nodes have no zone.
    pub zones: usize,
    pub factor: u32,
    pub partitions: u32,
}

/// The settings of a node that the cluster chooses.
#[derive(Debug, Clone)]
pub struct NodeSetup {
    pub index: usize,
    pub data_dir: PathBuf,
    pub addresses: Addresses,
    pub seeds: Vec<String>,
}

/// The nodes of a cluster, by index. Their data directories are deleted on drop.
pub struct InProcessCluster<R: NodeRunner> {
    /// Changes apply to the nodes that are started afterwards.
    pub spec: R,
    /// Whether all nodes keep their addresses on restart, like pods. If false, only node 0, the seed, does.
    pub keep_ports: bool,
    slots: Vec<Slot<R::Node>>,
    /// The seed addresses that nodes are configured with.
    seeds: Vec<String>,
}

/// A node's volume and last addresses, and the node if it is running.
struct Slot<N> {
    volume: TempDir,
    addresses: Addresses,
    /// The test's credentials, if the node was started with TLS.
    credentials: Option<PathBuf>,
    node: Option<N>,
}

impl<R: NodeRunner> InProcessCluster<R> {
    /// Starts the nodes on empty volumes, without forming a cluster.
    pub async fn unassigned(spec: R) -> Self {
        let volumes = (0..spec.topology().nodes).map(|_| TempDir::new().unwrap());
        Self::new(spec, volumes.collect()).start_nodes().await
    }

    /// Starts nodes on copied volumes. They use each other as seeds, as pods do through their Service.
    pub async fn on_volumes(spec: R, volumes: Vec<TempDir>) -> Self {
        let mut cluster = Self::new(spec, volumes);
        let seeds = cluster.slots.iter().map(|slot| slot.addresses.peer.to_string());
        cluster.seeds = seeds.collect();
        cluster.start_nodes().await
    }

    fn new(spec: R, volumes: Vec<TempDir>) -> Self {
        let slot = |volume| Slot {
            volume,
            addresses: free_addresses(),
            credentials: None,
            node: None,
        };
        Self {
            spec,
            keep_ports: true,
            slots: volumes.into_iter().map(slot).collect(),
            seeds: Vec::new(),
        }
    }

    async fn start_nodes(mut self) -> Self {
        for index in 0..self.slots.len() {
            self.start_node(index).await;
        }
        self
    }

    /// Starts a stopped node.
    pub async fn start_node(&mut self, index: usize) {
        let slot = &mut self.slots[index];
        if index > 0 && !self.keep_ports {
            slot.addresses = free_addresses();
        }
        slot.credentials = self.spec.credentials();
        let setup = NodeSetup {
            index,
            data_dir: slot.volume.path().to_owned(),
            addresses: slot.addresses,
            seeds: self.seeds.clone(),
        };
        // The tasks of a stopped node may briefly hold its store or its ports.
        let is_locked = |error: &str| {
            let phrases = ["has it open", "in use", "LOG.old"];
            phrases.iter().any(|phrase| error.contains(phrase))
        };
        let start = async || {
            self.spec.run(setup.clone()).await.map_err(|error| {
                let error = format!("{error:#}");
                assert!(is_locked(&error), "{error}");
                error
            })
        };
        let node = until_ok(&format!("node {index} starts"), start).await;
        self.slots[index].node = Some(node);
    }

    /// Starts a stopped node with an empty volume and reassigns its identity.
    pub async fn start_wiped(&mut self, index: usize) {
        self.replace_volume(index, TempDir::new().unwrap());
        self.start_node(index).await;
        self.join(index).await;
    }

    /// Returns the indices of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        let indices = 0..self.slots.len();
        indices
            .filter(|index| self.slots[*index].node.is_some())
            .collect()
    }

    /// Returns a running node.
    pub fn node(&self, index: usize) -> &R::Node {
        self.slots[index].node.as_ref().unwrap()
    }

    /// Returns a running node.
    pub fn node_mut(&mut self, index: usize) -> &mut R::Node {
        self.slots[index].node.as_mut().unwrap()
    }

    /// Marks a node as stopped, and returns it so that the caller can stop it.
    pub fn take_node(&mut self, index: usize) -> R::Node {
        self.slots[index].node.take().unwrap()
    }

    /// Returns a node's data directory.
    pub fn dir(&self, index: usize) -> &Path {
        self.slots[index].volume.path()
    }

    /// Copies the volume of a stopped node.
    pub fn snapshot(&self, index: usize) -> TempDir {
        let copy = TempDir::new().unwrap();
        copy_all(self.dir(index), copy.path());
        copy
    }

    /// Replaces the volume of a stopped node.
    pub fn replace_volume(&mut self, index: usize, volume: TempDir) {
        self.slots[index].volume = volume;
    }

    /// Returns a node's zone. Nodes are assigned to zones round-robin.
    pub fn zone(&self, index: usize) -> String {
        let zone = index.checked_rem(self.spec.topology().zones);
        zone.map_or_else(String::new, |zone| format!("zone-{zone}"))
    }

    /// Returns the members of the first ring.
    pub fn members(&self) -> Vec<Member> {
        let member = |index| Member {
            member_id: member_id(index),
            zone: self.zone(index),
            weight: weight(index),
            peer_address: self.peer_address(index),
        };
        (0..self.spec.topology().ring_size).map(member).collect()
    }

    fn peer_address(&self, index: usize) -> String {
        self.slots[index].addresses.peer.to_string()
    }

    /// Returns the request that makes node 0 create the first ring.
    pub fn bootstrap_request(&self) -> BootstrapRequest {
        let topology = self.spec.topology();
        BootstrapRequest {
            cluster_id: Bytes::from_static(&CLUSTER_ID),
            member_id: member_id(0),
            members: self.members(),
            partitions: topology.partitions,
            factor: topology.factor,
            upgrade_finished: true,
            upgrade_finished_if_current: false,
        }
    }

    /// Returns the request that assigns a node's identity.
    pub fn join_request(&self, index: usize) -> JoinRequest {
        JoinRequest {
            cluster_id: Bytes::from_static(&CLUSTER_ID),
            member_id: member_id(index),
            zone: self.zone(index),
            weight: weight(index),
            seeds: vec![self.peer_address(0)],
        }
    }

    /// Sends `bootstrap` to node 0, joins the other nodes to that cluster, and waits until all are ready.
    pub async fn form(&self, bootstrap: BootstrapRequest) {
        let cluster_id = bootstrap.cluster_id.clone();
        self.admin(0).bootstrap(bootstrap).await.unwrap();
        for index in 1..self.slots.len() {
            let request = JoinRequest {
                cluster_id: cluster_id.clone(),
                ..self.join_request(index)
            };
            self.admin(index).join(request).await.unwrap();
        }
        self.wait_ready().await;
    }

    /// Sends a node its [`Self::join_request`].
    pub async fn join(&self, index: usize) {
        self.admin(index).join(self.join_request(index)).await.unwrap();
    }

    /// Waits until every running member of the first ring is ready, and reaches all running nodes at their
    /// current addresses.
    pub async fn wait_ready(&self) {
        let ring_size = self.spec.topology().ring_size;
        for index in self.running().into_iter().filter(|index| *index < ring_size) {
            let description = format!("node {index} is ready and reaches its peers");
            until(&description, || self.is_ready(index)).await;
        }
    }

    async fn is_ready(&self, index: usize) -> bool {
        let is_serving = self.status(index).await.not_ready_reason.is_empty();
        let response = self.admin(index).peers(PeersRequest {}).await.unwrap();
        let peers = response.into_inner().peers;
        let reaches = |other: usize| {
            let (id, address) = (member_id(other), self.peer_address(other));
            let mut reachable = peers.iter().filter(|peer| peer.reachable);
            reachable.any(|peer| peer.member_id == id && peer.peer_address == address)
        };
        is_serving && self.running().into_iter().all(reaches)
    }

    /// Opens a channel to one of a node's addresses, with credentials that have all permissions.
    pub fn channel(&self, index: usize, address: SocketAddr) -> Channel {
        channel(address, self.slots[index].credentials.as_deref())
    }

    /// Returns a client for a node's admin port.
    pub fn admin(&self, index: usize) -> AdminClient<Channel> {
        AdminClient::new(self.channel(index, self.slots[index].addresses.admin))
    }

    /// Fetches a node's status.
    pub async fn status(&self, index: usize) -> StatusResponse {
        let response = self.admin(index).status(StatusRequest {}).await;
        response.unwrap().into_inner()
    }
}

/// Returns the member ID of the node with this index.
pub fn member_id(index: usize) -> String {
    format!("node-{index}")
}

/// Returns the weight of the node with this index.
pub fn weight(index: usize) -> u32 {
    if index == 0 { 2 } else { 1 }
}

/// Opens a plaintext channel, or a TLS channel if a `credentials` directory is given. The directory's token
/// is not sent.
pub fn channel(address: SocketAddr, credentials: Option<&Path>) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    let Some(dir) = credentials else {
        return endpoint.connect_lazy();
    };
    let credentials = Credentials::read(dir).unwrap();
    endpoint.connect_with_connector_lazy(Dial {
        timeout: Duration::from_secs(10),
        tls: Some(Arc::clone(credentials.tls())),
        tunnel: None,
    })
}

fn copy_all(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_all(&from, &to);
        } else {
            std::fs::copy(&from, &to).unwrap();
        }
    }
}
