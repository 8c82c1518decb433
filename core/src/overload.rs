//! Load shedding: an adaptive concurrency limit for client requests.
//!
//! A node that accepts more requests than it can serve in time ends up working only on requests whose clients
//! have timed out. By Little's law, requests in flight equal throughput times latency. While the mean latency
//! is above the target, the limit is set to the number of requests that the current throughput can
//! serve within the target. While the latency is below the target and the limit is being reached, the limit
//! grows slowly, because a higher limit affects latency only after the queue has turned over.
//!
//! Under overload, many requests arrive with little time left, because they have waited in the client or been
//! retried. The node rejects those first, because they would use a slot and then time out.
//!
//! Rejecting a request is very cheap, and the client tries another node or backs off. Paper: §2.2, §6.5.
//! Background work is throttled in a similar way; see [`admission`](crate::admission).

/// Lower bound of the adaptive limit on concurrent client requests. Even a slow disk can commit this many
/// writes in one group commit.
const LIMIT_MIN: u64 = 64;
/// A key with more requests in flight than this is hot: its requests may use only three quarters of the
/// node's concurrency limit.
pub const HOT_KEY_REQUESTS: u64 = 16;
/// The interval at which the concurrency limit is adjusted.
const ADJUST_INTERVAL_MS: u64 = 100;

/// The concurrency limiter for one node's client requests. Times are in milliseconds, from one monotonic
/// clock.
#[derive(Debug)]
pub struct ConcurrencyLimiter {
    limit_max: u64,
    latency_target_ms: u64,
    limit: u64,
    in_flight: u64,
    /// The time that a request needs to have left on a busy node: twice the recent mean latency.
    remaining_min_ms: u64,
    sample: LoadSample,
}

/// Statistics of the requests completed since the limit was last adjusted.
#[derive(Debug, Default)]
struct LoadSample {
    started_ms: u64,
    completed: u64,
    latency_sum_ms: u64,
    in_flight_max: u64,
}

impl ConcurrencyLimiter {
    /// Creates a limiter that admits at most `limit_max` concurrent requests, and fewer while the mean
    /// latency exceeds `latency_target_ms`.
    pub fn new(limit_max: u64, latency_target_ms: u64, now_ms: u64) -> Self {
        Self {
            limit_max,
            latency_target_ms,
            limit: limit_max,
            in_flight: 0,
            remaining_min_ms: 0,
            sample: LoadSample {
                started_ms: now_ms,
                ..LoadSample::default()
            },
        }
    }

    /// Tries to admit a request. Returns false if the concurrency limit is reached.
    pub fn try_acquire(&mut self) -> bool {
        let is_admitted = self.in_flight < self.limit;
        self.in_flight += u64::from(is_admitted);
        self.sample.in_flight_max = self.sample.in_flight_max.max(self.in_flight);
        is_admitted
    }

    /// Returns true if the node is busy, and a request would probably miss its deadline. Such requests may
    /// still use a quarter of the limit, so that clients with short timeouts cannot leave the node idle.
    pub fn is_too_late(&self, remaining_ms: impl FnOnce() -> u64) -> bool {
        self.in_flight > self.limit / 4 && remaining_ms() < self.remaining_min_ms
    }

    /// Like [`try_acquire`](Self::try_acquire), but up to an eighth above the configured maximum. For the
    /// requests of a lightly used bucket, while other buckets fill the limit.
    pub fn try_acquire_reserve(&mut self) -> bool {
        let is_admitted = self.in_flight < self.limit_max + self.limit_max / 8;
        self.in_flight += u64::from(is_admitted);
        is_admitted
    }

    /// Records the end of an admitted request. `latency_ms` is its latency, or `None` if the client controls
    /// the request's duration.
    pub fn release(&mut self, latency_ms: Option<u64>, now_ms: u64) {
        debug_assert!(self.in_flight > 0, "a request ended without having been admitted");
        self.in_flight = self.in_flight.saturating_sub(1);
        if let Some(latency_ms) = latency_ms {
            self.sample.completed += 1;
            self.sample.latency_sum_ms += latency_ms;
        }
        let elapsed_ms = now_ms.saturating_sub(self.sample.started_ms);
        if elapsed_ms >= ADJUST_INTERVAL_MS && self.sample.completed > 0 {
            self.adjust(elapsed_ms);
            self.sample = LoadSample {
                started_ms: now_ms,
                in_flight_max: self.in_flight,
                ..LoadSample::default()
            };
        }
    }

    fn adjust(&mut self, elapsed_ms: u64) {
        // The cap keeps requests that wait for a stalled disk from excluding fast requests.
        let latency_ms = (self.sample.latency_sum_ms / self.sample.completed).min(self.latency_target_ms);
        self.remaining_min_ms = 2 * latency_ms;
        let limit_min = LIMIT_MIN.min(self.limit_max);
        if self.sample.latency_sum_ms > self.sample.completed * self.latency_target_ms {
            let sustainable = self.sample.completed * self.latency_target_ms / elapsed_ms;
            self.limit = sustainable.clamp(limit_min, self.limit);
        } else if self.sample.in_flight_max >= self.limit {
            self.limit = (self.limit + self.limit / 32 + 1).min(self.limit_max);
        }
    }

