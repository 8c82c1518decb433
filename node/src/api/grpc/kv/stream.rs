//! Serves the requests that a client multiplexes on one stream. Each request behaves like the unary call of
//! the same name.

use std::{sync::Arc, time::Duration};

use dynamo_core::access::Right;
use dynamo_lane::{BackpressureLimits, ClientProtocol, MuxService, StartedRequest};
use dynamo_proto::v1::{
    Error, Request, Requests, Response, request::Request as RequestKind, response::Response as ResponseKind,
};
use prost::Message as _;

use super::{authorize, authorize_returned_value};
use crate::{
    api::Api,
    coordinator::{Coordinator, read, write},
    deadline::Deadline,
    failure::{Failure, to_error},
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
    pub(super) api: Arc<Api>,
    pub(super) requester: Arc<Requester>,
    pub(super) connection: ConnectionInfo,
}

impl MuxService for ClientStream {
    type Protocol = ClientProtocol;

    fn start_requests(&self, message: Requests) -> Vec<StartedRequest<Response>> {
        let begin = |request: Request| {
            let timeout = (request.timeout_ms > 0).then(|| Duration::from_millis(request.timeout_ms.into()));
            let deadline = Deadline::from_timeout(timeout, self.api.config.limits.request_timeout_ms);
            let (api, requester) = (Arc::clone(&self.api), Arc::clone(&self.requester));
            let connection = self.connection.clone();
            let bytes = request.encoded_len();
            let result = Box::pin(async move {
                let method = request.request.as_ref().map_or("", method);
                let result = serve_request(&api, &requester, request.request, deadline);
                let result = traces::in_server_span(method, request.traceparent, result, |result| {
                    traces::SpanOutcome::of_reason(result.as_ref().err().map(|error| error.reason.as_str()))
                });
                let mut result = result.await;
                if let Ok(response) = &mut result
                    && let Err(failure) = charge(&api.coordinator, &connection, response)
                {
                    result = Err(failure.into());
                }
                Some(Response {
                    id: request.id,
                    response: Some(result.unwrap_or_else(ResponseKind::Error)),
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

async fn serve_request(
    api: &Api,
    requester: &Requester,
    kind: Option<RequestKind>,
    deadline: Deadline,
) -> Result<ResponseKind, Error> {
    if let Some((right, bucket)) = kind.as_ref().map(required_right) {
        authorize(&api.security, requester, right, bucket)?;
    }
    let _permit = api.coordinator.admit()?;
    match kind {
        Some(RequestKind::Get(get)) => Ok(ResponseKind::Get(
            read::serve(&api.coordinator, get, deadline).await?,
        )),
        Some(RequestKind::ReplicaGet(get)) => Ok(ResponseKind::ReplicaGet(
            read::replica_get(&api.replica, get).await?,
        )),
        Some(RequestKind::Put(put)) => {
            let reply = serve_write(&api.coordinator, ClientWrite::Put(put), deadline).await?;
            Ok(ResponseKind::Put(reply.into_put()))
        }
        Some(RequestKind::Delete(delete)) => {
            let reply = serve_write(&api.coordinator, ClientWrite::Delete(delete), deadline).await?;
            Ok(ResponseKind::Delete(reply.into_delete()))
        }
        Some(RequestKind::Update(update)) => {
            authorize_returned_value(&api.security, requester, &update)?;
            let reply = serve_write(&api.coordinator, ClientWrite::Update(update), deadline).await?;
            Ok(ResponseKind::Update(reply.into_update()))
        }
        None => Err(Failure::invalid("a request on a stream must contain an operation").into()),
    }
}

/// Counts a large read response against the node's memory budget for as long as it waits in the stream's send
/// queue. Fails with `OVERLOADED` if the budget is full.
fn charge(
    coordinator: &Coordinator,
    connection: &ConnectionInfo,
    response: &mut ResponseKind,
) -> Result<(), Failure> {
    let bytes = response.encoded_len();
    let field = match response {
        ResponseKind::Get(get) => Some(&mut get.context),
        ResponseKind::ReplicaGet(get) => get.state.as_mut(),
        _ => None,
    };
    if let Some(field) = field.filter(|_| bytes >= SMALL_RESPONSE_BYTES) {
        coordinator.memory.admit_response(bytes)?;
        *field = coordinator
            .memory
            .responses
            .hold(connection, bytes)
            .attach(field.clone());
    }
    Ok(())
}

/// Returns the method name of the equivalent unary call.
fn method(kind: &RequestKind) -> &'static str {
    match kind {
        RequestKind::Get(_) => "dynamo.v1.KeyValue/Get",
        RequestKind::ReplicaGet(_) => "dynamo.v1.KeyValue/ReplicaGet",
        RequestKind::Put(_) => "dynamo.v1.KeyValue/Put",
        RequestKind::Delete(_) => "dynamo.v1.KeyValue/Delete",
        RequestKind::Update(_) => "dynamo.v1.KeyValue/Update",
    }
}

/// Returns the right that a request requires, and its bucket.
fn required_right(kind: &RequestKind) -> (Right, &str) {
    match kind {
        RequestKind::Get(get) => (Right::Read, &get.bucket),
        RequestKind::ReplicaGet(get) => (Right::Read, &get.bucket),
        RequestKind::Put(put) => (Right::Write, &put.bucket),
        RequestKind::Delete(delete) => (Right::Write, &delete.bucket),
        RequestKind::Update(update) => (Right::Write, &update.bucket),
    }
}

async fn serve_write(
    coordinator: &Arc<Coordinator>,
    write: ClientWrite,
    deadline: Deadline,
) -> Result<WriteReply, Error> {
    // Boxed, so that it does not enlarge the future of a get.
    let reply = Box::pin(write::serve(coordinator, write, deadline)).await;
    reply.map_err(|status| to_error(&status))
}
