//! Hedging: a request that takes unusually long is also sent to a second node. The slowest node determines
//! the 99.9th percentile, but a slow node is not marked down. Paper: §6.2 and §4.8.3.
//!
//! A read is hedged *early*, at its node's 95th percentile (`Latencies`). Any request on a ready stream is
//! hedged once it is *overdue*, which takes at least 20 ms (`OverdueDelay`).
//!
//! A coordinating node hedges its own replica requests, so a slow node delays only the requests that it
//! coordinates. Client-coordinated reads use the same latency samples to detect a late replica.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// The number of recent read latencies that are kept per node, to compute its hedge delay.
const SAMPLES: usize = 64;
/// Reads at a node are hedged (also sent to a second node) only once it has this many latency samples.
const SAMPLES_MIN: usize = 16;
/// The minimum hedge delay. Below it, timers and schedulers dominate the latency.
const DELAY_MIN: Duration = Duration::from_millis(1);
/// The capacity of the hedge budget, in requests. At 7,000 reads per second, it covers a 100 ms stall of one
/// of three nodes. A larger budget would add too much load to an overloaded cluster.
const HEDGE_BUDGET_MAX: u32 = 256;
/// The initial hedge budget, and the part that is reserved for overdue requests. Early hedges alone can use
/// all that the budget earns.
pub(crate) const HEDGE_RESERVE: u32 = 100;
/// The number of recent latencies from which the overdue delay is computed.
const OVERDUE_SAMPLES: usize = 128;
/// The minimum overdue delay. The hedge of a write costs the cluster more than the write itself.
const OVERDUE_DELAY_MIN_US: u32 = 20_000;
/// The overdue delay until there are `SAMPLES_MIN` samples.
const OVERDUE_DELAY_INITIAL_US: u32 = 100_000;
/// The tokens that one hedge or retry takes from a `Budget`. Each operation earns `Budget::percent`
/// tokens.
const COST: u32 = 100;

/// The latencies of a node's recent reads.
#[derive(Debug, Default)]
pub(crate) struct Latencies(Mutex<Samples<SAMPLES>>);

/// The time after which an unanswered request is overdue: twice the 95th percentile of the recent latencies
/// at all nodes.
#[derive(Debug)]
pub(crate) struct OverdueDelay {
    samples: Mutex<Samples<OVERDUE_SAMPLES>>,
    delay_us: AtomicU32,
}

/// The last `N` latencies.
#[derive(Debug, Clone, Copy)]
struct Samples<const N: usize> {
    /// A ring buffer of latencies in microseconds.
    us: [u32; N],
    count: usize,
}

impl<const N: usize> Default for Samples<N> {
    fn default() -> Self {
        Self { us: [0; N], count: 0 }
    }
}

impl<const N: usize> Samples<N> {
    fn add(&mut self, latency: Duration) {
        self.us[self.count % N] = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX);
        self.count += 1;
    }

    /// Returns the 95th percentile in microseconds, or `None` with fewer than `SAMPLES_MIN` samples.
    fn p95_us(mut self) -> Option<u32> {
        let us = &mut self.us[..self.count.min(N)];
        let rank = us.len() * 19 / 20;
        (us.len() >= SAMPLES_MIN).then(|| *us.select_nth_unstable(rank).1)
    }
}

impl Default for OverdueDelay {
    fn default() -> Self {
        Self {
            samples: Mutex::default(),
            delay_us: AtomicU32::new(OVERDUE_DELAY_INITIAL_US),
        }
    }
}

impl OverdueDelay {
    pub(crate) fn get(&self) -> Duration {
        Duration::from_micros(self.delay_us.load(Ordering::Relaxed).into())
    }

    /// Records the time from an attempt to its response, or to the response to its hedge. The delay is
    /// computed once per `SAMPLES_MIN` samples.
    pub(crate) fn add(&self, latency: Duration) {
        let mut samples = self.samples.lock();
        samples.add(latency);
        if samples.count.is_multiple_of(SAMPLES_MIN)
            && let Some(p95_us) = samples.p95_us()
        {
            let delay_us = p95_us.saturating_mul(2).max(OVERDUE_DELAY_MIN_US);
            self.delay_us.store(delay_us, Ordering::Relaxed);
        }
    }
}

/// A token bucket that allows extra requests for a percentage of the operations.
#[derive(Debug)]
pub(crate) struct Budget {
    percent: u32,
    capacity: u32,
    tokens: AtomicU32,
}

/// Measures one read at one node. If the read is cancelled because another node was faster, the elapsed time
/// is recorded as a lower bound.
pub(crate) struct Stopwatch<'a> {
    latencies: &'a Latencies,
    started: Instant,
    cap_at_hedge_delay: bool,
}

impl Latencies {
    fn add(&self, latency: Duration) {
        self.0.lock().add(latency);
    }

    /// Records the latency of a cancelled read, capped at the current hedge delay so that the delay does not
    /// keep growing while a node is stalled.
    fn add_capped(&self, latency: Duration) {
        self.add(self.hedge_delay().map_or(latency, |delay| latency.min(delay)));
    }

    /// Returns the 95th percentile of the node's latency, after which a read may be hedged. Returns `None`
    /// with fewer than `SAMPLES_MIN` samples.
    pub(crate) fn hedge_delay(&self) -> Option<Duration> {
        let samples = *self.0.lock();
        Some(Duration::from_micros(samples.p95_us()?.into()).max(DELAY_MIN))
    }
}

impl Budget {
    /// Returns an empty budget for hedges or retries. It allows extra requests for `percent` percent of
    /// the operations, and saves up at most `capacity` requests.
    pub(crate) fn new(percent: u32, capacity: u32) -> Self {
        Self {
            percent,
            capacity,
            tokens: AtomicU32::new(0),
        }
    }

