//! CRDT updates. Increments, additions and removals commute, so concurrent updates merge without siblings.
//! Paper: §4.4.

use std::{marker::PhantomData, sync::Once, time::Duration};

use bytes::Bytes;
use dynamo_proto::v1::{self, field_update::Operation as FieldOperation, update_request::Operation as Wire};
use prost::Message as _;

use crate::{
    call::{Reply as _, op_id},
    client::{Client, invalid_argument},
    error::Error,
    operation::Kind,
    retry_marker::first_attempt,
    ttl::ttl_pair_ms,
    typed::Typed,
    types::{Context, Found, Replicas, WriteOptions, Written},
};

/// A builder for an update of one key, created by [`Client::update`]. Set options first, then call one
/// operation, which sends the update.
///
/// Retries reuse the update's op id, and are deduplicated for 60 s; see [`OpId`](crate::OpId). To retry an
/// update whose outcome was unknown, give it the same [`WriteOptions::op_id`] again within that time.
#[derive(Debug, Clone)]
#[must_use = "nothing is sent before an operation such as `increment` is awaited"]
pub struct Update<Output = Written> {
    client: Client,
    key: Bytes,
    context: Context,
    options: WriteOptions,
    expires_at_ms: u64,
    ttl: Option<Duration>,
    initial_ttl: Option<Duration>,
    keep_expiry: bool,
    must_expire: bool,
    is_conditional: bool,
    output: PhantomData<fn() -> Output>,
}

/// The result of an update with [`Update::returning`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Updated {
    /// The update's acknowledgement, with its causal context and replica counts.
    pub written: Written,
    /// The coordinator's value after the update. If the response lacks it, because the node's own read
    /// failed, the client reads the key; the value is then `None` if the key was deleted concurrently.
    pub value: Option<Typed>,
    /// The milliseconds until the value expires, or 0 if the node has not reported an expiry.
    pub(crate) expires_in_ms: u64,
}

mod sealed {
    use super::{Updated, Written};

    /// The result type of a CRDT update: `Written`, or `Updated` if the caller requested the new value.
    pub trait Output: Sized {
        const WITH_VALUE: bool;

        fn new(updated: Updated) -> Self;
    }

    impl Output for Written {
        const WITH_VALUE: bool = false;

        fn new(updated: Updated) -> Self {
            updated.written
        }
    }

    impl Output for Updated {
        const WITH_VALUE: bool = true;

        fn new(updated: Updated) -> Self {
            updated
        }
    }
}

/// Operations on several fields of a map, which are applied atomically.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct MapUpdate {
    fields: Vec<v1::FieldUpdate>,
}

impl Client {
    /// Starts an update of a key in a CRDT bucket.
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
            ttl: None,
            initial_ttl: None,
            keep_expiry: true,
            must_expire: false,
            is_conditional: false,
            output: PhantomData,
        }
    }
}

impl Update {
    /// Makes the operation return the value after the update, which saves a get:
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
            ttl: self.ttl,
            initial_ttl: self.initial_ttl,
            keep_expiry: self.keep_expiry,
            must_expire: self.must_expire,
            is_conditional: self.is_conditional,
            output: PhantomData,
        }
    }
}

impl<Output: sealed::Output> Update<Output> {
    /// Sets the context from a get or update of the key. Removals require it, and affect only the writes that
    /// it covers.
    pub fn context(mut self, context: &Context) -> Self {
        self.context = context.clone();
        self
    }

    /// Sets the quorums, deadline and op id. [`WriteOptions::ttl`] is ignored, with a warning in the log;
    /// use [`Update::ttl`].
    pub fn options(mut self, options: WriteOptions) -> Self {
        static WARNING: Once = Once::new();
        if options.ttl.is_some() {
            WARNING.call_once(|| tracing::warn!("CRDT updates ignore WriteOptions::ttl; use Update::ttl"));
        }
        self.options = options;
        self
    }

    /// Sets an absolute expiry for the whole value, in Unix milliseconds, instead of the bucket's TTL. With 0,
    /// the bucket's TTL applies; in a bucket without a TTL, the value's expiry is removed.
    pub fn until(mut self, expires_at_ms: u64) -> Self {
        self.expires_at_ms = expires_at_ms;
        self.keep_expiry = false;
        self
    }

    /// Restarts the whole value's TTL. Set at most one of `ttl`, [`Update::initial_ttl`] and
    /// [`Update::until`]. With none of them, the bucket's TTL restarts; in a bucket without a TTL, the value
    /// keeps its expiry.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets a TTL only if this update creates the value. An existing value keeps its expiry, even in a bucket
    /// with a TTL.
    pub fn initial_ttl(mut self, ttl: Duration) -> Self {
        self.initial_ttl = Some(ttl);
        self
    }

