//! Adaptive concurrency and retries for bulk operations. Reduces concurrency when the cluster is overloaded,
//! retries transient errors with backoff, and gives up after too long without progress.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use dynamo_client::Error;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::sleep,
};

use crate::failure::is_awaiting_region_link;

/// Bounds of the exponential backoff between attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// How long a bulk operation retries requests whose bearer token is rejected, to give the client time to load
/// a renewed token.
const TOKEN_RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);

/// The minimum time between two notices of retries. A rate-limited bulk load is retried all the time.
const NOTICE_INTERVAL: Duration = Duration::from_mins(1);

/// The concurrency limit and retry state shared by all batches of a bulk operation.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// One permit for each batch that may be in flight.
    permits: Semaphore,
    limit: AtomicU32,
    limit_max: u32,
    /// Number of successful batches since the concurrency limit last changed or a batch failed. The limit is
    /// raised once this count exceeds it.
    successes: AtomicU32,
    /// When a request of the bulk operation last completed without needing a retry. The retry timeout counts
    /// from this time.
    last_progress: Mutex<Instant>,
    /// When the cluster began to reject the client's bearer token, or `None` if the last response did not.
    token_rejected_since: Mutex<Option<Instant>>,
    retry_timeout: Duration,
    given_up: AtomicBool,
    /// When the user was last notified that requests are being retried.
    notified_at: Mutex<Option<Instant>>,
}

impl Throttle {
    pub(crate) fn new(limit_max: u32, retry_timeout: Duration) -> Self {
        Self {
            permits: Semaphore::new(limit_max as usize),
            limit: AtomicU32::new(limit_max),
            limit_max,
            successes: AtomicU32::new(0),
            last_progress: Mutex::new(Instant::now()),
            token_rejected_since: Mutex::default(),
            retry_timeout,
            given_up: AtomicBool::new(false),
            notified_at: Mutex::default(),
        }
    }

