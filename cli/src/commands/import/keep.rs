//! Stores plain values without changing existing keys. Each key is created with a conditional write, so that
//! a concurrent write of the application is never replaced, whatever the bucket's conflict rule.

use std::time::Duration;

use bytes::Bytes;
use dynamo_client::{Context, Error, Found, OpId, Value, WriteOptions, Written};
use dynamo_core::mutant;

use super::{
    existing::{Comparison, compare, extends_expiry},
    siblings,
    store::{Loader, Mode, Outcome, PlainKey, Put, concurrently, failed, is_denied, is_invalid},
};
use crate::formats::{Content, Plain};

/// Maximum number of times that a key is read and planned. A conflict can come from a late write of an
/// interrupted run, so it does not show that the application has written the key.
const PASSES_MAX: usize = 3;

/// A conditional write of the first of a key's values.
#[derive(Clone)]
struct FirstWrite<'a> {
    puts: Vec<Put<'a>>,
    context: Context,
    options: WriteOptions,
}

impl<'a> FirstWrite<'a> {
    fn new(puts: Vec<Put<'a>>, context: Context, ttl: Option<Duration>) -> Self {
        let op_id = Some(rand::random::<OpId>());
        let options = WriteOptions {
            ttl,
            op_id,
            ..WriteOptions::default()
        };
        Self {
            puts,
            context,
            options,
        }
    }
}

/// Returns the TTL that `stored` was written with, if it is known.
fn original_ttl(stored: &Value) -> Option<Duration> {
    let ttl_ms = stored.expires_at_ms?.saturating_sub(stored.written_at_ms);
    (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms))
}

