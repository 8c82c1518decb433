//! Sets, lists and deletes bucket policies for administrators, and implements `EnsureBucket` for
//! applications. `api::request` authorizes the callers.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use dynamo_core::{
    bucket::{BucketPolicy, limits::BucketLimits},
    listing::PrefixSet,
};
use dynamo_proto::{
    admin::{
        Bucket, DeleteBucketPolicyResponse, ListBucketsResponse, QuotaUsage, SetBucketResponse,
        region_link::State,
    },
    v1,
};
use futures::TryStreamExt as _;
use tokio::time::timeout;

use crate::{
    api::Api,
    cluster::{ActiveRings, membership::PolicyCondition},
    coordinator::{Coordinator, list},
    deadline::Deadline,
    failure::{Failure, Reason},
    gossip::policies,
    maintenance::regions,
    messages::buckets::{limits_to_proto, policy_from_proto, policy_to_proto},
    replica::LocalReplica,
};

/// Sets a bucket's policy, and its limits if they are given. With `listed_version`, the current policy must
/// have that version.
///
/// # Errors
/// If the policy is invalid, or does not fit into the cluster or the share of `tenant_prefixes`.
pub(crate) async fn set(
    api: &Api,
    bucket: &Bucket,
    limits: Option<BucketLimits>,
    listed_version: Option<u64>,
    tenant_prefixes: &[String],
) -> Result<SetBucketResponse, Failure> {
    let (replica, rings) = (&api.replica, super::active_rings(&api.cluster)?);
    let policy = policy_from_proto(bucket)?;
    rings.quorum_of(&policy)?;
    let factor = rings.placement().ring().factor();
    if policy.n.is_some_and(|n| n > factor) {
        return Err(Failure::invalid(format!(
            "cannot set the bucket policy: replicas may be {factor} at most, the ring's replication factor"
        )));
    }
    let condition = listed_version.map_or(PolicyCondition::Always, PolicyCondition::IfVersion);
    let (stored, unreached) = policies::set(replica, policy, limits, condition, tenant_prefixes).await?;
    let limits = replica
        .cluster
        .membership
        .limits
        .get(&stored.name)
        .unwrap_or_default();
    tracing::info!(
        bucket = stored.name,
        version = stored.version,
        requests_per_second = limits.requests_per_second,
        storage_bytes = limits.storage_bytes,
        ?unreached,
        "bucket set"
    );
    Ok(SetBucketResponse {
        bucket: Some(policy_to_proto(&stored)),
        limits: Some(limits_to_proto(&stored.name, limits)),
        unreached: unreached.iter().map(ToString::to_string).collect(),
    })
}

/// Lists the policies and limits of the visible buckets.
pub(crate) fn list(api: &Api, is_visible: impl Fn(&str) -> bool) -> ListBucketsResponse {
    let membership = &api.cluster.membership;
    let (policies, limits) = (membership.buckets(), membership.limits.all());
    let policies = policies.iter().filter(|policy| is_visible(&policy.name));
    let limits = limits.iter().filter(|(bucket, _)| is_visible(bucket));
    let mut usage = quota_usage(api);
    usage.retain(|usage| is_visible(&usage.bucket));
    ListBucketsResponse {
        buckets: policies.map(policy_to_proto).collect(),
        limits: limits
            .map(|(bucket, limits)| limits_to_proto(bucket, *limits))
            .collect(),
        supports_limits: true,
        usage,
        is_isolated: api.cluster.is_isolated_member(),
        ..ListBucketsResponse::default()
    }
}

/// Returns this node's estimate of each quota's usage, including the buckets that share the quota under a
/// prefix grant.
pub(crate) fn quota_usage(api: &Api) -> Vec<QuotaUsage> {
    let prefixes = api.security.write_prefixes();
    api.coordinator.queues.buckets.quota_usage(&prefixes)
}

/// Fails with UNAVAILABLE if a link is unhealthy, because the other region may then have keys of `bucket` that
/// a local listing misses.
fn check_regions_linked(replica: &LocalReplica, bucket: &str) -> Result<(), Failure> {
    let status = regions::status::local(replica).unwrap_or_default();
    let unhealthy = status
        .links
        .iter()
        .filter(|link| !matches!(link.state(), State::Linked | State::ClockSkew | State::Unlinked));
    let removed = status.removed.iter().map(|removed| &removed.region);
    let Some(region) = unhealthy.map(|link| &link.region).chain(removed).next() else {
        return Ok(());
    };
    let message = format!(
        "cannot check whether bucket {bucket:?} has keys in region {region}, which is not linked; retry once it \
         is, or skip the check with `dynamoctl bucket delete-policy {bucket} --force`"
    );
    Err(Failure::new(Reason::QuorumNotMet, message).not_applied())
}

