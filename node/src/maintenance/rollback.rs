//! Decides whether a rolled-back store is quarantined or merged with the other replicas. The rule is
//! [`Recovery::decide_rollback`](dynamo_core::recovery::Recovery::decide_rollback).

use std::collections::BTreeMap;

use dynamo_core::{
    recovery::{PeerStoreState, RollbackDecision},
    trust::Trust,
    types::MemberId,
};
use dynamo_proto::peer::{Copy, TreeHashesRequest};
use futures::future::join_all;

use crate::{
    maintenance::{hints, recovery},
    replica::{LocalReplica, rollback},
};

/// Decides whether a rolled-back store is quarantined, which ends the process, or merged with the other
/// replicas. The decision may stay open until a later call.
pub(super) async fn decide(replica: &LocalReplica) {
    let others = replica.trust.with_recovery(|recovery| recovery.other_primaries());
    let peer_states = others.unwrap_or_default().into_iter().map(|member| async {
        let state = query_store_state(replica, &member).await;
        (member, state)
    });
    let peer_states: BTreeMap<_, _> = join_all(peer_states).await.into_iter().collect();
    let was_queried = replica.trust.read(Trust::was_queried_by_rolled_back_peer);
    let grace_ms = replica.config.background.gc_grace_ms;
    match replica
        .trust
        .with_recovery(|recovery| recovery.decide_rollback(&peer_states, was_queried, grace_ms))
    {
        Some(RollbackDecision::Quarantine) => {
            hints::discard_rolled_back(replica).await;
            replica.quarantine_store("the disk was rolled back, and the other replicas have all data");
        }
        Some(RollbackDecision::Merge) => {
            let rolled_back = replica.trust.with_recovery(|recovery| {
                recovery.decide_to_merge();
                recovery.rollback()
            });
            recovery::persist_progress(replica).await;
            tracing::warn!(
                as_of = rollback::format_time(
                    rolled_back
                        .flatten()
                        .map_or(0, |rolled_back| rolled_back.as_of_ms)
                ),
                "merging the rolled-back store with the other replicas; if their volumes were also rolled \
                 back, writes acknowledged after the snapshot time may be missing"
            );
        }
        Some(RollbackDecision::Undecided) | None => {}
    }
}

/// Queries the condition of a member's store, using any partition that the member shares with this node.
async fn query_store_state(replica: &LocalReplica, member: &MemberId) -> PeerStoreState {
    let shared = replica.with_schedule(|schedule| {
        let mut pairs = schedule.pairs();
        pairs
            .find(|(other, ..)| *other == member)
            .map(|(_, partition, _)| partition)
    });
    let Some((partition, to)) = shared.zip(replica.cluster.membership.destination(member)) else {
        return PeerStoreState::Unknown;
    };
    let root = TreeHashesRequest {
        header: Some(to.header()),
        partition: partition.0,
        ..TreeHashesRequest::default()
    };
    let Ok(response) = replica.cluster.peers.tree_hashes(&to, root).await else {
        return PeerStoreState::Unknown;
    };
    let intact = |confirmed| PeerStoreState::Intact {
        confirmed,
        as_of_ms: response.as_of_ms,
    };
    match response.copy() {
        Copy::Unspecified => PeerStoreState::Unknown,
        Copy::Whole => intact(true),
        Copy::Uncompared => intact(false),
        Copy::Older => PeerStoreState::RolledBack,
        Copy::Emptied => PeerStoreState::Wiped,
    }
}
