//! Tests of merging and reading key states.

use bytes::Bytes;

use super::*;
use crate::version::{Actor, Stamp};

fn dot(incarnation: u64, counter: u64) -> Dot {
    Dot {
        actor: Actor {
            incarnation,
            epoch: 0,
        },
        counter,
    }
}

fn value(bytes: &'static str) -> Sibling {
    let content = Content::Value(Bytes::from_static(bytes.as_bytes()));
    Sibling {
        stamp: Stamp(0),
        expires_at_ms: None,
        op_id: None,
        content,
        has_own_expiry: false,
    }
}

fn tombstone() -> Sibling {
    Sibling {
        content: Content::Tombstone,
        ..value("")
    }
}

fn operation(id: u8, bytes: &'static str) -> Sibling {
    Sibling {
        op_id: Some([id; 16]),
        ..value(bytes)
    }
}

/// Returns the state of a single write.
fn write(context: &[Dot], dot: Dot, sibling: Sibling) -> KeyState {
    KeyState::from_write(&context.iter().copied().collect(), dot, sibling)
}

fn merged(a: &KeyState, b: &KeyState) -> KeyState {
    let mut state = a.clone();
    state.merge(b);
    state
}

fn live(state: &KeyState) -> Vec<(Dot, &[u8])> {
    let live = state.live(0);
    live.into_iter()
        .map(|(dot, sibling)| (dot, sibling.value().unwrap().as_ref()))
        .collect()
}

/// Suppose that a merge dropped the larger dot of two siblings with the same op id. A ⊔ B would drop d2, and
/// merging A', which overwrites d1, would leave {d3}, whereas A ⊔ (B ⊔ A') would leave {d2, d3}. The record
/// therefore keeps both siblings, and the duplicate is dropped on read.
#[test]
fn retries_are_deduplicated_on_read_to_keep_merge_associative() {
    let (d1, d2, d3) = (dot(1, 1), dot(2, 1), dot(1, 2));
    let a = write(&[], d1, operation(7, "x"));
    let b = write(&[], d2, operation(7, "x"));
    let a_overwritten = write(&[d1], d3, value("y"));

    let left = merged(&merged(&a, &b), &a_overwritten);
    let right = merged(&a, &merged(&b, &a_overwritten));
    assert_eq!(left, right);
    assert_eq!(left.siblings().keys().copied().collect::<Vec<_>>(), [d3, d2]);

    assert_eq!(live(&merged(&a, &b)), [(d1, b"x".as_slice())]);
    assert_eq!(live(&left), [(d3, b"y".as_slice()), (d2, b"x".as_slice())]);

    // The rejected alternative is not associative on the same three states.
    let collapse = |state: &KeyState| {
        let live: Vec<Dot> = state.live(0).into_iter().map(|(dot, _)| dot).collect();
        let mut siblings = state.siblings().clone();
        siblings.retain(|dot, _| live.contains(dot));
        KeyState::from_parts(state.seen().clone(), siblings)
    };
    let rejected = |a: &KeyState, b: &KeyState| collapse(&merged(a, b));
    assert_ne!(
        rejected(&rejected(&a, &b), &a_overwritten),
        rejected(&a, &rejected(&b, &a_overwritten))
    );
}

#[test]
fn same_op_id_with_different_values_keeps_both_siblings() {
    let state = merged(
        &write(&[], dot(1, 1), operation(7, "x")),
        &write(&[], dot(2, 1), operation(7, "y")),
    );
    assert_eq!(live(&state).len(), 2);
}

#[test]
fn equal_values_without_an_op_id_are_two_writes() {
    let state = merged(
        &write(&[], dot(1, 1), value("x")),
        &write(&[], dot(2, 1), value("x")),
    );
    assert_eq!(live(&state).len(), 2);
}

/// The value is kept, and the tombstone flags the concurrent delete.
#[test]
fn a_tombstone_beside_a_value_is_a_concurrent_delete() {
    let first = write(&[], dot(1, 1), value("x"));
    let deleted = merged(&first, &write(&[dot(1, 1)], dot(2, 1), tombstone()));
    assert!(deleted.is_deleted(0) && deleted.has_tombstone() && live(&deleted).is_empty());

    let concurrent_put = write(&[dot(1, 1)], dot(3, 1), value("y"));
    let both = merged(&deleted, &concurrent_put);
    assert!(!both.is_deleted(0) && both.has_tombstone());
    assert_eq!(live(&both), [(dot(3, 1), b"y".as_slice())]);
}

