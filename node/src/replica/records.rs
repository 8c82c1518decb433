//! A node's local data: its own records, hints for other members, and the structures derived from them. This
//! layer is independent of rings and of whether the store is suspect.

use std::{ops::RangeInclusive, sync::Arc};

use bytes::Bytes;
use dynamo_core::{
    anti_entropy::{KeyPage, KeySummary, MerkleTree, exchange::KEYS_PER_MESSAGE},
    conditional::Promises,
    gc::{self, GcMark},
    listing::Position,
    mutant,
    types::PartitionId,
    version::{Hlc, KeyState},
};
use dynamo_storage::{
    CacheLookup, DataKey, HintStore, KeySpace, ScanLimit, Store, StoreError,
    checkpoint::DerivedState,
    keys::HashRange,
    listing_index::ListingIndex,
    observer::GarbageTracker,
    read_store,
    records::{self, EncodedPage, RecordDigest, RecordPage},
    trees::{PartitionTrees, leaf_keys},
    writer::Writer,
};
use parking_lot::Mutex;

use super::failed_reads::{FailedRead, FailedReads};
use super::{CorruptRecords, RetryState};

/// Maximum record bytes that one page of a scan reads.
pub(super) const SCAN_BYTES_MAX: usize = 4 << 20;
/// Maximum record bytes in one message between nodes, not counting the first record.
pub(crate) const TRANSFER_BYTES_MAX: usize = 1 << 20;
const TRANSFER_LIMIT: ScanLimit = ScanLimit {
    entries: usize::MAX,
    bytes: TRANSFER_BYTES_MAX,
};

/// A node's data and hint stores, and the structures derived from them.
pub(crate) struct Records {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) writer: Writer,
    pub(crate) hints: HintStore,
    pub(crate) trees: Arc<PartitionTrees>,
    /// Index of keys by bucket, for listings.
    pub(crate) index: ListingIndex,
    pub(crate) garbage: Arc<GarbageTracker>,
    /// Saves `trees` and `garbage`.
    pub(crate) checkpoints: Arc<DerivedState>,
    /// Corrupt records that must be refetched from other members.
    pub(crate) corrupt: CorruptRecords,
    pub(crate) failed_reads: FailedReads,
    /// Hybrid logical clock that timestamps new versions.
    pub(crate) hlc: Mutex<Hlc>,
    /// The promises of conditional operations. Locked while a vote or promise is queued for the writer.
    pub(crate) promises: Mutex<Promises>,
    pub(crate) retries: RetryState,
}

impl Records {
    /// Returns the local record's digest if the store has it cached, without reading the record.
    pub(super) fn cached_digest(&self, key: &DataKey) -> Option<RecordDigest> {
        self.store.digest(key.as_bytes()).map(RecordDigest)
    }

    /// Returns the local record's digest if the record exists and no disk read is needed.
    pub(crate) fn digest_without_io(&self, key: &DataKey) -> Option<RecordDigest> {
        if let Some(digest) = self.cached_digest(key) {
            return Some(digest);
        }
        match self.store.get_cached(KeySpace::Data, key.as_bytes()) {
            Ok(CacheLookup::Hit(Some(stored))) => Some(RecordDigest::of(&stored)),
            _ => None,
        }
    }

