//! Binary patches between two versions of an encoded record. They let a node send and store a small update
//! of a large set or map without repeating the whole value. See
//! `docs/adr/0030-partial-updates-of-large-crdts.md`.
//!
//! ```text
//!   patch       = format version (1 byte) ‖ the base's frame header (5 bytes) ‖ instruction*
//!   instruction = 2 × length ‖ bytes                  insert these bytes
//!               | 2 × length + 1 ‖ offset             copy from the base
//! ```
//!
//! Numbers are varints. The frame header contains the base's checksum, so a patch applies to no other record.
//! A patch needs no checksum of its own, because the record that it produces has one.

use std::ops::Range;

use bytes::Bytes;

use crate::crdt::Value;
use crate::version::{FRAME_BYTES, KeyState, Sibling};
use crate::wire::{common_prefix, put_varint, split_varint};

/// The size of an encoded record from which patches are used, in bytes.
pub const PATCHED_BYTES_MIN: usize = 16 << 10;

/// Differs from the format versions of records, so that a patch never decodes as a record.
const FORMAT_VERSION: u8 = 0x81;
/// A patch is used only if the record is at least this many times as large.
const SAVINGS_FACTOR: usize = 8;
/// A changed range of at most this many bytes is inserted without a search for matches.
const LITERAL_BYTES: usize = 64;
/// The length of the byte string by which the two versions are aligned. It is long, so that repetitive data
/// rarely matches at a wrong position.
const ANCHOR_BYTES: usize = 2 << 10;
/// The distance from its expected position at which an anchor is always searched, in bytes.
const SEARCH_MARGIN: usize = 256;
/// The number of search steps allowed for a small record. A larger record gets one step per byte.
const SEARCH_BUDGET_MIN: usize = 256 << 10;

/// Returns true if `record`, an encoded [`KeyState`], is large and holds a set or map. Successive versions of
/// such a record are nearly equal. Does not verify checksums.
pub fn is_patchable(record: &Bytes) -> bool {
    record.len() >= PATCHED_BYTES_MIN
        && KeyState::peek_base(record).is_some_and(|base| base.siblings().values().any(Value::looks_keyed))
}

/// Returns a patch that turns `base` into `record`, both encoded [`KeyState`]s. Returns `None` if they have
/// too little in common.
pub fn diff(base: &Bytes, record: &Bytes) -> Option<Bytes> {
    let (old_state, new_state) = (KeyState::peek_base(base)?, KeyState::peek_base(record)?);
    // Decoded values share the memory of their record.
    let range_in = |record: &Bytes, sibling: &Sibling| {
        let value = sibling.value().filter(|value| !value.is_empty())?;
        let start = value.as_ptr().addr() - record.as_ptr().addr();
        Some(start..start + value.len())
    };
    let old_values = old_state.siblings().values();
    let largest = old_values
        .filter_map(|sibling| range_in(base, sibling))
        .max_by_key(Range::len)?;
    let mut differ = Differ {
        base,
        record,
        patch: [&[FORMAT_VERSION], &base[..FRAME_BYTES]].concat(),
        encoded_bytes: 0,
        search_budget: record.len().max(SEARCH_BUDGET_MIN),
    };
    for (dot, sibling) in new_state.siblings() {
        if let Some(new) = range_in(record, sibling) {
            let unchanged = old_state.siblings().get(dot).and_then(|old| range_in(base, old));
            differ.copy_matches(unchanged.unwrap_or(largest.clone()), new)?;
        }
    }
    differ.insert_up_to(record.len())?;
    Some(differ.patch.into())
}

/// Applies `patches` in order, starting from the encoded record `base`. The record's bytes are copied once,
/// regardless of the number of patches. Returns `None` if a patch is malformed, belongs to another base, or
/// produces more than `bytes_max` bytes.
pub fn apply<'a>(
    base: &'a [u8],
    patches: impl IntoIterator<Item = &'a [u8]>,
    bytes_max: usize,
) -> Option<Vec<u8>> {
    let mut record = Pieces::default();
    record.push(base);
    for patch in patches {
        record = record.patched(patch, bytes_max)?;
    }
    Some(record.concat(0..record.length))
}

/// Builds a patch from left to right.
struct Differ<'a> {
    base: &'a [u8],
    record: &'a [u8],
    patch: Vec<u8>,
    /// The length of the prefix of `record` that `patch` produces.
    encoded_bytes: usize,
    /// The number of positions that may still be compared with an anchor.
    search_budget: usize,
}

