//! Adaptive concurrency limit for client requests.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use dynamo_clock as clock;
use dynamo_core::{
    anti_entropy::record_hash,
    overload::{ConcurrencyLimiter, HOT_KEY_REQUESTS},
};
use parking_lot::Mutex;

use crate::{config::Config, deadline::Deadline};

/// The target mean request latency is the peer timeout divided by this value, so that slower requests still
/// finish in time.
const LATENCY_TARGET_DIVISOR: u64 = 4;

/// Number of counters of in-flight requests, to which keys are assigned by hash. A key that shares a counter
/// with a hot key is also treated as hot.
const KEY_COUNTERS: usize = 4096;

/// Limits concurrent client requests. The limit shrinks while latency is above the target.
pub(crate) struct RequestLimiter {
    limiter: Arc<Mutex<ConcurrencyLimiter>>,
    /// Requests in flight, by hash of the key.
    by_key: Box<[AtomicU64]>,
}

/// Counts one request as in flight for its key until dropped, so that hot keys can be throttled.
pub(crate) struct KeyPermit<'a>(&'a AtomicU64);

/// One request's concurrency slot, released on drop.
pub(crate) struct Permit {
    /// `None` for a key of a batch, which shares the slot of the batch.
    limiter: Option<Arc<Mutex<ConcurrencyLimiter>>>,
    /// Monotonic start time of the request, for measuring its latency. `None` if the latency must not affect
    /// the concurrency limit, as for a stream.
    started_ms: Option<u64>,
}

impl RequestLimiter {
    pub(super) fn new(config: &Config) -> Self {
        let limiter = ConcurrencyLimiter::new(
            config.limits.requests_in_flight_max as u64,
            config.limits.peer_timeout_ms / LATENCY_TARGET_DIVISOR,
            clock::monotonic_ms(),
        );
        Self {
            limiter: Arc::new(Mutex::new(limiter)),
            by_key: (0..KEY_COUNTERS).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Acquires a permit. Returns the current limit as the error if no slot is free, or if an overloaded node
    /// would miss the deadline. A protected request may exceed a lowered limit.
    pub(super) fn try_acquire(&self, is_protected: bool, deadline: Option<Deadline>) -> Result<Permit, u64> {
        let mut limiter = self.limiter.lock();
        let is_too_late =
            deadline.is_some_and(|deadline| limiter.is_too_late(|| deadline.remaining().as_millis() as u64));
        let is_admitted = !is_too_late && limiter.try_acquire();
        if !(is_admitted || (is_protected && limiter.try_acquire_up_to_max())) {
            return Err(limiter.limit());
        }
        Ok(Permit {
            limiter: Some(Arc::clone(&self.limiter)),
            started_ms: Some(clock::monotonic_ms()),
        })
    }

    /// Counts an admitted request against its key. Returns `None` if the key is hot and the node is close to
    /// its concurrency limit.
    pub(super) fn try_acquire_key(&self, bucket: &str, key: &[u8]) -> Option<KeyPermit<'_>> {
        let counter = &self.by_key[record_hash(bucket.as_bytes(), key) as usize % KEY_COUNTERS];
        let (in_flight, permit) = (counter.fetch_add(1, Relaxed) + 1, KeyPermit(counter));
        (in_flight <= HOT_KEY_REQUESTS || self.limiter.lock().admits_hot_key()).then_some(permit)
    }

    /// Returns the number of requests in flight and the current limit.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let limiter = self.limiter.lock();
        (limiter.in_flight(), limiter.limit())
    }
}

impl Permit {
    /// The permit of one key of an admitted batch.
    pub(crate) const IN_BATCH: Self = Self {
        limiter: None,
        started_ms: None,
    };

    /// Moves the slot to a new permit.
    pub(crate) fn take(&mut self) -> Self {
        std::mem::replace(self, Self::IN_BATCH)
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
        let Some(limiter) = &self.limiter else { return };
        let now_ms = clock::monotonic_ms();
        let latency_ms = self
            .started_ms
            .map(|started_ms| now_ms.saturating_sub(started_ms));
        limiter.lock().release(latency_ms, now_ms);
    }
}

impl Drop for KeyPermit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_key_leaves_a_quarter_of_the_limit_to_other_keys() {
        let mut config = Config::default();
        config.limits.requests_in_flight_max = 64;
        let limiter = RequestLimiter::new(&config);
        let admit = |key: &str| {
            Some((
                limiter.try_acquire(false, None).ok()?,
                limiter.try_acquire_key("bucket", key.as_bytes())?,
            ))
        };
        let hot: Vec<_> = (0..100).filter_map(|_| admit("hot")).collect();
        let others: Vec<_> = (0..100).filter_map(|key| admit(&key.to_string())).collect();
        assert_eq!((hot.len(), others.len()), (48, 16));
        drop(hot);
        assert!(admit("hot").is_some());
    }
}
