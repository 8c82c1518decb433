//! An in-memory API server with get, list, watch, create, server-side apply, merge patch and delete for the
//! kinds that the operator uses. A test in `operator/tests/api_server` checks that it responds like the real
//! server.
//!
//! It has no schema validation, no authorization, and no defaulting except for DynamoClusters. Unsupported
//! requests panic.

use std::{
    convert::Infallible,
    future::ready,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::UnsyncBoxBody};
use kube::client::Body;
use serde_json::{Value, json};
use tokio::sync::watch;
use tower::{BoxError, Service};

mod fields;
mod kinds;
mod pods;
mod request;
mod store;

pub(crate) use fields::merge;
use request::{ApiRequest, Verb};
pub use store::ApiError;
use store::Store;

/// The pod annotation that holds the container's simulated log.
pub const LOG: &str = "simulated/log";
/// The request header that makes a read stale by the given number of versions.
pub const STALENESS_HEADER: &str = "x-versions-old";
type ResponseBody = UnsyncBoxBody<Bytes, Infallible>;
type DropFilter = Arc<dyn Fn(usize) -> bool + Send + Sync>;

/// The simulated API server. Clones share its storage.
#[derive(Clone)]
pub struct ApiServer {
    store: Arc<Mutex<Store>>,
    /// The latest resource version. Watches wait for it to change.
    newest: Arc<watch::Sender<u64>>,
    /// Number of watch events generated, including dropped ones.
    event_count: Arc<AtomicUsize>,
    should_drop: Option<DropFilter>,
}

impl Default for ApiServer {
    fn default() -> Self {
        Self::with_store(Store::default())
    }
}

impl ApiServer {
    fn with_store(store: Store) -> Self {
        Self {
            newest: Arc::new(watch::Sender::new(store.version())),
            store: Arc::new(Mutex::new(store)),
            event_count: Arc::default(),
            should_drop: None,
        }
    }

    /// Returns a handle to the same server that drops the watch events for which `should_drop` returns
    /// true. Events are numbered from 0 across all of the handle's watches.
    #[must_use]
    pub fn dropping_events(&self, should_drop: impl Fn(usize) -> bool + Send + Sync + 'static) -> Self {
        Self {
            event_count: Arc::default(),
            should_drop: Some(Arc::new(should_drop)),
            ..self.clone()
        }
    }

    /// Returns the number of events generated for this handle's watches, including dropped ones.
    pub fn event_count(&self) -> usize {
        self.event_count.load(Ordering::Relaxed)
    }

    /// Returns an independent copy of the server and its state.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self::with_store(self.store.lock().unwrap().clone())
    }

    /// Replaces the keys that sign service account tokens. `keys` are key IDs.
    pub fn set_token_keys(&self, keys: &[&str]) {
        let keys = keys
            .iter()
            .map(|key| json!({"kid": key, "kty": "RSA", "alg": "RS256", "n": key, "e": "AQAB"}));
        self.store.lock().unwrap().token_keys = keys.collect();
    }

    /// Sets the quota for the number of StatefulSets. Only dry runs are checked against it.
    pub fn set_stateful_set_quota(&self, quota: Option<usize>) {
        self.store.lock().unwrap().stateful_set_quota = quota;
    }

    /// Discards the write history, so that stale reads cannot return any earlier state.
    pub fn clear_history(&self) {
        self.store.lock().unwrap().clear_history();
    }

    /// Returns the current resource version, which is the total number of writes.
    pub fn version(&self) -> u64 {
        self.store.lock().unwrap().version()
    }

    fn handle(&self, request: &ApiRequest) -> Response<ResponseBody> {
        let mut store = self.store.lock().unwrap();
        let result = match &request.verb {
            Verb::Get { staleness } => store.get(&request.key(), *staleness),
            Verb::List {
                labels,
                fields,
                staleness,
            } => Ok(store.list(request.kind, &request.namespace, labels, fields, *staleness)),
            Verb::Watch { labels, since } => {
                let stream = self.watch(request, labels.clone(), *since);
                return response(200, stream);
            }
            Verb::Create(object) => store.create(request.kind, &request.namespace, object.clone()),
            Verb::Replace(object) => store.replace(&request.key(), object),
            Verb::DryRun(object) => store
                .check_quota(request.kind)
                .and_then(|()| pods::dry_run(object)),
            Verb::Apply { manager, object } => store.apply(&request.key(), request.status, manager, object),
            Verb::Merge(patch) => store.merge(&request.key(), request.status, patch),
            Verb::Delete(options) => store.delete(&request.key(), options),
            Verb::Evict(eviction) => store.evict(&request.key(), eviction),
            Verb::Resize(patch) => store.resize(&request.key(), patch),
            Verb::Log => store.log(&request.key()),
        };
        self.newest.send_if_modified(|newest| {
            let changed = *newest != store.version();
            *newest = store.version();
            changed
        });
        drop(store);
        match result {
            Ok(text) => response(200, full_body(text)),
            Err(error) => response(error.code, full_body(error.status())),
        }
    }

    /// Streams the events of a kind after the version `since`, until the client disconnects.
    fn watch(&self, request: &ApiRequest, labels: Vec<(String, String)>, since: u64) -> ResponseBody {
        let (store, kind, namespace) = (self.store.clone(), request.kind, request.namespace.clone());
        let newest = self.newest.subscribe();
        let events = stream::unfold((newest, since), move |(mut newest, since)| {
            let (store, namespace, labels) = (store.clone(), namespace.clone(), labels.clone());
            async move {
                loop {
                    let now = *newest.borrow_and_update();
                    let events = store
                        .lock()
                        .unwrap()
                        .events(kind, &namespace, &labels, since, now);
                    if !events.is_empty() {
                        return Some((stream::iter(events), (newest, now)));
                    }
                    newest.changed().await.ok()?;
                }
            }
        });
        let (event_count, should_drop) = (self.event_count.clone(), self.should_drop.clone());
        let delivered = events.flatten().filter(move |_| {
            let number = event_count.fetch_add(1, Ordering::Relaxed);
            ready(
                !should_drop
                    .as_ref()
                    .is_some_and(|should_drop| should_drop(number)),
            )
        });
        let lines = delivered.map(|event: Value| {
            let mut line = serde_json::to_vec(&event).unwrap();
            line.push(b'\n');
            Ok(Frame::data(Bytes::from(line)))
        });
        StreamBody::new(lines).boxed_unsync()
    }
}

fn full_body(text: String) -> ResponseBody {
    Full::new(Bytes::from(text)).boxed_unsync()
}

fn response(code: u16, body: ResponseBody) -> Response<ResponseBody> {
    let response = Response::builder().status(code);
    response
        .header("content-type", "application/json")
        .body(body)
        .unwrap()
}

impl Service<Request<Body>> for ApiServer {
    type Response = Response<ResponseBody>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let server = self.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect_bytes().await?;
            // Let other tasks interleave between one client's requests.
            tokio::task::yield_now().await;
            if let Some(text) = server.store.lock().unwrap().serve_oidc(head.uri.path()) {
                return Ok(response(200, full_body(text)));
            }
            Ok(server.handle(&ApiRequest::parse(&head, &body)))
        }
        .boxed()
    }
}
