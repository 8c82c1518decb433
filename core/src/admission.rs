//! Admission control: throttles background work so that it does not slow down client requests. Paper: §6.5.
//!
//! Tasks draw from a token bucket in small amounts. One operation costs 1, and so do [`BYTES_PER_OPERATION`]
//! bytes. There are two rates:
//!
//! - **Bulk work**, such as a rebuild or a backup, is limited only by its effect on clients. See `bulk.rs`.
//! - **Routine work** has a fixed maximum. Once a second, the p99 latency of client requests over the last minute
//!   is compared with a target. Above the target the rate is halved; otherwise it grows by a fixed step. The rate
//!   never falls to zero, or anti-entropy would never finish under sustained load.

use std::collections::{BTreeMap, BTreeSet};

mod budget;
mod bulk;
mod latency;

use budget::Budget;
use bulk::BulkRate;
pub use latency::{LatencyWindow, WINDOW_MS};

/// Number of bytes that count as one operation against the rate limit for background work.
pub const BYTES_PER_OPERATION: u64 = 4 << 10;
/// Maximum time that a paused or throttled background task waits before it retries.
pub const WAIT_MS_MAX: u64 = 250;

/// Cost multiplier for backups while there is client traffic, because clients would notice a backup and it is
/// not urgent. A backup still gets the minimum background rate, or it would never finish while requests are
/// slow.
const BACKUP_COST: u64 = 4;
const ADJUST_INTERVAL_MS: u64 = 1000;
/// Number of additive increases, one per second, that take the background rate limit from zero to its
/// maximum.
const STEPS: u64 = 20;
/// The longest [`Backpressure::pause_ms`]. It bounds the debt that a peer of an older release, which ignores the
/// pause, leaves to the others.
const PAUSE_MS_MAX: u64 = 600_000;

/// A kind of background work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// Rebuilding Merkle trees from the stored records.
    Rebuild,
    /// Hinted handoff (§4.6).
    Hints,
    /// Anti-entropy (§4.7).
    Exchange,
    /// Recovering a store that has lost writes.
    Recovery,
    /// Pulling newly assigned partitions in a ring transition, and handing off those that the node no longer
    /// owns (§4.9).
    Transfer,
    /// Tombstone garbage collection.
    Gc,
    /// Merging a quarantined store back into the cluster, at an administrator's request.
    Salvage,
    /// Reading records for a backup, or restoring them from one.
    Backup,
}

/// The rate that applies to a piece of background work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// Work that recurs, and for which no one waits.
    Routine,
    /// Work that restores redundancy, or for which an administrator waits.
    Bulk,
}

/// The limits that the source of a bulk copy sends to the requester with each response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backpressure {
    /// True if bulk work is delaying the source's clients.
    pub is_congested: bool,
    /// The time until the source's [cap](BackgroundLimits::bytes_per_s_max) has covered all its responses so far.
    pub pause_ms: u32,
}

/// Rate limits for background work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackgroundLimits {
    /// Maximum background operations per second, which applies while client requests are fast or absent.
    pub operations_per_s_max: u64,
    /// Guaranteed minimum of background operations per second, however slow client requests are; at least 1.
    pub operations_per_s_min: u64,
    /// Target for the p99 latency of client requests, in microseconds. Background work is throttled while the
    /// latency is above the target.
    pub p99_target_us: u64,
    /// True if the limits above apply to bulk work too. Otherwise they apply only to routine work.
    pub limit_bulk_work: bool,
    /// Maximum bytes per second that all background work together transfers. It applies separately to the bytes
    /// that the node supplies for the bulk work of its peers.
    pub bytes_per_s_max: Option<u64>,
}

/// The rate limiter for all background work on one node. Times are in milliseconds, from one monotonic clock.
#[derive(Debug)]
pub struct Admission {
    limits: BackgroundLimits,
    foreground: LatencyWindow,
    /// True if there were client requests in the last minute.
    has_client_traffic: bool,
    rate: u64,
    budget: Budget,
    adjusted_ms: u64,
    bulk: BulkRate,
    /// Enforces [`BackgroundLimits::bytes_per_s_max`].
    byte_budget: Budget,
    /// The time, in microseconds, at which the cap has covered the bytes that were supplied to peers.
    supplied_until_us: u64,
    /// The earliest time of each task's next bulk operation, as its sources have requested.
    resume_ms: BTreeMap<Task, u64>,
    paused: BTreeSet<Task>,
}

impl Task {
    /// All kinds of background work.
    pub const ALL: [Self; 8] = [
        Self::Rebuild,
        Self::Hints,
        Self::Exchange,
        Self::Recovery,
        Self::Transfer,
        Self::Gc,
        Self::Salvage,
        Self::Backup,
    ];

    /// Returns the task's name, for display and labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rebuild => "rebuild",
            Self::Hints => "hints",
            Self::Exchange => "exchange",
            Self::Recovery => "recovery",
            Self::Transfer => "transfer",
            Self::Gc => "reap",
            Self::Salvage => "salvage",
            Self::Backup => "backup",
        }
    }

    /// Returns the pace of the task's work, unless the caller names another.
    pub fn pace(self) -> Pace {
        match self {
            Self::Exchange | Self::Gc => Pace::Routine,
            Self::Rebuild | Self::Hints | Self::Recovery | Self::Transfer | Self::Salvage | Self::Backup => {
                Pace::Bulk
            }
        }
    }

    /// Returns the task with the given [`name`](Self::name).
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|task| task.name() == name)
    }
}