impl Loader<'_> {
    /// Stores the `keys` that do not exist, and records all results in `outcomes`. Returns the indexes of the
    /// keys that may be meant for a bucket of CRDT values.
    pub(super) async fn put_absent(&self, keys: &[PlainKey<'_>], outcomes: &mut [Outcome]) -> Vec<usize> {
        let (mut pending, mut typed) = (keys.to_vec(), Vec::new());
        for pass in 0..PASSES_MAX {
            let conflicts = Box::pin(self.try_put_absent(&pending, pass > 0, &mut typed, outcomes)).await;
            pending.retain(|key| conflicts.contains(&key.index));
        }
        typed
    }

    /// Runs one pass of [`put_absent`](Self::put_absent), and returns the indexes of the keys with a conflict.
    async fn try_put_absent(
        &self,
        keys: &[PlainKey<'_>],
        is_retry: bool,
        typed: &mut Vec<usize>,
        outcomes: &mut [Outcome],
    ) -> Vec<usize> {
        let names: Vec<&Bytes> = keys.iter().map(|key| &key.desired.key).collect();
        let (mut writes, mut provisional, mut conflicts) = (Vec::new(), Vec::new(), Vec::new());
        for (&key, found) in keys.iter().zip(self.read(&names).await) {
            match found {
                Ok(found) if found.typed.is_some() => {
                    outcomes[key.index] = Outcome::Existing;
                    typed.push(key.index);
                }
                Ok(found) => match self.plan_existing(key, found).await {
                    Ok(write) => writes.push(write),
                    Err(outcome) => outcomes[key.index] = outcome,
                },
                // The application has deleted the key since the first read.
                Err(Error::NotFound { .. }) if is_retry => {}
                Err(Error::NotFound { context }) => {
                    writes.push(FirstWrite::new(self.puts(key), context, None));
                }
                Err(error) => outcomes[key.index] = unreadable(&key.desired.key, &error),
            }
        }
        writes.retain(|write| !write.puts.is_empty());
        for (FirstWrite { puts, .. }, result) in self.send_first_writes(writes, outcomes).await {
            match result {
                Ok(written) if puts.len() > 1 => provisional.push((puts, written.context)),
                Err(Error::Conflict { .. }) => conflicts.push(puts[0].index),
                Err(error) if is_invalid(&error) => typed.push(puts[0].index),
                _ => {}
            }
        }
        Box::pin(self.finish_keys(provisional, outcomes)).await;
        conflicts
    }

    /// Returns the write that an existing key needs, or else its outcome.
    async fn plan_existing<'a>(&self, key: PlainKey<'a>, found: Found) -> Result<FirstWrite<'a>, Outcome> {
        let desired = key.desired;
        let all: Vec<&Plain> = desired.values.iter().filter_map(Content::as_plain).collect();
        if self.mode == Mode::Keep && all.len() > desired.winners.min(1) {
            // The result decides which values `puts` returns.
            self.is_lww()
                .await
                .map_err(|error| failed(&desired.key, &error))?;
        }
        let puts = self.puts(key);
        if siblings::is_unfinished(&found.versions, &all) && !puts.is_empty() {
            return Ok(FirstWrite::new(puts, found.context, None));
        }
        let plains: Vec<&Plain> = puts.iter().map(|put| put.plain).collect();
        match (
            compare(&found, &plains, &desired.superseded),
            &*found.versions,
            &*plains,
        ) {
            (Comparison::Outdated, _, [_, ..]) => Ok(FirstWrite::new(puts, found.context, None)),
            (Comparison::Equal, [stored], [plain])
                if self.mode == Mode::Keep && extends_expiry(stored.expires_at_ms, plain.expires_at_ms) =>
            {
                // A record without an expiry repeats the value's own TTL, because the bucket may have none.
                let ttl = match plain.expires_at_ms {
                    Some(_) => None,
                    None => Some(original_ttl(stored).ok_or(Outcome::Unchanged)?),
                };
                Ok(FirstWrite::new(puts, found.context, ttl))
            }
            (Comparison::Equal, [stored], [plain])
                if extends_expiry(stored.expires_at_ms, plain.expires_at_ms) =>
            {
                Err(Outcome::Existing)
            }
            (Comparison::Equal, ..) => Err(Outcome::Unchanged),
            _ => Err(Outcome::Existing),
        }
    }

    /// Sends `writes` with retries, and records their results in `outcomes`.
    async fn send_first_writes<'a>(
        &self,
        writes: Vec<FirstWrite<'a>>,
        outcomes: &mut [Outcome],
    ) -> Vec<(FirstWrite<'a>, Result<Written, Error>)> {
        let send = async |writes: Vec<FirstWrite>| {
            concurrently(writes.iter().map(|write| self.put_first(write)).collect()).await
        };
        let results = self.throttle.retry(&writes, self.on_retry, send).await;
        for (FirstWrite { puts, .. }, result) in writes.iter().zip(&results) {
            outcomes[puts[0].index] = match result {
                Ok(_) => Outcome::Stored,
                Err(Error::Conflict { .. }) => Outcome::Existing,
                Err(error) => failed(puts[0].key, error),
            };
        }
        writes.into_iter().zip(results).collect()
    }

    /// Adds the other values to keys whose first value has a [provisional expiry](siblings). Each key is given
    /// with the context of that write. In an `lww` bucket, only the first value is written again, and
    /// conditionally, so that it cannot replace a concurrent write.
    async fn finish_keys(&self, keys: Vec<(Vec<Put<'_>>, Context)>, outcomes: &mut [Outcome]) {
        // A restore passes only one value per key to an `lww` bucket.
        let is_lww = if self.mode == Mode::Keep && !keys.is_empty() {
            self.is_lww().await
        } else {
            Ok(false)
        };
        match is_lww {
            Ok(true) => {
                let write = |(puts, context): (Vec<_>, _)| FirstWrite::new(vec![puts[0]], context, None);
                self.send_first_writes(keys.into_iter().map(write).collect(), outcomes)
                    .await;
            }
            Ok(false) => {
                let others: Vec<Put> = keys.iter().flat_map(|(puts, _)| &puts[1..]).copied().collect();
                self.put(&others, false, outcomes).await;
                let firsts = keys.into_iter().map(|(puts, context)| (puts[0], context));
                self.finish_siblings(firsts.collect(), outcomes).await;
            }
            Err(error) => {
                for (puts, _) in keys {
                    outcomes[puts[0].index] = failed(puts[0].key, &error);
                }
            }
        }
    }

    async fn put_first(&self, write: &FirstWrite<'_>) -> Result<Written, Error> {
        let FirstWrite {
            puts,
            context,
            options,
        } = write;
        let Put { key, plain, .. } = puts[0];
        mutant!(
            "RestoreOverwrites",
            return self
                .client
                .put_with(key, plain.value.clone(), context, options)
                .await
        );
        let expires_at_ms = if puts.len() > 1 {
            Some(siblings::provisional_expiry_ms(plain))
        } else {
            plain.expires_at_ms
        };
        self.client
            .put_if_until(key, plain.value.clone(), context, options, expires_at_ms)
            .await
    }
}

/// Classifies a failed read of a key that is to be created.
fn unreadable(key: &[u8], error: &Error) -> Outcome {
    match failed(key, error) {
        Outcome::Rejected(failure) if is_denied(error) => Outcome::Rejected(failure.append_hint(
            "keeping existing keys needs the permissions read and write; `import --merge` needs only write",
        )),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn original_ttl_is_the_time_between_write_and_expiry() {
        let ttls = [Some(5000), Some(900), None].map(|expires_at_ms| {
            original_ttl(&Value {
                value: Bytes::new(),
                written_at_ms: 1000,
                expires_at_ms,
            })
        });
        assert_eq!(ttls, [Some(Duration::from_secs(4)), None, None]);
    }
}
