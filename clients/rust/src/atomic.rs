//! The calls that are compare-and-swap loops.

use std::{future::ready, time::Duration};

use bytes::Bytes;

use crate::{
    client::{Client, invalid_argument},
    conflict_backoff::ConflictBackoff,
    error::Error,
    resolve::{ExpiryRule, ResolveOptions},
    types::{Context, Found, WriteOptions},
};

/// The reason why [`Client::put_if_present`] has not written.
enum NotWritten {
    Absent,
    Failed(Error),
}

impl From<Error> for NotWritten {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl Client {
    /// Replaces a key's value only if it has one, and returns whether it has written. A session that is
    /// saved with this call stays ended after a logout, also a concurrent one. Without `ttl` the bucket's TTL
    /// restarts; in a bucket without a TTL, the value keeps its expiry.
    ///
    /// # Errors
    /// See [`Client::update_atomic`].
    pub async fn put_if_present(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
    ) -> Result<bool, Error> {
        let (value, initial_ttl): (Bytes, _) = (value.into(), None);
        let change = |found: Found| {
            let is_present = !found.is_absent() && !found.deleted_concurrently;
            ready(is_present.then(|| value.clone()).ok_or(NotWritten::Absent))
        };
        match self
            .try_update_atomic(key, &ResolveOptions { ttl, initial_ttl }, change)
            .await
        {
            Ok(_) => Ok(true),
            Err(NotWritten::Absent) => Ok(false),
            Err(NotWritten::Failed(error)) => Err(error),
        }
    }

    /// Replaces a key's value atomically with the result of `change`, and returns the written value with its
    /// fencing token. Works in any bucket of plain values, for a key that is written only conditionally.
    ///
    /// The call reads the key with [`Client::get_linearizable`], passes the result to `change`, and writes
    /// with [`Client::put_if`]. After a conflict, it calls `change` again with the new value. At most one of
    /// its results is written, so unlike the function of [`Client::resolve`], it need not be idempotent.
    ///
    /// Conflicts are retried for 30 s from the first one, or for the client's
    /// [deadline](crate::Builder::deadline) if that is longer. Dropping the future ends the call sooner, but
    /// a write in flight may still take effect.
    ///
    /// The bucket's TTL restarts. In a bucket without a TTL, the value keeps its expiry.
    ///
    /// ```no_run
    /// # async fn demo(client: dynamo_client::Client) -> Result<(), dynamo_client::Error> {
    /// let appended = client.update_atomic("log", |found| {
    ///     let mut log = found.single().map(|log| log.to_vec()).unwrap_or_default();
    ///     log.extend(b"one more line\n");
    ///     log
    /// });
    /// println!("fencing token {}", appended.await?.fencing_token());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Conflict`] if other writers win every round in that time. [`Error::InvalidArgument`] if the
    /// key holds a CRDT. Otherwise see [`Client::get_linearizable`] and [`Client::put`]: after an error
    /// whose [outcome](Error::outcome) is unknown or partial, the update may still take effect.
    pub async fn update_atomic<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(&Found) -> V,
    ) -> Result<Found, Error> {
        self.update_atomic_with(key, &ResolveOptions::default(), change)
            .await
    }

    /// Like [`Client::update_atomic`], with a TTL.
    ///
    /// # Errors
    /// See [`Client::update_atomic`]. [`Error::InvalidArgument`] if a TTL is zero or both are set.
    pub async fn update_atomic_with<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        options: &ResolveOptions,
        mut change: impl FnMut(&Found) -> V,
    ) -> Result<Found, Error> {
        let change = |found: Found| ready(Ok::<Bytes, Error>(change(&found).into()));
        self.try_update_atomic(key, options, change).await
    }

    /// Like [`Client::update_atomic_with`], for a function that is asynchronous or can fail.
    ///
    /// # Errors
    /// The error of `change`, after which nothing has been written. Otherwise see
    /// [`Client::update_atomic_with`].
    pub async fn try_update_atomic<V, E, F>(
        &self,
        key: impl AsRef<[u8]>,
        options: &ResolveOptions,
        mut change: impl FnMut(Found) -> F,
    ) -> Result<Found, E>
    where
        V: Into<Bytes>,
        E: From<Error>,
        F: Future<Output = Result<V, E>>,
    {
        let (key, rule) = (Bytes::copy_from_slice(key.as_ref()), ExpiryRule::new(options)?);
        // Without an op id in the options, each round gets a new one.
        let write_options = WriteOptions::default();
        let mut found = self.get_linearizable(&key).await?;
        let mut backoff = ConflictBackoff::new(self.shared.settings.deadline);
        loop {
            if found.typed.is_some() {
                let message = "the key holds a CRDT, which cannot be replaced atomically; use update";
                return Err(invalid_argument(message.to_owned()).into());
            }
            let value: Bytes = change(found.clone()).await?.into();
            if found.is_absent() {
                found.context = Context::none();
            }
            let mut put = self.put_request(key.clone(), value.clone(), &found.context, &write_options)?;
            rule.apply(&mut put, &found, found.expires_at_ms());
            let current = match self.send_put_if(put, &write_options).await {
                Ok(written) => return Ok(Found::from_write(value, written)),
                // A node reports a conflict only after it has ruled out that an earlier attempt was applied.
                Err(Error::Conflict { found }) => found,
                Err(error) => return Err(error.into()),
            };
            if !backoff.wait_for_retry().await {
                return Err(Error::Conflict { found: current }.into());
            }
            // A read has a higher size limit than a conflict.
            found = if current.is_truncated {
                self.get_linearizable(&key).await?
            } else {
                Found::clone(&current)
            };
        }
    }
}
