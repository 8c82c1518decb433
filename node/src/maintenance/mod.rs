//! Background tasks: gossip, hinted handoff, anti-entropy, recovery, rebalancing, tombstone garbage
//! collection and Merkle tree construction. Paper: §6.5.
//!
//! ```text
//!   gossip          exchanges membership with a peer (§4.8)         every second, or faster
//!   probes          pings unreachable members                       on the failure detector's schedule
//!   copy check      detects a node on a copy of another's volume    see `gossip::copy_check`
//!   disk space      reports a full disk, evicts quarantined stores  every 5 seconds
//!   read repair     compares primaries that gets skipped (§5)       soon after the gets
//!   regions         replicates writes to other regions              see `regions`
//!   restore         merges or deletes staged records                after a commit or cancellation
//!   checkpoints     saves the Merkle trees                          after many writes, and at a stop
//!   ------------------------------------------ throttled ------------------------------------------
//!   rebuild         builds Merkle trees from the records            at a start without a checkpoint
//!                   and the listing index                           if it is incomplete
//!   hints           delivers hints to their owners (§4.6)           periodically, and when a member returns
//!   recovery        pulls the data that a suspect store lost        until fully recovered
//!   transition      moves partitions that this node gains or loses  during a ring transition
//!   anti-entropy    compares data with the other primaries (§4.7)   each pair once per interval × (N - 1)
//!   scrub           reads all records to find damage                once per week
//!   refetch         replaces corrupt records from other primaries   on detection
//!   cloned volumes  compares the data of cloned volumes             once they have formed a new cluster
//!   gc              removes tombstones, truncates version vectors   each partition once per interval,
//!                                                                   if all members agree
//!   dead members    hands off a returned dead member's records      once it learns of its removal
//!   backup, salvage                                                 on an administrator's request
//! ```
//!
//! The throttled tasks share one [`Throttle`], whose rates adapt to the p99 latency of client requests.
//! Garbage collection may bypass it in proportion to the rate of deletes and expiring writes.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::{
    anti_entropy::schedule,
    health::{Condition, Use},
    mutant,
    types::MemberId,
};
use dynamo_storage::{ScanLimit, trees::TreeBuildError, writer::has_free_space};
use tokio::sync::{RwLock, Semaphore};

use crate::{
    cluster::Cluster, config::Config, coordinator::Coordinator, gossip::copy_check,
    process::supervisor::Supervisor, replica::LocalReplica, telemetry::metrics::Metrics, throttle::Throttle,
};

pub(crate) mod backup;

mod bulk;

pub(crate) mod checkpoints;

mod scrub;

pub(crate) mod read_repair;

pub(crate) mod anti_entropy;

pub(crate) mod hints;

pub(crate) mod gc;

pub(crate) mod recovery;

pub(crate) mod refetch;

pub(crate) mod regions;

pub(crate) mod restore;

mod rollback;

mod corruption;

mod clock_check;
mod cloned_volumes;

pub(crate) mod dead_members;
pub(crate) mod disk_space;

mod gossip;

mod idle;

mod locations;

mod promise_transfer;

pub(crate) mod store_health;

pub(crate) mod salvage;

pub(crate) mod transition;

pub(crate) use dynamo_core::admission::Task;

/// Delay before a failed task retries.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Extra delay before a node with a full disk retries an exchange. Prompt retries would fail too, and keep
/// [other members locked out](schedule::ExchangeSchedule::try_admit_peer) of the partition.
const FULL_DISK_BACKOFF_MS: u64 = 10_000;
/// Number of sequentially read records that the throttle counts as one operation. Scanning and hashing is
/// cheaper than transferring.
const RECORDS_PER_OPERATION: usize = 8;
/// Batch size for adding records to a Merkle tree. Writes wait while a batch is processed.
const TREE_BUILD_LIMIT: ScanLimit = ScanLimit {
    entries: 256,
    bytes: 1 << 20,
};

/// Batch size for adding records to the listing index.
const INDEX_LIMIT: ScanLimit = ScanLimit {
    entries: 1024,
    bytes: 4 << 20,
};

