//! Applies CRDT operations at the coordinator.

use super::ancestry::inherit_expired_ancestry;
use super::attempts::cover_other_attempts;
use super::budget::{WriteRetention, check_size};
use super::expiry::{Renewals, retained_expired};
use super::fold::without_folds;
use super::leaf::LeafWriter;
use super::operation::{DataType, LeafType, OperationError, TypedOperation};
use super::outdated::check_removals;
use super::partial::{self, UntouchedEntries};
use super::read::{EncodedSiblings, OtherType, resolve};
use super::value::Value;
use crate::mutant;
use crate::replica::{EpochAllocator, EpochEntry, NewVersion, merge, next_entry};
use crate::types::OpId;
use crate::version::{Content, Dot, Head, KeyState, Seen, Sibling, Stamp};

/// A counter or map gets a new actor in place of a [frozen](EpochAllocator::freeze_counters) one only up to
/// the size limit divided by this number.
const FROZEN_SIZE_DIVISOR: usize = 4;

/// A client's CRDT operation, as input to the coordinator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TypedUpdate {
    pub operation: TypedOperation,
    /// The writes that the client has seen. A removal affects only these writes. `None` if the client sent no
    /// context.
    pub context: Option<Seen>,
    /// The client's idempotency key.
    pub op_id: Option<OpId>,
    /// The timestamp from this node's clock, which orders register assignments.
    pub stamp: Stamp,
    /// The value's expiry after the update, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// If true, an existing value keeps its expiry, and `expires_at_ms` applies only to a new value.
    pub keeps_expiry: bool,
    /// See [`Sibling::with_own_expiry`].
    pub has_own_expiry: bool,
    /// The current time in Unix milliseconds. The update ignores siblings that have expired by then.
    pub wall_ms: u64,
    /// Decides whether the update may supersede those siblings.
    pub renewals: Renewals,
    /// The maximum size of the resulting value's contents, in bytes. Also the budget for its bookkeeping.
    pub value_bytes_max: usize,
    /// The conditional writes that the update may build on. `None` allows all, as for a conditional update.
    pub heads: Option<HeadFilter>,
}

/// Identifies the conditional writes of one region that are known to have taken effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeadFilter {
    /// The [number](crate::regions::Roster::head_region) of the coordinator's region.
    pub region: u64,
    /// The context of a linearizable get of the key.
    pub chosen: Seen,
}

impl HeadFilter {
    /// Returns the record's head if it has a version that may still lose against another proposal.
    pub fn undecided<'a>(&self, record: &'a KeyState) -> Option<&'a Head> {
        mutant!("UpdateCopiesProposal", return None);
        let head = record.head(self.region)?;
        head.write
            .siblings()
            .keys()
            .any(|dot| !self.chosen.contains(dot))
            .then_some(head)
    }
}

/// The reason why a CRDT operation was rejected. The record is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TypedUpdateError {
    /// The operation does not match the bucket's data type, or exceeds a limit.
    #[error(transparent)]
    Operation(#[from] OperationError),
    /// A removal was sent without a context. A client can only remove writes that it has seen.
    #[error(
        "a removal needs a context, so that it removes only data that the client has read; get the key, and \
         pass the context that the get returns"
    )]
    ContextMissing,
    /// The value has combined writes that the context has seen with later ones.
    #[error(
        "the context is too old for this removal, because the updates that it has seen are now combined with \
         later ones; nothing was removed. Get the key again, and pass the new context"
    )]
    ContextTooOld,
    /// The bookkeeping of past writers would make the record too large to replicate.
    #[error(
        "the CRDT update was not applied: the value and the totals of its past writers would have {bytes} bytes; \
         garbage collection compacts the key after two periods of background.gcGraceMs without a write, if all \
         members are up"
    )]
    NeedsCompaction { bytes: usize },
    /// The sum would not fit into 64 bits.
    #[error("the counter would overflow a signed 64-bit integer; use several counters")]
    Overflow,
    /// The value would exceed the size limit.
    #[error(
        "the CRDT update was not applied: the value would have {bytes} bytes and the limit is {bytes_max}; \
         remove data from it or use more keys"
    )]
    TooLong {
        /// The size in bytes that the CRDT value's contents would have after the rejected update.
        bytes: usize,
        bytes_max: usize,
    },
}

