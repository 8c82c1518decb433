//! The leaf CRDTs: counter, set, flag and register. Each can be a whole value or a field of a map.

use bytes::Bytes;

use super::budget::WriteRetention;
use super::counter::{Counter, Overflow};
use super::operation::{LeafOperation, LeafType};
use super::store::{DotIndex, DotMap, DotStore, KeyedStores, RegisterValue};
use super::value::ValueView;
use crate::version::{Dot, Seen, Stamp};
use crate::wire::{DecodeError, Reader};

/// A CRDT value other than a map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Leaf {
    Counter(Counter),
    /// An add-wins observed-remove set: each element has the dots of the writes that added it.
    Set(KeyedStores<Bytes, DotMap<()>>),
    /// An enable-wins flag: the dots of the writes that enabled it.
    Flag(DotMap<()>),
    /// A last-write-wins register. An assignment replaces all assignments known to its coordinator. Among
    /// concurrent assignments, the largest (stamp, dot) wins.
    Register(DotMap<RegisterValue>),
}

/// The metadata of the write that applies a CRDT operation.
pub(super) struct LeafWriter<'a> {
    pub(super) dot: Dot,
    pub(super) stamp: Stamp,
    pub(super) retention: WriteRetention,
    /// The writes that the client has seen. A removal affects only these writes.
    pub(super) context: &'a Seen,
}

impl Leaf {
    pub(super) fn new(leaf_type: LeafType) -> Self {
        match leaf_type {
            LeafType::Counter => Self::Counter(Counter::default()),
            LeafType::Set => Self::Set(KeyedStores::default()),
            LeafType::Flag => Self::Flag(DotMap::default()),
            LeafType::Register => Self::Register(DotMap::default()),
        }
    }

    pub(super) fn leaf_type(&self) -> LeafType {
        match self {
            Self::Counter(_) => LeafType::Counter,
            Self::Set(_) => LeafType::Set,
            Self::Flag(_) => LeafType::Flag,
            Self::Register(_) => LeafType::Register,
        }
    }

    /// Applies a client's operation to this counter, set, flag or register. An operation for another type is
    /// ignored.
    pub(super) fn apply(&mut self, operation: &LeafOperation, writer: &LeafWriter) -> Result<(), Overflow> {
        match (self, operation) {
            (Self::Counter(counter), LeafOperation::Increment(amount)) => {
                counter.add(writer.dot, *amount, writer.retention.increments)?;
            }
            (Self::Set(elements), LeafOperation::Add(added)) => {
                for element in added {
                    elements.change(element, DotMap::default(), |dots| dots.replace(writer.dot, ()));
                }
            }
            (Self::Set(elements), LeafOperation::Remove(removed)) => {
                for element in removed {
                    elements.drop_covered_of(element, writer.context);
                }
            }
            (Self::Flag(dots), LeafOperation::Enable) => dots.replace(writer.dot, ()),
            (Self::Flag(dots), LeafOperation::Disable) => dots.drop_covered(writer.context),
            (Self::Register(assignments), LeafOperation::Assign(value)) => {
                let (stamp, value) = (writer.stamp, value.clone());
                assignments.replace(writer.dot, RegisterValue { stamp, value });
            }
            _ => {}
        }
        Ok(())
    }

    /// Applies a CRDT removal that arrived before the writes that it removes: undoes the writes in
    /// `removed_dots` for the set element `element`, or for the whole value if `element` is `None`.
    pub(super) fn apply_removal(&mut self, element: Option<&Bytes>, removed_dots: &Seen) {
        match (self, element) {
            (Self::Set(elements), Some(element)) => elements.drop_covered_of(element, removed_dots),
            (_, Some(_)) => {}
            (leaf, None) => leaf.drop_covered(removed_dots),
        }
    }