/// Deletes a bucket's policy, so that the bucket has the default policy again. Stored values are not changed.
///
/// # Errors
/// FAILED_PRECONDITION if the bucket has keys, and UNAVAILABLE if that cannot be checked; `force` skips the
/// check.
pub(crate) async fn delete_policy(
    coordinator: &Arc<Coordinator>,
    name: &str,
    force: bool,
    removes_limits: bool,
    deadline: Deadline,
) -> Result<DeleteBucketPolicyResponse, Failure> {
    super::active_rings(&coordinator.cluster)?;
    let must_be_empty = policies::exists(&coordinator.replica, name, deadline).await && !force;
    if must_be_empty {
        check_regions_linked(&coordinator.replica, name)?;
    }
    if must_be_empty && has_keys(coordinator, name, deadline).await? {
        let message = format!(
            "cannot delete the policy of bucket {name:?}: the bucket has keys. Delete them with `dynamoctl bucket \
             drop {name}`, or keep them under the default policy with `dynamoctl bucket delete-policy {name} --force`"
        );
        return Err(Failure::new(Reason::BucketNotEmpty, message));
    }
    let (existed, unreached) = policies::delete(&coordinator.replica, name, removes_limits).await?;
    if existed {
        tracing::info!(bucket = name, ?unreached, "bucket policy deleted");
    }
    let blocker = policies::purge_blocker(&coordinator.cluster.membership, &unreached).filter(|_| existed);
    Ok(DeleteBucketPolicyResponse {
        existed,
        unreached: unreached.iter().map(ToString::to_string).collect(),
        slot_held_until: blocker.unwrap_or_default(),
    })
}

/// Creates a bucket's policy, unless that would change the effective policy of a bucket that has a policy or
/// keys. Concurrent calls for the same conflict rule all succeed.
///
/// A different TTL is not an error, so that two releases of an application can both start during a rollout.
///
/// # Errors
/// FAILED_PRECONDITION if the bucket is in use with another conflict rule; UNAVAILABLE if that cannot be
/// checked.
pub(crate) async fn ensure(
    coordinator: &Arc<Coordinator>,
    rings: &ActiveRings,
    request: v1::EnsureBucketRequest,
    tenant_prefixes: &[String],
    deadline: Deadline,
) -> Result<v1::EnsureBucketResponse, Failure> {
    let requested = requested_policy(request)?;
    let name = &requested.name;
    keep_staged_policy(&coordinator.replica, &requested).await?;
    // This node may have missed the policy, and must not replace it on all nodes.
    if !policies::exists(&coordinator.replica, name, deadline).await {
        rings.quorum_of(&requested)?;
        let default = BucketPolicy::default_for(name);
        let is_default = (default.conflict, default.ttl_ms) == (requested.conflict, requested.ttl_ms);
        if !is_default && has_keys(coordinator, name, deadline).await? {
            // Another instance of the application may have created the policy, and then written these keys.
            policies::exists(&coordinator.replica, name, deadline).await;
        } else {
            match policies::set(
                &coordinator.replica,
                requested.clone(),
                None,
                PolicyCondition::IfAbsent,
                tenant_prefixes,
            )
            .await
            {
                Ok((stored, unreached)) => {
                    tracing::info!(
                        bucket = name,
                        version = stored.version,
                        ?unreached,
                        "bucket created"
                    );
                }
                // A concurrent policy won; it is compared below.
                Err(failure)
                    if failure.reason == Reason::BucketChanged
                        && coordinator.cluster.membership.has_policy(name) => {}
                // The default policy is in effect even without a free slot.
                Err(failure) if failure.reason == Reason::InvalidArgument && is_default => {}
                Err(failure) => return Err(failure),
            }
        }
    }
    policies::reconcile(&coordinator.replica, deadline).await;
    let current = coordinator.cluster.bucket(name);
    if let Some(response) = response_if_matching(&current, &requested) {
        return Ok(response);
    }
    let qualifier = if coordinator.cluster.membership.has_policy(name) {
        ""
    } else {
        "keys under the default policy, which has "
    };
    let message = format!(
        "the bucket {name:?} has {qualifier}the conflict rule {}, not {}; `dynamoctl bucket set` changes it",
        current.conflict, requested.conflict
    );
    Err(Failure::new(Reason::OtherPolicy, message))
}

