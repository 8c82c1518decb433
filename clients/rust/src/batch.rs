//! Batch calls. Keys are grouped by their best node and retried individually.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use dynamo_core::types::KeyHash;
use dynamo_proto::v1;
use futures::{StreamExt as _, stream};
use prost::Message;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Code;

use crate::{
    attempts::{Attempts, RetryDecision},
    call::{Reply as _, Shared},
    client::Client,
    error::Error,
    limiter::Permit,
    nodes::Node,
    retry_marker::RetryMarker,
    status::{AttemptFailure, Origin},
    stub::{Stub, with_timeout},
    types::{Context, Found, OpId, ReadOptions, WriteOptions, Written},
};

/// The protocol's limit on keys per message.
pub(crate) const MESSAGE_KEYS_MAX: usize = 100;
/// The size limit of a message with several keys, far below any node's limit.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of concurrent messages per call.
const MESSAGES_IN_FLIGHT_MAX: usize = 16;
/// The factor by which an unthrottled batch's attempt timeout exceeds that of a single request.
const ATTEMPT_FACTOR: u32 = 2;

/// One put of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutEntry {
    /// The key to write, 1..=4096 bytes long.
    pub key: Bytes,
    /// The value to write: up to 1 MiB, unless the cluster allows more.
    pub value: Bytes,
    /// The context of the versions that this put supersedes.
    pub context: Context,
    /// The idempotency key; random if `None`. Entries with the same key, value and id are applied once; see
    /// [`OpId`]. Unlike [`WriteOptions::op_id`], it does not make the coordinator search other replicas for
    /// an earlier call, so a repeated entry can be applied again at a node that has missed the first.
    pub op_id: Option<OpId>,
}

impl PutEntry {
    /// Returns a batch entry without a causal context, so its value becomes a sibling of any existing values.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            value: value.into(),
            context: Context::none(),
            op_id: None,
        }
    }
}

