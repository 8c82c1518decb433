//! Lists buckets with their policies, limits and key counts.
//!
//! Counting scans one replica of every key, and any caller that reaches the HTTP port can request it. A node
//! therefore runs one count at a time, pauses between counts, and serves the cached result with its age.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use dynamo_proto::{admin::CountBucketsResponse, v1::BucketCount};
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};
use tonic::Status;

use super::json::{BucketJson, BucketsJson, CountJson, Number, QuotaJson};
use crate::{coordinator::list::count, failure::Failure, replica::LocalReplica};

/// The maximum number of buckets that the web UI lists. For the rest, it reports only how many there are.
const LISTED_MAX: usize = 1000;
/// The minimum pause between two scans that count the buckets' keys, as a multiple of the last scan's
/// duration.
const PAUSE_FACTOR: u32 = 10;
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);

type Reports = mpsc::Receiver<Result<CountBucketsResponse, Status>>;

/// Counts the keys of all buckets for the web UI, one scan at a time, and caches the last result.
#[derive(Default)]
pub(super) struct BucketCounter(Mutex<CounterState>);

#[derive(Default)]
struct CounterState {
    /// The progress of the scan that counts the buckets' keys, in percent. `None` if no scan is running.
    running: Option<u32>,
    paused_until: Option<Instant>,
    /// The error of the most recent scan that counted the buckets' keys. `None` if it succeeded.
    error: Option<String>,
    last: Option<Arc<FinishedCount>>,
}

struct FinishedCount {
    started: Instant,
    partitions_missing: u32,
    buckets: BTreeMap<String, BucketCount>,
}

impl BucketCounter {
    /// Starts counting the keys of all buckets in the background, unless a count is running or the pause
    /// after the last count has not ended.
    ///
    /// # Errors
    /// UNAVAILABLE while this node is not serving.
    pub(super) fn request_count(self: &Arc<Self>, replica: &Arc<LocalReplica>) -> Result<(), Failure> {
        let in_use = replica.cluster.serving_rings()?;
        self.start_if_idle(|| count::start(replica, in_use, String::new()));
        Ok(())
    }

    fn start_if_idle(self: &Arc<Self>, start: impl FnOnce() -> Reports) {
        let now = Instant::now();
        let mut state = self.0.lock();
        if state.running.is_some() || state.paused_until.is_some_and(|until| now < until) {
            return;
        }
        state.running = Some(0);
        drop(state);
        let (counter, reports) = (Arc::clone(self), start());
        tokio::spawn(async move {
            let result = counter.collect(reports, now).await;
            let mut state = counter.0.lock();
            state.running = None;
            state.paused_until = Some(Instant::now() + SHORTEST_PAUSE.max(now.elapsed() * PAUSE_FACTOR));
            state.error = result.as_ref().err().map(|status| status.message().to_owned());
            if let Ok(count) = result {
                state.last = Some(Arc::new(count));
            }
        });
    }

    async fn collect(&self, mut reports: Reports, started: Instant) -> Result<FinishedCount, Status> {
        let mut count = FinishedCount {
            started,
            partitions_missing: 0,
            buckets: BTreeMap::new(),
        };
        while let Some(report) = reports.recv().await.transpose()? {
            let done = report.counted + report.not_counted;
            self.0.lock().running = Some(done * 100 / report.partitions.max(1));
            count.partitions_missing = report.not_counted;
            let buckets = report.buckets.into_iter();
            count
                .buckets
                .extend(buckets.map(|bucket| (bucket.name.clone(), bucket)));
        }
        Ok(count)
    }

    /// Lists the default bucket, every bucket with a policy or limits, and every bucket that the last count
    /// found. Reads no records and contacts no peer.
    ///
    /// # Errors
    /// UNAVAILABLE while this node is not serving.
    pub(super) fn list(&self, replica: &LocalReplica) -> Result<BucketsJson, Failure> {
        let cluster = &replica.cluster;
        let in_use = cluster.serving_rings()?;
        let state = self.0.lock();
        let (counting_percent, paused_until) = (state.running, state.paused_until);
        let (error, last) = (state.error.clone(), state.last.clone());
        drop(state);

        let policies = cluster.membership.buckets();
        let limited = cluster.membership.limits.all();
        let mut names = BTreeSet::from(["default"]);
        names.extend(limited.keys().map(String::as_str));
        names.extend(policies.iter().map(|policy| policy.name.as_str()));
        names.extend(
            last.iter()
                .flat_map(|last| last.buckets.keys().map(String::as_str)),
        );
        let empty = BucketCount::default();
        let to_json = |name: &&str| {
            let policy = cluster.bucket(name);
            let count = last
                .as_ref()
                .map(|last| last.buckets.get(*name).unwrap_or(&empty));
            let limits = limited.get(*name).copied().unwrap_or_default();
            BucketJson {
                name: (*name).to_owned(),
                has_policy: cluster.membership.has_policy(name),
                conflict: policy.conflict.to_string(),
                read_repair: policy.read_repair.to_string(),
                ttl_ms: policy.ttl_ms.map(Number),
                quorum: in_use
                    .quorum_of(&policy)
                    .ok()
                    .map(|quorum| [quorum.n, quorum.r, quorum.w]),
                keys: count.map(|count| Number(count.keys)),
                deleted: count.map(|count| Number(count.deleted)),
                bytes: count.map(|count| Number(count.bytes)),
                rate_limit: (limits.requests_per_second > 0).then_some(Number(limits.requests_per_second)),
                quota: (limits.storage_bytes > 0).then(|| QuotaJson {
                    bytes: Number(limits.storage_bytes),
                    used_bytes: Number(replica.estimate_bucket_bytes(name)),
                }),
            }
        };
        let pause = paused_until.map(|until| until.saturating_duration_since(Instant::now()));
        Ok(BucketsJson {
            buckets: names.iter().take(LISTED_MAX).map(to_json).collect(),
            omitted: names.len().saturating_sub(LISTED_MAX),
            count: last.as_ref().map(|last| CountJson {
                age_ms: last.started.elapsed().as_millis() as u64,
                partitions_missing: last.partitions_missing,
            }),
            counting_percent,
            pause_ms: pause.unwrap_or_default().as_micros().div_ceil(1000) as u64,
            error,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn counts_run_one_at_a_time_with_pauses_and_a_failure_keeps_the_last_result() {
        let counter = Arc::new(BucketCounter::default());
        let try_start = || {
            let (sender, reports) = mpsc::channel(1);
            counter.start_if_idle(|| reports);
            Some(sender).filter(|sender| !sender.is_closed())
        };
        let advance = |seconds| tokio::time::sleep(Duration::from_secs(seconds));

        let first = try_start().unwrap();
        let report = CountBucketsResponse {
            counted: 3,
            not_counted: 1,
            partitions: 8,
            ..CountBucketsResponse::default()
        };
        first.send(Ok(report)).await.unwrap();
        advance(3).await;
        assert_eq!(counter.0.lock().running, Some(50));
        assert!(try_start().is_none(), "a count is running");
        drop(first);
        advance(29).await;
        assert!(try_start().is_none(), "the pause is ten times 3 s");
        advance(2).await;

        let second = try_start().unwrap();
        second.send(Err(Status::unavailable("no ring"))).await.unwrap();
        advance(1).await;
        let state = counter.0.lock();
        assert_eq!((state.running, state.error.as_deref()), (None, Some("no ring")));
        assert_eq!(state.last.as_ref().unwrap().partitions_missing, 1);
    }
}
