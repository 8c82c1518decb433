//! Example-based tests of the CRDT guarantees, one test per guarantee.

use bytes::Bytes;
use dynamo_core::crdt::{
    self, FieldOperation, LeafOperation, LeafType, OP_IDS_MAX, OperationError, TypedOperation, TypedUpdate,
    TypedUpdateError, ValueView,
};
use dynamo_core::replica::{self, Update};
use dynamo_core::version::{Content, Seen, Stamp};

use super::replicas::{
    COUNTER, FLAG, REGISTER, Replica, SET, add, bytes, cluster, epochs, field, heal, in_field, increment,
    op_id, read, remove, set_of, update,
};
use dynamo_core::crdt::DataType;

/// Concurrent increments of a counter field by 2 and by 1 merge to 3.
#[test]
fn concurrent_increments_of_a_field_add_up() {
    let mut nodes = cluster::<2>(DataType::Map);
    nodes[0].write(in_field("potato", LeafOperation::Increment(2)), None);
    nodes[1].write(in_field("potato", LeafOperation::Increment(1)), None);
    heal(&mut nodes);
    let potatoes = ValueView::Map(vec![(field(LeafType::Counter, "potato"), ValueView::Counter(3))]);
    assert_eq!(nodes[0].view(), potatoes);
    assert_eq!(nodes[0].state().encode(), nodes[1].state().encode());
    assert_eq!(nodes[0].state().siblings().len(), 2);

    nodes[0].write(in_field("potato", LeafOperation::Increment(4)), None);
    assert_eq!(
        nodes[0].state().siblings().len(),
        1,
        "a typed write leaves one sibling"
    );
    heal(&mut nodes);
    let potatoes = ValueView::Map(vec![(field(LeafType::Counter, "potato"), ValueView::Counter(7))]);
    assert_eq!(nodes[1].view(), potatoes);
}

/// Concurrent adds to a set merge to their union.
#[test]
fn concurrent_set_adds_merge_to_their_union() {
    let mut nodes = cluster::<2>(SET);
    nodes[0].write(add("potato"), None);
    nodes[1].write(add("onion"), None);
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), set_of(&["onion", "potato"]));
    assert_eq!(nodes[0].state().encode(), nodes[1].state().encode());
}

#[test]
fn add_wins_over_concurrent_remove() {
    let mut nodes = cluster::<2>(SET);
    nodes[0].write(add("x"), None);
    heal(&mut nodes);
    let seen = nodes[1].read().context;
    nodes[0].write(add("x"), None);
    nodes[1].write(remove("x"), Some(&seen));
    assert_eq!(nodes[1].view(), set_of(&[]));
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), set_of(&["x"]));

    let seen = nodes[1].read().context;
    nodes[1].write(remove("x"), Some(&seen));
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), set_of(&[]), "the remove observed the add");
}

#[test]
fn remove_applies_to_observed_adds_that_arrive_later() {
    let mut nodes = cluster::<3>(SET);
    nodes[0].write(add("x"), None);
    nodes[0].write(add("y"), None);
    let seen = nodes[0].read().context;
    // The second node has not received any write yet.
    nodes[1].write(remove("x"), Some(&seen));
    nodes[2].write(add("z"), None);
    let late = nodes[0].state();
    nodes[2].merge(&nodes[1].state());
    nodes[2].write(add("z"), None);
    nodes[2].merge(&late);
    assert_eq!(nodes[2].view(), set_of(&["y", "z"]));
    heal(&mut nodes);
    nodes[0].write(add("w"), None);
    assert_eq!(nodes[0].view(), set_of(&["w", "y", "z"]));
}

/// A client that adds without a context has not seen earlier adds. The new sibling includes those adds, so
/// the reply's context must not cover it.
#[test]
fn reply_context_of_blind_add_cannot_remove_existing_elements() {
    let mut nodes = cluster::<1>(SET);
    let first = nodes[0].write(add("x"), None);
    assert!(
        crdt::reply_context(&Seen::new(), first.dot, &first.delta).contains(&first.dot),
        "the key was empty"
    );
    let blind = nodes[0].write(add("x"), None);
    let context = crdt::reply_context(&Seen::new(), blind.dot, &blind.delta);
    assert!(!context.contains(&blind.dot));
    nodes[0].write(remove("x"), Some(&context));
    assert_eq!(nodes[0].view(), set_of(&["x"]));

    let seen = nodes[0].read().context;
    let outcome = nodes[0].write(add("y"), Some(&seen));
    let context = crdt::reply_context(&seen, outcome.dot, &outcome.delta);
    nodes[0].write(remove("y"), Some(&context));
    nodes[0].write(remove("x"), Some(&context));
    assert_eq!(nodes[0].view(), set_of(&[]));
}

