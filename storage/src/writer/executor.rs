//! The writer's executors. Each takes groups from the same queue and passes them to the same [`Committer`],
//! which only one executor holds at a time. `Writer::start_with` chooses:
//!
//! | store | durability | executor |
//! |---|---|---|
//! | may block | any but `Interval` | [`run_thread`], on a thread that may block on disk I/O |
//! | may block | `Interval` | a [`WriterTask`] on the tokio runtime, together with the same thread |
//! | never blocks | any | an [`InlineWriter`], in the call that submits the operation |
//! | simulated | any | [`run_simulated`], a task that emulates the thread |
//!
//! The task exists because handing a write to another thread costs about as much as the write itself
//! (`docs/adr/0016-commit-writes-on-the-async-runtime.md`). It commits a group only if that needs no disk I/O: all records are
//! cached, no sync is required, and the store does not stall. Otherwise it hands the group to the thread,
//! which continues until the queue is empty and then returns control to the task. The thread performs all
//! syncs.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::{
    WriterShared,
    committer::{Committer, DueSync, TaskOutcome},
    queue::ThreadWork,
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
        match work(committer.as_mut()?) {
            Ok(value) => Some(value),
            Err(error) => {
                *committer = None;
                drop(committer);
                self.shared.fail(error);
                None
            }
        }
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
    loop {
        let wait = slot.with(|committer| Ok(committer.next_sync_delay()))?;
        let work = slot.shared.queue.take(wait);
        let closed = matches!(work, ThreadWork::Closed);
        let due = slot.with(|committer| {
            committer.complete_pending()?;
            if let ThreadWork::Group(operations) = work {
                committer.commit(operations)?;
            } else if closed {
                committer.commit_waiting()?;
            }
            Ok(committer.due_sync(closed))
        })?;
        if let Some(due) = due {
            slot.sync(due)?;
        }
        if closed {
            return Some(());
        }
    }
}

/// The writer's main loop in the simulator, like [`run_thread`]. The simulated disk latency elapses after a
/// group's versions are assigned and before the group is written. Returns `None` if the store fails.
pub(super) async fn run_simulated(
    slot: CommitterSlot,
    wakeup: Arc<Notify>,
    ended: oneshot::Sender<()>,
) -> Option<()> {
    let queue = &slot.shared.queue;
    loop {
        let wait = slot.with(|committer| Ok(committer.next_sync_delay()))?;
        if queue.length() == 0 && !queue.is_closed() {
            let _ = tokio::time::timeout(wait.unwrap_or(Duration::MAX), wakeup.notified()).await;
        }
        let work = queue.take(Some(Duration::ZERO));
        let closed = matches!(work, ThreadWork::Closed);
        if let ThreadWork::Group(operations) = work {
            tokio::time::sleep(slot.with(|committer| committer.prepare_simulated(operations))?).await;
        }
        let due = slot.with(|committer| committer.complete_pending().map(|()| committer.due_sync(closed)))?;
        if let Some(due) = due {
            slot.sync(due)?;
        }
        if closed {
            slot.end(ended);
            return Some(());
        }
    }
}

/// The writer's async task, which commits the groups of writes that need no blocking disk I/O. Dropping it
/// leaves all work to the writer thread, even if the task never ran.
pub(super) struct WriterTask(pub(super) Arc<CommitterSlot>);

impl WriterTask {
    /// Commits queued writes that need no blocking disk I/O, and hands the others to the writer thread, until
    /// the queue is closed or the store fails.
    pub(super) async fn run(self) {
        let Self(slot) = &self;
        let queue = &slot.shared.queue;
        while !queue.is_closed() {
            queue.submitted().await;
            while let Some(operations) = queue.take_for_task() {
                let result = slot.with(|committer| {
                    let synced = committer.next_sync_delay().is_none();
                    let result = committer.commit_in_task(operations)?;
                    Ok((result, synced && committer.next_sync_delay().is_some()))
                });
                match result {
                    // After the first unsynced write, wake the thread to schedule a sync.
                    Some((TaskOutcome::Done, is_first_unsynced)) => {
                        queue.on_task_committed(is_first_unsynced);
                    }
                    Some((TaskOutcome::HandOver(operations), _)) => queue.hand_over(operations),
                    None => return,
                }
                tokio::task::yield_now().await;
            }
        }
    }
}

impl Drop for WriterTask {
    fn drop(&mut self) {
        self.0.shared.queue.on_task_ended();
    }
}

/// A writer without a thread: each operation runs in the call that submits it.
pub(super) struct InlineWriter {
    pub(super) slot: CommitterSlot,
    pub(super) ended: Mutex<Option<oneshot::Sender<()>>>,
}

impl InlineWriter {
    /// Commits all queued operations and syncs.
    pub(super) fn run(&self) {
        let queue = &self.slot.shared.queue;
        let closed = self.slot.with(|committer| {
            loop {
                match queue.take(Some(Duration::ZERO)) {
                    ThreadWork::Group(operations) => committer.commit(operations)?,
                    ThreadWork::Idle => return committer.sync().map(|()| false),
                    ThreadWork::Closed => return committer.sync().map(|()| true),
                }
            }
        });
        if closed == Some(true)
            && let Some(ended) = self.ended.lock().take()
        {
            self.slot.end(ended);
        }
    }
}
