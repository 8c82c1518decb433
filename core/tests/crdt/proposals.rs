//! Tests of unconditional updates of a record whose head may still lose against another proposal.

use dynamo_core::crdt::{self, DataType, HeadFilter, TypedOperation, TypedUpdate, ValueView};
use dynamo_core::version::{Head, KeyState, Revision, Seen};

use super::replicas::{COUNTER, Replica, SET, add, epochs, increment, remove, set_of, update};

/// Returns `record` with a head of `round` that applies `operation`.
fn propose(data_type: DataType, record: &KeyState, round: u32, operation: TypedOperation) -> KeyState {
    let mut epochs = epochs(100 + u64::from(round));
    let write = crdt::create_version(data_type, Some(record), None, &mut epochs, update(operation));
    record.with_head(Head {
        region: 0,
        revision: Revision { round, sequence: 1 },
        write: write.unwrap().delta,
        pending: Vec::new(),
        confirmed: Vec::new(),
    })
}

fn unconditional(operation: TypedOperation, chosen: Seen) -> TypedUpdate {
    TypedUpdate {
        heads: Some(HeadFilter { region: 0, chosen }),
        ..update(operation)
    }
}

#[test]
fn update_keeps_no_effect_of_a_proposal_that_loses() {
    let mut node = Replica::new(COUNTER, 1);
    node.write(increment(10), None);
    let before = node.state();
    node.merge(&propose(COUNTER, &before, 1, increment(1)));
    node.update(unconditional(increment(1000), Seen::new())).unwrap();
    assert_eq!(node.view(), ValueView::Counter(1011));

    node.merge(&propose(COUNTER, &before, 2, increment(1_000_000)));
    assert_eq!(node.view(), ValueView::Counter(1_001_010));
}

#[test]
fn update_replaces_a_head_that_has_taken_effect() {
    let mut node = Replica::new(COUNTER, 1);
    node.merge(&propose(COUNTER, &KeyState::new(), 1, increment(1)));
    node.update(unconditional(increment(10), node.read().context))
        .unwrap();
    assert_eq!(
        (node.view(), node.state().siblings().len()),
        (ValueView::Counter(11), 1)
    );
}

/// The second conditional write of a key drops the base's copy of the value.
#[test]
fn update_beside_a_head_keeps_the_writes_that_only_the_head_contains() {
    let cases = [
        (
            COUNTER,
            [increment(1), increment(10), increment(100)],
            ValueView::Counter(111),
        ),
        (SET, [add("a"), add("b"), add("c")], set_of(&["a", "b", "c"])),
    ];
    for (data_type, [first, conditional, last], expected) in cases {
        let mut node = Replica::new(data_type, 1);
        node.write(first, None);
        let dropped = KeyState::superseding(node.state().context_seen());
        node.merge(&propose(data_type, &node.state(), 1, conditional));
        node.merge(&dropped);
        node.update(unconditional(last, Seen::new())).unwrap();
        assert_eq!(node.view(), expected);
    }
}

#[test]
fn removal_beside_a_head_removes_a_member_of_the_head() {
    let mut node = Replica::new(SET, 1);
    node.write(add("a"), None);
    node.merge(&propose(SET, &node.state(), 1, add("b")));
    let removal = TypedUpdate {
        context: Some(node.read().context),
        ..unconditional(remove("b"), Seen::new())
    };
    node.update(removal).unwrap();
    assert_eq!(node.view(), set_of(&["a"]));
}
