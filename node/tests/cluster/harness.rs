//! Test harness that starts nodes, forms a cluster and calls the nodes over raw gRPC and HTTP.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use dynamo_node::{Config, RunningNode, config::ListenConfig};
use dynamo_proto::{
    admin::{
        BootstrapRequest, Bucket, HintsRequest, HintsResponse, InspectRequest, JoinRequest, LocalGetRequest,
        LocalGetResponse, Member, MerkleRootRequest, PauseTaskRequest, PeersRequest, PreferenceEntry,
        SalvageProgress, SalvageRequest, SetBucketRequest, StatusRequest, StatusResponse,
        admin_client::AdminClient,
    },
    peer::{Header, peer_client::PeerClient},
    v1::{self, key_value_client::KeyValueClient},
};
use futures::{FutureExt as _, future::BoxFuture};
use tempfile::TempDir;
use tonic::{Code, IntoRequest, Status, transport::Channel};

use files::copy_all;

#[path = "../support/channels.rs"]
mod channels;
#[path = "../support/files.rs"]
mod files;
#[path = "../support/messages.rs"]
mod messages;
#[path = "../support/waits.rs"]
mod waits;

pub(crate) use channels::channel;
pub(crate) use messages::*;
pub(crate) use waits::*;

pub(crate) const CLUSTER_ID: [u8; 16] = [7; 16];

/// The configuration of a test cluster.
#[derive(Clone)]
pub(crate) struct ClusterSpec {
    pub(crate) nodes: usize,
    /// The number of nodes in the first ring. The others join and wait for a ring that lists them.
    pub(crate) ring_size: usize,
    pub(crate) zones: usize,
    pub(crate) factor: u32,
    pub(crate) partitions: u32,
    pub(crate) configure: fn(&mut Config),
    /// Additional configuration per node, by index.
    pub(crate) configure_node: fn(usize, &mut Config),
    /// The function that starts a node.
    pub(crate) start: fn(Config) -> BoxFuture<'static, anyhow::Result<RunningNode>>,
    /// Directory with `nodes` (node TLS files) and `user` (the test's credentials). `None` disables TLS.
    pub(crate) security: Option<PathBuf>,
}

impl ClusterSpec {
    pub(crate) fn new(nodes: usize, zones: usize) -> Self {
        Self {
            nodes,
            ring_size: nodes,
            zones,
            factor: 3,
            partitions: 16,
            configure: |_| (),
            configure_node: |_, _| (),
            start: |config| dynamo_node::start(config).boxed(),
            security: None,
        }
    }

    /// Like [`Self::new`], with short intervals for all background work.
    pub(crate) fn fast(nodes: usize, zones: usize) -> Self {
        Self {
            configure: fast,
            ..Self::new(nodes, zones)
        }
    }

    pub(crate) fn with_ring_size(self, ring_size: usize) -> Self {
        Self { ring_size, ..self }
    }

    pub(crate) fn with_factor(self, factor: u32) -> Self {
        Self { factor, ..self }
    }

    pub(crate) fn weight(index: usize) -> u32 {
        if index == 0 { 2 } else { 1 }
    }
}

/// Shortens all background intervals.
pub(crate) fn fast(config: &mut Config) {
    let background = &mut config.background;
    background.hints_interval_ms = 200;
    background.exchange_interval_ms = 300;
    background.reap_interval_ms = 200;
    background.reap_grace_ms = 500;
    background.recovery_delay_ms = 500;
    background.p99_target_ms = 30_000;
}

/// Like [`fast`], but disables hints and anti-entropy, so that only the test repairs replicas.
pub(crate) fn no_repair(config: &mut Config) {
    fast(config);
    config.hints.bytes_max = 0;
    config.background.exchange_interval_ms = 3_600_000;
}

