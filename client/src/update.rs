//! Operations on values of data types: increments, additions and removals that commute, so that none is ever lost and
//! nobody has to resolve siblings. Paper: §4.4.

use std::marker::PhantomData;

use bytes::Bytes;
use dynamo_proto::v1::{self, update_request::Operation as Wire};
use prost::Message as _;

use crate::{
    call::{Reply as _, op_id},
    client::Client,
    error::Error,
    typed::Typed,
    types::{Context, WriteOptions, Written},
};

/// An update of one key, begun by [`Client::update`]: choices first, then one operation, which sends it.
///
/// Retries repeat the update's op id, and are deduplicated within the coordinator's last 256 updates of the key.
/// To retry an update whose outcome was unknown, give it the same [`WriteOptions::op_id`] again.
#[derive(Debug, Clone)]
#[must_use = "nothing is sent before an operation such as `increment` is awaited"]
pub struct Update<Answer = Written> {
    client: Client,
    key: Bytes,
    context: Context,
    options: WriteOptions,
    expires_at_ms: u64,
    only_if: bool,
    answer: PhantomData<fn() -> Answer>,
}

/// What an update is answered with if it is [`Update::returning`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Updated {
    /// As of every write.
    pub written: Written,
    /// The value after the update, as the node that carried it out saw it. After a node of an older release the client
    /// reads it; then it is None if it was deleted meanwhile.
    pub value: Option<Typed>,
}

mod sealed {
    use super::{Typed, Updated, Written};

    /// What an update can be answered with.
    pub trait Answer: Sized {
        const WITH_VALUE: bool;

        fn new(written: Written, value: Option<Typed>) -> Self;
    }

    impl Answer for Written {
        const WITH_VALUE: bool = false;

        fn new(written: Written, _: Option<Typed>) -> Self {
            written
        }
    }

    impl Answer for Updated {
        const WITH_VALUE: bool = true;

        fn new(written: Written, value: Option<Typed>) -> Self {
            Self { written, value }
        }
    }
}

/// Operations on several fields of a map; together they are one update.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct MapUpdate {
    fields: Vec<v1::FieldUpdate>,
}

impl Client {
    /// Begins an update of a key in a bucket of a data type.
    ///
    /// ```no_run
    /// # async fn demo(client: dynamo_client::Client) -> Result<(), dynamo_client::Error> {
    /// client.update("likes", "page:1").increment(2).await?;
    /// client.update("tags", "page:1").add(["new", "hot"]).await?;
    /// let likes = client.with_bucket("likes").get("page:1").await?;
    /// let likes = likes.typed.and_then(|value| value.counter());
    /// # Ok(()) }
    /// ```
    pub fn update(&self, bucket: &str, key: impl AsRef<[u8]>) -> Update {
        Update {
            client: self.with_bucket(bucket),
            key: Bytes::copy_from_slice(key.as_ref()),
            context: Context::none(),
            options: WriteOptions::default(),
            expires_at_ms: 0,
            only_if: false,
            answer: PhantomData,
        }
    }
}

impl Update {
    /// The answer brings the value after the update, so that no get is needed:
    ///
    /// ```no_run
    /// # async fn demo(client: dynamo_client::Client) -> Result<(), dynamo_client::Error> {
    /// let likes = client.update("likes", "page:1").returning().increment(1).await?;
    /// let likes = likes.value.and_then(|value| value.counter());
    /// # Ok(()) }
    /// ```
    pub fn returning(self) -> Update<Updated> {
        Update {
            client: self.client,
            key: self.key,
            context: self.context,
            options: self.options,
            expires_at_ms: self.expires_at_ms,
            only_if: self.only_if,
            answer: PhantomData,
        }
    }
}

impl<Answer: sealed::Answer> Update<Answer> {
    /// From a get or update of the key: removals take away what it covers, and need it.
    pub fn context(mut self, context: &Context) -> Self {
        self.context = context.clone();
        self
    }

    /// Quorum, deadline and op id; the time to live is the bucket's.
    pub fn options(mut self, options: WriteOptions) -> Self {
        self.options = options;
        self
    }

    /// The whole value counts as deleted from then on, in milliseconds since 1970, instead of as the bucket says.
    pub fn until(mut self, expires_at_ms: u64) -> Self {
        self.expires_at_ms = expires_at_ms;
        self
    }

    /// Succeeds only if nothing else is there: without a context only if the key has no value, else only if it has just what the
    /// context covers. As [`Client::put_if`].
    pub fn only_if_unchanged(mut self) -> Self {
        self.only_if = true;
        self
    }

    /// Counter: adds `by`, which may be negative.
    ///
    /// # Errors
    /// As [`Client::put`], for this and the other operations; [`Error::InvalidArgument`] if the bucket has another type.
    pub async fn increment(self, by: i64) -> Result<Answer, Error> {
        self.send(Wire::Increment(by)).await
    }

    /// Set: adds members.
    ///
    /// # Errors
    /// As [`Update::increment`].
    pub async fn add<B: AsRef<[u8]>>(self, members: impl IntoIterator<Item = B>) -> Result<Answer, Error> {
        let none: [&[u8]; 0] = [];
        self.set(members, none).await
    }

    /// Set: removes members, as far as the context covers them.
    ///
    /// # Errors
    /// As [`Update::increment`]; [`Error::InvalidArgument`] without a context.
    pub async fn remove<B: AsRef<[u8]>>(self, members: impl IntoIterator<Item = B>) -> Result<Answer, Error> {
        let none: [&[u8]; 0] = [];
        self.set(none, members).await
    }

