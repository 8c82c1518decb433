//! The Merkle trees of this node's partitions, which the writer keeps up to date. Paper: §4.7.
//!
//! ```text
//!   writer ── every committed change ──▶ PartitionTrees ◀── hashes, snapshots: anti-entropy, any thread
//!   background task ── build_next ─▶ writer thread: adds one page of a partition's records to its tree
//! ```
//!
//! After a start without a [checkpoint](crate::checkpoint), and for a newly assigned partition, the trees are built
//! from the records, page by page between writes. The caller sets the pace.
//! `dynamo_core::anti_entropy::MerkleTrees` has the rules.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use dynamo_core::{
    anti_entropy::{MerkleTree, MerkleTrees, TreeShape, TreeState, record_hash},
    listing::Position,
    types::PartitionId,
    wire::{DecodeError, Reader, put_varint},
};
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::{
    DataKey, KeySpace, ScanLimit, Store, StoreError, Writer,
    bucket_sizes::BucketSizes,
    checkpoint::RecordEffect,
    keys::HashRange,
    records,
    writer::{ChangeObserver, PreviousRecord, RecordChange, WriteError},
};

/// The Merkle trees of all local partitions, shared between the writer and readers.
#[derive(Debug, Default)]
pub struct PartitionTrees {
    /// The Merkle trees of the local partitions. `None` until the ring's partition count is known.
    trees: RwLock<Option<MerkleTrees>>,
    /// Counted by the same scans and changes as the trees. Locked after `trees`.
    sizes: Mutex<BucketSizes>,
    /// The partition that the latest build step failed to read.
    unreadable: Mutex<Option<PartitionId>>,
}

/// The result of one step of building a Merkle tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TreeBuildStep {
    pub partition: PartitionId,
    /// The number of records that this step of a Merkle tree build read.
    pub records: usize,
    /// True if the tree is now complete.
    pub ready: bool,
}

/// An error in one step of building a Merkle tree. The partition has no tree until a later step succeeds.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TreeBuildError {
    /// The writer rejected the step of the Merkle tree build, because it is overloaded or has stopped.
    #[error(transparent)]
    Writer(#[from] WriteError),
    /// The partition's records could not be read to build its Merkle tree.
    #[error("cannot read the records for building the Merkle tree of partition {0:?}: {1}")]
    Read(PartitionId, StoreError),
}

/// One page of the records in a Merkle tree leaf.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeafPage {
    /// Data keys and their [`record_hash`]es, in ascending key order.
    pub keys: Vec<(DataKey, u64)>,
    /// The next page starts after this key. `None` on the last page.
    pub next: Option<DataKey>,
}

impl PartitionTrees {
    /// Creates an empty set of trees. [`PartitionTrees::set_partitions`] selects the partitions.
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Sets the partitions whose Merkle trees are maintained, and drops all other trees. `q` is the ring's
    /// partition count. Schedules a build for each new partition, or for all partitions if `q` has changed.
    pub fn set_partitions(&self, q: u32, partitions: &BTreeSet<PartitionId>) {
        let mut guard = self.trees.write();
        let shape = TreeShape::for_partitions(q);
        let trees = match guard.take() {
            Some(trees) if trees.shape() == shape => trees,
            _ => MerkleTrees::new(q),
        };
        let trees = guard.insert(trees);
        self.bucket_sizes().set_partitions(q, partitions.len());
        for partition in (0..q).map(PartitionId) {
            let known = trees.state(partition) != TreeState::Unknown;
            match (known, partitions.contains(&partition)) {
                (true, false) => trees.remove(partition),
                (false, true) => trees.rebuild(partition),
                _ => {}
            }
        }
    }

