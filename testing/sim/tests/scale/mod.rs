//! Measures how the costs of a cluster grow with its size, in simulated time; see `docs/sizing.md`.
//!
//! Compares 6 nodes with 48, and in exhaustive runs also with 300, which takes minutes and several GB of
//! memory. `SIMULATED_NODES=n` selects another size.

mod cluster;

use cluster::Cluster;
use dynamo_sim::host::{self, net};

const SEED: u64 = 1;
const SWEEP_MS: u64 = 10;
const SMALL_NODES: usize = 6;
/// Time for the members of a new cluster to contact each other, which no API reports, and to become idle.
const SETTLE_MS: u64 = 15_000;
/// One keepalive interval, and one interval between announcements of the synced sequence number.
const IDLE_MS: u64 = 10_000;
const OPERATIONS: usize = 300;

/// The costs of one cluster.
#[derive(Debug)]
struct Costs {
    nodes: usize,
    /// Time from the bootstrap until every member is ready.
    formation_ms: u64,
    /// Bytes that a node sends to its peers per second without client requests or anti-entropy.
    idle_bytes: f64,
    /// Requests between nodes per put and per get. Each request has one response.
    put_requests: f64,
    get_requests: f64,
    /// Bytes between nodes and to the caller, for the brief status of every member and for one full status.
    brief_statuses_bytes: u64,
    full_status_bytes: u64,
    /// Time from a new node's `Join` until every member knows the node.
    convergence_ms: u64,
    /// Time from the `Commit` until every member uses the ring with the new node.
    transition_ms: u64,
}

fn measure(nodes: usize) -> Costs {
    let costs = host::run(SEED, SWEEP_MS, async move {
        let cluster = Cluster::start(nodes);
        let formation_ms = elapsed_ms(cluster.bootstrap()).await;
        cluster.pause_anti_entropy().await;
        // Idle traffic is a rate, so it is measured over a fixed span of simulated time.
        host::sleep(SETTLE_MS).await;
        let idle_bytes = bytes_sent(host::sleep(IDLE_MS)).await as f64 * 1000.0 / IDLE_MS as f64;
        let brief_statuses_bytes = bytes_sent(cluster.brief_statuses()).await;
        let full_status_bytes = bytes_sent(cluster.full_status()).await;
        let at_start = cluster.peer_requests().await;
        cluster.put_keys(OPERATIONS).await;
        let after_puts = cluster.peer_requests().await;
        cluster.get_keys(OPERATIONS).await;
        let after_gets = cluster.peer_requests().await;
        Costs {
            nodes,
            formation_ms,
            idle_bytes: idle_bytes / nodes as f64,
            put_requests: (after_puts - at_start) as f64 / OPERATIONS as f64,
            get_requests: (after_gets - after_puts) as f64 / OPERATIONS as f64,
            brief_statuses_bytes,
            full_status_bytes,
            convergence_ms: elapsed_ms(cluster.join_spare()).await,
            transition_ms: elapsed_ms(cluster.add_spare_to_ring()).await,
        }
    });
    let costs = costs.unwrap_or_else(|panic| panic!("{nodes} nodes: {panic}"));
    println!("{costs:.2?}");
    costs
}

async fn elapsed_ms(work: impl Future<Output = ()>) -> u64 {
    let start_ms = host::now_ms();
    work.await;
    host::now_ms() - start_ms
}

/// Returns the number of bytes that all computers send while `work` runs.
async fn bytes_sent(work: impl Future<Output = ()>) -> u64 {
    let before = net::bytes_sent();
    work.await;
    net::bytes_sent() - before
}

fn assert_growth(small: &Costs, large: &Costs) {
    let (nodes, ratio) = (large.nodes as f64, large.nodes as f64 / small.nodes as f64);
    // Constant: a put is forwarded once and sent to two more replicas, and a get reads at most three.
    assert!((2.0..=3.0).contains(&large.put_requests), "{large:?}");
    assert!((1.0..=3.0).contains(&large.get_requests), "{large:?}");
    // Logarithmic: gossip runs once a second, and each round at least doubles the informed members.
    for time_ms in [large.formation_ms, large.convergence_ms] {
        assert!(time_ms as f64 <= 1000.0 * nodes.log2(), "{large:?}");
    }
    // Logarithmic rounds for each step, plus the new node's exchanges with all members, 16 every 200 ms.
    let transition_ms = small.transition_ms as f64 + 500.0 * ratio.log2() + 200.0 * nodes / 16.0;
    assert!(large.transition_ms as f64 <= transition_ms, "{large:?}");
    // At most linear: a gossip digest lists every member, and every connection has keepalive pings.
    assert!(large.idle_bytes <= small.idle_bytes * ratio, "{large:?}");
    // A brief status makes the node query no member, so all of them together cost as much as a few full ones.
    assert!(
        large.brief_statuses_bytes <= 5 * large.full_status_bytes,
        "{large:?}"
    );
}

#[test]
fn costs_grow_at_most_linearly_with_the_number_of_nodes() {
    let sizes = match std::env::var("SIMULATED_NODES") {
        Ok(nodes) => vec![nodes.parse().unwrap()],
        Err(_) if dynamo_history::is_exhaustive() => vec![48, 300],
        Err(_) => vec![48],
    };
    let small = measure(SMALL_NODES);
    for nodes in sizes {
        assert_growth(&small, &measure(nodes));
    }
}
