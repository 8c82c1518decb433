//! Process lifecycle: draining, shutdown and self-requested restarts.

pub(crate) mod supervisor;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use dynamo_clock as clock;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The lifecycle state of a node's process.
pub(crate) struct Process {
    started_ms: u64,
    /// The start time in Unix seconds.
    pub(crate) started_at_s: u64,
    /// Cancelled when the node starts to drain before shutdown: it reports not ready but still serves
    /// requests.
    draining: CancellationToken,
    /// Cancelled when the node starts to reject new requests.
    stopping: CancellationToken,
    /// Cancelled when the node starts to close client connections, because it is stopping or leaving the
    /// ring.
    clients_closing: CancellationToken,
    /// Cancelled when the last client connection has closed.
    clients_closed: CancellationToken,
    leaving: AtomicBool,
    request_restart: Notify,
    restart_reason: Mutex<String>,
}

impl Process {
    pub(crate) fn new() -> Self {
        Self {
            started_ms: clock::monotonic_ms(),
            started_at_s: clock::wall_ms() / 1000,
            draining: CancellationToken::new(),
            stopping: CancellationToken::new(),
            clients_closing: CancellationToken::new(),
            clients_closed: CancellationToken::new(),
            leaving: AtomicBool::new(false),
            request_restart: Notify::new(),
            restart_reason: Mutex::default(),
        }
    }

    pub(crate) fn uptime_s(&self) -> u64 {
        (clock::monotonic_ms() - self.started_ms) / 1000
    }

    /// Marks the node as not ready, so that clients are routed elsewhere. Requests that still arrive are
    /// served.
    pub(crate) fn drain(&self) {
        self.draining.cancel();
    }

    /// Returns a token that is cancelled when the node starts to drain.
    pub(crate) fn draining(&self) -> CancellationToken {
        self.draining.clone()
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.is_cancelled()
    }

    /// Starts to close all connections. Requests that arrive before a client has noticed are still served.
    pub(crate) fn stop(&self) {
        self.drain();
        self.stopping.cancel();
        self.clients_closing.cancel();
    }

    /// Sets whether the node is about to leave the ring. A leaving node reports not ready.
    pub(crate) fn set_leaving(&self, leaving: bool) {
        self.leaving.store(leaving, Relaxed);
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.load(Relaxed)
    }

    /// Starts to close client connections. The rest of the node keeps running.
    pub(crate) fn close_clients(&self) {
        self.clients_closing.cancel();
    }

    /// Returns a token that is cancelled when the node starts to close client connections.
    pub(crate) fn clients_closing(&self) -> CancellationToken {
        self.clients_closing.clone()
    }

    /// Returns the token that the server cancels when the last client connection has closed.
    pub(crate) fn clients_closed(&self) -> CancellationToken {
        self.clients_closed.clone()
    }

    /// Returns a token that is cancelled when the node starts to close all connections.
    pub(crate) fn stopping(&self) -> CancellationToken {
        self.stopping.clone()
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    /// Requests that the process exit, so that its supervisor restarts it.
    pub(crate) fn request_restart(&self, reason: &str) {
        reason.clone_into(&mut self.restart_reason.lock());
        self.request_restart.notify_one();
    }

    /// Waits until [`Self::request_restart`] is called, and returns the reason.
    pub(crate) async fn wait_for_restart_request(&self) -> String {
        self.request_restart.notified().await;
        self.restart_reason.lock().clone()
    }
}
