//! Tests of saving and loading the derived state.

use dynamo_core::{
    replica::{self, EpochAllocator, SiblingCaps, Update},
    types::{Incarnation, PartitionId},
    version::{Content, KeyState, Seen, Stamp},
};
use proptest::prelude::*;

use super::*;
use crate::{
    DataKey, RocksStore,
    memory::MemoryStore,
    observer::DataObserver,
    records,
    rocks::RocksOptions,
    writer::{Durability, SharedEpochAllocator, Swap, SwapCondition, WriterOptions},
};

const Q: u32 = 4;
const RING: std::ops::RangeInclusive<u64> = 0..=u64::MAX;

fn epochs(id: u64) -> EpochAllocator {
    EpochAllocator::new(Incarnation { generation: 1, id }, 1)
}

fn key(number: u8) -> DataKey {
    DataKey::new(["bucket", "other"][usize::from(number % 2)], &[number]).unwrap()
}

fn tombstone(id: u64) -> KeyState {
    let update = Update {
        content: Content::Tombstone,
        context: Seen::new(),
        op_id: None,
        stamp: Stamp(1),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    };
    replica::create_version(None, None, &mut epochs(id), update, SiblingCaps::NONE)
        .unwrap()
        .delta
}

struct Node {
    store: Arc<dyn Store>,
    checkpoints: Arc<DerivedState>,
    writer: Writer,
}

impl Node {
    fn start(store: Arc<dyn Store>, starts: u64) -> Self {
        let checkpoints =
            Arc::new(DerivedState::open(&*store, GarbageTracker::new(1000, 50), starts, 0).unwrap());
        let options = WriterOptions {
            durability: Durability::Interval(std::time::Duration::from_hours(1)),
            caps: SiblingCaps::NONE,
            free_bytes_min: None,
        };
        let observer = Arc::new(DataObserver::new(Arc::clone(&checkpoints), PartitionTrees::new()));
        let epochs = SharedEpochAllocator::new(epochs(1));
        let (writer, _) = Writer::start_with(Arc::clone(&store), epochs, options, Some(observer)).unwrap();
        checkpoints
            .trees
            .set_partitions(Q, &(0..Q).map(PartitionId).collect());
        Self {
            store,
            checkpoints,
            writer,
        }
    }

    /// Returns a node with 20 records, of which 10 are in the checkpoint and 10 in the log.
    async fn with_checkpoint(store: Arc<dyn Store>) -> Self {
        let node = Self::start(store, 1);
        node.derived().await;
        node.checkpoints.garbage.candidates.take_due(&RING, 0);
        node.checkpoints.garbage.candidates.finish(&RING);
        for number in 0..20 {
            if number == 10 {
                node.checkpoints.save(&node.writer).await.unwrap();
            }
            node.writer
                .merge(key(number), tombstone(10), false)
                .await
                .unwrap();
        }
        node
    }

    async fn build_step(&self) -> bool {
        let limit = ScanLimit {
            entries: 3,
            bytes: usize::MAX,
        };
        self.checkpoints
            .trees
            .build_next(&self.writer, limit)
            .await
            .unwrap()
            .is_some()
    }

    /// Completes the trees, and returns their encoding, which includes the bucket sizes.
    async fn derived(&self) -> Vec<u8> {
        while self.build_step().await {}
        let mut encoded = Vec::new();
        self.checkpoints.trees.encode(&mut encoded);
        encoded
    }

    async fn assert_matches_records(&self) {
        let loaded = self.derived().await;
        self.checkpoints.trees.rebuild_all();
        assert!(loaded == self.derived().await);
    }

    async fn swap(&self, number: u8, swap: Swap) {
        if let Some(state) = records::read(&*self.store, &key(number)).unwrap() {
            let expected = SwapCondition {
                digest: state.digest(),
                mark: None,
            };
            self.writer
                .swap(key(number), expected, swap, false)
                .await
                .unwrap();
        }
    }
}

fn entries(store: &dyn Store) -> Vec<Bytes> {
    let range = (
        Bound::Included(meta::CHECKPOINT),
        Bound::Excluded(meta::CHECKPOINT_END),
    );
    let entries = crate::scan_all(store, KeySpace::Meta, range).unwrap();
    entries.into_iter().map(|(key, _)| key).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn loaded_state_matches_the_records_after_any_power_failure(
        steps in prop::collection::vec((0u8..14, 0u8..30, 10u64..14), 0..80),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let (mut store, mut starts) = (MemoryStore::new(), 1);
            let mut node = Node::start(Arc::new(store.clone()), starts);
            for (step, number, id) in steps {
                match step {
                    0 => node.swap(number, Swap::Mark(Bytes::from_static(b"round"))).await,
                    1 => node.swap(number, Swap::Delete).await,
                    2..=4 => drop(node.build_step().await),
                    5 => node.checkpoints.save(&node.writer).await.unwrap(),
                    6 => node.checkpoints.delete_obsolete(&node.store, &node.writer).await.unwrap(),
                    7 => {
                        store.crash_keeping(store.unsynced().saturating_sub(usize::from(number % 4)));
                        (store, starts) = (store.snapshot(), starts + 1);
                        node = Node::start(Arc::new(store.clone()), starts);
                    }
                    _ => drop(node.writer.merge(key(number), tombstone(id), false).await.unwrap()),
                }
            }
            node.assert_matches_records().await;
        });
    }
}

