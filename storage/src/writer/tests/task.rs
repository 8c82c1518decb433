//! Tests which operations the writer's task commits directly, which go to the writer's thread, and the
//! handover between the two.

use super::*;

impl TestStore {
    /// Returns true if the last write ran on the calling thread, which also runs the test's runtime.
    fn was_written_by_task(&self) -> bool {
        self.control.state.lock().last_writer == Some(thread::current().id())
    }
}

/// Writes until the task commits a write again. The thread returns control to the task once the queue is
/// empty.
async fn until_written_by_task(writer: &Writer, store: &TestStore) {
    let written = async {
        for name in 0.. {
            put(writer, &name.to_string(), "v").await.unwrap();
            if store.was_written_by_task() {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    within_deadline("the task commits again", written).await;
}

#[tokio::test]
async fn write_without_disk_io_commits_inline() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, HOUR);
    for name in ["new", "new", "other"] {
        assert_eq!(put(&writer, name, "v").await, Ok(Committed { durable: false }));
        assert!(store.was_written_by_task());
    }
    writer.merge(key("merged"), delta("v", 1), false).await.unwrap();
    assert!(store.was_written_by_task());
    assert_eq!(store.counts(), (4, 0));
}

#[tokio::test]
async fn writes_submitted_together_commit_as_one_group() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, HOUR);
    let mut tasks = Vec::new();
    for name in ["a", "b", "c"] {
        tasks.push(submit_put(&writer, name).await);
    }
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    assert_eq!((store.counts(), writer.counters().groups), ((1, 0), 1));
    assert!(store.was_written_by_task());
}

#[tokio::test]
async fn write_needing_disk_io_commits_on_the_writer_thread() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, HOUR);
    put(&writer, "record", "v").await.unwrap();
    put(&writer, "epoch", "v").await.unwrap();
    store.set(|state| {
        state.on_disk.extend(
            [(KeySpace::Data, "record"), (KeySpace::Epochs, "epoch")]
                .map(|(space, name)| (space, key(name).as_bytes().clone())),
        );
    });
    for name in ["record", "epoch"] {
        until_written_by_task(&writer, &store).await;
        put(&writer, name, "w").await.unwrap();
        assert!(!store.was_written_by_task(), "{name}");
        assert_eq!(
            store.state(&key(name)).siblings().len(),
            2,
            "{name}: a cache miss is not a missing record"
        );
    }
    until_written_by_task(&writer, &store).await;
    writer.merge(key("epoch"), delta("m", 1), false).await.unwrap();
    assert!(store.was_written_by_task(), "a merge needs no epoch");
    writer.merge(key("synced"), delta("m", 1), true).await.unwrap();
    assert!(!store.was_written_by_task());
    until_written_by_task(&writer, &store).await;
}

#[tokio::test]
async fn stalled_batch_moves_to_the_writer_thread_and_preserves_order() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, HOUR);
    store.set(|state| state.stalls = true);
    let first = writer.prepare(key("k"), update("a"), false).await.unwrap();
    let second = writer.prepare(key("k"), update("b"), false).await.unwrap();
    assert_eq!((first.dot.counter, second.dot.counter), (1, 2));
    for prepared in [first, second] {
        prepared.committed().await.unwrap();
        assert!(!store.was_written_by_task());
    }
    assert_eq!(store.state(&key("k")).siblings().len(), 2);
    store.set(|state| state.stalls = false);
    put(&writer, "k", "c").await.unwrap();
    assert_eq!(store.state(&key("k")).siblings().len(), 3);
}

#[tokio::test]
async fn writes_continue_during_a_sync_and_are_covered_by_the_next_sync() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Interval(Duration::from_millis(1)));
    store.pause();
    put(&writer, "before", "v").await.unwrap();
    eventually("the timer syncs", || store.is_waiting()).await;
    let synced = writer.synced_sequence();
    let during = put(&writer, "during", "v").await;
    assert_eq!(during, Ok(Committed { durable: false }));
    assert!(store.was_written_by_task());
    assert_eq!(writer.synced_sequence(), synced);
    store.resume();
    eventually("the next sync covers the write", || {
        writer.synced_sequence() == store.sequence()
    })
    .await;
    assert_eq!(store.memory.unsynced(), 0);
}

#[tokio::test]
async fn failed_inline_write_stops_the_writer_and_is_not_retried() {
    let store = TestStore::default();
    let (writer, mut failure) = start(&store, HOUR);
    put(&writer, "before", "v").await.unwrap();
    store.set(|state| state.fails_at = Some(FailsAt::Write));
    let failed = Err(WriteError::Storage(io_error("writing")));
    assert_eq!(put(&writer, "k", "v").await, failed);
    assert_eq!(failure.failed().await, io_error("writing"));
    store.set(|state| state.fails_at = None);
    let counts = store.counts();
    assert_eq!(put(&writer, "later", "v").await, failed);
    assert!(writer.stop().await.is_err());
    assert_eq!(store.counts(), counts);
}

#[tokio::test]
async fn panic_in_inline_write_is_a_storage_failure() {
    let store = TestStore::default();
    let (writer, mut failure) = start(&store, HOUR);
    store.set(|state| state.panics = true);
    assert!(matches!(
        put(&writer, "k", "v").await,
        Err(WriteError::Storage(_))
    ));
    assert!(failure.failed().await.to_string().contains("panicked"));
    drop(writer);
    eventually("the store is released", || Arc::strong_count(&store.control) == 1).await;
}

/// The writer's thread continues without the task.
#[test]
fn a_writer_outlives_the_runtime_that_it_was_started_in() {
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap()
    };
    let store = TestStore::default();
    let first = runtime();
    let (writer, _failure) = first.block_on(async { start(&store, HOUR) });
    let pending = first.block_on(submit_put(&writer, "waits"));
    drop(first);
    drop(pending);
    let later = runtime();
    later.block_on(put(&writer, "later", "v")).unwrap();
    assert_eq!(writer.counters().operations, 2);
    later.block_on(writer.stop()).unwrap();
    assert_eq!(store.memory.unsynced(), 0);
}

/// This holds even while the runtime's only thread is blocked in `drop`.
#[tokio::test]
async fn dropping_the_writer_commits_queued_operations() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, HOUR);
    let task = submit_put(&writer, "k").await;
    task.abort();
    assert!(task.await.unwrap_err().is_cancelled());
    drop(writer);
    assert!(
        store
            .memory
            .get(KeySpace::Data, key("k").as_bytes())
            .unwrap()
            .is_some()
    );
    assert_eq!(store.memory.unsynced(), 0);
}
