//! What a node knows about a request's other attempts from the way it arrived. A client that hedges sends a
//! second attempt while the first is still running (`docs/adr/0036-clients-route-and-hedge.md`).

use std::time::Duration;

use tokio::time::Instant;

/// How a request has reached this node. The default is a request without a send time, such as a unary call.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Arrival {
    /// The time from which the client may have started another attempt.
    overtaken_at: Option<Instant>,
    is_hedged: bool,
}

impl Arrival {
    /// Describes a request that has just arrived, `delay` later than an undelayed one. Its client hedges it
    /// after `hedge_after`, or else retries it after `timeout`.
    pub(crate) fn new(delay: Duration, hedge_after: Option<Duration>, timeout: Duration) -> Self {
        Self {
            overtaken_at: Some(Instant::now() + hedge_after.unwrap_or(timeout).saturating_sub(delay)),
            is_hedged: hedge_after.is_some(),
        }
    }

    /// Returns true if the client may have started another attempt by now.
    pub(in crate::coordinator) fn may_be_overtaken(self) -> bool {
        self.overtaken_at.is_some_and(|at| at <= Instant::now())
    }

    /// Returns true if the client may start another attempt without abandoning this one.
    pub(in crate::coordinator) fn is_hedged(self) -> bool {
        self.is_hedged
    }

    /// Returns true if the client routes by the ring, and so avoids primaries that it finds slow.
    pub(in crate::coordinator) fn is_routed(self) -> bool {
        self.overtaken_at.is_some()
    }

    /// Returns this arrival, but unless it is hedged, allows for a retry from `duration` after now.
    pub(in crate::coordinator) fn with_retry_after(self, duration: Duration) -> Self {
        if self.is_hedged {
            return self;
        }
        let at = Instant::now() + duration;
        Self {
            overtaken_at: Some(self.overtaken_at.map_or(at, |own| own.min(at))),
            ..self
        }
    }
}
