//! Tracks the previous N and W of buckets. Until anti-entropy has synchronized the primaries, reads use a
//! [widened](crate::quorum::Quorum::widened) quorum. A policy is also listed before it takes effect, so that
//! the members that still have the previous policy find its writes.
//!
//! The list is gossiped with the policies, so a node that skips a policy or joins later has it too. An entry
//! is *pending* on a member until anti-entropy has compared all of that member's partitions, and is removed
//! only once it is pending on no member.

use bytes::Bytes;

use super::BucketPolicy;
use crate::version::{open_frame, seal_frame};
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};

const FORMAT_VERSION: u8 = 1;

/// The previous policies of all buckets, with at most one entry per bucket and quorum.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FormerPolicies(Vec<FormerPolicy>);

/// A replaced policy under which writes may have been acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerPolicy {
    /// The replaced bucket policy. Only the bucket name, `n`, `r` and `w` are set.
    pub policy: BucketPolicy,
    /// The time after which no write uses this policy, on this node's monotonic clock. An anti-entropy
    /// exchange between primaries that starts later covers all writes made under the policy.
    pub ended_ms: u64,
}

impl FormerPolicy {
    fn new(policy: &BucketPolicy, ended_ms: u64) -> Self {
        let policy = BucketPolicy {
            version: 1,
            n: policy.n,
            r: policy.r,
            w: policy.w,
            ..BucketPolicy::default_for(&policy.name)
        };
        Self { policy, ended_ms }
    }
}

impl FormerPolicies {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records that the policy `old_policy` was replaced by `new_policy`. Returns true if N or W changed, so
    /// that an entry was stored.
    pub fn record_replacement(
        &mut self,
        old_policy: &BucketPolicy,
        new_policy: &BucketPolicy,
        ended_ms: u64,
    ) -> bool {
        if (old_policy.n, old_policy.w) == (new_policy.n, new_policy.w) {
            return false;
        }
        self.insert(old_policy, ended_ms);
        true
    }

    /// Adds a previous policy, replacing any entry with the same bucket, N, R and W.
    pub fn insert(&mut self, policy: &BucketPolicy, ended_ms: u64) {
        let former = FormerPolicy::new(policy, ended_ms);
        self.0.retain(|existing| existing.policy != former.policy);
        self.0.push(former);
    }

    /// Stops counting the anti-entropy exchanges that started before `now_ms`.
    pub fn require_exchanges_after(&mut self, now_ms: u64) {
        for former in &mut self.0 {
            former.ended_ms = former.ended_ms.max(now_ms);
        }
    }

    /// Returns the previous policies of all buckets.
    pub fn all(&self) -> impl Iterator<Item = &BucketPolicy> {
        self.0.iter().map(|former| &former.policy)
    }

    /// Returns true if `policy`, an entry of another list, is also in this list.
    pub fn contains(&self, policy: &BucketPolicy) -> bool {
        self.all().any(|known| known == policy)
    }

    /// Returns the previous policies of `bucket`.
    pub fn for_bucket<'a>(&'a self, bucket: &'a str) -> impl Iterator<Item = &'a FormerPolicy> {
        self.0.iter().filter(move |former| former.policy.name == bucket)
    }

    /// Removes the previous bucket policies for which `is_replicated` is true, meaning that their writes are
    /// fully replicated. Returns true if any policy was removed.
    pub fn remove_where(&mut self, is_replicated: impl Fn(&FormerPolicy) -> bool) -> bool {
        let before = self.0.len();
        self.0.retain(|former| !is_replicated(former));
        self.0.len() < before
    }

    /// Encodes the previous policies of all buckets for storage, in one checksummed frame, without
    /// `ended_ms`.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        seal_frame(&mut out, FORMAT_VERSION, |out| {
            put_varint(out, self.0.len() as u64);
            for former in &self.0 {
                put_bytes(out, &former.policy.encode());
            }
        });
        out.into()
    }

    /// Decodes the stored list of previous bucket policies. Monotonic times do not survive a restart, so
    /// every policy gets the given `ended_ms`.
    ///
    /// # Errors
    /// If the bytes were not produced by [`encode`](Self::encode).
    pub fn decode(bytes: Bytes, ended_ms: u64) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(open_frame(bytes, FORMAT_VERSION)?);
        let mut policies = Vec::new();
        for _ in 0..reader.count(1)? {
            let policy = BucketPolicy::decode(reader.bytes()?)?;
            policies.push(FormerPolicy::new(&policy, ended_ms));
        }
        reader.finish()?;
        Ok(Self(policies))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy_with(name: &str, n: Option<u32>, w: Option<u32>) -> BucketPolicy {
        BucketPolicy {
            n,
            w,
            version: 3,
            ttl_ms: Some(5),
            ..BucketPolicy::default_for(name)
        }
    }

    #[test]
    fn former_policy_keeps_the_read_quorum_that_made_its_reads_fresh() {
        let read_all = BucketPolicy {
            r: Some(3),
            ..policy_with("a", None, Some(1))
        };
        let mut former = FormerPolicies::default();
        former.record_replacement(&read_all, &policy_with("a", None, Some(2)), 1);
        let decoded = FormerPolicies::decode(former.encode(), 1).unwrap();
        let quorums: Vec<_> = decoded.all().map(|policy| (policy.r, policy.w)).collect();
        assert_eq!(quorums, [(Some(3), Some(1))]);
    }

    #[test]
    fn policy_history_records_each_former_write_quorum_once() {
        let mut former = FormerPolicies::default();
        let [default_policy, entry] = [policy_with("a", None, None), policy_with("a", Some(1), None)];
        let short_lived = BucketPolicy {
            ttl_ms: Some(1),
            r: Some(1),
            ..default_policy.clone()
        };
        assert!(!former.record_replacement(&default_policy, &short_lived, 10) && former.is_empty());
        for (ended_ms, (before, now)) in [
            (&default_policy, &entry),
            (&entry, &default_policy),
            (&default_policy, &entry),
        ]
        .into_iter()
        .enumerate()
        {
            assert!(former.record_replacement(before, now, ended_ms as u64));
        }
        former.record_replacement(&policy_with("b", None, None), &policy_with("b", None, Some(1)), 7);
        let ended: Vec<_> = former
            .for_bucket("a")
            .map(|entry| (entry.policy.n, entry.ended_ms))
            .collect();
        assert_eq!(ended, [(Some(1), 1), (None, 2)]);

        let decoded = FormerPolicies::decode(former.encode(), 99).unwrap();
        assert_eq!(
            decoded
                .for_bucket("b")
                .map(|entry| entry.ended_ms)
                .collect::<Vec<_>>(),
            [99]
        );
        assert_eq!(decoded.for_bucket("a").count(), 2);
        assert!(
            former.remove_where(|entry| entry.policy.name == "a")
                && !former.remove_where(|entry| entry.policy.name == "a")
        );
        assert_eq!(former.for_bucket("b").count(), 1);
    }
}
