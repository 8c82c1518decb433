//! Stores plain values without changing existing keys. Each key is created with a conditional write, so that
//! a concurrent write of the application is never replaced, whatever the bucket's conflict rule.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use dynamo_client::{Context, Error, Found, OpId, Value, WriteOptions, Written};
use dynamo_core::mutant;

use super::{
    provenance::{InputValue, Plan, RecordVerdict},
    siblings,
    store::{Loader, Mode, Outcome, Put, concurrently, failed, is_denied, is_invalid},
};
use crate::formats::Plain;

/// Maximum number of times that a key is read and planned. A conflict can come from a late write of an
/// interrupted run, so it does not show that the application has written the key.
const PASSES_MAX: usize = 3;

/// A conditional write of the first record of a key.
#[derive(Clone)]
struct FirstWrite<'a> {
    records: &'a [Put<'a>],
    context: Context,
    options: WriteOptions,
}

impl<'a> FirstWrite<'a> {
    fn new(records: &'a [Put<'a>], context: Context, ttl: Option<Duration>) -> Self {
        let op_id = Some(rand::random::<OpId>());
        let options = WriteOptions {
            ttl,
            op_id,
            ..WriteOptions::default()
        };
        Self {
            records,
            context,
            options,
        }
    }
}

/// The further records of a key that has only values of this run.
struct Continuation<'a> {
    records: &'a [Put<'a>],
    /// Covers the key's values.
    context: Context,
    /// Whether the first record is already stored, with a [provisional expiry](siblings).
    is_provisional: bool,
}

/// Returns the TTL that `stored` was written with, if it is known.
fn original_ttl(stored: &Value) -> Option<Duration> {
    let ttl_ms = stored.expires_at_ms?.saturating_sub(stored.written_at_ms);
    (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms))
}

