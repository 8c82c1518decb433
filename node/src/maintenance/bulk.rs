//! Bulk-copies a partition to a node that lacks most of its data. Paper: §6.2 (strategy 3).
//!
//! ```text
//!   source    page ─▶ page ─▶ page                records in their stored encoding, 1 MiB per page
//!   local                │  validated, and compared with the local records
//!                        ├──────────▶ writer      the few records that exist locally, and differ
//!                        ▼
//!                 a sorted run (a file)           the absent records; written outside the store
//!                        │  ingested
//!                        ▼
//!                 the store and its Merkle tree   concurrently written records are left unchanged
//! ```
//!
//! This is only an optimization. An anti-entropy exchange always follows, and only its result counts as
//! progress. That exchange covers any failure here, and the records that were written concurrently. The position
//! of the last run is persisted, so that the copy resumes after a restart of either side.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use dynamo_core::{
    types::{MemberId, PartitionId},
    version::KeyState,
};
use dynamo_proto::peer::{PageRequest, PageResponse};
use dynamo_storage::{
    Batch, DataKey, KeySpace, SortedRun, checkpoint::RecordEffect, keys::meta, read_store, run::OVERLAP_MAX,
    run_blocking, writer::has_free_space,
};
use futures::future::{Either, try_join, try_join_all};
use tokio::sync::mpsc;

use self::page::SortedPage;
use super::{Task, anti_entropy};
use crate::{cluster::peers::Destination, maintenance::Maintenance};

mod page;

/// Approximate maximum size of a sorted run: a file of bulk-copied records that the store ingests as a whole.
const RUN_BYTES: u64 = 64 << 20;
/// Maximum number of records per sorted run. Their effects stay in memory until the run is ingested.
const RUN_RECORDS: usize = 125_000;
/// A bulk copy merges a partition through the storage writer, instead of ingesting a sorted file, if it fits
/// in one page and has fewer records than this.
const RUN_RECORDS_MIN: usize = 256;
/// Maximum number of merges that are queued at once.
const MERGE_BATCH_RECORDS: usize = 1024;
/// Maximum number of pages that a bulk copy has validated but not yet written to disk.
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

/// A page and the position after which it starts.
struct FetchedPage {
    after: Bytes,
    response: PageResponse,
}

/// The totals of the pages in a sorted run.
#[derive(Default)]
struct RunContents {
    effects: Vec<RecordEffect>,
    bytes: u64,
    /// The local records in the run's key range, which the ingestion must read.
    local_records: usize,
    local_bytes: usize,
}

impl RunContents {
    /// Leaves half of [`OVERLAP_MAX`] for one more page and for concurrent writes.
    fn is_full(&self) -> bool {
        self.bytes >= RUN_BYTES
            || self.effects.len() >= RUN_RECORDS
            || self.local_records >= OVERLAP_MAX.entries / 4
            || self.local_bytes >= OVERLAP_MAX.bytes / 4
    }
}

impl BulkSource {
    /// Copies the partition, and returns the number of bytes ingested as sorted runs.
    async fn copy_runs(&self) -> anyhow::Result<u64> {
        if !anti_entropy::roots_differ(&self.maintenance, self.task, self.partition, &self.to).await {
            return Ok(0);
        }
        let (records, key) = (
            &self.maintenance.replica.records,
            meta::copy_cursor(self.partition.0),
        );
        let cursor = read_store(
            &records.store,
            "reading the position of a bulk copy",
            move |store| store.get(KeySpace::Meta, &key),
        );
        let cursor = cursor.await?.and_then(|cursor| DataKey::parse(cursor).ok());
        let mut has_cursor = cursor.is_some();
        let after = cursor.map(|cursor| cursor.as_bytes().clone());
        let (mut page, mut bytes) = (Some(self.fetch_page(after.unwrap_or_default()).await?), 0);
        while let Some(first) = page {
            let (run, effects, next) = self.write_run(first).await?;
            if let Some(run) = run {
                bytes += run.bytes();
                self.ingest_run(run, effects, next.as_ref()).await?;
                has_cursor |= next.is_some();
            }
            page = next;
        }
        if has_cursor {
            let mut batch = Batch::new();
            batch.delete(KeySpace::Meta, meta::copy_cursor(self.partition.0));
            records.writer.write_meta(batch, false).await?;
        }
        Ok(bytes)
    }

    async fn fetch_page(&self, after: Bytes) -> anyhow::Result<FetchedPage> {
        let throttle = &self.maintenance.throttle;
        throttle.acquire(self.task, 1, 0).await;
        let request = PageRequest {
            header: Some(self.to.header()),
            partition: self.partition.0,
            after: after.clone(),
        };
        let response = self.maintenance.cluster.peers.page(&self.to, request).await;
        let response =
            response.map_err(|error| anyhow::anyhow!("fetching a page: {}", error.status.message()))?;
        throttle.on_backpressure(self.task, response.congested, response.pause_ms);
        let sizes = response
            .states
            .iter()
            .map(|state| state.position.len() + state.state.len());
        let bytes = sizes.sum::<usize>() as u64;
        self.maintenance.cluster.rings.on_pulled(bytes);
        throttle.acquire(self.task, 0, bytes).await;
        Ok(FetchedPage { after, response })
    }

