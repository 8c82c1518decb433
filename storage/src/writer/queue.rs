//! The bounded queue between requests and the writer. It also decides whether the writer's thread or its task
//! runs the next operations.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::Notify;

use super::{WriteError, WriterOperation};
use crate::{StoreError, writer::Rejection};

/// Maximum number of queued operations. Further operations are rejected immediately.
pub const QUEUE_OPERATIONS_MAX: usize = 4096;
/// Maximum total size of the queued operations. An empty queue accepts one larger operation.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of operations in one group commit.
pub const GROUP_OPERATIONS_MAX: usize = 1024;
/// A group commit takes no more operations once their total size reaches this many bytes.
pub const GROUP_BYTES_MAX: usize = 4 << 20;

/// Maximum number of operations that the writer's async task takes before it yields to other tasks.
pub(super) const TASK_GROUP_OPERATIONS_MAX: usize = 64;
/// The writer's async task takes no more operations once they total this many bytes.
const TASK_GROUP_BYTES_MAX: usize = 256 << 10;

pub(super) struct WriterQueue {
    state: Mutex<QueueState>,
    /// Wakes the writer thread when it has work, or the queue is closed.
    thread_wakeup: Condvar,
    /// Replaces `thread_wakeup` for a non-blocking store, where a task does the thread's work.
    async_wakeup: Option<Notify>,
    /// Wakes the writer's async task when operations are submitted, or the queue is closed.
    submitted: Notify,
}

struct QueueState {
    operations: VecDeque<WriterOperation>,
    bytes: usize,
    runner: ActiveRunner,
    /// True if the writer thread has work that is not in the queue: a sync to schedule, or a group that the
    /// async task prepared.
    wake_thread: bool,
    closed: bool,
    failed: Option<StoreError>,
}

/// The runner, thread or task, that may currently take operations from the queue. `executor.rs` describes
/// how they alternate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ActiveRunner {
    /// Only the writer thread takes operations, because there is no async task or it has ended.
    ThreadOnly,
    /// The writer thread prepares the next operations, because they may block or the task has a backlog.
    Thread,
    Task,
    /// The writer's async task has taken a group of operations and is still preparing it.
    TaskPreparing,
}

/// The next step for the writer thread.
pub(super) enum ThreadWork {
    Group(Vec<WriterOperation>),
    /// There are no operations for the writer thread: the async task woke it, or the wait timed out.
    Idle,
    Closed,
}

impl WriterQueue {
    /// Creates an empty write queue. `with_task` is true if an async task serves it in addition to the writer
    /// thread. `is_blocking` is false if the store never blocks, so that a task does the thread's work.
    pub(super) fn new(with_task: bool, is_blocking: bool) -> Self {
        Self {
            state: Mutex::new(QueueState {
                operations: VecDeque::new(),
                bytes: 0,
                runner: if with_task {
                    ActiveRunner::Task
                } else {
                    ActiveRunner::ThreadOnly
                },
                wake_thread: false,
                closed: false,
                failed: None,
            }),
            thread_wakeup: Condvar::new(),
            async_wakeup: (!is_blocking).then(Notify::new),
            submitted: Notify::new(),
        }
    }

    pub(super) fn push(&self, operation: WriterOperation) -> Result<(), WriteError> {
        let state = self.state.lock();
        if state.closed {
            return Err(state.closed_error());
        }
        let bytes = operation.bytes();
        let was_empty = state.operations.is_empty();
        let is_full = state.operations.len() >= QUEUE_OPERATIONS_MAX
            || (!was_empty && state.bytes + bytes > QUEUE_BYTES_MAX);
        if is_full {
            Rejection::QueueFull.record();
            return Err(WriteError::Overloaded);
        }
        self.enqueue(state, operation, bytes);
        Ok(())
    }

    /// Queues an operation even if the queue is full. A closed queue drops the operation.
    pub(super) fn push_unbounded(&self, operation: WriterOperation) {
        let state = self.state.lock();
        if !state.closed {
            let bytes = operation.bytes();
            self.enqueue(state, operation, bytes);
        }
    }

    fn enqueue(&self, mut state: MutexGuard<'_, QueueState>, operation: WriterOperation, bytes: usize) {
        let was_empty = state.operations.is_empty();
        state.bytes += bytes;
        state.operations.push_back(operation);
        let runner = state.runner;
        drop(state);
        match runner {
            ActiveRunner::Thread | ActiveRunner::ThreadOnly => self.wake_thread(),
            ActiveRunner::Task | ActiveRunner::TaskPreparing if was_empty => self.submitted.notify_one(),
            ActiveRunner::Task | ActiveRunner::TaskPreparing => {}
        }
    }

    fn wake_thread(&self) {
        match &self.async_wakeup {
            Some(wakeup) => wakeup.notify_one(),
            None => drop(self.thread_wakeup.notify_one()),
        }
    }

    /// Waits until operations may be available for the writer's async task. Wakeups can be spurious.
    pub(super) async fn submitted(&self) {
        self.submitted.notified().await;
    }

    /// Takes the next group for the task, which must then call [`WriterQueue::on_task_prepared`] or
    /// [`WriterQueue::hand_over`]. Returns `None` if the queue is empty or closed, or the thread is the
    /// active runner.
    pub(super) fn take_for_task(&self) -> Option<Vec<WriterOperation>> {
        let mut state = self.state.lock();
        if state.runner != ActiveRunner::Task || state.closed || state.operations.is_empty() {
            return None;
        }
        state.runner = ActiveRunner::TaskPreparing;
        Some(state.take_group(TASK_GROUP_OPERATIONS_MAX, TASK_GROUP_BYTES_MAX))
    }

