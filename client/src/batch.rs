//! Many keys in one call: grouped by the node that is best for each, and retried key by key.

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
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use crate::{
    attempts::{Attempts, Verdict},
    call::{Reply as _, Shared},
    client::Client,
    error::Error,
    nodes::Node,
    status::{Failed, Origin},
    stub::{Stub, with_timeout},
    types::{Context, Found, OpId, ReadOptions, WriteOptions, Written},
};

/// Keys in one message, as the protocol says.
const MESSAGE_KEYS_MAX: usize = 100;
/// Bytes in one message of several keys, so that it stays far below any node's limit.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Messages in flight of one call.
const MESSAGES_IN_FLIGHT_MAX: usize = 16;
/// A message of many keys takes longer than one key.
const ATTEMPT_FACTOR: u32 = 2;

/// One put of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutEntry {
    /// 1..=4096 bytes.
    pub key: Bytes,
    /// Up to 1 MiB unless the cluster allows more.
    pub value: Bytes,
    /// What it supersedes.
    pub context: Context,
    /// Instead of a random one: entries of one key with equal ids count once.
    pub op_id: Option<OpId>,
}

impl PutEntry {
    /// A blind put.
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
    /// Gets many keys within one deadline. The results are in the order of the keys; each key fails alone.
    pub async fn batch_get<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &ReadOptions,
    ) -> Vec<Result<Found, Error>> {
        let found = self.batch_get_until(keys, options).await.into_iter();
        found.map(|found| Ok(found?.0)).collect()
    }

    /// As [`Client::batch_get`], with the time from which a value of a data type counts as deleted, in milliseconds since
    /// 1970; none: never. Plain values say it themselves.
    pub async fn batch_get_until<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &ReadOptions,
    ) -> Vec<Result<(Found, Option<u64>), Error>> {
        let attempt = self.shared.settings.attempt_timeout * ATTEMPT_FACTOR;
        let keys: Vec<Bytes> = keys
            .into_iter()
            .map(|key| Bytes::copy_from_slice(key.as_ref()))
            .collect();
        let replies = self.batch_read(&keys, options, false, attempt).await;
        let with_end = |reply: v1::GetResponse| {
            let ends = Some(reply.typed_expires_at_ms).filter(|ms| *ms > 0);
            (reply.into(), ends)
        };
        replies.into_iter().map(|reply| reply.map(with_end)).collect()
    }

    /// As [`Client::batch_get`], but an absent key is an answer without values, as of [`Client::find`]. Each attempt has the time of
    /// a single get, as in the clients of other languages.
    pub async fn batch_find<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        options: &ReadOptions,
    ) -> Vec<Result<Found, Error>> {
        let keys: Vec<Bytes> = keys
            .into_iter()
            .map(|key| Bytes::copy_from_slice(key.as_ref()))
            .collect();
        let attempt = self.shared.settings.attempt_timeout;
        let replies = self.batch_read(&keys, options, true, attempt).await;
        let mut all = Vec::with_capacity(keys.len());
        for (key, reply) in keys.into_iter().zip(replies) {
            all.push(match reply {
                Ok(reply) if reply.left_out == 0 => Ok(reply.into()),
                Err(Error::NotFound { context }) => Ok(Found::absent(context)),
                Err(error) if error.reason() != "VALUE_TOO_LARGE" => Err(error),
                // It has more room in a reply of its own.
                _ => self.find_with(key, options).await,
            });
        }
        all
    }

    async fn batch_read(
        &self,
        keys: &[Bytes],
        options: &ReadOptions,
        absent_ok: bool,
        attempt: Duration,
    ) -> Vec<Result<v1::GetResponse, Error>> {
        let item = |key: &Bytes| {
            Item::new(
                self.get_request(key.clone(), options, absent_ok),
                self.hash(key),
                false,
            )
        };
        let deadline = options.deadline.unwrap_or(self.shared.settings.deadline);
        Box::pin(run(
            &self.shared,
            keys.iter().map(item).collect(),
            deadline,
            attempt,
        ))
        .await
    }

    /// Puts many keys within one deadline. The results are in the order of the entries; each fails alone, never all or
    /// nothing. Each entry has its own op id, so [`WriteOptions::op_id`] is not used.
    pub async fn batch_put(
        &self,
        entries: impl IntoIterator<Item = PutEntry>,
        options: &WriteOptions,
    ) -> Vec<Result<Written, Error>> {
        let entries = entries.into_iter().map(|entry| (entry, None));
        self.batch_put_until(entries, options).await
    }

    /// As [`Client::batch_put`], with the time from which each value counts as deleted, in milliseconds since
    /// 1970 as in [`Value::expires_at_ms`](crate::Value::expires_at_ms). Without one, [`WriteOptions::ttl`]
    /// or the bucket says.
    pub async fn batch_put_until(
        &self,
        entries: impl IntoIterator<Item = (PutEntry, Option<u64>)>,
        options: &WriteOptions,
    ) -> Vec<Result<Written, Error>> {
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now_ms = u64::try_from(now_ms.as_millis()).unwrap_or(u64::MAX);
        let items = entries.into_iter().map(|(entry, expires_at_ms)| {
            let hash = self.hash(&entry.key);
            let options = WriteOptions {
                op_id: entry.op_id,
                ..*options
            };
            let mut request = self.put_request(entry.key, entry.value, &entry.context, &options);
            if let Some(expires_at_ms) = expires_at_ms {
                request.expires_at_ms = expires_at_ms;
                // For nodes of the first release, which know nothing else.
                request.ttl_ms = expires_at_ms.saturating_sub(now_ms).max(1);
            }
            Item::new(request, hash, true)
        });
        let items = items.collect();
        let deadline = options.deadline.unwrap_or(self.shared.settings.deadline);
        let attempt = self.shared.settings.attempt_timeout * ATTEMPT_FACTOR;
        Box::pin(run(&self.shared, items, deadline, attempt)).await
    }
}