    /// Sorts out a page while it fetches the next one. Returns `None` if anti-entropy is the cheaper way to
    /// continue.
    async fn advance(&self, page: FetchedPage) -> anyhow::Result<Option<(SortedPage, Option<FetchedPage>)>> {
        let FetchedPage { after, response } = page;
        let rings = self
            .maintenance
            .cluster
            .rings
            .active()
            .context("this node has no ring")?;
        let hashes = rings.placement().ring().range(self.partition);
        let records = &self.maintenance.replica.records;
        let (store, garbage, is_first) = (
            Arc::clone(&records.store),
            Arc::clone(&records.garbage),
            after.is_empty(),
        );
        let sort = async {
            let sort = move || page::sort_out(&*store, &garbage, &hashes, after, response.states);
            run_blocking(records.store.is_blocking(), sort).await?
        };
        let fetch = async {
            if response.next.is_empty() {
                return Ok(None);
            }
            self.fetch_page(response.next).await.map(Some)
        };
        // The first page often shows that no other is needed.
        if is_first {
            let Some(sorted) = sort.await? else {
                return Ok(None);
            };
            return Ok(Some((sorted, fetch.await?)));
        }
        let (sorted, next) = try_join(sort, fetch).await?;
        Ok(sorted.map(|sorted| (sorted, next)))
    }

    /// Writes the absent records of `first` and the following pages to a sorted run, and merges the others. Returns
    /// the run, the effects of its records, and the first page that did not fit.
    async fn write_run(
        &self,
        first: FetchedPage,
    ) -> anyhow::Result<(Option<SortedRun>, Vec<RecordEffect>, Option<FetchedPage>)> {
        let store = Arc::clone(&self.maintenance.replica.records.store);
        // An in-memory store uses no thread, which would make the simulation nondeterministic. It writes the
        // run after all pages have arrived.
        let is_blocking = store.is_blocking();
        let (sender, mut receiver) =
            mpsc::channel::<RunRecords>(if is_blocking { PAGES_AHEAD } else { RUN_RECORDS });
        let reserve_bytes = self.maintenance.config.storage.free_bytes_min;
        // Unlike a file, the writer stops at the disk's reserve.
        let can_write_file = has_free_space(&*store, reserve_bytes, 2 * RUN_BYTES);
        let mut write = move || {
            let next = || {
                if is_blocking {
                    receiver.blocking_recv()
                } else {
                    receiver.try_recv().ok()
                }
            };
            store.write_run(&mut std::iter::from_fn(next).flatten())
        };
        let writing = if is_blocking {
            Either::Left(tokio::task::spawn_blocking(write))
        } else {
            Either::Right(async move { Ok(write()) })
        };
        let (mut page, mut contents) = (Some(first), RunContents::default());
        while let Some(current) = page.take_if(|_| !contents.is_full()) {
            let is_only_page = current.after.is_empty() && current.response.next.is_empty();
            let Some((mut sorted, next)) = self.advance(current).await? else {
                break;
            };
            if !can_write_file || (is_only_page && sorted.absent.len() < RUN_RECORDS_MIN) {
                sorted.merge_absent()?;
            }
            self.merge(sorted.merges, sorted.merge_bytes).await?;
            contents.effects.append(&mut sorted.effects);
            contents.bytes += sorted.absent_bytes;
            contents.local_records += sorted.local_records;
            contents.local_bytes += sorted.local_bytes;
            // If the send fails, awaiting `writing` below returns the cause.
            if sender.send(sorted.absent).await.is_ok() {
                page = next;
            }
        }
        drop(sender);
        let run = writing.await.context("writing a sorted run")??;
        Ok((run, contents.effects, page))
    }

    /// Merges without a sync. A pull counts only after a later sync.
    async fn merge(&self, records: Vec<(DataKey, KeyState)>, bytes: u64) -> anyhow::Result<()> {
        self.maintenance.metrics.record_pulled("page", bytes);
        let writer = &self.maintenance.replica.records.writer;
        for records in records.chunks(MERGE_BATCH_RECORDS) {
            let merge = |(key, state): &(DataKey, KeyState)| writer.merge(key.clone(), state.clone(), false);
            try_join_all(records.iter().map(merge)).await?;
        }
        Ok(())
    }

    /// Ingests a run on the writer thread, which excludes concurrent writes, and persists the position of the
    /// `next` page.
    async fn ingest_run(
        &self,
        run: SortedRun,
        effects: Vec<RecordEffect>,
        next: Option<&FetchedPage>,
    ) -> anyhow::Result<()> {
        let (records, bytes, mut cursor) = (&self.maintenance.replica.records, run.bytes(), Batch::new());
        if let Some(next) = next {
            cursor.put(
                KeySpace::Meta,
                meta::copy_cursor(self.partition.0),
                Bytes::copy_from_slice(&next.after),
            );
        }
        let checkpoints = Arc::clone(&records.checkpoints);
        let ingested = records
            .writer
            .inspect(move |store| checkpoints.ingest(store, &run, effects, cursor));
        ensure!(ingested.await??, "too many concurrent writes to the partition");
        self.maintenance.metrics.record_pulled("run", bytes);
        Ok(())
    }
}
