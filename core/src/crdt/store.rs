//! Dot stores, the building block of all CRDTs. A dot store holds *marks*: entries keyed by the dot of the
//! write that created them.
//!
//! Each store is used together with the set of dots that its value has seen. A seen dot without a mark was
//! removed, and an unseen dot has not arrived yet. So a store distinguishes removed writes from unknown
//! writes without tombstones. (Almeida, Shoker, Baquero: Delta state replicated data types, 2016.)

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;

use crate::types::OpId;
use crate::version::{Actor, Dot, Seen, Stamp};
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};

/// The entries (marks) of a CRDT, each keyed by the dot (id) of the write that created it. Every dot is in
/// the value's `seen`.
///
/// A vector sorted by dot, because each update decodes, merges and encodes all marks but changes only a few.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct DotMap<M>(Vec<(Dot, M)>);

/// The elements of a CRDT set or the fields of a CRDT map, each with the store of the writes that created it.
/// No store is empty.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct KeyedStores<K, S>(BTreeMap<K, S>);

/// One assignment to a register.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct RegisterValue {
    pub(super) stamp: Stamp,
    pub(super) value: Bytes,
}

/// A CRDT component whose entries are identified, merged and removed by their dots.
pub(super) trait DotStore: Sized + Clone {
    /// Merges `other` into this store. Keeps an entry if both stores have it, or if one store has it and the
    /// other has never seen its write. `seen` and `other_seen` are the writes known to each side.
    fn join(&mut self, seen: &Seen, other: &Self, other_seen: &Seen);
    /// Drops every CRDT entry that was created by a write in `removed`.
    fn drop_covered(&mut self, removed: &Seen);
    /// Returns true if this CRDT component has no entries left.
    fn is_empty(&self) -> bool;
    /// Adds the ids of the writes that created this CRDT component's entries to `dots`.
    fn add_dots(&self, dots: &mut Seen);
    fn put(&self, out: &mut Vec<u8>, dot_index: &DotIndex);
}

/// The payload of a CRDT entry, such as an increment's amount. The ordering breaks the tie between two
/// entries under one dot, which only corruption can cause.
pub(super) trait DotValue: Clone + Ord {
    const BYTES_MIN: usize;
    fn put(&self, out: &mut Vec<u8>);
    fn read(reader: &mut Reader) -> Result<Self, DecodeError>;
}

/// The key type of [`KeyedStores`].
pub(super) trait DotMapKey: Clone + Ord {
    fn put(&self, out: &mut Vec<u8>);
    fn read(reader: &mut Reader) -> Result<Self, DecodeError>;
}

/// An index of a value's actors, used to encode each dot compactly as (actor index, counter).
pub(super) struct DotIndex<'a> {
    seen: &'a Seen,
    actors: Vec<Actor>,
}

impl<'a> DotIndex<'a> {
    pub(super) fn new(seen: &'a Seen) -> Self {
        Self {
            seen,
            actors: seen.actors().collect(),
        }
    }

    /// Creates an index for dots that were encoded as indices into `actors`, a superset of `seen`'s actors.
    pub(super) fn with_actors(seen: &'a Seen, actors: &[Actor]) -> Self {
        let actors = actors.to_vec();
        Self { seen, actors }
    }

    fn read(&self, reader: &mut Reader) -> Result<Dot, DecodeError> {
        let actor_index = usize::try_from(reader.varint()?).ok();
        let actor = actor_index.and_then(|index| self.actors.get(index));
        Ok(Dot {
            actor: *actor.ok_or(DecodeError::Invalid("actor of a mark"))?,
            counter: reader.varint()?,
        })
    }
}

