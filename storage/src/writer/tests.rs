//! Tests of the writer, and the helpers that the submodules share.

use std::{
    collections::BTreeSet,
    future::Future,
    task::Poll,
    thread::{self, ThreadId},
};

use bytes::Bytes;
use dynamo_core::{
    replica::{SiblingCaps, Update},
    types::Incarnation,
    version::{Content, Seen, Stamp},
};
use dynamo_test_support::{eventually, within_deadline};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::*;
use crate::{
    CacheLookup, DataKey, DiskUsage, KeyRange, Page, ScanLimit, SizeEstimate, StoreHealth,
    conformance::{RocksSubject, Subject as _},
    memory::MemoryStore,
    metadata, records,
};

mod task;

mod bounds;

mod cold_reads;

mod full_disk;

mod offload;

mod incarnations;

mod modes;

mod overwrite;

mod pipeline;

mod power_loss;

mod shards;

mod swaps;

mod test_store;

use test_store::{FailsAt, TestStore, io_error};

const HOUR: Durability = Durability::Interval(Duration::from_hours(1));

fn epochs(id: u64) -> EpochAllocator {
    EpochAllocator::new(Incarnation { generation: 1, id }, 1)
}

fn options(durability: Durability) -> WriterOptions {
    WriterOptions {
        durability,
        caps: SiblingCaps {
            siblings: 100,
            ..SiblingCaps::NONE
        },
        free_bytes_min: None,
    }
}

fn start(store: &TestStore, durability: Durability) -> (Writer, FailureSignal) {
    Writer::start(Arc::new(store.clone()), epochs(1), options(durability)).unwrap()
}

fn key(name: &str) -> DataKey {
    DataKey::new("bucket", name.as_bytes()).unwrap()
}

fn update(value: &'static str) -> Update {
    Update {
        content: Content::Value(Bytes::from_static(value.as_bytes())),
        context: Seen::new(),
        op_id: None,
        stamp: Stamp(1),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    }
}

/// Returns a state as another node would send it.
fn delta(value: &'static str, counter: u64) -> KeyState {
    let mut other = epochs(99);
    let mut state = None;
    let mut entry = None;
    for _ in 0..counter {
        let write = dynamo_core::replica::create_version(
            state.as_ref(),
            entry.as_ref(),
            &mut other,
            update(value),
            SiblingCaps::NONE,
        );
        let write = write.unwrap();
        (state, entry) = (Some(write.state), write.entry);
    }
    state.unwrap()
}

impl Writer {
    /// Calls [`Writer::prepare_write`] with the write ID of `intent`.
    pub(crate) async fn prepare(
        &self,
        key: impl Into<StorageKey>,
        intent: impl Into<WriteIntent>,
        sync: bool,
    ) -> Result<PreparedWrite, WriteError> {
        let (intent, wait) = (intent.into(), Duration::from_mins(1));
        let write_id = intent.write_id();
        self.prepare_write(key, intent, write_id, sync, wait).await
    }
}

async fn put(writer: &Writer, name: &str, value: &'static str) -> Result<Committed, WriteError> {
    writer
        .prepare(key(name), update(value), false)
        .await?
        .committed()
        .await
}

/// Polls `future` once, so that its operation is queued now, and returns a handle to the result.
async fn submit<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let mut future = Box::pin(future);
    let first = std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await;
    match first {
        Poll::Ready(value) => tokio::spawn(std::future::ready(value)),
        Poll::Pending => tokio::spawn(future),
    }
}

async fn submit_put(writer: &Writer, name: &str) -> JoinHandle<Result<Committed, WriteError>> {
    let (writer, name) = (writer.clone(), name.to_owned());
    submit(async move { put(&writer, &name, "v").await }).await
}

/// Group commit: many writes share one sync.
#[tokio::test]
async fn writes_submitted_during_a_sync_share_the_next_sync() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Every);
    store.pause();
    let mut tasks = vec![submit_put(&writer, "first").await];
    eventually("the first write syncs", || store.is_waiting()).await;
    for number in 0..100 {
        tasks.push(submit_put(&writer, &format!("{number}")).await);
    }
    assert_eq!(writer.counters().queued, 100);
    store.resume();
    // Blocks the runtime, so that the writer's task cannot split the backlog with the thread.
    while writer.counters().queued > 0 {
        thread::yield_now();
    }
    for task in tasks {
        assert_eq!(task.await.unwrap(), Ok(Committed { durable: true }));
    }
    assert_eq!(store.counts(), (2, 2));
    let counters = writer.counters();
    assert_eq!(
        (
            counters.groups,
            counters.operations,
            counters.syncs,
            counters.queued
        ),
        (2, 101, 2, 0)
    );
    assert!(counters.bytes > 0);
}

