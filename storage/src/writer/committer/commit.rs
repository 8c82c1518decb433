//! Writes prepared groups to the store, syncs them, and replies to their callers.
//!
//! ```text
//!   open group ──seal──▶ pending group ──write, sync──▶ observers are notified, callers get their replies
//! ```
//!
//! The writer thread writes the pending group without the committer's lock, so the next group is prepared
//! concurrently. That group reads the pending group's changes; other readers see them only once they are
//! written. At most one group is pending, so groups reach the store in order.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::mutant;

use super::{Committer, Group, ReadyGroup};
use crate::{
    Batch, CacheLookup, KeySpace, Store, StoreError,
    keys::StorageKey,
    writer::{Committed, Durability},
};

/// A sealed group whose write has not finished.
pub(super) struct PendingGroup {
    ready: ReadyGroup,
    /// The size of the group's batch.
    bytes: usize,
    /// The store's sequence number that the group's write reaches at least.
    sequence: u64,
    /// The new values of the entries that the group changes, with `None` for a deleted entry.
    values: BTreeMap<(KeySpace, Bytes), Option<Bytes>>,
}

/// The write of the pending group.
pub(in crate::writer) struct DueWrite {
    store: Arc<dyn Store>,
    batch: Batch,
    sync: bool,
}

/// A sync of the write-ahead log that is due. It runs without the committer's lock, so writes can continue.
pub(in crate::writer) struct DueSync {
    pub(in crate::writer) store: Arc<dyn Store>,
    pub(in crate::writer) coverage: SyncCoverage,
}

/// The writes that a sync covers, captured when the sync starts.
#[derive(Clone, Copy)]
pub(in crate::writer) struct SyncCoverage {
    sequence: u64,
    unsynced_batches: u64,
    at_ms: u64,
}

impl DueWrite {
    /// Returns the disk latency to wait for before the write, or `None` outside the simulator.
    pub(in crate::writer) fn simulated_latency(&self) -> Option<Duration> {
        let simulation = self.store.simulation()?;
        let write_time = (!self.batch.is_empty()).then(|| simulation.write_time());
        Some(write_time.unwrap_or_default())
    }

    /// Writes and syncs. The caller must pass the result to [`Committer::on_write_finished`].
    pub(in crate::writer) fn run(self) -> Result<(), StoreError> {
        if !self.batch.is_empty() {
            mutant!("AckBeforeSync", return self.store.write(self.batch, false));
            self.store.write(self.batch, self.sync)
        } else if self.sync {
            self.store.sync()
        } else {
            Ok(())
        }
    }
}

impl Committer {
    /// Returns true if some prepared operations are not written yet.
    pub(in crate::writer) fn has_unwritten(&self) -> bool {
        self.pending.is_some() || self.open.operations > 0
    }

    /// Returns the total size in bytes of the pending group's operations.
    pub(super) fn pending_growth(&self) -> u64 {
        self.pending.as_ref().map_or(0, |pending| pending.ready.growth)
    }

    /// Returns true if the pending group changes the record.
    pub(super) fn is_pending(&self, key: &StorageKey) -> bool {
        let entry = (KeySpace::Data, key.as_bytes().clone());
        self.pending
            .as_ref()
            .is_some_and(|pending| pending.values.contains_key(&entry))
    }

    /// Looks up an entry as the pending group leaves it, without blocking.
    pub(super) fn get_cached(&self, space: KeySpace, key: &StorageKey) -> Result<CacheLookup, StoreError> {
        let pending = self.pending.as_ref();
        match pending.and_then(|pending| pending.values.get(&(space, key.as_bytes().clone()))) {
            Some(value) => Ok(CacheLookup::Hit(value.clone())),
            None => self.store.get_cached(space, key.as_bytes()),
        }
    }

    /// Returns true if the durability mode or any of the group's operations requires a sync.
    pub(super) fn needs_sync(&self, group: &Group) -> bool {
        group.sync || self.options.durability == Durability::Every
    }

    /// Builds a group's batch, which also saves the receipts of its writes. Returns `None` if the group has no
    /// operations.
    fn seal(&mut self, mut group: Group) -> Option<ReadyGroup> {
        if group.operations == 0 {
            return None;
        }
        group.sync = self.needs_sync(&group);
        let now_ms = clock::monotonic_ms();
        self.shared
            .receipts
            .lock()
            .save(&mut group.meta, self.shared.shard, now_ms);
        let mut ready = group.into_ready();
        if let Some(observer) = &self.observer {
            observer.on_sealed(&ready.changes, &mut ready.batch);
        }
        self.mark_count = self.mark_count.saturating_add_signed(ready.mark_count_change);
        Some(ready)
    }

    fn set_pending(&mut self, ready: ReadyGroup) {
        let changes = ready.batch.changes().iter();
        let values = changes
            .filter(|change| change.space != KeySpace::Meta)
            .map(|change| ((change.space, change.key.clone()), change.value.clone()))
            .collect();
        let bytes = ready.batch.bytes();
        let sequence = self.store.sequence() + ready.batch.changes().len() as u64;
        self.pending = Some(PendingGroup {
            ready,
            bytes,
            sequence,
            values,
        });
    }

    /// Seals the open group, unless it is empty or another group is pending.
    fn advance(&mut self) {
        if self.pending.is_none() {
            let group = std::mem::take(&mut self.open);
            if let Some(ready) = self.seal(group) {
                self.set_pending(ready);
            }
        }
    }

