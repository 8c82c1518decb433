//! Ring transitions: this node confirms its steps when they are due, pulls the partitions that it gains, and
//! hands off those that it loses. Paper: §4.9, §6.2.
//!
//! ```text
//!   steps     known, synced, reading: each persisted, then gossiped   as soon as it is due
//!   pull      gained partitions, from their previous owners           once all members know the ring
//!   strays    partitions that this node no longer holds: handed       after the base ring changes,
//!             off to their owners, then erased                        and periodically
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use dynamo_clock as clock;
use dynamo_core::{
    anti_entropy::{ExchangeMode, ExchangeReport},
    health::{Condition, Conditions, Use},
    membership::RingVersion,
    mutant,
    transition::{LocalProgress, RingSync, Step},
    types::{MemberId, PartitionId},
    version::KeyState,
};
use dynamo_storage::{
    DataKey, StoreError,
    keys::HashRange,
    read_store, records,
    writer::{Swap, SwapCondition},
};
use futures::future::join_all;
use tokio::time::Instant;

use super::{Task, anti_entropy, bulk, gc::unmark, idle, promise_transfer::PromiseTransfer};
use crate::{
    cluster::{ActiveRings, membership::Membership, step_name},
    gossip,
    maintenance::Maintenance,
    replica::{LocalReplica, Records},
};

/// Interval between scans for stray records: records in partitions that no ring assigns to this node. A ring
/// transition schedules its own strays without a scan.
const UNOWNED_SCAN_INTERVAL: Duration = Duration::from_mins(1);
/// The time for which a source must report unreadable blocks before its partitions are pulled from the other replicas.
const UNREADABLE_SOURCE_WAIT: Duration = Duration::from_secs(10);
/// Number of records erased per batch from a partition that this node no longer holds.
const ERASE_BATCH_RECORDS: usize = 256;

/// Runs the loop that confirms ring transition steps as they become due.
pub(super) async fn step_loop(maintenance: Arc<Maintenance>) {
    loop {
        maintenance
            .cluster
            .wakeups
            .wait_for_transition(maintenance.tick())
            .await;
        while let Some(rings) = maintenance.cluster.rings.active()
            && rings.layouts().in_transition()
            && maintenance.replica.permits(Use::Participate)
        {
            if maintenance.cluster.rings.should_clear_marks(rings.newest())
                && unmark(&maintenance.replica, None).await
            {
                maintenance.cluster.rings.on_marks_cleared(rings.newest());
            }
            let local = maintenance.replica.local_progress(&rings);
            if rings.is_leaving()
                && !maintenance.cluster.process.clients_closing().is_cancelled()
                && is_last_step_due(&maintenance.cluster.membership, local)
            {
                disconnect_clients(&maintenance.replica).await;
                // The rings may have changed while the clients were disconnected.
                continue;
            }
            if !rings.is_leaving() && maintenance.cluster.process.clients_closing().is_cancelled() {
                maintenance.cluster.process.request_restart(
                    "this member was leaving, but a newer ring lists this member again; restarting to \
                     accept clients",
                );
                return;
            }
            // In a task of its own, because a shutdown cancels this loop. A step that is persisted but not
            // applied would be reverted on disk by the next write of the view.
            let replica = Arc::clone(&maintenance.replica);
            let step = tokio::spawn(async move {
                let membership = &replica.cluster.membership;
                membership.confirm_next_step(&replica.records.writer, local).await
            });
            let Some(mark) = super::propagate_panic(step.await).flatten() else {
                break;
            };
            tracing::info!(
                epoch = mark.ring.epoch,
                step = step_name(mark.step),
                "completed a ring transition step"
            );
            if mark.step == Step::Reading && rings.is_leaving() {
                // This node exits once all members have confirmed this step, and the others cannot proceed
                // without its mark, so send it now.
                gossip::announce_rings(&maintenance.replica).await;
            }
            maintenance.replica.on_ring_changed();
            maintenance.cluster.wakeups.trigger_gossip();
        }
    }
}

