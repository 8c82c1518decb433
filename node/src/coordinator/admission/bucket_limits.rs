//! Enforces the buckets' request rate limits and storage quotas on the node that receives a client request.
//! [`dynamo_core::bucket::limits`] has the rules, and `docs/data.md` states their accuracy.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use dynamo_core::bucket::limits::{BucketLimits, TokenBucket};
use dynamo_proto::admin::QuotaUsage;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
    replica::LocalReplica,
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

/// The limits that apply to a request for `bucket`.
pub(crate) struct AppliedLimits<'a> {
    bucket: &'a str,
    /// The buckets for which the limits were set.
    quota_owner: Cow<'a, str>,
    pub(crate) rate_owner: Cow<'a, str>,
    /// The prefix of the caller's grant, if the buckets without limits under it count towards the quota.
    prefix: Option<&'a str>,
    limits: BucketLimits,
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
    pub(super) fn new(replica: Arc<LocalReplica>) -> Self {
        Self {
            replica,
            started_at: Instant::now(),
            rates: Mutex::default(),
        }
    }

    /// Returns the limits of a bucket. A bucket without limits shares the first quota and rate limit under
    /// `grant_prefix`, so that a tenant cannot escape its limits through a new bucket.
    pub(crate) fn limits_of<'a>(
        &self,
        bucket: &'a str,
        grant_prefix: Option<&'a str>,
    ) -> Option<AppliedLimits<'a>> {
        let shared = &self.replica.cluster.membership.limits;
        let quota_of: fn(&BucketLimits) -> u64 = |limits| limits.storage_bytes;
        if let Some(limits) = shared.get(bucket) {
            let shares_quota = |prefix: &&str| {
                let all = shared.all();
                first_limited(&all, prefix, quota_of).is_some_and(|(owner, _)| owner == bucket)
            };
            return Some(AppliedLimits {
                bucket,
                quota_owner: bucket.into(),
                rate_owner: bucket.into(),
                prefix: grant_prefix.filter(shares_quota),
                limits,
            });
        }
        let (prefix, all) = (grant_prefix?, shared.all());
        let quota = first_limited(&all, prefix, quota_of);
        let rate = first_limited(&all, prefix, |limits| limits.requests_per_second);
        let ((quota_owner, quota), (rate_owner, rate)) = (quota.or(rate)?, rate.or(quota)?);
        Some(AppliedLimits {
            bucket,
            quota_owner: quota_owner.clone().into(),
            rate_owner: rate_owner.clone().into(),
            prefix: grant_prefix,
            limits: BucketLimits {
                storage_bytes: quota.storage_bytes,
                ..*rate
            },
        })
    }

    /// Returns the bytes that count towards the storage quota, if they have reached it.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED if the tenant has so many buckets that this node cannot count another one.
    pub(super) fn full_size(&self, applied: &AppliedLimits<'_>) -> Result<Option<u64>, Failure> {
        if applied.limits.storage_bytes == 0 {
            return Ok(None);
        }
        let trees = &self.replica.records.trees;
        if applied
            .prefix
            .is_some_and(|prefix| trees.bucket_sizes().is_crowded_out(applied.bucket, prefix))
        {
            let message = format!(
                "cannot write to {}: too many buckets share the storage quota; use an existing bucket",
                applied.subject(&applied.quota_owner)
            );
            return Err(Failure::new(Reason::QuotaExceeded, message).not_applied());
        }
        let bytes = self.used_bytes(&applied.quota_owner, applied.prefix);
        Ok((bytes >= applied.limits.storage_bytes).then_some(bytes))
    }

    /// Returns the usage of each quota, including the buckets that share it under the shortest of `prefixes`.
    pub(crate) fn quota_usage(&self, prefixes: &BTreeSet<String>) -> Vec<QuotaUsage> {
        let all = self.replica.cluster.membership.limits.all();
        let mut shared = BTreeMap::<&str, &str>::new();
        for prefix in prefixes {
            if let Some((owner, _)) = first_limited(&all, prefix, |limits| limits.storage_bytes) {
                shared.entry(owner.as_str()).or_insert(prefix.as_str());
            }
        }
        let quotas = all.iter().filter(|(_, limits)| limits.storage_bytes > 0);
        let usage = quotas.map(|(bucket, limits)| QuotaUsage {
            bucket: bucket.clone(),
            quota_bytes: limits.storage_bytes,
            used_bytes: self.used_bytes(bucket, shared.get(bucket.as_str()).copied()),
        });
        usage.collect()
    }

    /// Estimates the size of `owner` and of the buckets without limits under `prefix`.
    fn used_bytes(&self, owner: &str, prefix: Option<&str>) -> u64 {
        let shared = prefix.map_or(0, |prefix| self.replica.estimate_unlimited_bytes(prefix));
        self.replica.estimate_bucket_bytes(owner) + shared
    }

    /// Counts a request towards the rate limit, and returns the time for which it must wait.
    ///
    /// # Errors
    /// OVERLOADED if the wait would take more than half of the time until `deadline`.
    pub(super) fn take_token(
        &self,
        applied: &AppliedLimits<'_>,
        deadline: Deadline,
    ) -> Result<Duration, Failure> {
        let (bucket, limits) = (&*applied.rate_owner, applied.limits);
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
        delay.ok_or_else(|| applied.rate_exceeded(rate))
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

/// Returns the first bucket under `prefix`, by name, for which `limit` is set.
fn first_limited<'a>(
    all: &'a BTreeMap<String, BucketLimits>,
    prefix: &str,
    limit: fn(&BucketLimits) -> u64,
) -> Option<(&'a String, &'a BucketLimits)> {
    all.range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
        .take_while(|(name, _)| name.starts_with(prefix))
        .find(|(_, limits)| limit(limits) > 0)
}

impl AppliedLimits<'_> {
    pub(super) fn quota_exceeded(&self, bytes: u64) -> Failure {
        let (subject, owner, quota) = (
            self.subject(&self.quota_owner),
            &self.quota_owner,
            self.limits.storage_bytes,
        );
        let message = format!(
            "cannot write to {subject}: it stores about {bytes} bytes, and its storage quota is {quota} bytes. \
             Expired values and deleted keys count until garbage collection. Delete keys, wait for garbage \
             collection, or raise the quota with `dynamoctl bucket set {owner} --storage-quota SIZE`"
        );
        Failure::new(Reason::QuotaExceeded, message).not_applied()
    }

    fn rate_exceeded(&self, share: f64) -> Failure {
        let (subject, owner, limit) = (
            self.subject(&self.rate_owner),
            &self.rate_owner,
            self.limits.requests_per_second,
        );
        let message = format!(
            "{subject} exceeds its rate limit of {limit} requests per second, of which this node admits \
             {share:.1}. Retry later, or raise the limit with `dynamoctl bucket set {owner} --rate-limit RATE`"
        );
        Failure::new(Reason::Overloaded, message)
            .at_limit(Limit::BucketRate)
            .not_applied()
    }

    fn subject(&self, owner: &str) -> String {
        let bucket = self.bucket;
        match self.prefix {
            Some(prefix) if owner == bucket => {
                format!("bucket {bucket:?} (whose quota is shared under the grant {prefix}*)")
            }
            Some(prefix) => format!("bucket {bucket:?} (counted with {owner:?} under the grant {prefix}*)"),
            None => format!("bucket {bucket:?}"),
        }
    }
}
