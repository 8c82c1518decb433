//! Measures how the costs of a cluster of real processes grow with its size; see `docs/sizing.md`.
//!
//! `CLUSTER_SIZES=6,48` selects the sizes, and `DYNAMO_BINARIES` a directory with `dynamo-node` and
//! `dynamoctl`. Needs Linux and `ss`. Times depend on the machine, so only counts and ratios are asserted.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::panic,
    clippy::cast_precision_loss,
    reason = "a test"
)]

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use dynamo_local::{LocalRing, Node, ProcessState};
use dynamo_proto::{
    admin::{
        CommitRequest, JoinRequest, PeersRequest, RingRequest, RingTarget, StatusRequest, TargetMember,
        TransitionRequest, admin_client::AdminClient,
    },
    brief,
    v1::{GetRequest, PutRequest, key_value_client::KeyValueClient},
};
use dynamo_test_cluster::{ProcessCluster, StandaloneNode, binary, free_addresses, http_get};
use dynamo_test_support::until;
use futures::future::join_all;
use tokio::{process::Command, time::sleep};
use tonic::transport::Channel;

/// A node polls its background tasks less often after 10 s without client requests.
const SETTLE_TIME: Duration = Duration::from_secs(12);
const IDLE_TIME: Duration = Duration::from_secs(10);
const OPERATIONS: usize = 300;
/// Number of runs over which the CPU time of a status survey is averaged.
const REPETITIONS: u32 = 3;
const NEW_MEMBER: &str = "added";

#[tokio::test]
async fn costs_grow_at_most_linearly_with_the_number_of_nodes() {
    let sizes = std::env::var("CLUSTER_SIZES").unwrap_or_else(|_| "6,48".to_owned());
    for nodes in sizes.split(',') {
        measure(nodes.parse().unwrap()).await;
    }
}

async fn measure(nodes: u32) {
    let report = |name: &str, value: f64, unit: &str| println!("{nodes} nodes: {name}: {value:.2} {unit}");
    let start = Instant::now();
    let ring = ProcessCluster::start_with(nodes, nodes.min(3), |settings| settings.threads = Some(1)).await;
    report("start until ready", start.elapsed().as_secs_f64(), "s");

    // Opens all connections between the nodes, which a cluster has after its first minutes.
    full_statuses(&ring).await;
    // Idleness is defined by elapsed time, so there is no condition to wait for.
    sleep(SETTLE_TIME).await;
    let (bytes, cpu, start) = (peer_bytes(&ring).await, cpu_time(&ring), Instant::now());
    // Idle costs are rates, so they are measured over a fixed time.
    sleep(IDLE_TIME).await;
    let idle_cores = cpu_time(&ring)
        .saturating_sub(cpu)
        .div_duration_f64(start.elapsed());
    let idle_bytes = (peer_bytes(&ring).await - bytes) as f64 / start.elapsed().as_secs_f64();
    report(
        "idle CPU per node",
        100.0 * idle_cores / f64::from(nodes),
        "% of a core",
    );
    report(
        "idle peer traffic per node",
        idle_bytes / f64::from(nodes),
        "bytes/s",
    );

    let pass_ms = cpu_ms(&ring, idle_cores, async || operator_pass(&ring).await).await;
    let cli_ms = cpu_ms(&ring, idle_cores, async || status_all(&ring).await).await;
    let full_ms = cpu_ms(&ring, idle_cores, async || full_statuses(&ring).await).await;
    report("node CPU for an operator pass", pass_ms, "ms");
    report("node CPU for dynamoctl status --all", cli_ms, "ms");
    report("node CPU for a full status from every node", full_ms, "ms");

    let (put_requests, get_requests) = requests_per_operation(&ring).await;
    report("peer requests per put", put_requests, "requests");
    report("peer requests per get", get_requests, "requests");

    let prefix = ["env".to_owned(), format!("DYNAMO_NODES_SHARING_MEMORY={nodes}")];
    let (addresses, data) = (free_addresses(), ring.scratch_dir().join(NEW_MEMBER));
    let _new_node = StandaloneNode::start(&prefix, addresses, &data, &["--threads=1".to_owned()]).await;
    let admin = addresses.admin;
    report("gossip convergence", join(&ring, admin).await.as_secs_f64(), "s");
    report(
        "ring transition",
        add_to_ring(&ring, admin).await.as_secs_f64(),
        "s",
    );

    // The margins allow for retries and hedged reads on a busy machine.
    assert!(put_requests <= 3.5 && get_requests <= 3.5);
    if nodes >= 48 {
        assert!(
            pass_ms.max(cli_ms) < full_ms / 2.0,
            "a status survey has quadratic cost"
        );
    }
}