fn is_last_step_due(membership: &Membership, local: LocalProgress) -> bool {
    let transition = membership.transition();
    let due = transition.and_then(|transition| transition.next_step_mark(local));
    due.is_some_and(|mark| mark.step == Step::Reading)
}

/// Drains the clients of a leaving member, which can serve no requests once all members have taken the last
/// step. First reports not ready, so that load balancers stop routing here, then closes the client
/// connections.
async fn disconnect_clients(replica: &LocalReplica) {
    replica.cluster.process.set_leaving(true);
    tokio::time::sleep(Duration::from_secs(replica.config.leave_s)).await;
    if replica
        .cluster
        .rings
        .active()
        .is_some_and(|rings| rings.is_leaving())
    {
        replica.cluster.process.close_clients();
        let grace = Duration::from_secs(replica.config.shutdown_grace_s);
        let _ = tokio::time::timeout(grace, replica.cluster.process.clients_closed().cancelled()).await;
    } else {
        replica.cluster.process.set_leaving(false);
    }
}

/// Runs a loop that pulls the partitions that this node gains in a ring transition, one at a time.
pub(super) async fn pull_gained_partitions(maintenance: Arc<Maintenance>) {
    let mut unreadable_sources = UnreadableSources::default();
    loop {
        if !pull_next(&maintenance, &mut unreadable_sources).await {
            if !maintenance.cluster.is_in_transition() {
                unreadable_sources.0.clear();
            }
            idle(&maintenance).await;
        }
    }
}

/// Pulls the next partition that this node gains in a ring transition, if a pull can start now. Returns false
/// if there was no work or the pull was incomplete.
async fn pull_next(maintenance: &Arc<Maintenance>, unreadable_sources: &mut UnreadableSources) -> bool {
    // As in recovery, first wait for in-flight requests that may have counted an acknowledgement from the
    // lost disk.
    let is_too_early = maintenance
        .replica
        .trust
        .with_recovery(|recovery| clock::monotonic_ms() < recovery.earliest_ms());
    if !maintenance.replica.permits(Use::Participate)
        || is_too_early == Some(true)
        || !maintenance.cluster.membership.can_sync()
    {
        return false;
    }
    skip_promotions_if_full(&maintenance.replica);
    let is_reachable = |member: &MemberId| maintenance.cluster.peers.is_reachable(member);
    let next = maintenance.cluster.rings.with_sync(|sync| {
        let ring = sync.ring();
        sync.next(&is_reachable, clock::random_u64())
            .map(|next| (ring, next))
    });
    let Some(Some((ring, (partition, member)))) = next else {
        return false;
    };
    maintenance.cluster.rings.on_pull_started();
    let promises = PromiseTransfer::fetch(&maintenance.replica, partition, &member).await;
    bulk::copy_partition(maintenance, Task::Transfer, partition, &member).await;
    let report = anti_entropy::run(
        maintenance,
        Task::Transfer,
        partition,
        &member,
        ExchangeMode::PullOnly,
    )
    .await;
    // Records that compared equal may come from local writes that are not synced yet.
    let complete = report.is_some_and(|report| report.complete) && promises.store(&maintenance.replica).await;
    let is_unreadable = unreadable_sources
        .on_pulled(&maintenance.replica, &member, report)
        .await;
    let rings = maintenance.cluster.rings.active();
    maintenance.cluster.rings.with_sync(|sync| {
        // Do not credit the pull to a replacement ring, whose pulls may start only once all members know it.
        if sync.ring() == ring {
            sync.on_exchange_ended(partition, &member, complete);
            if let Some(rings) = rings.filter(|rings| is_unreadable && rings.newest() == ring) {
                sync.avoid_source(rings.layouts(), rings.me(), partition, &member);
            }
        }
    });
    if maintenance.cluster.rings.with_sync(|sync| sync.is_done()) == Some(true) {
        maintenance.cluster.wakeups.trigger_transition();
    }
    complete
}

