//! The replicated state of a key, and its merge operation.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::dot::{Actor, Dot};
use super::head::Head;
use super::seen::Seen;
use super::sibling::{Content, Sibling};
use crate::crdt;
use crate::types::digest_u64;

/// The record of a key: its vector clock, and the versions that have not been superseded (the siblings).
///
/// Each dot only moves forward through three states: unseen, live, superseded. [`merge`](Self::merge) takes
/// the later state of every dot, so it is idempotent, commutative and associative. Replicas that have
/// received the same writes are equal, regardless of delivery order. Paper: §4.4.
///
/// A record that was written conditionally consists of a *base*, which is such a state, and one [`Head`] for
/// each region that wrote it so. They merge separately. Its vector clock and siblings are then derived: the
/// base merged with the heads' writes.
///
/// Cheap to clone: clones share their memory until one of them changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyState {
    versions: Arc<Versions>,
    /// The base and the heads that `versions` is derived from. `None` if there is no head.
    parts: Option<Arc<(KeyState, Vec<Head>)>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Versions {
    /// The record's vector clock: all known writes, live or superseded. Contains the dot of every sibling.
    seen: Seen,
    siblings: BTreeMap<Dot, Sibling>,
}

impl KeyState {
    /// Creates the record of a key that has no versions and an empty vector clock.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates the state of a single write: `sibling` under `dot`, superseding the versions in `context`.
    ///
    /// # Panics
    /// If the dot's counter is out of range.
    pub fn from_write(context: &Seen, dot: Dot, sibling: Sibling) -> Self {
        let mut seen = context.clone();
        seen.insert(dot);
        assert!(seen.contains(&dot), "the counter of dot {dot} is out of range");
        Self::from_parts(seen, BTreeMap::from([(dot, sibling)]))
    }

    /// Creates a state that supersedes the versions in `seen` and adds none.
    pub fn superseding(seen: Seen) -> Self {
        Self::from_parts(seen, BTreeMap::new())
    }

    /// Returns this record with `head` in place of the head of the same region.
    #[must_use]
    pub fn with_head(&self, head: Head) -> Self {
        let region = head.region;
        let others = self.heads().iter().filter(|other| other.region != region);
        self.with_heads(others.cloned().chain([head]).collect())
    }

    /// Combines the [base](Self::base) of this record with `heads`, which must be of distinct regions. Drops a
    /// head's version if the base has superseded it.
    #[must_use]
    pub fn with_heads(&self, mut heads: Vec<Head>) -> Self {
        let base = self.base().clone();
        if heads.is_empty() {
            return base;
        }
        heads.sort_unstable_by_key(|head| head.region);
        let is_retained = |dot: &Dot| base.siblings().contains_key(dot) || !base.seen().contains(dot);
        let mut state = base.clone();
        for head in &mut heads {
            head.write.parts = None;
            head.write
                .versions_mut()
                .siblings
                .retain(|dot, _| is_retained(dot));
            state.merge_versions(&head.write);
        }
        state.parts = Some(Arc::new((base, heads)));
        state
    }

    /// Returns the key's latest conditional write in each region that has one, in ascending order of region.
    pub fn heads(&self) -> &[Head] {
        self.parts.as_deref().map_or(&[], |(_, heads)| heads)
    }

    /// Returns the key's latest conditional write in `region`.
    pub fn head(&self, region: u64) -> Option<&Head> {
        self.heads().iter().find(|head| head.region == region)
    }

    /// Returns the result of the key's unconditional writes alone.
    pub fn base(&self) -> &Self {
        self.parts.as_deref().map_or(self, |(base, _)| base)
    }

    /// Returns a record with the same vector clock and siblings but no head, which all releases can decode.
    #[must_use]
    pub fn without_head(self) -> Self {
        Self { parts: None, ..self }
    }

    /// Returns the vector clock: the dots of all known writes, live or superseded.
    pub fn seen(&self) -> &Seen {
        &self.versions.seen
    }

    /// Returns the concurrent values and tombstones, including duplicates from retries.
    pub fn siblings(&self) -> &BTreeMap<Dot, Sibling> {
        &self.versions.siblings
    }

