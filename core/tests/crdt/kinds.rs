//! Tests of records that mix value kinds (plain bytes and CRDTs) after a bucket policy change. Every stored
//! value stays readable, and a write never discards a value that its client had not seen.

use std::collections::BTreeSet;

use bytes::Bytes;
use dynamo_core::bucket::Conflict;
use dynamo_core::crdt::{DataType, LeafOperation, TypedOperation, ValueView};
use dynamo_core::replica::{self, SiblingCaps, Update};
use dynamo_core::version::{Content, KeyState, Seen, Stamp};
use dynamo_core::visibility;
use proptest::prelude::*;

use super::replicas::{
    COUNTER, FLAG, REGISTER, Replica, SET, add, bytes, cluster, heal, in_field, increment, remove, set_of,
};

const CONFLICTS: [Conflict; 7] = [
    Conflict::Siblings,
    Conflict::Lww,
    Conflict::Counter,
    Conflict::Set,
    Conflict::Map,
    Conflict::Flag,
    Conflict::Register,
];

/// Coordinates a put, or a delete.
fn put(node: &mut Replica, content: Content, context: &Seen) {
    let update = Update {
        content,
        context: context.clone(),
        op_id: None,
        stamp: Stamp(1),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    };
    let (record, entry) = (node.record.as_ref(), node.entry.as_ref());
    let outcome =
        replica::create_version(record, entry, &mut node.epochs, update, SiblingCaps::NONE).unwrap();
    (node.record, node.entry) = (Some(outcome.state), outcome.entry);
}

fn value(text: &str) -> Content {
    Content::Value(bytes(text))
}

/// Applies an operation of `data_type`, regardless of the kinds already in the record.
fn apply(node: &mut Replica, data_type: DataType, operation: TypedOperation, context: Option<&Seen>) {
    node.data_type = data_type;
    node.write(operation, context);
}

fn plain(state: &KeyState, conflict: Conflict) -> Vec<Bytes> {
    let shown = visibility::visible_record(conflict, state, 0);
    let plain = shown.into_iter().flat_map(|shown| shown.plain);
    plain
        .map(|(_, sibling)| sibling.value().unwrap().clone())
        .collect()
}

fn typed(state: &KeyState, conflict: Conflict) -> Option<ValueView> {
    visibility::visible_record(conflict, state, 0)?.typed
}

fn context(state: &KeyState, conflict: Conflict) -> Seen {
    visibility::visible_record(conflict, state, 0).unwrap().context
}

#[test]
fn values_keep_their_written_type_under_every_policy() {
    let written: [(DataType, TypedOperation, ValueView); 5] = [
        (COUNTER, increment(3), ValueView::Counter(3)),
        (SET, add("potato"), set_of(&["potato"])),
        (
            FLAG,
            TypedOperation::Leaf(LeafOperation::Enable),
            ValueView::Flag(true),
        ),
        (
            REGISTER,
            TypedOperation::Leaf(LeafOperation::Assign(bytes("x"))),
            ValueView::Register(Some(bytes("x"))),
        ),
        (DataType::Map, TypedOperation::Map(vec![]), ValueView::Map(vec![])),
    ];
    for conflict in CONFLICTS {
        let mut node = Replica::new(SET, 1);
        put(&mut node, value("milk"), &Seen::new());
        assert_eq!(plain(&node.state(), conflict), ["milk"], "{conflict:?}");
        assert_eq!(typed(&node.state(), conflict), None);
        for (data_type, operation, view) in written
            .iter()
            .filter(|(written_type, ..)| *written_type != DataType::Map)
        {
            let mut node = Replica::new(*data_type, 1);
            node.write(operation.clone(), None);
            assert_eq!(
                typed(&node.state(), conflict).as_ref(),
                Some(view),
                "{conflict:?}"
            );
            assert!(plain(&node.state(), conflict).is_empty());
            // With the context from the get, a put replaces the value and a delete removes it.
            let seen = context(&node.state(), conflict);
            put(&mut node, value("bread"), &seen);
            assert_eq!(
                (plain(&node.state(), conflict), typed(&node.state(), conflict)),
                (vec![bytes("bread")], None)
            );
            let seen = context(&node.state(), conflict);
            put(&mut node, Content::Tombstone, &seen);
            assert_eq!(visibility::visible_record(conflict, &node.state(), 0), None);
        }
    }
}

