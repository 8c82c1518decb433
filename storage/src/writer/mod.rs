//! The writer: the only code that modifies data. It commits one group of operations at a time, so that many
//! writes share one sync (group commit). On a node with many cores, each range of keys has its own queue and
//! groups (`shards.rs`).
//!
//! ```text
//!   prepare_write ▶ ┌───────┐    for each operation: read the record, then create a version or merge
//!   merge, swap ──▶ │ queue │ ─▶ ├─▶ prepared: the dot may be sent before it is synced
//!   inspect ──────▶ └───────┘    │
//!                    bounded     one batch, one write, one sync for the group ─▶ committed{durable}
//! ```
//!
//! A dot that was sent to peers and then lost in a crash is never reissued, because the node restarts with a
//! new incarnation.
//!
//! Writes to one key take effect in submission order, and later writes in a group see earlier ones. The
//! exception is an expensive data type update, which later writes may overtake (`offload.rs`). A write to an
//! uncached key waits for a read on another thread, and other operations overtake it
//! (`committer/cold_reads.rs`). A write is acknowledged only after its batch is written. It is acknowledged as
//! durable only after a sync that started after the batch was written.
//!
//! A write or sync error stops the writer permanently: see rule 6 of [`Store`]. An error while *reading* a
//! record fails only the operation that needed the record. `executor.rs` describes how the writer runs.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::{
    replica::{EpochAllocator, SiblingCaps},
    version::{Dot, KeyState, Receipt, WriteId},
};
use parking_lot::MutexGuard;
use tokio::sync::oneshot;

use super::{Batch, KeySpace, Store, StoreError, keys::StorageKey};
use crate::{metadata::Renewal, receipts::ReceiptLog};
use offload::{Offloader, UpdateStage};
use operation::{AssignedDot, CommitReceiver, Preparation, PrepareOutcome, WriterOperation};
use shards::{Shards, WriterShared};

mod committer;

mod counters;

mod error;

mod observer;

mod group;

mod offload;

mod epochs;

mod operation;

mod queue;

mod reclaim;

mod disk_space;

mod executor;

mod shards;

pub use counters::WriterCounters;
pub use disk_space::has_free_space;
pub use dynamo_core::disk::free_bytes_min;
pub use epochs::SharedEpochAllocator;
pub use error::{Rejection, WriteError};
pub use observer::{ChangeObserver, PreviousRecord, RecordChange, RecordSummary};
pub use operation::{MergeSource, PendingReply, Swap, SwapCondition, WriteIntent};
pub use queue::{GROUP_BYTES_MAX, GROUP_OPERATIONS_MAX, QUEUE_BYTES_MAX, QUEUE_OPERATIONS_MAX};
pub(crate) use shards::HashShard;

/// The duration of one group commit after which the disk counts as stalled.
const STALLED_AFTER_MS: u64 = 10_000;

/// The durability mode, which defines when a write is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Acknowledges a write once it is synced.
    Every,
    /// Acknowledges a write once it is in the write-ahead log. The log is synced when the oldest unsynced
    /// write reaches this age.
    Interval(Duration),
    /// Like `Interval`, but a write that this node coordinates is acknowledged only once it is synced, so
    /// that one of its N replicas is durable. Paper: §6.1.
    OneOfN(Duration),
}

#[derive(Debug, Clone, Copy)]
pub struct WriterOptions {
    /// Defines when a write is acknowledged.
    pub durability: Durability,
    /// Sibling limits. A coordinated write that would add a sibling beyond them is rejected.
    pub caps: SiblingCaps,
    /// The disk reserve in bytes. With less free space, writes that add data fail with
    /// [`WriteError::DiskFull`], while reads and deletes continue. `None` derives the reserve from the disk
    /// size with [`free_bytes_min`], and 0 disables the check.
    pub free_bytes_min: Option<u64>,
}

/// A handle to the writer. Clones share the same writer. When the last handle is dropped, the writer commits
/// the queued operations and exits.
#[derive(Clone)]
pub struct Writer {
    handle: Arc<WriterInner>,
}

