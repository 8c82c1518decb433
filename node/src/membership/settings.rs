//! Settings of the whole cluster, which the view carries: the policies of buckets, and the last upgrade that
//! was finished.

use dynamo_core::{
    bucket::BucketPolicy,
    formats::{FORMATS, Formats},
    membership::{PolicyEntry, View},
};

use super::Membership;
use crate::{failure::Failure, storage::writer::Writer};

impl Membership {
    /// What holds for a bucket: its policy, or the default.
    pub(crate) fn bucket(&self, name: &str) -> BucketPolicy {
        self.state.lock().buckets.policy(name)
    }

    /// The policies of all buckets that have one.
    pub(crate) fn buckets(&self) -> Vec<BucketPolicy> {
        self.state.lock().buckets.iter().cloned().collect()
    }

    /// Takes an administrator's policy, once it is on the disk. The same one once more changes nothing. With
    /// `first`, neither does one for a bucket that has any: that may arrive from a peer until the last moment.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if it is none; FAILED_PRECONDITION without a ring.
    pub(crate) async fn set_bucket(
        &self,
        writer: &Writer,
        mut policy: BucketPolicy,
        first: bool,
    ) -> Result<BucketPolicy, Failure> {
        let mut buckets = self.state.lock().buckets.clone();
        let known = buckets.policy(&policy.name);
        policy.version = known.version;
        if known == policy {
            return Ok(policy);
        }
        policy.version += 1;
        let invalid = |error: &dyn std::fmt::Display| Failure::invalid(error.to_string());
        buckets.put(policy.clone()).map_err(|error| invalid(&error))?;
        let opaque = PolicyEntry {
            version: policy.version,
            bytes: policy.encode(),
        };
        let put = |view: &mut View| {
            if first && view.policy(&policy.name).is_some() {
                return Ok(false);
            }
            let put = view.put_policy(&policy.name, opaque.clone());
            put.map_err(|error| invalid(&error))
        };
        self.change_view(writer, put).await?;
        self.state.lock().read_policies();
        Ok(policy)
    }

    /// How far the cluster has finished its upgrades.
    pub(crate) fn formats(&self) -> Formats {
        let state = self.state.lock();
        state.view.as_ref().map_or_else(Formats::default, View::formats)
    }

    /// Finishes the upgrade to this release.
    ///
    /// # Errors
    /// If it cannot be kept.
    pub(crate) async fn finish_upgrade(&self, writer: &Writer) -> Result<(), Failure> {
        let finish = |view: &mut View| {
            view.finish_upgrade(FORMATS);
            Ok(())
        };
        self.change_view(writer, finish).await
    }
}