    /// Returns true if an admitted request for a [hot](HOT_KEY_REQUESTS) key may proceed. A quarter of the
    /// limit is reserved for other keys, so that one slow key cannot lock them out.
    pub fn admits_hot_key(&self) -> bool {
        self.in_flight <= self.limit - self.limit / 4
    }

    /// Returns the number of requests in flight.
    pub fn in_flight(&self) -> u64 {
        self.in_flight
    }

    /// Returns the current concurrency limit.
    pub fn limit(&self) -> u64 {
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a node that serves `per_s` requests per second in FIFO order while `offered` requests per
    /// second arrive. Returns the maximum latency and the number of the requests served in the last second.
    fn serve(
        limiter: &mut ConcurrencyLimiter,
        (from_s, to_s): (u64, u64),
        offered: u64,
        per_s: u64,
    ) -> (u64, u64) {
        let mut queue = std::collections::VecDeque::new();
        let (mut longest_ms, mut served) = (0, 0);
        for now_ms in from_s * 1000..to_s * 1000 {
            let due = |rate: u64| (now_ms + 1) * rate / 1000 - now_ms * rate / 1000;
            for _ in 0..due(offered) {
                if limiter.try_acquire() {
                    queue.push_back(now_ms);
                }
            }
            for _ in 0..due(per_s) {
                let Some(arrived_ms) = queue.pop_front() else {
                    break;
                };
                limiter.release(Some(now_ms - arrived_ms), now_ms);
                if now_ms >= (to_s - 1) * 1000 {
                    longest_ms = longest_ms.max(now_ms - arrived_ms);
                    served += 1;
                }
            }
        }
        for _ in queue {
            limiter.release(None, to_s * 1000);
        }
        (longest_ms, served)
    }

    #[test]
    fn load_shedding_bounds_latency_of_admitted_requests() {
        let mut limiter = ConcurrencyLimiter::new(1024, 500, 0);
        // Without the adaptive limit, a queue of 1024 requests would take two seconds.
        let (longest_ms, served) = serve(&mut limiter, (0, 60), 1500, 500);
        assert!(longest_ms <= 700 && served >= 499, "{longest_ms} ms, {served}");
        // Below capacity, no request is rejected and the limit has no effect.
        let (longest_ms, served) = serve(&mut limiter, (60, 70), 400, 500);
        assert!(longest_ms <= 2 && served == 400, "{longest_ms} ms, {served}");
        assert_eq!(limiter.in_flight(), 0);
    }

    #[test]
    fn concurrency_limit_grows_when_throughput_recovers() {
        let mut limiter = ConcurrencyLimiter::new(1024, 500, 0);
        serve(&mut limiter, (0, 30), 1000, 200);
        let slow = limiter.limit();
        assert!((64..=150).contains(&slow), "{slow}");
        let (_, served) = serve(&mut limiter, (30, 60), 10_000, 2000);
        assert!(
            served >= 1990 && limiter.limit() > 800,
            "{served} {}",
            limiter.limit()
        );
    }

    #[test]
    fn slow_requests_below_the_minimum_limit_are_never_rejected() {
        let mut limiter = ConcurrencyLimiter::new(1024, 500, 0);
        // 60 clients wait for a disk with a latency of two seconds.
        for now_ms in (0..60_000).step_by(2000) {
            assert!((0..60).all(|_| limiter.try_acquire()));
            (0..60).for_each(|_| limiter.release(Some(2000), now_ms + 2000));
        }
        assert_eq!(limiter.limit(), LIMIT_MIN);
        let mut small = ConcurrencyLimiter::new(2, 500, 0);
        assert_eq!(
            (small.try_acquire(), small.try_acquire(), small.try_acquire()),
            (true, true, false)
        );
        small.release(Some(9000), 9000);
        assert_eq!(small.limit(), 2);
    }

    #[test]
    fn request_with_little_time_left_is_rejected_only_by_a_busy_node() {
        for (in_flight, latency_ms, remaining_min_ms) in [(17, 100, 0), (18, 100, 200), (64, 2000, 250)] {
            let mut limiter = ConcurrencyLimiter::new(64, 125, 0);
            assert!((0..in_flight).all(|_| limiter.try_acquire()));
            limiter.release(Some(latency_ms), latency_ms);
            let admitted = (0..1000).find(|remaining_ms| !limiter.is_too_late(|| *remaining_ms));
            assert_eq!(admitted, Some(remaining_min_ms));
        }
    }

    #[test]
    fn client_paced_requests_do_not_affect_the_concurrency_limit() {
        let mut limiter = ConcurrencyLimiter::new(100, 500, 0);
        for now_ms in (0..60_000).step_by(1000) {
            assert!(limiter.try_acquire());
            limiter.release(None, now_ms);
        }
        assert_eq!(limiter.limit(), 100);
    }
}