/// A write that has been assigned its dot (version id), but may not be committed to the local store yet.
#[derive(Debug)]
pub struct PreparedWrite {
    /// The id of the version that the write created. For a retried operation, the id from the first attempt.
    pub dot: Dot,
    /// The state for the other replicas to merge. It may be sent before the commit.
    pub delta: KeyState,
    /// True if the record already contains this operation, so nothing new is stored.
    pub replayed: bool,
    /// The receipt for the other replicas to log. `None` if the write has no op ID.
    pub receipt: Option<Receipt>,
    /// The previous record, if `delta` supersedes it completely. See [`Writer::submit_overwrite`].
    pub replaced: Option<RecordSummary>,
    reply: PendingReply,
}

/// The acknowledgement of a committed write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Committed {
    /// True if the write is synced, and so survives a power failure.
    pub durable: bool,
}

/// A notification that a write or sync of the store has failed, after which the process must exit.
#[derive(Debug)]
pub struct FailureSignal {
    failed: oneshot::Receiver<StoreError>,
}

impl Writer {
    /// Starts a writer for tests, with its own epoch allocator and no change observer.
    ///
    /// # Errors
    /// Fails if the writer thread cannot be spawned.
    #[cfg(test)]
    pub(crate) fn start(
        store: Arc<dyn Store>,
        epochs: EpochAllocator,
        options: WriterOptions,
    ) -> io::Result<(Self, FailureSignal)> {
        Self::start_with(store, SharedEpochAllocator::new(epochs), options, None)
    }

    /// Starts the writer. It gets a dedicated thread if the store may block. In a tokio runtime, it also gets
    /// a task that prepares writes while the thread waits for the disk. `epochs` is shared by all writers of
    /// a node. `observer` is notified of every record change.
    ///
    /// # Errors
    /// Fails if the writer thread cannot be spawned.
    pub fn start_with(
        store: Arc<dyn Store>,
        epochs: SharedEpochAllocator,
        options: WriterOptions,
        observer: Option<Arc<dyn ChangeObserver>>,
    ) -> io::Result<(Self, FailureSignal)> {
        Self::start_sharded(store, epochs, options, observer, 1)
    }