    /// Loads a key's record from the data store, ignoring hints. Cached records are read inline; disk reads
    /// run on a blocking thread.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn load(&self, key: &DataKey) -> Result<Option<KeyState>, StoreError> {
        let stored = self.load_encoded(key).await?;
        stored.map(|stored| self.decode(key, stored)).transpose()
    }

    /// Returns the record if it is readable and has been written conditionally. Decodes no other record.
    pub(crate) async fn load_if_conditional(&self, key: &DataKey) -> Option<KeyState> {
        self.load_if(key, |stored| KeyState::has_encoded_head(stored))
            .await
    }

    /// Returns the record if it is readable and its encoding satisfies `is_wanted`. Decodes no other record.
    pub(crate) async fn load_if(
        &self,
        key: &DataKey,
        is_wanted: impl FnOnce(&Bytes) -> bool,
    ) -> Option<KeyState> {
        let stored = self.load_encoded(key).await.ok()?;
        self.decode(key, stored.filter(is_wanted)?).ok()
    }

    /// Decodes a stored record. Queues a corrupt record to be refetched from other members.
    pub(crate) fn decode(&self, key: &DataKey, stored: Bytes) -> Result<KeyState, StoreError> {
        let decoded = records::decode(&key.into(), stored);
        if matches!(decoded, Err(StoreError::Damaged { .. })) {
            self.corrupt.enqueue(key);
        }
        decoded
    }

    pub(super) async fn load_encoded(&self, key: &DataKey) -> Result<Option<Bytes>, StoreError> {
        let stored = match self.store.get_cached(KeySpace::Data, key.as_bytes()) {
            Ok(CacheLookup::Miss) => {
                let key = key.clone();
                let operation = "reading a record";
                read_store(&self.store, operation, move |store| {
                    store.get(KeySpace::Data, key.as_bytes())
                })
                .await
            }
            Ok(CacheLookup::Hit(stored)) => Ok(stored),
            Err(error) => {
                mutant!("ReadErrorIsAbsent", return Ok(None));
                Err(error)
            }
        };
        if matches!(stored, Err(StoreError::Damaged { .. })) {
            self.corrupt.enqueue(key);
        }
        stored.inspect_err(|error| {
            let hashes = key.hash().0..=key.hash().0;
            self.failed_reads
                .report(error, || FailedRead::new(&hashes, None, TRANSFER_LIMIT));
        })
    }

    /// Loads a record for anti-entropy, which treats a record that is marked for garbage collection as
    /// absent.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn load_unmarked(&self, key: &DataKey) -> Result<Option<KeyState>, StoreError> {
        if self.load_gc_mark(key).await?.is_some() {
            return Ok(None);
        }
        self.load(key).await
    }

    /// Makes all earlier writes durable. Returns false if the sync fails.
    pub(crate) async fn sync(&self) -> bool {
        let batch = dynamo_storage::Batch::new();
        self.writer.write_meta(batch, true).await.is_ok()
    }

    /// Returns a snapshot of a partition's Merkle tree, or `None` while the tree is being built.
    pub(crate) fn tree(&self, partition: PartitionId) -> Option<MerkleTree> {
        self.trees.snapshot(partition)
    }

    /// Returns the next page of keys and record hashes in the given Merkle tree leaves, in ascending order.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn keys_of_leaves(
        &self,
        partition: PartitionId,
        leaves: Vec<u32>,
        after: Option<Position>,
    ) -> Result<KeyPage, StoreError> {
        let after = after.and_then(|after| DataKey::parse(after.as_bytes().clone()).ok());
        let (shape, failed_reads) = (self.trees.shape(), self.failed_reads.clone());
        read_store(&self.store, "listing the keys of a partition", move |store| {
            let mut page = KeyPage {
                keys: Vec::new(),
                more: false,
            };
            let Some(shape) = shape else { return Ok(page) };
            for leaf in leaves {
                let range = shape.leaf_range(partition, leaf);
                if after.as_ref().is_some_and(|after| after.hash().0 > *range.end()) {
                    continue;
                }
                let limit = ScanLimit {
                    entries: KEYS_PER_MESSAGE - page.keys.len(),
                    bytes: SCAN_BYTES_MAX,
                };
                let mut after = after.clone().filter(|after| range.contains(&after.hash().0));
                // A page without keys gives the caller no position to resume from, so keep reading the leaf
                // until a key is found.
                loop {
                    let leaf_page = leaf_keys(store, &range, after.as_ref(), limit).inspect_err(|error| {
                        failed_reads.report(error, || FailedRead::new(&range, after.as_ref(), limit));
                    })?;
                    page.keys
                        .extend(leaf_page.keys.into_iter().map(|(key, hash)| KeySummary {
                            position: key.position(),
                            hash,
                        }));
                    page.more = leaf_page.next.is_some() || page.keys.len() >= KEYS_PER_MESSAGE;
                    after = leaf_page.next;
                    if after.is_none() || !page.keys.is_empty() {
                        break;
                    }
                }
                if page.more {
                    return Ok(page);
                }
            }
            Ok(page)
        })
        .await
    }

    /// Returns the next page of records in a hash range, in ascending order and with their values.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn page(
        &self,
        hashes: &RangeInclusive<u64>,
        after: Option<&DataKey>,
        entries: usize,
    ) -> Result<RecordPage, StoreError> {
        let range = range(hashes, after);
        let limit = ScanLimit {
            entries,
            bytes: SCAN_BYTES_MAX,
        };
        read_store(&self.store, "scanning a partition", move |store| {
            records::scan(store, &range, limit)
        })
        .await
        .inspect_err(|error| {
            self.failed_reads
                .report(error, || FailedRead::new(hashes, after, limit));
        })
    }

    /// Returns the next page (about 1 MiB) of records in a hash range, in their stored encoding.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn encoded_page(
        &self,
        hashes: &RangeInclusive<u64>,
        after: Option<&DataKey>,
    ) -> Result<EncodedPage, StoreError> {
        let range = range(hashes, after);
        read_store(&self.store, "reading a partition", move |store| {
            records::scan_encoded(store, &range, TRANSFER_LIMIT)
        })
        .await
        .inspect_err(|error| {
            self.failed_reads
                .report(error, || FailedRead::new(hashes, after, TRANSFER_LIMIT));
        })
    }

    /// Returns true if the data store contains any record.
    pub(crate) fn has_any(&self) -> bool {
        records::has_any(self.store.as_ref(), &HashRange::all(&(0..=u64::MAX))).unwrap_or(false)
    }

    pub(crate) fn has_records_or_hints(&self) -> bool {
        self.has_any() || !self.hints.is_empty()
    }

    /// Reads the records of a garbage collection round in one blocking task. A record that cannot be read
    /// fails only its own entry. `now_ms` determines which values have expired.
    ///
    /// # Errors
    /// If the blocking task ended early.
    pub(crate) async fn load_gc_states(
        &self,
        keys: Vec<DataKey>,
        now_ms: u64,
    ) -> Result<Vec<Result<gc::GcReplicaState, StoreError>>, StoreError> {
        let (garbage, to_read) = (Arc::clone(&self.garbage), keys.clone());
        let replicas: Vec<_> = read_store(&self.store, "reading records to collect", move |store| {
            let read = |key: &DataKey| {
                let mark = records::read_mark(store, &key.into())?;
                let state = records::read(store, key)?;
                Ok(gc::GcReplicaState {
                    digest: state.as_ref().map(KeyState::digest),
                    collectable: state.as_ref().is_some_and(|state| state.is_collectable(now_ms)),
                    mark: mark.and_then(|bytes| GcMark::decode(bytes).ok()),
                    quiet_ms: garbage.quiet_ms(state.as_ref()),
                })
            };
            Ok(to_read.iter().map(read).collect())
        })
        .await?;
        for (key, replica) in keys.iter().zip(&replicas) {
            if matches!(replica, Err(StoreError::Damaged { .. })) {
                self.corrupt.enqueue(key);
            }
        }
        Ok(replicas)
    }

    async fn load_gc_mark(&self, key: &DataKey) -> Result<Option<GcMark>, StoreError> {
        let key = key.clone();
        let mark = read_store(&self.store, "reading a garbage collection mark", move |store| {
            records::read_mark(store, &(&key).into())
        })
        .await?;
        // Ignore a mark that cannot be decoded. It excludes its record from anti-entropy at most until the
        // next write.
        Ok(mark.and_then(|bytes| GcMark::decode(bytes).ok()))
    }
}

pub(super) fn range(hashes: &RangeInclusive<u64>, after: Option<&DataKey>) -> HashRange {
    let all = HashRange::all(hashes);
    match after {
        Some(after) => all.after(after),
        None => all,
    }
}
