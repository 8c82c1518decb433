//! A store wrapper that injects storage failures for tests.

use std::{
    path::PathBuf,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dynamo_storage::{
    Batch, CacheLookup, KeyRange, KeySpace, Page, ScanLimit, SizeEstimate, SortedRun, Store, StoreCounters,
    StoreError, StoreHealth,
};

use super::Faults;

/// How often a disk sync that the `hold_syncs` fault blocks checks whether the fault has been cleared.
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The longest time that the `hold_syncs` fault blocks a disk sync. The sync then fails.
const HOLD_MAX: Duration = Duration::from_mins(2);

/// Fails the operations that the node's fault settings select, and delegates the rest to the inner store.
pub(crate) struct FaultyStore {
    store: Arc<dyn Store>,
    path: PathBuf,
    faults: Faults,
}

impl FaultyStore {
    pub(crate) fn new(store: Arc<dyn Store>, path: PathBuf, faults: Faults) -> Self {
        Self { store, path, faults }
    }

    fn on_synced(&self) -> Result<(), StoreError> {
        self.faults.on_synced(&self.path).map_err(|error| StoreError::Io {
            operation: "recording the synced log length".to_owned(),
            reason: error.to_string(),
        })
    }

    /// Blocks or fails a sync according to the fault settings. Runs on the syncing thread.
    fn before_sync(&self) -> Result<(), StoreError> {
        let started = Instant::now();
        while self.faults.settings().hold_syncs {
            Self::fail_if(started.elapsed() > HOLD_MAX, "syncing, held for too long,")?;
            thread::sleep(HOLD_POLL_INTERVAL);
        }
        Self::fail_if(self.faults.settings().fail_syncs, "syncing")
    }

    fn fail_if(should_fail: bool, operation: &str) -> Result<(), StoreError> {
        if !should_fail {
            return Ok(());
        }
        Err(StoreError::Io {
            operation: operation.to_owned(),
            reason: "injected fault".to_owned(),
        })
    }
}

impl Store for FaultyStore {
    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Self::fail_if(self.faults.settings().fail_reads, "reading")?;
        self.store.get(space, key)
    }

    fn get_cached(&self, space: KeySpace, key: &[u8]) -> Result<CacheLookup, StoreError> {
        Self::fail_if(self.faults.settings().fail_reads, "reading")?;
        self.store.get_cached(space, key)
    }

    fn digest(&self, key: &[u8]) -> Option<u64> {
        self.store
            .digest(key)
            .filter(|_| !self.faults.settings().fail_reads)
    }

    fn write(&self, batch: Batch, sync: bool) -> Result<(), StoreError> {
        Self::fail_if(self.faults.settings().fail_writes, "writing")?;
        if sync {
            self.before_sync()?;
        }
        self.store.write(batch, sync)?;
        if sync { self.on_synced() } else { Ok(()) }
    }

    fn try_write(&self, batch: &Batch) -> Result<bool, StoreError> {
        Self::fail_if(self.faults.settings().fail_writes, "writing")?;
        self.store.try_write(batch)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.before_sync()?;
        self.store.sync()?;
        self.on_synced()
    }

    fn scan(&self, space: KeySpace, range: KeyRange<'_>, limit: ScanLimit) -> Result<Page, StoreError> {
        Self::fail_if(self.faults.settings().fail_reads, "scanning")?;
        self.store.scan(space, range, limit)
    }

    fn get_sorted(
        &self,
        space: KeySpace,
        keys: &[Bytes],
        bytes: usize,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        Self::fail_if(self.faults.settings().fail_reads, "reading")?;
        self.store.get_sorted(space, keys, bytes)
    }

    fn write_run(
        &self,
        records: &mut dyn Iterator<Item = (Bytes, Bytes)>,
    ) -> Result<Option<SortedRun>, StoreError> {
        Self::fail_if(self.faults.settings().fail_writes, "writing a sorted run")?;
        self.store.write_run(records)
    }

    fn ingest_run(&self, run: &SortedRun) -> Result<Option<Vec<Bytes>>, StoreError> {
        self.before_sync()?;
        self.store.ingest_run(run)
    }

    fn flush_log(&self) -> Result<(), StoreError> {
        self.store.flush_log()
    }

    fn reclaim_range(&self, space: KeySpace, first: &[u8], last: &[u8]) -> Result<(), StoreError> {
        self.store.reclaim_range(space, first, last)
    }

    fn reclaim_space(&self, should_continue: &dyn Fn() -> bool) -> Result<bool, StoreError> {
        self.store.reclaim_space(should_continue)
    }

    fn estimate(&self) -> Result<SizeEstimate, StoreError> {
        self.store.estimate()
    }

    fn counters(&self) -> StoreCounters {
        self.store.counters()
    }

    fn health(&self) -> Result<StoreHealth, StoreError> {
        let mut health = self.store.health()?;
        if let (true, Some(disk)) = (self.faults.settings().disk_full, &mut health.disk) {
            disk.free_bytes = 0;
        }
        Ok(health)
    }

    fn sequence(&self) -> u64 {
        self.store.sequence()
    }

    fn is_blocking(&self) -> bool {
        self.store.is_blocking()
    }
}
