//! The node's side of a backup, which `dynamoctl` drives.
//!
//! For each hash range, `dynamoctl` first has all members hand over their hints, and *then* has one primary
//! pull the data of the other primaries. A write that W members acknowledged exists in W locations, each a
//! primary's disk or a hint. A hint is removed only once its owner has the write on disk. The backup
//! therefore misses a write only if a member failed to respond for each of these W locations.

pub(crate) mod changes;
pub(crate) mod progress;

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use dynamo_core::{
    anti_entropy::{ExchangeMode, MerkleTree, record_hash},
    health::{Condition, Use},
    mutant,
    types::{KeyHash, MemberId, PartitionId},
    version::KeyState,
};
use dynamo_proto::admin::{
    GatherRequest, GatherResponse, HandHintsRequest, HandHintsResponse, Holder, HoldersResponse, Moment,
    Primaries, SilentMember,
};
use dynamo_storage::{
    DataKey, KeySpace, ScanLimit, Store, StoreError,
    keys::{HashRange, HintRange, StorageKey},
    read_store, records,
    trees::PartitionTrees,
};
use futures::future::try_join_all;
use tonic::Status;

use super::{Task, anti_entropy};
use crate::{
    cluster::{ActiveRings, Cluster, membership::Membership, peers::ReplicaWriteOptions},
    maintenance::Maintenance,
    replica::{LocalReplica, Records},
};

/// Limit on the hints that are copied to a primary concurrently before a backup.
const HINT_PAGE: ScanLimit = ScanLimit {
    entries: 64,
    bytes: 4 << 20,
};
/// Number of garbage collection marks read per page.
const MARKS_PER_PAGE: usize = 256;
/// Maximum attempts of the anti-entropy exchange that precedes a partition's backup. A peer admits one
/// exchange per partition at a time, so others must retry.
const EXCHANGE_ATTEMPTS: u32 = 40;
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Interval of the status requests that detect a peer's stalled disk.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the members that may hold records, and the primaries of each partition, for planning a backup or
/// restore.
pub(crate) fn holders(replica: &LocalReplica) -> Result<HoldersResponse, Status> {
    let cluster = &replica.cluster;
    let rings = cluster.serving_rings()?;
    let dead = rings.layouts().dead();
    let alive: Vec<&MemberId> = rings
        .layouts()
        .members()
        .filter(|member| !dead.contains(*member))
        .collect();
    let holder = |member: &&MemberId| {
        let entry = cluster.membership.entry(member);
        let location = entry.map(|entry| (entry.zone.as_str().to_owned(), entry.admin_address));
        let (zone, admin_address) = location.unwrap_or_default();
        Holder {
            member_id: member.to_string(),
            zone,
            admin_address,
            ip_address: cluster.verified_ip_address(member),
        }
    };
    let ring = rings.placement().ring();
    let primaries = |partition| {
        let indexes = rings
            .primaries_of(PartitionId(partition))
            .filter_map(|member| alive.iter().position(|other| *other == member));
        Primaries {
            holders: indexes.map(|index| index as u32).collect(),
        }
    };
    Ok(HoldersResponse {
        highest_round: replica.highest_round(),
        cluster_id: ring.cluster_id().0.to_vec().into(),
        ring_hash: ring.hash(),
        factor: ring.factor(),
        awaited_dead: (replica.awaited_dead_members().iter())
            .map(|(member, _)| member.to_string())
            .collect(),
        holders: alive.iter().map(holder).collect(),
        partitions: (0..ring.partitions()).map(primaries).collect(),
    })
}

