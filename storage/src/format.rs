//! The checksummed envelope of records in [`KeySpace::Meta`], and the marker with the store's format version.
//!
//! ```text
//!   value   format version, 1 byte ‖ CRC-32C, 4 bytes big-endian ‖ payload
//! ```
//!
//! The checksum covers the key, format version and payload, so it detects a value stored under the wrong key
//! as well as a flipped bit. Key states and epoch entries need no envelope, because their own encoding has a
//! format version and a checksum.

use bytes::{BufMut as _, Bytes, BytesMut};

use super::{Batch, KeySpace, ScanLimit, Store, StoreError, keys::meta};

/// Version of the store's overall layout: key spaces, keys and envelopes. It is incremented when older
/// releases can no longer read the store. Format 2 differs from format 1 only by adding the `marks` key
/// space. Format 3 adds patches of large records.
pub const STORE_FORMAT: u8 = 3;
/// The format of a store until it writes its first patch.
const INITIAL_FORMAT: u8 = 2;

const HEADER_BYTES: usize = 5;

/// A stored metadata value whose checksum and format version have been verified, without its header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedValue {
    /// The format version, from 1 to the newest supported version.
    pub version: u8,
    /// The metadata value without its version and checksum header. Shares its memory with the stored value.
    pub payload: Bytes,
}

/// A reason why the format check rejects a store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The store has data but no marker: it belongs to another application, or the directory is wrong.
    #[error(
        "the database has data but no format marker, so it is not the store of a Dynamo node; set \
         --data-dir to the right directory, or to an empty one"
    )]
    Foreign,
    /// The store was written by a later release.
    #[error(
        "the store has format version {found}, this release knows up to {known}; start the release that wrote it, or \
         a newer one"
    )]
    Newer { found: u8, known: u8 },
    /// The record with the store's format version could not be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Prepends the format `version` and a checksum to a metadata `payload`. The checksum also covers `key`.
pub fn seal(version: u8, key: &[u8], payload: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(HEADER_BYTES + payload.len());
    bytes.put_u8(version);
    bytes.put_u32(checksum(key, version, payload));
    bytes.put_slice(payload);
    bytes.freeze()
}

impl Batch {
    /// Adds a [sealed](seal) metadata record.
    pub fn put_sealed(&mut self, version: u8, key: impl Into<Bytes>, payload: &[u8]) {
        let key = key.into();
        let value = seal(version, &key, payload);
        self.put(KeySpace::Meta, key, value);
    }

    /// Returns a batch with one [sealed](seal) metadata record.
    pub fn of_sealed(version: u8, key: impl Into<Bytes>, payload: &[u8]) -> Self {
        let mut batch = Self::new();
        batch.put_sealed(version, key, payload);
        batch
    }
}

/// Verifies and unwraps a value that was read from `key`. `known` is the newest version that the caller
/// supports. `operation` describes the read, for the error message.
///
/// # Errors
/// Returns `Damaged` if the checksum does not match, and `NewerFormat` if the version exceeds `known`.
pub fn open(
    known: u8,
    key: &[u8],
    value: &Bytes,
    operation: impl FnOnce() -> String,
) -> Result<CheckedValue, StoreError> {
    if value.len() < HEADER_BYTES {
        let reason = format!("{} bytes, at least {HEADER_BYTES} expected", value.len());
        return Err(StoreError::Damaged {
            operation: operation(),
            reason,
        });
    }
    let version = value[0];
    let stored = value[1..HEADER_BYTES]
        .iter()
        .fold(0, |sum, byte| sum << 8 | u32::from(*byte));
    let payload = value.slice(HEADER_BYTES..);
    let computed = checksum(key, version, &payload);
    if stored != computed {
        let reason = format!("checksum {computed:08x}, stored {stored:08x}");
        return Err(StoreError::Damaged {
            operation: operation(),
            reason,
        });
    }
    match version {
        0 => Err(StoreError::Damaged {
            operation: operation(),
            reason: "format version 0".to_owned(),
        }),
        found if found > known => Err(StoreError::NewerFormat {
            operation: operation(),
            found,
            known,
        }),
        version => Ok(CheckedValue { version, payload }),
    }
}

/// Checks that this release supports the store's format. Writes the initial format marker if the store is
/// empty or has an older format.
///
/// # Errors
/// Fails if the format is newer, if the store has data but no marker, or if it cannot be read or written.
pub fn check_or_initialize(store: &dyn Store) -> Result<(), FormatError> {
    if let Some(value) = store.get(KeySpace::Meta, meta::FORMAT)? {
        let checked = open(u8::MAX, meta::FORMAT, &value, || {
            "reading the format marker".to_owned()
        })?;
        let known = STORE_FORMAT;
        return match checked.version {
            found if found > known => Err(FormatError::Newer { found, known }),
            found if found < INITIAL_FORMAT => write_marker(store),
            _ => Ok(()),
        };
    }
    for space in KeySpace::ALL {
        let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
        let page = store.scan(
            space,
            all,
            ScanLimit {
                entries: 1,
                bytes: usize::MAX,
            },
        )?;
        if !page.entries.is_empty() {
            return Err(FormatError::Foreign);
        }
    }
    write_marker(store)
}

