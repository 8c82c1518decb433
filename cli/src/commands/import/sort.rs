//! Sorts the records of an import by key in temporary files, and reads them back one key at a time.

use std::{borrow::Cow, convert::Infallible, io, iter};

use bytes::Bytes;
use grenad::{ChunkCreator, MergeFunction, Merger, Reader, ReaderCursor, Sorter};
use prost::Message as _;
use tempfile::SpooledTempFile;

use super::{
    reduce::{InputRecord, LinePosition, Reduction, reduce},
    store::encode_typed,
};
use crate::{
    failure::Failure,
    formats::{Content, Lineage, Plain, typed::from_json},
};

/// Size of the buffer that is sorted in memory. Each full buffer becomes one run.
const BUFFER_BYTES: usize = 32 << 20;
/// Size up to which a run stays in memory, so that a small import needs no temporary directory. The run of a
/// full buffer is always larger.
const RUN_IN_MEMORY_BYTES_MAX: usize = 8 << 20;
/// Number of runs at which they are merged into one. Each is an open file, of which macOS allows 256.
const RUNS_MAX: usize = 200;
/// The unit in which a run is read. The merge keeps one block and the index of all blocks for each run.
const BLOCK_BYTES: usize = 64 << 10;

/// The encoding of an [`InputRecord`].
#[derive(prost::Message)]
struct EncodedRecord {
    #[prost(uint64, tag = "1")]
    file: u64,
    #[prost(uint64, tag = "2")]
    line: u64,
    /// A plain value. A deletion has neither this field nor `typed`.
    #[prost(bytes = "bytes", optional, tag = "3")]
    plain: Option<Bytes>,
    /// A CRDT value, as JSON.
    #[prost(bytes = "bytes", optional, tag = "4")]
    typed: Option<Bytes>,
    #[prost(uint64, optional, tag = "5")]
    expires_at_ms: Option<u64>,
    #[prost(bool, tag = "6")]
    sibling: bool,
    #[prost(bool, tag = "7")]
    relative_ttl: bool,
    #[prost(bool, tag = "8")]
    is_update: bool,
    #[prost(uint64, optional, tag = "9")]
    redis_database: Option<u64>,
    #[prost(uint64, optional, tag = "10")]
    dynamodb_item: Option<u64>,
    #[prost(uint64, optional, tag = "11")]
    dynamodb_change: Option<u64>,
}

impl From<InputRecord> for EncodedRecord {
    fn from(record: InputRecord) -> Self {
        let mut encoded = Self {
            file: record.position.file as u64,
            line: record.position.line,
            expires_at_ms: record.content.expires_at_ms(),
            ..Self::default()
        };
        match record.content {
            Content::Plain(plain) => {
                (encoded.plain, encoded.sibling) = (Some(plain.value), plain.sibling);
                (encoded.relative_ttl, encoded.is_update) = (plain.relative_ttl, plain.is_update);
            }
            Content::Typed { value, .. } => encoded.typed = Some(encode_typed(&value).into()),
            Content::Deleted => {}
        }
        match record.lineage {
            Lineage::Unknown => {}
            Lineage::RedisDatabase(database) => encoded.redis_database = Some(database),
            Lineage::DynamodbItem(item) => encoded.dynamodb_item = Some(item),
            Lineage::DynamodbChange(time) => encoded.dynamodb_change = Some(time),
        }
        encoded
    }
}

fn decode(bytes: &[u8]) -> io::Result<InputRecord> {
    let encoded = EncodedRecord::decode(bytes).map_err(io::Error::other)?;
    let expires_at_ms = encoded.expires_at_ms;
    let content = match (encoded.plain, encoded.typed) {
        (Some(value), _) => Content::Plain(Plain {
            value,
            expires_at_ms,
            sibling: encoded.sibling,
            relative_ttl: encoded.relative_ttl,
            is_update: encoded.is_update,
        }),
        (None, Some(json)) => {
            let value = from_json(&serde_json::from_slice(&json)?).map_err(io::Error::other)?;
            Content::Typed { value, expires_at_ms }
        }
        (None, None) => Content::Deleted,
    };
    let lineage = (encoded.redis_database.map(Lineage::RedisDatabase))
        .or(encoded.dynamodb_item.map(Lineage::DynamodbItem))
        .or(encoded.dynamodb_change.map(Lineage::DynamodbChange));
    Ok(InputRecord {
        position: LinePosition {
            file: encoded.file as usize,
            line: encoded.line,
        },
        content,
        lineage: lineage.unwrap_or_default(),
    })
}

