//! The writer's operations and their replies.

use std::sync::Arc;

use bytes::Bytes;
use dynamo_core::{
    crdt::{self, DataType, TypedUpdate},
    replica::{self, EpochAllocator, EpochEntry, NewVersion, SiblingCaps, Update},
    version::{Content, Dot, KeyState, Receipt, WriteId},
};
use tokio::sync::oneshot;

use super::{
    Committed, RecordSummary, WriteError, WriterShared,
    offload::{UpdateSnapshot, UpdateStage},
    shards::BarrierStep,
};
use crate::{Batch, CacheLookup, KeySpace, Store, keys::StorageKey};

/// The precondition of a [`Swap`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwapCondition {
    /// The [`KeyState::digest`] that the stored record must still have for a compare-and-swap to apply.
    pub digest: u64,
    /// The expected garbage collection mark. `None` matches any mark, or no mark.
    pub mark: Option<Bytes>,
}

/// A conditional change, applied only if the record still matches a [`SwapCondition`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Swap {
    /// Durably marks the record for garbage collection, which removes it from the Merkle trees. Replaces an
    /// older mark. The next merge or coordinated write clears the mark, even if it changes nothing else.
    Mark(Bytes),
    /// Clears the record's garbage collection mark, which returns the record to the Merkle trees.
    Unmark,
    /// Replaces the record's state without merging, for example to truncate its version vector, and clears
    /// its garbage collection mark.
    Replace(KeyState),
    /// Deletes the record from the store, together with its write counter and its garbage collection mark.
    Delete,
}

/// A client's write, with the conflict resolution that the bucket's policy selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteIntent {
    /// Concurrent values are kept as siblings.
    Siblings(Update),
    /// A put or delete in a last-write-wins bucket, where concurrent values are resolved by timestamp.
    Lww {
        update: Update,
        /// The coordinator's current time, in Unix milliseconds.
        wall_ms: u64,
    },
    /// An operation on a data type (CRDT).
    Typed {
        /// The bucket's data type.
        data_type: DataType,
        update: TypedUpdate,
    },
}

/// The origin of a state that is merged, which determines the receipts to log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeSource {
    /// A client's write that has an op ID.
    Write(Receipt),
    /// A proposal of a conditional operation. Its head carries confirmed receipts.
    Vote,
    /// A repair or a hint, at the cluster's time `now_ms`. Its recent versions get receipts.
    Repair { now_ms: u64 },
    /// A state that implies no receipts, such as a restored record or a write without an op ID.
    Other,
}

impl From<Update> for WriteIntent {
    fn from(update: Update) -> Self {
        Self::Siblings(update)
    }
}

impl WriteIntent {
    /// Applies a client's write to a record in `state`, and returns the new state and version without storing
    /// them. `entry` is this node's write counter for the record, and `epochs` supplies an epoch if one is
    /// needed.
    pub(super) fn apply(
        self,
        state: Option<&KeyState>,
        entry: Option<&EpochEntry>,
        epochs: &mut EpochAllocator,
        caps: SiblingCaps,
    ) -> Result<NewVersion, WriteError> {
        match self {
            Self::Siblings(update) => {
                if let Some(state) = state {
                    crdt::check_delete(state, &update).map_err(WriteError::TypedRefused)?;
                }
                replica::create_version(state, entry, epochs, update, caps).map_err(WriteError::Refused)
            }
            Self::Lww { update, wall_ms } => {
                replica::create_lww_version(state, entry, epochs, update, wall_ms)
                    .map_err(WriteError::Refused)
            }
            Self::Typed { data_type, update } => {
                crdt::create_version(data_type, state, entry, epochs, update)
                    .map_err(WriteError::TypedRefused)
            }
        }
    }

    /// Returns the ID that identifies the write's retries, or `None` if the write has no op ID.
    pub(crate) fn write_id(&self) -> Option<WriteId> {
        Some(match self {
            Self::Siblings(update) | Self::Lww { update, .. } => {
                WriteId::of_content(&update.op_id?, &update.content, update.expires_at_ms)
            }
            Self::Typed { update, .. } => WriteId::of_update(&update.op_id?),
        })
    }

    /// Returns the payload size in bytes, for queue accounting.
    fn bytes(&self) -> usize {
        match self {
            Self::Siblings(update) | Self::Lww { update, .. } => match &update.content {
                Content::Value(value) => value.len(),
                Content::Tombstone => 0,
            },
            Self::Typed { update, .. } => update.operation.bytes(),
        }
    }
}

pub(super) enum WriterOperation {
    ClientWrite {
        storage_key: StorageKey,
        intent: WriteIntent,
        write_id: Option<WriteId>,
        stage: UpdateStage,
        sync: bool,
        prepared: oneshot::Sender<Preparation>,
    },
    Merge {
        storage_key: StorageKey,
        delta: KeyState,
        source: MergeSource,
        /// A record that `delta` supersedes completely.
        replaced: Option<RecordSummary>,
        sync: bool,
        done: CommitSender,
    },
    Swap {
        swaps: Vec<(StorageKey, SwapCondition, Swap)>,
        sync: bool,
        swapped: oneshot::Sender<SwapResults>,
    },
    Repair {
        storage_key: StorageKey,
        state: Option<KeyState>,
        done: CommitSender,
    },
    Meta {
        batch: Batch,
        sync: bool,
        epochs: Option<EpochAllocator>,
        done: CommitSender,
    },
    Inspect(Inspection),
    /// The record has been read into the cache, so the writes that wait for it can continue.
    Loaded(StorageKey),
    Barrier(BarrierStep),
}

