//! The condition of a conditional write: it holds only if the key has no value that the client has not seen.
//!
//! Unconditional writes are not blocked. A write that arrives between the read and the conditional write is
//! concurrent with the conditional write, whose context covers only the versions that were read. Both values
//! are kept, or, where only one value can win, the unconditional write wins: see [`stamp`].

use bytes::Bytes;

use crate::bucket::Conflict;
use crate::crdt;
use crate::quorum::Quorum;
use crate::types::OpId;
use crate::version::{CONDITIONAL_INCARNATION, Dot, KeyState, STAMP_AHEAD_MS_MAX, Seen, Stamp};
use crate::visibility::{self, VisibleRecord};

/// The parts of a conditional write that are needed to evaluate its condition.
#[derive(Debug, Clone, Copy)]
pub struct ConditionalWrite<'a> {
    /// The bucket's conflict resolution strategy.
    pub conflict: Conflict,
    /// The versions that the client expects to replace. Empty if the key must have no value.
    pub context: &'a Seen,
    /// True if the conditional write's causal context comes from a read that found no value, or from a
    /// delete; see [`Context::encode_absent`](crate::version::Context::encode_absent).
    pub expects_absent: bool,
    /// True if any value satisfies the condition, as with `If-Match: *`, unless a delete has overtaken it.
    /// `context` is then empty.
    pub expects_present: bool,
    /// The client's idempotency key.
    pub op_id: Option<OpId>,
    /// The plain value to write. `None` for an operation on the bucket's CRDT.
    pub value: Option<&'a Bytes>,
}

/// The result of evaluating a conditional write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConditionVerdict {
    /// The condition holds. The write supersedes these versions (dots): the client's context, plus deleted
    /// and expired versions.
    Write(Seen),
    /// The write is a retry, and an earlier attempt with this dot has already succeeded.
    Duplicate(Dot),
    /// The write's condition does not hold: the key's state differs from the one that the client read.
    Reject,
}

/// Returns the read quorum and the write quorum of a conditional write. The read overlaps, on a primary,
/// every write acknowledged under the bucket's quorum and every conditional write. Fallbacks alone therefore
/// satisfy neither quorum.
pub fn quorums(bucket: &Quorum, requested: &Quorum) -> (Quorum, Quorum) {
    let n = bucket.n;
    let read_count = bucket.not_found_quorum().max(n / 2 + 1);
    let write_count = n - read_count + 1;
    let read = Quorum {
        r: read_count,
        pr: read_count,
        w: write_count,
        ..*bucket
    };
    let write = Quorum {
        w: requested.w.max(write_count),
        pw: requested.pw.max(write_count),
        ..*requested
    };
    (read, write)
}

/// Returns the timestamp of a conditional write. `before_read` is the clock's value from before the write's
/// read phase.
///
/// Where the larger timestamp wins, the result is backdated by the maximum tolerated clock skew. A concurrent
/// put that the read missed then always wins, whichever node coordinated it.
pub fn stamp(conflict: Conflict, before_read: Stamp) -> Stamp {
    match conflict {
        Conflict::Siblings => before_read,
        _ => Stamp::from_ms(before_read.ms().saturating_sub(STAMP_AHEAD_MS_MAX)),
    }
}

/// Decides a conditional write from `record`, the merged record of the primaries that were read. `wall_ms` is
/// the current time in Unix milliseconds, and determines which values have expired.
///
/// An empty context requires that the key has no live value. Any other context must cover every sibling,
/// tombstones included. A client that read a value is also rejected once that value has expired or its
/// tombstone has been garbage-collected, so a conditional write never revives a key.
pub fn evaluate(write: &ConditionalWrite<'_>, record: Option<&KeyState>, wall_ms: u64) -> ConditionVerdict {
    let Some(record) = record.filter(|record| !record.siblings().is_empty()) else {
        return if !write.expects_present && (write.context.is_empty() || write.expects_absent) {
            ConditionVerdict::Write(write.context.clone())
        } else {
            ConditionVerdict::Reject
        };
    };
    if let Some(dot) = find_earlier_attempt(write, record, wall_ms) {
        return ConditionVerdict::Duplicate(dot);
    }
    let visible = visibility::visible_record(write.conflict, record, wall_ms);
    let can_replace = match &visible {
        Some(visible) if write.expects_present => !is_overtaken_by_delete(visible, record),
        None if write.expects_present => false,
        None if write.context.is_empty() => true,
        Some(_) if write.context.is_empty() => false,
        // The value has expired. Contexts from earlier releases are not marked as absent, so a record that has
        // only tombstones falls through: a client whose context covers them saw no value.
        None if !write.expects_absent && visibility::visible_record(write.conflict, record, 0).is_some() => {
            false
        }
        // Skip siblings that a get does not return (values of the bucket's former data type), because no
        // context can cover them.
        visible => {
            let is_visible = |dot: &Dot| {
                visible
                    .as_ref()
                    .is_none_or(|visible| visible.context.contains(dot))
            };
            let mut visible_dots = record.siblings().keys().filter(|dot| is_visible(dot));
            visible_dots.all(|dot| write.context.contains(dot))
                && (visible.is_none() || !has_seen_lost_proposal(write.context, record))
        }
    };
    if !can_replace {
        return ConditionVerdict::Reject;
    }
    let mut superseded = visible.map_or_else(|| record.context_seen(), |visible| visible.context);
    superseded.union(write.context);
    ConditionVerdict::Write(superseded)
}

/// Returns true if a delete was concurrent with the visible values, and all of them are from conditional writes,
/// such as a session's renewal that overlapped the logout. The delete then counts as the later write.
fn is_overtaken_by_delete(visible: &VisibleRecord<'_>, record: &KeyState) -> bool {
    let is_conditional = |(dot, _): &(Dot, _)| dot.actor.incarnation == CONDITIONAL_INCARNATION;
    visible.typed.is_none() && record.has_tombstone() && visible.plain.iter().all(is_conditional)
}

/// Returns true if `context` comes from an ordinary get of a conditional write that has not taken effect.
/// Such a context covers the current version, but the client has read another value.
fn has_seen_lost_proposal(context: &Seen, record: &KeyState) -> bool {
    context.actors().any(|actor| {
        actor.incarnation == CONDITIONAL_INCARNATION
            && context.counter_max(actor) > record.seen().counter_max(actor)
    })
}

/// Returns the dot of an earlier attempt of the same operation, if `record` contains one. An attempt that the
/// context covers is ignored: the client has seen that version and intends to replace it.
fn find_earlier_attempt(write: &ConditionalWrite<'_>, record: &KeyState, wall_ms: u64) -> Option<Dot> {
    let op_id = write.op_id?;
    let dot = match (write.value, write.conflict.data_type()) {
        (Some(value), _) => {
            let is_same_write = |(_, sibling): &(&Dot, &crate::version::Sibling)| {
                sibling.op_id == Some(op_id) && sibling.value() == Some(value)
            };
            record.siblings().iter().find(is_same_write).map(|(dot, _)| *dot)
        }
        (None, Some(data_type)) => crdt::resolve(data_type, record, wall_ms).find_write(&op_id),
        (None, None) => None,
    };
    dot.filter(|dot| !write.context.contains(dot))
}

#[cfg(test)]
mod tests;
