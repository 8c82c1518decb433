//! Test harness: a cluster with each node in its own namespace, and the operations that scenarios perform on
//! it.

use std::{
    collections::BTreeSet,
    panic::resume_unwind,
    path::PathBuf,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use dynamo_client::{Client, Context, Replicas, WriteOptions};
use dynamo_node::Config;
use dynamo_proto::{
    admin::{
        Bucket, HintsRequest, HintsResponse, ListBucketsRequest, LocalGetRequest, LocalGetResponse,
        MembershipLogRequest, MerkleRootRequest, PauseTaskRequest, PeersRequest, PreferenceListRequest,
        RingRequest, SetBucketRequest, admin_client::AdminClient,
    },
    fault::{CrashRequest, SetRequest, fault_client::FaultClient},
};
use dynamo_test_cluster::{ProcessCluster, client, set_node_config};
use dynamo_test_support::{until, until_ok};
use tonic::{Code, transport::Channel};

use super::network::Network;

/// The partition count of the test clusters.
const PARTITIONS: u32 = 32;

/// The configuration of a test cluster.
pub(crate) struct ClusterSpec {
    pub(crate) nodes: usize,
    pub(crate) zones: u32,
    /// The number of additional namespaces without a node.
    pub(crate) spare: usize,
    pub(crate) configure: fn(&mut Config),
}

impl ClusterSpec {
    /// Five nodes in three zones.
    pub(crate) const FIVE: Self = Self {
        nodes: 5,
        zones: 3,
        spare: 0,
        configure: |_| (),
    };
}

/// Shortens background intervals from minutes to about a second.
fn fast(config: &mut Config) {
    let background = &mut config.background;
    background.hints_interval_ms = 300;
    background.exchange_interval_ms = 1000;
    background.gc_interval_ms = 300;
    background.gc_grace_ms = 1000;
    // No request in these tests takes longer than this.
    background.recovery_delay_ms = 2000;
    background.p99_target_ms = Some(30_000);
    config.limits.block_cache_bytes = Some(4 << 20);
    config.shutdown_grace_s = 5;
    config.leave_s = 0;
}

pub(crate) struct World {
    // Declared first, so that the processes stop before their network is dropped.
    pub(crate) ring: ProcessCluster,
    pub(crate) network: Network,
}

/// Runs a scenario on a new cluster. Scenarios run one at a time, because CPU contention would make clients
/// miss their deadlines.
pub(crate) fn scenario<F: Future<Output = ()>>(spec: ClusterSpec, run: impl FnOnce(World) -> F + Send) {
    static SERIAL: Mutex<()> = Mutex::new(());
    let _guard = SERIAL.lock().unwrap_or_else(PoisonError::into_inner);
    let start_time = Instant::now();
    let body = || {
        let network = Network::new(spec.nodes + spec.spare);
        network.enter();
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
        runtime
            .unwrap()
            .block_on(async { run(World::start(spec, network).await).await });
    };
    // Use a new thread, because a thread stays in the network namespace that it has entered.
    let result = std::thread::scope(|scope| scope.spawn(body).join());
    println!("{:.1} s", start_time.elapsed().as_secs_f64());
    result.unwrap_or_else(|panic| resume_unwind(panic));
}

pub(crate) fn name(number: usize) -> String {
    format!("node-{number}")
}

pub(crate) fn number(member: &str) -> usize {
    member.strip_prefix("node-").unwrap().parse().unwrap()
}

/// Returns write options with W = `count`.
pub(crate) fn w(count: u32) -> WriteOptions {
    WriteOptions {
        w: Some(Replicas::Count(count)),
        ..WriteOptions::default()
    }
}

/// Replaces each key's value on all replicas.
pub(crate) async fn put_all(client: &Client, keys: &[String], value: &'static str) {
    for key in keys {
        let context = match client.get(key).await {
            Ok(response) => response.context,
            Err(error) => {
                assert!(error.is_not_found(), "{error}");
                Context::none()
            }
        };
        client.put_with(key, value, &context, &w(3)).await.unwrap();
    }
}

impl World {
    pub(crate) async fn start(spec: ClusterSpec, network: Network) -> Self {
        let mut config = Config::default();
        fast(&mut config);
        (spec.configure)(&mut config);
        let ring = ProcessCluster::start_with(spec.nodes as u32, spec.zones, |settings| {
            settings.layout.partitions = Some(PARTITIONS);
            settings.locations = network.hosts();
            settings.options.push("--enable-faults".to_owned());
            // Port reservations do not reach beyond this namespace, so `LocalRing` must choose its lock file.
            settings.port_base = None;
            set_node_config(settings, &serde_yaml::to_string(&config).unwrap());
        })
        .await;
        let mut world = Self { ring, network };
        world.wait_recovered().await;
        world
    }

    /// Returns the numbers of all nodes.
    pub(crate) fn all_nodes(&self) -> Vec<usize> {
        (1..=self.ring.nodes().len()).collect()
    }

    pub(crate) fn data(&self, node: usize) -> PathBuf {
        self.ring.nodes()[node - 1].data()
    }

    /// Returns a client for the whole cluster.
    pub(crate) async fn client(&self) -> Client {
        client(&self.ring).await
    }

    /// Returns a client that connects only to `nodes`.
    pub(crate) async fn client_of(&self, nodes: &[usize]) -> Client {
        let endpoints = nodes.iter().map(|node| self.ring.endpoints()[node - 1].clone());
        let builder = Client::builder().endpoints(endpoints).ring_aware(false);
        builder.deadline(Duration::from_secs(5)).connect().await.unwrap()
    }

    fn channel(&self, node: usize) -> Channel {
        let address = self.ring.nodes()[node - 1].addresses().admin;
        let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
        endpoint.timeout(Duration::from_secs(5)).connect_lazy()
    }

    pub(crate) fn admin(&self, node: usize) -> AdminClient<Channel> {
        AdminClient::new(self.channel(node))
    }

    /// Replaces a node's injected faults.
    pub(crate) async fn set_faults(&self, node: usize, faults: SetRequest) {
        FaultClient::new(self.channel(node)).set(faults).await.unwrap();
    }

    /// Crashes a node's process while its injected faults are still active.
    pub(crate) async fn crash(&self, node: usize) {
        let result = FaultClient::new(self.channel(node)).crash(CrashRequest {}).await;
        result.unwrap_err();
    }

    pub(crate) async fn status(&self, node: usize) -> dynamo_proto::admin::StatusResponse {
        self.ring.status(&name(node)).await.unwrap()
    }

    /// Waits until `observer` reports `other` as down.
    pub(crate) async fn wait_down(&self, observer: usize, other: usize) {
        until(
            &format!("node {observer} sees that node {other} is down"),
            async || self.status(observer).await.peers_down.contains(&name(other)),
        )
        .await;
    }

    /// Restarts exited nodes, as a supervisor would, until all are ready, reachable and fully recovered.
    pub(crate) async fn wait_recovered(&mut self) {
        until_ok("all nodes have recovered", async || {
            self.ring.launch("all").unwrap();
            self.ring.ready().await.map_err(|error| error.to_string())?;
            let hints = self.hints_if_recovered().await;
            hints.ok_or_else(|| "a node is not ready or cannot reach a peer".to_owned())
        })
        .await;
    }

    /// Returns the total hint count if all nodes are ready, reachable and fully recovered, or `None`
    /// otherwise.
    async fn hints_if_recovered(&self) -> Option<u64> {
        let mut hints = 0;
        for node in self.all_nodes() {
            let status = self.ring.status(&name(node)).await.ok()?;
            let peers = self
                .admin(node)
                .peers(PeersRequest {})
                .await
                .ok()?
                .into_inner()
                .peers;
            // Count reachable peers, because a peer that was never contacted is not reported as down.
            let reachable = peers
                .iter()
                .filter(|peer| peer.reachable && !peer.peer_address.is_empty());
            if !status.not_ready_reason.is_empty() || reachable.count() < self.all_nodes().len() {
                return None;
            }
            hints += status.hints;
        }
        Some(hints)
    }

    /// Restarts exited nodes until all are reachable, no hints remain and all replicas are equal. Only then
    /// is a quorum read guaranteed to return every acknowledged write.
    pub(crate) async fn wait_equal(&mut self) {
        until("no hint is left, and all replicas are equal", async || {
            self.ring.launch("all").unwrap();
            if self.hints_if_recovered().await != Some(0) {
                return false;
            }
            for partition in 0..PARTITIONS {
                if !self.is_equal(partition).await {
                    return false;
                }
            }
            true
        })
        .await;
    }

    async fn is_equal(&self, partition: u32) -> bool {
        let mut roots = BTreeSet::new();
        for node in self.all_nodes() {
            match self
                .admin(node)
                .merkle_root(MerkleRootRequest { partition })
                .await
            {
                Ok(root) => {
                    let root = root.into_inner();
                    roots.insert((root.rebuilding, root.root));
                }
                // The node is not a primary of this partition.
                Err(status) if status.code() == Code::InvalidArgument => {}
                // The node may have exited, for example to quarantine a corrupt store.
                Err(_) => return false,
            }
        }
        roots.len() == 1 && roots.iter().all(|(rebuilding, _)| !rebuilding)
    }

    /// Returns the node numbers of a key's primaries and fallbacks, in order.
    pub(crate) async fn placement(&self, bucket: &str, key: &str) -> (Vec<usize>, Vec<usize>) {
        let request = PreferenceListRequest {
            bucket: bucket.to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
        };
        let mut last = None;
        for node in self.all_nodes() {
            match self.admin(node).preference_list(request.clone()).await {
                Ok(list) => {
                    let entries = list.into_inner().entries;
                    let (primaries, fallbacks): (Vec<_>, Vec<_>) =
                        entries.into_iter().partition(|entry| entry.primary);
                    let numbers = |entries: Vec<dynamo_proto::admin::PreferenceEntry>| {
                        entries.iter().map(|entry| number(&entry.member_id)).collect()
                    };
                    return (numbers(primaries), numbers(fallbacks));
                }
                Err(status) => last = Some(status),
            }
        }
        panic!("no node responds: {last:?}");
    }

    /// Returns `count` keys of the default bucket for which `node` is a primary.
    pub(crate) async fn keys_of(&self, node: usize, count: usize) -> Vec<String> {
        self.keys_in("", node, count).await
    }

    pub(crate) async fn keys_in(&self, bucket: &str, node: usize, count: usize) -> Vec<String> {
        let mut keys = Vec::new();
        for number in 0.. {
            let key = format!("of-{node}-{number}");
            if self.placement(bucket, &key).await.0.contains(&node) {
                keys.push(key);
            }
            if keys.len() == count {
                break;
            }
        }
        keys
    }

    /// Returns the local record of `key` on `node`.
    pub(crate) async fn local(&self, bucket: &str, node: usize, key: &str) -> LocalGetResponse {
        let request = LocalGetRequest {
            bucket: bucket.to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
        };
        self.admin(node).local_get(request).await.unwrap().into_inner()
    }

    /// Returns the sorted local values of `key` on `node`.
    pub(crate) async fn local_values(&self, node: usize, key: &str) -> Vec<String> {
        let versions = self.local("", node, key).await.versions.into_iter();
        let mut values: Vec<_> = versions
            .map(|version| String::from_utf8(version.value.to_vec()).unwrap())
            .collect();
        values.sort();
        values
    }

    pub(crate) async fn hints(&self, node: usize) -> HintsResponse {
        self.admin(node)
            .hints(HintsRequest {})
            .await
            .unwrap()
            .into_inner()
    }

    /// Returns the number of hints that `holder` stores for `owner`.
    pub(crate) async fn hints_for(&self, holder: usize, owner: usize) -> u64 {
        let owners = self.hints(holder).await.owners.into_iter();
        let matching = owners.filter(|count| count.member_id == name(owner));
        matching.map(|count| count.hints).sum()
    }

    /// Sets a bucket's policy through `node`, without checking that other nodes received it.
    pub(crate) async fn set_bucket(&self, node: usize, bucket: Bucket) {
        let request = SetBucketRequest {
            bucket: Some(bucket),
            limits: None,
        };
        self.admin(node).set_bucket(request).await.unwrap();
    }

    pub(crate) async fn has_policy(&self, node: usize, bucket: &str) -> bool {
        let response = self
            .admin(node)
            .list_buckets(ListBucketsRequest {})
            .await
            .unwrap();
        response
            .into_inner()
            .buckets
            .iter()
            .any(|policy| policy.name == bucket)
    }

    pub(crate) async fn wait_for_policy(&self, nodes: &[usize], bucket: &str) {
        for node in nodes {
            until("the node has the bucket policy", async || {
                self.has_policy(*node, bucket).await
            })
            .await;
        }
    }

    pub(crate) async fn pause_task(&self, node: usize, task: &str, paused: bool) {
        let request = PauseTaskRequest {
            name: task.to_owned(),
            paused,
        };
        self.admin(node).pause_task(request).await.unwrap();
    }

    /// Returns the distinct (ring epoch, ring hash, ring log length) triples of all nodes.
    pub(crate) async fn rings(&self) -> BTreeSet<(u64, u64, usize)> {
        let mut rings = BTreeSet::new();
        for node in self.all_nodes() {
            let ring = self.admin(node).ring(RingRequest {}).await.unwrap();
            let ring = ring.into_inner().ring.unwrap();
            let log = self
                .admin(node)
                .membership_log(MembershipLogRequest {})
                .await
                .unwrap();
            rings.insert((ring.epoch, ring.hash, log.into_inner().entries.len()));
        }
        rings
    }
}