async fn connect(address: SocketAddr) -> AdminClient<Channel> {
    AdminClient::connect(format!("http://{address}")).await.unwrap()
}

/// Returns the CPU time that the threads of all nodes have used.
fn cpu_time(ring: &LocalRing) -> Duration {
    let threads = ring.nodes().iter().flat_map(|node| {
        let ProcessState::Running { pid } = node.process_state() else {
            panic!("{} is not running", node.member())
        };
        std::fs::read_dir(format!("/proc/{pid}/task")).unwrap()
    });
    // Unlike `stat`, which counts ticks of 10 ms, `schedstat` has nanoseconds. A thread may have just exited.
    let times =
        threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("schedstat")).ok());
    let nanos = times.map(|text| text.split(' ').next().unwrap().parse::<u64>().unwrap());
    Duration::from_nanos(nanos.sum())
}

/// Returns the mean CPU time in milliseconds that `work` costs the nodes, beyond their idle usage.
async fn cpu_ms(ring: &LocalRing, idle_cores: f64, work: impl AsyncFn()) -> f64 {
    let (before, start) = (cpu_time(ring), Instant::now());
    for _ in 0..REPETITIONS {
        work().await;
    }
    let used = cpu_time(ring).saturating_sub(before + start.elapsed().mul_f64(idle_cores));
    used.as_secs_f64() * 1000.0 / f64::from(REPETITIONS)
}

/// Returns the bytes sent in both directions on the open connections to the nodes' peer ports.
async fn peer_bytes(ring: &LocalRing) -> u64 {
    let ports = ring
        .nodes()
        .iter()
        .map(|node| format!("sport = :{}", node.addresses().peer.port()));
    let filter = format!("( {} )", ports.collect::<Vec<_>>().join(" or "));
    let output = Command::new("ss")
        .args(["-Htin", "state", "established", &filter])
        .output()
        .await
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let fields = text.split_whitespace().filter_map(|field| field.split_once(':'));
    let counters = fields.filter(|(name, _)| ["bytes_sent", "bytes_received"].contains(name));
    counters.map(|(_, value)| value.parse::<u64>().unwrap()).sum()
}

/// Makes the calls of an operator pass on a healthy cluster, each on a new connection like the operator.
/// `operator/tests/simulated/pass_cost.rs` checks that the operator makes exactly these calls.
async fn operator_pass(ring: &LocalRing) {
    let first = ring.nodes()[0].addresses().admin;
    let status = async |node: &Node| {
        let mut admin = connect(node.addresses().admin).await;
        admin.status(brief::request(StatusRequest {})).await.unwrap();
    };
    let transition = async |node: &Node| {
        let mut admin = connect(node.addresses().admin).await;
        admin
            .transition(brief::request(TransitionRequest {}))
            .await
            .unwrap();
    };
    join_all(ring.nodes().iter().map(status)).await;
    connect(first).await.status(StatusRequest {}).await.unwrap();
    connect(first).await.ring(RingRequest {}).await.unwrap();
    join_all(ring.nodes().iter().map(transition)).await;
    connect(first)
        .await
        .transition(TransitionRequest {})
        .await
        .unwrap();
}

async fn full_statuses(ring: &LocalRing) {
    for node in ring.nodes() {
        let mut admin = connect(node.addresses().admin).await;
        admin.status(StatusRequest {}).await.unwrap();
    }
}

