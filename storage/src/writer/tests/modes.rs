//! Tests of durability modes, disk space limits, the shared epoch allocator, and the synced sequence number.

use super::*;
use crate::buffered::BufferedStore;

#[tokio::test]
async fn interval_mode_reports_durability_accurately() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, HOUR);
    let merge = async |sync| writer.merge(key("k"), delta("v", 1), sync).await.unwrap();
    assert_eq!(merge(false).await, Committed { durable: false });
    assert_eq!(
        merge(false).await,
        Committed { durable: false },
        "its first write is still unsynced"
    );
    assert_eq!(store.counts(), (1, 0), "the repeated one wrote nothing");
    assert_eq!(merge(true).await, Committed { durable: true });
    assert_eq!(store.counts(), (1, 1), "and forced a sync when asked");
    assert_eq!(merge(false).await, Committed { durable: true });
    assert_eq!(merge(true).await, Committed { durable: true });
    assert_eq!(store.counts(), (1, 1), "nothing was left to sync");

    assert_eq!(put(&writer, "1", "v").await, Ok(Committed { durable: false }));
    let prepared = writer.prepare(key("2"), update("v"), true).await.unwrap();
    assert_eq!(prepared.committed().await, Ok(Committed { durable: true }));
    assert_eq!(
        (store.counts(), store.memory.unsynced()),
        ((3, 2), 0),
        "with everything before it"
    );
    assert_eq!(writer.counters().unchanged, 4);
}

#[tokio::test]
async fn in_interval_mode_the_timer_syncs() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Interval(Duration::from_millis(1)));
    for name in ["1", "2"] {
        put(&writer, name, "v").await.unwrap();
        eventually("the timer has synced", || store.memory.unsynced() == 0).await;
    }
    eventually("both syncs are counted", || writer.counters().syncs >= 2).await;
}

#[tokio::test]
async fn failed_interval_sync_stops_the_writer() {
    let store = TestStore::default();
    store.set(|state| state.fails_at = Some(FailsAt::Sync));
    let (writer, mut failure) = start(&store, Durability::Interval(Duration::from_millis(1)));
    assert_eq!(put(&writer, "k", "v").await, Ok(Committed { durable: false }));
    assert_eq!(failure.failed().await, io_error("writing"));
    assert!(matches!(
        put(&writer, "k", "v").await,
        Err(WriteError::Storage(_))
    ));
}

/// Of the N replicas, only the coordinator waits for a sync.
#[tokio::test]
async fn one_of_n_mode_syncs_coordinated_writes_but_not_replicated_writes() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::OneOfN(Duration::from_hours(1)));
    let merged = writer.merge(key("k"), delta("v", 1), false).await;
    assert_eq!(merged, Ok(Committed { durable: false }));
    assert_eq!(store.counts(), (1, 0));
    assert_eq!(put(&writer, "k", "v").await, Ok(Committed { durable: true }));
    assert_eq!(store.memory.unsynced(), 0);
    let synced = writer.merge(key("k"), delta("w", 2), true).await;
    assert_eq!(synced, Ok(Committed { durable: true }), "DW holds in every mode");
}

/// An acknowledged write is readable from the buffer, and the periodic sync flushes it to disk.
#[tokio::test]
async fn buffered_mode_acknowledges_writes_from_memory() {
    let memory = MemoryStore::new();
    let store = Arc::new(BufferedStore::new(memory.clone(), 1 << 20));
    let begin = |durability| {
        let store = Arc::clone(&store) as Arc<dyn Store>;
        Writer::start(store, epochs(1), options(durability)).unwrap()
    };
    let (writer, _failure) = begin(HOUR);
    assert_eq!(put(&writer, "k", "v").await, Ok(Committed { durable: false }));
    assert!(
        records::read(&*store, &key("k")).unwrap().is_some(),
        "get sees it"
    );
    assert!(
        records::read(&memory, &key("k")).unwrap().is_none(),
        "the log does not"
    );
    let prepared = writer.prepare(key("l"), update("v"), true).await.unwrap();
    assert_eq!(prepared.committed().await, Ok(Committed { durable: true }));
    memory.crash();
    for name in ["k", "l"] {
        assert!(
            records::read(&memory, &key(name)).unwrap().is_some(),
            "a synced write also persists earlier writes"
        );
    }
    assert_eq!(put(&writer, "m", "v").await, Ok(Committed { durable: false }));
    writer.stop().await.unwrap();
    assert_eq!(
        (store.buffered_bytes(), memory.unsynced()),
        (0, 0),
        "a clean stop loses nothing"
    );

    let (writer, _failure) = begin(Durability::Interval(Duration::from_millis(1)));
    put(&writer, "n", "v").await.unwrap();
    eventually("the timer has flushed", || store.buffered_bytes() == 0).await;
    memory.crash();
    assert!(records::read(&memory, &key("n")).unwrap().is_some());
}

