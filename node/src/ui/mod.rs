//! The page for people: its files, and the answers to what it asks. `node/page/README.md` is the contract.
//!
//! ```text
//!   browser ─▶ host: may it ask? ─▶ shared ─▶ cluster ─▶ members ─▶ admin::status of every member
//!                                  ├▶ key ─▶ admin::copies, request::locate
//!                                  └▶ trees ─▶ the hash trees of one partition
//! ```

mod cluster;

pub(crate) mod host;

mod json;

mod key;

mod members;

mod shared;

mod trees;

use std::sync::Arc;

use axum::{
    Router,
    body::Bytes,
    extract::{DefaultBodyLimit, Path, Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
    routing::{MethodRouter, get, post},
};
use serde::Serialize;

pub(crate) use self::members::{MemberAnswer, ask};
use self::{host::BrowserHeaders, shared::AnswerCache};
use crate::{
    config::UiMode,
    failure::{Failure, Reason},
    node::Node,
};

/// Bytes of a question: more than the longest key in hexadecimal digits.
const QUESTION_BYTES_MAX: usize = 32 << 10;

/// What every answer says to browsers.
const HEADERS: [(&str, &str); 4] = [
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

/// The page and its questions; nothing if there is to be none.
pub(crate) fn routes(node: &Arc<Node>) -> Router<Arc<Node>> {
    if node.config.ui.mode == UiMode::Off {
        return Router::new();
    }
    let shared = Arc::new(AnswerCache::default());
    let look = move |State(node): State<Arc<Node>>| {
        let shared = Arc::clone(&shared);
        async move { json(&*shared.get(cluster::look(&node)).await) }
    };
    Router::new()
        .route("/", file(HTML, include_str!("../../page/index.html")))
        .route("/page.css", file(CSS, include_str!("../../page/page.css")))
        .route("/page.js", file(SCRIPT, include_str!("../../page/page.js")))
        .route("/ring.js", file(SCRIPT, include_str!("../../page/ring.js")))
        .route("/cluster.js", file(SCRIPT, include_str!("../../page/cluster.js")))
        .route("/ui/v1/cluster", get(look))
        .route("/ui/v1/key", post(find))
        .route("/ui/v1/partition/{partition}", get(compare).post(repair))
        .route_layer(DefaultBodyLimit::max(QUESTION_BYTES_MAX))
        .route_layer(middleware::from_fn_with_state(Arc::clone(node), guard))
}

fn file(kind: &'static str, text: &'static str) -> MethodRouter<Arc<Node>> {
    get(move || async move { ([(header::CONTENT_TYPE, kind)], text) })
}

async fn find(State(node): State<Arc<Node>>, question: Bytes) -> Response {
    match key::find(&node, &question).await {
        Ok(found) => json(&found),
        Err(failure) => refused(failure),
    }
}

async fn compare(State(node): State<Arc<Node>>, Path(partition): Path<u32>) -> Response {
    in_words(trees::compare(&node, partition).await)
}

async fn repair(State(node): State<Arc<Node>>, Path(partition): Path<u32>) -> Response {
    if mode(&node) != UiMode::Write {
        let why = "this page changes nothing: `ui.mode` is not `write`";
        return (StatusCode::FORBIDDEN, why).into_response();
    }
    in_words(trees::repair(&node, partition).await)
}

fn in_words(answer: Result<String, Failure>) -> Response {
    match answer {
        Ok(words) => words.into_response(),
        Err(failure) => refused(failure),
    }
}

fn refused(failure: Failure) -> Response {
    let status = if failure.reason == Reason::InvalidArgument {
        StatusCode::BAD_REQUEST
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, failure.message).into_response()
}

/// What the page shows. Behind TLS not everybody may see values, and this port does not know who asks.
fn mode(node: &Node) -> UiMode {
    match node.config.ui.mode {
        UiMode::Values | UiMode::Write if node.security.is_on() => UiMode::Read,
        mode => mode,
    }
}

fn json(answer: &impl Serialize) -> Response {
    match serde_json::to_vec(answer) {
        Ok(text) => ([(header::CONTENT_TYPE, "application/json")], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Answers this node's own page only, and adds what every answer says.
async fn guard(State(node): State<Arc<Node>>, request: Request, next: Next) -> Response {
    let checked = check(&node, request.headers());
    let mut response = match checked {
        Ok(()) => next.run(request).await,
        Err(why) => (StatusCode::FORBIDDEN, why).into_response(),
    };
    for (name, value) in HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

fn check(node: &Node, headers: &HeaderMap) -> Result<(), String> {
    let said = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let sender = BrowserHeaders {
        host: said("host"),
        origin: said("origin"),
        fetch_site: said("sec-fetch-site"),
    };
    let config = &node.config;
    let hosts = config.ui.hosts.iter().chain([&config.advertise_host]);
    host::check(sender, hosts.map(String::as_str))
}
