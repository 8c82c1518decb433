//! Single-threaded simulation of gossip among many nodes. A round is one second, messages may be lost, and
//! each run is reproducible from its seed.

use std::collections::BTreeSet;
use std::sync::Arc;

use dynamo_core::membership::{FailureDetector, Gossip, GossipPartner, NoResponse, View};
use dynamo_core::ring::Ring;

use super::support::{CLUSTER, Random, entry, id, ring, view};

/// The number of random seeds in a full run (`DYNAMO_TEST_FULL`) and in a regular run.
const SEEDS: (u64, u64) = (200, 50);

struct Cluster {
    views: Vec<View>,
    detectors: Vec<FailureDetector>,
    /// Whether each node is running.
    up: Vec<bool>,
    /// The nodes that the configured seed addresses resolve to.
    seeds: Vec<usize>,
    loss_percent: usize,
    round: u64,
    random: Random,
}

impl Cluster {
    fn new(views: Vec<View>, seeds: Vec<usize>, loss_percent: usize, seed: u64) -> Self {
        let count = views.len();
        let (detectors, up) = (vec![FailureDetector::new(500); count], vec![true; count]);
        Self {
            views,
            detectors,
            up,
            seeds,
            loss_percent,
            round: 0,
            random: Random::new(seed),
        }
    }

    /// Creates a cluster whose nodes already know each other and share a ring.
    fn converged(count: usize, loss_percent: usize, seed: u64) -> Self {
        let all = || (0..count).map(entry).collect();
        let views = (0..count).map(|number| {
            let mut view = View::new(CLUSTER, entry(number), Some(Arc::new(ring(count, 1))));
            let delta = view.delta_for(&dynamo_core::membership::DeltaRequest::default());
            view.merge(dynamo_core::membership::Delta {
                members: all(),
                ..delta
            });
            view
        });
        Self::new(views.collect(), vec![0, 1], loss_percent, seed)
    }

    /// Lets every running node gossip with one peer.
    fn run_round(&mut self) {
        self.round += 1;
        let mut order: Vec<usize> = (0..self.views.len()).filter(|node| self.up[*node]).collect();
        for end in (1..order.len()).rev() {
            order.swap(end, self.random.below(end + 1));
        }
        for node in order {
            self.exchange(node);
        }
    }

    fn exchange(&mut self, from: usize) {
        let now_ms = self.round * 1000;
        let gossip = Gossip::new(self.seeds.len());
        let to = match gossip.next_target(&self.views[from], &self.detectors[from], self.random.next()) {
            Some(GossipPartner::Member(member)) => {
                (0..self.views.len()).find(|node| id(*node) == member).unwrap()
            }
            Some(GossipPartner::Seed(index)) => self.seeds[index],
            None => return,
        };
        if to == from {
            return;
        }
        let is_delivered = self.up[to] && !self.is_lost();
        let response = is_delivered
            .then(|| self.views[to].reply_to_digest(&self.views[from].digest()))
            .filter(|_| !self.is_lost());
        let Some(response) = response else {
            self.detectors[from].on_failure(
                &id(to),
                NoResponse::Refused,
                (now_ms, now_ms + 500),
                "refused".into(),
            );
            return;
        };
        self.detectors[from].on_response(&id(to), now_ms, now_ms + 1);
        let reply_delta = self.views[from].delta_for(&response.wanted);
        assert_eq!(self.views[from].merge(response.delta).rejected, []);
        if !self.is_lost() {
            assert_eq!(self.views[to].merge(reply_delta).rejected, []);
        }
        // Probes make an unreachable peer reachable again.
        for member in self.detectors[from].probes_due(now_ms) {
            let node = (0..self.views.len()).find(|node| id(*node) == member).unwrap();
            if self.up[node] && !self.is_lost() {
                self.detectors[from].on_response(&member, now_ms, now_ms + 1);
            }
        }
    }