    /// Set: adds and removes in one update.
    ///
    /// # Errors
    /// As [`Update::remove`].
    pub async fn set<A: AsRef<[u8]>, R: AsRef<[u8]>>(
        self,
        add: impl IntoIterator<Item = A>,
        remove: impl IntoIterator<Item = R>,
    ) -> Result<Answer, Error> {
        let update = set_update(add, remove);
        self.send(Wire::Set(update)).await
    }

    /// Flag: enables it, which wins over a concurrent [`Update::disable`].
    ///
    /// # Errors
    /// As [`Update::increment`].
    pub async fn enable(self) -> Result<Answer, Error> {
        self.send(Wire::Flag(true)).await
    }

    /// Flag: disables it, as far as the context covers what enabled it.
    ///
    /// # Errors
    /// As [`Update::remove`].
    pub async fn disable(self) -> Result<Answer, Error> {
        self.send(Wire::Flag(false)).await
    }

    /// Register: writes it. Of concurrent writes the last one by the coordinators' clocks stays.
    ///
    /// # Errors
    /// As [`Update::increment`].
    pub async fn register(self, value: impl Into<Bytes>) -> Result<Answer, Error> {
        self.send(Wire::Register(value.into())).await
    }

    /// Map: all these operations in one update.
    ///
    /// # Errors
    /// As [`Update::increment`].
    pub async fn map(self, update: MapUpdate) -> Result<Answer, Error> {
        self.send(Wire::Map(v1::MapUpdate {
            fields: update.fields,
        }))
        .await
    }

    async fn send(self, wire: Wire) -> Result<Answer, Error> {
        let options = &self.options;
        let message = v1::UpdateRequest {
            bucket: self.client.bucket().to_owned(),
            key: self.key.clone(),
            operation: Some(wire),
            context: self.context.as_bytes().clone(),
            op_id: op_id(options),
            w: options.w.map(crate::Replicas::encode),
            pw: options.pw.map(crate::Replicas::encode),
            dw: options.dw.map(crate::Replicas::encode),
            zones: options.zones.map(crate::Replicas::encode),
            bucket_version: self.client.bucket_version(),
            expires_at_ms: self.expires_at_ms,
            return_value: Answer::WITH_VALUE,
        };
        let (written, value) = if self.only_if {
            self.client.update_if(message, options).await?
        } else {
            self.unconditional(message).await?
        };
        let value = match value {
            None if Answer::WITH_VALUE => {
                self.client
                    .find(&self.key)
                    .await
                    .map_err(Error::after_write)?
                    .typed
            }
            value => value,
        };
        Ok(Answer::new(written, value))
    }

    async fn unconditional(&self, message: v1::UpdateRequest) -> Result<(Written, Option<Typed>), Error> {
        self.client.check_size(message.encoded_len())?;
        let operation = self.client.operation(&self.key, true, self.options.deadline);
        let reply = self
            .client
            .shared
            .call(operation, |stub, limit| stub.update(message.clone(), limit));
        let reply: v1::UpdateResponse = Box::pin(reply).await?;
        let bucket = self.client.bucket();
        self.client.shared.wrote(bucket, operation, reply.info());
        let value = reply.typed.and_then(Typed::decode);
        Ok((Written::new(reply.context, reply.outcome, reply.info), value))
    }
}

impl MapUpdate {
    /// Nothing yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds `by` to a counter field.
    #[must_use]
    pub fn increment(self, field: impl Into<Bytes>, by: i64) -> Self {
        self.with(field, v1::field_update::Operation::Increment(by))
    }

    /// Adds to and removes from a set field. Removals need a context.
    #[must_use]
    pub fn set<A: AsRef<[u8]>, R: AsRef<[u8]>>(
        self,
        field: impl Into<Bytes>,
        add: impl IntoIterator<Item = A>,
        remove: impl IntoIterator<Item = R>,
    ) -> Self {
        self.with(field, v1::field_update::Operation::Set(set_update(add, remove)))
    }

    /// Enables or disables a flag field.
    #[must_use]
    pub fn flag(self, field: impl Into<Bytes>, enabled: bool) -> Self {
        self.with(field, v1::field_update::Operation::Flag(enabled))
    }

    /// Writes a register field.
    #[must_use]
    pub fn register(self, field: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.with(field, v1::field_update::Operation::Register(value.into()))
    }

    /// Takes a field away, as far as the context covers it.
    #[must_use]
    pub fn remove(self, field: impl Into<Bytes>) -> Self {
        self.with(field, v1::field_update::Operation::Remove(true))
    }

    fn with(mut self, field: impl Into<Bytes>, operation: v1::field_update::Operation) -> Self {
        self.fields.push(v1::FieldUpdate {
            name: field.into(),
            operation: Some(operation),
        });
        self
    }
}

fn set_update<A: AsRef<[u8]>, R: AsRef<[u8]>>(
    add: impl IntoIterator<Item = A>,
    remove: impl IntoIterator<Item = R>,
) -> v1::SetUpdate {
    v1::SetUpdate {
        add: add
            .into_iter()
            .map(|member| Bytes::copy_from_slice(member.as_ref()))
            .collect(),
        remove: remove
            .into_iter()
            .map(|member| Bytes::copy_from_slice(member.as_ref()))
            .collect(),
    }
}
