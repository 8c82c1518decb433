//! The fault-injecting store of the writer's tests.

use super::*;

/// An in-memory store that tests can pause, make fail and inspect. Clones share the same store.
#[derive(Clone, Default)]
pub(super) struct TestStore {
    pub(super) memory: MemoryStore,
    pub(super) control: Arc<Control>,
}

#[derive(Default)]
pub(super) struct Control {
    pub(super) state: Mutex<ControlState>,
    pub(super) changed: parking_lot::Condvar,
}

#[derive(Default)]
pub(super) struct ControlState {
    pub(super) is_paused: bool,
    /// Makes a pause block a write before its batch is visible.
    pub(super) pauses_before_write: bool,
    pub(super) waiting: bool,
    pub(super) fails_at: Option<FailsAt>,
    pub(super) panics: bool,
    pub(super) damaged: BTreeSet<(KeySpace, Bytes)>,
    /// Number of `write` and `sync` calls that succeed before the store fails.
    pub(super) calls_left: Option<u64>,
    pub(super) disk: Option<DiskUsage>,
    /// The disk space to report after `reclaim_space` is called.
    pub(super) disk_after_reclaim: Option<DiskUsage>,
    pub(super) reclaim_calls: u64,
    pub(super) writes: u64,
    pub(super) syncs: u64,
    /// Records and epoch entries that miss the cache.
    pub(super) on_disk: BTreeSet<(KeySpace, Bytes)>,
    /// Blocks the reads of `on_disk` entries.
    pub(super) holds_reads: bool,
    pub(super) held_reads: usize,
    /// Simulates a write stall.
    pub(super) stalls: bool,
    pub(super) last_writer: Option<ThreadId>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum FailsAt {
    /// The write fails before it reaches the log.
    Write,
    /// The write reaches the log, but the sync fails.
    Sync,
}

impl TestStore {
    /// Blocks writers after the log write and before the sync, until `resume` is called.
    pub(super) fn pause(&self) {
        self.control.state.lock().is_paused = true;
    }

    pub(super) fn resume(&self) {
        self.control.state.lock().is_paused = false;
        self.control.changed.notify_all();
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.control.state.lock().waiting
    }

    pub(super) fn set(&self, change: impl FnOnce(&mut ControlState)) {
        change(&mut self.control.state.lock());
    }

    pub(super) fn counts(&self) -> (u64, u64) {
        let state = self.control.state.lock();
        (state.writes, state.syncs)
    }

    pub(super) fn state(&self, key: &DataKey) -> KeyState {
        records::read(&self.memory, key).unwrap().unwrap()
    }

    fn wait_while_paused(&self) {
        let mut state = self.control.state.lock();
        assert!(!state.panics, "injected");
        while state.is_paused {
            state.waiting = true;
            self.control.changed.wait(&mut state);
        }
        state.waiting = false;
    }

    fn check_fault(&self, step: FailsAt) -> Result<(), StoreError> {
        let mut state = self.control.state.lock();
        if let Some(remaining) = &mut state.calls_left {
            match remaining.checked_sub(1) {
                Some(less) => *remaining = less,
                None => state.fails_at = Some(FailsAt::Write),
            }
        }
        if state.fails_at == Some(step) {
            Err(io_error("writing"))
        } else {
            Ok(())
        }
    }
}

pub(super) fn io_error(attempted: &str) -> StoreError {
    StoreError::Io {
        operation: attempted.to_owned(),
        reason: "injected".to_owned(),
    }
}

impl Store for TestStore {
    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let (mut state, entry) = (self.control.state.lock(), (space, Bytes::copy_from_slice(key)));
        if state.holds_reads && state.on_disk.contains(&entry) {
            state.held_reads += 1;
            // The timeout lets a failed test end.
            self.control.changed.wait_while_for(
                &mut state,
                |state| state.holds_reads,
                Duration::from_mins(1),
            );
        }
        if state.damaged.contains(&entry) {
            Err(io_error("reading"))
        } else {
            self.memory.get(space, key)
        }
    }

    fn get_cached(&self, space: KeySpace, key: &[u8]) -> Result<CacheLookup, StoreError> {
        let cache_key = (space, Bytes::copy_from_slice(key));
        if self.control.state.lock().on_disk.contains(&cache_key) {
            return Ok(CacheLookup::Miss);
        }
        self.get(space, key).map(CacheLookup::Hit)
    }

    fn try_write(&self, batch: &Batch) -> Result<bool, StoreError> {
        if self.control.state.lock().stalls {
            return Ok(false);
        }
        self.write(batch.clone(), false).map(|()| true)
    }

    fn write(&self, batch: Batch, sync: bool) -> Result<(), StoreError> {
        self.set(|state| {
            state.writes += 1;
            state.last_writer = Some(thread::current().id());
            assert!(!state.panics || sync, "injected");
        });
        if self.control.state.lock().pauses_before_write {
            self.wait_while_paused();
        }
        self.check_fault(FailsAt::Write)?;
        self.memory.write(batch, false)?;
        if sync { self.sync() } else { Ok(()) }
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.wait_while_paused();
        self.check_fault(FailsAt::Write)?;
        self.check_fault(FailsAt::Sync)?;
        self.set(|state| state.syncs += 1);
        self.memory.sync()
    }

    fn scan(&self, space: KeySpace, range: KeyRange<'_>, limit: ScanLimit) -> Result<Page, StoreError> {
        self.memory.scan(space, range, limit)
    }

    fn get_sorted(
        &self,
        space: KeySpace,
        keys: &[Bytes],
        bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.memory.get_sorted(space, keys, bytes)
    }

    fn reclaim_space(&self, _goes_on: &dyn Fn() -> bool) -> Result<bool, StoreError> {
        self.set(|state| {
            state.disk = state.disk_after_reclaim.or(state.disk);
            state.reclaim_calls += 1;
        });
        Ok(true)
    }

    fn estimate(&self) -> Result<SizeEstimate, StoreError> {
        self.memory.estimate()
    }

    fn health(&self) -> Result<StoreHealth, StoreError> {
        let health = self.memory.health()?;
        let disk = self.control.state.lock().disk;
        Ok(StoreHealth { disk, ..health })
    }

    fn sequence(&self) -> u64 {
        self.memory.sequence()
    }
}
