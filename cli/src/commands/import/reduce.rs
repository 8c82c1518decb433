//! Reduces all records of one key to the state that the import gives that key. No I/O.
//!
//! The records are applied in input order. An ordinary record adds a value, and a change of an incremental
//! export replaces all earlier values. The result does not depend on the bucket, so it has both the values that
//! become siblings and those that remain if the last record wins.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use bytes::Bytes;
use dynamo_core::bucket::NO_EXPIRY_MS;

use super::store::encode_typed;
use crate::formats::{Content, Lineage, Plain, typed};

/// Limits on the values of one key in memory. A key with more could not be stored as siblings or as a set, so
/// only its last record can matter.
const VALUES_MAX: usize = if cfg!(test) { 100 } else { 200_000 };
const VALUE_BYTES_MAX: usize = 64 << 20;
/// Maximum number of rejected records of one key that are listed. The others are only counted.
const REJECTIONS_LISTED_MAX: usize = 20;

/// The location of a record: the index of its file among the arguments, and its line number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LinePosition {
    pub(super) file: usize,
    pub(super) line: u64,
}

/// A record of the input, without its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InputRecord {
    pub(super) position: LinePosition,
    pub(super) content: Content,
    pub(super) lineage: Lineage,
}

/// The state that a key is to have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::commands) struct DesiredKey {
    pub(in crate::commands) key: Bytes,
    /// The distinct unexpired values since the key's last change, beginning with the winners.
    pub(super) values: Vec<Content>,
    /// The number of values that remain if the last record wins: 1, or more for exported siblings, or 0 if the
    /// last record has expired.
    pub(super) winners: usize,
    /// The values that a change has replaced. An existing key that has only such values gets the change.
    pub(super) superseded: Vec<Content>,
    /// True if the last record deletes the key.
    pub(super) is_deleted: bool,
    /// True if there were too many values, so that `values` has only the winners.
    pub(super) is_truncated: bool,
}

impl DesiredKey {
    /// Creates the state with exactly these siblings, or this one CRDT value. In an `lww` bucket the first wins.
    pub(in crate::commands) fn exact(key: Bytes, values: Vec<Content>) -> Self {
        Self {
            key,
            winners: values.len(),
            values,
            ..Self::default()
        }
    }
}

/// The numbers of a key's records, for the summary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RecordCounts {
    /// The position of the last record that applies.
    pub(super) last: LinePosition,
    /// Records with a value that has not expired.
    pub(super) live: u64,
    /// Live records that have an expiry.
    pub(super) expiring: u64,
    pub(super) expired: u64,
    /// The latest expiry time among the expired records, in Unix milliseconds.
    pub(super) expired_at_ms: u64,
    /// Changes that were skipped, because they follow a newer change.
    pub(super) outdated: u64,
    /// Records that were skipped, because they contradict an earlier record.
    pub(super) rejected: u64,
}

#[derive(Debug, Default)]
pub(super) struct Reduction {
    pub(super) desired: DesiredKey,
    pub(super) counts: RecordCounts,
    /// The first rejected records, each with a cause that continues the phrase "the key K".
    pub(super) rejections: Vec<(LinePosition, &'static str)>,
}

/// Reduces the `records` of `key`, which must be in input order. Memory is bounded whatever their number.
pub(super) fn reduce(key: Bytes, records: impl Iterator<Item = InputRecord>, now_ms: u64) -> Reduction {
    let (mut sources, mut history) = (SourceRecords::default(), ValueHistory::default());
    let (mut counts, mut rejections) = (RecordCounts::default(), Vec::new());
    for record in records {
        match sources.admit(record.lineage) {
            Ok(true) => {}
            Ok(false) => {
                counts.outdated += 1;
                continue;
            }
            Err(cause) => {
                counts.rejected += 1;
                rejections.push((record.position, cause));
                rejections.truncate(REJECTIONS_LISTED_MAX);
                continue;
            }
        }
        counts.last = record.position;
        let expires_at_ms = record
            .content
            .expires_at_ms()
            .filter(|at_ms| *at_ms != NO_EXPIRY_MS);
        let expired_at_ms = expires_at_ms.filter(|at_ms| *at_ms <= now_ms);
        if let Some(at_ms) = expired_at_ms {
            (counts.expired, counts.expired_at_ms) = (counts.expired + 1, counts.expired_at_ms.max(at_ms));
        } else if record.content != Content::Deleted {
            counts.live += 1;
            counts.expiring += u64::from(expires_at_ms.is_some());
        }
        history.apply(record.content, expired_at_ms.is_some());
    }
    Reduction {
        desired: history.into_desired(key),
        counts,
        rejections,
    }
}

/// The [`Lineage`] of a key's earlier records.
#[derive(Default)]
struct SourceRecords {
    database: Option<u64>,
    item: Option<u64>,
    changed_at: Option<u64>,
}

impl SourceRecords {
    /// Returns false for an outdated change. Fails if two different records of the source store have the same
    /// key, so that one would be lost.
    fn admit(&mut self, lineage: Lineage) -> Result<bool, &'static str> {
        match lineage {
            Lineage::RedisDatabase(database) if *self.database.get_or_insert(database) != database => Err(
                "occurs in several Redis databases; keep them apart with --key-column db --key-column key, or \
                 dump each database separately",
            ),
            Lineage::DynamodbItem(_) if self.changed_at.is_some() => Err(
                "occurs in a full export after an incremental export has changed it; name the files of the \
                 full export first",
            ),
            Lineage::DynamodbItem(item) if *self.item.get_or_insert(item) != item => Err(
                "belongs to several DynamoDB items; if the table has a sort key, name it with a second \
                 --key-column",
            ),
            Lineage::DynamodbChange(time) => {
                self.changed_at = self.changed_at.max(Some(time));
                Ok(self.changed_at == Some(time))
            }
            _ => Ok(true),
        }
    }
}