/// Copies all of this node's hints in a hash range to the requested primary, regardless of their owner, so
/// that a backup from that primary includes them.
pub(crate) async fn copy_hints(
    maintenance: &Maintenance,
    request: HandHintsRequest,
) -> Result<HandHintsResponse, Status> {
    let rings = maintenance.cluster.serving_rings()?;
    if !maintenance.replica.permits(Use::KeepStore) {
        // The hints of a rolled-back volume may hold records that have since been garbage-collected.
        return Err(Status::unavailable(
            "cannot copy hints for a backup: no peer has confirmed the node's store yet, so it may be stale",
        ));
    }
    let target =
        MemberId::new(&request.member_id).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let hashes = parse_hash_range(request.hash_first, request.hash_last)?;
    let mut hints = 0;
    for owner in maintenance.replica.records.hints.owners().into_keys() {
        let mut after = None;
        loop {
            // Throttle before reading: a hint that was read and then delayed could resurrect a key that was
            // garbage-collected in the meantime.
            maintenance.throttle.acquire(Task::Backup, 1, 0).await;
            let (operation, rings) = maintenance.cluster.rings.begin_operation(&rings);
            let (page, next) = read_hint_page(&maintenance.replica.records, &owner, &hashes, after).await?;
            let bytes = page.iter().map(|(_, state)| state.encode().len() as u64).sum();
            hints += page.len() as u64;
            let count = page.len() as u32;
            try_join_all(
                page.into_iter()
                    .map(|(key, state)| copy_hint(&maintenance.replica, &rings, &target, key, state)),
            )
            .await?;
            // A paused backup must not block a ring transition.
            drop(operation);
            maintenance.throttle.acquire(Task::Backup, count, bytes).await;
            after = next;
            if after.is_none() {
                break;
            }
        }
    }
    Ok(HandHintsResponse { hints })
}

type BackupHintPage = (Vec<(DataKey, KeyState)>, Option<StorageKey>);

async fn read_hint_page(
    records: &Records,
    owner: &MemberId,
    hashes: &RangeInclusive<u64>,
    after: Option<StorageKey>,
) -> Result<BackupHintPage, Status> {
    let range = HintRange::hashes(owner, hashes);
    let read = read_store(
        records.hints.store(),
        "reading hints for a backup",
        move |store| {
            let (mut lower, upper) = range.as_range();
            if let Some(after) = &after {
                lower = std::ops::Bound::Excluded(after.as_bytes());
            }
            let page = store.scan(KeySpace::Data, (lower, upper), HINT_PAGE)?;
            let mut hints = Vec::with_capacity(page.entries.len());
            let mut last = None;
            for (bytes, state) in page.entries {
                let (owner, key) = StorageKey::parse_hint(&bytes).map_err(|error| damaged_error(&error))?;
                let storage_key = StorageKey::hint(&owner, &key);
                hints.push((key, records::decode(&storage_key, state)?));
                last = Some(storage_key);
            }
            Ok((hints, last.filter(|_| !page.done)))
        },
    );
    read.await.map_err(|error| data_loss_status(&error))
}

async fn copy_hint(
    replica: &LocalReplica,
    rings: &ActiveRings,
    target: &MemberId,
    key: DataKey,
    state: KeyState,
) -> Result<(), Status> {
    let failed = || Status::unavailable(format!("failed to deliver a hint to {target}"));
    if target == rings.me() {
        return replica
            .repair(key, state, true)
            .await
            .map(drop)
            .map_err(|_| failed());
    }
    let to = replica
        .cluster
        .membership
        .destination(target)
        .ok_or_else(failed)?;
    let replication = ReplicaWriteOptions {
        sync: true,
        ..ReplicaWriteOptions::default()
    };
    match replica
        .cluster
        .peers
        .write(&to, &key, state.encode(), replication)
        .await
    {
        Ok(ack) if ack.durable => Ok(()),
        _ => Err(failed()),
    }
}

