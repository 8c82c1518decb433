//! Coordinates a write that another node has forwarded. Such a write is never forwarded again.

use std::{sync::Arc, time::Duration};

use dynamo_proto::peer;

use crate::{
    coordinator::{Coordinator, conditional, write},
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::{conditional::ConditionalRequest, write::ClientWrite},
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
    let permit = coordinator.admit()?;
    let rings = coordinator
        .replica
        .rings_for_write()
        .map_err(Failure::not_applied)?;
    let any_value = request.any_value;
    let write_if = |write, permit| async move {
        let request = ConditionalRequest::from_write(write, any_value)?;
        conditional::serve_forwarded(coordinator, request, deadline, permit).await
    };
    let write = match request.request {
        Some(RequestKind::Put(put)) => ClientWrite::Put(put),
        Some(RequestKind::Delete(delete)) => ClientWrite::Delete(delete),
        Some(RequestKind::Update(update)) => ClientWrite::Update(update),
        Some(RequestKind::PutIf(request)) => {
            return write_if(request.put.map(ClientWrite::Put), permit).await;
        }
        Some(RequestKind::DeleteIf(request)) => {
            return write_if(request.delete.map(ClientWrite::Delete), permit).await;
        }
        Some(RequestKind::UpdateIf(request)) => {
            return write_if(request.update.map(ClientWrite::Update), permit).await;
        }
        Some(RequestKind::GetLinearizable(get)) => {
            return conditional::serve_forwarded(coordinator, ConditionalRequest::Get(get), deadline, permit)
                .await;
        }
        None => return Err(Failure::invalid("a coordinate request must contain a write")),
    };
    let _key_permit = write::admit_key(coordinator, &write)?;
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
