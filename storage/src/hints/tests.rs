//! Tests of the hint store.

use std::collections::BTreeSet;

use dynamo_core::{
    replica::{self, EpochAllocator, SiblingCaps, Update},
    types::Incarnation,
    version::{Content, Seen, Stamp},
};

use super::*;
use crate::{
    Batch,
    conformance::{copy_directory, open},
    memory::MemoryStore,
    writer::Durability,
};

const NO_LIMIT: ScanLimit = ScanLimit {
    entries: usize::MAX,
    bytes: usize::MAX,
};

fn epochs(id: u64) -> EpochAllocator {
    EpochAllocator::new(Incarnation { generation: 1, id }, 1)
}

fn options() -> WriterOptions {
    WriterOptions {
        durability: Durability::Every,
        caps: SiblingCaps::NONE,
        free_bytes_min: None,
    }
}

fn start(store: Arc<dyn Store>, shared_epochs: &SharedEpochAllocator, bytes_max: u64) -> HintStore {
    HintStore::start(store, shared_epochs.clone(), options(), bytes_max)
        .unwrap()
        .0
}

fn in_memory(store: &MemoryStore) -> HintStore {
    start(
        Arc::new(store.clone()),
        &SharedEpochAllocator::new(epochs(1)),
        u64::MAX / 2,
    )
}

