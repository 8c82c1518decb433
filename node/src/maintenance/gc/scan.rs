//! The garbage collection scan. The first primary of each partition reads the partition's records, batches
//! the candidates into rounds, and runs several rounds concurrently.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    admission::BYTES_PER_OPERATION,
    gc::{self, CreditAccount, ROUND_KEYS_MAX},
    types::PartitionId,
    version::KeyState,
};
use dynamo_storage::{DataKey, StoreError};
use tokio::{sync::Semaphore, task::JoinSet};

use super::{
    GcCandidate, expired,
    marks::{self, MarkAges},
};
use crate::{
    cluster::ActiveRings,
    maintenance::{
        Maintenance, RECORDS_PER_OPERATION, Task,
        regions::gc::{self as regions, GcRegions, GcRole},
    },
};

/// Maximum number of records that the garbage collection scan reads at once.
const PAGE_RECORDS: usize = 2048;
/// Minimum cost of one read of the garbage collection scan, in background throttle operations.
const PAGE_COST_MIN: u64 = 128;
/// A garbage collection round is started once its candidate records have this many bytes of values.
const ROUND_BYTES: usize = 1 << 20;
/// Maximum value bytes of all garbage collection rounds in flight. This bounds the memory that the replicas'
/// writers need for them.
const IN_FLIGHT_BYTES: usize = 8 << 20;
/// Maximum number of garbage collection rounds in flight. Rounds wait in the same queues as client writes, so
/// the collector needs a similar number of keys in flight to get a similar share of an overloaded node.
const IN_FLIGHT_ROUNDS: usize = 32;
/// How often a throttled garbage collection scan checks for new credit. Deletes and expiring writes earn the
/// credit, which lets the scan bypass the background throttle.
const CREDIT_POLL: Duration = Duration::from_millis(50);

/// Runs the tombstone garbage collection loop, pausing for `background.gcIntervalMs` before each scan.
pub(crate) async fn run(maintenance: Arc<Maintenance>) {
    let interval_ms = maintenance.config.background.gc_interval_ms;
    let metrics = &maintenance.metrics.gc;
    metrics.set_next_scan(interval_ms);
    let mut mark_ages = MarkAges::default();
    loop {
        tokio::time::sleep(Duration::from_millis(interval_ms)).await;
        let (backlog, is_complete) = match maintenance.cluster.rings.active() {
            None => (0, true),
            Some(rings) if rings.layouts().in_transition() => continue,
            Some(rings) => {
                marks::drop_stale(&maintenance.replica, &mut mark_ages).await;
                match regions::role(&maintenance.replica) {
                    GcRole::Coordinator(regions) => Scan::new(&maintenance, rings, Some(regions)).run().await,
                    GcRole::Blocked => Scan::new(&maintenance, rings, None).run().await,
                    GcRole::Participant => (0, true),
                }
            }
        };
        metrics.set_backlog(backlog);
        if is_complete {
            metrics.set_next_scan(interval_ms);
        }
        expired::drop_values(&maintenance).await;
    }
}

/// One garbage collection pass over the partitions of which this node is the first primary.
struct Scan {
    maintenance: Arc<Maintenance>,
    rings: Arc<ActiveRings>,
    /// The other regions that take part. `None` if one cannot, so that the scan only counts the backlog.
    regions: Option<Arc<GcRegions>>,
    credit: CreditAccount,
    in_flight_bytes: Arc<Semaphore>,
    rounds: JoinSet<RoundResult>,
    /// Partitions in which this scan starts no further garbage collection rounds, because a member is
    /// unreachable or holds hints for them.
    blocked: BTreeSet<PartitionId>,
    /// Number of deleted or expired records that are overdue for garbage collection and that this scan has
    /// not removed.
    backlog: u64,
}

/// The records that the next garbage collection round will propose to remove or truncate.
#[derive(Default)]
struct RoundBatch {
    candidates: BTreeMap<Bytes, GcCandidate>,
    bytes: usize,
    overdue: u64,
}

struct RoundResult {
    partition: PartitionId,
    is_blocked: bool,
    backlog: u64,
}

impl Scan {
    fn new(maintenance: &Arc<Maintenance>, rings: Arc<ActiveRings>, regions: Option<Arc<GcRegions>>) -> Self {
        Self {
            maintenance: Arc::clone(maintenance),
            rings,
            regions,
            credit: CreditAccount::default(),
            in_flight_bytes: Arc::new(Semaphore::new(IN_FLIGHT_BYTES)),
            rounds: JoinSet::new(),
            blocked: BTreeSet::new(),
            backlog: 0,
        }
    }

    /// Runs the garbage collection pass. Returns the number of overdue records that it could not remove, and
    /// whether every partition was scanned.
    async fn run(mut self) -> (u64, bool) {
        let mut is_complete = true;
        for partition in Arc::clone(&self.rings).first_primary_partitions() {
            let epoch = self.rings.placement().ring().epoch();
            let condition = self.maintenance.replica.gc_condition(partition);
            if condition.transition || condition.epoch != epoch {
                is_complete = false;
                break;
            }
            if let Err(error) = self.scan_partition(partition).await {
                tracing::warn!(partition = partition.0, %error, "garbage collection failed to scan a partition");
                is_complete = false;
            }
        }
        while let Some(result) = self.rounds.join_next().await {
            self.on_round_finished(result.ok());
        }
        (self.backlog, is_complete)
    }