impl Loader<'_> {
    /// Decides on the `records` of a key that exists.
    fn plan_existing(&self, key: &[u8], found: &Found, records: &[Put<'_>]) -> Plan {
        let plains: Vec<&Plain> = records.iter().map(|put| put.plain).collect();
        let stored = &found.versions;
        if siblings::is_unfinished(stored, &plains) {
            return Plan::Replace;
        }
        if self.mode == Mode::Create {
            return Plan::Keep(vec![RecordVerdict::Existing; records.len()]);
        }
        let values = self.existing_values(key, found, None);
        let records = plains.into_iter().map(|plain| {
            let position = stored.iter().position(|stored| stored.value == plain.value);
            InputValue {
                equal_digest: position.map(|position| values[position].digest),
                ..InputValue::from(plain)
            }
        });
        self.provenance.plan(&values, &records.collect::<Vec<_>>())
    }

    /// Stores the `puts` whose keys do not exist, and records the others in `outcomes`. Returns the indexes
    /// of the records that may be meant for a bucket of CRDT values.
    pub(super) async fn put_absent(&self, puts: &[Put<'_>], outcomes: &mut [Outcome]) -> Vec<usize> {
        let (mut pending, mut typed) = (puts.to_vec(), Vec::new());
        for pass in 0..PASSES_MAX {
            pending = Box::pin(self.try_put_absent(&pending, pass > 0, &mut typed, outcomes)).await;
            if pending.is_empty() {
                break;
            }
        }
        typed.sort_unstable();
        typed
    }

    /// Runs one pass of [`put_absent`](Self::put_absent), and returns the records whose write had a conflict.
    async fn try_put_absent<'a>(
        &self,
        puts: &[Put<'a>],
        is_retry: bool,
        typed: &mut Vec<usize>,
        outcomes: &mut [Outcome],
    ) -> Vec<Put<'a>> {
        let mut by_key: BTreeMap<&Bytes, Vec<Put>> = BTreeMap::new();
        for put in puts {
            by_key.entry(put.key).or_default().push(*put);
        }
        let found = self.read(&by_key.keys().copied().collect::<Vec<_>>()).await;
        let (mut writes, mut continuations, mut conflicts) = (Vec::new(), Vec::new(), Vec::new());
        for ((key, records), found) in by_key.iter().zip(found) {
            let found = match found {
                Ok(found) => found,
                // The application has deleted the key since the first read.
                Err(Error::NotFound { .. }) if is_retry => continue,
                Err(Error::NotFound { context }) => {
                    writes.push(FirstWrite::new(records, context, None));
                    continue;
                }
                Err(error) => {
                    set_all(outcomes, records, || unreadable(key, &error));
                    continue;
                }
            };
            if found.typed.is_some() {
                set_all(outcomes, records, || Outcome::Existing);
                typed.extend(records.iter().map(|put| put.index));
                continue;
            }
            set_all(outcomes, records, || Outcome::Stored);
            match self.plan_existing(key, &found, records) {
                Plan::Replace => writes.push(FirstWrite::new(records, found.context, None)),
                Plan::Append => continuations.push(Continuation {
                    records,
                    context: found.context,
                    is_provisional: false,
                }),
                Plan::Keep(verdicts) => {
                    for (put, verdict) in records.iter().zip(&verdicts) {
                        outcomes[put.index] = match verdict {
                            RecordVerdict::Stored | RecordVerdict::Renew => Outcome::Stored,
                            RecordVerdict::Existing => Outcome::Existing,
                            RecordVerdict::Deferred(deferral) => Outcome::Deferred(*deferral),
                        };
                    }
                    let last = records.len() - 1;
                    if verdicts[last] == RecordVerdict::Renew {
                        // A record without an expiry repeats the value's own TTL, because the bucket may have none.
                        let has_expiry = records[last].plain.expires_at_ms.is_some();
                        let ttl = original_ttl(&found.versions[0]).filter(|_| !has_expiry);
                        if has_expiry || ttl.is_some() {
                            writes.push(FirstWrite::new(&records[last..], found.context, ttl));
                        }
                    }
                }
            }
        }
        for (FirstWrite { records, .. }, result) in self.send_first_writes(writes, outcomes).await {
            match result {
                Ok(written) if records.len() > 1 => {
                    let is_provisional = has_provisional_expiry(records);
                    continuations.push(Continuation {
                        records: if is_provisional { records } else { &records[1..] },
                        context: written.context,
                        is_provisional,
                    });
                }
                Err(Error::Conflict { .. }) => conflicts.extend(records.iter().map(|put| put.index)),
                Err(error) if is_invalid(&error) => typed.extend(records.iter().map(|put| put.index)),
                _ => {}
            }
        }
        Box::pin(self.continue_keys(continuations, outcomes)).await;
        puts.iter()
            .filter(|put| conflicts.contains(&put.index))
            .copied()
            .collect()
    }

    /// Sends `writes` with retries, and records their failures in `outcomes`.
    async fn send_first_writes<'a>(
        &self,
        writes: Vec<FirstWrite<'a>>,
        outcomes: &mut [Outcome],
    ) -> Vec<(FirstWrite<'a>, Result<Written, Error>)> {
        let send = async |writes: Vec<FirstWrite>| {
            concurrently(writes.iter().map(|write| self.put_first(write)).collect()).await
        };
        let results = self.throttle.retry(&writes, self.on_retry, send).await;
        for (FirstWrite { records, .. }, result) in writes.iter().zip(&results) {
            match result {
                Ok(_) => self.on_put(&records[0]),
                Err(Error::Conflict { .. }) => set_all(outcomes, records, || Outcome::Existing),
                Err(error) => set_all(outcomes, records, || failed(records[0].key, error)),
            }
        }
        writes.into_iter().zip(results).collect()
    }

    /// Adds the records as siblings. In an `lww` bucket that would replace a concurrent write, so only each
    /// key's final write is sent, and conditionally.
    async fn continue_keys(&self, keys: Vec<Continuation<'_>>, outcomes: &mut [Outcome]) {
        // A restore passes only one record per key to an `lww` bucket.
        let is_lww = if self.can_repeat_keys && !keys.is_empty() {
            self.is_lww().await
        } else {
            Ok(false)
        };
        let (mut writes, mut appended, mut provisional) = (Vec::new(), Vec::<Put>::new(), Vec::new());
        for Continuation {
            records,
            context,
            is_provisional,
        } in keys
        {
            match &is_lww {
                Ok(true) => {
                    let winner = if is_provisional { 0 } else { records.len() - 1 };
                    writes.push(FirstWrite::new(&records[winner..=winner], context, None));
                }
                Ok(false) if is_provisional => {
                    appended.extend(&records[1..]);
                    provisional.push((records, context));
                }
                Ok(false) => appended.extend(records),
                Err(error) => set_all(outcomes, records, || failed(records[0].key, error)),
            }
        }
        self.send_first_writes(writes, outcomes).await;
        // A relative TTL gives each copy of a record another expiry, so the copy must supersede the original.
        let renew = appended.iter().any(|put| put.plain.relative_ttl);
        self.put(&appended, renew, outcomes).await;
        self.finish_siblings(provisional, outcomes).await;
    }

    async fn put_first(&self, write: &FirstWrite<'_>) -> Result<Written, Error> {
        let FirstWrite {
            records,
            context,
            options,
            ..
        } = write;
        let Put { key, plain, .. } = records[0];
        mutant!(
            "RestoreOverwrites",
            return self
                .client
                .put_with(key, plain.value.clone(), context, options)
                .await
        );
        let expires_at_ms = if has_provisional_expiry(records) {
            Some(siblings::provisional_expiry_ms(plain))
        } else {
            plain.expires_at_ms
        };
        self.client
            .put_if_until(key, plain.value.clone(), context, options, expires_at_ms)
            .await
    }
}

/// Returns true if the first of a key's `records` gets a [provisional expiry](siblings).
fn has_provisional_expiry(records: &[Put<'_>]) -> bool {
    records.len() > 1 && records[0].plain.sibling
}

fn set_all(outcomes: &mut [Outcome], puts: &[Put<'_>], outcome: impl Fn() -> Outcome) {
    for put in puts {
        outcomes[put.index] = outcome();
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
