//! Stores plain values without changing existing keys. Each key is created with a conditional write, so that
//! a concurrent write of the application is never replaced, whatever the bucket's conflict rule.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use dynamo_client::{Context, Error, Found, OpId, PutEntry, Value, WriteOptions, Written};
use dynamo_core::mutant;

use super::{
    own::{OwnValues, Provenance},
    siblings,
    store::{Loader, Mode, Outcome, Put, concurrently, failed, is_invalid},
};
use crate::{failure::Failure, formats::Plain, values};

/// The treatment of the records of a key that exists.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    Keep,
    /// Writes nothing, because the key already has exactly the records' values.
    AlreadyStored,
    /// Stores the key's value again, to extend its expiry. The TTL is set if the record has no expiry.
    Renew(Option<Duration>),
    /// Replaces the values that this import has stored.
    Replace,
    /// Adds all records.
    Append,
    /// Keeps the key and fails, because it [may be unfinished](may_be_unfinished).
    Ambiguous,
}

/// A conditional write of the first record of a key.
#[derive(Clone)]
struct FirstWrite<'a> {
    records: &'a [Put<'a>],
    context: Context,
    options: WriteOptions,
}

/// Decides on the `records` of a key that has the values `stored`. `is_own` is true if this import has stored
/// all those values.
fn plan(stored: &[Value], records: &[&Plain], is_own: bool) -> Plan {
    if is_own {
        return if records[0].is_update {
            Plan::Replace
        } else {
            Plan::Append
        };
    }
    if let ([stored], [record]) = (stored, records)
        && stored.value == record.value
        && let Some(stored_ms) = stored.expires_at_ms
    {
        return match record.expires_at_ms {
            Some(at_ms) if at_ms > stored_ms => Plan::Renew(None),
            // Repeat the value's own TTL, because the bucket may have none.
            None if stored_ms > stored.written_at_ms => {
                Plan::Renew(Some(Duration::from_millis(stored_ms - stored.written_at_ms)))
            }
            _ => Plan::AlreadyStored,
        };
    }
    let stored_values: BTreeSet<&Bytes> = stored.iter().map(|stored| &stored.value).collect();
    if stored_values == records.iter().map(|record| &record.value).collect() {
        return Plan::AlreadyStored;
    }
    Plan::Keep
}

/// Returns true if the key has only earlier `records` and values for which `is_own` is true, but not the last
/// record. An interrupted import leaves such a key, but so does an application that has written the same values.
fn may_be_unfinished(stored: &[Value], records: &[&Plain], is_own: impl Fn(&[u8]) -> bool) -> bool {
    // Unfinished exported siblings have a mark.
    let Some((last, earlier)) = records.split_last().filter(|_| !records[0].sibling) else {
        return false;
    };
    let is_earlier = |stored: &Value| {
        earlier.iter().any(|record| {
            let has_earlier_expiry =
                record.expires_at_ms == stored.expires_at_ms && record.expires_at_ms != last.expires_at_ms;
            record.value == stored.value && (record.value != last.value || has_earlier_expiry)
        })
    };
    stored
        .iter()
        .all(|stored| is_earlier(stored) || (stored.value != last.value && is_own(&stored.value)))
}

/// Like [`plan`], but with the history of this import. Adopts the stored values that the records account for.
fn plan_and_adopt(own: &OwnValues, key: &[u8], stored: &[Value], records: &[&Plain]) -> Plan {
    // Only an export's changes and further siblings continue an adopted value.
    let can_continue = records[0].is_update || records[0].sibling;
    let provenance = |stored: &Value| own.provenance(key, &stored.value);
    let is_own = stored
        .iter()
        .all(|stored| provenance(stored).is_some_and(|origin| can_continue || origin == Provenance::Written));
    let has_expiry_conflict = match (stored, records) {
        ([stored], [.., last]) => provenance(stored)
            .is_some_and(|origin| origin.has_expiry_conflict(stored.expires_at_ms, last.expires_at_ms)),
        _ => false,
    };
    if !is_own && (has_expiry_conflict || may_be_unfinished(stored, records, |value| own.has(key, value))) {
        return Plan::Ambiguous;
    }
    let decision = plan(stored, records, is_own);
    for record in records {
        let is_resolved_sibling = record.sibling && decision == Plan::Keep;
        if !is_resolved_sibling && stored.iter().any(|stored| stored.value == record.value) {
            own.insert(key, &record.value, Provenance::adopted(record.expires_at_ms));
        }
    }
    decision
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
            return Plan::Keep;
        }
        plan_and_adopt(&self.own, key, stored, &plains)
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
                Plan::Keep => set_all(outcomes, records, || Outcome::Existing),
                Plan::AlreadyStored => {}
                Plan::Renew(ttl) => writes.push(write(found.context, ttl)),
                Plan::Replace => writes.push(write(found.context, None)),
                Plan::Append => appended.extend(records),
                Plan::Ambiguous => set_all(outcomes, records, || ambiguous(key)),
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
        self.put(&appended, false, outcomes).await;
        self.finish_siblings(provisional, outcomes).await;
        for put in puts
            .iter()
            .filter(|put| self.mode == Mode::Keep && matches!(outcomes[put.index], Outcome::Stored))
        {
            self.own.insert(put.key, &put.plain.value, Provenance::Written);
        }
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

