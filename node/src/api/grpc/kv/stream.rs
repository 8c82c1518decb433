//! Serves the requests that a client multiplexes on one stream. Each request behaves like the unary call of
//! the same name.

use std::{pin::pin, sync::Arc, time::Duration};

use dynamo_core::{coordinator::WriteState, transit::TransitDelays};
use dynamo_mux::{BackpressureLimits, ClientProtocol, MuxService, StartedRequest};
use dynamo_proto::v1::{
    self, Request, Requests, Response, delete_if_response, put_if_response, request::Request as RequestKind,
    response::Response as ResponseKind, update_if_response,
};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{
    api::{Api, request::Operation},
    coordinator::{Arrival, Coordinator, write::ContextSource},
    deadline::Deadline,
    failure::{Failure, Reason},
    memory::SMALL_RESPONSE_BYTES,
    messages::write::{ClientWrite, WriteReply},
    net::ConnectionInfo,
    security::Requester,
    telemetry::traces,
};

/// Limits on the in-flight requests of one client stream.
pub(super) const BOUNDS: BackpressureLimits = BackpressureLimits {
    requests: 1024,
    bytes: 1 << 20,
};

/// The request handler of one client stream.
pub(super) struct ClientStream {
    api: Arc<Api>,
    /// Ends the stream after the responses to the requests that were already read.
    closing: CancellationToken,
    requester: Arc<Requester>,
    connection: ConnectionInfo,
    is_background: bool,
    opened_at: Instant,
    delays: Mutex<TransitDelays>,
}

impl ClientStream {
    pub(super) fn new(
        api: Arc<Api>,
        closing: CancellationToken,
        requester: Requester,
        connection: ConnectionInfo,
        is_background: bool,
    ) -> Self {
        Self {
            api,
            closing,
            requester: Arc::new(requester),
            connection,
            is_background,
            opened_at: Instant::now(),
            delays: Mutex::default(),
        }
    }

    /// Describes a request that has just arrived, and that its client abandons after `timeout`. Returns `None`
    /// for a write that is too old to be applied.
    fn arrival(&self, request: &Request, timeout: Duration) -> Option<Arrival> {
        let hedge_after =
            (request.hedge_after_ms > 0).then(|| Duration::from_millis(request.hedge_after_ms.into()));
        let delay = match (request.sent_at_ms, hedge_after) {
            (0, None) => return Some(Arrival::default()),
            (0, Some(_)) => return Some(Arrival::new(Duration::MAX, hedge_after, timeout)),
            (sent_at_ms, _) => {
                let now_us = self.opened_at.elapsed().as_micros() as u64;
                Duration::from_micros(self.delays.lock().on_request(sent_at_ms, now_us))
            }
        };
        if self.api.replica.is_overdue(delay) && request.request.as_ref().is_some_and(is_write) {
            // If the client's clock has paused instead, all further requests of this stream would look as old.
            // The client retries, and its next stream has a new baseline.
            self.closing.cancel();
            return None;
        }
        Some(Arrival::new(delay, hedge_after, timeout))
    }
}

fn is_write(kind: &RequestKind) -> bool {
    !matches!(
        kind,
        RequestKind::Get(_)
            | RequestKind::ReplicaGet(_)
            | RequestKind::GetRing(_)
            | RequestKind::GetLinearizable(_)
    )
}

fn overdue_response(id: u64) -> Response {
    let message = "the write was rejected: by its sent_at_ms, it was delayed for too long to rule out that \
                   another attempt was applied; retry with the same op id on a new stream";
    let failure = Failure::new(Reason::WriteTimedOut, message).with_state(WriteState::Unknown);
    Response {
        id,
        response: Some(ResponseKind::Error(failure.into())),
    }
}

impl MuxService for ClientStream {
    type Protocol = ClientProtocol;

    fn start_requests(&self, message: Requests) -> Vec<StartedRequest<Response>> {
        let begin = |request: Request| {
            let timeout = (request.timeout_ms > 0).then(|| Duration::from_millis(request.timeout_ms.into()));
            let deadline = Deadline::from_timeout(timeout, self.api.config.limits.request_timeout_ms);
            let arrival = self.arrival(&request, deadline.remaining());
            let (api, requester) = (Arc::clone(&self.api), Arc::clone(&self.requester));
            let (connection, is_background) = (self.connection.clone(), self.is_background);
            let bytes = request.encoded_len();
            let result = Box::pin(async move {
                let Some(arrival) = arrival else {
                    return Some(overdue_response(request.id));
                };
                let method = request.request.as_ref().map_or("", method);
                // Pinned here, so that the large future is not copied into the span.
                let result = pin!(serve_request(
                    Operation::new(&api, &requester, deadline)
                        .with_arrival(arrival)
                        .with_background(is_background),
                    request.request,
                ));
                let result = traces::in_server_span(method, request.traceparent, result, |result| {
                    traces::SpanOutcome::of_reason(result.as_ref().err().map(|failure| failure.reason.name()))
                });
                let mut result = result.await;
                if let Ok(response) = &mut result {
                    charge(&api.coordinator, &connection, response);
                }
                Some(Response {
                    id: request.id,
                    response: Some(result.unwrap_or_else(|failure| ResponseKind::Error(failure.into()))),
                })
            });
            StartedRequest {
                bytes,
                response: result,
            }
        };
        message.requests.into_iter().map(begin).collect()
    }
}

