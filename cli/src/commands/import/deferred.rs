//! Holds the records with a [`Deferral`] until the end of the input shows which are the last of their keys.

use std::{
    collections::HashMap,
    io::{self, BufReader, BufWriter, Read as _, Seek as _, Write as _},
    iter::Enumerate,
    vec,
};

use bytes::Bytes;
use dynamo_core::types::KeyHash;
use prost::Message as _;
use tempfile::SpooledTempFile;

use super::{
    batches::BATCH_BYTES,
    provenance::Deferral,
    store::{Outcome, encode_typed},
};
use crate::{
    failure::Failure,
    formats::{Content, Plain, Record, typed::from_json},
    values,
};

/// Size in bytes above which the deferred records move from memory to a temporary file.
const MEMORY_BYTES_MAX: usize = 32 << 20;

/// The encoding of a deferred record. Only a renewal has a value, because its key may expire before the input ends.
#[derive(prost::Message)]
struct SpooledRecord {
    #[prost(uint64, tag = "1")]
    file: u64,
    #[prost(uint64, tag = "2")]
    line: u64,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
    #[prost(bool, tag = "5")]
    is_typed: bool,
    #[prost(uint64, optional, tag = "6")]
    expires_at_ms: Option<u64>,
}

/// The deferred records of an import, in input order.
pub(super) struct DeferredRecords {
    spool: BufWriter<SpooledTempFile>,
    deferrals: Vec<Deferral>,
    /// The index in `deferrals` of each key's latest record, by key hash, if that record is deferred.
    latest: HashMap<u64, usize>,
}

/// A reader of [`DeferredRecords`].
pub(super) struct DeferredReader {
    spool: BufReader<SpooledTempFile>,
    deferrals: Enumerate<vec::IntoIter<Deferral>>,
    latest: HashMap<u64, usize>,
}

/// A deferred record at the end of the input.
pub(super) struct ResolvedRecord {
    /// The index of the record's file, and its line number.
    pub(super) position: (usize, u64),
    pub(super) record: Record,
    /// `None` if the record must be stored again, to extend its key's expiry.
    pub(super) outcome: Option<Outcome>,
}

impl DeferredRecords {
    pub(super) fn new() -> Self {
        Self {
            spool: BufWriter::new(SpooledTempFile::new(MEMORY_BYTES_MAX)),
            deferrals: Vec::new(),
            latest: HashMap::new(),
        }
    }

    /// Saves the deferred records of a batch. Must be called for every batch, in input order.
    pub(super) fn add(
        &mut self,
        file: usize,
        records: &[(u64, Record)],
        outcomes: &[Outcome],
    ) -> io::Result<()> {
        for ((line, record), outcome) in records.iter().zip(outcomes) {
            let Outcome::Deferred(deferral) = outcome else {
                if !self.latest.is_empty() && !matches!(outcome, Outcome::Expired) {
                    self.latest.remove(&hash(&record.key));
                }
                continue;
            };
            let (value, is_typed) = match (deferral, &record.content) {
                (Deferral::Renewal, Content::Plain(plain)) => (plain.value.clone(), false),
                (Deferral::Renewal, Content::Typed { value, .. }) => (Bytes::from(encode_typed(value)), true),
                _ => (Bytes::new(), false),
            };
            let spooled = SpooledRecord {
                file: file as u64,
                line: *line,
                key: record.key.clone(),
                value,
                is_typed,
                expires_at_ms: record.expires_at_ms(),
            };
            let bytes = spooled.encode_to_vec();
            self.spool.write_all(&bytes.len().to_ne_bytes())?;
            self.spool.write_all(&bytes)?;
            self.latest.insert(hash(&record.key), self.deferrals.len());
            self.deferrals.push(*deferral);
        }
        Ok(())
    }

    pub(super) fn into_reader(self) -> io::Result<DeferredReader> {
        let mut spool = self.spool.into_inner().map_err(io::IntoInnerError::into_error)?;
        spool.rewind()?;
        Ok(DeferredReader {
            spool: BufReader::new(spool),
            deferrals: self.deferrals.into_iter().enumerate(),
            latest: self.latest,
        })
    }
}

