//! Tracks how long records have been quiet (no write or merge has arrived), in constant memory.

use crate::version::KeyState;

/// A process that has not called [`QuietTable::on_tick`] for this long was paused or starved.
const PAUSE_THRESHOLD_MS: u64 = 5000;
/// Number of cohorts (groups of records with similar write timestamps) for which garbage collection tracks
/// the last write's arrival; 8 bytes each.
const COHORTS: usize = 1 << 18;
/// The table of last write arrivals covers this many tombstone grace periods of write timestamps before the
/// index wraps around.
const GRACES_PER_WRAP: u64 = 8;

/// Tracks an upper bound on the time at which a write or merge last arrived for each record. Garbage
/// collection removes only records that have been quiet (had no arrival) for the grace period.
///
/// The table has no entry per key, so no write rate can overflow it. Records are grouped into cohorts by the
/// timestamp of their newest version, and the table stores the last arrival time of each cohort. New writes
/// fall into new cohorts and do not delay older records.
///
/// Timestamps only choose the cohort. Arrival times come from the local monotonic clock, so a wrong wall
/// clock cannot make a record look quiet. Sharing a cohort can only make a record wait longer.
#[derive(Debug)]
pub struct QuietTable {
    /// Monotonic time of the process start or of the end of its latest pause. The write-free period that
    /// garbage collection requires of a record never counts from an earlier time.
    floor_ms: u64,
    last_tick_ms: u64,
    cohort_width_ms: u64,
    /// For each cohort (group of records with similar write timestamps), the monotonic time in milliseconds
    /// at which a write or merge last arrived.
    last_arrivals: Box<[u64]>,
}

impl QuietTable {
    /// Creates the table of last write arrivals for a process that starts at `now_ms` (monotonic). `grace_ms`
    /// is the grace period of tombstone garbage collection.
    pub fn new(now_ms: u64, grace_ms: u64) -> Self {
        Self {
            floor_ms: now_ms,
            last_tick_ms: now_ms,
            cohort_width_ms: grace_ms
                .saturating_mul(GRACES_PER_WRAP)
                .div_ceil(COHORTS as u64)
                .max(1),
            last_arrivals: vec![0; COHORTS].into(),
        }
    }

    /// Records that the process is running. Must be called several times in 5 s.
    ///
    /// After a pause, messages of any age may be waiting in the sockets, so the garbage collection grace
    /// period restarts for all records.
    pub fn on_tick(&mut self, now_ms: u64) {
        if self.was_paused(now_ms) {
            self.floor_ms = now_ms;
        }
        self.last_tick_ms = self.last_tick_ms.max(now_ms);
    }

    /// Restarts the grace period of all records.
    pub fn restart(&mut self, now_ms: u64) {
        self.on_tick(now_ms);
        self.floor_ms = self.floor_ms.max(now_ms);
    }

    /// Records a write or merge that left a record in `state`, even if it changed nothing. This restarts the
    /// record's garbage collection grace period.
    ///
    /// Must be called whenever `state` can be collected or truncated, now or once its values have expired.
    pub fn on_arrival(&mut self, state: &KeyState, now_ms: u64) {
        self.on_tick(now_ms);
        let last = &mut self.last_arrivals[self.cohort(state)];
        *last = now_ms.max(*last);
    }

    /// Returns a lower bound on the milliseconds since a write or merge last arrived for the record that is
    /// now in `state`. For an absent record, returns the time since the start or the latest pause of the
    /// process.
    pub fn quiet_ms(&self, state: Option<&KeyState>, now_ms: u64) -> u64 {
        if self.was_paused(now_ms) {
            return 0;
        }
        let arrival_ms = state.map_or(0, |state| self.last_arrivals[self.cohort(state)]);
        now_ms.saturating_sub(arrival_ms.max(self.floor_ms))
    }

    fn was_paused(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.last_tick_ms) >= PAUSE_THRESHOLD_MS
    }

    fn cohort(&self, state: &KeyState) -> usize {
        // An announcement counts as an arrival, and must not delay the records that still await theirs.
        let offset = usize::from(crate::crdt::has_announced_checkpoint(state)) * COHORTS / 2;
        ((super::last_write_ms(state) / self.cohort_width_ms + offset as u64) % COHORTS as u64) as usize
    }
}
