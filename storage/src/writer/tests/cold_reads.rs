//! Tests that the writer does not wait for disk reads.

use super::*;

/// Returns a store in which these keys are uncached, and whose disk reads block until they are released.
fn store_with_slow_keys(names: &[String]) -> TestStore {
    let store = TestStore::default();
    store.set(|state| {
        let keys = names
            .iter()
            .map(|name| (KeySpace::Data, key(name).as_bytes().clone()));
        (state.on_disk, state.holds_reads) = (keys.collect(), true);
    });
    store
}

fn release_reads(store: &TestStore) {
    store.set(|state| state.holds_reads = false);
    store.control.changed.notify_all();
}

async fn until_reads_are_held(store: &TestStore, count: usize) {
    eventually("the reads have started", || {
        store.control.state.lock().held_reads == count
    })
    .await;
}

#[tokio::test]
async fn uncached_records_are_read_concurrently_and_do_not_delay_cached_keys() {
    for durability in [Durability::Every, Durability::Interval(Duration::from_secs(1))] {
        let names: Vec<String> = (0..32).map(|number| format!("cold-{number}")).collect();
        let store = store_with_slow_keys(&names);
        let (writer, _failure) = start(&store, durability);
        let mut writes = Vec::new();
        for (index, name) in names.iter().enumerate() {
            let (merger, key) = (writer.clone(), key(name));
            writes.push(if index % 2 == 0 {
                submit_put(&writer, name).await
            } else {
                submit(async move { merger.merge(key, delta("peer", 1), false).await }).await
            });
        }
        until_reads_are_held(&store, names.len()).await;
        put(&writer, "cached", "value").await.unwrap();
        assert!(!writes.iter().any(JoinHandle::is_finished));

        release_reads(&store);
        for (write, name) in writes.into_iter().zip(&names) {
            write.await.unwrap().unwrap();
            assert_eq!(store.state(&key(name)).siblings().len(), 1);
        }
    }
}

#[tokio::test]
async fn waiting_writes_of_a_key_keep_their_order_and_are_committed_at_stop() {
    let store = store_with_slow_keys(&["cold".to_owned()]);
    let (writer, _failure) = start(&store, Durability::Every);
    let mut writes = Vec::new();
    for value in ["first", "second"] {
        let writer = writer.clone();
        writes.push(submit(async move { put(&writer, "cold", value).await }).await);
        until_reads_are_held(&store, 1).await;
        // The second write finds the record cached, but must not overtake the first.
        store.set(|state| state.on_disk.clear());
    }
    writer.stop().await.unwrap();
    release_reads(&store);
    for write in writes {
        assert!(write.await.unwrap().unwrap().durable);
    }
    let state = store.state(&key("cold"));
    let values: Vec<_> = state
        .siblings()
        .values()
        .map(|sibling| sibling.value().unwrap())
        .collect();
    assert_eq!(values, ["first", "second"]);
}

#[tokio::test]
async fn metadata_write_does_not_overtake_a_waiting_vote() {
    let store = store_with_slow_keys(&["cold".to_owned()]);
    let (writer, _failure) = start(&store, Durability::Every);
    let _vote = writer
        .submit_merge(key("cold"), delta("vote", 1), MergeSource::Vote, true)
        .unwrap();
    until_reads_are_held(&store, 1).await;
    store.set(|state| state.on_disk.clear());
    writer.write_meta(Batch::new(), true).await.unwrap();
    let stored = records::read(&store.memory, &key("cold")).unwrap();
    release_reads(&store);
    assert_eq!(stored, Some(delta("vote", 1)));
}

#[tokio::test]
async fn swap_does_not_overtake_a_waiting_write_of_its_key() {
    let store = store_with_slow_keys(&["cold".to_owned()]);
    let (writer, _failure) = start(&store, Durability::Every);
    let (merger, state) = (writer.clone(), delta("peer", 1));
    let digest = state.digest();
    let merge = submit(async move { merger.merge(key("cold"), state, true).await }).await;
    until_reads_are_held(&store, 1).await;
    store.set(|state| state.on_disk.clear());
    let expected = SwapCondition { digest, mark: None };
    let swapped = writer.swap(key("cold"), expected, Swap::Delete, true).await;
    release_reads(&store);
    merge.await.unwrap().unwrap();
    assert!(swapped.unwrap().is_some());
    assert_eq!(records::read(&store.memory, &key("cold")).unwrap(), None);
}

#[tokio::test]
async fn inspection_sees_a_waiting_write() {
    let store = store_with_slow_keys(&["cold".to_owned()]);
    let (writer, _failure) = start(&store, Durability::Every);
    let write = submit_put(&writer, "cold").await;
    until_reads_are_held(&store, 1).await;
    store.set(|state| state.on_disk.clear());
    let stored = writer.inspect(|store| records::read(store, &key("cold"))).await;
    release_reads(&store);
    write.await.unwrap().unwrap();
    assert!(stored.unwrap().unwrap().is_some());
}
