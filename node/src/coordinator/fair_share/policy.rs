//! The rules by which buckets share a node, without I/O or clocks. `docs/adr/0037-fair-sharing.md` has the
//! reasons.
//!
//! The reads and the writes of each bucket are two *flows*. A flow that keeps many requests in flight is a
//! *bulk load*, and any other flow is *light*. While a light flow of another bucket is in use, bulk loads have
//! a concurrency limit. It falls when a light request is slower than usual, and rises when one is not.
//! A limit below 1 is a duty cycle: requests run one at a time, with pauses between them.

mod baseline;
mod peers;
mod wait;

use std::{collections::BTreeMap, time::Duration};

use dynamo_core::bucket::BUCKETS_MAX;

use self::baseline::Baseline;
pub(crate) use self::peers::BulkLoads;

/// A flow is a bulk load if, in two consecutive [periods](PERIOD_MS), this many requests arrive while
/// [`BUSY_REQUESTS`] others are in flight. The number in flight need not be steady, because most of a backlog
/// can wait in socket buffers, from which the node reads it in bursts.
const BULK_ARRIVALS: usize = 16;
const BUSY_REQUESTS: usize = 4;
/// A flow with this many requests in flight is a bulk load at once.
const FLOOD_REQUESTS: usize = 128;
/// A flow remains a bulk load for this long, which bridges the gaps between its batches.
const BULK_LINGER_MS: u64 = 1000;
/// Bulk loads remain limited for this long after a light request.
const LIGHT_LINGER_MS: u64 = 5000;
/// The concurrency limit before any light request has been slow.
const LIMIT_INITIAL: f64 = 64.0;
/// The lowest concurrency limit. Even one request at a time per node can keep small nodes busy.
const LIMIT_MIN: f64 = 0.25;
/// The longest pause between two requests at a limit below 1.
const PAUSE_MAX_US: f64 = 20_000.0;
/// The factors by which a fast light request raises the limit: before the first slow one, and afterwards. A
/// slow one at least halves it, so about one light request in 70 is slow in the steady state.
const GROWTH_INITIAL: f64 = 1.25;
const GROWTH: f64 = 1.01;
/// One in this many of a bulk load's callers may always run, which bounds how much it is slowed.
const SLOWDOWN_MAX: f64 = 64.0;
/// A request stops counting against the limit after one to two of these periods. It then waits for a failed
/// replica or a lock, and must not hold up the others.
const PERIOD_MS: u64 = 100;
/// Maximum number of waiting requests. Further ones start, unless they belong to a batch, and so meet the
/// node's concurrency limit.
const WAITING_MAX: usize = 4096;
/// The weight of one caller, which the keys of a batch share.
const CALLER: u64 = 1 << 20;
/// The latency above which a light request is slow until its flow's usual latency is known.
const SLOW_DEFAULT_US: f64 = 5000.0;
/// The age at which a usual latency that was measured without a bulk load is measured again beside one.
const BASELINE_AGE_MAX_MS: u64 = 300_000;

/// The index of a flow. Valid while the flow has a request in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FlowId(usize);

impl FlowId {
    /// Returns the index that the reads and the writes of a bucket have in common.
    fn bucket(self) -> usize {
        self.0 / 2
    }
}

/// The start of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Started {
    at_ms: u64,
    /// The time for which the request must pause before it runs. Always 0 unless the request was queued.
    pub(super) pause_us: u64,
}

pub(super) enum Entered {
    Started {
        started: Started,
        is_protected: bool,
    },
    /// The caller must [enqueue](Scheduler::enqueue) the request.
    MustWait,
}

