//! An in-memory S3 bucket with the operations that backups use. Tests can inject error responses.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::State,
    http::{HeaderMap, Method, Response, StatusCode, Uri},
};

/// A request to the bucket.
pub(crate) struct S3Request<'a> {
    /// The request's index, from 0.
    pub(crate) index: u32,
    pub(crate) method: &'a Method,
    pub(crate) path: &'a str,
    pub(crate) query: &'a str,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) body: &'a [u8],
    /// Whether an object exists at this path.
    pub(crate) object_exists: bool,
}

/// An injected response: HTTP status and body.
pub(crate) type InjectedResponse = (u16, &'static str);

type Injector = Arc<dyn Fn(&S3Request<'_>) -> Option<InjectedResponse> + Send + Sync>;

pub(crate) struct Bucket {
    pub(crate) endpoint: String,
    pub(crate) requests: Arc<AtomicU32>,
}

#[derive(Clone)]
struct ServerState {
    objects: Arc<Mutex<BTreeMap<String, Bytes>>>,
    requests: Arc<AtomicU32>,
    inject: Injector,
}

pub(crate) async fn start(
    inject: impl Fn(&S3Request<'_>) -> Option<InjectedResponse> + Send + Sync + 'static,
) -> Bucket {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let state = ServerState {
        objects: Arc::default(),
        requests: Arc::default(),
        inject: Arc::new(inject),
    };
    let requests = Arc::clone(&state.requests);
    let router = Router::new()
        .fallback(handle)
        .layer(axum::extract::DefaultBodyLimit::disable())
        .with_state(state);
    tokio::spawn(async move { axum::serve(listener, router).await });
    Bucket { endpoint, requests }
}

async fn handle(
    State(state): State<ServerState>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response<Body> {
    let reply = |status: StatusCode, body: Bytes| {
        let response = Response::builder().status(status).header("ETag", "\"x\"");
        response.body(Body::from(body)).unwrap()
    };
    let mut objects = state.objects.lock().unwrap();
    let path = uri.path().to_owned();
    let request = S3Request {
        index: state.requests.fetch_add(1, Ordering::Relaxed),
        method: &method,
        path: &path,
        query: uri.query().unwrap_or_default(),
        headers: &headers,
        body: &body,
        object_exists: objects.contains_key(&path),
    };
    if let Some((status, injected_body)) = (state.inject)(&request) {
        return reply(StatusCode::from_u16(status).unwrap(), injected_body.into());
    }
    match method {
        Method::PUT => {
            objects.insert(path, body);
            reply(StatusCode::OK, Bytes::new())
        }
        Method::DELETE => {
            objects.remove(&path);
            reply(StatusCode::NO_CONTENT, Bytes::new())
        }
        _ if uri.query().is_some_and(|query| query.contains("list-type=2")) => {
            let query = uri.query().unwrap().replace("%2F", "/");
            let prefix = query.split('&').find_map(|part| part.strip_prefix("prefix="));
            let prefix = format!("{}/{}", path.trim_end_matches('/'), prefix.unwrap_or_default());
            reply(StatusCode::OK, list(&objects, &path, &prefix).into())
        }
        _ => match objects.get(&path) {
            None => reply(StatusCode::NOT_FOUND, Bytes::new()),
            Some(object) => {
                let range = headers
                    .get("range")
                    .and_then(|range| range.to_str().ok()?.strip_prefix("bytes="));
                let Some((first, last)) = range.and_then(|range| range.split_once('-')) else {
                    return reply(StatusCode::OK, object.clone());
                };
                let (first, last): (usize, usize) = (first.parse().unwrap(), last.parse().unwrap());
                let mut part = reply(StatusCode::PARTIAL_CONTENT, object.slice(first..=last));
                let range = format!("bytes {first}-{last}/{}", object.len());
                part.headers_mut().insert("content-range", range.parse().unwrap());
                part
            }
        },
    }
}

fn list(objects: &BTreeMap<String, Bytes>, bucket: &str, prefix: &str) -> String {
    let bucket = format!("{}/", bucket.trim_end_matches('/'));
    let matching = objects.iter().filter(|(path, _)| path.starts_with(prefix));
    let matching = matching.map(|(path, object)| {
        let (key, size, now) = (&path[bucket.len()..], object.len(), jiff::Timestamp::now());
        format!("<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{now}</LastModified></Contents>")
    });
    format!(
        "<ListBucketResult>{}</ListBucketResult>",
        matching.collect::<String>()
    )
}
