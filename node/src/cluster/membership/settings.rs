//! Cluster-wide settings carried in the gossip view: bucket policies and the last finished upgrade.

use dynamo_core::{
    bucket::{BucketPolicy, PolicyError, limits::BucketLimits},
    formats::Formats,
    membership::View,
};
use dynamo_storage::writer::Writer;

use super::{Membership, MembershipState};
use crate::failure::Failure;

/// The condition under which a bucket's policy is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PolicyCondition {
    Always,
    /// An existing policy is kept.
    IfAbsent,
    /// The change is rejected unless the policy has this version. 0 stands for no policy.
    IfVersion(u64),
}

impl Membership {
    /// Returns the bucket's policy, or the default policy if it has none.
    pub(crate) fn bucket(&self, name: &str) -> BucketPolicy {
        self.state.lock().buckets.policy(name)
    }

    /// Returns all explicitly set bucket policies.
    pub(crate) fn buckets(&self) -> Vec<BucketPolicy> {
        self.state.lock().buckets.iter().cloned().collect()
    }

    /// Returns true if the bucket has a policy of its own.
    pub(crate) fn has_policy(&self, name: &str) -> bool {
        self.state.lock().buckets.get(name).is_some()
    }

    /// Returns the number of deleted bucket policies whose tombstones still count towards the policy limit,
    /// and the policy version up to which a purge would remove them.
    pub(crate) fn deleted_buckets(&self) -> (usize, u64) {
        let buckets = &self.state.lock().buckets;
        (buckets.tombstones().len(), buckets.deleted_version())
    }

    /// Durably sets a bucket's policy on this node, and returns it with its new version. If
    /// `condition` does not hold, the policy is kept. `limits`, if given, replace the bucket's limits in the
    /// same step. `now_ms` orders the change against those of other regions. The inner error is the rejection
    /// of the policy. A new policy must fit into the share of `tenant_prefixes`, if there are any.
    ///
    /// # Errors
    /// If the node has no ring or cannot persist its view.
    pub(crate) async fn set_bucket(
        &self,
        writer: &Writer,
        policy: &BucketPolicy,
        limits: Option<BucketLimits>,
        condition: PolicyCondition,
        tenant_prefixes: &[String],
        now_ms: u64,
    ) -> Result<Result<BucketPolicy, PolicyError>, Failure> {
        // A staged policy is listed, but is not in the view.
        let is_staged = self.staged_bucket(&policy.name).is_some();
        let set = |view: &mut View| -> Result<BucketPolicy, PolicyError> {
            let (buckets, _) = view.buckets();
            if let PolicyCondition::IfVersion(version) = condition {
                let current_version = buckets.get(&policy.name).map_or(0, |current| current.version);
                if current_version != version && !is_staged {
                    return Err(PolicyError::Outdated {
                        name: policy.name.clone(),
                        current_version,
                    });
                }
            }
            if !tenant_prefixes.is_empty() {
                buckets.check_share(&policy.name, tenant_prefixes)?;
            }
            let current = buckets.policy(&policy.name);
            let replacement = policy.clone().replacing(&current, now_ms, view.formats());
            let stored = view.set_bucket(replacement, condition == PolicyCondition::IfAbsent);
            if let (Ok(_), Some(limits)) = (&stored, limits) {
                view.set_bucket_limits(&policy.name, limits);
            }
            stored
        };
        self.change_policies(writer, |view| view.edit_policy(&policy.name, now_ms, set))
            .await
    }

    /// Sets the policies of a backup that is being restored. They apply to the buckets that have no policy, and
    /// are neither persisted nor gossiped with the view.
    pub(crate) fn stage_buckets(&self, policies: Vec<BucketPolicy>) {
        let mut state = self.state.lock();
        state.staged_buckets = policies;
        self.reload_settings(&mut state);
    }

    /// Returns the bucket's policy if that policy is only staged.
    pub(crate) fn staged_bucket(&self, name: &str) -> Option<BucketPolicy> {
        let state = self.state.lock();
        let staged = state.staged_buckets.iter().find(|policy| policy.name == name)?;
        let (stored, _) = state.view.as_ref()?.buckets();
        stored.get(name).is_none().then(|| staged.clone())
    }