/// Decides when requests start. `W` wakes a waiting request. Times are from one monotonic clock.
pub(super) struct Scheduler<W> {
    /// The index of each bucket's reads in `flows`. Its writes follow.
    buckets: BTreeMap<String, usize>,
    flows: Vec<Flow<W>>,
    /// The end of the latest bulk load of any flow, on this node or as reported by a peer.
    bulk_until_ms: u64,
    /// Until this time, a flow is busy, and may be a bulk load that is not recognized yet.
    busy_until_ms: u64,
    /// The time of the latest request of a light flow. Up to date only during a bulk load.
    last_light_ms: Option<u64>,
    /// The requests that each bulk load may run concurrently.
    limit: f64,
    /// The latest reduction of `limit`. Cleared when the limit is reset or the reduction is undone.
    reduction: Option<Reduction>,
    /// The most requests that a bulk load has run concurrently since the last light request.
    running_max: usize,
    peers: peers::PeerState,
    waiting: usize,
    next_position: u64,
    /// No bucket can be idle before this time.
    next_eviction_ms: u64,
}

/// Consecutive reductions of the concurrency limit by the slow requests of one bucket.
#[derive(Clone, Copy)]
struct Reduction {
    bucket: usize,
    previous_limit: f64,
    at_ms: u64,
}

struct Flow<W> {
    /// Requests that are running or waiting, and their weight in [`CALLER`]s.
    in_flight: usize,
    callers: u64,
    waiting: BTreeMap<u64, W>,
    /// The running requests that started in `period`, and in the period before it.
    running: [usize; 2],
    period: u64,
    /// The requests that found the flow busy in `period`, and in the period before it.
    busy_arrivals: [usize; 2],
    bulk_until_ms: u64,
    /// The end of the bucket's bulk load on other nodes.
    peer_bulk_until_ms: u64,
    last_used_ms: u64,
    /// The time of the latest request, unless the bucket has been a bulk load since.
    last_light_ms: Option<u64>,
    /// The number of requests that reached their wait limit since the last start from the head of the queue.
    overdue_starts: usize,
    last_latency_us: u64,
    baseline: Option<Baseline>,
}

impl<W> Default for Scheduler<W> {
    fn default() -> Self {
        Self {
            buckets: BTreeMap::new(),
            flows: Vec::new(),
            bulk_until_ms: 0,
            busy_until_ms: 0,
            last_light_ms: None,
            limit: LIMIT_INITIAL,
            reduction: None,
            running_max: 0,
            peers: peers::PeerState::default(),
            waiting: 0,
            next_position: 0,
            next_eviction_ms: 0,
        }
    }
}

impl<W> Scheduler<W> {
    /// Registers a request, which must later [leave](Self::leave). Returns `None` if too many buckets are in
    /// use to track another.
    pub(super) fn enter(
        &mut self,
        bucket: &str,
        is_write: bool,
        batch_keys: usize,
        now_ms: u64,
    ) -> Option<(FlowId, Entered)> {
        let id = FlowId(self.bucket_index(bucket, now_ms)? + usize::from(is_write));
        let flow = &mut self.flows[id.0];
        flow.in_flight += 1;
        flow.callers += CALLER / batch_keys as u64;
        flow.last_used_ms = now_ms;
        flow.advance(now_ms);
        if flow.in_flight > BUSY_REQUESTS {
            flow.busy_arrivals[0] += 1;
            self.busy_until_ms = now_ms + PERIOD_MS;
        }
        if flow.busy_arrivals[0].min(flow.busy_arrivals[1]) >= BULK_ARRIVALS
            || flow.in_flight >= FLOOD_REQUESTS
        {
            let is_new = now_ms >= flow.bulk_until_ms;
            flow.bulk_until_ms = now_ms + BULK_LINGER_MS;
            self.extend_bulk_period(now_ms);
            if is_new {
                self.end_protection(id);
                self.update_last_light_request(now_ms);
            }
        }
        let may_wait = batch_keys > 1 || self.waiting < WAITING_MAX;
        if may_wait && !(self.flows[id.0].waiting.is_empty() && self.has_capacity(id, now_ms)) {
            return Some((id, Entered::MustWait));
        }
        let is_light = self.is_light(id, now_ms);
        self.flows[id.0].last_light_ms = is_light.then_some(now_ms);
        let is_protected = is_light && self.has_bulk_load(now_ms);
        if is_protected {
            self.set_last_light_request(Some(now_ms), now_ms);
        }
        let started = self.start(id, now_ms);
        Some((
            id,
            Entered::Started {
                started,
                is_protected,
            },
        ))
    }

