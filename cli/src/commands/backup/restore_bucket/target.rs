//! Restores the policy and the limits of the bucket that `backup restore --only` writes to.
//!
//! An unused bucket gets the policy before its keys, and the limits after them, so that the limits cannot stop
//! the restore. Any other bucket keeps its own policy and limits.

use dynamo_backup::{Backup, Bucket};
use dynamo_core::{
    bucket::{Conflict, TTL_REMOVED_MS_MAX},
    mutant,
};
use dynamo_proto::admin::{Bucket as Policy, BucketLimits, SetBucketRequest, SetBucketResponse, bucket};

use crate::{
    cli::Global,
    commands::{buckets, contents, policies},
    connect::Admin,
    failure::Failure,
    output::Output,
};

/// The storage quota of a bucket whose limits are yet to be restored: about 8,192 TiB. It lets a resumed restore
/// distinguish the bucket from a bucket whose limits an administrator has removed.
const PROVISIONAL_QUOTA_BYTES: u64 = (1 << 53) - 1;

/// The bucket that a restore writes to.
pub(super) struct Target {
    /// The conflict rule of the bucket that was backed up.
    pub(super) backup_conflict: Conflict,
    pub(super) conflict: Conflict,
    pub(super) may_have_ttl: bool,
    has_ttl_removal: bool,
    /// The `ttl_removed_ms` that selects the backup's values whose expiry updates must remove. 0 if the target has a
    /// TTL.
    pub(super) ttl_removed_ms: u64,
    /// The limits in the backup, under the target's name.
    limits: Option<BucketLimits>,
}

impl Target {
    /// Prepares the bucket `into` for the keys of `bucket`. Fails if `into` is in use with another data type.
    pub(super) async fn prepare(
        global: &Global,
        backup: &Backup,
        bucket: &str,
        into: &str,
        output: Output,
    ) -> Result<Self, Failure> {
        let entry = backup.buckets.iter().find(|entry| entry.name == bucket);
        let renamed = entry.map(|entry| Bucket {
            name: into.to_owned(),
            ..entry.clone()
        });
        let request = renamed.as_ref().map_or_default(Bucket::to_request);
        let backup_policy = request.bucket.unwrap_or_default();
        let has_limits = request.limits.is_some();
        let target = |policy: &Policy| Self {
            backup_conflict: conflict_rule(&backup_policy),
            conflict: conflict_rule(policy),
            may_have_ttl: policy.ttl_ms > 0,
            has_ttl_removal: policy.ttl_removed_ms > 0,
            ttl_removed_ms: match (policy.ttl_ms, backup_policy.ttl_ms) {
                (0, 0) => backup_policy.ttl_removed_ms,
                (0, _) => TTL_REMOVED_MS_MAX,
                _ => 0,
            },
            limits: request.limits,
        };
        let (admin, listing) = match policies::list_current(global).await {
            Ok(listing) => listing,
            // There is no policy to restore, so the caller does not need admin access.
            Err(_) if entry.is_none() => {
                return Ok(Self {
                    may_have_ttl: true,
                    ..target(&backup_policy)
                });
            }
            Err(failure) => return Err(failure),
        };
        let existing = listing.buckets.into_iter().find(|policy| policy.name == into);
        let policy = existing.clone().unwrap_or_default();
        let flags = buckets::diff_as_flags(&policy, &backup_policy);
        let lacks_policy = existing.is_none() && (flags.is_some() || has_limits);
        let is_new = lacks_policy && is_unused(&admin, into, output).await?;
        mutant!("RestoreSetsPolicy", let is_new = lacks_policy);
        if is_new {
            let created = create_policy(&admin, backup_policy.clone(), has_limits, output).await?;
            policies::require_propagation(&admin, &created.unreached).await?;
            output.note(&format!(
                "bucket {into:?} now has the backed-up policy of {bucket:?}"
            ));
            return Ok(target(&backup_policy));
        }
        if let Some(flags) = &flags
            && conflict_rule(&backup_policy).data_type() != conflict_rule(&policy).data_type()
        {
            let attempted = format!("cannot restore bucket {bucket:?} into bucket {into:?}");
            let cause = format!(
                "the data types differ: {into:?} is in use with `--conflict {}`, and {bucket:?} had \
                 `--conflict {}` in the backup",
                buckets::conflict(&policy),
                buckets::conflict(&backup_policy)
            );
            return Err(Failure::new(attempted, cause).hint(format!(
                "name a new bucket with --into; or, if no application needs {into:?} as it is: dynamoctl \
                 bucket set {into}{flags}"
            )));
        }
        if let Some(flags) = flags {
            output.note(&format!(
                "bucket {into:?} keeps its policy, which differs from the backup's; to restore the policy: \
                 dynamoctl bucket set {into}{flags}"
            ));
        }
        Ok(target(&policy))
    }