/// The nodes of a test cluster. Their data directories are deleted on drop.
pub(crate) struct Cluster {
    pub(crate) spec: ClusterSpec,
    dirs: Vec<TempDir>,
    nodes: Vec<Option<RunningNode>>,
    /// The peer port that each node used last.
    ports: Vec<u16>,
    /// Whether all nodes keep their peer port on restart, like pods. If false, only the seed does.
    pub(crate) keep_ports: bool,
    /// The seed addresses that nodes are configured with.
    seeds: Vec<String>,
    /// The test's credentials for each node that was started with TLS.
    credentials: Vec<Option<PathBuf>>,
}

impl Cluster {
    /// Starts the nodes, bootstraps the first, joins the others and waits until all are ready.
    pub(crate) async fn start(spec: ClusterSpec) -> Self {
        let cluster = Self::unassigned(spec).await;
        cluster.assign().await;
        cluster.wait_ready().await;
        cluster
    }

    /// Starts the nodes without forming a cluster.
    pub(crate) async fn unassigned(spec: ClusterSpec) -> Self {
        let mut cluster = Self {
            dirs: Vec::new(),
            nodes: Vec::new(),
            ports: vec![0; spec.nodes],
            keep_ports: true,
            seeds: Vec::new(),
            credentials: vec![None; spec.nodes],
            spec,
        };
        for index in 0..cluster.spec.nodes {
            cluster.dirs.push(tempfile::tempdir().unwrap());
            cluster.nodes.push(None);
            cluster.start_node(index).await;
        }
        cluster
    }

    /// Starts nodes on copied volumes. They use each other as seeds, as pods do through their Service.
    pub(crate) async fn on_volumes(spec: ClusterSpec, volumes: Vec<TempDir>) -> Self {
        // Bind all listeners at once so that the ports are distinct.
        let sockets = volumes
            .iter()
            .map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let sockets: Vec<_> = sockets.collect();
        let ports: Vec<u16> = sockets
            .iter()
            .map(|socket| socket.local_addr().unwrap().port())
            .collect();
        drop(sockets);
        let mut cluster = Self {
            credentials: vec![None; volumes.len()],
            nodes: volumes.iter().map(|_| None).collect(),
            seeds: ports.iter().map(|port| format!("127.0.0.1:{port}")).collect(),
            ports,
            dirs: volumes,
            keep_ports: true,
            spec,
        };
        for index in 0..cluster.nodes.len() {
            cluster.start_node(index).await;
        }
        cluster
    }

    pub(crate) fn id(index: usize) -> String {
        format!("node-{index}")
    }

    pub(crate) fn zone(&self, index: usize) -> String {
        if self.spec.zones == 0 {
            String::new()
        } else {
            format!("zone-{}", index % self.spec.zones)
        }
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        let member = |index| Member {
            member_id: Self::id(index),
            zone: self.zone(index),
            weight: ClusterSpec::weight(index),
            peer_address: self.node(index).peer.to_string(),
        };
        (0..self.spec.ring_size).map(member).collect()
    }

    pub(crate) fn bootstrap_request(&self) -> BootstrapRequest {
        BootstrapRequest {
            cluster_id: Bytes::copy_from_slice(&CLUSTER_ID),
            member_id: Self::id(0),
            members: self.members(),
            partitions: self.spec.partitions,
            factor: self.spec.factor,
            upgrade_finished: true,
        }
    }

    pub(crate) fn join_request(&self, index: usize) -> JoinRequest {
        JoinRequest {
            cluster_id: Bytes::copy_from_slice(&CLUSTER_ID),
            member_id: Self::id(index),
            zone: self.zone(index),
            weight: ClusterSpec::weight(index),
            seeds: vec![self.node(0).peer.to_string()],
        }
    }

    pub(crate) async fn assign(&self) {
        self.admin(0).bootstrap(self.bootstrap_request()).await.unwrap();
        for index in 1..self.spec.nodes {
            self.join(index).await;
        }
    }

    /// Sends node `index` the Join request that assigns its identity.
    pub(crate) async fn join(&self, index: usize) {
        self.admin(index).join(self.join_request(index)).await.unwrap();
    }

