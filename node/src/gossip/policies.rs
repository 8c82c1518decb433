//! Propagates bucket policy changes.
//!
//! A change is pushed to all reachable nodes immediately. Any other node fetches it on the first request that
//! names the new version. Gossip alone would take seconds, during which nodes would write values under the
//! old policy.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use dynamo_core::{
    bucket::{BucketPolicy, PolicyError, TTL_REMOVED_MS_MAX, former::FormerPolicies, limits::BucketLimits},
    membership::DeltaRequest,
    mutant,
    regions::Roster,
    types::MemberId,
};
use dynamo_proto::peer::{GossipRequest, GossipResponse};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::exchange::exchange;
use crate::{
    cluster::membership::{GossipTarget, Membership, PolicyCondition},
    deadline::Deadline,
    failure::{Failure, Reason},
    gossip::gossip_with,
    limit::Limit,
    messages::gossip::{delta_to_proto, digest_to_proto},
    replica::LocalReplica,
};

/// How long all pushes of one change retry members that do not respond but are not marked unreachable, such as
/// one with a hung disk. Shorter than the default timeout of clients.
const PUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between attempts to push the policies to a member.
const PUSH_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Minimum interval between rounds that fetch policies from all members, regardless of the versions that
/// clients request.
const FETCH_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Sets a bucket's policy and sends it to all members. Returns the policy and the unreachable members. If
/// `condition` does not hold, the policy is kept. Without `limits`, the bucket's limits are unchanged. A new
/// policy must fit into the share of `tenant_prefixes`, if there are any.
///
/// # Errors
/// INVALID_ARGUMENT if the policy is invalid or no slot is free; ABORTED if a concurrent change won.
pub(crate) async fn set(
    replica: &Arc<LocalReplica>,
    policy: BucketPolicy,
    limits: Option<BucketLimits>,
    condition: PolicyCondition,
    tenant_prefixes: &[String],
) -> Result<(BucketPolicy, BTreeSet<MemberId>), Failure> {
    let (membership, deadline) = (&replica.cluster.membership, Instant::now() + PUSH_TIMEOUT);
    if condition != PolicyCondition::IfAbsent {
        prepare(replica, &policy, deadline).await;
    }
    let store = async || {
        let old_policies = replica.cluster.membership.buckets();
        let stored = replica
            .cluster
            .membership
            .set_bucket(
                &replica.records.writer,
                &policy,
                limits,
                condition,
                tenant_prefixes,
                replica.cluster.clock.now_ms(),
            )
            .await;
        replica.on_policies_changed(&old_policies).await;
        stored
    };
    let (mut stored, mut unreachable) = (store().await?, BTreeSet::new());
    if matches!(
        stored,
        Err(PolicyError::TooMany | PolicyError::ShareUsedUp { .. })
    ) {
        unreachable = announce_and_purge(replica, deadline).await?;
        stored = store().await?;
    }
    let set = stored.map_err(|error| match error {
        PolicyError::TooMany | PolicyError::ShareUsedUp { .. } => {
            no_free_slot(membership, &policy.name, &error, &unreachable)
        }
        PolicyError::Outdated { .. } => changed_concurrently(&policy.name),
        error => Failure::invalid(error.to_string()),
    })?;
    let unreachable = announce_until(replica, deadline).await;
    let current_limits = membership.limits.get(&set.name).unwrap_or_default();
    if replica.cluster.bucket(&set.name) != set || limits.is_some_and(|limits| limits != current_limits) {
        return Err(changed_concurrently(&set.name));
    }
    // Values that are written after the response must not count as written under a removed TTL.
    let remaining_ms = set.ttl_removed_ms.saturating_sub(replica.cluster.clock.now_ms());
    if remaining_ms > 0 && set.ttl_removed_ms < TTL_REMOVED_MS_MAX {
        sleep_until(deadline.min(Instant::now() + Duration::from_millis(remaining_ms))).await;
    }
    Ok((set, unreachable))
}

/// Makes the reads of all reachable members overlap the writes under `new`, before any member writes under
/// it.
async fn prepare(replica: &Arc<LocalReplica>, new: &BucketPolicy, deadline: Instant) {
    if replica.prepare_policy_change(new).await {
        mutant!("PolicyTakesEffectAtOnce", return);
        announce_until(replica, deadline).await;
    }
}

