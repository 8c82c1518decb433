//! The garbage collection scan. The first primary of each partition reads the records that are
//! [due](dynamo_storage::gc_schedule), batches the candidates into rounds, and runs them concurrently.

use std::{
    cell::RefCell,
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
    types::{KeyHash, PartitionId},
    version::{Actor, KeyState},
};
use dynamo_storage::StoreError;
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
/// Maximum size of a round with more than one record. Every node accepts a commit message of this size.
const ROUND_BYTES: usize = 1 << 20;
/// Upper bound on the bytes of a key's digests and framing in a message.
const KEY_OVERHEAD_BYTES: usize = 64;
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

/// The inputs of [`gc::collection_target`] for one partition.
struct CollectionRules {
    wall_ms: u64,
    actors_max: usize,
    is_retired: Box<dyn Fn(Actor) -> bool + Send + Sync>,
}

/// The result of examining a quiet record.
enum GcFinding {
    Candidate(GcCandidate),
    /// The record needs no check until it changes, `next_check_ms` has come, or one of `actors` has retired.
    Deferred {
        next_check_ms: Option<u64>,
        actors: BTreeSet<Actor>,
    },
}

impl CollectionRules {
    /// Examines a quiet record, which decodes its CRDT values.
    fn examine(&self, state: &KeyState) -> GcFinding {
        let target_if = |is_retired: &dyn Fn(Actor) -> bool| {
            gc::collection_target(state, self.wall_ms, self.actors_max, is_retired)
        };
        let live_actors = RefCell::new(BTreeSet::new());
        let target = target_if(&|actor: Actor| {
            let is_retired = (self.is_retired)(actor);
            if !is_retired {
                live_actors.borrow_mut().insert(actor);
            }
            is_retired
        });
        if let Some((target, replacement)) = target {
            return GcFinding::Candidate(GcCandidate {
                digest: state.digest(),
                target,
                replacement: replacement.as_ref().map(KeyState::encode),
            });
        }
        let mut actors = live_actors.take();
        if !actors.is_empty() && target_if(&|_: Actor| true).is_none() {
            actors.clear();
        }
        GcFinding::Deferred {
            next_check_ms: gc::next_check_ms(state, self.wall_ms),
            actors,
        }
    }
}

/// Schedules a record's next check. Returns a candidate if this node would agree to collect the record now.
async fn check_record(
    maintenance: &Maintenance,
    rules: &Arc<CollectionRules>,
    hash: KeyHash,
    state: KeyState,
) -> Option<GcCandidate> {
    let (records, grace_ms) = (
        &maintenance.replica.records,
        maintenance.config.background.gc_grace_ms,
    );
    let (schedule, wall_ms) = (&records.garbage.candidates, rules.wall_ms);
    let earliest_ms = records.garbage.earliest_due_ms(&state)?;
    let remaining_ms = grace_ms.saturating_sub(records.garbage.quiet_ms(Some(&state)));
    let due_ms = earliest_ms.max(wall_ms.saturating_add(remaining_ms));
    if due_ms > wall_ms {
        // Every scan counts the overdue records, for the backlog metric.
        let is_overdue = gc::is_overdue(&state, wall_ms, grace_ms);
        schedule.insert(hash, if is_overdue { 0 } else { due_ms });
        return None;
    }
    let decoded_bytes = if state.is_collectable(wall_ms) {
        0
    } else {
        state.value_bytes()
    };
    // Small values are decoded in this task, and a page can have thousands.
    tokio::task::coop::consume_budget().await;
    let rules = Arc::clone(rules);
    let examine = move || rules.examine(&state);
    match records
        .writer
        .offloader()
        .decode(hash, decoded_bytes, examine)
        .await
    {
        Some(GcFinding::Candidate(candidate)) => {
            // The round may fail.
            schedule.insert(hash, 0);
            return Some(candidate);
        }
        Some(GcFinding::Deferred {
            next_check_ms,
            actors,
        }) => {
            schedule.insert_on_retirement(hash, actors);
            if let Some(next_check_ms) = next_check_ms {
                schedule.insert(hash, next_check_ms);
            }
        }
        None => schedule.insert(hash, 0),
    }
    None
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
        let maintenance = Arc::clone(&self.maintenance);
        // An administrator's pause also stops a scan that has nothing to read.
        maintenance.throttle.acquire(Task::Gc, 0, 0).await;
        let (schedule, rules) = (
            &maintenance.replica.records.garbage.candidates,
            Arc::new(self.rules()),
        );
        schedule.check_retirements(&rules.is_retired);
        let hashes = self.rings.placement().ring().range(partition);
        let mut due = schedule.take_due(&hashes, rules.wall_ms);
        let mut batch = RoundBatch::default();
        while !due.is_empty() {
            let page = super::read_due(&maintenance.replica, &mut due, PAGE_RECORDS).await;
            let page = page.inspect_err(|_| schedule.invalidate(&hashes))?;
            let bytes: usize = page.iter().map(|(_, state)| state.value_bytes()).sum();
            let cost = (page.len() / RECORDS_PER_OPERATION) as u64 + bytes as u64 / BYTES_PER_OPERATION;
            self.acquire_budget(cost.max(PAGE_COST_MIN)).await;
            for (key, state) in page {
                let is_overdue =
                    gc::is_overdue(&state, rules.wall_ms, maintenance.config.background.gc_grace_ms);
                let value_bytes = state.value_bytes();
                let Some(candidate) = check_record(&maintenance, &rules, key.hash(), state).await else {
                    self.backlog += u64::from(is_overdue);
                    continue;
                };
                let replacement_bytes = candidate.replacement.as_ref().map_or(0, Bytes::len);
                let bytes = KEY_OVERHEAD_BYTES + key.as_bytes().len() + value_bytes.max(replacement_bytes);
                let is_full = batch.candidates.len() == ROUND_KEYS_MAX || batch.bytes + bytes > ROUND_BYTES;
                if is_full && !batch.candidates.is_empty() {
                    self.start_round(partition, std::mem::take(&mut batch)).await;
                }
                batch.candidates.insert(key.as_bytes().clone(), candidate);
                batch.bytes += bytes;
                batch.overdue += u64::from(is_overdue);
            }
        }
        schedule.finish(&hashes);
        if !batch.candidates.is_empty() {
            self.start_round(partition, batch).await;
        }
        Ok(())
    }

    fn rules(&self) -> CollectionRules {
        let cluster = &self.maintenance.cluster;
        let foreign = self
            .regions
            .as_ref()
            .map_or(&[][..], |regions| &regions.incarnations);
        CollectionRules {
            wall_ms: cluster.clock.expired_until_ms(),
            actors_max: self.maintenance.config.background.actors_max,
            is_retired: Box::new(cluster.retired_actors(foreign)),
        }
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
