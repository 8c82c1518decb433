//! The numbers of replicas that buckets had before. What was written by them is not yet where reads by the present
//! ones look, until the primaries have been compared.
//!
//! Each node remembers this for itself, also over a restart. A policy that a node never knew is no loss: of the
//! primaries that a read needs, those that did know it answer only with all that was written by it.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::BucketPolicy;
use crate::quorum::Quorum;
use crate::version::{open_frame, seal_frame};
use crate::wire::{DecodeError, Reader, put_bytes, put_varint};

const FORMAT_VERSION: u8 = 1;

/// Former policies of all buckets, with different numbers each.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FormerPolicies(Vec<FormerPolicy>);

/// One that some writes were made by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerPolicy {
    /// Nothing but the name and the numbers that concern writes.
    pub policy: BucketPolicy,
    /// Since then no write is made by it any more: an exchange of primaries that began later finds them all. By this node's
    /// monotonic clock.
    pub ended_ms: u64,
}

impl FormerPolicy {
    fn of(policy: &BucketPolicy, ended_ms: u64) -> Self {
        let policy = BucketPolicy {
            version: 1,
            n: policy.n,
            w: policy.w,
            ..BucketPolicy::unset(&policy.name)
        };
        Self { policy, ended_ms }
    }
}

impl FormerPolicies {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A bucket's policy gives way to another one. True if that is to be remembered.
    pub fn replaced(&mut self, before: &BucketPolicy, now: &BucketPolicy, ended_ms: u64) -> bool {
        if (before.n, before.w) == (now.n, now.w) {
            return false;
        }
        let former = FormerPolicy::of(before, ended_ms);
        self.0.retain(|known| known.policy != former.policy);
        self.0.push(former);
        true
    }

    /// Those of a bucket.
    pub fn of<'a>(&'a self, bucket: &'a str) -> impl Iterator<Item = &'a FormerPolicy> {
        self.0.iter().filter(move |former| former.policy.name == bucket)
    }

    /// Forgets those of which every write has reached all that it needs to. True if there were any.
    pub fn forget(&mut self, is_over: impl Fn(&FormerPolicy) -> bool) -> bool {
        let before = self.0.len();
        self.0.retain(|former| !is_over(former));
        self.0.len() < before
    }

    /// All in one frame, without times.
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

    /// Reads them in a process whose clock shows `ended_ms`.
    ///
    /// # Errors
    /// If the bytes are not what [`encode`](Self::encode) writes.
    pub fn decode(bytes: Bytes, ended_ms: u64) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(open_frame(bytes, FORMAT_VERSION)?);
        let mut all = Vec::new();
        for _ in 0..reader.count(1)? {
            let policy = BucketPolicy::decode(reader.bytes()?)?;
            all.push(FormerPolicy::of(&policy, ended_ms));
        }
        reader.finish()?;
        Ok(Self(all))
    }
}

/// Whether a primary's copy lacks nothing that was written by former numbers, as far as a read by the present ones needs
/// it: because any read meets those writes anyway, or because it has heard from enough others. `known`: the places of these and its own.
pub fn is_complete(now: &Quorum, former: &Quorum, known: &BTreeSet<usize>) -> bool {
    now.meets(former) || former.is_covered_by(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(name: &str, n: Option<u32>, w: Option<u32>) -> BucketPolicy {
        BucketPolicy {
            n,
            w,
            version: 3,
            ttl_ms: Some(5),
            ..BucketPolicy::unset(name)
        }
    }

    #[test]
    fn only_numbers_that_concern_writes_are_remembered_and_each_once() {
        let mut former = FormerPolicies::default();
        let [usual, one] = [numbers("a", None, None), numbers("a", Some(1), None)];
        let short_lived = BucketPolicy {
            ttl_ms: Some(1),
            r: Some(1),
            ..usual.clone()
        };
        assert!(!former.replaced(&usual, &short_lived, 10) && former.is_empty());
        for (ended_ms, (before, now)) in [(&usual, &one), (&one, &usual), (&usual, &one)]
            .into_iter()
            .enumerate()
        {
            assert!(former.replaced(before, now, ended_ms as u64));
        }
        former.replaced(&numbers("b", None, None), &numbers("b", None, Some(1)), 7);
        let ended: Vec<_> = former.of("a").map(|one| (one.policy.n, one.ended_ms)).collect();
        assert_eq!(ended, [(Some(1), 1), (None, 2)]);

        let kept = FormerPolicies::decode(former.encode(), 99).unwrap();
        assert_eq!(kept.of("b").map(|one| one.ended_ms).collect::<Vec<_>>(), [99]);
        assert_eq!(kept.of("a").count(), 2);
        assert!(former.forget(|one| one.policy.name == "a") && !former.forget(|one| one.policy.name == "a"));
        assert_eq!(former.of("b").count(), 1);
    }
}
