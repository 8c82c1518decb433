//! One round of the retry loop: an attempt, and its hedge if the attempt is slow.

use std::{sync::Arc, time::Duration};

use dynamo_mux::REQUEST_BYTES_MAX;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use crate::{
    attempts::{Attempts, RetryDecision, is_retryable},
    call::{ATTEMPT_TIME_MIN, Shared},
    hedge::{HEDGE_RESERVE, OverdueDelay, Stopwatch},
    limiter::Permit,
    nodes::{Limits, Node, Nodes},
    operation::{Kind, Operation},
    retry_marker::RetryMarker,
    routing::can_take_hedge,
    status::{AttemptFailure, Origin},
    stub::Stub,
};

/// The largest `Operation::bytes` that is certain to be sent on a stream. The margin covers the request's
/// envelope and retry marker.
const STREAMED_BYTES_MAX: usize = REQUEST_BYTES_MAX - 64;

/// The state of one round.
pub(crate) struct Round<'a> {
    shared: &'a Shared,
    operation: Operation,
    deadline_at: Instant,
    permit: Option<Permit<'a>>,
    attempts: &'a mut Attempts,
    /// The node of the hedge, once it has been sent.
    hedge_node: Option<usize>,
    /// A write's permanent failure, which stands only if the other attempt fails too.
    rejection: Option<(Arc<Node>, AttemptFailure)>,
}

/// The times at which a round may send its hedge.
#[derive(Default)]
struct HedgeTimes {
    early: Option<Instant>,
    overdue: Option<Instant>,
}

impl<'a> Round<'a> {
    pub(crate) fn new(
        shared: &'a Shared,
        operation: Operation,
        deadline_at: Instant,
        permit: Option<Permit<'a>>,
        attempts: &'a mut Attempts,
    ) -> Self {
        Self {
            shared,
            operation,
            deadline_at,
            permit,
            attempts,
            hedge_node: None,
            rejection: None,
        }
    }

    /// Sends to the best node, and to a second node if the first is slow. Returns the first success, or the
    /// retry decision for the failures.
    pub(crate) async fn run<T, F>(
        mut self,
        send: &mut impl FnMut(Stub, Duration, RetryMarker) -> F,
    ) -> Result<T, RetryDecision>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, AttemptFailure>> + Send + 'static,
    {
        let (shared, operation, started) = (self.shared, self.operation, Instant::now());
        let (nodes, delay) = (&shared.router.nodes, self.overdue_delay());
        let overdue_after = delay.get();
        let is_hedged = self.is_hedged();
        let (deadline_at, full_timeout) = (
            self.deadline_at,
            shared.settings.attempt_timeout.min(operation.deadline),
        );
        let mut start_attempt = |node: Arc<Node>, marker, is_hedged: bool| {
            let mut stub = nodes.stub(&node);
            let is_timed = stub.is_ready && operation.hash.is_some() && operation.bytes <= STREAMED_BYTES_MAX;
            if is_timed && is_hedged && operation.kind.is_write() {
                stub.hedge_after = overdue_after;
            }
            let limits = Limits {
                timeout: deadline_at
                    .saturating_duration_since(Instant::now())
                    .min(full_timeout),
                full_timeout,
                overdue_after: is_timed.then_some(overdue_after),
            };
            let request = send(stub, limits.timeout, marker);
            (
                is_timed,
                attempt(Arc::clone(nodes), node, operation, limits, request),
            )
        };

        let node = shared.pick(operation, self.attempts);
        self.attempts.begin(node.id);
        let (is_timed, first) = start_attempt(Arc::clone(&node), self.attempts.on_send(started), is_hedged);
        let mut hedge_times = HedgeTimes::default();
        if is_hedged {
            hedge_times = self.plan_hedge(&node, is_timed.then_some(overdue_after));
        }
        let mut running = FuturesUnordered::new();
        running.push(first);
        let result = loop {
            let hedge_at = hedge_times.early.or(hedge_times.overdue);
            tokio::select! {
                // After a pause of this process, a response that has arrived makes the hedge unnecessary.
                biased;
                Some((node, result)) = running.next() => {
                    if operation.kind.is_replaced_by_hedge() && self.is_hedged_attempt(&node) {
                        continue;
                    }
                    if is_timed && is_latency_sample(&result) {
                        delay.add(started.elapsed());
                    }
                    match result {
                        Ok(reply) => break Ok(reply),
                        Err(failure) => {
                            if let Some(decision) = self.on_failure(node, failure, !running.is_empty()) {
                                break Err(decision);
                            }
                        }
                    }
                }
                () = sleep_until(hedge_at.unwrap_or(deadline_at)), if hedge_at.is_some() => {
                    let is_early = hedge_times.early.take().is_some();
                    let node = self.begin_hedge(is_early);
                    if node.is_some() || !is_early {
                        hedge_times.overdue = None;
                    }
                    if let Some(node) = node {
                        let marker = self.attempts.hedge_marker();
                        let is_final = operation.kind.is_replaced_by_hedge();
                        running.push(start_attempt(node, marker, !is_final).1);
                    }
                }
            }
        };
        if is_timed && !running.is_empty() {
            // The unanswered attempt keeps its node overdue, and marks it down if it times out.
            shared.runtime.spawn(running.count());
        }
        result
    }

