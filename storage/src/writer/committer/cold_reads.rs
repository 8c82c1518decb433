//! Reads uncached records on other threads, so that the writer does not wait for the disk.
//!
//! A write to an uncached key is set aside while a blocking task loads the record into the store's cache. The
//! task then queues [`WriterOperation::Loaded`], and the writer applies the key's waiting writes in order.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use tokio::runtime::Handle;

use super::{Committer, Group, WriterOperation, WriterShared};
use crate::{
    KeySpace, Store, StoreError,
    keys::StorageKey,
    writer::{MergeSource, QUEUE_BYTES_MAX, QUEUE_OPERATIONS_MAX, shards::BarrierStep},
};

/// Maximum number of records that are being read for waiting writes. Beyond it, the writer reads records
/// itself, which slows the queue down. Leaves most of tokio's 512 blocking threads to gets.
const COLD_KEYS_MAX: usize = 128;

/// The writes that wait for their records to be read.
pub(super) struct ColdReads {
    /// Runs the reads. `None` if the writer was started outside a runtime.
    runtime: Option<Handle>,
    waiting: BTreeMap<StorageKey, Vec<WriterOperation>>,
    /// This shard's share of [`COLD_KEYS_MAX`].
    keys_max: usize,
    operations: usize,
    bytes: usize,
}

/// Reports the end of a read to the writer when it is dropped, also if the read never ran.
struct LoadedOnDrop(Arc<WriterShared>, StorageKey);

impl Drop for LoadedOnDrop {
    fn drop(&mut self) {
        // A closed queue ignores this, because the writer then resumes all waiting writes.
        self.0
            .queue()
            .push_unbounded(WriterOperation::Loaded(self.1.clone()));
    }
}

impl ColdReads {
    pub(super) fn new(shards: usize) -> Self {
        Self {
            runtime: Handle::try_current().ok(),
            waiting: BTreeMap::new(),
            keys_max: COLD_KEYS_MAX.div_ceil(shards),
            operations: 0,
            bytes: 0,
        }
    }

    pub(super) fn is_waiting(&self, key: &StorageKey) -> bool {
        self.waiting.contains_key(key)
    }

    fn has_capacity(&self, key: &StorageKey) -> bool {
        (self.waiting.len() < self.keys_max || self.is_waiting(key))
            && self.operations < QUEUE_OPERATIONS_MAX
            && self.bytes < QUEUE_BYTES_MAX
    }

    fn take(&mut self, key: &StorageKey) -> Vec<WriterOperation> {
        let operations = self.waiting.remove(key).unwrap_or_default();
        self.operations -= operations.len();
        self.bytes -= operations.iter().map(WriterOperation::bytes).sum::<usize>();
        operations
    }
}

impl Committer {
    /// Returns true if [`Committer::prepare_or_defer`] can handle an operation without blocking. May load the
    /// operation's cached data into `group`.
    pub(super) fn can_prepare_without_disk(&self, operation: &WriterOperation, group: &mut Group) -> bool {
        if group.is_full() {
            return false;
        }
        let reads = &self.cold_reads;
        if let WriterOperation::Loaded(key) = operation {
            let mut waiting = reads.waiting.get(key).into_iter().flatten();
            return waiting.all(|operation| self.load_cached(operation, group));
        }
        operation.written_key().is_some_and(|key| {
            reads.has_capacity(key) || (!reads.is_waiting(key) && self.load_cached(operation, group))
        })
    }

