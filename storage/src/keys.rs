//! The byte layouts of storage keys. No other module may depend on them.
//!
//! ```text
//!   data key     key hash, 8 bytes big-endian ‖ bucket name length, 1 byte ‖ bucket ‖ key
//!   hint key     owner id length, 1 byte ‖ owner ‖ data key (each owner's hints are contiguous)
//!   meta key     an ASCII name; for promises, receipts and staged records, followed by big-endian numbers
//!   index entry  0, 1 byte ‖ bucket name length, 1 byte ‖ bucket ‖ key hash ‖ key (for listings)
//! ```
//!
//! The top bits of the hash are the partition number. Each partition is therefore one contiguous range for
//! any partition count, and doubling the count moves no data. Paper: §6.2, strategy 3 (partitions can be
//! transferred as a unit).

use std::{
    cmp::Ordering,
    fmt,
    ops::{Bound, RangeInclusive},
};

use bytes::{BufMut as _, Bytes, BytesMut};
use dynamo_core::listing::Position;
use dynamo_core::types::{KeyHash, MemberId};

use super::KeyRange;

/// Maximum length of a bucket name in a storage key. Unreachable: requests are limited to 63 bytes.
pub const BUCKET_BYTES_MAX: usize = u8::MAX as usize;

const HASH_BYTES: usize = 8;

/// A record's storage key in [`KeySpace::Data`](super::KeySpace::Data) and [`KeySpace::Epochs`](super::KeySpace::Epochs),
/// also used as a listing position. Sorts in store order: by hash, bucket name length, bucket, then key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DataKey(Bytes);

/// An error while building or parsing a storage key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The bucket name is longer than [`BUCKET_BYTES_MAX`].
    #[error("a bucket's name has {0} bytes, at most {BUCKET_BYTES_MAX} can be stored")]
    BucketTooLong(usize),
    /// The input ends inside the hash or the bucket name.
    #[error("corrupt storage key of {0} bytes: it is truncated inside the hash or the bucket name")]
    Truncated(usize),
    /// The bucket name is not valid UTF-8.
    #[error("corrupt storage key: its bucket name is not UTF-8")]
    BucketNotUtf8,
    /// A hint key does not start with a valid member id.
    #[error("corrupt storage key of a hinted write: the hint's owner is not a valid member id")]
    InvalidOwner,
    /// The stored hash does not match the bucket and key.
    #[error("corrupt storage key: it contains the hash {found}, but its bucket and key hash to {expected}")]
    WrongHash {
        /// The stored hash.
        found: KeyHash,
        /// The hash computed from the bucket and key.
        expected: KeyHash,
    },
}

impl DataKey {
    /// Builds the storage key for `key` in `bucket`.
    ///
    /// # Errors
    /// Fails if the bucket name is too long.
    pub fn new(bucket: &str, key: &[u8]) -> Result<Self, KeyError> {
        Self::with_hash(KeyHash::of(bucket, key), bucket, key)
    }

    /// Like [`DataKey::new`], with a precomputed hash.
    ///
    /// # Errors
    /// Fails if the bucket name is too long.
    pub fn with_hash(hash: KeyHash, bucket: &str, key: &[u8]) -> Result<Self, KeyError> {
        let length = u8::try_from(bucket.len()).map_err(|_| KeyError::BucketTooLong(bucket.len()))?;
        let mut bytes = BytesMut::with_capacity(HASH_BYTES + 1 + bucket.len() + key.len());
        bytes.put_u64(hash.0);
        bytes.put_u8(length);
        bytes.put_slice(bucket.as_bytes());
        bytes.put_slice(key);
        Ok(Self(bytes.freeze()))
    }

    /// Parses and validates a key read from a store, or a listing position received from a peer.
    ///
    /// # Errors
    /// Fails if the bytes differ from the encoding that [`DataKey::new`] produces for their bucket and key.
    pub fn parse(bytes: Bytes) -> Result<Self, KeyError> {
        let truncated = KeyError::Truncated(bytes.len());
        let length = usize::from(*bytes.get(HASH_BYTES).ok_or(truncated.clone())?);
        let bucket = bytes
            .get(HASH_BYTES + 1..HASH_BYTES + 1 + length)
            .ok_or(truncated)?;
        let bucket = std::str::from_utf8(bucket).map_err(|_| KeyError::BucketNotUtf8)?;
        let expected = KeyHash::of(bucket, &bytes[HASH_BYTES + 1 + length..]);
        let found = hash_of(&bytes);
        if found == expected {
            Ok(Self(bytes))
        } else {
            Err(KeyError::WrongHash { found, expected })
        }
    }

