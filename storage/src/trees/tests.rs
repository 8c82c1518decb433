//! Tests of building and updating the Merkle trees.

use std::collections::BTreeMap;

use dynamo_core::{
    replica::{self, EpochAllocator, SiblingCaps, Update},
    types::Incarnation,
    version::{Content, KeyState, Seen, Stamp},
};
use proptest::prelude::*;

use super::*;
use crate::{
    Batch,
    memory::MemoryStore,
    writer::{Durability, SharedEpochAllocator, Swap, SwapCondition, WriterOptions},
};

const Q: u32 = 8;
const PAGE: ScanLimit = ScanLimit {
    entries: 3,
    bytes: usize::MAX,
};

fn epochs(id: u64) -> EpochAllocator {
    EpochAllocator::new(Incarnation { generation: 1, id }, 1)
}

fn start(store: &MemoryStore) -> (Writer, Arc<PartitionTrees>) {
    let trees = PartitionTrees::new();
    let options = WriterOptions {
        durability: Durability::Every,
        caps: SiblingCaps::NONE,
        free_bytes_min: None,
    };
    let observer = Arc::clone(&trees) as Arc<dyn ChangeObserver>;
    let shared_epochs = SharedEpochAllocator::new(epochs(1));
    let (writer, _failure) =
        Writer::start_with(Arc::new(store.clone()), shared_epochs, options, Some(observer)).unwrap();
    (writer, trees)
}

fn all(q: u32) -> BTreeSet<PartitionId> {
    (0..q).map(PartitionId).collect()
}

fn key(number: u8) -> DataKey {
    DataKey::new(["bucket", "other"][usize::from(number % 2)], &[number]).unwrap()
}

fn delta(id: u64) -> KeyState {
    let update = Update {
        content: Content::Tombstone,
        context: Seen::new(),
        op_id: None,
        stamp: Stamp(1),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    };
    let write = replica::create_version(None, None, &mut epochs(id), update, SiblingCaps::NONE);
    write.unwrap().delta
}

async fn build_all(trees: &Arc<PartitionTrees>, writer: &Writer) {
    while trees.build_next(writer, PAGE).await.unwrap().is_some() {}
}

/// Computes the expected trees from scratch, from the store's records.
fn expected(store: &MemoryStore, q: u32) -> BTreeMap<PartitionId, MerkleTree> {
    let shape = TreeShape::for_partitions(q);
    let mut trees: BTreeMap<_, _> = (0..q).map(|p| (PartitionId(p), MerkleTree::new(shape))).collect();
    let no_limit = ScanLimit {
        entries: usize::MAX,
        bytes: usize::MAX,
    };
    let everything = HashRange::all(&(0..=u64::MAX));
    for (bytes, state) in store
        .scan(KeySpace::Data, everything.as_range(), no_limit)
        .unwrap()
        .entries
    {
        let key = DataKey::parse(bytes).unwrap();
        if store.get(KeySpace::Marks, key.as_bytes()).unwrap().is_none() {
            let tree = trees.get_mut(&shape.partition_of(key.hash())).unwrap();
            tree.update(key.hash(), None, Some(record_hash(key.as_bytes(), &state)));
        }
    }
    trees
}

/// Computes the expected bucket sizes from the store's unmarked records.
fn expected_sizes(store: &MemoryStore) -> Vec<(String, u64)> {
    let mut sizes = BTreeMap::<String, u64>::new();
    for key in (0..30).map(key) {
        let get = |space| store.get(space, key.as_bytes()).unwrap();
        if let (Some(state), None) = (get(KeySpace::Data), get(KeySpace::Marks)) {
            *sizes.entry(key.bucket().to_owned()).or_default() += (key.as_bytes().len() + state.len()) as u64;
        }
    }
    sizes.into_iter().collect()
}

fn actual(trees: &PartitionTrees, q: u32) -> BTreeMap<PartitionId, MerkleTree> {
    (0..q)
        .map(PartitionId)
        .filter_map(|partition| Some((partition, trees.snapshot(partition)?)))
        .collect()
}

#[derive(Debug, Clone)]
enum Step {
    Merge(u8, u64),
    Mark(u8),
    Delete(u8),
    Build,
    Rebuild(u32),
    /// Keeps only the trees of the partitions below this number.
    Retain(u32),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0u8..30, 10u64..14).prop_map(|(key, id)| Step::Merge(key, id)),
        2 => (0u8..30).prop_map(Step::Mark),
        2 => (0u8..30).prop_map(Step::Delete),
        4 => Just(Step::Build),
        1 => (0..Q).prop_map(Step::Rebuild),
        1 => (0..=Q).prop_map(Step::Retain),
    ]
}