/// Prepares a partition for a backup by pulling it from all its other primaries. Returns the resulting
/// checksums and the members that could not be pulled from.
pub(crate) async fn pull_partition(
    maintenance: &Arc<Maintenance>,
    request: GatherRequest,
) -> Result<GatherResponse, Status> {
    let rings = maintenance.cluster.serving_rings()?;
    let partition = PartitionId(request.partition);
    let hashes = parse_hash_range(request.hash_first, request.hash_last)?;
    let ring = rings.placement().ring();
    if request.partition >= ring.partitions() || !rings.is_partition_primary(partition) {
        return Err(Status::failed_precondition(format!(
            "cannot back up from this node: the node is not a primary of partition {}",
            partition.0
        )));
    }
    let partition_range = ring.range(partition);
    if !partition_range.contains(hashes.start()) || !partition_range.contains(hashes.end()) {
        return Err(Status::invalid_argument(
            "the hash range is outside the partition",
        ));
    }
    if let Some(condition) = maintenance.replica.blocker(Use::BackUp, Some(partition)) {
        return Err(match condition {
            Condition::UndecidedRegion | Condition::NewRegion | Condition::DiskStalled => {
                maintenance.replica.rejection(condition).into()
            }
            _ => Status::failed_precondition(
                "cannot back up from this node: the node's store is suspect or unconfirmed, so it may lack \
                 acknowledged writes",
            ),
        });
    }
    let moment = current_moment(&maintenance.cluster.membership, &rings);
    let dead = rings.layouts().dead();
    let others = rings.primaries_of(partition);
    let others = others.filter(|member| *member != rings.me() && !dead.contains(*member));
    let mut unavailable = Vec::new();
    for member in others {
        let result = tokio::select! {
            biased;
            result = catch_up_from(maintenance, partition, member) => result,
            () = Box::pin(wait_for_stall(&maintenance.cluster, member)) => Err("its disk is stalled"),
        };
        if let Err(reason) = result {
            unavailable.push(SilentMember {
                member_id: member.to_string(),
                why: reason.to_owned(),
            });
        }
    }
    if !maintenance.replica.records.sync().await {
        return Err(Status::internal(
            "cannot back up from this node: the node failed to sync its disk",
        ));
    }
    let sums = leaf_hashes(&maintenance.replica.records, partition, hashes).await?;
    ensure_unchanged(&maintenance.cluster, &moment)?;
    Ok(GatherResponse {
        moment: Some(moment),
        sums,
        silent: unavailable,
    })
}

/// Returns once `member` reports a stalled disk. Such a member stays reachable, but its reads may hang, and
/// its own blocked exchange locks a partition indefinitely.
async fn wait_for_stall(cluster: &Cluster, member: &MemberId) {
    // Most exchanges end sooner, and need no status request.
    tokio::time::sleep(RETRY_DELAY).await;
    loop {
        let conditions = cluster.conditions_of(member).await;
        if conditions.is_some_and(|conditions| !conditions.permit(Use::Write)) {
            return;
        }
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
    }
}

async fn catch_up_from(
    maintenance: &Arc<Maintenance>,
    partition: PartitionId,
    member: &MemberId,
) -> Result<(), &'static str> {
    for attempt in 0..EXCHANGE_ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        if !maintenance.cluster.peers.is_reachable(member) {
            return Err("it is unreachable");
        }
        let report = anti_entropy::run(
            maintenance,
            Task::Backup,
            partition,
            member,
            ExchangeMode::PullOnly,
        )
        .await;
        match report {
            Some(report) if report.complete => return Ok(()),
            Some(report) if report.finished || report.peer_suspect => {
                mutant!("BackupWaitsForSuspects", continue);
                return Err("its store is suspect");
            }
            _ => {}
        }
    }
    Err("anti-entropy with it timed out")
}

/// Returns a backup's checksums for a hash range, one for each Merkle tree leaf that covers the range. Unlike
/// the hashes used by anti-entropy, the checksums include records that are marked for garbage collection.
async fn leaf_hashes(
    records: &Records,
    partition: PartitionId,
    hashes: RangeInclusive<u64>,
) -> Result<Vec<u64>, Status> {
    let trees = Arc::clone(&records.trees);
    // Run on the writer thread, where records and trees are consistent.
    let sums = records
        .writer
        .inspect(move |store| compute_leaf_hashes(store, &trees, partition, &hashes));
    let sums = sums
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    sums.map_err(|error| data_loss_status(&error))?.ok_or_else(|| {
        Status::unavailable(
            "cannot compute backup checksums yet: the node's Merkle tree is still being built",
        )
    })
}