/// A request that can be sent in batches.
trait Batched: Message + Clone + Sized {
    /// What a single call returns.
    type Output;

    /// Where its key is.
    fn bucket(&self) -> &str;

    /// Sends them all in one message.
    fn send(
        stub: Stub,
        requests: Vec<Self>,
        limit: Duration,
    ) -> impl Future<Output = Result<Answers<Self::Output>, Failed>> + Send;
}

/// The answers in the order of the requests, and the newest ring and policy of the bucket that they tell of.
struct Answers<T> {
    by_request: Vec<Result<T, Failed>>,
    ring_epoch: u64,
    bucket_version: u64,
}

/// One key on its way.
struct Item<R: Batched> {
    request: R,
    hash: KeyHash,
    attempts: Attempts,
    /// Its batch was too large to answer.
    alone: bool,
    result: Option<Result<R::Output, Error>>,
}

/// Items of one message to one node.
struct Chunk {
    node: Arc<Node>,
    items: Vec<usize>,
    bytes: usize,
}

impl<R: Batched> Item<R> {
    fn new(request: R, hash: KeyHash, write: bool) -> Self {
        Self {
            request,
            hash,
            attempts: Attempts::new(write),
            alone: false,
            result: None,
        }
    }
}

/// Sends in rounds: each one asks for what has no result yet.
async fn run<R: Batched>(
    shared: &Shared,
    mut items: Vec<Item<R>>,
    deadline: Duration,
    attempt: Duration,
) -> Vec<Result<R::Output, Error>> {
    let until = Instant::now() + deadline;
    for _ in &items {
        shared.earn_retry();
    }
    let usual = attempt.min(deadline);
    loop {
        let limit = until.saturating_duration_since(Instant::now()).min(usual);
        if limit.is_zero() || items.iter().all(|item| item.result.is_some()) {
            break;
        }
        let chunks = chunks(shared, &mut items);
        let calls = chunks.into_iter().map(|chunk| {
            let requests = chunk
                .items
                .iter()
                .map(|index| items[*index].request.clone())
                .collect();
            let stub = shared.router.nodes.stub(&chunk.node);
            async move {
                let request = R::send(stub, requests, limit);
                let answer = shared.attempt(&chunk.node, limit, usual, request).await;
                (chunk, answer)
            }
        });
        let calls: Vec<_> = calls.collect();
        let answers: Vec<_> = stream::iter(calls)
            .buffer_unordered(MESSAGES_IN_FLIGHT_MAX)
            .collect()
            .await;
        let mut pause = None;
        for (chunk, answer) in answers {
            pause = pause.max(absorb(shared, &mut items, &chunk, answer));
        }
        if let Some(pause) = pause {
            sleep_until((Instant::now() + pause).min(until)).await;
        }
    }
    let results = items
        .into_iter()
        .map(|item| item.result.unwrap_or_else(|| Err(item.attempts.error())));
    results.collect()
}