    /// Like [`Writer::start_with`], with `shards` threads that each write one range of key hashes. The observer
    /// is called from all of them concurrently, and must not limit the store's size.
    ///
    /// # Errors
    /// Fails if a writer thread cannot be spawned.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "the writer keeps the store and the observer"
    )]
    pub fn start_sharded(
        store: Arc<dyn Store>,
        epochs: SharedEpochAllocator,
        options: WriterOptions,
        observer: Option<Arc<dyn ChangeObserver>>,
        shards: usize,
    ) -> io::Result<(Self, FailureSignal)> {
        let (shards, failure) = Shards::start(&store, &epochs, options, observer.as_ref(), shards)?;
        let handle = Arc::new(WriterInner {
            shards,
            epochs,
            offloader: Offloader::new(store.is_blocking()),
        });
        Ok((Self { handle }, failure))
    }

    /// Prepares a client's write: assigns it a dot, and adds the record and its epoch entry to the next
    /// group commit. With `sync`, the write is durable when committed, in every durability mode. Only a write
    /// with a `write_id` gets a receipt. An expensive CRDT update waits at most `wait` for earlier updates of
    /// its key.
    ///
    /// Dropping the future does not cancel the write.
    ///
    /// # Errors
    /// See [`WriteError`]. After any error except `Storage`, nothing of this write was stored or may be sent.
    pub async fn prepare_write(
        &self,
        storage_key: impl Into<StorageKey>,
        intent: impl Into<WriteIntent>,
        write_id: Option<WriteId>,
        sync: bool,
        wait: Duration,
    ) -> Result<PreparedWrite, WriteError> {
        let (storage_key, mut intent, mut stage) = (storage_key.into(), intent.into(), UpdateStage::New);
        let (mut permit, mut deadline) = (None, None);
        loop {
            (intent, stage) = match self
                .submit_write(storage_key.clone(), intent, write_id, stage, sync)
                .await?
            {
                PrepareOutcome::Applied(
                    AssignedDot {
                        dot,
                        delta,
                        replayed,
                        replaced,
                    },
                    committed,
                ) => {
                    let reply = self.pending_reply(committed);
                    return Ok(PreparedWrite {
                        dot,
                        delta,
                        replayed,
                        receipt: write_id.map(|id| Receipt { id, dot: Some(dot) }),
                        replaced: replaced.map(|encoded| RecordSummary::new(&storage_key, &encoded)),
                        reply,
                    });
                }
                PrepareOutcome::Queue(intent, bytes) => {
                    drop(permit.take());
                    let deadline = *deadline.get_or_insert_with(|| tokio::time::Instant::now() + wait);
                    let queued = tokio::time::timeout_at(
                        deadline,
                        self.offloader().wait_in_queue(storage_key.hash(), bytes),
                    );
                    permit = queued.await.map_err(|_| {
                        Rejection::KeyBusy.record();
                        WriteError::KeyBusy
                    })?;
                    (intent, UpdateStage::Queued)
                }
                PrepareOutcome::Compute(intent, snapshot) => {
                    let stage = self.offloader().compute(intent.clone(), *snapshot).await?;
                    (intent, stage)
                }
            };
        }
    }

    /// Returns the per-key queues and the thread limit that keep work on large CRDT values from delaying
    /// other keys.
    pub fn offloader(&self) -> &Offloader {
        &self.handle.offloader
    }

    async fn submit_write(
        &self,
        storage_key: StorageKey,
        intent: WriteIntent,
        write_id: Option<WriteId>,
        stage: UpdateStage,
        sync: bool,
    ) -> Preparation {
        let (prepared, reply) = oneshot::channel();
        self.push(WriterOperation::ClientWrite {
            storage_key,
            intent,
            write_id,
            stage,
            sync,
            prepared,
        })?;
        reply.await.map_err(|_| self.shared().closed_error())?
    }

    /// Merges a state received from another node. A merge is never rejected for its content. The result
    /// reports durability accurately even if nothing changed, because the earlier, identical write may still
    /// be unsynced.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn merge(
        &self,
        storage_key: impl Into<StorageKey>,
        delta: KeyState,
        sync: bool,
    ) -> Result<Committed, WriteError> {
        self.submit_merge(storage_key, delta, MergeSource::Other, sync)?
            .wait()
            .await
    }

    /// Like [`Writer::merge`], and also logs the receipts that `source` implies. The merge is in the queue
    /// when this returns, so a caller can order it against other operations with a lock.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn submit_merge(
        &self,
        storage_key: impl Into<StorageKey>,
        delta: KeyState,
        source: MergeSource,
        sync: bool,
    ) -> Result<PendingReply, WriteError> {
        self.submit_overwrite(storage_key, delta, source, None, sync)
    }

    /// Like [`Writer::submit_merge`], for a `delta` that supersedes the record `replaced` completely. The result
    /// is the same, but the writer skips the read if it knows that the store holds that record.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn submit_overwrite(
        &self,
        storage_key: impl Into<StorageKey>,
        delta: KeyState,
        source: MergeSource,
        replaced: Option<RecordSummary>,
        sync: bool,
    ) -> Result<PendingReply, WriteError> {
        let (done, reply) = oneshot::channel();
        self.push(WriterOperation::Merge {
            storage_key: storage_key.into(),
            delta,
            source,
            replaced,
            sync,
            done,
        })?;
        Ok(self.pending_reply(reply))
    }

    /// Locks the receipts of this writer's recent writes, which blocks the writer. No receipts are kept until
    /// the caller assigns a [loaded](ReceiptLog::load) log.
    pub fn receipts(&self) -> MutexGuard<'_, ReceiptLog> {
        self.shared().receipts.lock()
    }

    /// Compare-and-swap: applies `swap` if the record still matches `expected`. Returns `None` and writes
    /// nothing if the record has changed or is gone. Accepted even when the disk is full.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn swap(
        &self,
        storage_key: impl Into<StorageKey>,
        expected: SwapCondition,
        swap: Swap,
        sync: bool,
    ) -> Result<Option<Committed>, WriteError> {
        let (results, committed) = self
            .submit_swaps(vec![(storage_key.into(), expected, swap)], sync)
            .await?;
        results.into_iter().collect::<Result<Vec<_>, _>>()?;
        Ok(committed)
    }

    /// Like [`Writer::swap`] for many records, as one entry of each shard's queue. Returns whether each swap
    /// was applied, or why its record could not be read.
    ///
    /// # Errors
    /// See [`WriteError`]. Some of the swaps may have been applied.
    pub async fn swap_all(
        &self,
        swaps: Vec<(StorageKey, SwapCondition, Swap)>,
        sync: bool,
    ) -> Result<Vec<Result<bool, WriteError>>, WriteError> {
        Ok(self.submit_swaps(swaps, sync).await?.0)
    }

    async fn submit_swaps(
        &self,
        swaps: Vec<(StorageKey, SwapCondition, Swap)>,
        sync: bool,
    ) -> Result<(Vec<Result<bool, WriteError>>, Option<Committed>), WriteError> {
        let mut results = vec![Ok(false); swaps.len()];
        let mut by_shard = BTreeMap::<usize, (Vec<usize>, Vec<_>)>::new();
        for (position, swap) in swaps.into_iter().enumerate() {
            let (positions, swaps) = by_shard.entry(self.handle.shards.index_of(&swap.0)).or_default();
            positions.push(position);
            swaps.push(swap);
        }
        let mut replies = Vec::new();
        for (positions, swaps) in by_shard.into_values() {
            let (swapped, reply) = oneshot::channel();
            self.push(WriterOperation::Swap { swaps, sync, swapped })?;
            replies.push((positions, reply));
        }
        let mut all_committed: Option<Committed> = None;
        for (positions, reply) in replies {
            let (shard_results, committed) = reply.await.map_err(|_| self.shared().closed_error())?;
            for (position, result) in positions.into_iter().zip(shard_results) {
                results[position] = result;
            }
            if let Some(committed) = committed {
                let durable = self.pending_reply(committed).wait().await?.durable;
                all_committed.get_or_insert(Committed { durable }).durable &= durable;
            }
        }
        Ok((results, all_committed))
    }

    /// Replaces a record that fails its checksum with `state` from other replicas. If the record is readable,
    /// merges `state` instead. Durable on return. Paper: §4.7 (a replica is repaired from other replicas).
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn replace_corrupt(
        &self,
        storage_key: impl Into<StorageKey>,
        state: KeyState,
    ) -> Result<Committed, WriteError> {
        self.repair(storage_key.into(), Some(state)).await
    }

    /// Deletes a record if it fails its checksum. Use this only for records that need no repair: hints,
    /// records that no other primary has, and records that were handed off.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn remove_corrupt(&self, storage_key: impl Into<StorageKey>) -> Result<Committed, WriteError> {
        self.repair(storage_key.into(), None).await
    }

    /// Runs `read` on the writer thread, with no concurrent writes, and after all earlier operations are
    /// committed. Keep it short, because it blocks all writes.
    ///
    /// # Errors
    /// Fails with `Overloaded`, or if the writer has stopped or failed.
    pub async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Store) -> T + Send + 'static,
    ) -> Result<T, WriteError> {
        let (sender, reply) = oneshot::channel();
        self.push(WriterOperation::Inspect(Box::new(move |store| {
            let _ = sender.send(read(store));
        })))?;
        reply.await.map_err(|_| self.shared().closed_error())
    }

    /// Writes metadata records to [`KeySpace::Meta`].
    ///
    /// # Errors
    /// Fails if the batch changes another key space. See also [`WriteError`].
    pub async fn write_meta(&self, batch: Batch, sync: bool) -> Result<Committed, WriteError> {
        self.submit_meta(batch, sync)?.wait().await
    }

    /// Like [`Writer::write_meta`], but the batch is in the queue when this returns.
    ///
    /// # Errors
    /// As [`Writer::write_meta`].
    pub fn submit_meta(&self, batch: Batch, sync: bool) -> Result<PendingReply, WriteError> {
        self.push_meta(batch, sync, None)
    }

    /// Applies [`EpochAllocator::freeze_counters`] to all later writes.
    pub fn freeze_counters(&self) {
        self.handle.epochs.with(EpochAllocator::freeze_counters);
    }

    /// Switches to a new incarnation: persists it, and uses its epochs for every write submitted later.
    /// Durable on return.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn renew(&self, renewal: &Renewal) -> Result<(), WriteError> {
        self.push_meta(renewal.batch(), true, Some(renewal.epochs()))?
            .wait()
            .await
            .map(drop)
    }

    /// Like [`Writer::close`], and takes the node's epoch allocator, whose next epoch a clean stop persists.
    /// Close the other writers that share the allocator first, because a stop is clean only if their stores
    /// are synced too.
    ///
    /// # Errors
    /// Fails if the store has failed, now or earlier, or the writer was already stopped.
    pub async fn stop(&self) -> Result<EpochAllocator, WriteError> {
        self.close().await?;
        self.handle.epochs.take().ok_or(WriteError::Stopped)
    }

    /// Rejects new writes, commits and syncs the queued ones, and releases the store. Unlike
    /// [`Writer::stop`], leaves the shared epoch allocator usable by the node's other writers.
    ///
    /// # Errors
    /// Same as [`Writer::stop`].
    pub async fn close(&self) -> Result<(), WriteError> {
        self.handle.shards.close().await
    }

    /// Returns the store's [`Store::sequence`] at the last sync. All changes up to it survive a power
    /// failure.
    pub fn synced_sequence(&self) -> u64 {
        self.shared().synced_sequence.load(Relaxed)
    }

    /// Returns true while a group commit has been blocked for ten seconds or more.
    pub fn is_stalled(&self) -> bool {
        let now_ms = clock::monotonic_ms();
        let mut shards = self.shared().busy_since_ms.iter();
        shards.any(|since_ms| now_ms.saturating_sub(since_ms.load(Relaxed)) >= STALLED_AFTER_MS)
    }

    /// Returns the statistics since the writer was started.
    pub fn counters(&self) -> WriterCounters {
        self.shared()
            .counters
            .snapshot(self.handle.shards.queued() as u64)
    }

    async fn repair(
        &self,
        storage_key: StorageKey,
        state: Option<KeyState>,
    ) -> Result<Committed, WriteError> {
        let (done, reply) = oneshot::channel();
        self.push(WriterOperation::Repair {
            storage_key,
            state,
            done,
        })?;
        self.pending_reply(reply).wait().await
    }

    fn push_meta(
        &self,
        batch: Batch,
        sync: bool,
        epochs: Option<EpochAllocator>,
    ) -> Result<PendingReply, WriteError> {
        if let Some(change) = batch
            .changes()
            .iter()
            .find(|change| change.space != KeySpace::Meta)
        {
            return Err(WriteError::WrongSpace(change.space.name()));
        }
        let (done, reply) = oneshot::channel();
        self.push(WriterOperation::Meta {
            batch,
            sync,
            epochs,
            done,
        })?;
        Ok(self.pending_reply(reply))
    }

    fn push(&self, operation: WriterOperation) -> Result<(), WriteError> {
        self.handle.shards.push(operation)
    }

    fn shared(&self) -> &Arc<WriterShared> {
        &self.handle.shards.shared
    }

    fn pending_reply(&self, committed: CommitReceiver) -> PendingReply {
        PendingReply {
            committed,
            shared: Arc::clone(self.shared()),
        }
    }
}

impl PreparedWrite {
    /// Waits until the write is committed, and returns whether it is durable.
    ///
    /// # Errors
    /// Fails if the store has failed. The write then may or may not be on disk, and must not be acknowledged.
    pub async fn committed(self) -> Result<Committed, WriteError> {
        self.reply.wait().await
    }
}

impl FailureSignal {
    /// Waits until the store fails, and never resolves otherwise. The process must then exit to reopen the
    /// store.
    pub async fn failed(&mut self) -> StoreError {
        match (&mut self.failed).await {
            Ok(error) => error,
            Err(_) => std::future::pending().await,
        }
    }
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer")
            .field("counters", &self.counters())
            .finish_non_exhaustive()
    }
}

struct WriterInner {
    shards: Shards,
    epochs: SharedEpochAllocator,
    offloader: Offloader,
}

#[cfg(test)]
mod tests;