    /// Replaces the marks of `writes` with one equivalent mark under `dot`, for each element of a set.
    pub(super) fn gather(&mut self, writes: &Seen, dot: Dot) {
        let gather_dots = |dots: &mut DotMap<()>| {
            if !dots.take_covered(writes).is_empty() {
                dots.insert(dot, ());
            }
        };
        match self {
            Self::Counter(counter) => counter.gather(writes, dot),
            Self::Set(elements) => elements.stores_mut().for_each(gather_dots),
            Self::Flag(dots) => gather_dots(dots),
            Self::Register(assignments) => {
                let covered = assignments.take_covered(writes).into_iter();
                if let Some(winner) = covered.max_by_key(|assignment| assignment.stamp) {
                    assignments.insert(dot, winner);
                }
            }
        }
    }

    pub(super) fn counter_mut(&mut self) -> Option<&mut Counter> {
        match self {
            Self::Counter(counter) => Some(counter),
            _ => None,
        }
    }

    pub(super) fn view(&self) -> ValueView {
        match self {
            Self::Counter(counter) => ValueView::Counter(counter.value()),
            Self::Set(elements) => {
                ValueView::Set(elements.iter().map(|(element, _)| element.clone()).collect())
            }
            Self::Flag(dots) => ValueView::Flag(!dots.is_empty()),
            Self::Register(assignments) => {
                let last = assignments
                    .iter()
                    .max_by_key(|(dot, assignment)| (assignment.stamp, **dot));
                ValueView::Register(last.map(|(_, assignment)| assignment.value.clone()))
            }
        }
    }

    pub(super) fn read(
        reader: &mut Reader,
        leaf_type: LeafType,
        dot_index: &DotIndex,
    ) -> Result<Self, DecodeError> {
        Ok(match leaf_type {
            LeafType::Counter => Self::Counter(Counter::read(reader, dot_index)?),
            LeafType::Set => Self::Set(KeyedStores::read(reader, |reader, _| {
                DotMap::read(reader, dot_index)
            })?),
            LeafType::Flag => Self::Flag(DotMap::read(reader, dot_index)?),
            LeafType::Register => Self::Register(DotMap::read(reader, dot_index)?),
        })
    }
}

impl DotStore for Leaf {
    fn join(&mut self, seen: &Seen, other: &Self, other_seen: &Seen) {
        match (self, other) {
            (Self::Counter(local), Self::Counter(remote)) => local.join(seen, remote, other_seen),
            (Self::Set(local), Self::Set(remote)) => local.join(seen, remote, other_seen),
            (Self::Flag(local), Self::Flag(remote)) => local.join(seen, remote, other_seen),
            (Self::Register(local), Self::Register(remote)) => local.join(seen, remote, other_seen),
            // Unreachable: a value is decoded as a single type, and a field's key includes its type.
            _ => {}
        }
    }

    fn drop_covered(&mut self, removed_dots: &Seen) {
        match self {
            Self::Counter(counter) => counter.drop_covered(removed_dots),
            Self::Set(elements) => elements.drop_covered(removed_dots),
            Self::Flag(dots) => dots.drop_covered(removed_dots),
            Self::Register(assignments) => assignments.drop_covered(removed_dots),
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Counter(counter) => counter.is_empty(),
            Self::Set(elements) => elements.is_empty(),
            Self::Flag(dots) => dots.is_empty(),
            Self::Register(assignments) => assignments.is_empty(),
        }
    }

    fn add_dots(&self, dots: &mut Seen) {
        match self {
            Self::Counter(counter) => counter.add_dots(dots),
            Self::Set(elements) => elements.add_dots(dots),
            Self::Flag(enabled) => enabled.add_dots(dots),
            Self::Register(assignments) => assignments.add_dots(dots),
        }
    }

    fn put(&self, out: &mut Vec<u8>, dot_index: &DotIndex) {
        match self {
            Self::Counter(counter) => counter.put(out, dot_index),
            Self::Set(elements) => elements.put(out, dot_index),
            Self::Flag(dots) => dots.put(out, dot_index),
            Self::Register(assignments) => assignments.put(out, dot_index),
        }
    }
}
