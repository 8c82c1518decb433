//! Bounded caches of metadata from earlier responses: each key's fastest replica, and each bucket's read
//! rules and policy version. Also holds the request counters.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
};

use dynamo_core::types::{KeyHash, MemberId};
use dynamo_proto::v1;
use parking_lot::Mutex;

/// The fastest replica is cached for at least this many recently read keys, and at most twice as many.
const KEYS_MAX: usize = 8192;
/// The maximum number of buckets with cached rules and versions. A full cache is cleared.
const BUCKETS_MAX: usize = 1000;
/// One in this many client-coordinated reads goes to all primaries, to sample the latency of each.
const SAMPLE_PERIOD: u64 = 32;

/// The caches and counters of a client.
#[derive(Debug, Default)]
pub(crate) struct Cache {
    fastest: Mutex<FastestReplicas>,
    rules: Mutex<HashMap<String, v1::ReadRules>>,
    /// The latest version of each bucket's policy that a response has reported.
    policies: Mutex<HashMap<String, u64>>,
    counts: Counts,
}

/// A client's request counters since its creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Single-key reads and writes that a node coordinated.
    pub served: u64,
    /// Single-key requests that the receiving node forwarded to another coordinator. This count does not grow
    /// while the client's ring is current.
    pub forwarded: u64,
    /// Reads that this client coordinated itself.
    pub coordinated: u64,
    /// Reads that this client was configured to coordinate, but handed over to a node.
    pub handed_over: u64,
    /// Requests that were also sent to a second node because the first was unusually slow.
    pub hedged: u64,
    /// Writes of keys whose fastest replica was known from a read.
    pub writes_after_read: u64,
    /// Writes that were coordinated by the replica that responded first to the key's last read. That replica
    /// is known to have the versions that were read (paper: §5, read-your-writes).
    pub writes_at_fastest: u64,
}

#[derive(Debug, Default)]
struct Counts {
    served: AtomicU64,
    forwarded: AtomicU64,
    coordinated: AtomicU64,
    handed_over: AtomicU64,
    hedged: AtomicU64,
    writes_after_read: AtomicU64,
    writes_at_fastest: AtomicU64,
}

/// A bounded map from each recently read key to the primary that responded first. When the `young` map is
/// full, it replaces the `old` map, whose entries are evicted.
#[derive(Debug, Default)]
struct FastestReplicas {
    young: HashMap<KeyHash, MemberId>,
    old: HashMap<KeyHash, MemberId>,
}

impl Cache {
    /// Records the primary that responded first to a read of the key.
    pub(crate) fn set_fastest(&self, key: KeyHash, member: MemberId) {
        let mut fastest = self.fastest.lock();
        if fastest.young.len() >= KEYS_MAX && !fastest.young.contains_key(&key) {
            fastest.old = std::mem::take(&mut fastest.young);
        }
        fastest.young.insert(key, member);
    }

    /// Returns the primary that responded first to the key's last read, if it is cached.
    pub(crate) fn fastest(&self, key: KeyHash) -> Option<MemberId> {
        let fastest = self.fastest.lock();
        fastest.young.get(&key).or_else(|| fastest.old.get(&key)).cloned()
    }

    /// Returns a bucket's cached rules for client-coordinated reads, such as its quorums.
    pub(crate) fn rules(&self, bucket: &str) -> Option<v1::ReadRules> {
        self.rules.lock().get(bucket).copied()
    }

    /// Caches the rules for client-coordinated reads that a node reported for a bucket, unless a newer
    /// version is cached.
    pub(crate) fn cache_rules(&self, bucket: &str, reported: &v1::ReadRules) {
        let mut rules = self.rules.lock();
        let cached = rules.get(bucket);
        // A change of the nodes' configuration can change the rules without a new version.
        if cached.is_none_or(|cached| reported.version >= cached.version && reported != cached) {
            if rules.len() >= BUCKETS_MAX && cached.is_none() {
                rules.clear();
            }
            rules.insert(bucket.to_owned(), *reported);
        }
    }

    /// Returns the policy version to send with requests, so that no node applies an older policy.
    pub(crate) fn bucket_version(&self, bucket: &str) -> u64 {
        self.policies.lock().get(bucket).copied().unwrap_or_default()
    }

    /// Remembers the highest version of the bucket's policy that any response has reported.
    pub(crate) fn observe_policy_version(&self, bucket: &str, version: u64) {
        let mut policies = self.policies.lock();
        match policies.get_mut(bucket) {
            Some(cached) => *cached = version.max(*cached),
            None if version > 0 => {
                if policies.len() >= BUCKETS_MAX {
                    policies.clear();
                }
                policies.insert(bucket.to_owned(), version);
            }
            None => {}
        }
    }

    /// Drops all cached metadata, which is valid only in one cluster. Keeps the counters.
    pub(crate) fn clear(&self) {
        *self.fastest.lock() = FastestReplicas::default();
        self.rules.lock().clear();
        self.policies.lock().clear();
    }

