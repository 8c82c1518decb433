//! Builds the client-visible view of a set or map directly from its encoding, without building its dot stores.

use bytes::Bytes;

use super::counter::clamp_sum;
use super::operation::{Field, LeafType};
use super::scan::{EncodedMark, EntryKind, EntryScanner};
use super::store::from_zigzag;
use super::value::ValueView;

/// Returns the view of the value whose [body](super::Value::decode_header) is `body`, or `None` if the body is
/// malformed. A map must have no duplicate increments.
pub(super) fn view_of_body(kind: EntryKind, body: &Bytes) -> Option<ValueView> {
    let mut scanner = EntryScanner::new(body);
    match kind {
        EntryKind::Element => read_leaf(&mut scanner, LeafType::Set, body),
        EntryKind::Field => {
            let fields = read_sequence(&mut scanner, |scanner| {
                let key = scanner.key(kind)?;
                let (leaf_type, name) = (key.leaf_type, body.slice_ref(key.name));
                Some((Field { leaf_type, name }, read_leaf(scanner, leaf_type, body)?))
            });
            fields.map(ValueView::Map)
        }
    }
}

fn read_sequence<'a, T>(
    scanner: &mut EntryScanner<'a>,
    mut read_entry: impl FnMut(&mut EntryScanner<'a>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = usize::try_from(scanner.varint()?).ok()?;
    let mut entries = Vec::with_capacity(count.min(scanner.input.len()));
    for _ in 0..count {
        entries.push(read_entry(scanner)?);
    }
    Some(entries)
}

fn read_leaf<'a>(scanner: &mut EntryScanner<'a>, leaf_type: LeafType, body: &Bytes) -> Option<ValueView> {
    Some(match leaf_type {
        LeafType::Set => ValueView::Set(read_sequence(scanner, |scanner| {
            let key = scanner.key(EntryKind::Element)?;
            scanner.skip_leaf(key.leaf_type, &mut |_| {})?;
            Some(body.slice_ref(key.name))
        })?),
        LeafType::Counter => {
            let mut sum = 0;
            scanner.skip_leaf(leaf_type, &mut |mark| sum += i128::from(from_zigzag(mark.number)))?;
            ValueView::Counter(clamp_sum(sum))
        }
        LeafType::Flag => {
            let mut is_enabled = false;
            scanner.skip_leaf(leaf_type, &mut |_| is_enabled = true)?;
            ValueView::Flag(is_enabled)
        }
        LeafType::Register => {
            let mut winner: Option<EncodedMark<'a>> = None;
            // The marks are in dot order, so the largest dot wins a tie.
            scanner.skip_leaf(leaf_type, &mut |mark| {
                if winner.as_ref().is_none_or(|winner| mark.number >= winner.number) {
                    winner = Some(mark);
                }
            })?;
            ValueView::Register(winner.map(|winner| body.slice_ref(winner.bytes)))
        }
    })
}
