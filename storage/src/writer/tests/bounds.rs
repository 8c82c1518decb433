//! Tests of the write queue's limits.

use super::*;

#[tokio::test]
async fn full_queue_rejects_writes_immediately() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Every);
    store.pause();
    let mut tasks = vec![submit_put(&writer, "first").await];
    eventually("the first write syncs", || store.is_waiting()).await;
    // The task prepares one more group during the sync.
    for _ in 0..GROUP_OPERATIONS_MAX {
        tasks.push(submit_put(&writer, "k").await);
    }
    eventually("the next group is full", || writer.counters().queued == 0).await;
    for _ in 0..QUEUE_OPERATIONS_MAX {
        tasks.push(submit_put(&writer, "k").await);
    }
    assert_eq!(put(&writer, "k", "v").await, Err(WriteError::Overloaded));
    let text = WriteError::Overloaded.to_string();
    assert!(
        text.starts_with("the write queue is full (4096 writes or 64 MiB)"),
        "{text}"
    );
    store.resume();
    let mut refused = 0;
    for task in tasks {
        match task.await.unwrap() {
            Ok(committed) => assert!(committed.durable),
            Err(WriteError::Refused(_)) => refused += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!(
        refused,
        GROUP_OPERATIONS_MAX + QUEUE_OPERATIONS_MAX - 100,
        "siblings of one key"
    );
    let counters = writer.counters();
    // The thread and the task compete for the backlog, and the task's groups are the smaller ones.
    assert!(
        counters.groups <= 2 + (QUEUE_OPERATIONS_MAX / queue::TASK_GROUP_OPERATIONS_MAX) as u64,
        "{counters:?}"
    );
}

#[tokio::test]
async fn the_queue_is_bounded_in_bytes_but_takes_one_operation_of_any_size() {
    let store = TestStore::default();
    let (writer, _failure) = start(&store, Durability::Every);
    store.pause();
    let first = submit_put(&writer, "first").await;
    eventually("the first write syncs", || store.is_waiting()).await;
    let large = |bytes: usize| {
        let content = Content::Value(vec![0; bytes].into());
        let writer = writer.clone();
        submit(async move {
            writer
                .prepare(
                    key("large"),
                    Update {
                        content,
                        ..update("")
                    },
                    false,
                )
                .await
                .map(|_| ())
        })
    };
    let accepted = large(QUEUE_BYTES_MAX + 1).await;
    let refused = large(1).await;
    assert_eq!(refused.await.unwrap(), Err(WriteError::Overloaded));
    store.resume();
    first.await.unwrap().unwrap();
    accepted.await.unwrap().unwrap();
}