/// Deletes a bucket's policy on all members, and purges its tombstone if possible, so that it no longer
/// counts towards the policy limit. Returns whether the bucket had a policy, and the unreachable members.
/// The bucket keeps its limits unless `removes_limits` is set.
///
/// # Errors
/// ABORTED if a concurrent change won.
pub(crate) async fn delete(
    replica: &Arc<LocalReplica>,
    bucket: &str,
    removes_limits: bool,
) -> Result<(bool, BTreeSet<MemberId>), Failure> {
    let deadline = Instant::now() + PUSH_TIMEOUT;
    prepare(replica, &BucketPolicy::default_for(bucket), deadline).await;
    let old_policies = replica.cluster.membership.buckets();
    let existed = replica
        .cluster
        .membership
        .delete_bucket(
            &replica.records.writer,
            bucket,
            removes_limits,
            replica.cluster.clock.now_ms(),
        )
        .await?;
    replica.on_policies_changed(&old_policies).await;
    let unreachable = announce_and_purge(replica, deadline).await?;
    if replica.cluster.membership.has_policy(bucket) {
        return Err(changed_concurrently(bucket));
    }
    Ok((existed, unreachable))
}

/// Exchanges bucket policies with all members. If all respond, also purges the tombstones of deleted
/// policies. Returns the unreachable members.
async fn announce_and_purge(
    replica: &Arc<LocalReplica>,
    deadline: Instant,
) -> Result<BTreeSet<MemberId>, Failure> {
    let (tombstones, version) = replica.cluster.membership.deleted_buckets();
    let members = replica.cluster.other_members();
    let unreachable = announce_until(replica, deadline).await;
    // A member that was added during the exchange has not taken part in it.
    let all_responded = unreachable.is_empty() && replica.cluster.other_members().is_subset(&members);
    if tombstones > 0 && all_responded && purge_blocker(&replica.cluster.membership, &unreachable).is_none() {
        replica
            .cluster
            .membership
            .purge_deleted_buckets(&replica.records.writer, version)
            .await?;
        announce(replica).await;
    }
    Ok(unreachable)
}

/// Returns the condition that must be met before deleted policies can be purged, as a clause that follows
/// "until". Returns `None` if nothing blocks a purge.
pub(crate) fn purge_blocker(membership: &Membership, unreachable: &BTreeSet<MemberId>) -> Option<String> {
    if membership.roster.satisfies(Roster::is_linked) {
        return Some("the cluster is no longer linked to other regions".to_owned());
    }
    let members: Vec<&str> = unreachable.iter().map(MemberId::as_str).collect();
    (!members.is_empty()).then(|| format!("these members are reachable or removed: {}", members.join(", ")))
}

fn no_free_slot(
    membership: &Membership,
    bucket: &str,
    cause: &PolicyError,
    unreachable: &BTreeSet<MemberId>,
) -> Failure {
    let (tombstones, _) = membership.deleted_buckets();
    let blocker = purge_blocker(membership, unreachable).map_or_else(String::new, |blocker| {
        format!(". Deleted policies (now {tombstones}) count towards the limit until {blocker}")
    });
    let message = format!(
        "cannot create a policy for bucket {bucket:?}: {cause}; delete unused policies with `dynamoctl \
         bucket delete-policy NAME`{blocker}"
    );
    Failure::invalid(message).at_limit(Limit::BucketPolicies)
}

fn changed_concurrently(bucket: &str) -> Failure {
    let message = format!(
        "the policy of bucket {bucket:?} was changed at another node at the same time, and that change won; check \
         `dynamoctl bucket list` and try again"
    );
    Failure::new(Reason::BucketChanged, message)
}

/// Returns true if the bucket has a policy. If this node knows none, first queries the reachable members, for
/// at most half of the remaining time.
pub(crate) async fn exists(replica: &Arc<LocalReplica>, bucket: &str, deadline: Deadline) -> bool {
    let has_policy = || replica.cluster.membership.has_policy(bucket);
    if !has_policy() {
        let _ = timeout(deadline.remaining() / 2, fetch_until(replica, has_policy)).await;
    }
    has_policy()
}

/// Exchanges the policies with the reachable members, unless they are unchanged since the last such exchange.
/// Takes at most half of the remaining time.
///
/// A new policy can lose against one that another member has created concurrently. After the exchange, this
/// node has the winner, and no member that responded can create another policy for that bucket.
pub(crate) async fn reconcile(replica: &Arc<LocalReplica>, deadline: Deadline) {
    let cluster = &replica.cluster;
    let round = async {
        let mut reconciled = cluster.reconciled_policies.lock().await;
        let digest = Some(cluster.membership.buckets_digest());
        if *reconciled == digest {
            return;
        }
        let members = cluster.other_members();
        let reachable = members.iter().filter(|member| cluster.peers.is_reachable(member));
        let results = join_all(reachable.map(|member| push_to(replica, member))).await;
        if results.iter().all(Option::is_some) {
            *reconciled = digest;
        }
    };
    let _ = timeout(deadline.remaining() / 2, round).await;
}