    /// Returns true if the backup's values can have an expiry from a TTL that the target has never had.
    pub(super) fn lacks_ttl_removal(&self) -> bool {
        self.ttl_removed_ms > 0 && !self.has_ttl_removal
    }

    /// Replaces the provisional quota with the backup's limits. Reports any other limits that differ.
    pub(super) async fn restore_limits(&self, global: &Global, output: Output) -> Result<(), Failure> {
        let Some(limits) = &self.limits else {
            return Ok(());
        };
        let name = &limits.bucket;
        let (admin, listing) = policies::list_current(global).await?;
        let mut current = listing.limits.into_iter().find(|limits| limits.bucket == *name);
        if let Some(provisional) = current
            .as_ref()
            .filter(|current| current.storage_bytes == PROVISIONAL_QUOTA_BYTES)
            && let Some(policy) = listing.buckets.iter().find(|policy| policy.name == *name)
        {
            let mut limits = limits.clone();
            // An administrator may have set a rate limit since.
            if provisional.requests_per_second > 0 {
                limits.requests_per_second = provisional.requests_per_second;
            }
            current = set_bucket(&admin, policy, Some(&limits)).await?.limits;
        }
        if current != self.limits {
            let show = |limit: u64, unit: &str| match limit {
                0 => "unlimited".to_owned(),
                _ => format!("{limit}{unit}"),
            };
            output.note(&format!(
                "bucket {name:?} does not have the backup's limits; to restore them: dynamoctl bucket set \
                 {name} --rate-limit {} --storage-quota {}",
                show(limits.requests_per_second, ""),
                show(limits.storage_bytes, "B")
            ));
        }
        Ok(())
    }
}

async fn create_policy(
    admin: &Admin,
    mut policy: Policy,
    has_limits: bool,
    output: Output,
) -> Result<SetBucketResponse, Failure> {
    let limits = has_limits.then(|| BucketLimits {
        storage_bytes: PROVISIONAL_QUOTA_BYTES,
        ..BucketLimits::default()
    });
    let create = async |policy: &Policy| set_bucket(admin, policy, limits.as_ref()).await;
    let failure = match create(&policy).await {
        Ok(created) => return Ok(created),
        Err(failure) => failure,
    };
    if failure.is_older_release() || (policy.replicas, policy.read_quorum, policy.write_quorum) == (0, 0, 0) {
        return Err(failure);
    }
    // N, R and W may come from a larger cluster, so retry with the defaults.
    (policy.replicas, policy.read_quorum, policy.write_quorum) = (0, 0, 0);
    let created = create(&policy).await?;
    output.note(&format!(
        "bucket {:?} uses this cluster's default N, R and W: {}",
        policy.name,
        failure.line()
    ));
    Ok(created)
}

async fn set_bucket(
    admin: &Admin,
    policy: &Policy,
    limits: Option<&BucketLimits>,
) -> Result<SetBucketResponse, Failure> {
    let request = SetBucketRequest {
        bucket: Some(policy.clone()),
        limits: limits.cloned(),
    };
    buckets::set_if_unchanged(admin, request).await
}

/// Returns true if the bucket has neither keys nor tombstones.
async fn is_unused(admin: &Admin, bucket: &str, output: Output) -> Result<bool, Failure> {
    let counted = contents::count(admin, bucket, output).await?;
    let count = counted.buckets.get(bucket);
    Ok(count.is_none_or(|count| count.keys == 0 && count.deleted == 0))
}

/// Returns true if `bucket` has a CRDT policy in the backup.
pub(super) fn has_data_type(backup: &Backup, bucket: &str) -> bool {
    let entry = backup.buckets.iter().find(|entry| entry.name == bucket);
    let policy = entry.and_then(|entry| entry.to_request().bucket);
    policy.is_some_and(|policy| conflict_rule(&policy).data_type().is_some())
}

fn conflict_rule(policy: &Policy) -> Conflict {
    match policy.conflict() {
        bucket::Conflict::Unspecified | bucket::Conflict::Siblings => Conflict::Siblings,
        bucket::Conflict::Lww => Conflict::Lww,
        bucket::Conflict::Counter => Conflict::Counter,
        bucket::Conflict::Set => Conflict::Set,
        bucket::Conflict::Map => Conflict::Map,
        bucket::Conflict::Flag => Conflict::Flag,
        bucket::Conflict::Register => Conflict::Register,
    }
}
