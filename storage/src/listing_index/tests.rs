//! Tests of the listing index.

use std::collections::BTreeSet;

use dynamo_core::{
    replica::EpochAllocator,
    types::Incarnation,
    version::{Actor, Content, Dot, KeyState, Seen, Sibling, Stamp},
};
use proptest::prelude::*;

use super::*;
use crate::{
    memory::MemoryStore,
    writer::{Durability, Swap, SwapCondition, WriterOptions},
};

const ALL: ScanLimit = ScanLimit {
    entries: usize::MAX,
    bytes: usize::MAX,
};

fn state() -> KeyState {
    let actor = Actor {
        incarnation: 1,
        epoch: 1,
    };
    let sibling = Sibling {
        stamp: Stamp(0),
        expires_at_ms: None,
        op_id: None,
        content: Content::Value(Bytes::from_static(b"value")),
        has_own_expiry: false,
    };
    KeyState::from_write(&Seen::new(), Dot { actor, counter: 1 }, sibling)
}

fn key(bucket: usize, number: u8) -> DataKey {
    DataKey::new(["a", "b", "ab"][bucket], &[number % 4, number]).unwrap()
}

fn writer(store: &Arc<dyn Store>) -> Writer {
    let epochs = EpochAllocator::new(Incarnation { generation: 1, id: 1 }, 1);
    let options = WriterOptions {
        durability: Durability::Every,
        caps: dynamo_core::replica::SiblingCaps::NONE,
        free_bytes_min: None,
    };
    Writer::start(Arc::clone(store), epochs, options).unwrap().0
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(work)
}

/// Lists all matching keys, in pages of `entries` keys.
fn list(store: &dyn Store, query: &IndexQuery, entries: usize, index: bool) -> Vec<DataKey> {
    let mut query = query.clone();
    let mut keys = Vec::new();
    loop {
        let limit = ScanLimit { entries, bytes: 64 };
        let page = find(store, &query, limit, index).unwrap();
        keys.extend(page.records.into_iter().map(|(key, _)| key));
        if page.done {
            return keys;
        }
        assert!(
            page.last_examined > query.after,
            "each page advances the position"
        );
        query.after = page.last_examined;
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// A change through the writer.
    Put(DataKey),
    Remove(DataKey),
    /// A change by a release that does not maintain the index.
    OldPut(DataKey),
    OldRemove(DataKey),
    /// Builds the next page of the index.
    Build,
}

fn step() -> impl Strategy<Value = Step> {
    let key = || (0..3usize, any::<u8>()).prop_map(|(bucket, number)| key(bucket, number));
    prop_oneof![
        4 => key().prop_map(Step::Put),
        2 => key().prop_map(Step::Remove),
        1 => Just(Step::Build),
    ]
}

fn old_step() -> impl Strategy<Value = Step> {
    let key = || (0..3usize, any::<u8>()).prop_map(|(bucket, number)| key(bucket, number));
    prop_oneof![2 => key().prop_map(Step::OldPut), 1 => key().prop_map(Step::OldRemove)]
}

async fn apply_step(step: Step, store: &Arc<dyn Store>, writer: &Writer, index: &ListingIndex) {
    let write_unindexed = |key: &DataKey, value: Option<Bytes>| {
        let mut batch = Batch::new();
        match value {
            Some(value) => batch.put(KeySpace::Data, key.as_bytes().clone(), value),
            None => batch.delete(KeySpace::Data, key.as_bytes().clone()),
        }
        store.write(batch, true).unwrap();
    };
    match step {
        Step::Put(key) => drop(writer.merge(key, state(), false).await.unwrap()),
        Step::Remove(key) => {
            let expected = SwapCondition {
                digest: state().digest(),
                mark: None,
            };
            writer.swap(key, expected, Swap::Delete, false).await.unwrap();
        }
        Step::OldPut(key) => write_unindexed(&key, Some(state().encode())),
        Step::OldRemove(key) => write_unindexed(&key, None),
        Step::Build => {
            let page = ScanLimit { entries: 3, ..ALL };
            index.build_next(store, writer, page).await.unwrap();
        }
    }
}

proptest! {
    /// A complete index returns the same keys in the same order as a full scan, for any earlier data and any
    /// changes during the build. This includes listings that resume from another bucket's position.
    #[test]
    fn complete_index_matches_a_full_scan(
        before in prop::collection::vec(old_step(), 0..40),
        during_build in prop::collection::vec(step(), 0..60),
        prefix in prop::option::of(0..4u8),
        entries in 1..5usize,
    ) {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
        let index = ListingIndex::new(1, IndexCoverage::UpTo(Bytes::new()));
        block_on(async {
            let writer = writer(&store);
            for step in before.into_iter().chain(during_build) {
                apply_step(step, &store, &writer, &index).await;
            }
            while !index.is_complete() {
                apply_step(Step::Build, &store, &writer, &index).await;
            }
        });
        let records = store.scan(KeySpace::Data, (Bound::Unbounded, Bound::Unbounded), ALL).unwrap();
        let positions = records.entries.into_iter().map(|(key, _)| Some(DataKey::parse(key).unwrap()));
        for after in positions.step_by(5).chain([None]) {
            for bucket in ["a", "b", "ab", "none"] {
                let query = IndexQuery {
                    bucket: Some(bucket.to_owned()),
                    prefixes: PrefixSet::new([prefix.map_or_default(|byte| vec![byte].into())]),
                    hashes: 0..=u64::MAX,
                    after: after.clone(),
                };
                prop_assert_eq!(list(&*store, &query, entries, true), list(&*store, &query, entries, false));
            }
        }
    }
}

/// Each record has one index entry, and hints have none. Overwriting a record writes no entry.
#[test]
fn writer_maintains_one_index_entry_per_record() {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    let entries = || {
        let page = store
            .scan(KeySpace::Meta, (Bound::Unbounded, Bound::Unbounded), ALL)
            .unwrap();
        let keys = page
            .entries
            .into_iter()
            .map(|(entry, _)| parse_index_entry(&entry).unwrap());
        keys.collect::<BTreeSet<_>>()
    };
    let index = ListingIndex::new(1, IndexCoverage::Complete);
    block_on(async {
        let writer = writer(&store);
        for number in 0..3 {
            apply_step(Step::Put(key(0, number)), &store, &writer, &index).await;
        }
        let before = store.sequence();
        apply_step(Step::Put(key(0, 1)), &store, &writer, &index).await;
        assert_eq!(store.sequence(), before);
        apply_step(Step::Remove(key(0, 2)), &store, &writer, &index).await;
        let owner = dynamo_core::types::MemberId::new("node-1").unwrap();
        let hint = crate::keys::StorageKey::hint(&owner, &key(1, 9));
        writer.merge(hint, state(), false).await.unwrap();
    });
    assert_eq!(entries(), BTreeSet::from([key(0, 0), key(0, 1)]));
}
