//! Storage for hinted handoff: writes that this node holds for other nodes until they can accept them. Paper:
//! §4.6.
//!
//! Hints live in a second store with its own writer, so they neither mix with the node's own data nor queue
//! behind its writes. Each owner's hints form one key range. A hint is an ordinary record: writes for the
//! same owner and key are merged. A fallback node that coordinates a write stores the record's epoch entry
//! next to the hint.
//!
//! ```text
//!    add, prepare_write ──▶ writer ──▶ hint store ◀── read: all owners' hints for a key, merged
//!                                                 ◀── scan: one owner's hints, for delivery
//!                                                 ◀── remove_if: delete a hint if it is unchanged
//! ```
//!
//! The total size of the hints is limited. At the limit the node declines new hints, and the coordinator
//! tries another fallback node. Anti-entropy repairs the writes that no hint delivers.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeInclusive},
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use dynamo_core::{
    types::{MemberId, digest_u64},
    version::KeyState,
};
use parking_lot::Mutex;

use super::{
    CacheLookup, DataKey, KeySpace, ScanLimit, Store, StoreError,
    keys::{HintRange, StorageKey},
    read_store, records,
    writer::{
        ChangeObserver, Committed, FailureSignal, PreparedWrite, PreviousRecord, RecordChange,
        SharedEpochAllocator, Swap, SwapCondition, WriteError, WriteIntent, Writer, WriterCounters,
        WriterOptions,
    },
};

/// How long an expensive CRDT update waits for earlier updates of the same hint.
const KEY_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to this node's hints. Clones share the same store.
#[derive(Clone)]
pub struct HintStore {
    store: Arc<dyn Store>,
    writer: Writer,
    accounting: Arc<HintAccounting>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HintCount {
    /// Number of hints.
    pub records: u64,
    /// Total size of the hints' keys and encoded states, in bytes.
    pub bytes: u64,
}

/// An error while storing or removing a hint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HintError {
    /// The hint size limit is reached. Nothing was written, and another node may accept the hint.
    #[error("{0}")]
    Declined(WriteError),
    /// The hint could not be written or removed, for another reason than the hint size limit.
    #[error("storing a hint: {0}")]
    Write(WriteError),
}

impl HintError {
    /// Returns the underlying writer error.
    pub fn into_write_error(self) -> WriteError {
        match self {
            Self::Declined(error) | Self::Write(error) => error,
        }
    }
}

/// An error while starting the hint store.
#[derive(Debug, thiserror::Error)]
pub enum HintStartError {
    /// The existing hints could not be counted.
    #[error("cannot start the hint store: counting the hints on disk failed: {0}")]
    Count(#[from] StoreError),
    /// The writer thread could not be spawned.
    #[error("starting the hint writer: {0}")]
    Thread(#[from] std::io::Error),
}

/// A write that this node stores for an unreachable replica (the owner), until it can be delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hint {
    pub key: DataKey,
    /// The key's versions, which the hint's owner merges into its own record on delivery.
    pub state: KeyState,
    /// [`KeyState::digest`] of the state, for [`HintStore::remove_if`].
    pub digest: u64,
}

/// One page of the hinted writes that this node stores for one other node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HintPage {
    /// The intact hints, in ascending key order.
    pub entries: Vec<Hint>,
    /// Keys of corrupt hints. These can only be discarded, with [`HintStore::remove_corrupt`].
    pub damaged: Vec<DataKey>,
    /// The next page starts after this key. `None` on the last page.
    pub next: Option<DataKey>,
}

impl HintStore {
    /// Counts the hints in an open store with a blocking full scan, and starts the store's writer, which
    /// shares the node's epoch allocator. `bytes_max` limits the total size of the keys and states.
    ///
    /// # Errors
    /// Fails if the store cannot be read or contains keys that are not hint keys.
    pub fn start(
        store: Arc<dyn Store>,
        epochs: SharedEpochAllocator,
        options: WriterOptions,
        bytes_max: u64,
    ) -> Result<(Self, FailureSignal), HintStartError> {
        let accounting = Arc::new(HintAccounting {
            bytes_max,
            counts: Mutex::new(count_hints(&*store)?),
            next_observer: OnceLock::new(),
        });
        let observer: Arc<dyn ChangeObserver> = Arc::clone(&accounting) as _;
        let (writer, failure) = Writer::start_with(Arc::clone(&store), epochs, options, Some(observer))?;
        let hints = Self {
            store,
            writer,
            accounting,
        };
        Ok((hints, failure))
    }

    /// Registers an observer of all later hint changes. Only the first call has an effect.
    pub fn set_observer(&self, observer: Arc<dyn ChangeObserver>) {
        self.accounting.next_observer.get_or_init(|| observer);
    }

