//! The single writer: the only code that modifies data. It commits one group of operations at a time, so that
//! many writes share one sync (group commit).
//!
//! ```text
//!   coordinate ─▶ ┌───────┐    for each operation: read the record, then coordinate or merge
//!   merge, swap ▶ │ queue │ ─▶ ├─▶ prepared: the dot may be sent before it is synced
//!   inspect ────▶ └───────┘    │
//!                  bounded     one batch, one write, one sync for the group ─▶ committed{durable}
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
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread::JoinHandle,
    time::Duration,
};

use dynamo_core::{
    replica::{Minter, SiblingCaps},
    version::{Dot, KeyState, Receipt, WriteId},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot},
};

use super::{Batch, KeySpace, Store, StoreError, keys::StorageKey};
use crate::{metadata::Renewal, receipts::ReceiptLog};
use committer::Committer;
use counters::AtomicCounters;
use executor::{CommitterSlot, InlineWriter, WriterTask};
use offload::{Offloader, UpdateStage};
use operation::{AssignedDot, CommitReceiver, Coordination, Preparation, WriterOperation};
use queue::WriterQueue;

mod committer;

mod counters;

mod error;

mod observer;

mod group;

mod offload;

mod minter;

mod operation;

mod queue;

mod reclaim;

mod disk_space;

mod executor;

pub use counters::WriterCounters;
pub use disk_space::free_bytes_min;
pub use disk_space::has_free_space;
pub use error::{Rejection, WriteError};
pub use minter::SharedMinter;
pub use observer::{ChangeObserver, PreviousRecord, RecordChange, RecordSummary};
pub use operation::{MergeSource, PendingReply, Swap, SwapCondition, WriteIntent};
pub use queue::{GROUP_BYTES_MAX, GROUP_OPERATIONS_MAX, QUEUE_BYTES_MAX, QUEUE_OPERATIONS_MAX};

