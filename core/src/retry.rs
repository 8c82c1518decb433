//! Applies a retried write once. The design is in ADRs 4, 29 and 36.
//!
//! Every replica keeps a [`Receipt`] of each recent write that has an op ID. A coordinator always checks its
//! own receipts. If it may have missed an earlier attempt, it first [searches](ReceiptSearch) the receipts of
//! a majority. An attempt that surfaces only after its retry is [superseded](late_attempts) by the replicas,
//! and hidden by gets until then. It can stay on an unreachable primary for much longer than a receipt lasts,
//! so the replicas keep a [`RetriedWrite`] as well.

mod late;
mod markers;

use std::collections::VecDeque;

pub(crate) use self::late::cover_other_attempts;
use self::late::written_at;
pub use self::late::{late_attempts, supersede_late_attempts};
pub use self::markers::{cover_marked_writes, mark_writes};
use crate::crdt::OP_IDS_MIN;
use crate::mutant;
use crate::version::{Dot, KeyState, Receipt, Sibling, Stamp};

/// How long a replica keeps a receipt, unless the receipts exceed their memory budget.
pub const RETRY_WINDOW_MS: u64 = 60_000;
/// The number of updates of one counter or map that a coordinator may have applied but not yet acknowledged.
/// A freeze or crash can hide all of them from their retries, so the value must still retain their op IDs.
pub const UNACKNOWLEDGED_INCREMENTS_MAX: usize = OP_IDS_MIN;
/// How long a search that missed a primary justifies applying an increment. That primary may then have returned,
/// and evicted the op ID of its own attempt.
const PARTIAL_SEARCH_VALID_MS: u64 = 500;
/// How long after a pause a coordinator evicts no op ID of an increment that it had not acknowledged. Until
/// then, other coordinators may apply retries after searches that missed this node.
const SETTLE_MS: u64 = 2 * PARTIAL_SEARCH_VALID_MS;
/// How long after an outage a node may still receive requests that were sent before or during the outage.
const STALE_REQUESTS_MS: u64 = 2000;
/// A periodic task that is this late indicates that the process was paused. Shorter than the time after which
/// the client libraries retry at another node.
const PAUSE_MS: u64 = 250;
/// A write that was delayed by less is never rejected for its age.
const OVERDUE_MS_MIN: u64 = 1000;

/// How long after a primary's last response a write may be the unreported retry of an attempt at that
/// primary.
const FAILOVER_MS_MAX: u64 = 15_000;

/// Returns true if a write was delayed on its way for so long that the receipt of another attempt may be gone.
/// `evicted_age_ms` returns the local [`ReceiptLookup::evicted_age_ms`]. The limit is half of the receipts'
/// lifetime, because the other attempt may have been sent first, and peers may evict sooner.
pub fn is_overdue(delay_ms: u64, evicted_age_ms: impl FnOnce() -> Option<u64>) -> bool {
    mutant!("OverdueAttemptIsApplied", return false);
    delay_ms >= OVERDUE_MS_MIN && delay_ms >= evicted_age_ms().unwrap_or(RETRY_WINDOW_MS) / 2
}

/// What the caller knows about earlier attempts of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    /// No earlier attempt can have been applied.
    First,
    /// There may have been an earlier attempt.
    PossibleRetry,
    /// An attempt that started `age_ms` ago may have been applied.
    Retry { age_ms: u64 },
}

impl Attempt {
    /// Returns true if the coordinator must search for an earlier attempt, and must not report a failure as
    /// "not applied" unless it has ruled one out.
    pub fn may_be_retry(self) -> bool {
        matches!(self, Self::PossibleRetry | Self::Retry { .. })
    }

    /// Returns the age of the earlier attempt, if one is known.
    pub fn age_ms(self) -> Option<u64> {
        match self {
            Self::Retry { age_ms } => Some(age_ms),
            _ => None,
        }
    }
}

/// The attempt of a put or delete that was applied while a primary, which may hold another attempt, did not
/// respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetriedWrite {
    pub dot: Dot,
    /// The time at which the attempt was applied, in Unix milliseconds.
    pub at_ms: u64,
}

/// A replica's response to a lookup of one write's receipt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReceiptLookup {
    pub receipt: Option<Receipt>,
    /// If the replica has evicted receipts before the end of the retry window, the age of the newest.
    pub evicted_age_ms: Option<u64>,
    /// True if the write was looked up before, so that another attempt may be in progress.
    pub was_looked_up: bool,
    pub retried: Option<RetriedWrite>,
}

