//! One push-pull gossip exchange, and the merging of its result. Paper: §4.8.1.

use std::sync::Arc;

use dynamo_clock as clock;
use dynamo_core::{membership::DeltaRequest, mutant, types::MemberId};
use dynamo_proto::peer::{GossipRequest, GossipResponse};
use futures::future::BoxFuture;

use crate::{
    cluster::membership::GossipTarget,
    failure::{Reason, reason_of},
    gossip::copy_check,
    messages::gossip::{delta_from_proto, delta_to_proto, digest_to_proto, ring_version_from_proto},
    replica::{LocalReplica, rollback},
};

/// Maximum number of members that a proposer notifies directly of a new ring. Gossip reaches the rest.
const NOTIFIED_MEMBERS_MAX: usize = 64;

/// Gossips concurrently with the reachable members of all current rings, to spread the transition state that
/// this node has persisted. Until a member has received a proposed ring, its writes are rejected by the
/// members that have.
pub(crate) async fn announce_rings(replica: &Arc<LocalReplica>) {
    let Some(transition) = replica.cluster.membership.transition() else {
        return;
    };
    let exchanges = transition
        .other_participants()
        .into_iter()
        .filter(|member| replica.cluster.peers.is_reachable(member))
        .take(NOTIFIED_MEMBERS_MAX)
        .map(|member| gossip_with(replica, GossipTarget::Member(member)));
    futures::future::join_all(exchanges).await;
}

/// Runs a push-pull gossip exchange with a member or seed.
pub(crate) async fn gossip_with(replica: &Arc<LocalReplica>, target: GossipTarget) {
    let Some(response) = send_digest(replica, &target).await else {
        return;
    };
    let (mut sent, mut peer_knows_me) = (0, true);
    let me = replica.cluster.membership.me().map(|me| me.member);
    let responder = response.header.as_ref().map(|header| header.member_id.clone());
    let (peer_is_fresh, peer_is_unconfirmed) = (response.fresh, response.unconfirmed);
    let requested = requested_delta(response);
    if requested != DeltaRequest::default()
        && let Some(delta) = replica.cluster.membership.delta_for(&requested)
    {
        sent = delta.members.len();
        let includes_me = requested.members.iter().any(|member| Some(member) == me.as_ref());
        let mut delta = replica.with_former_policies(delta_to_proto(&delta));
        if requested.ring {
            delta.restore = replica.restore.gossip_after(&[]);
        }
        let request = GossipRequest {
            delta: Some(delta),
            ..GossipRequest::default()
        };
        peer_knows_me = exchange(replica, &target, request).await.is_some() || !includes_me;
    }
    // The response counts only if the peer knew this node's current incarnation, because from then on the
    // peer ignores step marks of earlier incarnations. An unconfirmed peer does not count: its own disk may
    // have been rolled back.
    if let Some(Ok(member)) = responder.as_ref().map(MemberId::new)
        && peer_knows_me
        && !peer_is_unconfirmed
        && replica.cluster.membership.on_response_from(&member)
    {
        tracing::info!("received gossip from all members since this node lost its state");
        replica.on_ring_changed();
    }
    if let Some(Ok(peer)) = responder.as_ref().map(MemberId::new)
        && Some(&peer) != me.as_ref()
    {
        // If the peer knew of a conflicting incarnation of this member, its response would have included it.
        rollback::on_peer_response(replica, &peer, peer_is_fresh).await;
    }
    replica.metrics.record_gossip(sent);
}

/// Sends the compact digest, and then the full digest if the peer requests it. Returns the last response.
async fn send_digest(replica: &Arc<LocalReplica>, target: &GossipTarget) -> Option<GossipResponse> {
    let membership = &replica.cluster.membership;
    for is_compact in [true, false] {
        let digest = if is_compact {
            membership.compact_digest()?
        } else {
            membership.digest()?
        };
        let request = GossipRequest {
            digest: Some(digest_to_proto(&digest)),
            restore_version: replica.restore.gossip_version(),
            ..GossipRequest::default()
        };
        let response = exchange(replica, target, request).await?;
        if !is_full_digest_requested(&response) {
            return Some(response);
        }
    }
    None
}

/// Returns true if the peer could not evaluate a compact digest. Such a response does not confirm the local store.
fn is_full_digest_requested(response: &GossipResponse) -> bool {
    let first = response.wanted_log.first();
    first.is_some_and(|version| ring_version_from_proto(*version).is_history_hash())
}

fn requested_delta(response: GossipResponse) -> DeltaRequest {
    let members = response.wanted_members.into_iter();
    let log = response.wanted_log.into_iter();
    DeltaRequest {
        members: members.filter_map(|id| MemberId::new(id).ok()).collect(),
        ring: response.wants_ring,
        log: log.map(ring_version_from_proto).collect(),
        policies: response.wants_policies,
    }
}