/// Serves one request. Writes and linearizable gets are boxed, to keep the future of a get small.
async fn serve_request(operation: Operation<'_>, kind: Option<RequestKind>) -> Result<ResponseKind, Failure> {
    let (write, respond): (_, fn(_) -> _) = match kind {
        None => {
            return Err(Failure::invalid(
                "a request on a stream must contain an operation",
            ));
        }
        Some(RequestKind::Get(get)) => return Ok(ResponseKind::Get(operation.get(get).await?)),
        Some(RequestKind::ReplicaGet(get)) => {
            return Ok(ResponseKind::ReplicaGet(operation.replica_get(get).await?));
        }
        Some(RequestKind::GetRing(request)) => {
            return Ok(ResponseKind::GetRing(operation.get_ring(request)?));
        }
        Some(RequestKind::GetLinearizable(get)) => {
            return Box::pin(operation.get_linearizable(get))
                .await
                .map(ResponseKind::Get);
        }
        Some(RequestKind::GetAndTouch(request)) => {
            return Box::pin(operation.get_and_touch(request))
                .await
                .map(ResponseKind::Get);
        }
        Some(RequestKind::Overwrite(request)) => {
            return Ok(ResponseKind::Put(
                Box::pin(operation.overwrite(request)).await?.into_put(),
            ));
        }
        Some(RequestKind::PutIf(request)) => {
            let reply = Box::pin(operation.write_if(request.put.map(ClientWrite::Put))).await?;
            return Ok(ResponseKind::PutIf(reply.into_put_if()));
        }
        Some(RequestKind::UpdateIf(request)) => {
            let reply = Box::pin(operation.write_if(request.update.map(ClientWrite::Update))).await?;
            return Ok(ResponseKind::UpdateIf(reply.into_update_if()));
        }
        Some(RequestKind::DeleteIf(request)) => {
            let reply = Box::pin(operation.write_if(request.delete.map(ClientWrite::Delete))).await?;
            return Ok(ResponseKind::DeleteIf(reply.into_delete_if()));
        }
        Some(RequestKind::Put(put)) => (ClientWrite::Put(put), |reply: WriteReply| {
            ResponseKind::Put(reply.into_put())
        }),
        Some(RequestKind::Delete(delete)) => (ClientWrite::Delete(delete), |reply| {
            ResponseKind::Delete(reply.into_delete())
        }),
        Some(RequestKind::Update(update)) => (ClientWrite::Update(update), |reply| {
            ResponseKind::Update(reply.into_update())
        }),
    };
    Box::pin(operation.write(write, ContextSource::Request))
        .await
        .map(respond)
}

/// Counts a large read response against the node's memory budget for as long as it waits in the stream's send
/// queue.
fn charge(coordinator: &Coordinator, connection: &ConnectionInfo, response: &mut ResponseKind) {
    let bytes = response.encoded_len();
    let field = match response {
        ResponseKind::ReplicaGet(get) => get.state.as_mut(),
        ResponseKind::Get(get)
        | ResponseKind::PutIf(v1::PutIfResponse {
            result: Some(put_if_response::Result::There(get)),
        })
        | ResponseKind::UpdateIf(v1::UpdateIfResponse {
            result: Some(update_if_response::Result::There(get)),
        })
        | ResponseKind::DeleteIf(v1::DeleteIfResponse {
            result: Some(delete_if_response::Result::There(get)),
        }) => Some(&mut get.context),
        _ => None,
    };
    if let Some(field) = field.filter(|_| bytes >= SMALL_RESPONSE_BYTES) {
        *field = coordinator
            .memory
            .responses
            .hold(connection, bytes)
            .attach(field.clone());
    }
}

/// Returns the method name of the equivalent unary call.
fn method(kind: &RequestKind) -> &'static str {
    match kind {
        RequestKind::Get(_) => "dynamo.v1.KeyValue/Get",
        RequestKind::ReplicaGet(_) => "dynamo.v1.KeyValue/ReplicaGet",
        RequestKind::Put(_) => "dynamo.v1.KeyValue/Put",
        RequestKind::Delete(_) => "dynamo.v1.KeyValue/Delete",
        RequestKind::Update(_) => "dynamo.v1.KeyValue/Update",
        RequestKind::GetRing(_) => "dynamo.v1.KeyValue/GetRing",
        RequestKind::Overwrite(_) => "dynamo.v1.KeyValue/Overwrite",
        RequestKind::GetAndTouch(_) => "dynamo.v1.KeyValue/GetAndTouch",
        RequestKind::PutIf(_) => "dynamo.v1.KeyValue/PutIf",
        RequestKind::UpdateIf(_) => "dynamo.v1.KeyValue/UpdateIf",
        RequestKind::DeleteIf(_) => "dynamo.v1.KeyValue/DeleteIf",
        RequestKind::GetLinearizable(_) => "dynamo.v1.KeyValue/GetLinearizable",
    }
}