impl Client {
    /// Reads many keys within one deadline. The results are in input order. Each key can fail separately.
    pub async fn batch_get<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &ReadOptions,
    ) -> Vec<Result<Found, Error>> {
        let found = self.batch_get_until(keys, options).await.into_iter();
        found.map(|found| Ok(found?.0)).collect()
    }

    /// Like [`Client::batch_get`], but also returns when a CRDT expires, in Unix milliseconds (`None` means
    /// never). Plain values carry their own expiry.
    pub async fn batch_get_until<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &ReadOptions,
    ) -> Vec<Result<(Found, Option<u64>), Error>> {
        let keys: Vec<Bytes> = keys
            .into_iter()
            .map(|key| Bytes::copy_from_slice(key.as_ref()))
            .collect();
        let replies = self
            .read_batch(&keys, options, false)
            .unthrottled()
            .run(options.deadline)
            .await;
        let with_expiry = |reply: v1::GetResponse| {
            let expiry = Some(reply.typed_expires_at_ms).filter(|ms| *ms > 0);
            (reply.into(), expiry)
        };
        replies.into_iter().map(|reply| reply.map(with_expiry)).collect()
    }

    /// Like [`Client::batch_get`], but an absent key is a result without values, as for [`Client::find`].
    /// Each attempt has the timeout of a single get.
    pub async fn batch_find<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &ReadOptions,
    ) -> Vec<Result<Found, Error>> {
        let keys: Vec<Bytes> = keys
            .into_iter()
            .map(|key| Bytes::copy_from_slice(key.as_ref()))
            .collect();
        let replies = self.read_batch(&keys, options, true).run(options.deadline).await;
        let mut all = Vec::with_capacity(keys.len());
        for (key, reply) in keys.into_iter().zip(replies) {
            all.push(match reply {
                Ok(reply) if reply.left_out == 0 => Ok(reply.into()),
                Err(Error::NotFound { context }) => Ok(Found::absent(context)),
                Err(error) if !is_too_large(&error) => Err(error),
                // The key's values may fit into a response of their own.
                _ => self.find_with(key, options).await,
            });
        }
        all
    }

    pub(crate) fn read_batch(
        &self,
        keys: &[Bytes],
        options: &ReadOptions,
        absent_ok: bool,
    ) -> Batch<'_, v1::GetRequest> {
        let request = |key: &Bytes| self.get_request(key.clone(), options, absent_ok);
        Batch::new(self, keys.iter().map(request).collect())
    }

    /// Writes many keys within one deadline. The results are in entry order. The batch is not atomic: each
    /// entry can fail separately. Each entry has its own op id, so [`WriteOptions::op_id`] is ignored.
    pub async fn batch_put(
        &self,
        entries: impl IntoIterator<Item = PutEntry>,
        options: &WriteOptions,
    ) -> Vec<Result<Written, Error>> {
        let entries = entries.into_iter().map(|entry| (entry, None));
        self.batch_put_until(entries, options).await
    }

    /// Like [`Client::batch_put`], with an absolute expiry for each value, in Unix milliseconds. Without one,
    /// [`WriteOptions::ttl`] or the bucket's TTL applies.
    pub async fn batch_put_until(
        &self,
        entries: impl IntoIterator<Item = (PutEntry, Option<u64>)>,
        options: &WriteOptions,
    ) -> Vec<Result<Written, Error>> {
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now_ms = u64::try_from(now_ms.as_millis()).unwrap_or(u64::MAX);
        let requests = entries.into_iter().map(|(entry, expires_at_ms)| {
            let options = WriteOptions {
                op_id: entry.op_id,
                ..*options
            };
            let mut request = self.put_request(entry.key, entry.value, &entry.context, &options)?;
            // Bulk loads give every entry an op id. A search for each would cost as much as the write.
            request.attempt = Some(v1::Attempt::default());
            if let Some(expires_at_ms) = expires_at_ms {
                request.expires_at_ms = expires_at_ms;
                // Otherwise a node that is too old for `expires_at_ms` would silently drop the expiry.
                request.ttl_ms = expires_at_ms.saturating_sub(now_ms).max(1);
            }
            Ok(request)
        });
        let requests: Vec<Result<_, Error>> = requests.collect();
        let count = requests.len();
        match requests.into_iter().collect() {
            Ok(requests) => {
                Batch::new(self, requests)
                    .unthrottled()
                    .run(options.deadline)
                    .await
            }
            // The options are invalid, so every entry fails.
            Err(error) => vec![Err(error); count],
        }
    }
}

/// Returns true if a key's value did not fit into a batch response. A single get may still return it.
pub(crate) fn is_too_large(error: &Error) -> bool {
    error.reason() == "VALUE_TOO_LARGE"
}

/// A request that can be sent in batches.
pub(crate) trait Batched: Message + Clone + Sized {
    /// The result of one request.
    type Output;

    const IS_WRITE: bool;

    fn bucket(&self) -> &str;

    fn key(&self) -> &Bytes;

    /// Returns the request as it is to be sent now.
    fn marked(self, _: RetryMarker) -> Self {
        self
    }

    /// Sends the requests in one message.
    fn send(
        stub: Stub,
        requests: Vec<Self>,
        attempt_timeout: Duration,
    ) -> impl Future<Output = Result<BatchResults<Self::Output>, AttemptFailure>> + Send;
}

/// The results of one message in request order, and the latest ring epoch and policy version that they
/// report.
pub(crate) struct BatchResults<T> {
    by_request: Vec<Result<T, AttemptFailure>>,
    ring_epoch: u64,
    bucket_version: u64,
}

/// One request of a batch.
struct Item<R: Batched> {
    request: R,
    hash: KeyHash,
    attempts: Attempts,
    /// True if a batch response that included this request was too large, so the retry gets its own message.
    send_alone: bool,
    result: Option<Result<R::Output, Error>>,
}

/// The requests of a batch that are sent to one node in one message, as indexes into the batch's items.
struct Chunk {
    node: Arc<Node>,
    items: Vec<usize>,
    bytes: usize,
}

/// The requests of one batch call, with their retry state and results.
pub(crate) struct Batch<'a, R: Batched> {
    shared: &'a Shared,
    items: Vec<Item<R>>,
    attempt_timeout: Duration,
    /// Each message needs a permit from the client's concurrency limiter.
    is_throttled: bool,
}

