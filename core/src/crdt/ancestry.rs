//! Recognizes the ancestors of a compacted value, which an old snapshot or `salvage` can bring back. The clocks no
//! longer list their writes, so a merge would count their increments again.

use super::fold::without_folds;
use super::read::resolve;
use super::value::Value;
use crate::splitmix;
use crate::version::{Actor, KeyState, Seen, Stamp};
use crate::wire::{DecodeError, Reader, put_varint};

const ORIGINS_MAX: usize = 16;

/// A summary of the writes that compactions have dropped from a value's clock. Empty before the first one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Ancestry {
    /// The [`Stamp`] of the last dropped write. Grows with each compaction.
    horizon: u64,
    /// The hashes of some of the actors before the first compaction.
    origins: Vec<u32>,
}

impl Ancestry {
    /// Returns the summary after a compaction of `writes`, of which the last has the timestamp `last`.
    pub(super) fn extended(&self, writes: &Seen, last: Stamp) -> Self {
        let mut origins = self.origins.clone();
        if origins.is_empty() {
            origins.extend(without_folds(writes).actors().take(ORIGINS_MAX).map(hash));
        }
        let horizon = last.0.max(self.horizon.saturating_add(1));
        Self { horizon, origins }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.horizon);
        put_varint(out, self.origins.len() as u64);
        out.extend(self.origins.iter().flat_map(|origin| origin.to_be_bytes()));
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (horizon, count) = (reader.varint()?, reader.count(size_of::<u32>())?);
        let origins = (0..count).map(|_| reader.array().map(u32::from_be_bytes));
        let origins = origins.collect::<Result<_, _>>()?;
        Ok(Self { horizon, origins })
    }
}

/// Returns the siblings that another sibling contains in compacted form.
pub(crate) fn compacted_ancestors(record: &KeyState) -> Seen {
    let siblings = record.siblings();
    if siblings.len() < 2 || !siblings.values().any(Value::looks_compacted) {
        return Seen::new();
    }
    let headers = siblings.iter().filter_map(|(dot, sibling)| {
        let bytes = sibling.value().filter(|_| sibling.op_id.is_none())?;
        Some((*dot, sibling.stamp, Value::decode_header(bytes.clone()).ok()?.0))
    });
    let headers: Vec<_> = headers.collect();
    let ancestors = headers
        .iter()
        .filter(|(_, stamp, old)| headers.iter().any(|(.., new)| is_ancestor(old, *stamp, new)));
    ancestors.map(|(dot, ..)| *dot).collect()
}

/// Returns the value of `salvaged` if it cannot be merged exactly, because `current` has been compacted since.
/// Its updates that `current` lacks are then indistinguishable from those that `current` contains.
///
/// An expired value is unmergeable too, because `current` can renew it. The result is then empty.
pub fn unmergeable_value(salvaged: &KeyState, current: &KeyState, wall_ms: u64) -> Option<Value> {
    let headers = current.siblings().values().filter_map(Value::header_of);
    let horizon = headers.map(|value| value.ancestry.horizon).max()?;
    let old = (salvaged.siblings().iter())
        .filter(|(dot, _)| !current.seen().contains(dot))
        .filter_map(|(_, sibling)| Value::header_of(sibling))
        .find(|old| old.ancestry.horizon < horizon)?;
    Some(resolve(old.data_type(), salvaged, wall_ms).decode())
}

/// Copies the trace of the compactions of `value` to its `deletion`, from which a recreated value inherits it.
pub(super) fn inherit_ancestry(deletion: &mut Value, value: &Value) {
    if value.ancestry.horizon > 0 && value.ancestry >= deletion.ancestry {
        deletion
            .checkpoints
            .merge(&value.checkpoints.covered_by(&deletion.seen));
        deletion.ancestry.clone_from(&value.ancestry);
    }
}

/// Copies the trace of the compactions of `record`'s expired values to `successor`, unless it has its own.
/// `successor` must have [observed](Value::observe) their writes. Skips the `retained` values.
pub(super) fn inherit_expired_ancestry(
    successor: &mut Value,
    record: &KeyState,
    retained: &Seen,
    wall_ms: u64,
) {
    if successor.checkpoints.is_empty() {
        let expired = (record.siblings().iter())
            .filter(|(dot, _)| !retained.contains(dot))
            .map(|(_, sibling)| sibling)
            .filter(|sibling| Value::looks_compacted(sibling) && !record.is_live(sibling, wall_ms));
        for value in expired.filter_map(Value::header_of) {
            inherit_ancestry(successor, &value);
        }
    }
}

/// Returns false if the record has no CRDT value or tombstone. Decodes nothing.
pub fn may_be_typed(record: &KeyState) -> bool {
    record.siblings().values().any(Value::looks_typed)
}

/// The timestamp alone is no proof: a fallback with a slow clock writes a new value that looks old. That value
/// shares no history with `new`.
fn is_ancestor(old: &Value, written: Stamp, new: &Value) -> bool {
    let Ancestry { horizon, origins } = &new.ancestry;
    written.0 <= *horizon
        && old.ancestry.horizon < *horizon
        && !new.checkpoints.is_any_in(&old.seen)
        && (old.ancestry.origins == *origins || old.seen.actors().any(|actor| origins.contains(&hash(actor))))
}

/// The hash is stored, so it must not change.
fn hash(actor: Actor) -> u32 {
    splitmix::mix(splitmix::mix(actor.incarnation) ^ actor.epoch) as u32
}
