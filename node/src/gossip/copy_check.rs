//! Prevents two nodes that run on copies of the same volume from acting as the same member. Paper: §4.8.1.
//!
//! A store's *home* is the peer address that its member announced last. The node at the home address keeps
//! the member ID, and a node on a copy stays inactive. The rules are in
//! [`dynamo_core::membership::copy_check`]; this module probes the addresses.

use std::{sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{
    membership::{Delta, ProbeResult, RelocationCheck, RelocationVerdict, copy_check::HOME_DELAY_MS},
    mutant,
    types::{ClusterId, Incarnation, MemberId},
};
use dynamo_proto::peer::Header;
use futures::future::join_all;

use crate::{
    cluster::{Cluster, membership::InactiveStore},
    failure::{Failure, Reason, not_ready},
    replica::LocalReplica,
};

/// Delay between probes while a node that started at a new address checks whether its store was moved there
/// or is a copy of a running node's.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks that no other node acts as this member at its previous address.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of other members that a node probes to determine whether its store has moved or is a copy.
/// The same limit applies to seeds.
const PROBED_ADDRESSES_MAX: usize = 16;

/// Waits until this node may act as its member. Returns immediately if the node runs at the address that the
/// member announced last. Otherwise waits until the member is known to have moved here or, if the store is a
/// copy of a running member's, until an administrator resolves that.
pub(crate) async fn wait_until_active(replica: &LocalReplica) {
    let mut move_check: Option<RelocationCheck> = None;
    while let Some(inactive) = replica.cluster.membership.inactive_store() {
        if inactive.is_copy {
            replica.cluster.membership.activated().await;
            continue;
        }
        let move_check = move_check.get_or_insert_with(|| {
            tracing::info!(
                home = inactive.home,
                "the node's address differs from the one in its store; probing the previous address to \
                 check whether the member has moved or this store is a copy"
            );
            RelocationCheck::begin(
                &inactive.home,
                &inactive.address,
                inactive.is_sole_member,
                clock::monotonic_ms(),
            )
        });
        match probe_addresses(&replica.cluster, &inactive, move_check).await {
            RelocationVerdict::Copy => on_copy_detected(replica, &inactive).await,
            RelocationVerdict::Moved => match replica
                .cluster
                .membership
                .accept_move(&replica.records.writer)
                .await
            {
                Ok(()) => {
                    tracing::info!(
                        home = inactive.home,
                        here = inactive.address,
                        "the member has moved to this address"
                    );
                    replica.on_activated();
                }
                Err(error) => tracing::warn!(
                    error = error.message,
                    "failed to persist the member's new address"
                ),
            },
            RelocationVerdict::Undecided => {}
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Periodically checks whether another node acts as this member at the member's previous address. If so, one
/// of the two runs on a copy, which was undetectable while the other node was down.
pub(crate) async fn watch_previous_address(replica: Arc<LocalReplica>) {
    loop {
        let membership = &replica.cluster.membership;
        if let (Some(previous_address), Some(me), Some(cluster_id)) = (
            membership.previous_address(),
            membership.me(),
            membership.cluster_id(),
        ) {
            let probe = replica
                .cluster
                .peers
                .identify(&previous_address, cluster_id, &me.member)
                .await;
            let has_duplicate = matches!(probe, ProbeResult::SameMemberId(incarnation) if incarnation != membership.incarnation());
            replica.trust.id_conflicts.set_warning(has_duplicate.then(|| {
                format!(
                    "{} also responds at its previous address {previous_address}: one of the two nodes runs on a \
                     copy of the data. They stay isolated from each other; run `dynamoctl new-cluster` to \
                     give this node its own cluster",
                    me.member
                )
            }));
        }
        tokio::time::sleep(clock::until_next_tick(WATCH_INTERVAL)).await;
    }
}

/// Determines whether this node's store has moved here or is a copy of a running member's. Concurrently
/// probes the member's last address, the other members' last known addresses and the seeds.
async fn probe_addresses(
    cluster: &Cluster,
    inactive: &InactiveStore,
    move_check: &mut RelocationCheck,
) -> RelocationVerdict {
    let probe = |address: &String| {
        let address = address.clone();
        async move {
            cluster
                .peers
                .identify(&address, inactive.cluster_id, &inactive.member)
                .await
        }
    };
    let home = probe(&inactive.home);
    let members = join_all(
        inactive
            .peer_addresses
            .iter()
            .take(PROBED_ADDRESSES_MAX)
            .map(probe),
    );
    let seeds = join_all(inactive.seeds.iter().take(PROBED_ADDRESSES_MAX).map(probe));
    let (home, members, seeds) = futures::join!(home, members, seeds);
    move_check.evaluate(
        inactive.incarnation,
        home,
        (&members, &seeds),
        clock::monotonic_ms(),
    )
}

async fn on_copy_detected(replica: &LocalReplica, inactive: &InactiveStore) {
    tracing::error!(
        member = %inactive.member,
        cluster = %inactive.cluster_id,
        home = inactive.home,
        "this store is a copy of a member that runs elsewhere; waiting for `dynamoctl new-cluster` or \
         `dynamoctl confirm-move`"
    );
    if let Err(error) = replica
        .cluster
        .membership
        .mark_as_copy(&replica.records.writer)
        .await
    {
        tracing::warn!(
            error = error.message,
            "failed to persist that the store is a copy"
        );
    }
}

/// Handles `dynamoctl confirm-move`: confirms that the member has moved to this node's address, and
/// activates the node. Returns false if the node already acts as the member.
///
/// # Errors
/// FAILED_PRECONDITION if the member still responds at its home address.
pub(crate) async fn confirm_move(replica: &LocalReplica) -> Result<bool, Failure> {
    let Some(inactive) = replica.cluster.membership.inactive_store() else {
        return Ok(false);
    };
    let probe = replica
        .cluster
        .peers
        .identify(&inactive.home, inactive.cluster_id, &inactive.member)
        .await;
    if matches!(probe, ProbeResult::SameMemberId(incarnation) if incarnation != inactive.incarnation) {
        let message = format!(
            "cannot confirm the move to this node: member {} is still running at {}: stop that node first",
            inactive.member, inactive.home
        );
        return Err(Failure::new(Reason::DuplicateMemberId, message));
    }
    replica
        .cluster
        .membership
        .accept_move(&replica.records.writer)
        .await?;
    tracing::warn!(
        home = inactive.home,
        here = inactive.address,
        "an administrator confirmed that the member has moved to this address"
    );
    replica.on_activated();
    Ok(true)
}

/// Handles `dynamoctl new-cluster`: moves this node, which runs on a copy of another node's volume, into a
/// separate cluster. The default cluster ID is the same on all copies. Returns the cluster ID and whether it
/// changed. Nothing but the seeds changes if this node is the only one that acts as its member.
///
/// # Errors
/// FAILED_PRECONDITION if the node is not a copy and `requested_id` names a different cluster. Also fails if
/// the change cannot be persisted.
pub(crate) async fn form_new_cluster(
    replica: &LocalReplica,
    requested_id: Option<ClusterId>,
    seeds: Vec<String>,
) -> Result<(ClusterId, bool), Failure> {
    let _guard = replica.trust.cloned_volumes.lock_formation().await;
    let membership = &replica.cluster.membership;
    // The node may already have followed the other copies into the new cluster. If it is an original, the
    // request is harmless unless it names a different cluster.
    if let Some(current_id) = membership
        .cluster_id()
        .filter(|_| replica.trust.id_conflicts.warning().is_none())
    {
        if requested_id.is_some_and(|requested_id| requested_id != current_id) {
            let message = format!(
                "cannot form a new cluster: this node is an active member of cluster {current_id}, not a \
                 copy of another node's volume"
            );
            return Err(Failure::new(Reason::AlreadyAssigned, message));
        }
        membership.add_seeds(&replica.records.writer, seeds).await?;
        return Ok((current_id, false));
    }
    let is_active = membership.cluster_id().is_some();
    let cluster_id = membership
        .form_new_cluster(&replica.records.writer, requested_id, seeds)
        .await?;
    replica.update_identity_copy().await;
    tracing::warn!(
        cluster = %cluster_id,
        "this copy now belongs to a new cluster, separate from the one whose volume it was copied from"
    );
    if is_active {
        replica
            .cluster
            .process
            .request_restart("restarting as a member of a new cluster");
    } else {
        replica.on_activated();
        replica
            .trust
            .cloned_volumes
            .on_cluster_formed(replica.cluster.other_members());
    }
    Ok((cluster_id, true))
}

/// If this node runs on a copied volume and `header` comes from a copy that has formed a new cluster, joins
/// that cluster. One `dynamoctl new-cluster` thus suffices for all copies that can reach each other.
pub(crate) async fn follow_new_cluster(replica: &LocalReplica, header: Option<&Header>) {
    let Some(inactive) = replica
        .cluster
        .membership
        .inactive_store()
        .filter(|inactive| inactive.is_copy)
    else {
        return;
    };
    let cluster_id = inactive.cluster_id.of_copies();
    if header.is_some_and(|header| header.cluster_id == cluster_id.0.as_slice())
        && let Err(error) = form_new_cluster(replica, Some(cluster_id), Vec::new()).await
    {
        tracing::warn!(
            error = error.message,
            "failed to join the new cluster of the other copies; this node, which runs on a copied volume, \
             stays inactive"
        );
    }
}

/// Rejects a sender that claims a member ID while another incarnation of that member still responds at its
/// known address. Must be called before the sender's message is processed.
///
/// # Errors
/// FAILED_PRECONDITION if the sender is a copy or was replaced; UNAVAILABLE if the probe of the known address timed out.
pub(crate) async fn reject_if_copy(replica: &LocalReplica, header: &Header) -> Result<(), Failure> {
    let (Ok(member), Some(incarnation)) = (MemberId::new(&header.member_id), header.incarnation) else {
        return Ok(());
    };
    let incarnation = Incarnation {
        generation: incarnation.generation,
        id: incarnation.id,
    };
    let membership = &replica.cluster.membership;
    let Some((cluster_id, (entry, was_removed))) =
        membership
            .cluster_id()
            .zip(membership.conflicting_entry(&member, incarnation, header.ring_epoch))
    else {
        return Ok(());
    };
    let address = entry.peer_address;
    match replica
        .cluster
        .peers
        .identify(&address, cluster_id, &member)
        .await
    {
        ProbeResult::TimedOut if replica.cluster.peers.is_reachable(&member) => {
            let message = format!(
                "cannot accept a new incarnation of {member} yet: the previous one may still be running at \
                 {address}, where a probe timed out"
            );
            Err(not_ready(&message))
        }
        ProbeResult::SameMemberId(other) if other != incarnation && was_removed => {
            mutant!("ReplacedMemberDiscardsWrites", return Ok(()));
            let message =
                format!("{member} was removed from the ring, and the node at {address} has its ID now");
            Err(Failure::new(Reason::NotAMember, message))
        }
        ProbeResult::SameMemberId(other) if other != incarnation => {
            if replica.trust.id_conflicts.record_rejection(incarnation) {
                tracing::warn!(%member, life = %incarnation, at = address, "rejecting a copy of a member that is running at another address");
            }
            let message = format!(
                "{member} runs at {address}; another node with the same member ID has a copy of its data"
            );
            Err(Failure::new(Reason::DuplicateMemberId, message))
        }
        _ => Ok(()),
    }
}

/// Returns true if the response of the seed at `address` comes from a second node with a running member's ID. A
/// copy inherits its original's seeds. It would adopt the original cluster's ring and policies, and mistake the
/// original's later writes for a rollback of its own disk. A node can also be its own seed, so `sent_as` is its
/// incarnation at the time of the request.
pub(super) async fn is_from_duplicate(
    replica: &LocalReplica,
    address: &str,
    header: &Header,
    sent_as: Incarnation,
) -> bool {
    let (membership, peers) = (&replica.cluster.membership, &replica.cluster.peers);
    let (Ok(member), Some(seed)) = (MemberId::new(&header.member_id), header.incarnation) else {
        return false;
    };
    if membership.me().is_some_and(|me| me.member == member) {
        let is_duplicate = ![sent_as.id, membership.incarnation().id].contains(&seed.id);
        if is_duplicate {
            replica
                .trust
                .on_id_conflict(&format!("another node runs as {member} at {address}"));
        }
        return is_duplicate;
    }
    let known = membership
        .entry(&member)
        .filter(|known| known.incarnation.id != seed.id);
    let Some((cluster_id, known)) = membership.cluster_id().zip(known) else {
        return false;
    };
    match peers.identify(&known.peer_address, cluster_id, &member).await {
        ProbeResult::SameMemberId(running) => running.id != seed.id,
        ProbeResult::TimedOut => peers.is_reachable(&member),
        _ => false,
    }
}

/// Returns true if a gossip delta must be ignored because its sender treats another node, at a different
/// address, as this member.
pub(crate) async fn is_for_another_node(
    replica: &LocalReplica,
    cluster_id: ClusterId,
    delta: &Delta,
) -> bool {
    let membership = &replica.cluster.membership;
    let Some((me, address)) = membership.me().zip(membership.conflicting_address(delta)) else {
        return false;
    };
    match replica
        .cluster
        .peers
        .identify(&address, cluster_id, &me.member)
        .await
    {
        ProbeResult::SameMemberId(incarnation) if incarnation != membership.incarnation() => {
            replica
                .trust
                .on_id_conflict(&format!("another node runs as {} at {address}", me.member));
            true
        }
        // The other node may just be slow. Ignoring the delta is safe because gossip resends it.
        ProbeResult::TimedOut => {
            replica.trust.id_conflicts.record_probe_timeout(&address) < Duration::from_millis(HOME_DELAY_MS)
        }
        _ => false,
    }
}