/// Computes a backup's checksums for a hash range, or returns `None` while the Merkle tree is being built.
/// They are the tree's leaf hashes plus the records that are marked for garbage collection. A backup needs
/// those records: their removal may still be aborted, and some are marked only for version vector truncation.
fn compute_leaf_hashes(
    store: &dyn Store,
    trees: &PartitionTrees,
    partition: PartitionId,
    hashes: &RangeInclusive<u64>,
) -> Result<Option<Vec<u64>>, StoreError> {
    let Some(tree) = trees.snapshot(partition) else {
        return Ok(None);
    };
    let shape = MerkleTree::shape(&tree);
    let leaf_of = |hash: u64| shape.leaf_of(KeyHash(hash));
    let first = leaf_of(*hashes.start());
    let mut sums = tree.hashes(shape.leaf_level(), first, leaf_of(*hashes.end()) + 1 - first);
    let mut range = HashRange::all(hashes);
    loop {
        let marks = records::scan_marks(store, &range, MARKS_PER_PAGE)?;
        for (key, _) in &marks {
            if let Some(state) = store.get(KeySpace::Data, key.as_bytes())? {
                let sum = &mut sums[(leaf_of(key.hash().0) - first) as usize];
                *sum = sum.wrapping_add(record_hash(key.as_bytes(), &state));
            }
        }
        match marks.last() {
            Some((last, _)) => range = range.after(last),
            None => return Ok(Some(sums)),
        }
    }
}

fn parse_hash_range(first: u64, last: u64) -> Result<RangeInclusive<u64>, Status> {
    if first <= last {
        return Ok(first..=last);
    }
    Err(Status::invalid_argument(
        "invalid backup request: a range of hashes ends before it begins",
    ))
}

fn current_moment(membership: &Membership, rings: &ActiveRings) -> Moment {
    let (ring, base) = (rings.newest(), rings.placement().ring());
    Moment {
        incarnation_id: membership.incarnation().id,
        ring_epoch: ring.epoch,
        ring_hash: ring.hash,
        // Include the base ring: when it is retired, data moves to other members although the newest ring
        // stays the same.
        base_epoch: base.epoch(),
        base_hash: base.hash(),
    }
}

/// Fails if this node's incarnation or rings have changed since `before`, when the backup of a hash range
/// began, because the data that was gathered for it may then be incomplete.
fn ensure_unchanged(cluster: &Cluster, before: &Moment) -> Result<(), Status> {
    let rings = cluster.serving_rings()?;
    if is_same_moment(&current_moment(&cluster.membership, &rings), before) {
        return Ok(());
    }
    Err(Status::aborted(
        "the node's incarnation or the ring has changed during the backup of this hash range, so its data \
         may be incomplete",
    ))
}

/// Returns true if the node's incarnation and rings are the same at two points of a backup. Ignores the base
/// ring if `before` has none, because older `dynamoctl` releases do not send it.
fn is_same_moment(now: &Moment, before: &Moment) -> bool {
    let has_base = before.base_epoch != 0;
    mutant!("BackupIgnoresBaseRing", let has_base = false);
    let base = |moment: &Moment| (moment.base_epoch, moment.base_hash);
    let rest = |moment: &Moment| (moment.incarnation_id, moment.ring_epoch, moment.ring_hash);
    rest(now) == rest(before) && (!has_base || base(now) == base(before))
}

fn data_loss_status(error: &StoreError) -> Status {
    Status::data_loss(error.to_string())
}

fn damaged_error(error: &dyn std::error::Error) -> StoreError {
    StoreError::Damaged {
        operation: "reading for a backup".to_owned(),
        reason: error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When the base ring is retired, data moves to other members although the newest ring stays the same.
    #[test]
    fn backup_moment_changes_with_the_base_ring_or_incarnation() {
        let before = Moment {
            incarnation_id: 7,
            ring_epoch: 2,
            ring_hash: 22,
            base_epoch: 1,
            base_hash: 11,
        };
        let retired = Moment {
            base_epoch: 2,
            base_hash: 22,
            ..before
        };
        assert!(is_same_moment(&before, &before) && !is_same_moment(&retired, &before));
        let without_base = Moment {
            base_epoch: 0,
            base_hash: 0,
            ..before
        };
        assert!(is_same_moment(&retired, &without_base));
        let new_incarnation = Moment {
            incarnation_id: 8,
            ..before
        };
        assert!(!is_same_moment(&new_incarnation, &without_base));
    }
}