/// Applies a client's operation to a record in a bucket of `data_type`; see [the module](super).
///
/// `entry`, `epochs` and the result are as for [`crate::replica::create_version`]. The delta supersedes all
/// local siblings, except [expired values](super::expiry) that may have been renewed, and values of other
/// types. The latter are kept, unless the operation removes nothing and its context covers them. No sibling
/// limit applies, because a typed write leaves a single live sibling of its type. For a retry (`replayed`),
/// the delta is the whole record, because any sibling may hold the first attempt.
///
/// # Errors
/// If the operation is invalid, a removal has no context or too old a context, a counter would overflow, or
/// the value would become too long.
pub fn create_version(
    data_type: DataType,
    stored: Option<&KeyState>,
    entry: Option<&EpochEntry>,
    epochs: &mut EpochAllocator,
    update: TypedUpdate,
) -> Result<NewVersion, TypedUpdateError> {
    update.operation.check(data_type)?;
    if update.operation.is_removal() && update.context.is_none() {
        return Err(TypedUpdateError::ContextMissing);
    }
    let empty_record = KeyState::new();
    let record = stored.unwrap_or(&empty_record);
    // A frozen actor keeps its latest increments in the value, so a large value gets no further actors.
    let can_freeze = matches!(data_type, DataType::Leaf(LeafType::Counter) | DataType::Map)
        && record.value_bytes() <= update.value_bytes_max / FROZEN_SIZE_DIVISOR;
    let entry = entry.filter(|entry| {
        !(can_freeze
            && epochs.is_frozen(entry.actor)
            && entry.counter >= WriteRetention::new(record, &update).writes)
    });
    if let Some(head) = update.heads.as_ref().and_then(|heads| heads.undecided(record)) {
        return apply_beside_head(head, data_type, record, entry, epochs, update);
    }
    let decoded = DecodedRecord::partial(data_type, record, entry, &update)
        .unwrap_or_else(|| DecodedRecord::full(data_type, record, update.wall_ms));
    apply_update(decoded, record, entry, epochs, update)
}

/// Applies an update to `record` without its undecided `head`, so that the result is concurrent with the head's
/// version. Readers merge the two if the head takes effect, and the update keeps no trace of it otherwise.
fn apply_beside_head(
    head: &Head,
    data_type: DataType,
    record: &KeyState,
    entry: Option<&EpochEntry>,
    epochs: &mut EpochAllocator,
    update: TypedUpdate,
) -> Result<NewVersion, TypedUpdateError> {
    let find_write = |op_id| resolve(data_type, record, update.wall_ms).find_write(&op_id);
    if let Some(dot) = update.op_id.and_then(find_write) {
        return Ok(replay(record, dot));
    }
    let others = record.heads().iter().filter(|other| other.region != head.region);
    let rest = record.with_heads(others.cloned().collect());
    let decoded = DecodedRecord {
        in_head: head.write.seen().clone(),
        ..DecodedRecord::full(data_type, &rest, update.wall_ms)
    };
    let mut write = apply_update(decoded, &rest, entry, epochs, update)?;
    write.state.merge(record);
    // The reply's value is computed from the delta.
    write.delta = write.state.clone();
    Ok(write)
}

/// Returns the result of a retry whose first attempt `dot` is in `record`.
fn replay(record: &KeyState, dot: Dot) -> NewVersion {
    NewVersion {
        state: record.clone(),
        entry: None,
        delta: record.clone(),
        dot,
        replayed: true,
    }
}

/// The live siblings of a record, as input to an update.
pub(super) struct DecodedRecord {
    /// The merged value of the bucket's type, without the entries in `untouched`.
    value: Value,
    untouched: Option<UntouchedEntries>,
    other_types: Vec<OtherType>,
    /// The writes that an excluded head contains. The record may have dropped its own copy of them, so `value`
    /// can lack them although nothing has removed them.
    in_head: Seen,
}

impl DecodedRecord {
    /// Decodes all siblings that are live at `wall_ms`.
    pub(super) fn full(data_type: DataType, record: &KeyState, wall_ms: u64) -> Self {
        let (value, other_types) = resolve(data_type, record, wall_ms).decode_with_other_types();
        Self {
            value,
            untouched: None,
            other_types,
            in_head: Seen::new(),
        }
    }

    /// Decodes only the entries that `update` can change. Returns `None` if the record needs full decoding.
    pub(super) fn partial(
        data_type: DataType,
        record: &KeyState,
        entry: Option<&EpochEntry>,
        update: &TypedUpdate,
    ) -> Option<Self> {
        let EncodedSiblings {
            kind,
            values,
            other_types,
        } = resolve(data_type, record, update.wall_ms).encoded()?;
        let next_write = entry.map(|&EpochEntry { actor, counter }| {
            (
                Dot {
                    actor,
                    counter: counter + 1,
                },
                WriteRetention::new(record, update).writes,
            )
        });
        let (value, untouched) = partial::split(kind, values, Some(&update.operation), next_write)?;
        Some(Self {
            value,
            untouched: Some(untouched),
            other_types,
            in_head: Seen::new(),
        })
    }
}