/// Returns the bucket's policy at version `version_min` or newer. If the local version is older, first
/// queries the other members.
///
/// # Errors
/// UNAVAILABLE if no reachable member has that version.
pub(crate) async fn get(
    replica: &Arc<LocalReplica>,
    bucket: &str,
    version_min: u64,
    deadline: Deadline,
) -> Result<BucketPolicy, Failure> {
    let policy = replica.cluster.bucket(bucket);
    if policy.version >= version_min {
        return Ok(policy);
    }
    let is_current = || replica.cluster.bucket(bucket).version >= version_min;
    // Boxed, so that it does not enlarge the future of every request.
    let fetch = Box::pin(fetch_until(replica, is_current));
    let _ = timeout(deadline.remaining() / 2, fetch).await;
    let policy = replica.cluster.bucket(bucket);
    if policy.version >= version_min {
        return Ok(policy);
    }
    let message = format!(
        "the request requires version {version_min} of the bucket's policy, but this node could only obtain \
         version {}; try another node",
        policy.version
    );
    Err(Failure::new(Reason::StaleBucket, message))
}

/// Fetches bucket policies by gossiping with all reachable members, and returns early once `is_done` returns
/// true. Concurrent callers share one round.
async fn fetch_until(replica: &Arc<LocalReplica>, is_done: impl Fn() -> bool) {
    let requested_at = Instant::now();
    let mut last = replica.cluster.last_policy_fetch.lock().await;
    if is_done() || last.is_some_and(|started_at| started_at >= requested_at) {
        return;
    }
    if let Some(started_at) = *last {
        sleep_until(started_at + FETCH_INTERVAL_MIN).await;
    }
    *last = Some(Instant::now());
    let others = replica.cluster.other_members().into_iter();
    let mut rounds: FuturesUnordered<_> = others
        .filter(|member| replica.cluster.peers.is_reachable(member))
        .map(|member| gossip_with(replica, GossipTarget::Member(member)))
        .collect();
    while !is_done() && rounds.next().await.is_some() {}
}

/// Pushes the bucket policies and the upgrade state to all other members. Returns the members that refused
/// the connection or did not respond in time.
pub(crate) async fn announce(replica: &Arc<LocalReplica>) -> BTreeSet<MemberId> {
    announce_until(replica, Instant::now() + PUSH_TIMEOUT).await
}

/// Like [`announce`]. Makes one attempt even after `deadline`.
async fn announce_until(replica: &Arc<LocalReplica>, deadline: Instant) -> BTreeSet<MemberId> {
    let mut pending = replica.cluster.other_members();
    loop {
        let pushes = pending.iter().map(|member| push_to(replica, member));
        let pushes = join_all(pushes).await;
        let mut pushes = pushes.into_iter();
        pending.retain(|_| pushes.next().flatten().is_none());
        let is_reachable = |member: &MemberId| replica.cluster.peers.is_reachable(member);
        if !pending.iter().any(is_reachable) || Instant::now() >= deadline {
            return pending;
        }
        sleep(PUSH_RETRY_DELAY).await;
    }
}

/// Removes the former policies that are pending on no member. Does nothing unless all members respond.
pub(crate) async fn retire_former(replica: &Arc<LocalReplica>) {
    let Some(mut settled) = replica.settled_policies() else {
        return;
    };
    let members = replica.cluster.other_members();
    if !members
        .iter()
        .all(|member| replica.cluster.peers.is_reachable(member))
    {
        return;
    }
    for member in &members {
        let Some(response) = push_to(replica, member).await else {
            return;
        };
        if let Some(encoded) = response.pending_policies {
            let Ok(pending) = FormerPolicies::decode(encoded, 0) else {
                return;
            };
            settled.remove_where(|former| pending.contains(&former.policy));
        }
        if settled.is_empty() {
            return;
        }
    }
    replica.remove_former_policies(&settled).await;
}

/// Pushes the policies to one member. Returns the response once that member uses this node's policies or
/// newer ones, which this node has then merged.
async fn push_to(replica: &Arc<LocalReplica>, member: &MemberId) -> Option<GossipResponse> {
    let policies = DeltaRequest {
        policies: true,
        ..DeltaRequest::default()
    };
    let delta = replica.cluster.membership.delta_for(&policies)?;
    let digest = replica.cluster.membership.digest()?;
    let request = GossipRequest {
        delta: Some(replica.with_former_policies(delta_to_proto(&delta))),
        digest: Some(digest_to_proto(&digest)),
        restore_version: replica.restore.gossip_version(),
        pending_policies: replica.pending_policies().map(|policies| policies.encode()),
        ..GossipRequest::default()
    };
    let target = GossipTarget::Member(member.clone());
    exchange(replica, &target, request).await
}