    /// Waits until every running node is ready and can reach all others at their current addresses.
    pub(crate) async fn wait_ready(&self) {
        for index in self
            .running()
            .into_iter()
            .filter(|index| *index < self.spec.ring_size)
        {
            until(
                &format!("node {index} is ready and reaches its peers"),
                || async move {
                    let ready = self.status(index).await.not_ready_reason.is_empty();
                    let peers = self
                        .admin(index)
                        .peers(PeersRequest {})
                        .await
                        .unwrap()
                        .into_inner()
                        .peers;
                    let reaches = |other: usize| {
                        let address = self.node(other).peer.to_string();
                        peers.iter().any(|peer| {
                            peer.member_id == Self::id(other)
                                && peer.peer_address == address
                                && peer.reachable
                        })
                    };
                    ready && self.running().into_iter().all(reaches)
                },
            )
            .await;
        }
    }

    pub(crate) fn node(&self, index: usize) -> &RunningNode {
        self.nodes[index].as_ref().unwrap()
    }

    pub(crate) async fn start_node(&mut self, index: usize) {
        let mut config = Config {
            data_dir: self.dirs[index].path().into(),
            ..Config::default()
        };
        let any_port = "127.0.0.1:0".parse().unwrap();
        config.listen = ListenConfig {
            client: any_port,
            peer: any_port,
            admin: any_port,
            http: any_port,
        };
        if index == 0 || self.keep_ports {
            config.listen.peer.set_port(self.ports[index]);
        }
        config.seeds.clone_from(&self.seeds);
        config.shutdown_grace_s = 5;
        config.leave_s = 0;
        // Long enough for a busy machine.
        config.limits.peer_timeout_ms = 2000;
        config.limits.request_timeout_ms = 10_000;
        config.limits.block_cache_bytes = Some(1 << 20);
        config.limits.threads = Some([8, 1][index % 2]); // Two writer shards on every other node.
        let in_security = |dir| self.spec.security.as_ref().map(|security| security.join(dir));
        self.credentials[index] = in_security("user");
        config.security_dir = in_security("nodes");
        (self.spec.configure)(&mut config);
        (self.spec.configure_node)(index, &mut config);
        let running = start_with_retry(self.spec.start, config).await;
        self.ports[index] = running.peer.port();
        self.nodes[index] = Some(running);
    }

    pub(crate) async fn stop_node(&mut self, index: usize) {
        let running = self.nodes[index].take().unwrap();
        assert_eq!(running.stop().await.unwrap(), dynamo_node::ExitReason::Stopped);
    }

    pub(crate) async fn restart_node(&mut self, index: usize) {
        self.stop_node(index).await;
        self.start_node(index).await;
    }

    /// Restarts nodes that have shut themselves down, as a supervisor would.
    pub(crate) async fn restart_exited(&mut self) {
        for index in self.running() {
            let exit = self.nodes[index]
                .as_mut()
                .unwrap()
                .storage_failed()
                .now_or_never();
            if exit.is_some() {
                self.restart_node(index).await;
            }
        }
    }

    /// Waits for node `index` to shut itself down, then cleans it up.
    pub(crate) async fn wait_for_exit(&mut self, index: usize) {
        let mut running = self.nodes[index].take().unwrap();
        let result = tokio::time::timeout(deadline(), running.storage_failed()).await;
        assert!(result.is_ok(), "node {index} did not exit");
        running.stop().await.unwrap();
    }

    pub(crate) fn dir(&self, index: usize) -> &Path {
        self.dirs[index].path()
    }

    /// Starts a stopped node with an empty volume and reassigns its identity.
    pub(crate) async fn start_wiped(&mut self, index: usize) {
        self.dirs[index] = tempfile::tempdir().unwrap();
        self.start_node(index).await;
        self.join(index).await;
    }

    /// Copies the volume of a stopped node.
    pub(crate) fn snapshot(&self, index: usize) -> TempDir {
        let copy = tempfile::tempdir().unwrap();
        copy_all(self.dir(index), copy.path());
        copy
    }

    /// Replaces the volume of a stopped node.
    pub(crate) fn replace_volume(&mut self, index: usize, volume: TempDir) {
        self.dirs[index] = volume;
    }