impl ReceiptLookup {
    /// Returns the dot of the attempt that counts for a version of this write with the timestamp `stamp`. A
    /// much later version is a new write that reuses the op ID.
    pub fn dot_for(&self, stamp: Stamp) -> Option<Dot> {
        let retried = self
            .retried
            .filter(|retried| stamp.ms() <= retried.at_ms + RETRY_WINDOW_MS / 2);
        mutant!("RetryIsForgotten", let retried = None::<RetriedWrite>);
        retried
            .map(|retried| retried.dot)
            .or(self.receipt.and_then(|receipt| receipt.dot))
    }

    /// Adds the response of another replica.
    pub fn merge(&mut self, other: &Self) {
        self.receipt = self.receipt.or(other.receipt);
        self.evicted_age_ms = self.evicted_age_ms.into_iter().chain(other.evicted_age_ms).min();
        self.was_looked_up |= other.was_looked_up;
    }

    /// Returns true if the replicas may have dropped the receipt of an earlier attempt.
    pub fn may_have_forgotten(&self, attempt: Attempt) -> bool {
        let kept_ms = self.evicted_age_ms.unwrap_or(u64::MAX).min(RETRY_WINDOW_MS);
        attempt.age_ms().is_some_and(|age_ms| age_ms >= kept_ms)
    }
}

/// The search of a key's primaries for an earlier attempt of an unconditional write.
#[derive(Debug, Clone)]
pub struct ReceiptSearch {
    attempt: Attempt,
    /// True for a write with increments.
    may_count_twice: bool,
    primaries: usize,
    /// The number of primaries that the failure detector considers reachable.
    reachable: usize,
    /// The number of responses from stores that are not suspect.
    responses: usize,
    suspect_responses: usize,
    found: ReceiptLookup,
}

/// The conclusion of a [`ReceiptSearch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryDecision {
    /// An earlier attempt was applied. Replicate its result, and apply nothing.
    Replay(Receipt),
    /// No earlier attempt is known. Apply the write.
    Apply,
    /// An earlier attempt may still surface. Apply the write so that it stays recognizable until then.
    ApplyContested,
    /// An earlier attempt may have been applied, and its receipt is gone.
    Forgotten,
    /// Too few primaries responded to rule out that an increment would count twice.
    Inconclusive,
}

impl ReceiptSearch {
    /// Starts a search. `may_count_twice` is true for a write with increments.
    pub fn new(primaries: usize, reachable: usize, attempt: Attempt, may_count_twice: bool) -> Self {
        Self {
            attempt,
            may_count_twice,
            primaries,
            reachable,
            responses: 0,
            suspect_responses: 0,
            found: ReceiptLookup::default(),
        }
    }

    /// Returns true if the search must also query the primaries that are considered unreachable. The failure
    /// detector notices late that a node has returned, and that node may have the only receipt of an attempt
    /// that a read has already returned. A mere possible retry must not pay for that wait.
    pub fn includes_unreachable(&self) -> bool {
        self.attempt.age_ms().is_some()
    }

    /// Records a primary's response. A suspect store's receipt is valid, but its lack of one proves nothing.
    pub fn on_response(&mut self, lookup: &ReceiptLookup, is_suspect: bool) {
        self.found.merge(lookup);
        self.responses += usize::from(!is_suspect);
        self.suspect_responses += usize::from(is_suspect);
    }

    /// Returns true if further responses are not needed. The retry of an increment waits for all primaries,
    /// because a first attempt that failed may be on its coordinator only.
    pub fn is_complete(&self) -> bool {
        let needs_all = self.may_count_twice && self.is_contested();
        self.found.receipt.is_some() || self.is_exhaustive() || (self.has_majority() && !needs_all)
    }

    /// Returns true if a complete search benefits from a brief wait for the other primaries. One of them may have
    /// the only copy of an earlier attempt, and a write that all have answered needs no [`RetriedWrite`].
    pub fn awaits_stragglers(&self) -> bool {
        !self.may_count_twice && self.found.receipt.is_none() && !self.is_exhaustive()
    }

