//! Data types, whose values merge by themselves: counter, set, map, flag, register. Paper: §4.4 (semantic
//! reconciliation).
//!
//! A bucket whose [conflict policy](crate::bucket::Conflict) is a data type holds values that clients never
//! see as bytes and never send. Clients send [operations](TypedOperation) and get [views](ValueView). Inside the store
//! such a value is a sibling like any other. Replicas store, send, compare and merge it by its dot and know
//! nothing of types. Only two places do:
//!
//! ```text
//!   typed write, at one coordinator                       typed read, of any merged record
//!     stored siblings ──merge──▶ value                      siblings ──merge──▶ value ──▶ view, context
//!     value ──operation, under the next dot──▶ value'
//!     record: {dot: value'}, having seen all that it had
//! ```
//!
//! # A typed write
//! [`coordinate`] merges the values of all live siblings on the node and applies the operation. It writes one
//! sibling under a new dot, whose causal context is *everything that the record here has seen*. So the new
//! sibling supersedes the siblings that went into it, and no others.
//!
//! The client's context never supersedes anything. Otherwise an increment that this node has not heard of
//! would be lost with it. The context only says what a removal removes: the marks of the writes that it
//! covers. If it covers a write that this node has not heard of yet, the node keeps a claim, and removes the
//! mark when the write arrives. A removal without a context is refused. So an add wins against a removal that
//! did not know it, and an enable against a disable.
//!
//! The reply's context names the new write only if the request's context covers everything that the write was
//! built upon ([`reply_context`]). The reason: a sibling stands for all writes that went into it, and a
//! client must not remove what it has not seen.
//!
//! This gives the rule that the tests check. *Every write whose dot a record has seen has its effect in the
//! merged value of the record's siblings*, unless a removal or delete that knew the write took it back. The
//! write's sibling is there, or a sibling that contains the write has superseded it. Merging is idempotent,
//! so reading concurrent siblings counts nothing twice.
//!
//! # Counting once
//! * Only the node that owns an actor changes the actor's total, and only while the record holds the actor's
//!   last write. If the record was lost, or restored from a copy, a new epoch begins. The old total then
//!   stays forever as the other nodes know it. So a lost store never reduces a total.
//! * An increment with an op id is kept apart from the totals as long as the op id is remembered. A
//!   coordinator that remembers the op id answers a retry with the first write and applies nothing. A
//!   coordinator that has not heard of the first attempt applies the retry under a second dot. Where the two
//!   meet, the smaller dot counts and the other is taken out.
//! * For each actor the op ids of its latest [`OP_IDS_MAX`] writes of a key are remembered (fewer, but at
//!   least 16, where more than 8 actors have written with op ids). A retry counts once if both attempts meet
//!   in one record before the actor of one of them has made that many other writes with op ids. Later it
//!   counts twice. Increments without op ids are counted as often as they are sent.
//! * Sets, flags and registers need nothing of this. A retry at a coordinator that has not heard of the first
//!   attempt is one more concurrent add or assignment.
//!
//! # Deletes
//! A delete writes a [`tombstone`] that carries its context. A concurrent update survives, but the effects of
//! all writes that the deleter had seen are removed from the surviving value. The same holds for the removal
//! of a map's field.
//!
//! Counters have one limit. If an actor makes more than [`FOLD_WINDOW`] writes between the deleter's read
//! and the arrival of the delete, its total mixes deleted and concurrent increments. That total is kept whole,
//! so that no unseen increment is lost.
//!
//! # What else to know
//! * An expired value counts as deleted: the next write begins with an empty value.
//! * Values are not truncated with the record's clock, and each life of a node adds an actor to the counters
//!   that it changes. A reader's context holds what the value has seen as well as what the record has seen,
//!   so removals work after a truncation.
//! * A record may hold values of other kinds, written while the bucket had another policy. They stay beside
//!   the value, and [readers](crate::reading) get them too. An operation that adds something replaces those
//!   that its context covers, so one write can change the kind of a key.

mod counter;
mod fold;
mod leaf;
mod operation;
mod store;
mod value;
mod write;

pub use fold::{FOLD_WINDOW, without_folds};
pub use operation::{
    DataType, ELEMENT_BYTES_MAX, FIELD_BYTES_MAX, Field, FieldOperation, LeafOperation, LeafType,
    OPERATION_PARTS_MAX, OperationError, TypedOperation,
};
pub(crate) use value::plain_op_id;
pub use value::{OP_IDS_MAX, Value, ValueView};
pub(crate) use write::apply_deletes;
pub use write::{TypedRefused, TypedUpdate, coordinate, is_wide, reply_context, resolve, tombstone};
