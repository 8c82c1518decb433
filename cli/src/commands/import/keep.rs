//! Stores plain values without changing existing keys. Each key is created with a conditional write, so that
//! a concurrent write of the application is never replaced, whatever the bucket's conflict rule.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use dynamo_client::{Context, Error, Found, OpId, PutEntry, Value, WriteOptions, Written};
use dynamo_core::mutant;

use super::{
    provenance::{InputValue, Plan, RecordVerdict},
    siblings,
    store::{Loader, Mode, Outcome, Put, concurrently, failed, is_denied, is_invalid},
};
use crate::formats::Plain;

/// A conditional write of the first record of a key.
#[derive(Clone)]
struct FirstWrite<'a> {
    records: &'a [Put<'a>],
    context: Context,
    options: WriteOptions,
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
        let mut by_key: BTreeMap<&Bytes, Vec<Put>> = BTreeMap::new();
        for put in puts {
            by_key.entry(put.key).or_default().push(*put);
        }
        let found = self.read(&by_key.keys().copied().collect::<Vec<_>>()).await;
        let (mut writes, mut appended, mut typed) = (Vec::new(), Vec::<Put>::new(), Vec::new());
        for ((key, records), found) in by_key.iter().zip(found) {
            let write = |context: Context, ttl: Option<Duration>| {
                let op_id = Some(rand::random::<OpId>());
                let options = WriteOptions {
                    ttl,
                    op_id,
                    ..WriteOptions::default()
                };
                FirstWrite {
                    records,
                    context,
                    options,
                }
            };
            let found = match found {
                Ok(found) => found,
                Err(Error::NotFound { context }) => {
                    writes.push(write(context, None));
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
            match self.plan_existing(key, &found, records) {
                Plan::Replace => writes.push(write(found.context, None)),
                Plan::Append => appended.extend(records),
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
                            writes.push(FirstWrite {
                                records: &records[last..],
                                ..write(found.context, ttl)
                            });
                        }
                    }
                }
            }
        }
        let send = async |writes: Vec<FirstWrite>| {
            concurrently(writes.iter().map(|write| self.put_first(write)).collect()).await
        };
        let results = self.throttle.retry(&writes, self.on_retry, send).await;
        let mut provisional = Vec::new();
        for (FirstWrite { records, .. }, result) in writes.into_iter().zip(results) {
            match result {
                Ok(written) => {
                    self.on_put(&records[0]);
                    appended.extend(&records[1..]);
                    provisional.extend(self.is_provisional(records).then_some((records, written.context)));
                }
                Err(Error::Conflict { .. }) => set_all(outcomes, records, || Outcome::Existing),
                Err(error) => {
                    set_all(outcomes, records, || failed(records[0].key, &error));
                    if is_invalid(&error) {
                        typed.extend(records.iter().map(|put| put.index));
                    }
                }
            }
        }
        // A relative TTL gives each copy of a record another expiry, so the copy must supersede the original.
        let renew = appended.iter().any(|put| put.plain.relative_ttl);
        self.put(&appended, renew, outcomes).await;
        self.finish_siblings(provisional, outcomes).await;
        typed.sort_unstable();
        typed
    }

    /// Returns true if the first of a key's `records` gets a [provisional expiry](siblings).
    fn is_provisional(&self, records: &[Put<'_>]) -> bool {
        records.len() > 1 && records[0].plain.sibling && !self.is_unconditional.get()
    }

    async fn put_first(&self, write: &FirstWrite<'_>) -> Result<Written, Error> {
        let FirstWrite {
            records,
            context,
            options,
            ..
        } = write;
        let Put { key, plain, .. } = records[0];
        mutant!("RestoreOverwrites", self.is_unconditional.set(true));
        if !self.is_unconditional.get() {
            let expires_at_ms = if self.is_provisional(records) {
                Some(siblings::provisional_expiry_ms(plain))
            } else {
                plain.expires_at_ms
            };
            let put = self
                .client
                .put_if_until(key, plain.value.clone(), context, options, expires_at_ms);
            match put.await {
                Err(error) if self.fall_back(&error) => {}
                result => return result,
            }
        }
        let entry = PutEntry {
            key: key.clone(),
            value: plain.value.clone(),
            context: context.clone(),
            op_id: options.op_id,
        };
        self.client
            .batch_put_until([(entry, plain.expires_at_ms)], options)
            .await
            .remove(0)
    }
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
