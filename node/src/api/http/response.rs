//! Builds responses for values and errors.

use std::collections::BTreeMap;

use axum::body::Body as Content;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use dynamo_core::{coordinator::WriteState, retry::Attempt};
use dynamo_proto::v1::{self, typed_value::Value as Typed};
use serde_json::{Value, json};
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{HeaderValue, Response, StatusCode},
};

use super::parse::encode_token;
use crate::failure::{Failure, Reason, reason_of, state_name};

pub(super) const REASON: &str = "dynamo-reason";
pub(super) const CONTEXT: &str = "dynamo-context";
pub(super) const METHODS: &str = "GET, HEAD, PUT, POST, DELETE";
const OUTCOME: &str = "dynamo-outcome";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";

pub(super) type HttpResponse = Response<Body>;

/// An error response.
#[derive(Debug)]
pub(super) struct HttpError {
    status: StatusCode,
    pub(super) reason: &'static str,
    message: String,
    /// The value of the `Dynamo-Outcome` header, which is sent only for writes.
    state: WriteState,
}

impl HttpError {
    /// Creates an HTTP error response. For a write, it reports that nothing was written (`Dynamo-Outcome:
    /// not_applied`).
    pub(super) fn new(status: StatusCode, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            reason,
            message: message.into(),
            state: WriteState::NotApplied,
        }
    }

    /// Creates the error response that corresponds to a reason and its gRPC code.
    fn from_reason(reason: Reason, code: Code, message: impl Into<String>) -> Self {
        let status = match (reason, code) {
            (Reason::PutTooLarge | Reason::ValueTooLarge | Reason::WatchTooLarge, _) => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
            (Reason::DiskFull | Reason::QuotaExceeded, _) => StatusCode::INSUFFICIENT_STORAGE,
            (Reason::TlsRequired, _) | (_, Code::PermissionDenied) => StatusCode::FORBIDDEN,
            (
                Reason::WrongKind | Reason::TooManySiblings | Reason::OtherPolicy | Reason::BucketNotEmpty,
                _,
            )
            | (_, Code::Aborted) => StatusCode::CONFLICT,
            (_, Code::InvalidArgument) => StatusCode::BAD_REQUEST,
            (_, Code::Unauthenticated) => StatusCode::UNAUTHORIZED,
            (_, Code::ResourceExhausted) => StatusCode::TOO_MANY_REQUESTS,
            (_, Code::Unavailable | Code::FailedPrecondition) => StatusCode::SERVICE_UNAVAILABLE,
            (_, Code::DeadlineExceeded) => StatusCode::GATEWAY_TIMEOUT,
            (_, Code::Unimplemented) => StatusCode::NOT_IMPLEMENTED,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, reason.name(), message)
    }

    /// Converts the failure of a write to an HTTP error. A failure that reports no state gives `unknown`.
    pub(super) fn from_write_failure(failure: Failure) -> Self {
        let state = failure.reported_state().unwrap_or(WriteState::Unknown);
        Self {
            state,
            ..failure.into()
        }
    }

    /// Returns true if the same request may succeed when it is retried.
    pub(super) fn is_transient(&self) -> bool {
        matches!(
            self.status,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT
        )
    }

    /// Adapts the error of a write with an `Idempotency-Key`. If the node could not serve it, an earlier
    /// attempt may still have been applied.
    pub(super) fn for_possible_retry(mut self) -> Self {
        let is_valid_request = self.is_transient() || self.status.is_server_error();
        let earlier = WriteState::of_earlier_attempts(Attempt::PossibleRetry, is_valid_request);
        self.state = self.state.after(earlier);
        self
    }

    pub(super) fn into_response(self, is_write: bool) -> HttpResponse {
        let mut response = with_body(self.status, TEXT, format!("{}: {}\n", self.reason, self.message));
        set_header(&mut response, REASON, self.reason);
        if is_write {
            set_header(&mut response, OUTCOME, state_name(self.state));
        }
        match self.status {
            StatusCode::UNAUTHORIZED => set_header(&mut response, "www-authenticate", "Bearer"),
            StatusCode::METHOD_NOT_ALLOWED => set_header(&mut response, "allow", METHODS),
            StatusCode::UNSUPPORTED_MEDIA_TYPE => set_header(&mut response, "accept-encoding", "identity"),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                set_header(&mut response, "retry-after", "1");
            }
            _ => {}
        }
        response
    }
}

