//! Counts the keys and bytes in buckets. One primary counts each partition, page by page, and several
//! partitions are counted concurrently.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use dynamo_core::types::{MemberId, PartitionId};
use dynamo_proto::{admin::CountBucketsResponse, peer, v1::BucketCount};
use futures::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tonic::Status;

use crate::{
    cluster::{ActiveRings, Cluster},
    failure::{Failure, Reason},
    limit::Limit,
    replica::LocalReplica,
};

/// Number of partitions whose keys a bucket count scans concurrently.
const CONCURRENT_PARTITIONS: usize = 4;
/// Number of progress reports of a bucket count that are buffered for the caller.
const REPORTS_BUFFERED: usize = 2;
/// Maximum number of buckets in one response message of a bucket count.
const BUCKETS_PER_REPORT: usize = 1000;
/// Maximum number of buckets in one count, because their names are held in memory.
const BUCKETS_MAX: usize = 100_000;

type Counts = BTreeMap<String, BucketCount>;
type CountReports = mpsc::Sender<Result<CountBucketsResponse, Status>>;

/// Starts counting the keys and bytes in `bucket`, or in all buckets if the name is empty. Returns a stream
/// of progress reports that ends with the totals. The count stops early if the receiver is dropped.
pub(crate) fn start(
    replica: &Arc<LocalReplica>,
    rings: Arc<ActiveRings>,
    bucket: String,
) -> mpsc::Receiver<Result<CountBucketsResponse, Status>> {
    let (sender, reports) = mpsc::channel(REPORTS_BUFFERED);
    let replica = Arc::clone(replica);
    tokio::spawn(async move {
        tokio::select! {
            result = run(&replica, &rings, &bucket, &sender) => {
                if let Err(failure) = result {
                    let _ = sender.send(Err(failure.into())).await;
                }
            }
            () = sender.closed() => {}
        }
    });
    reports
}

async fn run(
    replica: &LocalReplica,
    rings: &ActiveRings,
    bucket: &str,
    reports: &CountReports,
) -> Result<(), Failure> {
    replica.check_region_complete()?;
    let partitions = rings.read_placement()?.ring().partitions();
    let mut report = CountBucketsResponse {
        partitions,
        waits_for: unreachable_members(&replica.cluster, rings),
        grace_ms: replica.config.background.gc_grace_ms,
        ..CountBucketsResponse::default()
    };
    let mut totals = Counts::new();
    let counts =
        (0..partitions).map(|partition| count_partition(replica, rings, PartitionId(partition), bucket));
    let mut counts = stream::iter(counts).buffer_unordered(CONCURRENT_PARTITIONS);
    while let Some(partial) = counts.next().await {
        match partial? {
            Some(partial) => {
                report.counted += 1;
                merge(&mut totals, partial.values());
            }
            None => report.not_counted += 1,
        }
        if totals.len() > BUCKETS_MAX {
            let message = format!(
                "cannot count the keys of all buckets: there are more than {BUCKETS_MAX} buckets; specify \
                 the bucket to count"
            );
            return Err(Failure::new(Reason::Overloaded, message).at_limit(Limit::CountedBuckets));
        }
        // A slow reader gets fewer progress reports.
        let _ = reports.try_send(Ok(report.clone()));
    }
    let mut rest = totals.into_values().peekable();
    loop {
        report.buckets = rest.by_ref().take(BUCKETS_PER_REPORT).collect();
        if reports.send(Ok(report.clone())).await.is_err() || rest.peek().is_none() {
            return Ok(());
        }
    }
}

/// Returns the unreachable ring members. Tombstone garbage collection waits for them.
fn unreachable_members(cluster: &Cluster, rings: &ActiveRings) -> Vec<String> {
    let members = rings.placement().ring().members().iter().map(|member| &member.id);
    members
        .filter(|member| *member != rings.me() && !cluster.peers.is_reachable(member))
        .map(ToString::to_string)
        .collect()
}

/// Counts the keys and bytes per bucket in one partition, on the first primary that succeeds. Returns `None`
/// if no primary can count the partition.
async fn count_partition(
    replica: &LocalReplica,
    rings: &ActiveRings,
    partition: PartitionId,
    bucket: &str,
) -> Result<Option<Counts>, Failure> {
    let candidates = replica.cluster.read_candidates(rings, partition, None)?.primaries;
    for member in candidates.into_iter().filter(|candidate| candidate.reachable) {
        let partial = count_on_member(replica, rings, partition, bucket, &member.member).await;
        if partial.is_some() {
            return Ok(partial);
        }
    }
    Ok(None)
}

async fn count_on_member(
    replica: &LocalReplica,
    rings: &ActiveRings,
    partition: PartitionId,
    bucket: &str,
    member: &MemberId,
) -> Option<Counts> {
    let range = rings.read_placement().ok()?.ring().range(partition);
    let mut counts = Counts::new();
    let mut after = Bytes::new();
    loop {
        let mut request = peer::CountRequest {
            header: None,
            bucket: bucket.to_owned(),
            hash_first: *range.start(),
            hash_last: *range.end(),
            after,
        };
        let response = if member == rings.me() {
            replica.count_local(request).await.ok()?
        } else {
            let to = replica.cluster.membership.destination(member)?;
            request.header = Some(to.header());
            replica.cluster.peers.count(&to, request).await.ok()?
        };
        merge(&mut counts, &response.buckets);
        if response.done || response.position.is_empty() {
            return Some(counts);
        }
        after = response.position;
    }
}

fn merge<'a>(counts: &mut Counts, partial: impl IntoIterator<Item = &'a BucketCount>) {
    for partial in partial {
        let bucket = counts.entry(partial.name.clone()).or_insert_with(|| BucketCount {
            name: partial.name.clone(),
            ..BucketCount::default()
        });
        bucket.keys += partial.keys;
        bucket.deleted += partial.deleted;
        bucket.bytes += partial.bytes;
    }
}
