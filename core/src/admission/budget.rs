//! A token bucket that background tasks share fairly.

use std::collections::BTreeMap;

use super::{Task, WAIT_MS_MAX};

/// A throttled task loses its priority over other tasks if it retries more than this many milliseconds after it
/// was due.
const GRACE_MS: u64 = 3;

/// A token bucket. Rates are in tokens per second, and at least 1.
#[derive(Debug, Default)]
pub(super) struct Budget {
    /// In thousandths of a token. Negative after a task has taken more than the balance; all tasks then wait for
    /// the refill.
    balance: i64,
    refilled_ms: u64,
    /// The time at which each throttled task is due to retry.
    waiting: BTreeMap<Task, u64>,
}

impl Budget {
    /// Adds the tokens for the time since the last call, up to 100 ms worth of work, which prevents bursts.
    pub(super) fn refill(&mut self, rate: u64, now_ms: u64) {
        let elapsed_ms = now_ms.saturating_sub(self.refilled_ms).min(WAIT_MS_MAX * 4);
        self.refilled_ms = now_ms;
        self.balance = (self.balance + (rate * elapsed_ms).cast_signed()).min((rate * 100).cast_signed());
    }

    /// Returns the milliseconds to wait, as an error, unless `task` may be [charged](Self::charge) now.
    pub(super) fn check(&mut self, task: Task, rate: u64, now_ms: u64) -> Result<(), u64> {
        let wait_ms = if self.balance < 0 {
            self.balance.unsigned_abs().div_ceil(rate).clamp(1, WAIT_MS_MAX)
        } else {
            u64::from(self.should_yield(task, now_ms))
        };
        if wait_ms > 0 {
            self.waiting.insert(task, now_ms + wait_ms);
            return Err(wait_ms);
        }
        Ok(())
    }

    pub(super) fn charge(&mut self, task: Task, tokens: u64) {
        self.waiting.remove(&task);
        self.balance -= (tokens * 1000).cast_signed();
    }

    /// Returns true if `task` must yield to another task that has waited longer and is about to retry. Otherwise a
    /// task that always retries sooner would take the whole budget.
    fn should_yield(&self, task: Task, now_ms: u64) -> bool {
        let own_due_ms = self.waiting.get(&task).copied().unwrap_or(u64::MAX);
        let is_due_sooner = |(other, due_ms): (&Task, &u64)| {
            *other != task
                && *due_ms < own_due_ms
                && (now_ms.saturating_sub(GRACE_MS)..=now_ms + 1).contains(due_ms)
        };
        self.waiting.iter().any(is_due_sooner)
    }
}
