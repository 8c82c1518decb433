//! The retry loop, and the state that clones of a client share.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use dynamo_core::types::{KeyHash, MemberId};
use dynamo_proto::v1;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore},
    task::AbortHandle,
    time::{Instant, sleep_until, timeout, timeout_at},
};
use tonic::Code;
use tracing::Instrument as _;

use crate::{
    attempts::{Attempts, RetryDecision},
    cache::Cache,
    config::{Builder, Settings},
    error::Error,
    hedge::{Budget, HEDGE_BUDGET_MAX, Stopwatch},
    limiter::{Limiter, Permit},
    nodes::Node,
    retry_marker::RetryMarker,
    routing::Router,
    status::{AttemptFailure, Origin},
    stub::{Stub, with_timeout},
    types::{OpId, WriteOptions},
};

/// An operation starts no further attempt if less than this time remains until its deadline.
pub(crate) const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(5);

/// The retry budget for `OVERLOADED` rejections, as a percentage of all operations. If all nodes are
/// overloaded, more retries would only add load.
const RETRIES_PERCENT: u32 = 20;

/// The maximum total size of a client's concurrent large writes. More would compete for bandwidth until all
/// attempts time out.
const UPLOAD_BYTES: u32 = 16 << 20;
/// Writes smaller than this are exempt from `UPLOAD_BYTES`, the limit on the total size of concurrent writes.
const SMALL_WRITE_BYTES: u32 = 64 << 10;

/// The state that clones of a client share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) router: Router,
    pub(crate) cache: Cache,
    /// The runtime of the background tasks and watches.
    pub(crate) runtime: Handle,
    pub(crate) limiter: Limiter,
    hedge_budget: Budget,
    retry_budget: Budget,
    upload: Semaphore,
    /// Triggers a ring refresh.
    pub(crate) refresh_trigger: Arc<Notify>,
    /// The background tasks. They are aborted when the last clone is dropped.
    pub(crate) tasks: OnceLock<Vec<AbortHandle>>,
}

/// The properties of an operation that the retry loop needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Operation {
    pub(crate) hash: Option<KeyHash>,
    pub(crate) is_write: bool,
    /// The operation is a conditional write or a linearizable read, which the key's first primary
    /// coordinates.
    pub(crate) is_conditional: bool,
    /// The size of a put's request; 0 for other operations.
    pub(crate) bytes: usize,
    pub(crate) deadline: Duration,
}

impl Operation {
    /// Ordinary single-key reads may be hedged: they have no side effects, and any replica can serve them.
    fn is_single_key_read(self) -> bool {
        !self.is_write && !self.is_conditional && self.hash.is_some()
    }
}

/// A node's response that may include metadata on how the request was served, such as its coordinator.
pub(crate) trait Reply {
    fn info(&self) -> Option<&v1::ResponseInfo>;

    /// Returns the coordinator's ring epoch, or 0 if the response does not report it.
    fn ring_epoch(&self) -> u64 {
        self.info().map_or(0, |info| info.ring_epoch)
    }
}

impl Shared {
    /// Creates the state that clones of a client share. The caller must pass it to `background::start`.
    pub(crate) fn new(builder: Builder, runtime: Handle) -> Result<Self, Error> {
        let Builder {
            endpoints,
            zone,
            settings,
            ..
        } = builder;
        let router = Router::new(settings.clone(), &endpoints, zone)?;
        let hedge_budget = Budget::new(settings.hedge_percent, HEDGE_BUDGET_MAX);
        let retry_budget = Budget::new(RETRIES_PERCENT, settings.overload_retries).full();
        Ok(Self {
            settings,
            router,
            cache: Cache::default(),
            runtime,
            limiter: Limiter::new(),
            hedge_budget,
            retry_budget,
            upload: Semaphore::new(UPLOAD_BYTES as usize),
            refresh_trigger: Arc::new(Notify::new()),
            tasks: OnceLock::new(),
        })
    }

    /// Sends a request, and retries until it succeeds, fails permanently or reaches its deadline.
    pub(crate) fn call<T, F>(
        &self,
        operation: Operation,
        mut send: impl FnMut(Stub, Duration) -> F,
    ) -> impl Future<Output = Result<T, Error>>
    where
        T: Reply,
        F: Future<Output = Result<T, AttemptFailure>>,
    {
        self.call_marked(operation, move |stub, attempt_timeout, _| {
            send(stub, attempt_timeout)
        })
    }