/// Plain bytes that look like an encoded CRDT value are neither interpreted as one nor lost.
#[test]
fn plain_bytes_are_never_interpreted_as_a_crdt() {
    let mut counter = Replica::new(COUNTER, 1);
    counter.write(increment(3), None);
    let state = counter.state();
    let bytes = state.siblings().values().next().unwrap().value().unwrap();
    let mut node = Replica::new(COUNTER, 2);
    put(&mut node, Content::Value(bytes.clone()), &Seen::new());
    put(&mut node, Content::Value(bytes.clone()), &Seen::new());
    for conflict in CONFLICTS
        .into_iter()
        .filter(|conflict| *conflict != Conflict::Lww)
    {
        let read = plain(&node.state(), conflict);
        assert_eq!(
            read,
            [bytes.clone(), bytes.clone()],
            "two blind puts are two values: {conflict:?}"
        );
    }
}

#[test]
fn crdt_update_keeps_plain_values_outside_its_context() {
    let mut nodes = cluster::<2>(SET);
    put(&mut nodes[0], value("milk"), &Seen::new());
    heal(&mut nodes);
    nodes[0].write(add("bread"), None);
    heal(&mut nodes);
    let both = (vec![bytes("milk")], Some(set_of(&["bread"])));
    let read = |node: &Replica| {
        (
            plain(&node.state(), Conflict::Set),
            typed(&node.state(), Conflict::Set),
        )
    };
    assert_eq!(read(&nodes[1]), both);
    // A set removal leaves the plain value "milk" alone, although its context covers that value.
    let seen = context(&nodes[1].state(), Conflict::Set);
    nodes[1].write(remove("butter"), Some(&seen));
    heal(&mut nodes);
    assert_eq!(read(&nodes[0]), both);
    // An add replaces the plain values that its context covers, converting the key to the bucket's kind. The
    // concurrent plain value "more milk" survives.
    let seen = context(&nodes[0].state(), Conflict::Set);
    put(&mut nodes[1], value("more milk"), &Seen::new());
    nodes[0].write(add("milk"), Some(&seen));
    heal(&mut nodes);
    let after = (vec![bytes("more milk")], Some(set_of(&["bread", "milk"])));
    assert_eq!((read(&nodes[0]), read(&nodes[1])), (after.clone(), after));
}

/// Models two administrators who set different types for the bucket on either side of a network partition.
#[test]
fn values_of_two_types_coexist_and_the_policy_selects_one() {
    let mut nodes = cluster::<2>(SET);
    apply(&mut nodes[0], SET, add("onion"), None);
    apply(&mut nodes[1], COUNTER, increment(3), None);
    heal(&mut nodes);
    apply(&mut nodes[0], SET, add("leek"), None);
    apply(&mut nodes[1], COUNTER, increment(4), None);
    heal(&mut nodes);
    let state = nodes[0].state();
    assert_eq!(typed(&state, Conflict::Set), Some(set_of(&["leek", "onion"])));
    assert_eq!(typed(&state, Conflict::Counter), Some(ValueView::Counter(7)));
    let seen = context(&state, Conflict::Set);
    put(&mut nodes[0], Content::Tombstone, &seen);
    assert_eq!(
        typed(&nodes[0].state(), Conflict::Set),
        Some(ValueView::Counter(7)),
        "the delete had not seen it"
    );
}

/// One step of a history. Written values are named after the step's index.
#[derive(Debug, Clone, Copy)]
enum Step {
    Put {
        node: usize,
        client: usize,
        blind: bool,
    },
    Delete {
        node: usize,
        client: usize,
    },
    Add {
        node: usize,
        client: usize,
        blind: bool,
        map: bool,
    },
    Get {
        node: usize,
        client: usize,
        conflict: usize,
    },
    Sync {
        from: usize,
        to: usize,
    },
}

/// The result of a client's most recent get.
#[derive(Debug, Clone, Default)]
struct GetResult {
    context: Seen,
    plain: BTreeSet<Bytes>,
    set: BTreeSet<Bytes>,
    map: BTreeSet<Bytes>,
}

