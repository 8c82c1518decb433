//! The size limits of a CRDT value. The value limit applies to its *contents*: set elements, field names and
//! assigned bytes. The rest of its encoding is *bookkeeping*, which writers reduce as it grows.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::counter::IncrementStorage;
use super::fold::FOLD_WINDOW;
use super::operation::{DataType, FieldOperation, LeafOperation, TypedOperation};
use super::read::resolve;
use super::scan::EntryScanner;
use super::value::Value;
use super::write::{TypedUpdate, TypedUpdateError};
use crate::version::{KeyState, Sibling};

/// The number of idempotency keys (op ids) that a CRDT value retains per actor (writer) to deduplicate
/// retries, if there are at most 8 actors and the updates are narrow.
pub const OP_IDS_MAX: usize = 256;
/// The number of op ids that more than 8 actors share.
const OP_IDS_TOTAL: usize = 8 * OP_IDS_MAX;
/// The number of op ids that a value retains per actor in any case.
pub(crate) const OP_IDS_MIN: usize = 16;

/// One actor's budget for individually stored increments.
const ACTOR_BYTES: usize = 64 << 10;
/// The typical size of an individually stored increment.
const INCREMENT_BYTES: usize = 6;
/// An increment is also charged the length of its field's name divided by this number. If the field is removed,
/// its name stays until the increment is folded.
const NAME_DIVISOR: usize = 8;
/// A value's budget for bookkeeping is the value limit, but at least this.
const BUDGET_BYTES_MIN: usize = 128 << 10;
/// The number of wide updates that an actor retains beyond the budget. Too few to deduplicate retries, but enough
/// for a removal that follows its read at once.
const WRITES_MIN: usize = 4;
/// The most fields that a map update can change without being [wide](is_wide).
const NARROW_FIELDS_MAX: usize = 16;

/// Returns true for a CRDT map update that changes more than 16 fields. Without an idempotency key, its
/// counter increments are added to running totals instead of being stored individually.
pub fn is_wide(operation: &TypedOperation) -> bool {
    matches!(operation, TypedOperation::Map(parts) if parts.len() > NARROW_FIELDS_MAX)
}

/// The bookkeeping that an update leaves of its own actor's writes.
#[derive(Clone, Copy)]
pub(super) struct WriteRetention {
    /// The number of latest writes whose increments are not folded.
    pub(super) writes: u64,
    pub(super) increments: IncrementStorage,
}

impl WriteRetention {
    pub(super) fn new(record: &KeyState, update: &TypedUpdate) -> Self {
        let writes = retained_writes(record, &update.operation, budget_bytes(update));
        let increments = match update.op_id {
            None if is_wide(&update.operation) => IncrementStorage::RunningTotal,
            Some(_) if writes >= OP_IDS_MIN => IncrementStorage::WithOpId,
            _ => IncrementStorage::Individual,
        };
        let writes = writes as u64;
        Self { writes, increments }
    }

    /// Returns the number of op ids that the update's actor keeps at most.
    pub(super) fn op_ids(self) -> usize {
        (self.writes as usize).max(OP_IDS_MIN)
    }
}

pub(super) fn op_ids_per_actor(actors: usize) -> usize {
    (OP_IDS_TOTAL / actors.max(1)).clamp(OP_IDS_MIN, OP_IDS_MAX)
}

/// Returns the number of an actor's latest updates whose duplicates can still be removed after `update`, even
/// if `new_actors` more actors start to write `record`. Returns 0 if another attempt of `update` may already
/// be folded.
pub fn op_id_capacity(record: &KeyState, update: &TypedUpdate, new_actors: usize) -> usize {
    let mut actors = BTreeSet::new();
    let values = record.siblings().values().filter_map(Sibling::value);
    for (value, _) in values.filter_map(|bytes| Value::decode_header(bytes.clone()).ok()) {
        actors.extend(value.op_ids.actors());
    }
    // The margin is for writes that only the other attempt's coordinator had.
    let retained = retained_writes(record, &update.operation, budget_bytes(update) / 4 * 3);
    if retained < OP_IDS_MIN {
        return 0;
    }
    op_ids_per_actor(actors.len() + new_actors).min(retained)
}

fn budget_bytes(update: &TypedUpdate) -> usize {
    update.value_bytes_max.max(BUDGET_BYTES_MIN)
}

fn retained_writes(record: &KeyState, operation: &TypedOperation, budget_bytes: usize) -> usize {
    let bytes = increment_bytes(operation);
    if bytes == 0 {
        return FOLD_WINDOW as usize;
    }
    let mut values = record.siblings().values().filter_map(Sibling::value);
    let is_over_budget = values.any(|value| {
        value.len() > budget_bytes && value.len().saturating_sub(contents_bytes(value)) > budget_bytes
    });
    match (is_over_budget, is_wide(operation)) {
        (true, true) => WRITES_MIN,
        (true, false) => OP_IDS_MIN,
        (false, _) => (ACTOR_BYTES / bytes).clamp(OP_IDS_MIN, FOLD_WINDOW as usize),
    }
}

fn increment_bytes(operation: &TypedOperation) -> usize {
    let part_bytes = |part: &FieldOperation| match part {
        FieldOperation::Update {
            name,
            operation: LeafOperation::Increment(_),
        } => INCREMENT_BYTES + name.len() / NAME_DIVISOR,
        _ => 0,
    };
    match operation {
        TypedOperation::Leaf(LeafOperation::Increment(_)) => INCREMENT_BYTES,
        TypedOperation::Leaf(_) => 0,
        TypedOperation::Map(parts) => parts.iter().map(part_bytes).sum(),
    }
}

/// Checks the size of `encoded`, the result of applying `update` to `record`. Concurrent updates or a lowered
/// limit can leave a value above the limit, so only an update that adds contents is rejected for them.
pub(super) fn check_size(
    data_type: DataType,
    record: &KeyState,
    update: &TypedUpdate,
    encoded: &Bytes,
) -> Result<(), TypedUpdateError> {
    let bytes_max = update.value_bytes_max;
    if encoded.len() <= bytes_max {
        return Ok(());
    }
    let bytes = contents_bytes(encoded);
    let before = || contents_bytes(&resolve(data_type, record, update.wall_ms).decode().encode());
    if bytes > bytes_max && bytes > before() {
        return Err(TypedUpdateError::TooLong { bytes, bytes_max });
    }
    // Four siblings of this size fill a message between nodes. A larger record could not be repaired.
    let replicable_bytes = bytes_max.saturating_mul(8).saturating_add(2 * BUDGET_BYTES_MIN);
    if encoded.len() > replicable_bytes && bytes >= before() {
        return Err(TypedUpdateError::NeedsCompaction { bytes: encoded.len() });
    }
    Ok(())
}

/// Returns the size of an encoded value's contents. Plain bytes count in full.
fn contents_bytes(encoded: &Bytes) -> usize {
    let header = Value::decode_header(encoded.clone()).ok();
    let bytes = header.and_then(|(value, body)| EntryScanner::new(&body).contents_bytes(value.data_type()));
    bytes.unwrap_or(encoded.len())
}
