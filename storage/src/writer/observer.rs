//! The observer interface for record changes.

use bytes::Bytes;
use dynamo_core::{anti_entropy::record_hash, version::KeyState};

use crate::{Batch, keys::StorageKey, records};

/// An observer of a store. It is notified of every change after the write, on the writing thread. The changes
/// of one key arrive in log order.
pub trait ChangeObserver: Send + Sync {
    /// Returns true if the records may grow by the given number of bytes, which is an upper bound.
    fn can_grow_by(&self, _bytes: u64) -> bool {
        true
    }

    /// Called for every write, merge or announced compaction, even if nothing changed, with the resulting state.
    fn on_applied(&self, _state: &KeyState) {}

    /// Called before `batch` is written. Metadata that the observer adds is written atomically with the changes.
    fn on_sealed(&self, _changes: &[RecordChange], _batch: &mut Batch) {}

    /// Called after a batch is written, with one entry per changed record.
    fn on_committed(&self, changes: &[RecordChange]);
}

/// The change to one record. A record that is marked for garbage collection counts as absent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordChange {
    pub storage_key: StorageKey,
    /// The encoded state before the change.
    pub before: PreviousRecord,
    /// The encoded state after the change, or `None` if the record is now absent.
    pub after: Option<Bytes>,
    /// The decoded form of `after`.
    pub state: Option<KeyState>,
}

/// A record's encoded state before a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreviousRecord {
    /// The stored bytes, or `None` if the record was absent.
    Known(Option<Bytes>),
    /// The record was corrupt, so its previous state is unknown.
    Unreadable,
    /// The record existed, and was overwritten without being read.
    Summarized(RecordSummary),
}

/// The facts about an encoded record that a replica needs in order to overwrite it without reading it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSummary {
    /// The record's [digest](records::digest), which identifies it.
    pub digest: u64,
    /// The [hash](record_hash) that the record contributes to its Merkle tree.
    pub tree_hash: u64,
    /// The size of the encoded record.
    pub bytes: u32,
}

impl RecordSummary {
    pub(super) fn new(key: &StorageKey, encoded: &[u8]) -> Self {
        Self {
            digest: records::digest(encoded),
            tree_hash: record_hash(key.data_key().as_bytes(), encoded),
            bytes: encoded.len() as u32,
        }
    }
}
