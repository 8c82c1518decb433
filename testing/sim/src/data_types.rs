//! A reference model for CRDTs. It computes the expected value from the writes alone, without the merge code.
//!
//! A reader's context identifies a set of writes. The value read must equal the combined effect of exactly
//! those writes, regardless of retries, duplicates, network partitions, losses and merges.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamo_core::crdt::{
    DataType, Field, FieldOperation, LeafOperation, LeafType, TypedOperation, ValueView,
};
use dynamo_core::version::{Dot, Seen};

use crate::keys::KeyIx;
use crate::ledger::{DotInfo, LedgerWrite, WriteLedger};

/// One application of a write, identified by its dot.
struct AppliedWrite<'a> {
    dot: Dot,
    number: u32,
    write: &'a LedgerWrite,
    dot_info: &'a DotInfo,
}

fn applied_writes<'a>(ledger: &'a WriteLedger, key: KeyIx, seen: &Seen) -> Vec<AppliedWrite<'a>> {
    let entry = &ledger.keys[key];
    entry
        .dots
        .iter()
        .filter(|(dot, _)| seen.contains(dot))
        .filter_map(|(dot, number)| {
            Some(AppliedWrite {
                dot: *dot,
                number: *number,
                write: ledger.write(*number),
                dot_info: entry.dot_infos.get(dot)?,
            })
        })
        .collect()
}

/// Returns the value that results from the key's writes in `seen`.
pub fn expected_value(ledger: &WriteLedger, key: KeyIx, data_type: DataType, seen: &Seen) -> ValueView {
    let effects = applied_writes(ledger, key, seen);
    if let DataType::Leaf(leaf_type) = data_type {
        return leaf_value(&effects, None, leaf_type);
    }
    let fields: BTreeSet<Field> = effects.iter().flat_map(AppliedWrite::updated_fields).collect();
    let visible_field = |field: Field| {
        let view = leaf_value(&effects, Some(&field), field.leaf_type);
        let is_empty = match &view {
            ValueView::Set(elements) => elements.is_empty(),
            ValueView::Flag(is_enabled) => !is_enabled,
            ValueView::Register(value) => value.is_none(),
            ValueView::Counter(_) | ValueView::Map(_) => false,
        };
        (!is_empty).then_some((field, view))
    };
    ValueView::Map(fields.into_iter().filter_map(visible_field).collect())
}

/// Returns true if `actual` differs from the [expected value](expected_value) only by cancelled attempts. Nodes
/// may cancel an attempt if another attempt of its write was removed or overwritten.
pub fn is_explained_by_late_attempts(
    ledger: &WriteLedger,
    key: KeyIx,
    data_type: DataType,
    seen: &Seen,
    actual: &ValueView,
) -> bool {
    let effects = applied_writes(ledger, key, seen);
    match (data_type, actual) {
        (DataType::Leaf(leaf_type), _) => is_possible_leaf(&effects, None, leaf_type, Some(actual)),
        (DataType::Map, ValueView::Map(views)) => {
            let fields: BTreeSet<Field> = effects.iter().flat_map(AppliedWrite::updated_fields).collect();
            let views: BTreeMap<Field, ValueView> = views.iter().cloned().collect();
            views.keys().all(|field| fields.contains(field))
                && fields
                    .iter()
                    .all(|field| is_possible_leaf(&effects, Some(field), field.leaf_type, views.get(field)))
        }
        (DataType::Map, _) => false,
    }
}

/// Checks one leaf for [`is_explained_by_late_attempts`]. `actual` is `None` for an absent field.
fn is_possible_leaf(
    effects: &[AppliedWrite],
    field: Option<&Field>,
    leaf_type: LeafType,
    actual: Option<&ValueView>,
) -> bool {
    let is_undone = |dot: &Dot, element: Option<&Bytes>| {
        let is_overwritten = leaf_type == LeafType::Register
            && effects.iter().any(|later| {
                later.dot_info.supersedes.contains(dot) && later.operations_on(field).next().is_some()
            });
        is_overwritten || is_removed(effects, field, element, dot)
    };
    let has_undone_attempt = |effect: &AppliedWrite, element: Option<&Bytes>| {
        let mut attempts = effect.write.dots.iter();
        attempts.any(|dot| (effect.write.has_op_id || *dot == effect.dot) && is_undone(dot, element))
    };
    let may_be_absent = |element: Option<&Bytes>| {
        effects.iter().all(|effect| {
            let is_adding = effect.operations_on(field).any(|operation| match operation {
                LeafOperation::Add(added) => element.is_some_and(|element| added.contains(element)),
                operation => !operation.is_removal(),
            });
            !is_adding || has_undone_attempt(effect, element)
        })
    };
    match (leaf_value(effects, field, leaf_type), actual) {
        (expected, Some(actual)) if expected == *actual => true,
        (ValueView::Set(expected), None) => expected.iter().all(|element| may_be_absent(Some(element))),
        (ValueView::Set(expected), Some(ValueView::Set(actual))) => {
            actual.iter().all(|element| expected.contains(element))
                && expected
                    .iter()
                    .all(|element| actual.contains(element) || may_be_absent(Some(element)))
        }
        (ValueView::Flag(_), None | Some(ValueView::Flag(false))) | (ValueView::Register(_), None) => {
            may_be_absent(None)
        }
        (ValueView::Register(_), Some(ValueView::Register(Some(value)))) => {
            let assignment = LeafOperation::Assign(value.clone());
            let order = |effect: &AppliedWrite| (effect.dot_info.stamp, effect.dot);
            effects.iter().any(|winner| {
                winner
                    .operations_on(field)
                    .any(|operation| *operation == assignment)
                    && !is_undone(&winner.dot, None)
                    && effects.iter().all(|other| {
                        order(other) <= order(winner)
                            || other.operations_on(field).next().is_none()
                            || has_undone_attempt(other, None)
                    })
            })
        }
        _ => false,
    }
}