    pub fn hash(&self) -> KeyHash {
        hash_of(&self.0)
    }

    pub fn bucket(&self) -> &str {
        std::str::from_utf8(&self.0[HASH_BYTES + 1..self.key_start()]).unwrap_or_default()
    }

    pub fn key(&self) -> Bytes {
        self.0.slice(self.key_start()..)
    }

    /// Returns the record's position in listing order.
    pub fn position(&self) -> Position {
        Position::from_validated(self.0.clone())
    }

    /// Returns the encoded data key (hash, bucket and key), as used in the store and in listing positions.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    fn key_start(&self) -> usize {
        HASH_BYTES + 1 + usize::from(self.0[HASH_BYTES])
    }
}

impl fmt::Debug for DataKey {
    /// Prints only the hash, because client keys must not appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.hash())
    }
}

/// The data keys of a hash range, optionally starting after a given position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashRange {
    lower: Bound<Bytes>,
    upper: Bound<Bytes>,
}

impl HashRange {
    /// Returns the range of all data keys whose hash is in `hashes`, for example one partition.
    pub fn all(hashes: &RangeInclusive<u64>) -> Self {
        let bound_at = |hash: u64| Bytes::copy_from_slice(&hash.to_be_bytes());
        Self {
            lower: Bound::Included(bound_at(*hashes.start())),
            upper: hashes
                .end()
                .checked_add(1)
                .map_or(Bound::Unbounded, |next| Bound::Excluded(bound_at(next))),
        }
    }

    /// Narrows the range to the keys after `position`, to resume a scan. A position before the range has no
    /// effect.
    #[must_use]
    pub fn after(mut self, position: &DataKey) -> Self {
        let start = match &self.lower {
            Bound::Included(bytes) | Bound::Excluded(bytes) => bytes.clone(),
            Bound::Unbounded => Bytes::new(),
        };
        if position.0 >= start {
            self.lower = Bound::Excluded(position.0.clone());
        }
        self
    }

    /// Returns the bounds for [`Store::scan`](super::Store::scan).
    pub fn as_range(&self) -> KeyRange<'_> {
        (
            self.lower.as_ref().map(AsRef::as_ref),
            self.upper.as_ref().map(AsRef::as_ref),
        )
    }
}

/// The first byte of every listing index entry. No metadata record's name starts with it.
const INDEX_ENTRY_PREFIX: u8 = 0;

/// Returns the key of the [listing index](super::listing_index) entry for an encoded data key.
pub(super) fn index_entry(data_key: &[u8]) -> Bytes {
    let (hash, rest) = data_key.split_at(HASH_BYTES);
    let (bucket, key) = rest.split_at(1 + usize::from(rest[0]));
    [&[INDEX_ENTRY_PREFIX], bucket, hash, key].concat().into()
}

/// Returns the user key in an index entry, or `None` if the entry is truncated.
pub(super) fn index_entry_user_key(entry: &[u8]) -> Option<&[u8]> {
    entry.get(2 + usize::from(*entry.get(1)?) + HASH_BYTES..)
}

/// Returns the data key that a listing index entry refers to.
///
/// # Errors
/// Fails if the entry is malformed.
pub(super) fn parse_index_entry(entry: &[u8]) -> Result<DataKey, KeyError> {
    let truncated = || KeyError::Truncated(entry.len());
    let length = usize::from(*entry.get(1).ok_or_else(truncated)?);
    let bucket = entry.get(1..2 + length).ok_or_else(truncated)?;
    let (hash, key) = entry[2 + length..]
        .split_at_checked(HASH_BYTES)
        .ok_or_else(truncated)?;
    DataKey::parse([hash, bucket, key].concat().into())
}

