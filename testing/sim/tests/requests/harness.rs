//! A test harness that runs nodes and clients as computers on the simulated host.

use std::{
    cell::{Cell, RefCell},
    future::Future,
    pin::Pin,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use dynamo_node::{Config, ExitReason};
use dynamo_proto::{
    admin::{
        BootstrapRequest, InspectRequest, JoinRequest, Member, PeersRequest, PreferenceListRequest,
        ReplicaState, StatusRequest, StatusResponse, admin_client::AdminClient,
    },
    v1::{self, key_value_client::KeyValueClient},
};
use dynamo_sim::host::{
    self, ComputerIx,
    net::{self, LinkFault},
    node::Volume,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::Notify,
    time::Instant,
};
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

#[path = "../../../../node/tests/support/messages.rs"]
mod messages;

pub(crate) use messages::{count, detail, get, reason_of, values};

pub(crate) const CLUSTER_ID: [u8; 16] = [7; 16];
/// Simulated time within which a condition must become true.
const DEADLINE: Duration = Duration::from_secs(30);
/// Simulated time after which a run is considered stuck.
const RUN_TIMEOUT: Duration = Duration::from_mins(5);
/// A short sweep interval, because these tests measure timeouts precisely.
const SWEEP_MS: u64 = 1;

/// The size and configuration of a cluster.
#[derive(Clone, Copy)]
pub(crate) struct ClusterOptions {
    pub(crate) nodes: usize,
    pub(crate) configure: fn(&mut Config),
}

impl ClusterOptions {
    pub(crate) fn new(nodes: usize) -> Self {
        Self {
            nodes,
            configure: |_| (),
        }
    }
}

type ClientFn = Box<dyn FnOnce(Cluster) -> Pin<Box<dyn Future<Output = ()>>>>;

/// The nodes and clients of a run that has not started yet.
pub(crate) struct World {
    options: ClusterOptions,
    seed: u64,
    clients: Vec<(&'static str, ClientFn)>,
}

/// A client's handle to the nodes.
#[derive(Clone)]
pub(crate) struct Cluster {
    nodes: Rc<Vec<TestNode>>,
}

/// The state of a node that survives restarts.
struct TestNode {
    volume: Volume,
    config: Config,
    zone: RefCell<String>,
    /// Simulates SIGTERM.
    stop: Notify,
    /// The exit results of the node's processes, except those that were killed.
    exits: RefCell<Vec<ExitReason>>,
}

impl World {
    pub(crate) fn new(options: ClusterOptions, seed: u64) -> Self {
        Self {
            options,
            seed,
            clients: Vec::new(),
        }
    }

    /// Adds a computer that runs a client. The run ends when all clients have finished.
    pub(crate) fn client<F: Future<Output = ()> + 'static>(
        &mut self,
        name: &'static str,
        client: impl FnOnce(Cluster) -> F + 'static,
    ) {
        self.clients
            .push((name, Box::new(|cluster| Box::pin(client(cluster)))));
    }

    pub(crate) fn run(self) {
        let Self {
            options,
            seed,
            clients,
        } = self;
        if std::env::var_os("DYNAMO_TEST_TRACE").is_some() {
            dynamo_sim::job::enable_tracing();
        }
        let result = host::run(seed, SWEEP_MS, async move {
            let cluster = Cluster {
                nodes: Rc::new(
                    (0..options.nodes)
                        .map(|index| TestNode::new(options, index))
                        .collect(),
                ),
            };
            (0..options.nodes).for_each(|index| cluster.start(index));
            let remaining = Rc::new(Cell::new(clients.len()));
            for (name, client) in clients {
                let (client, remaining) = (client(cluster.clone()), Rc::clone(&remaining));
                host::start(host::add_computer(name), async move {
                    client.await;
                    remaining.update(|remaining| remaining - 1);
                });
            }
            let start = Instant::now();
            while remaining.get() > 0 {
                assert!(start.elapsed() < RUN_TIMEOUT, "the run is stuck");
                host::sleep(10).await;
            }
        });
        result.unwrap_or_else(|panic| panic!("seed {seed}: {panic}"));
    }
}

/// Bootstraps a cluster, waits until it serves, and runs `test` on the computer `user`.
pub(crate) fn run<F: Future<Output = ()> + 'static>(
    options: ClusterOptions,
    seed: u64,
    test: impl FnOnce(Cluster) -> F + 'static,
) {
    let mut world = World::new(options, seed);
    world.client("user", |cluster| async move {
        cluster.bootstrap().await;
        test(cluster).await;
    });
    world.run();
}