    fn is_lost(&mut self) -> bool {
        self.random.below(100) < self.loss_percent
    }

    /// Returns the distinct ring versions of the running nodes, as (epoch, hash).
    fn rings(&self) -> BTreeSet<Option<(u64, u64)>> {
        let up = self.views.iter().zip(&self.up).filter(|(_, up)| **up);
        up.map(|(view, _)| view.ring().map(|ring| ring.version()))
            .collect()
    }

    /// Runs until `done` is true and returns the number of rounds. Panics after 200 rounds.
    fn rounds_until(&mut self, done: impl Fn(&Self) -> bool) -> u64 {
        let begin = self.round;
        while !done(self) {
            assert!(self.round - begin < 200, "no convergence");
            self.run_round();
        }
        self.round - begin
    }
}

/// Calls `run` for every seed, prints the median, p99 and maximum round counts, and returns the p99.
fn p99_over_seeds(label: &str, run: impl Fn(u64) -> u64) -> u64 {
    let mut rounds: Vec<u64> = (0..dynamo_history::case_count(SEEDS.0, SEEDS.1))
        .map(run)
        .collect();
    rounds.sort_unstable();
    let p99 = rounds[rounds.len() * 99 / 100 - 1];
    println!(
        "{label}: rounds p50 {}, p99 {p99}, max {}",
        rounds[rounds.len() / 2],
        rounds[rounds.len() - 1]
    );
    p99
}

#[test]
fn new_ring_reaches_32_nodes_in_under_15_rounds() {
    for loss_percent in [0, 10] {
        let run = |seed| {
            let mut cluster = Cluster::converged(32, loss_percent, seed);
            let new = ring(32, 2);
            assert!(cluster.views[seed as usize % 32].adopt(Arc::new(new.clone())));
            let rounds = cluster.rounds_until(|cluster| cluster.rings().len() == 1);
            // Every node has the same ring epoch and hash.
            assert_eq!(cluster.rings(), BTreeSet::from([Some(new.version())]));
            rounds
        };
        let p99 = p99_over_seeds(&format!("ring to 32 nodes, {loss_percent} % loss"), run);
        assert!(p99 < 15, "p99 {p99} at {loss_percent} % loss");
    }
}

#[test]
fn seeds_let_32_nodes_discover_each_other_in_under_15_rounds() {
    for loss_percent in [0, 10] {
        let run = |seed| {
            let mut cluster = Cluster::new((0..32).map(view).collect(), vec![0, 1], loss_percent, seed);
            cluster.rounds_until(|cluster| cluster.views.iter().all(|view| view.members().len() == 32))
        };
        let p99 = p99_over_seeds(&format!("32 new nodes with 2 seeds, {loss_percent} % loss"), run);
        assert!(p99 < 15, "p99 {p99} at {loss_percent} % loss");
    }
}

#[test]
fn gossip_converges_without_the_ring_author_and_seeds() {
    let run = |seed| {
        let mut cluster = Cluster::converged(32, 10, seed);
        let author = seed as usize % 32;
        cluster.views[author].adopt(Arc::new(ring(32, 2)));
        cluster.rounds_until(|cluster| {
            cluster.rings().contains(&Some(ring(32, 2).version())) && cluster.round > 0
        });
        // The node that created the ring stops, and so do both seeds.
        for stopped in [author, 0, 1] {
            cluster.up[stopped] = false;
        }
        let was_propagated = cluster
            .views
            .iter()
            .zip(&cluster.up)
            .any(|(view, up)| *up && view.ring().unwrap().epoch() == 2);
        let rounds = cluster.rounds_until(|cluster| cluster.rings().len() == 1);
        assert_eq!(
            cluster.rings(),
            BTreeSet::from([Some(ring(32, 1 + u64::from(was_propagated)).version())])
        );
        rounds
    };
    let p99 = p99_over_seeds("ring without its author and the seeds, 10 % loss", run);
    assert!(p99 < 15, "p99 {p99}");
}