/// The key range of one bucket's listing index entries within a hash range, for
/// [`Store::scan`](super::Store::scan).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IndexRange {
    lower: Bound<Bytes>,
    upper: Bytes,
}

impl IndexRange {
    /// Creates the range of the listing index entries of `bucket` whose key hash is in `hashes`. If `after`
    /// is given, the range starts after that position, which may be a record of a different bucket.
    ///
    /// # Errors
    /// Fails if the bucket name is too long.
    pub(super) fn new(
        bucket: &str,
        hashes: &RangeInclusive<u64>,
        after: Option<&DataKey>,
    ) -> Result<Self, KeyError> {
        let length = u8::try_from(bucket.len()).map_err(|_| KeyError::BucketTooLong(bucket.len()))?;
        let prefix = [&[INDEX_ENTRY_PREFIX, length], bucket.as_bytes()].concat();
        let bound_at = |hash: Option<u64>| {
            let mut bytes = prefix.clone();
            match hash {
                Some(hash) => bytes.extend(hash.to_be_bytes()),
                // Cannot overflow: UTF-8 has no 0xff byte, and for an empty name this is the length byte, 0.
                None => bytes[1 + bucket.len()] += 1,
            }
            Bytes::from(bytes)
        };
        let after = after.filter(|after| after.hash().0 >= *hashes.start());
        let lower = match after {
            None => Bound::Included(bound_at(Some(*hashes.start()))),
            Some(after) => match (after.bucket().len(), after.bucket()).cmp(&(bucket.len(), bucket)) {
                Ordering::Equal => Bound::Excluded(index_entry(after.as_bytes())),
                Ordering::Less => Bound::Included(bound_at(Some(after.hash().0))),
                Ordering::Greater => Bound::Included(bound_at(after.hash().0.checked_add(1))),
            },
        };
        Ok(Self {
            lower,
            upper: bound_at(hashes.end().checked_add(1)),
        })
    }

    pub(super) fn as_range(&self) -> KeyRange<'_> {
        (
            self.lower.as_ref().map(AsRef::as_ref),
            Bound::Excluded(self.upper.as_ref()),
        )
    }
}

/// The storage key of a record: its data key, prefixed with the owner's member id in the hint store.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StorageKey {
    bytes: Bytes,
    /// Offset of the data key in `bytes`.
    key_offset: usize,
}

impl StorageKey {
    /// Returns the storage key of the hint for `key` that is held for `owner`.
    pub fn hint(owner: &MemberId, key: &DataKey) -> Self {
        let mut bytes = owner_prefix(owner);
        let key_offset = bytes.len();
        bytes.put_slice(key.as_bytes());
        Self {
            bytes: bytes.freeze(),
            key_offset,
        }
    }

    /// Splits a hint's storage key into its owner and data key.
    ///
    /// # Errors
    /// Fails unless the bytes are a valid member id followed by a valid data key.
    pub fn parse_hint(bytes: &Bytes) -> Result<(MemberId, DataKey), KeyError> {
        let truncated = || KeyError::Truncated(bytes.len());
        let length = usize::from(*bytes.first().ok_or_else(truncated)?);
        let owner = bytes.get(1..=length).ok_or_else(truncated)?;
        let owner = std::str::from_utf8(owner).map_err(|_| KeyError::InvalidOwner)?;
        let owner = MemberId::new(owner).map_err(|_| KeyError::InvalidOwner)?;
        Ok((owner, DataKey::parse(bytes.slice(1 + length..))?))
    }

    /// Returns the encoded storage key.
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the hash of the record's key.
    pub fn hash(&self) -> KeyHash {
        hash_of(&self.bytes[self.key_offset..])
    }

    /// Returns the record's data key, without a hint's owner prefix.
    pub fn data_key(&self) -> DataKey {
        DataKey(self.bytes.slice(self.key_offset..))
    }

    pub(super) fn is_hint(&self) -> bool {
        self.key_offset > 0
    }

    /// Returns the record's [listing index](super::listing_index) entry, or `None` for a hint, because
    /// hints are not indexed.
    pub(super) fn to_index_entry(&self) -> Option<Bytes> {
        (!self.is_hint()).then(|| index_entry(&self.bytes))
    }
}

