//! Checks the rules on a model of one key, for all short inputs, batch boundaries and interruption points.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Deferral, ExistingValue, ExpiredEffect, InputValue, Plan, Provenance, RecordVerdict, extended_expiry_ms,
};

/// A key's values, each with its expiry.
type ModelKey = BTreeSet<(u8, Option<u64>)>;
type ModelRecord = (u8, InputValue);

#[derive(Clone, Copy, Debug)]
struct ModelBucket {
    is_lww: bool,
    /// The expiry that the bucket's TTL gives. The model's clock stands still.
    default_expiry_ms: Option<u64>,
}

const LWW: ModelBucket = ModelBucket {
    is_lww: true,
    default_expiry_ms: None,
};
const AMBIGUOUS: RecordVerdict = RecordVerdict::Deferred(Deferral::Ambiguous);
const RENEWAL: RecordVerdict = RecordVerdict::Deferred(Deferral::Renewal);

fn record(value: u8, expires_at_ms: Option<u64>) -> ModelRecord {
    (
        value,
        InputValue {
            expires_at_ms,
            ..InputValue::default()
        },
    )
}

fn existing_values(provenance: &Provenance, key: &ModelKey) -> Vec<ExistingValue> {
    let values = key.iter().map(|&(value, expires_at_ms)| ExistingValue {
        digest: provenance.digest(b"key", &[value]),
        expires_at_ms,
    });
    values.collect()
}

fn plan(provenance: &Provenance, key: &ModelKey, batch: &[ModelRecord]) -> Plan {
    let digest = |value: u8| provenance.digest(b"key", &[value]);
    let records = batch.iter().map(|&(value, record)| InputValue {
        equal_digest: key.iter().any(|stored| stored.0 == value).then(|| digest(value)),
        ..record
    });
    provenance.plan(&existing_values(provenance, key), &records.collect::<Vec<_>>())
}

impl ModelBucket {
    fn write(self, key: &mut ModelKey, (value, record): ModelRecord) {
        if self.is_lww || record.is_update {
            key.clear();
        }
        key.insert((value, record.expires_at_ms.or(self.default_expiry_ms)));
    }

    fn write_all(self, input: &[ModelRecord]) -> ModelKey {
        let mut key = ModelKey::new();
        for record in input {
            self.write(&mut key, *record);
        }
        key
    }

    /// Stores `input`. A batch ends after each record whose bit in `boundaries` is set, and around updates.
    fn store(
        self,
        prior: &ModelKey,
        input: &[ModelRecord],
        boundaries: u32,
    ) -> (Provenance, ModelKey, Vec<RecordVerdict>) {
        let (provenance, mut key, mut verdicts) = (Provenance::default(), prior.clone(), Vec::new());
        let mut bits = (0..input.len()).map(|index| (boundaries >> index) & 1);
        for batch in input.chunk_by(|a, b| bits.next() == Some(0) && !a.1.is_update && !b.1.is_update) {
            let plan = plan(&provenance, &key, batch);
            if let Plan::Keep(batch_verdicts) = plan {
                verdicts.extend(batch_verdicts);
                continue;
            }
            assert_eq!(plan == Plan::Replace, batch[0].1.is_update);
            for record in batch {
                self.write(&mut key, *record);
                provenance.on_written(b"key", &[record.0], record.1.expires_at_ms.is_some());
                verdicts.push(RecordVerdict::Stored);
            }
        }
        assert!(!verdicts.contains(&RecordVerdict::Renew));
        (provenance, key, verdicts)
    }

    /// Stores `input`, and then its deferred renewal.
    fn run(self, prior: &ModelKey, input: &[ModelRecord], boundaries: u32) -> (ModelKey, Vec<RecordVerdict>) {
        let (provenance, mut key, verdicts) = self.store(prior, input, boundaries);
        if verdicts.ends_with(&[RENEWAL]) {
            provenance.on_input_ended();
            let (value, last) = input[input.len() - 1];
            let replay = [record(value, last.expires_at_ms)];
            assert_eq!(
                plan(&provenance, &key, &replay),
                Plan::Keep(vec![RecordVerdict::Renew])
            );
            let offered_ms = last.expires_at_ms.or(self.default_expiry_ms);
            key = ModelKey::from([(value, extended_expiry_ms(key.first().unwrap().1, offered_ms))]);
        }
        (key, verdicts)
    }

    /// Imports `input`, and checks that all batch boundaries give the same result.
    fn import(self, prior: &ModelKey, input: &[ModelRecord]) -> (ModelKey, Vec<RecordVerdict>) {
        let result = self.run(prior, input, 0);
        for boundaries in 1..(1 << (input.len() - 1)) {
            assert_eq!(
                self.run(prior, input, boundaries),
                result,
                "{self:?} {prior:?} {input:?}"
            );
        }
        result
    }
}

fn for_each_input(check: impl Fn(ModelBucket, &[ModelRecord])) {
    let update = InputValue {
        is_update: true,
        ..InputValue::default()
    };
    let alphabet = [
        record(b'a', None),
        record(b'a', Some(5)),
        record(b'a', Some(9)),
        record(b'b', None),
        record(b'c', None),
        (b'a', update),
        (b'b', update),
    ];
    for length in 1..=3 {
        for number in 0..alphabet.len().pow(length) {
            let digits = (0..length).map(|position| number / alphabet.len().pow(position) % alphabet.len());
            let input: Vec<_> = digits.map(|digit| alphabet[digit]).collect();
            for is_lww in [true, false] {
                for default_expiry_ms in [None, Some(7)] {
                    check(
                        ModelBucket {
                            is_lww,
                            default_expiry_ms,
                        },
                        &input,
                    );
                }
            }
        }
    }
}