    /// Locks the stored bytes per bucket. The writer waits while the guard exists.
    pub fn bucket_sizes(&self) -> MutexGuard<'_, BucketSizes> {
        self.sizes.lock()
    }

    /// Schedules a rebuild of a partition's tree, for example because it may be wrong. The tree is
    /// unavailable until the rebuild finishes.
    #[cfg(test)]
    fn schedule_rebuild(&self, partition: PartitionId) {
        if let Some(trees) = &mut *self.trees.write()
            && trees.state(partition) != TreeState::Unknown
        {
            trees.rebuild(partition);
        }
    }

    /// Updates the trees and sizes for changes that bypassed the writer. The caller must exclude concurrent writes.
    pub(crate) fn apply(&self, effects: &[RecordEffect]) {
        let mut guard = self.trees.write();
        let Some(trees) = &mut *guard else { return };
        self.bucket_sizes().apply(effects);
        let shape = trees.shape();
        let partition_of = |effect: &RecordEffect| shape.partition_of(effect.hash);
        for effects in effects.chunk_by(|left, right| partition_of(left) == partition_of(right)) {
            let partition = partition_of(&effects[0]);
            if effects.iter().all(|effect| effect.tree_change.is_some()) {
                let change = |effect: &RecordEffect| Some((effect.hash, effect.tree_change?));
                trees.add(partition, effects.iter().filter_map(change));
            } else if trees.state(partition) != TreeState::Unknown {
                trees.rebuild(partition);
            }
        }
    }

    /// Appends the partition count, the complete trees and the sizes to `out`. Returns false if the partition count
    /// is not known yet.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) -> bool {
        let guard = self.trees.read();
        let Some(trees) = &*guard else { return false };
        put_varint(out, trees.shape().partitions().into());
        trees.encode(out);
        self.bucket_sizes().encode(out);
        true
    }

    /// Replaces the trees and sizes with those that [`encode`](Self::encode) wrote.
    pub(crate) fn restore(&self, reader: &mut Reader) -> Result<(), DecodeError> {
        let q = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("partition count"))?;
        let (trees, sizes) = (MerkleTrees::decode(q, reader)?, BucketSizes::decode(q, reader)?);
        *self.trees.write() = Some(trees);
        *self.bucket_sizes() = sizes;
        Ok(())
    }

    /// Schedules a rebuild of all trees and sizes.
    pub(crate) fn rebuild_all(&self) {
        if let Some(trees) = &mut *self.trees.write() {
            trees.rebuild_all();
            self.bucket_sizes().clear();
        }
    }

    /// Returns the shape of the trees, or `None` before the first [`PartitionTrees::set_partitions`].
    pub fn shape(&self) -> Option<TreeShape> {
        self.trees.read().as_ref().map(MerkleTrees::shape)
    }

    /// Returns the partition at which a read error blocks the build. Later partitions have not been checked.
    pub fn unreadable_partition(&self) -> Option<PartitionId> {
        let partition = (*self.unreadable.lock())?;
        (self.next_position()?.partition == partition).then_some(partition)
    }

    /// Returns the number of trees that are ready, and the number that are being built.
    pub fn counts(&self) -> (usize, usize) {
        self.trees.read().as_ref().map_or((0, 0), MerkleTrees::counts)
    }

    /// Returns a copy of a partition's tree (at most 32 KiB), or `None` if the tree is being built or is not
    /// maintained.
    pub fn snapshot(&self, partition: PartitionId) -> Option<MerkleTree> {
        self.with_tree(partition, MerkleTree::clone)
    }

    /// Calls `read` with a partition's tree, without copying it. Returns `None` if the tree is not ready.
    pub fn with_tree<T>(&self, partition: PartitionId, read: impl FnOnce(&MerkleTree) -> T) -> Option<T> {
        self.trees.read().as_ref()?.ready(partition).map(read)
    }

    /// Adds the next page of records to the next tree that is being built. Runs on the writer thread and
    /// blocks all writes, so keep `limit` small. Returns `None` if all trees are ready.
    ///
    /// # Errors
    /// Fails if a record cannot be read, or the writer is overloaded or has stopped.
    pub async fn build_next(
        self: &Arc<Self>,
        writer: &Writer,
        limit: ScanLimit,
    ) -> Result<Option<TreeBuildStep>, TreeBuildError> {
        if self.next_position().is_none() {
            return Ok(None);
        }
        let trees = Arc::clone(self);
        writer
            .inspect(move |store| trees.build_page(store, limit))
            .await?
    }

    fn next_position(&self) -> Option<TreeBuildPosition> {
        let guard = self.trees.read();
        let trees = guard.as_ref()?;
        let (partition, after) = trees.next_rebuild()?;
        Some(TreeBuildPosition {
            shape: trees.shape(),
            partition,
            after: after.cloned(),
        })
    }

    fn build_page(
        &self,
        store: &dyn Store,
        limit: ScanLimit,
    ) -> Result<Option<TreeBuildStep>, TreeBuildError> {
        let Some(step) = self.next_position() else {
            return Ok(None);
        };
        let partition = step.partition;
        let to_error = |error| TreeBuildError::Read(partition, error);
        let read = step.read(store, limit);
        *self.unreadable.lock() = read.is_err().then_some(partition);
        let read = read.map_err(to_error)?;
        let mut guard = self.trees.write();
        // A ring change may have restarted the build while the page was being read.
        let trees = match guard.as_mut() {
            Some(trees) if step.is_next(trees) => trees,
            _ => {
                return Ok(Some(TreeBuildStep {
                    partition,
                    records: 0,
                    ready: false,
                }));
            }
        };
        let ready = read.last_read.is_none();
        let scanned_to = read.last_read.as_ref().map(Position::as_bytes);
        self.bucket_sizes()
            .add_scanned_page(partition, &read.sizes, scanned_to);
        trees.add_scanned_page(partition, read.hashes, read.last_read);
        Ok(Some(TreeBuildStep {
            partition,
            records: read.records,
            ready,
        }))
    }
}