/// Groups what is pending by the node that is best for it now.
fn chunks<R: Batched>(shared: &Shared, items: &mut [Item<R>]) -> Vec<Chunk> {
    let mut full = Vec::new();
    let mut open: BTreeMap<usize, Chunk> = BTreeMap::new();
    let turn = shared.router.turn();
    for (index, item) in items
        .iter_mut()
        .enumerate()
        .filter(|(_, item)| item.result.is_none())
    {
        let node = shared.router.pick(Some(item.hash), None, &item.attempts, turn);
        item.attempts.begin(node.id);
        let bytes = item.request.encoded_len();
        if item.alone {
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
            let next = Chunk {
                node,
                items: Vec::new(),
                bytes: 0,
            };
            full.push(std::mem::replace(chunk, next));
        }
        chunk.items.push(index);
        chunk.bytes += bytes;
    }
    full.extend(open.into_values());
    full
}

/// Takes the answers of one message; returns how long to wait if something has to be tried again.
fn absorb<R: Batched>(
    shared: &Shared,
    items: &mut [Item<R>],
    chunk: &Chunk,
    answer: Result<Answers<R::Output>, Failed>,
) -> Option<Duration> {
    let answers = match answer {
        Ok(answers) => {
            shared.notice(answers.ring_epoch);
            if let Some(first) = chunk.items.first() {
                let bucket = items[*first].request.bucket();
                shared.memory.hears_of(bucket, answers.bucket_version);
            }
            answers.by_request
        }
        Err(failed) if chunk.items.len() > 1 && failed.code == Code::OutOfRange => {
            for index in &chunk.items {
                items[*index].alone = true;
            }
            return Some(Duration::ZERO);
        }
        Err(failed) => chunk.items.iter().map(|_| Err(failed.clone())).collect(),
    };
    let mut pause = None;
    let mut answers = answers.into_iter();
    for index in &chunk.items {
        let item = &mut items[*index];
        let answer = answers.next().unwrap_or_else(|| {
            let message = "the node's answer leaves this key out".to_owned();
            Err(Failed::local(Origin::Transport, Code::Internal, message))
        });
        match answer {
            Ok(output) => item.result = Some(Ok(output)),
            Err(failed) => match shared.judge(&mut item.attempts, failed, &chunk.node) {
                Verdict::Fail(error) => item.result = Some(Err(error)),
                Verdict::Retry(after) => pause = pause.max(Some(after)),
            },
        }
    }
    pause
}

fn unset() -> Failed {
    Failed::local(
        Origin::Transport,
        Code::Internal,
        "the node's answer for this key is empty".to_owned(),
    )
}

impl Batched for v1::GetRequest {
    type Output = v1::GetResponse;

    fn bucket(&self) -> &str {
        &self.bucket
    }

    async fn send(
        mut stub: Stub,
        requests: Vec<Self>,
        limit: Duration,
    ) -> Result<Answers<Self::Output>, Failed> {
        let request = with_timeout(v1::BatchGetRequest { requests }, limit);
        let reply = stub.calls.batch_get(request).await?.into_inner();
        let (mut ring_epoch, mut bucket_version) = (0, 0);
        let answers = reply.results.into_iter().map(|result| match result.result {
            Some(v1::get_result::Result::Response(response)) => {
                ring_epoch = ring_epoch.max(response.ring_epoch());
                let told = response.info().map_or(0, |info| info.bucket_version);
                bucket_version = bucket_version.max(told);
                Ok(response)
            }
            Some(v1::get_result::Result::Error(error)) => Err(Failed::from_error(error)),
            None => Err(unset()),
        });
        Ok(Answers {
            by_request: answers.collect(),
            ring_epoch,
            bucket_version,
        })
    }
}

impl Batched for v1::PutRequest {
    type Output = Written;

    fn bucket(&self) -> &str {
        &self.bucket
    }

    async fn send(mut stub: Stub, requests: Vec<Self>, limit: Duration) -> Result<Answers<Written>, Failed> {
        let request = with_timeout(v1::BatchPutRequest { requests }, limit);
        let reply = stub.calls.batch_put(request).await?.into_inner();
        let (mut ring_epoch, mut bucket_version) = (0, 0);
        let answers = reply.results.into_iter().map(|result| match result.result {
            Some(v1::put_result::Result::Response(response)) => {
                ring_epoch = ring_epoch.max(response.ring_epoch());
                let told = response.info().map_or(0, |info| info.bucket_version);
                bucket_version = bucket_version.max(told);
                Ok(Written::new(response.context, response.outcome, response.info))
            }
            Some(v1::put_result::Result::Error(error)) => Err(Failed::from_error(error)),
            None => Err(unset()),
        });
        Ok(Answers {
            by_request: answers.collect(),
            ring_epoch,
            bucket_version,
        })
    }
}
