//! Creates, changes and deletes bucket policies in a view.
//!
//! Deleting a policy takes two steps:
//!
//! 1. A *tombstone* replaces the policy and spreads by gossip. It still occupies one of the
//!    [`BUCKETS_MAX`] slots.
//! 2. Once every member has the tombstone, it is *purged*: the [floor](super::policies) rises to its version,
//!    which removes it from every view.
//!
//! A bucket's version never decreases, not even across a deletion, because clients reject nodes that report
//! an older version than the highest that they have seen.

use super::policies::{PolicyEntry, PolicyEntryError, is_setting};
use super::view::View;
use crate::bucket::{BUCKETS_MAX, BucketPolicy, Buckets, PolicyError, TOMBSTONE_VERSION_STEP};
use crate::wire::DecodeError;

/// Returns the gossip entry that marks a bucket's policy as deleted (a tombstone): the default policy, under
/// an entry whose version is one less than the policy's. In every other entry the two versions are equal.
pub(super) fn tombstone(name: &str, version: u64) -> PolicyEntry {
    let policy = BucketPolicy {
        version,
        ..BucketPolicy::default_for(name)
    };
    PolicyEntry {
        version: version - 1,
        bytes: policy.encode(),
    }
}

impl View {
    /// Decodes the bucket policies. Also returns the names of the entries that cannot be decoded, which are
    /// left out.
    pub fn buckets(&self) -> (Buckets, Vec<(&str, DecodeError)>) {
        let mut buckets = Buckets::with_floor(self.policy_set().floor());
        let mut unreadable = Vec::new();
        for (name, entry) in self.policies().filter(|(name, _)| !is_setting(name)) {
            match BucketPolicy::decode(entry.bytes.clone()) {
                Ok(policy) if policy.version > entry.version => buckets.insert_tombstone(policy),
                Ok(policy) => buckets.insert(policy),
                Err(error) => unreadable.push((name, error)),
            }
        }
        (buckets, unreadable)
    }

    /// Sets a bucket's policy and returns it with its new version; the version of the argument is ignored.
    /// Setting the current policy again changes nothing. With `only_if_absent`, an existing policy is kept,
    /// and the result has version 0 if it differs from the existing policy.
    ///
    /// # Errors
    /// If the policy is invalid, or the cluster already has [`BUCKETS_MAX`] policies.
    pub fn set_bucket(
        &mut self,
        mut policy: BucketPolicy,
        only_if_absent: bool,
    ) -> Result<BucketPolicy, PolicyError> {
        let (mut buckets, _) = self.buckets();
        if let Some(current) = buckets.get(&policy.name) {
            policy.version = current.version;
            if *current == policy {
                return Ok(policy);
            }
            if only_if_absent {
                return Ok(BucketPolicy { version: 0, ..policy });
            }
        }
        policy.version = buckets.next_version(&policy.name);
        buckets.put(policy.clone())?;
        let entry = PolicyEntry {
            version: policy.version,
            bytes: policy.encode(),
        };
        match self.put_policy(&policy.name, entry) {
            Ok(_) => Ok(policy),
            Err(PolicyEntryError::Full(_)) => Err(PolicyError::TooMany),
            // `put` has checked the name, and an encoded policy is far below the size limit.
            Err(_) => Err(PolicyError::Name(policy.name)),
        }
    }

    /// Replaces a bucket's policy with a tombstone, but keeps its limits. Returns false if the bucket has
    /// no policy.
    pub fn delete_bucket(&mut self, name: &str) -> bool {
        let (buckets, _) = self.buckets();
        let Some(current) = buckets.get(name) else {
            return false;
        };
        let version = current.version.max(buckets.deleted_version()) + TOMBSTONE_VERSION_STEP;
        self.put_policy(name, tombstone(name, version)) == Ok(true)
    }

    /// Purges the markers of deleted bucket policies up to `version`, so that they no longer count towards
    /// [`BUCKETS_MAX`].
    ///
    /// `version` must be an earlier [`Buckets::deleted_version`] of this view, and since then this view must
    /// have exchanged its policies, in both directions, with every member. Then no member can create a policy
    /// at or below `version` any more, and this view has all that exist. Otherwise the purge could delete
    /// such a policy.
    pub fn purge_deleted_buckets(&mut self, version: u64) {
        let (buckets, _) = self.buckets();
        let removed = self.removed_limits(&buckets);
        let limits = removed.iter().map(|(name, entry)| (name.as_str(), entry.version));
        let deleted = buckets.tombstones().chain(limits);
        let purged = deleted.filter(|(_, deleted)| *deleted <= version);
        self.policy_set_mut().purge(purged.map(|(name, _)| name), version);
    }
}

const _: () = assert!(BUCKETS_MAX == super::policies::POLICIES_MAX);
