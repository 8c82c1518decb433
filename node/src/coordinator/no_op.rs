//! Logs the receipt of a delete or removal that found nothing to remove. Another attempt of the same write may
//! still be on its way, and must not remove what clients write in the meantime.

use std::sync::Arc;

use dynamo_core::{
    is_mutant,
    types::MemberId,
    version::{KeyState, Receipt, WriteId},
};
use dynamo_storage::DataKey;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::timeout;

use super::Coordinator;
use crate::{
    cluster::{ActiveRings, peers::ReplicaWriteOptions},
    deadline::Deadline,
    replica::LocalReplica,
};

/// Sends the receipt of the write `id` to the key's primaries, and waits until a majority in each ring has it.
/// Like every search for a receipt, gives up without a majority, so that deletes stay available.
pub(crate) async fn log_receipt(coordinator: &Coordinator, key: &DataKey, id: WriteId, deadline: Deadline) {
    let Some(rings) = coordinator
        .cluster
        .rings
        .active()
        .filter(|_| !is_mutant("NoOpLeavesNoReceipt"))
    else {
        return;
    };
    let (operation, rings) = coordinator.cluster.rings.begin_operation(&rings);
    let voters = coordinator.cluster.voters(&rings, key);
    let mut members: Vec<MemberId> = voters
        .iter()
        .flatten()
        .map(|voter| voter.member.clone())
        .collect();
    members.sort_unstable();
    members.dedup();
    // Each write has its own task, so that it also reaches the slow primaries.
    let spawn_write = |member: MemberId| {
        let (replica, rings, key) = (Arc::clone(&coordinator.replica), Arc::clone(&rings), key.clone());
        let operation = Arc::clone(&operation);
        tokio::spawn(async move {
            let is_logged = send(&replica, &rings, &key, &member, Receipt::no_op(id)).await;
            drop(operation);
            is_logged.then_some(member)
        })
    };
    let mut writes: FuturesUnordered<_> = members.into_iter().map(spawn_write).collect();
    let majority = async {
        let mut logged = Vec::new();
        while let Some(result) = writes.next().await {
            logged.extend(result.ok().flatten());
            let count = |ring: usize| {
                voters[ring]
                    .iter()
                    .filter(|voter| logged.contains(&voter.member))
                    .count()
            };
            if (0..voters.len()).all(|ring| count(ring) > voters[ring].len() / 2) {
                return;
            }
        }
    };
    let _ = timeout(deadline.remaining() / 2, majority).await;
}

async fn send(
    replica: &LocalReplica,
    rings: &ActiveRings,
    key: &DataKey,
    member: &MemberId,
    receipt: Receipt,
) -> bool {
    if member == rings.me() {
        return replica
            .apply(key, KeyState::new(), Some(receipt), None, None, true)
            .await
            .is_ok();
    }
    let Some(to) = replica.cluster.membership.destination(member) else {
        return false;
    };
    let options = ReplicaWriteOptions {
        sync: true,
        receipt: Some(receipt),
        ..ReplicaWriteOptions::default()
    };
    let (to, empty) = (rings.stamp_header(to), KeyState::new().encode());
    replica
        .cluster
        .peers
        .write(&to, key, empty, options)
        .await
        .is_ok()
}