    /// Stores a write as a hint for `owner`, merging it with any existing hint for the key.
    ///
    /// # Errors
    /// Returns `Declined` if the hint size limit is reached. For other errors see [`WriteError`].
    pub async fn add(
        &self,
        owner: &MemberId,
        key: &DataKey,
        delta: KeyState,
        sync: bool,
    ) -> Result<Committed, HintError> {
        Ok(self
            .writer
            .merge(StorageKey::hint(owner, key), delta, sync)
            .await?)
    }

    /// Prepares a client's write on a fallback node, which stores it as a hint for `owner`. See
    /// [`Writer::prepare_write`]. The node's own record of the key, if any, is neither read nor changed.
    ///
    /// # Errors
    /// Returns `Declined` if the hint size limit is reached. For other errors see [`WriteError`].
    pub async fn prepare_write(
        &self,
        owner: &MemberId,
        key: &DataKey,
        intent: impl Into<WriteIntent>,
        sync: bool,
    ) -> Result<PreparedWrite, HintError> {
        let (storage_key, intent) = (StorageKey::hint(owner, key), intent.into());
        let write_id = intent.write_id();
        let prepared = self
            .writer
            .prepare_write(storage_key, intent, write_id, sync, KEY_WAIT_TIMEOUT);
        Ok(prepared.await?)
    }

    /// Returns the merged hints of all owners for a key, or `None` if there are none.
    ///
    /// # Errors
    /// Fails if a hint cannot be read. Callers must not treat an error as a missing hint.
    pub async fn read(&self, key: &DataKey) -> Result<Option<KeyState>, StoreError> {
        let mut merged = None;
        for owner in self.owners().into_keys() {
            if let Some(state) = self.read_for(&owner, key).await? {
                merged.get_or_insert_with(KeyState::new).merge(&state);
            }
        }
        Ok(merged)
    }

    /// Returns `owner`'s hint for a key, if any.
    ///
    /// # Errors
    /// Same as [`HintStore::read`].
    pub async fn read_for(&self, owner: &MemberId, key: &DataKey) -> Result<Option<KeyState>, StoreError> {
        let storage_key = StorageKey::hint(owner, key);
        let value = match self.store.get_cached(KeySpace::Data, storage_key.as_bytes())? {
            CacheLookup::Hit(value) => value,
            CacheLookup::Miss => {
                let key = storage_key.as_bytes().clone();
                read_store(&self.store, READ_OPERATION, move |store| {
                    store.get(KeySpace::Data, &key)
                })
                .await?
            }
        };
        value
            .map(|value| records::decode(&storage_key, value))
            .transpose()
    }

    /// Returns true if there are no hints for any owner.
    pub fn is_empty(&self) -> bool {
        self.accounting.counts.lock().is_empty()
    }

    /// Returns the number and size of the hints for each owner.
    pub fn owners(&self) -> BTreeMap<MemberId, HintCount> {
        self.accounting.counts.lock().clone()
    }

    /// Returns one page of `owner`'s hints, starting after the key `after`.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn scan(
        &self,
        owner: &MemberId,
        after: Option<&DataKey>,
        limit: ScanLimit,
    ) -> Result<HintPage, StoreError> {
        let range = HintRange::for_owner(owner, after);
        read_store(&self.store, READ_OPERATION, move |store| {
            read_page(store, &range, limit)
        })
        .await
    }

    /// Returns true if any owner has a hint in the hash range, for example in one partition.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn has_hints_in(&self, hashes: &RangeInclusive<u64>) -> Result<bool, StoreError> {
        let owners: Vec<_> = self.owners().into_keys().collect();
        let hashes = hashes.clone();
        read_store(&self.store, READ_OPERATION, move |store| {
            for owner in owners {
                let range = HintRange::hashes(&owner, &hashes);
                if !store
                    .scan(KeySpace::Data, range.as_range(), ONE_ENTRY)?
                    .entries
                    .is_empty()
                {
                    return Ok(true);
                }
            }
            Ok(false)
        })
        .await
    }

    /// Deletes a hint that its owner has acknowledged, if it still has the delivered `digest`. Returns false
    /// and keeps the hint if it has changed since. The deletion is durable on return, so a power failure
    /// cannot resurrect a hint after the node has reported having none.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn remove_if(&self, owner: &MemberId, key: &DataKey, digest: u64) -> Result<bool, HintError> {
        let expected = SwapCondition { digest, mark: None };
        let storage_key = StorageKey::hint(owner, key);
        let removed = self
            .writer
            .swap(storage_key, expected, Swap::Delete, true)
            .await?;
        Ok(removed.is_some())
    }

    /// Deletes a hint if it is corrupt. A readable hint is kept.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn remove_corrupt(&self, owner: &MemberId, key: &DataKey) -> Result<(), HintError> {
        self.writer.remove_corrupt(StorageKey::hint(owner, key)).await?;
        Ok(())
    }

    /// Returns the underlying store.
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Returns the writer's counters. `size_limit_reached` is the number of declined hints.
    pub fn counters(&self) -> WriterCounters {
        self.writer.counters()
    }

    /// Rejects new hints, then commits and syncs the queued ones. The allocator remains usable by the node's
    /// data writer. See [`Writer::close`].
    ///
    /// # Errors
    /// Fails if the store has failed, now or earlier, or was already stopped.
    pub async fn stop(&self) -> Result<(), WriteError> {
        self.writer.close().await
    }
}

