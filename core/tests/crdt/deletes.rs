//! Tests that deleting a CRDT value removes exactly the updates that the deleting client had seen.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use dynamo_core::crdt::{
    self, DataType, FOLD_WINDOW, FieldOperation, LeafOperation, LeafType, TypedOperation, TypedUpdate,
    TypedUpdateError, ValueView,
};
use dynamo_core::replica::{EpochAllocator, EpochEntry};
use dynamo_core::types::Incarnation;
use dynamo_core::version::{KeyState, Seen};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use super::replicas::{
    COUNTER, FLAG, REGISTER, Replica, SET, add, bytes, cluster, field, heal, in_field, increment, op_id,
    read, set_of, update,
};

const NODES: usize = 3;

fn repeat(node: &mut Replica, times: u64, operation: &TypedOperation) {
    for _ in 0..times {
        node.write(operation.clone(), None);
    }
}

fn remove_counter(name: &str) -> TypedOperation {
    TypedOperation::Map(vec![FieldOperation::Remove(field(LeafType::Counter, name))])
}

#[test]
fn delete_keeps_only_the_concurrent_update_at_any_coordinator_in_any_order() {
    let leaf = TypedOperation::Leaf;
    let assign = |value| leaf(LeafOperation::Assign(bytes(value)));
    let count = |name, amount| in_field(name, LeafOperation::Increment(amount));
    let cases = [
        (COUNTER, increment(1_000), increment(1), ValueView::Counter(1)),
        (SET, add("bought"), add("new"), set_of(&["new"])),
        (SET, add("again"), add("again"), set_of(&["again"])),
        (
            FLAG,
            leaf(LeafOperation::Enable),
            leaf(LeafOperation::Enable),
            ValueView::Flag(true),
        ),
        (
            REGISTER,
            assign("old"),
            assign("new"),
            ValueView::Register(Some(bytes("new"))),
        ),
        (
            DataType::Map,
            count("old", 1_000),
            count("new", 1),
            ValueView::Map(vec![(field(LeafType::Counter, "new"), ValueView::Counter(1))]),
        ),
    ];
    for (data_type, before, concurrent, expected) in cases {
        for (updater, deleter, deleter_has_update) in [
            (0, 0, true),
            (0, 1, true),
            (0, 1, false),
            (1, 0, false),
            (1, 2, false),
        ] {
            let mut nodes = cluster::<NODES>(data_type);
            // The third node misses the first write.
            let first = nodes[0].write(before.clone(), None).delta;
            nodes[1].merge(&first);
            let context = nodes[0].read().context;
            let updated = nodes[updater].write(concurrent.clone(), None).delta;
            if deleter_has_update {
                nodes[deleter].merge(&updated);
            }
            let deleted = nodes[deleter].delete(&context);
            for order in [
                [&first, &updated, &deleted],
                [&deleted, &updated, &first],
                [&updated, &first, &deleted],
            ] {
                let mut replica = Replica::new(data_type, 9);
                for delta in order {
                    replica.merge(delta);
                }
                assert_eq!(
                    replica.view(),
                    expected,
                    "update at {updater}, delete at {deleter}"
                );
                assert!(replica.state().has_tombstone());
            }
        }
    }
}

#[test]
fn counter_delete_is_exact_within_fold_window_and_loses_nothing_beyond_it() {
    for with_op_ids in [false, true] {
        let mut nodes = cluster::<2>(COUNTER);
        let mut sent = 0;
        let mut send = |node: &mut Replica, times: u64, amount: i64| {
            for _ in 0..times {
                sent += 1;
                let request = TypedUpdate {
                    op_id: with_op_ids.then(|| op_id(sent)),
                    ..update(increment(amount))
                };
                node.update(request).unwrap();
            }
        };
        send(&mut nodes[0], 300, 1_000);
        heal(&mut nodes);
        let context = nodes[1].read().context;
        nodes[1].delete(&context);
        let after_healing = |nodes: &[Replica; 2]| {
            let mut merged = nodes[0].state();
            merged.merge(&nodes[1].state());
            read(COUNTER, &merged, 0).unwrap().view
        };
        send(&mut nodes[0], FOLD_WINDOW, 1);
        assert_eq!(after_healing(&nodes), ValueView::Counter(256));
        send(&mut nodes[0], 1, 1);
        assert_eq!(after_healing(&nodes), ValueView::Counter(300_257));
    }
}