    /// Like [`Update::initial_ttl`], but also applies to an existing value that has no expiry.
    pub(crate) fn in_window(mut self, window: Duration) -> Self {
        self.must_expire = true;
        self.initial_ttl(window)
    }

    /// Makes the update conditional, like [`Client::put_if`]. Without a context it succeeds only if the key
    /// has no value, otherwise only if the key has exactly the versions that the context covers.
    pub fn only_if_unchanged(mut self) -> Self {
        self.is_conditional = true;
        self
    }

    /// Counter: adds `by`, which may be negative.
    ///
    /// # Errors
    /// See [`Client::put`]. [`Error::InvalidArgument`] if the bucket has another type, a TTL is zero, or
    /// several expiry options are set.
    pub async fn increment(self, by: i64) -> Result<Output, Error> {
        self.send(Wire::Increment(by)).await
    }

    /// Set: adds members.
    ///
    /// # Errors
    /// See [`Update::increment`].
    pub async fn add<B: AsRef<[u8]>>(self, members: impl IntoIterator<Item = B>) -> Result<Output, Error> {
        let none: [&[u8]; 0] = [];
        self.set(members, none).await
    }

    /// Removes members from a set. Additions that the update's causal context does not cover survive.
    ///
    /// # Errors
    /// See [`Update::increment`]; [`Error::InvalidArgument`] without a context.
    pub async fn remove<B: AsRef<[u8]>>(self, members: impl IntoIterator<Item = B>) -> Result<Output, Error> {
        let none: [&[u8]; 0] = [];
        self.set(none, members).await
    }

    /// Adds members to a set and removes others, in one update.
    ///
    /// # Errors
    /// See [`Update::remove`].
    pub async fn set<A: AsRef<[u8]>, R: AsRef<[u8]>>(
        self,
        add: impl IntoIterator<Item = A>,
        remove: impl IntoIterator<Item = R>,
    ) -> Result<Output, Error> {
        let update = set_update(add, remove);
        self.send(Wire::Set(update)).await
    }

    /// Flag: enables it, which wins over a concurrent [`Update::disable`].
    ///
    /// # Errors
    /// See [`Update::increment`].
    pub async fn enable(self) -> Result<Output, Error> {
        self.send(Wire::Flag(true)).await
    }

    /// Disables a flag. An enable that the update's causal context does not cover survives.
    ///
    /// # Errors
    /// See [`Update::remove`].
    pub async fn disable(self) -> Result<Output, Error> {
        self.send(Wire::Flag(false)).await
    }

    /// Register: sets the value. Among concurrent writes, the last by the coordinators' clocks wins.
    ///
    /// # Errors
    /// See [`Update::increment`].
    pub async fn register(self, value: impl Into<Bytes>) -> Result<Output, Error> {
        self.send(Wire::Register(value.into())).await
    }

    /// Map: applies all field operations atomically.
    ///
    /// # Errors
    /// See [`Update::increment`].
    pub async fn map(self, update: MapUpdate) -> Result<Output, Error> {
        self.send(Wire::Map(v1::MapUpdate {
            fields: update.fields,
        }))
        .await
    }

    /// Validates the expiry options, and returns `ttl` and `initial_ttl` in their wire form.
    pub(crate) fn ttls_ms(&self) -> Result<(u64, u64), Error> {
        if self.expires_at_ms > 0 && self.ttl.or(self.initial_ttl).is_some() {
            return Err(invalid_argument(
                "the CRDT update has both an absolute expiry (`until`) and a TTL; set at most one".to_owned(),
            ));
        }
        ttl_pair_ms(self.ttl, self.initial_ttl)
    }

    /// Reads the key that this update would change.
    pub(crate) async fn find(&self) -> Result<Found, Error> {
        self.client.find(&self.key).await
    }

