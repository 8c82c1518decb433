//! Opens a node's stores at startup.

use std::{ops::Bound::Unbounded, path::Path, sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{
    mutant,
    recovery::Recovery,
    replica::{EpochAllocator, SiblingCaps},
    trust::{IncarnationOrigin, StoreAtStart},
    types::{Incarnation, digest_u64},
};
use dynamo_storage::{
    Batch, HintStore, KeySpace, ScanLimit, Store, StoreError,
    checkpoint::DerivedState,
    listing_index::ListingIndex,
    metadata::{self, MetadataError, StartupState},
    observer::{DataObserver, GarbageTracker},
    promises,
    quarantine::{self, Disposal},
    receipts::ReceiptLog,
    staging,
    writer::{Durability, FailureSignal, SharedEpochAllocator, Writer, WriterOptions},
};
use parking_lot::Mutex;

use crate::{
    config::{Config, DurabilityMode, SIBLINGS_MAX},
    faults::Faults,
    host::Stores,
    memory::MemoryBudget,
    replica::{CorruptRecords, FailedReads, Records, RetryState, SharedRestore, StoreTrust, identity_copy},
    watch::Journal,
};

/// The node's components that are built at startup from the opened data and hint stores, before any
/// networking.
pub(super) struct OpenedStorage {
    pub(super) records: Records,
    pub(super) journal: Arc<Journal>,
    pub(super) trust: StoreTrust,
    pub(super) restore: SharedRestore,
    pub(super) faults: Faults,
    pub(super) started: StartupState,
    pub(super) failure: FailureSignal,
    pub(super) hints_failure: FailureSignal,
}

/// Determines the incarnation and starts the writers of the data and hint stores. Blocks on disk I/O.
pub(super) fn open_storage(
    stores: Stores,
    config: &Config,
    budget: &MemoryBudget,
    peer_address: &str,
    faults: Faults,
) -> anyhow::Result<OpenedStorage> {
    let Stores { data, hints } = stores;
    mutant!("ForgetHintsOnRestart", erase_records(&*hints)?);
    let started = metadata::start_with(
        &*data,
        clock::random_u64(),
        peer_address,
        config.regions.listen.is_some(),
    );
    let mut started = started.inspect_err(|error| {
        if let MetadataError::Store(error) = error {
            quarantine_if_damaged(&config.data_dir, error);
        }
    })?;
    let on_load_error = |error: &StoreError| quarantine_if_damaged(&config.data_dir, error);
    identity_copy::on_start(&config.data_dir, &*data, &mut started).inspect_err(on_load_error)?;
    tracing::info!(
        incarnation = %started.incarnation,
        starts = started.starts,
        life = ?started.origin,
        recovered = started.recovered_sequence,
        suspect = started.suspect.is_some(),
        member = started.identity.as_ref().map(|identity| identity.member.to_string()),
        "store open"
    );
    let restore = staging::load(&*data, &mut started.suspect).inspect_err(on_load_error)?;
    let promises = promises::load(&*data).inspect_err(on_load_error)?;
    let receipts =
        ReceiptLog::load(&*data, budget.receipts, clock::monotonic_ms()).inspect_err(on_load_error)?;
    let options = writer_options(config);
    let epochs = started.epochs();
    mutant!("PlainCounters", let epochs = {
        EpochAllocator::new(Incarnation::first(digest_u64(peer_address.as_bytes())), 1)
    });
    let epochs = SharedEpochAllocator::new(epochs);
    let store = faults.wrap(data, config.data_dir.join("data"));
    let hints = faults.wrap(hints, config.data_dir.join("hints"));
    let background = &config.background;
    let garbage = GarbageTracker::new(background.gc_grace_ms, background.actors_max);
    let checkpoints = Arc::new(DerivedState::open(
        &*store,
        garbage,
        started.starts,
        background.checkpoint_bytes,
    )?);
    let journal = Arc::new(Journal::new(budget.watch_journal));
    let observer = Arc::new(DataObserver::new(
        Arc::clone(&checkpoints),
        Arc::clone(&journal) as _,
    ));
    let shards = (config.limits.thread_count() / THREADS_PER_WRITER_SHARD).clamp(1, WRITER_SHARDS_MAX);
    let (writer, failure) = Writer::start_sharded(
        Arc::clone(&store),
        epochs.clone(),
        options,
        Some(observer),
        shards,
    )?;
    *writer.receipts() = receipts;
    let (hints, hints_failure) = HintStore::start(hints, epochs, options, config.hints.bytes_max)?;
    hints.set_observer(Arc::clone(&journal) as _);
    let records = Records {
        store,
        writer,
        hints,
        trees: Arc::clone(&checkpoints.trees),
        index: ListingIndex::new(started.starts, started.index_coverage.clone()),
        garbage: Arc::clone(&checkpoints.garbage),
        checkpoints,
        corrupt: CorruptRecords::default(),
        failed_reads: FailedReads::default(),
        hlc: Mutex::default(),
        promises: Mutex::new(promises),
        retries: RetryState::new(started.origin != IncarnationOrigin::First),
    };
    let recovery = resume_recovery(&started, config);
    Ok(OpenedStorage {
        records,
        journal,
        trust: StoreTrust::new(StoreAtStart {
            origin: started.origin,
            was_confirmed: !started.is_fresh,
            has_new_address: started.home.is_some(),
            recovery,
        }),
        restore: SharedRestore::new(restore),
        faults,
        started,
        failure,
        hints_failure,
    })
}

/// Schedules a corrupt store for quarantine. Corruption that blocks writes, such as bad blocks found by a
/// compaction, would otherwise fail every start. The next start uses an empty store, which is refilled from
/// the other replicas.
pub(super) fn quarantine_if_damaged(data_dir: &Path, error: &StoreError) {
    if !matches!(error, StoreError::Damaged { .. }) {
        return;
    }
    tracing::error!(%error, "the store is damaged and will be quarantined at the next start");
    if let Err(error) = quarantine::request(data_dir, &error.to_string(), Disposal::Quarantine) {
        tracing::error!(%error, "failed to schedule the store for quarantine");
    }
}

/// Resumes, from its persisted progress, the recovery of a store that may have lost acknowledged writes (a
/// suspect store). Returns `None` if the store is not suspect.
fn resume_recovery(started: &StartupState, config: &Config) -> Option<Recovery> {
    let progress = started.suspect.clone()?;
    let (now_ms, delay_ms) = (clock::monotonic_ms(), config.background.recovery_delay_ms);
    let decoded = Recovery::decode(progress, now_ms, delay_ms);
    Some(decoded.unwrap_or_else(|_| Recovery::begin(now_ms, delay_ms)))
}

/// One writer shard keeps up with about this many request threads that serve only puts.
const THREADS_PER_WRITER_SHARD: usize = 4;
/// With more shards, the write-ahead log that they share would limit the write rate.
const WRITER_SHARDS_MAX: usize = 8;

fn writer_options(config: &Config) -> WriterOptions {
    let interval = Duration::from_millis(config.durability.interval_ms);
    let durability = match config.durability.mode {
        DurabilityMode::Every => Durability::Every,
        DurabilityMode::Interval | DurabilityMode::Buffered => Durability::Interval(interval),
        DurabilityMode::OneOfN => Durability::OneOfN(interval),
    };
    WriterOptions {
        durability,
        caps: SiblingCaps {
            siblings: SIBLINGS_MAX,
            bytes: config.record_bytes_max(),
        },
        free_bytes_min: config.storage.free_bytes_min,
    }
}

/// Deletes up to 9,999 records of a store. Only the `ForgetHintsOnRestart` mutant calls this.
fn erase_records(store: &dyn Store) -> Result<(), StoreError> {
    let limit = ScanLimit {
        entries: 9999,
        bytes: 1 << 30,
    };
    let mut batch = Batch::new();
    for (key, _) in store.scan(KeySpace::Data, (Unbounded, Unbounded), limit)?.entries {
        batch.delete(KeySpace::Data, key);
    }
    store.write(batch, true).map(drop)
}