    async fn scan_partition(&mut self, partition: PartitionId) -> Result<(), StoreError> {
        let (mut batch, mut after) = (RoundBatch::default(), None);
        loop {
            let page = self
                .maintenance
                .replica
                .page(partition, after.take(), PAGE_RECORDS)
                .await?;
            after = page.entries.last().map(|(key, _)| key.clone());
            let bytes: usize = page.entries.iter().map(|(_, state)| state.value_bytes()).sum();
            let cost =
                (page.entries.len() / RECORDS_PER_OPERATION) as u64 + bytes as u64 / BYTES_PER_OPERATION;
            self.acquire_budget(cost.max(PAGE_COST_MIN)).await;
            for (key, candidate, is_overdue, bytes) in self.candidates(page.entries) {
                batch.candidates.insert(key.as_bytes().clone(), candidate);
                batch.bytes += bytes;
                batch.overdue += u64::from(is_overdue);
                if batch.candidates.len() == ROUND_KEYS_MAX || batch.bytes >= ROUND_BYTES {
                    self.start_round(partition, std::mem::take(&mut batch)).await;
                }
            }
            if page.done || after.is_none() {
                break;
            }
        }
        if !batch.candidates.is_empty() {
            self.start_round(partition, batch).await;
        }
        Ok(())
    }

    /// Returns the records that this node would agree to garbage-collect, as (key, candidate, whether the
    /// removal is overdue, value bytes).
    fn candidates(&mut self, entries: Vec<(DataKey, KeyState)>) -> Vec<(DataKey, GcCandidate, bool, usize)> {
        let foreign = self
            .regions
            .as_ref()
            .map_or(&[][..], |regions| &regions.incarnations);
        let (wall_ms, retired) = (
            self.maintenance.cluster.clock.expired_until_ms(),
            self.maintenance.cluster.retired_actors(foreign),
        );
        let settings = &self.maintenance.config.background;
        let candidates = entries.into_iter().filter_map(|(key, state)| {
            let (target, replacement) =
                gc::collection_target(&state, wall_ms, settings.actors_max, &retired)?;
            let is_overdue = gc::is_overdue(&state, wall_ms, settings.gc_grace_ms);
            if self.maintenance.replica.records.garbage.quiet_ms(Some(&state)) < settings.gc_grace_ms {
                self.backlog += u64::from(is_overdue);
                return None;
            }
            let candidate = GcCandidate {
                digest: state.digest(),
                target,
                replacement,
            };
            Some((key, candidate, is_overdue, state.value_bytes()))
        });
        candidates.collect()
    }

    async fn start_round(&mut self, partition: PartitionId, batch: RoundBatch) {
        let weight = batch
            .bytes
            .clamp(IN_FLIGHT_BYTES / IN_FLIGHT_ROUNDS, IN_FLIGHT_BYTES);
        let permit = Arc::clone(&self.in_flight_bytes)
            .acquire_many_owned(weight as u32)
            .await;
        while let Some(result) = self.rounds.try_join_next() {
            self.on_round_finished(result.ok());
        }
        let Some(regions) = self
            .regions
            .clone()
            .filter(|_| !self.blocked.contains(&partition))
        else {
            self.backlog += batch.overdue;
            return;
        };
        let keys = batch.candidates.len() as u64;
        self.acquire_budget(keys).await;
        let (maintenance, rings) = (Arc::clone(&self.maintenance), Arc::clone(&self.rings));
        self.rounds.spawn(async move {
            let report =
                super::run_round(&maintenance.replica, &rings, regions, partition, batch.candidates).await;
            drop(permit);
            RoundResult {
                partition,
                is_blocked: report.not_clear.is_some(),
                // The report does not identify the keys that remain.
                backlog: batch.overdue.min(keys - report.removed),
            }
        });
    }

    fn on_round_finished(&mut self, result: Option<RoundResult>) {
        let Some(result) = result else { return };
        self.backlog += result.backlog;
        if result.is_blocked {
            self.blocked.insert(result.partition);
        }
    }

    /// Waits until garbage collection may perform `operations` more operations: either the background
    /// throttle admits them, or recent deletes and expiring writes have earned enough credit to bypass it.
    async fn acquire_budget(&mut self, operations: u64) {
        let maintenance = &self.maintenance;
        // Credit does not override an administrator's pause.
        maintenance.throttle.acquire(Task::Gc, 0, 0).await;
        // A write earns credit on all N replicas, but only the first primary collects the record.
        let cost = operations * u64::from(self.rings.placement().ring().factor());
        let mut throttle = pin!(maintenance.throttle.acquire(Task::Gc, operations as u32, 0));
        loop {
            let earned = maintenance.replica.records.garbage.credit_earned();
            if self.credit.try_spend(earned, cost, clock::monotonic_ms())
                || tokio::time::timeout(CREDIT_POLL, &mut throttle).await.is_ok()
            {
                return;
            }
        }
    }
}
