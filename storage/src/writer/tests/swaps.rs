//! Tests of compare-and-swap operations, repairs, and observer notifications.

use std::sync::atomic::AtomicU64;

use super::*;
use crate::writer::observer::RecordChange;

/// An observer that records the changes reported to it.
#[derive(Default)]
struct Recorder {
    changes: Mutex<Vec<RecordChange>>,
    last_applied: Mutex<Option<KeyState>>,
    admitted_bytes: AtomicU64,
}

impl ChangeObserver for Recorder {
    fn can_grow_by(&self, bytes: u64) -> bool {
        bytes <= self.admitted_bytes.load(Relaxed)
    }

    fn on_applied(&self, state: &KeyState) {
        *self.last_applied.lock() = Some(state.clone());
    }

    fn on_committed(&self, changes: &[RecordChange]) {
        self.changes.lock().extend_from_slice(changes);
    }
}

impl Recorder {
    /// Returns, for each change since the last call, whether the record existed before and after.
    fn take(&self) -> Vec<(bool, bool)> {
        let changes = std::mem::take(&mut *self.changes.lock());
        let existed = |before: &PreviousRecord| matches!(before, PreviousRecord::Known(Some(_)));
        changes
            .iter()
            .map(|change| (existed(&change.before), change.after.is_some()))
            .collect()
    }
}

fn start_observed(store: &TestStore) -> (Writer, Arc<Recorder>) {
    let recorder = Arc::new(Recorder::default());
    recorder.admitted_bytes.store(u64::MAX, Relaxed);
    let observer = Arc::clone(&recorder) as Arc<dyn ChangeObserver>;
    let options = options(Durability::Every);
    let shared_epochs = SharedEpochAllocator::new(epochs(1));
    let (writer, _failure) =
        Writer::start_with(Arc::new(store.clone()), shared_epochs, options, Some(observer)).unwrap();
    (writer, recorder)
}

fn stored(store: &TestStore, space: KeySpace, name: &str) -> Option<Bytes> {
    store.memory.get(space, key(name).as_bytes()).unwrap()
}

fn expected(store: &TestStore, name: &str) -> SwapCondition {
    SwapCondition {
        digest: store.state(&key(name)).digest(),
        mark: None,
    }
}

const MARK: Swap = Swap::Mark(Bytes::from_static(b"round 1"));
const DURABLE: Result<Option<Committed>, WriteError> = Ok(Some(Committed { durable: true }));

/// The writer skips mark lookups if there are no marks, so it must count the marks from before a restart.
#[tokio::test]
async fn write_clears_a_gc_mark_from_before_restart() {
    let store = TestStore::default();
    let (writer, _) = start_observed(&store);
    for name in ["k", "l"] {
        writer.merge(key(name), delta("w", 1), false).await.unwrap();
        let expected = expected(&store, name);
        assert_eq!(writer.swap(key(name), expected, MARK, true).await, DURABLE);
    }
    writer.stop().await.unwrap();
    let (writer, recorder) = start_observed(&store);
    for name in ["k", "l"] {
        writer.merge(key(name), delta("w", 2), false).await.unwrap();
        assert_eq!(stored(&store, KeySpace::Marks, name), None);
        assert_eq!(recorder.take(), [(false, true)], "it counted as absent until now");
    }
}

/// A garbage collection mark is durable, and any write or merge of the key clears it.
#[tokio::test]
async fn gc_mark_hides_a_record_from_the_follower_until_any_write_clears_it() {
    let store = TestStore::default();
    let (writer, recorder) = start_observed(&store);
    let known = delta("w", 1);
    writer.merge(key("k"), known.clone(), false).await.unwrap();
    assert_eq!(recorder.take(), [(false, true)]);
    for again in [true, false] {
        let expected = expected(&store, "k");
        assert_eq!(writer.swap(key("k"), expected, MARK, true).await, DURABLE);
        store.memory.crash();
        assert_eq!(
            stored(&store, KeySpace::Marks, "k").as_deref(),
            Some(&b"round 1"[..])
        );
        assert_eq!(recorder.take(), [(true, false)], "it counts as absent");
        if again {
            writer.merge(key("k"), known.clone(), false).await.unwrap();
        } else {
            put(&writer, "k", "v").await.unwrap();
        }
        assert_eq!(stored(&store, KeySpace::Marks, "k"), None);
        assert_eq!(recorder.take(), [(false, true)], "it counts as present again");
    }
    let expected = expected(&store, "k");
    assert_eq!(writer.swap(key("k"), expected.clone(), MARK, true).await, DURABLE);
    assert_eq!(writer.swap(key("k"), expected, Swap::Unmark, true).await, DURABLE);
    assert_eq!(stored(&store, KeySpace::Marks, "k"), None);
}

