//! Proptest strategies that draw from a small domain, so that collisions are common.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamo_core::version::{
    Actor, Content, Dot, Head, KeyState, Receipt, Revision, Seen, Sibling, Stamp, WriteId,
};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

/// Returns a proptest configuration with a fixed seed. A full run uses `cases` cases, a regular run a quarter
/// of them.
pub(crate) fn config(cases: u32) -> Config {
    let seed = std::env::var("DYNAMO_TEST_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok());
    Config {
        cases: dynamo_history::case_count(cases.into(), (cases / 4).into()) as u32,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(seed.unwrap_or(0xd1_4a30)),
        ..Config::default()
    }
}

pub(crate) fn actor() -> impl Strategy<Value = Actor> {
    (0..2u64, 0..2u64).prop_map(|(incarnation, epoch)| Actor { incarnation, epoch })
}

pub(crate) fn dot() -> impl Strategy<Value = Dot> {
    (actor(), 1..=6u64).prop_map(|(actor, counter)| Dot { actor, counter })
}

pub(crate) fn dots() -> impl Strategy<Value = Vec<Dot>> {
    prop::collection::vec(dot(), 0..16)
}

pub(crate) fn seen() -> impl Strategy<Value = Seen> {
    dots().prop_map(Seen::from_iter)
}

/// Generates dot sets with numbers across the full range of the format.
pub(crate) fn wide_seen() -> impl Strategy<Value = Seen> {
    let counter = prop_oneof![1..=9u64, 1..=1_000_000u64, (1 << 48) - 9..=(1u64 << 48) - 1];
    let wide = (any::<u64>(), any::<u64>()).prop_map(|(incarnation, epoch)| Actor { incarnation, epoch });
    let dot = (prop_oneof![actor(), wide], counter).prop_map(|(actor, counter)| Dot { actor, counter });
    prop::collection::vec(dot, 0..12).prop_map(Seen::from_iter)
}

pub(crate) fn content() -> impl Strategy<Value = Content> {
    let value = prop_oneof![
        Just(Vec::new()),
        Just(b"x".to_vec()),
        prop::collection::vec(any::<u8>(), 0..40)
    ];
    prop_oneof![
        Just(Content::Tombstone),
        value.prop_map(|value| Content::Value(Bytes::from(value)))
    ]
}

pub(crate) fn sibling() -> impl Strategy<Value = Sibling> {
    let op_id = prop::option::of((0..3u8).prop_map(|id| [id; 16]));
    (
        any::<(u64, bool)>(),
        prop::option::of(any::<u64>()),
        op_id,
        content(),
    )
        .prop_map(
            |((stamp, has_own_expiry), expires_at_ms, op_id, content)| Sibling {
                stamp: Stamp(stamp),
                expires_at_ms,
                op_id,
                content,
                has_own_expiry,
            },
        )
}

/// Returns the sibling for `dot`. Equal dots always give equal siblings.
pub(crate) fn sibling_for(dot: Dot) -> Sibling {
    let content = match dot.counter % 4 {
        0 => Content::Tombstone,
        _ => Content::Value(Bytes::from(dot.to_string())),
    };
    let op_id = (dot.counter.is_multiple_of(3)).then_some([1; 16]);
    Sibling {
        stamp: Stamp(dot.counter),
        expires_at_ms: None,
        op_id,
        content,
        has_own_expiry: false,
    }
}

/// Builds a state that has seen `dead` and holds `siblings`. Without siblings, a `dead` set of exactly one
/// dot cannot be built.
pub(crate) fn state_of(dead: &Seen, siblings: &BTreeMap<Dot, Sibling>) -> KeyState {
    let mut state = KeyState::new();
    for (dot, sibling) in siblings {
        // Merged separately, because a write's context must not contain its own dot.
        state.merge(&KeyState::from_write(&Seen::new(), *dot, sibling.clone()));
    }
    let dead: Vec<Dot> = all_dots(dead)
        .into_iter()
        .filter(|dot| !siblings.contains_key(dot))
        .collect();
    match siblings.iter().next() {
        Some((dot, sibling)) => {
            state.merge(&KeyState::from_write(
                &Seen::from_iter(dead),
                *dot,
                sibling.clone(),
            ));
        }
        None => {
            // Two writes supersede each other, which forged contexts make possible.
            if let [first, .., last] = dead.as_slice() {
                for (own, other) in [(*first, *last), (*last, *first)] {
                    let rest = dead.iter().copied().filter(|dot| *dot != own).chain([other]);
                    state.merge(&KeyState::from_write(&rest.collect(), own, sibling_for(own)));
                }
            }
        }
    }
    state
}

/// Generates states in which each dot always identifies the same write, as in a healthy cluster.
pub(crate) fn state() -> impl Strategy<Value = KeyState> {
    (dots(), dots()).prop_map(|(dead, live)| {
        let live = live
            .into_iter()
            .take(5)
            .map(|dot| (dot, sibling_for(dot)))
            .collect();
        state_of(&Seen::from_iter(dead), &live)
    })
}

/// Generates states in which a dot may have any value, as after corruption, with numbers across the full
/// range of the format.
pub(crate) fn any_state() -> impl Strategy<Value = KeyState> {
    let dead =
        prop_oneof![seen(), wide_seen()].prop_filter("few enough dots", |seen| seen.entries().len() < 20);
    (dead, prop::collection::btree_map(dot(), sibling(), 0..5))
        .prop_map(|(dead, siblings)| state_of(&dead, &siblings))
}

/// Generates records of which most have heads, of up to three regions. Heads often have equal revisions.
pub(crate) fn state_with_head() -> impl Strategy<Value = KeyState> {
    let receipts = || {
        let receipt =
            (any::<u64>(), prop::option::of(dot())).prop_map(|(id, dot)| Receipt { id: WriteId(id), dot });
        prop::collection::vec(receipt, 0..3)
    };
    let head = (0..3u64, 1..3u32, 1..3u16, state(), receipts(), receipts()).prop_map(
        |(region, round, sequence, write, pending, confirmed)| Head {
            region,
            revision: Revision { round, sequence },
            write,
            pending,
            confirmed,
        },
    );
    (state(), prop::collection::vec(head, 0..4)).prop_map(|(base, heads)| {
        heads
            .into_iter()
            .fold(base, |record, head| record.with_head(head))
    })
}

/// Returns the dots of `seen`. For a long run of counters, returns only its first and last dot.
pub(crate) fn all_dots(seen: &Seen) -> Vec<Dot> {
    let mut dots = Vec::new();
    for entry in seen.entries() {
        let vector = (entry.counter > 0).then_some((1, entry.counter));
        let beyond = entry.beyond.iter().map(|run| (run.first, run.last));
        for (first, last) in vector.into_iter().chain(beyond) {
            let counters = if last - first < 100 {
                (first..=last).collect()
            } else {
                vec![first, last]
            };
            dots.extend(counters.into_iter().map(|counter| Dot {
                actor: entry.actor,
                counter,
            }));
        }
    }
    dots
}

pub(crate) fn merged(a: &KeyState, b: &KeyState) -> KeyState {
    let mut merged = a.clone();
    merged.merge(b);
    merged
}