#[test]
fn a_removal_without_a_context_is_refused() {
    let map = |part| TypedOperation::Map(vec![part]);
    let field = field(LeafType::Set, "f");
    for (data_type, operation) in [
        (SET, remove("x")),
        (FLAG, TypedOperation::Leaf(LeafOperation::Disable)),
        (DataType::Map, in_field("f", LeafOperation::Disable)),
        (DataType::Map, map(FieldOperation::Remove(field))),
    ] {
        let result = Replica::new(data_type, 1).update(update(operation));
        assert_eq!(result, Err(TypedUpdateError::ContextMissing));
    }
}

#[test]
fn enable_wins_over_concurrent_disable() {
    let (enable, disable) = (
        TypedOperation::Leaf(LeafOperation::Enable),
        TypedOperation::Leaf(LeafOperation::Disable),
    );
    let mut nodes = cluster::<2>(FLAG);
    nodes[0].write(enable.clone(), None);
    heal(&mut nodes);
    let seen = nodes[0].read().context;
    nodes[0].write(disable.clone(), Some(&seen));
    assert_eq!(nodes[0].view(), ValueView::Flag(false));
    nodes[1].write(enable, None);
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), ValueView::Flag(true));
    let seen = nodes[0].read().context;
    nodes[0].write(disable, Some(&seen));
    heal(&mut nodes);
    assert_eq!(nodes[1].view(), ValueView::Flag(false));
}

#[test]
fn register_shows_latest_concurrent_assignment_until_overwritten() {
    let assign = |value: &str, stamp| TypedUpdate {
        stamp: Stamp(stamp),
        ..update(TypedOperation::Leaf(LeafOperation::Assign(bytes(value))))
    };
    let mut nodes = cluster::<2>(REGISTER);
    nodes[0].update(assign("late", 9)).unwrap();
    nodes[1].update(assign("early", 5)).unwrap();
    heal(&mut nodes);
    assert_eq!(nodes[1].view(), ValueView::Register(Some(bytes("late"))));
    // A write that has seen both values replaces them, regardless of timestamps.
    nodes[1].update(assign("next", 1)).unwrap();
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), ValueView::Register(Some(bytes("next"))));
}

/// A retry counts once, whether it reaches the same node or another node whose state is merged later.
#[test]
fn a_retried_increment_counts_once() {
    let attempt = || TypedUpdate {
        op_id: Some(op_id(7)),
        ..update(increment(5))
    };
    let mut nodes = cluster::<3>(COUNTER);
    let first = nodes[0].update(attempt()).unwrap();
    let retry = nodes[0].update(attempt()).unwrap();
    assert!(retry.replayed && retry.dot == first.dot);
    assert_eq!(nodes[0].view(), ValueView::Counter(5));

    // The second node has not received the first attempt.
    assert!(!nodes[1].update(attempt()).unwrap().replayed);
    nodes[1].write(increment(100), None);
    nodes[0].write(increment(1_000), None);
    heal(&mut nodes);
    assert_eq!(nodes[2].view(), ValueView::Counter(1_105));
    assert_eq!(nodes[2].update(attempt()).unwrap().dot, first.dot);

    // The next write drops the duplicate permanently, while another replica still has both attempts.
    nodes[0].write(increment(10_000), None);
    heal(&mut nodes);
    assert_eq!(nodes[1].view(), ValueView::Counter(11_105));
    assert!(nodes[1].update(attempt()).unwrap().replayed);
}

/// A context can cover dots of this node that the node has lost. The node must not reissue those dots, or a
/// removal with that context would also remove later adds.
#[test]
fn dot_covered_by_a_remove_context_is_never_reused() {
    let mut node = Replica::new(SET, 1);
    let older = (node.write(add("y"), None).state, node.entry);
    node.write(add("x"), None);
    let seen = node.read().context;
    // Roll the disk back. Only the client's context reveals the rollback.
    (node.record, node.entry) = (Some(older.0), older.1);
    node.write(remove("x"), Some(&seen));
    node.write(add("x"), None);
    node.write(add("x"), None);
    assert_eq!(node.view(), set_of(&["x", "y"]));
}

