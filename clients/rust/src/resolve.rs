//! Read-modify-write calls. Paper: §4.4, semantic reconciliation.

use std::time::Duration;

use bytes::Bytes;
use dynamo_core::bucket::NO_EXPIRY_MS;
use dynamo_proto::v1;

use crate::{
    client::{Client, PROBE_KEY, ReadResult, invalid_argument},
    conflict_backoff::ConflictBackoff,
    error::Error,
    operation::Kind,
    ttl::ttl_pair_ms,
    types::{Context, Found, ReadOptions, WriteOptions, Written},
};

/// The maximum number of read-and-write rounds in one `resolve` call. Remaining siblings are left to the next
/// call.
const ROUNDS_MAX: u32 = 8;
/// The maximum backoff before the second round. It doubles with each round, so that concurrent resolvers of a
/// key stop colliding.
const BACKOFF_INITIAL: Duration = Duration::from_millis(10);

/// The last write of a resolution, and the key's state after it.
type Resolved = (Written, Result<Found, Error>);

/// The TTL options of [`Client::resolve_with`] and [`Client::update_atomic_with`]. Set at most one field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ResolveOptions {
    /// A TTL that restarts with this write.
    pub ttl: Option<Duration>,
    /// A TTL that applies only if the key is absent. An existing value keeps its expiry, even in a bucket
    /// with a TTL.
    pub initial_ttl: Option<Duration>,
}

/// Validated [`ResolveOptions`], in milliseconds. 0 means unset.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExpiryRule {
    ttl_ms: u64,
    initial_ttl_ms: u64,
}

impl ExpiryRule {
    pub(crate) fn new(options: &ResolveOptions) -> Result<Self, Error> {
        let (ttl_ms, initial_ttl_ms) = ttl_pair_ms(options.ttl, options.initial_ttl)?;
        Ok(Self {
            ttl_ms,
            initial_ttl_ms,
        })
    }

    /// Sets the expiry of the put that replaces `found`. `expiry` is the current one, in Unix milliseconds.
    pub(crate) fn apply(self, put: &mut v1::PutRequest, found: &Found, expiry: Option<u64>) {
        match (self.ttl_ms, self.initial_ttl_ms) {
            (0, 0) => put.default_expires_at_ms = expiry.unwrap_or(0),
            (0, _) if found.is_absent() => put.ttl_ms = self.initial_ttl_ms,
            (0, _) => put.expires_at_ms = expiry.unwrap_or(NO_EXPIRY_MS),
            _ => put.ttl_ms = self.ttl_ms,
        }
    }
}

