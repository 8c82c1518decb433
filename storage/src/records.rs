//! Reads key states from a store, for local gets and for listing pages.
//!
//! Records are stored in their wire encoding, [`KeyState::encode`], which has a format version and a
//! checksum.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;
use dynamo_core::{anti_entropy::record_hash, replica::EpochEntry, version::KeyState, wire::DecodeError};

use super::{
    KeySpace, ScanLimit, Store, StoreError,
    keys::{DataKey, HashRange, KeyError, StorageKey},
    scan_all,
};

/// Page size for counting garbage collection marks.
const MARKS_PER_PAGE: usize = 1024;

#[derive(Debug, Clone)]
pub struct RecordPage {
    /// Keys and states, in ascending key order.
    pub entries: Vec<(DataKey, KeyState)>,
    /// True if the range has no more records.
    pub done: bool,
}

/// Returns a key's state, or `None` if this node has no record for the key. May block on disk I/O.
///
/// # Errors
/// Fails if the record is unreadable or corrupt. Callers must not treat an error as a missing record.
pub fn read(store: &dyn Store, key: &DataKey) -> Result<Option<KeyState>, StoreError> {
    store
        .get(KeySpace::Data, key.as_bytes())?
        .map(|value| decode(&key.into(), value))
        .transpose()
}

/// Returns true if the range contains a record. May block on disk I/O.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn has_any(store: &dyn Store, range: &HashRange) -> Result<bool, StoreError> {
    let limit = ScanLimit { entries: 1, bytes: 1 };
    Ok(!scan(store, range, limit)?.entries.is_empty())
}

/// Returns the digest of an encoded record. Equal records have equal digests, because the encoding is
/// canonical.
pub fn digest(stored: &[u8]) -> u64 {
    record_hash(&[], stored)
}

/// Decodes a stored key state.
///
/// # Errors
/// Returns `Damaged` if the bytes are corrupt.
pub fn decode(storage_key: &StorageKey, value: Bytes) -> Result<KeyState, StoreError> {
    KeyState::decode(value).map_err(|error| damaged_error("record", storage_key, &error))
}

/// Returns this node's write counter for a record (its epoch entry), or `None` if this node has never
/// coordinated a write to the record.
///
/// # Errors
/// Same as [`read`].
pub fn read_epoch(store: &dyn Store, storage_key: &StorageKey) -> Result<Option<EpochEntry>, StoreError> {
    let stored = store.get(KeySpace::Epochs, storage_key.as_bytes())?;
    stored.map(|value| decode_epoch(storage_key, value)).transpose()
}

/// Decodes this node's stored write counter for a record (its epoch entry). `storage_key` is for the error
/// message.
///
/// # Errors
/// Returns `Damaged` if the bytes are corrupt.
pub(crate) fn decode_epoch(storage_key: &StorageKey, value: Bytes) -> Result<EpochEntry, StoreError> {
    EpochEntry::decode(value).map_err(|error| damaged_error("epoch", storage_key, &error))
}

/// Returns a record's garbage collection mark, if the record is marked for removal.
///
/// # Errors
/// Same as [`read`].
pub fn read_mark(store: &dyn Store, storage_key: &StorageKey) -> Result<Option<Bytes>, StoreError> {
    store.get(KeySpace::Marks, storage_key.as_bytes())
}

/// Returns up to `entries` of the first garbage collection marks in a range, in ascending key order. Only an
/// empty result shows that the range is exhausted.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn scan_marks(
    store: &dyn Store,
    range: &HashRange,
    entries: usize,
) -> Result<Vec<(DataKey, Bytes)>, StoreError> {
    let limit = ScanLimit {
        entries,
        bytes: usize::MAX,
    };
    let page = store.scan(KeySpace::Marks, range.as_range(), limit)?;
    let mark = |(key, mark): (Bytes, Bytes)| {
        let key = DataKey::parse(key).map_err(|error| invalid_key_error(&error))?;
        Ok((key, mark))
    };
    page.entries.into_iter().map(mark).collect()
}

/// Returns the number of records that are marked for garbage collection.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn count_marks(store: &dyn Store) -> Result<u64, StoreError> {
    let limit = ScanLimit {
        entries: MARKS_PER_PAGE,
        bytes: usize::MAX,
    };
    let (mut count, mut from) = (0, Bound::Unbounded);
    loop {
        let page = store.scan(
            KeySpace::Marks,
            (from.as_ref().map(Bytes::as_ref), Bound::Unbounded),
            limit,
        )?;
        count += page.entries.len() as u64;
        match page.entries.into_iter().last() {
            Some((key, _)) if !page.done => from = Bound::Excluded(key),
            _ => return Ok(count),
        }
    }
}

/// A page of encoded records.
#[derive(Debug, Clone, Default)]
pub struct EncodedPage {
    /// Data keys and encoded states in ascending key order, excluding records marked for garbage collection.
    pub records: Vec<(Bytes, Bytes)>,
    /// The next page starts after this data key. `None` on the last page.
    pub next: Option<Bytes>,
}

/// Returns one page of a range without decoding the records. May block on disk I/O.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn scan_encoded(
    store: &dyn Store,
    range: &HashRange,
    limit: ScanLimit,
) -> Result<EncodedPage, StoreError> {
    let page = store.scan(KeySpace::Data, range.as_range(), limit)?;
    let next = page
        .entries
        .last()
        .filter(|_| !page.done)
        .map(|(key, _)| key.clone());
    let mut records = page.entries;
    if let (Some((first, _)), Some((last, _))) = (records.first(), records.last()) {
        let page_range = (Bound::Included(first.as_ref()), Bound::Included(last.as_ref()));
        // No limit is needed: each record of the page has at most one mark.
        let marks = scan_all(store, KeySpace::Marks, page_range)?;
        let marked: BTreeSet<Bytes> = marks.into_iter().map(|(key, _)| key).collect();
        records.retain(|(key, _)| !marked.contains(key));
    }
    Ok(EncodedPage { records, next })
}

/// Returns one page of decoded records. May block on disk I/O.
///
/// # Errors
/// Fails if any record of the page is unreadable or corrupt.
pub fn scan(store: &dyn Store, range: &HashRange, limit: ScanLimit) -> Result<RecordPage, StoreError> {
    let page = store.scan(KeySpace::Data, range.as_range(), limit)?;
    let record = |(key, value): (Bytes, Bytes)| {
        let key = DataKey::parse(key).map_err(|error| invalid_key_error(&error))?;
        let state = decode(&(&key).into(), value)?;
        Ok((key, state))
    };
    let entries = page
        .entries
        .into_iter()
        .map(record)
        .collect::<Result<_, StoreError>>()?;
    Ok(RecordPage {
        entries,
        done: page.done,
    })
}

pub(super) fn invalid_key_error(error: &KeyError) -> StoreError {
    StoreError::Damaged {
        operation: "listing records".to_owned(),
        reason: error.to_string(),
    }
}

fn damaged_error(kind: &str, storage_key: &StorageKey, error: &DecodeError) -> StoreError {
    StoreError::Damaged {
        operation: format!("reading the {kind} of the key with hash {}", storage_key.hash()),
        reason: error.to_string(),
    }
}

/// The hash of a stored record. Records with equal digests are treated as identical.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordDigest(pub u64);

impl RecordDigest {
    pub fn of(stored: &Bytes) -> Self {
        Self(digest(stored))
    }
}
