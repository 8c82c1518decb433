//! Vector clock truncation: selects the entries of retired actors that can be dropped. Paper: §4.4.

use std::collections::{BTreeMap, BTreeSet};

use super::dot::Actor;
use super::head::CONDITIONAL_INCARNATION;
use super::state::KeyState;

/// Returns a copy of the record whose vector clock is truncated to `threshold` actors, or as close to it as
/// the droppable actors allow. Returns `None` if the clock is short enough or no actor can be dropped.
///
/// An actor can be dropped if it has no sibling in the record and will never write again: either `is_retired`
/// reports that its incarnation has ended, or the record contains a later epoch of the same incarnation.
/// Lower epochs are dropped first, then smaller incarnations. The paper drops the oldest entry first, but
/// these clocks have no timestamps.
///
/// The result is only a proposal, and equal records yield equal proposals. A replica that has dropped a dot
/// treats that dot's value as new if it arrives again. The record is therefore replaced on all primaries at
/// once, by the two-phase protocol of tombstone garbage collection. Truncating in a merge would never
/// converge, because an untruncated replica would restore the dots. If an overwritten value still survives
/// somewhere, it reappears as an extra sibling; no acknowledged write is lost.
pub fn truncated(state: &KeyState, threshold: usize, is_retired: &dyn Fn(Actor) -> bool) -> Option<KeyState> {
    let excess = state.seen().actors().count().checked_sub(threshold)?;
    // The base and the heads still store the versions that only another head has superseded.
    let parts = state.heads().iter().map(|head| &head.write).chain([state.base()]);
    let stored = parts.flat_map(|part| part.siblings().keys());
    let live: BTreeSet<Actor> = stored.map(|dot| dot.actor).collect();
    let latest: BTreeMap<u64, u64> = state
        .seen()
        .actors()
        .map(|actor| (actor.incarnation, actor.epoch))
        .collect();
    let superseded = |actor: &Actor| {
        latest
            .get(&actor.incarnation)
            .is_some_and(|epoch| actor.epoch < *epoch)
    };
    let mut droppable: Vec<Actor> = state
        .seen()
        .actors()
        .filter(|actor| actor.incarnation != CONDITIONAL_INCARNATION)
        .filter(|actor| !live.contains(actor) && (superseded(actor) || is_retired(*actor)))
        .collect();
    droppable.sort_unstable_by_key(|actor| (actor.epoch, actor.incarnation));
    droppable.truncate(excess);
    if droppable.is_empty() {
        return None;
    }
    Some(state.without_actors(&droppable.into_iter().collect()))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::version::{Content, Dot, Seen, Sibling, Stamp};

    fn dot(incarnation: u64, epoch: u64, counter: u64) -> Dot {
        Dot {
            actor: Actor { incarnation, epoch },
            counter,
        }
    }

    fn value(bytes: &'static str) -> Sibling {
        Sibling {
            stamp: Stamp(0),
            expires_at_ms: None,
            op_id: None,
            content: Content::Value(Bytes::from_static(bytes.as_bytes())),
            has_own_expiry: false,
        }
    }

    /// Returns the state after `nodes` nodes have each written once, each superseding the previous write.
    fn chain(nodes: u64) -> KeyState {
        let mut state = KeyState::new();
        for node in 1..=nodes {
            state.merge(&KeyState::from_write(
                &state.seen().clone(),
                dot(node, 0, 1),
                value("v"),
            ));
        }
        state
    }

    fn actors(state: &KeyState) -> Vec<u64> {
        state.seen().actors().map(|actor| actor.incarnation).collect()
    }

    /// The threshold is 10, with 12 retired actors plus the actor of the live value.
    #[test]
    fn truncation_drops_retired_actors_down_to_the_threshold() {
        let state = chain(13);
        let short = truncated(&state, 10, &|_| true).unwrap();
        assert_eq!(actors(&short), (4..=13).collect::<Vec<_>>());
        assert_eq!(short.siblings(), state.siblings());
        assert_eq!(truncated(&short, 10, &|_| true), None, "short enough");
        assert_eq!(KeyState::decode(short.encode()), Ok(short));
    }

    #[test]
    fn truncation_keeps_active_actors_and_actors_with_siblings() {
        let state = chain(13);
        assert_eq!(truncated(&state, 10, &|_| false), None);
        let some = truncated(&state, 10, &|actor| actor.incarnation == 7).unwrap();
        assert_eq!(actors(&some), (1..=13).filter(|n| *n != 7).collect::<Vec<_>>());
        assert_eq!(actors(&truncated(&state, 0, &|_| true).unwrap()), [13]);
    }

    #[test]
    fn earlier_epoch_of_the_same_incarnation_is_implicitly_retired() {
        let mut state = KeyState::new();
        for epoch in [3, 5, 9] {
            let seen: Seen = state.seen().clone();
            state.merge(&KeyState::from_write(&seen, dot(1, epoch, 1), value("v")));
        }
        let seen: Seen = state.seen().clone();
        state.merge(&KeyState::from_write(&seen, dot(2, 0, 1), value("w")));
        let short = truncated(&state, 1, &|_| false).unwrap();
        let remaining: Vec<Actor> = short.seen().actors().collect();
        assert_eq!(remaining, [dot(1, 9, 1).actor, dot(2, 0, 1).actor]);
    }

    /// Truncation cannot be part of a merge, because an untruncated replica restores the dots. It is still
    /// safe: a returning ancestor is only an extra sibling, and the live value is kept.
    #[test]
    fn truncated_ancestor_reappears_as_sibling_of_the_live_value() {
        let state = chain(3);
        let mut short = truncated(&state, 1, &|_| true).unwrap();
        short.merge(&KeyState::from_write(
            &Seen::new(),
            dot(1, 0, 1),
            value("overwritten"),
        ));
        assert_eq!(short.siblings().len(), 2);
        assert!(short.siblings().contains_key(&dot(3, 0, 1)));
        short.merge(&state);
        assert_eq!(short, state);
    }
}