impl TestNode {
    fn new(options: ClusterOptions, index: usize) -> Self {
        let mut config = Config {
            advertise_host: id(index),
            ..Config::default()
        };
        shorten_intervals(&mut config);
        (options.configure)(&mut config);
        Self {
            volume: Volume::new(host::add_computer(&id(index))).unwrap(),
            config,
            zone: RefCell::default(),
            stop: Notify::new(),
            exits: RefCell::default(),
        }
    }
}

pub(crate) fn computer(name: impl AsRef<str>) -> ComputerIx {
    net::resolve(name.as_ref()).unwrap()
}

/// Adds a link fault in both directions between two computers.
pub(crate) fn add_link_fault(first_name: impl AsRef<str>, second_name: impl AsRef<str>, fault: LinkFault) {
    net::add_link_fault(computer(&first_name), computer(&second_name), fault);
    net::add_link_fault(computer(second_name), computer(first_name), fault);
}

pub(crate) fn remove_link_fault(first_name: impl AsRef<str>, second_name: impl AsRef<str>, fault: LinkFault) {
    net::remove_link_fault(computer(&first_name), computer(&second_name), fault);
    net::remove_link_fault(computer(second_name), computer(first_name), fault);
}

/// Returns the number of a node's open connections.
pub(crate) fn connection_count(index: usize) -> usize {
    net::connection_count(computer(id(index)))
}

/// Shortens the intervals of background tasks.
fn shorten_intervals(config: &mut Config) {
    let background = &mut config.background;
    background.hints_interval_ms = 500;
    background.exchange_interval_ms = 1000;
    background.gc_interval_ms = 1000;
    background.gc_grace_ms = 60_000;
    background.recovery_delay_ms = 500;
    background.p99_target_ms = Some(30_000);
    config.shutdown_grace_s = 10;
    config.leave_s = 0;
}

pub(crate) fn id(index: usize) -> String {
    format!("node-{index}")
}

#[allow(
    clippy::unused_self,
    reason = "all node operations go through the cluster handle"
)]
impl Cluster {
    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Sets the zone with which a node joins. By default it has none.
    pub(crate) fn set_zone(&self, index: usize, zone: String) {
        self.nodes[index].zone.replace(zone);
    }

    pub(crate) fn zone(&self, index: usize) -> String {
        self.nodes[index].zone.borrow().clone()
    }

    /// Bootstraps the cluster and waits until all nodes serve requests.
    pub(crate) async fn bootstrap(&self) {
        self.bootstrap_first(self.len()).await;
        self.wait_healthy().await;
    }

    /// Bootstraps a cluster of the first `members` nodes.
    pub(crate) async fn bootstrap_first(&self, members: usize) {
        self.admin(0)
            .bootstrap(self.bootstrap_request(members))
            .await
            .unwrap();
        for index in 1..members {
            self.join(index).await;
        }
    }

    pub(crate) fn bootstrap_request(&self, members: usize) -> BootstrapRequest {
        let member = |index: usize| Member {
            member_id: id(index),
            zone: self.zone(index),
            weight: 1,
            peer_address: format!("{}:7701", id(index)),
        };
        BootstrapRequest {
            cluster_id: Bytes::from_static(&CLUSTER_ID),
            member_id: id(0),
            members: (0..members).map(member).collect(),
            partitions: 16,
            factor: 3,
            ..BootstrapRequest::default()
        }
    }

    pub(crate) async fn join(&self, index: usize) {
        self.admin(index).join(self.join_request(index)).await.unwrap();
    }

    pub(crate) fn join_request(&self, index: usize) -> JoinRequest {
        JoinRequest {
            cluster_id: Bytes::from_static(&CLUSTER_ID),
            member_id: id(index),
            zone: self.zone(index),
            weight: 1,
            seeds: vec![format!("{}:7701", id(0))],
        }
    }

    pub(crate) fn volume(&self, index: usize) -> &Volume {
        &self.nodes[index].volume
    }

    /// Restarts a node other than the first with an empty disk, and assigns its identity again.
    pub(crate) async fn wipe(&self, index: usize) {
        self.kill(index);
        self.nodes[index].volume.restore(&Default::default());
        self.start(index);
        wait_until("the node responds", || async { self.status(index).await.is_ok() }).await;
        self.join(index).await;
    }