/// The time since which each source has reported unreadable blocks.
#[derive(Default)]
struct UnreadableSources(BTreeMap<MemberId, Instant>);

impl UnreadableSources {
    /// Records the result of a pull. Returns true if it has failed, and the other replicas should replace `source`.
    async fn on_pulled(
        &mut self,
        replica: &LocalReplica,
        source: &MemberId,
        report: Option<ExchangeReport>,
    ) -> bool {
        let Some(report) = report else { return false };
        // A suspect source is recovering, and is complete afterwards.
        let has_failed = !report.complete && !report.peer_suspect;
        let is_unreadable = |conditions: Conditions| conditions.contains(Condition::DiskUnreadable);
        if !has_failed
            || !replica.can_spare_a_source()
            || !replica
                .cluster
                .conditions_of(source)
                .await
                .is_some_and(is_unreadable)
        {
            self.0.remove(source);
            return false;
        }
        self.0
            .entry(source.clone())
            .or_insert_with(Instant::now)
            .elapsed()
            >= UNREADABLE_SOURCE_WAIT
    }
}

/// Keeps a full member from blocking a transition in which it gains no data. Other members also pull the partitions
/// in which they only move up, because a bucket with a lower N may not have reached them yet.
fn skip_promotions_if_full(replica: &LocalReplica) {
    if replica.cluster.is_in_transition()
        && replica.has(Condition::DiskFull)
        && !replica.has_lower_n()
        && replica.cluster.rings.with_sync(RingSync::skip_promotions) == Some(true)
    {
        replica.cluster.wakeups.trigger_transition();
    }
}

/// Runs the loop that finds records in partitions that no ring assigns to this node, hands them off to their
/// owners and erases them.
pub(super) async fn unowned_loop(maintenance: Arc<Maintenance>) {
    let mut last_scan: Option<Instant> = None;
    loop {
        let rings = maintenance
            .cluster
            .rings
            .active()
            .filter(|_| maintenance.replica.permits(Use::HandOff));
        let Some(rings) = rings else {
            idle(&maintenance).await;
            continue;
        };
        let has_no_unowned = maintenance.cluster.rings.with_unowned(|unowned| unowned.count()) == 0;
        if has_no_unowned && last_scan.is_none_or(|at| at.elapsed() > UNOWNED_SCAN_INTERVAL) {
            match find_unowned(&maintenance.replica.records, &rings).await {
                Ok(unowned) => {
                    last_scan = Some(Instant::now());
                    if !unowned.is_empty() {
                        let partitions = unowned.len();
                        tracing::info!(
                            partitions,
                            "found records in partitions that this node does not own; handing off stray \
                             records to their owners"
                        );
                        maintenance.replica.schedule_unowned(&rings, unowned);
                    }
                }
                Err(error) => tracing::warn!(%error, "failed to scan for stray records"),
            }
        }
        if !hand_off_next(&maintenance, &rings).await && !erase_next(&maintenance, &rings).await {
            idle(&maintenance).await;
        }
    }
}

/// Returns the partitions in which this node has records although no ring assigns them to it.
async fn find_unowned(
    records: &Records,
    rings: &Arc<ActiveRings>,
) -> Result<BTreeSet<PartitionId>, StoreError> {
    let rings = Arc::clone(rings);
    read_store(&records.store, "scanning for stray records", move |store| {
        let ring = rings.placement().ring();
        let mut unowned = BTreeSet::new();
        for partition in (0..ring.partitions()).map(PartitionId) {
            let hashes = ring.range(partition);
            if !rings.is_primary_in_any_ring(partition) && records::has_any(store, &HashRange::all(&hashes))?
            {
                unowned.insert(partition);
            }
        }
        Ok(unowned)
    })
    .await
}