/// The shared state of the background tasks.
pub(crate) struct Maintenance {
    pub(crate) config: Arc<Config>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) replica: Arc<LocalReplica>,
    pub(crate) throttle: Arc<Throttle>,
    pub(crate) backup_progress: backup::progress::ProgressReports,
    metrics: Arc<Metrics>,
    /// Each running salvage holds a read lock, and deleting a quarantined store takes the write lock.
    quarantined_stores: Arc<RwLock<()>>,
    /// True if a bucket has had N = 1 while one of the quarantined stores existed.
    has_unreplicated_store: AtomicBool,
    /// Bounds the memory of the concurrent fetches from all other regions.
    region_pulls: Semaphore,
}

impl Maintenance {
    pub(crate) fn new(replica: Arc<LocalReplica>, throttle: Arc<Throttle>) -> Self {
        Self {
            config: Arc::clone(&replica.config),
            metrics: Arc::clone(&replica.metrics),
            cluster: Arc::clone(&replica.cluster),
            backup_progress: backup::progress::ProgressReports::default(),
            quarantined_stores: Arc::default(),
            has_unreplicated_store: AtomicBool::new(false),
            region_pulls: Semaphore::new(dynamo_core::regions::FETCHES_MAX),
            replica,
            throttle,
        }
    }
}

/// Spawns the background tasks, which run until the node shuts down.
pub(crate) fn start(maintenance: &Arc<Maintenance>, coordinator: &Arc<Coordinator>, tasks: &Supervisor) {
    let shared = || Arc::clone(maintenance);
    tasks.spawn_loop("gossip", gossip::gossip_loop(shared()));
    let replica = Arc::clone(&maintenance.replica);
    tasks.spawn_loop("copy check", copy_check::watch_previous_address(replica));
    tasks.spawn_loop("probes", gossip::probe_loop(shared()));
    tasks.spawn_loop("Merkle trees", tree_build_loop(shared()));
    tasks.spawn_loop("checkpoints", checkpoints::run(shared()));
    tasks.spawn_loop("scrub", scrub::run(shared()));
    tasks.spawn_finite("listing index", index_loop(shared()));
    tasks.spawn_loop("hinted handoff", hints_loop(shared()));
    let concurrent_pulls = coordinator.memory.budget.concurrent_pulls();
    tasks.spawn_loop("recovery", recovery_loop(shared(), concurrent_pulls));
    tasks.spawn_loop("anti-entropy", anti_entropy_loop(shared()));
    // These tasks return after they have requested a restart.
    let replica = Arc::clone(&maintenance.replica);
    tasks.spawn_finite(
        "handoff after removal",
        dead_members::hand_off_after_removal(replica),
    );
    tasks.spawn_finite("ring transition", transition::step_loop(shared()));
    for _ in 0..concurrent_pulls {
        tasks.spawn_loop("partition transfer", transition::pull_gained_partitions(shared()));
    }
    tasks.spawn_loop("stray records", transition::unowned_loop(shared()));
    tasks.spawn_loop("garbage collection", gc::run(shared()));
    tasks.spawn_loop("restore", restore::merge::run(Arc::clone(&maintenance.replica)));
    tasks.spawn_loop("refetch", refetch::run(shared()));
    tasks.spawn_loop("read repair", read_repair::run(Arc::clone(coordinator)));
    tasks.spawn_finite("cloned volumes", cloned_volumes::compare(shared()));
    tasks.spawn_loop("disk space", disk_space::monitor(shared()));
    tasks.spawn_loop("regions", regions::run(shared()));
}

/// Returns the result of a child task, or `None` if it was cancelled. A panic continues in the caller, where
/// the supervisor detects it.
fn propagate_panic<T>(result: Result<T, tokio::task::JoinError>) -> Option<T> {
    match result.map_err(tokio::task::JoinError::try_into_panic) {
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        result => result.ok(),
    }
}

/// Sleeps until the next poll of a task that has no work.
async fn idle(maintenance: &Maintenance) {
    tokio::time::sleep(clock::until_next_tick(maintenance.tick())).await;
}

