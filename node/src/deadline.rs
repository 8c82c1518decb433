//! The deadline of a request.

use std::time::Duration;

use tokio::time::Instant;

use crate::{config::REQUEST_TIMEOUT_MS_MAX, limit::Limit};

/// The time by which a request must be answered.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
pub(crate) struct Deadline(Instant);

/// The part of the caller's timeout that is reserved for delivering the response. Capped at a tenth of the
/// timeout.
const RESPONSE_MARGIN: Duration = Duration::from_millis(50);

impl Deadline {
    /// Returns a deadline shortly before the caller's timeout, so that the outcome of a write reaches the
    /// caller in time. The timeout is `requested`, or `default_ms` if the client set none, and is capped
    /// at [`REQUEST_TIMEOUT_MS_MAX`].
    pub(crate) fn from_timeout(requested: Option<Duration>, default_ms: u64) -> Self {
        let timeout_max = Duration::from_millis(REQUEST_TIMEOUT_MS_MAX);
        if requested.is_some_and(|requested| requested > timeout_max) {
            Limit::RequestTimeout.record();
        }
        let timeout = requested
            .unwrap_or(Duration::from_millis(default_ms))
            .min(timeout_max);
        Self(Instant::now() + timeout.saturating_sub((timeout / 10).min(RESPONSE_MARGIN)))
    }

    /// Returns the deadline that is `duration` from now.
    pub(crate) fn after(duration: Duration) -> Self {
        Self(Instant::now() + duration)
    }

    pub(crate) fn remaining(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    pub(crate) async fn reached(self) {
        tokio::time::sleep_until(self.0).await;
    }
}
