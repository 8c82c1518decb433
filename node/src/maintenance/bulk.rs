//! Bulk-copies a partition to a node that has almost none of its data. Paper: §6.2 (strategy 3).
//!
//! ```text
//!   source    page ─▶ page ─▶ page                records in their stored encoding, 1 MiB per page
//!   local                │  validated
//!                        ▼
//!                 a sorted run (a file)           written outside the store; blocks no writes
//!                        │  ingested
//!                        ▼
//!                 the store and its Merkle tree   concurrently written records are left unchanged
//! ```
//!
//! This is only an optimization. An anti-entropy exchange always follows, and only its result counts as
//! progress. That exchange covers any failure here, records that were written concurrently, and records that
//! may expire.

use std::{collections::BTreeSet, sync::Arc};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use dynamo_core::{
    anti_entropy::record_hash,
    types::{KeyHash, MemberId, PartitionId},
    version::KeyState,
};
use dynamo_proto::peer::{PageRequest, PageResponse, StoredState};
use dynamo_storage::{
    DataKey, KeySpace, SortedRun, StoreError,
    bucket_sizes::IngestedSizes,
    keys::{HashRange, hash_of},
    read_store,
    run::OVERLAP_MAX,
    writer::has_free_space,
};
use futures::future::{Either, try_join_all};
use tokio::sync::mpsc;

use super::{Task, anti_entropy};
use crate::{cluster::peers::Destination, maintenance::Maintenance};

/// Approximate maximum size of a sorted run: a file of bulk-copied records that the store ingests as a whole.
/// If a run fails, the earlier runs are kept and anti-entropy transfers the rest.
const RUN_BYTES: u64 = 64 << 20;
/// Maximum number of records per sorted run (file) of a bulk copy. Their key hashes stay in memory until the
/// run is written.
const RUN_RECORDS: usize = 250_000;
/// A bulk copy merges a partition through the storage writer, instead of ingesting a sorted file, if it fits
/// in one page and has fewer records than this.
const RUN_RECORDS_MIN: usize = 256;
/// Maximum number of pages that a bulk copy has fetched from the peer but not yet written to disk.
const PAGES_AHEAD: usize = 2;

/// Bulk-copies a partition from `member` if most of its records are missing locally. Errors are only logged.
pub(super) async fn copy_partition(
    maintenance: &Arc<Maintenance>,
    task: Task,
    partition: PartitionId,
    member: &MemberId,
) {
    let Some(to) = maintenance.cluster.membership.destination(member) else {
        return;
    };
    let source = BulkSource {
        maintenance: Arc::clone(maintenance),
        task,
        partition,
        to,
    };
    match source.copy_runs().await {
        Ok(0) => {}
        Ok(bytes) => {
            tracing::debug!(partition = partition.0, peer = %member, bytes, "bulk-copied a partition");
        }
        Err(error) => {
            tracing::debug!(partition = partition.0, peer = %member, error = format!("{error:#}"), "bulk copy of a partition failed; falling back to anti-entropy");
        }
    }
}

/// The member and partition that a bulk copy reads from.
struct BulkSource {
    maintenance: Arc<Maintenance>,
    task: Task,
    partition: PartitionId,
    to: Destination,
}

/// Keys and encoded states for a sorted run, in key order.
type RunRecords = Vec<(Bytes, Bytes)>;

/// A sorted run, with the record hashes to add to the Merkle tree and the sizes to add to the buckets.
struct PendingRun {
    run: SortedRun,
    hashes: Vec<(KeyHash, u64)>,
    sizes: IngestedSizes,
    /// The records that garbage collection may compact.
    gc_candidates: Vec<KeyHash>,
}

