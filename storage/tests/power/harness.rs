//! Test harness: a node's storage on a fault-injecting file system.

use std::{
    collections::BTreeMap,
    future::Future,
    path::PathBuf,
    sync::Arc,
    task::Poll,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dynamo_core::{
    replica::{EpochAllocator, SiblingCaps, Update},
    types::Incarnation,
    version::{Content, KeyState, Seen, Stamp},
};
use dynamo_fault_fs::{Fault, FaultFs, Loss, Unsynced};
use dynamo_storage::{
    DataKey, RocksStore, Store, records,
    rocks::{OpenError, RocksOptions},
    writer::{Durability, WriterOptions},
};
use tokio::{runtime::Runtime, task::JoinHandle};

/// A sync interval so long that the periodic sync never runs during a test.
pub(crate) const HOUR: Duration = Duration::from_hours(1);

/// Options small enough that a hundred writes cause one or two flushes and an occasional compaction.
pub(crate) const SMALL: RocksOptions = RocksOptions {
    record_cache_bytes: 1 << 20,
    block_cache_bytes: 1 << 20,
    write_buffer_bytes: 64 << 10,
    background_jobs: 2,
    open_files_max: 384,
};

pub(crate) struct Machine {
    pub(crate) fs: FaultFs,
    directory: tempfile::TempDir,
}

impl Machine {
    pub(crate) fn new() -> Self {
        Self {
            fs: FaultFs::new(),
            directory: scratch(),
        }
    }

    pub(crate) fn open(&self) -> Result<RocksStore, OpenError> {
        RocksStore::open_on(&self.fs.env(), &self.path(), SMALL)
    }

    /// Cuts the power, unless it is already off, and restores it. All stores must be closed, as far as that
    /// is possible without power.
    pub(crate) fn lose_power(&self, unsynced: Unsynced) -> Loss {
        self.fs.fail(Fault::PowerOff);
        self.fs.lose_power(unsynced)
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("data")
    }
}

/// Creates a temporary directory, in memory if possible. Data loss is simulated above the real disk, so real
/// syncs would only cost time.
pub(crate) fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap_or_else(|_| tempfile::tempdir().unwrap())
}

pub(crate) fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap()
}

pub(crate) fn options(durability: Durability) -> WriterOptions {
    WriterOptions {
        durability,
        caps: SiblingCaps::NONE,
        free_bytes_min: Some(0),
    }
}

pub(crate) fn epochs(id: u64) -> EpochAllocator {
    EpochAllocator::new(Incarnation { generation: 1, id }, 1)
}

pub(crate) fn key(number: u8) -> DataKey {
    DataKey::new("bucket", &[number]).unwrap()
}

/// Returns an update that supersedes the versions in `context`.
pub(crate) fn update(number: u64, length: usize, context: Seen) -> Update {
    Update {
        content: Content::Value(value(number, length)),
        context,
        op_id: None,
        stamp: Stamp(1),
        expires_at_ms: None,
        has_own_expiry: false,
        has_absolute_expiry: false,
    }
}

/// Applies a write to `state` as a remote coordinator would, and returns the delta that it would send.
pub(crate) fn delta(
    state: &mut Option<KeyState>,
    epochs: &mut EpochAllocator,
    number: u64,
    length: usize,
) -> KeyState {
    let context = state
        .as_ref()
        .map_or_else(Seen::new, |state| state.seen().clone());
    let update = update(number, length, context);
    let write = dynamo_core::replica::create_version(state.as_ref(), None, epochs, update, SiblingCaps::NONE)
        .unwrap();
    *state = Some(write.state);
    write.delta
}

/// Returns `number` followed by `length` bytes derived from it.
fn value(number: u64, length: usize) -> Bytes {
    let mut bytes = number.to_be_bytes().to_vec();
    bytes.extend((0..length as u64).map(|index| (number.wrapping_mul(31) + index * 7) as u8));
    bytes.into()
}

/// Returns the number encoded in a record's only value. Panics if any byte is corrupt.
pub(crate) fn number(state: &KeyState) -> u64 {
    let live = state.live(0);
    assert_eq!(live.len(), 1, "one author at a time leaves one sibling: {live:?}");
    let bytes = live[0].1.value().unwrap();
    let number = u64::from_be_bytes(bytes[..8].try_into().unwrap());
    assert_eq!(*bytes, value(number, bytes.len() - 8), "never wrong bytes");
    number
}

/// Reads the records of keys `0..keys` from the store.
pub(crate) fn states(store: &dyn Store, keys: u8) -> BTreeMap<u8, KeyState> {
    let read = |number| records::read(store, &key(number)).unwrap();
    (0..keys)
        .filter_map(|number| Some((number, read(number)?)))
        .collect()
}

/// Polls `future` once to submit its operation now, and returns a handle for the result.
pub(crate) async fn submit<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let mut future = Box::pin(future);
    let first = std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await;
    match first {
        Poll::Ready(value) => tokio::spawn(std::future::ready(value)),
        Poll::Pending => tokio::spawn(future),
    }
}

/// Waits for the writer thread to release the store, then closes it.
pub(crate) fn close(store: Arc<dyn Store>) {
    let started = Instant::now();
    while Arc::strong_count(&store) > 1 {
        assert!(
            started.elapsed() < Duration::from_mins(1),
            "the writer has not ended"
        );
        std::thread::yield_now();
    }
    drop(store);
}

/// Returns the number of power losses to simulate.
pub(crate) fn power_loss_count() -> u64 {
    env_number("DYNAMO_POWER_LOSSES", dynamo_history::case_count(200, 60))
}

/// Reads a number from the environment variable `name`, or returns `default`.
pub(crate) fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}