    fn overdue_delay(&self) -> &'a OverdueDelay {
        match self.operation.kind {
            Kind::Read => &self.shared.read_delay,
            _ => &self.shared.write_delay,
        }
    }

    fn is_hedged(&self) -> bool {
        let Operation { kind, hash, .. } = self.operation;
        self.shared.settings.hedge_percent > 0 && hash.is_some() && kind != Kind::UnhedgedWrite
    }

    /// Returns the hedge times of an attempt at `node`, and prepares the streams that the hedge may need.
    fn plan_hedge(&self, node: &Node, overdue_after: Option<Duration>) -> HedgeTimes {
        // The delay starts after the request's `sent_at_ms`, because a node assumes that there is no hedge
        // before `sent_at_ms` plus `hedge_after_ms`.
        let started = Instant::now();
        let mut early_after = None;
        if self.operation.kind == Kind::Read {
            let is_earlier =
                |after: &Duration| overdue_after.is_none_or(|overdue_after| *after < overdue_after);
            early_after = node.latencies.hedge_delay().filter(is_earlier);
        } else if let (Some(hash), Some(_)) = (self.operation.hash, overdue_after) {
            self.shared.router.prepare_streams(hash);
        }
        HedgeTimes {
            early: early_after.map(|after| started + after),
            overdue: overdue_after.map(|after| started + after),
        }
    }

    /// Records a hedge and returns its node, if a suitable node, enough time and hedge budget are available.
    fn begin_hedge(&mut self, is_early: bool) -> Option<Arc<Node>> {
        let (shared, operation) = (self.shared, self.operation);
        let node = match operation.kind {
            Kind::Read => {
                Some(shared.pick(operation, self.attempts)).filter(|node| can_take_hedge(node, self.attempts))
            }
            kind => shared
                .router
                .pick_ready_primary(operation.hash?, !kind.is_conditional(), self.attempts),
        }?;
        let remaining = self.deadline_at.saturating_duration_since(Instant::now());
        let reserve = if is_early { HEDGE_RESERVE } else { 0 };
        if remaining < ATTEMPT_TIME_MIN || !shared.hedge_budget.spend_above(reserve) {
            return None;
        }
        shared.cache.hedged();
        self.attempts.begin(node.id);
        self.hedge_node = Some(node.id);
        if operation.kind.is_replaced_by_hedge() {
            self.attempts.on_abandoned();
        }
        Some(node)
    }

    /// Returns true if the attempt at `node` is the round's first, and its hedge has been sent.
    fn is_hedged_attempt(&self, node: &Node) -> bool {
        self.hedge_node.is_some_and(|hedge_node| hedge_node != node.id)
    }

    /// Records a failed attempt. Returns the round's decision, or `None` to wait for the other attempt.
    fn on_failure(
        &mut self,
        node: Arc<Node>,
        failure: AttemptFailure,
        is_other_running: bool,
    ) -> Option<RetryDecision> {
        let is_other_running = is_other_running && !self.operation.kind.is_replaced_by_hedge();
        let decision = if failure.is_conflict() && self.is_hedged_attempt(&node) {
            // The hedge may have caused this conflict. Only a request with a retry marker rules that out.
            RetryDecision::Retry(Duration::ZERO)
        } else if failure.is_conflict() || (!self.operation.kind.is_write() && !is_retryable(&failure)) {
            if is_other_running {
                self.attempts.on_abandoned();
            }
            return Some(self.decide(&node, failure));
        } else if is_other_running && !is_retryable(&failure) {
            self.rejection = Some((node, failure));
            return None;
        } else {
            self.decide(&node, failure)
        };
        if is_other_running {
            return None;
        }
        Some(match self.rejection.take() {
            Some((node, failure)) => self.decide(&node, failure),
            None => decision,
        })
    }

    fn decide(&mut self, node: &Node, failure: AttemptFailure) -> RetryDecision {
        let rejected = self.permit.take_if(|_| failure.is_overloaded());
        let is_throttling = rejected.is_some_and(Permit::on_overloaded);
        self.shared
            .decide_retry(self.attempts, failure, node, is_throttling)
    }
}

/// Returns true if a node has served the request, so that its latency is typical.
fn is_latency_sample<T>(result: &Result<T, AttemptFailure>) -> bool {
    let failure = result.as_ref().err();
    failure.is_none_or(|failure| failure.code == Code::NotFound || failure.is_conflict())
}

/// Runs one attempt and returns its node with the result. Records the latency of a single-key read.
async fn attempt<T>(
    nodes: Arc<Nodes>,
    node: Arc<Node>,
    operation: Operation,
    limits: Limits,
    request: impl Future<Output = Result<T, AttemptFailure>>,
) -> (Arc<Node>, Result<T, AttemptFailure>) {
    let stopwatch = (operation.kind == Kind::Read && operation.hash.is_some())
        .then(|| Stopwatch::start(&node.latencies).cap_at_hedge_delay());
    let result = nodes.attempt(&node, limits, request).await;
    let is_timed_out = result
        .as_ref()
        .is_err_and(|failure| failure.origin == Origin::TimedOut);
    match stopwatch {
        Some(stopwatch) if is_timed_out || is_latency_sample(&result) => stopwatch.stop(),
        Some(stopwatch) => stopwatch.discard(),
        None => {}
    }
    (Arc::clone(&node), result)
}