    /// Records that the writer's async task has prepared its operations. `wake` is true if the writer thread
    /// must write them, or schedule a sync.
    pub(super) fn on_task_prepared(&self, wake: bool) {
        let mut state = self.state.lock();
        state.runner = ActiveRunner::Task;
        state.wake_thread |= wake;
        if wake || state.closed {
            // Unlock first, or the thread would wake up only to wait for the lock.
            drop(state);
            self.wake_thread();
        }
    }

    /// Records that the writer thread has prepared its operations, so that the async task can take the next.
    pub(super) fn on_thread_prepared(&self) {
        let mut state = self.state.lock();
        if state.runner == ActiveRunner::Thread {
            state.runner = ActiveRunner::Task;
            if !state.operations.is_empty() {
                self.submitted.notify_one();
            }
        }
    }

    /// Returns operations that the async task cannot prepare without blocking to the front of the queue, and
    /// lets the writer thread take over.
    pub(super) fn hand_over(&self, group: Vec<WriterOperation>) {
        let mut state = self.state.lock();
        state.runner = ActiveRunner::Thread;
        state.wake_thread = true;
        state.bytes += group.iter().map(WriterOperation::bytes).sum::<usize>();
        for operation in group.into_iter().rev() {
            state.operations.push_front(operation);
        }
        self.wake_thread();
    }

    /// Records that the writer's async task has exited, which leaves all operations to the writer thread.
    pub(super) fn on_task_ended(&self) {
        self.state.lock().runner = ActiveRunner::ThreadOnly;
        self.wake_thread();
    }

    /// Waits at most `wait` for operations, and takes as many as fit into one group. Returns `Closed` once
    /// the queue is closed and empty.
    pub(super) fn take(&self, wait: Option<Duration>) -> ThreadWork {
        let deadline = wait.map(|wait| Instant::now() + wait);
        let mut state = self.state.lock();
        let (mut slept, mut timed_out) = (false, false);
        while !state.has_thread_work() && !timed_out {
            slept = true;
            match deadline {
                None => self.thread_wakeup.wait(&mut state),
                Some(deadline) => timed_out = self.thread_wakeup.wait_until(&mut state, deadline).timed_out(),
            }
        }
        if slept && state.is_thread_active() && !state.operations.is_empty() {
            // The caller that woke this thread may submit more operations if it gets the CPU, and one group
            // commit is cheaper than a commit for each.
            drop(state);
            std::thread::yield_now();
            state = self.state.lock();
        }
        state.take_thread_work()
    }

    /// Like [`take`](Self::take), but waits without blocking the thread.
    pub(super) async fn take_async(&self, wait: Option<Duration>) -> ThreadWork {
        if let Some(wakeup) = self
            .async_wakeup
            .as_ref()
            .filter(|_| wait != Some(Duration::ZERO))
        {
            let work = async {
                while !self.state.lock().has_thread_work() {
                    wakeup.notified().await;
                }
            };
            let _ = tokio::time::timeout(wait.unwrap_or(Duration::MAX), work).await;
        }
        self.state.lock().take_thread_work()
    }

    /// Returns the number of queued operations.
    pub(super) fn length(&self) -> usize {
        self.state.lock().operations.len()
    }

    /// Rejects new operations. Queued operations still run.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.wake_thread();
        self.submitted.notify_one();
    }

    /// Fails all queued and future operations with `error`.
    pub(super) fn fail(&self, error: StoreError) {
        let mut state = self.state.lock();
        state.closed = true;
        state.failed.get_or_insert(error);
        state.bytes = 0;
        let dropped = std::mem::take(&mut state.operations);
        // Unlock first: dropping the operations wakes their waiters, which may submit again.
        drop(state);
        drop(dropped);
        self.wake_thread();
        self.submitted.notify_one();
    }

    /// Returns true if the queue rejects new operations.
    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }
}

impl QueueState {
    /// Returns true if the writer thread may take operations. Makes it the active runner if the queue is closed,
    /// or if the task has a backlog.
    fn is_thread_active(&mut self) -> bool {
        if self.runner == ActiveRunner::Task && self.closed {
            self.runner = ActiveRunner::ThreadOnly;
        } else if self.runner == ActiveRunner::Task && self.operations.len() > TASK_GROUP_OPERATIONS_MAX {
            self.runner = ActiveRunner::Thread;
        }
        matches!(self.runner, ActiveRunner::Thread | ActiveRunner::ThreadOnly)
    }

    fn has_thread_work(&mut self) -> bool {
        (self.is_thread_active() && (self.closed || !self.operations.is_empty())) || self.wake_thread
    }

    fn take_thread_work(&mut self) -> ThreadWork {
        if self.is_thread_active() && !self.operations.is_empty() {
            ThreadWork::Group(self.take_group(GROUP_OPERATIONS_MAX, GROUP_BYTES_MAX))
        } else if self.is_thread_active() && self.closed {
            ThreadWork::Closed
        } else {
            self.wake_thread = false;
            ThreadWork::Idle
        }
    }

    fn take_group(&mut self, operations_max: usize, bytes_max: usize) -> Vec<WriterOperation> {
        let mut group = Vec::new();
        let mut bytes = 0;
        while group.len() < operations_max && bytes < bytes_max {
            let Some(operation) = self.operations.pop_front() else {
                break;
            };
            bytes += operation.bytes();
            group.push(operation);
        }
        self.bytes -= bytes;
        group
    }

    fn closed_error(&self) -> WriteError {
        self.failed
            .clone()
            .map_or(WriteError::Stopped, WriteError::Storage)
    }
}