/// The merge function for sort keys that never repeat.
struct UniqueKeys;

impl MergeFunction for UniqueKeys {
    type Error = Infallible;

    fn merge<'a>(&self, _: &[u8], values: &[Cow<'a, [u8]>]) -> Result<Cow<'a, [u8]>, Infallible> {
        Ok(values[0].clone())
    }
}

/// Creates runs as anonymous files, which disappear even if the process is killed.
struct RunFiles;

impl ChunkCreator for RunFiles {
    type Chunk = SpooledTempFile;
    type Error = io::Error;

    fn create(&self) -> io::Result<SpooledTempFile> {
        Ok(SpooledTempFile::new(RUN_IN_MEMORY_BYTES_MAX))
    }
}

/// An external sort of records by key, which keeps the input order among the records of a key.
pub(super) struct RecordSorter {
    sorter: Sorter<UniqueKeys, RunFiles>,
    count: u64,
}

impl RecordSorter {
    pub(super) fn new() -> Self {
        let mut builder = Sorter::builder(UniqueKeys).chunk_creator(RunFiles);
        builder
            .dump_threshold(BUFFER_BYTES)
            .max_nb_chunks(RUNS_MAX)
            .block_size(BLOCK_BYTES)
            .sort_algorithm(grenad::SortAlgorithm::Unstable);
        Self {
            sorter: builder.build(),
            count: 0,
        }
    }

    pub(super) fn add(&mut self, key: &[u8], record: InputRecord) -> io::Result<()> {
        self.count += 1;
        // Without the length, the number could sort a longer key between the records of its prefix.
        let sort_key = [&(key.len() as u32).to_be_bytes(), key, &self.count.to_be_bytes()].concat();
        let value = EncodedRecord::from(record).encode_to_vec();
        self.sorter.insert(sort_key, value).map_err(to_io_error)
    }

    /// Writes the last run. Reading the result needs no further temporary space.
    pub(super) fn finish(self) -> io::Result<SortedRecords> {
        let cursors = self.sorter.into_reader_cursors().map_err(to_io_error)?;
        Ok(SortedRecords(
            cursors.into_iter().map(ReaderCursor::into_inner).collect(),
        ))
    }
}

/// The sorted runs of an input.
pub(super) struct SortedRecords(Vec<SpooledTempFile>);

impl SortedRecords {
    /// Merges the runs, and [reduces](reduce) the records of each key. Every call starts from the first key.
    pub(super) fn reduce(&mut self, now_ms: u64) -> io::Result<impl Iterator<Item = io::Result<Reduction>>> {
        let mut merger = Merger::builder(UniqueKeys);
        for run in &mut self.0 {
            merger.push(
                Reader::new(run)
                    .and_then(Reader::into_cursor)
                    .map_err(to_io_error)?,
            );
        }
        let mut merged = merger.build().into_stream_merger_iter().map_err(to_io_error)?;
        let records = iter::from_fn(move || {
            let entry = merged.next().map_err(to_io_error).transpose()?;
            Some(entry.and_then(|(sort_key, value)| {
                let key = &sort_key[size_of::<u32>()..sort_key.len() - size_of::<u64>()];
                Ok((Bytes::copy_from_slice(key), decode(value)?))
            }))
        });
        let mut records = records.peekable();
        Ok(iter::from_fn(move || {
            let (key, first) = match records.next()? {
                Ok(first) => first,
                Err(error) => return Some(Err(error)),
            };
            let has_key = |next: &io::Result<(Bytes, _)>| next.as_ref().is_ok_and(|next| next.0 == key);
            let rest = iter::from_fn(|| Some(records.next_if(has_key)?.ok()?.1));
            let reduction = reduce(key.clone(), iter::once(first).chain(rest), now_ms);
            // The unreadable record may belong to this key.
            Some(match records.next_if(Result::is_err) {
                Some(Err(error)) => Err(error),
                _ => Ok(reduction),
            })
        }))
    }
}