fn write_marker(store: &dyn Store) -> Result<(), FormatError> {
    let mut batch = Batch::new();
    batch.put(KeySpace::Meta, meta::FORMAT, encode_marker(INITIAL_FORMAT));
    Ok(store.write(batch, true)?)
}

/// Returns the store format version in an encoded format marker record, or `None` if the record is corrupt.
pub(super) fn version_of(encoded: &Bytes) -> Option<u8> {
    open(u8::MAX, meta::FORMAT, encoded, String::new)
        .ok()
        .map(|checked| checked.version)
}

/// Encodes the metadata record that identifies a Dynamo store and its format `version`.
pub(super) fn encode_marker(version: u8) -> Bytes {
    seal(version, meta::FORMAT, b"dynamo")
}

fn checksum(key: &[u8], version: u8, payload: &[u8]) -> u32 {
    let sum = crc32c::crc32c(key);
    crc32c::crc32c_append(crc32c::crc32c_append(sum, &[version]), payload)
}

#[cfg(test)]
mod tests {
    use super::{super::memory::MemoryStore, *};

    fn check(known: u8, key: &[u8], value: &[u8]) -> Result<CheckedValue, StoreError> {
        open(known, key, &Bytes::copy_from_slice(value), || {
            "reading x".to_owned()
        })
    }

    /// This layout is on users' disks. Add assertions if needed, but never change existing ones.
    #[test]
    fn envelope_layout_is_stable() {
        assert_eq!(
            seal(1, b"key", b"payload").as_ref(),
            b"\x01\xbd\xdf\xf2\x71payload"
        );
        assert_eq!(encode_marker(1).as_ref(), b"\x01\xa9\xc3\x05\x8edynamo");
    }

    #[test]
    fn checksum_detects_bit_flips_truncation_and_wrong_key() {
        let value = seal(1, b"key", b"payload");
        assert_eq!(check(1, b"key", &value).unwrap().payload.as_ref(), b"payload");
        for bit in 0..value.len() * 8 {
            let mut flipped = value.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(
                matches!(check(255, b"key", &flipped), Err(StoreError::Damaged { .. })),
                "bit {bit}"
            );
        }
        for length in 0..value.len() {
            assert!(matches!(
                check(1, b"key", &value[..length]),
                Err(StoreError::Damaged { .. })
            ));
        }
        assert!(matches!(
            check(1, b"kez", &value),
            Err(StoreError::Damaged { .. })
        ));
    }

    #[test]
    fn newer_record_format_is_reported_as_newer_not_corrupt() {
        let error = check(1, b"key", &seal(2, b"key", b"")).unwrap_err();
        assert_eq!(
            error.to_string(),
            "reading x: it has format version 2, this release knows up to 1; start the release that wrote it"
        );
        assert!(matches!(
            check(1, b"key", &seal(0, b"key", b"")),
            Err(StoreError::Damaged { .. })
        ));
    }

    #[test]
    fn empty_store_gets_a_durable_format_marker() {
        let store = MemoryStore::new();
        check_or_initialize(&store).unwrap();
        store.crash();
        assert_eq!(
            store.get(KeySpace::Meta, meta::FORMAT).unwrap(),
            Some(encode_marker(INITIAL_FORMAT))
        );
        check_or_initialize(&store).unwrap();
    }

    #[test]
    fn older_format_marker_is_upgraded_durably() {
        let store = MemoryStore::new();
        let mut batch = Batch::new();
        batch.put(KeySpace::Meta, meta::FORMAT, encode_marker(1));
        store.write(batch, true).unwrap();
        check_or_initialize(&store).unwrap();
        store.crash();
        assert_eq!(
            store.get(KeySpace::Meta, meta::FORMAT).unwrap(),
            Some(encode_marker(INITIAL_FORMAT))
        );
    }

    #[test]
    fn newer_or_foreign_store_is_rejected() {
        let store = MemoryStore::new();
        let mut batch = Batch::new();
        batch.put(KeySpace::Meta, meta::FORMAT, encode_marker(STORE_FORMAT + 1));
        store.write(batch, true).unwrap();
        let error = FormatError::Newer {
            found: STORE_FORMAT + 1,
            known: STORE_FORMAT,
        };
        assert_eq!(check_or_initialize(&store), Err(error));

        for space in KeySpace::ALL {
            let store = MemoryStore::new();
            let mut batch = Batch::new();
            batch.put(space, &b"something"[..], &b"else"[..]);
            store.write(batch, true).unwrap();
            assert_eq!(check_or_initialize(&store), Err(FormatError::Foreign));
        }
    }
}
