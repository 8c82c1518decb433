//! Runs a writer shard. A thread ([`run_thread`]) and an async task ([`WriterTask`]) take groups from the
//! same queue, and pass them to the same [`Committer`], which only one of them holds at a time. If the store
//! never blocks, as in the simulator, a second task does the thread's work ([`run_non_blocking`]), so that
//! the order of events is deterministic.
//!
//! The task prepares puts and merges, also while the thread writes and syncs the preceding group. It writes a
//! group itself if that needs no sync and the store does not stall, because handing a write to another thread
//! costs about as much as the write (`docs/adr/0016-commit-writes-on-the-async-runtime.md`). The thread
//! prepares the operations that may block.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use dynamo_clock as clock;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{
    WriterOperation, WriterShared,
    committer::{Committer, DueSync, DueWrite},
    queue::{TASK_GROUP_OPERATIONS_MAX, ThreadWork},
};
use crate::StoreError;

/// Holds the writer's [`Committer`], which the writer thread and the writer's async task use alternately.
pub(super) struct CommitterSlot {
    /// The state that commits writes to the store. `None` after the writer has stopped or failed.
    committer: Mutex<Option<Committer>>,
    shared: Arc<WriterShared>,
}

impl CommitterSlot {
    pub(super) fn new(committer: Committer, shared: Arc<WriterShared>) -> Self {
        Self {
            committer: Mutex::new(Some(committer)),
            shared,
        }
    }

    /// Runs `work` with the committer. An error from `work` fails the writer. Returns `None` in that case, or
    /// if the writer has already stopped.
    fn with<T>(&self, work: impl FnOnce(&mut Committer) -> Result<T, StoreError>) -> Option<T> {
        let _panic_guard = PanicGuard(self);
        let mut committer = self.committer.lock();
        // Another shard may have failed.
        let failure = self.shared.failure();
        let running = committer.as_mut()?;
        match failure.map_or_else(|| work(running), Err) {
            Ok(value) => Some(value),
            Err(error) => {
                *committer = None;
                drop(committer);
                self.shared.fail(error);
                None
            }
        }
    }

    /// Returns how long the writer thread may wait for work. The inner `None` means indefinitely.
    #[expect(
        clippy::option_option,
        reason = "the outer `None` means that the writer has stopped"
    )]
    fn next_wait(&self) -> Option<Option<Duration>> {
        self.with(|committer| {
            let now = committer.has_unwritten().then_some(Duration::ZERO);
            Ok(now.or_else(|| committer.next_sync_delay()))
        })
    }

    /// Prepares the writer thread's `work`, and returns the write that is due, if there is one.
    #[expect(
        clippy::option_option,
        reason = "the outer `None` means that the writer has stopped"
    )]
    fn prepare(&self, work: ThreadWork) -> Option<Option<DueWrite>> {
        let write = self.with(|committer| {
            match work {
                ThreadWork::Group(operations) => committer.prepare_all(operations)?,
                ThreadWork::Closed => committer.commit_waiting()?,
                ThreadWork::Idle => {}
            }
            Ok(committer.start_write())
        })?;
        self.shared.queue().on_thread_prepared();
        Some(write)
    }

    /// Runs `write`, and then syncs if that is due or the queue is `closed`.
    fn write_and_sync(&self, write: Option<DueWrite>, closed: bool) -> Option<()> {
        if let Some(write) = write {
            self.write(write)?;
        }
        if let Some(due) = self.with(|committer| Ok(committer.due_sync(closed)))? {
            self.sync(due)?;
        }
        Some(())
    }

    /// Writes a group without holding the committer's lock, so that the next group can be prepared. Returns
    /// `None` if the write failed or the writer has stopped.
    fn write(&self, due: DueWrite) -> Option<()> {
        let _panic_guard = PanicGuard(self);
        let result = due.run();
        self.with(|committer| committer.on_write_finished(result))
    }

    /// Syncs the store without holding the committer's lock, so that writes can continue. Returns `None` if
    /// the sync failed or the writer has stopped.
    fn sync(&self, due: DueSync) -> Option<()> {
        let _panic_guard = PanicGuard(self);
        let DueSync { store, coverage } = due;
        let result = store.sync();
        drop(store);
        self.with(|committer| result.map(|()| committer.on_synced(coverage)))
    }

    /// Releases the store so that it can be reopened, and signals that the writer has stopped.
    fn end(&self, ended: oneshot::Sender<()>) {
        drop(self.committer.lock().take());
        let _ = ended.send(());
    }
}

/// Fails the writer if it is dropped during a panic.
struct PanicGuard<'a>(&'a CommitterSlot);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            *self.0.committer.lock() = None;
            let (attempted, reason) = ("writing".to_owned(), "the writer panicked".to_owned());
            self.0.shared.fail(StoreError::Io {
                operation: attempted,
                reason,
            });
        }
    }
}

