//! A simulated in-memory store with write latency and fault injection. It reports writes and syncs to an
//! observer.

use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_core::replica::NewVersion;
use dynamo_storage::{
    Batch, CacheLookup, DiskUsage, KeyRange, KeySpace, Page, ScanLimit, SizeEstimate, Store, StoreError,
    StoreHealth,
    keys::StorageKey,
    memory::{MemoryStore, Simulation},
    quarantine::StoreKind,
    records,
    writer::WriteIntent,
};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::{ComputerIx, rare::RarePath, with_scheduler};

pub const DISK_BYTES: u64 = 1 << 30;

/// Observes the activity of all stores in a run.
pub trait StoreObserver {
    /// Called when a coordinator has assigned a dot to a write, before the write is stored or sent.
    fn on_dot_assigned(
        &self,
        computer: ComputerIx,
        location: &StorageKey,
        intent: &WriteIntent,
        write: &NewVersion,
    );
    /// Called before the batch is applied to the store.
    fn on_write(&self, computer: ComputerIx, kind: StoreKind, batch: &Batch);
    /// Called when the batch has become durable.
    fn on_sync(&self, computer: ComputerIx, kind: StoreKind, batch: &Batch);
    /// Called when a written but unsynced batch is lost in a power failure.
    fn on_batch_lost(&self, computer: ComputerIx, kind: StoreKind, batch: &Batch);
}

thread_local! {
    static OBSERVER: RefCell<Option<Rc<dyn StoreObserver>>> = const { RefCell::new(None) };
}

pub fn set_observer(observer: Option<Rc<dyn StoreObserver>>) {
    OBSERVER.set(observer);
}

fn notify_observer(callback: impl FnOnce(&dyn StoreObserver)) {
    if let Some(observer) = OBSERVER.with_borrow(Option::clone) {
        callback(&*observer);
    }
}

/// The faults currently injected into a store's disk.
#[derive(Default)]
pub struct DiskFaults {
    /// Latency of each write.
    pub write_ms: u64,
    pub stalled_until_ms: u64,
    /// Free disk space. `None` means unlimited.
    pub free_bytes: Option<u64>,
    /// The next sync fails.
    pub fail_sync: bool,
    /// Reads of records fail.
    pub read_errors: bool,
}

#[derive(Default)]
struct StoreState {
    memory: MemoryStore,
    unsynced: Vec<Batch>,
    faults: DiskFaults,
    scanned_bytes: usize,
}

/// A simulated store. Clones are handles to the same store.
#[derive(Clone)]
pub struct SimulatedStore {
    computer: ComputerIx,
    kind: StoreKind,
    state: Arc<Mutex<StoreState>>,
}

impl SimulatedStore {
    pub fn new(computer: ComputerIx, kind: StoreKind) -> Self {
        let state = Arc::default();
        Self {
            computer,
            kind,
            state,
        }
    }

    pub fn faults(&self) -> MappedMutexGuard<'_, DiskFaults> {
        MutexGuard::map(self.state.lock(), |state| &mut state.faults)
    }

    /// Returns the underlying store, bypassing faults and the observer.
    pub fn memory(&self) -> MemoryStore {
        self.state.lock().memory.clone()
    }

    /// Returns the total size of the records that scans have returned.
    pub fn scanned_bytes(&self) -> usize {
        self.state.lock().scanned_bytes
    }

    /// Replaces the store's contents.
    pub fn replace(&self, memory: MemoryStore) {
        let mut state = self.state.lock();
        state.memory = memory;
        state.unsynced.clear();
    }

    /// Simulates a power failure, which keeps a random prefix of the unsynced batches.
    pub fn lose_power(&self) {
        let memory = self.memory();
        let surviving_count = with_scheduler(|scheduler| scheduler.random.index(memory.unsynced() + 1));
        memory.crash_keeping(surviving_count);
        let lost_batches: Vec<Batch> = {
            let unsynced = &mut self.state.lock().unsynced;
            unsynced.split_off(surviving_count.min(unsynced.len()))
        };
        self.make_durable();
        for batch in lost_batches {
            notify_observer(|observer| observer.on_batch_lost(self.computer, self.kind, &batch));
        }
    }

    /// Makes all written batches durable. Never fails.
    pub(super) fn make_durable(&self) {
        let _ = self.memory().sync();
        let batches = std::mem::take(&mut self.state.lock().unsynced);
        for batch in batches {
            notify_observer(|observer| observer.on_sync(self.computer, self.kind, &batch));
        }
    }

    fn memory_for_read(&self, space: KeySpace) -> Result<MemoryStore, StoreError> {
        let state = self.state.lock();
        if state.faults.read_errors && space == KeySpace::Data {
            return Err(StoreError::Unreadable {
                operation: "reading".to_owned(),
                reason: "simulated input/output error".to_owned(),
            });
        }
        Ok(state.memory.clone())
    }
}