    /// Runs `attempt` on all items, and retries those that fail with a transient error. `attempt` must return
    /// one result per item, in order. `on_retry` notifies the user of a slowdown.
    pub(crate) async fn retry<T: Clone, R>(
        &self,
        items: &[T],
        on_retry: impl Fn(&Error, Duration),
        attempt: impl AsyncFn(Vec<T>) -> Vec<Result<R, Error>>,
    ) -> Vec<Result<R, Error>> {
        let mut results: Vec<Option<Result<R, Error>>> = items.iter().map(|_| None).collect();
        let mut pending: Vec<usize> = (0..items.len()).collect();
        let mut backoff = BACKOFF_MIN;
        while !pending.is_empty() {
            let permit = self.permits.acquire().await.ok();
            let responses = attempt(pending.iter().map(|index| items[*index].clone()).collect()).await;
            let mut to_retry = Vec::new();
            let mut progressed = false;
            for (index, response) in pending.into_iter().zip(responses) {
                match &response {
                    _ if self.awaits_token(response.as_ref().err()) => to_retry.push(index),
                    Err(error) if is_transient(error) => to_retry.push(index),
                    _ => progressed = true,
                }
                results[index] = Some(response);
            }
            self.adjust_limit(permit, progressed, to_retry.is_empty());
            pending = to_retry;
            let Some(Some(Err(error))) = pending.first().map(|index| &results[*index]) else {
                break;
            };
            if self.should_give_up() {
                break;
            }
            if self.is_notice_due() {
                on_retry(error, self.retry_timeout);
            }
            sleep(
                backoff
                    .mul_f64(0.5 + rand::random::<f64>() / 2.0)
                    .min(self.retry_timeout),
            )
            .await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
        results.into_iter().flatten().collect()
    }

    /// Returns true once the bulk operation has made no progress for the whole retry timeout. From then on,
    /// failures are not retried.
    pub(crate) fn has_given_up(&self) -> bool {
        self.given_up.load(Ordering::Relaxed)
    }

    /// Returns true if retries have been given up and there has still been no progress within the retry
    /// timeout. Unlike [`has_given_up`](Self::has_given_up), it turns false again if a request completes.
    pub(crate) fn is_stuck(&self) -> bool {
        self.has_given_up() && self.stalled_for() >= self.retry_timeout
    }

    /// Returns true at most once per [`NOTICE_INTERVAL`].
    fn is_notice_due(&self) -> bool {
        let mut notified_at = self.notified_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = notified_at.is_none_or(|at| at.elapsed() >= NOTICE_INTERVAL);
        if is_due {
            *notified_at = Some(Instant::now());
        }
        is_due
    }

    /// Returns true if `error` rejects a token that has only just expired. The token was valid when the
    /// client connected, so its file has a renewed token or soon will.
    fn awaits_token(&self, error: Option<&Error>) -> bool {
        let mut rejected_since = self
            .token_rejected_since
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let is_rejected = error.is_some_and(|error| error.reason() == "INVALID_TOKEN");
        *rejected_since = is_rejected.then(|| rejected_since.unwrap_or_else(Instant::now));
        rejected_since.is_some_and(|since| since.elapsed() < TOKEN_RENEWAL_TIMEOUT)
    }

    fn should_give_up(&self) -> bool {
        if self.stalled_for() >= self.retry_timeout {
            self.given_up.store(true, Ordering::Relaxed);
        }
        self.has_given_up()
    }

    fn stalled_for(&self) -> Duration {
        self.last_progress
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .elapsed()
    }

    /// Adjusts the concurrency limit: down by one after a failed batch, and up by one after as many
    /// successful batches as the current limit.
    fn adjust_limit(&self, permit: Option<SemaphorePermit<'_>>, progressed: bool, succeeded: bool) {
        if progressed {
            *self.last_progress.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        }
        let change = |by: fn(u32) -> Option<u32>| {
            self.limit
                .try_update(Ordering::Relaxed, Ordering::Relaxed, by)
                .is_ok()
        };
        if !succeeded {
            self.successes.store(0, Ordering::Relaxed);
            if change(|limit| (limit > 1).then(|| limit - 1))
                && let Some(permit) = permit
            {
                permit.forget();
            }
            return;
        }
        let limit = self.limit.load(Ordering::Relaxed);
        if limit < self.limit_max && self.successes.fetch_add(1, Ordering::Relaxed) >= limit {
            self.successes.store(0, Ordering::Relaxed);
            change(|limit| Some(limit + 1));
            self.permits.add_permits(1);
        }
    }
}

/// Returns true if the error is transient, so that the same request may succeed later.
pub(crate) fn is_transient(error: &Error) -> bool {
    match error {
        _ if is_awaiting_region_link(error) => false,
        Error::Unavailable { .. } | Error::DeadlineExceeded { .. } => true,
        Error::ResourceExhausted { .. } => matches!(error.reason(), "OVERLOADED" | "HINT_DECLINED"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use dynamo_client::{Detail, Outcome};

    use super::*;

    #[tokio::test]
    async fn renewal_of_an_expired_token_is_awaited_only_once() {
        let throttle = Throttle::new(1, Duration::from_mins(1));
        let rejections = AtomicU32::new(1);
        let attempt = async |_: Vec<()>| {
            if rejections.swap(0, Ordering::Relaxed) == 0 {
                return vec![Ok(())];
            }
            let detail = Box::new(Detail {
                code: tonic::Code::Unauthenticated,
                reason: "INVALID_TOKEN".to_owned(),
                message: String::new(),
                node: String::new(),
                attempts: 1,
            });
            let outcome = Outcome::NotApplied;
            vec![Err(Error::Refused { outcome, detail })]
        };
        assert!(throttle.retry(&[()], |_, _| {}, &attempt).await[0].is_ok());
        // The token was not renewed in time, so later batches fail immediately.
        *throttle.token_rejected_since.lock().unwrap() = Instant::now().checked_sub(TOKEN_RENEWAL_TIMEOUT);
        rejections.store(1, Ordering::Relaxed);
        assert!(throttle.retry(&[()], |_, _| {}, &attempt).await[0].is_err());
    }
}
