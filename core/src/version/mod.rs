//! Causality tracking with dotted version vectors: which write created each value, and which values it
//! supersedes. Paper: §4.4.
//!
//! Unlike with the paper's vector clocks, each value carries a [`Dot`], the unique id of the write that
//! created it, and each record carries [`Seen`], the set of all writes known to the record. A value is
//! superseded when a record's `Seen` covers its dot but the record no longer has the value. Interleaved
//! writers therefore never create more siblings than there are unresolved values, and merging needs no wall
//! clock.
//!
//! ```text
//!   Actor = (incarnation, epoch)    the writer: one incarnation of a node, one epoch of one record
//!   Dot   = (actor, counter)        one write
//!   Seen  = set of dots             the vector clock: known writes, both live and overwritten
//!   KeyState = Seen + dot -> value  the record that is stored, replicated and merged
//!   Context  = Seen, checksummed    the opaque causal context that a client passes back
//! ```

mod codec;
mod context;
mod dot;
mod head;
mod hlc;
mod receipt;
mod seen;
mod sibling;
mod state;
mod truncate;

pub(crate) use codec::FRAME_BYTES;
pub use codec::{OWN_EXPIRY, STATE_FORMAT_VERSION};
pub(crate) use codec::{open_frame, put_actor, put_seen, read_actor, read_seen, seal_frame};
pub use context::{CONTEXT_BYTES_MAX, Context, ContextError, ContextScope, WriteMarkers};
pub use dot::{Actor, COUNTER_MAX, Dot};
pub use head::{CONDITIONAL_INCARNATION, Head, Revision};
pub use hlc::{Hlc, STAMP_AHEAD_MS_MAX, Stamp};
pub use receipt::{Receipt, WriteId};
pub use seen::{CounterRange, Seen, SeenEntry};
pub use sibling::{Content, Sibling, TOMBSTONE_EXPIRY_MS};
pub use state::KeyState;
pub use truncate::truncated;