/// This includes operations in the same group as the `inspect` call.
#[tokio::test]
async fn queued_read_sees_earlier_writes_but_not_later_ones() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Every);
    store.pause();
    let first = submit_put(&writer, "first").await;
    eventually("the first write syncs", || store.is_waiting()).await;
    let before = submit_put(&writer, "before").await;
    let reader = writer.clone();
    let read_keys = |store: &dyn Store| {
        ["before", "after"].map(|name| records::read(store, &key(name)).unwrap().is_some())
    };
    let inspection = submit(async move { reader.inspect(read_keys).await }).await;
    let after = submit_put(&writer, "after").await;
    store.resume();
    assert_eq!(inspection.await.unwrap(), Ok([true, false]));
    for put in [first, before, after] {
        put.await.unwrap().unwrap();
    }
}

/// A write is acknowledged only once it is synced, but its dot is available earlier.
#[tokio::test]
async fn nothing_is_acknowledged_before_its_sync_returned() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Every);
    store.pause();
    let prepared = writer.prepare(key("k"), update("v"), false).await.unwrap();
    assert_eq!(prepared.dot.counter, 1);
    assert_eq!(prepared.delta.live(0).len(), 1);
    let committed = submit(prepared.committed()).await;
    eventually("the write syncs", || store.is_waiting()).await;
    assert_eq!(store.memory.unsynced(), 1, "written, and not synced");
    let merged = {
        let writer = writer.clone();
        submit(async move { writer.merge(key("k"), delta("w", 1), false).await }).await
    };
    tokio::task::yield_now().await;
    assert!(!committed.is_finished() && !merged.is_finished());
    store.resume();
    assert_eq!(committed.await.unwrap(), Ok(Committed { durable: true }));
    assert_eq!(merged.await.unwrap(), Ok(Committed { durable: true }));
    assert_eq!(store.memory.unsynced(), 0);
}

#[tokio::test]
async fn failed_write_or_sync_is_never_acknowledged_or_retried() {
    for fails_at in [FailsAt::Write, FailsAt::Sync] {
        let store = TestStore::default();
        let (writer, mut failure) = start(&store, Durability::Every);
        put(&writer, "before", "v").await.unwrap();
        store.pause();
        let in_sync = submit_put(&writer, "in sync").await;
        eventually("the write syncs", || store.is_waiting()).await;
        let queued = [submit_put(&writer, "1").await, submit_put(&writer, "2").await];
        store.set(|state| state.fails_at = Some(fails_at));
        store.resume();
        for task in queued.into_iter().chain([in_sync]) {
            let error = task.await.unwrap().unwrap_err();
            assert!(matches!(error, WriteError::Storage(_)), "{fails_at:?}: {error}");
        }
        assert_eq!(failure.failed().await, io_error("writing"), "{fails_at:?}");
        store.set(|state| state.fails_at = None);
        let counts = store.counts();
        assert!(matches!(
            put(&writer, "later", "v").await,
            Err(WriteError::Storage(_))
        ));
        assert!(matches!(writer.stop().await, Err(WriteError::Storage(_))));
        assert_eq!(store.counts(), counts, "{fails_at:?}: nothing is tried again");
        assert!(
            store
                .memory
                .get(KeySpace::Data, key("1").as_bytes())
                .unwrap()
                .is_none()
        );
    }
}

#[tokio::test]
async fn writer_thread_panic_is_a_storage_failure() {
    let store = TestStore::default();
    let (writer, mut failure) = start(&store, Durability::Every);
    store.set(|state| state.panics = true);
    assert!(put(&writer, "k", "v").await.is_err());
    assert!(failure.failed().await.to_string().contains("panicked"));
    assert!(matches!(
        put(&writer, "k", "v").await,
        Err(WriteError::Storage(_))
    ));
}

