//! Identifier and hash types shared by all modules.

use std::{fmt, sync::Arc};

use sha2::{Digest as _, Sha256};

/// A cluster's permanent id: 16 bytes chosen at bootstrap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub [u8; 16]);

/// A member's identity: 1..=63 characters of `[a-z0-9.-]`. It belongs to the member's data and survives
/// address changes. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(Arc<str>);

/// A failure domain: up to 63 characters of `[A-Za-z0-9_.-]`. A cluster without zones uses the empty name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Zone(Arc<str>);

/// An invalid member id or zone name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} {name:?} is not {rule}")]
pub struct NameError {
    what: &'static str,
    name: String,
    rule: &'static str,
}

/// Identifies one continuous history of a member's data. A new incarnation starts with an empty or restored
/// data directory and after every unclean shutdown.
///
/// `generation` orders the incarnations of one member; `id` is random and makes actors unique across the
/// cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Incarnation {
    /// Orders the incarnations of one member. Starts at 1 and increases with each new incarnation.
    pub generation: u32,
    /// 64 random bits that make the incarnation unique across the cluster.
    pub id: u64,
}

impl Incarnation {
    /// Returns a member's first incarnation. `id` must be random.
    pub fn first(id: u64) -> Self {
        Self { generation: 1, id }
    }

    /// Returns the next incarnation. `peer_generation` is the member's highest generation known to its peers,
    /// which can exceed the local generation after a disk rollback.
    #[must_use]
    pub fn next(self, peer_generation: u32, id: u64) -> Self {
        let generation = self.generation.max(peer_generation).saturating_add(1);
        Self { generation, id }
    }
}

/// A position on the ring: the first 8 bytes, big-endian, of
/// `SHA-256(u32be(len(bucket)) ‖ bucket ‖ u32be(len(key)) ‖ key)`. Paper: §4.2 (which uses MD5).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub u64);

/// One of the Q equal ranges of the hash space, counted clockwise from 0. Paper: §6.2, strategy 3.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PartitionId(pub u32);

/// An idempotency key. A client reuses it when retrying a write, so that the write is applied once.
pub type OpId = [u8; 16];

impl ClusterId {
    /// Derives the id of a new cluster formed from copies of this cluster's data. The id is deterministic, so
    /// all copied nodes agree on it, whichever node starts the new cluster.
    #[must_use]
    pub fn of_copies(&self) -> Self {
        let mut hasher = Sha256::new();
        hasher.update(b"copies of");
        hasher.update(self.0);
        let mut id = [0; 16];
        id.copy_from_slice(&hasher.finalize()[..16]);
        Self(id)
    }
}

impl KeyHash {
    /// Returns the ring position of `key` in `bucket`.
    pub fn of(bucket: &str, key: &[u8]) -> Self {
        let mut hasher = Sha256::new();
        hasher.update((bucket.len() as u32).to_be_bytes());
        hasher.update(bucket.as_bytes());
        hasher.update((key.len() as u32).to_be_bytes());
        hasher.update(key);
        Self(first_u64(&hasher.finalize()))
    }
}

/// Returns the first 8 bytes of the SHA-256 of `bytes`, big-endian. Used to compare rings and key states.
pub fn digest_u64(bytes: &[u8]) -> u64 {
    first_u64(&Sha256::digest(bytes))
}

pub(crate) fn first_u64(digest: &[u8]) -> u64 {
    digest
        .iter()
        .take(8)
        .fold(0, |value, byte| value << 8 | u64::from(*byte))
}

impl MemberId {
    /// Validates `name` and creates a member id.
    ///
    /// # Errors
    /// If `name` is not 1..=63 characters of `[a-z0-9.-]`.
    pub fn new(name: impl Into<String>) -> Result<Self, NameError> {
        let name = name.into();
        let is_valid_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '.' || c == '-';
        if (1..=63).contains(&name.len()) && name.chars().all(is_valid_char) {
            Ok(Self(name.into()))
        } else {
            Err(NameError {
                what: "member id",
                name,
                rule: "1 to 63 characters of a-z, 0-9, '.', '-'",
            })
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Zone {
    /// Validates `name` and creates a zone. The empty name means "no zones".
    ///
    /// # Errors
    /// If `name` has more than 63 characters, or a character outside `[A-Za-z0-9_.-]`.
    pub fn new(name: impl Into<String>) -> Result<Self, NameError> {
        let name = name.into();
        let is_valid_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
        if name.len() <= 63 && name.chars().all(is_valid_char) {
            Ok(Self(name.into()))
        } else {
            Err(NameError {
                what: "zone",
                name,
                rule: "up to 63 characters of A-Z, a-z, 0-9, '_', '.', '-'",
            })
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

impl fmt::Display for ClusterId {
    /// Formats the id as a UUID.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, byte) in self.0.iter().enumerate() {
            if matches!(index, 4 | 6 | 8 | 10) {
                f.write_str("-")?;
            }
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.generation, self.id)
    }
}
