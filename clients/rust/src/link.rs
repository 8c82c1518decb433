//! The connection to one node, and its multiplexed stream.
//!
//! A stream is *ready* once a `get_ring` request on it, the handshake, has succeeded. Only a ready stream
//! carries all kinds of single-key requests and detects delayed writes, which hedged writes depend on.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use dynamo_mux::{ClientProtocol, Mux, MuxError};
use dynamo_proto::v1::{self, request::Request as WireRequest, response::Response as WireResponse};
use futures::{FutureExt as _, StreamExt as _};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};
use tonic::Code;

use crate::{config::TraceSource, stub::GrpcClient};

/// The timeout of a handshake, and the time from its start until a failed one is repeated.
const HANDSHAKE_INTERVAL_MS: u32 = 1000;

/// The channel and the multiplexed stream to one node.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) grpc: GrpcClient,
    pub(crate) traces: TraceSource,
    mux: Mux<ClientProtocol>,
    /// `Serve` was UNIMPLEMENTED, as behind a proxy that passes only unary calls. Every request is then unary.
    is_unary_only: AtomicBool,
    /// The origin of the link's clock.
    created_at: Instant,
    /// The `known_epoch` of handshakes. `None` if the client is not ring-aware, and sends no handshakes.
    ring_epoch: Option<u64>,
    handshake: Arc<Handshake>,
}

/// The handshake state of a link's current stream.
#[derive(Debug, Default)]
struct Handshake {
    has_succeeded: AtomicBool,
    /// The earliest time of the next handshake, on the link's clock.
    due_ms: AtomicU64,
}

/// Updates the handshake state from the responses of one stream, and resets it when that stream ends.
struct HandshakeObserver(Arc<Handshake>);

impl Link {
    pub(crate) fn new(grpc: GrpcClient, traces: TraceSource, ring_epoch: Option<u64>) -> Self {
        Self {
            grpc,
            traces,
            mux: Mux::new(Arc::default()),
            is_unary_only: AtomicBool::new(false),
            created_at: Instant::now(),
            ring_epoch,
            handshake: Arc::default(),
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.handshake.has_succeeded.load(Ordering::Relaxed)
    }

    pub(crate) fn is_unary_only(&self) -> bool {
        self.is_unary_only.load(Ordering::Relaxed)
    }

    /// Queues a handshake, unless the stream is ready or the last handshake was too recent. Returns the task
    /// that waits for the response.
    pub(crate) fn start_handshake(self: &Arc<Self>) -> Option<JoinHandle<()>> {
        if self.is_ready() || self.is_unary_only() {
            return None;
        }
        let (known_epoch, now_ms) = (self.ring_epoch?, self.now_ms());
        let postpone = |due_ms| (due_ms <= now_ms).then_some(now_ms + u64::from(HANDSHAKE_INTERVAL_MS));
        let due_ms = &self.handshake.due_ms;
        due_ms
            .try_update(Ordering::Relaxed, Ordering::Relaxed, postpone)
            .ok()?;
        let mut handshake = Box::pin(Arc::clone(self).run_handshake(known_epoch));
        // The first poll queues the handshake ahead of the caller's request.
        let is_pending = handshake.as_mut().now_or_never().is_none();
        is_pending.then(|| tokio::spawn(handshake))
    }

    async fn run_handshake(self: Arc<Self>, known_epoch: u64) {
        let request = self.request(v1::Request {
            timeout_ms: HANDSHAKE_INTERVAL_MS,
            sent_at_ms: self.now_ms(),
            request: Some(WireRequest::GetRing(v1::GetRingRequest {
                known_epoch,
                with_primaries: false,
            })),
            ..v1::Request::default()
        });
        // `HandshakeObserver` records a success.
        let _ = timeout(Duration::from_millis(HANDSHAKE_INTERVAL_MS.into()), request).await;
    }

    /// Sends a request on the stream, which is opened if necessary. Sets the request's id.
    pub(crate) async fn request(&self, request: v1::Request) -> Result<Option<WireResponse>, MuxError> {
        let open = |outgoing| {
            let (mut grpc, handshake) = (self.grpc.clone(), Arc::clone(&self.handshake));
            async move {
                let incoming = grpc.serve(outgoing).await?.into_inner();
                let observer = HandshakeObserver(handshake);
                Ok(incoming.inspect(move |message| observer.on_message(message.as_ref().ok())))
            }
        };
        let result = self.mux.request((), request, open).await;
        if let Err(MuxError::Sent(status) | MuxError::Unsent(status)) = &result
            && status.code() == Code::Unimplemented
        {
            self.is_unary_only.store(true, Ordering::Relaxed);
        }
        Ok(result?.response)
    }

    /// Returns the time on the link's clock, which starts at 1.
    pub(crate) fn now_ms(&self) -> u64 {
        self.created_at.elapsed().as_millis() as u64 + 1
    }
}

impl HandshakeObserver {
    fn on_message(&self, message: Option<&v1::Responses>) {
        let is_handshake =
            |response: &v1::Response| matches!(response.response, Some(WireResponse::GetRing(_)));
        if message.is_some_and(|message| message.responses.iter().any(is_handshake)) {
            self.0.has_succeeded.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for HandshakeObserver {
    fn drop(&mut self) {
        if self.0.has_succeeded.swap(false, Ordering::Relaxed) {
            self.0.due_ms.store(0, Ordering::Relaxed);
        }
    }
}
