//! The `attempt` field of writes, with which nodes recognize the retry of an attempt that may have been
//! applied.

use dynamo_proto::v1;
use tokio::time::Instant;

use crate::types::WriteOptions;

/// The start of a write's earliest attempt that may have been applied, if there is such an attempt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryMarker(Option<Instant>);

impl RetryMarker {
    pub(crate) fn new(started_at: Option<Instant>) -> Self {
        Self(started_at)
    }

    /// Returns the request's `retry_age_ms` at `now`: 0 if no attempt may have been applied, else at least 1.
    pub(crate) fn age_ms(self, now: Instant) -> u32 {
        self.0.map_or(0, |started_at| {
            let age_ms = now.saturating_duration_since(started_at).as_millis();
            u32::try_from(age_ms).unwrap_or(u32::MAX).max(1)
        })
    }

    /// Sets the `attempt` field of a request that is about to be sent.
    pub(crate) fn mark<R: Retryable>(self, mut request: R) -> R {
        request.attempt().get_or_insert_default().retry_age_ms = self.age_ms(Instant::now());
        request
    }
}

/// A write request with an op id.
pub(crate) trait Retryable {
    fn attempt(&mut self) -> &mut Option<v1::Attempt>;
}

impl Retryable for v1::PutRequest {
    fn attempt(&mut self) -> &mut Option<v1::Attempt> {
        &mut self.attempt
    }
}

impl Retryable for v1::DeleteRequest {
    fn attempt(&mut self) -> &mut Option<v1::Attempt> {
        &mut self.attempt
    }
}

impl Retryable for v1::UpdateRequest {
    fn attempt(&mut self) -> &mut Option<v1::Attempt> {
        &mut self.attempt
    }
}

/// Returns the `attempt` field of a call's first request. With an op id from the caller, the call may repeat
/// an earlier call, whose attempts the client does not know.
pub(crate) fn first_attempt(options: &WriteOptions) -> v1::Attempt {
    v1::Attempt {
        retry_age_ms: 0,
        may_be_retry: options.op_id.is_some(),
    }
}