/// The op id window is bounded, which bounds the value's size. Evicting op ids neither loses nor duplicates
/// increments.
#[test]
fn op_id_eviction_loses_no_increment() {
    let mut nodes = cluster::<2>(COUNTER);
    let mut largest = 0;
    let writes = i64::try_from(3 * OP_IDS_MAX).unwrap();
    for number in 0..writes {
        let attempt = TypedUpdate {
            op_id: Some(op_id(number.cast_unsigned())),
            ..update(increment(1))
        };
        let outcome = nodes[0].update(attempt.clone()).unwrap();
        if number % 7 == 0 {
            nodes[1].merge(&outcome.delta);
            assert!(nodes[1].update(attempt).unwrap().replayed);
        }
        largest = largest.max(nodes[0].state().encode().len());
        assert_eq!(nodes[0].view(), ValueView::Counter(number + 1));
    }
    heal(&mut nodes);
    assert_eq!(nodes[1].view(), ValueView::Counter(writes));
    assert!(largest < 40 * OP_IDS_MAX, "{largest} bytes");
}

/// The state left behind by past incarnations is bounded, and their increments still count.
#[test]
fn op_id_history_stays_bounded_across_many_actors() {
    let mut node = Replica::new(COUNTER, 1);
    let mut number = 0;
    for incarnation in 0..20 {
        node.epochs = epochs(incarnation);
        for _ in 0..100 {
            number += 1;
            let attempt = TypedUpdate {
                op_id: Some(op_id(number)),
                ..update(increment(1))
            };
            node.update(attempt.clone()).unwrap();
            assert!(node.update(attempt).unwrap().replayed);
        }
    }
    assert_eq!(node.view(), ValueView::Counter(2_000));
    let bytes = node.state().encode().len();
    assert!(bytes < 45_000, "{bytes} bytes");
}

/// A node that lost the record, or whose record was rolled back, never reduces its own total.
#[test]
fn lost_or_rolled_back_record_loses_no_replicated_increment() {
    let mut nodes = cluster::<2>(COUNTER);
    nodes[0].write(increment(1), None);
    let old = nodes[0].state();
    nodes[0].write(increment(10), None);
    nodes[1].merge(&nodes[0].state());
    // The record is lost, but its epoch entry survives.
    nodes[0].record = None;
    nodes[0].write(increment(100), None);
    heal(&mut nodes);
    assert_eq!(nodes[1].view(), ValueView::Counter(111));
    // The record is rolled back.
    nodes[0].record = Some(old);
    nodes[0].write(increment(1_000), None);
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), ValueView::Counter(1_111));
    // The whole store is lost.
    nodes[0] = Replica::new(COUNTER, 99);
    nodes[0].write(increment(10_000), None);
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), ValueView::Counter(11_111));
}

#[test]
fn map_updates_fields_atomically_and_removes_only_observed_state() {
    let mut nodes = cluster::<2>(DataType::Map);
    let part = |name, operation| FieldOperation::Update {
        name: bytes(name),
        operation,
    };
    let all = TypedOperation::Map(vec![
        part("a", LeafOperation::Increment(-3)),
        part("a", LeafOperation::Add(vec![bytes("x"), bytes("y")])),
        part("on", LeafOperation::Enable),
        part("name", LeafOperation::Assign(bytes("cart"))),
    ]);
    nodes[0].write(all, None);
    heal(&mut nodes);
    let seen = nodes[1].read().context;
    nodes[0].write(in_field("a", LeafOperation::Add(vec![bytes("z")])), None);
    let removal = TypedOperation::Map(vec![
        FieldOperation::Remove(field(LeafType::Set, "a")),
        FieldOperation::Remove(field(LeafType::Counter, "a")),
        FieldOperation::Remove(field(LeafType::Register, "name")),
    ]);
    nodes[1].write(removal, Some(&seen));
    heal(&mut nodes);
    let expected = ValueView::Map(vec![
        (field(LeafType::Set, "a"), set_of(&["z"])),
        (field(LeafType::Flag, "on"), ValueView::Flag(true)),
    ]);
    assert_eq!(nodes[0].view(), expected);
    assert_eq!(nodes[0].state().encode(), nodes[1].state().encode());
}