    /// Returns true if a node that did not respond may hold another attempt. `absent_ms` is the longest time for
    /// which a primary has been unreachable. `dead_absent_ms` is the shortest such time among the dead members,
    /// which may still serve clients as primaries of an earlier ring.
    pub fn may_have_missed_attempt(&self, absent_ms: u64, dead_absent_ms: Option<u64>) -> bool {
        let may_have_failed_over = |absent_ms| self.is_contested() || absent_ms <= FAILOVER_MS_MAX;
        (!self.is_exhaustive() && may_have_failed_over(absent_ms))
            || dead_absent_ms.is_some_and(may_have_failed_over)
    }

    /// Returns true if all primaries have responded.
    pub fn is_exhaustive(&self) -> bool {
        self.responses >= self.primaries
    }

    /// Returns true if a majority is reachable, but has not responded.
    pub fn has_missed_reachable_majority(&self) -> bool {
        self.reachable > self.primaries / 2 && self.responses + self.suspect_responses <= self.primaries / 2
    }

    /// Concludes the search. Writes without increments proceed without a majority, so that they stay available
    /// under a sloppy quorum.
    pub fn decide(&self) -> RetryDecision {
        let needs_majority = self.may_count_twice && self.attempt.age_ms().is_some();
        match self.found.receipt {
            Some(receipt) => RetryDecision::Replay(receipt),
            None if self.found.may_have_forgotten(self.attempt) => RetryDecision::Forgotten,
            None if needs_majority && !self.has_majority() => RetryDecision::Inconclusive,
            None if self.is_contested() => RetryDecision::ApplyContested,
            None => RetryDecision::Apply,
        }
    }

    fn has_majority(&self) -> bool {
        self.responses > self.primaries / 2
    }

    /// Returns true if the write is known to have another attempt.
    fn is_contested(&self) -> bool {
        self.attempt.age_ms().is_some() || self.found.was_looked_up
    }
}

/// The times of an increment's check for other attempts, in monotonic milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct IncrementCheck {
    pub started_ms: u64,
    pub ended_ms: u64,
    /// The result of [`Outages::settled_at_ms`] at the start.
    pub settled_at_ms: Option<u64>,
    /// True if another attempt may still surface, and a primary did not respond.
    pub is_partial: bool,
}

impl IncrementCheck {
    /// Returns true if the check must be repeated before the increment is applied. Other coordinators may have
    /// applied a retry while this process was paused or settling, and a primary that the search missed may
    /// have returned. `settled_at_ms` is the current result of [`Outages::settled_at_ms`].
    pub fn is_outdated(&self, now_ms: u64, settled_at_ms: Option<u64>) -> bool {
        let was_paused = settled_at_ms != self.settled_at_ms;
        let has_settled = settled_at_ms.is_some_and(|at_ms| self.started_ms < at_ms && at_ms <= now_ms);
        let has_expired = self.is_partial && now_ms > self.ended_ms + PARTIAL_SEARCH_VALID_MS;
        was_paused || has_settled || has_expired
    }
}

/// The retried increments of one key that a coordinator has applied while a primary did not respond. That
/// primary may hold their first attempts, so the value must retain their op IDs until the primary returns or
/// the retry window ends.
#[derive(Debug, Clone, Default)]
pub struct UnverifiedRetries {
    /// Monotonic milliseconds, oldest first.
    applied_ms: VecDeque<u64>,
}

impl UnverifiedRetries {
    /// Records another retry. Returns false if it would evict the op ID of an earlier one from a value that
    /// retains `capacity` op IDs per actor. The retry must not be applied then.
    ///
    /// `verified_ms` is the start of the retry's search, if all primaries responded. The retry then merges
    /// their records, which removes the duplicates of all retries before that time.
    #[must_use]
    pub fn try_add(&mut self, now_ms: u64, verified_ms: Option<u64>, capacity: usize) -> bool {
        let settled = self.applied_ms.partition_point(|&applied_ms| {
            applied_ms + RETRY_WINDOW_MS <= now_ms || Some(applied_ms) < verified_ms
        });
        self.applied_ms.drain(..settled);
        if verified_ms.is_some() && self.applied_ms.is_empty() {
            return true;
        }
        let has_capacity = self.applied_ms.len() < capacity;
        if has_capacity {
            self.applied_ms.push_back(now_ms);
        }
        has_capacity
    }
}

