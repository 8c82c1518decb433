//! Tests that the next group is prepared while the preceding group syncs.

use super::*;

/// Starts a writer whose first group, a put of "first" under the key `k`, is blocked in its sync.
async fn writer_in_sync(store: &TestStore) -> (Writer, PreparedWrite) {
    let (writer, _failure) = start(store, Durability::Every);
    // A real store shows a batch only after its sync.
    store.set(|state| state.pauses_before_write = true);
    store.pause();
    let first = writer.prepare(key("k"), update("first"), false).await;
    eventually("the first write syncs", || store.is_waiting()).await;
    (writer, first.unwrap())
}

async fn prepare(writer: &Writer, name: &str, value: &'static str) -> PreparedWrite {
    let prepared = writer.prepare(key(name), update(value), false);
    within_deadline("the write is prepared during the sync", prepared)
        .await
        .unwrap()
}

#[tokio::test]
async fn writes_are_prepared_during_a_sync_and_committed_by_the_next() {
    let store = TestStore::default();
    let (writer, first) = writer_in_sync(&store).await;
    let same_key = prepare(&writer, "k", "second").await;
    assert_eq!((same_key.dot.actor, same_key.dot.counter), (first.dot.actor, 2));
    let other_key = prepare(&writer, "other", "v").await;
    let commits = [
        submit(same_key.committed()).await,
        submit(other_key.committed()).await,
    ];
    assert!(!commits.iter().any(JoinHandle::is_finished));
    assert_eq!(records::read(&store.memory, &key("k")).unwrap(), None);

    store.resume();
    first.committed().await.unwrap();
    for commit in commits {
        assert_eq!(commit.await.unwrap(), Ok(Committed { durable: true }));
    }
    assert_eq!(store.state(&key("k")).siblings().len(), 2);
    assert_eq!(store.counts(), (2, 2));
}

#[tokio::test]
async fn merge_that_repeats_a_syncing_write_waits_for_that_sync() {
    let store = TestStore::default();
    let (writer, first) = writer_in_sync(&store).await;
    let (merger, delta) = (writer.clone(), first.delta.clone());
    let merge = submit(async move { merger.merge(key("k"), delta, false).await }).await;
    eventually("the merge is prepared", || writer.counters().unchanged == 1).await;
    assert!(!merge.is_finished());
    store.resume();
    assert_eq!(merge.await.unwrap(), Ok(Committed { durable: true }));
    assert_eq!(store.counts(), (1, 1));
}

#[tokio::test]
async fn failed_sync_fails_the_writes_that_were_prepared_during_it() {
    let store = TestStore::default();
    let (writer, first) = writer_in_sync(&store).await;
    let second = prepare(&writer, "other", "v").await;
    store.set(|state| state.fails_at = Some(FailsAt::Sync));
    store.resume();
    for write in [first, second] {
        assert_eq!(
            write.committed().await,
            Err(WriteError::Storage(io_error("writing")))
        );
    }
    assert_eq!(store.counts().0, 1);
}
