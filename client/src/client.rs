//! The client's operations on single keys.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_core::{ring::Ring, types::KeyHash};
use dynamo_proto::v1;
use prost::Message as _;
use tokio::{runtime::Handle, time::Instant};
use tonic::Code;

use crate::{
    attempts::{Attempts, Verdict},
    background,
    call::{Operation, Reply as _, Shared, op_id},
    config::{Builder, Coordination},
    coordinate,
    error::Error,
    memory::Stats,
    status::{Failed, Origin},
    ttl::ttl_ms,
    types::{Context, Found, Quorums, ReadOptions, Replicas, WriteOptions, Written},
};

/// The bucket of requests that name none.
const BUCKET_DEFAULT: &str = "default";
/// A key that is normally absent, for requests that should not transfer a value.
pub(crate) const PROBE_KEY: &[u8] = b"\0";

/// A handle on a cluster; clones share their connections and the ring. Dropping the last one ends the background work.
///
/// Cancelling a returned future ends the waiting; a write may then have been applied or not.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) bucket: Arc<str>,
    pub(crate) quorums: Quorums,
}

/// What one read has brought.
pub(crate) struct Read {
    pub(crate) found: Found,
    /// Some values had no room in the reply, and the context does not cover them.
    pub(crate) left_out: bool,
}

impl Builder {
    /// Makes the client without asking any node. Needs a running tokio runtime.
    ///
    /// # Errors
    /// [`Error::Configuration`] for a missing or malformed endpoint, credentials that cannot be used, a bad
    /// zone, or a zero among the times and limits.
    pub fn build(self) -> Result<Client, Error> {
        let builder = self.identify()?;
        builder.check()?;
        Client::new(builder)
    }

    /// Makes the client and fetches the ring, so that a wrong endpoint is noticed now.
    ///
    /// # Errors
    /// As [`Builder::build`]; [`Error::Unavailable`] or [`Error::DeadlineExceeded`] if no endpoint answers in time.
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.build()?;
        client.refresh_ring().await?;
        Ok(client)
    }
}

impl Client {
    /// Begins a configuration.
    pub fn builder() -> Builder {
        Builder::default()
    }

    fn new(builder: Builder) -> Result<Self, Error> {
        let Ok(runtime) = Handle::try_current() else {
            let message = "a client needs a running tokio runtime";
            return Err(Error::Configuration(message.to_owned()));
        };
        let shared = Arc::new(Shared::new(builder, runtime)?);
        background::start(&shared);
        Ok(Self {
            quorums: shared.settings.quorums,
            shared,
            bucket: BUCKET_DEFAULT.into(),
        })
    }

