//! Group commit: computes the changes of a group of operations. `committer/commit.rs` writes them as one batch,
//! and replies to the callers.

use std::{
    collections::btree_map::Entry,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use bytes::Bytes;
use dynamo_core::{mutant, replica, retry, version::KeyState};
use parking_lot::Mutex;

pub(super) use self::commit::{DueSync, DueWrite};
use self::{cold_reads::ColdReads, commit::PendingGroup};
use super::{
    Durability, WriteError, WriterOptions, WriterShared,
    disk_space::{DiskSpaceMonitor, SpaceNeed},
    epochs::SharedEpochAllocator,
    group::{Epoch, Group, ReadyGroup, Record},
    observer::{ChangeObserver, PreviousRecord},
    operation::{PrepareOutcome, Swap, SwapCondition, WriteIntent, WriterOperation},
    reclaim::Reclaimer,
};
use crate::{CacheLookup, KeySpace, Store, StoreError, keys::StorageKey, records};

mod admission;

mod barrier;

mod client_write;

mod cold_reads;

mod commit;

mod overwrite;

mod retries;

pub(super) struct Committer {
    store: Arc<dyn Store>,
    epochs: SharedEpochAllocator,
    options: WriterOptions,
    observer: Option<Arc<dyn ChangeObserver>>,
    shared: Arc<WriterShared>,
    disk_space: DiskSpaceMonitor,
    reclaimer: Arc<Mutex<Reclaimer>>,
    cold_reads: ColdReads,
    /// Upper bound on the number of records marked for garbage collection. It is usually 0, which avoids the
    /// mark lookups.
    mark_count: u64,
    /// Monotonic time of the oldest unsynced write.
    unsynced_since_ms: Option<u64>,
    /// Batches written without a sync.
    unsynced_batches: u64,
    /// The group that newly prepared operations join.
    open: Group,
    /// The preceding group, until its write has finished.
    pending: Option<PendingGroup>,
}

/// The error when a record is not cached or is damaged, so it must be read from the disk.
struct NeedsDisk;

impl From<StoreError> for NeedsDisk {
    fn from(_: StoreError) -> Self {
        Self
    }
}

impl Committer {
    pub(super) fn new(
        store: Arc<dyn Store>,
        epochs: SharedEpochAllocator,
        options: WriterOptions,
        observer: Option<Arc<dyn ChangeObserver>>,
        shared: Arc<WriterShared>,
        reclaimer: Arc<Mutex<Reclaimer>>,
    ) -> Self {
        let mark_count = records::count_marks(&*store).unwrap_or(u64::MAX);
        let mut committer = Self {
            reclaimer,
            cold_reads: ColdReads::new(shared.shard.count),
            store,
            epochs,
            disk_space: DiskSpaceMonitor::new(options.free_bytes_min),
            mark_count,
            options,
            observer,
            shared,
            unsynced_since_ms: None,
            unsynced_batches: 0,
            open: Group::default(),
            pending: None,
        };
        // The disk may still be full of data that was deleted before this start.
        if committer.disk_space.check(&*committer.store).is_err() {
            committer.request_compaction();
        }
        committer
    }

    /// Requests a compaction to reclaim the space of deleted values, if the disk is too full to accept data.
    fn request_compaction(&mut self) {
        if let Some(shortfall) = self.disk_space.shortfall() {
            self.reclaimer.lock().on_disk_full(shortfall);
        }
    }

    /// Prepares operations, which join the open group. May block on disk I/O.
    pub(super) fn prepare_all(&mut self, operations: Vec<WriterOperation>) -> Result<(), StoreError> {
        self.complete_pending()?;
        let mut group = std::mem::take(&mut self.open);
        for operation in operations {
            if group.is_full() {
                self.commit(std::mem::take(&mut group))?;
            }
            self.prepare_or_defer(operation, &mut group)?;
        }
        self.open = group;
        Ok(())
    }

    /// Prepares the leading operations that need no blocking disk I/O, and returns the others. With
    /// `may_write`, also commits them if that cannot block and the writer thread has no group to write.
    pub(super) fn prepare_in_task(
        &mut self,
        operations: Vec<WriterOperation>,
        may_write: bool,
    ) -> Result<Vec<WriterOperation>, StoreError> {
        let may_write = may_write && !self.has_unwritten();
        let (mut group, mut operations) = (std::mem::take(&mut self.open), operations.into_iter().peekable());
        while let Some(operation) =
            operations.next_if(|operation| self.can_prepare_without_disk(operation, &mut group))
        {
            self.prepare_or_defer(operation, &mut group)?;
        }
        if may_write && !self.needs_sync(&group) {
            self.try_commit(group)?;
        } else {
            self.open = group;
        }
        Ok(operations.collect())
    }

    /// Loads the data that a write or merge reads into `group`. Returns false if some of it is not cached.
    fn load_cached(&self, operation: &WriterOperation, group: &mut Group) -> bool {
        let Some(key) = operation.written_key() else {
            return false;
        };
        let is_client_write = matches!(operation, WriterOperation::ClientWrite { .. });
        let load = |space| match self.get_cached(space, key) {
            Ok(CacheLookup::Hit(value)) => Ok(value),
            Ok(CacheLookup::Miss) | Err(_) => Err(NeedsDisk),
        };
        let record = match group.records.entry(key.clone()) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) => match self.read(key, load) {
                Ok(record) => vacant.insert(record),
                Err(NeedsDisk) => return false,
            },
        };
        !is_client_write || read_epoch(key, record, load).is_ok()
    }

    fn prepare(&mut self, operation: WriterOperation, group: &mut Group) -> Result<(), StoreError> {
        let bytes = operation.bytes() as u64;
        match operation {
            // The request has timed out, and nothing would replicate the write. Its retry may have succeeded
            // elsewhere.
            WriterOperation::ClientWrite { prepared, .. } if prepared.is_closed() => {}
            WriterOperation::ClientWrite {
                storage_key: key,
                intent,
                write_id,
                stage,
                sync,
                prepared,
            } => {
                let need =
                    |committer: &Self, group: &mut Group| committer.classify_write(&key, &intent, group);
                let preparation = self
                    .admit(bytes, group, need)
                    .and_then(|()| self.apply_client_write(&key, intent, write_id, stage, group));
                let sync = sync || matches!(self.options.durability, Durability::OneOfN(_));
                group.sync |= sync && matches!(preparation, Ok(PrepareOutcome::Applied(..)));
                let _ = prepared.send(preparation);
            }
            WriterOperation::Merge {
                storage_key: key,
                delta,
                source,
                sync,
                done,
                ..
            } => {
                let need =
                    |committer: &Self, group: &mut Group| committer.classify_merge(&key, &delta, group);
                let merged = self
                    .admit(bytes, group, need)
                    .and_then(|()| self.merge(&key, &delta, group))
                    .inspect(|()| self.log_merge(&key, &delta, source));
                group.finish(merged, sync, done);
            }
            WriterOperation::Swap { swaps, sync, swapped } => {
                let apply = |(key, expected, swap)| self.swap(&key, &expected, swap, group);
                let results: Vec<_> = swaps.into_iter().map(apply).collect();
                let committed = results.contains(&Ok(true)).then(|| {
                    group.sync |= sync;
                    group.add_waiter()
                });
                let _ = swapped.send((results, committed));
            }
            WriterOperation::Repair {
                storage_key: key,
                state,
                done,
            } => {
                let repaired = self
                    .admit(bytes, group, |_, _| Ok(SpaceNeed::Data))
                    .and_then(|()| self.repair(&key, state, group));
                group.finish(repaired, true, done);
            }
            WriterOperation::Meta {
                batch,
                sync,
                epochs,
                done,
            } => {
                group.meta.append(batch);
                group.finish(Ok(()), sync, done);
                if let Some(epochs) = epochs {
                    self.epochs.renew(epochs);
                }
            }
            WriterOperation::Inspect(inspect) => {
                // Commit first, so that the closure sees all operations submitted before it.
                self.commit(std::mem::take(group))?;
                inspect(&*self.store);
            }
            WriterOperation::Loaded(key) => return self.resume(&key, group),
            WriterOperation::Barrier(step) => return self.start_barrier_step(step, group)?.block(),
        }
        group.operations += 1;
        Ok(())
    }

    fn merge(&self, key: &StorageKey, delta: &KeyState, group: &mut Group) -> Result<(), WriteError> {
        let record = self.record(key, group)?;
        mutant!("OverwriteInsteadOfMerge", record.state = None);
        mutant!("IgnoreSeenInMerge", {
            let (mut all, empty) = (KeyState::new(), dynamo_core::version::Seen::new());
            for (dot, sibling) in record.state.iter().chain([delta]).flat_map(KeyState::siblings) {
                all.merge(&KeyState::from_write(&empty, *dot, sibling.clone()));
            }
            record.set(Some(all));
            return Ok(());
        });
        if record.state.is_none() && *delta == KeyState::new() {
            // The replay of a write whose record has been garbage-collected.
            return Ok(());
        }
        let late = self.late_attempts(key, record.state.as_ref(), delta);
        let mut merged = replica::merge(record.state.take(), delta);
        merged.changed |= retry::supersede_late_attempts(&mut merged.state, late);
        record.state = Some(merged.state);
        record.changed |= merged.changed;
        record.mark = None;
        self.notify_applied(record.state.as_ref());
        if !merged.changed {
            self.count_unchanged();
        }
        Ok(())
    }

    /// Applies the swap if the record is still the expected one, and returns whether it was. The first stage
    /// of a compaction restarts the record's quiet time, so that the second is a grace period later.
    fn swap(
        &self,
        key: &StorageKey,
        expected: &SwapCondition,
        swap: Swap,
        group: &mut Group,
    ) -> Result<bool, WriteError> {
        let record = self.record(key, group)?;
        let is_announcement =
            matches!(&swap, Swap::Replace(state) if dynamo_core::crdt::has_announced_checkpoint(state));
        let is_swapped = record.swap_if(expected, swap);
        if is_swapped && is_announcement {
            self.notify_applied(record.state.as_ref());
        }
        Ok(is_swapped)
    }

    fn notify_applied(&self, state: Option<&KeyState>) {
        if let (Some(observer), Some(state)) = (&self.observer, state) {
            observer.on_applied(state);
        }
    }

    /// Replaces a corrupt record with `state`, or deletes it if `state` is `None`. Merges `state` if the
    /// record is intact.
    fn repair(&self, key: &StorageKey, state: Option<KeyState>, group: &mut Group) -> Result<(), WriteError> {
        let read_result = self.record(key, group).map(drop);
        match (read_result, state) {
            (Ok(()), Some(state)) => self.merge(key, &state, group),
            (Ok(()), None) => Ok(()),
            (Err(WriteError::Read(StoreError::Damaged { .. })), state) => {
                // The Merkle tree may still have the record's hash from before the corruption, so
                // `Unreadable` forces a rebuild. Hints are in no tree, and their accounting needs the stored
                // size.
                let stored = self.store.get(KeySpace::Data, key.as_bytes()).ok();
                let is_hint = key.is_hint();
                mutant!("TreeKeepsDamagedRecord", let is_hint = true);
                let stored = stored.filter(|_| is_hint);
                let stored = stored.map_or(PreviousRecord::Unreadable, PreviousRecord::Known);
                let mark = records::read_mark(&*self.store, key).ok().flatten();
                let mut record = Record::new(stored, None, mark);
                // Start a new epoch if the record is deleted or its dot counter is unreadable.
                if state.is_none() || records::read_epoch(&*self.store, key).is_err() {
                    record.epoch = Epoch::Removed;
                }
                self.notify_applied(state.as_ref());
                record.set(state);
                group.records.insert(key.clone(), record);
                self.shared.counters.repaired.fetch_add(1, Relaxed);
                Ok(())
            }
            (Err(error), _) => Err(error),
        }
    }

    /// Returns the group's working copy of a record, reading it from the store on first use.
    fn record<'a>(&self, key: &StorageKey, group: &'a mut Group) -> Result<&'a mut Record, WriteError> {
        match group.records.entry(key.clone()) {
            Entry::Occupied(occupied) => Ok(occupied.into_mut()),
            Entry::Vacant(vacant) => {
                let record = self.read(key, |space| self.store.get(space, key.as_bytes()));
                Ok(vacant.insert(record.map_err(|error| self.on_read_error(error))?))
            }
        }
    }

    fn read<E: From<StoreError>>(
        &self,
        key: &StorageKey,
        load: impl Fn(KeySpace) -> Result<Option<Bytes>, E>,
    ) -> Result<Record, E> {
        let stored = load(KeySpace::Data)?;
        let state = stored.clone().map(|value| records::decode(key, value));
        let mark = if self.mark_count > 0 {
            load(KeySpace::Marks)?
        } else {
            None
        };
        Ok(Record::new(
            PreviousRecord::Known(stored),
            state.transpose()?,
            mark,
        ))
    }

    fn on_read_error(&self, error: StoreError) -> WriteError {
        self.shared.counters.read_errors.fetch_add(1, Relaxed);
        WriteError::Read(error)
    }

    fn count_unchanged(&self) {
        self.shared.counters.unchanged.fetch_add(1, Relaxed);
    }
}

/// Loads a record's epoch entry, unless the group has already loaded it.
fn read_epoch<E: From<StoreError>>(
    key: &StorageKey,
    record: &mut Record,
    load: impl Fn(KeySpace) -> Result<Option<Bytes>, E>,
) -> Result<(), E> {
    if matches!(record.epoch, Epoch::NotRead) {
        let stored = load(KeySpace::Epochs)?;
        let entry = stored.map(|value| records::decode_epoch(key, value));
        record.epoch = Epoch::Stored(entry.transpose()?);
    }
    Ok(())
}