/// Applies a validated update to `record`, whose siblings are in `decoded`.
pub(super) fn apply_update(
    decoded: DecodedRecord,
    record: &KeyState,
    entry: Option<&EpochEntry>,
    epochs: &mut EpochAllocator,
    mut update: TypedUpdate,
) -> Result<NewVersion, TypedUpdateError> {
    let DecodedRecord {
        mut value,
        untouched,
        other_types,
        in_head,
    } = decoded;
    if let Some(dot) = update.op_id.and_then(|op_id| value.find_write(&op_id)) {
        return Ok(replay(record, dot));
    }
    let expires_at_ms = if update.keeps_expiry {
        retained_expiry(record, &other_types, update.wall_ms, update.expires_at_ms)
    } else {
        update.expires_at_ms
    };
    let mut context = update.context.take().unwrap_or_default();
    let (wall_ms, incarnation) = (update.wall_ms, epochs.incarnation().id);
    let expired = retained_expired(value.data_type(), record, wall_ms, update.renewals, incarnation);
    let expired = expired.without(value.seen());
    let mut retained = expired.clone();
    for (dot, content_dots) in other_types {
        // Removing part of a value must not discard a sibling of another type.
        if update.operation.is_removal() || !context.contains(&dot) {
            retained.insert(dot);
            retained.union(&content_dots);
        }
    }
    let superseded = record.seen().without(&retained);
    context = value.checkpoints.expand(&context).without(&retained);
    cover_other_attempts(&value, &update.operation, &mut context);
    value.remove_duplicates();
    value.observe(&superseded.without(&in_head));
    inherit_expired_ancestry(&mut value, record, &expired, wall_ms);
    check_removals(&value, &update.operation, &context)?;
    // Reuse the actor only if the record still contains its last write, and not only in an excluded version.
    let entry = entry.filter(|entry| {
        let last = last_dot(entry);
        record.seen().contains(&last)
            && !expired.contains(&last)
            && (!in_head.contains(&last) || value.seen().contains(&last))
            && !value.checkpoints.has_retired(entry.actor)
    });
    let entry = next_entry(entry, epochs, |actor| {
        let highest_counter = value.counter_max(actor).max(record.seen().counter_max(actor));
        highest_counter.max(context.counter_max(actor))
    });
    let dot = last_dot(&entry);
    let writer = LeafWriter {
        dot,
        stamp: update.stamp,
        retention: WriteRetention::new(record, &update),
        context: &context,
    };
    value
        .apply(&update.operation, &writer, update.op_id)
        .map_err(|_| TypedUpdateError::Overflow)?;
    let content = untouched.map_or_else(|| value.encode(), |untouched| untouched.encode_with(&value));
    check_size(value.data_type(), record, &update, &content)?;
    let sibling = Sibling {
        // The backdated timestamp of a conditional update would renew siblings that have already expired.
        stamp: update.stamp.max(Stamp::from_ms(update.wall_ms)),
        expires_at_ms,
        // The op id is stored in the value, where it outlives this sibling.
        op_id: None,
        content: Content::Value(content),
        has_own_expiry: false,
    }
    .with_own_expiry(update.has_own_expiry, Some(record));
    let delta = KeyState::from_write(&superseded, dot, sibling);
    let state = merge(Some(record.clone()), &delta).state;
    Ok(NewVersion {
        entry: Some(entry),
        // Also send the retained values: a replica may hold an older version of them, which the delta
        // supersedes.
        delta: if retained.is_empty() { delta } else { state.clone() },
        state,
        dot,
        replayed: false,
    })
}

/// Returns the latest expiry of the value's live siblings, or `initial` if there is no live value.
/// `other_types` lists the live siblings of other types.
///
/// A sibling without an expiry does not cancel the expiry of the others: its coordinator may have missed the
/// write that set it.
fn retained_expiry(
    record: &KeyState,
    other_types: &[OtherType],
    wall_ms: u64,
    initial: Option<u64>,
) -> Option<u64> {
    record
        .live(wall_ms)
        .into_iter()
        .filter(|(dot, _)| other_types.iter().all(|(other, _)| other != dot))
        .map(|(_, sibling)| sibling.expires_at_ms)
        .max()
        .unwrap_or(initial)
}

/// Returns the content and the causal context of the tombstone that deletes the writes in `context` from a
/// value of `data_type`. Write the tombstone with [`crate::replica::create_version`] and the
/// expiry [`TOMBSTONE_EXPIRY_MS`](crate::version::TOMBSTONE_EXPIRY_MS).
///
/// The sibling of a concurrent update contains the whole earlier value, and a merged record does not show
/// which dots a delete had seen. So the tombstone carries those dots, as an empty value that readers and
/// later updates merge into the surviving siblings.
pub fn tombstone(data_type: DataType, context: &Seen) -> (Content, Seen) {
    let deletion = Value::deletion(data_type, context);
    (Content::Value(deletion.encode()), without_folds(context))
}

/// Returns the causal context for the reply to a CRDT update: the request's context, plus the new dot if the
/// request's context covers all writes that the new sibling is based on.
///
/// Otherwise the client must read before it can remove the new write. The new sibling then contains writes
/// that the client has not seen, and a context with its dot would remove those writes too.
#[must_use]
pub fn reply_context(request: &Seen, dot: Dot, delta: &KeyState) -> Seen {
    let mut seen = request.clone();
    seen.insert(dot);
    if seen.descends(delta.seen()) {
        // Includes the value's fold dots, as the context of a get does.
        if let Some(value_seen) = delta.siblings().get(&dot).and_then(Value::seen_of) {
            seen.union(&value_seen);
        }
        seen
    } else {
        request.clone()
    }
}

/// Returns the dot (id) of the last write that this node coordinated for the record that `entry` belongs to.
fn last_dot(entry: &EpochEntry) -> Dot {
    Dot {
        actor: entry.actor,
        counter: entry.counter,
    }
}
