//! The adaptive limit on requests in flight, and the share of it that one bucket or one key may use.

use std::sync::Arc;

use dynamo_clock as clock;
use dynamo_core::{
    anti_entropy::record_hash,
    overload::{ConcurrencyLimiter, HOT_KEY_REQUESTS},
};
use parking_lot::Mutex;

use crate::{
    config::Config,
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
};

/// The target mean request latency is the peer timeout divided by this value, so that slower requests still
/// finish in time.
const LATENCY_TARGET_DIVISOR: u64 = 4;

/// Number of counters of in-flight requests, to which buckets and keys are assigned by hash. A key that shares
/// a counter with a hot key is also treated as hot.
const COUNTERS: usize = 4096;

/// Limits concurrent client requests. The limit shrinks while latency is above the target.
pub(crate) struct RequestLimiter {
    state: Arc<Mutex<RunningRequests>>,
    is_fair: bool,
    on_shed: Box<dyn Fn() + Send + Sync>,
}

struct RunningRequests {
    limiter: ConcurrencyLimiter,
    by_key: Vec<u64>,
    by_bucket: Vec<u64>,
    /// The number of counters in `by_bucket` that are not 0.
    active_buckets: u64,
}

/// Counts one request as in flight until it is dropped.
pub(crate) struct Permit {
    state: Option<Arc<Mutex<RunningRequests>>>,
    /// The counter of the bucket. `None` for a key of a batch, which has no slot of its own.
    bucket: Option<u16>,
    key: Option<u16>,
    /// Monotonic start time of the request. `None` if its latency must not affect the concurrency limit.
    started_ms: Option<u64>,
}

/// The number of running keys of a batch, and the permit that the batch holds while that number is not 0.
#[derive(Default)]
pub(super) struct SharedPermit(Mutex<(usize, Option<Permit>)>);

/// Counts one key of a batch as running until it is dropped.
pub(super) struct SharedPermitGuard<'a>(&'a SharedPermit);

fn counter_of(bucket: &str, key: &[u8]) -> u16 {
    (record_hash(bucket.as_bytes(), key) as usize % COUNTERS) as u16
}

impl RequestLimiter {
    pub(crate) fn new(config: &Config, on_shed: impl Fn() + Send + Sync + 'static) -> Self {
        let limiter = ConcurrencyLimiter::new(
            config.limits.requests_in_flight_max as u64,
            config.limits.peer_timeout_ms / LATENCY_TARGET_DIVISOR,
            clock::monotonic_ms(),
        );
        Self {
            state: Arc::new(Mutex::new(RunningRequests {
                limiter,
                by_key: vec![0; COUNTERS],
                by_bucket: vec![0; COUNTERS],
                active_buckets: 0,
            })),
            is_fair: config.limits.fair_sharing,
            on_shed: Box::new(on_shed),
        }
    }

    /// Acquires a slot for a request of `bucket`, or for the node's own work. A bucket with less than half of an
    /// equal share may use a reserve above the limit, so that a busy bucket cannot lock it out.
    ///
    /// # Errors
    /// OVERLOADED if no slot is free, or if a busy node would miss the deadline.
    pub(crate) fn acquire(
        &self,
        bucket: Option<&str>,
        deadline: Option<Deadline>,
    ) -> Result<Permit, Failure> {
        let counter = counter_of(bucket.unwrap_or_default(), &[]);
        let mut state = self.state.lock();
        let own = state.by_bucket[usize::from(counter)];
        let is_below_share = 2 * own * state.active_buckets < state.limiter.in_flight();
        let limiter = &mut state.limiter;
        let is_too_late =
            deadline.is_some_and(|deadline| limiter.is_too_late(|| deadline.remaining().as_millis() as u64));
        let is_admitted = (!is_too_late && limiter.try_acquire())
            || (self.is_fair && bucket.is_some() && is_below_share && limiter.try_acquire_reserve());
        if !is_admitted {
            let limit = limiter.limit();
            drop(state);
            let message = format!(
                "request rejected at the concurrency limit: up to {limit} requests are in flight on this \
                 node; try another node or retry later"
            );
            return Err(self.shed(Limit::RequestsInFlight, message));
        }
        state.by_bucket[usize::from(counter)] += 1;
        state.active_buckets += u64::from(own == 0);
        drop(state);
        Ok(Permit {
            state: Some(Arc::clone(&self.state)),
            bucket: Some(counter),
            key: None,
            started_ms: Some(clock::monotonic_ms()),
        })
    }