fn owner(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

fn key(name: &str) -> DataKey {
    DataKey::new("bucket", name.as_bytes()).unwrap()
}

fn update(value: &str) -> Update {
    Update {
        content: Content::Value(Bytes::copy_from_slice(value.as_bytes())),
        context: Seen::new(),
        op_id: None,
        stamp: Stamp(1),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    }
}

/// Returns the delta of a write that another node coordinated.
fn delta(id: u64) -> KeyState {
    let write = replica::create_version(None, None, &mut epochs(id), update("value"), SiblingCaps::NONE);
    write.unwrap().delta
}

fn merged(states: &[&KeyState]) -> KeyState {
    let mut merged = KeyState::new();
    for state in states {
        merged.merge(state);
    }
    merged
}

/// Writes for the same owner and key merge into one hint. A read merges the hints of all owners.
#[tokio::test]
async fn hints_are_merged_per_owner_and_read_together() {
    let hints = in_memory(&MemoryStore::new());
    let (a, b) = (owner("a"), owner("b"));
    let deltas = [10, 11, 12].map(delta);
    let [first, second, third] = &deltas;
    for (owner, delta) in [(&a, first), (&a, second), (&b, third)] {
        let result = hints.add(owner, &key("k"), delta.clone(), false).await;
        assert_eq!(result, Ok(Committed { durable: true }));
    }
    assert_eq!(
        hints.read(&key("k")).await.unwrap(),
        Some(merged(&[first, second, third]))
    );
    assert_eq!(hints.read(&key("other")).await.unwrap(), None);
    let page = hints.scan(&a, None, NO_LIMIT).await.unwrap();
    let state = merged(&[first, second]);
    let expected = Hint {
        key: key("k"),
        digest: state.digest(),
        state,
    };
    assert_eq!((page.entries, page.next), (vec![expected], None));
    let counts: Vec<u64> = hints.owners().into_values().map(|count| count.records).collect();
    assert_eq!(counts, [1, 1]);
}

#[tokio::test]
async fn scan_pages_through_one_owners_hints_in_order() {
    let hints = in_memory(&MemoryStore::new());
    for number in 0..10 {
        let name = number.to_string();
        hints
            .add(&owner("a"), &key(&name), delta(7), false)
            .await
            .unwrap();
        hints
            .add(&owner("aa"), &key(&name), delta(8), false)
            .await
            .unwrap();
    }
    let limit = ScanLimit {
        entries: 3,
        bytes: usize::MAX,
    };
    let (mut scanned, mut after) = (Vec::new(), None);
    loop {
        let page = hints.scan(&owner("a"), after.as_ref(), limit).await.unwrap();
        assert!(page.entries.len() <= 3);
        scanned.extend(page.entries);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    let keys: Vec<DataKey> = scanned.iter().map(|hint| hint.key.clone()).collect();
    let mut expected: Vec<DataKey> = (0..10).map(|number| key(&number.to_string())).collect();
    expected.sort();
    assert_eq!(keys, expected);
    assert!(scanned.iter().all(|hint| hint.state == delta(7)));
}

/// A hint is deleted only if its owner acknowledged its current state, and the deletion is durable.
#[tokio::test]
async fn hint_updated_since_delivery_is_not_removed() {
    let store = MemoryStore::new();
    let hints = in_memory(&store);
    let (owner, key) = (owner("a"), key("k"));
    hints.add(&owner, &key, delta(10), false).await.unwrap();
    let delivered = hints
        .scan(&owner, None, NO_LIMIT)
        .await
        .unwrap()
        .entries
        .remove(0);
    hints.add(&owner, &key, delta(11), false).await.unwrap();
    assert_eq!(hints.remove_if(&owner, &key, delivered.digest).await, Ok(false));
    let current = hints
        .scan(&owner, None, NO_LIMIT)
        .await
        .unwrap()
        .entries
        .remove(0);
    assert_eq!(current.state, merged(&[&delta(10), &delta(11)]));
    assert_eq!(hints.remove_if(&owner, &key, current.digest).await, Ok(true));
    assert_eq!(
        hints.remove_if(&owner, &key, current.digest).await,
        Ok(false),
        "it is gone"
    );
    store.crash();
    assert_eq!(
        hints.read(&key).await.unwrap(),
        None,
        "the removal survives a power loss"
    );
    assert!(hints.owners().is_empty());
}

/// Tombstone garbage collection uses this to check that a member has no hints for a partition.
#[tokio::test]
async fn hash_range_lookup_finds_hints_of_any_owner() {
    let hints = in_memory(&MemoryStore::new());
    let hash = key("k").hash().0;
    assert!(!hints.has_hints_in(&(0..=u64::MAX)).await.unwrap());
    hints.add(&owner("b"), &key("k"), delta(10), false).await.unwrap();
    for (range, expected) in [
        (0..=u64::MAX, true),
        (hash..=hash, true),
        (0..=hash - 1, false),
        (hash + 1..=u64::MAX, false),
    ] {
        assert_eq!(hints.has_hints_in(&range).await.unwrap(), expected, "{range:x?}");
    }
}

/// Hints beyond the size limit are declined, and delivering hints frees space.
#[tokio::test]
async fn beyond_the_budget_hints_are_declined_and_counted() {
    let hints = start(
        Arc::new(MemoryStore::new()),
        &SharedEpochAllocator::new(epochs(1)),
        2000,
    );
    let mut stored_keys = Vec::new();
    let declined = loop {
        let key = key(&stored_keys.len().to_string());
        match hints.add(&owner("a"), &key, delta(10), false).await {
            Ok(_) => stored_keys.push(key),
            Err(error) => break error,
        }
    };
    assert_eq!(declined, HintError::Declined(WriteError::SizeLimitReached));
    assert!(stored_keys.len() > 1);
    let coordinated = hints
        .prepare_write(&owner("b"), &key("k"), update("v"), false)
        .await;
    assert!(matches!(coordinated, Err(HintError::Declined(_))));
    assert_eq!(hints.counters().size_limit_reached, 2);
    assert!(hints.owners()[&owner("a")].bytes <= 2000);
    for key in &stored_keys {
        assert_eq!(
            hints.remove_if(&owner("a"), key, delta(10).digest()).await,
            Ok(true)
        );
    }
    hints.add(&owner("a"), &key("k"), delta(10), false).await.unwrap();
}

/// When a fallback node coordinates writes, its dots never collide with those of its own data or of delivered
/// hints.
#[tokio::test]
async fn fallback_coordinator_issues_unique_dots() {
    let shared_epochs = SharedEpochAllocator::new(epochs(1));
    let hints = start(Arc::new(MemoryStore::new()), &shared_epochs, u64::MAX / 2);
    let (own, _failure) = Writer::start_with(
        Arc::new(MemoryStore::new()),
        shared_epochs.clone(),
        options(),
        None,
    )
    .unwrap();
    let mut dots = BTreeSet::new();
    for _ in 0..3 {
        let own = own.prepare(key("k"), update("own"), false).await.unwrap();
        assert!(dots.insert(own.dot));
        for name in ["a", "b"] {
            let owner = owner(name);
            let hint = hints
                .prepare_write(&owner, &key("k"), update("hint"), false)
                .await
                .unwrap();
            assert!(dots.insert(hint.dot));
            assert_eq!(hint.delta.live(0).len(), 1);
            assert!(hint.committed().await.unwrap().durable);
            let page = hints.scan(&owner, None, NO_LIMIT).await.unwrap();
            let digest = page.entries[0].digest;
            assert_eq!(hints.remove_if(&owner, &key("k"), digest).await, Ok(true));
        }
    }
    hints.stop().await.unwrap();
    assert_eq!(
        own.stop().await.unwrap().next_epoch(),
        8,
        "one epoch of its own, six of hints"
    );
    assert!(hints.add(&owner("a"), &key("k"), delta(1), false).await.is_err());
}

#[tokio::test]
async fn corrupt_hint_does_not_block_other_hints() {
    let store = MemoryStore::new();
    let hints = in_memory(&store);
    for name in ["good", "bad"] {
        hints
            .add(&owner("a"), &key(name), delta(10), false)
            .await
            .unwrap();
    }
    let mut bytes = delta(10).encode().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    let mut batch = Batch::new();
    let storage_key = StorageKey::hint(&owner("a"), &key("bad"));
    batch.put(KeySpace::Data, storage_key.as_bytes().clone(), bytes);
    store.write(batch, true).unwrap();
    let page = hints.scan(&owner("a"), None, NO_LIMIT).await.unwrap();
    assert_eq!((page.entries.len(), page.damaged), (1, vec![key("bad")]));
    hints.read(&key("bad")).await.unwrap_err();
    hints.remove_corrupt(&owner("a"), &key("bad")).await.unwrap();
    hints.remove_corrupt(&owner("a"), &key("good")).await.unwrap();
    let page = hints.scan(&owner("a"), None, NO_LIMIT).await.unwrap();
    assert_eq!(
        (page.entries.len(), page.damaged.len()),
        (1, 0),
        "the intact hint is kept"
    );
    assert_eq!(hints.owners()[&owner("a")].records, 1);
}

#[tokio::test]
async fn on_rocksdb_hints_survive_a_kill_and_are_counted_again() {
    let directory = tempfile::tempdir().unwrap();
    let hints = start(
        Arc::new(open(directory.path())),
        &SharedEpochAllocator::new(epochs(1)),
        1 << 20,
    );
    for number in 0..50 {
        let owner = owner(if number % 2 == 0 { "a" } else { "b" });
        let key = key(&number.to_string());
        hints.add(&owner, &key, delta(10 + number), false).await.unwrap();
    }
    assert_eq!(
        hints.remove_if(&owner("a"), &key("0"), delta(10).digest()).await,
        Ok(true)
    );
    let killed = copy_directory(directory.path());
    let reopened = start(
        Arc::new(open(killed.path())),
        &SharedEpochAllocator::new(epochs(2)),
        1 << 20,
    );
    assert_eq!(reopened.owners(), hints.owners());
    assert_eq!(reopened.owners()[&owner("a")].records, 24);
    assert_eq!(reopened.read(&key("1")).await.unwrap(), Some(delta(11)));
    assert_eq!(reopened.read(&key("0")).await.unwrap(), None);
    let page = reopened.scan(&owner("b"), None, NO_LIMIT).await.unwrap();
    assert_eq!((page.entries.len(), page.next), (25, None));
    assert!(!reopened.store().health().unwrap().has_failed());
}

#[test]
fn store_with_non_hint_records_is_rejected_as_hint_store() {
    let store = MemoryStore::new();
    let mut batch = Batch::new();
    batch.put(KeySpace::Data, key("k").as_bytes().clone(), delta(1).encode());
    store.write(batch, true).unwrap();
    let result = HintStore::start(
        Arc::new(store),
        SharedEpochAllocator::new(epochs(1)),
        options(),
        1,
    );
    assert!(matches!(
        result,
        Err(HintStartError::Count(StoreError::Damaged { .. }))
    ));
}
