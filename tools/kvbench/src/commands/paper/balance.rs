//! Computes the load distribution of a 30-node ring with the nodes' own partitioning code (paper: §6.2). A
//! request counts once for each of its key's replicas. The results depend only on the workload and the seed.

use std::sync::Arc;

use anyhow::Result;
use dynamo_core::{
    ring::{Member, Placement, Ring},
    types::{ClusterId, KeyHash, MemberId, Zone},
};
use serde::Serialize;

use crate::{
    cli::Bench,
    load::workload::{Distribution, Load, Plan, Workload},
    rng::Rng,
    servers::dynamo::BUCKET,
};

/// Number of nodes and replication factor, as in the paper's figure 8.
const NODES: usize = 30;
const FACTOR: usize = 3;
const ZONES: usize = 3;
/// Partition count of the ring whose imbalance is computed.
const IMBALANCE_PARTITIONS: u32 = 1024;
/// Partition counts whose efficiency is computed.
const PARTITION_COUNTS: [u32; 4] = [64, 256, 1024, 4096];
/// Requests per window, for which the imbalance is computed.
const WINDOW_REQUESTS: [u32; 6] = [300, 1000, 3000, 10_000, 30_000, 100_000];
/// Number of windows, or of random rings, that each result is averaged over.
const REPETITIONS: u32 = 20;
/// Relative deviation from the mean load beyond which a node is out of balance.
const TOLERANCE: f64 = 0.15;

#[derive(Debug, Serialize)]
pub(super) struct Balance {
    pub(super) imbalance: Vec<Imbalance>,
    pub(super) efficiency: Vec<Efficiency>,
}

/// The mean share of out-of-balance nodes in a window, for each key distribution.
#[derive(Debug, Serialize)]
pub(super) struct Imbalance {
    pub(super) requests: u32,
    pub(super) uniform: f64,
    pub(super) zipf: f64,
}

/// The load balancing efficiency for uniformly distributed keys.
#[derive(Debug, Serialize)]
pub(super) struct Efficiency {
    pub(super) partitions: u32,
    pub(super) ours: f64,
    /// The paper's strategy 1, with as many random tokens as our ring has partitions.
    pub(super) random_tokens: f64,
}

impl Balance {
    pub(super) fn compute(bench: &Bench) -> Result<Self> {
        let ring = placement(IMBALANCE_PARTITIONS)?;
        let plan = bench.plan(Workload::Get);
        let [uniform, zipf] = [Distribution::Uniform, Distribution::Zipf]
            .map(|distribution| Load::new(Plan { distribution, ..plan }));
        let hashes: Vec<KeyHash> = (0..plan.records)
            .map(|record| KeyHash::of(BUCKET, &uniform.key(record)))
            .collect();
        let imbalance = WINDOW_REQUESTS.map(|requests| Imbalance {
            requests,
            uniform: mean_imbalance(&ring, &hashes, &uniform, requests),
            zipf: mean_imbalance(&ring, &hashes, &zipf, requests),
        });
        let mut rng = Rng::new(plan.seed);
        let mut efficiencies = Vec::new();
        for partitions in PARTITION_COUNTS {
            let ring = placement(partitions)?;
            let shares: Vec<f64> = (0..NODES)
                .map(|node| f64::from(ring.replica_partitions(node)))
                .collect();
            efficiencies.push(Efficiency {
                partitions,
                ours: efficiency(&shares),
                random_tokens: mean_of(|| {
                    let tokens = (0..partitions as usize).map(|token| (rng.next(), token % NODES));
                    efficiency(&token_ring_shares(tokens.collect(), NODES))
                }),
            });
        }
        Ok(Self {
            imbalance: imbalance.into(),
            efficiency: efficiencies,
        })
    }
}

/// Returns the share of the nodes whose load is more than 15 % from the mean.
pub(super) fn imbalance_ratio(loads: &[f64]) -> f64 {
    let mean = mean(loads);
    let outliers = loads
        .iter()
        .filter(|load| (*load - mean).abs() > TOLERANCE * mean);
    outliers.count() as f64 / loads.len() as f64
}

/// Returns the mean load divided by the highest load.
pub(super) fn efficiency(loads: &[f64]) -> f64 {
    mean(loads) / loads.iter().copied().fold(0.0, f64::max)
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

fn mean_of(mut sample: impl FnMut() -> f64) -> f64 {
    (0..REPETITIONS).map(|_| sample()).sum::<f64>() / f64::from(REPETITIONS)
}

fn placement(partitions: u32) -> Result<Placement> {
    let member = |index: usize| {
        Ok(Member {
            id: MemberId::new(format!("node-{index}"))?,
            zone: Zone::new(format!("zone-{}", index % ZONES))?,
            weight: 1,
        })
    };
    let members = (0..NODES).map(member).collect::<Result<_>>()?;
    let ring = Ring::bootstrap(ClusterId([0; 16]), members, partitions, FACTOR as u32)?;
    Ok(Placement::new(Arc::new(ring)))
}

/// Returns the mean imbalance ratio of windows with `requests` requests. `hashes` has each record's key hash.
fn mean_imbalance(ring: &Placement, hashes: &[KeyHash], load: &Arc<Load>, requests: u32) -> f64 {
    let mut source = load.source(load.streams(1));
    mean_of(|| {
        let mut loads = [0.0; NODES];
        for _ in 0..requests {
            for &node in ring.primaries_of(hashes[source.record() as usize]) {
                loads[usize::from(node)] += 1.0;
            }
        }
        imbalance_ratio(&loads)
    })
}

/// Returns each node's share of the hash space in a ring of (position, node) tokens. The range that ends at a
/// token is replicated on the first three distinct nodes from that token onwards.
fn token_ring_shares(mut tokens: Vec<(u64, usize)>, nodes: usize) -> Vec<f64> {
    tokens.sort_unstable();
    let mut shares = vec![0.0; nodes];
    for (index, (end, _)) in tokens.iter().enumerate() {
        let (start, _) = tokens[(index + tokens.len() - 1) % tokens.len()];
        let mut replicas = Vec::new();
        for &(_, node) in tokens[index..].iter().chain(&tokens[..index]) {
            if !replicas.contains(&node) {
                replicas.push(node);
                shares[node] += end.wrapping_sub(start) as f64 / u64::MAX as f64;
            }
            if replicas.len() == FACTOR {
                break;
            }
        }
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imbalance_counts_both_directions_and_efficiency_only_the_busiest_node() {
        let loads = [80.0, 86.0, 100.0, 114.0, 120.0];
        assert!((imbalance_ratio(&loads) - 0.4).abs() < 1e-9);
        assert!((efficiency(&loads) - 100.0 / 120.0).abs() < 1e-9);
    }

    #[test]
    fn token_ranges_wrap_around_and_skip_repeated_nodes() {
        let eighth = 1 << 61;
        let tokens =
            [(1, 0), (2, 0), (3, 1), (4, 2), (6, 3)].map(|(position, node)| (position * eighth, node));
        let shares = token_ring_shares(tokens.into(), 4);
        let eighths: Vec<u64> = shares.iter().map(|share| (share * 8.0).round() as u64).collect();
        // The ranges have 3, 1, 1, 1 and 2 eighths, and omit the nodes 3, 3, 0, 1 and 2.
        assert_eq!(eighths, [7, 7, 6, 4]);
    }
}