#[tokio::test]
async fn compare_and_swap_fails_if_the_record_changed() {
    let store = TestStore::default();
    let (writer, recorder) = start_observed(&store);
    put(&writer, "k", "v").await.unwrap();
    let seen = expected(&store, "k");
    put(&writer, "k", "w").await.unwrap();
    recorder.take();
    for swap in [MARK, Swap::Unmark, Swap::Delete, Swap::Replace(KeyState::new())] {
        assert_eq!(
            writer.swap(key("k"), seen.clone(), swap.clone(), true).await,
            Ok(None)
        );
        assert_eq!(
            writer.swap(key("absent"), seen.clone(), swap, true).await,
            Ok(None)
        );
    }
    let now = expected(&store, "k");
    writer.swap(key("k"), now.clone(), MARK, true).await.unwrap();
    let other_round = SwapCondition {
        mark: Some(Bytes::from_static(b"round 2")),
        ..now.clone()
    };
    assert_eq!(
        writer.swap(key("k"), other_round, Swap::Delete, true).await,
        Ok(None)
    );
    assert_eq!(recorder.take(), [(true, false)], "only the mark");
    let this_round = SwapCondition {
        mark: Some(Bytes::from_static(b"round 1")),
        ..now
    };
    assert_eq!(
        writer.swap(key("k"), this_round, Swap::Delete, true).await,
        DURABLE
    );
}

#[tokio::test]
async fn removal_deletes_record_epoch_and_mark_and_next_write_uses_new_actor() {
    let store = TestStore::default();
    let (writer, recorder) = start_observed(&store);
    let first = writer.prepare(key("k"), update("v"), false).await.unwrap();
    let first_actor = first.dot.actor;
    first.committed().await.unwrap();
    writer
        .swap(key("k"), expected(&store, "k"), MARK, true)
        .await
        .unwrap();
    let writes = store.counts().0;
    recorder.take();
    assert_eq!(
        writer
            .swap(key("k"), expected(&store, "k"), Swap::Delete, true)
            .await,
        DURABLE
    );
    assert_eq!(store.counts().0, writes + 1, "one batch");
    for space in [KeySpace::Data, KeySpace::Epochs, KeySpace::Marks] {
        assert_eq!(stored(&store, space, "k"), None, "{space:?}");
    }
    assert_eq!(recorder.take(), [], "it counted as absent already");
    let second = writer.prepare(key("k"), update("v"), false).await.unwrap();
    assert_ne!(second.dot.actor, first_actor);
    second.committed().await.unwrap();
}

#[tokio::test]
async fn replacement_state_is_stored_without_merging() {
    let store = TestStore::default();
    let (writer, recorder) = start_observed(&store);
    put(&writer, "k", "v").await.unwrap();
    let truncated = delta("w", 1);
    let swap = Swap::Replace(truncated.clone());
    assert_eq!(
        writer.swap(key("k"), expected(&store, "k"), swap, true).await,
        DURABLE
    );
    assert_eq!(store.state(&key("k")), truncated);
    // A truncation schedules the record's next check, and does not restart its quiet time.
    assert_ne!(recorder.last_applied.lock().as_ref(), Some(&truncated));
    assert_eq!(recorder.changes.lock()[1].state.as_ref(), Some(&truncated));
    assert!(
        stored(&store, KeySpace::Epochs, "k").is_some(),
        "the epoch entry is kept"
    );
    assert_eq!(recorder.take(), [(false, true), (true, true)]);
}