impl<M> Default for DotMap<M> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<M: DotValue> DotMap<M> {
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Dot, &M)> {
        self.0.iter().map(|(dot, mark)| (dot, mark))
    }

    /// Returns the marks of one actor, oldest first.
    pub(super) fn of_actor(&self, actor: Actor) -> &[(Dot, M)] {
        let from = &self.0[self.0.partition_point(|(dot, _)| dot.actor < actor)..];
        &from[..from.partition_point(|(dot, _)| dot.actor == actor)]
    }

    /// Returns the actors that have marks.
    pub(super) fn actors(&self) -> impl Iterator<Item = Actor> {
        let runs = self.0.chunk_by(|(left, _), (right, _)| left.actor == right.actor);
        runs.map(|marks| marks[0].0.actor)
    }

    pub(super) fn get(&self, dot: &Dot) -> Option<&M> {
        self.position(dot).ok().map(|index| &self.0[index].1)
    }

    pub(super) fn insert(&mut self, dot: Dot, mark: M) {
        match self.position(&dot) {
            Ok(index) => self.0[index].1 = mark,
            Err(index) => self.0.insert(index, (dot, mark)),
        }
    }

    pub(super) fn remove(&mut self, dot: &Dot) -> Option<M> {
        self.position(dot).ok().map(|index| self.0.remove(index).1)
    }

    /// Removes and returns the marks of `writes`, in dot order.
    pub(super) fn take_covered(&mut self, writes: &Seen) -> Vec<M> {
        let covered = self.0.extract_if(.., |(dot, _)| writes.contains(dot));
        covered.map(|(_, mark)| mark).collect()
    }

    /// Removes all but the latest marks of each actor. `count_of` returns their number.
    pub(super) fn keep_latest(&mut self, count_of: impl Fn(Actor) -> usize) {
        let mut start = 0;
        while let Some((first, _)) = self.0.get(start) {
            let (marks, count) = (self.of_actor(first.actor).len(), count_of(first.actor));
            self.0.drain(start..start + marks.saturating_sub(count));
            start += marks.min(count);
        }
    }

    /// Replaces all entries of this CRDT component with the single entry `mark`, created by the write `dot`.
    pub(super) fn replace(&mut self, dot: Dot, mark: M) {
        self.0 = vec![(dot, mark)];
    }

    pub(super) fn read(reader: &mut Reader, dot_index: &DotIndex) -> Result<Self, DecodeError> {
        let count = reader.count(2 + M::BYTES_MIN)?;
        let mut marks: Vec<(Dot, M)> = Vec::with_capacity(count);
        let mut seen = dot_index.seen.cursor();
        for _ in 0..count {
            let dot = dot_index.read(reader)?;
            if !seen.contains(&dot) {
                return Err(DecodeError::Invalid("mark that was not seen"));
            }
            if marks.last().is_some_and(|(last, _)| *last >= dot) {
                return Err(DecodeError::Invalid("order of marks"));
            }
            marks.push((dot, M::read(reader)?));
        }
        Ok(Self(marks))
    }

    fn position(&self, dot: &Dot) -> Result<usize, usize> {
        self.0.binary_search_by_key(dot, |(dot, _)| *dot)
    }
}

impl<M: DotValue> DotStore for DotMap<M> {
    fn join(&mut self, seen: &Seen, other: &Self, other_seen: &Seen) {
        let (mut seen, mut other_seen) = (seen.cursor(), other_seen.cursor());
        let mut joined = Vec::with_capacity(self.0.len().max(other.0.len()));
        let mut remote = other.0.iter().peekable();
        for (dot, mark) in self.0.drain(..) {
            while let Some(earlier) = remote.next_if(|(remote_dot, _)| *remote_dot < dot) {
                if !seen.contains(&earlier.0) {
                    joined.push(earlier.clone());
                }
            }
            match remote.next_if(|(remote_dot, _)| *remote_dot == dot) {
                Some((_, remote_mark)) if *remote_mark > mark => joined.push((dot, remote_mark.clone())),
                None if other_seen.contains(&dot) => {}
                _ => joined.push((dot, mark)),
            }
        }
        joined.extend(remote.filter(|(dot, _)| !seen.contains(dot)).cloned());
        self.0 = joined;
    }

    fn drop_covered(&mut self, removed: &Seen) {
        let mut removed = removed.cursor();
        self.0.retain(|(dot, _)| !removed.contains(dot));
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add_dots(&self, dots: &mut Seen) {
        for (dot, _) in &self.0 {
            dots.insert(*dot);
        }
    }

    fn put(&self, out: &mut Vec<u8>, dot_index: &DotIndex) {
        put_varint(out, self.0.len() as u64);
        for marks in self.0.chunk_by(|(left, _), (right, _)| left.actor == right.actor) {
            let actor_index = dot_index
                .actors
                .binary_search(&marks[0].0.actor)
                .unwrap_or_default();
            for (dot, mark) in marks {
                put_varint(out, actor_index as u64);
                put_varint(out, dot.counter);
                mark.put(out);
            }
        }
    }
}

impl<K, S> Default for KeyedStores<K, S> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: DotMapKey, S: DotStore> KeyedStores<K, S> {
    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, &S)> {
        self.0.iter()
    }