    /// Merges `other` into this state. Returns true if the state changed.
    ///
    /// A sibling is kept if both states have it, or if one state has it and the other has never seen its dot.
    /// A sibling that either state has seen but no longer has is superseded. A merge is never rejected or
    /// capped, so every update is kept (§2.3, §4.4).
    pub fn merge(&mut self, other: &Self) -> bool {
        if self.parts.is_none() && other.parts.is_none() {
            return self.merge_versions(other);
        }
        let join = |own: &Head| {
            other
                .head(own.region)
                .map_or_else(|| own.clone(), |other| own.join(other))
        };
        let added = other
            .heads()
            .iter()
            .filter(|head| self.head(head.region).is_none());
        let heads = self.heads().iter().map(join).chain(added.cloned()).collect();
        let mut base = self.base().clone();
        base.merge_versions(other.base());
        let merged = base.with_heads(heads);
        let changed = merged.parts != self.parts;
        *self = merged;
        changed
    }

    /// Merges the vector clock and siblings of `other`, but not its heads. Returns true if they changed.
    fn merge_versions(&mut self, other: &Self) -> bool {
        let is_superseded = other.seen().descends(self.seen())
            && other.siblings().keys().all(|dot| !self.seen().contains(dot));
        if !is_superseded {
            return self.versions_mut().merge(&other.versions);
        }
        // Most writes supersede the whole record, so the result can share their memory.
        let changed = self.versions != other.versions;
        self.versions = Arc::clone(&other.versions);
        changed
    }

    /// Returns true if `sibling` of this record is a value that has not expired by `wall_ms`, or that a
    /// concurrent CRDT update has renewed.
    pub fn is_live(&self, sibling: &Sibling, wall_ms: u64) -> bool {
        sibling.is_live(wall_ms) || (sibling.is_expired(wall_ms) && crdt::is_renewed(self, sibling, wall_ms))
    }

    /// Returns true if the key has expired by `wall_ms`: it has a value, but none is live.
    pub fn is_expired(&self, wall_ms: u64) -> bool {
        self.is_deleted(wall_ms) && self.siblings().values().any(|sibling| !sibling.is_tombstone())
    }

    /// Returns true if the record has seen a write that is not in `seen`, apart from those of `ignored`.
    pub fn has_writes_beyond(&self, seen: &Seen, ignored: Option<Actor>) -> bool {
        !seen.descends(self.seen())
            && self
                .seen()
                .without(seen)
                .actors()
                .any(|actor| Some(actor) != ignored)
    }

    /// Returns the values that are visible at `wall_ms` (Unix milliseconds), in dot order. Omits tombstones,
    /// expired values and duplicates from retries: among siblings of the same operation, only the sibling
    /// with the smallest dot is returned.
    ///
    /// Duplicates are removed on read because removing them in a merge would not be associative (see
    /// `docs/adr/0004-deduplicate-retried-writes-on-read.md`).
    pub fn live(&self, wall_ms: u64) -> Vec<(Dot, &Sibling)> {
        let mut live: Vec<(Dot, &Sibling)> = Vec::with_capacity(self.siblings().len());
        for (dot, sibling) in self.siblings() {
            let is_duplicate = || live.iter().any(|(_, earlier)| earlier.is_same_operation(sibling));
            if self.is_live(sibling, wall_ms) && !is_duplicate() {
                live.push((*dot, sibling));
            }
        }
        live
    }

    /// Returns the last-write-wins value: the sibling with the largest timestamp, with ties broken by the
    /// largest dot. Tombstones and expired values take part. Returns `None` (not found) if the winner is a
    /// tombstone or has expired by `wall_ms`.
    ///
    /// Replicas with equal records pick the same winner. The losing siblings stay in the record, because a
    /// merge considers only dots.
    pub fn lww_winner(&self, wall_ms: u64) -> Option<(Dot, &Sibling)> {
        self.siblings()
            .iter()
            .map(|(dot, sibling)| (*dot, sibling))
            .max_by_key(|(dot, sibling)| (sibling.stamp, *dot))
            .filter(|(_, sibling)| sibling.is_live(wall_ms))
    }

    /// Returns true if no sibling is live at the current time `wall_ms`, so that the key reads as not found.
    /// An expired value counts as a tombstone. Expiry changes neither the encoding nor the digest, so it
    /// triggers no repairs.
    pub fn is_deleted(&self, wall_ms: u64) -> bool {
        !self.siblings().values().any(|sibling| sibling.is_live(wall_ms))
    }