impl BulkSource {
    /// Copies the partition, and returns the number of bytes ingested as sorted runs.
    async fn copy_runs(&self) -> anyhow::Result<u64> {
        if !anti_entropy::roots_differ(&self.maintenance, self.task, self.partition, &self.to).await {
            return Ok(0);
        }
        let Some(local_keys) = self.local_keys().await? else {
            return Ok(0);
        };
        let mut page = self.fetch_page(Bytes::new()).await?;
        let known = page
            .states
            .iter()
            .filter(|state| local_keys.contains(&state.position));
        if known.count() * 2 > page.states.len() {
            return Ok(0);
        }
        if page.next.is_empty() && page.states.len() < RUN_RECORDS_MIN {
            self.merge(page.states).await?;
            return Ok(0);
        }
        let mut bytes = 0;
        loop {
            let (pending_run, next) = self.write_run(page).await?;
            if let Some(pending_run) = pending_run {
                bytes += pending_run.run.bytes();
                ensure!(
                    self.ingest_run(pending_run).await?,
                    "too many concurrent writes to the partition"
                );
            }
            match next {
                Some(next) => page = next,
                None => return Ok(bytes),
            }
        }
    }

    /// Returns the partition's local keys, or `None` if there are too many for a bulk copy.
    async fn local_keys(&self) -> Result<Option<BTreeSet<Bytes>>, StoreError> {
        let Some(rings) = self.maintenance.cluster.rings.active() else {
            return Ok(None);
        };
        let range = HashRange::all(&rings.placement().ring().range(self.partition));
        read_store(
            &self.maintenance.replica.records.store,
            "counting records",
            move |store| {
                let page = store.scan(KeySpace::Data, range.as_range(), OVERLAP_MAX)?;
                let keys = page.entries.into_iter().map(|(key, _)| key).collect();
                Ok(page.done.then_some(keys))
            },
        )
        .await
    }

    async fn fetch_page(&self, after: Bytes) -> anyhow::Result<PageResponse> {
        let throttle = &self.maintenance.throttle;
        throttle.acquire(self.task, 1, 0).await;
        let request = PageRequest {
            header: Some(self.to.header()),
            partition: self.partition.0,
            after,
        };
        let page = self.maintenance.cluster.peers.page(&self.to, request).await;
        let page = page.map_err(|error| anyhow::anyhow!("fetching a page: {}", error.status.message()))?;
        throttle.acquire(self.task, 0, total_bytes(&page.states)).await;
        Ok(page)
    }

    /// Writes `first` and the following pages to a sorted run. Returns the run and the first page that did
    /// not fit.
    async fn write_run(
        &self,
        first: PageResponse,
    ) -> anyhow::Result<(Option<PendingRun>, Option<PageResponse>)> {
        let store = Arc::clone(&self.maintenance.replica.records.store);
        // An in-memory store uses no thread, which would make the simulation nondeterministic. It writes the
        // run after all pages have arrived.
        let is_blocking = store.is_blocking();
        let (sender, mut receiver) =
            mpsc::channel::<RunRecords>(if is_blocking { PAGES_AHEAD } else { RUN_RECORDS });
        let reserve_bytes = self.maintenance.config.storage.free_bytes_min;
        ensure!(
            has_free_space(&*store, reserve_bytes, 2 * RUN_BYTES),
            "not enough free disk space"
        );
        let mut write = move || {
            let (mut hashes, mut sizes) = (Vec::new(), IngestedSizes::default());
            let next = || {
                if is_blocking {
                    receiver.blocking_recv()
                } else {
                    receiver.try_recv().ok()
                }
            };
            let records = std::iter::from_fn(next).flatten();
            let mut records = records.inspect(|(key, state)| {
                hashes.push((hash_of(key), record_hash(key, state)));
                sizes.push(key, state);
            });
            let run = store.write_run(&mut records);
            run.map(|run| run.map(|run| (run, hashes, sizes)))
        };
        let writing = if is_blocking {
            Either::Left(tokio::task::spawn_blocking(write))
        } else {
            Either::Right(async move { Ok(write()) })
        };
        let (mut page, mut bytes, mut record_count, mut last) = (first, 0, 0, Bytes::new());
        let mut gc_candidates = Vec::new();
        let rest = loop {
            bytes += total_bytes(&page.states);
            record_count += page.states.len();
            let records = self.validate_page(page.states, &mut last, &mut gc_candidates)?;
            // If the send fails, awaiting `writing` below returns the cause.
            if sender.send(records).await.is_err() || page.next.is_empty() {
                break None;
            }
            page = self.fetch_page(page.next).await?;
            if bytes >= RUN_BYTES || record_count >= RUN_RECORDS {
                break Some(page);
            }
        };
        drop(sender);
        let run = writing.await.context("writing a sorted run")??;
        let run = run.map(|(run, hashes, sizes)| PendingRun {
            run,
            hashes,
            sizes,
            gc_candidates,
        });
        Ok((run, rest))
    }

