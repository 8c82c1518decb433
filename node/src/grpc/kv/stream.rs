//! Serves requests that one client sends on one stream. Each is served like the single call of the same name.

use std::{sync::Arc, time::Duration};

use dynamo_core::access::Right;
use dynamo_lane::{Bounds, Clients, Serves, StartedRequest};
use dynamo_proto::v1::{
    Error, Request, Requests, Response, request::Request as Asked, response::Response as Answer,
};
use prost::Message as _;

use super::{authorize, may_see_value};
use crate::{
    failure::{Failure, to_error},
    messages::write::{ClientWrite, WriteReply},
    node::Node,
    request::{Deadline, read, write},
    security::Requester,
    telemetry::traces,
};

/// Of one client's requests.
pub(super) const BOUNDS: Bounds = Bounds {
    requests: 1024,
    bytes: 1 << 20,
};

/// Serves one client.
pub(super) struct ClientStream {
    pub(super) node: Arc<Node>,
    pub(super) requester: Arc<Requester>,
}

impl Serves for ClientStream {
    type Protocol = Clients;

    fn begin(&self, message: Requests) -> Vec<StartedRequest<Response>> {
        let begin = |request: Request| {
            let asked = (request.timeout_ms > 0).then(|| Duration::from_millis(request.timeout_ms.into()));
            let deadline = Deadline::within(asked, self.node.config.limits.request_timeout_ms);
            let (node, requester) = (Arc::clone(&self.node), Arc::clone(&self.requester));
            let bytes = request.encoded_len();
            let answer = Box::pin(async move {
                let method = request.request.as_ref().map_or("", method);
                let answer = serve_request(&node, &requester, request.request, deadline);
                let answer = traces::served(method, request.traceparent, answer, |answer| {
                    let error = answer.as_ref().err()?;
                    Some(error.reason.clone())
                });
                let answer = answer.await;
                Some(Response {
                    id: request.id,
                    response: Some(answer.unwrap_or_else(Answer::Error)),
                })
            });
            StartedRequest { bytes, answer }
        };
        message.requests.into_iter().map(begin).collect()
    }
}

async fn serve_request(
    node: &Arc<Node>,
    requester: &Requester,
    asked: Option<Asked>,
    deadline: Deadline,
) -> Result<Answer, Error> {
    if let Some((right, bucket)) = asked.as_ref().map(needs) {
        authorize(node, requester, right, bucket)?;
    }
    let _permit = node.admit()?;
    match asked {
        Some(Asked::Get(get)) => Ok(Answer::Get(read::serve(node, get, deadline).await?)),
        Some(Asked::ReplicaGet(get)) => Ok(Answer::ReplicaGet(read::replica(node, get).await?)),
        Some(Asked::Put(put)) => {
            let written = written(node, ClientWrite::Put(put), deadline).await?;
            Ok(Answer::Put(written.into_put()))
        }
        Some(Asked::Delete(delete)) => {
            let written = written(node, ClientWrite::Delete(delete), deadline).await?;
            Ok(Answer::Delete(written.into_delete()))
        }
        Some(Asked::Update(update)) => {
            may_see_value(node, requester, &update)?;
            let written = written(node, ClientWrite::Update(update), deadline).await?;
            Ok(Answer::Update(written.into_update()))
        }
        None => Err(Failure::invalid("a request on a stream must ask something").into()),
    }
}

/// As a single call would be named.
fn method(asked: &Asked) -> &'static str {
    match asked {
        Asked::Get(_) => "dynamo.v1.KeyValue/Get",
        Asked::ReplicaGet(_) => "dynamo.v1.KeyValue/ReplicaGet",
        Asked::Put(_) => "dynamo.v1.KeyValue/Put",
        Asked::Delete(_) => "dynamo.v1.KeyValue/Delete",
        Asked::Update(_) => "dynamo.v1.KeyValue/Update",
    }
}

/// Which right a request needs, and for which bucket.
fn needs(asked: &Asked) -> (Right, &str) {
    match asked {
        Asked::Get(get) => (Right::Read, &get.bucket),
        Asked::ReplicaGet(get) => (Right::Read, &get.bucket),
        Asked::Put(put) => (Right::Write, &put.bucket),
        Asked::Delete(delete) => (Right::Write, &delete.bucket),
        Asked::Update(update) => (Right::Write, &update.bucket),
    }
}

async fn written(node: &Arc<Node>, write: ClientWrite, deadline: Deadline) -> Result<WriteReply, Error> {
    let written = write::serve(node, write, deadline).await;
    written.map_err(|status| to_error(&status))
}