#[tokio::test]
async fn writes_to_one_key_in_a_commit_group_apply_in_order() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Every);
    store.pause();
    let first = submit_put(&writer, "first").await;
    eventually("the first write syncs", || store.is_waiting()).await;
    let mut tasks = Vec::new();
    for value in ["a", "b", "c"] {
        let writer = writer.clone();
        tasks.push(
            submit(async move {
                let prepared = writer.prepare(key("k"), update(value), false).await.unwrap();
                (prepared.dot, prepared.committed().await.unwrap())
            })
            .await,
        );
    }
    let merged = {
        let writer = writer.clone();
        submit(async move { writer.merge(key("k"), delta("m", 1), false).await }).await
    };
    store.resume();
    first.await.unwrap().unwrap();
    let mut dots = Vec::new();
    for task in tasks {
        dots.push(task.await.unwrap().0);
    }
    merged.await.unwrap().unwrap();
    assert_eq!(store.counts(), (2, 2), "one group");
    let actor = dots[0].actor;
    assert_eq!(
        dots.iter()
            .map(|dot| (dot.actor, dot.counter))
            .collect::<Vec<_>>(),
        [(actor, 1), (actor, 2), (actor, 3)]
    );
    assert_eq!(store.state(&key("k")).siblings().len(), 4);
    let entry = records::read_epoch(&store.memory, &key("k").into())
        .unwrap()
        .unwrap();
    assert_eq!((entry.actor, entry.counter), (actor, 3));
}

#[tokio::test]
async fn retried_operation_returns_its_original_dot_even_after_restart() {
    let store = TestStore::default();
    let operation = Update {
        op_id: Some([7; 16]),
        ..update("v")
    };
    let (writer, _failure) = start(&store, Durability::Every);
    store.pause();
    let first = submit_put(&writer, "first").await;
    eventually("the first write syncs", || store.is_waiting()).await;
    let mut tasks = Vec::new();
    for _ in 0..2 {
        let (writer, operation) = (writer.clone(), operation.clone());
        tasks.push(submit(async move { writer.prepare(key("k"), operation, false).await }).await);
    }
    store.resume();
    first.await.unwrap().unwrap();
    let mut prepared = Vec::new();
    for task in tasks {
        prepared.push(task.await.unwrap().unwrap());
    }
    assert_eq!((prepared[0].replayed, prepared[1].replayed), (false, true));
    assert_eq!(
        (prepared[0].dot, &prepared[0].delta),
        (prepared[1].dot, &prepared[1].delta)
    );
    let dot = prepared[0].dot;
    for prepared in prepared {
        assert!(prepared.committed().await.unwrap().durable);
    }
    drop(writer);
    store.memory.crash();

    let options = WriterOptions {
        durability: Durability::Every,
        caps: SiblingCaps::NONE,
        free_bytes_min: None,
    };
    let (writer, _failure) = Writer::start(Arc::new(store.clone()), epochs(2), options).unwrap();
    let writes = store.counts().0;
    let again = writer.prepare(key("k"), operation, false).await.unwrap();
    assert_eq!((again.replayed, again.dot), (true, dot));
    assert!(again.committed().await.unwrap().durable);
    assert_eq!(
        (store.counts().0, writer.counters().unchanged),
        (writes, 1),
        "nothing is stored again"
    );
}

#[tokio::test]
async fn unreadable_record_fails_only_its_own_operation() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Every);
    put(&writer, "bad", "v").await.unwrap();
    put(&writer, "epoch", "v").await.unwrap();
    let before = store.state(&key("bad"));
    store.set(|state| {
        state
            .damaged
            .insert((KeySpace::Data, key("bad").as_bytes().clone()));
        state
            .damaged
            .insert((KeySpace::Epochs, key("epoch").as_bytes().clone()));
    });
    let unreadable = Err(WriteError::Read(io_error("reading")));
    assert_eq!(put(&writer, "bad", "w").await, unreadable);
    assert_eq!(writer.merge(key("bad"), delta("w", 1), false).await, unreadable);
    assert_eq!(put(&writer, "epoch", "w").await, unreadable);
    assert!(
        writer.merge(key("epoch"), delta("w", 1), false).await.is_ok(),
        "a merge needs no epoch"
    );
    assert!(put(&writer, "good", "v").await.is_ok());
    assert_eq!(
        store.state(&key("bad")),
        before,
        "a damaged record is not overwritten"
    );
    assert_eq!(writer.counters().read_errors, 3);

    let (flipped, mut batch) = (key("flipped"), Batch::new());
    let mut bytes = before.encode().to_vec();
    bytes[9] ^= 1;
    batch.put(KeySpace::Data, flipped.as_bytes().clone(), bytes);
    store.memory.write(batch, true).unwrap();
    let error = put(&writer, "flipped", "v").await.unwrap_err();
    assert!(
        matches!(error, WriteError::Read(StoreError::Damaged { .. })),
        "{error}"
    );
}