/// Returns the time until which each value is readable.
fn lifetimes(key: &ModelKey) -> BTreeMap<u8, u64> {
    let mut lifetimes = BTreeMap::new();
    for (value, expires_at_ms) in key {
        let until_ms = lifetimes.entry(*value).or_insert(0);
        *until_ms = expires_at_ms.unwrap_or(u64::MAX).max(*until_ms);
    }
    lifetimes
}

#[test]
fn first_import_applies_all_records_and_a_repetition_changes_nothing() {
    for_each_input(|bucket, input| {
        let complete = bucket.write_all(input);
        let expected = (complete.clone(), vec![RecordVerdict::Stored; input.len()]);
        assert_eq!(bucket.import(&ModelKey::new(), input), expected);
        let (key, verdicts) = bucket.import(&complete, input);
        assert_eq!(key, complete, "{bucket:?} {input:?}");
        assert!(
            verdicts.ends_with(&[RecordVerdict::Stored]) || verdicts.ends_with(&[RENEWAL]),
            "{bucket:?} {input:?}"
        );
    });
}

#[test]
fn rerun_after_an_interruption_completes_the_key_or_fails_without_a_change() {
    for_each_input(|bucket, input| {
        for count in 1..input.len() {
            let prior = bucket.write_all(&input[..count]);
            let (key, verdicts) = bucket.import(&prior, input);
            let (actual, complete) = (lifetimes(&key), lifetimes(&bucket.write_all(input)));
            let is_correct = if verdicts.ends_with(&[AMBIGUOUS]) {
                key == prior
            } else if bucket.is_lww {
                actual == complete
            } else {
                // A key with the last record's value looks like a complete key of an `lww` bucket. If it lacks
                // another value, it counts as existing.
                actual.contains_key(&input[input.len() - 1].0)
                    && (actual.keys().eq(complete.keys()) || verdicts.contains(&AMBIGUOUS))
            };
            assert!(is_correct, "{bucket:?} {input:?} {count}: {key:?} {verdicts:?}");
        }
    });
}

#[test]
fn values_of_the_application_are_kept_and_reported() {
    let priors = [
        ModelKey::from([(b'x', None)]),
        ModelKey::from([(b'a', None)]),
        ModelKey::from([(b'a', Some(6))]),
        ModelKey::from([(b'a', Some(8))]),
        ModelKey::from([(b'a', Some(5)), (b'x', None)]),
    ];
    for_each_input(|bucket, input| {
        let (last_value, last) = input[input.len() - 1];
        for prior in &priors {
            let (key, verdicts) = bucket.import(prior, input);
            let is_in_input = |count: usize| {
                prior
                    .iter()
                    .all(|stored| input[..count].iter().any(|record| record.0 == stored.0))
            };
            if (0..input.len()).any(|index| input[index].1.is_update && is_in_input(index)) {
                assert_eq!(key, bucket.write_all(input), "{bucket:?} {prior:?} {input:?}");
                continue;
            }
            let mut expected = lifetimes(prior);
            let is_truthful = match verdicts[input.len() - 1] {
                AMBIGUOUS => is_in_input(input.len() - 1),
                RecordVerdict::Stored | RENEWAL => {
                    let offered_ms = last.expires_at_ms.or(bucket.default_expiry_ms);
                    let until_ms = expected[&last_value].max(offered_ms.unwrap_or(0));
                    expected.insert(last_value, until_ms);
                    is_in_input(input.len())
                }
                _ => !is_in_input(input.len()),
            };
            assert!(
                is_truthful && lifetimes(&key) == expected,
                "{bucket:?} {prior:?} {input:?}: {key:?} {verdicts:?}"
            );
        }
    });
}

#[test]
fn expired_last_record_deletes_only_values_that_the_same_run_has_written() {
    for_each_input(|bucket, input| {
        let effect = |prior: &ModelKey| {
            let (provenance, key, _) = bucket.store(prior, input, 0);
            provenance.plan_expired(&existing_values(&provenance, &key))
        };
        assert_eq!(effect(&ModelKey::new()), ExpiredEffect::Delete, "{input:?}");
        assert_eq!(
            effect(&ModelKey::from([(b'x', None)])),
            ExpiredEffect::Skip,
            "{input:?}"
        );
        for count in 1..=input.len() {
            let is_correct = match effect(&bucket.write_all(&input[..count])) {
                ExpiredEffect::Delete => input.iter().any(|record| record.1.is_update),
                ExpiredEffect::Ambiguous => true,
                ExpiredEffect::Skip => false,
            };
            assert!(is_correct, "{bucket:?} {input:?} {count}");
        }
    });
}

#[test]
fn relative_ttl_is_renewed_unless_an_earlier_record_may_have_set_a_longer_one() {
    let input = [90, 50].map(|at_ms| {
        (
            b'a',
            InputValue {
                expires_at_ms: Some(at_ms),
                relative_ttl: true,
                ..InputValue::default()
            },
        )
    });
    for (stored_ms, expected) in [(49, RENEWAL), (89, AMBIGUOUS)] {
        let prior = ModelKey::from([(b'a', Some(stored_ms))]);
        assert_eq!(LWW.import(&prior, &input).1[1], expected);
    }
}

#[test]
fn resolved_siblings_are_kept() {
    let sibling = InputValue {
        sibling: true,
        ..InputValue::default()
    };
    let input = b"abc".map(|value| (value, sibling));
    for values in ["a", "b", "ac", "ax"] {
        let prior: ModelKey = values.bytes().map(|value| (value, None)).collect();
        assert_eq!(LWW.run(&prior, &input, 0).1, [RecordVerdict::Existing; 3]);
        for boundaries in 0..4 {
            assert_eq!(LWW.run(&prior, &input, boundaries).0, prior);
        }
    }
}