/// A closure that runs on the writer thread and sends its own reply.
pub(super) type Inspection = Box<dyn FnOnce(&dyn Store) + Send>;

pub(super) type CommitSender = oneshot::Sender<Result<Committed, WriteError>>;
pub(super) type CommitReceiver = oneshot::Receiver<Result<Committed, WriteError>>;
pub(super) type Preparation = Result<PrepareOutcome, WriteError>;
/// Whether each swap was applied, and the commit to wait for if any was.
pub(super) type SwapResults = (Vec<Result<bool, WriteError>>, Option<CommitReceiver>);

/// The writer's response to a client's write. `offload.rs` explains `Queue` and `Compute`.
pub(super) enum PrepareOutcome {
    Applied(AssignedDot, CommitReceiver),
    /// The CRDT update was not applied, because it is too expensive to run now. The caller must wait in the
    /// queue of the key, whose values have this many bytes, and submit the update again.
    Queue(WriteIntent, usize),
    /// The CRDT update was not applied, because the value is large. The caller must compute the update from
    /// this snapshot on another thread, and submit the result.
    Compute(WriteIntent, Box<UpdateSnapshot>),
}

pub(super) struct AssignedDot {
    pub(super) dot: Dot,
    pub(super) delta: KeyState,
    pub(super) replayed: bool,
    /// The previous encoded record, if `delta` supersedes it completely.
    pub(super) replaced: Option<Bytes>,
}

/// Approximate memory overhead of an operation, excluding its key and values.
const OPERATION_BYTES: usize = 512;

impl WriterOperation {
    /// Returns the key of a client's write or of a merge.
    pub(super) fn written_key(&self) -> Option<&StorageKey> {
        match self {
            Self::ClientWrite { storage_key, .. } | Self::Merge { storage_key, .. } => Some(storage_key),
            _ => None,
        }
    }

    /// Returns the key that selects the operation's shard, or `None` if the operation concerns all shards.
    pub(super) fn first_key(&self) -> Option<&StorageKey> {
        match self {
            Self::Swap { swaps, .. } => swaps.first().map(|(key, ..)| key),
            Self::Repair { storage_key, .. } => Some(storage_key),
            _ => self.written_key(),
        }
    }

    /// Returns the record that a merge supersedes completely, if `store` is known to hold exactly that record.
    pub(super) fn overwritten_record(&self, store: &dyn Store) -> Option<RecordSummary> {
        let Self::Merge {
            storage_key,
            replaced,
            ..
        } = self
        else {
            return None;
        };
        replaced.filter(|replaced| store.digest(storage_key.as_bytes()) == Some(replaced.digest))
    }

    /// Loads the entries that a client's write or a merge reads into the store's cache, as far as that needs no
    /// disk I/O. Callers do this in parallel, which leaves the writer only a cache lookup.
    pub(super) fn prefetch(&self, store: &dyn Store) {
        let Some(key) = self.written_key() else { return };
        if self.overwritten_record(store).is_some() {
            return;
        }
        // The writer repeats the reads, and handles any error.
        let record = store.get_cached(KeySpace::Data, key.as_bytes());
        if matches!(
            (self, record),
            (Self::ClientWrite { .. }, Ok(CacheLookup::Hit(_)))
        ) {
            let _ = store.get_cached(KeySpace::Epochs, key.as_bytes());
        }
    }

    /// Returns the operation's approximate memory usage in bytes, for queue accounting.
    pub(super) fn bytes(&self) -> usize {
        let content = match self {
            Self::ClientWrite {
                storage_key,
                stage: UpdateStage::Computed(computed),
                ..
            } => storage_key.as_bytes().len() + computed.write.state.value_bytes(),
            Self::ClientWrite {
                storage_key, intent, ..
            } => storage_key.as_bytes().len() + intent.bytes(),
            Self::Merge {
                storage_key, delta, ..
            } => storage_key.as_bytes().len() + delta.value_bytes(),
            Self::Swap { swaps, .. } => {
                let bytes = |(storage_key, _, swap): &(StorageKey, SwapCondition, Swap)| {
                    let swap = match swap {
                        Swap::Mark(mark) => mark.len(),
                        Swap::Replace(state) => state.value_bytes(),
                        Swap::Unmark | Swap::Delete => 0,
                    };
                    OPERATION_BYTES + storage_key.as_bytes().len() + swap
                };
                return swaps.iter().map(bytes).sum();
            }
            Self::Repair {
                storage_key, state, ..
            } => storage_key.as_bytes().len() + state.as_ref().map_or(0, KeyState::value_bytes),
            Self::Meta { batch, .. } => batch.bytes(),
            Self::Inspect(_) | Self::Loaded(_) | Self::Barrier(_) => 0,
        };
        OPERATION_BYTES + content
    }
}

/// A pending commit result. The writer drops the sender if it fails.
pub struct PendingReply {
    pub(super) committed: CommitReceiver,
    pub(super) shared: Arc<WriterShared>,
}

impl PendingReply {
    /// Waits until the operation is committed.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn wait(self) -> Result<Committed, WriteError> {
        self.committed
            .await
            .unwrap_or_else(|_| Err(self.shared.closed_error()))
    }
}

impl std::fmt::Debug for PendingReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PendingReply")
    }
}