fn to_io_error(error: grenad::Error) -> io::Error {
    match error {
        grenad::Error::Io(error) => error,
        other => io::Error::other(other.to_string()),
    }
}

pub(super) fn sort_failed(error: &io::Error) -> Failure {
    let attempted = format!("cannot sort the input in {}", std::env::temp_dir().display());
    Failure::new(attempted, error.to_string()).hint(
        "set TMPDIR to a writable directory with free space for the uncompressed input and 50 bytes per record",
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use dynamo_client::Typed;
    use proptest::prelude::*;

    use super::*;

    fn content() -> impl Strategy<Value = Content> {
        let plain = any::<(Vec<u8>, Option<u64>, [bool; 3])>().prop_map(|(value, expires_at_ms, flags)| {
            Content::Plain(Plain {
                value: value.into(),
                expires_at_ms,
                sibling: flags[0],
                relative_ttl: flags[1],
                is_update: flags[2],
            })
        });
        let counter = any::<(i64, Option<u64>)>().prop_map(|(count, expires_at_ms)| Content::Typed {
            value: Typed::Counter(count),
            expires_at_ms,
        });
        prop_oneof![plain, counter, Just(Content::Deleted)]
    }

    fn record() -> impl Strategy<Value = InputRecord> {
        let lineage = prop_oneof![
            Just(Lineage::Unknown),
            (0..2_u64).prop_map(Lineage::RedisDatabase),
            (0..2_u64).prop_map(Lineage::DynamodbItem),
            (0..2_u64).prop_map(Lineage::DynamodbChange),
        ];
        (0..3_usize, 0..99_u64, content(), lineage).prop_map(|(file, line, content, lineage)| InputRecord {
            position: LinePosition { file, line },
            content,
            lineage,
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn each_key_is_reduced_once_from_its_records_in_input_order(
            records in prop::collection::vec((prop::collection::vec(0..2_u8, 1..10), record()), 0..40),
        ) {
            let (mut sorter, mut by_key) = (RecordSorter::new(), BTreeMap::<_, Vec<_>>::new());
            for (key, record) in records {
                prop_assert_eq!(&decode(&EncodedRecord::from(record.clone()).encode_to_vec())?, &record);
                sorter.add(&key, record.clone())?;
                by_key.entry((key.len(), key)).or_default().push(record);
            }
            let expected = by_key.into_iter().map(|((_, key), all)| reduce(key.into(), all.into_iter(), 0));
            let expected: Vec<_> = expected.map(|key| (key.desired, key.counts)).collect();
            let mut sorted = sorter.finish()?;
            for _ in 0..2 {
                let actual = sorted.reduce(0)?.map(Result::unwrap).map(|key| (key.desired, key.counts));
                prop_assert_eq!(&actual.collect::<Vec<_>>(), &expected);
            }
        }
    }

    #[test]
    fn records_of_a_key_are_merged_across_runs() {
        let mut sorter = RecordSorter::new();
        for line in 0..5 {
            let plain = Plain {
                value: vec![line; BUFFER_BYTES / 4].into(),
                ..Plain::default()
            };
            let record = InputRecord {
                position: LinePosition::default(),
                content: Content::Plain(plain),
                lineage: Lineage::Unknown,
            };
            sorter.add(&[line % 2], record).unwrap();
        }
        let mut sorted = sorter.finish().unwrap();
        assert!(sorted.0.len() > 1 && sorted.0[0].is_rolled());
        let first_bytes = sorted.reduce(0).unwrap().map(|key| {
            let values = key.unwrap().desired.values;
            values.iter().map(|value| value.cell().unwrap()[0]).collect()
        });
        assert_eq!(first_bytes.collect::<Vec<Vec<u8>>>(), [vec![4, 0, 2], vec![3, 1]]);
    }
}
