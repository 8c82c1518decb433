//! The retry loop, and the state that clones of a client share.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use dynamo_core::types::{KeyHash, MemberId};
use dynamo_proto::v1;
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore},
    task::AbortHandle,
    time::{Instant, sleep_until, timeout_at},
};
use tracing::Instrument as _;

use crate::{
    attempts::{Attempts, RetryDecision},
    background::reload_credentials,
    binding::{CheckExpiry, MemberAddresses},
    cache::Cache,
    config::{Builder, Settings},
    error::Error,
    hedge::{Budget, OverdueDelay},
    limiter::Limiter,
    nodes::{Limits, Node},
    operation::{Kind, Operation},
    retry_marker::RetryMarker,
    round::Round,
    routing::Router,
    status::AttemptFailure,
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
    pub(crate) check_expiry: CheckExpiry,
    pub(crate) member_addresses: MemberAddresses,
    pub(crate) cache: Cache,
    /// The runtime of the background tasks and watches.
    pub(crate) runtime: Handle,
    pub(crate) limiter: Limiter,
    pub(crate) hedge_budget: Budget,
    /// The overdue delay of ordinary reads.
    pub(crate) read_delay: OverdueDelay,
    /// The overdue delay of all other single-key requests.
    pub(crate) write_delay: OverdueDelay,
    retry_budget: Budget,
    upload: Semaphore,
    /// Triggers a ring refresh.
    pub(crate) refresh_trigger: Arc<Notify>,
    /// The background tasks. They are aborted when the last clone is dropped.
    pub(crate) tasks: OnceLock<Vec<AbortHandle>>,
}

/// A node's response that may include metadata on how the request was served, such as its coordinator.
pub(crate) trait Reply: Send + 'static {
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
        let hedge_budget = Budget::for_hedges(settings.hedge_percent);
        let retry_budget = Budget::new(RETRIES_PERCENT, settings.overload_retries).full();
        Ok(Self {
            check_expiry: CheckExpiry::new(&settings),
            member_addresses: MemberAddresses::default(),
            settings,
            router,
            cache: Cache::default(),
            runtime,
            limiter: Limiter::new(),
            hedge_budget,
            read_delay: OverdueDelay::default(),
            write_delay: OverdueDelay::default(),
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
        F: Future<Output = Result<T, AttemptFailure>> + Send + 'static,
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
        F: Future<Output = Result<T, AttemptFailure>> + Send + 'static,
    {
        let span = tracing::debug_span!("dynamo request", write = operation.kind.is_write());
        self.retry_loop(operation, send).instrument(span)
    }

    async fn retry_loop<T, F>(
        &self,
        operation: Operation,
        mut send: impl FnMut(Stub, Duration, RetryMarker) -> F,
    ) -> Result<T, Error>
    where
        T: Reply,
        F: Future<Output = Result<T, AttemptFailure>> + Send + 'static,
    {
        let mut attempts = Attempts::new(operation.kind.is_write());
        let deadline_at = Instant::now() + operation.deadline;
        self.check_expiry.wait_if_expired(deadline_at).await;
        self.earn_retry();
        if operation.hash.is_some() {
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
            let round = Round::new(self, operation, deadline_at, permit, &mut attempts);
            match round.run(&mut send).await {
                Ok(reply) => {
                    self.observe_epoch(reply.ring_epoch());
                    return Ok(reply);
                }
                Err(RetryDecision::Fail(error)) => {
                    if !self.recover_from_denial(&mut attempts, &error).await {
                        return Err(error);
                    }
                }
                Err(RetryDecision::Retry(backoff)) => {
                    sleep_until((Instant::now() + backoff).min(deadline_at)).await;
                }
            }
        }
    }

    /// After an operation's first denial, reads the credentials again and replaces the connections. Returns
    /// true if the operation must then be retried.
    pub(crate) async fn recover_from_denial(&self, attempts: &mut Attempts, error: &Error) -> bool {
        let Some(credentials) = &self.settings.credentials else {
            return false;
        };
        if credentials.is_fixed() || !attempts.claim_denial_retry(error) {
            return false;
        }
        Box::pin(reload_credentials(self)).await;
        credentials.reconnect_if_due(|| self.router.nodes.reconnect_all());
        true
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

    /// Returns the best node for an operation's next attempt.
    pub(crate) fn pick(&self, operation: Operation, attempts: &Attempts) -> Arc<Node> {
        let preferred = self.preferred_coordinator(operation);
        self.router.pick(
            operation.hash,
            preferred.as_ref(),
            attempts,
            self.router.next_rotation(),
        )
    }

    /// Runs one request to one node, and updates the node's health from the result. `attempt_timeout` is
    /// `full_timeout`, or less if the operation's deadline is near.
    pub(crate) fn attempt<T>(
        &self,
        node: &Node,
        attempt_timeout: Duration,
        full_timeout: Duration,
        request: impl Future<Output = Result<T, AttemptFailure>>,
    ) -> impl Future<Output = Result<T, AttemptFailure>> {
        let limits = Limits {
            timeout: attempt_timeout,
            full_timeout,
            overdue_after: None,
        };
        self.router.nodes.attempt(node, limits, request)
    }

    /// Returns the preferred coordinator: the first primary for a conditional operation, and for a write that
    /// may follow a read the replica that responded first to the key's last read. Paper: §5.
    fn preferred_coordinator(&self, operation: Operation) -> Option<MemberId> {
        let hash = operation.hash?;
        match operation.kind {
            kind if kind.is_conditional() => self.router.first_primary(hash),
            Kind::Put | Kind::UnhedgedWrite => self.cache.fastest(hash),
            _ => None,
        }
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
            kind: Kind::Read,
            bytes: 0,
            deadline: self.settings.deadline,
        };
        self.cache.evict_nodes_only_rules();
        let known_epoch = self.router.known_epoch();
        // With this flag, a removed member responds too, and names its successors. The first ring must come from a
        // node that serves requests.
        let with_primaries = self.router.ring().is_some();
        let reply = self.call(operation, |stub, attempt_timeout| {
            let request = with_timeout(
                v1::GetRingRequest {
                    known_epoch,
                    with_primaries,
                },
                attempt_timeout,
            );
            async move { Ok(stub.grpc().get_ring(request).await?.into_inner()) }
        });
        let reply: v1::GetRingResponse = Box::pin(reply).await?;
        if let Some(cluster) = self.member_addresses.record(&reply) {
            self.router.bind(cluster);
        }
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
