//! Serves conditional writes (compare-and-set) and linearizable gets. [`dynamo_core::conditional`] has the
//! protocol.
//!
//! ```text
//!   execute ─▶ request (validation) ─▶ route ─▶ linearizable ─▶ round (promises, votes), plan (decision)
//! ```

mod health;
mod linearizable;
mod plan;
mod request;
mod round;
mod route;

use std::sync::Arc;

use dynamo_core::{conditional::Ballots, mutant};
use dynamo_proto::{peer, v1};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::{health::CoordinatorHealth, request::CheckedRequest};
use super::{Arrival, Coordinator, Permit, read, write};
use crate::{
    deadline::Deadline,
    failure::Failure,
    messages::{
        conditional::{ConditionalReply, ConditionalRequest},
        convert,
        write::ClientWrite,
    },
    telemetry::{timeline, traces},
};

/// The state that the conditional operations of one node share.
#[derive(Default)]
pub(super) struct ConditionalState {
    ballots: Mutex<Ballots>,
    health: CoordinatorHealth,
}

/// Serves a conditional write and records its metrics.
///
/// # Errors
/// The failure's state reports whether the write may have been applied.
pub(crate) async fn serve_write(
    coordinator: &Arc<Coordinator>,
    mut write: ClientWrite,
    any_value: Option<peer::AnyValue>,
    deadline: Deadline,
    arrival: Arrival,
    permit: Permit,
) -> Result<ConditionalReply, Failure> {
    let (started, operation) = (Instant::now(), write::operation(&write));
    let lacks_op_id = write.op_id().is_empty();
    let has_other_attempt = arrival.is_hedged() || arrival.may_be_overtaken();
    mutant!("HedgeOutlivesRejection", let has_other_attempt = false);
    if has_other_attempt {
        // If this attempt is rejected, its receipt must stop a hedge that is still on its way.
        write.mark_possible_retry();
    }
    let request = ConditionalRequest::Write(write, any_value);
    let result = execute(coordinator, request, Origin::from(arrival), deadline, permit).await;
    write::conclude(coordinator, operation, lacks_op_id, started, result)
}

/// Serves a linearizable get and records its metrics.
///
/// # Errors
/// As an ordinary get.
pub(crate) async fn serve_get(
    coordinator: &Arc<Coordinator>,
    get: v1::GetRequest,
    deadline: Deadline,
    arrival: Arrival,
    permit: Permit,
) -> Result<v1::GetResponse, Failure> {
    let (started, absent_ok) = (Instant::now(), get.absent_ok);
    let hash = convert::record_key(&get.bucket, &get.key)?.hash();
    let result = self::get(coordinator, get, deadline, arrival, permit).await;
    let result = result.and_then(|current| {
        if absent_ok || !current.versions.is_empty() || current.typed.is_some() {
            return Ok(current);
        }
        let (context, info) = (current.context, current.info);
        Err(read::not_found_failure(hash, v1::NotFound { context, info }))
    });
    read::record_get(coordinator, started, result.as_ref().err());
    result
}

/// Runs a linearizable get. The response has no value if the key is not found.
pub(super) async fn get(
    coordinator: &Arc<Coordinator>,
    get: v1::GetRequest,
    deadline: Deadline,
    arrival: Arrival,
    permit: Permit,
) -> Result<v1::GetResponse, Failure> {
    let result = execute(
        coordinator,
        ConditionalRequest::Get(get),
        Origin::from(arrival),
        deadline,
        permit,
    )
    .await;
    result.map(ConditionalReply::into_get).map_err(Failure::into_read)
}

/// Coordinates a conditional operation that another node has forwarded.
///
/// # Errors
/// As [`serve_write`]. Also if another node is in a better position to coordinate.
pub(super) async fn serve_forwarded(
    coordinator: &Arc<Coordinator>,
    request: ConditionalRequest,
    deadline: Deadline,
    permit: Permit,
) -> Result<peer::CoordinateResponse, Failure> {
    let encode = request.response_encoder();
    let response = Some(encode(
        execute(coordinator, request, Origin::Peer, deadline, permit).await?,
    ));
    Ok(peer::CoordinateResponse { response })
}

/// The sender of a conditional operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Client,
    /// A client that routes by the ring. It has chosen this node over the key's earlier primaries.
    RoutingClient,
    /// Another node has forwarded the operation, and will try the next coordinator if this one fails.
    Peer,
}

impl From<Arrival> for Origin {
    fn from(arrival: Arrival) -> Self {
        if arrival.is_routed() {
            Self::RoutingClient
        } else {
            Self::Client
        }
    }
}

/// Runs the operation in its own task, so that a client disconnect cannot cancel it halfway.
async fn execute(
    coordinator: &Arc<Coordinator>,
    request: ConditionalRequest,
    origin: Origin,
    deadline: Deadline,
    permit: Permit,
) -> Result<ConditionalReply, Failure> {
    // Waiting for the per-key lock is not a sign of overload, and must not lower the concurrency limit.
    let (coordinator, permit) = (Arc::clone(coordinator), permit.untimed());
    let task = tokio::spawn(traces::with_trace_context(timeline::inherit(async move {
        let (coordinator, _permit) = (&coordinator, permit);
        let checked = CheckedRequest::new(&coordinator.replica, request, deadline).await;
        let checked = &Arc::new(checked.map_err(Failure::not_applied)?);
        match origin {
            Origin::Client | Origin::RoutingClient => {
                route::route(coordinator, checked, origin, deadline).await
            }
            Origin::Peer => {
                let rounds =
                    linearizable::run_rounds(coordinator, checked, checked.attempt, origin, deadline);
                Box::pin(rounds).await
            }
        }
    })));
    task.await.unwrap_or_else(|error| {
        Err(Failure::internal(format!(
            "the conditional operation ended early: {error}"
        )))
    })
}
