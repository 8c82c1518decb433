//! Property tests of merge, the single operation that replicas apply (paper §4.4).

use bytes::Bytes;
use dynamo_core::replica::{self, EpochAllocator, Update};
use dynamo_core::types::Incarnation;
use dynamo_core::version::{Content, Dot, KeyState, Seen, Stamp};
use proptest::prelude::*;

use super::strategies::{any_state, config, content, merged, seen, state, state_with_head};

fn dots(state: &KeyState) -> Vec<Dot> {
    state.siblings().keys().copied().collect()
}

/// Coordinates a put on a node that has not coordinated any write before.
fn put(stored: &KeyState, context: Seen, content: Content) -> replica::NewVersion {
    let mut epochs = EpochAllocator::new(
        Incarnation {
            generation: 1,
            id: 77,
        },
        0,
    );
    let update = Update {
        content,
        context,
        op_id: None,
        stamp: Stamp(1),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    };
    replica::create_version(
        Some(stored),
        None,
        &mut epochs,
        update,
        replica::SiblingCaps::NONE,
    )
    .unwrap()
}

proptest! {
    #![proptest_config(config(15_000))]

    #[test]
    fn records_with_heads_obey_the_merge_laws_and_round_trip(
        a in state_with_head(),
        b in state_with_head(),
        c in state_with_head(),
    ) {
        prop_assert_eq!(&merged(&a, &a), &a);
        prop_assert_eq!(&merged(&a, &b), &merged(&b, &a));
        let left = merged(&merged(&a, &b), &c);
        prop_assert_eq!(&left, &merged(&a, &merged(&b, &c)));
        prop_assert_eq!(a.clone().merge(&b), merged(&a, &b) != a, "reports a change");
        prop_assert_eq!(KeyState::decode(left.encode()), Ok(left));
    }

    #[test]
    fn merge_is_idempotent_commutative_and_associative(a in any_state(), b in any_state(), c in any_state()) {
        prop_assert_eq!(&merged(&a, &a), &a);
        prop_assert_eq!(&merged(&a, &b), &merged(&b, &a));
        let (left, right) = (merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        prop_assert_eq!(left.encode(), right.encode(), "byte for byte");
        prop_assert_eq!(left, right);
        prop_assert_eq!(merged(&a, &KeyState::new()), a);
    }

    /// Uses states from a healthy cluster, where each dot identifies one write. A merge reports a change
    /// exactly if there is one, and merging the same state again is a no-op.
    #[test]
    fn merge_is_monotonic(a in state(), b in state(), c in state()) {
        let mut both = a.clone();
        prop_assert_eq!(both.merge(&b), both != a);
        prop_assert_eq!(merged(&both, &c), merged(&a, &merged(&b, &c)));
        prop_assert!(!both.clone().merge(&a) && !both.clone().merge(&b));
        prop_assert!(both.seen().descends(a.seen()) && both.seen().descends(b.seen()));
        for dot in both.siblings().keys() {
            prop_assert!(both.seen().contains(dot));
            let known_dead = |state: &KeyState| state.seen().contains(dot) && !state.siblings().contains_key(dot);
            prop_assert!(!known_dead(&a) && !known_dead(&b), "{} was superseded", dot);
        }
    }

    /// A put supersedes exactly the siblings that its context covers, on the coordinator and on every replica
    /// that receives its delta. Sending the delta is equivalent to sending the full record.
    #[test]
    fn a_put_supersedes_exactly_what_its_context_covers(
        here in state(), there in state(), context in seen(), content in content(),
    ) {
        let done = put(&here, context.clone(), content);
        let expect = |before: &KeyState| -> Vec<Dot> {
            let mut dots: Vec<Dot> = dots(before).into_iter().filter(|dot| !context.contains(dot)).collect();
            dots.push(done.dot);
            dots
        };
        prop_assert_eq!(dots(&done.state), expect(&here));
        prop_assert_eq!(dots(&merged(&there, &done.delta)), expect(&there));
        prop_assert_eq!(merged(&here, &done.delta), done.state.clone());
        prop_assert_eq!(
            merged(&merged(&there, &here), &done.delta), merged(&there, &done.state), "delta or record"
        );
        let mut known = here.seen().clone();
        known.union(&context);
        prop_assert!(known.insert(done.dot), "the dot is new");
        prop_assert_eq!(done.state.seen(), &known);
    }

    /// A read returns every unexpired value, with retries deduplicated, and a context that covers them all.
    /// Neither the encoding nor the digest depends on the current time.
    #[test]
    fn read_returns_each_live_value_once_with_a_context_covering_all(state in any_state(), wall_ms in any::<u64>()) {
        let live = state.live(wall_ms);
        let shown = |sibling| live.iter().any(|(_, other)| *other == sibling || other.is_same_operation(sibling));
        for sibling in state.siblings().values() {
            let expired = sibling.expires_at_ms.is_some_and(|at| at <= wall_ms);
            prop_assert!(shown(sibling) || sibling.content == Content::Tombstone || expired);
        }
        for (index, (_, sibling)) in live.iter().enumerate() {
            prop_assert!(sibling.expires_at_ms.is_none_or(|at| at > wall_ms) && sibling.value().is_some());
            prop_assert!(live[..index].iter().all(|(_, earlier)| !earlier.is_same_operation(sibling)));
        }
        prop_assert_eq!(state.is_deleted(wall_ms), live.is_empty());
        prop_assert_eq!(state.is_collectable(wall_ms), live.is_empty());
        let done = put(&state, state.context_seen(), Content::Value(Bytes::from_static(b"resolved")));
        prop_assert_eq!(dots(&done.state), [done.dot]);
    }

    /// Replicas that have received the same writes, in any order, pick the same last-write-wins winner. No
    /// sibling is newer than the winner.
    #[test]
    fn lww_winner_is_independent_of_merge_order(a in any_state(), b in any_state(), wall_ms in any::<u64>()) {
        let (left, right) = (merged(&a, &b), merged(&b, &a));
        let winner = left.lww_winner(wall_ms);
        prop_assert_eq!(winner, right.lww_winner(wall_ms));
        let last = left.siblings().iter().map(|(dot, sibling)| (sibling.stamp, *dot)).max();
        match winner {
            Some((dot, sibling)) => {
                prop_assert_eq!(Some((sibling.stamp, dot)), last);
                prop_assert!(sibling.is_live(wall_ms));
            }
            None => prop_assert!(last.is_none_or(|(_, dot)| !left.siblings()[&dot].is_live(wall_ms))),
        }
    }

    #[test]
    fn record_encoding_round_trips_and_is_canonical(state in any_state(), other in any_state()) {
        let bytes = state.encode();
        let decoded = KeyState::decode(bytes.clone());
        prop_assert_eq!(decoded.as_ref(), Ok(&state));
        prop_assert_eq!(decoded.map(|state| state.encode()), Ok(bytes.clone()));
        prop_assert_eq!(state == other, bytes == other.encode());
        prop_assert_eq!(state == other, state.digest() == other.digest());
    }
}