    /// Drops the cached rules that forbid client coordination, so that they are fetched again.
    pub(crate) fn evict_nodes_only_rules(&self) {
        self.rules.lock().retain(|_, rules| !rules.nodes_only);
    }

    /// Counts a single-key request that a node served, and remembers the bucket policy version in its
    /// response.
    pub(crate) fn served(&self, bucket: &str, info: Option<&v1::ResponseInfo>) {
        increment(&self.counts.served);
        self.observe_policy_version(bucket, info.map_or(0, |info| info.bucket_version));
        if info.is_some_and(|info| info.hops > 0) {
            increment(&self.counts.forwarded);
        }
    }

    /// Records a read that this client coordinated (`by_client`) or handed over to a node.
    pub(crate) fn coordinated(&self, by_client: bool) {
        increment(if by_client {
            &self.counts.coordinated
        } else {
            &self.counts.handed_over
        });
    }

    /// Returns true if the next read should go to all primaries, to sample the latency of those that are
    /// usually skipped.
    pub(crate) fn should_sample(&self) -> bool {
        self.counts
            .coordinated
            .load(Ordering::Relaxed)
            .is_multiple_of(SAMPLE_PERIOD)
    }

    /// Counts a slow request that was also sent to a second node.
    pub(crate) fn hedged(&self) {
        increment(&self.counts.hedged);
    }

    /// Records a write of a key whose fastest replica is known, and whether that replica coordinated it.
    pub(crate) fn on_write_after_read(&self, at_fastest: bool) {
        increment(&self.counts.writes_after_read);
        if at_fastest {
            increment(&self.counts.writes_at_fastest);
        }
    }

    /// Returns the current counters.
    pub(crate) fn stats(&self) -> Stats {
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let counts = &self.counts;
        Stats {
            served: get(&counts.served),
            forwarded: get(&counts.forwarded),
            coordinated: get(&counts.coordinated),
            handed_over: get(&counts.handed_over),
            hedged: get(&counts.hedged),
            writes_after_read: get(&counts.writes_after_read),
            writes_at_fastest: get(&counts.writes_at_fastest),
        }
    }
}

fn increment(count: &AtomicU64) {
    count.fetch_add(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str) -> MemberId {
        MemberId::new(name).unwrap()
    }

    #[test]
    fn fastest_replica_cache_keeps_recent_keys_and_is_bounded() {
        let cache = Cache::default();
        cache.set_fastest(KeyHash(0), member("n1"));
        cache.set_fastest(KeyHash(0), member("n2"));
        assert_eq!(cache.fastest(KeyHash(0)), Some(member("n2")));
        let last = 3 * KEYS_MAX as u64;
        for key in 1..=last {
            cache.set_fastest(KeyHash(key), member("n1"));
        }
        assert_eq!(cache.fastest(KeyHash(0)), None);
        let recent = (last - KEYS_MAX as u64 + 1)..=last;
        assert!(
            recent
                .into_iter()
                .all(|key| cache.fastest(KeyHash(key)).is_some())
        );
        let fastest = cache.fastest.lock();
        assert!(fastest.young.len() + fastest.old.len() <= 2 * KEYS_MAX);
    }

    #[test]
    fn newer_rules_replace_older_ones() {
        let cache = Cache::default();
        let rules = |version, last_write_wins| v1::ReadRules {
            version,
            last_write_wins,
            ..Default::default()
        };
        cache.cache_rules("b", &rules(2, false));
        cache.cache_rules("b", &rules(1, true));
        assert_eq!(cache.rules("b"), Some(rules(2, false)));
        cache.cache_rules("b", &rules(2, true));
        assert_eq!(cache.rules("b"), Some(rules(2, true)));
        cache.cache_rules("b", &rules(3, false));
        assert_eq!(cache.rules("b"), Some(rules(3, false)));
        for bucket in 0..2 * BUCKETS_MAX {
            cache.cache_rules(&bucket.to_string(), &rules(1, false));
            cache.observe_policy_version(&bucket.to_string(), 1);
        }
        assert!(cache.rules.lock().len() <= BUCKETS_MAX);
        assert!(cache.policies.lock().len() <= BUCKETS_MAX);
    }

    #[test]
    fn requests_carry_the_latest_reported_policy_version() {
        let cache = Cache::default();
        let info = |bucket_version| v1::ResponseInfo {
            bucket_version,
            ..Default::default()
        };
        assert_eq!(cache.bucket_version("b"), 0);
        for (reported, cached) in [(0, 0), (3, 3), (2, 3), (4, 4)] {
            cache.served("b", Some(&info(reported)));
            assert_eq!(
                (cache.bucket_version("b"), cache.bucket_version("c")),
                (cached, 0)
            );
        }
    }
}
