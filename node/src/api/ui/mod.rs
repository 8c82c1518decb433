//! The web page: its static files and its JSON API. `node/ui/README.md` specifies the API.
//!
//! ```text
//!   browser ─▶ host (origin check) ─▶ cache ─▶ cluster ─▶ admin::status of every member
//!                                  ├▶ cache ─▶ top ─▶ admin::diagnostics::top
//!                                  ├▶ buckets ─▶ coordinator::list::count
//!                                  ├▶ key ─▶ request ─▶ the replicas, coordinator::locate
//!                                  └▶ trees ─▶ the Merkle trees of one partition
//! ```

mod buckets;

mod cluster;

pub(crate) mod host;

mod json;

mod key;

mod cache;

mod text;

mod top;

mod trees;

pub(crate) mod usage;

use std::sync::Arc;

use axum::{
    Router,
    body::Bytes,
    extract::{DefaultBodyLimit, Path, Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
    routing::{MethodRouter, get, post},
};
use serde::Serialize;

use self::{buckets::BucketCounter, cache::ResponseCache, host::BrowserHeaders};
use crate::{
    api::Api,
    config::{Config, UiMode},
    failure::{Failure, Reason},
};

/// The size limit of a request body. The longest key fits in hexadecimal.
const BODY_BYTES_MAX: usize = 32 << 10;

/// Security headers of every response.
pub(super) const HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
];

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Returns the routes of the page and its API, or no routes if `ui.mode` is `off`.
pub(crate) fn routes(api: &Arc<Api>) -> Router<Arc<Api>> {
    if api.config.ui.mode == UiMode::Off {
        return Router::new();
    }
    let cache = Arc::new(ResponseCache::default());
    let get_cluster = move |State(api): State<Arc<Api>>| {
        let cache = Arc::clone(&cache);
        async move { json(&*cache.get(cluster::collect(&api)).await) }
    };
    let top_cache = Arc::new(ResponseCache::default());
    let get_top = move |State(api): State<Arc<Api>>| {
        let cache = Arc::clone(&top_cache);
        async move { json(&*cache.get(top::collect(&api)).await) }
    };
    let counter = Arc::new(BucketCounter::default());
    let buckets = move |State(api): State<Arc<Api>>, method: Method| {
        std::future::ready(list_buckets(&api, &counter, method == Method::POST))
    };
    Router::new()
        .route("/", file(HTML, include_str!("../../../ui/index.html")))
        .route("/page.css", file(CSS, include_str!("../../../ui/page.css")))
        .route("/page.js", file(SCRIPT, include_str!("../../../ui/page.js")))
        .route("/ring.js", file(SCRIPT, include_str!("../../../ui/ring.js")))
        .route(
            "/cluster.js",
            file(SCRIPT, include_str!("../../../ui/cluster.js")),
        )
        .route("/dom.js", file(SCRIPT, include_str!("../../../ui/dom.js")))
        .route(
            "/traffic.js",
            file(SCRIPT, include_str!("../../../ui/traffic.js")),
        )
        .route(
            "/buckets.js",
            file(SCRIPT, include_str!("../../../ui/buckets.js")),
        )
        .route("/lookup.js", file(SCRIPT, include_str!("../../../ui/lookup.js")))
        .route(
            "/regions.js",
            file(SCRIPT, include_str!("../../../ui/regions.js")),
        )
        .route("/top.js", file(SCRIPT, include_str!("../../../ui/top.js")))
        .route("/ui/v1/cluster", get(get_cluster))
        .route("/ui/v1/top", get(get_top))
        .route("/ui/v1/buckets", get(buckets.clone()).post(buckets))
        .route("/ui/v1/key", post(find))
        .route("/ui/v1/partition/{partition}", get(compare).post(repair))
        .route_layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .route_layer(middleware::from_fn_with_state(Arc::clone(api), guard))
}

fn file(content_type: &'static str, text: &'static str) -> MethodRouter<Arc<Api>> {
    get(move || async move { ([(header::CONTENT_TYPE, content_type)], text) })
}

/// Lists the buckets. Returns 403 if TLS is on: bucket names and sizes then require a grant, and this port
/// does not authenticate callers.
fn list_buckets(api: &Api, counter: &Arc<BucketCounter>, start_count: bool) -> Response {
    if api.security.is_enabled() {
        let message = "the page does not list buckets while TLS is on; use `dynamoctl bucket list`, or \
                       /ui/usage/ on the client port";
        return (StatusCode::FORBIDDEN, message).into_response();
    }
    if start_count && let Err(failure) = counter.request_count(&api.replica) {
        return error_response(failure);
    }
    counter
        .list(&api.replica)
        .map_or_else(error_response, |buckets| json(&buckets))
}

async fn find(State(api): State<Arc<Api>>, body: Bytes) -> Response {
    match key::find(&api, &body).await {
        Ok(replicas) => json(&replicas),
        Err(failure) => error_response(failure),
    }
}

async fn compare(State(api): State<Arc<Api>>, Path(partition): Path<u32>) -> Response {
    text_response(trees::compare(&api.replica, partition).await)
}

async fn repair(State(api): State<Arc<Api>>, Path(partition): Path<u32>) -> Response {
    if mode(&api) != UiMode::Write {
        let message =
            "cannot start a repair from the page: it requires `ui.mode` to be `write` and TLS to be off";
        return (StatusCode::FORBIDDEN, message).into_response();
    }
    text_response(trees::repair(&api.maintenance, partition).await)
}

fn text_response(result: Result<String, Failure>) -> Response {
    match result {
        Ok(text) => text.into_response(),
        Err(failure) => error_response(failure),
    }
}

fn error_response(failure: Failure) -> Response {
    let status = match failure.reason {
        Reason::InvalidArgument => StatusCode::BAD_REQUEST,
        Reason::Overloaded => StatusCode::TOO_MANY_REQUESTS,
        Reason::NoIdentity | Reason::TlsRequired => {
            let message = "this page has no login, and anonymous plaintext callers may not read the bucket; \
                           use `dynamoctl locate`";
            return (StatusCode::FORBIDDEN, message).into_response();
        }
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, failure.message).into_response()
}

/// Returns the web UI's effective access level. With TLS it is at most `read`, which hides values: they
/// require a grant, and this port does not authenticate callers.
fn mode(api: &Api) -> UiMode {
    match api.config.ui.mode {
        UiMode::Values | UiMode::Write if api.security.is_enabled() => UiMode::Read,
        mode => mode,
    }
}

fn json(body: &impl Serialize) -> Response {
    match serde_json::to_vec(body) {
        Ok(text) => ([(header::CONTENT_TYPE, "application/json")], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Rejects requests from other origins, and adds the security headers to every response.
async fn guard(State(api): State<Arc<Api>>, request: Request, next: Next) -> Response {
    let result = check(&api.config, request.headers());
    let mut response = match result {
        Ok(()) => next.run(request).await,
        Err(message) => (StatusCode::FORBIDDEN, message).into_response(),
    };
    for (name, value) in HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

fn check(config: &Config, headers: &HeaderMap) -> Result<(), String> {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let sender = BrowserHeaders {
        host: header("host"),
        origin: header("origin"),
        fetch_site: header("sec-fetch-site"),
    };
    let hosts = config.ui.hosts.iter().chain([&config.advertise_host]);
    host::check(sender, hosts.map(String::as_str))
}