/// A nearly full disk rejects new data but accepts operations that free space, and recovers automatically.
#[tokio::test]
async fn nearly_full_disk_rejects_writes_until_space_is_freed() {
    let store = TestStore::default();
    let disk = |free_bytes| {
        store.set(|state| {
            state.disk = Some(DiskUsage {
                free_bytes,
                total_bytes: 1000,
            });
        });
    };
    disk(100);
    let options = WriterOptions {
        free_bytes_min: Some(100),
        ..options(Durability::Every)
    };
    let (writer, _failure) = Writer::start(Arc::new(store.clone()), epochs(1), options).unwrap();
    put(&writer, "k", "v").await.unwrap();
    disk(99);
    let full = WriteError::DiskFull {
        free_bytes: 99,
        free_bytes_min: 100,
    };
    let refused = async {
        loop {
            match put(&writer, "k", "v").await {
                Ok(_) | Err(WriteError::Refused(_)) => tokio::task::yield_now().await,
                Err(error) => break error,
            }
        }
    };
    assert_eq!(within_deadline("free space is rechecked", refused).await, full);
    let merge = writer.merge(key("k"), delta("w", 1), false).await;
    assert_eq!(merge, Err(full.clone()));
    let repair = writer.replace_corrupt(key("k"), delta("w", 1)).await;
    assert_eq!(repair, Err(full));
    assert_eq!(writer.counters().disk_full, 3);

    let mut batch = Batch::new();
    batch.put(KeySpace::Meta, &b"name"[..], &b"value"[..]);
    assert!(
        writer.write_meta(batch, true).await.is_ok(),
        "metadata writes are still accepted"
    );
    let expected = SwapCondition {
        digest: store.state(&key("k")).digest(),
        mark: None,
    };
    let deleted = writer.swap(key("k"), expected, Swap::Delete, true).await;
    assert!(matches!(deleted, Ok(Some(_))), "removals are still accepted");
    disk(100);
    assert!(put(&writer, "k", "v").await.is_ok(), "at once");
}

/// The two stores of a node share one epoch allocator.
#[tokio::test]
async fn writers_sharing_an_allocator_issue_unique_dots() {
    let stores = [TestStore::default(), TestStore::default()];
    let shared_epochs = SharedEpochAllocator::new(epochs(1));
    let writers = stores.clone().map(|store| {
        let options = options(Durability::Every);
        Writer::start_with(Arc::new(store), shared_epochs.clone(), options, None)
            .unwrap()
            .0
    });
    let mut dots = BTreeSet::new();
    for name in ["a", "b"] {
        for _ in 0..3 {
            for writer in &writers {
                let prepared = writer.prepare(key(name), update("v"), false).await.unwrap();
                assert!(dots.insert(prepared.dot), "{} was issued twice", prepared.dot);
                prepared.committed().await.unwrap();
            }
        }
    }
    let renewal = metadata::supersede(Incarnation { generation: 1, id: 1 }, 4, 2);
    writers[0].renew(&renewal).await.unwrap();
    for writer in &writers {
        let dot = writer.prepare(key("a"), update("v"), false).await.unwrap().dot;
        assert_eq!(dot.actor.incarnation, 2, "a renewal holds for both");
        assert!(dots.insert(dot));
    }
    let epochs = writers[0].stop().await.unwrap();
    assert_eq!(epochs.next_epoch(), 3);
    assert!(
        matches!(
            writers[1].prepare(key("c"), update("v"), false).await,
            Err(WriteError::Stopped)
        ),
        "no epoch is issued after the stop"
    );
    assert!(writers[1].merge(key("c"), delta("v", 1), false).await.is_ok());
    writers[1].close().await.unwrap();
    assert_eq!(stores[1].memory.unsynced(), 0);
}

/// Peers remember the synced sequence number to detect a disk that has lost writes.
#[tokio::test]
async fn the_synced_sequence_is_never_ahead_of_the_disk() {
    let store = TestStore::default();
    put(&start(&store, Durability::Every).0, "before", "v")
        .await
        .unwrap();
    let at_start = store.sequence();
    let (writer, _failure) = start(&store, HOUR);
    assert_eq!(writer.synced_sequence(), at_start);
    put(&writer, "k", "v").await.unwrap();
    assert_eq!(writer.synced_sequence(), at_start, "nothing was synced");
    writer.merge(key("k"), delta("v", 1), true).await.unwrap();
    let synced = writer.synced_sequence();
    assert!(synced > at_start);
    put(&writer, "k", "w").await.unwrap();
    store.memory.crash();
    assert_eq!(store.sequence(), synced, "only synced writes survive");
}
