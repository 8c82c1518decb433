//! Enforces the buckets' request rate limits and storage quotas on the node that receives a client request.
//! [`dynamo_core::bucket::limits`] has the rules, and `docs/bucket-limits.md` states their accuracy.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dynamo_core::bucket::limits::{BucketLimits, TokenBucket};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
    replica::LocalReplica,
    telemetry::timeline::{Timeline, WaitCause},
};

/// The interval at which a node recomputes its share of the request rates.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

/// Admits client requests according to their bucket's limits.
pub(crate) struct BucketLimiter {
    replica: Arc<LocalReplica>,
    /// The origin of the token buckets' time.
    started_at: Instant,
    rates: Mutex<Rates>,
}

/// The state of the request rate limits on this node.
#[derive(Default)]
struct Rates {
    /// The fraction of each rate limit that this node admits.
    share: f64,
    /// The time from which `share` is outdated.
    share_expires_at: Duration,
    tokens: BTreeMap<String, TokenBucket>,
}

impl BucketLimiter {
    pub(crate) fn new(replica: Arc<LocalReplica>) -> Self {
        Self {
            replica,
            started_at: Instant::now(),
            rates: Mutex::default(),
        }
    }

    /// Waits until the bucket's rate limit admits one request, for at most half of the time until `deadline`.
    /// `adds_data` is true for requests that can increase the bucket's size.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED if `adds_data` is true and the bucket has reached its storage quota. OVERLOADED if the
    /// wait would be too long; the client libraries then back off and try another node.
    pub(crate) async fn admit(
        &self,
        bucket: &str,
        adds_data: bool,
        deadline: Deadline,
        timeline: &Timeline,
    ) -> Result<(), Failure> {
        let Some(limits) = self.replica.cluster.membership.limits.get(bucket) else {
            return Ok(());
        };
        let delay = self.reserve(bucket, limits, adds_data, deadline)?;
        if !delay.is_zero() {
            let _wait = timeline.begin(WaitCause::Queue);
            // Boxed, so that the timer does not enlarge the future of every request.
            Box::pin(sleep(delay)).await;
        }
        Ok(())
    }

    /// Checks both limits, and returns the time for which the request must wait.
    fn reserve(
        &self,
        bucket: &str,
        limits: BucketLimits,
        adds_data: bool,
        deadline: Deadline,
    ) -> Result<Duration, Failure> {
        if adds_data && limits.storage_bytes > 0 {
            let bytes = self.replica.estimate_bucket_bytes(bucket);
            if bytes >= limits.storage_bytes {
                return Err(quota_exceeded(bucket, bytes, limits.storage_bytes));
            }
        }
        if limits.requests_per_second == 0 {
            return Ok(Duration::ZERO);
        }
        let mut rates = self.rates.lock();
        let now = self.started_at.elapsed();
        if now >= rates.share_expires_at {
            (rates.share, rates.share_expires_at) = (self.rate_share(), now + SHARE_INTERVAL);
            let limited = self.replica.cluster.membership.limits.all();
            rates.tokens.retain(|bucket, _| limited.contains_key(bucket));
        }
        let rate = limits.requests_per_second as f64 * rates.share;
        let take = |tokens: &mut TokenBucket| tokens.take(rate, now, deadline.remaining() / 2);
        let delay = match rates.tokens.get_mut(bucket) {
            Some(tokens) => take(tokens),
            None => take(rates.tokens.entry(bucket.to_owned()).or_default()),
        };
        drop(rates);
        delay.ok_or_else(|| rate_exceeded(bucket, limits.requests_per_second, rate))
    }

    /// Returns this node's weight as a fraction of the reachable members' weights, so that the failure of a
    /// member does not lower the cluster's rate. A joining node counts with weight 1.
    fn rate_share(&self) -> f64 {
        let cluster = &self.replica.cluster;
        let Some(rings) = cluster.rings.active() else {
            return 1.0;
        };
        let (mut own, mut others) = (1.0, 0.0);
        for member in rings.placement().ring().members() {
            if member.id == *rings.me() {
                own = f64::from(member.weight);
            } else if cluster.peers.is_reachable(&member.id) {
                others += f64::from(member.weight);
            }
        }
        own / (own + others)
    }
}

fn quota_exceeded(bucket: &str, bytes: u64, quota: u64) -> Failure {
    let message = format!(
        "cannot write to bucket {bucket:?}: it stores about {bytes} bytes, and its storage quota is {quota} \
         bytes. Delete keys, or raise the quota with `dynamoctl bucket set {bucket} --storage-quota SIZE`"
    );
    Failure::new(Reason::QuotaExceeded, message).not_applied()
}

fn rate_exceeded(bucket: &str, limit: u64, share: f64) -> Failure {
    let message = format!(
        "bucket {bucket:?} exceeds its rate limit of {limit} requests per second, of which this node admits \
         {share:.1}. Retry later, or raise the limit with `dynamoctl bucket set {bucket} --rate-limit RATE`"
    );
    Failure::new(Reason::Overloaded, message)
        .at_limit(Limit::BucketRate)
        .not_applied()
}