    /// Returns the write of the oldest unwritten group, if there is one.
    pub(in crate::writer) fn start_write(&mut self) -> Option<DueWrite> {
        self.advance();
        let ready = &mut self.pending.as_mut()?.ready;
        let batch = std::mem::take(&mut ready.batch);
        Some(DueWrite {
            store: Arc::clone(&self.store),
            sync: ready.sync && (!batch.is_empty() || self.unsynced_since_ms.is_some()),
            batch,
        })
    }

    /// Completes the pending group with the result of its write.
    pub(in crate::writer) fn on_write_finished(
        &mut self,
        result: Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        match self.pending.take() {
            Some(PendingGroup {
                ready,
                bytes,
                sequence,
                ..
            }) => self.complete(ready, bytes, sequence, result),
            None => result,
        }
    }

    /// Writes the pending group, if there is one. Blocks on disk I/O.
    pub(in crate::writer) fn complete_pending(&mut self) -> Result<(), StoreError> {
        if self.pending.is_some() {
            self.write_next()?;
        }
        Ok(())
    }

    /// Writes the oldest unwritten group. Blocks on disk I/O.
    fn write_next(&mut self) -> Result<(), StoreError> {
        let result = self.start_write().map_or(Ok(()), DueWrite::run);
        self.on_write_finished(result)
    }

    /// Commits a group that the caller has taken from `open`. Blocks on disk I/O.
    pub(super) fn commit(&mut self, group: Group) -> Result<(), StoreError> {
        self.open = group;
        self.write_next()
    }

    /// Commits a group that needs no sync, or leaves it pending if the store would stall.
    pub(super) fn try_commit(&mut self, group: Group) -> Result<(), StoreError> {
        let Some(ready) = self.seal(group) else {
            return Ok(());
        };
        let is_written = if ready.batch.is_empty() {
            Ok(true)
        } else {
            self.store.try_write(&ready.batch)
        };
        if is_written == Ok(false) {
            self.set_pending(ready);
            return Ok(());
        }
        let bytes = ready.batch.bytes();
        self.complete(ready, bytes, 0, is_written.map(drop))
    }

    /// Accounts for the write of a group's batch of `bytes` bytes, and sends the result to its waiters.
    /// If the group is synced, so is the store up to `sequence`.
    fn complete(
        &mut self,
        ready: ReadyGroup,
        bytes: usize,
        sequence: u64,
        result: Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        if let Err(error) = result {
            mutant!("IgnoreFailedSync", {
                self.acknowledge(ready);
                return Ok(());
            });
            // Record the error before the waiters are dropped, because they then read it from the queue.
            self.shared.fail_queues(&error);
            return Err(error);
        }
        if bytes > 0 {
            self.on_written(&ready, bytes);
        }
        if ready.sync && self.unsynced_since_ms.is_some() {
            // The current sequence number may include other shards' writes from after the sync.
            let mut coverage = self.current_coverage();
            coverage.sequence = coverage.sequence.min(sequence);
            self.on_synced(coverage);
        }
        self.acknowledge(ready);
        Ok(())
    }

    fn acknowledge(&self, ready: ReadyGroup) {
        let counters = &self.shared.counters;
        counters.groups.fetch_add(1, Relaxed);
        counters.operations.fetch_add(ready.operations, Relaxed);
        let committed = Committed {
            durable: self.unsynced_since_ms.is_none(),
        };
        for waiter in ready.waiters {
            let _ = waiter.send(Ok(committed));
        }
    }

    fn on_written(&mut self, ready: &ReadyGroup, bytes: usize) {
        // The other shards probably write as much.
        self.disk_space.on_written(bytes * self.shared.shard.count);
        self.reclaimer
            .lock()
            .on_write(ready.obsolete_bytes, ready.size_change);
        if ready.obsolete_bytes > 0 && self.disk_space.check(&*self.store).is_err() {
            self.request_compaction();
        }
        self.shared.counters.bytes.fetch_add(bytes as u64, Relaxed);
        self.unsynced_batches += 1;
        self.unsynced_since_ms.get_or_insert_with(clock::monotonic_ms);
        if let Some(observer) = &self.observer {
            observer.on_committed(&ready.changes);
        }
    }

    /// Returns the time until the next sync is due, or `None` if all writes are synced.
    pub(in crate::writer) fn next_sync_delay(&self) -> Option<Duration> {
        let since = self.unsynced_since_ms?;
        let interval = match self.options.durability {
            Durability::Every => return Some(Duration::ZERO),
            Durability::Interval(interval) | Durability::OneOfN(interval) => interval,
        };
        Some(interval.saturating_sub(Duration::from_millis(clock::monotonic_ms().saturating_sub(since))))
    }

    /// Returns a sync if one is due. With `force`, returns a sync if any write is unsynced.
    pub(in crate::writer) fn due_sync(&self, force: bool) -> Option<DueSync> {
        let next_sync_delay = self.next_sync_delay()?;
        (force || next_sync_delay.is_zero()).then(|| DueSync {
            store: Arc::clone(&self.store),
            coverage: self.current_coverage(),
        })
    }

    fn current_coverage(&self) -> SyncCoverage {
        SyncCoverage {
            sequence: self.store.sequence(),
            unsynced_batches: self.unsynced_batches,
            at_ms: clock::monotonic_ms(),
        }
    }

    /// Records that a sync has completed for the writes in `coverage`.
    pub(in crate::writer) fn on_synced(&mut self, coverage: SyncCoverage) {
        let has_newer_writes = self.unsynced_batches > coverage.unsynced_batches;
        self.unsynced_since_ms = has_newer_writes.then_some(coverage.at_ms);
        self.shared.counters.syncs.fetch_add(1, Relaxed);
        self.shared.synced_sequence.fetch_max(coverage.sequence, Relaxed);
    }
}
