//! What a get shows of a record. Each value is shown as the kind it was written as, whatever the bucket's
//! policy is now.
//!
//! Nearly every record holds only values of its bucket's kind: plain bytes, or one data type. A record can
//! hold other kinds if the policy has changed, or if two administrators set policies on two sides of a split.
//! A policy says how the next write is carried out. It removes no value.

use std::collections::BTreeMap;

use crate::bucket::Conflict;
use crate::crdt::{self, DataType, Value, ValueView};
use crate::version::{Dot, KeyState, Seen, Sibling};

/// What a reader gets of a record that has a live value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VisibleRecord<'a> {
    /// Plain values, by dot.
    pub plain: Vec<(Dot, &'a Sibling)>,
    /// The merged value of a data type: of the bucket's, if the record has one. A record with values of several types
    /// shows one of them at a time.
    pub typed: Option<ValueView>,
    /// Milliseconds since 1970 from which that one counts as deleted; none: never.
    pub typed_expires_at_ms: Option<u64>,
    /// What the reader has seen: all that is shown, and nothing live that is not.
    pub context: Seen,
}

/// All live siblings of one data type.
struct MergedSiblings {
    value: Value,
    dots: Seen,
    ends_ms: u64,
}

/// What a reader at `wall_ms` gets; `None`: the key is not found. Where the last write wins, only that one is shown.
pub fn show(conflict: Conflict, state: &KeyState, wall_ms: u64) -> Option<VisibleRecord<'_>> {
    let mut context = state.context_seen();
    let mut plain = Vec::new();
    let mut typed: BTreeMap<DataType, MergedSiblings> = BTreeMap::new();
    for (dot, sibling) in state.live(wall_ms) {
        let Some(value) = Value::of(sibling) else {
            plain.push((dot, sibling));
            continue;
        };
        let data_type = value.data_type();
        let merged = typed.entry(data_type).or_insert_with(|| MergedSiblings {
            value: Value::new(data_type),
            dots: Seen::new(),
            ends_ms: 0,
        });
        merged.value.merge(&value);
        merged.dots.insert(dot);
        // Something of it is there as long as one of its siblings.
        merged.ends_ms = merged.ends_ms.max(sibling.expires_at_ms.unwrap_or(u64::MAX));
    }
    let chosen = if conflict == Conflict::Lww {
        let (last, sibling) = state.lww_winner(wall_ms)?;
        plain = vec![(last, sibling)];
        let data_type = typed.iter().find(|(_, merged)| merged.dots.contains(&last));
        let data_type = data_type.map(|(data_type, _)| *data_type);
        if data_type.is_some() {
            plain.clear();
        }
        data_type
    } else {
        let own = conflict.data_type().filter(|own| typed.contains_key(own));
        own.or_else(|| typed.keys().next().copied())
    };
    let mut shown = chosen.and_then(|chosen| typed.remove(&chosen));
    if plain.is_empty() && shown.is_none() {
        return None;
    }
    if let Some(shown) = &mut shown {
        crdt::apply_deletes(&mut shown.value, state);
        context.union(shown.value.seen());
    }
    if conflict != Conflict::Lww {
        for hidden in typed.values() {
            context = context.without(&hidden.dots).without(&hidden.value.held());
        }
    }
    Some(VisibleRecord {
        plain,
        typed_expires_at_ms: shown
            .as_ref()
            .map(|shown| shown.ends_ms)
            .filter(|ends_ms| *ends_ms < u64::MAX),
        typed: shown.map(|shown| shown.value.view()),
        context,
    })
}

/// Whether a live value is of a data type. A reader of plain values only must not read such a record.
pub fn has_typed(state: &KeyState) -> bool {
    state
        .siblings()
        .values()
        .any(|sibling| Value::of(sibling).is_some())
}
