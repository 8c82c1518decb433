//! Single-key operations.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_core::{ring::Ring, types::KeyHash};
use dynamo_proto::v1;
use prost::Message as _;
use tokio::{runtime::Handle, time::Instant};
use tonic::Code;

use crate::{
    attempts::{Attempts, RetryDecision},
    background,
    cache::Stats,
    call::{Reply as _, Shared, op_id},
    config::{Builder, Coordination},
    coordinate,
    error::Error,
    operation::{Kind, Operation},
    retry_marker::first_attempt,
    routing::ClientStatus,
    status::{AttemptFailure, Origin},
    ttl::ttl_ms,
    types::{Context, Found, Quorums, ReadOptions, Replicas, WriteOptions, Written},
};

/// The bucket of a new client.
const BUCKET_DEFAULT: &str = "default";
/// A key that is normally absent, for requests that should not transfer a value.
pub(crate) const PROBE_KEY: &[u8] = b"\0";

/// A handle to a cluster. Clones share their connections and the ring. Dropping the last clone stops the
/// background tasks.
///
/// Dropping a returned future stops waiting for the result; a write may or may not have been applied.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) bucket: Arc<str>,
    pub(crate) quorums: Quorums,
    pub(crate) has_removable_expiries: bool,
}

/// The values that a single-key read found, and whether the response omitted siblings.
pub(crate) struct ReadResult {
    pub(crate) found: Found,
    /// Some siblings did not fit into the response, and the context does not cover them.
    pub(crate) is_truncated: bool,
}

impl Builder {
    /// Creates the client without contacting a node. Needs a running tokio runtime.
    ///
    /// # Errors
    /// [`Error::Configuration`] for a missing or malformed endpoint, unusable credentials, an invalid zone,
    /// or a timeout, limit or quorum of zero.
    pub fn build(self) -> Result<Client, Error> {
        let builder = self.load_credentials()?;
        builder.validate()?;
        Client::new(builder)
    }

    /// Creates the client and fetches the ring, so that a wrong endpoint is detected at once.
    ///
    /// # Errors
    /// See [`Builder::build`]. [`Error::Unavailable`] or [`Error::DeadlineExceeded`] if no endpoint responds
    /// in time.
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.build()?;
        client.refresh_ring().await?;
        Ok(client)
    }
}