impl ChangeObserver for PartitionTrees {
    fn on_committed(&self, changes: &[RecordChange]) {
        let mut guard = self.trees.write();
        let Some(trees) = &mut *guard else { return };
        self.bucket_sizes().on_committed(changes);
        for RecordChange {
            storage_key,
            before,
            after,
            ..
        } in changes
        {
            let partition = trees.shape().partition_of(storage_key.hash());
            if trees.state(partition) == TreeState::Unknown {
                continue;
            }
            match (before, Position::decode(storage_key.as_bytes().clone())) {
                (PreviousRecord::Known(before), Ok(position)) => {
                    trees.on_record_changed(&position, before.as_deref(), after.as_deref());
                }
                (PreviousRecord::Summarized(before), Ok(position)) => {
                    trees.on_record_replaced(&position, before.tree_hash, after.as_deref());
                }
                _ => trees.rebuild(partition),
            }
        }
    }
}

/// The position at which a tree build resumes.
struct TreeBuildPosition {
    shape: TreeShape,
    partition: PartitionId,
    after: Option<Position>,
}

/// The page of records that one build step read.
struct TreeBuildPage {
    hashes: Vec<(Position, u64)>,
    /// The data keys of the same records, with the lengths of their encoded states.
    sizes: Vec<(Bytes, usize)>,
    records: usize,
    /// The last record read, even if it is marked for garbage collection. `None` at the end of the partition.
    last_read: Option<Position>,
}

impl TreeBuildPosition {
    fn is_next(&self, trees: &MerkleTrees) -> bool {
        trees.shape() == self.shape
            && trees.state(self.partition) == TreeState::Rebuilding(self.after.as_ref())
    }

    fn read(&self, store: &dyn Store, limit: ScanLimit) -> Result<TreeBuildPage, StoreError> {
        let first = self.shape.leaf_range(self.partition, 0);
        let last = self.shape.leaf_range(self.partition, u32::MAX);
        let mut range = HashRange::all(&(*first.start()..=*last.end()));
        if let Some(position) = &self.after {
            range = range.after(&parse_key(position.as_bytes().clone())?);
        }
        let page = records::scan_encoded(store, &range, limit)?;
        let position = |key: Bytes| Ok::<_, StoreError>(parse_key(key)?.position());
        let mut read = TreeBuildPage {
            hashes: Vec::new(),
            sizes: Vec::new(),
            records: page.records.len(),
            last_read: page.next.map(position).transpose()?,
        };
        for (key, state) in page.records {
            read.hashes
                .push((position(key.clone())?, record_hash(&key, &state)));
            read.sizes.push((key, state.len()));
        }
        Ok(read)
    }
}

/// Returns one page of a leaf's keys and record hashes, excluding records marked for garbage collection.
/// Blocks on disk I/O.
///
/// # Errors
/// Fails if the store cannot be read. A record with a bad checksum is not an error: its hash matches no other
/// replica's, so anti-entropy finds it.
pub fn leaf_keys(
    store: &dyn Store,
    leaf: &std::ops::RangeInclusive<u64>,
    after: Option<&DataKey>,
    limit: ScanLimit,
) -> Result<LeafPage, StoreError> {
    let mut range = HashRange::all(leaf);
    if let Some(after) = after {
        range = range.after(after);
    }
    let page = store.scan(KeySpace::Data, range.as_range(), limit)?;
    let mut result = LeafPage::default();
    let mut last = None;
    for (bytes, state) in page.entries {
        let key = parse_key(bytes)?;
        if records::read_mark(store, &(&key).into())?.is_none() {
            result
                .keys
                .push((key.clone(), record_hash(key.as_bytes(), &state)));
        }
        last = Some(key);
    }
    result.next = last.filter(|_| !page.done);
    Ok(result)
}

fn parse_key(bytes: Bytes) -> Result<DataKey, StoreError> {
    DataKey::parse(bytes).map_err(|error| damaged_error(&error.to_string()))
}

fn damaged_error(reason: &str) -> StoreError {
    StoreError::Damaged {
        operation: "reading the keys of a partition".to_owned(),
        reason: reason.to_owned(),
    }
}

#[cfg(test)]
mod tests;