    /// Like [`Shared::call`], for a write with an op id. `send` must mark its request with the marker.
    pub(crate) fn call_marked<T, F>(
        &self,
        operation: Operation,
        send: impl FnMut(Stub, Duration, RetryMarker) -> F,
    ) -> impl Future<Output = Result<T, Error>>
    where
        T: Reply,
        F: Future<Output = Result<T, AttemptFailure>>,
    {
        let span = tracing::debug_span!("dynamo request", write = operation.is_write);
        self.retry_loop(operation, send).instrument(span)
    }

    async fn retry_loop<T, F>(
        &self,
        operation: Operation,
        mut send: impl FnMut(Stub, Duration, RetryMarker) -> F,
    ) -> Result<T, Error>
    where
        T: Reply,
        F: Future<Output = Result<T, AttemptFailure>>,
    {
        let deadline_at = Instant::now() + operation.deadline;
        let mut attempts = Attempts::new(operation.is_write);
        self.earn_retry();
        if operation.is_single_key_read() {
            self.hedge_budget.earn();
        }
        let bytes = u32::try_from(operation.bytes).map_or(UPLOAD_BYTES, |bytes| bytes.min(UPLOAD_BYTES));
        let bytes = if bytes < SMALL_WRITE_BYTES { 0 } else { bytes };
        // If the deadline passes first, the loop below reports it.
        let _upload_permit = timeout_at(deadline_at, self.upload.acquire_many(bytes)).await;
        loop {
            // Requests without a key, such as ring refreshes, must not wait behind a burst.
            let permit = match operation.hash {
                Some(_) => timeout_at(deadline_at, self.limiter.acquire()).await.ok(),
                None => None,
            };
            if deadline_at.saturating_duration_since(Instant::now()) < ATTEMPT_TIME_MIN {
                return Err(attempts.error());
            }
            match self
                .run_round(operation, deadline_at, permit, &mut attempts, &mut send)
                .await
            {
                Ok(reply) => {
                    self.observe_epoch(reply.ring_epoch());
                    return Ok(reply);
                }
                Err(RetryDecision::Fail(error)) => return Err(error),
                Err(RetryDecision::Retry(backoff)) => {
                    sleep_until((Instant::now() + backoff).min(deadline_at)).await;
                }
            }
        }
    }

    /// Sends to the best node, and hedges a slow read at a second node. Returns the first response, or the
    /// retry decision for the last failure.
    async fn run_round<T, F>(
        &self,
        operation: Operation,
        deadline_at: Instant,
        mut permit: Option<Permit<'_>>,
        attempts: &mut Attempts,
        send: &mut impl FnMut(Stub, Duration, RetryMarker) -> F,
    ) -> Result<T, RetryDecision>
    where
        F: Future<Output = Result<T, AttemptFailure>>,
    {
        let full_timeout = self.settings.attempt_timeout.min(operation.deadline);
        let mut next = self.pick(operation, attempts);
        let mut hedge_at = operation
            .is_single_key_read()
            .then(|| next.latencies.hedge_delay())
            .flatten()
            .map(|after| Instant::now() + after);
        let mut running = FuturesUnordered::new();
        loop {
            let attempt_timeout = deadline_at
                .saturating_duration_since(Instant::now())
                .min(full_timeout);
            attempts.begin(next.id);
            let marker = attempts.on_send(Instant::now());
            let request = send(self.router.nodes.stub(&next), attempt_timeout, marker);
            running.push(self.timed_attempt(operation, next, attempt_timeout, full_timeout, request));
            next = loop {
                tokio::select! {
                    Some((node, result)) = running.next() => match result {
                        Ok(reply) => return Ok(reply),
                        Err(failure) => {
                            let rejected = permit.take_if(|_| failure.is_overloaded());
                            let is_throttling = rejected.is_some_and(Permit::on_overloaded);
                            match self.decide_retry(attempts, failure, &node, is_throttling) {
                                // The other request may still succeed.
                                RetryDecision::Retry(_) if !running.is_empty() => {}
                                decision => return Err(decision),
                            }
                        }
                    },
                    () = sleep_until(hedge_at.unwrap_or(deadline_at)), if hedge_at.is_some() => {
                        hedge_at = None;
                        if let Some(hedge_node) = self.pick_hedge_node(operation, attempts, deadline_at) {
                            break hedge_node;
                        }
                    }
                }
            };
        }
    }

