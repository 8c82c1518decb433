//! Serves another region's reads of hashes, keys and records, from a primary that may be another node.

use dynamo_core::types::{MemberId, PartitionId};
use dynamo_proto::peer::{
    FetchRequest, FetchResponse, TreeHashesRequest, TreeHashesResponse, TreeKeysRequest, TreeKeysResponse,
};
use dynamo_storage::DataKey;

use crate::{
    cluster::{
        ActiveRings,
        peers::{CallError, Destination},
    },
    failure::{Failure, Reason},
    maintenance::{Maintenance, anti_entropy::responder, gc::unmark},
    replica::LocalReplica,
};

/// Returns hashes from `member`. If `member` is empty, uses the first primary that has lost no writes. Also
/// returns the member that was used.
///
/// # Errors
/// If no suitable member responds.
pub(crate) async fn tree_hashes(
    replica: &LocalReplica,
    member: &str,
    request: TreeHashesRequest,
) -> Result<(String, TreeHashesResponse), Failure> {
    let (rings, partition) = (replica.confirmed_rings()?, PartitionId(request.partition));
    let mut result = Err(unavailable("no primary of the partition is reachable"));
    for primary in
        primaries(&rings, partition)?.filter(|primary| member.is_empty() || primary.as_str() == member)
    {
        let mut request = TreeHashesRequest {
            relayed: true,
            ..request.clone()
        };
        let response = match destination(replica, &rings, primary) {
            Err(_) => continue,
            Ok(Some(to)) => {
                request.header = Some(to.header());
                replica
                    .cluster
                    .peers
                    .tree_hashes(&to, request)
                    .await
                    .map_err(|error| relay_failure(&error))
            }
            Ok(None) => {
                if request.unmark {
                    unmark(replica, Some(partition)).await;
                }
                responder::tree_hashes(replica, &request)
            }
        };
        let is_usable = response
            .as_ref()
            .is_ok_and(|response| !response.suspect && !response.not_ready);
        result = response.map(|response| (primary.to_string(), response));
        if is_usable {
            break;
        }
    }
    result
}

/// Returns a page of keys from `member`.
///
/// # Errors
/// If the member is not a primary of the partition, or does not respond.
pub(crate) async fn tree_keys(
    replica: &LocalReplica,
    member: &str,
    mut request: TreeKeysRequest,
) -> Result<TreeKeysResponse, Failure> {
    let rings = replica.confirmed_rings()?;
    let primary =
        primaries(&rings, PartitionId(request.partition))?.find(|primary| primary.as_str() == member);
    let Some(to) = destination(replica, &rings, primary.ok_or_else(|| not_a_primary(member))?)? else {
        return responder::tree_keys(replica, request).await;
    };
    request.header = Some(to.header());
    replica
        .cluster
        .peers
        .tree_keys(&to, request)
        .await
        .map_err(|error| relay_failure(&error))
}

/// Returns records from `member`. They must not be stray copies or come from a store that may have been rolled
/// back, because those can hold values whose tombstones have been collected.
///
/// # Errors
/// If the member is not a primary of all keys, may be stale, or does not respond.
pub(crate) async fn fetch(
    maintenance: &Maintenance,
    member: &str,
    mut request: FetchRequest,
) -> Result<FetchResponse, Failure> {
    let replica = &maintenance.replica;
    let rings = replica.confirmed_rings()?;
    let id = MemberId::new(member).map_err(|error| Failure::invalid(error.to_string()))?;
    for key in &request.keys {
        let key =
            DataKey::parse(key.position.clone()).map_err(|error| Failure::invalid(error.to_string()))?;
        if !rings.layouts().is_primary(key.hash(), &id) {
            return Err(not_a_primary(member));
        }
    }
    let response = match destination(replica, &rings, &id)? {
        None => responder::fetch(maintenance, request).await?,
        Some(to) => {
            request.header = Some(to.header());
            replica
                .cluster
                .peers
                .fetch(&to, request)
                .await
                .map_err(|error| relay_failure(&error))?
        }
    };
    if response.may_be_stale {
        return Err(unavailable(format!(
            "no peer has confirmed yet that the data of {member} is not stale"
        )));
    }
    Ok(response)
}

/// Returns the primaries of a partition that another region has named.
pub(crate) fn primaries(
    rings: &ActiveRings,
    partition: PartitionId,
) -> Result<impl Iterator<Item = &MemberId>, Failure> {
    if partition.0 >= rings.placement().ring().partitions() {
        return Err(Failure::invalid(format!(
            "the ring has no partition {}",
            partition.0
        )));
    }
    Ok(rings.primaries_of(partition))
}

/// Returns the destination of `member`, or `None` if that is this node.
fn destination(
    replica: &LocalReplica,
    rings: &ActiveRings,
    member: &MemberId,
) -> Result<Option<Destination>, Failure> {
    if member == rings.me() {
        return Ok(None);
    }
    let to = replica
        .cluster
        .membership
        .destination(member)
        .filter(|_| replica.cluster.peers.is_reachable(member));
    to.map(Some)
        .ok_or_else(|| unavailable(format!("{member} is unreachable")))
}

fn not_a_primary(member: &str) -> Failure {
    unavailable(format!("{member:?} is not a primary of the requested data"))
}

fn relay_failure(error: &CallError) -> Failure {
    unavailable(format!("failed to relay the request: {}", error.status.message()))
}

fn unavailable(message: impl Into<String>) -> Failure {
    Failure::new(Reason::QuorumNotMet, message)
}
