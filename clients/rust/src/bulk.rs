//! Bulk writes with a single result: `put_many` and `delete_many`.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use prost::Message as _;
use tokio::time::Instant;

use crate::{
    batch::{Batch, MESSAGE_KEYS_MAX, is_too_large},
    client::{Client, invalid_argument},
    error::{Error, Outcome},
    ttl::ttl_ms,
    types::{Context, ReadOptions, WriteOptions},
};

/// The protocol's limit on the length of a key.
const KEY_BYTES_MAX: usize = 4096;

/// The error of [`Client::put_many`] or [`Client::delete_many`]. Converts into [`Error`], so `?` works.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", Error::from(self.clone()))]
#[non_exhaustive]
pub struct KeyError {
    /// The key that failed. Empty if the cause is another argument.
    pub key: Bytes,
    /// The cause. Its [`Error::outcome`] covers the whole call: it is [`Outcome::NotApplied`] only if no key
    /// was written.
    pub error: Error,
}

impl KeyError {
    fn new(key: &Bytes, error: Error, may_have_written: bool) -> Self {
        Self {
            key: key.clone(),
            error: if may_have_written {
                error.after_write()
            } else {
                error
            },
        }
    }
}

impl From<KeyError> for Error {
    fn from(KeyError { key, error }: KeyError) -> Self {
        if key.is_empty() {
            error
        } else {
            error.with_key(&key)
        }
    }
}

impl Client {
    /// Replaces the values of many keys, like [`Client::overwrite`] for each. If a key occurs twice, its last
    /// value wins. Without `ttl`, the bucket's TTL applies.
    ///
    /// The call is not atomic. It reads and writes 100 keys at a time, and each such chunk has the client's
    /// deadline. [`Client::batch_put`] takes contexts and returns a result per key.
    ///
    /// # Errors
    /// Stops at the first key that fails; the whole call is safe to repeat. Keys and the TTL are validated
    /// before anything is sent.
    pub async fn put_many<K: AsRef<[u8]>, V: Into<Bytes>>(
        &self,
        items: impl IntoIterator<Item = (K, V)>,
        ttl: Option<Duration>,
    ) -> Result<(), KeyError> {
        ttl_ms(ttl).map_err(|error| KeyError::new(&Bytes::new(), error, false))?;
        let options = WriteOptions {
            ttl,
            ..WriteOptions::default()
        };
        let (mut keys, mut values) = (Vec::new(), HashMap::new());
        for (key, value) in items {
            let (key, value) = (checked_key(key.as_ref())?, value.into());
            let request = self.put_request(key.clone(), value.clone(), &Context::none(), &options);
            request
                .and_then(|request| self.check_size(request.encoded_len()))
                .map_err(|error| KeyError::new(&key, error, false))?;
            if values.insert(key.clone(), value).is_none() {
                keys.push(key);
            }
        }
        for (index, chunk) in keys.chunks(MESSAGE_KEYS_MAX).enumerate() {
            Box::pin(self.put_chunk(chunk, &values, &options, index > 0)).await?;
        }
        Ok(())
    }

    async fn put_chunk(
        &self,
        keys: &[Bytes],
        values: &HashMap<Bytes, Bytes>,
        options: &WriteOptions,
        mut has_written: bool,
    ) -> Result<(), KeyError> {
        let deadline_at = Instant::now() + self.shared.settings.deadline;
        let mut reads = self.read_batch(keys, &ReadOptions::default(), true);
        let is_fatal = |error: &Error| !error.is_not_found() && !is_too_large(error);
        if let Some((key, error)) = reads.run_until_error(deadline_at, is_fatal).await {
            return Err(KeyError::new(&key, error, has_written));
        }
        let (mut puts, mut oversized) = (Vec::new(), Vec::new());
        for (key, read) in keys.iter().zip(reads.into_results()) {
            let context = match read {
                Ok(reply) if reply.left_out == 0 => Context::of_response(&reply.context, None),
                Err(Error::NotFound { context }) => context,
                _ => {
                    oversized.push(key);
                    continue;
                }
            };
            let put = self.put_request(key.clone(), values[key].clone(), &context, options);
            puts.push(put.map_err(|error| KeyError::new(key, error, has_written))?);
        }
        let mut writes = Batch::new(self, puts);
        let failure = writes.run_until_error(deadline_at, |_| true).await;
        has_written |= writes.may_have_written();
        if let Some((key, error)) = failure {
            return Err(KeyError::new(&key, error, has_written));
        }
        // The batch's context does not cover all siblings of these keys.
        for key in oversized {
            let written = self.overwrite(key, values[key].clone(), options).await;
            written.map_err(|error| KeyError::new(key, error, has_written))?;
            has_written = true;
        }
        Ok(())
    }

    /// Deletes all versions of many keys, like [`Client::delete_with`] without a context. An absent key is
    /// not an error.
    ///
    /// The call is not atomic. It deletes 100 keys at a time, and each such chunk has the client's deadline.
    ///
    /// # Errors
    /// Stops after the first chunk in which a key fails; the whole call is safe to repeat. Keys are validated
    /// before anything is sent.
    pub async fn delete_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<(), KeyError> {
        let keys = keys.into_iter().map(|key| checked_key(key.as_ref()));
        let mut keys = keys.collect::<Result<Vec<_>, _>>()?;
        let mut seen = HashSet::new();
        keys.retain(|key| seen.insert(key.clone()));
        let (options, mut has_written) = (WriteOptions::default(), false);
        for chunk in keys.chunks(MESSAGE_KEYS_MAX) {
            let mut deletes = Vec::with_capacity(chunk.len());
            for key in chunk {
                deletes.push(self.delete_with(key, None, &options));
            }
            let mut failure = None;
            for (key, result) in chunk.iter().zip(join_all(deletes).await) {
                match result {
                    Ok(_) => has_written = true,
                    Err(Error::NotFound { .. }) => {}
                    Err(error) => {
                        has_written |= error.outcome() != Outcome::NotApplied;
                        failure.get_or_insert((key, error));
                    }
                }
            }
            if let Some((key, error)) = failure {
                return Err(KeyError::new(key, error, has_written));
            }
        }
        Ok(())
    }
}

fn checked_key(key: &[u8]) -> Result<Bytes, KeyError> {
    let key = Bytes::copy_from_slice(key);
    if (1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Ok(key);
    }
    let message = format!("a key has {} bytes; it must have 1..={KEY_BYTES_MAX}", key.len());
    Err(KeyError::new(&key, invalid_argument(message), false))
}
