//! Logs the receipt of a delete or removal that found nothing to remove. Another attempt of the same write may
//! still be in flight, and must not remove values that are written in the meantime.

use std::sync::Arc;

use dynamo_core::{
    coordinator::WriteState,
    mutant,
    types::MemberId,
    version::{KeyState, Receipt, WriteId},
};
use dynamo_storage::DataKey;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::timeout;

use crate::{
    cluster::{ActiveRings, peers::ReplicaWriteOptions},
    coordinator::Coordinator,
    deadline::Deadline,
    failure::{Failure, Reason},
    gossip::policies,
    messages::{convert, write::ClientWrite},
    replica::LocalReplica,
};

/// Logs the receipt of `write`, if it has an op ID. Like every search for a receipt, gives up without a majority
/// of the primaries, so that deletes stay available.
///
/// # Errors
/// If the receipt has reached neither a majority nor the number of primaries that the write requires.
pub(in crate::coordinator) async fn log_receipt(
    coordinator: &Coordinator,
    write: &ClientWrite,
    deadline: Deadline,
) -> Result<(), Failure> {
    let (Some(id), Some(rings)) = (write.removal_id(), coordinator.cluster.rings.active()) else {
        return Ok(());
    };
    mutant!("NoOpLeavesNoReceipt", return Ok(()));
    let (bucket, version) = write.bucket()?;
    let policy = policies::get(&coordinator.replica, bucket, version, deadline).await?;
    let quorum = convert::quorum(&rings.quorum_of(&policy)?, &write.quorum_overrides())?;
    let required = quorum.pw;
    let key = convert::record_key(bucket, write.key().1)?;
    match replicate(coordinator, &rings, &key, quorum.n, id, deadline).await {
        Err(logged) if logged < required as usize => Err(Failure::new(
            Reason::QuorumNotMet,
            format!(
                "the key with hash {} has no value, but only {logged} of {required} required primaries have \
                 logged the request; try again",
                key.hash()
            ),
        )
        .with_state(WriteState::Unknown)),
        _ => Ok(()),
    }
}

/// Sends the receipt of the write `id` to the key's primaries, and waits until a majority in each ring has it.
///
/// # Errors
/// Without such a majority, returns the lowest number of primaries of one ring that have the receipt.
async fn replicate(
    coordinator: &Coordinator,
    rings: &Arc<ActiveRings>,
    key: &DataKey,
    replicas: u32,
    id: WriteId,
    deadline: Deadline,
) -> Result<(), usize> {
    let (operation, rings) = coordinator.cluster.rings.begin_operation(rings);
    let voters = coordinator.cluster.primaries_by_ring(&rings, key, replicas);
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
    let mut counts = vec![0; voters.len()];
    let majority = async {
        while let Some(result) = writes.next().await {
            let Ok(Some(member)) = result else { continue };
            for (count, ring) in counts.iter_mut().zip(&voters) {
                *count += usize::from(ring.iter().any(|voter| voter.member == member));
            }
            if counts
                .iter()
                .zip(&voters)
                .all(|(count, ring)| *count > ring.len() / 2)
            {
                return true;
            }
        }
        false
    };
    match timeout(deadline.remaining() / 2, majority).await {
        Ok(true) => Ok(()),
        _ => Err(counts.into_iter().min().unwrap_or(0)),
    }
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