impl Admission {
    /// Creates a rate limiter for background work that starts at the maximum rate.
    pub fn new(limits: BackgroundLimits) -> Self {
        Self {
            rate: limits.operations_per_s_max.max(1),
            limits,
            foreground: LatencyWindow::default(),
            has_client_traffic: false,
            budget: Budget::default(),
            adjusted_ms: 0,
            bulk: BulkRate::default(),
            byte_budget: Budget::default(),
            supplied_until_us: 0,
            resume_ms: BTreeMap::new(),
            paused: BTreeSet::new(),
        }
    }

    /// Records the latency of a client request.
    pub fn record_latency(&mut self, latency_us: u64, now_ms: u64) {
        self.foreground.add(latency_us, now_ms);
        self.bulk.record_latency(latency_us, now_ms);
    }

    /// Records that this node has supplied `bytes` for a peer's bulk work, and returns the limits for that peer.
    pub fn on_bulk_served(&mut self, bytes: u64, now_ms: u64) -> Backpressure {
        let pause_us = self.limits.bytes_per_s_max.map_or(0, |rate| {
            let debt_us = self.supplied_until_us.saturating_sub(now_ms * 1000);
            (debt_us + bytes * 1_000_000 / rate).min(PAUSE_MS_MAX * 1000)
        });
        self.supplied_until_us = now_ms * 1000 + pause_us;
        Backpressure {
            is_congested: self.bulk.on_served(1 + bytes / BYTES_PER_OPERATION, now_ms),
            pause_ms: (pause_us / 1000) as u32,
        }
    }

    /// Applies the limits that a source has sent with its response to `task`.
    pub fn on_backpressure(&mut self, task: Task, backpressure: Backpressure, now_ms: u64) {
        if backpressure.is_congested {
            self.bulk.on_source_congested();
        }
        let resume_ms = self.resume_ms.entry(task).or_default();
        *resume_ms = (now_ms + PAUSE_MS_MAX.min(backpressure.pause_ms.into())).max(*resume_ms);
    }

    /// Like [`try_acquire_at`](Self::try_acquire_at), at the task's own pace.
    ///
    /// # Errors
    /// As `try_acquire_at`.
    pub fn try_acquire(&mut self, task: Task, operations: u64, bytes: u64, now_ms: u64) -> Result<(), u64> {
        self.try_acquire_at(task.pace(), task, operations, bytes, now_ms)
    }

    /// Charges a background task's `operations` and `bytes`. A request larger than the remaining budget is granted
    /// as long as the budget is not negative, and later requests wait until the debt is paid off.
    ///
    /// # Errors
    /// If the task is paused or throttled, returns the time to wait before retrying: 1..=[`WAIT_MS_MAX`] ms.
    pub fn try_acquire_at(
        &mut self,
        pace: Pace,
        task: Task,
        operations: u64,
        bytes: u64,
        now_ms: u64,
    ) -> Result<(), u64> {
        self.adjust(now_ms);
        if self.paused.contains(&task) {
            return Err(WAIT_MS_MAX);
        }
        // A source's pause delays the next request, and not the records that have arrived.
        if let Some(&resume_ms) = self.resume_ms.get(&task)
            && pace == Pace::Bulk
            && operations > 0
            && now_ms < resume_ms
        {
            return Err((resume_ms - now_ms).min(WAIT_MS_MAX));
        }
        let bytes_per_s = self.limits.bytes_per_s_max.filter(|_| bytes > 0);
        if let Some(rate) = bytes_per_s {
            self.byte_budget.refill(rate, now_ms);
            self.byte_budget.check(task, rate, now_ms)?;
        }
        let mut cost = operations + bytes / BYTES_PER_OPERATION;
        if cost > 0 && pace == Pace::Bulk && !self.limits.limit_bulk_work {
            self.bulk.try_acquire(task, cost, now_ms)?;
        } else if cost > 0 {
            if task == Task::Backup && self.has_client_traffic {
                cost *= BACKUP_COST
                    .min(self.rate / self.limits.operations_per_s_min.max(1))
                    .max(1);
            }
            self.budget.check(task, self.rate, now_ms)?;
            self.budget.charge(task, cost);
        }
        if bytes_per_s.is_some() {
            self.byte_budget.charge(task, bytes);
        }
        Ok(())
    }

    /// Pauses or resumes one kind of background work. A paused task is granted no budget.
    pub fn set_paused(&mut self, task: Task, paused: bool) {
        if paused {
            self.paused.insert(task);
        } else {
            self.paused.remove(&task);
        }
    }

    pub fn is_paused(&self, task: Task) -> bool {
        self.paused.contains(&task)
    }

    /// Returns the p99 latency of client requests over the last minute, in microseconds, rounded up by at
    /// most 25%. Returns 0 if there were no requests.
    pub fn p99_us(&self) -> u64 {
        self.foreground.p99_us()
    }

    /// Returns the current rate limit for routine work.
    pub fn operations_per_s(&self) -> u64 {
        self.rate
    }

    fn adjust(&mut self, now_ms: u64) {
        self.budget.refill(self.rate, now_ms);
        if now_ms.saturating_sub(self.adjusted_ms) < ADJUST_INTERVAL_MS {
            return;
        }
        self.adjusted_ms = now_ms;
        self.foreground.expire(now_ms);
        let BackgroundLimits {
            operations_per_s_max: max,
            operations_per_s_min: min,
            p99_target_us,
            ..
        } = self.limits;
        let p99_us = self.p99_us();
        self.has_client_traffic = p99_us > 0;
        self.rate = if p99_us > p99_target_us {
            (self.rate / 2).max(min).max(1)
        } else {
            (self.rate + (max / STEPS).max(1)).min(max).max(1)
        };
    }
}

#[cfg(test)]
mod tests;