impl<'a, R: Batched> Batch<'a, R> {
    pub(crate) fn new(client: &'a Client, requests: Vec<R>) -> Self {
        let item = |request: R| {
            client.shared.earn_retry();
            Item {
                hash: client.hash(request.key()),
                request,
                attempts: Attempts::new(R::IS_WRITE),
                send_alone: false,
                result: None,
            }
        };
        Self {
            shared: &client.shared,
            items: requests.into_iter().map(item).collect(),
            attempt_timeout: client.shared.settings.attempt_timeout,
            is_throttled: true,
        }
    }

    /// Makes the batch bypass the client's concurrency limiter, and doubles its attempt timeout. For bulk
    /// tools, which slow down by themselves when single keys fail.
    fn unthrottled(mut self) -> Self {
        self.attempt_timeout *= ATTEMPT_FACTOR;
        self.is_throttled = false;
        self
    }

    /// Returns one result per request, within `deadline` or else the client's deadline.
    async fn run(mut self, deadline: Option<Duration>) -> Vec<Result<R::Output, Error>> {
        let deadline_at = Instant::now() + deadline.unwrap_or(self.shared.settings.deadline);
        Box::pin(self.run_until_error(deadline_at, |_| false)).await;
        self.into_results()
    }

    /// Sends the pending requests in rounds, until all have a result. Stops early, and returns the key and
    /// its error, if a request fails with an error that `is_fatal`, or is still pending at `deadline_at`.
    pub(crate) async fn run_until_error(
        &mut self,
        deadline_at: Instant,
        is_fatal: fn(&Error) -> bool,
    ) -> Option<(Bytes, Error)> {
        let full_timeout = self
            .attempt_timeout
            .min(deadline_at.saturating_duration_since(Instant::now()));
        let mut backoff = None;
        loop {
            for item in &mut self.items {
                let Some(Err(error)) = &item.result else { continue };
                if self.shared.recover_from_denial(&mut item.attempts, error).await {
                    item.result = None;
                } else if is_fatal(error) {
                    return Some((item.request.key().clone(), error.clone()));
                }
            }
            if let Some(backoff) = backoff {
                sleep_until((Instant::now() + backoff).min(deadline_at)).await;
            }
            let pending = self.items.iter().find(|item| item.result.is_none())?;
            if Instant::now() >= deadline_at {
                return Some((pending.request.key().clone(), pending.attempts.error()));
            }
            backoff = self.run_round(deadline_at, full_timeout).await;
        }
    }

    /// Sends the batch's pending requests once, and records the results. `full_timeout` is the attempt
    /// timeout, which `deadline_at` may shorten. Returns the backoff before the next round, if one is needed.
    async fn run_round(&mut self, deadline_at: Instant, full_timeout: Duration) -> Option<Duration> {
        let (shared, is_throttled) = (self.shared, self.is_throttled);
        shared.check_expiry.wait_if_expired(deadline_at).await;
        let mut calls = Vec::new();
        // Large writes to one node would compete for bandwidth and time out together.
        let is_one_per_node = is_throttled && R::IS_WRITE;
        for chunk in chunks(shared, &mut self.items, is_one_per_node) {
            let requests = chunk.items.iter().map(|index| {
                let item = &mut self.items[*index];
                (item.request.clone(), item.attempts.on_send(Instant::now()))
            });
            let requests: Vec<_> = requests.collect();
            calls.push(async move {
                let permit = if is_throttled {
                    timeout_at(deadline_at, shared.limiter.acquire()).await.ok()
                } else {
                    None
                };
                let attempt_timeout = deadline_at
                    .saturating_duration_since(Instant::now())
                    .min(full_timeout);
                if attempt_timeout.is_zero() {
                    return None;
                }
                let requests = requests
                    .into_iter()
                    .map(|(request, marker)| request.marked(marker));
                let requests = requests.collect();
                let request = R::send(shared.router.nodes.stub(&chunk.node), requests, attempt_timeout);
                let response = shared
                    .attempt(&chunk.node, attempt_timeout, full_timeout, request)
                    .await;
                let is_throttling = is_overloaded(&response) && permit.is_some_and(Permit::on_overloaded);
                Some((chunk, response, is_throttling))
            });
        }
        let results: Vec<_> = stream::iter(calls)
            .buffer_unordered(MESSAGES_IN_FLIGHT_MAX)
            .collect()
            .await;
        let mut backoff = None;
        for (chunk, response, is_throttling) in results.into_iter().flatten() {
            backoff = backoff.max(record_results(
                shared,
                &mut self.items,
                &chunk,
                response,
                is_throttling,
            ));
        }
        backoff
    }