#[test]
fn counter_stays_exact_and_small_through_repeated_resets() {
    let mut node = Replica::new(COUNTER, 1);
    node.write(increment(1), None);
    for writes in [10, 600, 300, 1, 300] {
        let context = node.read().context;
        node.write(increment(1), None);
        node.delete(&context);
        repeat(&mut node, writes, &increment(1));
        assert_eq!(node.view(), ValueView::Counter(1 + writes.cast_signed()));
        assert!(!node.state().has_tombstone());
        assert!(node.state().encode().len() < 1_300);
    }
}

#[test]
fn removed_counter_field_keeps_only_concurrent_increments() {
    let count = |name| in_field(name, LeafOperation::Increment(1));
    let fields = |counters: &[(&str, i64)]| {
        let view = |(name, sum): &(&str, i64)| (field(LeafType::Counter, name), ValueView::Counter(*sum));
        ValueView::Map(counters.iter().map(view).collect())
    };
    for earlier in [5, 300] {
        let mut nodes = cluster::<2>(DataType::Map);
        repeat(&mut nodes[0], earlier, &count("a"));
        heal(&mut nodes);
        let context = nodes[1].read().context;
        nodes[1].write(remove_counter("a"), Some(&context));
        repeat(&mut nodes[0], FOLD_WINDOW - 1, &count("b"));
        nodes[0].write(count("a"), None);
        heal(&mut nodes);
        assert_eq!(nodes[1].view(), fields(&[("a", 1), ("b", 255)]));
        repeat(&mut nodes[0], 300, &count("a"));
        assert_eq!(nodes[0].view(), fields(&[("a", 301), ("b", 255)]));
    }
}

#[test]
fn wide_map_updates_without_op_ids_do_not_grow_the_value() {
    let part = |number: u32| FieldOperation::Update {
        name: bytes(&number.to_string()),
        operation: LeafOperation::Increment(1),
    };
    let wide = TypedOperation::Map((0..100).map(part).collect());
    let mut node = Replica::new(DataType::Map, 1);
    repeat(&mut node, 50, &wide);
    assert!(node.state().encode().len() < 1_500);
}

#[test]
fn deleted_value_is_collectable_once_concurrent_update_is_gone() {
    let mut nodes = cluster::<2>(COUNTER);
    nodes[0].write(increment(1_000), None);
    heal(&mut nodes);
    let context = nodes[1].read().context;
    nodes[1].delete(&context);
    assert!(nodes[1].state().is_collectable(0));
    let expiring = TypedUpdate {
        expires_at_ms: Some(50),
        ..update(increment(1))
    };
    nodes[0].update(expiring).unwrap();
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), ValueView::Counter(1));
    assert!(!nodes[0].state().is_collectable(49) && nodes[0].state().is_collectable(50));
    assert_eq!(read(COUNTER, &nodes[0].state(), 50), None);

    let context = nodes[0].read().context;
    nodes[0].delete(&context);
    assert!(nodes[0].state().is_collectable(0));
    assert_eq!(nodes[0].state().siblings().len(), 1);
}

#[test]
fn folded_total_of_an_expired_counter_does_not_reappear() {
    let mut nodes = cluster::<2>(COUNTER);
    for _ in 0..300 {
        let expiring = TypedUpdate {
            expires_at_ms: Some(50),
            ..update(increment(1_000))
        };
        nodes[0].update(expiring).unwrap();
    }
    heal(&mut nodes);
    nodes[0].write(increment(1), None);
    let after_expiry = TypedUpdate {
        wall_ms: 50,
        ..update(increment(2))
    };
    nodes[1].update(after_expiry).unwrap();
    heal(&mut nodes);
    assert_eq!(nodes[0].view(), ValueView::Counter(3));
}

/// HTTP compares the ETag of a write's response with the context of a get.
#[test]
fn reply_context_of_an_informed_update_equals_the_context_of_a_get() {
    let mut node = Replica::new(COUNTER, 1);
    repeat(&mut node, 300, &increment(1));
    let context = node.read().context;
    let write = node.write(increment(1), Some(&context));
    assert_eq!(
        crdt::reply_context(&context, write.dot, &write.delta),
        node.read().context
    );
}

