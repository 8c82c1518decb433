//! Decides how an import without `--merge` or `--overwrite` treats the records of a key that exists. Performs no
//! I/O, and serves both plain and CRDT values.
//!
//! 1. Records are applied to a key that has only values that this run has written.
//! 2. Any other key keeps its values. A value that equals a record is *adopted*: it comes from an earlier run
//!    or from the application. Only the changes of an incremental export replace adopted values.
//! 3. A record of a kept key counts as stored if the key has its value. Otherwise the key counts as existing.
//! 4. Only a key's last record can extend its expiry or fail, so both are [deferred](Deferral) to the end of
//!    the input. The record fails if the key is in a state that the earlier records alone could have left.
//! 5. A kept key's expiry is never shortened, and a record without an expiry never removes it.
//! 6. Where the last record wins, an expired record deletes the values that this run has written, in every
//!    mode. On adopted values it fails as in rule 4.
//!
//! Batch boundaries do not affect the result, unless they split a key's exported siblings, or follow an expired
//! record between two different CRDT values.

#[cfg(test)]
mod tests;

use std::{
    cell::{Cell, RefCell},
    collections::HashSet,
    hash::{BuildHasher as _, RandomState},
};

use dynamo_core::bucket::NO_EXPIRY_MS;

/// Maximum number of values to remember, using about 150 MB. Later values count as the application's.
pub(super) const OWN_VALUES_MAX: usize = 14_000_000;

/// One of the values of an existing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ExistingValue {
    /// See [`Provenance::digest`].
    pub(super) digest: u64,
    pub(super) expires_at_ms: Option<u64>,
}

/// The properties of a record that affect its treatment. The flags are those of a plain value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InputValue {
    /// The digest of the existing value that equals the record's value, if any.
    pub(super) equal_digest: Option<u64>,
    pub(super) expires_at_ms: Option<u64>,
    pub(super) relative_ttl: bool,
    pub(super) sibling: bool,
    pub(super) is_update: bool,
}

/// The treatment of the records that a batch has for an existing key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// Adds the records by the bucket's conflict rule.
    Append,
    Replace,
    /// Keeps the key's values. Has one verdict per record.
    Keep(Vec<RecordVerdict>),
}

/// The result of a record whose key keeps its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordVerdict {
    Stored,
    Existing,
    /// The key's only value must be stored again now, to extend its expiry.
    Renew,
    Deferred(Deferral),
}

/// A result that applies only if the input has no later record of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::commands) enum Deferral {
    /// The record extends the expiry of the key's only value.
    Renewal,
    /// The key has the record's value, but also siblings that are not in the input.
    ForeignSiblings,
    /// The key has only earlier records, from an interrupted run or from the application.
    Ambiguous,
}

/// The effect of an expired record on a key whose last record wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpiredEffect {
    Delete,
    /// See [`Deferral::Ambiguous`].
    Ambiguous,
    Skip,
}

/// The relation between the expiry of an adopted value and that of its record, from weakest to strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum ExpirySource {
    /// The record cannot have set the expiry.
    Foreign,
    /// The record has no expiry, so the bucket's TTL may have set it.
    Bucket,
    Record,
}

/// Hashes of the values that this run has written or adopted.
#[derive(Debug, Default)]
pub(super) struct Provenance {
    hasher: RandomState,
    hashes: RefCell<HashSet<u64>>,
    has_input_ended: Cell<bool>,
}

impl Provenance {
    /// Returns the hash that identifies a value of `key` during this run.
    pub(super) fn digest(&self, key: &[u8], value: &[u8]) -> u64 {
        self.hasher.hash_one((key, value))
    }

    /// Records a write. `has_expiry` is false if the bucket's TTL applied.
    pub(super) fn on_written(&self, key: &[u8], value: &[u8], has_expiry: bool) {
        let digest = self.digest(key, value);
        self.hashes.borrow_mut().remove(&write_hash(digest, !has_expiry));
        self.remember(write_hash(digest, has_expiry));
    }

    /// Returns whether this run's latest write of a value had its own expiry, or `None` without such a write.
    pub(super) fn written_with_expiry(&self, digest: u64) -> Option<bool> {
        [false, true]
            .into_iter()
            .find(|has_expiry| self.hashes.borrow().contains(&write_hash(digest, *has_expiry)))
    }

    /// Stops deferring. From now on, only the last record of each key may be planned.
    pub(super) fn on_input_ended(&self) {
        self.has_input_ended.set(true);
    }

    pub(super) fn is_full(&self) -> bool {
        self.hashes.borrow().len() >= OWN_VALUES_MAX
    }

    /// Returns true if this run has written or adopted all `values`, so that an export's change applies.
    pub(super) fn has_all(&self, values: &[ExistingValue]) -> bool {
        values.iter().all(|value| self.has(value))
    }

    /// Decides on the `records` of a key that has `values`, and adopts the values that equal a record. An
    /// update must be the only record.
    pub(super) fn plan(&self, values: &[ExistingValue], records: &[InputValue]) -> Plan {
        if records[0].is_update && self.has_all(values) {
            return Plan::Replace;
        }
        if values.iter().all(|value| self.is_written(value)) {
            return Plan::Append;
        }
        // Unfinished exported siblings have a mark, so the application has resolved these siblings.
        let is_missing_sibling = |record: &InputValue| record.sibling && record.equal_digest.is_none();
        if records.iter().any(is_missing_sibling) && !self.has_all(values) {
            return Plan::Keep(vec![RecordVerdict::Existing; records.len()]);
        }
        let verdicts = records.iter().map(|record| {
            let verdict = self.compare(values, record);
            self.adopt(values, record);
            verdict
        });
        Plan::Keep(verdicts.collect())
    }