/// Sends one gossip message and merges the delta in the response. Returns `None` if the call failed or the
/// delta was meant for another node.
pub(crate) async fn exchange(
    replica: &Arc<LocalReplica>,
    target: &GossipTarget,
    mut request: GossipRequest,
) -> Option<GossipResponse> {
    let (sent_ms, sent_as) = (clock::monotonic_ms(), replica.cluster.membership.incarnation());
    let result = match target {
        GossipTarget::Member(member) => {
            let to = replica.cluster.membership.destination(member)?;
            request.header = Some(to.header());
            replica
                .cluster
                .peers
                .gossip(&to, request)
                .await
                .map_err(|error| error.status)
        }
        GossipTarget::Seed(address) => {
            request.header = replica.cluster.membership.header("");
            replica.cluster.peers.gossip_seed(address, request).await
        }
    };
    match result {
        Ok(mut response) => {
            if let (GossipTarget::Seed(address), Some(header)) = (target, &response.header)
                && Box::pin(copy_check::is_from_duplicate(replica, address, header, sent_as)).await
            {
                return None;
            }
            if let GossipTarget::Member(member) = target {
                let clock = &replica.cluster.clock;
                clock.on_response(member, (response.time_ms, response.cluster_time_ms), sent_ms);
                replica.metrics.record_clock_ahead(clock.ahead_ms());
            }
            if let Some(delta) = response.delta.take()
                && !is_full_digest_requested(&response)
                && !merge(replica, delta).await
            {
                return None;
            }
            // Covers a policy that lost against a concurrent change, or was relayed by an older release.
            if let Some(encoded) = response.pending_policies.clone() {
                Box::pin(replica.adopt_pending_policies(encoded)).await;
            }
            Some(response)
        }
        Err(status) => {
            match reason_of(&status) {
                Some(Reason::DuplicateMemberId) => replica.trust.on_id_conflict(status.message()),
                Some(Reason::NotAMember) => replica.on_replaced().await,
                _ => {}
            }
            tracing::debug!(?target, error = status.message(), "gossip failed");
            None
        }
    }
}

/// Merges a gossip delta and applies any ring change. Returns false if the delta was meant for another node
/// with this member ID.
///
/// Runs in its own task, so that it completes even if the caller disconnects, as a leaving member does after
/// sending its last step. A delta that was merged but not applied would not count as a change when it is
/// received again.
pub(crate) async fn merge(replica: &Arc<LocalReplica>, delta: dynamo_proto::peer::GossipDelta) -> bool {
    let replica = Arc::clone(replica);
    let task = tokio::spawn(async move { merge_and_apply(&replica, delta).await });
    task.await.unwrap_or_else(|error| {
        tracing::error!(%error, "the task that merges a gossip message failed");
        true
    })
}

async fn merge_and_apply(replica: &Arc<LocalReplica>, delta: dynamo_proto::peer::GossipDelta) -> bool {
    let Some(cluster_id) = replica.cluster.membership.cluster_id() else {
        return true;
    };
    let (restore, former_policies) = (delta.restore.clone(), delta.former_policies.clone());
    let mut delta = match delta_from_proto(cluster_id, delta) {
        Ok(delta) => delta,
        Err(error) => {
            tracing::warn!(%error, "failed to decode a gossip message");
            return true;
        }
    };
    if copy_check::is_for_another_node(replica, cluster_id, &delta).await {
        return false;
    }
    // Merge the entry about this member first. An emptied store that crashed after persisting a ring, but
    // before being marked suspect, would appear intact after the restart.
    if let Some(own_entry) = replica
        .cluster
        .membership
        .me()
        .and_then(|me| delta.take_member(&me.member))
    {
        mutant!("RingKeptBeforeSuspicion", {
            let membership = &replica.cluster.membership;
            membership.merge(&replica.records.writer, delta.clone()).await;
            delta.ring = None;
        });
        let outcome = replica
            .cluster
            .membership
            .merge(&replica.records.writer, own_entry)
            .await;
        if let Some(peer_known) = outcome.conflicting_incarnation {
            rollback::on_data_loss(replica, peer_known).await;
        }
    }
    // Before the ring, with which the node would begin to serve reads.
    if !restore.is_empty()
        && let Err(failure) = replica.on_restore_gossip(restore).await
    {
        tracing::warn!(error = failure.message, "failed to adopt a peer's restore state");
        return true;
    }
    // Before the policies, so that no read or restart has a new quorum without the former quorums. Only for
    // changing buckets, so that an entry that this node has removed does not return.
    if let Some(encoded) = former_policies {
        let has_ring = replica.cluster.membership.ring().is_some();
        let changing: Vec<&String> = delta
            .policies
            .iter()
            .filter(|(name, entry)| entry.version > replica.cluster.bucket(name).version)
            .map(|(name, _)| name)
            .collect();
        replica
            .adopt_former_policies(encoded, |_, former| !has_ring || changing.contains(&&former.name))
            .await;
    }
    let old_policies = replica.cluster.membership.buckets();
    let outcome = replica
        .cluster
        .membership
        .merge(&replica.records.writer, delta)
        .await;
    replica.on_policies_changed(&old_policies).await;
    replica.cluster.peers.on_peer_activity(&outcome.members);
    let has_ring_changed = outcome.ring;
    mutant!("RingKeptBeforeSuspicion", let has_ring_changed = true);
    if has_ring_changed {
        announce_before_leaving(replica).await;
        replica.on_ring_changed();
    }
    true
}

/// Gossips a leaving member's last step before it applies the ring that removes it, which ends the process.
/// Peers that missed the step would otherwise keep writing to the member until its next start. A member that
/// was removed without that step leaves at once, because it still serves reads from its own, outdated records.
/// Boxed because it is mutually recursive with gossip.
fn announce_before_leaving(replica: &Arc<LocalReplica>) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let leaving_rings = replica.cluster.rings.active().filter(|rings| {
            mutant!("RemovedMemberServesOldRing", return rings.is_leaving());
            replica.has_handed_over(rings)
        });
        let state = leaving_rings.and_then(|rings| Some((rings, replica.cluster.membership.transition()?)));
        mutant!("LeaverSkipsAnnouncement", return);
        if state.is_some_and(|(rings, state)| !state.lists(rings.me())) {
            announce_rings(replica).await;
        }
    })
}