fn flip(store: &TestStore, space: KeySpace, name: &str) {
    let mut bytes = stored(store, space, name).unwrap().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    let mut batch = Batch::new();
    batch.put(space, key(name).as_bytes().clone(), bytes);
    store.memory.write(batch, true).unwrap();
}

/// Only a record that fails its checksum is replaced with the other replicas' state.
#[tokio::test]
async fn repair_replaces_a_corrupt_record_and_merges_an_intact_record() {
    let store = TestStore::default();
    let (writer, recorder) = start_observed(&store);
    for name in ["record", "both", "whole", "unreadable"] {
        put(&writer, name, "v").await.unwrap();
    }
    let count = records::read_epoch(&store.memory, &key("record").into()).unwrap();
    flip(&store, KeySpace::Data, "record");
    flip(&store, KeySpace::Data, "both");
    flip(&store, KeySpace::Epochs, "both");
    store.set(|state| {
        let storage_key = (KeySpace::Data, key("unreadable").as_bytes().clone());
        state.damaged.insert(storage_key);
    });
    assert!(matches!(
        put(&writer, "record", "w").await,
        Err(WriteError::Read(StoreError::Damaged { .. }))
    ));
    recorder.take();
    let peer_state = delta("w", 2);
    let repair = async |name| writer.replace_corrupt(key(name), peer_state.clone()).await;
    for name in ["record", "both"] {
        assert_eq!(repair(name).await, Ok(Committed { durable: true }));
        assert_eq!(store.state(&key(name)), peer_state);
    }
    assert_eq!(
        recorder.take(),
        [(false, true), (false, true)],
        "corrupt bytes are not reported as the previous state"
    );
    assert_eq!(
        records::read_epoch(&store.memory, &key("record").into()).unwrap(),
        count
    );
    assert_eq!(
        stored(&store, KeySpace::Epochs, "both"),
        None,
        "a new epoch begins"
    );
    repair("whole").await.unwrap();
    assert_eq!(
        store.state(&key("whole")).siblings().len(),
        1 + peer_state.siblings().len()
    );
    assert!(
        matches!(
            repair("unreadable").await,
            Err(WriteError::Read(StoreError::Io { .. }))
        ),
        "an I/O error does not prove that the record is corrupt"
    );
    assert_eq!(writer.counters().repaired, 2);
    put(&writer, "both", "x").await.unwrap();

    flip(&store, KeySpace::Data, "record");
    recorder.take();
    writer.remove_corrupt(key("record")).await.unwrap();
    assert_eq!(
        recorder.take(),
        [(false, false)],
        "a Merkle tree cannot remove the record's hash by its corrupt bytes"
    );
    writer.remove_corrupt(key("whole")).await.unwrap();
    assert_eq!(stored(&store, KeySpace::Data, "record"), None);
    assert!(stored(&store, KeySpace::Data, "whole").is_some());
}

#[tokio::test]
async fn writes_over_the_follower_budget_are_rejected() {
    let store = TestStore::default();
    let (writer, recorder) = start_observed(&store);
    put(&writer, "k", "v").await.unwrap();
    recorder.admitted_bytes.store(0, Relaxed);
    assert_eq!(put(&writer, "k", "v").await, Err(WriteError::SizeLimitReached));
    let merge = writer.merge(key("k"), delta("w", 1), false).await;
    assert_eq!(merge, Err(WriteError::SizeLimitReached));
    assert_eq!(writer.counters().size_limit_reached, 2);
    assert_eq!(
        writer
            .swap(key("k"), expected(&store, "k"), Swap::Delete, true)
            .await,
        DURABLE,
        "deletes are accepted over the limit"
    );
}

#[tokio::test]
async fn queued_read_sees_committed_writes_and_fails_after_stop() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Every);
    put(&writer, "k", "v").await.unwrap();
    let storage_key = key("k").as_bytes().clone();
    let result = writer
        .inspect(move |store| store.get(KeySpace::Data, &storage_key))
        .await;
    assert!(result.unwrap().unwrap().is_some());
    writer.stop().await.unwrap();
    assert_eq!(writer.inspect(|_| ()).await, Err(WriteError::Stopped));
}
