//! Cancels the *late attempt* of a retried update: an attempt that surfaces after another attempt was removed
//! or replaced. Attempts are matched by the op ids in the values. See
//! `docs/adr/0004-deduplicate-retried-writes-on-read.md`.
//!
//! The op id of a deleted or duplicate attempt is *retired*: it is replaced by a tag and its fingerprint. A
//! retired op id still identifies the write's other attempts, but does not make a new update a retry. To older
//! releases it is an ordinary op id. The tags sort high, because a merge keeps the greater op id of a dot.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::ancestry::inherit_ancestry;
use super::fold::without_folds;
use super::leaf::Leaf;
use super::operation::{Field, FieldOperation, LeafType, TypedOperation};
use super::store::{DotMap, DotStore};
use super::value::{Value, ValueContents};
use crate::retry::RETRY_WINDOW_MS;
use crate::types::OpId;
use crate::version::{Content, Dot, KeyState, Seen, WriteMarkers};
use crate::{mutant, splitmix};

const DELETED_TAG: u64 = u64::from_be_bytes(*b"\xff\xff\xff\xffgone");
const DUPLICATE_TAG: u64 = u64::from_be_bytes(*b"\xff\xff\xff\xffcopy");

/// A map field, a set element, and the marks to remove there.
type CancelledMarks = (Option<Field>, Option<Bytes>, Seen);

/// Removes from each of two concurrent values the attempts whose effect the other value has undone.
pub(super) fn cancel_late_attempts(left: &mut Value, right: &mut Value) {
    let (of_left, of_right) = (find_cancelled(left, right), find_cancelled(right, left));
    // Two different updates that share an op id by mistake would cancel each other.
    if of_left.is_empty() || of_right.is_empty() {
        remove_marks(left, of_left);
        remove_marks(right, of_right);
    }
}

/// Removes from `value`, the merge of the live siblings of `record`, the late attempts of deleted updates. Must
/// precede the merge of the tombstones.
pub(super) fn cancel_deleted_attempts(value: &mut Value, record: &KeyState) {
    for deletion in recent_deletions(record, record) {
        let cancelled = find_cancelled(value, &deletion);
        remove_marks(value, cancelled);
    }
}

/// Returns the siblings that add only late attempts to a deleted value. They would make the key exist again.
pub(crate) fn deleted_attempts(record: &KeyState) -> Seen {
    let (base, mut dots) = (record.base(), Seen::new());
    if record.siblings().len().max(base.siblings().len()) < 2 {
        return dots;
    }
    // If a conditional delete loses, the base still has the attempt that it would have deleted.
    let parts = record.heads().iter().map(|head| &head.write).chain([base]);
    for deletion in parts.flat_map(|part| recent_deletions(part, base)) {
        let siblings = base.siblings().iter();
        for (dot, sibling) in siblings.filter(|(_, sibling)| !sibling.is_tombstone()) {
            let Some(value) = Value::header_of(sibling) else {
                continue;
            };
            let late: Seen = find_late(&value, &deletion).into_keys().collect();
            if late.contains(dot) && late.descends(&without_folds(&value.seen).without(&deletion.seen)) {
                dots.insert(*dot);
            }
        }
    }
    dots
}

/// Returns the content of a CRDT [tombstone](super::tombstone) with the retired op ids of the updates that it
/// deletes from `record`, and with their ancestry. Returns `None` for a plain tombstone.
pub fn with_deleted_op_ids(tombstone: &Content, record: &KeyState) -> Option<Content> {
    let mut deletion = Value::decode(tombstone.bytes()?.clone()).ok()?;
    for value in record.siblings().values().filter_map(Value::header_of) {
        inherit_ancestry(&mut deletion, &value);
        for (dot, op_id) in value.op_ids.iter() {
            if deletion.seen.contains(dot) {
                deletion.op_ids.insert(*dot, retire(op_id, DELETED_TAG));
            }
        }
    }
    Some(Content::Value(deletion.encode()))
}

/// Returns the dots and fingerprints of the updates whose op ids the CRDT values of `record` retain.
pub(crate) fn recent_updates(record: &KeyState) -> Vec<(Dot, u64)> {
    let mut updates = Vec::new();
    for value in live_headers(record) {
        let op_ids = value.op_ids.iter().filter(|(_, op_id)| tag(op_id) != DELETED_TAG);
        updates.extend(op_ids.map(|(dot, op_id)| (*dot, fingerprint(op_id))));
    }
    updates
}

/// Returns the attempts of the marked updates that `context` lacks, if covering them removes no other write.
pub(crate) fn marked_updates(record: &KeyState, context: &Seen, markers: &WriteMarkers) -> Seen {
    let updates = recent_updates(record).into_iter();
    let marked = updates.filter(|(dot, write)| markers.contains(*write) && !context.contains(dot));
    let marked: Vec<Dot> = marked.map(|(dot, _)| dot).collect();
    let mut unknown = Seen::new();
    for value in live_headers(record) {
        unknown.union(&without_folds(&value.seen));
    }
    let unknown = unknown
        .without(context)
        .without(&marked.iter().copied().collect());
    let removable = marked.into_iter().filter(|dot| is_before_all(*dot, &unknown));
    removable.collect()
}