    /// Queues a request, and returns its position.
    pub(super) fn enqueue(&mut self, id: FlowId, waiter: W) -> u64 {
        self.waiting += 1;
        self.next_position += 1;
        self.flows[id.0].waiting.insert(self.next_position, waiter);
        self.next_position
    }

    /// Returns the longest time for which the request at `position` may wait, if its deadline is after
    /// `remaining`.
    pub(super) fn wait_limit(
        &self,
        id: FlowId,
        position: u64,
        batch_keys: usize,
        remaining: Duration,
    ) -> Duration {
        let latency = Duration::from_micros(self.flows[id.0].last_latency_us);
        wait::limit(position, batch_keys, remaining, latency)
    }

    pub(super) fn dequeue(&mut self, id: FlowId, position: u64) {
        self.waiting -= usize::from(self.flows[id.0].waiting.remove(&position).is_some());
    }

    /// Starts the flow's first waiting request, if the limit allows it.
    pub(super) fn start_next(&mut self, id: FlowId, now_ms: u64) -> Option<(W, Started)> {
        if self.flows[id.0].waiting.is_empty() || !self.has_capacity(id, now_ms) {
            return None;
        }
        let (_, waiter) = self.flows[id.0].waiting.pop_first()?;
        self.waiting -= 1;
        let limit = self.flow_limit(id, now_ms);
        // Overdue requests did not pause, so this request also pauses for them.
        let starts = 1 + std::mem::take(&mut self.flows[id.0].overdue_starts);
        let idle_ratio = if limit < 1.0 {
            starts as f64 / limit - 1.0
        } else {
            0.0
        };
        let started = Started {
            pause_us: (self.flows[id.0].last_latency_us as f64 * idle_ratio).min(PAUSE_MAX_US) as u64,
            ..self.start(id, now_ms)
        };
        Some((waiter, started))
    }

    /// Starts a queued request that has reached its wait limit.
    pub(super) fn start_overdue(&mut self, id: FlowId, position: u64, now_ms: u64) -> Started {
        self.dequeue(id, position);
        self.flows[id.0].overdue_starts += 1;
        self.start(id, now_ms)
    }

    fn start(&mut self, id: FlowId, now_ms: u64) -> Started {
        let flow = &mut self.flows[id.0];
        let running = flow.running(now_ms) + 1;
        flow.running[0] += 1;
        if now_ms < flow.bulk_until_ms {
            self.running_max = self.running_max.max(running);
        }
        Started {
            at_ms: now_ms,
            pause_us: 0,
        }
    }

    /// Unregisters a request. `started` is `None` if it never ran.
    pub(super) fn leave(&mut self, id: FlowId, batch_keys: usize, started: Option<Started>, now_ms: u64) {
        if !self.flows[id.0].waiting.is_empty() {
            // A queue of batches drains for longer than it takes to arrive.
            self.flows[id.0].bulk_until_ms = now_ms + BULK_LINGER_MS;
            self.extend_bulk_period(now_ms);
        }
        let flow = &mut self.flows[id.0];
        flow.in_flight -= 1;
        flow.callers -= CALLER / batch_keys as u64;
        flow.advance(now_ms);
        let age = started.map(|started| flow.period.saturating_sub(started.at_ms / PERIOD_MS));
        if let Some(running) = age.and_then(|age| flow.running.get_mut(age as usize)) {
            *running = running.saturating_sub(1);
        }
    }