    /// The same client for another bucket: 1..=63 characters of `[a-z0-9-]`.
    #[must_use]
    pub fn with_bucket(&self, bucket: &str) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            bucket: bucket.into(),
            quorums: self.quorums,
        }
    }

    /// Returns a handle that shares this client's connections and overrides the quorums that are set in `quorums`.
    /// Use it for calls that take no options, such as [`Client::resolve`] and [`Client::counter`].
    #[must_use]
    pub fn with_quorums(&self, quorums: Quorums) -> Self {
        Self {
            quorums: quorums.or(self.quorums),
            ..self.clone()
        }
    }

    /// The bucket that this handle reads and writes.
    pub fn bucket(&self) -> &str {
        &self.bucket
    }

    /// The ring in use; none before the first refresh or if the client is not ring-aware.
    pub fn ring(&self) -> Option<Arc<Ring>> {
        self.shared.router.ring()
    }

    /// Asks for the ring now. The background does so every 10 s and when a reply shows a newer one.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::DeadlineExceeded`] if no node answers in time.
    pub async fn refresh_ring(&self) -> Result<(), Error> {
        self.shared.refresh().await
    }

    /// What this client and its clones have done so far.
    pub fn stats(&self) -> Stats {
        self.shared.memory.stats()
    }

    /// Checks that the credentials work and that a read quorum for one key of the bucket is reachable. Meant for
    /// readiness probes.
    ///
    /// # Errors
    /// See [`Client::find`].
    pub async fn ping(&self) -> Result<(), Error> {
        self.find(PROBE_KEY).await.map(drop)
    }

    /// All causally unrelated values of a key. Paper: §4.4.
    ///
    /// # Errors
    /// [`Error::NotFound`] if no value is live, and the others as their names say.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Found, Error> {
        self.get_with(key, &ReadOptions::default()).await
    }

    /// As [`Client::get`], with choices.
    pub async fn get_with(&self, key: impl AsRef<[u8]>, options: &ReadOptions) -> Result<Found, Error> {
        Ok(self.read(key.as_ref(), options, false).await?.found)
    }

    /// As [`Client::get`], but an absent key is an answer without values ([`Found::is_absent`]), and not an error. Its context
    /// belongs to the next put of the key, as always.
    ///
    /// # Errors
    /// As [`Client::get`], without [`Error::NotFound`].
    pub async fn find(&self, key: impl AsRef<[u8]>) -> Result<Found, Error> {
        self.find_with(key, &ReadOptions::default()).await
    }

    /// As [`Client::find`], with choices.
    pub async fn find_with(&self, key: impl AsRef<[u8]>, options: &ReadOptions) -> Result<Found, Error> {
        Ok(self.read(key.as_ref(), options, true).await?.found)
    }

    pub(crate) async fn read(
        &self,
        key: &[u8],
        options: &ReadOptions,
        absent_ok: bool,
    ) -> Result<Read, Error> {
        let message = self.get_request(Bytes::copy_from_slice(key), options, absent_ok);
        let mut operation = self.operation(key, false, options.deadline);
        let mut coordinated = None;
        if self.shared.settings.coordination == Coordination::Client {
            let until = Instant::now() + operation.deadline;
            let options = ReadOptions {
                r: options.r.or(self.quorums.r),
                pr: options.pr.or(self.quorums.pr),
                ..*options
            };
            coordinated = Box::pin(coordinate::get(&self.shared, &message, &options, until)).await;
            operation.deadline = until.saturating_duration_since(Instant::now());
        }
        let mut left_out = false;
        let found = if let Some(found) = coordinated {
            found
        } else {
            let reply = self
                .shared
                .call(operation, |stub, limit| stub.get(message.clone(), limit));
            Box::pin(reply).await.map(|reply| {
                self.shared.read(&self.bucket, self.hash(key), reply.info());
                left_out = reply.left_out > 0;
                reply.into()
            })
        };
        match found {
            // From nodes of older releases, and from this client's own coordination.
            Err(Error::NotFound { context }) if absent_ok => Ok(Found::absent(context)),
            found => found,
        }
        .map(|found| Read { found, left_out })
    }

    /// Writes a value that supersedes exactly the versions that the context covers; with [`Context::none`] it
    /// supersedes nothing and becomes a sibling of what is there.
    ///
    /// A retry repeats the same op id, so that nodes can deduplicate it while its value is still stored.
    ///
    /// # Errors
    /// Every error tells by [`Error::outcome`] what became of the write.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        context: &Context,
    ) -> Result<Written, Error> {
        self.put_with(key, value, context, &WriteOptions::default()).await
    }

    /// As [`Client::put`], with choices.
    pub async fn put_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        context: &Context,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        let key = Bytes::copy_from_slice(key.as_ref());
        let message = self.put_request(key, value.into(), context, options)?;
        self.send_put(message, options.deadline).await
    }

    pub(crate) async fn send_put(
        &self,
        message: v1::PutRequest,
        deadline: Option<Duration>,
    ) -> Result<Written, Error> {
        let mut operation = self.operation(&message.key, true, deadline);
        operation.bytes = message.encoded_len();
        self.check_size(operation.bytes)?;
        let reply = self
            .shared
            .call(operation, |stub, limit| stub.put(message.clone(), limit));
        let reply = Box::pin(reply).await?;
        self.shared.wrote(&self.bucket, operation, reply.info());
        Ok(Written::new(reply.context, reply.outcome, reply.info))
    }

    /// Deletes exactly the versions that the context covers. A put that is concurrent with it stays.
    ///
    /// # Errors
    /// As [`Client::put`]; [`Error::InvalidArgument`] for an empty context.
    pub async fn delete(&self, key: impl AsRef<[u8]>, context: &Context) -> Result<Written, Error> {
        self.delete_with(key, Some(context), &WriteOptions::default())
            .await
    }

    /// As [`Client::delete`], with choices. Without a context the coordinator reads first and deletes what it read.
    pub async fn delete_with(
        &self,
        key: impl AsRef<[u8]>,
        context: Option<&Context>,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        let operation = self.operation(key.as_ref(), true, options.deadline);
        let message = v1::DeleteRequest {
            bucket: self.bucket.to_string(),
            key: Bytes::copy_from_slice(key.as_ref()),
            context: context
                .map(|context| context.as_bytes().clone())
                .unwrap_or_default(),
            force: context.is_none(),
            w: options.w.or(self.quorums.w).map(Replicas::encode),
            pw: options.pw.or(self.quorums.pw).map(Replicas::encode),
            dw: options.dw.or(self.quorums.dw).map(Replicas::encode),
            zones: options.zones.map(Replicas::encode),
            op_id: op_id(options),
            bucket_version: self.bucket_version(),
        };
        let reply = self
            .shared
            .call(operation, |stub, limit| stub.delete(message.clone(), limit));
        let reply = Box::pin(reply).await?;
        self.shared.wrote(&self.bucket, operation, reply.info());
        Ok(Written::new(reply.context, reply.outcome, reply.info))
    }

    pub(crate) fn get_request(&self, key: Bytes, options: &ReadOptions, absent_ok: bool) -> v1::GetRequest {
        v1::GetRequest {
            bucket: self.bucket.to_string(),
            key,
            r: options.r.or(self.quorums.r).map(Replicas::encode),
            pr: options.pr.or(self.quorums.pr).map(Replicas::encode),
            bucket_version: self.bucket_version(),
            reply_bytes_max: 0,
            absent_ok,
        }
    }

    pub(crate) fn put_request(
        &self,
        key: Bytes,
        value: Bytes,
        context: &Context,
        options: &WriteOptions,
    ) -> Result<v1::PutRequest, Error> {
        Ok(v1::PutRequest {
            bucket: self.bucket.to_string(),
            key,
            value,
            context: context.as_bytes().clone(),
            w: options.w.or(self.quorums.w).map(Replicas::encode),
            pw: options.pw.or(self.quorums.pw).map(Replicas::encode),
            dw: options.dw.or(self.quorums.dw).map(Replicas::encode),
            op_id: op_id(options),
            ttl_ms: ttl_ms(options.ttl)?,
            zones: options.zones.map(Replicas::encode),
            expires_at_ms: 0,
            default_expires_at_ms: 0,
            bucket_version: self.bucket_version(),
        })
    }

    /// Of the bucket's policy, as far as this client has heard.
    pub(crate) fn bucket_version(&self) -> u64 {
        self.shared.memory.bucket_version(&self.bucket)
    }

    pub(crate) fn hash(&self, key: &[u8]) -> KeyHash {
        KeyHash::of(&self.bucket, key)
    }

    /// An encoder that refuses a message half-way looks like a broken connection: better to refuse it here.
    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Error> {
        let bytes_max = self.shared.settings.send_bytes_max;
        if bytes <= bytes_max {
            return Ok(());
        }
        Err(invalid(format!(
            "the message has {bytes} bytes, more than the client sends ({bytes_max})"
        )))
    }

    pub(crate) fn operation(&self, key: &[u8], write: bool, deadline: Option<Duration>) -> Operation {
        let deadline = deadline.unwrap_or(self.shared.settings.deadline);
        Operation {
            hash: Some(self.hash(key)),
            write,
            conditional: false,
            bytes: 0,
            deadline,
        }
    }
}

/// For what the client itself refuses to send.
pub(crate) fn invalid(message: String) -> Error {
    let mut attempts = Attempts::new(true);
    let failed = Failed::local(Origin::Node, Code::InvalidArgument, message);
    match attempts.failed(failed, "", 0.0) {
        Verdict::Fail(error) => error,
        Verdict::Retry(_) => attempts.error(),
    }
}