impl Client {
    /// Reads a key, calls `merge` with its siblings (none if the key is absent), and writes the result with
    /// the context of the read. Paper: §4.4, semantic reconciliation.
    ///
    /// A concurrent put does not make the write fail, but becomes its sibling (paper: §4.4, "always
    /// writeable"). So the key is read again, and if it has siblings, `merge` is called with them, including
    /// its own earlier result, up to 8 times in total. `merge` must therefore be idempotent: a union is, an
    /// increment is not (use [`Client::counter`] or [`Client::update_atomic`]).
    ///
    /// An `lww` bucket keeps no siblings, so there the write is conditional, like
    /// [`Client::put_if`], and conflicts are retried for as long as in [`Client::update_atomic`].
    ///
    /// The bucket's TTL restarts. In a bucket without a TTL, the value keeps its expiry.
    ///
    /// # Errors
    /// See [`Client::find`] and [`Client::put`]. [`Error::InvalidArgument`] if the key holds a CRDT. If only
    /// the read after a put fails, the put's result is returned.
    pub async fn resolve<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        merge: impl FnMut(Vec<Bytes>) -> V,
    ) -> Result<Written, Error> {
        Ok(self
            .resolve_in_rounds(key.as_ref(), &ResolveOptions::default(), merge)
            .await?
            .0)
    }

    /// Like [`Client::resolve`], but returns the result of the last read: the merged value, unless another
    /// client has written since.
    ///
    /// # Errors
    /// See [`Client::resolve`]. A failure of the last read is returned with
    /// [`Outcome::Unknown`](crate::Outcome::Unknown).
    pub async fn resolve_and_find<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        merge: impl FnMut(Vec<Bytes>) -> V,
    ) -> Result<Found, Error> {
        self.resolve_with(key, &ResolveOptions::default(), merge).await
    }

    /// Like [`Client::resolve_and_find`], with a TTL.
    ///
    /// # Errors
    /// See [`Client::resolve_and_find`]. [`Error::InvalidArgument`] if a TTL is zero or both are set.
    pub async fn resolve_with<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        options: &ResolveOptions,
        merge: impl FnMut(Vec<Bytes>) -> V,
    ) -> Result<Found, Error> {
        let (_, last) = self.resolve_in_rounds(key.as_ref(), options, merge).await?;
        last.map_err(Error::after_write)
    }

    async fn resolve_in_rounds<V: Into<Bytes>>(
        &self,
        key: &[u8],
        options: &ResolveOptions,
        mut merge: impl FnMut(Vec<Bytes>) -> V,
    ) -> Result<Resolved, Error> {
        let rule = ExpiryRule::new(options)?;
        let merged_put = |found: &Found, expiry: Option<u64>| {
            if found.typed.is_some() {
                let message = "the key holds a CRDT, which has no siblings to resolve; use update";
                return Err(invalid_argument(message.to_owned()));
            }
            let (key, value) = (
                Bytes::copy_from_slice(key),
                merge(found.values().cloned().collect()),
            );
            let mut put = self.put_request(key, value.into(), &found.context, &WriteOptions::default())?;
            rule.apply(&mut put, found, expiry);
            Ok(put)
        };
        let found = self.find(key).await?;
        let rules = self.shared.cache.rules(&self.bucket);
        let policy_version = self.bucket_version().max(rules.map_or(0, |rules| rules.version));
        // A bucket without a policy keeps siblings.
        if policy_version > 0 && self.is_lww(policy_version).await? {
            Box::pin(self.compare_and_swap(key, found, merged_put)).await
        } else {
            Box::pin(self.merge_siblings(key, found, merged_put)).await
        }
    }

    async fn is_lww(&self, bucket_version: u64) -> Result<bool, Error> {
        let message = v1::ReplicaGetRequest {
            bucket: self.bucket().to_owned(),
            key: Bytes::from_static(PROBE_KEY),
            bucket_version,
            ..v1::ReplicaGetRequest::default()
        };
        let operation = self.operation(PROBE_KEY, Kind::Read, None);
        let reply = self.shared.call(operation, |stub, attempt_timeout| {
            stub.replica_get(message.clone(), attempt_timeout)
        });
        let rules = Box::pin(reply).await?.rules;
        Ok(rules.is_some_and(|rules| rules.last_write_wins))
    }

    /// Writes the merge of the siblings in `found` and reads the key again, until one value is left or
    /// `ROUNDS_MAX` is reached. `merged_put` builds the put from a read and the current expiry in Unix
    /// milliseconds.
    async fn merge_siblings(
        &self,
        key: &[u8],
        mut found: Found,
        mut merged_put: impl FnMut(&Found, Option<u64>) -> Result<v1::PutRequest, Error>,
    ) -> Result<Resolved, Error> {
        let (mut round, mut has_written, mut expiry) = (1, false, None);
        loop {
            let with_outcome = move |error: Error| if has_written { error.after_write() } else { error };
            expiry = found.expires_at_ms().or(expiry);
            let put = merged_put(&found, expiry).map_err(with_outcome)?;
            let written = match self.send_put(put, None).await {
                Ok(written) => Some(written),
                // Concurrent writers have reached the sibling limit. The next round replaces their values.
                Err(error) if error.reason() == "TOO_MANY_SIBLINGS" && round < ROUNDS_MAX => None,
                Err(error) => return Err(with_outcome(error)),
            };
            let read = self.read(key, &ReadOptions::default(), true).await;
            found = match (written, read) {
                (Some(written), Ok(read)) if has_siblings(&read) && round < ROUNDS_MAX => {
                    tracing::debug!(
                        coordinator = written.info.coordinator,
                        round,
                        "concurrent writes left siblings; merging again"
                    );
                    has_written = true;
                    read.found
                }
                // One value, none because of a concurrent delete, or unknown: nothing to resolve.
                (Some(written), read) => return Ok((written, read.map(|read| read.found))),
                (None, read) => read.map_err(with_outcome)?.found,
            };
            back_off(round).await;
            round += 1;
        }
    }

    /// Writes the merge of `found` only if the key is unchanged, and reads and merges again after a conflict.
    /// `merged_put` builds the put from a read and the current expiry in Unix milliseconds.
    async fn compare_and_swap(
        &self,
        key: &[u8],
        mut found: Found,
        mut merged_put: impl FnMut(&Found, Option<u64>) -> Result<v1::PutRequest, Error>,
    ) -> Result<Resolved, Error> {
        let mut backoff = ConflictBackoff::new(self.shared.settings.deadline);
        loop {
            if found.is_absent() {
                // An empty context is the condition that the key has no value.
                found.context = Context::none();
            }
            let put = merged_put(&found, found.expires_at_ms())?;
            let value = put.value.clone();
            let conflict = match self.send_put_if(put, &WriteOptions::default()).await {
                Ok(written) => return Ok((written.clone(), Ok(Found::from_write(value, written)))),
                Err(Error::Conflict { found }) => found,
                Err(error) => return Err(error),
            };
            if !backoff.wait_for_retry().await {
                return Err(Error::Conflict { found: conflict });
            }
            found = self.find(key).await?;
        }
    }
}

/// Pauses for a random time after the failed round number `round`, which starts at 1.
async fn back_off(round: u32) {
    let backoff = (BACKOFF_INITIAL * (1 << (round - 1).min(6))).min(Duration::from_millis(500));
    tokio::time::sleep(backoff.mul_f64(rand::random::<f64>())).await;
}

fn has_siblings(read: &ReadResult) -> bool {
    (read.found.versions.len() > 1 || read.is_truncated) && read.found.typed.is_none()
}
