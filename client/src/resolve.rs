//! Read, resolve, write back, until nothing is left to resolve. Paper: §4.4, semantic reconciliation.

use std::{convert::Infallible, ops::ControlFlow, time::Duration};

use bytes::Bytes;
use dynamo_proto::v1;

use crate::{
    client::{Client, Read, invalid},
    error::Error,
    types::{Context, Found, ReadOptions, WriteOptions, Written},
};

/// Rounds of one call; what is still unresolved then is left to the next one.
const ROUNDS_MAX: u32 = 8;
/// The longest pause before the second round; it doubles with each one, so that two who resolve one key part company.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// Rounds of a compare-and-swap loop. A round is lost only if another writer succeeds.
const SWAP_ROUNDS_MAX: u32 = 32;
/// Any key returns the bucket's rules. An unused key avoids transferring a value.
const RULES_KEY: &[u8] = b"\0";

/// The last write of a resolution, and the key's state after it.
type Resolved = (Written, Result<Found, Error>);

impl Client {
    /// Reads a key, lets `merge` make one value of all its siblings (none if the key is absent), and writes that back
    /// with the context of what was read. Paper: §4.4, semantic reconciliation.
    ///
    /// A put never fails because of a concurrent one (paper: §4.4, "always writeable"): it becomes a sibling of it. So
    /// the key is read again, and if a concurrent writer has left siblings, `merge` is called again with what is there
    /// then, its own earlier result included; at most 8 times in all. Repeating `merge` must do no harm: a union is
    /// right, an increment is not (a bucket of counters is for that, see [`Client::update`]).
    ///
    /// An `lww` bucket keeps no siblings, so there the write is conditional, with the limits of [`Client::put_if`], and fails with
    /// [`Error::Conflict`] after losing 32 rounds to other writers. The bucket's TTL restarts; if the bucket has none, the value
    /// keeps its expiry.
    ///
    /// # Errors
    /// As [`Client::get`], except that an absent key is none, and [`Client::put`]; [`Error::InvalidArgument`] if the key holds a
    /// value of a data type. If the key cannot be read again after
    /// a put, the put's result is returned all the same.
    pub async fn resolve<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        merge: impl FnMut(Vec<Bytes>) -> V,
    ) -> Result<Written, Error> {
        Ok(self.resolve_in_rounds(key.as_ref(), merge).await?.0)
    }

    /// As [`Client::resolve`], but returns what the last read has found: the merged value, unless somebody has written since.
    ///
    /// # Errors
    /// As there; and if the last read fails, with [`Outcome::Unknown`](crate::Outcome::Unknown).
    pub async fn resolve_and_find<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        merge: impl FnMut(Vec<Bytes>) -> V,
    ) -> Result<Found, Error> {
        let (_, last) = self.resolve_in_rounds(key.as_ref(), merge).await?;
        last.map_err(Error::after_write)
    }

    /// Replaces whatever is there, as the put of other stores does. That takes a read for the context first. A value that
    /// somebody else writes at the same time stays, as a sibling.
    ///
    /// # Errors
    /// As [`Client::find`] and [`Client::put`].
    pub async fn overwrite(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        let (key, value, mut options) = (key.as_ref(), value.into(), *options);
        let read_options = ReadOptions {
            deadline: options.deadline,
            ..ReadOptions::default()
        };
        let mut round = 1;
        loop {
            let failed = |error: Error| if round > 1 { error.after_write() } else { error };
            let read = self.read(key, &read_options, true).await.map_err(failed)?;
            let written = self.put_with(key, value.clone(), &read.found.context, &options);
            let written = written.await.map_err(failed)?;
            if !read.left_out || round == ROUNDS_MAX {
                return Ok(written);
            }
            // The next put is another write, and no repetition of this one.
            options.op_id = None;
            round += 1;
        }
    }

    async fn resolve_in_rounds<V: Into<Bytes>>(
        &self,
        key: &[u8],
        mut merge: impl FnMut(Vec<Bytes>) -> V,
    ) -> Result<Resolved, Error> {
        let mut merged = |found: &Found| {
            if found.typed.is_some() {
                let message = "the key holds a value of a data type, which has no siblings to resolve";
                return Err(invalid(message.to_owned()));
            }
            Ok(merge(found.values().cloned().collect()).into())
        };
        let found = self.find(key).await?;
        let mut expiry = latest_expiry(&found);
        let rules = self.shared.memory.rules(&self.bucket);
        let policy_version = self.bucket_version().max(rules.map_or(0, |rules| rules.version));
        if policy_version == 0 {
            // A bucket without a policy keeps siblings and has no default TTL.
            return Box::pin(self.merge_siblings(key, found, expiry, merged)).await;
        }
        let resolved = if self.is_lww(policy_version).await? {
            let swapped = self.swap(key, found, None, |found| {
                expiry = latest_expiry(found);
                merged(found).map(ControlFlow::<Infallible, _>::Continue)
            });
            let ControlFlow::Continue(resolved) = Box::pin(swapped).await?;
            resolved
        } else {
            Box::pin(self.merge_siblings(key, found, None, merged)).await?
        };
        let has_expiry = matches!(&resolved.1, Ok(found) if latest_expiry(found).is_some());
        if expiry.is_none() || has_expiry {
            return Ok(resolved);
        }
        let restored = Box::pin(self.restore_expiry(key, expiry)).await;
        Ok(restored.map_err(Error::after_write)?.unwrap_or(resolved))
    }

    async fn is_lww(&self, bucket_version: u64) -> Result<bool, Error> {
        let message = v1::ReplicaGetRequest {
            bucket: self.bucket().to_owned(),
            key: Bytes::from_static(RULES_KEY),
            bucket_version,
            ..v1::ReplicaGetRequest::default()
        };
        let operation = self.operation(RULES_KEY, false, None);
        let reply = self
            .shared
            .call(operation, |stub, limit| stub.replica_get(message.clone(), limit));
        let rules = Box::pin(reply).await?.rules;
        Ok(rules.is_some_and(|rules| rules.last_write_wins))
    }

    /// Writes the merged value and reads again, until one value is left.
    async fn merge_siblings(
        &self,
        key: &[u8],
        mut found: Found,
        expiry: Option<u64>,
        mut merged: impl FnMut(&Found) -> Result<Bytes, Error>,
    ) -> Result<Resolved, Error> {
        let (mut round, mut wrote) = (1, false);
        loop {
            let failed = move |error: Error| if wrote { error.after_write() } else { error };
            let (value, options) = (merged(&found).map_err(failed)?, WriteOptions::default());
            let mut put = self.put_request(Bytes::copy_from_slice(key), value, &found.context, &options);
            put.expires_at_ms = expiry.filter(|_| !found.is_absent()).unwrap_or_default();
            let written = match self.send_put(put, None).await {
                Ok(written) => Some(written),
                // Concurrent writers have reached the sibling limit. The next round replaces their values.
                Err(error) if error.reason() == "TOO_MANY_SIBLINGS" && round < ROUNDS_MAX => None,
                Err(error) => return Err(failed(error)),
            };
            let read = self.read(key, &ReadOptions::default(), true).await;
            found = match (written, read) {
                (Some(written), Ok(read)) if has_siblings(&read) && round < ROUNDS_MAX => {
                    tracing::debug!(coordinator = written.info.coordinator, round, "siblings again");
                    wrote = true;
                    read.found
                }
                // One value, none because of a concurrent delete, or unknown: nothing to resolve.
                (Some(written), read) => return Ok((written, read.map(|read| read.found))),
                (None, read) => read.map_err(failed)?.found,
            };
            pause_after(round).await;
            round += 1;
        }
    }

    /// Runs a compare-and-swap loop. `plan` returns the value to write, or breaks the loop.
    async fn swap<B>(
        &self,
        key: &[u8],
        mut found: Found,
        expiry: Option<u64>,
        mut plan: impl FnMut(&Found) -> Result<ControlFlow<B, Bytes>, Error>,
    ) -> Result<ControlFlow<B, Resolved>, Error> {
        let (mut round, options) = (1, WriteOptions::default());
        loop {
            let value = match plan(&found)? {
                ControlFlow::Continue(value) => value,
                ControlFlow::Break(end) => return Ok(ControlFlow::Break(end)),
            };
            if found.is_absent() {
                // A conditional write with the context of a deleted or expired value would be rejected.
                found.context = Context::none();
            }
            match self
                .put_if_until(key, value.clone(), &found.context, &options, expiry)
                .await
            {
                Ok(written) => {
                    let found = Found::of_write(value, written.clone());
                    return Ok(ControlFlow::Continue((written, Ok(found))));
                }
                Err(Error::Conflict { .. }) if round < SWAP_ROUNDS_MAX => {}
                Err(error) => return Err(error),
            }
            pause_after(round).await;
            round += 1;
            found = self.find(key).await?;
        }
    }

    /// Writes the expiry back if a write without a TTL has removed it. The protocol does not report a bucket's default TTL, so
    /// only a read shows whether one was applied.
    async fn restore_expiry(&self, key: &[u8], expiry: Option<u64>) -> Result<Option<Resolved>, Error> {
        let found = self.find(key).await?;
        let restored = |found: &Found| match found.single() {
            Some(value) if latest_expiry(found).is_none() => Ok(ControlFlow::Continue(value.clone())),
            _ => Ok(ControlFlow::Break(())),
        };
        Ok(self.swap(key, found, expiry, restored).await?.continue_value())
    }
}

async fn pause_after(round: u32) {
    let pause = (PAUSE_MAX * (1 << (round - 1).min(6))).min(Duration::from_millis(500));
    tokio::time::sleep(pause.mul_f64(rand::random::<f64>())).await;
}

/// Returns when the last sibling expires, in Unix milliseconds; `None` if there is none or one never expires.
fn latest_expiry(found: &Found) -> Option<u64> {
    let mut expiries = found.versions.iter().map(|version| version.expires_at_ms);
    expiries
        .try_fold(0, |latest, expiry| Some(expiry?.max(latest)))
        .filter(|latest| *latest > 0)
}

fn has_siblings(read: &Read) -> bool {
    (read.found.versions.len() > 1 || read.left_out) && read.found.typed.is_none()
}
