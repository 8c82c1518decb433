//! Checkpoints: the trace that a [compaction](super::compact) leaves in a value, and its effect on merges and
//! removals.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::mutant;
use crate::version::{Actor, Dot, Seen, put_actor, put_seen, read_actor, read_seen};
use crate::wire::{DecodeError, Reader, put_varint};

/// The dots under which a compaction gathers the marks of earlier writes. Each is the dot of a sibling that
/// contained those writes, so a context with the dot has seen them all.
///
/// A checkpoint is *announced* while it maps to the dots whose marks will move, and *applied* once that set is
/// empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Checkpoints(BTreeMap<Dot, Seen>);

impl Checkpoints {
    /// Announces that the marks of `writes`, which include `dot`, will move to `dot`.
    pub(super) fn announce(dot: Dot, writes: Seen) -> Self {
        Self(BTreeMap::from([(dot, writes)]))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_any_in(&self, clock: &Seen) -> bool {
        self.0.keys().any(|dot| clock.contains(dot))
    }

    /// Returns the checkpoints whose dots and writes are all in `clock`.
    pub(super) fn covered_by(&self, clock: &Seen) -> Self {
        let mut covered = self.0.clone();
        covered.retain(|dot, writes| clock.contains(dot) && clock.descends(writes));
        Self(covered)
    }

    /// Returns the checkpoints that are not applied yet, with their writes.
    pub(super) fn announced(&self) -> impl Iterator<Item = (&Dot, &Seen)> {
        self.0.iter().filter(|(_, writes)| !writes.is_empty())
    }

    /// Returns the checkpoints that are announced here and applied in `other`.
    pub(super) fn applied_only_in(&self, other: &Self) -> Vec<Dot> {
        mutant!("MergeIgnoresCheckpoints", return Vec::new());
        let dots = self.announced().map(|(dot, _)| *dot);
        dots.filter(|dot| other.0.get(dot).is_some_and(Seen::is_empty))
            .collect()
    }

    /// Marks a checkpoint as applied, and returns the writes whose marks the caller must move.
    pub(super) fn take_writes(&mut self, dot: Dot) -> Seen {
        self.0.get_mut(&dot).map_or_default(std::mem::take)
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (dot, writes) in &other.0 {
            self.0.entry(*dot).or_default().union(writes);
        }
    }

    /// Returns `context` with the writes of the announced checkpoints that it contains. A context from a replica
    /// that has applied a checkpoint no longer lists them.
    pub(super) fn expand<'a>(&self, context: &'a Seen) -> Cow<'a, Seen> {
        self.expand_clock(context, &Self::default())
    }

    /// Like [`expand`](Self::expand), for the clock of another value, which has the checkpoints `own`.
    pub(super) fn expand_clock<'a>(&self, clock: &'a Seen, own: &Self) -> Cow<'a, Seen> {
        let mut expanded = Cow::Borrowed(clock);
        mutant!("CompactContextMissesWrites", return expanded);
        for (dot, writes) in self.announced() {
            if clock.contains(dot) && !own.0.contains_key(dot) {
                expanded.to_mut().union(writes);
            }
        }
        expanded
    }

    /// Returns the dots of the checkpoints that `context` has not seen, and of their writes.
    pub(super) fn unseen_by(&self, context: &Seen) -> Seen {
        let mut unseen = Seen::new();
        for (dot, writes) in self.0.iter().filter(|(dot, _)| !context.contains(dot)) {
            unseen.insert(*dot);
            unseen.union(writes);
        }
        unseen
    }

    /// Returns true if `actor` must not write again. It would fold increments that another replica has moved.
    pub(super) fn has_retired(&self, actor: Actor) -> bool {
        mutant!("CompactedActorContinues", return false);
        (self.0.iter()).any(|(dot, writes)| dot.actor == actor || writes.counter_max(actor) > 0)
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.len() as u64);
        for (dot, writes) in &self.0 {
            put_actor(out, dot.actor);
            put_varint(out, dot.counter);
            put_seen(out, writes);
        }
    }

    /// Decodes one or more checkpoints of a value whose clock is `seen`.
    pub(super) fn read(reader: &mut Reader, seen: &Seen) -> Result<Self, DecodeError> {
        let mut checkpoints: BTreeMap<Dot, Seen> = BTreeMap::new();
        for _ in 0..reader.count(2)? {
            let (actor, counter) = (read_actor(reader)?, reader.varint()?);
            let (dot, writes) = (Dot { actor, counter }, read_seen(reader)?);
            let is_ordered = checkpoints.last_key_value().is_none_or(|(last, _)| *last < dot);
            if !(is_ordered && seen.contains(&dot) && seen.descends(&writes)) {
                return Err(DecodeError::Invalid("checkpoint"));
            }
            checkpoints.insert(dot, writes);
        }
        if checkpoints.is_empty() {
            return Err(DecodeError::Invalid("number of checkpoints"));
        }
        Ok(Self(checkpoints))
    }
}