/// Stores the policy that a restore has staged for the bucket, if it has the requested conflict rule, so that
/// the application can still rely on that rule after a cancellation.
///
/// # Errors
/// UNAVAILABLE if the TTLs differ, because the right TTL then depends on the outcome of the restore.
async fn keep_staged_policy(replica: &Arc<LocalReplica>, requested: &BucketPolicy) -> Result<(), Failure> {
    let staged = replica.cluster.membership.staged_bucket(&requested.name);
    let Some(staged) = staged.filter(|staged| staged.conflict == requested.conflict) else {
        return Ok(());
    };
    if staged.ttl_ms != requested.ttl_ms {
        let message = format!(
            "the bucket {:?} has another TTL in the backup that is being restored; retry after the restore",
            requested.name
        );
        return Err(Failure::new(Reason::NotReady, message).not_applied());
    }
    match policies::set(replica, staged, None, PolicyCondition::IfAbsent, &[]).await {
        Err(failure) if failure.reason != Reason::BucketChanged => Err(failure),
        _ => Ok(()),
    }
}

/// Returns true if the bucket has a live key. Like any listing, this sees every write acknowledged before it
/// began.
async fn has_keys(coordinator: &Arc<Coordinator>, bucket: &str, deadline: Deadline) -> Result<bool, Failure> {
    let listing = list::Listing {
        bucket: bucket.to_owned(),
        prefixes: PrefixSet::new([Bytes::new()]),
        page_token: Bytes::new(),
        page_size: 1,
        limit: 1,
        // Also finds the losers of last-write-wins, which another conflict rule would make visible.
        with_contexts: true,
        is_background: false,
        connection: None,
    };
    let pages = list::stream(
        Arc::clone(coordinator),
        coordinator.replica.rings_for_read()?,
        listing,
        coordinator.limiter.acquire(Some(bucket), None)?.untimed(),
    )?;
    let any_keys = pin!(pages.try_any(|page| async move { !page.keys.is_empty() }));
    let (reason, cause) = match timeout(deadline.remaining(), any_keys).await {
        Ok(Ok(any_keys)) => return Ok(any_keys),
        Ok(Err(_)) => (Reason::QuorumNotMet, "too few replicas responded"),
        Err(_) => (Reason::ReadTimedOut, "the listing timed out"),
    };
    let message =
        format!("cannot check whether bucket {bucket:?} has keys: {cause}; its policy was not changed");
    Err(Failure::new(reason, message).not_applied())
}

/// Answers `EnsureBucket` without changing anything, for callers that may not create policies. Returns `None`
/// unless this node already has a policy for the bucket with the requested conflict rule.
pub(crate) async fn match_existing(
    coordinator: &Coordinator,
    request: v1::EnsureBucketRequest,
    deadline: Deadline,
) -> Result<Option<v1::EnsureBucketResponse>, Failure> {
    let (cluster, requested) = (&coordinator.cluster, requested_policy(request)?);
    if !cluster.membership.has_policy(&requested.name) {
        return Ok(None);
    }
    policies::reconcile(&coordinator.replica, deadline).await;
    Ok(response_if_matching(&cluster.bucket(&requested.name), &requested))
}

/// Returns the `EnsureBucket` response, which reports the current TTL, or `None` if the current and the
/// requested conflict rule differ.
fn response_if_matching(
    current: &BucketPolicy,
    requested: &BucketPolicy,
) -> Option<v1::EnsureBucketResponse> {
    (current.conflict == requested.conflict).then(|| v1::EnsureBucketResponse {
        ttl_ms: Some(current.ttl_ms.unwrap_or(0)),
    })
}

fn requested_policy(request: v1::EnsureBucketRequest) -> Result<BucketPolicy, Failure> {
    if v1::ensure_bucket_request::Conflict::try_from(request.conflict).is_err() {
        let message = format!(
            "this node does not support the conflict rule {} requested for the bucket; upgrade the node",
            request.conflict
        );
        return Err(Failure::invalid(message));
    }
    policy_from_proto(&Bucket {
        name: request.bucket,
        conflict: request.conflict,
        ttl_ms: request.ttl_ms,
        ..Bucket::default()
    })
}
