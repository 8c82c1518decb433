//! Rejects a removal whose context is too old. A [fold](super::fold) or a [checkpoint](super::checkpoint)
//! combines the marks of several writes. A context that has seen only some of them cannot remove those alone.

use super::fold::partly_covered_folds;
use super::leaf::Leaf;
use super::operation::{Field, FieldOperation, LeafOperation, TypedOperation};
use super::store::DotStore;
use super::value::{Value, ValueContents};
use super::write::TypedUpdateError;
use crate::replica::Update;
use crate::version::{KeyState, Seen};

/// The most clock entries that one update may add to the deferred removals of a compacted value. A context from
/// before the compaction lists actors that the value has dropped, which look like writes that are still to come.
const DEFERRED_ENTRIES_MAX: usize = 8192;

/// Checks that a write, if it is the delete of a CRDT value, removes all that its context has seen of `record`.
///
/// # Errors
/// If the context is too old.
pub fn check_delete(record: &KeyState, update: &Update) -> Result<(), TypedUpdateError> {
    let payload = update.content.bytes().filter(|_| update.is_delete());
    let Some(deletion) = payload.and_then(|payload| Value::decode(payload.clone()).ok()) else {
        return Ok(());
    };
    let survivors = record
        .live(update.stamp.ms())
        .into_iter()
        .filter(|(dot, _)| !deletion.seen.contains(dot));
    for (_, sibling) in survivors {
        let header = sibling
            .value()
            .and_then(|bytes| Value::decode_header(bytes.clone()).ok());
        let combined = header.map_or_else(Seen::new, |(header, _)| combined_dots(&header, &deletion.seen));
        if !combined.is_empty()
            && Value::from_sibling(sibling).is_some_and(|value| value.content_dots().overlaps(&combined))
        {
            return Err(TypedUpdateError::ContextTooOld);
        }
    }
    Ok(())
}

/// Checks that the removals of `operation` remove all that `context` has seen of their targets in `value`.
pub(super) fn check_removals(
    value: &Value,
    operation: &TypedOperation,
    context: &Seen,
) -> Result<(), TypedUpdateError> {
    if !operation.is_removal() {
        return Ok(());
    }
    let mut targets = RemovedMarks::default();
    match (operation, &value.contents) {
        (TypedOperation::Leaf(operation), ValueContents::Leaf(leaf)) => {
            targets.add_removal(operation, Some(leaf));
        }
        (TypedOperation::Map(parts), ValueContents::Map(fields)) => {
            for part in parts {
                match part {
                    FieldOperation::Remove(field) => targets.add(fields.get(field)),
                    FieldOperation::Update { name, operation } => {
                        let (leaf_type, name) = (operation.leaf_type(), name.clone());
                        targets.add_removal(operation, fields.get(&Field { leaf_type, name }));
                    }
                }
            }
        }
        _ => {}
    }
    let defers_too_much = !value.checkpoints.is_empty()
        && targets.count * context.without(&value.seen).actors().len() > DEFERRED_ENTRIES_MAX;
    if defers_too_much || targets.dots.overlaps(&combined_dots(value, context)) {
        return Err(TypedUpdateError::ContextTooOld);
    }
    Ok(())
}

/// The number of an operation's removal targets, and the dots of their marks.
#[derive(Default)]
struct RemovedMarks {
    count: usize,
    dots: Seen,
}

impl RemovedMarks {
    fn add(&mut self, target: Option<&impl DotStore>) {
        self.count += 1;
        if let Some(target) = target {
            target.add_dots(&mut self.dots);
        }
    }

    fn add_removal(&mut self, operation: &LeafOperation, leaf: Option<&Leaf>) {
        match (operation, leaf) {
            (LeafOperation::Remove(removed), Some(Leaf::Set(elements))) => {
                for element in removed {
                    self.add(elements.get(element));
                }
            }
            (LeafOperation::Remove(removed), _) => self.count += removed.len(),
            (LeafOperation::Disable, _) => self.add(leaf),
            _ => {}
        }
    }
}

/// Returns the dots whose marks may combine writes that `context` has seen with writes that it has not.
fn combined_dots(value: &Value, context: &Seen) -> Seen {
    let mut dots = value.checkpoints.unseen_by(context);
    dots.union(&partly_covered_folds(context, &value.seen));
    dots
}