#[tokio::test]
async fn start_needs_no_scan_and_schedules_the_logged_records() {
    let store = MemoryStore::new();
    let first = Node::with_checkpoint(Arc::new(store.clone())).await;
    store.sync().unwrap();
    let node = Node::start(Arc::new(store.snapshot()), 2);
    assert!(node.checkpoints.is_loaded() && !node.build_step().await);
    assert!(node.derived().await == first.derived().await);
    let candidates = &node.checkpoints.garbage.candidates;
    assert_eq!(candidates.scanned_count(), 1);
    assert_eq!(
        candidates
            .take_due(&RING, 0)
            .read_page(&store, PAGE)
            .unwrap()
            .len(),
        20
    );
}

#[tokio::test]
async fn new_checkpoint_replaces_all_entries() {
    let node = Node::with_checkpoint(Arc::new(MemoryStore::new())).await;
    assert_eq!(entries(&*node.store).len(), 11);
    assert!(node.checkpoints.is_due(&*node.store, true));
    node.checkpoints.save(&node.writer).await.unwrap();
    node.checkpoints
        .delete_obsolete(&node.store, &node.writer)
        .await
        .unwrap();
    assert_eq!(entries(&*node.store).len(), 1);
    assert!(!node.checkpoints.is_due(&*node.store, true));
}

#[tokio::test]
async fn damaged_outdated_or_discarded_checkpoint_is_not_loaded() {
    let store = MemoryStore::new();
    let node = Node::with_checkpoint(Arc::new(store.clone())).await;
    store.sync().unwrap();
    let is_loaded = |store: MemoryStore, starts| {
        let node = Node::start(Arc::new(store), starts);
        node.checkpoints.is_loaded() || node.checkpoints.coverage() != [0; 3]
    };
    assert!(is_loaded(store.snapshot(), 2));
    assert!(!is_loaded(store.snapshot(), 3), "an older release has run");
    for key in entries(&store).into_iter().chain([meta::CHECKPOINT_HEAD.into()]) {
        let damaged = store.snapshot();
        damaged.flip_bit(KeySpace::Meta, &key);
        assert!(!is_loaded(damaged, 2), "{key:?}");
    }
    let (interrupted, mut started) = (store.snapshot(), Batch::new());
    node.checkpoints.log(INGESTION_STARTED, &[], &mut started);
    interrupted.write(started, true).unwrap();
    assert!(!is_loaded(interrupted, 2));
    node.checkpoints.discard(&node.writer);
    assert_eq!(node.checkpoints.coverage(), [0; 3]);
    node.writer.write_meta(Batch::new(), true).await.unwrap();
    assert!(!is_loaded(store.snapshot(), 2));
}

#[tokio::test]
async fn ingested_records_are_logged_unless_they_existed() {
    let directory = tempfile::tempdir().unwrap();
    let store: Arc<dyn Store> =
        Arc::new(RocksStore::open(directory.path(), RocksOptions::default()).unwrap());
    let node = Node::with_checkpoint(Arc::clone(&store)).await;
    let state = tombstone(11);
    let mut records: Vec<_> = (15..40)
        .map(|number| (key(number).as_bytes().clone(), state.encode()))
        .collect();
    records.sort();
    let garbage = &node.checkpoints.garbage;
    let effect =
        |(key, encoded): &(Bytes, Bytes)| RecordEffect::of_insertion(garbage, (key, encoded), &state, None);
    let effects = records.iter().map(effect).collect();
    let run = store.write_run(&mut records.into_iter()).unwrap().unwrap();
    assert_eq!(
        node.checkpoints.ingest(&*store, &run, effects, Batch::new()),
        Ok(true)
    );
    node.writer.stop().await.unwrap();
    let node = Node::start(store, 2);
    assert!(node.checkpoints.is_loaded() && !node.build_step().await);
    let mut due = node.checkpoints.garbage.candidates.take_due(&RING, 0);
    assert_eq!(due.read_page(&*node.store, PAGE).unwrap().len(), 40);
    node.assert_matches_records().await;
}