impl From<Status> for HttpError {
    fn from(status: Status) -> Self {
        let reason = reason_of(&status).unwrap_or(Reason::Unknown);
        Self::from_reason(reason, status.code(), status.message())
    }
}

impl From<Failure> for HttpError {
    fn from(failure: Failure) -> Self {
        Self::from_reason(failure.reason, failure.code(), failure.message)
    }
}

pub(super) fn with_body(status: StatusCode, content_type: &str, content: impl Into<Content>) -> HttpResponse {
    let mut response = Response::new(Body::new(content.into()));
    *response.status_mut() = status;
    set_header(&mut response, "content-type", content_type);
    response
}

pub(super) fn empty(status: StatusCode) -> HttpResponse {
    let mut response = HttpResponse::default();
    *response.status_mut() = status;
    response
}

pub(super) fn set_header(response: &mut HttpResponse, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}

pub(super) fn value_count(current: &v1::GetResponse) -> usize {
    current.versions.len() + usize::from(current.typed.is_some())
}

/// Builds the response to a GET. A single value is returned as is unless `as_json` is set. Siblings are
/// always returned as JSON.
pub(super) fn from_get(current: &v1::GetResponse, as_json: bool) -> HttpResponse {
    let status = match value_count(current) {
        0 => StatusCode::NOT_FOUND,
        1 => StatusCode::OK,
        _ if as_json => StatusCode::OK,
        _ => StatusCode::MULTIPLE_CHOICES,
    };
    let mut response = match (current.versions.as_slice(), &current.typed) {
        ([], None) if !as_json => with_body(status, TEXT, "KEY_NOT_FOUND: this key has no value\n"),
        ([version], None) if !as_json => raw(&version.value),
        ([], Some(typed)) if !as_json => from_typed(typed),
        _ => with_body(status, JSON, format!("{}\n", get_response_json(current))),
    };
    if status == StatusCode::NOT_FOUND {
        set_header(&mut response, REASON, "KEY_NOT_FOUND");
    }
    add_value_headers(&mut response, current);
    response
}

/// Builds the 412 response to a read. The body is the current value.
pub(super) fn precondition_failed(current: &v1::GetResponse, as_json: bool) -> HttpResponse {
    let mut response = from_get(current, as_json);
    *response.status_mut() = StatusCode::PRECONDITION_FAILED;
    set_header(&mut response, REASON, "CONDITION_FAILED");
    response
}

/// Builds the 412 response to a write. The body is the current value.
pub(super) fn write_precondition_failed(current: &v1::GetResponse) -> HttpResponse {
    let mut response = precondition_failed(current, false);
    set_header(&mut response, OUTCOME, state_name(WriteState::NotApplied));
    response
}

pub(super) fn add_value_headers(response: &mut HttpResponse, current: &v1::GetResponse) {
    set_context(response, &current.context, value_count(current) > 0);
    add_info_headers(response, current.info.as_ref());
    if let Some(at_ms) = expires_at_ms(current) {
        set_header(response, "dynamo-expires", &at_ms.to_string());
    }
    if current.deleted_concurrently {
        set_header(response, "dynamo-deleted-concurrently", "true");
    }
}