#[test]
fn counter_can_move_anywhere_within_the_range_of_i64() {
    let mut nodes = cluster::<2>(COUNTER);
    nodes[0].write(increment(i64::MAX), None);
    heal(&mut nodes);
    for node in &mut nodes {
        assert_eq!(node.update(update(increment(1))), Err(TypedUpdateError::Overflow));
    }
    nodes[0].write(increment(-1), None);
    assert_eq!(nodes[0].view(), ValueView::Counter(i64::MAX - 1));

    // The first node's own share now exceeds the range, while the sum does not.
    nodes[1].write(increment(-i64::MAX), None);
    heal(&mut nodes);
    repeat(&mut nodes[0], 700, &increment(1));
    assert_eq!(nodes[0].view(), ValueView::Counter(699));
    assert!(nodes[0].state().encode().len() < 1_300);
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// Increments a counter and adds an element, both specific to this step.
    Update {
        node: usize,
        recipients: u8,
    },
    Delete {
        client: usize,
        node: usize,
        recipients: u8,
    },
    Get {
        client: usize,
        nodes: u8,
    },
    Sync {
        from: usize,
        to: usize,
    },
    /// Synchronizes all nodes, and removes the record from some of them if it is deleted.
    Collect {
        nodes: u8,
    },
}

/// The updates that a replica or a client knows of, by step, and those among them that are deleted.
#[derive(Debug, Clone, Default)]
struct Knowledge {
    updates: BTreeSet<usize>,
    deleted: BTreeSet<usize>,
}

/// Placeholder step number for the increments made before the history starts.
const EARLIER: usize = usize::MAX;
const EARLIER_PER_NODE: u64 = FOLD_WINDOW + 5;

/// Replicas with more than `FOLD_WINDOW` increments each, so that every further write folds old increments.
static BUSY_REPLICAS: LazyLock<Vec<(KeyState, Option<EpochEntry>)>> = LazyLock::new(|| {
    let mut nodes = cluster::<NODES>(DataType::Map);
    for node in &mut nodes {
        repeat(
            node,
            EARLIER_PER_NODE,
            &in_field("n", LeafOperation::Increment(1)),
        );
    }
    heal(&mut nodes);
    nodes.iter().map(|node| (node.state(), node.entry)).collect()
});

impl Knowledge {
    fn merge(&mut self, other: &Self) {
        self.updates.extend(&other.updates);
        self.deleted.extend(&other.deleted);
    }

    fn expected(&self) -> Option<ValueView> {
        let mut fields = BTreeMap::new();
        let (mut sum, mut elements) = (0, BTreeSet::new());
        for step in self.updates.difference(&self.deleted) {
            if *step == EARLIER {
                sum += 3 * EARLIER_PER_NODE.cast_signed();
            } else {
                sum += amount(*step);
                elements.insert(bytes(&step.to_string()));
                fields.insert(
                    field(LeafType::Set, "s"),
                    ValueView::Set(elements.iter().cloned().collect()),
                );
            }
            fields.insert(field(LeafType::Counter, "n"), ValueView::Counter(sum));
        }
        (!fields.is_empty()).then(|| ValueView::Map(fields.into_iter().collect()))
    }
}

fn amount(step: usize) -> i64 {
    1 << (10 + step)
}

fn update_of(step: usize) -> TypedUpdate {
    let part = |name, operation| FieldOperation::Update {
        name: bytes(name),
        operation,
    };
    TypedUpdate {
        op_id: step.is_multiple_of(2).then(|| op_id(step as u64)),
        ..update(TypedOperation::Map(vec![
            part("n", LeafOperation::Increment(amount(step))),
            part("s", LeafOperation::Add(vec![bytes(&step.to_string())])),
        ]))
    }
}

fn in_mask(mask: u8) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |node| mask & (1 << node) != 0)
}

fn view_of(state: &KeyState) -> Option<ValueView> {
    read(DataType::Map, state, 0).map(|read| read.view)
}

fn step() -> impl Strategy<Value = Step> {
    let (client, node, mask) = (0..2_usize, 0..NODES, 0..1_u8 << NODES);
    prop_oneof![
        5 => (node.clone(), mask.clone()).prop_map(|(node, recipients)| Step::Update { node, recipients }),
        4 => (client.clone(), node.clone(), mask.clone())
            .prop_map(|(client, node, recipients)| Step::Delete { client, node, recipients }),
        4 => (client, mask.clone()).prop_map(|(client, nodes)| Step::Get { client, nodes }),
        2 => (node.clone(), node).prop_map(|(from, to)| Step::Sync { from, to }),
        1 => mask.prop_map(|nodes| Step::Collect { nodes }),
    ]
}

