//! The Merkle tree of one replica of a partition. Paper: §4.7.
//!
//! ```text
//!   hash of a key   │ partition bits │ leaf bits │ ...   leaf bits: 4 per level, the last may have fewer
//!   level 0         │       root, sum of all leaves       │
//!   level 1         │     16 nodes, sums of their leaves  │
//!   level n         │     leaves, sums of record hashes   │
//! ```
//!
//! Sums wrap at 2^64. A sum is independent of the order of the records, so one record can be updated without
//! reading its neighbours. A record's hash covers its position, so equal sums imply equal records, except for
//! collisions with a probability of 2^-64. The tree detects accidental differences, not forgeries: peers
//! trust each other.

use std::ops::RangeInclusive;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::ring::PARTITIONS_MAX;
use crate::types::{KeyHash, PartitionId};

/// log2 of the target number of Merkle tree leaves across all partitions, which amounts to 8 MiB of hashes.
const LEAF_BITS_TOTAL: u32 = 20;
/// log2 of the minimum number of Merkle tree leaves per partition.
const LEAF_BITS_MIN: u32 = 4;
/// log2 of the maximum number of Merkle tree leaves per partition.
const LEAF_BITS_MAX: u32 = 12;
/// log2 of the maximum number of children per Merkle tree node.
const LEVEL_BITS: u32 = 4;

/// The dimensions of the Merkle trees for a ring with Q partitions. They depend only on Q, so all nodes agree
/// without coordination.
///
/// A tree takes 8 bytes per leaf: 32 KiB per partition up to Q = 256, and 512 bytes at Q = 16,384. All trees
/// of a node together take at most 8 MiB.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TreeShape {
    partition_bits: u32,
    leaf_bits: u32,
}

/// The Merkle tree of one replica of a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MerkleTree {
    shape: TreeShape,
    leaves: Box<[u64]>,
    root: u64,
}

/// Returns the hash that a record adds to its Merkle tree leaf: XXH3-64 of its encoded state, seeded with
/// XXH3-64 of its position.
///
/// `position` is the record's encoded [position](crate::listing::Position). The state must be in its
/// canonical encoding, which does not depend on the current time. A value keeps its hash when it expires, so
/// expiry causes no repairs.
pub fn record_hash(position: &[u8], encoded_state: &[u8]) -> u64 {
    xxh3_64_with_seed(encoded_state, xxh3_64(position))
}

impl TreeShape {
    /// Returns the Merkle tree dimensions for a ring of `q` partitions, where `q` is a power of two. A tree
    /// has 2^20 / `q` leaves, clamped to 16..=4096.
    pub fn for_partitions(q: u32) -> Self {
        let partition_bits = q.clamp(1, PARTITIONS_MAX).ilog2();
        Self {
            partition_bits,
            leaf_bits: (LEAF_BITS_TOTAL - partition_bits).clamp(LEAF_BITS_MIN, LEAF_BITS_MAX),
        }
    }

    pub fn partitions(self) -> u32 {
        1 << self.partition_bits
    }

    pub fn leaves(self) -> u32 {
        1 << self.leaf_bits
    }

    /// Returns the level of a Merkle tree's leaves. The root is at level 0.
    pub fn leaf_level(self) -> u32 {
        self.leaf_bits.div_ceil(LEVEL_BITS)
    }

    /// Returns the number of Merkle tree nodes at a level. For levels below the leaves, returns the number of
    /// leaves.
    pub fn nodes(self, level: u32) -> u32 {
        1 << self.level_bits(level)
    }

    /// Returns the indexes of the children of `node` at `level`.
    pub fn children(self, level: u32, node: u32) -> impl Iterator<Item = u32> + use<> {
        let bits = self.level_bits(level + 1) - self.level_bits(level);
        (node << bits)..((node + 1) << bits)
    }

