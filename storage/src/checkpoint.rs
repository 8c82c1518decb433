//! Saves the state that is derived from the records, so that a start does not have to read them: the Merkle trees,
//! the bucket sizes and the schedules of garbage collection (`docs/adr/0042-checkpoints-of-derived-state.md`).
//!
//! ```text
//!   metadata keys   … older entries │ checkpoint, in parts │ log entry │ log entry │ …
//!                     deleted next    ▲ head                 each in the same batch as its records
//!
//!   head        start count of the last process ‖ start count and number of the checkpoint ‖ parts
//!   checkpoint  trees and sizes ‖ schedules
//!   log entry   kind ‖ effects
//! ```
//!
//! A start loads the checkpoint and replays the log. It falls back to reading the records if anything is damaged or
//! missing, or if the last process did not keep the log, as an older release does not.

use std::{
    collections::BTreeSet,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use dynamo_core::{
    mutant,
    types::KeyHash,
    wire::{DecodeError, Reader, put_varint},
};
use parking_lot::Mutex;

use crate::{
    Batch, KeySpace, ScanLimit, SortedRun, Store, StoreError, Writer, format,
    keys::{hash_of, meta},
    observer::GarbageTracker,
    read_store,
    trees::PartitionTrees,
    writer::{RecordChange, WriteError},
};

mod effect;

pub use effect::RecordEffect;

/// Must be raised when an encoding changes, or a rule that derives the state from a record.
const FORMAT: u8 = 1;
/// The size of a checkpoint's parts. A read of a neighbouring key can load one.
const PART_BYTES: usize = 32 << 10;
const PARTS_PER_BATCH: usize = 16;
/// The number of ingested records per log entry.
const EFFECTS_PER_ENTRY: usize = 1024;
const PAGE: ScanLimit = ScanLimit {
    entries: 1024,
    bytes: 1 << 20,
};

/// The kinds of log entries. An ingestion cannot be atomic with its effects, so two entries enclose it.
const EFFECTS: u8 = 0;
const INGESTION_STARTED: u8 = 1;
const INGESTION_ENDED: u8 = 2;

/// The derived state of a data store, and its saved copy.
pub struct DerivedState {
    pub trees: Arc<PartitionTrees>,
    pub garbage: Arc<GarbageTracker>,
    /// The start count of this process.
    starts: u64,
    /// The size of the store from which it has checkpoints, and of the log from which the next one is due.
    threshold_bytes: u64,
    is_logging: AtomicBool,
    next_number: AtomicU64,
    /// The size of the log since the last checkpoint.
    log_bytes: AtomicU64,
    saved: Mutex<SavedState>,
}

#[derive(Default)]
struct SavedState {
    /// True if the derived state comes from a checkpoint, instead of from the records.
    is_loaded: bool,
    /// The number of calls of [`DerivedState::discard`].
    discards: u64,
    /// The [coverage](DerivedState::coverage) of the valid checkpoint, if there is one.
    coverage: Option<[usize; 3]>,
    /// The latest checkpoint that this process has saved.
    head: Option<CheckpointHead>,
    /// A key before which all entries have been deleted.
    deleted_to: Option<Bytes>,
}

/// The position and length of a checkpoint.
#[derive(Clone, Copy)]
struct CheckpointHead {
    starts: u64,
    number: u64,
    parts: u64,
}

#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("{0}")]
    Outdated(&'static str),
}

impl DerivedState {
    /// Loads the derived state if `store` has a valid checkpoint. Must be called before the writer starts. `starts`
    /// is the start count of this process. Blocks on disk I/O.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn open(
        store: &dyn Store,
        garbage: GarbageTracker,
        starts: u64,
        threshold_bytes: u64,
    ) -> Result<Self, StoreError> {
        let mut checkpoints = Self {
            trees: PartitionTrees::new(),
            garbage: Arc::new(garbage),
            starts,
            threshold_bytes,
            is_logging: AtomicBool::new(false),
            next_number: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            saved: Mutex::default(),
        };
        match checkpoints.load(store) {
            Ok(None) => {}
            Ok(Some(head)) => {
                store.write(checkpoints.head_batch(head), false)?;
                checkpoints.is_logging.store(true, Relaxed);
                let coverage = checkpoints.coverage();
                let saved = checkpoints.saved.get_mut();
                (saved.is_loaded, saved.coverage) = (true, Some(coverage));
                let (trees, log_bytes) = (coverage[0], checkpoints.log_bytes.load(Relaxed));
                tracing::info!(trees, log_bytes, "loaded the checkpoint of the Merkle trees");
            }
            Err(error) => {
                tracing::info!(%error, "cannot use the checkpoint; building the Merkle trees from the records");
                checkpoints.trees = PartitionTrees::new();
                checkpoints.garbage.clear();
            }
        }
        Ok(checkpoints)
    }

    fn load(&self, store: &dyn Store) -> Result<Option<CheckpointHead>, LoadError> {
        let unseal = |key: &[u8], value: &Bytes| {
            let checked = format::open(FORMAT, key, value, || "reading the checkpoint".to_owned())?;
            let payload = (checked.version == FORMAT).then_some(checked.payload);
            payload.ok_or(LoadError::Outdated("it has an older format"))
        };
        let Some(head) = store.get(KeySpace::Meta, meta::CHECKPOINT_HEAD)? else {
            return Ok(None);
        };
        let mut reader = Reader::new(unseal(meta::CHECKPOINT_HEAD, &head)?);
        if reader.varint()? + 1 != self.starts {
            return Err(LoadError::Outdated("the last process did not keep it up to date"));
        }
        let head = CheckpointHead {
            starts: reader.varint()?,
            number: reader.varint()?,
            parts: reader.varint()?,
        };
        let mut encoded = Vec::new();
        let mut after = head.key(0);
        for part in 1..=head.parts {
            after = head.key(part);
            let value = store.get(KeySpace::Meta, &after)?;
            encoded.extend_from_slice(&unseal(&after, &value.ok_or(DecodeError::Truncated)?)?);
        }
        let mut reader = Reader::new(encoded.into());
        self.trees.restore(&mut reader)?;
        self.garbage.restore(&mut reader)?;
        reader.finish()?;
        let mut open_ingestions = 0;
        loop {
            let range = (Bound::Excluded(&after[..]), Bound::Excluded(meta::CHECKPOINT_END));
            let page = store.scan(KeySpace::Meta, range, PAGE)?;
            for (key, value) in page.entries.iter().filter(|(key, _)| meta::is_log_entry(key)) {
                self.log_bytes
                    .fetch_add((key.len() + value.len()) as u64, Relaxed);
                let mut reader = Reader::new(unseal(key, value)?);
                match reader.byte()? {
                    INGESTION_STARTED => open_ingestions += 1,
                    INGESTION_ENDED => open_ingestions -= 1,
                    _ => self.apply(&effect::decode(&mut reader)?),
                }
            }
            match page.entries.last().filter(|_| !page.done) {
                Some((last, _)) => after = last.clone(),
                None => break,
            }
        }
        if open_ingestions != 0 {
            Err(LoadError::Outdated("the ingestion of a file was interrupted"))
        } else if self.trees.bucket_sizes().has_omitted() {
            Err(LoadError::Outdated("there are too many buckets to count"))
        } else {
            Ok(Some(head))
        }
    }

    fn apply(&self, effects: &[RecordEffect]) {
        self.trees.apply(effects);
        self.garbage.apply(effects);
    }

    /// Adds the log entry for `changes` to their batch.
    pub(crate) fn log_changes(&self, changes: &[RecordChange], batch: &mut Batch) {
        mutant!("CheckpointLacksLog", return);
        if !changes.is_empty() && self.is_logging.load(Relaxed) {
            let effect = |change| RecordEffect::of_change(&self.garbage, change);
            self.log(EFFECTS, &changes.iter().map(effect).collect::<Vec<_>>(), batch);
        }
    }

    fn log(&self, kind: u8, effects: &[RecordEffect], batch: &mut Batch) {
        let mut payload = Vec::with_capacity(64 * effects.len() + 1);
        payload.push(kind);
        effect::encode(effects, &mut payload);
        let key = meta::checkpoint_entry(self.starts, self.next_number.fetch_add(1, Relaxed), 0);
        let value = format::seal(FORMAT, &key, &payload);
        self.log_bytes
            .fetch_add((key.len() + value.len()) as u64, Relaxed);
        batch.put(KeySpace::Meta, key, value);
    }

    /// [Ingests](Store::ingest_run) a run whose records have the given `effects`, and then writes the metadata in
    /// `batch`. Returns false if the store rejected the run. Must be called through [`Writer::inspect`].
    ///
    /// # Errors
    /// If the store fails.
    pub fn ingest(
        &self,
        store: &dyn Store,
        run: &SortedRun,
        mut effects: Vec<RecordEffect>,
        mut batch: Batch,
    ) -> Result<bool, StoreError> {
        let is_logging = self.is_logging.load(Relaxed);
        if is_logging {
            let mut started = Batch::new();
            self.log(INGESTION_STARTED, &[], &mut started);
            store.write(started, true)?;
        }
        let existing = store.ingest_run(run)?;
        if let Some(existing) = &existing {
            let existing: BTreeSet<KeyHash> = existing.iter().map(|key| hash_of(key)).collect();
            effects.retain(|effect| !existing.contains(&effect.hash));
            self.apply(&effects);
        } else {
            (effects, batch) = (Vec::new(), Batch::new());
        }
        if is_logging {
            for effects in effects.chunks(EFFECTS_PER_ENTRY) {
                self.log(EFFECTS, effects, &mut batch);
            }
            self.log(INGESTION_ENDED, &[], &mut batch);
        }
        if !batch.is_empty() {
            store.write(batch, false)?;
        }
        Ok(existing.is_some())
    }

    /// Returns the numbers of partitions that the trees and the two schedules cover. They grow by reading records.
    fn coverage(&self) -> [usize; 3] {
        let garbage = &self.garbage;
        [
            self.trees.counts().0,
            garbage.candidates.scanned_count(),
            garbage.expiries.scanned_count(),
        ]
    }

    /// Returns true if the store is large enough to have checkpoints.
    pub fn is_logging(&self) -> bool {
        self.is_logging.load(Relaxed)
    }

    /// Returns true if a new checkpoint is due. Before a stop, that is the case after any change.
    pub fn is_due(&self, store: &dyn Store, is_stopping: bool) -> bool {
        if !self.is_logging.load(Relaxed) {
            return store
                .estimate()
                .is_ok_and(|size| size.bytes >= self.threshold_bytes);
        }
        let (log_bytes_max, coverage) = (
            if is_stopping { 1 } else { self.threshold_bytes },
            self.coverage(),
        );
        self.log_bytes.load(Relaxed) >= log_bytes_max || self.saved.lock().coverage != Some(coverage)
    }

    /// Saves a checkpoint. Blocks writes only to copy the state, which takes at most 15 MiB. If the call is
    /// cancelled, the previous checkpoint remains valid.
    ///
    /// # Errors
    /// If the writer is overloaded, or has failed or stopped.
    pub async fn save(self: &Arc<Self>, writer: &Writer) -> Result<(), WriteError> {
        let (this, discards) = (Arc::clone(self), self.saved.lock().discards);
        let copy = writer.inspect(move |_| {
            let (mut encoded, coverage) = (Vec::new(), this.coverage());
            this.trees.encode(&mut encoded).then(|| {
                this.garbage.encode(&mut encoded);
                this.is_logging.store(true, Relaxed);
                let head = CheckpointHead {
                    starts: this.starts,
                    number: this.next_number.fetch_add(1, Relaxed),
                    parts: encoded.len().div_ceil(PART_BYTES) as u64,
                };
                (head, encoded, coverage, this.log_bytes.load(Relaxed))
            })
        });
        let Some((head, encoded, coverage, log_bytes)) = copy.await? else {
            return Ok(());
        };
        let parts: Vec<(u64, &[u8])> = (1..).zip(encoded.chunks(PART_BYTES)).collect();
        for parts in parts.chunks(PARTS_PER_BATCH) {
            let mut batch = Batch::new();
            for (part, bytes) in parts {
                let key = head.key(*part);
                batch.put(KeySpace::Meta, key.clone(), format::seal(FORMAT, &key, bytes));
            }
            writer.write_meta(batch, false).await?;
        }
        let written = {
            // Queued under the lock, so that it cannot undo a discard.
            let mut saved = self.saved.lock();
            if saved.discards != discards {
                return Ok(());
            }
            let written = writer.submit_meta(self.head_batch(head), false)?;
            (saved.head, saved.coverage) = (Some(head), Some(coverage));
            self.log_bytes.fetch_sub(log_bytes, Relaxed);
            written
        };
        written.wait().await.map(drop)
    }

    /// Deletes the entries before the checkpoint that was [saved](Self::save) last.
    ///
    /// # Errors
    /// If the store cannot be read, or the writer is overloaded, or has failed or stopped.
    pub async fn delete_obsolete(&self, store: &Arc<dyn Store>, writer: &Writer) -> Result<(), WriteError> {
        loop {
            let (from, head) = {
                let saved = self.saved.lock();
                (saved.deleted_to.clone(), saved.head)
            };
            let Some(head) = head else { return Ok(()) };
            let page = read_store(store, "deleting an old checkpoint", move |store| {
                let (from, to) = (from.unwrap_or(Bytes::from_static(meta::CHECKPOINT)), head.key(0));
                let range = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
                Ok(store.scan(KeySpace::Meta, range, PAGE)?.entries)
            });
            let page = page.await.map_err(WriteError::Read)?;
            let Some((last, _)) = page.last().cloned() else {
                return Ok(());
            };
            let mut batch = Batch::new();
            for (key, _) in page {
                batch.delete(KeySpace::Meta, key);
            }
            writer.write_meta(batch, false).await?;
            self.saved.lock().deleted_to = Some(last);
        }
    }

    /// Returns true if the derived state has not been computed from the records since the start.
    pub fn is_loaded(&self) -> bool {
        self.saved.lock().is_loaded
    }

    /// Invalidates the checkpoint, and schedules a rebuild of the derived state from the records.
    pub fn discard(&self, writer: &Writer) {
        let mut saved = self.saved.lock();
        (saved.is_loaded, saved.coverage, saved.discards) = (false, None, saved.discards + 1);
        self.trees.rebuild_all();
        self.garbage.clear();
        let mut batch = Batch::new();
        batch.delete(KeySpace::Meta, meta::CHECKPOINT_HEAD);
        // If the writer rejects this, the next checkpoint is due and replaces the head.
        drop(writer.submit_meta(batch, true));
    }

    fn head_batch(&self, head: CheckpointHead) -> Batch {
        let (mut payload, mut batch) = (Vec::new(), Batch::new());
        for number in [self.starts, head.starts, head.number, head.parts] {
            put_varint(&mut payload, number);
        }
        let value = format::seal(FORMAT, meta::CHECKPOINT_HEAD, &payload);
        batch.put(KeySpace::Meta, meta::CHECKPOINT_HEAD, value);
        batch
    }
}

impl CheckpointHead {
    fn key(self, part: u64) -> Bytes {
        meta::checkpoint_entry(self.starts, self.number, part as u32)
    }
}

#[cfg(test)]
mod tests;