/// An expired value counts as deleted on every replica, and the digest that replicas compare does not change.
#[test]
fn an_expired_value_reads_as_deleted_and_changes_no_digest() {
    let expiring = Sibling {
        expires_at_ms: Some(1_000),
        ..value("x")
    };
    let state = write(&[], dot(1, 1), expiring);
    let digest = state.digest();
    assert!(!state.is_deleted(999) && state.live(999).len() == 1 && !state.is_collectable(999));
    assert!(state.is_deleted(1_000) && state.live(1_000).is_empty() && state.is_collectable(1_000));
    assert_eq!(
        (state.lww_winner(999).is_some(), state.lww_winner(1_000)),
        (true, None)
    );
    assert!(!state.has_tombstone());
    assert_eq!(KeyState::decode(state.encode()).unwrap().digest(), digest);

    let both = merged(&state, &write(&[], dot(2, 1), value("stays")));
    assert_eq!(live(&both), [(dot(1, 1), b"x".as_slice()), (dot(2, 1), b"stays")]);
    assert_eq!(both.live(1_000).len(), 1);
    assert!(!both.is_collectable(1_000));
}

#[test]
fn merge_returns_whether_the_state_changed() {
    let old = write(&[], dot(1, 1), value("x"));
    let new = write(&[dot(1, 1)], dot(1, 2), value("y"));
    let mut state = old.clone();
    assert!(!state.merge(&old));
    assert!(state.merge(&new));
    assert!(!state.merge(&new));
    assert!(!state.merge(&old), "an ancestor changes nothing");
    assert!(!state.merge(&KeyState::new()));
    assert_eq!(state, new);
}

#[test]
fn merge_converges_when_two_values_share_a_dot() {
    let (a, b) = (
        write(&[], dot(1, 1), value("a")),
        write(&[], dot(1, 1), value("b")),
    );
    assert_eq!(merged(&a, &b), merged(&b, &a));
    assert_eq!(live(&merged(&a, &b)), [(dot(1, 1), b"b".as_slice())]);
}

#[test]
fn stripping_values_preserves_dots_and_liveness() {
    let state = merged(
        &write(&[], dot(1, 1), value("x")),
        &write(&[], dot(2, 1), tombstone()),
    );
    let stripped = state.without_values();
    assert_eq!(stripped.seen(), state.seen());
    assert!(!stripped.is_deleted(0) && stripped.has_tombstone());
    assert_eq!(live(&stripped), [(dot(1, 1), b"".as_slice())]);
}

#[test]
fn decoding_values_is_zero_copy() {
    let bytes = write(&[], dot(1, 1), value("a value that is not copied")).encode();
    let decoded = KeyState::decode(bytes.clone()).unwrap();
    let value = decoded.siblings()[&dot(1, 1)].value().unwrap().as_ptr_range();
    assert!(bytes.as_ptr_range().start <= value.start && value.end <= bytes.as_ptr_range().end);
}

/// Covers every pair of states of three dots, each of which is unseen, live or superseded.
#[test]
fn merge_takes_the_later_stage_of_each_dot_and_leaves_clones_unchanged() {
    let (unseen, live) = (0, 1);
    let state_of = |stages: [u8; 3]| {
        let dots = [dot(1, 1), dot(1, 2), dot(2, 1)].into_iter().zip(stages);
        let seen = dots.clone().filter(|(_, stage)| *stage != unseen);
        let siblings = dots.filter(|(_, stage)| *stage == live);
        KeyState::from_parts(
            seen.map(|(dot, _)| dot).collect(),
            siblings.map(|(dot, _)| (dot, value("v"))).collect(),
        )
    };
    let all_stages = || (0..27).map(|number| [number % 3, number / 3 % 3, number / 9]);
    for left in all_stages() {
        for right in all_stages() {
            let later = [0, 1, 2].map(|index| left[index].max(right[index]));
            let (original, incoming) = (state_of(left), state_of(right));
            let mut state = original.clone();
            assert_eq!(state.merge(&incoming), later != left, "{left:?} {right:?}");
            assert_eq!(state, state_of(later), "{left:?} {right:?}");
            state.merge(&write(&[], dot(3, 1), value("concurrent")));
            assert_eq!((original, incoming), (state_of(left), state_of(right)));
        }
    }
}