async fn apply_step(step: Step, store: &MemoryStore, writer: &Writer, trees: &Arc<PartitionTrees>) {
    let swap = async |number, swap| {
        let Some(state) = records::read(store, &key(number)).unwrap() else {
            return;
        };
        let expected = SwapCondition {
            digest: state.digest(),
            mark: None,
        };
        let swapped = writer.swap(key(number), expected, swap, false).await;
        assert!(swapped.unwrap().is_some());
    };
    match step {
        Step::Merge(number, id) => drop(writer.merge(key(number), delta(id), false).await.unwrap()),
        Step::Mark(number) => swap(number, Swap::Mark(Bytes::from_static(b"round"))).await,
        Step::Delete(number) => swap(number, Swap::Delete).await,
        Step::Build => drop(trees.build_next(writer, PAGE).await.unwrap()),
        Step::Rebuild(partition) => trees.schedule_rebuild(PartitionId(partition)),
        Step::Retain(count) => trees.set_partitions(Q, &all(count)),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// A ready tree always matches the records, for any writes, marks and deletes before, during and after
    /// its build. So do the bucket sizes, once all trees are ready.
    #[test]
    fn merkle_trees_match_the_stored_records(
        before in prop::collection::vec((0u8..30, 10u64..14), 0..20),
        steps in prop::collection::vec(step(), 0..60),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let store = MemoryStore::new();
            let (writer, trees) = start(&store);
            for (number, id) in before {
                writer.merge(key(number), delta(id), false).await.unwrap();
            }
            trees.set_partitions(Q, &all(Q));
            for step in steps {
                apply_step(step, &store, &writer, &trees).await;
                let expected = expected(&store, Q);
                for (partition, tree) in actual(&trees, Q) {
                    assert!(tree == expected[&partition], "{partition:?}");
                }
            }
            trees.set_partitions(Q, &all(Q));
            build_all(&trees, &writer).await;
            assert!(actual(&trees, Q) == expected(&store, Q));
            assert_eq!(trees.bucket_sizes().all(), expected_sizes(&store));
        });
    }
}

#[tokio::test]
async fn only_assigned_partitions_have_trees_and_changing_q_rebuilds_them() {
    let store = MemoryStore::new();
    let (writer, trees) = start(&store);
    assert_eq!((trees.shape(), trees.counts()), (None, (0, 0)));
    assert_eq!(trees.build_next(&writer, PAGE).await, Ok(None));
    for number in 0..30 {
        writer.merge(key(number), delta(10), false).await.unwrap();
    }
    let some: BTreeSet<_> = [1, 5].map(PartitionId).into();
    trees.set_partitions(Q, &some);
    assert_eq!(trees.counts(), (0, 2));
    assert!(trees.snapshot(PartitionId(1)).is_none(), "still being built");
    build_all(&trees, &writer).await;
    assert_eq!(trees.counts(), (2, 0));
    trees.set_partitions(Q, &all(Q));
    assert_eq!(trees.counts(), (2, 6), "ready trees are retained");
    build_all(&trees, &writer).await;
    assert!(actual(&trees, Q) == expected(&store, Q));
    trees.set_partitions(2 * Q, &all(2 * Q));
    assert_eq!(trees.counts(), (0, 16));
    build_all(&trees, &writer).await;
    assert!(actual(&trees, 2 * Q) == expected(&store, 2 * Q));
    assert_eq!(trees.bucket_sizes().all(), expected_sizes(&store));
    trees.set_partitions(2 * Q, &some);
    assert_eq!(trees.counts(), (2, 0));
}

/// The record hashes in a leaf's pages sum to the leaf's hash, and exclude marked records.
#[tokio::test]
async fn leaf_key_hashes_sum_to_the_tree_hash_and_exclude_marked_records() {
    let store = MemoryStore::new();
    let (writer, trees) = start(&store);
    trees.set_partitions(Q, &all(Q));
    build_all(&trees, &writer).await;
    for number in 0..100 {
        writer.merge(key(number), delta(10), false).await.unwrap();
    }
    apply_step(Step::Mark(3), &store, &writer, &trees).await;
    let (shape, mut keys) = (trees.shape().unwrap(), 0);
    for partition in all(Q) {
        let tree = trees.snapshot(partition).unwrap();
        // The range of all leaves, which corresponds to the root.
        let range = *shape.leaf_range(partition, 0).start()..=*shape.leaf_range(partition, u32::MAX).end();
        let (mut sum, mut after) = (0u64, None);
        loop {
            let page = leaf_keys(&store, &range, after.as_ref(), PAGE).unwrap();
            for (leaf_key, hash) in &page.keys {
                assert_ne!(*leaf_key, key(3));
                sum = sum.wrapping_add(*hash);
            }
            keys += page.keys.len();
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(sum, tree.root());
    }
    assert_eq!(keys, 99);
}

/// A tree is rebuilt if the previous hash of a changed record is unknown.
#[tokio::test]
async fn overwriting_an_unreadable_record_invalidates_its_partition_tree() {
    let (_writer, trees) = start(&MemoryStore::new());
    trees.set_partitions(Q, &all(Q));
    let partition = trees.shape().unwrap().partition_of(key(1).hash());
    trees.build_page(&MemoryStore::new(), PAGE).unwrap();
    while trees.build_page(&MemoryStore::new(), PAGE).unwrap().is_some() {}
    assert!(trees.snapshot(partition).is_some());
    trees.on_committed(&[RecordChange {
        storage_key: key(1).into(),
        before: PreviousRecord::Unreadable,
        after: Some(delta(10).encode()),
        state: None,
    }]);
    assert!(trees.snapshot(partition).is_none());
    assert_eq!(trees.counts(), (Q as usize - 1, 1));
}

#[tokio::test]
async fn tree_build_read_error_identifies_the_partition() {
    let store = MemoryStore::new();
    let (writer, trees) = start(&store);
    let mut batch = Batch::new();
    batch.put(KeySpace::Data, &b"no data key"[..], &b"value"[..]);
    store.write(batch, true).unwrap();
    trees.set_partitions(1, &all(1));
    let error = trees.build_next(&writer, PAGE).await.unwrap_err();
    assert!(
        matches!(
            error,
            TreeBuildError::Read(PartitionId(0), StoreError::Damaged { .. })
        ),
        "{error}"
    );
    assert!(trees.snapshot(PartitionId(0)).is_none());
}
