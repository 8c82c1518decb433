//! Computes the client-visible view of a record. Each value is returned as the type that it was written as,
//! regardless of the bucket's current policy.
//!
//! Nearly every record holds only values of its bucket's type: plain bytes, or one CRDT. A record can hold
//! other types if the policy has changed, or if administrators set different policies on the two sides of a
//! network partition. A policy only controls future writes and never removes a value.

use std::collections::BTreeMap;

use crate::bucket::Conflict;
use crate::crdt::{self, DataType, Value, ValueView};
use crate::version::{Dot, KeyState, Seen, Sibling};

/// The client-visible view of a record that has a live value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VisibleRecord<'a> {
    /// The record's visible values that are plain bytes rather than CRDTs, ordered by their write ids (dots).
    pub plain: Vec<(Dot, &'a Sibling)>,
    /// The merged CRDT value, preferably of the bucket's data type. If the record has values of several data
    /// types, only one type is returned at a time.
    pub typed: Option<ValueView>,
    /// The expiry of the record's CRDT value, in Unix milliseconds. `None` if it never expires.
    pub typed_expires_at_ms: Option<u64>,
    /// The reader's causal context. It covers every returned value, and no live value that is withheld.
    pub context: Seen,
}

/// The merge of a record's live siblings of one CRDT type.
struct MergedSiblings {
    value: Value,
    dots: Seen,
    expires_ms: u64,
}

/// Returns the values and context that a client reads from `state` at the current time `wall_ms`, or `None`
/// if the key is not found. In a last-write-wins bucket, only the winning value is returned.
pub fn visible_record(conflict: Conflict, state: &KeyState, wall_ms: u64) -> Option<VisibleRecord<'_>> {
    let mut context = state.context_seen();
    let scan = |data_type| crdt::resolve(data_type, state, wall_ms).scan_sole_value();
    if let Some((view, seen)) = conflict.data_type().and_then(scan) {
        context.union(&seen);
        let live = state.live(wall_ms).into_iter();
        let expiries: Option<Vec<u64>> = live.map(|(_, sibling)| sibling.expires_at_ms).collect();
        let expires_ms = expiries.and_then(|expiries| expiries.into_iter().max());
        return Some(VisibleRecord {
            plain: Vec::new(),
            typed: Some(view),
            typed_expires_at_ms: expires_ms.filter(|expires_ms| *expires_ms < u64::MAX),
            context,
        });
    }
    let mut plain = Vec::new();
    let mut typed: BTreeMap<DataType, MergedSiblings> = BTreeMap::new();
    for (dot, sibling) in state.live(wall_ms) {
        let Some(value) = Value::from_sibling(sibling) else {
            plain.push((dot, sibling));
            continue;
        };
        let data_type = value.data_type();
        let merged = typed.entry(data_type).or_insert_with(|| MergedSiblings {
            value: Value::new(data_type),
            dots: Seen::new(),
            expires_ms: 0,
        });
        merged.value.absorb(value);
        merged.dots.insert(dot);
        // The merged value expires with its last sibling.
        merged.expires_ms = merged.expires_ms.max(sibling.expires_at_ms.unwrap_or(u64::MAX));
    }
    let chosen_type = if conflict == Conflict::Lww {
        let (last, sibling) = state.lww_winner(wall_ms)?;
        plain = vec![(last, sibling)];
        let data_type = typed.iter().find(|(_, merged)| merged.dots.contains(&last));
        let data_type = data_type.map(|(data_type, _)| *data_type);
        if data_type.is_some() {
            plain.clear();
        }
        data_type
    } else {
        let bucket_type = conflict
            .data_type()
            .filter(|bucket_type| typed.contains_key(bucket_type));
        bucket_type.or_else(|| typed.keys().next().copied())
    };
    let mut visible = chosen_type.and_then(|chosen_type| typed.remove(&chosen_type));
    if plain.is_empty() && visible.is_none() {
        return None;
    }
    if let Some(visible) = &mut visible {
        crdt::apply_deletes(&mut visible.value, state);
        context.union(visible.value.seen());
    }
    if conflict != Conflict::Lww {
        for hidden in typed.values() {
            context = context
                .without(&hidden.dots)
                .without(&hidden.value.content_dots());
        }
    }
    Some(VisibleRecord {
        plain,
        typed_expires_at_ms: visible
            .as_ref()
            .map(|visible| visible.expires_ms)
            .filter(|expires_ms| *expires_ms < u64::MAX),
        typed: visible.map(|visible| visible.value.view()),
        context,
    })
}

/// Returns true if any sibling holds a CRDT value. A reader that supports only plain values must not read
/// such a record.
pub fn has_typed(state: &KeyState) -> bool {
    state
        .siblings()
        .values()
        .any(|sibling| Value::from_sibling(sibling).is_some())
}