    pub(super) fn get(&self, key: &K) -> Option<&S> {
        self.0.get(key)
    }

    /// Applies `change` to the store under `key`, starting from `empty` if there is none. Removes the store
    /// if it is empty afterwards.
    pub(super) fn change<R>(&mut self, key: &K, empty: S, change: impl FnOnce(&mut S) -> R) -> R {
        let store = self.0.entry(key.clone()).or_insert(empty);
        let result = change(store);
        if store.is_empty() {
            self.0.remove(key);
        }
        result
    }

    /// Returns the store of each set element or map field, for mutation. Call [`prune`](Self::prune) after a
    /// change that can empty a store.
    pub(super) fn stores_mut(&mut self) -> impl Iterator<Item = &mut S> {
        self.0.values_mut()
    }

    /// Removes the set elements or map fields that have no entries left.
    pub(super) fn prune(&mut self) {
        self.0.retain(|_, store| !store.is_empty());
    }

    /// Undoes the writes in `removed` for the set element or map field `key`, and removes `key` if no other
    /// write is left.
    pub(super) fn drop_covered_of(&mut self, key: &K, removed: &Seen) {
        if let Some(store) = self.0.get_mut(key) {
            store.drop_covered(removed);
            if store.is_empty() {
                self.0.remove(key);
            }
        }
    }

    pub(super) fn read(
        reader: &mut Reader,
        read_store: impl Fn(&mut Reader, &K) -> Result<S, DecodeError>,
    ) -> Result<Self, DecodeError> {
        let mut stores: BTreeMap<K, S> = BTreeMap::new();
        for _ in 0..reader.count(2)? {
            let key = K::read(reader)?;
            if stores.last_key_value().is_some_and(|(last, _)| *last >= key) {
                return Err(DecodeError::Invalid("order of elements"));
            }
            let store = read_store(reader, &key)?;
            if store.is_empty() {
                return Err(DecodeError::Invalid("element without marks"));
            }
            stores.insert(key, store);
        }
        Ok(Self(stores))
    }
}

impl<K: DotMapKey, S: DotStore> DotStore for KeyedStores<K, S> {
    fn join(&mut self, seen: &Seen, other: &Self, other_seen: &Seen) {
        for (key, local) in &mut self.0 {
            match other.0.get(key) {
                Some(remote) => local.join(seen, remote, other_seen),
                None => local.drop_covered(other_seen),
            }
        }
        for (key, remote) in &other.0 {
            if let Entry::Vacant(entry) = self.0.entry(key.clone()) {
                let mut remote = remote.clone();
                remote.drop_covered(seen);
                entry.insert(remote);
            }
        }
        self.prune();
    }

    fn drop_covered(&mut self, removed: &Seen) {
        self.stores_mut().for_each(|store| store.drop_covered(removed));
        self.prune();
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add_dots(&self, dots: &mut Seen) {
        self.0.values().for_each(|store| store.add_dots(dots));
    }

    fn put(&self, out: &mut Vec<u8>, dot_index: &DotIndex) {
        put_varint(out, self.0.len() as u64);
        for (key, store) in &self.0 {
            key.put(out);
            store.put(out, dot_index);
        }
    }
}

impl DotValue for () {
    const BYTES_MIN: usize = 0;

    fn put(&self, _: &mut Vec<u8>) {}

    fn read(_: &mut Reader) -> Result<Self, DecodeError> {
        Ok(())
    }
}

impl DotValue for i64 {
    const BYTES_MIN: usize = 1;

    /// Appends the number as a varint in zigzag encoding, so that small amounts of either sign are short.
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, ((self << 1) ^ (self >> 63)) as u64);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.varint().map(from_zigzag)
    }
}

pub(super) fn from_zigzag(zigzag: u64) -> i64 {
    (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed()
}

impl DotValue for OpId {
    const BYTES_MIN: usize = 16;

    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.array()
    }
}

impl DotValue for RegisterValue {
    const BYTES_MIN: usize = 9;

    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.stamp.0.to_be_bytes());
        put_bytes(out, &self.value);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            stamp: Stamp(reader.fixed_u64()?),
            value: reader.bytes()?,
        })
    }
}

impl DotMapKey for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self);
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.bytes()
    }
}
