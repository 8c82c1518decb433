//! Maintains a node's Merkle trees as records change, and rebuilds them from the store. Paper: §4.7.
//!
//! The writer thread owns the trees. A tree can be unknown, for example after a start. It is then rebuilt by
//! scanning the partition's records in position order, one page at a time between writes:
//!
//! ```text
//!   records      ──────────────┬──────────────────────▶ position order
//!   in the tree  ██████████████│                          a write up to the cursor updates the tree
//!                           cursor                        a write after it is ignored; the scan will read it
//! ```
//!
//! An incomplete tree must not be used, because an exchange would "repair" records that do not differ.

use std::collections::BTreeMap;

use super::tree::{MerkleTree, TreeShape, record_hash};
use crate::listing::Position;
use crate::types::{KeyHash, PartitionId};
use crate::wire::{DecodeError, Reader, put_varint};

/// The Merkle trees of a node's partitions.
#[derive(Debug)]
pub struct MerkleTrees {
    shape: TreeShape,
    trees: BTreeMap<PartitionId, TreeEntry>,
}

/// The build state of a partition's Merkle tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TreeState<'a> {
    /// The tree covers all records of the partition.
    Ready(&'a MerkleTree),
    /// The tree covers the records up to this position, and the rebuild continues after it. `None` if no
    /// record has been scanned yet.
    Rebuilding(Option<&'a Position>),
    /// The node keeps no Merkle tree for the partition.
    Unknown,
}

#[derive(Debug)]
struct TreeEntry {
    tree: MerkleTree,
    progress: BuildProgress,
}

#[derive(Debug)]
enum BuildProgress {
    Ready,
    UpTo(Option<Position>),
}

impl MerkleTrees {
    /// Creates an empty set of Merkle trees for a ring of `q` partitions.
    pub fn new(q: u32) -> Self {
        Self {
            shape: TreeShape::for_partitions(q),
            trees: BTreeMap::new(),
        }
    }

    /// Returns the dimensions (levels and leaves) that all Merkle trees of the node share.
    pub fn shape(&self) -> TreeShape {
        self.shape
    }

    /// Returns whether a partition's Merkle tree is ready, being rebuilt, or not kept on this node.
    pub fn state(&self, partition: PartitionId) -> TreeState<'_> {
        match self.trees.get(&partition) {
            None => TreeState::Unknown,
            Some(TreeEntry { tree, progress }) => match progress {
                BuildProgress::Ready => TreeState::Ready(tree),
                BuildProgress::UpTo(position) => TreeState::Rebuilding(position.as_ref()),
            },
        }
    }

    /// Returns the partition's Merkle tree if it is complete. An exchange starts with a clone of this tree.
    pub fn ready(&self, partition: PartitionId) -> Option<&MerkleTree> {
        match self.state(partition) {
            TreeState::Ready(tree) => Some(tree),
            TreeState::Rebuilding(_) | TreeState::Unknown => None,
        }
    }

    /// Returns the first partition whose Merkle tree is being rebuilt, and the position after which the scan
    /// of its records continues (`None`: from the start).
    pub fn next_rebuild(&self) -> Option<(PartitionId, Option<&Position>)> {
        self.trees
            .iter()
            .find_map(|(partition, entry)| match &entry.progress {
                BuildProgress::Ready => None,
                BuildProgress::UpTo(position) => Some((*partition, position.as_ref())),
            })
    }

    /// Returns the number of complete Merkle trees and the number of trees being rebuilt.
    pub fn counts(&self) -> (usize, usize) {
        let ready = |entry: &&TreeEntry| matches!(entry.progress, BuildProgress::Ready);
        let ready = self.trees.values().filter(ready).count();
        (ready, self.trees.len() - ready)
    }

    /// Starts or restarts rebuilding a partition's Merkle tree from its records.
    pub fn rebuild(&mut self, partition: PartitionId) {
        self.put(partition, BuildProgress::UpTo(None));
    }

    /// Drops the Merkle tree of a partition that the node no longer holds.
    pub fn remove(&mut self, partition: PartitionId) {
        self.trees.remove(&partition);
    }

    /// Adds the next page of scanned records to a Merkle tree that is being rebuilt, as positions in
    /// ascending order with their [`record_hash`]es. `scanned_to` is the position that the scan has reached,
    /// or `None` at the end of the partition, which makes the tree ready. Does nothing if the tree is not
    /// being rebuilt.
    ///
    /// The page must start after the position returned by [`next_rebuild`](Self::next_rebuild), and must
    /// reflect exactly the changes that were passed to [`on_record_changed`](Self::on_record_changed). It
    /// must omit records that are marked for garbage collection.
    pub fn add_scanned_page(
        &mut self,
        partition: PartitionId,
        records: impl IntoIterator<Item = (Position, u64)>,
        scanned_to: Option<Position>,
    ) {
        let Some(TreeEntry { tree, progress }) = self.trees.get_mut(&partition) else {
            return;
        };
        let BuildProgress::UpTo(up_to) = progress else {
            return;
        };
        // Skip records that were already added, in case a page was read twice.
        for (position, hash) in records {
            if up_to.as_ref().is_none_or(|last| position > *last) {
                tree.update(position.hash(), None, Some(hash));
                *up_to = Some(position);
            }
        }
        match scanned_to {
            None => *progress = BuildProgress::Ready,
            Some(_) if scanned_to > *up_to => *up_to = scanned_to,
            Some(_) => {}
        }
    }

    /// Updates the partition's Merkle tree for a record's change from one encoded state to another. `None`
    /// means that the record is absent or marked for garbage collection.
    ///
    /// Computes no hashes unless a tree covers the record.
    pub fn on_record_changed(&mut self, position: &Position, old: Option<&[u8]>, new: Option<&[u8]>) {
        if let Some(tree) = self.tree_covering(position) {
            let record_hash = |state| record_hash(position.as_bytes(), state);
            tree.update(position.hash(), old.map(record_hash), new.map(record_hash));
        }
    }

    /// Like [`Self::on_record_changed`], for an old state of which only the [`record_hash`] is known.
    pub fn on_record_replaced(&mut self, position: &Position, old_hash: u64, new: Option<&[u8]>) {
        if let Some(tree) = self.tree_covering(position) {
            let new_hash = new.map(|state| record_hash(position.as_bytes(), state));
            tree.update(position.hash(), Some(old_hash), new_hash);
        }
    }

    /// Returns the tree of the record's partition, unless the tree's build has not reached the record.
    fn tree_covering(&mut self, position: &Position) -> Option<&mut MerkleTree> {
        let entry = self.trees.get_mut(&self.shape.partition_of(position.hash()))?;
        let is_covered = match &entry.progress {
            BuildProgress::Ready => true,
            BuildProgress::UpTo(up_to) => up_to.as_ref().is_some_and(|last| position <= last),
        };
        is_covered.then_some(&mut entry.tree)
    }

    /// Adds records that did not exist before to a partition's Merkle tree, given as [`record_hash`]es. If
    /// the tree is being rebuilt, the rebuild restarts, because the part already scanned may lack some of
    /// these records.
    pub fn add(&mut self, partition: PartitionId, records: impl IntoIterator<Item = (KeyHash, u64)>) {
        let Some(entry) = self.trees.get_mut(&partition) else {
            return;
        };
        if !matches!(entry.progress, BuildProgress::Ready) {
            self.rebuild(partition);
            return;
        }
        for (key, hash) in records {
            entry.tree.update(key, None, Some(hash));
        }
    }

    /// Restarts the build of every tree.
    pub fn rebuild_all(&mut self) {
        for partition in self.trees.keys().copied().collect::<Vec<_>>() {
            self.rebuild(partition);
        }
    }

    /// Appends the complete trees to `out`.
    ///
    /// ```text
    ///   trees   count ‖ tree…
    ///   tree    partition ‖ count ‖ for each nonzero leaf: the distance to the previous one ‖ hash, 8 bytes
    /// ```
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.counts().0 as u64);
        for partition in self.trees.keys() {
            let Some(tree) = self.ready(*partition) else {
                continue;
            };
            let leaves = tree.leaves().iter().enumerate().filter(|(_, hash)| **hash != 0);
            put_varint(out, partition.0.into());
            put_varint(out, leaves.clone().count() as u64);
            let mut previous = 0;
            for (leaf, hash) in leaves {
                put_varint(out, (leaf - std::mem::replace(&mut previous, leaf)) as u64);
                out.extend(hash.to_be_bytes());
            }
        }
    }

    /// Reads the trees of a ring of `q` partitions, as [`encode`](Self::encode) wrote them.
    ///
    /// # Errors
    /// If the input is malformed.
    pub fn decode(q: u32, reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut trees = Self::new(q);
        let index_below = |index: u64, end: u32| {
            let index = u32::try_from(index).ok().filter(|index| *index < end);
            index.ok_or(DecodeError::Invalid("Merkle tree"))
        };
        for _ in 0..reader.count(2)? {
            let partition = PartitionId(index_below(reader.varint()?, q)?);
            let (mut tree, mut leaf) = (MerkleTree::new(trees.shape), 0);
            for _ in 0..reader.count(9)? {
                leaf = index_below(
                    reader.varint()?.saturating_add(u64::from(leaf)),
                    trees.shape.leaves(),
                )?;
                let key = KeyHash(*trees.shape.leaf_range(partition, leaf).start());
                tree.update(key, None, Some(reader.fixed_u64()?));
            }
            let progress = BuildProgress::Ready;
            trees.trees.insert(partition, TreeEntry { tree, progress });
        }
        Ok(trees)
    }

    fn put(&mut self, partition: PartitionId, progress: BuildProgress) {
        let tree = MerkleTree::new(self.shape);
        self.trees.insert(partition, TreeEntry { tree, progress });
    }
}