    async fn send(self, wire: Wire) -> Result<Output, Error> {
        let (options, quorums) = (&self.options, self.client.quorums);
        let (ttl_ms, initial_ttl_ms) = self.ttls_ms()?;
        let message = v1::UpdateRequest {
            bucket: self.client.bucket().to_owned(),
            key: self.key.clone(),
            operation: Some(wire),
            context: self.context.as_bytes().clone(),
            op_id: op_id(options),
            attempt: Some(first_attempt(options)),
            w: options.w.or(quorums.w).map(Replicas::encode),
            pw: options.pw.or(quorums.pw).map(Replicas::encode),
            dw: options.dw.or(quorums.dw).map(Replicas::encode),
            zones: options.zones.map(Replicas::encode),
            bucket_version: self.client.bucket_version(),
            expires_at_ms: self.expires_at_ms,
            return_value: Output::WITH_VALUE,
            ttl_ms,
            initial_ttl_ms,
            keep_expiry: self.keep_expiry,
            must_expire: self.must_expire,
            removable_expiry: self.client.has_removable_expiries,
        };
        let mut updated = if self.is_conditional {
            let (written, value) = self.client.update_if(message, options).await?;
            Updated {
                written,
                value,
                expires_in_ms: 0,
            }
        } else {
            self.send_unconditional(message).await?
        };
        if Output::WITH_VALUE && updated.value.is_none() {
            updated.value = self.find().await.map_err(Error::after_write)?.typed;
        }
        Ok(Output::new(updated))
    }

    async fn send_unconditional(&self, message: v1::UpdateRequest) -> Result<Updated, Error> {
        self.client.check_size(message.encoded_len())?;
        let operation = self
            .client
            .operation(&self.key, Kind::UnhedgedWrite, self.options.deadline);
        let reply = self
            .client
            .shared
            .call_marked(operation, |stub, attempt_timeout, marker| {
                stub.update(marker.mark(message.clone()), attempt_timeout)
            });
        let reply: v1::UpdateResponse = Box::pin(reply).await?;
        let bucket = self.client.bucket();
        self.client
            .shared
            .on_write_served(bucket, operation, reply.info());
        Ok(Updated {
            written: Written::new(&reply.context, reply.outcome, reply.info),
            value: reply.typed.and_then(Typed::decode),
            expires_in_ms: reply.expires_in_ms,
        })
    }
}

impl MapUpdate {
    /// Returns an update without operations.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds `by` to a counter field.
    #[must_use]
    pub fn increment(self, field: impl Into<Bytes>, by: i64) -> Self {
        self.with(field, FieldOperation::Increment(by))
    }

    /// Adds to and removes from a set field. Removals need a context.
    #[must_use]
    pub fn set<A: AsRef<[u8]>, R: AsRef<[u8]>>(
        self,
        field: impl Into<Bytes>,
        add: impl IntoIterator<Item = A>,
        remove: impl IntoIterator<Item = R>,
    ) -> Self {
        self.with(field, FieldOperation::Set(set_update(add, remove)))
    }

    /// Adds members to a set field.
    #[must_use]
    pub fn add_members<B: AsRef<[u8]>>(
        self,
        field: impl Into<Bytes>,
        members: impl IntoIterator<Item = B>,
    ) -> Self {
        self.set(field, members, None::<B>)
    }

    /// Removes members from a set field, as far as the context covers their addition.
    #[must_use]
    pub fn remove_members<B: AsRef<[u8]>>(
        self,
        field: impl Into<Bytes>,
        members: impl IntoIterator<Item = B>,
    ) -> Self {
        self.set(field, None::<B>, members)
    }

    /// Enables or disables a flag field.
    #[must_use]
    pub fn flag(self, field: impl Into<Bytes>, enabled: bool) -> Self {
        self.with(field, FieldOperation::Flag(enabled))
    }

    /// Writes a register field.
    #[must_use]
    pub fn register(self, field: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.with(field, FieldOperation::Register(value.into()))
    }

    /// Removes all fields with this name, as far as the context covers their writes.
    #[must_use]
    pub fn remove(self, field: impl Into<Bytes>) -> Self {
        self.with(field, FieldOperation::Remove(true))
    }

    /// Returns true if the map update removes a field or set member, or disables a flag. Such operations need
    /// a causal context.
    pub(crate) fn has_removals(&self) -> bool {
        self.fields.iter().any(|field| match &field.operation {
            Some(FieldOperation::Set(set)) => !set.remove.is_empty(),
            Some(FieldOperation::Flag(false) | FieldOperation::Remove(_)) => true,
            _ => false,
        })
    }

    pub(crate) fn without_removals(mut self) -> Self {
        self.fields.retain_mut(|field| match &mut field.operation {
            Some(FieldOperation::Set(set)) => {
                set.remove.clear();
                true
            }
            Some(FieldOperation::Flag(false) | FieldOperation::Remove(_)) => false,
            _ => true,
        });
        self.without_empty_sets()
    }

    /// Drops set operations without members, which a node would reject.
    pub(crate) fn without_empty_sets(mut self) -> Self {
        let empty = Some(FieldOperation::Set(v1::SetUpdate::default()));
        self.fields.retain(|field| field.operation != empty);
        self
    }

    fn with(mut self, field: impl Into<Bytes>, operation: FieldOperation) -> Self {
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