#[tokio::test]
async fn a_refused_update_changes_nothing() {
    let store = TestStore::default();
    let options = WriterOptions {
        durability: Durability::Every,
        caps: SiblingCaps {
            siblings: 1,
            ..SiblingCaps::NONE
        },
        free_bytes_min: None,
    };
    let (writer, _failure) = Writer::start(Arc::new(store.clone()), epochs(1), options).unwrap();
    put(&writer, "k", "v").await.unwrap();
    let before = store.state(&key("k"));
    assert!(matches!(
        put(&writer, "k", "w").await,
        Err(WriteError::Refused(_))
    ));
    assert_eq!(store.state(&key("k")), before);
}

#[tokio::test]
async fn stop_drains_the_queue_syncs_and_releases_the_store() {
    let store = TestStore::default();
    let (writer, mut failure) = start(&store, HOUR);
    let tasks = [submit_put(&writer, "1").await, submit_put(&writer, "2").await];
    let epochs = writer.stop().await.unwrap();
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    assert_eq!((epochs.incarnation().id, epochs.next_epoch()), (1, 3));
    assert_eq!(store.memory.unsynced(), 0);
    assert_eq!(
        Arc::strong_count(&store.control),
        1,
        "the writer has released the store"
    );
    assert_eq!(put(&writer, "k", "v").await, Err(WriteError::Stopped));
    assert!(matches!(writer.stop().await, Err(WriteError::Stopped)));
    let pending = std::future::poll_fn(|context| {
        Poll::Ready(std::pin::pin!(failure.failed()).poll(context).is_pending())
    });
    assert!(pending.await, "a stop is not a failure");
}

#[tokio::test]
async fn writer_thread_exits_when_all_handles_are_dropped() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Every);
    put(&writer, "k", "v").await.unwrap();
    drop(writer);
    eventually("the thread has ended", || Arc::strong_count(&store.control) == 1).await;
}

#[tokio::test]
async fn meta_batch_honors_sync_flag_and_rejects_other_key_spaces() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, HOUR);
    let batch = |space| {
        let mut batch = Batch::new();
        batch.put(space, &b"name"[..], &b"value"[..]);
        batch
    };
    assert_eq!(
        writer.write_meta(batch(KeySpace::Meta), false).await,
        Ok(Committed { durable: false })
    );
    assert_eq!(
        writer.write_meta(batch(KeySpace::Meta), true).await,
        Ok(Committed { durable: true })
    );
    for space in [KeySpace::Data, KeySpace::Epochs] {
        assert_eq!(
            writer.write_meta(batch(space), true).await,
            Err(WriteError::WrongSpace(space.name()))
        );
    }
    assert_eq!(
        store.memory.get(KeySpace::Meta, b"name").unwrap().as_deref(),
        Some(&b"value"[..])
    );
}

#[tokio::test]
async fn incarnation_renewal_is_durable_and_applies_to_later_dots() {
    let store = TestStore::default();
    metadata::start(&store, 1, "").unwrap();
    let (writer, _failure) = start(&store, HOUR);
    let before = writer.prepare(key("k"), update("v"), false).await.unwrap().dot;
    let renewal = metadata::supersede(Incarnation { generation: 1, id: 1 }, 4, 2);
    writer.renew(&renewal).await.unwrap();
    let after = writer.prepare(key("k"), update("w"), false).await.unwrap().dot;
    assert_eq!((before.actor.incarnation, after.actor.incarnation), (1, 2));
    assert_eq!(after.counter, 1);
    let epochs = writer.stop().await.unwrap();
    assert_eq!(epochs.incarnation(), Incarnation { generation: 5, id: 2 });
    store.memory.crash();
    metadata::stop(&store, &epochs).unwrap();
    assert_eq!(
        metadata::start(&store, 3, "").unwrap().incarnation,
        Incarnation { generation: 5, id: 2 }
    );
}
