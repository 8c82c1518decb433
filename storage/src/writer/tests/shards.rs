//! Tests of a writer with several shards.

use super::*;

const SHARDS: usize = 4;

fn start_sharded(store: &TestStore, durability: Durability) -> (Writer, FailureSignal) {
    let (store, epochs) = (Arc::new(store.clone()), SharedEpochAllocator::new(epochs(1)));
    Writer::start_sharded(store, epochs, options(durability), None, SHARDS).unwrap()
}

/// Returns the name of one key of each shard, in the order of the shards.
fn names(writer: &Writer) -> [String; SHARDS] {
    std::array::from_fn(|shard| {
        let mut names = (0..1000).map(|number| format!("key {number}"));
        names
            .find(|name| writer.handle.shards.index_of(&key(name).into()) == shard)
            .unwrap()
    })
}

fn meta_batch() -> Batch {
    let mut batch = Batch::new();
    batch.put(KeySpace::Meta, &b"meta"[..], &b"value"[..]);
    batch
}

#[tokio::test]
async fn shards_write_concurrently() {
    let store = TestStore::default();
    let (writer, _failure) = start_sharded(&store, Durability::Every);
    store.pause();
    let mut puts = Vec::new();
    for name in names(&writer) {
        puts.push(submit_put(&writer, &name).await);
    }
    eventually("every shard is in its sync", || {
        store.counts() == (SHARDS as u64, 0)
    })
    .await;
    store.resume();
    for put in puts {
        assert_eq!(put.await.unwrap(), Ok(Committed { durable: true }));
    }
}

/// Each inspection is queued between two rounds of writes to all shards, without waiting for either.
#[tokio::test(flavor = "multi_thread")]
async fn inspection_sees_all_earlier_writes_and_no_later_ones() {
    let store = TestStore::default();
    let (writer, _failure) = start_sharded(&store, HOUR);
    let (names, mut inspections) = (names(&writer), Vec::new());
    store.set(|state| {
        let cold = key(&names[2]).as_bytes().clone();
        state.on_disk.insert((KeySpace::Data, cold));
    });
    for round in 1..=50 {
        for name in &names {
            writer
                .submit_merge(key(name), delta("v", round), MergeSource::Other, false)
                .unwrap();
        }
        let (writer, names) = (writer.clone(), names.clone());
        let count = move |store: &dyn Store| {
            names.map(|name| {
                records::read(store, &key(&name))
                    .unwrap()
                    .unwrap()
                    .siblings()
                    .len()
            })
        };
        inspections.push(submit(async move { writer.inspect(count).await }).await);
    }
    for (round, inspection) in (1..).zip(inspections) {
        assert_eq!(inspection.await.unwrap(), Ok([round; SHARDS]));
    }
}

#[tokio::test]
async fn metadata_write_follows_a_vote_that_waits_for_the_disk() {
    let store = TestStore::default();
    let (writer, _failure) = start_sharded(&store, HOUR);
    let cold = key(&names(&writer)[3]);
    store.set(|state| {
        state.on_disk.insert((KeySpace::Data, cold.as_bytes().clone()));
        state.holds_reads = true;
    });
    writer
        .submit_merge(&cold, delta("v", 1), MergeSource::Vote, true)
        .unwrap();
    let promise = writer.submit_meta(meta_batch(), true).unwrap();
    eventually("the vote's shard reads the record itself", || {
        store.control.state.lock().held_reads == 2
    })
    .await;
    assert_eq!(store.memory.get(KeySpace::Meta, b"meta"), Ok(None));
    store.set(|state| state.holds_reads = false);
    store.control.changed.notify_all();
    promise.wait().await.unwrap();
    assert_eq!(store.state(&cold), delta("v", 1));
}

#[tokio::test]
async fn synced_metadata_write_makes_the_writes_of_every_shard_durable() {
    let store = TestStore::default();
    let (writer, _failure) = start_sharded(&store, HOUR);
    let name = &names(&writer)[1];
    assert_eq!(put(&writer, name, "v").await, Ok(Committed { durable: false }));
    assert!(writer.synced_sequence() < store.sequence());
    writer.write_meta(Batch::new(), true).await.unwrap();
    assert_eq!(writer.synced_sequence(), store.sequence());
    store.memory.crash();
    assert_eq!(store.state(&key(name)).siblings().len(), 1);
}

#[tokio::test]
async fn swaps_of_several_shards_report_their_results_in_order() {
    let store = TestStore::default();
    let (writer, _failure) = start_sharded(&store, HOUR);
    let names = names(&writer);
    let mut swaps = Vec::new();
    for (shard, is_current) in [(3, true), (0, false), (2, false), (1, true)] {
        let key = key(&names[shard]);
        put(&writer, &names[shard], "v").await.unwrap();
        let digest = if is_current { store.state(&key).digest() } else { 0 };
        swaps.push((key.into(), SwapCondition { digest, mark: None }, Swap::Delete));
    }
    let results = writer.swap_all(swaps, true).await.unwrap();
    assert_eq!(results, [true, false, false, true].map(Ok));
    let exists = names.map(|name| records::read(&store.memory, &key(&name)).unwrap().is_some());
    assert_eq!(exists, [true, false, true, false]);
}

#[tokio::test]
async fn failure_of_one_shard_fails_the_others_and_their_barrier() {
    let store = TestStore::default();
    let (writer, mut failure) = start_sharded(&store, Durability::Every);
    let names = names(&writer);
    store.pause();
    let failing = submit_put(&writer, &names[2]).await;
    eventually("the write syncs", || store.is_waiting()).await;
    let meta = writer.submit_meta(meta_batch(), true).unwrap();
    let later = submit_put(&writer, &names[1]).await;
    store.set(|state| state.fails_at = Some(FailsAt::Sync));
    store.resume();

    let error = WriteError::Storage(io_error("writing"));
    assert_eq!(failure.failed().await, io_error("writing"));
    for result in [failing.await.unwrap(), meta.wait().await, later.await.unwrap()] {
        assert_eq!(result, Err(error.clone()));
    }
    assert_eq!(writer.close().await, Err(error));
    assert_eq!(store.counts().0, 1);
}

#[tokio::test]
async fn close_commits_the_queued_writes_and_barriers_of_every_shard() {
    let store = TestStore::default();
    let (writer, _failure) = start_sharded(&store, HOUR);
    let names = names(&writer);
    for name in &names {
        writer.submit_meta(meta_batch(), false).unwrap();
        writer
            .submit_merge(key(name), delta("v", 1), MergeSource::Other, false)
            .unwrap();
    }
    writer.close().await.unwrap();
    store.memory.crash();
    assert_eq!(
        names.map(|name| store.state(&key(&name))),
        [(); SHARDS].map(|()| delta("v", 1))
    );
}