impl Differ<'_> {
    /// Emits copy instructions for the parts of `record[new]` that it finds in `base[old]`. Returns `None` if
    /// the patch becomes too large or the search too long.
    fn copy_matches(&mut self, mut old: Range<usize>, mut new: Range<usize>) -> Option<()> {
        let prefix = common_prefix(&self.base[old.clone()], &self.record[new.clone()]);
        self.copy(old.start, new.start, prefix)?;
        (old.start, new.start) = (old.start + prefix, new.start + prefix);
        let suffix = common_suffix(&self.base[old.clone()], &self.record[new.clone()]);
        (old.end, new.end) = (old.end - suffix, new.end - suffix);
        if new.len() > LITERAL_BYTES && old.len() > LITERAL_BYTES {
            let middle = new.start + new.len() / 2;
            let (left_end, right_start) = self.align(&old, &new, middle)?;
            self.copy_matches(old.start..left_end, new.start..middle)?;
            self.copy_matches(right_start..old.end, middle..new.end)?;
        }
        self.copy(old.end, new.end, suffix)
    }

    /// Returns the position in `old` that corresponds to `middle` in `new`, as an upper and a lower bound. The
    /// bounds are equal if the bytes at `middle` are unchanged.
    fn align(&mut self, old: &Range<usize>, new: &Range<usize>, middle: usize) -> Option<(usize, usize)> {
        let anchor = &self.record[middle..middle + ANCHOR_BYTES.min(new.len() / 4)];
        // The anchor's position if all size changes are after it, and if all are before it.
        let from_start = (old.start + (middle - new.start)).min(old.end);
        let from_end = old.end.saturating_sub(new.end - middle).max(old.start);
        let margin = SEARCH_MARGIN + new.len() / 64;
        let lowest = from_start.min(from_end).saturating_sub(margin).max(old.start);
        let highest = (from_start.max(from_end) + margin).min(old.end);
        for distance in 0..=(from_start - lowest).max(highest - from_start) {
            self.search_budget = self.search_budget.checked_sub(1)?;
            for position in [from_start + distance, from_start.wrapping_sub(distance)] {
                if (lowest..highest).contains(&position)
                    && self.base[position] == anchor[0]
                    && self.base[position..old.end].starts_with(anchor)
                {
                    return Some((position, position));
                }
            }
        }
        Some((highest, lowest))
    }

    /// Makes the patch produce the `length` bytes at `new_start` from those at `old_start`. Short matches are
    /// left to the next insert instruction.
    fn copy(&mut self, old_start: usize, new_start: usize, length: usize) -> Option<()> {
        if length > size_of::<u64>() {
            self.insert_up_to(new_start)?;
            put_varint(&mut self.patch, 2 * length as u64 + 1);
            put_varint(&mut self.patch, old_start as u64);
            self.encoded_bytes += length;
        }
        Some(())
    }

    fn insert_up_to(&mut self, end: usize) -> Option<()> {
        let bytes = &self.record[self.encoded_bytes..end];
        if self.patch.len() + bytes.len() > self.record.len() / SAVINGS_FACTOR {
            return None;
        }
        if !bytes.is_empty() {
            put_varint(&mut self.patch, 2 * bytes.len() as u64);
            self.patch.extend_from_slice(bytes);
            self.encoded_bytes = end;
        }
        Some(())
    }
}

/// Returns the number of bytes with which both `left` and `right` end.
fn common_suffix(left: &[u8], right: &[u8]) -> usize {
    [1024, 32, 1].into_iter().fold(0, |equal, chunk| {
        let [left, right] = [left, right].map(|bytes| bytes[..bytes.len() - equal].rchunks_exact(chunk));
        equal + chunk * left.zip(right).take_while(|(left, right)| left == right).count()
    })
}

/// A byte string that consists of slices of a base record and of patches (a piece table).
#[derive(Default)]
struct Pieces<'a> {
    /// Each piece with its offset, in ascending order.
    pieces: Vec<(usize, &'a [u8])>,
    length: usize,
}

impl<'a> Pieces<'a> {
    fn push(&mut self, piece: &'a [u8]) {
        self.pieces.push((self.length, piece));
        self.length += piece.len();
    }

    /// Returns the pieces of `range`, which must be within bounds.
    fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &'a [u8]> {
        let Range { start, end } = range;
        let first = (self.pieces).partition_point(|(offset, piece)| offset + piece.len() <= start);
        let overlapping = self.pieces[first..]
            .iter()
            .take_while(move |(offset, _)| *offset < end);
        overlapping
            .map(move |(offset, piece)| &piece[start.saturating_sub(*offset)..piece.len().min(end - offset)])
    }

    fn concat(&self, range: Range<usize>) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(range.len());
        self.slices(range)
            .for_each(|slice| bytes.extend_from_slice(slice));
        bytes
    }

    fn patched(&self, patch: &'a [u8], bytes_max: usize) -> Option<Self> {
        let header = self.concat(0..FRAME_BYTES.min(self.length));
        let mut input = patch.strip_prefix(&[FORMAT_VERSION])?;
        if input.split_off(..FRAME_BYTES)? != header {
            return None;
        }
        let mut result = Self::default();
        while !input.is_empty() {
            let instruction = usize::try_from(split_varint(&mut input)?).ok()?;
            let length = instruction / 2;
            if length > bytes_max - result.length {
                return None;
            }
            if instruction % 2 == 0 {
                result.push(input.split_off(..length)?);
            } else {
                let start = usize::try_from(split_varint(&mut input)?).ok()?;
                let end = start.checked_add(length).filter(|end| *end <= self.length)?;
                self.slices(start..end).for_each(|slice| result.push(slice));
            }
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests;
