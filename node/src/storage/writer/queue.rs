//! The bounded queue between requests and the writer. It also decides which thread or task carries out the
//! operations next.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::{WriteError, WriterOperation};
use crate::{limit::Limit, storage::StoreError};

/// Operations that may wait; further ones are refused at once.
pub const QUEUE_OPERATIONS_MAX: usize = 4096;
/// Bytes of waiting operations; one alone may have more.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Operations of one group.
pub const GROUP_OPERATIONS_MAX: usize = 1024;
/// Bytes after which a group takes no further operation.
pub const GROUP_BYTES_MAX: usize = 4 << 20;

/// Operations of a group that the task carries out, after which others have their turn.
const TASK_GROUP_OPERATIONS_MAX: usize = 64;
/// Bytes after which such a group takes no further operation.
const TASK_GROUP_BYTES_MAX: usize = 256 << 10;

pub(super) struct WriterQueue {
    state: Mutex<QueueState>,
    /// For the thread.
    arrived: Condvar,
    /// For the task.
    submitted: Notify,
}

struct QueueState {
    operations: VecDeque<WriterOperation>,
    bytes: usize,
    runner: ActiveRunner,
    /// The thread has work that is not in the queue: a sync to schedule, or a batch that the task has left.
    wake_thread: bool,
    closed: bool,
    failed: Option<StoreError>,
}

/// Which of the two may take operations from the queue now; `serve.rs` shows how they alternate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ActiveRunner {
    /// There is no task, or it has ended. An inline writer counts as the thread.
    ThreadOnly,
    /// The task has handed a group over. The thread continues until the queue is empty.
    Thread,
    Task,
    /// The task has taken a group and has not finished it yet.
    TaskCommitting,
}

/// What the writer's thread is to do next.
pub(super) enum ThreadWork {
    Group(Vec<WriterOperation>),
    /// Nothing waits; the task woke it, or it has waited long enough.
    Nothing,
    Closed,
}

impl WriterQueue {
    /// `with_task`: a task serves it, too.
    pub(super) fn new(with_task: bool) -> Self {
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
            arrived: Condvar::new(),
            submitted: Notify::new(),
        }
    }

    pub(super) fn push(&self, operation: WriterOperation) -> Result<(), WriteError> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(state.why_closed());
        }
        let bytes = operation.bytes();
        let first = state.operations.is_empty();
        let full = state.operations.len() >= QUEUE_OPERATIONS_MAX
            || (!first && state.bytes + bytes > QUEUE_BYTES_MAX);
        if full {
            Limit::WriteQueue.record();
            return Err(WriteError::Overloaded);
        }
        state.bytes += bytes;
        state.operations.push_back(operation);
        let runner = state.runner;
        drop(state);
        match runner {
            ActiveRunner::Thread | ActiveRunner::ThreadOnly => drop(self.arrived.notify_one()),
            ActiveRunner::Task | ActiveRunner::TaskCommitting if first => self.submitted.notify_one(),
            ActiveRunner::Task | ActiveRunner::TaskCommitting => {}
        }
        Ok(())
    }

    /// Waits until something may have been submitted for the task.
    pub(super) async fn submitted(&self) {
        self.submitted.notified().await;
    }

    /// What the task is to carry out. None: nothing waits, or it is the thread's turn. Else it calls [`WriterQueue::task_done`] or
    /// [`WriterQueue::hand_over`].
    pub(super) fn take_for_task(&self) -> Option<Vec<WriterOperation>> {
        let mut state = self.state.lock();
        if state.runner != ActiveRunner::Task || state.closed || state.operations.is_empty() {
            return None;
        }
        state.runner = ActiveRunner::TaskCommitting;
        Some(state.take_group(TASK_GROUP_OPERATIONS_MAX, TASK_GROUP_BYTES_MAX))
    }

    /// The task has carried out its group. `wake`: the thread must schedule a sync.
    pub(super) fn task_done(&self, wake: bool) {
        let mut state = self.state.lock();
        state.runner = ActiveRunner::Task;
        state.wake_thread |= wake;
        if wake || state.closed {
            self.arrived.notify_one();
        }
    }

    /// The thread is to carry out the task's group, and what comes meanwhile.
    pub(super) fn hand_over(&self, group: Vec<WriterOperation>) {
        let mut state = self.state.lock();
        state.runner = ActiveRunner::Thread;
        state.wake_thread = true;
        state.bytes += group.iter().map(WriterOperation::bytes).sum::<usize>();
        for operation in group.into_iter().rev() {
            state.operations.push_front(operation);
        }
        self.arrived.notify_one();
    }

    /// There is no task any more.
    pub(super) fn task_ended(&self) {
        self.state.lock().runner = ActiveRunner::ThreadOnly;
        self.arrived.notify_one();
    }

    /// Waits for operations, for `wait` at most, and takes as many as fit into one group. `Closed` once the queue is
    /// closed and empty.
    pub(super) fn take(&self, wait: Option<Duration>) -> ThreadWork {
        let until = wait.map(|wait| Instant::now() + wait);
        let mut state = self.state.lock();
        let (mut slept, mut waited) = (false, false);
        loop {
            if state.closed && state.runner == ActiveRunner::Task {
                state.runner = ActiveRunner::ThreadOnly;
            }
            let mine = matches!(state.runner, ActiveRunner::Thread | ActiveRunner::ThreadOnly);
            if mine && !state.operations.is_empty() {
                break;
            }
            if mine && state.closed {
                return ThreadWork::Closed;
            }
            if std::mem::take(&mut state.wake_thread) || waited {
                return ThreadWork::Nothing;
            }
            if state.runner == ActiveRunner::Thread {
                state.runner = ActiveRunner::Task;
            }
            slept = true;
            match until {
                None => self.arrived.wait(&mut state),
                Some(until) => waited = self.arrived.wait_until(&mut state, until).timed_out(),
            }
        }
        if slept {
            // The caller that woke this thread may submit more if it gets the processor: one commit for all
            // is cheaper than one for each.
            drop(state);
            std::thread::yield_now();
            state = self.state.lock();
        }
        ThreadWork::Group(state.take_group(GROUP_OPERATIONS_MAX, GROUP_BYTES_MAX))
    }

    /// Operations that wait.
    pub(super) fn length(&self) -> usize {
        self.state.lock().operations.len()
    }

    /// Refuses further operations; those that wait are still carried out.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.arrived.notify_all();
        self.submitted.notify_one();
    }

    /// Refuses further operations and drops those that wait, for this reason.
    pub(super) fn fail(&self, error: StoreError) {
        let mut state = self.state.lock();
        state.closed = true;
        state.failed.get_or_insert(error);
        state.bytes = 0;
        let dropped = std::mem::take(&mut state.operations);
        // Dropping wakes waiters, who ask for the reason.
        drop(state);
        drop(dropped);
        self.submitted.notify_one();
    }

    /// Whether no more is taken.
    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Why an operation got no answer, or can no longer be submitted.
    pub(super) fn why_closed(&self) -> WriteError {
        self.state.lock().why_closed()
    }
}

impl QueueState {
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

    fn why_closed(&self) -> WriteError {
        self.failed
            .clone()
            .map_or(WriteError::Stopped, WriteError::Storage)
    }
}