fn live_headers(record: &KeyState) -> impl Iterator<Item = Value> {
    let siblings = record.siblings().values();
    (siblings.filter(|sibling| !sibling.is_tombstone())).filter_map(Value::header_of)
}

/// Retires the op id of a duplicate attempt, which a later removal may be the only attempt to cover. Removes an
/// op id that is already retired.
pub(super) fn retire_duplicate(op_ids: &mut DotMap<OpId>, dot: &Dot) {
    if let Some(op_id) = op_ids.remove(dot).filter(|op_id| !is_retired(op_id)) {
        op_ids.insert(*dot, retire(&op_id, DUPLICATE_TAG));
    }
}

/// Extends the context of a removal to the other attempts of the updates that it covers.
pub(super) fn cover_other_attempts(value: &Value, operation: &TypedOperation, context: &mut Seen) {
    if !operation.is_removal() || context.descends(&value.seen) {
        return;
    }
    let (covered, uncovered): (Vec<_>, Vec<_>) = (value.op_ids.iter())
        .filter(|(_, op_id)| tag(op_id) != DELETED_TAG)
        .map(|(dot, op_id)| (*dot, fingerprint(op_id)))
        .partition(|(dot, _)| context.contains(dot));
    let covered: BTreeSet<u64> = covered.into_iter().map(|(_, write)| write).collect();
    let late = uncovered.into_iter().filter(|(_, write)| covered.contains(write));
    let late: Vec<Dot> = late.map(|(dot, _)| dot).collect();
    let unknown = without_folds(&value.seen)
        .without(context)
        .without(&late.iter().copied().collect());
    for dot in late {
        if is_before_all(dot, &unknown) || is_counter_removal(value, operation) {
            context.insert(dot);
        }
    }
}

/// Returns true if all that `operation` can remove from `value` are counter fields.
fn is_counter_removal(value: &Value, operation: &TypedOperation) -> bool {
    let (ValueContents::Map(fields), TypedOperation::Map(parts)) = (&value.contents, operation) else {
        return false;
    };
    parts.iter().all(|part| match part {
        FieldOperation::Remove(field) => field.leaf_type == LeafType::Counter || fields.get(field).is_none(),
        FieldOperation::Update { operation, .. } => !operation.is_removal(),
    })
}

/// Returns the dots of `value` that `other` has not seen although it has another attempt of their write, each
/// with the dots of the attempts in `other`.
fn find_late(value: &Value, other: &Value) -> BTreeMap<Dot, Vec<Dot>> {
    mutant!("LateUpdateSurvives", return BTreeMap::new());
    let mut unseen: BTreeMap<u64, Vec<Dot>> = BTreeMap::new();
    let mut other_seen = other.seen.cursor();
    for (dot, op_id) in value.op_ids.iter().filter(|(dot, _)| !other_seen.contains(dot)) {
        unseen.entry(fingerprint(op_id)).or_default().push(*dot);
    }
    // An op id that was applied again after its delete belongs to a new write.
    for (_, op_id) in value.op_ids.iter().filter(|(_, op_id)| tag(op_id) == DELETED_TAG) {
        unseen.remove(&fingerprint(op_id));
    }
    let mut late: BTreeMap<Dot, Vec<Dot>> = BTreeMap::new();
    // A duplicate has lost its increments without a removal, so it proves nothing.
    for (attempt, op_id) in other
        .op_ids
        .iter()
        .filter(|(_, op_id)| tag(op_id) != DUPLICATE_TAG)
    {
        for dot in unseen.get(&fingerprint(op_id)).into_iter().flatten() {
            late.entry(*dot).or_default().push(*attempt);
        }
    }
    late
}

/// Returns the marks of the late attempts in `value` whose effect `other` has undone.
fn find_cancelled(value: &Value, other: &Value) -> Vec<CancelledMarks> {
    let late = find_late(value, other);
    if late.is_empty() {
        return Vec::new();
    }
    let writes: BTreeSet<u64> = value.op_ids.iter().map(|(_, op_id)| fingerprint(op_id)).collect();
    let shared = other
        .op_ids
        .iter()
        .filter(|(_, op_id)| writes.contains(&fingerprint(op_id)));
    let mut shared: Seen = shared.map(|(dot, _)| *dot).collect();
    shared.union(&value.seen);
    let unknown = without_folds(&value.seen)
        .without(&other.seen)
        .without(&late.keys().copied().collect());
    let attempts = LateUpdates {
        late,
        unknown,
        shared,
    };
    match (&value.contents, &other.contents) {
        (ValueContents::Leaf(leaf), ValueContents::Leaf(other)) => {
            attempts.find_in_leaf(None, leaf, Some(other))
        }
        (ValueContents::Map(fields), ValueContents::Map(others)) => (fields.iter())
            .flat_map(|(field, leaf)| attempts.find_in_leaf(Some(field), leaf, others.get(field)))
            .collect(),
        _ => Vec::new(),
    }
}