    /// Credits the retry budget for a new operation.
    pub(crate) fn earn_retry(&self) {
        self.retry_budget.earn();
    }

    /// Decides whether to retry a failed attempt. Retrying an `OVERLOADED` rejection takes from the retry
    /// budget, unless the limiter is reducing the load (`is_throttling`).
    pub(crate) fn decide_retry(
        &self,
        attempts: &mut Attempts,
        failure: AttemptFailure,
        node: &Node,
        is_throttling: bool,
    ) -> RetryDecision {
        let mut needs_budget = failure.is_overloaded();
        if needs_budget && is_throttling {
            attempts.exempt_last();
            needs_budget = false;
        }
        match attempts.on_failure(failure, &node.address, rand::random()) {
            RetryDecision::Retry(_) if needs_budget && !self.retry_budget.spend() => {
                RetryDecision::Fail(attempts.error())
            }
            decision => decision,
        }
    }

    fn pick(&self, operation: Operation, attempts: &Attempts) -> Arc<Node> {
        let preferred = self.preferred_coordinator(operation);
        self.router.pick(
            operation.hash,
            preferred.as_ref(),
            attempts,
            self.router.next_rotation(),
        )
    }

    /// Returns a node for a hedged read, if an untried node, enough time and hedge budget are available.
    fn pick_hedge_node(
        &self,
        operation: Operation,
        attempts: &Attempts,
        deadline_at: Instant,
    ) -> Option<Arc<Node>> {
        let node = self.pick(operation, attempts);
        let is_untried = !node.is_down() && attempts.count_at(node.id) == 0;
        let remaining = deadline_at.saturating_duration_since(Instant::now());
        (is_untried && remaining >= ATTEMPT_TIME_MIN && self.hedge_budget.spend()).then(|| {
            self.cache.hedged();
            node
        })
    }

    /// Runs one attempt and returns its node with the result. Records the latency of a read.
    async fn timed_attempt<T>(
        &self,
        operation: Operation,
        node: Arc<Node>,
        attempt_timeout: Duration,
        full_timeout: Duration,
        request: impl Future<Output = Result<T, AttemptFailure>>,
    ) -> (Arc<Node>, Result<T, AttemptFailure>) {
        let stopwatch = operation
            .is_single_key_read()
            .then(|| Stopwatch::start(&node.latencies).cap_at_hedge_delay());
        let result = self.attempt(&node, attempt_timeout, full_timeout, request).await;
        match (&result, stopwatch) {
            (Err(failure), Some(stopwatch))
                if failure.origin != Origin::TimedOut && failure.code != Code::NotFound =>
            {
                stopwatch.discard();
            }
            (_, Some(stopwatch)) => stopwatch.stop(),
            (_, None) => {}
        }
        (node, result)
    }

    /// Runs one request to one node, and updates the node's health from the result. `attempt_timeout` is
    /// `full_timeout`, or less if the operation's deadline is near.
    pub(crate) async fn attempt<T>(
        &self,
        node: &Node,
        attempt_timeout: Duration,
        full_timeout: Duration,
        request: impl Future<Output = Result<T, AttemptFailure>>,
    ) -> Result<T, AttemptFailure> {
        let started = Instant::now();
        let failure = match timeout(attempt_timeout, request).await {
            Ok(Ok(reply)) => {
                node.on_response();
                return Ok(reply);
            }
            Ok(Err(failure)) => failure,
            Err(_) => {
                AttemptFailure::timed_out(format!("no response within {} ms", attempt_timeout.as_millis()))
            }
        };
        let nodes = &self.router.nodes;
        match failure.origin {
            Origin::Node if failure.is_wrong_node() => nodes.mark_down(node, started, &failure.message),
            Origin::Node => node.on_response(),
            // An attempt that the deadline cut short does not count against the node.
            Origin::TimedOut if attempt_timeout < full_timeout / 2 => {}
            Origin::Unsent => nodes.reconnect(node),
            Origin::Connect | Origin::Transport | Origin::TimedOut => {
                // One broken connection is no evidence against the others.
                if failure.origin == Origin::TimedOut || nodes.has_down_node() {
                    nodes.reconnect_silent(node, started);
                }
                nodes.mark_down(node, started, &failure.message);
            }
        }
        Err(failure)
    }

