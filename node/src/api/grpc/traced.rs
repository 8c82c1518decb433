//! Creates tracing spans for client calls if tracing is enabled. `kv::stream` creates the spans of requests
//! on multiplexed streams.

use std::task::{Context, Poll};

use futures::future::Either;
use tonic::{
    body::Body,
    codegen::{Service, http},
    server::NamedService,
};

use crate::{
    failure::Reason,
    telemetry::traces::{self, SpanOutcome, TraceParent},
};

/// The gRPC method that multiplexes a client's requests on one stream. It gets no tracing span, because the
/// call lives as long as the client.
const STREAM_METHOD: &str = "dynamo.v1.KeyValue/Serve";

/// Middleware that creates an OpenTelemetry span for each gRPC call, if tracing is enabled.
#[derive(Clone)]
pub(crate) struct TracedService<S>(pub(crate) S);

impl<S: NamedService> NamedService for TracedService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for TracedService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = traces::MaybeTraced<'static, S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = request.uri().path().trim_start_matches('/');
        if !traces::is_enabled() || method == STREAM_METHOD {
            return Either::Left(self.0.call(request));
        }
        let method = method.to_owned();
        let parent = TraceParent::from(request.headers());
        traces::in_server_span(method, parent, self.0.call(request), |result| {
            SpanOutcome::of_reason(result.as_ref().ok().and_then(failure_reason))
        })
    }
}

/// Returns the reason of a failed call, or `None` if it succeeded. A call that fails before its body has the
/// status in its headers: <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.
fn failure_reason(response: &http::Response<Body>) -> Option<&str> {
    let headers = response.headers();
    headers.get("grpc-status").filter(|code| *code != "0")?;
    let reason = headers
        .get("dynamo-reason")
        .and_then(|reason| reason.to_str().ok());
    Some(reason.unwrap_or(Reason::Unknown.name()))
}