    /// Returns true if any write of the batch was or may have been applied.
    pub(crate) fn may_have_written(&self) -> bool {
        let may_have_written =
            |item: &Item<R>| matches!(item.result, Some(Ok(_))) || item.attempts.may_have_written();
        self.items.iter().any(may_have_written)
    }

    /// Returns the results in request order. A pending request reports its last failure.
    pub(crate) fn into_results(self) -> Vec<Result<R::Output, Error>> {
        let result = |item: Item<R>| item.result.unwrap_or_else(|| Err(item.attempts.error()));
        self.items.into_iter().map(result).collect()
    }
}

fn is_overloaded<T>(response: &Result<BatchResults<T>, AttemptFailure>) -> bool {
    match response {
        Ok(results) => results
            .by_request
            .iter()
            .any(|result| result.as_ref().is_err_and(AttemptFailure::is_overloaded)),
        Err(failure) => failure.is_overloaded(),
    }
}

/// Groups the pending items into messages by their currently best node. With `is_one_per_node`, items that do
/// not fit into their node's first message stay pending.
fn chunks<R: Batched>(shared: &Shared, items: &mut [Item<R>], is_one_per_node: bool) -> Vec<Chunk> {
    let mut full = Vec::new();
    let mut open: BTreeMap<usize, Chunk> = BTreeMap::new();
    let rotation = shared.router.next_rotation();
    for (index, item) in items
        .iter_mut()
        .enumerate()
        .filter(|(_, item)| item.result.is_none())
    {
        let node = shared
            .router
            .pick(Some(item.hash), None, &item.attempts, rotation);
        let bytes = item.request.encoded_len();
        if item.send_alone {
            item.attempts.begin(node.id);
            full.push(Chunk {
                node,
                items: vec![index],
                bytes,
            });
            continue;
        }
        let chunk = open.entry(node.id).or_insert_with(|| Chunk {
            node: Arc::clone(&node),
            items: Vec::new(),
            bytes: 0,
        });
        let fits = chunk.items.len() < MESSAGE_KEYS_MAX && chunk.bytes + bytes <= MESSAGE_BYTES_MAX;
        if !fits && !chunk.items.is_empty() {
            if is_one_per_node {
                continue;
            }
            let next = Chunk {
                node,
                items: Vec::new(),
                bytes: 0,
            };
            full.push(std::mem::replace(chunk, next));
        }
        item.attempts.begin(chunk.node.id);
        chunk.items.push(index);
        chunk.bytes += bytes;
    }
    full.extend(open.into_values());
    full
}

