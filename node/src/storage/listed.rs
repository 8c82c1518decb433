//! The index of listings: the keys of each bucket. With it a listing costs as much as the keys that it lists,
//! not as much as the whole store.
//!
//! ```text
//!   writer ── a record that is new, or goes ──▶ its entry, in the same batch
//!   runs   ── before their records are taken in ──▶ their entries
//!   background task ── build_next ──▶ entries of records that are older than the index
//! ```
//!
//! An entry has no value; the record has it. The index may name records that are gone. Once it is whole, it
//! lacks no record; until then listings read all records. The index is kept among the named records. The
//! first release does not know it and leaves it unchanged there. The count of starts shows that this release
//! has run, and then the index is built again.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use dynamo_core::listing::PrefixSet;
use parking_lot::Mutex;

use super::{
    Batch, DataKey, ScanLimit, Space, Store, StoreError, Writer,
    keys::{EntryRange, HashRange, entry_of, key_of_entry, named_by},
    look,
    records::not_a_key,
    writer::WriteError,
};
use crate::durable;

/// Index entries that one page examines at most. With a prefix, few of them may match.
const ENTRIES_MAX: usize = 20_000;
/// Index entries that are read from the store at a time.
const ENTRIES_PER_READ: usize = 1000;

/// How much of the store the index covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IndexCoverage {
    /// The records up to this data key, and those that are new since the index was begun.
    UpTo(Bytes),
    /// All.
    Whole,
}

/// The state of the index while its node runs.
#[derive(Debug)]
pub struct Index {
    /// Of the process on this store, this one included.
    starts: u64,
    listed: Mutex<IndexCoverage>,
}

/// Why a part of the index could not be made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// The writer does not take it now.
    #[error(transparent)]
    Writer(#[from] WriteError),
    /// The records cannot be read.
    #[error(transparent)]
    Read(#[from] StoreError),
}

impl Index {
    /// As the start found it.
    pub fn new(starts: u64, listed: IndexCoverage) -> Self {
        Self {
            starts,
            listed: Mutex::new(listed),
        }
    }

    /// Whether listings may go by it.
    pub fn is_whole(&self) -> bool {
        *self.listed.lock() == IndexCoverage::Whole
    }

    /// Adds the next page of records, and gives their number. None: the index is whole.
    ///
    /// # Errors
    /// If they cannot be read, or the writer is busy or has ended.
    pub async fn build_next(
        &self,
        store: &Arc<dyn Store>,
        writer: &Writer,
        limit: ScanLimit,
    ) -> Result<Option<usize>, BuildError> {
        let IndexCoverage::UpTo(last) = self.listed.lock().clone() else {
            return Ok(None);
        };
        let page = look(store, "reading records for the index of listings", move |store| {
            store.scan(Space::Data, (Bound::Excluded(&last), Bound::Unbounded), limit)
        })
        .await?;
        let listed = match page.entries.last() {
            Some((key, _)) if !page.done => IndexCoverage::UpTo(key.clone()),
            _ => IndexCoverage::Whole,
        };
        let mut batch = Batch::new();
        for (key, _) in &page.entries {
            batch.put(Space::Meta, entry_of(key), Bytes::new());
        }
        // In one batch with the entries, so that it never says more than there is.
        batch.append(durable::listed(self.starts, &listed));
        writer.meta(batch, false).await?;
        *self.listed.lock() = listed;
        Ok(Some(page.entries.len()))
    }
}

/// Which records are wanted.
#[derive(Debug, Clone)]
pub struct IndexQuery {
    /// None: of all buckets.
    pub bucket: Option<String>,
    /// The key must start with one of these prefixes.
    pub prefixes: PrefixSet,
    /// Of these hashes.
    pub hashes: std::ops::RangeInclusive<u64>,
    /// Behind this position.
    pub after: Option<DataKey>,
}

/// Records that were wanted.
#[derive(Debug, Clone, Default)]
pub struct IndexPage {
    /// As they are stored, ascending.
    pub records: Vec<(DataKey, Bytes)>,
    /// The last position that was looked at; the next page begins behind it.
    pub looked: Option<DataKey>,
    /// There are no more.
    pub done: bool,
}

/// The next records that are wanted, marked ones too; by the index, if it may be trusted. Blocks on the disk.
///
/// # Errors
/// If the store cannot be read.
pub fn find(
    store: &dyn Store,
    wanted: &IndexQuery,
    limit: ScanLimit,
    index: bool,
) -> Result<IndexPage, StoreError> {
    match &wanted.bucket {
        Some(bucket) if index => by_index(store, bucket, wanted, limit),
        _ => by_walking(store, wanted, limit),
    }
}

fn by_walking(store: &dyn Store, wanted: &IndexQuery, limit: ScanLimit) -> Result<IndexPage, StoreError> {
    let mut range = HashRange::all(&wanted.hashes);
    if let Some(after) = &wanted.after {
        range = range.after(after);
    }
    let page = store.scan(Space::Data, range.as_range(), limit)?;
    let mut found = IndexPage {
        done: page.done,
        ..IndexPage::default()
    };
    for (key, state) in page.entries {
        let key = DataKey::parse(key).map_err(|error| not_a_key(&error))?;
        let is_wanted = wanted.bucket.as_ref().is_none_or(|bucket| key.bucket() == bucket)
            && wanted.prefixes.matches(&key.key());
        found.looked = Some(key.clone());
        if is_wanted {
            found.records.push((key, state));
        }
    }
    Ok(found)
}

fn by_index(
    store: &dyn Store,
    bucket: &str,
    wanted: &IndexQuery,
    limit: ScanLimit,
) -> Result<IndexPage, StoreError> {
    let range =
        EntryRange::new(bucket, &wanted.hashes, wanted.after.as_ref()).map_err(|error| not_a_key(&error))?;
    let read_limit = ScanLimit {
        entries: ENTRIES_PER_READ,
        ..limit
    };
    let (start, end) = range.as_range();
    let mut found = IndexPage::default();
    let (mut keys, mut last, mut examined) = (Vec::new(), None::<Bytes>, 0);
    while !found.done && keys.len() < limit.entries && examined < ENTRIES_MAX {
        let start = last.as_deref().map_or(start, Bound::Excluded);
        let page = store.scan(Space::Meta, (start, end), read_limit)?;
        found.done = page.done;
        for (entry, _) in page.entries {
            if keys.len() == limit.entries {
                found.done = false;
                break;
            }
            // A malformed entry is not skipped: parsing it reports the error.
            if key_of_entry(&entry).is_none_or(|key| wanted.prefixes.matches(key)) {
                keys.push(named_by(&entry).map_err(|error| not_a_key(&error))?);
            }
            examined += 1;
            last = Some(entry);
        }
    }
    let last = last.map(|entry| named_by(&entry)).transpose();
    found.looked = last.map_err(|error| not_a_key(&error))?;
    let places: Vec<Bytes> = keys.iter().map(|key| key.as_bytes().clone()).collect();
    let states = store.get_sorted(Space::Data, &places, limit.bytes)?;
    if states.len() < keys.len() {
        found.done = false;
        keys.truncate(states.len());
        found.looked = keys.last().cloned();
    }
    let records = keys.into_iter().zip(states);
    found.records = records.filter_map(|(key, state)| Some((key, state?))).collect();
    Ok(found)
}

#[cfg(test)]
mod tests;