    /// Learns from the latency of a successful request.
    pub(super) fn on_success(&mut self, id: FlowId, started: Started, latency_us: u64, now_ms: u64) {
        self.flows[id.0].last_latency_us = latency_us;
        if !self.is_light(id, now_ms) {
            return;
        }
        let has_bulk_load = self.has_bulk_load(now_ms);
        let (flow, latency_us) = (&mut self.flows[id.0], latency_us as f64);
        if !has_bulk_load {
            if now_ms >= self.busy_until_ms {
                flow.learn(latency_us, now_ms, now_ms + BASELINE_AGE_MAX_MS);
            }
            return;
        }
        let slow_us = flow
            .baseline
            .map_or(SLOW_DEFAULT_US, |baseline| baseline.slow_us());
        // At the lowest limit, a latency is the best that limiting can achieve.
        if self.limit < 2.0 * LIMIT_MIN && flow.baseline.is_none_or(|known| now_ms >= known.valid_until_ms) {
            flow.learn(latency_us, now_ms, 0);
        }
        let running = std::mem::take(&mut self.running_max).max(self.peers.running(now_ms)) as f64;
        if latency_us <= slow_us {
            if running + 1.0 > self.limit {
                self.limit *= self.reduction.map_or(GROWTH_INITIAL, |_| GROWTH);
            }
        } else if self.reduction.is_none_or(|last| started.at_ms > last.at_ms) {
            let used = if running > 0.0 {
                self.limit.min(running)
            } else {
                self.limit
            };
            let own = self.reduction.filter(|last| last.bucket == id.bucket());
            self.reduction = Some(Reduction {
                bucket: id.bucket(),
                previous_limit: own.map_or(self.limit, |own| own.previous_limit),
                at_ms: now_ms,
            });
            self.limit = (used / (latency_us / slow_us).clamp(2.0, 8.0)).max(LIMIT_MIN);
        }
    }

    /// Returns true if this node or a peer has a bulk load.
    pub(super) fn has_bulk_load(&self, now_ms: u64) -> bool {
        now_ms < self.bulk_until_ms
    }

    pub(super) fn is_limiting(&self, now_ms: u64) -> bool {
        self.has_bulk_load(now_ms) && self.node_limit(now_ms).is_some()
    }

    /// Returns the lower of the limits that protect the light flows of this node and of its peers.
    fn node_limit(&self, now_ms: u64) -> Option<f64> {
        let limits = [self.local_limit(now_ms), self.peers.limit(now_ms)];
        limits.into_iter().flatten().reduce(f64::min)
    }

    fn local_limit(&self, now_ms: u64) -> Option<f64> {
        self.has_light_request_within(LIGHT_LINGER_MS, now_ms)
            .then_some(self.limit)
    }

    fn has_light_request_within(&self, period_ms: u64, now_ms: u64) -> bool {
        self.last_light_ms.is_some_and(|at_ms| now_ms < at_ms + period_ms)
    }

    /// Returns the concurrency limit of a bulk load, which is infinite while no light flow is in use.
    fn flow_limit(&self, id: FlowId, now_ms: u64) -> f64 {
        let guaranteed = (self.flows[id.0].callers / CALLER) as f64 / SLOWDOWN_MAX;
        self.node_limit(now_ms)
            .map_or(f64::INFINITY, |limit| limit.max(guaranteed))
    }

    fn extend_bulk_period(&mut self, now_ms: u64) {
        if !self.has_bulk_load(now_ms) {
            (self.limit, self.reduction) = (LIMIT_INITIAL, None);
        }
        self.bulk_until_ms = now_ms + BULK_LINGER_MS;
    }

    /// Forgets the light requests of a bucket that has become a bulk load, so that its own first requests do not
    /// limit it.
    fn end_protection(&mut self, id: FlowId) {
        self.flows[id.0].last_light_ms = None;
        self.flows[id.0 ^ 1].last_light_ms = None;
        if let Some(own) = self.reduction.take_if(|last| last.bucket == id.bucket()) {
            self.limit = self.limit.max(own.previous_limit);
        }
    }

    /// Finds the latest light request of any flow, after the set of bulk loads has changed.
    fn update_last_light_request(&mut self, now_ms: u64) {
        let latest_ms = self.flows.iter().filter_map(|flow| flow.last_light_ms).max();
        self.set_last_light_request(latest_ms, now_ms);
    }

