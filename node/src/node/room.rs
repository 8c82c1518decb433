//! How many requests of clients a node serves at a time.

use std::sync::Arc;

use dynamo_core::overload::Overload;
use parking_lot::Mutex;

use crate::{clock, config::Config};

/// Requests should take this part of what one call to a peer may take, in the mean: those above it are then still in time.
const PATIENCE_PARTS: u64 = 4;

/// Room for requests. It shrinks while they take too long.
pub(crate) struct RequestLimiter(Arc<Mutex<Overload>>);

/// Room for one request, held while it is served; it goes back when this value goes.
pub(crate) struct Permit {
    room: Arc<Mutex<Overload>>,
    /// None: the client decides how long it takes.
    began_ms: Option<u64>,
}

impl RequestLimiter {
    pub(super) fn new(config: &Config) -> Self {
        let overload = Overload::new(
            config.limits.requests_in_flight_max as u64,
            config.limits.peer_timeout_ms / PATIENCE_PARTS,
            clock::monotonic_ms(),
        );
        Self(Arc::new(Mutex::new(overload)))
    }

    /// Room for one request; or how many there are if all of it is taken.
    pub(super) fn take(&self) -> Result<Permit, u64> {
        let mut room = self.0.lock();
        if !room.begin() {
            return Err(room.bound());
        }
        Ok(Permit {
            room: Arc::clone(&self.0),
            began_ms: Some(clock::monotonic_ms()),
        })
    }

    /// Requests in flight, and how many there may be.
    pub(super) fn taken(&self) -> (u64, u64) {
        let room = self.0.lock();
        (room.in_flight(), room.bound())
    }
}

impl Permit {
    /// For a stream, which its client reads as slowly as it likes.
    pub(crate) fn untimed(mut self) -> Self {
        self.began_ms = None;
        self
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let now_ms = clock::monotonic_ms();
        let took_ms = self.began_ms.map(|began_ms| now_ms.saturating_sub(began_ms));
        self.room.lock().end(took_ms, now_ms);
    }
}
