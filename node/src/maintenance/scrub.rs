//! Reads all records once per `background.scrubIntervalMs`, to find damage that no request touches.
//!
//! Bad blocks are passed on to [`corruption`](super::corruption), and bad records to [`refetch`](super::refetch).
//! The scrub also checks the Merkle trees against the records. Its position follows from the time, so that a
//! restart neither repeats nor starves it.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{
    admission::BYTES_PER_OPERATION,
    anti_entropy::{TreeShape, record_hash},
    types::{KeyHash, digest_u64},
};
use dynamo_storage::{
    DataKey, ScanLimit, Store, StoreError,
    trees::{PartitionTrees, leaf_keys},
};
use tokio::time::MissedTickBehavior;

use super::{RECORDS_PER_OPERATION, Task};
use crate::maintenance::Maintenance;

/// A pass has 2^12 steps. Each consists of whole Merkle tree leaves, for any partition count.
const STEP_BITS: u32 = 12;
const RECHECK_LIMIT: ScanLimit = ScanLimit {
    entries: 1024,
    bytes: 4 << 20,
};

pub(super) async fn run(maintenance: Arc<Maintenance>) {
    let step_ms = maintenance.config.background.scrub_interval_ms >> STEP_BITS;
    // The replicas of a partition must not all read it at the same time.
    let offset = digest_u64(maintenance.cluster.membership.http_address().as_bytes());
    let period = Duration::from_millis(step_ms);
    let mut steps = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
    steps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut step = (clock::wall_ms() / step_ms).wrapping_add(offset);
    loop {
        steps.tick().await;
        step = step.wrapping_add(1);
        let first = step << (u64::BITS - STEP_BITS);
        if let Err(error) = scrub(&maintenance, first..=first | (u64::MAX >> STEP_BITS)).await {
            tracing::warn!(error = format!("{error:#}"), "the scrub failed to read records");
        }
    }
}

async fn scrub(maintenance: &Maintenance, hashes: RangeInclusive<u64>) -> anyhow::Result<()> {
    let records = &maintenance.replica.records;
    let Some(shape) = records.trees.shape() else {
        return Ok(());
    };
    let mut next = Some(*hashes.start());
    while let Some(hash) = next.filter(|hash| hashes.contains(hash)).map(KeyHash) {
        let leaf = shape.leaf_range(shape.partition_of(hash), shape.leaf_of(hash));
        next = leaf.end().checked_add(1);
        if leaf_hash(&records.trees, shape, hash).is_none() {
            continue;
        }
        let sum = read_leaf(maintenance, &leaf).await?;
        if sum.is_none() || sum == leaf_hash(&records.trees, shape, hash) {
            continue;
        }
        // Most likely a write has overtaken the read.
        let trees = Arc::clone(&records.trees);
        let is_wrong = records.writer.inspect(move |store| {
            let expected = leaf_hash(&trees, shape, hash);
            sum_leaf(store, &leaf).map(|sum| expected.is_some_and(|expected| expected != sum))
        });
        if is_wrong.await?? {
            tracing::error!(key_hash = %hash, "a Merkle tree differs from the records; rebuilding all trees");
            records.checkpoints.discard(&records.writer);
        }
    }
    Ok(())
}

/// Returns the hash of the leaf that contains `hash`, if the node has its tree.
fn leaf_hash(trees: &PartitionTrees, shape: TreeShape, hash: KeyHash) -> Option<u64> {
    let leaf = shape.leaf_of(hash) as usize;
    trees.with_tree(shape.partition_of(hash), |tree| {
        (tree.shape() == shape).then(|| tree.leaves()[leaf])
    })?
}

/// Returns the sum of the records' hashes, or `None` if a record is corrupt.
async fn read_leaf(maintenance: &Maintenance, leaf: &RangeInclusive<u64>) -> anyhow::Result<Option<u64>> {
    let (records, mut sum, mut after) = (&maintenance.replica.records, Some(0_u64), None);
    loop {
        let page = records.encoded_page(leaf, after.as_ref()).await?;
        let mut bytes = 0;
        for (key, state) in &page.records {
            let is_intact = records
                .decode(&DataKey::parse(key.clone())?, state.clone())
                .is_ok();
            sum = sum
                .filter(|_| is_intact)
                .map(|sum| sum.wrapping_add(record_hash(key, state)));
            bytes += state.len();
        }
        let cost = page.records.len() / RECORDS_PER_OPERATION + bytes / BYTES_PER_OPERATION as usize;
        maintenance.throttle.acquire(Task::Exchange, cost as u32, 0).await;
        let Some(next) = page.next else { return Ok(sum) };
        after = Some(DataKey::parse(next)?);
    }
}

fn sum_leaf(store: &dyn Store, leaf: &RangeInclusive<u64>) -> Result<u64, StoreError> {
    let (mut sum, mut after) = (0_u64, None);
    loop {
        let page = leaf_keys(store, leaf, after.as_ref(), RECHECK_LIMIT)?;
        sum = page
            .keys
            .iter()
            .fold(sum, |sum, (_, hash)| sum.wrapping_add(*hash));
        after = page.next;
        if after.is_none() {
            return Ok(sum);
        }
    }
}