    /// Gives a node's identity to the computer `host_name`, which was just added. The old process keeps running.
    /// If the name is the node's own, methods that control a node's process or volume no longer apply to `index`.
    pub(crate) async fn replace_while_running(&self, index: usize, host_name: &str) {
        let replacement = computer(host_name);
        let volume = Volume::new(replacement).unwrap();
        let config = Config {
            advertise_host: host_name.to_owned(),
            ..self.nodes[index].config.clone()
        };
        host::start(replacement, async move {
            volume.serve(config, &Notify::new()).await.unwrap();
        });
        let join = || async {
            let endpoint = Endpoint::from_shared(format!("http://{host_name}:7702")).unwrap();
            let mut admin = AdminClient::new(connect(endpoint));
            admin.join(self.join_request(index)).await.is_ok()
        };
        wait_until("the node has joined", join).await;
    }

    /// Waits until all nodes are ready and reach each other.
    pub(crate) async fn wait_healthy(&self) {
        for index in 0..self.len() {
            let description = format!("{} serves and reaches all others", id(index));
            wait_until(&description, || async {
                self.is_healthy(index).await.unwrap_or(false)
            })
            .await;
        }
    }

    pub(crate) async fn is_healthy(&self, index: usize) -> Result<bool, Status> {
        let ready = self.status(index).await?.not_ready_reason.is_empty();
        let request = with_timeout(Duration::from_secs(1), PeersRequest {});
        let peers = self.admin(index).peers(request).await?.into_inner().peers;
        let reached = peers
            .iter()
            .filter(|peer| peer.member_id != id(index) && peer.reachable && !peer.peer_address.is_empty());
        Ok(ready && reached.count() == self.len() - 1)
    }

    /// Waits until the nodes have opened their lazily created connections.
    pub(crate) async fn wait_settled(&self) {
        self.wait_healthy().await;
        tokio::time::sleep(Duration::from_secs(5)).await;
    }

    pub(crate) fn kv(&self, index: usize) -> KeyValueClient<Channel> {
        KeyValueClient::new(channel(index, 7700))
    }

    pub(crate) fn admin(&self, index: usize) -> AdminClient<Channel> {
        AdminClient::new(channel(index, 7702))
    }

    pub(crate) async fn status(&self, index: usize) -> Result<StatusResponse, Status> {
        let request = with_timeout(Duration::from_secs(1), StatusRequest {});
        Ok(self.admin(index).status(request).await?.into_inner())
    }

    /// Waits until all primaries have the same record of a key, or all have none.
    pub(crate) async fn wait_converged(&self, key: &str) {
        wait_until(
            &format!("all primaries have the same record of {key}"),
            || async {
                let request = InspectRequest {
                    bucket: String::new(),
                    key: Bytes::copy_from_slice(key.as_bytes()),
                };
                let replicas = self
                    .admin(0)
                    .inspect(request)
                    .await
                    .unwrap()
                    .into_inner()
                    .replicas;
                let equals = |replica: &ReplicaState| {
                    let first = &replicas[0];
                    replica.error.is_empty()
                        && (replica.present, replica.digest) == (first.present, first.digest)
                };
                replicas.len() == 3 && replicas.iter().all(equals)
            },
        )
        .await;
    }

    /// Returns the primaries of a key, according to the first node.
    pub(crate) async fn primaries(&self, key: &str) -> Vec<usize> {
        let request = PreferenceListRequest {
            bucket: String::new(),
            key: Bytes::copy_from_slice(key.as_bytes()),
        };
        let list = self.admin(0).preference_list(request).await.unwrap().into_inner();
        list.entries
            .iter()
            .filter(|entry| entry.primary)
            .map(|entry| entry.member_id.strip_prefix("node-").unwrap().parse().unwrap())
            .collect()
    }

    /// Returns the first generated key whose primaries satisfy `predicate`.
    pub(crate) async fn find_key(&self, predicate: impl Fn(&[usize]) -> bool) -> String {
        for number in 0..1000 {
            let key = format!("key-{number}");
            let primaries = self.primaries(&key).await;
            if predicate(&primaries) {
                return key;
            }
        }
        panic!("no key satisfies the predicate");
    }

    /// Sends an HTTP request without a body, such as `GET /metrics`. Returns the response with its headers.
    pub(crate) async fn http(&self, index: usize, port: u16, request: &str) -> String {
        self.http_with_headers(index, port, request, &[]).await
    }

