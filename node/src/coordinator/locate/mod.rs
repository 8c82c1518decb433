//! `locate`: floods a query for the copies of a key through the cluster and returns the results along the
//! reverse path, as unstructured peer-to-peer networks do (§3.1). It is only a diagnostic; client requests
//! are never served this way.
//!
//! Each query has an ID and a time to live (TTL) in hops. A node processes each ID once. While the TTL is
//! positive, the node forwards the query and adds the results to its own.

pub(super) mod searches;

use std::time::Duration;

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{types::MemberId, version::KeyState};
use dynamo_proto::{
    peer::{LocateRequest, LocateResponse},
    v1::{LocatedCopy, located_copy::Role},
};
use dynamo_storage::DataKey;
use futures::future::join_all;

use crate::{
    cluster::Cluster,
    coordinator::Coordinator,
    failure::{Failure, Reason},
    limit::Limit,
    messages::convert,
    replica::LocalReplica,
};

/// Maximum number of hops that a `locate` query for a key's copies may be forwarded.
pub(crate) const TTL_MAX: u32 = 16;
/// Number of members to which each node forwards a `locate` query.
const FAN_OUT: usize = 3;
/// How long a `locate` search for a key's copies may take, in milliseconds.
const TIMEOUT_MS: u32 = 2000;
/// Milliseconds that each hop subtracts from the timeout, to leave time for its response.
const MARGIN_MS: u32 = 50;

/// Creates a `locate` query for the copies of a key, with a random ID and a limit of `ttl` hops.
pub(crate) fn new_query(bucket: String, key: Bytes, ttl: u32) -> LocateRequest {
    let id = [clock::random_u64(), clock::random_u64()].map(u64::to_be_bytes);
    LocateRequest {
        header: None,
        request_id: id.concat().into(),
        bucket,
        key,
        ttl,
        timeout_ms: TIMEOUT_MS,
    }
}

/// Queries each of `members` directly for its copies of a key. Members that do not respond are skipped.
pub(crate) async fn query_members(
    replica: &LocalReplica,
    members: Vec<MemberId>,
    key: &DataKey,
) -> Vec<LocatedCopy> {
    let query = new_query(key.bucket().to_owned(), key.key(), 0);
    let me = replica.cluster.membership.me().map(|me| me.member);
    let is_me = |member: &MemberId| Some(member) == me.as_ref();
    let targets = members.into_iter();
    let targets = targets.filter(|member| is_me(member) || replica.cluster.peers.is_reachable(member));
    let requests = targets.map(|member| {
        let (query, is_local) = (query.clone(), is_me(&member));
        async move {
            if is_local {
                return local_copies(replica, key).await.unwrap_or_default();
            }
            let peer_response = send_query(&replica.cluster, member, query).await;
            peer_response.map_or_default(|peer_response| peer_response.copies)
        }
    });
    join_all(requests).await.concat()
}

/// Returns the local copies of the key, plus the copies found by forwarding the query.
///
/// # Errors
/// INVALID_ARGUMENT if the query is malformed; INTERNAL if this node's stores cannot be read.
pub(crate) async fn flood(
    coordinator: &Coordinator,
    request: LocateRequest,
    sender: Option<&str>,
) -> Result<LocateResponse, Failure> {
    let id: [u8; 16] = request.request_id.as_ref().try_into().map_err(|_| {
        Failure::invalid(format!(
            "invalid locate query: the request id has {} bytes but must have 16",
            request.request_id.len()
        ))
    })?;
    if request.ttl > TTL_MAX {
        Limit::AdminArgument.record();
        return Err(Failure::invalid(format!(
            "invalid locate query: the time to live is {} hops but may be {TTL_MAX} at most",
            request.ttl
        )));
    }
    let key = convert::record_key(&request.bucket, &request.key)?;
    if !coordinator.seen_searches.insert(id) {
        return Ok(LocateResponse::default());
    }
    let copies = local_copies(&coordinator.replica, &key).await;
    let copies = copies.map_err(|error| Failure::new(Reason::Storage, error.to_string()))?;
    let mut response = LocateResponse { copies, asked: 1 };
    if request.ttl == 0 {
        return Ok(response);
    }
    let timeout_ms = request.timeout_ms.saturating_sub(MARGIN_MS).max(1);
    let requests = targets(&coordinator.cluster, sender).into_iter().map(|target| {
        let request = LocateRequest {
            ttl: request.ttl - 1,
            timeout_ms,
            ..request.clone()
        };
        send_query(&coordinator.cluster, target, request)
    });
    for peer_response in join_all(requests).await.into_iter().flatten() {
        response.copies.extend(peer_response.copies);
        response.asked += peer_response.asked;
    }
    Ok(response)
}

async fn send_query(
    cluster: &Cluster,
    target: MemberId,
    mut request: LocateRequest,
) -> Option<LocateResponse> {
    let to = cluster.membership.destination(&target)?;
    let timeout = Duration::from_millis(request.timeout_ms.into());
    request.header = Some(to.header());
    cluster.peers.locate(&to, request, timeout).await.ok()
}

/// Returns up to [`FAN_OUT`] random reachable members, excluding this node and the sender.
fn targets(cluster: &Cluster, sender: Option<&str>) -> Vec<MemberId> {
    let me = cluster.membership.me().map(|me| me.member);
    let mut others: Vec<MemberId> = cluster
        .membership
        .entries()
        .into_iter()
        .map(|entry| entry.member)
        .filter(|member| Some(member) != me.as_ref() && Some(member.as_str()) != sender)
        .filter(|member| cluster.peers.is_reachable(member))
        .collect();
    let mut targets = Vec::new();
    while targets.len() < FAN_OUT && !others.is_empty() {
        let pick = (clock::random_u64() % others.len() as u64) as usize;
        targets.push(others.swap_remove(pick));
    }
    targets
}

/// Returns this node's copies of a key: its record and any hints.
async fn local_copies(
    replica: &LocalReplica,
    key: &DataKey,
) -> Result<Vec<LocatedCopy>, dynamo_storage::StoreError> {
    let me = replica.cluster.membership.me().map(|me| me.member.to_string());
    let copy = |role: Role, hint_for: String, state: &KeyState| LocatedCopy {
        member_id: me.clone().unwrap_or_default(),
        role: role.into(),
        hint_for,
        digest: state.digest(),
        siblings: state.siblings().len() as u32,
        deleted: state.is_deleted(replica.cluster.clock.expired_until_ms()),
    };
    let mut copies = Vec::new();
    if let Some(state) = replica.records.load(key).await? {
        let is_primary = replica
            .cluster
            .rings
            .active()
            .is_some_and(|rings| rings.is_primary(key));
        let role = if is_primary { Role::Primary } else { Role::Stray };
        copies.push(copy(role, String::new(), &state));
    }
    for owner in replica.records.hints.owners().into_keys() {
        if let Some(state) = replica.records.hints.read_for(&owner, key).await? {
            copies.push(copy(Role::Hint, owner.to_string(), &state));
        }
    }
    Ok(copies)
}