impl From<DataKey> for StorageKey {
    fn from(key: DataKey) -> Self {
        Self {
            bytes: key.0,
            key_offset: 0,
        }
    }
}

impl From<&DataKey> for StorageKey {
    fn from(key: &DataKey) -> Self {
        key.clone().into()
    }
}

impl fmt::Debug for StorageKey {
    /// Prints only the hash, because client keys must not appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.hash())
    }
}

/// The key range of one owner's hints, optionally limited to a hash range, for
/// [`Store::scan`](super::Store::scan).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HintRange {
    lower: Bound<Bytes>,
    upper: Bound<Bytes>,
}

impl HintRange {
    /// Returns the range of `owner`'s hints, starting after the key `after` if it is given.
    pub fn for_owner(owner: &MemberId, after: Option<&DataKey>) -> Self {
        let hashes = Self::hashes(owner, &(0..=u64::MAX));
        match after {
            Some(key) => Self {
                lower: Bound::Excluded(StorageKey::hint(owner, key).bytes),
                ..hashes
            },
            None => hashes,
        }
    }

    /// Returns the range of `owner`'s hints whose key hash is in `hashes`, for example one partition.
    pub fn hashes(owner: &MemberId, hashes: &RangeInclusive<u64>) -> Self {
        let bound_at = |hash: u64| {
            let mut bytes = owner_prefix(owner);
            bytes.put_u64(hash);
            bytes.freeze()
        };
        let next = hashes.end().checked_add(1);
        let upper = next.map_or_else(|| owner_upper_bound(owner), bound_at);
        Self {
            lower: Bound::Included(bound_at(*hashes.start())),
            upper: Bound::Excluded(upper),
        }
    }

    /// Returns the bounds for [`Store::scan`](super::Store::scan).
    pub fn as_range(&self) -> KeyRange<'_> {
        (
            self.lower.as_ref().map(AsRef::as_ref),
            self.upper.as_ref().map(AsRef::as_ref),
        )
    }
}

/// Returns the exclusive upper bound of `owner`'s hint keys. It exists because a member id never ends in
/// 0xff.
fn owner_upper_bound(owner: &MemberId) -> Bytes {
    let mut bytes = owner_prefix(owner);
    if let Some(last) = bytes.last_mut() {
        *last += 1;
    }
    bytes.freeze()
}

fn owner_prefix(owner: &MemberId) -> BytesMut {
    let name = owner.as_str().as_bytes();
    // Ids have 63 characters at most.
    let length = u8::try_from(name.len()).unwrap_or(u8::MAX);
    let mut bytes = BytesMut::with_capacity(1 + name.len() + HASH_BYTES);
    bytes.put_u8(length);
    bytes.put_slice(name);
    bytes
}

pub mod meta;

/// Returns the hash prefix of a data key, without validating the key.
pub fn hash_of(key: &[u8]) -> KeyHash {
    KeyHash(
        key.iter()
            .take(HASH_BYTES)
            .fold(0, |value, byte| value << 8 | u64::from(*byte)),
    )
}