/// Stores the results of one batch message in its `items`. `is_throttling` is true if the concurrency limiter
/// is already reducing the load. Returns the backoff if an item must be retried.
fn record_results<R: Batched>(
    shared: &Shared,
    items: &mut [Item<R>],
    chunk: &Chunk,
    response: Result<BatchResults<R::Output>, AttemptFailure>,
    is_throttling: bool,
) -> Option<Duration> {
    let results = match response {
        Ok(results) => {
            shared.observe_epoch(results.ring_epoch);
            if let Some(first) = chunk.items.first() {
                let bucket = items[*first].request.bucket();
                shared
                    .cache
                    .observe_policy_version(bucket, results.bucket_version);
            }
            results.by_request
        }
        Err(failure) if chunk.items.len() > 1 && failure.code == Code::OutOfRange => {
            for index in &chunk.items {
                items[*index].send_alone = true;
            }
            return Some(Duration::ZERO);
        }
        Err(failure) => chunk.items.iter().map(|_| Err(failure.clone())).collect(),
    };
    // A retry costs no budget if it adds less load: the limiter is throttling, or the batch has shrunk.
    let sheds_load = is_throttling || results.iter().any(Result::is_ok);
    let mut backoff = None;
    let mut results = results.into_iter();
    for index in &chunk.items {
        let item = &mut items[*index];
        let response = results.next().unwrap_or_else(|| {
            let message = "the node's batch response has no result for this key".to_owned();
            Err(AttemptFailure::local(Origin::Transport, Code::Internal, message))
        });
        match response {
            Ok(output) => item.result = Some(Ok(output)),
            // Not a failure: the node served the keys before this one, and the response is full.
            Err(failure) if failure.reason == "REPLY_FULL" && chunk.items.first() != Some(index) => {
                item.attempts.exempt_last();
            }
            Err(failure) => match shared.decide_retry(&mut item.attempts, failure, &chunk.node, sheds_load) {
                RetryDecision::Fail(error) => item.result = Some(Err(error)),
                RetryDecision::Retry(after) => backoff = backoff.max(Some(after)),
            },
        }
    }
    backoff
}

fn empty_result() -> AttemptFailure {
    AttemptFailure::local(
        Origin::Transport,
        Code::Internal,
        "the node's batch response has neither a result nor an error for this key".to_owned(),
    )
}

impl Batched for v1::GetRequest {
    type Output = v1::GetResponse;

    const IS_WRITE: bool = false;

    fn key(&self) -> &Bytes {
        &self.key
    }

    fn bucket(&self) -> &str {
        &self.bucket
    }

    async fn send(
        stub: Stub,
        requests: Vec<Self>,
        attempt_timeout: Duration,
    ) -> Result<BatchResults<Self::Output>, AttemptFailure> {
        let request = with_timeout(v1::BatchGetRequest { requests }, attempt_timeout);
        let reply = stub.grpc().batch_get(request).await?.into_inner();
        let (mut ring_epoch, mut bucket_version) = (0, 0);
        let results = reply.results.into_iter().map(|result| match result.result {
            Some(v1::get_result::Result::Response(response)) => {
                ring_epoch = ring_epoch.max(response.ring_epoch());
                let reported = response.info().map_or(0, |info| info.bucket_version);
                bucket_version = bucket_version.max(reported);
                Ok(response)
            }
            Some(v1::get_result::Result::Error(error)) => Err(AttemptFailure::from_error(error)),
            None => Err(empty_result()),
        });
        Ok(BatchResults {
            by_request: results.collect(),
            ring_epoch,
            bucket_version,
        })
    }
}

impl Batched for v1::PutRequest {
    type Output = Written;

    const IS_WRITE: bool = true;

    fn marked(self, marker: RetryMarker) -> Self {
        marker.mark(self)
    }

    fn key(&self) -> &Bytes {
        &self.key
    }

    fn bucket(&self) -> &str {
        &self.bucket
    }

    async fn send(
        stub: Stub,
        requests: Vec<Self>,
        attempt_timeout: Duration,
    ) -> Result<BatchResults<Written>, AttemptFailure> {
        let request = with_timeout(v1::BatchPutRequest { requests }, attempt_timeout);
        let reply = stub.grpc().batch_put(request).await?.into_inner();
        let (mut ring_epoch, mut bucket_version) = (0, 0);
        let results = reply.results.into_iter().map(|result| match result.result {
            Some(v1::put_result::Result::Response(response)) => {
                ring_epoch = ring_epoch.max(response.ring_epoch());
                let reported = response.info().map_or(0, |info| info.bucket_version);
                bucket_version = bucket_version.max(reported);
                Ok(Written::new(&response.context, response.outcome, response.info))
            }
            Some(v1::put_result::Result::Error(error)) => Err(AttemptFailure::from_error(error)),
            None => Err(empty_result()),
        });
        Ok(BatchResults {
            by_request: results.collect(),
            ring_epoch,
            bucket_version,
        })
    }
}