    /// Checks that a bulk-copied page's records decode, belong to the partition and ascend from the key
    /// `last`, which is advanced. Returns them without those that may be removed or truncated, which are left
    /// to anti-entropy. Adds the records that may be compacted to `gc_candidates`.
    fn validate_page(
        &self,
        states: Vec<StoredState>,
        last: &mut Bytes,
        gc_candidates: &mut Vec<KeyHash>,
    ) -> anyhow::Result<RunRecords> {
        let garbage = &self.maintenance.replica.records.garbage;
        let mut records = Vec::with_capacity(states.len());
        for StoredState { position, state } in states {
            let (key, decoded) = parse_record(position.clone(), state.clone())?;
            let rings = self.maintenance.cluster.rings.active();
            let is_in_partition = rings.is_some_and(|rings| rings.partition_of(&key) == self.partition);
            ensure!(
                is_in_partition && position > *last,
                "the peer sent a record that is out of order or outside the partition"
            );
            last.clone_from(&position);
            if garbage.removal_due_ms(&decoded).is_none() {
                if garbage.earliest_due_ms(&decoded).is_some() {
                    gc_candidates.push(key.hash());
                }
                records.push((position, state));
            }
        }
        Ok(records)
    }

    async fn merge(&self, states: Vec<StoredState>) -> anyhow::Result<()> {
        self.maintenance
            .metrics
            .record_pulled("page", total_bytes(&states));
        let merges = states.into_iter().map(|StoredState { position, state }| async {
            let (key, state) = parse_record(position, state)?;
            anyhow::Ok(
                self.maintenance
                    .replica
                    .records
                    .writer
                    .merge(key, state, true)
                    .await?,
            )
        });
        try_join_all(merges).await.map(drop)
    }

    /// Ingests a run on the writer thread, which excludes concurrent writes. Returns false if the store
    /// rejected the run.
    async fn ingest_run(&self, pending: PendingRun) -> anyhow::Result<bool> {
        let PendingRun {
            run,
            hashes,
            sizes,
            gc_candidates,
        } = pending;
        let garbage = Arc::clone(&self.maintenance.replica.records.garbage);
        let (trees, partition, bytes) = (
            Arc::clone(&self.maintenance.replica.records.trees),
            self.partition,
            run.bytes(),
        );
        let ingested = self.maintenance.replica.records.writer.inspect(move |store| {
            let Some(existing) = store.ingest_run(&run)? else {
                return Ok(false);
            };
            let existing: BTreeSet<KeyHash> = existing.iter().map(|key| hash_of(key)).collect();
            trees.bucket_sizes().add_ingested(sizes, &existing);
            trees.add(
                partition,
                hashes.into_iter().filter(|(key, _)| !existing.contains(key)),
            );
            garbage.on_ingested(&gc_candidates);
            Ok::<_, StoreError>(true)
        });
        let ingested = ingested.await??;
        if ingested {
            self.maintenance.metrics.record_pulled("run", bytes);
        }
        Ok(ingested)
    }
}

fn total_bytes(states: &[StoredState]) -> u64 {
    let bytes = states
        .iter()
        .map(|state| state.position.len() + state.state.len());
    bytes.sum::<usize>() as u64
}

fn parse_record(position: Bytes, state: Bytes) -> anyhow::Result<(DataKey, KeyState)> {
    let key = DataKey::parse(position).context("failed to parse a storage key")?;
    let state = KeyState::decode(state).context("failed to decode a record")?;
    Ok((key, state))
}