    /// Prepares an operation, or sets it aside until its record has been read.
    pub(super) fn prepare_or_defer(
        &mut self,
        operation: WriterOperation,
        group: &mut Group,
    ) -> Result<(), StoreError> {
        self.resume_predecessors(&operation, group)?;
        let Some(operation) = self.try_overwrite(operation, group) else {
            return Ok(());
        };
        let (Some(runtime), Some(key)) = (&self.cold_reads.runtime, operation.written_key()) else {
            return self.prepare(operation, group);
        };
        let is_waiting = self.cold_reads.is_waiting(key);
        if !is_waiting && self.load_cached(&operation, group) {
            return self.prepare(operation, group);
        }
        let key = key.clone();
        if !self.cold_reads.has_capacity(&key) {
            self.resume(&key, group)?;
            return self.prepare(operation, group);
        }
        if !is_waiting {
            let needs_epoch = matches!(operation, WriterOperation::ClientWrite { .. });
            let spaces = [
                (KeySpace::Data, true),
                (KeySpace::Epochs, needs_epoch),
                (KeySpace::Marks, self.mark_count > 0),
            ];
            // A read that has not started must not keep the store open.
            let store: Weak<dyn Store> = Arc::downgrade(&self.store);
            let loaded = LoadedOnDrop(Arc::clone(&self.shared), key.clone());
            let read = move || {
                for (space, _) in spaces.into_iter().filter(|(_, is_needed)| *is_needed) {
                    // The writer repeats the read, and handles any error.
                    let _ = store.upgrade().map(|store| store.get(space, loaded.1.as_bytes()));
                }
                drop(loaded);
            };
            if self.store.is_blocking() {
                runtime.spawn_blocking(read);
            } else {
                runtime.spawn(async move { read() });
            }
        }
        self.cold_reads.operations += 1;
        self.cold_reads.bytes += operation.bytes();
        self.cold_reads.waiting.entry(key).or_default().push(operation);
        Ok(())
    }

    /// Prepares the waiting writes that `operation`, which never waits, must not overtake.
    fn resume_predecessors(
        &mut self,
        operation: &WriterOperation,
        group: &mut Group,
    ) -> Result<(), StoreError> {
        match operation {
            // A promise must follow the votes that were accepted before it.
            WriterOperation::Meta { .. }
            | WriterOperation::Barrier(BarrierStep::Pause {
                is_inspection: false, ..
            }) => {
                let is_vote = |operation: &WriterOperation| {
                    matches!(
                        operation,
                        WriterOperation::Merge {
                            source: MergeSource::Vote,
                            ..
                        }
                    )
                };
                self.resume_where(|operations| operations.iter().any(is_vote), group)
            }
            WriterOperation::Swap { swaps, .. } => {
                swaps.iter().try_for_each(|(key, ..)| self.resume(key, group))
            }
            WriterOperation::Repair { storage_key, .. } => self.resume(storage_key, group),
            // An inspection sees all writes that were queued before it.
            WriterOperation::Inspect(_)
            | WriterOperation::Barrier(BarrierStep::Pause {
                is_inspection: true, ..
            }) => self.resume_where(|_| true, group),
            _ => Ok(()),
        }
    }

    /// Prepares the writes that are waiting for `key`. Blocks if the record is not cached.
    pub(super) fn resume(&mut self, key: &StorageKey, group: &mut Group) -> Result<(), StoreError> {
        let operations = self.cold_reads.take(key);
        operations
            .into_iter()
            .try_for_each(|operation| self.prepare(operation, group))
    }

    /// Commits all prepared and waiting writes, before the writer stops.
    pub(in crate::writer) fn commit_waiting(&mut self) -> Result<(), StoreError> {
        self.complete_pending()?;
        let mut group = std::mem::take(&mut self.open);
        self.resume_where(|_| true, &mut group)?;
        self.commit(group)
    }

    fn resume_where(
        &mut self,
        is_due: impl Fn(&[WriterOperation]) -> bool,
        group: &mut Group,
    ) -> Result<(), StoreError> {
        let due = self
            .cold_reads
            .waiting
            .iter()
            .filter(|(_, operations)| is_due(operations));
        let keys: Vec<StorageKey> = due.map(|(key, _)| key.clone()).collect();
        keys.iter().try_for_each(|key| self.resume(key, group))
    }
}
