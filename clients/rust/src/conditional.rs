//! Conditional writes and linearizable reads.

use std::time::Duration;

use bytes::Bytes;
use dynamo_proto::v1::{self, delete_if_response, put_if_response, update_if_response};
use prost::Message as _;
use tonic::Code;

use crate::{
    call::Reply as _,
    client::{Client, invalid_argument},
    error::{CurrentState, Detail, Error, Outcome},
    operation::{Kind, Operation},
    retry_marker::RetryMarker,
    status::AttemptFailure,
    stub::{Stub, unexpected_response},
    typed::Typed,
    types::{Context, Found, ReadOptions, WriteOptions, Written},
};

impl Client {
    /// Writes a value conditionally: with [`Context::none`] only if the key has no value, otherwise only if
    /// it has exactly the versions that the context covers. The result has a
    /// [fencing token](Written::fencing_token).
    ///
    /// The write needs a majority of the key's primaries. It is linearizable if the key is written only
    /// conditionally. Unconditional writes are not blocked.
    ///
    /// # Errors
    /// [`Error::Conflict`] with the current values; otherwise see [`Client::put`].
    pub async fn put_if(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        context: &Context,
    ) -> Result<Written, Error> {
        let options = WriteOptions::default();
        self.put_if_until(key, value, context, &options, None).await
    }

    /// Like [`Client::put_if`], with options and an absolute expiry in Unix milliseconds. Without an expiry,
    /// [`WriteOptions::ttl`] or the bucket's TTL applies.
    ///
    /// # Errors
    /// See [`Client::put_if`].
    pub async fn put_if_until(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        context: &Context,
        options: &WriteOptions,
        expires_at_ms: Option<u64>,
    ) -> Result<Written, Error> {
        let key = Bytes::copy_from_slice(key.as_ref());
        let mut put = self.put_request(key, value.into(), context, options)?;
        put.expires_at_ms = expires_at_ms.unwrap_or_default();
        self.send_put_if(put, options).await
    }

    pub(crate) async fn send_put_if(
        &self,
        put: v1::PutRequest,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        let key = put.key.clone();
        let message = v1::PutIfRequest { put: Some(put) };
        self.send_conditional(
            &key,
            options,
            message.encoded_len(),
            |stub, attempt_timeout, marker| {
                let put = message.put.clone().map(|put| marker.mark(put));
                let client = self.clone();
                async move {
                    match stub
                        .put_if(v1::PutIfRequest { put }, attempt_timeout)
                        .await?
                        .result
                    {
                        Some(put_if_response::Result::Written(written)) => Ok(v1::UpdateResponse {
                            context: written.context,
                            outcome: written.outcome,
                            info: written.info,
                            ..v1::UpdateResponse::default()
                        }),
                        Some(put_if_response::Result::There(current)) => Err(client.conflict(current)),
                        None => Err(unexpected_response()),
                    }
                }
            },
        )
        .await
        .map(|(written, _)| written)
    }

    /// Deletes a value, unless it was changed, deleted or touched since `found` was read, or has expired. The
    /// guarantees are those of [`Client::put_if`].
    ///
    /// # Errors
    /// See [`Client::put_if`]. If `found` has no value, nothing is sent and the error is [`Error::Conflict`].
    pub async fn delete_if(&self, key: impl AsRef<[u8]>, found: &Found) -> Result<Written, Error> {
        if found.is_absent() {
            return Err(absent_conflict(found, "the key has no value to delete"));
        }
        self.delete_if_with(key, &found.context, &WriteOptions::default())
            .await
    }

    /// Like [`Client::delete_if`], with options, and with the context of any earlier read or write.
    ///
    /// # Errors
    /// See [`Client::put_if`]. [`Error::InvalidArgument`] for an empty context.
    pub async fn delete_if_with(
        &self,
        key: impl AsRef<[u8]>,
        context: &Context,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        let delete = self.delete_request(key.as_ref(), Some(context), options);
        let send = |stub: Stub, attempt_timeout, marker: RetryMarker| {
            let delete = Some(marker.mark(delete.clone()));
            let client = self.clone();
            async move {
                match stub
                    .delete_if(v1::DeleteIfRequest { delete }, attempt_timeout)
                    .await?
                    .result
                {
                    Some(delete_if_response::Result::Written(written)) => Ok(v1::UpdateResponse {
                        context: written.context,
                        outcome: written.outcome,
                        info: written.info,
                        ..v1::UpdateResponse::default()
                    }),
                    Some(delete_if_response::Result::There(current)) => Err(client.conflict(current)),
                    None => Err(unexpected_response()),
                }
            }
        };
        let sent = self.send_conditional(&delete.key, options, delete.encoded_len(), send);
        Ok(sent.await?.0)
    }

    /// Reads a key in order with its conditional writes: returns the latest one that has taken effect, and no
    /// later call returns an earlier one. As for [`Client::find`], an absent key is a result without values.
    ///
    /// The read needs a majority of the key's primaries, and ignores the quorums `r` and `pr`. It is not
    /// ordered with unconditional writes.
    ///
    /// # Errors
    /// See [`Client::find`].
    pub async fn get_linearizable(&self, key: impl AsRef<[u8]>) -> Result<Found, Error> {
        let key = Bytes::copy_from_slice(key.as_ref());
        let operation = self.operation(&key, Kind::LinearizableRead, None);
        let message = self.get_request(key, &ReadOptions::default(), true);
        let reply = self.shared.call(operation, |stub, attempt_timeout| {
            stub.get_linearizable(message.clone(), attempt_timeout)
        });
        let reply: v1::GetResponse = Box::pin(reply).await?;
        self.shared.cache.served(&self.bucket, reply.info());
        Ok(reply.into())
    }

