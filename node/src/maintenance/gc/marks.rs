//! Drops the marks that garbage collection rounds leave on records.

use std::collections::BTreeMap;

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    gc::{GcRound, ROUND_KEYS_MAX},
    mutant,
    types::PartitionId,
};
use dynamo_storage::{
    DataKey, StoreError,
    keys::HashRange,
    read_store, records,
    writer::{Swap, SwapCondition},
};

use super::node_condition;
use crate::replica::LocalReplica;

/// The monotonic time at which a pass first found a mark of each round. Marks store no time.
#[derive(Default)]
pub(super) struct MarkAges {
    previous: BTreeMap<GcRound, u64>,
    current: BTreeMap<GcRound, u64>,
}

impl MarkAges {
    /// Records that the current pass found a mark of `round`, and returns the mark's age in milliseconds.
    fn observe(&mut self, round: GcRound) -> u64 {
        let now_ms = clock::monotonic_ms();
        let first_ms = self.previous.get(&round).copied().unwrap_or(now_ms);
        self.current.insert(round, first_ms);
        now_ms - first_ms
    }
}

/// Drops the garbage collection marks left by abandoned rounds or older rings, so that the marked records
/// take part in anti-entropy again.
pub(super) async fn drop_stale(replica: &LocalReplica, ages: &mut MarkAges) {
    drop_marks(replica, None, Some(ages)).await;
    ages.previous = std::mem::take(&mut ages.current);
}

/// Durably drops all garbage collection marks in a base ring partition, or in the whole store if `partition`
/// is `None`. Returns false if a mark may be left.
pub(crate) async fn unmark(replica: &LocalReplica, partition: Option<PartitionId>) -> bool {
    drop_marks(replica, partition, None).await
}

async fn drop_marks(
    replica: &LocalReplica,
    partition: Option<PartitionId>,
    mut ages: Option<&mut MarkAges>,
) -> bool {
    let Some(rings) = replica.cluster.rings.active() else {
        return false;
    };
    let ring = rings.placement().ring();
    let hashes = partition.map_or(0..=u64::MAX, |partition| ring.range(partition));
    let mut range = HashRange::all(&hashes);
    let mut all_dropped = true;
    loop {
        let next = range.clone();
        let page = read_store(
            &replica.records.store,
            "scanning garbage collection marks",
            move |store| records::scan_marks(store, &next, ROUND_KEYS_MAX),
        );
        let marks = match page.await {
            Ok(marks) => marks,
            Err(error) => {
                tracing::warn!(%error, "failed to scan garbage collection marks");
                return false;
            }
        };
        let Some((last, _)) = marks.last() else {
            return all_dropped;
        };
        range = range.after(last);
        all_dropped &= drop_page(replica, marks, ages.as_deref_mut())
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to read records that are marked for garbage collection");
                false
            });
    }
}

/// Drops those garbage collection `marks` that were left by abandoned rounds or older rings, or all of them
/// without `ages`. Returns false if a mark may be left.
async fn drop_page(
    replica: &LocalReplica,
    marks: Vec<(DataKey, Bytes)>,
    mut ages: Option<&mut MarkAges>,
) -> Result<bool, StoreError> {
    let keys = marks.iter().map(|(key, _)| key.clone()).collect();
    let replicas = replica
        .records
        .load_gc_states(keys, replica.cluster.clock.expired_until_ms())
        .await?;
    let grace_ms = replica.config.background.gc_grace_ms;
    let (mut swaps, mut all_dropped) = (Vec::new(), true);
    for ((key, mark), record) in marks.into_iter().zip(replicas) {
        let record = match record {
            Ok(record) => record,
            Err(error) => {
                tracing::warn!(key_hash = %key.hash(), %error, "failed to read a marked record");
                all_dropped = false;
                continue;
            }
        };
        // A mark that cannot be decoded counts as stale.
        let is_kept = ages.as_deref_mut().zip(record.mark).is_some_and(|(ages, mark)| {
            mutant!(
                "MarksAgeWithTheirRecord",
                return !mark.is_stale(node_condition(replica, &key), record.quiet_ms, grace_ms)
            );
            let age_ms = ages.observe(mark.round);
            !mark.is_stale(node_condition(replica, &key), age_ms, grace_ms)
        });
        if is_kept {
            all_dropped = false;
        } else if let Some(digest) = record.digest {
            let mark = Some(mark);
            swaps.push((key.into(), SwapCondition { digest, mark }, Swap::Unmark));
        }
    }
    if swaps.is_empty() {
        return Ok(all_dropped);
    }
    // If a record has changed since it was read, that change has already cleared its mark.
    let results = replica.records.writer.swap_all(swaps, true).await;
    Ok(all_dropped && results.is_ok_and(|results| results.iter().all(Result::is_ok)))
}