    /// Returns the preferred coordinator: the first primary for a conditional operation, and for another
    /// write the replica that responded first to the key's last read. Paper: §5.
    fn preferred_coordinator(&self, operation: Operation) -> Option<MemberId> {
        let hash = operation.hash?;
        if operation.is_conditional {
            return self.router.first_primary(hash);
        }
        operation.is_write.then(|| self.cache.fastest(hash))?
    }

    /// Updates the client's counters and its cached bucket policy version after a successful write.
    pub(crate) fn on_write_served(
        &self,
        bucket: &str,
        operation: Operation,
        info: Option<&v1::ResponseInfo>,
    ) {
        self.cache.served(bucket, info);
        if let Some(fastest) = self.preferred_coordinator(operation) {
            let at_fastest = info.is_some_and(|info| info.coordinator == fastest.as_str());
            self.cache.on_write_after_read(at_fastest);
        }
    }

    /// Updates the client's counters after a read that a node coordinated, and caches the key's fastest
    /// replica.
    pub(crate) fn on_read_served(&self, bucket: &str, hash: KeyHash, info: Option<&v1::ResponseInfo>) {
        self.cache.served(bucket, info);
        let fastest = info.and_then(|info| MemberId::new(info.fastest.clone()).ok());
        if let Some(fastest) = fastest {
            self.cache.set_fastest(hash, fastest);
        }
    }

    /// Fetches the ring from a node, and uses it for routing if the client is ring-aware.
    pub(crate) async fn refresh(&self) -> Result<(), Error> {
        let operation = Operation {
            hash: None,
            is_write: false,
            is_conditional: false,
            bytes: 0,
            deadline: self.settings.deadline,
        };
        self.cache.evict_nodes_only_rules();
        let known_epoch = self.router.known_epoch();
        let reply = self.call(operation, |mut stub, attempt_timeout| {
            let request = with_timeout(v1::GetRingRequest { known_epoch }, attempt_timeout);
            async move { Ok(stub.grpc.get_ring(request).await?.into_inner()) }
        });
        let reply: v1::GetRingResponse = Box::pin(reply).await?;
        if let Some(ring) = reply.ring
            && self.settings.ring_aware
            && let Err(error) = self.router.adopt(ring)
        {
            tracing::warn!(%error, "rejected the ring from a node; the client's routing is unchanged");
        }
        Ok(())
    }

    /// Triggers a background refresh if a response reports a newer ring.
    pub(crate) fn observe_epoch(&self, epoch: u64) {
        if self.settings.ring_aware && epoch > self.router.epoch() {
            self.refresh_soon();
        }
    }

    /// Triggers a background refresh of the ring.
    pub(crate) fn refresh_soon(&self) {
        self.refresh_trigger.notify_one();
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        for task in self.tasks.get().into_iter().flatten() {
            task.abort();
        }
    }
}

/// Returns the caller's op id, or a random one. Retries reuse it.
pub(crate) fn op_id(options: &WriteOptions) -> Bytes {
    let id: OpId = options.op_id.unwrap_or_else(rand::random);
    Bytes::copy_from_slice(&id)
}

impl Reply for v1::GetResponse {
    fn info(&self) -> Option<&v1::ResponseInfo> {
        self.info.as_ref()
    }
}

impl Reply for v1::PutResponse {
    fn info(&self) -> Option<&v1::ResponseInfo> {
        self.info.as_ref()
    }
}

impl Reply for v1::DeleteResponse {
    fn info(&self) -> Option<&v1::ResponseInfo> {
        self.info.as_ref()
    }
}

impl Reply for v1::UpdateResponse {
    fn info(&self) -> Option<&v1::ResponseInfo> {
        self.info.as_ref()
    }
}

impl Reply for v1::ReplicaGetResponse {
    fn info(&self) -> Option<&v1::ResponseInfo> {
        None
    }

    fn ring_epoch(&self) -> u64 {
        self.ring_epoch
    }
}

impl Reply for v1::GetRingResponse {
    /// Returns `None`: a `GetRing` response needs no ring epoch as metadata, because it has the ring itself.
    fn info(&self) -> Option<&v1::ResponseInfo> {
        None
    }
}
