//! Configures the nodes of an [`InProcessCluster`], and calls them over raw gRPC and HTTP.

use std::{
    ops::{Deref, DerefMut},
    path::PathBuf,
};

use bytes::Bytes;
use dynamo_node::{Config, RunningNode, config::ListenConfig};
use dynamo_proto::{
    admin::{
        Bucket, HintsRequest, HintsResponse, InspectRequest, LocalGetRequest, LocalGetResponse,
        MerkleRootRequest, PauseTaskRequest, PreferenceEntry, SalvageProgress, SalvageRequest,
        SetBucketRequest,
    },
    peer::{Header, peer_client::PeerClient},
    v1::{self, key_value_client::KeyValueClient},
};
use dynamo_test_cluster::in_process::{self, InProcessCluster, NodeRunner, NodeSetup, Topology};
use futures::{FutureExt as _, future::BoxFuture};
use tempfile::TempDir;
use tonic::{Code, IntoRequest, Status, transport::Channel};

#[path = "../support/messages.rs"]
mod messages;

#[allow(unused_imports, reason = "each test binary uses only some helpers")]
pub(crate) use {
    dynamo_test_cluster::in_process::{CLUSTER_ID, channel},
    dynamo_test_support::{deadline, until, until_every, until_ok, within_deadline},
    messages::*,
};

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
        in_process::weight(index)
    }
}

impl NodeRunner for ClusterSpec {
    type Node = RunningNode;

    fn topology(&self) -> Topology {
        Topology {
            nodes: self.nodes,
            ring_size: self.ring_size,
            zones: self.zones,
            factor: self.factor,
            partitions: self.partitions,
        }
    }

    fn credentials(&self) -> Option<PathBuf> {
        self.security.as_ref().map(|dir| dir.join("user"))
    }

    fn run(&self, setup: NodeSetup) -> impl Future<Output = anyhow::Result<RunningNode>> {
        // Set RUST_LOG=dynamo=debug to see the nodes' logs.
        if std::env::var_os("RUST_LOG").is_some() {
            let filter = tracing_subscriber::EnvFilter::from_default_env();
            let _ = tracing_subscriber::fmt().with_env_filter(filter).try_init();
        }
        let mut config = Config {
            data_dir: setup.data_dir,
            listen: ListenConfig {
                client: setup.addresses.client,
                peer: setup.addresses.peer,
                admin: setup.addresses.admin,
                http: setup.addresses.http,
            },
            seeds: setup.seeds,
            security_dir: self.security.as_ref().map(|dir| dir.join("nodes")),
            shutdown_grace_s: 5,
            leave_s: 0,
            // Several test executables share this file.
            enable_faults: env!("CARGO_CRATE_NAME") == "faults",
            ..Config::default()
        };
        // Long enough for a busy machine.
        config.limits.peer_timeout_ms = 2000;
        config.limits.request_timeout_ms = 10_000;
        config.limits.block_cache_bytes = Some(1 << 20);
        config.limits.threads = Some([8, 1][setup.index % 2]); // Two writer shards on every other node.
        (self.configure)(&mut config);
        (self.configure_node)(setup.index, &mut config);
        (self.start)(config)
    }
}

/// Shortens all background intervals.
pub(crate) fn fast(config: &mut Config) {
    let background = &mut config.background;
    background.hints_interval_ms = 200;
    background.exchange_interval_ms = 300;
    background.gc_interval_ms = 200;
    background.gc_grace_ms = 500;
    background.recovery_delay_ms = 500;
    background.p99_target_ms = Some(30_000);
}

/// Like [`fast`], but disables hints and anti-entropy, so that only the test repairs replicas.
pub(crate) fn no_repair(config: &mut Config) {
    fast(config);
    config.hints.bytes_max = 0;
    config.background.exchange_interval_ms = 3_600_000;
}

/// An [`InProcessCluster`] of real nodes, with the requests that tests send.
pub(crate) struct Cluster(InProcessCluster<ClusterSpec>);

impl Deref for Cluster {
    type Target = InProcessCluster<ClusterSpec>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Cluster {
    /// Starts the nodes, bootstraps the first, joins the others and waits until all are ready.
    pub(crate) async fn start(spec: ClusterSpec) -> Self {
        let cluster = Self::unassigned(spec).await;
        cluster.form(cluster.bootstrap_request()).await;
        cluster
    }

    /// See [`InProcessCluster::unassigned`].
    pub(crate) async fn unassigned(spec: ClusterSpec) -> Self {
        Self(InProcessCluster::unassigned(spec).await)
    }

    /// See [`InProcessCluster::on_volumes`].
    pub(crate) async fn on_volumes(spec: ClusterSpec, volumes: Vec<TempDir>) -> Self {
        Self(InProcessCluster::on_volumes(spec, volumes).await)
    }

    pub(crate) fn id(index: usize) -> String {
        in_process::member_id(index)
    }

    pub(crate) async fn stop_node(&mut self, index: usize) {
        let running = self.take_node(index);
        assert_eq!(running.stop().await.unwrap(), dynamo_node::ExitReason::Stopped);
    }

    pub(crate) async fn restart_node(&mut self, index: usize) {
        self.stop_node(index).await;
        self.start_node(index).await;
    }

    /// Restarts nodes that have shut themselves down, as a supervisor would.
    pub(crate) async fn restart_exited(&mut self) {
        for index in self.running() {
            if self
                .node_mut(index)
                .wait_for_exit_reason()
                .now_or_never()
                .is_some()
            {
                self.restart_node(index).await;
            }
        }
    }

    /// Waits for node `index` to shut itself down, then cleans it up.
    pub(crate) async fn wait_for_exit(&mut self, index: usize) {
        let mut running = self.take_node(index);
        within_deadline(&format!("node {index} exits"), running.wait_for_exit_reason()).await;
        running.stop().await.unwrap();
    }

    pub(crate) fn kv(&self, index: usize) -> KeyValueClient<Channel> {
        KeyValueClient::new(self.channel(index, self.node(index).client)).max_decoding_message_size(64 << 20)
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
        let request = SetBucketRequest {
            bucket: Some(bucket),
            limits: None,
        };
        let response = self.admin(index).set_bucket(request).await.unwrap();
        response.into_inner().unreached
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
        until_ok(&format!("{key} is read"), || async move {
            match self.kv(index).get(get(key)).await {
                Ok(response) => Ok(Some(values(&response.into_inner()))),
                Err(status) if status.code() == Code::NotFound => Ok(None),
                Err(status) => Err(status),
            }
        })
        .await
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
        let index = self.running()[0];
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

pub(crate) fn index_of(member: &str) -> usize {
    member.strip_prefix("node-").unwrap().parse().unwrap()
}