fn get_result(state: &KeyState, conflict: Conflict) -> GetResult {
    let Some(shown) = visibility::visible_record(conflict, state, 0) else {
        return GetResult::default();
    };
    let mut get_result = GetResult {
        context: shown.context,
        ..GetResult::default()
    };
    let plain = shown.plain.iter();
    get_result
        .plain
        .extend(plain.map(|(_, sibling)| sibling.value().unwrap().clone()));
    match shown.typed {
        Some(ValueView::Set(elements)) => get_result.set.extend(elements),
        Some(ValueView::Map(fields)) => get_result
            .map
            .extend(fields.into_iter().map(|(field, _)| field.name)),
        _ => {}
    }
    get_result
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let (node, client, blind) = (0..3_usize, 0..2_usize, any::<bool>());
    let step = prop_oneof![
        2 => (node.clone(), client.clone(), blind).prop_map(|(node, client, blind)| Step::Put { node, client, blind }),
        1 => (node.clone(), client.clone()).prop_map(|(node, client)| Step::Delete { node, client }),
        3 => (node.clone(), client.clone(), blind, any::<bool>())
            .prop_map(|(node, client, blind, map)| Step::Add { node, client, blind, map }),
        2 => (node.clone(), client, 0..CONFLICTS.len())
            .prop_map(|(node, client, conflict)| Step::Get { node, client, conflict }),
        2 => (node.clone(), node).prop_map(|(from, to)| Step::Sync { from, to }),
    ];
    prop::collection::vec(step, 1..40)
}

proptest! {
    /// For any mix of write kinds, a value disappears only if a client that had read it replaced or deleted
    /// it.
    #[test]
    fn mixed_type_writes_never_lose_an_unobserved_value(steps in steps()) {
        let mut nodes = cluster::<3>(SET);
        let mut clients = [GetResult::default(), GetResult::default()];
        let (mut written, mut replaced) = (BTreeSet::new(), BTreeSet::new());
        for (index, step) in steps.into_iter().enumerate() {
            let text = format!("t{index}");
            match step {
                Step::Put { node, client, blind } => {
                    let get_result = if blind { GetResult::default() } else { clients[client].clone() };
                    put(&mut nodes[node], value(&text), &get_result.context);
                    replaced.extend(get_result.plain.into_iter().chain(get_result.set).chain(get_result.map));
                    written.insert(bytes(&text));
                }
                Step::Delete { node, client } => {
                    let get_result = clients[client].clone();
                    put(&mut nodes[node], Content::Tombstone, &get_result.context);
                    replaced.extend(get_result.plain.into_iter().chain(get_result.set).chain(get_result.map));
                }
                Step::Add { node, client, blind, map } => {
                    let get_result = if blind { GetResult::default() } else { clients[client].clone() };
                    let context = (!blind).then_some(&get_result.context);
                    if map {
                        apply(&mut nodes[node], DataType::Map, in_field(&text, LeafOperation::Enable), context);
                        replaced.extend(get_result.set);
                    } else {
                        apply(&mut nodes[node], SET, add(&text), context);
                        replaced.extend(get_result.map);
                    }
                    replaced.extend(get_result.plain);
                    written.insert(bytes(&text));
                }
                Step::Get { node, client, conflict } if CONFLICTS[conflict] != Conflict::Lww => {
                    clients[client] = get_result(&nodes[node].state(), CONFLICTS[conflict]);
                }
                Step::Get { .. } => {}
                Step::Sync { from, to } => {
                    let state = nodes[from].state();
                    nodes[to].merge(&state);
                }
            }
        }
        heal(&mut nodes);
        let mut shown = BTreeSet::new();
        for conflict in [Conflict::Set, Conflict::Map] {
            let get_result = get_result(&nodes[0].state(), conflict);
            shown.extend(get_result.plain.into_iter().chain(get_result.set).chain(get_result.map));
        }
        prop_assert!(shown.is_subset(&written));
        let lost: Vec<_> = written.difference(&shown).filter(|text| !replaced.contains(*text)).collect();
        prop_assert!(lost.is_empty(), "lost {:?} of {:?}", lost, nodes[0].state());
        prop_assert_eq!(nodes[0].state().encode(), nodes[2].state().encode());
    }
}
