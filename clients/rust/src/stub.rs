//! Sends requests to one node. Small single-key requests share one multiplexed stream per node. All other
//! requests, and those that need a handshake before it has succeeded, are unary calls.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use dynamo_core::types::ClusterId;
use dynamo_mux::{MuxError, REQUEST_BYTES_MAX};
use dynamo_proto::{
    CLUSTER_METADATA,
    v1::{
        self, key_value_client::KeyValueClient, request::Request as WireRequest,
        response::Response as WireResponse,
    },
};
use tonic::{
    Code, Request, Status,
    metadata::AsciiMetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

use crate::{
    config::TraceSource,
    link::Link,
    status::{AttemptFailure, Origin},
};

pub(crate) type GrpcClient = KeyValueClient<InterceptedService<Channel, RequestMetadata>>;

/// The id of the intended cluster, once it is known. A node of another cluster may have taken over a member's
/// address.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterHeader(Arc<ArcSwapOption<AsciiMetadataValue>>);

/// An interceptor that adds metadata to every request.
#[derive(Clone)]
pub(crate) struct RequestMetadata {
    pub(crate) cluster: ClusterHeader,
    /// The client's bearer token.
    pub(crate) authorization: Option<AsciiMetadataValue>,
    pub(crate) traces: TraceSource,
    pub(crate) is_background: bool,
}

impl Interceptor for RequestMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        if let Some(cluster) = self.cluster.0.load_full() {
            metadata.insert(CLUSTER_METADATA, AsciiMetadataValue::clone(&cluster));
        }
        if let Some(authorization) = &self.authorization {
            metadata.insert("authorization", authorization.clone());
        }
        if self.is_background {
            metadata.insert("dynamo-priority", AsciiMetadataValue::from_static("background"));
        }
        if let Some(Ok(parent)) = self.traces.parent().map(AsciiMetadataValue::try_from) {
            metadata.insert("traceparent", parent);
        }
        Ok(request)
    }
}

/// Formats the request metadata without the bearer token, which must not appear in logs.
impl std::fmt::Debug for RequestMetadata {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RequestMetadata")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl ClusterHeader {
    /// Sets the cluster id that all further requests carry.
    pub(crate) fn set(&self, cluster: ClusterId) {
        let value = AsciiMetadataValue::try_from(cluster.to_string());
        self.0.store(value.ok().map(Arc::new));
    }
}

/// A handle for one attempt at one node.
#[derive(Debug, Clone)]
pub(crate) struct Stub {
    pub(crate) link: Arc<Link>,
    /// Whether the link's stream was ready when this handle was created.
    pub(crate) is_ready: bool,
    /// The time after which the client may also send this write to another node; zero means never.
    pub(crate) hedge_after: Duration,
    /// When this handle was created, on the link's clock.
    sent_at_ms: u64,
}

/// Defines a method of `Stub` per kind of single-key request, and the corresponding unary calls. Each line is
/// the RPC, the request's variant and type, and the response's variant and type.
macro_rules! single_key_requests {
    ($($rpc:ident: $kind:ident($request:ident) -> $response_kind:ident($response:ident),)*) => {
        impl Stub {
            $(pub(crate) async fn $rpc(
                self,
                request: v1::$request,
                attempt_timeout: Duration,
            ) -> Result<v1::$response, AttemptFailure> {
                match self.send(WireRequest::$kind(request), attempt_timeout).await? {
                    WireResponse::$response_kind(response) => Ok(response),
                    _ => Err(unexpected_response()),
                }
            })*

            async fn call_unary(
                &self,
                message: WireRequest,
                attempt_timeout: Duration,
            ) -> Result<WireResponse, AttemptFailure> {
                let mut grpc = self.grpc();
                Ok(match message {
                    $(WireRequest::$kind(request) => {
                        let response = grpc.$rpc(with_timeout(request, attempt_timeout)).await?;
                        WireResponse::$response_kind(response.into_inner())
                    })*
                    WireRequest::GetRing(_) => return Err(unexpected_response()),
                })
            }
        }
    };
}

