//! Drops the bytes of expired values while a member or a region is absent, which blocks garbage collection.

use dynamo_core::{admission::BYTES_PER_OPERATION, bucket::Conflict, gc, health::Use, types::PartitionId};
use futures::future::join_all;

use crate::maintenance::{Maintenance, RECORDS_PER_OPERATION, Task};

/// Maximum number of records that are read at once.
const PAGE_RECORDS: usize = 256;

/// Reads the expired records in all partitions of this node, for as long as a member or region is absent.
pub(super) async fn drop_values(maintenance: &Maintenance) {
    let (replica, cluster) = (&maintenance.replica, &maintenance.cluster);
    let Some(rings) = &cluster.rings.active() else {
        return;
    };
    let (garbage, grace_ms) = (
        &replica.records.garbage,
        maintenance.config.background.gc_grace_ms,
    );
    let partitions = (0..rings.placement().ring().partitions()).map(PartitionId);
    for partition in partitions.filter(|partition| rings.is_partition_primary(*partition)) {
        let is_blocked = || cluster.is_any_absent(rings) || replica.dead.blocks_collection();
        let can_drop = || is_blocked() && replica.permits_in(Use::CollectGarbage, partition);
        if !can_drop() {
            continue;
        }
        let hashes = rings.placement().ring().range(partition);
        let mut due = garbage
            .expiries
            .take_due(&hashes, cluster.clock.expired_until_ms());
        while !due.is_empty() {
            // Garbage collection logs the errors of the same reads.
            let page = super::read_due(replica, &mut due, PAGE_RECORDS).await;
            let Some(page) = page.ok().filter(|_| can_drop()) else {
                garbage.expiries.invalidate(&hashes);
                break;
            };
            // A record stays scheduled until a scan finds it without values, because its merge may fail.
            for (key, record) in &page {
                garbage.schedule_expiry(key.hash(), record);
            }
            let wall_ms = cluster.clock.expired_until_ms();
            // A record without siblings has no age, and the backlog metric counts it at once.
            let expired = page
                .iter()
                .filter(|(_, record)| gc::is_overdue(record, wall_ms, grace_ms));
            let merges = expired.filter_map(|(key, record)| {
                let is_lww = cluster.bucket(key.bucket()).conflict == Conflict::Lww;
                let quiet_ms = garbage.quiet_ms(Some(record));
                let change = gc::drop_expired_values(record, is_lww, wall_ms, quiet_ms, grace_ms)?;
                Some(replica.repair(key.clone(), change, false))
            });
            let merge_count = join_all(merges).await.len();
            let bytes: usize = page.iter().map(|(_, record)| record.value_bytes()).sum();
            let cost =
                1 + merge_count + page.len() / RECORDS_PER_OPERATION + bytes / BYTES_PER_OPERATION as usize;
            maintenance.throttle.acquire(Task::Gc, cost as u32, 0).await;
        }
        garbage.expiries.finish(&hashes);
    }
}