/// The distinct values of a key, each numbered by its latest record.
#[derive(Default)]
struct ValueHistory {
    values: BTreeMap<u64, Content>,
    /// The number of each value, by its [`identity`].
    numbers: HashMap<u64, u64>,
    bytes: usize,
    /// The number of the latest record.
    number: u64,
    /// The number of the latest change. Earlier values are superseded.
    changed_at: u64,
    /// The number of the latest record, or of the first of its exported siblings.
    winners_from: u64,
    follows_sibling: bool,
    is_deleted: bool,
    is_truncated: bool,
}

impl ValueHistory {
    fn apply(&mut self, content: Content, is_expired: bool) {
        self.number += 1;
        let is_sibling = matches!(content, Content::Plain(Plain { sibling: true, .. }));
        if !(is_sibling && self.follows_sibling) {
            self.winners_from = self.number;
        }
        self.follows_sibling = is_sibling;
        let is_change = matches!(
            content,
            Content::Deleted | Content::Plain(Plain { is_update: true, .. })
        );
        let has_value = !is_expired && content != Content::Deleted;
        if is_change {
            (self.changed_at, self.is_truncated) = (self.number, false);
        }
        // The key's previous value must not outlive an expired replacement.
        self.is_deleted = !has_value && (is_change || self.is_deleted);
        if has_value {
            self.insert(content);
        }
    }

    fn insert(&mut self, content: Content) {
        let earlier = self.numbers.insert(identity(&content), self.number);
        if let Some(copy) = earlier.and_then(|number| self.values.remove(&number)) {
            self.bytes -= content_bytes(&copy);
        }
        self.bytes += content_bytes(&content);
        self.values.insert(self.number, content);
        while let (count, Some(oldest)) = (self.values.len(), self.values.first_entry())
            && (count > VALUES_MAX || self.bytes > VALUE_BYTES_MAX && *oldest.key() < self.winners_from)
        {
            let (number, evicted) = oldest.remove_entry();
            self.numbers.remove(&identity(&evicted));
            self.bytes -= content_bytes(&evicted);
            self.is_truncated |= number >= self.changed_at;
        }
    }

    fn into_desired(mut self, key: Bytes) -> DesiredKey {
        let winners = self.values.split_off(&self.winners_from);
        let others = self.values.split_off(&self.changed_at);
        let others = others.into_values().filter(|_| !self.is_truncated);
        DesiredKey {
            key,
            winners: winners.len(),
            values: winners.into_values().chain(others).collect(),
            superseded: self.values.into_values().collect(),
            is_deleted: self.is_deleted,
            is_truncated: self.is_truncated,
        }
    }
}

/// Returns a hash that is equal for records that repeat a value. Exported siblings can differ only in expiry.
fn identity(content: &Content) -> u64 {
    let mut hasher = DefaultHasher::new();
    match content {
        Content::Plain(plain) => {
            (0, &plain.value, plain.expires_at_ms.filter(|_| plain.sibling)).hash(&mut hasher);
        }
        Content::Typed { value, .. } => (1, encode_typed(value)).hash(&mut hasher),
        Content::Deleted => {}
    }
    hasher.finish()
}

pub(super) fn content_bytes(content: &Content) -> usize {
    match content {
        Content::Plain(plain) => plain.value.len(),
        Content::Typed { value, .. } => typed::size(value),
        Content::Deleted => 0,
    }
}