single_key_requests! {
    get: Get(GetRequest) -> Get(GetResponse),
    get_linearizable: GetLinearizable(GetRequest) -> Get(GetResponse),
    get_and_touch: GetAndTouch(GetAndTouchRequest) -> Get(GetResponse),
    replica_get: ReplicaGet(ReplicaGetRequest) -> ReplicaGet(ReplicaGetResponse),
    put: Put(PutRequest) -> Put(PutResponse),
    overwrite: Overwrite(OverwriteRequest) -> Put(PutResponse),
    delete: Delete(DeleteRequest) -> Delete(DeleteResponse),
    update: Update(UpdateRequest) -> Update(UpdateResponse),
    put_if: PutIf(PutIfRequest) -> PutIf(PutIfResponse),
    update_if: UpdateIf(UpdateIfRequest) -> UpdateIf(UpdateIfResponse),
    delete_if: DeleteIf(DeleteIfRequest) -> DeleteIf(DeleteIfResponse),
}

impl Stub {
    pub(crate) fn new(link: Arc<Link>) -> Self {
        Self {
            is_ready: link.is_ready(),
            hedge_after: Duration::ZERO,
            sent_at_ms: link.now_ms(),
            link,
        }
    }

    /// Returns a client for unary calls.
    pub(crate) fn grpc(&self) -> GrpcClient {
        self.link.grpc.clone()
    }

    async fn send(
        &self,
        message: WireRequest,
        attempt_timeout: Duration,
    ) -> Result<WireResponse, AttemptFailure> {
        let link = &self.link;
        if message.encoded_len() <= REQUEST_BYTES_MAX && !link.is_unary_only() {
            link.start_handshake();
            if self.is_ready || !needs_handshake(&message) {
                let request = v1::Request {
                    timeout_ms: millis(attempt_timeout).max(1),
                    traceparent: link.traces.parent().unwrap_or_default(),
                    sent_at_ms: self.sent_at_ms,
                    hedge_after_ms: millis(self.hedge_after),
                    request: Some(message.clone()),
                    ..v1::Request::default()
                };
                match link.request(request).await {
                    Ok(response) => return check_response(response),
                    Err(MuxError::Sent(status) | MuxError::Unsent(status))
                        if status.code() == Code::Unimplemented => {}
                    Err(lost) => return Err(failed(&lost)),
                }
            }
        }
        // The unary calls would multiply the size of this future.
        Box::pin(self.call_unary(message, attempt_timeout)).await
    }
}

/// Returns true if this kind of request needs a ready stream. A node that is too old would reject it there as
/// malformed, whereas the unary call fails with a clear error.
fn needs_handshake(message: &WireRequest) -> bool {
    use WireRequest::{Delete, Get, Put, ReplicaGet, Update};
    !matches!(message, Get(_) | Put(_) | Delete(_) | Update(_) | ReplicaGet(_))
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

/// Sends the client's timeout as `grpc-timeout`, so that the node can respond shortly before it expires.
pub(crate) fn with_timeout<T>(message: T, attempt_timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(attempt_timeout);
    request
}

fn check_response(response: Option<WireResponse>) -> Result<WireResponse, AttemptFailure> {
    match response {
        Some(WireResponse::Error(error)) => Err(AttemptFailure::from_error(error)),
        Some(response) => Ok(response),
        None => Err(unexpected_response()),
    }
}

/// Classifies a request that got no response on the stream.
fn failed(lost: &MuxError) -> AttemptFailure {
    let (status, sent) = match lost {
        MuxError::QueueFull => {
            let message = "not sent: too many requests are queued for this node in the client".to_owned();
            let full = AttemptFailure::local(Origin::Node, Code::ResourceExhausted, message);
            return AttemptFailure {
                reason: "OVERLOADED".to_owned(),
                ..full
            };
        }
        MuxError::Sent(status) => (status, true),
        MuxError::Unsent(status) => (status, false),
    };
    let mut failed = AttemptFailure::from_status(status);
    // A status without a reason is the end of the stream, not a response to this request.
    if failed.origin == Origin::Node && failed.reason.is_empty() {
        failed.origin = Origin::Transport;
    }
    if failed.origin == Origin::Transport && !sent {
        failed.origin = Origin::Connect;
    }
    failed
}

pub(crate) fn unexpected_response() -> AttemptFailure {
    let message = "the node's response does not match the request type".to_owned();
    AttemptFailure::local(Origin::Transport, Code::Internal, message)
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn stream_end_is_a_transport_failure_and_unsent_requests_are_not_applied() {
        let ended = Status::unavailable("the node has ended the stream");
        assert_eq!(failed(&MuxError::Sent(ended.clone())).origin, Origin::Transport);
        assert_eq!(failed(&MuxError::Unsent(ended)).origin, Origin::Connect);
        let full = failed(&MuxError::QueueFull);
        assert_eq!((full.origin, full.reason.as_str()), (Origin::Node, "OVERLOADED"));
    }
}