fn io_error(operation: &str) -> StoreError {
    StoreError::Io {
        operation: operation.to_owned(),
        reason: "simulated input/output error".to_owned(),
    }
}

impl Store for SimulatedStore {
    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.memory_for_read(space)?.get(space, key)
    }

    fn get_cached(&self, space: KeySpace, key: &[u8]) -> Result<CacheLookup, StoreError> {
        if with_scheduler(|scheduler| scheduler.rare.should_take(RarePath::CacheMiss)) {
            return Ok(CacheLookup::Miss);
        }
        self.get(space, key).map(CacheLookup::Hit)
    }

    fn digest(&self, key: &[u8]) -> Option<u64> {
        Some(records::digest(&self.memory().get(KeySpace::Data, key).ok()??))
    }

    fn try_write(&self, batch: &Batch) -> Result<bool, StoreError> {
        if self.faults().stalled_until_ms > super::now_ms() {
            return Ok(false);
        }
        self.write(batch.clone(), false).map(|()| true)
    }

    fn write(&self, batch: Batch, sync: bool) -> Result<(), StoreError> {
        if sync && std::mem::take(&mut self.faults().fail_sync) {
            self.lose_power();
            return Err(io_error("syncing"));
        }
        notify_observer(|observer| observer.on_write(self.computer, self.kind, &batch));
        self.memory().write(batch.clone(), false)?;
        self.state.lock().unsynced.push(batch);
        if sync {
            self.make_durable();
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.write(Batch::new(), true)
    }

    fn scan(&self, space: KeySpace, range: KeyRange<'_>, mut limit: ScanLimit) -> Result<Page, StoreError> {
        if with_scheduler(|scheduler| scheduler.rare.should_take(RarePath::ShortPage)) {
            limit.entries = 1;
        }
        let page = self.memory_for_read(space)?.scan(space, range, limit)?;
        if space == KeySpace::Data {
            let bytes: usize = page.entries.iter().map(|(_, record)| record.len()).sum();
            self.state.lock().scanned_bytes += bytes;
        }
        Ok(page)
    }

    fn get_sorted(
        &self,
        space: KeySpace,
        keys: &[Bytes],
        bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.memory_for_read(space)?.get_sorted(space, keys, bytes)
    }

    fn estimate(&self) -> Result<SizeEstimate, StoreError> {
        self.memory().estimate()
    }

    fn health(&self) -> Result<StoreHealth, StoreError> {
        let disk = self.faults().free_bytes.map(|free_bytes| DiskUsage {
            free_bytes,
            total_bytes: DISK_BYTES,
        });
        Ok(StoreHealth {
            disk,
            ..StoreHealth::default()
        })
    }

    fn sequence(&self) -> u64 {
        self.memory().sequence()
    }

    fn is_blocking(&self) -> bool {
        false
    }

    fn simulation(&self) -> Option<&dyn Simulation> {
        Some(self)
    }
}

impl Simulation for SimulatedStore {
    fn write_time(&self) -> Duration {
        let faults = self.faults();
        with_scheduler(|scheduler| {
            let stall_ms = faults.stalled_until_ms.saturating_sub(scheduler.now_ms);
            let ms =
                stall_ms + faults.write_ms + 100 * u64::from(scheduler.rare.should_take(RarePath::LongWrite));
            if ms > 0 {
                scheduler.wake_after(ms);
            }
            Duration::from_millis(ms)
        })
    }

    fn on_dot_assigned(&self, location: &StorageKey, intent: &WriteIntent, write: &NewVersion) {
        notify_observer(|observer| observer.on_dot_assigned(self.computer, location, intent, write));
    }
}