#[test]
fn deleted_counter_restarts_from_zero_despite_stale_replica() {
    let mut nodes = cluster::<2>(COUNTER);
    nodes[0].write(increment(5), None);
    heal(&mut nodes);
    let delete = Update {
        content: Content::Tombstone,
        context: nodes[1].read().context,
        op_id: None,
        stamp: Stamp(2),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    };
    let outcome = replica::create_version(
        nodes[1].record.as_ref(),
        None,
        &mut epochs(50),
        delete,
        replica::SiblingCaps::NONE,
    )
    .unwrap();
    let before = nodes[0].state();
    nodes[1].merge(&outcome.state);
    assert_eq!(read(COUNTER, &nodes[1].state(), 0), None);
    nodes[1].write(increment(1), None);
    nodes[0].merge(&nodes[1].state());
    nodes[0].merge(&before);
    assert_eq!(nodes[0].view(), ValueView::Counter(1));
    nodes[0].write(increment(2), None);
    assert_eq!(nodes[0].view(), ValueView::Counter(3));
}

/// An expired value is ignored by reads and by the next write.
#[test]
fn update_of_expired_counter_starts_from_zero() {
    let mut node = Replica::new(COUNTER, 1);
    let expiring = TypedUpdate {
        expires_at_ms: Some(1_000),
        ..update(increment(5))
    };
    node.update(expiring).unwrap();
    assert_eq!(
        read(COUNTER, &node.state(), 999).unwrap().view,
        ValueView::Counter(5)
    );
    assert_eq!(read(COUNTER, &node.state(), 1_000), None);
    let later = TypedUpdate {
        wall_ms: 1_000,
        ..update(increment(2))
    };
    node.update(later).unwrap();
    assert_eq!(
        read(COUNTER, &node.state(), 1_000).unwrap().view,
        ValueView::Counter(2)
    );
}

#[test]
fn invalid_or_oversized_operations_are_rejected() {
    let check = |data_type, operation: TypedOperation| operation.check(data_type).unwrap_err();
    assert_eq!(check(SET, increment(1)), OperationError::WrongType(SET));
    assert_eq!(
        check(DataType::Map, add("x")),
        OperationError::WrongType(DataType::Map)
    );
    assert_eq!(
        check(DataType::Map, TypedOperation::Map(vec![])),
        OperationError::Parts(0)
    );
    let nameless = in_field("", LeafOperation::Enable);
    assert_eq!(check(DataType::Map, nameless), OperationError::FieldName(0));
    let long = TypedOperation::Leaf(LeafOperation::Add(vec![Bytes::from(vec![0; 70_000])]));
    assert_eq!(check(SET, long), OperationError::Element(70_000));

    let mut node = Replica::new(COUNTER, 1);
    node.write(increment(i64::MAX - 1), None);
    let before = node.state();
    assert_eq!(node.update(update(increment(2))), Err(TypedUpdateError::Overflow));
    assert_eq!(node.state(), before);
    let mut node = Replica::new(COUNTER, 1);
    node.write(increment(i64::MIN), None);
    assert_eq!(
        node.update(update(increment(-1))),
        Err(TypedUpdateError::Overflow)
    );

    let mut node = Replica::new(SET, 1);
    let tight = |operation, context| TypedUpdate {
        value_bytes_max: 56,
        context,
        ..update(operation)
    };
    node.update(tight(add("short"), None)).unwrap();
    let result = node.update(tight(add("much longer than that which was added before"), None));
    assert!(
        matches!(
            result,
            Err(TypedUpdateError::TooLong {
                bytes: 57,
                bytes_max: 56
            })
        ),
        "{result:?}"
    );
    let seen = node.read().context;
    let mut tighter = tight(remove("short"), Some(seen));
    tighter.value_bytes_max = 1;
    node.update(tighter).unwrap();
    assert_eq!(node.view(), set_of(&[]), "removals are always possible");
}

#[test]
fn concurrent_adds_that_share_an_op_id_by_mistake_both_survive() {
    let mut nodes = cluster::<2>(SET);
    for (node, element) in nodes.iter_mut().zip(["a", "b"]) {
        node.update(TypedUpdate {
            op_id: Some(op_id(1)),
            ..update(add(element))
        })
        .unwrap();
    }
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), set_of(&["a", "b"]));
}