pub(super) fn ambiguous(key: &[u8]) -> Outcome {
    let attempted = format!("cannot import {:?}", values::show(key));
    let cause = "the key has an earlier record of the input but not this one, from a previous import or from \
                 the application, and was kept";
    let hint =
        "to get the input's result, delete the key and import again; --merge adds the records of all keys";
    Outcome::Rejected(Failure::new(attempted, cause).hint(hint))
}

/// Classifies a failed read of a key that is to be created.
fn unreadable(key: &[u8], error: &Error) -> Outcome {
    let is_denied = error
        .detail()
        .is_some_and(|detail| detail.code == tonic::Code::PermissionDenied);
    match failed(key, error) {
        Outcome::Rejected(failure) if is_denied => Outcome::Rejected(failure.append_hint(
            "keeping existing keys needs the permissions read and write; `import --merge` needs only write",
        )),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(value: &'static str, expires_at_ms: Option<u64>) -> [Value; 1] {
        [Value {
            value: value.into(),
            written_at_ms: 1000,
            expires_at_ms,
        }]
    }

    fn record(value: &'static str, expires_at_ms: Option<u64>) -> Plain {
        Plain {
            value: value.into(),
            expires_at_ms,
            ..Plain::default()
        }
    }

    #[test]
    fn expiry_of_an_identical_value_is_extended_but_never_shortened_or_removed() {
        for (stored_ms, record_ms, expected) in [
            (Some(5000), Some(6000), Plan::Renew(None)),
            (Some(5000), None, Plan::Renew(Some(Duration::from_secs(4)))),
            (Some(5000), Some(4000), Plan::AlreadyStored),
            (None, Some(6000), Plan::AlreadyStored),
        ] {
            assert_eq!(
                plan(&stored("a", stored_ms), &[&record("a", record_ms)], false),
                expected
            );
            assert_eq!(
                plan(&stored("b", stored_ms), &[&record("a", record_ms)], false),
                Plan::Keep
            );
        }
    }

    #[test]
    fn repeated_key_without_its_last_record_may_be_unfinished() {
        let [a, b, c] = ["a", "b", "c"].map(|value| record(value, None));
        let check = |values: &[&'static str], records: &[&Plain]| {
            let values: Vec<_> = values.iter().flat_map(|value| stored(value, None)).collect();
            may_be_unfinished(&values, records, |value| value == b"own")
        };
        assert!(check(&["b"], &[&a, &b, &c]));
        assert!(check(&["own", "b", "a"], &[&a, &b, &c]));
        assert!(check(&["a"], &[&a, &record("a", Some(5000))]));
        assert!(!check(&["a"], &[&a, &a]));
        assert!(!check(&["c"], &[&a, &b, &c]));
        assert!(!check(&["a", "other"], &[&a, &b]));
        assert!(!check(&["a"], &[&Plain { sibling: true, ..a }, &b]));
    }

    #[test]
    fn later_batch_changes_only_a_value_that_this_import_has_written() {
        let [a, b, c] = ["a", "b", "c"].map(|value| record(value, None));
        let own = OwnValues::default();
        let plan = |key: &[u8], records: &[&Plain]| plan_and_adopt(&own, key, &stored("b", None), records);
        own.insert(b"written", b"b", Provenance::Written);
        assert_eq!(plan(b"written", &[&c]), Plan::Append);
        assert_eq!(plan(b"equal", &[&b]), Plan::AlreadyStored);
        own.insert(b"equal", b"b", Provenance::Written);
        assert_eq!(plan(b"equal", &[&c]), Plan::Ambiguous);
        assert_eq!(plan(b"interrupted", &[&a, &b]), Plan::Keep);
        assert_eq!(plan(b"interrupted", &[&c]), Plan::Ambiguous);
        assert_eq!(plan(b"equal", &[&Plain { is_update: true, ..c }]), Plan::Replace);
    }

    #[test]
    fn later_batch_cannot_silently_miss_a_change_of_the_expiry() {
        for (first_ms, later_ms, expected) in [
            (Some(5000), None, Plan::Ambiguous),
            (Some(5000), Some(4000), Plan::Ambiguous),
            (Some(5000), Some(5000), Plan::AlreadyStored),
            (Some(5000), Some(6000), Plan::Renew(None)),
            (None, None, Plan::Renew(Some(Duration::from_secs(4)))),
        ] {
            let (own, stored) = (OwnValues::default(), stored("a", Some(5000)));
            plan_and_adopt(&own, b"key", &stored, &[&record("a", first_ms)]);
            assert_eq!(
                plan_and_adopt(&own, b"key", &stored, &[&record("a", later_ms)]),
                expected
            );
        }
    }

    #[test]
    fn resolved_siblings_are_kept() {
        let [a, b, c] = ["a", "b", "c"].map(|value| Plain {
            sibling: true,
            ..record(value, None)
        });
        assert_eq!(plan(&stored("a", None), &[&a, &b], false), Plan::Keep);
        let two = [stored("a", None), stored("c", None)].concat();
        assert_eq!(plan(&two, &[&a, &b, &c], false), Plan::Keep);
        assert_eq!(plan(&two, &[&a, &b], false), Plan::Keep);
        assert_eq!(plan(&stored("b", None), &[&a, &b], false), Plan::Keep);
        assert_eq!(
            plan(&stored("a", None), &[&record("a", None), &b], false),
            Plan::Keep
        );
    }
}