#[test]
fn concurrent_rings_converge_to_the_highest_version() {
    let run = |seed| {
        let mut cluster = Cluster::converged(32, 10, seed);
        let rings: Vec<_> = [30, 31, 32].map(|members| ring(members, 2)).into();
        for (node, ring) in rings.iter().enumerate() {
            cluster.views[node * 10].adopt(Arc::new(ring.clone()));
        }
        let rounds = cluster.rounds_until(|cluster| cluster.rings().len() == 1);
        let winner = rings.iter().map(Ring::version).max();
        assert_eq!(cluster.rings(), BTreeSet::from([winner]));
        rounds
    };
    let p99 = p99_over_seeds("three concurrent rings, 10 % loss", run);
    assert!(p99 < 15, "p99 {p99}");
}

#[test]
fn seeds_merge_two_isolated_groups() {
    for (count, bound) in [(2, 10), (16, 15)] {
        let run = |seed| {
            // Each half knows only its own nodes. The seed list has one node from each half.
            let mut cluster = Cluster::new((0..count).map(view).collect(), vec![0, count / 2], 0, seed);
            for half in [0..count / 2, count / 2..count] {
                for node in half.clone() {
                    let empty =
                        cluster.views[node].delta_for(&dynamo_core::membership::DeltaRequest::default());
                    let members = half.clone().map(entry).collect();
                    cluster.views[node].merge(dynamo_core::membership::Delta { members, ..empty });
                }
            }
            cluster.views[count - 1].adopt(Arc::new(ring(count, 7)));
            cluster.rounds_until(|cluster| {
                cluster.views.iter().all(|view| view.members().len() == count) && cluster.rings().len() == 1
            })
        };
        let p99 = p99_over_seeds(&format!("two groups of {} through seeds", count / 2), run);
        assert!(p99 <= bound, "p99 {p99}");
    }
}

#[test]
fn cold_start_with_new_addresses_converges() {
    let run = |seed| {
        let mut cluster = Cluster::converged(9, 10, seed);
        // Every node restarts from its persisted view, with a new address.
        for node in 0..9 {
            let mut view = View::decode(cluster.views[node].encode()).unwrap();
            view.update_self(|me| {
                me.starts += 1;
                me.peer_address = format!("10.9.9.{}:7701", 8 - node);
            });
            cluster.views[node] = view;
            cluster.detectors[node] = FailureDetector::new(500);
        }
        let current = |view: &View| {
            view.members()
                .all(|entry| entry.starts == 2 && entry.peer_address.starts_with("10.9"))
        };
        let rounds = cluster.rounds_until(|cluster| cluster.views.iter().all(current));
        assert_eq!(cluster.rings(), BTreeSet::from([Some(ring(9, 1).version())]));
        rounds
    };
    let p99 = p99_over_seeds("cold start of 9 nodes, 10 % loss", run);
    assert!(p99 < 15, "p99 {p99}");
}

#[test]
fn node_crash_does_not_change_the_ring() {
    let mut cluster = Cluster::converged(6, 10, 5);
    cluster.up[3] = false;
    // Simulate one hour.
    for _ in 0..3600 {
        cluster.run_round();
    }
    assert_eq!(cluster.rings(), BTreeSet::from([Some(ring(6, 1).version())]));
    assert!(cluster.views.iter().all(|view| view.log().len() == 1));
    let seen_down = cluster
        .detectors
        .iter()
        .enumerate()
        .filter(|(node, detector)| *node != 3 && !detector.is_reachable(&id(3)));
    assert_eq!(seen_down.count(), 5, "each peer detected the failure");
    cluster.up[3] = true;
    cluster.rounds_until(|cluster| {
        cluster
            .detectors
            .iter()
            .enumerate()
            .all(|(node, detector)| node == 3 || detector.is_reachable(&id(3)))
    });
}