/// Tracks when this node was last down, paused or cut off, and so may have missed receipts. Times are
/// monotonic milliseconds.
#[derive(Debug, Clone)]
pub struct Outages {
    tick_due_ms: u64,
    /// The end of the latest outage.
    ended_ms: Option<u64>,
    /// The end and the duration of the latest pause that outlasted the retry window.
    long_pause: Option<(u64, u64)>,
    /// The end of the latest pause.
    resumed_ms: Option<u64>,
    /// The start of the process, unless its store was new.
    restarted_ms: Option<u64>,
}

impl Outages {
    /// Creates the tracker of a process that starts at `now_ms`, for the first time unless `is_restart`.
    pub fn new(now_ms: u64, is_restart: bool) -> Self {
        Self {
            tick_due_ms: u64::MAX,
            ended_ms: is_restart.then_some(now_ms),
            long_pause: None,
            resumed_ms: None,
            restarted_ms: is_restart.then_some(now_ms),
        }
    }

    /// Records that the process is running, and will call again within `next_in_ms`. `is_isolated` is true if
    /// most other members are unreachable.
    pub fn on_tick(&mut self, now_ms: u64, next_in_ms: u64, is_isolated: bool) {
        self.detect_pause(now_ms);
        self.tick_due_ms = now_ms + next_in_ms;
        if is_isolated {
            self.ended_ms = Some(now_ms);
        }
    }

    /// Records that the store has replaced a lost one, so that this process is not the member's first.
    pub fn on_data_loss(&mut self, now_ms: u64) {
        self.ended_ms = Some(now_ms);
    }

    /// Returns true if an outage ended so recently that the local records may lack the latest retries.
    pub fn is_catching_up(&self, now_ms: u64) -> bool {
        self.ended_ms
            .is_some_and(|ended_ms| now_ms < ended_ms + STALE_REQUESTS_MS)
    }

    /// Returns the end of the latest outage.
    pub fn ended_ms(&self) -> Option<u64> {
        self.ended_ms
    }

    /// Returns true for one retry window after a restart.
    pub fn has_restarted_recently(&self, now_ms: u64) -> bool {
        self.restarted_ms
            .is_some_and(|at_ms| now_ms < at_ms + RETRY_WINDOW_MS)
    }

    /// Returns the end of the settling period of the latest pause, which may be in the past. Each pause changes
    /// the result.
    pub fn settled_at_ms(&mut self, now_ms: u64) -> Option<u64> {
        self.detect_pause(now_ms);
        self.resumed_ms.map(|resumed_ms| resumed_ms + SETTLE_MS)
    }

    /// Returns how to treat a write that the caller has sent as `attempt`. After a pause, even a first
    /// attempt may have waited in a socket while its retry was applied elsewhere.
    pub fn assess(&mut self, attempt: Attempt, now_ms: u64) -> Attempt {
        self.detect_pause(now_ms);
        if let Some((ended_ms, age_ms)) = self.long_pause
            && now_ms < ended_ms + STALE_REQUESTS_MS
        {
            return Attempt::Retry { age_ms };
        }
        match attempt {
            Attempt::First if self.is_catching_up(now_ms) => Attempt::PossibleRetry,
            attempt => attempt,
        }
    }

    fn detect_pause(&mut self, now_ms: u64) {
        let late_ms = now_ms.saturating_sub(self.tick_due_ms);
        if late_ms >= PAUSE_MS {
            (self.ended_ms, self.tick_due_ms) = (Some(now_ms), now_ms);
            self.resumed_ms = Some(now_ms);
            if late_ms + STALE_REQUESTS_MS >= RETRY_WINDOW_MS {
                self.long_pause = Some((now_ms, late_ms + STALE_REQUESTS_MS));
            }
        }
    }
}

/// Returns the receipts that a replica logs when a repair or a hint brings it `state` at `now_ms`: those of the
/// versions within the retry window. Their coordinator may have the only other receipt, and be unreachable.
pub fn receipts_of_recent_versions(state: &KeyState, now_ms: u64) -> Vec<Receipt> {
    mutant!("RepairLeavesNoReceipt", return Vec::new());
    let is_recent = |stamp: Stamp| stamp.is_plausible(now_ms) && now_ms < stamp.ms() + RETRY_WINDOW_MS;
    let versions = state.base().siblings().iter();
    let recent = versions.filter(|(_, version)| is_recent(written_at(version)));
    let receipt = |(dot, version): (&Dot, &Sibling)| {
        let (id, dot) = (version.write_id()?, Some(*dot));
        Some(Receipt { id, dot })
    };
    recent.filter_map(receipt).collect()
}

#[cfg(test)]
mod tests;