/// Adds the `Dynamo-Fallbacks-Counted` header if fallback nodes counted towards the request's quorum (a
/// sloppy quorum), and the `Dynamo-Fencing-Token` header if there is a token.
pub(super) fn add_info_headers(response: &mut HttpResponse, info: Option<&v1::ResponseInfo>) {
    if let Some(info) = info.filter(|info| info.fencing_token > 0) {
        set_header(response, "dynamo-fencing-token", &info.fencing_token.to_string());
    }
    if let Some(info) = info.filter(|info| info.fallbacks_counted > 0) {
        set_header(
            response,
            "dynamo-fallbacks-counted",
            &info.fallbacks_counted.to_string(),
        );
    }
}

pub(super) fn set_context(response: &mut HttpResponse, context: &[u8], is_etag: bool) {
    let context = encode_token(context);
    if is_etag {
        set_header(response, "etag", &format!("\"{context}\""));
    }
    if !context.is_empty() {
        set_header(response, CONTEXT, &context);
    }
}

pub(super) fn from_typed(typed: &v1::TypedValue) -> HttpResponse {
    match &typed.value {
        Some(Typed::Register(register)) => raw(&register.value),
        _ => with_body(StatusCode::OK, JSON, super::typed_json::to_line(typed)),
    }
}

fn raw(value: &Bytes) -> HttpResponse {
    let is_text = str::from_utf8(value).is_ok();
    with_body(
        StatusCode::OK,
        if is_text { TEXT } else { "application/octet-stream" },
        value.clone(),
    )
}

/// Returns the earliest expiry among the values, in Unix milliseconds.
fn expires_at_ms(current: &v1::GetResponse) -> Option<u64> {
    let expiries = current.versions.iter().map(|version| version.expires_at_ms);
    expiries
        .chain([current.typed_expires_at_ms])
        .filter(|at_ms| *at_ms > 0)
        .min()
}

pub(super) fn get_response_json(current: &v1::GetResponse) -> Value {
    let plain = current.versions.iter().map(|version| bytes_json(&version.value));
    let values: Vec<Value> = plain.chain(current.typed.iter().map(typed_json)).collect();
    let mut json = json!({"context": encode_token(&current.context)});
    json["values"] = values.into();
    if let Some(at_ms) = expires_at_ms(current) {
        json["expires"] = at_ms.into();
    }
    if current.deleted_concurrently {
        json["deleted_concurrently"] = true.into();
    }
    json
}

pub(super) fn typed_json(typed: &v1::TypedValue) -> Value {
    match &typed.value {
        Some(Typed::Counter(sum)) => (*sum).into(),
        Some(Typed::Set(set)) => set.members.iter().map(|member| bytes_json(member)).collect(),
        Some(Typed::Flag(is_set)) => (*is_set).into(),
        Some(Typed::Register(register)) => bytes_json(&register.value),
        Some(Typed::Map(map)) => map_json(&map.fields),
        None => Value::Null,
    }
}

/// Returns an object with the fields' values. A name with fields of several types gets an object, by type.
pub(super) fn map_json(fields: &[v1::MapField]) -> Value {
    let mut by_name: BTreeMap<_, serde_json::Map<_, _>> = BTreeMap::new();
    for field in fields {
        let type_name = match field.value.as_ref().and_then(|typed| typed.value.as_ref()) {
            Some(Typed::Counter(_)) => "counter",
            Some(Typed::Set(_)) => "set",
            Some(Typed::Flag(_)) => "flag",
            Some(Typed::Register(_)) => "register",
            Some(Typed::Map(_)) => "map",
            None => "unknown",
        };
        let by_type = by_name.entry(String::from_utf8_lossy(&field.name)).or_default();
        by_type.insert(
            type_name.to_owned(),
            field.value.as_ref().map_or_default(typed_json),
        );
    }
    let value = |by_type: serde_json::Map<_, _>| match by_type.len() {
        1 => by_type.into_values().next().unwrap_or_default(),
        _ => by_type.into(),
    };
    by_name
        .into_iter()
        .map(|(name, by_type)| (name, value(by_type)))
        .collect()
}

pub(super) fn bytes_json(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| json!({"base64": STANDARD.encode(bytes)}), Value::from)
}
