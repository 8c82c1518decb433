//! Finds the *late attempts* of puts and deletes: versions that repeat a write which has been overwritten.

use crate::crdt::{compacted_ancestors, deleted_attempts};
use crate::mutant;
use crate::version::{CONDITIONAL_INCARNATION, Content, Dot, KeyState, Seen, Sibling, Stamp, WriteId};

/// Returns the versions in either state that repeat a write which the other state has superseded, so that a
/// merge would keep an overwritten value. `dot_of` looks up a version's write; see
/// [`ReceiptLookup::dot_for`](super::ReceiptLookup::dot_for).
pub fn late_attempts(
    stored: &KeyState,
    incoming: &KeyState,
    dot_of: impl Fn(WriteId, Stamp) -> Option<Dot>,
) -> Seen {
    mutant!("LateAttemptSurvives", return Seen::new());
    let mut late = overwritten_attempts(incoming, stored, |sibling| {
        dot_of(sibling.write_id()?, sibling.stamp)
    });
    for (holder, other) in [(stored, incoming), (incoming, stored)] {
        late.union(&attempts_of_replaced_retries(holder, other));
    }
    if !late.is_empty() || stored.siblings().len() < 2 {
        return late;
    }
    mutant!("StoredAttemptSurvives", return late);
    // Both attempts may have arrived before a write whose coordinator had only one of them. If that write is a
    // proposal that loses, the base still has the other attempt.
    mutant!("AttemptBeatsConditionalWrite", let incoming = incoming.base());
    overwritten_attempts(stored, incoming, |_| None)
}

/// Returns the versions of `holder` that `other` has not seen, although it has superseded another attempt of
/// their write. `logged_dot` returns the dot in a version's receipt.
fn overwritten_attempts(
    holder: &KeyState,
    other: &KeyState,
    logged_dot: impl Fn(&Sibling) -> Option<Dot>,
) -> Seen {
    let is_superseded =
        |state: &KeyState, dot: &Dot| state.seen().contains(dot) && !state.siblings().contains_key(dot);
    let overwritten_dot = |sibling: &Sibling| logged_dot(sibling).filter(|dot| is_superseded(other, dot));
    let is_late = |sibling: &Sibling| {
        let has_overwritten_copy = (holder.siblings().iter())
            .any(|(dot, copy)| is_superseded(other, dot) && copy.is_same_operation(sibling));
        // If both states have superseded the logged attempt, the same rule must not apply to all of `other`.
        let has_successor = |dot: Dot| {
            !is_superseded(holder, &dot)
                || other.siblings().is_empty()
                || other
                    .siblings()
                    .values()
                    .any(|version| overwritten_dot(version).is_none())
        };
        // While another attempt is live, each replica could drop a different one.
        (has_overwritten_copy || overwritten_dot(sibling).is_some_and(has_successor))
            && !other
                .siblings()
                .values()
                .any(|version| version.is_same_operation(sibling))
    };
    let siblings = holder.base().siblings().iter();
    let late = siblings.filter(|(dot, sibling)| !other.seen().contains(dot) && is_late(sibling));
    let late: Vec<(&Dot, &Sibling)> = late.collect();
    if late.is_empty() {
        return Seen::new();
    }
    // If two retried writes have each replaced an attempt of the other, two replicas would drop both writes.
    // That cannot be the case if the late attempts have replaced nothing new. Otherwise, only an attempt that
    // a newer version outlives is dropped.
    let superseded = |state: &KeyState| state.seen().without(&state.siblings().keys().copied().collect());
    let replaces_nothing_new = superseded(other).descends(&superseded(holder));
    let has_newer = |state: &KeyState, attempt: &Sibling| {
        let mut versions = state.siblings().values();
        versions.any(|version| written_at(version) > written_at(attempt) && !is_late(version))
    };
    let is_outlived = |attempt: &Sibling| {
        mutant!("BusyKeyKeepsLateAttempt", return false);
        // The attempt may itself have replaced the write that superseded its logged attempt.
        let may_be_successor = logged_dot(attempt).is_some_and(|dot| is_superseded(holder, &dot));
        has_newer(holder, attempt)
            || ((has_newer(other, attempt) || is_conditional(other)) && !may_be_successor)
    };
    let dropped = late.into_iter();
    let dropped = dropped.filter(|(_, attempt)| replaces_nothing_new || is_outlived(attempt));
    dropped.map(|(dot, _)| *dot).collect()
}

/// Returns the first attempts in `holder` whose retry `other` still has, and a newer write in `holder` has replaced.
/// The coordinator of that write had the first attempt, but knew only the dot of the retry. An attempt that is
/// newer than the replaced one is kept, because it may be the write that replaced it.
fn attempts_of_replaced_retries(holder: &KeyState, other: &KeyState) -> Seen {
    mutant!("AttemptOutlivesItsRetry", return Seen::new());
    let base = holder.base();
    if base.siblings().len() < 2 {
        return Seen::new();
    }
    let unseen = || {
        let versions = base.siblings().iter();
        versions.filter(|(dot, _)| holder.siblings().contains_key(dot) && !other.seen().contains(dot))
    };
    let replaced = (other.siblings().iter())
        .filter(|(dot, _)| base.seen().contains(dot) && !base.siblings().contains_key(dot));
    let mut late = Seen::new();
    for (_, retry) in replaced {
        let is_newer = |version: &Sibling| written_at(version) > written_at(retry);
        if unseen().any(|(_, version)| is_newer(version) && !version.is_same_operation(retry)) {
            let attempts =
                unseen().filter(|(_, version)| version.is_same_operation(retry) && !is_newer(version));
            late.union(&attempts.map(|(dot, _)| *dot).collect());
        }
    }
    late
}

/// Returns true if all versions of `state` come from conditional writes. These are never late attempts, and their
/// stamps are backdated.
fn is_conditional(state: &KeyState) -> bool {
    let mut dots = state.siblings().keys().peekable();
    dots.peek().is_some() && dots.all(|dot| dot.actor.incarnation == CONDITIONAL_INCARNATION)
}

/// Returns the time of a version's write. A [backdated](crate::replica::plan_lww_delete) tombstone has it as
/// its expiry.
pub(super) fn written_at(version: &Sibling) -> Stamp {
    let deleted_ms = version
        .expires_at_ms
        .filter(|_| version.content == Content::Tombstone);
    version.stamp.max(Stamp::from_ms(deleted_ms.unwrap_or(0)))
}

/// Supersedes the [late attempts](late_attempts) in a merged record, those of deleted CRDT updates, and the
/// ancestors of a compacted value, unless they are its only versions. Returns true if the record changed.
pub fn supersede_late_attempts(merged: &mut KeyState, mut late: Seen) -> bool {
    late.union(&deleted_attempts(merged));
    late.union(&compacted_ancestors(merged));
    !late.is_empty()
        && merged.siblings().keys().any(|dot| !late.contains(dot))
        && merged.merge(&KeyState::superseding(late))
}

/// Extends a write's context to the other attempts of the writes that it covers. The client knows only the
/// dot of the attempt that it got a response for.
pub(crate) fn cover_other_attempts(stored: &KeyState, context: &mut Seen) {
    for (dot, sibling) in stored.siblings() {
        let mut others = stored.siblings().iter();
        if !context.contains(dot)
            && others
                .any(|(other_dot, other)| sibling.is_same_operation(other) && context.contains(other_dot))
        {
            context.insert(*dot);
        }
    }
}
