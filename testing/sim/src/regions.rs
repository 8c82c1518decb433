//! The parameters and the layout of a run with two to five regions.
//!
//! Each region is a cluster with an equal share of the run's nodes. Nodes reach another region only at the
//! address of its load balancer. A run without regions has a single cluster, which the simulator treats as
//! region 0.

use std::ops::Range;

use dynamo_node::{ListedRegion, RegionList};
use serde::{Deserialize, Serialize};

use crate::knobs::OperationMix;
use crate::ledger::NodeSet;
use crate::rng::Rng;
use crate::{Knobs, NodeIx, RegionIx};

pub use dynamo_core::regions::REGIONS_MAX;

/// The name of each region, which is also the host name of its load balancer. The first region founds the
/// database and starts the rounds of tombstone garbage collection, because its name sorts first.
pub const REGION_NAMES: [&str; REGIONS_MAX] = ["eu", "us", "jp", "sa", "za"];
pub const REGION_PORT: u16 = 7704;
/// The shortest grace period that leaves enough time for a pull between regions.
const GRACE_MS_MIN: u64 = 3000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RegionKnobs {
    /// Number of regions, 2..=[`REGIONS_MAX`].
    pub count: usize,
    /// Bytes per second from each node to each node of another region. `None` is unlimited.
    pub bandwidth: Option<u64>,
    /// Latency between the regions in each direction, in addition to the latency within a region.
    pub latency_ms: u64,
    /// Per-mille share of the segments between the regions that must be retransmitted, in all phases.
    pub loss: u64,
    /// Per-mille share of the gets and writes that a client sends to the region that is not its home.
    pub remote_per_mille: u64,
    /// Time after which a region that was removed from the list is permanently unlinked.
    pub removal_ms: u64,
    /// The first cluster runs alone for this long before it gets a region list, so the other regions copy
    /// the database during the faults. `None` links the regions before the clients start.
    pub link_after_ms: Option<u64>,
    /// Adds lost regions and their replacement to the plan, or restores of a region's volumes from snapshots.
    pub loses_regions: bool,
    /// Adds changes of one bucket's policy in different regions to the plan, and of a region's partition count.
    pub changes_settings: bool,
    /// Extends I40 to the writes that a source has pulled from third regions. The plan must not delay a
    /// replica's write beyond its timeout, which the watermark does not cover.
    pub checks_pulled_writes: bool,
}

impl Default for RegionKnobs {
    fn default() -> Self {
        Self {
            count: 2,
            bandwidth: None,
            latency_ms: 20,
            loss: 0,
            remote_per_mille: 300,
            removal_ms: dynamo_node::Config::default().regions.removal_ms,
            link_after_ms: None,
            loses_regions: false,
            changes_settings: false,
            checks_pulled_writes: false,
        }
    }
}

/// Returns the region list of a node in `own`, with the entries of `listed`.
pub fn region_list(own: RegionIx, listed: impl IntoIterator<Item = RegionIx>) -> RegionList {
    let entry = |region: RegionIx| ListedRegion {
        name: REGION_NAMES[region].to_owned(),
        address: Some(format!("{}:{REGION_PORT}", REGION_NAMES[region])),
    };
    RegionList {
        region: REGION_NAMES[own].to_owned(),
        regions: listed.into_iter().map(entry).collect(),
    }
}

impl Knobs {
    /// Turns the run into one with regions, each a smaller version of this run's cluster. In half of the
    /// seeds, keys stay deleted for long enough to be garbage collected during the faults.
    #[must_use]
    pub fn with_regions(mut self) -> Self {
        let mut rng = Rng::new(self.seed, "regions");
        let mut layout_rng = Rng::new(self.seed, "region layout");
        let count = [2, 2, 2, 2, 2, 2, 3, 3, 4, 5][layout_rng.index(10)];
        // More regions have fewer nodes each, to bound the cost of a seed.
        if count > 2 && self.n > 3 {
            let scale = |quorum: u32| {
                (3 * quorum)
                    .div_ceil(self.n)
                    .min(if quorum < self.n { 2 } else { 3 })
            };
            (self.n, self.r, self.w) = (3, scale(self.r), scale(self.w));
        }
        let is_small = usize::from(count > 3);
        let members = (self.nodes - self.spare_nodes).min(self.n.max(3) as usize + 1 - is_small);
        let spare_nodes = self.spare_nodes.min(if count > 2 { 1 } else { 2 });
        // A node's handshakes with each region dominate the cost, and their rate follows the grace period.
        let grace_ms_min = GRACE_MS_MIN + 2000 * (count as u64 - 2);
        let knobs = Self {
            regions: Some(RegionKnobs {
                count,
                bandwidth: layout_rng
                    .per_mille(300)
                    .then(|| layout_rng.between(200_000, 2_000_000)),
                latency_ms: [1, 20, 100][rng.index(3)],
                loss: [0, 10][rng.index(2)],
                remote_per_mille: [50, 300, 500][rng.index(3)],
                link_after_ms: rng.per_mille(300).then(|| rng.between(1000, 8000)),
                ..RegionKnobs::default()
            }),
            nodes: count * (members + spare_nodes),
            spare_nodes,
            mix: OperationMix {
                delete: self.mix.delete.max(1),
                ..self.mix
            },
            safety_ms: self.safety_ms.max(12_000),
            // Anti-entropy between regions runs at a tenth of this rate.
            exchange_interval_ms: self.exchange_interval_ms.min(2000),
            grace_ms: self.grace_ms.max(grace_ms_min),
            // A new region copies the database by anti-entropy.
            anti_entropy: true,
            // Replication pauses while regions are at different format generations, which the checks do not model.
            upgrade: false,
            ..self
        };
        if rng.coin() {
            return knobs;
        }
        Self {
            keys: rng.between(60, 200) as usize,
            mix: OperationMix {
                delete: 6,
                ..knobs.mix
            },
            grace_ms: grace_ms_min,
            fault_gap_ms: 3 * knobs.fault_gap_ms,
            safety_ms: knobs.safety_ms.max(20_000),
            ..knobs
        }
    }

    pub fn region_count(&self) -> usize {
        self.regions.map_or(1, |regions| regions.count)
    }

    /// Returns the following region in a cycle, or region 0 in a run without regions.
    pub fn next_region(&self, region: RegionIx) -> RegionIx {
        (region + 1) % self.region_count()
    }

    /// Returns a node's region. Copies and foreign nodes exist only in runs without regions.
    pub fn region_of(&self, node: NodeIx) -> RegionIx {
        (node / (self.nodes / self.region_count())).min(self.region_count() - 1)
    }

    pub fn nodes_of(&self, region: RegionIx) -> Range<NodeIx> {
        let count = self.nodes / self.region_count();
        region * count..(region + 1) * count
    }

    /// Returns the nodes of a region, including copies and foreign nodes, as a bit set.
    pub fn node_set_of(&self, region: RegionIx) -> NodeSet {
        let nodes = (0..NodeSet::BITS as NodeIx).filter(|node| self.region_of(*node) == region);
        nodes.fold(0, |set, node| set | 1 << node)
    }

    /// Returns the members of a region's first ring.
    pub fn initial_members(&self, region: RegionIx) -> Range<NodeIx> {
        let nodes = self.nodes_of(region);
        nodes.start..nodes.end - self.spare_nodes
    }
}