impl From<WriteError> for HintError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::SizeLimitReached => Self::Declined(error),
            error => Self::Write(error),
        }
    }
}

/// The hint counts per owner, updated after every commit. Enforces the hint size limit.
struct HintAccounting {
    bytes_max: u64,
    counts: Mutex<BTreeMap<MemberId, HintCount>>,
    next_observer: OnceLock<Arc<dyn ChangeObserver>>,
}

impl ChangeObserver for HintAccounting {
    fn can_grow_by(&self, bytes: u64) -> bool {
        let stored_bytes: u64 = self.counts.lock().values().map(|count| count.bytes).sum();
        stored_bytes + bytes <= self.bytes_max
    }

    fn on_committed(&self, changes: &[RecordChange]) {
        let mut counts = self.counts.lock();
        for RecordChange {
            storage_key,
            before,
            after,
            ..
        } in changes
        {
            let Ok((owner, _)) = StorageKey::parse_hint(storage_key.as_bytes()) else {
                continue;
            };
            let before = match before {
                PreviousRecord::Known(before) => before.as_ref(),
                // The old size is unknown, so it stays in the totals until the next start recounts them.
                // Hints are never overwritten without a read.
                PreviousRecord::Unreadable | PreviousRecord::Summarized(_) => None,
            };
            let count = counts.entry(owner.clone()).or_default();
            if let Some(state) = before {
                count.remove(storage_key.as_bytes(), state);
            }
            if let Some(state) = after {
                count.add(storage_key.as_bytes(), state);
            }
            if count.records == 0 {
                counts.remove(&owner);
            }
        }
        drop(counts);
        if let Some(next_observer) = self.next_observer.get() {
            next_observer.on_committed(changes);
        }
    }
}

impl HintCount {
    fn add(&mut self, key: &Bytes, state: &Bytes) {
        self.records += 1;
        self.bytes += (key.len() + state.len()) as u64;
    }

    fn remove(&mut self, key: &Bytes, state: &Bytes) {
        self.records = self.records.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub((key.len() + state.len()) as u64);
    }
}

impl std::fmt::Debug for HintStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HintStore")
            .field("writer", &self.writer)
            .finish_non_exhaustive()
    }
}

/// The operation name for error messages.
const READ_OPERATION: &str = "reading hints";
const ONE_ENTRY: ScanLimit = ScanLimit {
    entries: 1,
    bytes: usize::MAX,
};
/// Page size for counting hints at startup.
const COUNT_PAGE: ScanLimit = ScanLimit {
    entries: 1024,
    bytes: 4 << 20,
};

pub(crate) fn count_hints(store: &dyn Store) -> Result<BTreeMap<MemberId, HintCount>, StoreError> {
    let mut counts = BTreeMap::<MemberId, HintCount>::new();
    let mut after: Option<Bytes> = None;
    loop {
        let lower = after
            .as_ref()
            .map_or(Bound::Unbounded, |key| Bound::Excluded(key.as_ref()));
        let page = store.scan(KeySpace::Data, (lower, Bound::Unbounded), COUNT_PAGE)?;
        for (key, state) in &page.entries {
            let (owner, _) = StorageKey::parse_hint(key).map_err(|error| StoreError::Damaged {
                operation: "counting hints".to_owned(),
                reason: error.to_string(),
            })?;
            counts.entry(owner).or_default().add(key, state);
        }
        after = page.entries.last().map(|(key, _)| key.clone());
        if page.done || after.is_none() {
            return Ok(counts);
        }
    }
}

fn read_page(store: &dyn Store, range: &HintRange, limit: ScanLimit) -> Result<HintPage, StoreError> {
    let raw_page = store.scan(KeySpace::Data, range.as_range(), limit)?;
    let mut hints = HintPage::default();
    let mut last = None;
    for (bytes, value) in raw_page.entries {
        let (_, key) = StorageKey::parse_hint(&bytes).map_err(|error| StoreError::Damaged {
            operation: "listing hints".to_owned(),
            reason: error.to_string(),
        })?;
        last = Some(key.clone());
        let digest = digest_u64(&value);
        match KeyState::decode(value) {
            Ok(state) => hints.entries.push(Hint { key, state, digest }),
            Err(_) => hints.damaged.push(key),
        }
    }
    hints.next = last.filter(|_| !raw_page.done);
    Ok(hints)
}

#[cfg(test)]
mod tests;
