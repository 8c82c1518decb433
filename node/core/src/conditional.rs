//! Writes that succeed only if nothing else is there.
//!
//! ```text
//!   one after the other      read a primaries ──▶ judge ──▶ write to N - a + 1 primaries
//!   at one coordinator                              └─────▶ refuse, and show what is there
//! ```
//!
//! All conditional writes of a key are coordinated by the first of its primaries that can be reached. So of several at once
//! one succeeds at most, while nodes agree on who is up. In a split each side may let one through, and both values stay.
//!
//! Other writes are not held back. One that arrives between the look and the write is concurrent with the conditional one,
//! which names nothing that it has not seen. So both stay, or the other one wins where only one can: see [`stamp`].

use bytes::Bytes;

use crate::bucket::Conflict;
use crate::coordinator::Candidates;
use crate::crdt;
use crate::quorum::Quorum;
use crate::reading;
use crate::types::{MemberId, OpId};
use crate::version::{Dot, KeyState, STAMP_AHEAD_MS_MAX, Seen, Stamp};

/// A conditional write, as far as the judgement needs it.
#[derive(Debug, Clone, Copy)]
pub struct ConditionalWrite<'a> {
    /// How the bucket treats concurrent values.
    pub conflict: Conflict,
    /// All that may be there; empty: no value.
    pub context: &'a Seen,
    /// The context comes from a read that found no value, or from a delete; see
    /// [`Context::encode_absent`](crate::version::Context::encode_absent).
    pub expects_absent: bool,
    /// What a retry repeats.
    pub op_id: Option<OpId>,
    /// The plain value that is to be written. None: an operation on a value of the bucket's data type.
    pub value: Option<&'a Bytes>,
}

/// What becomes of a conditional write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConditionVerdict {
    /// Nothing else is there. The write supersedes this: what the client has seen, and what is deleted or has expired.
    Write(Seen),
    /// An earlier attempt has written under this name, or in the value that has it: it has succeeded.
    Repeats(Dot),
    /// Something else is there.
    Refuse,
}

/// The node that coordinates the conditional writes of a key: the first primary that can be reached. Never a
/// fallback, which cannot know what is there.
pub fn coordinator(candidates: &Candidates) -> Option<&MemberId> {
    let first = candidates.primaries.iter().find(|primary| primary.reachable);
    first.map(|first| &first.member)
}

/// The quorum of the look, and that of the write. The look meets every write that was acknowledged by the bucket's own quorum,
/// and every conditional write, on a primary; so neither counts fallbacks alone.
pub fn quorums(bucket: &Quorum, asked: &Quorum) -> (Quorum, Quorum) {
    let n = bucket.n;
    let looked_at = bucket.absence().max(n / 2 + 1);
    let written_to = n - looked_at + 1;
    let look = Quorum {
        r: looked_at,
        pr: looked_at,
        w: written_to,
        ..*bucket
    };
    let write = Quorum {
        w: asked.w.max(written_to),
        pw: asked.pw.max(written_to),
        ..*asked
    };
    (look, write)
}

/// The stamp of a conditional write, from one that was taken before the look. Where the larger stamp wins, it is that much older
/// as clocks may differ: so every put wins that was not seen because it came at the same time, whichever node took it.
pub fn stamp(conflict: Conflict, before: Stamp) -> Stamp {
    match conflict {
        Conflict::Siblings => before,
        _ => Stamp::from_ms(before.ms().saturating_sub(STAMP_AHEAD_MS_MAX)),
    }
}

/// Decides a conditional write from `found`, the merged record of the primaries that were read.
///
/// An empty context requires that the key has no live value. Any other context must cover every sibling,
/// tombstones included. A client that read a value is also refused once that value has expired or its
/// tombstone has been garbage-collected, so a conditional write never revives a key.
pub fn judge(asked: &ConditionalWrite<'_>, found: Option<&KeyState>, wall_ms: u64) -> ConditionVerdict {
    let Some(found) = found.filter(|found| !found.siblings().is_empty()) else {
        return if asked.context.is_empty() || asked.expects_absent {
            ConditionVerdict::Write(asked.context.clone())
        } else {
            ConditionVerdict::Refuse
        };
    };
    if let Some(dot) = earlier_attempt(asked, found, wall_ms) {
        return ConditionVerdict::Repeats(dot);
    }
    let shown = reading::show(asked.conflict, found, wall_ms);
    let may_replace = match &shown {
        None if asked.context.is_empty() => true,
        Some(_) if asked.context.is_empty() => false,
        // The value has expired. Older nodes and clients do not mark contexts as absent, so a record that
        // shows nothing at any time falls through: a context that covers its tombstones saw no value.
        None if !asked.expects_absent && reading::show(asked.conflict, found, 0).is_some() => false,
        // What a get cannot show, its context cannot cover: values of a data type that the bucket had before.
        shown => {
            let is_shown = |dot: &Dot| shown.as_ref().is_none_or(|shown| shown.context.contains(dot));
            let mut there = found.siblings().keys().filter(|dot| is_shown(dot));
            there.all(|dot| asked.context.contains(dot))
        }
    };
    if !may_replace {
        return ConditionVerdict::Refuse;
    }
    let mut covers = shown.map_or_else(|| found.context_seen(), |shown| shown.context);
    covers.union(asked.context);
    ConditionVerdict::Write(covers)
}

/// The write of the same operation that is there already. One that the context covers was seen, and is to be replaced.
fn earlier_attempt(asked: &ConditionalWrite<'_>, found: &KeyState, wall_ms: u64) -> Option<Dot> {
    let op_id = asked.op_id?;
    let dot = match (asked.value, asked.conflict.data_type()) {
        (Some(value), _) => {
            let same = |(_, sibling): &(&Dot, &crate::version::Sibling)| {
                sibling.op_id == Some(op_id) && sibling.value() == Some(value)
            };
            found.siblings().iter().find(same).map(|(dot, _)| *dot)
        }
        (None, Some(data_type)) => crdt::resolve(data_type, found, wall_ms).write_of(&op_id),
        (None, None) => None,
    };
    dot.filter(|dot| !asked.context.contains(dot))
}

#[cfg(test)]
mod tests;
