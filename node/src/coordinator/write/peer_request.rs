//! Coordinates a write that another node has forwarded. Such a write is never forwarded again.

use std::{sync::Arc, time::Duration};

use dynamo_proto::peer;

use crate::{
    coordinator::{Coordinator, Permit, conditional, write},
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::{conditional::ConditionalRequest, convert, write::ClientWrite},
};

/// Coordinates a write that another node has forwarded. Never forwards the write again, so that it takes at
/// most one hop.
///
/// # Errors
/// As [`write::serve`]; FAILED_PRECONDITION if this node is not in the key's preference list.
pub(crate) async fn serve(
    coordinator: &Arc<Coordinator>,
    request: peer::CoordinateRequest,
) -> Result<peer::CoordinateResponse, Failure> {
    use peer::{coordinate_request::Request as RequestKind, coordinate_response::Response as ResponseKind};
    let deadline = Deadline::from_timeout(Some(Duration::from_millis(request.timeout_ms.into())), 0);
    let rings = coordinator
        .replica
        .rings_for_write()
        .map_err(Failure::not_applied)?;
    let any_value = request.any_value;
    let write_if = |write| async move {
        let request = ConditionalRequest::from_write(write, any_value)?;
        let permit = admit(coordinator, request.key())?;
        conditional::serve_forwarded(coordinator, request, deadline, permit).await
    };
    let write = match request.request {
        Some(RequestKind::Put(put)) => ClientWrite::Put(put),
        Some(RequestKind::Delete(delete)) => ClientWrite::Delete(delete),
        Some(RequestKind::Update(update)) => ClientWrite::Update(update),
        Some(RequestKind::PutIf(request)) => {
            return write_if(request.put.map(ClientWrite::Put)).await;
        }
        Some(RequestKind::DeleteIf(request)) => {
            return write_if(request.delete.map(ClientWrite::Delete)).await;
        }
        Some(RequestKind::UpdateIf(request)) => {
            return write_if(request.update.map(ClientWrite::Update)).await;
        }
        Some(RequestKind::GetLinearizable(get)) => {
            let permit = admit(coordinator, (get.bucket.as_str(), &get.key[..]))?;
            return conditional::serve_forwarded(coordinator, ConditionalRequest::Get(get), deadline, permit)
                .await;
        }
        None => return Err(Failure::invalid("a coordinate request must contain a write")),
    };
    let _permit = admit(coordinator, write.key())?;
    let command = write::validate(&coordinator.replica, &rings, &write, deadline).await;
    let command = command.map_err(Failure::not_applied)?;
    let candidates = coordinator.cluster.put_candidates(&rings, &command.key);
    if !candidates.can_coordinate_forwarded(rings.me()) {
        // The forwarding node uses another ring, or cannot reach a node that this node reaches.
        let hash = command.key.hash();
        let message = format!(
            "cannot coordinate the forwarded write of the key with hash {hash}: this node and the \
             forwarding node disagree about the ring or about which replicas are reachable; nothing was \
             written"
        );
        return Err(Failure::new(Reason::StaleRing, message).not_applied());
    }
    let reply = write::apply_once(coordinator, &rings, command, deadline).await?;
    Ok(peer::CoordinateResponse {
        response: Some(match write {
            ClientWrite::Put(_) => ResponseKind::Put(reply.into_put()),
            ClientWrite::Delete(_) => ResponseKind::Delete(reply.into_delete()),
            ClientWrite::Update(_) => ResponseKind::Update(reply.into_update()),
        }),
    })
}

/// Applies the concurrency limit. The forwarding node has applied all other limits.
fn admit(coordinator: &Coordinator, (bucket, key): (&str, &[u8])) -> Result<Permit, Failure> {
    let bucket = convert::valid_bucket_name(bucket).unwrap_or(bucket);
    let permit = coordinator.limiter.acquire(Some(bucket), None)?;
    coordinator.limiter.add_key(permit, bucket, key)
}