impl DeferredReader {
    /// Returns up to `size` records, or `None` at the end. If the import `is_stopped`, no record counts as the
    /// last of its key.
    pub(super) fn next_batch(
        &mut self,
        size: usize,
        is_stopped: bool,
    ) -> io::Result<Option<Vec<ResolvedRecord>>> {
        let (mut batch, mut batch_bytes) = (Vec::new(), 0);
        while batch.len() < size
            && batch_bytes < BATCH_BYTES
            && let Some((index, deferral)) = self.deferrals.next()
        {
            let mut length = [0; size_of::<usize>()];
            self.spool.read_exact(&mut length)?;
            let mut bytes = vec![0; usize::from_ne_bytes(length)];
            self.spool.read_exact(&mut bytes)?;
            batch_bytes += bytes.len();
            let spooled = SpooledRecord::decode(Bytes::from(bytes)).map_err(io::Error::other)?;
            let is_last = !is_stopped && self.latest.get(&hash(&spooled.key)) == Some(&index);
            let outcome = match (deferral, is_last) {
                (Deferral::Renewal, true) => None,
                (Deferral::Ambiguous, true) => Some(ambiguous(&spooled.key)),
                (Deferral::ForeignSiblings, true) => Some(Outcome::Existing),
                // The tally has counted the key already, in input order.
                (Deferral::Ambiguous, false) => Some(Outcome::Deferred(deferral)),
                (Deferral::Renewal | Deferral::ForeignSiblings, false) => Some(Outcome::Stored),
            };
            batch.push(ResolvedRecord {
                position: (spooled.file as usize, spooled.line),
                record: spooled.into_record()?,
                outcome,
            });
        }
        Ok((!batch.is_empty()).then_some(batch))
    }
}

impl SpooledRecord {
    fn into_record(self) -> io::Result<Record> {
        let expires_at_ms = self.expires_at_ms;
        let content = if self.is_typed {
            let json: serde_json::Value = serde_json::from_slice(&self.value)?;
            let value = from_json(&json).map_err(io::Error::other)?;
            Content::Typed { value, expires_at_ms }
        } else {
            Content::Plain(Plain {
                value: self.value,
                expires_at_ms,
                ..Plain::default()
            })
        };
        Ok(Record {
            key: self.key,
            content,
        })
    }
}

fn hash(key: &[u8]) -> u64 {
    KeyHash::of("", key).0
}

fn ambiguous(key: &[u8]) -> Outcome {
    let attempted = format!("cannot import {:?}", values::show(key));
    let cause = "the key has an earlier record of the input but not the last one, from a previous import or \
                 from the application, and was kept";
    let hint = "to get the input's result, delete the key and import again; if it has a data type, first remove \
                its earlier records from the input. --overwrite gives all keys their last record";
    Outcome::Rejected(Failure::new(attempted, cause).hint(hint))
}

pub(super) fn spool_failed(error: &io::Error) -> Failure {
    Failure::new(
        "cannot buffer the records of existing keys in a temporary file",
        error.to_string(),
    )
    .hint("set TMPDIR to a writable directory with free space for the uncompressed input, and import again")
}

#[cfg(test)]
mod tests {
    use dynamo_client::Typed;

    use super::*;

    #[test]
    fn only_the_last_record_of_a_completely_read_input_renews_or_fails() {
        let record = Record {
            key: "key".into(),
            content: Content::Typed {
                value: Typed::Counter(i64::MAX),
                expires_at_ms: Some(5),
            },
        };
        let resolve = |deferral, next, is_stopped| {
            let mut deferred = DeferredRecords::new();
            for outcome in [Outcome::Deferred(deferral), next] {
                deferred.add(2, &[(7, record.clone())], &[outcome]).unwrap();
            }
            let mut reader = deferred.into_reader().unwrap();
            let first = reader.next_batch(1, is_stopped).unwrap().unwrap().remove(0);
            assert_eq!(first.position, (2, 7));
            assert!(first.outcome.is_some() || first.record == record);
            format!("{:?}", first.outcome)
        };
        for (deferral, if_last, otherwise) in [
            (Deferral::Renewal, "None", "Some(Stored)"),
            (Deferral::ForeignSiblings, "Some(Existing)", "Some(Stored)"),
            (Deferral::Ambiguous, "Some(Rejected(", "Some(Deferred(Ambiguous))"),
        ] {
            assert!(resolve(deferral, Outcome::Expired, false).starts_with(if_last));
            assert_eq!(resolve(deferral, Outcome::Expired, true), otherwise);
            for next in [Outcome::Stored, Outcome::Deleted, Outcome::Deferred(deferral)] {
                assert_eq!(resolve(deferral, next, false), otherwise);
            }
        }
    }
}