    /// Opens a channel with credentials that have all permissions.
    fn channel(&self, index: usize, address: SocketAddr) -> Channel {
        channel(address, self.credentials[index].as_deref())
    }

    pub(crate) fn kv(&self, index: usize) -> KeyValueClient<Channel> {
        KeyValueClient::new(self.channel(index, self.node(index).client)).max_decoding_message_size(64 << 20)
    }

    pub(crate) fn admin(&self, index: usize) -> AdminClient<Channel> {
        AdminClient::new(self.channel(index, self.node(index).admin))
    }

    /// Returns a client for the peer port of node `index`, and a header for messages from node `from`.
    pub(crate) fn peer(&self, index: usize, from: usize) -> (PeerClient<Channel>, Header) {
        let header = Header {
            cluster_id: Bytes::copy_from_slice(&CLUSTER_ID),
            member_id: Self::id(from),
            recipient: Self::id(index),
            formats_read: dynamo_core::formats::FORMATS,
            ..Header::default()
        };
        (
            PeerClient::new(self.channel(index, self.node(index).peer)),
            header,
        )
    }

    pub(crate) async fn status(&self, index: usize) -> StatusResponse {
        self.admin(index)
            .status(StatusRequest {})
            .await
            .unwrap()
            .into_inner()
    }

    /// Sends a put to node `index`. Panics if the put fails.
    pub(crate) async fn put_ok(
        &self,
        index: usize,
        put: impl IntoRequest<v1::PutRequest>,
    ) -> v1::PutResponse {
        self.kv(index).put(put).await.unwrap().into_inner()
    }

    /// Merges a quarantined store of node `index` into the cluster. Returns the last progress report.
    pub(crate) async fn salvage(
        &self,
        index: usize,
        store: &str,
        dry_run: bool,
    ) -> Result<SalvageProgress, Status> {
        let request = SalvageRequest {
            store: store.into(),
            dry_run,
        };
        let mut reports = self.admin(index).salvage(request).await?.into_inner();
        let mut last = SalvageProgress::default();
        while let Some(progress) = reports.message().await? {
            last = progress;
        }
        Ok(last)
    }

    /// Returns the local record of `key` in the default bucket on node `index`.
    pub(crate) async fn local(&self, index: usize, key: &str) -> LocalGetResponse {
        self.local_in("", index, key).await
    }

    pub(crate) async fn local_in(&self, bucket: &str, index: usize, key: &str) -> LocalGetResponse {
        let request = LocalGetRequest {
            bucket: bucket.to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
        };
        self.admin(index).local_get(request).await.unwrap().into_inner()
    }

    /// Returns the sorted local values of `key` on node `index`.
    pub(crate) async fn local_values(&self, index: usize, key: &str) -> Vec<String> {
        let versions = self.local(index, key).await.versions.into_iter();
        let mut values: Vec<_> = versions
            .map(|version| String::from_utf8(version.value.to_vec()).unwrap())
            .collect();
        values.sort();
        values
    }

    /// Returns true if node `index` has a record of `key`, even if it is only a tombstone.
    pub(crate) async fn has_record(&self, index: usize, key: &str) -> bool {
        self.local(index, key).await.state.unwrap().present
    }

    pub(crate) async fn hints(&self, index: usize) -> HintsResponse {
        self.admin(index)
            .hints(HintsRequest {})
            .await
            .unwrap()
            .into_inner()
    }

    /// Returns the number of hints stored on node `index`.
    pub(crate) async fn hint_count(&self, index: usize) -> u64 {
        self.hints(index)
            .await
            .owners
            .iter()
            .map(|owner| owner.hints)
            .sum()
    }

    pub(crate) async fn pause(&self, index: usize, task: &str, paused: bool) {
        let request = PauseTaskRequest {
            name: task.to_owned(),
            paused,
        };
        self.admin(index).pause_task(request).await.unwrap();
    }

    /// Sets a bucket's policy and asserts that every node received it.
    pub(crate) async fn set_bucket(&self, bucket: Bucket) {
        let unreached = self.set_bucket_at(0, bucket).await;
        assert_eq!(unreached, [""; 0], "unreachable members");
    }