async fn hand_off_next(maintenance: &Arc<Maintenance>, rings: &ActiveRings) -> bool {
    let base = RingVersion::from(rings.placement().ring().as_ref());
    let is_reachable = |member: &MemberId| maintenance.cluster.peers.is_reachable(member);
    let next = maintenance
        .cluster
        .rings
        .with_unowned(|unowned| unowned.next(rings.layouts(), &is_reachable, clock::random_u64()));
    let Some((partition, owner)) = next else {
        return false;
    };
    // Records that are marked for garbage collection would be left out of the exchange and then erased.
    let unmarked = unmark(&maintenance.replica, Some(partition)).await;
    mutant!("StrayErasedEarly", _ = erase(maintenance, partition).await);
    // Pulling first avoids sending records that the owner has in a newer state, but needs disk space.
    let mode = if maintenance.replica.permits(Use::AddData) {
        ExchangeMode::Both
    } else {
        ExchangeMode::PushOnly
    };
    let report = anti_entropy::run(maintenance, Task::Transfer, partition, &owner, mode).await;
    let complete = unmarked && report.is_some_and(|report| report.complete);
    maintenance
        .cluster
        .rings
        .with_unowned(|unowned| unowned.on_exchange_ended(base, partition, &owner, complete));
    complete
}

async fn erase_next(maintenance: &Maintenance, rings: &ActiveRings) -> bool {
    let Some(partition) = maintenance
        .cluster
        .rings
        .with_unowned(|unowned| unowned.erasable(rings.layouts()))
    else {
        return false;
    };
    match erase(maintenance, partition).await {
        Ok(records) => {
            tracing::info!(
                partition = partition.0,
                records,
                "erased a partition that this node no longer holds"
            );
            maintenance.replica.on_unowned_erased(partition);
            true
        }
        Err(error) => {
            tracing::warn!(partition = partition.0, %error, "cannot erase a partition");
            false
        }
    }
}

/// Erases a partition's records, except those that change concurrently. Returns the number erased.
async fn erase(maintenance: &Maintenance, partition: PartitionId) -> anyhow::Result<usize> {
    let (mut after, mut erased) = (None, 0);
    loop {
        maintenance
            .throttle
            .acquire(Task::Transfer, ERASE_BATCH_RECORDS as u32, 0)
            .await;
        let rings = maintenance.cluster.rings.active();
        if rings.is_none_or(|rings| rings.is_primary_in_any_ring(partition)) {
            // A ring has assigned the partition to this node again.
            return Ok(erased);
        }
        let replica = &maintenance.replica;
        let page = match replica.page(partition, after.clone(), ERASE_BATCH_RECORDS).await {
            Err(StoreError::Damaged { .. }) if erase_corrupt(replica, partition).await? => continue,
            page => page?,
        };
        after = page.entries.last().map(|(key, _)| key.clone());
        let removals = page
            .entries
            .iter()
            .map(|(key, state)| remove(&maintenance.replica.records, key, state));
        for removed in join_all(removals).await {
            erased += usize::from(removed?);
        }
        if page.done || after.is_none() {
            return Ok(erased);
        }
    }
}

/// Erases the corrupt records of a partition that was handed off. Returns true if there were any.
async fn erase_corrupt(replica: &LocalReplica, partition: PartitionId) -> anyhow::Result<bool> {
    let (mut after, mut has_erased) = (None, false);
    loop {
        let page = replica.encoded_page(partition, after).await?;
        for (key, state) in page.records {
            if KeyState::decode(state).is_err() {
                let key = DataKey::parse(key)?;
                replica.records.writer.remove_corrupt(&key).await?;
                replica.records.corrupt.remove(&key);
                has_erased = true;
            }
        }
        let Some(last) = page.next else {
            return Ok(has_erased);
        };
        after = Some(DataKey::parse(last)?);
    }
}

async fn remove(records: &Records, key: &DataKey, state: &KeyState) -> anyhow::Result<bool> {
    let expected = SwapCondition {
        digest: state.digest(),
        mark: None,
    };
    let removed = records.writer.swap(key, expected, Swap::Delete, true).await?;
    Ok(removed.is_some())
}
