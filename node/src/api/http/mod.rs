//! The HTTP API for clients, served on the gRPC port. `docs/http.md` is the contract.
//!
//! ```text
//!   request ─▶ gRPC? ─▶ grpc
//!                └─▶ origin check ─▶ CORS preflight? ─▶ parse ─▶ call ─▶ api::request
//!                                                   response ◀───┘
//! ```
//!
//! Each request becomes one [`Operation`](super::request::Operation), like a gRPC call.

mod response;

mod parse;

mod body;

mod call;

mod conditional;
mod cors;

mod etag;

mod origin;

mod touch;
mod typed_json;
mod watch;

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use futures::future::{BoxFuture, Either};
use http_body::Body as _;
use opentelemetry::KeyValue;
use tonic::{
    body::Body,
    codegen::{
        Service,
        http::{HeaderValue, Method, Request, Response, StatusCode, Version, header},
    },
};

use self::{call::Call, parse::ParsedRequest, response::HttpError};
use crate::{
    api::{
        Api,
        grpc::request_budget::ByteBudget,
        ui::{self, usage::UsagePage},
    },
    telemetry::traces::{self, SpanOutcome, TraceParent},
};

/// Security headers for every response. They stop browsers from running a stored value as a page or script,
/// and from embedding it in another site.
const HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; frame-ancestors 'none'; sandbox",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];

/// Middleware that serves HTTP requests and passes gRPC requests to the inner service.
#[derive(Clone)]
pub(crate) struct HttpGateway<S> {
    pub(crate) grpc: S,
    pub(crate) api: Arc<Api>,
    /// The in-flight byte budget, shared by large HTTP bodies and large gRPC messages.
    pub(crate) budget: Arc<ByteBudget>,
    pub(crate) usage_page: Arc<UsagePage>,
}

impl<S> Service<Request<Body>> for HttpGateway<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.grpc.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // tonic checks neither the HTTP version nor the content type. Without this check, any website could
        // make a browser post a gRPC message as plain text.
        let content_type = request.headers().get(header::CONTENT_TYPE);
        if request.version() == Version::HTTP_2
            && content_type
                .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
        {
            return Either::Left(self.grpc.call(request));
        }
        let (parent, method) = (TraceParent::from(request.headers()), request.method().clone());
        let result = serve(
            Arc::clone(&self.api),
            Arc::clone(&self.budget),
            Arc::clone(&self.usage_page),
            request,
        );
        let result = traces::in_server_span(method.to_string(), parent, result, move |response| {
            span_outcome(&method, response)
        });
        Either::Right(Box::pin(async move { Ok(result.await) }))
    }
}

/// Follows <https://opentelemetry.io/docs/specs/semconv/http/http-spans/>, but omits the URL, which contains
/// the key.
fn span_outcome(method: &Method, response: &Response<Body>) -> SpanOutcome {
    let status = response.status();
    let reason = response.headers().get(response::REASON);
    let reason = reason.and_then(|reason| reason.to_str().ok());
    let mut attributes = SpanOutcome::of_reason(reason).attributes;
    attributes.extend([
        KeyValue::new("http.request.method", method.to_string()),
        KeyValue::new("http.response.status_code", i64::from(status.as_u16())),
    ]);
    let error = status
        .is_server_error()
        .then(|| reason.unwrap_or(status.as_str()).to_owned());
    SpanOutcome { attributes, error }
}

async fn serve(
    api: Arc<Api>,
    budget: Arc<ByteBudget>,
    usage_page: Arc<UsagePage>,
    request: Request<Body>,
) -> Response<Body> {
    let (head, mut body) = request.into_parts();
    let mut headers = HEADERS;
    let result = async {
        origin::check(&api.config, &head)?;
        if let Some(response) = cors::preflight(&api.config.cors, &head) {
            return Ok(response);
        }
        if UsagePage::is_requested(&api, &head)
            && let Some(response) = Box::pin(usage_page.serve(&api, &head)).await?
        {
            headers = ui::HEADERS;
            return Ok(response.map(Body::new));
        }
        let parsed = ParsedRequest::parse(&head)?;
        Call::new(&api, &head, parsed).serve(&mut body, &budget).await
    };
    let result: Result<_, HttpError> = result.await;
    let mut response = result.unwrap_or_else(|mut error| {
        if !parse::op_id(&head.headers).is_empty() {
            error = error.for_possible_retry();
        }
        error.into_response(!head.method.is_safe())
    });
    body::discard(&head, &mut body).await;
    for (name, value) in headers {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    cors::add_headers(&api.config.cors, &head, &mut response);
    // A 304 has no body, and must not claim that the value is empty (RFC 9110, section 8.6).
    if head.method == Method::HEAD && response.status() != StatusCode::NOT_MODIFIED {
        let length = std::mem::take(response.body_mut()).size_hint().exact();
        response
            .headers_mut()
            .extend(length.map(|length| (header::CONTENT_LENGTH, length.into())));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_has_the_method_and_status_code_and_is_an_error_only_for_5xx() {
        for (status, reason, is_error) in [(404, "KEY_NOT_FOUND", false), (503, "QUORUM_NOT_MET", true)] {
            let response = Response::builder()
                .status(status)
                .header(response::REASON, reason);
            let outcome = span_outcome(&Method::GET, &response.body(Body::empty()).unwrap());
            assert_eq!(outcome.error.as_deref(), is_error.then_some(reason));
            let expected = [
                KeyValue::new("dynamo.reason", reason),
                KeyValue::new("http.request.method", "GET"),
                KeyValue::new("http.response.status_code", i64::from(status)),
            ];
            assert_eq!(outcome.attributes, expected);
        }
    }
}