    /// Sets a bucket's policy through node `index`. Returns the members that could not be reached.
    pub(crate) async fn set_bucket_at(&self, index: usize, bucket: Bucket) -> Vec<String> {
        let request = SetBucketRequest { bucket: Some(bucket) };
        let response = self.admin(index).set_bucket(request).await.unwrap();
        response.into_inner().unreached
    }

    /// Returns the indices of the running nodes.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|index| self.nodes[*index].is_some())
            .collect()
    }

    /// Returns the distinct digests of a key's record on its primaries. An absent record is `None`.
    pub(crate) async fn digests(&self, bucket: &str, key: &str) -> std::collections::BTreeSet<Option<u64>> {
        let request = InspectRequest {
            bucket: bucket.to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
        };
        let index = self.running()[0];
        let replicas = self
            .admin(index)
            .inspect(request)
            .await
            .unwrap()
            .into_inner()
            .replicas;
        assert!(!replicas.is_empty());
        let digest = |replica: dynamo_proto::admin::ReplicaState| {
            replica
                .error
                .is_empty()
                .then_some(replica.present.then_some(replica.digest))
        };
        // An unreadable replica gets a sentinel that matches no real digest.
        let unreadable = Some(u64::MAX);
        replicas
            .into_iter()
            .map(|replica| digest(replica).unwrap_or(unreadable))
            .collect()
    }

    /// Waits until the key's record is present and identical on all primaries.
    pub(crate) async fn wait_equal(&self, bucket: &str, key: &str) {
        until(&format!("all replicas of {key} are equal"), || async {
            let digests = self.digests(bucket, key).await;
            digests.len() == 1 && !digests.contains(&None) && !digests.contains(&Some(u64::MAX))
        })
        .await;
    }

    /// Waits until each partition's Merkle tree is equal on all its running primaries.
    pub(crate) async fn wait_equal_trees(&self) {
        until("the trees of all partitions are equal", || async {
            for partition in 0..self.spec.partitions {
                let mut roots = std::collections::BTreeSet::new();
                for index in self.running() {
                    let result = self
                        .admin(index)
                        .merkle_root(MerkleRootRequest { partition })
                        .await;
                    match result {
                        Ok(root) => {
                            let root = root.into_inner();
                            roots.insert((root.root, root.rebuilding));
                        }
                        // The node is not a primary of this partition, or not a member.
                        Err(status)
                            if matches!(status.code(), Code::InvalidArgument | Code::FailedPrecondition) => {}
                        Err(_) => return false,
                    }
                }
                if roots.len() != 1 || roots.iter().any(|(_, rebuilding)| *rebuilding) {
                    return false;
                }
            }
            true
        })
        .await;
    }

    /// Waits until the periodic anti-entropy exchanges that are running have ended and are counted.
    pub(crate) async fn wait_for_running_exchanges(&self) {
        for index in self.running() {
            let ended = || self.metric(index, "dynamo_exchanges_total", "");
            // A node runs one exchange at a time, and counts the exchange before its keys.
            let target = ended().await + 2;
            until("the exchange ends", || async { ended().await >= target }).await;
        }
    }

    /// Returns the sum of all series of a metric whose labels contain `label`.
    pub(crate) async fn metric(&self, index: usize, name: &str, label: &str) -> u64 {
        let (_, text) = self.http(index, "/metrics").await;
        let series = text
            .lines()
            .filter(|line| line.starts_with(&format!("{name}{{")) || line.starts_with(&format!("{name} ")));
        series
            .filter(|line| line.contains(label))
            .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64)
            .sum()
    }

    /// Returns the sum of a metric over all running nodes.
    pub(crate) async fn metric_sum(&self, name: &str, label: &str) -> u64 {
        let mut sum = 0;
        for index in self.running() {
            sum += self.metric(index, name, label).await;
        }
        sum
    }

    /// Sends a GET to the node's HTTP port. Returns the status code and the body.
    pub(crate) async fn http(&self, index: usize, path: &str) -> (u16, String) {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let mut stream = tokio::net::TcpStream::connect(self.node(index).http)
            .await
            .unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    /// Returns the first key `key-N` whose primaries and fallbacks satisfy `predicate`.
    pub(crate) async fn key_with(&self, predicate: impl Fn(&[usize], &[usize]) -> bool) -> String {
        for number in 0..1000 {
            let key = format!("key-{number}");
            let (primaries, fallbacks) = self.placement(&key).await;
            if predicate(&primaries, &fallbacks) {
                return key;
            }
        }
        panic!("no key has the requested placement");
    }

    /// Returns the node indices of a key's primaries and fallbacks, in order.
    pub(crate) async fn placement(&self, key: &str) -> (Vec<usize>, Vec<usize>) {
        let (primaries, fallbacks) = self.preference_list(key.as_bytes()).await;
        let indices = |members: Vec<String>| members.iter().map(|member| index_of(member)).collect();
        (indices(primaries), indices(fallbacks))
    }

    /// Reads `key` with a quorum, retrying on errors. Returns `None` for NOT_FOUND.
    pub(crate) async fn read(&self, index: usize, key: &str) -> Option<Vec<String>> {
        let start_time = tokio::time::Instant::now();
        loop {
            match self.kv(index).get(get(key)).await {
                Ok(response) => return Some(values(&response.into_inner())),
                Err(status) if status.code() == Code::NotFound => return None,
                Err(status) => {
                    assert!(start_time.elapsed() < deadline(), "{status}");
                    // Wait before the next attempt.
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        }
    }

    /// Waits until `observer` reports `other` as down.
    pub(crate) async fn wait_down(&self, observer: usize, other: usize) {
        until(
            &format!("node {observer} sees that node {other} is down"),
            || async move { self.status(observer).await.peers_down.contains(&Self::id(other)) },
        )
        .await;
    }

    /// Returns the member ids in a key's preference list, as (primaries, fallbacks).
    pub(crate) async fn preference_list(&self, key: &[u8]) -> (Vec<String>, Vec<String>) {
        self.preference_list_in("", key).await
    }

    pub(crate) async fn preference_list_in(&self, bucket: &str, key: &[u8]) -> (Vec<String>, Vec<String>) {
        let request = dynamo_proto::admin::PreferenceListRequest {
            bucket: bucket.to_owned(),
            key: Bytes::copy_from_slice(key),
        };
        let index = self.nodes.iter().position(Option::is_some).unwrap();
        let list = self
            .admin(index)
            .preference_list(request)
            .await
            .unwrap()
            .into_inner();
        let (primaries, fallbacks): (Vec<_>, Vec<_>) =
            list.entries.into_iter().partition(|entry| entry.primary);
        let ids = |entries: Vec<PreferenceEntry>| entries.into_iter().map(|entry| entry.member_id).collect();
        (ids(primaries), ids(fallbacks))
    }
}

async fn start_with_retry(
    start: fn(Config) -> BoxFuture<'static, anyhow::Result<RunningNode>>,
    config: Config,
) -> RunningNode {
    // Set RUST_LOG=dynamo=debug to see the nodes' logs.
    if std::env::var_os("RUST_LOG").is_some() {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let _ = tracing_subscriber::fmt().with_env_filter(filter).try_init();
    }
    let is_locked = |error: &anyhow::Error| {
        ["has it open", "in use", "LOG.old"]
            .iter()
            .any(|phrase| format!("{error:#}").contains(phrase))
    };
    let start_time = tokio::time::Instant::now();
    loop {
        match start(config.clone()).await {
            Ok(running) => return running,
            Err(error) if start_time.elapsed() < deadline() && is_locked(&error) => {
                // A stopped node's tasks may briefly hold its store, or its port may be in use.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Err(error) => panic!("{error:#}"),
        }
    }
}

pub(crate) fn index_of(member: &str) -> usize {
    member.strip_prefix("node-").unwrap().parse().unwrap()
}
