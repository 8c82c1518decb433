//! Updates of large and hot values of data types.

use dynamo_core::crdt::{self, DataType, LeafOperation, LeafType, TypedOperation, TypedUpdate, ValueView};

use super::*;

const SET: DataType = DataType::Leaf(LeafType::Set);

fn add(members: Vec<Bytes>) -> WriteIntent {
    WriteIntent::Typed {
        data_type: SET,
        update: TypedUpdate {
            operation: TypedOperation::Leaf(LeafOperation::Add(members)),
            context: None,
            op_id: None,
            stamp: Stamp(1),
            expires_at_ms: None,
            keeps_expiry: false,
            wall_ms: 1,
            renewals: crdt::Renewals::Known,
            value_bytes_max: 1 << 20,
            heads: None,
            has_own_expiry: false,
        },
    }
}

fn add_one(member: &str) -> WriteIntent {
    add(vec![Bytes::copy_from_slice(member.as_bytes())])
}

async fn apply(writer: Writer, intent: WriteIntent) -> Result<Dot, WriteError> {
    let wait = Duration::from_mins(1);
    let prepared = writer
        .prepare_write(key("set"), intent, None, false, wait)
        .await?;
    let dot = prepared.dot;
    prepared.committed().await.map(|_| dot)
}

/// Starts a writer whose key `set` has `kib` members of 1 KiB.
async fn with_set(kib: u8) -> (TestStore, Writer, FailureSignal) {
    let store = TestStore::default();
    let (writer, failure) = start(&store, Durability::Every);
    let members = (0..kib).map(|member| Bytes::from(vec![member; 1024]));
    apply(writer.clone(), add(members.collect())).await.unwrap();
    (store, writer, failure)
}

fn member_count(store: &TestStore) -> usize {
    match crdt::resolve(SET, &store.state(&key("set")), 1).view() {
        ValueView::Set(members) => members.len(),
        other => panic!("{other:?}"),
    }
}

/// Occupies the queue of the key `set`, as a long computation does.
async fn occupy(writer: &Writer) -> impl Drop {
    writer
        .offloader()
        .wait_in_queue(key("set").hash(), usize::MAX)
        .await
        .unwrap()
}

#[tokio::test]
async fn updates_of_a_large_set_wait_outside_the_writer() {
    let (store, writer, _failure) = with_set(100).await;
    let occupied = occupy(&writer).await;
    let mut updates = Vec::new();
    for member in 0..20 {
        updates.push(submit(apply(writer.clone(), add_one(&member.to_string()))).await);
    }
    put(&writer, "other", "v").await.unwrap();
    assert_eq!(member_count(&store), 100, "the later put overtook all of them");
    drop(occupied);
    let mut dots = BTreeSet::new();
    for update in updates {
        dots.insert(update.await.unwrap().unwrap());
    }
    assert_eq!((member_count(&store), dots.len()), (120, 20));
}

#[tokio::test]
async fn hot_key_gets_only_its_share_of_a_group() {
    let (store, writer, _failure) = with_set(50).await;
    let occupied = occupy(&writer).await;
    store.pause();
    let first = submit_put(&writer, "first").await;
    eventually("the first write syncs", || store.is_waiting()).await;
    let mut updates = Vec::new();
    for member in 0..20 {
        updates.push(submit(apply(writer.clone(), add_one(&member.to_string()))).await);
    }
    let other = submit_put(&writer, "other").await;
    store.resume();
    first.await.unwrap().unwrap();
    other.await.unwrap().unwrap();
    assert_eq!(
        member_count(&store),
        55,
        "five updates of 50 KiB fit into 256 KiB"
    );
    drop(occupied);
    for update in updates {
        update.await.unwrap().unwrap();
    }
    assert_eq!(member_count(&store), 70);
}

#[tokio::test]
async fn update_that_waits_too_long_is_refused_and_not_applied() {
    let (store, writer, _failure) = with_set(100).await;
    let occupied = occupy(&writer).await;
    let refused = writer.prepare_write(key("set"), add_one("late"), None, false, Duration::from_millis(1));
    assert_eq!(refused.await.unwrap_err(), WriteError::KeyBusy);
    drop(occupied);
    apply(writer.clone(), add_one("next")).await.unwrap();
    assert_eq!(member_count(&store), 101);
}

/// Takes a snapshot for an update, and computes the update without submitting it.
async fn computed(writer: &Writer, member: &str) -> UpdateStage {
    let step = writer.submit_write(
        key("set").into(),
        add_one(member),
        None,
        UpdateStage::Queued,
        false,
    );
    let PrepareOutcome::Compute(intent, snapshot) = step.await.unwrap() else {
        panic!("the writer applied a large update itself");
    };
    writer.offloader().compute(intent, *snapshot).await.unwrap()
}

#[tokio::test]
async fn computed_update_survives_a_merge_but_not_another_local_write() {
    let (store, writer, _failure) = with_set(100).await;
    let (first, second) = (
        computed(&writer, "first").await,
        computed(&writer, "second").await,
    );
    let from_peer = add_one("peer").apply(None, None, &mut epochs(99), SiblingCaps::NONE);
    writer
        .merge(key("set"), from_peer.unwrap().delta, false)
        .await
        .unwrap();

    let first = writer
        .submit_write(key("set").into(), add_one("first"), None, first, false)
        .await;
    assert!(matches!(first, Ok(PrepareOutcome::Applied(..))));
    // The second update has the same dot as the first.
    let second = writer
        .submit_write(key("set").into(), add_one("second"), None, second, false)
        .await;
    assert!(matches!(second, Ok(PrepareOutcome::Queue(..))));
    put(&writer, "other", "v").await.unwrap();
    assert_eq!(member_count(&store), 102);
}