    /// Decides on an expired record of a key that has `values`.
    pub(super) fn plan_expired(&self, values: &[ExistingValue]) -> ExpiredEffect {
        if self.has_input_ended.get() || !self.has_all(values) {
            ExpiredEffect::Skip
        } else if values.iter().all(|value| self.is_written(value)) {
            ExpiredEffect::Delete
        } else {
            ExpiredEffect::Ambiguous
        }
    }

    fn compare(&self, values: &[ExistingValue], record: &InputValue) -> RecordVerdict {
        let copies = || values.iter().filter(|value| record.has_value_of(value));
        if !values
            .iter()
            .all(|value| record.has_value_of(value) || self.has(value))
        {
            return match record.equal_digest {
                Some(_) => self.defer(Deferral::ForeignSiblings),
                None => RecordVerdict::Existing,
            };
        }
        if copies().any(|value| is_same_expiry(value.expires_at_ms, record.expires_at_ms)) {
            return RecordVerdict::Stored;
        }
        let can_renew = values.len() == 1;
        let is_from_earlier_record = |value: &ExistingValue| match record.expires_at_ms {
            None => self.expiry_source(value) == Some(ExpirySource::Record),
            // A relative TTL gives a later expiry in every run.
            Some(_) if record.extends(value) && (can_renew || record.relative_ttl) => false,
            Some(_) => self.expiry_source(value) >= Some(ExpirySource::Bucket),
        };
        // This includes a key that lacks the record's value.
        if copies().all(is_from_earlier_record) {
            self.defer(Deferral::Ambiguous)
        } else if can_renew && record.extends(&values[0]) {
            self.defer(Deferral::Renewal)
        } else {
            RecordVerdict::Stored
        }
    }

    /// Defers a result if possible. Only remembered keys are deferred, which bounds their number.
    fn defer(&self, deferral: Deferral) -> RecordVerdict {
        let is_remembered = deferral == Deferral::Ambiguous || !self.is_full();
        if is_remembered && !self.has_input_ended.get() {
            RecordVerdict::Deferred(deferral)
        } else if deferral == Deferral::Renewal {
            RecordVerdict::Renew
        } else {
            RecordVerdict::Existing
        }
    }

    fn adopt(&self, values: &[ExistingValue], record: &InputValue) {
        for value in values.iter().filter(|value| record.has_value_of(value)) {
            let source = if record.expires_at_ms.is_none() {
                ExpirySource::Bucket
            } else if record.relative_ttl || is_same_expiry(value.expires_at_ms, record.expires_at_ms) {
                ExpirySource::Record
            } else {
                ExpirySource::Foreign
            };
            self.remember(self.adoption_hash(value, source));
        }
    }

    fn has(&self, value: &ExistingValue) -> bool {
        self.is_written(value) || self.expiry_source(value).is_some()
    }

    fn is_written(&self, value: &ExistingValue) -> bool {
        self.written_with_expiry(value.digest).is_some()
    }

    /// Returns the strongest source among the records that have adopted `value`.
    fn expiry_source(&self, value: &ExistingValue) -> Option<ExpirySource> {
        [ExpirySource::Record, ExpirySource::Bucket, ExpirySource::Foreign]
            .into_iter()
            .find(|source| self.hashes.borrow().contains(&self.adoption_hash(value, *source)))
    }

    fn adoption_hash(&self, value: &ExistingValue, source: ExpirySource) -> u64 {
        self.hasher.hash_one((value.digest, value.expires_at_ms, source))
    }

    fn remember(&self, hash: u64) {
        if !self.is_full() {
            self.hashes.borrow_mut().insert(hash);
        }
    }
}

impl InputValue {
    fn has_value_of(&self, value: &ExistingValue) -> bool {
        self.equal_digest == Some(value.digest)
    }

    /// Returns true if the record has a later expiry than `value`, or restarts its TTL.
    fn extends(&self, value: &ExistingValue) -> bool {
        value
            .expires_at_ms
            .is_some_and(|stored_ms| self.expires_at_ms.is_none_or(|at_ms| at_ms > stored_ms))
    }
}

fn write_hash(digest: u64, has_expiry: bool) -> u64 {
    digest ^ u64::from(has_expiry)
}

/// Returns the expiry with which to write a kept value again. `offered_ms` comes from the record or from a
/// restarted TTL.
pub(super) fn extended_expiry_ms(stored_ms: Option<u64>, offered_ms: Option<u64>) -> Option<u64> {
    offered_ms
        .map(|at_ms| at_ms.max(stored_ms.unwrap_or(NO_EXPIRY_MS)))
        .or(stored_ms)
}

/// Compares a stored expiry with a record's. Nodes report [`NO_EXPIRY_MS`] as no expiry.
pub(super) fn is_same_expiry(stored_ms: Option<u64>, record_ms: Option<u64>) -> bool {
    stored_ms.unwrap_or(NO_EXPIRY_MS) == record_ms.unwrap_or(NO_EXPIRY_MS)
}