    fn set_last_light_request(&mut self, at_ms: Option<u64>, now_ms: u64) {
        if self.local_limit(now_ms).is_none() {
            (self.limit, self.reduction) = (LIMIT_INITIAL, None);
        }
        self.last_light_ms = at_ms;
    }

    /// Returns true if neither flow of the bucket is a bulk load. A bucket is not protected from itself.
    fn is_light(&self, id: FlowId, now_ms: u64) -> bool {
        let flows = [&self.flows[id.0], &self.flows[id.0 ^ 1]];
        flows
            .iter()
            .all(|flow| now_ms >= flow.bulk_until_ms.max(flow.peer_bulk_until_ms))
    }

    fn has_capacity(&mut self, id: FlowId, now_ms: u64) -> bool {
        let flow = &mut self.flows[id.0];
        if now_ms >= flow.bulk_until_ms && flow.waiting.is_empty() {
            return true;
        }
        flow.running(now_ms) < (self.flow_limit(id, now_ms) as usize).max(1)
    }

    fn bucket_index(&mut self, bucket: &str, now_ms: u64) -> Option<usize> {
        if let Some(index) = self.buckets.get(bucket) {
            return Some(*index);
        }
        let index = if self.buckets.len() < BUCKETS_MAX {
            self.flows.extend([Flow::new(), Flow::new()]);
            self.flows.len() - 2
        } else {
            self.evict_idle_bucket(now_ms)?
        };
        self.buckets.insert(bucket.to_owned(), index);
        Some(index)
    }

    /// Forgets the least recently used bucket if it is idle, and returns the index of its flows.
    fn evict_idle_bucket(&mut self, now_ms: u64) -> Option<usize> {
        if now_ms < self.next_eviction_ms {
            return None;
        }
        let last_used = |flow: &Flow<W>| {
            if flow.in_flight > 0 {
                now_ms
            } else {
                flow.last_used_ms
            }
        };
        let buckets = self.flows.chunks(2).zip((0..).step_by(2));
        let buckets = buckets.map(|(flows, index)| (last_used(&flows[0]).max(last_used(&flows[1])), index));
        let (last_used_ms, index) = buckets.min()?;
        self.next_eviction_ms = last_used_ms + LIGHT_LINGER_MS;
        if now_ms < self.next_eviction_ms {
            return None;
        }
        self.buckets.retain(|_, other| *other != index);
        self.flows[index..index + 2].fill_with(Flow::new);
        Some(index)
    }
}

impl<W> Flow<W> {
    fn new() -> Self {
        Self {
            in_flight: 0,
            callers: 0,
            waiting: BTreeMap::new(),
            running: [0; 2],
            period: 0,
            busy_arrivals: [0; 2],
            bulk_until_ms: 0,
            peer_bulk_until_ms: 0,
            last_used_ms: 0,
            last_light_ms: None,
            overdue_starts: 0,
            last_latency_us: 0,
            baseline: None,
        }
    }

    /// Makes `period` the one that contains `now_ms`.
    fn advance(&mut self, now_ms: u64) {
        let elapsed = (now_ms / PERIOD_MS).saturating_sub(self.period);
        if elapsed > 0 {
            for counts in [&mut self.running, &mut self.busy_arrivals] {
                *counts = [0, if elapsed == 1 { counts[0] } else { 0 }];
            }
            self.period += elapsed;
        }
    }

    /// Returns the number of running requests that count against the limit.
    fn running(&mut self, now_ms: u64) -> usize {
        self.advance(now_ms);
        self.running[0] + self.running[1]
    }

    fn learn(&mut self, latency_us: f64, now_ms: u64, valid_until_ms: u64) {
        let baseline = self
            .baseline
            .get_or_insert_with(|| Baseline::new(latency_us, now_ms));
        baseline.add(latency_us, now_ms);
        baseline.valid_until_ms = valid_until_ms;
    }
}

#[cfg(test)]
mod tests;
