//! Conflict-free replicated data types (CRDTs): counter, set, map, flag and register. Paper: §4.4 (semantic
//! reconciliation).
//!
//! If a bucket's [conflict policy](crate::bucket::Conflict) is a data type, clients never read or write its
//! values as bytes. They send [operations](TypedOperation) and receive [views](ValueView). In the store, a
//! CRDT value is an ordinary sibling: replicas store, send, compare and merge it by its dot, without
//! interpreting it. Only two code paths are aware of types:
//!
//! ```text
//!   typed write, at one coordinator                       typed read, of any merged record
//!     stored siblings ──merge──▶ value                      siblings ──merge──▶ value ──▶ view, context
//!     value ──operation, under the next dot──▶ value'
//!     record: {dot: value'}, superseding the stored siblings
//! ```
//!
//! # Typed writes
//! [`create_version`] merges the values of all live local siblings and applies the operation. It writes one
//! sibling under a new dot, whose causal context is *the whole vector clock of the local record*. The new
//! sibling therefore supersedes exactly the siblings that were merged into it.
//!
//! Of a set or map, only the entries that the write can change are decoded. The others are copied as bytes
//! (`partial.rs`).
//!
//! The client's context does not supersede siblings, because that would lose increments that this node has
//! not received yet. The context only determines the scope of a removal: the *marks* (per-write entries)
//! whose dots it covers. If it covers a write that has not arrived yet, the value stores a *deferred removal*
//! and removes the mark when the write arrives. A removal without a context is rejected. So an add wins over
//! a concurrent removal, and an enable wins over a concurrent disable.
//!
//! The reply's context includes the new dot only if the request's context covers all writes that the new
//! sibling is based on ([`reply_context`]). A sibling represents all writes that were merged into it, and a
//! client must not remove writes that it has not seen.
//!
//! The tests check the resulting invariant: *every write whose dot a record has seen is reflected in the
//! merged value of the record's siblings*, unless a removal or delete that had seen the write undid it.
//! Either the write's sibling is present, or a sibling that contains the write has superseded it. Merging is
//! idempotent, so reading concurrent siblings counts nothing twice.
//!
//! # Deduplication of increments
//! * Only the node that owns an actor changes the actor's total, and only while the record contains the
//!   actor's last write. If the record was lost or restored from a copy, a new epoch begins, and the old
//!   total keeps the value known to the other nodes. So a lost store never reduces a total.
//! * An increment with an op id is stored separately from the totals while the op id is retained. A
//!   coordinator that has the op id responds to a retry with the original write and applies nothing. A
//!   coordinator that has not received the first attempt applies the retry under a second dot. When the two
//!   attempts are merged, the smaller dot counts and the duplicate is removed.
//! * A value retains the op ids of each actor's latest [`OP_IDS_MAX`] writes (fewer, but at least 16, with more
//!   than 8 actors or with wide updates). A retry counts once if both attempts are merged into one record
//!   before either attempt's actor has made that many other writes with op ids. After that, it counts twice.
//!   Increments without op ids count every time they are sent.
//! * A removal that has seen one attempt of an update also removes its other attempts (`attempts.rs`).
//!
//! # Deletes
//! A delete writes a [`tombstone`] that carries its context. A concurrent update survives, but the effects of
//! all writes that the deleter had seen are removed from the surviving value. The same holds for the removal
//! of a map's field.
//!
//! Counters have one limitation. If an actor makes more than [`FOLD_WINDOW`] writes between the deleter's
//! read and the arrival of the delete, its total mixes deleted and concurrent increments. A coordinator that
//! has this total rejects the delete. Otherwise the total is kept in full, so that no unseen increment is lost.
//!
//! # Growth
//! Each incarnation of a node adds an actor to the values that it changes. `budget.rs` limits the bookkeeping
//! that an actor leaves, and garbage collection removes it from a quiet record ([`compacted`]).
//!
//! # Expiry, truncation and type changes
//! * An expired value is hidden, and the next write starts from an empty value. A renewal at another replica
//!   keeps its contents (`expiry.rs`).
//! * Truncating the record's vector clock does not truncate the value. A reader's context includes the value's
//!   clock as well as the record's clock, so removals still work after a truncation.
//! * A record may hold values of other types, written under an earlier bucket policy. They are kept next to
//!   the CRDT value, and [readers](crate::visibility) receive them too. An operation that removes nothing
//!   replaces the values that its context covers, so one write can change the type of a key.

mod ancestry;
mod attempts;
mod budget;
mod checkpoint;
mod compact;
mod counter;
mod expiry;
mod fold;
mod leaf;
mod operation;
mod outdated;
mod partial;
mod read;
mod scan;
mod store;
mod value;
mod view;
mod write;

pub(crate) use ancestry::compacted_ancestors;
pub use ancestry::{may_be_typed, unmergeable_value};
pub use attempts::with_deleted_op_ids;
pub(crate) use attempts::{deleted_attempts, marked_updates, recent_updates};
pub(crate) use budget::OP_IDS_MIN;
pub use budget::{OP_IDS_MAX, is_wide, op_id_capacity};
pub use compact::{
    compacted, has_announced_checkpoint, may_need_compaction, retries_end_ms, without_checkpoints,
};
pub use expiry::Renewals;
pub(crate) use expiry::is_renewed;
pub use fold::{FOLD_WINDOW, without_folds};
pub use operation::{
    DataType, ELEMENT_BYTES_MAX, FIELD_BYTES_MAX, Field, FieldOperation, LeafOperation, LeafType,
    OPERATION_PARTS_MAX, OperationError, TypedOperation,
};
pub use outdated::check_delete;
pub(crate) use read::apply_deletes;
pub use read::{Resolved, resolve};
pub(crate) use value::plain_op_id;
pub use value::{Value, ValueView};
pub use write::{HeadFilter, TypedUpdate, TypedUpdateError, create_version, reply_context, tombstone};
