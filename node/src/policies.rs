//! How a new policy of a bucket takes effect. All nodes that can be reached get it at once, and the others
//! with the first request that uses it. Gossip alone would take seconds, in which nodes would write values by
//! the old policy.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use dynamo_core::{bucket::BucketPolicy, membership::DeltaRequest, transition::Transition, types::MemberId};
use dynamo_proto::peer::GossipRequest;
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    failure::{Failure, Reason},
    membership::GossipTarget,
    messages::gossip::{delta_to_proto, digest_to_proto},
    node::Node,
    request::Deadline,
    tasks::{exchange, gossip_with},
};

/// How long members are waited for that neither answer nor are known to be away.
const TELL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two attempts to tell a member.
const TELL_PAUSE: Duration = Duration::from_millis(50);
/// Least time between two rounds in which all members are asked for news, whatever versions clients name.
const NEWS_PAUSE: Duration = Duration::from_millis(100);

/// Sets what holds for a bucket, and tells everybody. Gives the policy and those who could not be reached. `first`: only
/// if it has no policy yet.
///
/// # Errors
/// As [`Membership::set_bucket`](crate::membership::Membership::set_bucket); ABORTED if another policy was set at the same
/// time elsewhere, and that one holds.
pub(crate) async fn set(
    node: &Arc<Node>,
    policy: BucketPolicy,
    first: bool,
) -> Result<(BucketPolicy, BTreeSet<MemberId>), Failure> {
    let before = node.membership.buckets();
    let set = node
        .membership
        .set_bucket(&node.records.writer, policy, first)
        .await?;
    node.policies_changed(&before).await;
    let unreached = announce(node).await;
    let holds = node.bucket(&set.name);
    if holds != set {
        let message = format!(
            "the bucket {:?} was set at another node at the same time, and that holds as version {}; look at it, and set it again",
            set.name, holds.version
        );
        return Err(Failure::new(Reason::BucketChanged, message));
    }
    Ok((set, unreached))
}

/// What holds for a bucket by a request that names the version `at_least`. A node that knows only an older
/// one asks the others.
///
/// # Errors
/// UNAVAILABLE if none that can be reached knows it.
pub(crate) async fn of(
    node: &Arc<Node>,
    bucket: &str,
    at_least: u64,
    deadline: Deadline,
) -> Result<BucketPolicy, Failure> {
    let known = node.bucket(bucket);
    if known.version >= at_least {
        return Ok(known);
    }
    let _ = timeout(deadline.remaining() / 2, hear(node, bucket, at_least)).await;
    let known = node.bucket(bucket);
    if known.version >= at_least {
        return Ok(known);
    }
    let message = format!(
        "the request goes by version {at_least} of the bucket's policy, and this node can hear only of version {}; ask another node",
        known.version
    );
    Err(Failure::new(Reason::StaleBucket, message))
}

/// Asks all members for news until one knows that version. Requests that wait for the same round share it.
async fn hear(node: &Arc<Node>, bucket: &str, at_least: u64) {
    let asked = Instant::now();
    let mut last = node.policies_asked.lock().await;
    let knows = || node.bucket(bucket).version >= at_least;
    if knows() || last.is_some_and(|began| began >= asked) {
        return;
    }
    if let Some(began) = *last {
        sleep_until(began + NEWS_PAUSE).await;
    }
    *last = Some(Instant::now());
    let others = others(node).into_iter();
    let mut rounds: FuturesUnordered<_> = others
        .filter(|member| node.peers.reachable(member))
        .map(|member| gossip_with(node, GossipTarget::Member(member)))
        .collect();
    while !knows() && rounds.next().await.is_some() {}
}

/// Tells all other members what holds for buckets, and how far upgrades are finished. Gives those that could
/// not be reached: a member counts as away if it refuses connections, or does not answer for long.
pub(crate) async fn announce(node: &Arc<Node>) -> BTreeSet<MemberId> {
    let until = Instant::now() + TELL_TIMEOUT;
    let mut waiting = others(node);
    loop {
        let told = waiting.iter().map(|member| tell(node, member));
        let told = join_all(told).await;
        let mut told = told.into_iter();
        waiting.retain(|_| !told.next().unwrap_or_default());
        let may_answer = |member: &MemberId| node.peers.reachable(member);
        if !waiting.iter().any(may_answer) || Instant::now() >= until {
            return waiting;
        }
        sleep(TELL_PAUSE).await;
    }
}

/// True once the member serves by what this node knows, or by something newer, which this node then knows
/// too.
async fn tell(node: &Arc<Node>, member: &MemberId) -> bool {
    let policies = DeltaRequest {
        policies: true,
        ..DeltaRequest::default()
    };
    let (Some(delta), Some(digest)) = (node.membership.delta_for(&policies), node.membership.digest()) else {
        return false;
    };
    let request = GossipRequest {
        delta: Some(delta_to_proto(&delta)),
        digest: Some(digest_to_proto(&digest)),
        ..GossipRequest::default()
    };
    let target = GossipTarget::Member(member.clone());
    exchange(node, &target, request).await.is_some()
}

/// The members that serve, or are about to.
pub(crate) fn others(node: &Node) -> BTreeSet<MemberId> {
    let transition = node.membership.transition();
    transition
        .as_ref()
        .map_or_else(BTreeSet::new, Transition::told_to)
}