/// Returns the bucket name in an encoded data key, or an empty name if the key is malformed.
pub(super) fn bucket_of(key: &[u8]) -> &str {
    let length = key.get(HASH_BYTES).map_or(0, |length| usize::from(*length));
    let bucket = key.get(HASH_BYTES + 1..HASH_BYTES + 1 + length);
    std::str::from_utf8(bucket.unwrap_or_default()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// This layout is on users' disks. Add assertions if needed, but never change existing ones.
    #[test]
    fn data_key_layout_is_stable() {
        let key = DataKey::new("cart", b"user-7").unwrap();
        let mut expected = KeyHash::of("cart", b"user-7").0.to_be_bytes().to_vec();
        expected.extend_from_slice(b"\x04cartuser-7");
        assert_eq!(key.as_bytes(), &expected);
        assert_eq!(hex(key.as_bytes()), GOLDEN);
        assert_eq!((key.bucket(), key.key().as_ref()), ("cart", b"user-7".as_ref()));
    }

    /// This layout is on users' disks. Add assertions if needed, but never change existing ones.
    #[test]
    fn index_entry_layout_is_stable() {
        let key = DataKey::new("cart", b"user-7").unwrap();
        let entry = index_entry(key.as_bytes());
        assert_eq!(
            hex(&entry),
            format!("0004{}{}{}", hex(b"cart"), &GOLDEN[..16], hex(b"user-7"))
        );
        for length in 0..entry.len() {
            parse_index_entry(&entry[..length]).unwrap_err();
        }
    }

    const GOLDEN: &str = "ff59b4fc5dda53730463617274757365722d37";

    #[test]
    fn meta_key_names_are_stable() {
        let names = [
            meta::FORMAT,
            meta::IDENTITY,
            meta::INCARNATION,
            meta::STARTS,
            meta::CLEAN_STOP,
            meta::VIEW,
            meta::SEEDS,
            meta::SUSPECT,
            meta::CONFIRMED,
            meta::PREVIOUS_INCARNATION,
            meta::COPY,
            meta::MOVED,
            meta::INDEX_COVERAGE,
            meta::RESTORED,
        ];
        let text = names.map(|name| std::str::from_utf8(name).unwrap()).join(" ");
        assert_eq!(
            text,
            "format identity incarnation starts clean-stop view seeds suspect confirmed past copy moved listed restored"
        );
    }

    #[test]
    fn malformed_data_keys_are_rejected() {
        let good = DataKey::new("b", b"k").unwrap();
        for length in 0..HASH_BYTES + 2 {
            let truncated = good.as_bytes().slice(..length);
            assert_eq!(DataKey::parse(truncated), Err(KeyError::Truncated(length)));
        }
        assert!(matches!(
            DataKey::parse(good.as_bytes().slice(..HASH_BYTES + 2)),
            Err(KeyError::WrongHash { .. })
        ));
        let mut not_utf8 = good.as_bytes().to_vec();
        not_utf8[HASH_BYTES + 1] = 0xff;
        assert_eq!(DataKey::parse(not_utf8.into()), Err(KeyError::BucketNotUtf8));
        assert_eq!(
            DataKey::new(&"b".repeat(256), b"k"),
            Err(KeyError::BucketTooLong(256))
        );
    }

    /// This layout is on users' disks. Add assertions if needed, but never change existing ones.
    #[test]
    fn hint_key_layout_is_stable() {
        let (owner, key) = (
            MemberId::new("node-1").unwrap(),
            DataKey::new("cart", b"user-7").unwrap(),
        );
        let storage_key = StorageKey::hint(&owner, &key);
        assert_eq!(
            hex(storage_key.as_bytes()),
            format!("06{}{GOLDEN}", hex(b"node-1"))
        );
        assert_eq!(storage_key.hash(), key.hash());
        assert_eq!(
            StorageKey::parse_hint(storage_key.as_bytes()),
            Ok((owner, key.clone()))
        );
        for bytes in [&b""[..], b"\x06node", b"\x06NODE-1", b"\x06node-1\x01"] {
            StorageKey::parse_hint(&Bytes::copy_from_slice(bytes)).unwrap_err();
        }
        assert_eq!(StorageKey::from(&key).as_bytes(), key.as_bytes());
    }

    /// Hint ranges do not overlap, even if owner ids share a prefix or differ in length.
    #[test]
    fn hint_range_contains_exactly_one_owners_hints() {
        use std::ops::RangeBounds as _;
        let owners = ["a", "a-", "aa", "b", "node-1", "node-10", "z"].map(|id| MemberId::new(id).unwrap());
        let keys: Vec<DataKey> = (0..200u32)
            .map(|number| DataKey::new("b", &number.to_be_bytes()).unwrap())
            .collect();
        for owner in &owners {
            let all = HintRange::for_owner(owner, None);
            for other in &owners {
                for key in &keys {
                    let storage_key = StorageKey::hint(other, key);
                    let inside = (all.lower.clone(), all.upper.clone()).contains(storage_key.as_bytes());
                    assert_eq!(inside, owner == other, "{owner} {other}");
                }
            }
            let middle = u64::MAX / 2;
            for (hashes, low) in [(0..=middle, true), (middle + 1..=u64::MAX, false)] {
                let range = HintRange::hashes(owner, &hashes);
                for key in &keys {
                    let inside = (range.lower.clone(), range.upper.clone())
                        .contains(StorageKey::hint(owner, key).as_bytes());
                    assert_eq!(inside, (key.hash().0 <= middle) == low);
                }
            }
        }
    }

    #[test]
    fn last_hash_range_has_no_upper_bound() {
        let range = HashRange::all(&(1 << 63..=u64::MAX));
        assert_eq!(range.as_range().1, Bound::Unbounded);
        let range = HashRange::all(&(0..=u64::MAX >> 1));
        assert_eq!(
            range.as_range().1,
            Bound::Excluded([0x80, 0, 0, 0, 0, 0, 0, 0].as_ref())
        );
    }

    fn inside(range: &HashRange, key: &DataKey) -> bool {
        use std::ops::RangeBounds as _;
        (range.lower.clone(), range.upper.clone()).contains(key.as_bytes())
    }

    proptest! {
        #[test]
        fn data_key_round_trips(bucket in "[a-z.-]{0,255}", key in prop::collection::vec(any::<u8>(), 0..64)) {
            let data_key = DataKey::new(&bucket, &key).unwrap();
            let parsed = DataKey::parse(data_key.as_bytes().clone()).unwrap();
            prop_assert_eq!(parsed.bucket(), &bucket);
            prop_assert_eq!(parsed.key(), &key);
            prop_assert_eq!(parsed.hash(), KeyHash::of(&bucket, &key));
        }

        /// An index range yields the same keys of a bucket as a full scan of the records, in the same order.
        #[test]
        fn index_entries_sort_in_record_order(
            keys in prop::collection::btree_set(("[ab]{0,2}", prop::collection::vec(any::<u8>(), 0..3)), 0..40),
            bucket in "[ab]{0,2}",
            ends in any::<[u64; 2]>(),
            after in any::<Option<prop::sample::Index>>(),
        ) {
            let mut keys: Vec<DataKey> = keys.iter().map(|(bucket, key)| DataKey::new(bucket, key).unwrap()).collect();
            keys.sort();
            let after = after.filter(|_| !keys.is_empty()).map(|index| index.get(&keys));
            let hashes = ends[0].min(ends[1])..=ends[0].max(ends[1]);
            for hashes in [hashes, 0..=u64::MAX] {
                let mut all = HashRange::all(&hashes);
                if let Some(after) = after {
                    all = all.after(after);
                }
                let scanned = keys.iter().filter(|key| inside(&all, key) && key.bucket() == bucket);
                let range = IndexRange::new(&bucket, &hashes, after).unwrap();
                let mut entries: Vec<Bytes> = keys.iter().map(|key| index_entry(key.as_bytes())).collect();
                entries.sort();
                let listed = entries.iter().filter(|entry| super::super::range_contains(&range.as_range(), entry));
                let listed: Vec<DataKey> = listed.map(|entry| parse_index_entry(entry).unwrap()).collect();
                prop_assert_eq!(listed, scanned.cloned().collect::<Vec<_>>());
            }
        }

        /// For every partition count Q, a partition is the contiguous range of keys that share its top hash
        /// bits.
        #[test]
        fn partition_is_one_contiguous_key_range(key in prop::collection::vec(any::<u8>(), 1..8), bits in 0u32..=16) {
            let data_key = DataKey::new("b", &key).unwrap();
            let size = (u64::MAX >> bits.min(63)).max(1);
            let first = data_key.hash().0 & !size;
            let range = HashRange::all(&(first..=first | size));
            prop_assert!(inside(&range, &data_key));
            prop_assert!(!inside(&range.after(&data_key), &data_key));
            if first > 0 {
                prop_assert!(!inside(&HashRange::all(&(0..=first - 1)), &data_key));
            }
        }
    }

    fn hex(bytes: &[u8]) -> String {
        use std::fmt::Write as _;
        bytes.iter().fold(String::new(), |mut text, byte| {
            write!(text, "{byte:02x}").unwrap();
            text
        })
    }
}
