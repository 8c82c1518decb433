//! How the process of a node ends: at an administrator's request, or to restart.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::clock;

/// The process of one node.
pub(crate) struct Process {
    started_ms: u64,
    /// Cancelled once the node is about to stop.
    draining: CancellationToken,
    /// Cancelled once it refuses new requests.
    stopping: CancellationToken,
    /// Cancelled once it ends its connections with clients: it stops, or leaves the ring.
    clients_closing: CancellationToken,
    /// Cancelled once the last of them has ended.
    clients_closed: CancellationToken,
    leaving: AtomicBool,
    end: Notify,
    end_reason: Mutex<String>,
}

impl Process {
    pub(super) fn new() -> Self {
        Self {
            started_ms: clock::monotonic_ms(),
            draining: CancellationToken::new(),
            stopping: CancellationToken::new(),
            clients_closing: CancellationToken::new(),
            clients_closed: CancellationToken::new(),
            leaving: AtomicBool::new(false),
            end: Notify::new(),
            end_reason: Mutex::default(),
        }
    }

    pub(crate) fn uptime_s(&self) -> u64 {
        (clock::monotonic_ms() - self.started_ms) / 1000
    }

    /// The node is not ready any more, so that clients are sent to others. It still serves those that come.
    pub(crate) fn drain(&self) {
        self.draining.cancel();
    }

    /// Cancelled once the node drains.
    pub(crate) fn draining(&self) -> CancellationToken {
        self.draining.clone()
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.is_cancelled()
    }

    /// The node ends its connections from now on. What arrives on them before their clients know is served.
    pub(crate) fn stop(&self) {
        self.drain();
        self.stopping.cancel();
        self.clients_closing.cancel();
    }

    /// Whether the node is about to leave the ring, and so is not ready.
    pub(crate) fn set_leaving(&self, leaving: bool) {
        self.leaving.store(leaving, Relaxed);
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.load(Relaxed)
    }

    /// The node ends its connections with clients from now on, and goes on otherwise.
    pub(crate) fn close_clients(&self) {
        self.clients_closing.cancel();
    }

    /// Cancelled once the node ends its connections with clients.
    pub(crate) fn clients_closing(&self) -> CancellationToken {
        self.clients_closing.clone()
    }

    /// To be cancelled once the node has no connection with a client any more.
    pub(crate) fn clients_closed(&self) -> CancellationToken {
        self.clients_closed.clone()
    }

    /// Cancelled once the node ends its connections.
    pub(crate) fn stopping(&self) -> CancellationToken {
        self.stopping.clone()
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    /// Has the process end. Its supervisor starts the next one.
    pub(crate) fn end(&self, reason: &str) {
        reason.clone_into(&mut self.end_reason.lock());
        self.end.notify_one();
    }

    /// Completes when the process must end, so that it can be restarted.
    pub(crate) async fn must_end(&self) -> String {
        self.end.notified().await;
        self.end_reason.lock().clone()
    }
}