    /// Durably sets the policies of the buckets that have none, and likewise each limit. Skips policies that are
    /// invalid or exceed the policy limit.
    ///
    /// # Errors
    /// If the node has no ring or cannot persist its view.
    pub(crate) async fn add_buckets(
        &self,
        writer: &Writer,
        buckets: &[(BucketPolicy, BucketLimits)],
        now_ms: u64,
    ) -> Result<(), Failure> {
        // Each policy takes time in proportion to the existing ones, with the view locked.
        for batch in buckets.chunks(16) {
            let add = |view: &mut View| {
                for (policy, limits) in batch {
                    view.edit_policy(&policy.name, now_ms, |view| {
                        if view.set_bucket(policy.clone(), true).is_ok() && !limits.is_unlimited() {
                            let own = self.limits.get(&policy.name).unwrap_or_default();
                            let or = |own: u64, restored: u64| if own > 0 { own } else { restored };
                            let combined = BucketLimits {
                                requests_per_second: or(own.requests_per_second, limits.requests_per_second),
                                storage_bytes: or(own.storage_bytes, limits.storage_bytes),
                            };
                            view.set_bucket_limits(&policy.name, combined);
                        }
                    });
                }
            };
            self.change_policies(writer, add).await?;
        }
        Ok(())
    }

    /// Durably deletes a bucket's policy, and its limits if `removes_limits` is set, but not its data.
    /// Returns false if it has no policy.
    ///
    /// # Errors
    /// If the node has no ring or cannot persist its view.
    pub(crate) async fn delete_bucket(
        &self,
        writer: &Writer,
        name: &str,
        removes_limits: bool,
        now_ms: u64,
    ) -> Result<bool, Failure> {
        let delete = |view: &mut View| {
            let existed = view.delete_bucket(name);
            if removes_limits {
                view.remove_bucket_limits(name);
            }
            existed
        };
        self.change_policies(writer, |view| view.edit_policy(name, now_ms, delete))
            .await
    }

    /// Durably removes the tombstones of deleted bucket policies up to `version`. All members must have
    /// received them; see [`View::purge_deleted_buckets`].
    ///
    /// # Errors
    /// If the node has no ring or cannot persist its view.
    pub(crate) async fn purge_deleted_buckets(&self, writer: &Writer, version: u64) -> Result<(), Failure> {
        let purge = |view: &mut View| view.purge_deleted_buckets(version);
        self.change_policies(writer, purge).await
    }

    /// Decodes the view's bucket policies, limits and region state again. A policy that cannot be decoded is
    /// logged and left out.
    pub(super) fn reload_settings(&self, state: &mut MembershipState) {
        let Some(view) = state.view.as_ref() else { return };
        let (mut buckets, unreadable) = view.buckets();
        for (name, error) in unreadable {
            tracing::warn!(bucket = name, %error, "failed to decode a bucket policy");
        }
        self.roster.reload(view);
        self.limits.replace(view.bucket_limits());
        for staged in &state.staged_buckets {
            if buckets.get(&staged.name).is_none() {
                // The version stays that of the default policy, so that it does not decrease at a cancellation.
                let version = buckets.policy(&staged.name).version;
                buckets.insert(BucketPolicy {
                    version,
                    ..staged.clone()
                });
            }
        }
        (state.buckets, state.buckets_digest) = (buckets, view.buckets_digest());
    }

    pub(super) async fn change_policies<T>(
        &self,
        writer: &Writer,
        change: impl Fn(&mut View) -> T,
    ) -> Result<T, Failure> {
        let result = self.change_view(writer, |view| Ok(change(view))).await?;
        self.reload_settings(&mut self.state.lock());
        Ok(result)
    }

    /// Returns the generation of storage and wire formats that this node may write: that of the cluster's
    /// last finished upgrade.
    pub(crate) fn formats(&self) -> Formats {
        let state = self.state.lock();
        let initial = Formats::finished(self.release.oldest);
        state.view.as_ref().map_or(initial, View::formats)
    }

    /// Returns true if the cluster writes this release's newest formats.
    pub(crate) fn is_upgrade_finished(&self) -> bool {
        self.formats().can_write(self.release.newest)
    }

    /// Durably raises the cluster to the format `generation`, which enables its formats and rules out a
    /// rollback to a release that cannot read them.
    ///
    /// # Errors
    /// If the change cannot be persisted.
    pub(crate) async fn finish_upgrade(&self, writer: &Writer, generation: u32) -> Result<(), Failure> {
        let finish = |view: &mut View| {
            view.finish_upgrade(generation);
            Ok(())
        };
        self.change_view(writer, finish).await
    }
}