fn leaf_value(effects: &[AppliedWrite], field: Option<&Field>, leaf_type: LeafType) -> ValueView {
    let operations = || {
        effects.iter().flat_map(|effect| {
            effect
                .operations_on(field)
                .map(move |operation| (effect, operation))
        })
    };
    let survives =
        |effect: &AppliedWrite, element: Option<&Bytes>| !is_removed(effects, field, element, &effect.dot);
    match leaf_type {
        LeafType::Counter => {
            // Retries of an operation with an id count once. Without an id, every application counts.
            let mut amounts: BTreeMap<(u32, Option<Dot>), i64> = BTreeMap::new();
            let mut first_dots: BTreeMap<u32, Dot> = BTreeMap::new();
            for (effect, operation) in operations() {
                if let LeafOperation::Increment(amount) = operation {
                    let counted_dot = *first_dots.entry(effect.number).or_insert(effect.dot);
                    let dedup_dot = if !effect.write.has_op_id {
                        Some(effect.dot)
                    } else if counted_dot == effect.dot {
                        None
                    } else {
                        continue;
                    };
                    *amounts.entry((effect.number, dedup_dot)).or_default() += amount;
                }
            }
            ValueView::Counter(amounts.values().sum())
        }
        LeafType::Set => {
            let mut elements: BTreeSet<Bytes> = BTreeSet::new();
            for (effect, operation) in operations() {
                if let LeafOperation::Add(added) = operation {
                    elements.extend(
                        added
                            .iter()
                            .filter(|element| survives(effect, Some(element)))
                            .cloned(),
                    );
                }
            }
            ValueView::Set(elements.into_iter().collect())
        }
        LeafType::Flag => {
            let is_enabling = |(effect, operation): (&AppliedWrite, &LeafOperation)| {
                *operation == LeafOperation::Enable && survives(effect, None)
            };
            ValueView::Flag(operations().any(is_enabling))
        }
        LeafType::Register => {
            let assignments: Vec<(&AppliedWrite, &Bytes)> = operations()
                .filter_map(|(effect, operation)| match operation {
                    LeafOperation::Assign(value) => Some((effect, value)),
                    _ => None,
                })
                .collect();
            let is_newest = |dot: &Dot| {
                !assignments
                    .iter()
                    .any(|(later, _)| later.dot_info.supersedes.contains(dot))
            };
            let winner = assignments
                .iter()
                .filter(|(effect, _)| is_newest(&effect.dot) && survives(effect, None))
                .max_by_key(|(effect, _)| (effect.dot_info.stamp, effect.dot));
            ValueView::Register(winner.map(|(_, value)| (*value).clone()))
        }
    }
}

/// Returns true if the field or element was removed by a client that had seen `dot`.
fn is_removed(effects: &[AppliedWrite], field: Option<&Field>, element: Option<&Bytes>, dot: &Dot) -> bool {
    effects.iter().any(|effect| {
        let removes_element = |operation: &LeafOperation| match (operation, element) {
            (LeafOperation::Remove(elements), Some(element)) => elements.contains(element),
            (LeafOperation::Disable, None) => true,
            _ => false,
        };
        effect.write.past.contains(dot)
            && (effect.removes(field) || effect.operations_on(field).any(removes_element))
    })
}

impl AppliedWrite<'_> {
    /// Returns the write's operations on `field`, or on the whole value if `field` is `None`.
    fn operations_on(&self, field: Option<&Field>) -> impl Iterator<Item = &LeafOperation> {
        let (leaf_operation, parts) = match (&self.write.operation, field) {
            (Some(TypedOperation::Leaf(operation)), None) => (Some(operation), None),
            (Some(TypedOperation::Map(parts)), Some(field)) => (None, Some((parts, field))),
            _ => (None, None),
        };
        let parts = parts.into_iter().flat_map(|(parts, field)| {
            parts.iter().filter_map(|part| match part {
                FieldOperation::Update { name, operation }
                    if *name == field.name && operation.leaf_type() == field.leaf_type =>
                {
                    Some(operation)
                }
                _ => None,
            })
        });
        leaf_operation.into_iter().chain(parts.collect::<Vec<_>>())
    }

    /// Returns the map fields that the write updates.
    fn updated_fields(&self) -> Vec<Field> {
        let Some(TypedOperation::Map(parts)) = &self.write.operation else {
            return Vec::new();
        };
        let updated = parts.iter().filter_map(|part| match part {
            FieldOperation::Update { name, operation } => Some(Field {
                leaf_type: operation.leaf_type(),
                name: name.clone(),
            }),
            FieldOperation::Remove(_) => None,
        });
        updated.collect()
    }

    fn removes(&self, field: Option<&Field>) -> bool {
        let (Some(TypedOperation::Map(parts)), Some(field)) = (&self.write.operation, field) else {
            return false;
        };
        parts
            .iter()
            .any(|part| matches!(part, FieldOperation::Remove(removed_field) if removed_field == field))
    }
}