/// The late attempts of one value, relative to another value.
struct LateUpdates {
    /// The result of [`find_late`].
    late: BTreeMap<Dot, Vec<Dot>>,
    /// The value's writes of which the other value has no attempt.
    unknown: Seen,
    /// The dots of all attempts, in either value, of the value's writes.
    shared: Seen,
}

impl LateUpdates {
    fn find_in_leaf(&self, field: Option<&Field>, leaf: &Leaf, other: Option<&Leaf>) -> Vec<CancelledMarks> {
        let mut cancelled = Vec::new();
        let mut check = |element: Option<&Bytes>, marks: Seen, other_marks: Seen| {
            let dots = self.find_undone(leaf.leaf_type(), &marks, &other_marks);
            if !dots.is_empty() {
                cancelled.push((field.cloned(), element.cloned(), dots));
            }
        };
        if let Leaf::Set(elements) = leaf {
            for (element, marks) in elements.iter() {
                if marks.iter().any(|mark| self.late.contains_key(mark.0)) {
                    let other_marks = match other {
                        Some(Leaf::Set(others)) => others.get(element),
                        _ => None,
                    };
                    check(Some(element), dots_of(Some(marks)), dots_of(other_marks));
                }
            }
        } else {
            check(None, dots_of(Some(leaf)), dots_of(other));
        }
        cancelled
    }

    /// Returns the undone attempts among the `marks` of one counter, set element, flag or register.
    fn find_undone(&self, leaf_type: LeafType, marks: &Seen, other_marks: &Seen) -> Seen {
        // All marks of the other value must survive the merge. Otherwise two writes that have replaced each
        // other's attempts would both be cancelled.
        let is_final = other_marks.without(&self.shared) == *other_marks;
        let undone = self.late.iter().filter(|(dot, attempts)| {
            marks.contains(dot)
                && !attempts.iter().any(|attempt| other_marks.contains(attempt))
                && (leaf_type == LeafType::Counter || (is_final && is_before_all(**dot, &self.unknown)))
        });
        undone.map(|(dot, _)| *dot).collect()
    }
}

/// Returns true if all `writes` are known to follow `dot`. Otherwise the mark of `dot` may have replaced the mark
/// of such a write, which would be lost with it.
fn is_before_all(dot: Dot, writes: &Seen) -> bool {
    let mut earlier = Seen::new();
    earlier.insert_up_to(dot);
    writes.actors().all(|actor| actor == dot.actor) && writes.without(&earlier) == *writes
}

fn remove_marks(value: &mut Value, cancelled: Vec<CancelledMarks>) {
    for (field, element, dots) in cancelled {
        let remove = |leaf: &mut Leaf| leaf.apply_removal(element.as_ref(), &dots);
        match (&mut value.contents, field) {
            (ValueContents::Leaf(leaf), None) => remove(leaf),
            (ValueContents::Map(fields), Some(field)) => {
                fields.change(&field, Leaf::new(field.leaf_type), remove);
            }
            _ => {}
        }
    }
}

fn dots_of(store: Option<&impl DotStore>) -> Seen {
    let mut dots = Seen::new();
    if let Some(store) = store {
        store.add_dots(&mut dots);
    }
    dots
}

/// Returns the deletions in `record`, except those that precede a value in `values` by more than the retry window.
/// That value may reuse an op id, on a replica that had already garbage-collected the tombstone.
fn recent_deletions(record: &KeyState, values: &KeyState) -> impl Iterator<Item = Value> {
    let values = values
        .siblings()
        .values()
        .filter(|sibling| !sibling.is_tombstone());
    let newest_ms = values.map(|sibling| sibling.stamp.ms()).max();
    (record.siblings().values())
        .filter(move |sibling| newest_ms.is_some_and(|ms| ms <= sibling.stamp.ms() + RETRY_WINDOW_MS))
        .filter_map(Value::from_tombstone)
}

fn tag(op_id: &OpId) -> u64 {
    (u128::from_be_bytes(*op_id) >> 64) as u64
}

fn is_retired(op_id: &OpId) -> bool {
    matches!(tag(op_id), DELETED_TAG | DUPLICATE_TAG)
}

/// Returns a hash that an op id shares with its retired forms. The hash is stored, so it must not change.
fn fingerprint(op_id: &OpId) -> u64 {
    let low = u128::from_be_bytes(*op_id) as u64;
    if is_retired(op_id) {
        low
    } else {
        splitmix::mix(tag(op_id)) ^ low
    }
}

fn retire(op_id: &OpId, tag: u64) -> OpId {
    ((u128::from(tag) << 64) | u128::from(fingerprint(op_id))).to_be_bytes()
}
