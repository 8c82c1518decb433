//! Groups the records of a file into size-bounded batches.

use std::collections::HashMap;

use bytes::Bytes;

use crate::formats::{Content, ParsedLine, Plain, Record};

/// Number of records at which an import batch is closed, unless records of the same key follow.
const BATCH_RECORDS: usize = 100;
/// Size of keys and values, in bytes, at which an import batch is closed. The last record may exceed it.
pub(super) const BATCH_BYTES: usize = 1 << 20;

/// Factor by which a batch may exceed its limits to keep consecutive records of a key together.
const SIBLINGS_FACTOR: usize = 10;

/// Number of batches per second with `--rate`, unless they would exceed the usual size.
const PACED_BATCHES_PER_S: usize = 20;

/// The kind of a record. A batch does not preserve the order between a key's records of different kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ContentKind {
    Plain,
    Sibling,
    Typed,
    /// An update or a deletion from an incremental export.
    Change,
}

/// A batch of records to import, each with its line number in the input file.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) records: Vec<(u64, Record)>,
    /// Line numbers and errors of malformed lines.
    pub(super) malformed: Vec<(u64, String)>,
    bytes: usize,
    keys: HashMap<Bytes, ContentKind>,
}

/// Returns the number of records per batch, given the value of `--rate`.
pub(super) fn batch_size(rate: Option<u32>) -> usize {
    rate.map_or(BATCH_RECORDS, |rate| {
        (rate as usize / PACED_BATCHES_PER_S).clamp(1, BATCH_RECORDS)
    })
}

/// Groups `records` into batches of about `size` records, and passes each to `emit`. Keeps consecutive
/// records of a key together if they are of one kind, but an update or deletion is the only record of its key
/// in a batch. Returns false as soon as `emit` does.
pub(super) fn batches(
    records: impl Iterator<Item = ParsedLine>,
    size: usize,
    mut emit: impl FnMut(Batch) -> bool,
) -> bool {
    let mut batch = Batch::default();
    for ParsedLine { line, record, .. } in records {
        match record {
            Ok(record) => {
                let continues_key = batch
                    .records
                    .last()
                    .is_some_and(|(_, last)| last.key == record.key);
                let kind = kind_of(&record);
                let is_full = if continues_key {
                    // With `--overwrite`, the siblings in a later batch would replace the earlier siblings.
                    batch.records.len() >= SIBLINGS_FACTOR * BATCH_RECORDS
                        || kind != ContentKind::Sibling && batch.bytes >= SIBLINGS_FACTOR * BATCH_BYTES
                } else {
                    batch.records.len() >= size || batch.bytes >= BATCH_BYTES
                };
                let must_wait = batch
                    .keys
                    .get(&record.key)
                    .is_some_and(|earlier| *earlier != kind || kind == ContentKind::Change);
                if (is_full || must_wait) && !emit(std::mem::take(&mut batch)) {
                    return false;
                }
                batch.bytes += bytes(&record);
                batch.keys.insert(record.key.clone(), kind);
                batch.records.push((line, record));
            }
            Err(reason) => {
                batch.malformed.push((line, reason));
                if !emit(std::mem::take(&mut batch)) {
                    return false;
                }
            }
        }
    }
    emit(batch)
}

fn kind_of(record: &Record) -> ContentKind {
    match &record.content {
        Content::Deleted | Content::Plain(Plain { is_update: true, .. }) => ContentKind::Change,
        Content::Plain(Plain { sibling: true, .. }) => ContentKind::Sibling,
        Content::Plain(_) => ContentKind::Plain,
        Content::Typed { .. } => ContentKind::Typed,
    }
}

fn bytes(record: &Record) -> usize {
    record.key.len()
        + match &record.content {
            Content::Plain(plain) => plain.value.len(),
            Content::Typed { value, .. } => crate::formats::typed::size(value),
            Content::Deleted => 0,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(count: usize, key: impl Fn(usize) -> String, sibling: bool) -> Vec<ParsedLine> {
        let records = (0..count).map(|index| ParsedLine {
            line: index as u64 + 1,
            record: Ok(Record {
                key: key(index).into(),
                content: Content::Plain(Plain {
                    value: "v".into(),
                    sibling,
                    ..Plain::default()
                }),
            }),
            is_fatal: false,
        });
        records.collect()
    }

    fn gather(records: Vec<ParsedLine>) -> Vec<Batch> {
        let mut all = Vec::new();
        batches(records.into_iter(), BATCH_RECORDS, |batch| {
            all.push(batch);
            true
        });
        all
    }

    #[test]
    fn batches_are_bounded_but_keep_siblings_together() {
        let sizes = |records: Vec<ParsedLine>| {
            let batches = gather(records);
            batches
                .iter()
                .map(|batch| batch.records.len())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            sizes(numbered(250, |index| format!("k{index}"), false)),
            [100, 100, 50]
        );
        let repeated = |index: usize| format!("k{}", if (99..120).contains(&index) { 99 } else { index });
        // Lines 100..=120 have the same key, first as siblings and then as plain repeats.
        assert_eq!(sizes(numbered(130, repeated, true)), [120, 10]);
        assert_eq!(sizes(numbered(130, repeated, false)), [120, 10]);
        let mut with_deletion = numbered(5, |index| format!("k{}", index % 2), false);
        with_deletion[2].record.as_mut().unwrap().content = Content::Deleted;
        assert_eq!(sizes(with_deletion), [2, 2, 1]);
        let mut mixed = numbered(2, |_| "k".to_owned(), true);
        mixed.extend(numbered(1, |_| "k".to_owned(), false));
        assert_eq!(sizes(mixed), [2, 1]);
        assert_eq!(sizes(numbered(12, |_| "k".repeat(BATCH_BYTES), true)), [12]);
    }

    #[test]
    fn malformed_line_ends_its_batch_and_reading_stops_with_the_consumer() {
        let mut records = numbered(10, |index| format!("k{index}"), false);
        records[3].record = Err("malformed".to_owned());
        let all = gather(records);
        assert_eq!(
            (all.len(), all[0].records.len(), all[0].malformed[0].0),
            (2, 3, 4)
        );
        let mut read = 0;
        let endless = (0u64..).map(|line| {
            read += 1;
            ParsedLine {
                line,
                record: Err(String::new()),
                is_fatal: false,
            }
        });
        assert!(!batches(endless, BATCH_RECORDS, |_| false));
        assert_eq!(read, 1);
    }
}