    /// Returns a key's Merkle tree leaf within its partition, given by the hash bits that follow the
    /// partition bits.
    pub fn leaf_of(self, hash: KeyHash) -> u32 {
        (hash.0 << self.partition_bits >> (u64::BITS - self.leaf_bits)) as u32
    }

    /// Returns the partition of a key.
    pub fn partition_of(self, hash: KeyHash) -> PartitionId {
        let bits = u64::BITS - self.partition_bits;
        PartitionId(hash.0.checked_shr(bits).unwrap_or(0) as u32)
    }

    /// Returns the range of key hashes that a leaf covers, which locates its records in the store. An index
    /// that is out of range selects the last leaf.
    pub fn leaf_range(self, partition: PartitionId, leaf: u32) -> RangeInclusive<u64> {
        let shift = u64::BITS - self.partition_bits - self.leaf_bits;
        let leaf = leaf.min(self.leaves() - 1);
        let first = ((u64::from(partition.0) << self.leaf_bits) | u64::from(leaf)) << shift;
        first..=first + ((1 << shift) - 1)
    }

    fn level_bits(self, level: u32) -> u32 {
        level.saturating_mul(LEVEL_BITS).min(self.leaf_bits)
    }
}

impl MerkleTree {
    /// Creates the tree of an empty partition.
    pub fn new(shape: TreeShape) -> Self {
        Self {
            shape,
            leaves: vec![0; shape.leaves() as usize].into(),
            root: 0,
        }
    }

    pub fn shape(&self) -> TreeShape {
        self.shape
    }

    /// Updates the Merkle tree for a change to the record whose key hash is `hash`. `old` and `new` are the
    /// [`record_hash`] before and after, or `None` if the record is absent.
    ///
    /// A record that is marked for garbage collection counts as absent. Every change must be applied exactly
    /// once, in any order. Costs two additions.
    pub fn update(&mut self, hash: KeyHash, old: Option<u64>, new: Option<u64>) {
        let change = new.unwrap_or(0).wrapping_sub(old.unwrap_or(0));
        let leaf = &mut self.leaves[self.shape.leaf_of(hash) as usize];
        *leaf = leaf.wrapping_add(change);
        self.root = self.root.wrapping_add(change);
    }

    /// Returns the hashes of all leaves.
    pub fn leaves(&self) -> &[u64] {
        &self.leaves
    }

    /// Returns the sum of all record hashes, which is equal for equal replicas and 0 for an empty partition.
    pub fn root(&self) -> u64 {
        self.root
    }

    /// Returns the hashes of up to `count` consecutive Merkle tree nodes of a level, starting at `first`.
    pub fn hashes(&self, level: u32, first: u32, count: u32) -> Vec<u64> {
        let end = first.saturating_add(count).min(self.shape.nodes(level));
        (first..end).map(|node| self.hash(level, node)).collect()
    }

    /// Returns the hashes of `nodes` at `level`, in the given order, as the response to
    /// [`RequestHashes`](super::ExchangeEffect::RequestHashes). Returns `None` if the level or any node does
    /// not exist.
    pub fn hashes_of(&self, level: u32, nodes: &[u32]) -> Option<Vec<u64>> {
        if level > self.shape.leaf_level() {
            return None;
        }
        let node_count = self.shape.nodes(level);
        nodes
            .iter()
            .map(|node| (*node < node_count).then(|| self.hash(level, *node)))
            .collect()
    }

    /// Returns the hash of a Merkle tree node, which is the sum of the leaves below it. This takes at most
    /// 4096 additions, which is cheaper than maintaining the inner nodes.
    fn hash(&self, level: u32, node: u32) -> u64 {
        if level == 0 {
            return self.root;
        }
        let bits = self.shape.leaf_bits - self.shape.level_bits(level);
        let leaves = (node as usize) << bits..(node as usize + 1) << bits;
        self.leaves[leaves]
            .iter()
            .fold(0, |sum, leaf| sum.wrapping_add(*leaf))
    }
}