/// How long an expensive CRDT update waits by default for earlier updates of the same key.
const KEY_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// Starts a writer for tests, with an epoch allocator (`minter`) that is not shared and no change
    /// observer.
    ///
    /// # Errors
    /// Fails if the writer thread cannot be spawned.
    #[cfg(test)]
    pub(crate) fn start(
        store: Arc<dyn Store>,
        minter: Minter,
        options: WriterOptions,
    ) -> io::Result<(Self, FailureSignal)> {
        Self::start_with(store, SharedMinter::new(minter), options, None)
    }

    /// Starts the writer. It gets a dedicated thread if the store may block. In a tokio runtime, it also gets
    /// a task that prepares writes while the thread waits for the disk. `minter` issues the current
    /// incarnation's epochs and is shared by all writers of a node. `observer` is notified of every record
    /// change.
    ///
    /// # Errors
    /// Fails if the writer thread cannot be spawned.
    pub fn start_with(
        store: Arc<dyn Store>,
        minter: SharedMinter,
        options: WriterOptions,
        observer: Option<Arc<dyn ChangeObserver>>,
    ) -> io::Result<(Self, FailureSignal)> {
        let (failed_sender, failed) = oneshot::channel();
        let (ended_sender, ended) = oneshot::channel();
        let (is_blocking, simulated) = (store.is_blocking(), store.simulation().is_some());
        let runtime = Handle::try_current().ok().filter(|_| is_blocking);
        let shared = Arc::new(WriterShared {
            queue: WriterQueue::new(runtime.is_some()),
            counters: AtomicCounters::default(),
            synced_sequence: AtomicU64::default(),
            receipts: Mutex::default(),
            failed: Mutex::new(Some(failed_sender)),
        });
        let prefetch_from = is_blocking.then(|| Arc::downgrade(&store));
        let committer = Committer::new(store, minter.clone(), options, observer, Arc::clone(&shared));
        let slot = CommitterSlot::new(committer, Arc::clone(&shared));
        let executor = if is_blocking {
            let slot = Arc::new(slot);
            let for_thread = Arc::clone(&slot);
            let join_handle = std::thread::Builder::new()
                .name("dynamo-writer".to_owned())
                .spawn(move || executor::run_thread(&for_thread, ended_sender))?;
            if let Some(runtime) = runtime {
                runtime.spawn(WriterTask(slot).run());
            }
            Executor::Thread(Mutex::new(Some(join_handle)))
        } else if simulated {
            let wakeup = Arc::new(Notify::new());
            tokio::spawn(executor::run_simulated(slot, Arc::clone(&wakeup), ended_sender));
            Executor::Simulated(wakeup)
        } else {
            let ended = Mutex::new(Some(ended_sender));
            Executor::Inline(Box::new(InlineWriter { slot, ended }))
        };
        let handle = Arc::new(WriterInner {
            shared,
            minter,
            ended: Mutex::new(Some(ended)),
            executor,
            prefetch_from,
            offloader: Offloader::new(is_blocking),
        });
        Ok((Self { handle }, FailureSignal { failed }))
    }

    /// Coordinates a client's write: assigns it a dot, and stores the record and its epoch entry atomically.
    /// With `sync`, the write is durable when committed, in every durability mode.
    ///
    /// Dropping the future does not cancel the write.
    ///
    /// # Errors
    /// See [`WriteError`]. After any error except `Storage`, nothing of this write was stored or may be sent.
    pub async fn coordinate(
        &self,
        storage_key: impl Into<StorageKey>,
        intent: impl Into<WriteIntent>,
        sync: bool,
    ) -> Result<PreparedWrite, WriteError> {
        let intent = intent.into();
        let write_id = intent.write_id();
        self.coordinate_within(storage_key, intent, write_id, sync, KEY_WAIT_TIMEOUT)
            .await
    }

    /// Like [`Writer::coordinate`]. An expensive update waits at most `wait` for earlier updates of its key.
    /// The write gets a receipt, and is recognized as a retry, only with a `write_id`.
    ///
    /// # Errors
    /// [`WriteError::KeyBusy`] after that time; otherwise as [`Writer::coordinate`].
    pub async fn coordinate_within(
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
                Coordination::Applied(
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
                Coordination::Queue(intent, bytes) => {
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
                Coordination::Compute(intent, snapshot) => {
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
        self.push(WriterOperation::Coordinate {
            storage_key,
            intent,
            write_id,
            stage,
            sync,
            prepared,
        })?;
        reply.await.map_err(|_| self.handle.shared.queue.closed_error())?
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
        self.handle.shared.receipts.lock()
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

    /// Like [`Writer::swap`] for many records, as one entry of the queue. Returns whether each swap was
    /// applied, or why its record could not be read.
    ///
    /// # Errors
    /// See [`WriteError`].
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
        let (swapped, reply) = oneshot::channel();
        self.push(WriterOperation::Swap { swaps, sync, swapped })?;
        let (results, committed) = reply.await.map_err(|_| self.handle.shared.queue.closed_error())?;
        match committed {
            Some(committed) => Ok((results, Some(self.pending_reply(committed).wait().await?))),
            None => Ok((results, None)),
        }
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

    /// Deletes a record if it fails its checksum. Use this only for records that no other node can repair,
    /// such as hints.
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
        reply.await.map_err(|_| self.handle.shared.queue.closed_error())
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

    /// Switches to a new incarnation: persists it, and uses its epochs for every write submitted later.
    /// Durable on return.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn renew(&self, renewal: &Renewal) -> Result<(), WriteError> {
        self.push_meta(renewal.batch(), true, Some(renewal.minter()))?
            .wait()
            .await
            .map(drop)
    }

    /// Rejects new writes, commits and syncs the queued ones, and releases the store. Returns the node's
    /// epoch allocator (minter), whose next epoch a clean stop persists. No writer can use the minter
    /// afterwards. Close the other writers that share the minter first, because a stop is clean only if their
    /// stores are synced too.
    ///
    /// # Errors
    /// Fails if the store has failed, now or earlier, or the writer was already stopped.
    pub async fn stop(&self) -> Result<Minter, WriteError> {
        self.close().await?;
        self.handle.minter.take().ok_or(WriteError::Stopped)
    }

    /// Rejects new writes, commits and syncs the queued ones, and releases the store. Unlike
    /// [`Writer::stop`], leaves the shared epoch allocator usable by the node's other writers.
    ///
    /// # Errors
    /// Same as [`Writer::stop`].
    pub async fn close(&self) -> Result<(), WriteError> {
        let queue = &self.handle.shared.queue;
        queue.close();
        self.handle.wake_executor();
        let ended = self.handle.ended.lock().take();
        match ended {
            Some(ended) => ended.await.map_err(|_| queue.closed_error()),
            None => Err(queue.closed_error()),
        }
    }

    /// Returns the store's [`Store::sequence`] at the last sync. All changes up to it survive a power
    /// failure.
    pub fn synced_sequence(&self) -> u64 {
        self.handle.shared.synced_sequence.load(Relaxed)
    }

    /// Returns the statistics since the writer was started.
    pub fn counters(&self) -> WriterCounters {
        let WriterShared { queue, counters, .. } = &*self.handle.shared;
        counters.snapshot(queue.length() as u64)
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
        minter: Option<Minter>,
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
            minter,
            done,
        })?;
        Ok(self.pending_reply(reply))
    }

    fn push(&self, operation: WriterOperation) -> Result<(), WriteError> {
        if let Some(store) = self.handle.prefetch_from.as_ref().and_then(Weak::upgrade) {
            operation.prefetch(&*store);
        }
        self.handle.shared.queue.push(operation)?;
        self.handle.wake_executor();
        Ok(())
    }

    fn pending_reply(&self, committed: CommitReceiver) -> PendingReply {
        PendingReply {
            committed,
            shared: Arc::clone(&self.handle.shared),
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
    shared: Arc<WriterShared>,
    minter: SharedMinter,
    ended: Mutex<Option<oneshot::Receiver<()>>>,
    executor: Executor,
    /// The store, if its reads are expensive. The reference is weak, so that a stopped writer releases it.
    prefetch_from: Option<Weak<dyn Store>>,
    offloader: Offloader,
}

/// The execution context of the writer's operations. See `executor.rs`.
enum Executor {
    /// The writer runs on a dedicated thread, optionally helped by an async task for writes that need no disk
    /// I/O.
    Thread(Mutex<Option<JoinHandle<()>>>),
    Inline(Box<InlineWriter>),
    /// The writer runs as a task of the simulator, which this `Notify` wakes.
    Simulated(Arc<Notify>),
}

impl WriterInner {
    /// Runs or wakes the executor. The queue itself wakes the dedicated thread and its task.
    fn wake_executor(&self) {
        match &self.executor {
            Executor::Thread(_) => {}
            Executor::Inline(inline) => inline.run(),
            Executor::Simulated(wakeup) => wakeup.notify_one(),
        }
    }
}

impl Drop for WriterInner {
    /// Joins the thread, and so waits for its last sync. The process must not exit while the store is
    /// closing.
    fn drop(&mut self) {
        self.shared.queue.close();
        self.wake_executor();
        if let Executor::Thread(thread) = &self.executor
            && let Some(thread) = thread.lock().take()
        {
            // A panic in the thread was already reported through the failure signal.
            let _ = thread.join();
        }
    }
}

/// State shared between the writer's handles and the committer.
struct WriterShared {
    queue: WriterQueue,
    counters: AtomicCounters,
    synced_sequence: AtomicU64,
    receipts: Mutex<ReceiptLog>,
    failed: Mutex<Option<oneshot::Sender<StoreError>>>,
}

impl WriterShared {
    /// Fails all queued and future operations, and triggers the failure signal.
    fn fail(&self, error: StoreError) {
        self.queue.fail(error.clone());
        if let Some(failed) = self.failed.lock().take() {
            let _ = failed.send(error);
        }
    }
}

#[cfg(test)]
mod tests;