async fn status_all(ring: &LocalRing) {
    let admin = ring.nodes()[0].addresses().admin.to_string();
    let arguments = ["--admin", &admin, "status", "--all", "--output", "json"];
    let output = Command::new(binary("dynamoctl"))
        .env_clear()
        .args(arguments)
        .output()
        .await
        .unwrap();
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let rows = status["nodes"].as_array().map(Vec::len);
    assert_eq!(rows, Some(ring.nodes().len()), "{output:?}");
}

/// Returns the number of replica requests and forwarded writes that the nodes have sent.
fn peer_requests(ring: &LocalRing) -> u64 {
    let is_peer_request = |line: &&str| {
        let labels = ["\"sent\"", "\"nodes\"", "\"requests\""];
        line.starts_with("dynamo_forwards_total")
            || (line.starts_with("dynamo_stream_message_entries_total")
                && labels.iter().all(|label| line.contains(label)))
    };
    let count = |node: &Node| -> u64 {
        let text = http_get(node.addresses().http, "/metrics");
        let value = |line: &str| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
        text.lines().filter(is_peer_request).map(value).sum()
    };
    ring.nodes().iter().map(count).sum()
}

/// Returns the mean numbers of requests between nodes for a put and a get, sent to each node in turn.
async fn requests_per_operation(ring: &LocalRing) -> (f64, f64) {
    let endpoints = ring.endpoints().into_iter();
    let clients =
        join_all(endpoints.map(|address| KeyValueClient::connect(format!("http://{address}")))).await;
    let mut clients: Vec<_> = clients.into_iter().map(Result::unwrap).collect();
    let (nodes, at_start) = (clients.len(), peer_requests(ring));
    for number in 0..OPERATIONS {
        let request = PutRequest {
            key: format!("key-{number}").into(),
            value: "value".into(),
            ..PutRequest::default()
        };
        clients[number % nodes].put(request).await.unwrap();
    }
    let after_puts = peer_requests(ring);
    for number in 0..OPERATIONS {
        let request = GetRequest {
            key: format!("key-{number}").into(),
            ..GetRequest::default()
        };
        clients[number % nodes].get(request).await.unwrap();
    }
    let mean = |requests: u64| requests as f64 / OPERATIONS as f64;
    (
        mean(after_puts - at_start),
        mean(peer_requests(ring) - after_puts),
    )
}

/// Joins the new node. Returns the time until gossip has spread its entry to every member.
async fn join(ring: &LocalRing, new_node: SocketAddr) -> Duration {
    let first = &ring.nodes()[0];
    let request = JoinRequest {
        cluster_id: ring.status(first.member()).await.unwrap().cluster_id,
        member_id: NEW_MEMBER.to_owned(),
        zone: first.zone().to_owned(),
        weight: 1,
        seeds: vec![first.addresses().peer.to_string()],
    };
    let start = Instant::now();
    connect(new_node).await.join(request).await.unwrap();
    for node in ring.nodes() {
        let mut admin = connect(node.addresses().admin).await;
        until("every member knows the new node", async || {
            let response = admin.peers(brief::request(PeersRequest {})).await.unwrap();
            response.into_inner().peers.len() > ring.nodes().len()
        })
        .await;
    }
    start.elapsed()
}

/// Adds the new node to the ring. Returns the time until the transition has finished on every node.
async fn add_to_ring(ring: &LocalRing, new_node: SocketAddr) -> Duration {
    let members = ring.nodes().iter().map(Node::member).chain([NEW_MEMBER]);
    let members = members.map(|member| TargetMember {
        member_id: member.to_owned(),
        ..TargetMember::default()
    });
    let request = CommitRequest {
        target: Some(RingTarget {
            members: members.collect(),
            ..RingTarget::default()
        }),
        expected_epoch: 1,
        expected_hash: 0,
    };
    let start = Instant::now();
    let admins: Vec<SocketAddr> = ring.nodes().iter().map(|node| node.addresses().admin).collect();
    connect(admins[0]).await.commit(request).await.unwrap();
    for address in admins.into_iter().chain([new_node]) {
        let mut admin = connect(address).await;
        until("every node uses the new ring", async || {
            let response = admin.transition(brief::request(TransitionRequest {})).await;
            response.is_ok_and(|response| response.into_inner().base_epoch == 2)
        })
        .await;
    }
    start.elapsed()
}