    /// Like [`http`](Self::http), with additional header lines such as `if-match: *`.
    pub(crate) async fn http_with_headers(
        &self,
        index: usize,
        port: u16,
        request: &str,
        headers: &[&str],
    ) -> String {
        let mut stream = net::connect_to(computer(id(index)), port).await.unwrap();
        let headers = [&["host: node", "connection: close", "content-length: 0"], headers].concat();
        let request = format!("{request} HTTP/1.1\r\n{}\r\n\r\n", headers.join("\r\n"));
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    /// Returns the sum of all series of a metric.
    pub(crate) async fn metric(&self, index: usize, name: &str) -> u64 {
        let text = self.http(index, 9700, "GET /metrics").await;
        let series = text
            .lines()
            .filter(|line| line.starts_with(&format!("{name}{{")) || line.starts_with(&format!("{name} ")));
        series
            .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64)
            .sum()
    }

    pub(crate) async fn in_flight(&self, index: usize) -> u64 {
        self.metric(index, "dynamo_requests_in_flight").await
    }

    /// Starts a graceful shutdown of a node, like SIGTERM.
    pub(crate) fn stop(&self, index: usize) {
        self.nodes[index].stop.notify_one();
    }

    /// Returns true if the node has exited without being killed.
    pub(crate) fn has_stopped(&self, index: usize) -> bool {
        !self.nodes[index].exits.borrow().is_empty()
    }

    /// Returns the reason why the node has exited by itself, once for each exit.
    pub(crate) fn take_exit(&self, index: usize) -> Option<ExitReason> {
        self.nodes[index].exits.borrow_mut().pop()
    }

    /// Waits for a node's shutdown, and asserts that it was clean.
    pub(crate) async fn wait_stopped(&self, index: usize) {
        wait_until(&format!("{} has stopped", id(index)), || async {
            self.has_stopped(index)
        })
        .await;
        assert_eq!(self.nodes[index].exits.take(), [ExitReason::Stopped]);
    }

    /// Blocks the writes to a node's data store for `ms`.
    pub(crate) fn stall_disk(&self, index: usize, ms: u64) {
        self.nodes[index].volume.data.faults().stalled_until_ms = host::now_ms() + ms;
    }

    /// Makes each write to a node's data store take `ms`.
    pub(crate) fn slow_down_disk(&self, index: usize, ms: u64) {
        self.nodes[index].volume.data.faults().write_ms = ms;
    }

    /// Kills a node's process.
    pub(crate) fn kill(&self, index: usize) {
        host::kill(computer(id(index)));
    }

    /// Starts a stopped node whose start must fail, and returns the error.
    pub(crate) async fn fail_to_start(&self, index: usize) -> anyhow::Error {
        let (nodes, (sender, receiver)) = (Rc::clone(&self.nodes), tokio::sync::oneshot::channel());
        host::start(computer(id(index)), async move {
            let node = &nodes[index];
            drop(sender.send(node.volume.serve(node.config.clone(), &node.stop).await));
        });
        let end = tokio::time::timeout(DEADLINE, receiver).await;
        end.unwrap().unwrap().unwrap_err()
    }

    /// Starts a stopped node on its existing volume.
    pub(crate) fn start(&self, index: usize) {
        let nodes = Rc::clone(&self.nodes);
        host::start(computer(id(index)), async move {
            let node = &nodes[index];
            let end = node.volume.serve(node.config.clone(), &node.stop).await.unwrap();
            node.exits.borrow_mut().push(end);
        });
    }
}

/// Wraps a message in a request with a gRPC timeout.
pub(crate) fn with_timeout<T>(timeout: Duration, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

/// Returns a blind put with the write quorum `w`.
pub(crate) fn put(key: &str, value: &str, w: u32) -> v1::PutRequest {
    v1::PutRequest {
        w: count(w),
        ..messages::put(key, value, &Bytes::new())
    }
}

/// Waits for a condition. Panics with `description` after `DEADLINE`.
pub(crate) async fn wait_until<F: Future<Output = bool>>(
    description: &str,
    mut condition: impl FnMut() -> F,
) {
    let start = Instant::now();
    while !condition().await {
        assert!(
            start.elapsed() < DEADLINE,
            "timed out after {DEADLINE:?} waiting until {description}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns a channel to a node's port, with keepalives that detect a dead connection.
pub(crate) fn channel(index: usize, port: u16) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}:{port}", id(index))).unwrap();
    connect(
        endpoint
            .http2_keep_alive_interval(Duration::from_secs(1))
            .keep_alive_timeout(Duration::from_secs(1))
            .keep_alive_while_idle(true),
    )
}

pub(crate) fn connect(endpoint: Endpoint) -> Channel {
    let to = computer(endpoint.uri().host().unwrap());
    net::channel(to, &endpoint.connect_timeout(Duration::from_secs(1)))
}