proptest! {
    #![proptest_config(Config {
        cases: dynamo_history::case_count(2_000, 400) as u32,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(0xc0_0003),
        ..Config::default()
    })]

    /// After every step, each replica shows exactly the updates that it knows of and that no known delete saw.
    #[test]
    fn random_histories_show_exactly_the_updates_that_no_delete_observed(
        is_busy in any::<bool>(),
        steps in prop::collection::vec(step(), 1..30),
    ) {
        let mut nodes = cluster::<NODES>(DataType::Map);
        let mut known: [Knowledge; NODES] = Default::default();
        let mut clients: [(Seen, Knowledge); 2] = Default::default();
        for (index, (record, entry)) in BUSY_REPLICAS.iter().enumerate().filter(|_| is_busy) {
            let incarnation = Incarnation { generation: 1, id: 1 + index as u64 };
            nodes[index].epochs = EpochAllocator::new(incarnation, 1);
            (nodes[index].record, nodes[index].entry) = (Some(record.clone()), *entry);
            known[index].updates.insert(EARLIER);
        }
        let last = Step::Collect { nodes: 0 };
        for (number, step) in steps.into_iter().chain([last]).enumerate() {
            let mut messages = Vec::new();
            match step {
                Step::Update { node, recipients } => {
                    let delta = nodes[node].update(update_of(number)).unwrap().delta;
                    known[node].updates.insert(number);
                    messages.push((delta, known[node].clone(), recipients));
                }
                Step::Delete { client, node, recipients } => {
                    let (context, seen) = &clients[client];
                    let deletion = Knowledge {
                        updates: BTreeSet::new(),
                        deleted: &seen.updates | &seen.deleted,
                    };
                    messages.push((nodes[node].delete(context), deletion, recipients | 1 << node));
                }
                Step::Get { client, nodes: mask } => {
                    let (mut state, mut seen) = (KeyState::new(), Knowledge::default());
                    for node in in_mask(mask) {
                        state.merge(&nodes[node].state());
                        seen.merge(&known[node]);
                    }
                    let found = read(DataType::Map, &state, 0);
                    prop_assert_eq!(found.clone().map(|found| found.view), seen.expected());
                    clients[client] = (found.map_or_else(|| state.context_seen(), |found| found.context), seen);
                }
                Step::Sync { from, to } => messages.push((nodes[from].state(), known[from].clone(), 1 << to)),
                Step::Collect { .. } => {
                    messages.extend((0..NODES).map(|from| (nodes[from].state(), known[from].clone(), u8::MAX)));
                }
            }
            for (state, knowledge, receivers) in messages {
                let state = KeyState::decode(state.encode()).unwrap();
                for node in in_mask(receivers) {
                    nodes[node].merge(&state);
                    known[node].merge(&knowledge);
                }
            }
            if let Step::Collect { nodes: mask } = step {
                let state = nodes[0].state();
                prop_assert!(nodes.iter().all(|node| node.state() == state));
                prop_assert_eq!(state.is_collectable(0), known[0].expected().is_none());
                for node in in_mask(mask).filter(|_| state.is_collectable(0)) {
                    (nodes[node].record, nodes[node].entry) = (None, None);
                }
            }
            for node in 0..NODES {
                prop_assert_eq!(view_of(&nodes[node].state()), known[node].expected(), "step {}", number);
            }
        }
    }
}

#[test]
fn delete_that_arrives_after_an_outage_removes_exactly_the_increments_before_the_counter_was_frozen() {
    for seen_count in [1, FOLD_WINDOW, 3 * FOLD_WINDOW] {
        let [mut busy, mut deleter] = [1, 2].map(|incarnation| Replica::new(COUNTER, incarnation));
        repeat(&mut busy, seen_count, &increment(1000));
        deleter.merge(&busy.state());
        let deleted = deleter.delete(&deleter.read().context);
        repeat(&mut busy, 100, &increment(1));
        busy.epochs.freeze_counters();
        let epoch = busy.epochs.next_epoch();
        repeat(&mut busy, 1000, &increment(1));
        assert_eq!(busy.epochs.next_epoch(), epoch + 1, "one outage adds one actor");
        busy.merge(&deleted);
        assert_eq!(busy.view(), ValueView::Counter(1100), "{seen_count}");
    }
}