impl Client {
    /// Returns a builder with the default settings.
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
            has_removable_expiries: false,
        })
    }

    /// Returns a handle for another bucket, whose name is 1..=63 characters of `[a-z0-9-]`. It shares this
    /// client's connections.
    #[must_use]
    pub fn with_bucket(&self, bucket: &str) -> Self {
        Self {
            bucket: bucket.into(),
            ..self.clone()
        }
    }

    /// Returns a handle that shares this client's connections and overrides the quorums that are set in
    /// `quorums`. Use it for calls that take no options, such as [`Client::resolve`] and [`Client::counter`].
    #[must_use]
    pub fn with_quorums(&self, quorums: Quorums) -> Self {
        Self {
            quorums: quorums.or(self.quorums),
            ..self.clone()
        }
    }

    /// Returns a handle for restoring values whose expiry came from their bucket's TTL. If that TTL has been
    /// removed, a later update removes the expiry of a value that this handle wrote, instead of keeping it.
    #[must_use]
    pub fn with_removable_expiries(&self) -> Self {
        Self {
            has_removable_expiries: true,
            ..self.clone()
        }
    }

    /// Returns the bucket that this handle reads and writes.
    pub fn bucket(&self) -> &str {
        &self.bucket
    }

    /// Returns the ring in use; `None` before the first refresh or if the client is not ring-aware.
    pub fn ring(&self) -> Option<Arc<Ring>> {
        self.shared.router.ring()
    }

    /// Fetches the ring now. A background task does so every 10 s, and when a response reports a newer ring.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::DeadlineExceeded`] if no node responds in time.
    pub async fn refresh_ring(&self) -> Result<(), Error> {
        self.shared.refresh().await
    }

    /// Returns the client's cluster, zone and connected members, without sending a request.
    pub fn status(&self) -> ClientStatus {
        self.shared.router.status()
    }

    /// Returns the request counters of this client and its clones.
    pub fn stats(&self) -> Stats {
        self.shared.cache.stats()
    }

    /// Checks that the credentials work and that a read quorum for one key of the bucket is reachable. Meant
    /// for readiness probes. The key is absent, so at least N - W + 1 primaries must respond, whatever
    /// `r` is.
    ///
    /// # Errors
    /// See [`Client::find`].
    pub async fn ping(&self) -> Result<(), Error> {
        self.find(PROBE_KEY).await.map(drop)
    }

    /// Returns all concurrent values of a key. Paper: §4.4.
    ///
    /// # Errors
    /// [`Error::NotFound`] if no value is live. See [`Error`] for the others.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Found, Error> {
        self.get_with(key, &ReadOptions::default()).await
    }

    /// Like [`Client::get`], with a quorum or deadline for this read.
    pub async fn get_with(&self, key: impl AsRef<[u8]>, options: &ReadOptions) -> Result<Found, Error> {
        Ok(self.read(key.as_ref(), options, false).await?.found)
    }

    /// Like [`Client::get`], but an absent key is a result without values ([`Found::is_absent`]) instead of
    /// an error. Pass its context to the next put of the key, as usual.
    ///
    /// # Errors
    /// See [`Client::get`], except for [`Error::NotFound`].
    pub async fn find(&self, key: impl AsRef<[u8]>) -> Result<Found, Error> {
        self.find_with(key, &ReadOptions::default()).await
    }

    /// Like [`Client::find`], with a quorum or deadline for this read.
    pub async fn find_with(&self, key: impl AsRef<[u8]>, options: &ReadOptions) -> Result<Found, Error> {
        Ok(self.read(key.as_ref(), options, true).await?.found)
    }

    pub(crate) async fn read(
        &self,
        key: &[u8],
        options: &ReadOptions,
        absent_ok: bool,
    ) -> Result<ReadResult, Error> {
        let message = self.get_request(Bytes::copy_from_slice(key), options, absent_ok);
        let mut operation = self.operation(key, Kind::Read, options.deadline);
        let mut coordinated = None;
        if self.shared.settings.coordination == Coordination::Client {
            let deadline_at = Instant::now() + operation.deadline;
            let options = ReadOptions {
                r: options.r.or(self.quorums.r),
                pr: options.pr.or(self.quorums.pr),
                ..*options
            };
            coordinated = Box::pin(coordinate::get(&self.shared, &message, &options, deadline_at)).await;
            operation.deadline = deadline_at.saturating_duration_since(Instant::now());
        }
        let mut is_truncated = false;
        let found = if let Some(found) = coordinated {
            found
        } else {
            let reply = self.shared.call(operation, |stub, attempt_timeout| {
                stub.get(message.clone(), attempt_timeout)
            });
            Box::pin(reply).await.map(|reply| {
                self.shared
                    .on_read_served(&self.bucket, self.hash(key), reply.info());
                is_truncated = reply.left_out > 0;
                reply.into()
            })
        };
        match found {
            // Client-coordinated reads ignore `absent_ok`.
            Err(Error::NotFound { context }) if absent_ok => Ok(Found::absent(context)),
            found => found,
        }
        .map(|found| ReadResult { found, is_truncated })
    }

    /// Writes a value. In a bucket that keeps siblings, the value supersedes exactly the versions that the
    /// context covers; with [`Context::none`] it supersedes nothing and becomes a sibling of any existing
    /// values. A last-write-wins (`lww`) bucket keeps no siblings: the write with the latest timestamp wins,
    /// even without a context.
    ///
    /// Retries reuse the op id, so that nodes can deduplicate them; see [`OpId`](crate::OpId).
    ///
    /// # Errors
    /// [`Error::outcome`] reports whether a failed write may have been applied.
    pub async fn put(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        context: &Context,
    ) -> Result<Written, Error> {
        self.put_with(key, value, context, &WriteOptions::default()).await
    }

    /// Like [`Client::put`], with a quorum, TTL, deadline or idempotency key for this write.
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
        let mut operation = self.operation(&message.key, Kind::Put, deadline);
        operation.bytes = message.encoded_len();
        self.check_size(operation.bytes)?;
        let reply = self
            .shared
            .call_marked(operation, |stub, attempt_timeout, marker| {
                stub.put(marker.mark(message.clone()), attempt_timeout)
            });
        let reply = Box::pin(reply).await?;
        self.shared.on_write_served(&self.bucket, operation, reply.info());
        Ok(Written::new(&reply.context, reply.outcome, reply.info))
    }

    /// Deletes exactly the versions that the context covers. A concurrent put survives.
    ///
    /// # Errors
    /// See [`Client::put`]. [`Error::InvalidArgument`] for an empty context.
    pub async fn delete(&self, key: impl AsRef<[u8]>, context: &Context) -> Result<Written, Error> {
        self.delete_with(key, Some(context), &WriteOptions::default())
            .await
    }

    /// Like [`Client::delete`], with options. Without a context, the coordinator reads the key and deletes
    /// all versions that it finds.
    pub async fn delete_with(
        &self,
        key: impl AsRef<[u8]>,
        context: Option<&Context>,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        let operation = self.operation(key.as_ref(), Kind::UnhedgedWrite, options.deadline);
        let message = self.delete_request(key.as_ref(), context, options);
        let reply = self
            .shared
            .call_marked(operation, |stub, attempt_timeout, marker| {
                stub.delete(marker.mark(message.clone()), attempt_timeout)
            });
        let reply = Box::pin(reply).await?;
        self.shared.on_write_served(&self.bucket, operation, reply.info());
        Ok(Written::new(&reply.context, reply.outcome, reply.info))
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
            attempt: Some(first_attempt(options)),
            ttl_ms: ttl_ms(options.ttl)?,
            zones: options.zones.map(Replicas::encode),
            expires_at_ms: 0,
            default_expires_at_ms: 0,
            removable_expiry: self.has_removable_expiries,
            bucket_version: self.bucket_version(),
        })
    }

    pub(crate) fn delete_request(
        &self,
        key: &[u8],
        context: Option<&Context>,
        options: &WriteOptions,
    ) -> v1::DeleteRequest {
        v1::DeleteRequest {
            bucket: self.bucket.to_string(),
            key: Bytes::copy_from_slice(key),
            context: context.map_or_default(|context| context.as_bytes().clone()),
            force: context.is_none(),
            w: options.w.or(self.quorums.w).map(Replicas::encode),
            pw: options.pw.or(self.quorums.pw).map(Replicas::encode),
            dw: options.dw.or(self.quorums.dw).map(Replicas::encode),
            zones: options.zones.map(Replicas::encode),
            op_id: op_id(options),
            attempt: Some(first_attempt(options)),
            bucket_version: self.bucket_version(),
        }
    }

    /// Returns the latest version of the bucket's policy that this client has seen.
    #[doc(hidden)]
    pub fn bucket_version(&self) -> u64 {
        self.shared.cache.bucket_version(&self.bucket)
    }

    pub(crate) fn hash(&self, key: &[u8]) -> KeyHash {
        KeyHash::of(&self.bucket, key)
    }

    /// Rejects an oversized message before it is sent. A failure in the encoder would look like a broken
    /// connection.
    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Error> {
        let bytes_max = self.shared.settings.send_bytes_max;
        if bytes <= bytes_max {
            return Ok(());
        }
        Err(invalid_argument(format!(
            "the request has {bytes} bytes, more than the client's message_bytes_max of {bytes_max}"
        )))
    }

    pub(crate) fn operation(&self, key: &[u8], kind: Kind, deadline: Option<Duration>) -> Operation {
        let deadline = deadline.unwrap_or(self.shared.settings.deadline);
        Operation {
            hash: Some(self.hash(key)),
            kind,
            bytes: 0,
            deadline,
        }
    }
}

/// Returns the error for a request that the client rejects locally.
pub(crate) fn invalid_argument(message: String) -> Error {
    let mut attempts = Attempts::new(true);
    let failure = AttemptFailure::local(Origin::Node, Code::InvalidArgument, message);
    match attempts.on_failure(failure, "", 0.0) {
        RetryDecision::Fail(error) => error,
        RetryDecision::Retry(_) => attempts.error(),
    }
}
