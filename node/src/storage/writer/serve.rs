//! The ways to run the writer. All of them take groups from one queue and pass them to one
//! [`Committer`], which only one of them holds at a time. `Writer::start_with` chooses:
//!
//! | store | durability | operations are carried out by |
//! |---|---|---|
//! | may block | any but `Interval` | [`run_thread`], on a thread that may wait for the disk |
//! | may block | `Interval` | a [`WriterTask`] of the tokio runtime, with the same thread beside it |
//! | never blocks | any | an [`InlineWriter`], in the call that submits them |
//! | the simulator's | any | [`run_simulated`], a task that does what the thread does |
//!
//! The task exists because handing a write to another thread costs about as much as the write itself
//! (`docs/adr/0016-who-writes.md`). It commits a group only if that needs no disk: all records are cached,
//! nothing must be synced, and the store does not stall. Otherwise it hands the group to the thread, which
//! continues until the queue is empty. Then it is the task's turn again. The thread makes all syncs.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::{
    WriterShared,
    committer::{Committer, DueSync, TaskOutcome},
    queue::ThreadWork,
};
use crate::storage::StoreError;

/// Holds the committer, which the thread and the task use in turns.
pub(super) struct CommitterSlot {
    /// None: the writer has ended, or failed.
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

    /// Works with the committer. None: there is none, or it has failed at this work, and the writer with it.
    fn with<T>(&self, work: impl FnOnce(&mut Committer) -> Result<T, StoreError>) -> Option<T> {
        let _unwinding = PanicGuard(self);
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

    /// Makes a sync while others may write.
    fn sync(&self, due: DueSync) -> Option<()> {
        let _unwinding = PanicGuard(self);
        let DueSync { store, covers } = due;
        let made = store.sync();
        drop(store);
        self.with(|committer| made.map(|()| committer.synced(covers)))
    }

    /// Lets go of the store, so that it may be opened again.
    fn end(&self, ended: oneshot::Sender<()>) {
        drop(self.committer.lock().take());
        let _ = ended.send(());
    }
}

/// A panic counts as a failure.
struct PanicGuard<'a>(&'a CommitterSlot);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            *self.0.committer.lock() = None;
            let (attempted, reason) = ("writing".to_owned(), "the writer panicked".to_owned());
            self.0.shared.fail(StoreError::Io { attempted, reason });
        }
    }
}

/// Runs until the queue is closed and empty, or the store fails.
pub(super) fn run_thread(slot: &CommitterSlot, ended: oneshot::Sender<()>) {
    if commit_until_closed(slot).is_some() {
        slot.end(ended);
    }
}

fn commit_until_closed(slot: &CommitterSlot) -> Option<()> {
    loop {
        let wait = slot.with(|committer| Ok(committer.wait()))?;
        let taken = slot.shared.queue.take(wait);
        let closed = matches!(taken, ThreadWork::Closed);
        let due = slot.with(|committer| {
            committer.complete_left()?;
            if let ThreadWork::Group(operations) = taken {
                committer.commit(operations)?;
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

/// As [`run_thread`], in simulated time: the disk takes its time after a group has its dots and before it is written.
pub(super) async fn run_simulated(
    slot: CommitterSlot,
    called: Arc<Notify>,
    ended: oneshot::Sender<()>,
) -> Option<()> {
    let queue = &slot.shared.queue;
    loop {
        let wait = slot.with(|committer| Ok(committer.wait()))?;
        if queue.length() == 0 && !queue.is_closed() {
            let _ = tokio::time::timeout(wait.unwrap_or(Duration::MAX), called.notified()).await;
        }
        let taken = queue.take(Some(Duration::ZERO));
        let closed = matches!(taken, ThreadWork::Closed);
        if let ThreadWork::Group(operations) = taken {
            tokio::time::sleep(slot.with(|committer| committer.prepare_simulated(operations))?).await;
        }
        let due = slot.with(|committer| committer.complete_left().map(|()| committer.due_sync(closed)))?;
        if let Some(due) = due {
            slot.sync(due)?;
        }
        if closed {
            slot.end(ended);
            return Some(());
        }
    }
}

/// Commits groups that need no disk. Dropping it leaves all work to the thread, even if the task never ran.
pub(super) struct WriterTask(pub(super) Arc<CommitterSlot>);

impl WriterTask {
    /// Runs until the queue is closed, or the store fails.
    pub(super) async fn run(self) {
        let Self(slot) = &self;
        let queue = &slot.shared.queue;
        while !queue.is_closed() {
            queue.submitted().await;
            while let Some(operations) = queue.take_for_task() {
                let result = slot.with(|committer| {
                    let synced = committer.wait().is_none();
                    let result = committer.commit_in_task(operations)?;
                    Ok((result, synced && committer.wait().is_some()))
                });
                match result {
                    // The thread is to sync in time what is unsynced for the first time.
                    Some((TaskOutcome::Done, first)) => queue.task_done(first),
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
        self.0.shared.queue.task_ended();
    }
}

/// A writer without a thread: the caller that submits an operation carries it out.
pub(super) struct InlineWriter {
    pub(super) slot: CommitterSlot,
    pub(super) ended: Mutex<Option<oneshot::Sender<()>>>,
}

impl InlineWriter {
    /// Carries out all that waits.
    pub(super) fn run(&self) {
        let queue = &self.slot.shared.queue;
        let closed = self.slot.with(|committer| {
            loop {
                match queue.take(Some(Duration::ZERO)) {
                    ThreadWork::Group(operations) => committer.commit(operations)?,
                    ThreadWork::Nothing => return committer.sync().map(|()| false),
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
