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
    version::{KeyState, Sibling},
    wire::{DecodeError, Reader, put_varint},
};
use parking_lot::Mutex;

use super::{
    Batch,
    checkpoint::{DerivedState, RecordEffect},
    gc_schedule::GcSchedule,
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
    fn removal_due_ms(&self, state: &KeyState) -> Option<u64> {
        if state.siblings().is_empty()
            || state.has_tombstone()
            || state.seen().actors().len() > self.actors_max
        {
            return Some(0);
        }
        state
            .siblings()
            .values()
            .filter_map(Sibling::finite_expiry_ms)
            .min()
    }

    /// Returns the time at which the record is due in [`expiries`](Self::expiries), if it has values and all of
    /// them expire.
    pub(crate) fn expiry_due_ms(&self, state: &KeyState) -> Option<u64> {
        let values = state
            .siblings()
            .values()
            .filter(|sibling| sibling.value().is_some());
        let last_ms = values
            .map(|sibling| sibling.expires_at_ms.unwrap_or(u64::MAX))
            .max()?;
        (last_ms < u64::MAX && !crdt::may_be_typed(state)).then(|| last_ms.saturating_add(self.grace_ms))
    }

    /// Adds the record to [`expiries`](Self::expiries), if it has values and all of them expire.
    pub fn schedule_expiry(&self, hash: KeyHash, state: &KeyState) {
        if let Some(due_ms) = self.expiry_due_ms(state) {
            self.expiries.insert(hash, due_ms);
        }
    }

    /// Schedules records that bypassed the writer. Their states are no longer in memory, so the quiet time of all
    /// records restarts.
    pub(crate) fn apply(&self, effects: &[RecordEffect]) {
        if effects.iter().any(|effect| effect.due_ms.is_some()) {
            self.quiet.lock().restart(clock::monotonic_ms());
        }
        for effect in effects {
            for (schedule, due_ms) in [
                (&self.candidates, effect.due_ms),
                (&self.expiries, effect.expiry_due_ms),
            ] {
                if let Some(due_ms) = due_ms {
                    schedule.insert(effect.hash, due_ms);
                }
            }
        }
    }

    /// Appends the schedules to `out`, after the settings that they depend on.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.grace_ms);
        put_varint(out, self.actors_max as u64);
        self.candidates.encode(out);
        self.expiries.encode(out);
    }

    /// Restores the schedules, unless the settings have changed.
    pub(crate) fn restore(&self, reader: &mut Reader) -> Result<(), DecodeError> {
        let settings = (reader.varint()?, reader.varint()?);
        self.candidates.restore(reader)?;
        self.expiries.restore(reader)?;
        if settings != (self.grace_ms, self.actors_max as u64) {
            self.clear();
        }
        Ok(())
    }

    /// Makes the next scans read all records.
    pub(crate) fn clear(&self) {
        self.candidates.clear();
        self.expiries.clear();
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

/// Forwards changes in the node's data store to the checkpoint's log, the Merkle trees, the garbage tracker and the
/// watch journal.
pub struct DataObserver {
    checkpoints: Arc<DerivedState>,
    journal: Arc<dyn ChangeObserver>,
}

impl DataObserver {
    pub fn new(checkpoints: Arc<DerivedState>, journal: Arc<dyn ChangeObserver>) -> Self {
        Self { checkpoints, journal }
    }
}

impl ChangeObserver for DataObserver {
    fn on_applied(&self, state: &KeyState) {
        self.checkpoints.garbage.on_arrival(state);
    }

    fn on_sealed(&self, changes: &[RecordChange], batch: &mut Batch) {
        self.checkpoints.log_changes(changes, batch);
    }

    fn on_committed(&self, changes: &[RecordChange]) {
        self.checkpoints.trees.on_committed(changes);
        self.checkpoints.garbage.on_committed(changes);
        self.journal.on_committed(changes);
    }
}
