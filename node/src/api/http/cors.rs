//! Cross-origin resource sharing for the origins in `cors.allowedOrigins`:
//! <https://fetch.spec.whatwg.org/#http-cors-protocol>.

use tonic::codegen::http::{HeaderValue, Method, StatusCode, header, request::Parts};

use super::response::{self, HttpResponse, METHODS};
use crate::config::CorsConfig;

/// The response headers that scripts may read, in addition to those that CORS always exposes.
const EXPOSED_HEADERS: &str = "etag, dynamo-context, dynamo-expires, dynamo-deleted-concurrently, \
                               dynamo-after, dynamo-reason, dynamo-outcome, dynamo-bucket-ttl, \
                               dynamo-fallbacks-counted, dynamo-fencing-token, retry-after, www-authenticate";
/// How long a browser may cache a preflight response, in seconds.
const PREFLIGHT_MAX_AGE_S: &str = "600";

/// Returns the request's `Origin` if the configuration lists it.
pub(super) fn allowed_origin<'a>(config: &CorsConfig, head: &'a Parts) -> Option<&'a HeaderValue> {
    let origin = head.headers.get(header::ORIGIN)?;
    config.allows(origin.to_str().ok()?).then_some(origin)
}

/// Returns the response to a preflight request from an allowed origin, or `None` for any other request.
///
/// Browsers send preflights without credentials, so only the actual request is authorized. The path is not
/// checked either: a page can read the error of an actual request, but not that of a preflight.
pub(super) fn preflight(config: &CorsConfig, head: &Parts) -> Option<HttpResponse> {
    if head.method != Method::OPTIONS || !head.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD) {
        return None;
    }
    allowed_origin(config, head)?;
    let mut response = response::empty(StatusCode::NO_CONTENT);
    response::set_header(&mut response, "access-control-allow-methods", METHODS);
    response::set_header(&mut response, "access-control-max-age", PREFLIGHT_MAX_AGE_S);
    response::set_header(&mut response, "vary", "access-control-request-headers");
    // The origin is trusted, so its pages may also send headers that the node ignores.
    for names in head.headers.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        response
            .headers_mut()
            .append(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    Some(response)
}

/// Adds the CORS headers to any response, including errors. Does nothing if no origin is configured.
pub(super) fn add_headers(config: &CorsConfig, head: &Parts, response: &mut HttpResponse) {
    if config.allowed_origins.is_empty() {
        return;
    }
    response
        .headers_mut()
        .append(header::VARY, HeaderValue::from_static("origin"));
    if let Some(origin) = allowed_origin(config, head) {
        response
            .headers_mut()
            .insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        // An `EventSource` cannot send a token. It can only use a client certificate or a proxy's cookie.
        response::set_header(response, "access-control-allow-credentials", "true");
        response::set_header(response, "access-control-expose-headers", EXPOSED_HEADERS);
    }
}