    /// Sets a new TTL, unless the value was changed, deleted or touched since `found` was read. For sessions
    /// use [`Client::get_and_touch`].
    ///
    /// # Errors
    /// See [`Client::put_if`]: [`Error::Conflict`] without a value if the key is absent or was deleted.
    /// [`Error::InvalidArgument`] if `found` has a CRDT or siblings that differ.
    pub async fn touch(&self, key: impl AsRef<[u8]>, found: &Found, ttl: Duration) -> Result<Written, Error> {
        let options = WriteOptions {
            ttl: Some(ttl),
            ..WriteOptions::default()
        };
        self.touch_with(key, found, &options).await
    }

    /// Like [`Client::touch`], with options. Without [`WriteOptions::ttl`], the bucket's TTL restarts; in a
    /// bucket without a TTL, the value keeps its expiry. That takes an extra read if `found` is the result of
    /// a write.
    ///
    /// # Errors
    /// See [`Client::touch`].
    pub async fn touch_with(
        &self,
        key: impl AsRef<[u8]>,
        found: &Found,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        if found.is_absent() {
            return Err(absent_conflict(found, "the key has no value to renew"));
        }
        let value = renewable_value(found)?;
        let key = Bytes::copy_from_slice(key.as_ref());
        let mut put = self.put_request(key, value.clone(), &found.context, options)?;
        if options.ttl.is_none() {
            let expiry = if found.is_from_write() {
                self.find(&put.key).await?.expires_at_ms()
            } else {
                found.expires_at_ms()
            };
            put.default_expires_at_ms = expiry.unwrap_or(0);
        }
        self.send_put_if(put, options).await
    }

    /// Applies a CRDT update only if the key still has exactly the versions in the update's context, like
    /// [`Client::put_if`]. Also returns the new value, if the response has it.
    pub(crate) async fn update_if(
        &self,
        update: v1::UpdateRequest,
        options: &WriteOptions,
    ) -> Result<(Written, Option<Typed>), Error> {
        let key = update.key.clone();
        let message = v1::UpdateIfRequest { update: Some(update) };
        self.send_conditional(
            &key,
            options,
            message.encoded_len(),
            |stub, attempt_timeout, marker| {
                let update = message.update.clone().map(|update| marker.mark(update));
                let client = self.clone();
                async move {
                    match stub
                        .update_if(v1::UpdateIfRequest { update }, attempt_timeout)
                        .await?
                        .result
                    {
                        Some(update_if_response::Result::Written(written)) => Ok(written),
                        Some(update_if_response::Result::There(current)) => Err(client.conflict(current)),
                        None => Err(unexpected_response()),
                    }
                }
            },
        )
        .await
    }

    async fn send_conditional<
        F: Future<Output = Result<v1::UpdateResponse, AttemptFailure>> + Send + 'static,
    >(
        &self,
        key: &[u8],
        options: &WriteOptions,
        bytes: usize,
        send: impl FnMut(Stub, Duration, RetryMarker) -> F,
    ) -> Result<(Written, Option<Typed>), Error> {
        self.check_size(bytes)?;
        let operation = Operation {
            bytes,
            ..self.operation(key, Kind::ConditionalWrite, options.deadline)
        };
        let reply = Box::pin(self.shared.call_marked(operation, send)).await?;
        self.shared.on_write_served(&self.bucket, operation, reply.info());
        let typed = reply.typed.and_then(Typed::decode);
        Ok((Written::new(&reply.context, reply.outcome, reply.info), typed))
    }

    fn conflict(&self, current: v1::GetResponse) -> AttemptFailure {
        self.shared.cache.served(&self.bucket, current.info());
        self.shared.observe_epoch(current.ring_epoch());
        AttemptFailure::conflict(current)
    }
}

/// Returns the value that a touch writes again. Fails if the key has a CRDT or siblings that differ.
pub(crate) fn renewable_value(found: &Found) -> Result<&Bytes, Error> {
    let is_only = |value: &&Bytes| found.typed.is_none() && found.values().all(|other| other == *value);
    found.values().next().filter(is_only).ok_or_else(|| {
        let message = "cannot renew the TTL of a key that holds a CRDT or differing siblings: only a key with \
                       exactly one plain value can be touched";
        invalid_argument(message.to_owned())
    })
}

/// Returns the conflict of a call that needs a value, for a result without one. No request was sent.
fn absent_conflict(found: &Found, message: &str) -> Error {
    let detail = Detail {
        code: Code::AlreadyExists,
        reason: "CONFLICT".to_owned(),
        message: message.to_owned(),
        node: String::new(),
        attempts: 0,
    };
    let found = Box::new(CurrentState::new(found.clone(), Outcome::NotApplied, detail));
    Error::Conflict { found }
}