/// Builds Merkle trees, which reads all of their records. When idle, repeats any other read that has failed.
async fn tree_build_loop(maintenance: Arc<Maintenance>) {
    let mut failures = corruption::ReadFailures::default();
    loop {
        maintenance.throttle.acquire(Task::Rebuild, 0, 0).await;
        match maintenance
            .replica
            .records
            .trees
            .build_next(&maintenance.replica.records.writer, TREE_BUILD_LIMIT)
            .await
        {
            Ok(Some(step)) => {
                failures.on_success();
                let throttle = &maintenance.throttle;
                throttle
                    .acquire(Task::Rebuild, (step.records / RECORDS_PER_OPERATION) as u32, 0)
                    .await;
            }
            Ok(None) if failures.repeat_failed_read(&maintenance.replica).await => {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            Ok(None) => idle(&maintenance).await,
            Err(error) => {
                tracing::warn!(%error, "failed to build a Merkle tree");
                if let TreeBuildError::Read(_, error) = &error {
                    failures.on_error(&maintenance.replica, error).await;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Builds the listing index and returns once it is complete. The writer maintains the index from then on.
async fn index_loop(maintenance: Arc<Maintenance>) {
    let reserve_bytes = maintenance.config.storage.free_bytes_min;
    loop {
        maintenance.throttle.acquire(Task::Rebuild, 0, 0).await;
        if !has_free_space(
            &*maintenance.replica.records.store,
            reserve_bytes,
            INDEX_LIMIT.bytes as u64,
        ) {
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        }
        match maintenance
            .replica
            .records
            .index
            .build_next(
                &maintenance.replica.records.store,
                &maintenance.replica.records.writer,
                INDEX_LIMIT,
            )
            .await
        {
            Ok(Some(records)) => {
                let operations = records / RECORDS_PER_OPERATION;
                maintenance
                    .throttle
                    .acquire(Task::Rebuild, operations as u32, 0)
                    .await;
            }
            Ok(None) => return,
            Err(error) => {
                tracing::warn!(%error, "failed to build the listing index");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Delivers hints in a loop. Polls frequently, because a coordinator on another node may have skipped an
/// owner only briefly, while this node never saw the owner as unreachable.
async fn hints_loop(maintenance: Arc<Maintenance>) {
    let interval = Duration::from_millis(maintenance.config.background.hints_interval_ms);
    loop {
        let all_delivered = hints::deliver(&maintenance).await;
        let pause = if all_delivered {
            maintenance.tick().min(interval)
        } else {
            interval
        };
        tokio::select! {
            () = maintenance.cluster.wakeups.hints_due() => {}
            () = tokio::time::sleep(clock::until_next_tick(pause)) => {}
        }
    }
}

async fn recovery_loop(maintenance: Arc<Maintenance>, concurrent_pulls: usize) {
    let replica = &maintenance.replica;
    let can_pull =
        || replica.trust.read(|trust| trust.recovery().is_some()) && !replica.has(Condition::RolledBack);
    let pull_all = || async {
        while can_pull() {
            if !recovery::step(&maintenance).await {
                idle(&maintenance).await;
            }
        }
    };
    loop {
        if replica.has(Condition::RolledBack) {
            rollback::decide(replica).await;
        } else if can_pull() {
            futures::future::join_all((0..concurrent_pulls).map(|_| pull_all())).await;
            continue;
        }
        idle(&maintenance).await;
    }
}

async fn anti_entropy_loop(maintenance: Arc<Maintenance>) {
    loop {
        maintenance.throttle.acquire(Task::Exchange, 0, 0).await;
        let now_ms = clock::monotonic_ms();
        // Skip anti-entropy while a recovery or a restore supplies the missing data.
        let due = maintenance
            .replica
            .permits(Use::Compare)
            .then(|| {
                let is_reachable = |member: &MemberId| {
                    mutant!("OneWayExchange", {
                        let me = maintenance.cluster.membership.me();
                        if me.is_some_and(|me| me.member > *member) {
                            return false;
                        }
                    });
                    maintenance.cluster.peers.is_reachable(member)
                };
                maintenance
                    .replica
                    .with_schedule(|schedule| schedule.next(now_ms, &is_reachable))
            })
            .flatten();
        let Some(due) = due else {
            tokio::time::sleep(clock::until_next_tick(maintenance.exchange_tick())).await;
            continue;
        };
        let report = anti_entropy::run(
            &maintenance,
            Task::Exchange,
            due.partition,
            &due.peer,
            schedule::MODE,
        )
        .await;
        let finished = report.is_some_and(|report| report.finished);
        let is_full = maintenance.replica.has(Condition::DiskFull);
        mutant!("FullMemberKeepsLock", let is_full = false);
        let ended_ms = clock::monotonic_ms() + if is_full { FULL_DISK_BACKOFF_MS } else { 0 };
        maintenance.replica.with_schedule(|schedule| {
            schedule.on_exchange_ended(&due, now_ms, finished, ended_ms, clock::random_u64());
        });
    }
}
