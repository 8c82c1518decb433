//! Multiplexes many requests over one long-lived stream. Implements both the client and the server
//! side. Queued requests are batched into one message, and responses may arrive in any order.
//!
//! ```text
//!   client                                                                server
//!   request() ─▶ queued ──(when writable: up to 64 items or 64 KiB)──▶ running concurrently
//!     response ◀─ sent  ◀───────────(batched the same way)──────────── done
//! ```
//!
//! Batching uses no timer, so a single request is sent immediately. The per-message overhead is amortized
//! over all requests that were queued while the previous message was being written. Clients use such streams
//! over gRPC ([`ClientProtocol`]). Nodes use them with each other over dedicated connections
//! ([`PeerProtocol`], [`link`]).
#![warn(missing_docs)]

mod client;

pub mod link;

mod protocol;

mod running;

mod serve;

mod traffic;

pub use client::{Mux, MuxError, OutgoingRequests};
pub use protocol::{ClientProtocol, PeerProtocol, Protocol};
pub use serve::{BackpressureLimits, MuxService, ServerStream, StartedRequest, serve};
pub use traffic::{MessageCounters, Traffic};

/// The maximum number of requests or responses in one message.
pub const MESSAGE_ITEMS_MAX: usize = 64;
/// The maximum size of a batched message. A message with a single request or response may be larger.
pub const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Clients send requests above this size as separate calls, to avoid head-of-line blocking.
pub const REQUEST_BYTES_MAX: usize = 32 << 10;
/// The maximum size of a message that a node accepts from a client.
pub const CLIENT_MESSAGE_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
