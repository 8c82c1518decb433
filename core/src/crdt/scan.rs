//! Scans the encoded entries of a set or map without decoding or allocating. [`Value`](super::Value)
//! documents the encoding.
//!
//! A scan checks bounds, but not the order of entries or the validity of dots. It relies on the checksum of
//! the value's frame for those. Every function returns `None` for malformed input.

use super::operation::{DataType, LeafType};
use crate::wire::{put_varint, split_varint};

/// The size that a set element or map field counts in addition to its name: the least that its encoding adds.
const ENTRY_BYTES: usize = 4;

/// The kind of the entries in a sequence.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryKind {
    /// The elements of a set, which is a whole value or a map field.
    Element,
    /// The fields of a map.
    Field,
}

/// The key of a set element or map field, ordered like the encoded entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EntryKey<'a> {
    /// The encoding of the contents that follow the key. The marks of a set element are encoded like a flag.
    pub(super) leaf_type: LeafType,
    pub(super) name: &'a [u8],
}

/// An encoded mark.
pub(super) struct EncodedMark<'a> {
    /// The input from the first byte of the actor index on.
    input: &'a [u8],
    pub(super) actor_index: u64,
    pub(super) counter: u64,
    /// The zigzag-encoded amount of an increment, or the timestamp of a register's assignment.
    pub(super) number: u64,
    /// The value of a register's assignment.
    pub(super) bytes: &'a [u8],
}

/// A position in an encoded value.
#[derive(Clone, Copy)]
pub(super) struct EntryScanner<'a> {
    /// The unread input.
    pub(super) input: &'a [u8],
}

impl EntryKind {
    /// Returns the kind of a value's entries, or `None` if it is not a set or map.
    pub(super) fn of(data_type: DataType) -> Option<Self> {
        match data_type {
            DataType::Leaf(LeafType::Set) => Some(Self::Element),
            DataType::Map => Some(Self::Field),
            DataType::Leaf(_) => None,
        }
    }
}

impl<'a> EntryKey<'a> {
    pub(super) fn element(name: &'a [u8]) -> Self {
        let leaf_type = LeafType::Flag;
        Self { leaf_type, name }
    }
}

// The methods that run once per entry are inlined, so that the position stays in registers.
#[expect(clippy::inline_always)]
impl<'a> EntryScanner<'a> {
    pub(super) fn new(input: &'a [u8]) -> Self {
        Self { input }
    }

    /// Returns the input between the position `start` and this position.
    pub(super) fn since(self, start: Self) -> &'a [u8] {
        &start.input[..start.input.len() - self.input.len()]
    }

    #[inline(always)]
    pub(super) fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.input.split_off(..length)
    }

    #[inline(always)]
    pub(super) fn varint(&mut self) -> Option<u64> {
        split_varint(&mut self.input)
    }

    #[inline(always)]
    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.varint()?).ok()?;
        self.take(length)
    }

    #[inline(always)]
    pub(super) fn key(&mut self, kind: EntryKind) -> Option<EntryKey<'a>> {
        let leaf_type = match kind {
            EntryKind::Element => LeafType::Flag,
            EntryKind::Field => *LeafType::ALL.get(usize::from(*self.input.split_off_first()?))?,
        };
        let name = self.bytes()?;
        Some(EntryKey { leaf_type, name })
    }

    /// Skips the contents of a leaf of `leaf_type`, and calls `visit` for each of its marks.
    #[inline(always)]
    pub(super) fn skip_leaf(
        &mut self,
        leaf_type: LeafType,
        visit: &mut impl FnMut(EncodedMark<'a>),
    ) -> Option<()> {
        match leaf_type {
            LeafType::Flag => self.skip_marks(LeafType::Flag, visit),
            LeafType::Register => self.skip_marks(LeafType::Register, visit),
            LeafType::Counter => {
                self.skip_marks(leaf_type, visit)?;
                self.skip_marks(leaf_type, visit)
            }
            LeafType::Set => {
                for _ in 0..self.varint()? {
                    self.bytes()?;
                    self.skip_marks(leaf_type, visit)?;
                }
                Some(())
            }
        }
    }

    #[inline(always)]
    fn skip_marks(&mut self, leaf_type: LeafType, visit: &mut impl FnMut(EncodedMark<'a>)) -> Option<()> {
        for _ in 0..self.varint()? {
            let (input, actor_index, counter) = (self.input, self.varint()?, self.varint()?);
            let (number, bytes) = match leaf_type {
                LeafType::Flag | LeafType::Set => (0, &[][..]),
                LeafType::Counter => (self.varint()?, &[][..]),
                LeafType::Register => {
                    let stamp = self.take(size_of::<u64>())?.try_into().ok()?;
                    (u64::from_be_bytes(stamp), self.bytes()?)
                }
            };
            visit(EncodedMark {
                input,
                actor_index,
                counter,
                number,
                bytes,
            });
        }
        Some(())
    }

    /// Skips the contents of a value, and returns their size without any [bookkeeping](super::budget).
    pub(super) fn contents_bytes(&mut self, data_type: DataType) -> Option<usize> {
        let mut bytes = 0;
        if let Some(kind) = EntryKind::of(data_type) {
            for _ in 0..self.varint()? {
                let key = self.key(kind)?;
                bytes += ENTRY_BYTES + key.name.len() + self.contents_bytes(DataType::Leaf(key.leaf_type))?;
            }
        } else if let DataType::Leaf(leaf_type) = data_type {
            self.skip_leaf(leaf_type, &mut |mark| bytes = bytes.max(mark.bytes.len()))?;
        }
        Some(bytes)
    }

    /// Copies the next `count` entries to `out`, and replaces each actor index `i` with `indices[i]`.
    pub(super) fn copy_reindexed(
        &mut self,
        kind: EntryKind,
        count: u64,
        indices: &[u64],
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let mut uncopied = *self;
        let mut replace_index = |mark: EncodedMark<'a>| {
            let index = usize::try_from(mark.actor_index).ok();
            let index = index.and_then(|index| indices.get(index));
            if let Some(index) = index.filter(|index| **index != mark.actor_index) {
                out.extend_from_slice(Self::new(mark.input).since(uncopied));
                put_varint(out, *index);
                uncopied = Self::new(mark.input);
                uncopied.varint();
            }
        };
        for _ in 0..count {
            let key = self.key(kind)?;
            self.skip_leaf(key.leaf_type, &mut replace_index)?;
        }
        out.extend_from_slice(self.since(uncopied));
        Some(())
    }
}