/// The writer thread's main loop: commits queued operations until the queue is closed and empty, or the store
/// fails. Signals `ended` after a clean stop.
pub(super) fn run_thread(slot: &CommitterSlot, ended: oneshot::Sender<()>) {
    if commit_until_closed(slot).is_some() {
        slot.end(ended);
    }
}

fn commit_until_closed(slot: &CommitterSlot) -> Option<()> {
    let busy_since_ms = &slot.shared.busy_since_ms[slot.shared.shard.index];
    loop {
        let work = slot.shared.queue().take(slot.next_wait()?);
        busy_since_ms.store(clock::monotonic_ms(), Relaxed);
        let closed = matches!(work, ThreadWork::Closed);
        let write = slot.prepare(work)?;
        slot.write_and_sync(write, closed)?;
        busy_since_ms.store(u64::MAX, Relaxed);
        if closed {
            return Some(());
        }
    }
}

/// Does the work of [`run_thread`] in a task, for a store that never blocks. A simulated disk's latency
/// elapses after a group's versions are assigned and before the group is written. Returns `None` if the store
/// fails.
pub(super) async fn run_non_blocking(slot: Arc<CommitterSlot>, ended: oneshot::Sender<()>) -> Option<()> {
    let busy_since_ms = &slot.shared.busy_since_ms[slot.shared.shard.index];
    loop {
        let mut work = slot.shared.queue().take_async(slot.next_wait()?).await;
        let closed = matches!(work, ThreadWork::Closed);
        if let ThreadWork::Group(operations) = work {
            work = ThreadWork::Group(pass_barriers(&slot, operations).await?);
        }
        let write = slot.prepare(work)?;
        if let Some(latency) = write.as_ref().and_then(DueWrite::simulated_latency) {
            busy_since_ms.store(clock::monotonic_ms(), Relaxed);
            tokio::time::sleep(latency).await;
            busy_since_ms.store(u64::MAX, Relaxed);
        }
        slot.write_and_sync(write, closed)?;
        if closed {
            slot.end(ended);
            return Some(());
        }
    }
}

/// Prepares `operations` up to their last barrier step, and returns the rest. A step would block the
/// runtime's thread, so this waits for the other shards asynchronously.
async fn pass_barriers(
    slot: &CommitterSlot,
    operations: Vec<WriterOperation>,
) -> Option<Vec<WriterOperation>> {
    let mut rest = Vec::new();
    for operation in operations {
        let WriterOperation::Barrier(step) = operation else {
            rest.push(operation);
            continue;
        };
        let signals = slot.with(|committer| {
            committer.prepare_all(std::mem::take(&mut rest))?;
            committer.start_async_barrier_step(step)
        })?;
        let result = signals.wait().await;
        slot.with(|_| result)?;
    }
    Some(rest)
}

/// The writer's async task, which handles the writes that need no blocking disk I/O. Dropping it leaves
/// all work to the writer thread, even if the task never ran.
pub(super) struct WriterTask(pub(super) Arc<CommitterSlot>);

impl WriterTask {
    /// Prepares queued writes that need no blocking disk I/O, and hands other operations to the writer thread,
    /// until the queue is closed or the store fails.
    pub(super) async fn run(self) {
        let Self(slot) = &self;
        let queue = slot.shared.queue();
        while !queue.is_closed() {
            queue.submitted().await;
            while let Some(operations) = queue.take_for_task() {
                // With a backlog, the thread writes while this task prepares the next group.
                // With several shards, a write may wait in RocksDB for another shard's sync.
                let may_write = operations.len() < TASK_GROUP_OPERATIONS_MAX && slot.shared.shard.count == 1;
                let is_batch = operations.len() > 1;
                let result = slot.with(|committer| {
                    let was_synced = committer.next_sync_delay().is_none();
                    let blocking = committer.prepare_in_task(operations, may_write)?;
                    let is_first_unsynced = was_synced && committer.next_sync_delay().is_some();
                    Ok((blocking, is_first_unsynced || committer.has_unwritten()))
                });
                match result {
                    Some((blocking, wake)) if blocking.is_empty() => queue.on_task_prepared(wake),
                    Some((blocking, _)) => queue.hand_over(blocking),
                    None => return,
                }
                // Yielding polls the sockets for more operations, which costs a system call.
                if is_batch || queue.length() > 0 {
                    tokio::task::yield_now().await;
                }
            }
        }
    }
}

impl Drop for WriterTask {
    fn drop(&mut self) {
        self.0.shared.queue().on_task_ended();
    }
}