    /// Returns true if the record is a candidate for tombstone garbage collection: no value is visible at
    /// `wall_ms` or later.
    pub fn is_collectable(&self, wall_ms: u64) -> bool {
        self.is_deleted(wall_ms)
    }

    /// Returns true if a sibling is a tombstone. A tombstone next to a live value indicates a concurrent
    /// delete. Expired values do not count.
    pub fn has_tombstone(&self) -> bool {
        self.siblings().values().any(Sibling::is_tombstone)
    }

    /// Returns the total size of the siblings' values, in bytes. Tombstones count as 0.
    pub fn value_bytes(&self) -> usize {
        self.siblings()
            .values()
            .filter_map(Sibling::value)
            .map(Bytes::len)
            .sum()
    }

    /// Returns the causal context for a get of this record: its whole vector clock, which covers every
    /// sibling.
    pub fn context_seen(&self) -> Seen {
        self.seen().clone()
    }

    /// Returns a copy with all values emptied, which is enough to determine whether the key is live. The copy
    /// must never be stored.
    #[must_use]
    pub fn without_values(&self) -> Self {
        self.map_parts(|part| {
            let mut stripped = part.clone();
            for sibling in stripped.versions_mut().siblings.values_mut() {
                if sibling.content.bytes().is_some() {
                    sibling.content = Content::Value(Bytes::new());
                }
            }
            stripped
        })
    }

    /// Returns a copy without the dots and versions of the `dropped` actors.
    #[must_use]
    pub fn without_actors(&self, dropped: &BTreeSet<Actor>) -> Self {
        self.map_parts(|part| {
            let mut siblings = part.siblings().clone();
            siblings.retain(|dot, _| !dropped.contains(&dot.actor));
            Self::from_parts(part.seen().without_actors(dropped), siblings)
        })
    }

    /// Returns a copy in which each stored version is replaced by that of `replacements`, or else superseded.
    pub(crate) fn with_siblings(&self, replacements: &BTreeMap<Dot, Sibling>) -> Self {
        self.map_parts(|part| {
            let mut siblings = replacements.clone();
            siblings.retain(|dot, _| part.siblings().contains_key(dot));
            Self::from_parts(part.seen().clone(), siblings)
        })
    }

    /// Applies `change` to the base and to the heads' writes.
    fn map_parts(&self, change: impl Fn(&Self) -> Self) -> Self {
        let base = change(self.base());
        if self.parts.is_none() {
            return base;
        }
        let change_head = |head: &Head| Head {
            write: change(&head.write),
            ..head.clone()
        };
        base.with_heads(self.heads().iter().map(change_head).collect())
    }

    /// Returns a hash of the encoded state, used to compare replicas.
    pub fn digest(&self) -> u64 {
        digest_u64(&self.encode())
    }

    /// Builds a state from validated parts. `seen` must contain every sibling's dot.
    pub(super) fn from_parts(seen: Seen, siblings: BTreeMap<Dot, Sibling>) -> Self {
        debug_assert!(siblings.keys().all(|dot| seen.contains(dot)));
        Self {
            versions: Arc::new(Versions { seen, siblings }),
            parts: None,
        }
    }

    /// Returns the versions for modification, after copying them if a clone shares them.
    fn versions_mut(&mut self) -> &mut Versions {
        Arc::make_mut(&mut self.versions)
    }
}

impl Versions {
    /// Applies the rule of [`KeyState::merge`] to each dot. Returns true if anything changed.
    fn merge(&mut self, other: &Self) -> bool {
        let before = self.siblings.len();
        self.siblings
            .retain(|dot, _| other.siblings.contains_key(dot) || !other.seen.contains(dot));
        let mut changed = self.siblings.len() < before;
        for (dot, other_sibling) in &other.siblings {
            match self.siblings.entry(*dot) {
                Entry::Vacant(entry) => {
                    if !self.seen.contains(dot) {
                        entry.insert(other_sibling.clone());
                        changed = true;
                    }
                }
                Entry::Occupied(mut entry) => {
                    // Garbage collection rewrites a sibling as a greater one.
                    if other_sibling > entry.get() {
                        entry.insert(other_sibling.clone());
                        changed = true;
                    }
                }
            }
        }
        self.seen.union(&other.seen) || changed
    }
}

#[cfg(test)]
mod tests;