    /// Makes `permit` also count against a key.
    ///
    /// # Errors
    /// OVERLOADED if the key is hot and the node is close to its concurrency limit.
    pub(crate) fn add_key(&self, mut permit: Permit, bucket: &str, key: &[u8]) -> Result<Permit, Failure> {
        let counter = counter_of(bucket, key);
        let mut state = self.state.lock();
        if state.by_key[usize::from(counter)] >= HOT_KEY_REQUESTS && !state.limiter.admits_hot_key() {
            drop(state);
            let message = "too many requests for this key are in flight on a busy node; retry later";
            return Err(self.shed(Limit::HotKey, message.to_owned()));
        }
        state.by_key[usize::from(counter)] += 1;
        permit.state.get_or_insert_with(|| Arc::clone(&self.state));
        permit.key = Some(counter);
        Ok(permit)
    }

    /// Returns the number of requests in flight and the current limit.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.limiter.in_flight(), state.limiter.limit())
    }

    fn shed(&self, limit: Limit, message: String) -> Failure {
        (self.on_shed)();
        Failure::new(Reason::Overloaded, message)
            .at_limit(limit)
            .not_applied()
    }
}

impl Permit {
    /// A permit that counts against nothing.
    pub(super) const NONE: Self = Self {
        state: None,
        bucket: None,
        key: None,
        started_ms: None,
    };

    /// Moves the slot to a new permit.
    pub(crate) fn take(&mut self) -> Self {
        std::mem::replace(self, Self::NONE)
    }

    /// Excludes the request from latency measurement. Used for streams, which the client may read arbitrarily
    /// slowly.
    pub(crate) fn untimed(mut self) -> Self {
        self.started_ms = None;
        self
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(state) = &self.state else { return };
        let now_ms = clock::monotonic_ms();
        let mut state = state.lock();
        if let Some(key) = self.key {
            state.by_key[usize::from(key)] -= 1;
        }
        if let Some(bucket) = self.bucket.map(usize::from) {
            state.by_bucket[bucket] -= 1;
            if state.by_bucket[bucket] == 0 {
                state.active_buckets -= 1;
            }
            let latency_ms = self
                .started_ms
                .map(|started_ms| now_ms.saturating_sub(started_ms));
            state.limiter.release(latency_ms, now_ms);
        }
    }
}

impl SharedPermit {
    /// Counts a key as running. Fails like [`RequestLimiter::acquire`] if no other key is running.
    pub(super) fn join(
        &self,
        limiter: &RequestLimiter,
        bucket: &str,
        has_waited: bool,
    ) -> Result<SharedPermitGuard<'_>, Failure> {
        let mut shared = self.0.lock();
        let permit = match shared.1.take() {
            // The time between the starts of paced keys is not a sign of overload.
            Some(permit) if has_waited => permit.untimed(),
            Some(permit) => permit,
            None => limiter.acquire(Some(bucket), None)?,
        };
        *shared = (shared.0 + 1, Some(permit));
        Ok(SharedPermitGuard(self))
    }
}

impl Drop for SharedPermitGuard<'_> {
    fn drop(&mut self) {
        let mut shared = self.0.0.lock();
        shared.0 -= 1;
        if shared.0 == 0 {
            shared.1 = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limiter() -> RequestLimiter {
        let mut config = Config::default();
        config.limits.requests_in_flight_max = 64;
        RequestLimiter::new(&config, || ())
    }

    #[test]
    fn hot_key_leaves_a_quarter_of_the_limit_to_other_keys() {
        let limiter = limiter();
        let admit = |key: &str| {
            let permit = limiter.acquire(Some("bucket"), None).ok()?;
            limiter.add_key(permit, "bucket", key.as_bytes()).ok()
        };
        let hot: Vec<_> = (0..100).filter_map(|_| admit("hot")).collect();
        let others: Vec<_> = (0..100).filter_map(|key| admit(&key.to_string())).collect();
        assert_eq!((hot.len(), others.len()), (48, 16));
        drop(hot);
        assert!(admit("hot").is_some());
    }

    #[test]
    fn busy_bucket_uses_the_whole_limit_but_cannot_lock_out_another() {
        let limiter = limiter();
        let fill =
            |bucket| -> Vec<_> { std::iter::from_fn(|| limiter.acquire(Some(bucket), None).ok()).collect() };
        let (mut busy, light) = (fill("busy"), fill("light"));
        assert_eq!((busy.len(), light.len()), (64, 8));
        busy.truncate(60);
        assert_eq!((fill("busy").len(), fill("light").len()), (0, 4));
    }

    #[test]
    fn batch_holds_one_slot_only_while_a_key_runs() {
        let (limiter, batch) = (limiter(), SharedPermit::default());
        let keys = [false, true].map(|has_waited| batch.join(&limiter, "bucket", has_waited).unwrap());
        assert_eq!(limiter.usage(), (1, 64));
        drop(keys);
        assert_eq!(limiter.usage(), (0, 64));
    }
}