    /// Returns the hedge budget of a new client. With a `percent` of 0, it stays empty.
    pub(crate) fn for_hedges(percent: u32) -> Self {
        let budget = Self::new(percent, HEDGE_RESERVE + HEDGE_BUDGET_MAX);
        if percent > 0 {
            budget.tokens.store(HEDGE_RESERVE * COST, Ordering::Relaxed);
        }
        budget
    }

    /// Fills the budget to its capacity.
    pub(crate) fn full(self) -> Self {
        self.tokens.store(self.capacity * COST, Ordering::Relaxed);
        self
    }

    /// Adds one operation's share of tokens to the budget for extra requests, up to its capacity.
    pub(crate) fn earn(&self) {
        let tokens_max = self.capacity * COST;
        let credit = |tokens: u32| Some(tokens.saturating_add(self.percent).min(tokens_max));
        let _ = self
            .tokens
            .try_update(Ordering::Relaxed, Ordering::Relaxed, credit);
    }

    /// Takes one extra request from the budget. Returns false if the budget is exhausted.
    pub(crate) fn spend(&self) -> bool {
        self.spend_above(0)
    }

    /// Like [`Budget::spend`], but leaves at least `reserve` requests in the budget.
    pub(crate) fn spend_above(&self, reserve: u32) -> bool {
        self.tokens
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |tokens| {
                tokens.checked_sub(COST).filter(|left| *left >= reserve * COST)
            })
            .is_ok()
    }
}

impl<'a> Stopwatch<'a> {
    pub(crate) fn start(latencies: &'a Latencies) -> Self {
        Self {
            latencies,
            started: Instant::now(),
            cap_at_hedge_delay: false,
        }
    }

    /// Caps the sample of a cancelled read at the current hedge delay. Otherwise the delay would keep growing
    /// while a node is stalled.
    pub(crate) fn cap_at_hedge_delay(mut self) -> Self {
        self.cap_at_hedge_delay = true;
        self
    }

    /// Records the latency of a response or a timeout.
    pub(crate) fn stop(self) {
        self.latencies.add(self.started.elapsed());
        self.discard();
    }

    /// Discards the measurement, for a failure that is unrelated to the node's speed.
    pub(crate) fn discard(self) {
        std::mem::forget(self);
    }
}

impl Drop for Stopwatch<'_> {
    fn drop(&mut self) {
        let (latencies, latency) = (self.latencies, self.started.elapsed());
        if self.cap_at_hedge_delay {
            latencies.add_capped(latency);
        } else {
            latencies.add(latency);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_node_does_not_raise_the_hedge_delay() {
        let latencies = Latencies::default();
        for _ in 0..SAMPLES {
            latencies.add(Duration::from_millis(2));
        }
        for _ in 0..SAMPLES {
            let waited = latencies.hedge_delay().unwrap() + Duration::from_millis(1);
            latencies.add_capped(waited);
        }
        assert_eq!(latencies.hedge_delay(), Some(Duration::from_millis(2)));
        // Late responses do raise the delay.
        for _ in 0..SAMPLES {
            latencies.add(Duration::from_millis(50));
        }
        assert_eq!(latencies.hedge_delay(), Some(Duration::from_millis(50)));
    }

    #[test]
    fn hedge_delay_is_the_95th_percentile_of_recent_reads() {
        let latencies = Latencies::default();
        for ms in 1..SAMPLES_MIN as u64 {
            latencies.add(Duration::from_millis(ms));
            assert_eq!(latencies.hedge_delay(), None);
        }
        for _ in 0..SAMPLES {
            latencies.add(Duration::from_millis(500));
        }
        for ms in 1..=SAMPLES as u64 {
            latencies.add(Duration::from_millis(ms));
        }
        assert_eq!(latencies.hedge_delay(), Some(Duration::from_millis(61)));
        for _ in 0..SAMPLES {
            latencies.add(Duration::from_micros(20));
        }
        assert_eq!(latencies.hedge_delay(), Some(DELAY_MIN));
    }

    #[test]
    fn overdue_delay_is_twice_the_95th_percentile_and_at_least_20_ms() {
        let delay = OverdueDelay::default();
        for _ in 0..SAMPLES_MIN {
            assert_eq!(delay.get(), Duration::from_millis(100));
            delay.add(Duration::from_millis(1));
        }
        assert_eq!(delay.get(), Duration::from_millis(20));
        for ms in 1..=OVERDUE_SAMPLES as u64 {
            delay.add(Duration::from_millis(ms));
        }
        assert_eq!(delay.get(), Duration::from_millis(2 * 122));
    }

    #[test]
    fn early_hedges_leave_the_reserve_for_overdue_requests() {
        let budget = Budget::for_hedges(5);
        for _ in 0..40 {
            budget.earn();
        }
        assert_eq!((0..500).filter(|_| budget.spend_above(HEDGE_RESERVE)).count(), 2);
        assert_eq!((0..500).filter(|_| budget.spend()).count(), 100);
        assert!(!Budget::for_hedges(0).spend());
    }

    #[test]
    fn budget_is_a_percentage_of_reads_with_a_bounded_capacity() {
        let budget = Budget::new(5, 10);
        let mut spent = 0;
        for _ in 0..1000 {
            budget.earn();
            spent += u32::from(budget.spend());
        }
        assert_eq!(spent, 50);
        for _ in 0..1000 {
            budget.earn();
        }
        assert_eq!((0..100).filter(|_| budget.spend()).count(), 10);
        let full = Budget::new(5, 10).full();
        assert_eq!((0..100).filter(|_| full.spend()).count(), 10);
        let none = Budget::new(0, 10);
        none.earn();
        assert!(!none.spend());
    }
}
