//! Transfers a partition's promises and write receipts to a member that is gaining or recovering it.

use dynamo_core::types::{MemberId, PartitionId};
use dynamo_proto::peer::InheritRequest;

use crate::replica::LocalReplica;

/// Pulls the promises and receipts of a base ring partition from `member`. Returns false if that fails. They
/// are durable after the next sync.
pub(super) async fn pull(replica: &LocalReplica, partition: PartitionId, member: &MemberId) -> bool {
    let result = try_pull(replica, partition, member).await;
    let result = result.inspect_err(|error| {
        tracing::debug!(partition = partition.0, peer = %member, error, "failed to pull promises and receipts");
    });
    result.is_ok()
}

async fn try_pull(replica: &LocalReplica, partition: PartitionId, member: &MemberId) -> Result<(), String> {
    let cluster = &replica.cluster;
    let (rings, to) = (cluster.rings.active(), cluster.membership.destination(member));
    let (rings, to) = rings.zip(to).ok_or("the ring or the peer's address is unknown")?;
    let hashes = rings.placement().ring().range(partition);
    let mut next = Some(0);
    while let Some(position) = next {
        let request = InheritRequest {
            header: Some(to.header()),
            hash_first: *hashes.start(),
            hash_last: *hashes.end(),
            position,
        };
        let response = cluster.peers.inherit(&to, request).await;
        let response = response.map_err(|error| error.status.message().to_owned())?;
        next = response.next;
        replica
            .import_promises(response)
            .await
            .map_err(|failure| failure.message)?;
    }
    Ok(())
}
