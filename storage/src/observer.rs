//! Updates the state that is derived from a node's records: Merkle trees, the input of garbage collection,
//! and the journal of watches.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use dynamo_clock as clock;
use dynamo_core::{
    crdt,
    gc::{self, QuietTable},
    types::KeyHash,
    version::KeyState,
};
use parking_lot::Mutex;

use super::{
    gc_schedule::GcSchedule,
    trees::PartitionTrees,
    writer::{ChangeObserver, RecordChange},
};

/// Tracks the records that may need garbage collection, such as tombstones, and their recent writes.
pub struct GarbageTracker {
    /// The records that may be removed, truncated or compacted.
    pub candidates: GcSchedule,
    /// The records whose values all expire. Read only while a member or region is absent.
    pub expiries: GcSchedule,
    grace_ms: u64,
    quiet: Mutex<QuietTable>,
    credit_earned: AtomicU64,
    actors_max: usize,
}

impl GarbageTracker {
    pub fn new(grace_ms: u64, actors_max: usize) -> Self {
        Self {
            candidates: GcSchedule::default(),
            expiries: GcSchedule::default(),
            grace_ms,
            quiet: Mutex::new(QuietTable::new(clock::monotonic_ms(), grace_ms)),
            credit_earned: AtomicU64::new(0),
            actors_max,
        }
    }

    /// Returns a lower bound on the milliseconds since the last write arrived for the record that is in
    /// `state`. Garbage collection uses it to skip recently written records. See [`QuietTable::quiet_ms`].
    pub fn quiet_ms(&self, state: Option<&KeyState>) -> u64 {
        self.quiet.lock().quiet_ms(state, clock::monotonic_ms())
    }

    /// Returns the total [credit](gc::CreditAccount) that writes have earned since the process started.
    /// Credit lets garbage collection do more work when more potential garbage is written.
    pub fn credit_earned(&self) -> u64 {
        self.credit_earned.load(Relaxed)
    }

    /// Records that the process is running, so that a process pause does not count as time without writes.
    /// Must be called several times in 5 s. See [`QuietTable::on_tick`].
    pub fn on_tick(&self) {
        self.quiet.lock().on_tick(clock::monotonic_ms());
    }

    /// Returns a lower bound on the Unix time, in milliseconds, at which garbage collection can change the
    /// record, or `None` if it never can. Decodes no values.
    pub fn earliest_due_ms(&self, state: &KeyState) -> Option<u64> {
        if crdt::may_need_compaction(state) {
            return Some(0);
        }
        self.removal_due_ms(state)
    }

    /// Like [`earliest_due_ms`](Self::earliest_due_ms), but ignores the compaction of data types.
    pub fn removal_due_ms(&self, state: &KeyState) -> Option<u64> {
        if state.siblings().is_empty()
            || state.has_tombstone()
            || state.seen().actors().len() > self.actors_max
        {
            return Some(0);
        }
        state
            .siblings()
            .values()
            .filter_map(|sibling| sibling.expires_at_ms)
            .min()
    }

    /// Adds the record to [`expiries`](Self::expiries), if it has values and all of them expire.
    pub fn schedule_expiry(&self, hash: KeyHash, state: &KeyState) {
        let values = state
            .siblings()
            .values()
            .filter(|sibling| sibling.value().is_some());
        let last_ms = values
            .map(|sibling| sibling.expires_at_ms.unwrap_or(u64::MAX))
            .max();
        if let Some(last_ms) = last_ms.filter(|last_ms| *last_ms < u64::MAX) {
            self.expiries.insert(hash, last_ms.saturating_add(self.grace_ms));
        }
    }

    /// Schedules compaction candidates that bypassed the writer. Their states are no longer in memory, so the
    /// quiet time of all records restarts.
    pub fn on_ingested(&self, candidates: &[KeyHash]) {
        if !candidates.is_empty() {
            let mut quiet = self.quiet.lock();
            *quiet = QuietTable::new(clock::monotonic_ms(), self.grace_ms);
        }
        for hash in candidates {
            self.candidates.insert(*hash, 0);
        }
    }

    fn on_arrival(&self, state: &KeyState) {
        if !gc::can_become_garbage(state, self.actors_max) {
            return;
        }
        self.quiet.lock().on_arrival(state, clock::monotonic_ms());
        // Credit for updates of one large set would lift the throttle for the whole scan.
        if self.removal_due_ms(state).is_some() {
            let credit = gc::credit_for_write(state.value_bytes() as u64);
            self.credit_earned.fetch_add(credit, Relaxed);
        }
    }

    fn on_committed(&self, changes: &[RecordChange]) {
        for change in changes {
            if let Some(state) = &change.state
                && let Some(due_ms) = self.earliest_due_ms(state)
            {
                let hash = change.storage_key.hash();
                self.candidates.insert(hash, due_ms);
                self.schedule_expiry(hash, state);
            }
        }
    }
}

/// Forwards changes in the node's data store to the Merkle trees, the garbage tracker and the watch journal.
pub struct DataObserver {
    trees: Arc<PartitionTrees>,
    garbage: Arc<GarbageTracker>,
    journal: Arc<dyn ChangeObserver>,
}

impl DataObserver {
    pub fn new(
        trees: Arc<PartitionTrees>,
        garbage: Arc<GarbageTracker>,
        journal: Arc<dyn ChangeObserver>,
    ) -> Self {
        Self {
            trees,
            garbage,
            journal,
        }
    }
}

impl ChangeObserver for DataObserver {
    fn on_applied(&self, state: &KeyState) {
        self.garbage.on_arrival(state);
    }

    fn on_committed(&self, changes: &[RecordChange]) {
        self.trees.on_committed(changes);
        self.garbage.on_committed(changes);
        self.journal.on_committed(changes);
    }
}
