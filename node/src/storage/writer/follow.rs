//! The interface for code that is told of every record that changes.

use bytes::Bytes;
use dynamo_core::version::KeyState;

use crate::storage::keys::RecordLocation;

/// Follows a store: learns of every change after it was written, on the thread that wrote it, in the order of
/// the log.
pub trait Follower: Send + Sync {
    /// Whether records may grow by the given number of bytes; a bound, not an exact sum.
    fn admits(&self, _bytes: u64) -> bool {
        true
    }

    /// Called for every write or merge, even one that changed nothing, with the record's resulting state.
    fn arrived(&self, _state: &KeyState) {}

    /// These records have changed; each is named once.
    fn committed(&self, changes: &[RecordChange]);
}

/// What became of one record. One that is marked for reaping counts as absent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordChange {
    pub place: RecordLocation,
    /// Its encoded state before.
    pub before: PreviousRecord,
    /// Its encoded state now.
    pub after: Option<Bytes>,
}

/// What a record was.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreviousRecord {
    /// These bytes, or absent.
    Known(Option<Bytes>),
    /// Damaged on disk, so that nobody can tell.
    Unreadable,
}
