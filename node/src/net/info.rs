//! Per-connection state that is available to request handlers.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::Context,
};

use futures::task::AtomicWaker;
use tonic::{
    Request,
    codegen::http::{self, Extensions},
};

use super::reset::CloseDelimited;
use crate::security::{RemoteEnd, Requester};

/// A handle to the connection on which a request arrived.
#[derive(Clone, Default)]
pub(crate) struct ConnectionInfo {
    /// The TLS state and certificates of the connection's remote end. `None` if security is disabled.
    pub(crate) remote: Option<Arc<RemoteEnd>>,
    ip: Option<IpAddr>,
    shared: Arc<SharedState>,
}

/// State that a connection shares with its request handlers, so that they can abort the connection or make it
/// close with a TCP reset.
#[derive(Default)]
struct SharedState {
    is_aborted: AtomicBool,
    waker: AtomicWaker,
    close_delimited: CloseDelimited,
}

impl ConnectionInfo {
    pub(super) fn new(ip: IpAddr, remote: Option<Arc<RemoteEnd>>) -> Self {
        Self {
            remote,
            ip: Some(ip),
            shared: Arc::default(),
        }
    }

    pub(crate) fn from_extensions(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    /// Closes the connection. This is the only way to end a stream whose client has stopped reading.
    pub(crate) fn abort(&self) {
        self.shared.is_aborted.store(true, SeqCst);
        self.shared.waker.wake();
    }

    pub(crate) fn close_delimited(&self) -> &CloseDelimited {
        &self.shared.close_delimited
    }

    /// Returns true if [`Self::abort`] was called to close the connection. Otherwise registers the current
    /// task to be woken when that happens.
    pub(super) fn is_aborted(&self, context: &Context<'_>) -> bool {
        self.shared.waker.register(context.waker());
        self.shared.is_aborted.load(SeqCst)
    }
}

impl Requester {
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        Self::from_parts(request.extensions(), request.metadata().as_ref())
    }

    /// Extracts the credentials from an HTTP request that tonic has not decoded yet.
    pub(crate) fn from_http<T>(request: &http::Request<T>) -> Self {
        Self::from_parts(request.extensions(), request.headers())
    }

    pub(crate) fn from_parts(extensions: &Extensions, headers: &http::HeaderMap) -> Self {
        let connection = extensions.get::<ConnectionInfo>();
        let remote = connection.and_then(|connection| connection.remote.clone());
        Self::new(remote, connection.and_then(|connection| connection.ip), headers)
    }
}
