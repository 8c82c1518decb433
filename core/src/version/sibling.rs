//! A sibling: one of the concurrent versions of a key.

use bytes::Bytes;

use super::hlc::Stamp;
use super::state::KeyState;
use crate::types::OpId;

/// The expiry that turns a sibling with bytes into a tombstone. The bytes record which writes were deleted;
/// see [`crdt::tombstone`](crate::crdt::tombstone). Releases that predate such tombstones read the sibling as
/// an expired value, which they also hide and garbage-collect. No client can write this expiry: in requests,
/// 0 means "none".
pub const TOMBSTONE_EXPIRY_MS: u64 = 0;

/// The content and metadata of one version of a key.
///
/// The ordering of siblings has no meaning for users. It only breaks the tie between two different values
/// under one dot, identically on every node. Only garbage collection or corruption can cause such a tie.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Sibling {
    /// The time at which the coordinator accepted the write, by its own clock. Not used for ordering in
    /// buckets that keep siblings.
    pub stamp: Stamp,
    /// The time from which the value counts as deleted, in Unix milliseconds. A backdated tombstone stores
    /// the time of its delete here.
    pub expires_at_ms: Option<u64>,
    /// The client's idempotency key.
    pub op_id: Option<OpId>,
    /// The value or tombstone.
    pub content: Content,
    /// True if the expiry was set after the bucket's TTL had been removed, and so cannot come from that TTL. Needs
    /// the format generation [`OWN_EXPIRY`](super::OWN_EXPIRY).
    pub has_own_expiry: bool,
}

/// A value or a tombstone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Content {
    /// A deletion marker. It supersedes older versions like a value, but is not returned to readers.
    Tombstone,
    /// A stored value, as opaque bytes.
    Value(Bytes),
}

impl Content {
    /// Returns the stored bytes, whether they are a value or the payload of a tombstone.
    pub(crate) fn bytes(&self) -> Option<&Bytes> {
        match self {
            Self::Value(bytes) => Some(bytes),
            Self::Tombstone => None,
        }
    }

    /// Returns true if this content, written with the given expiry, is a tombstone.
    pub(crate) fn is_tombstone(&self, expires_at_ms: Option<u64>) -> bool {
        *self == Self::Tombstone || expires_at_ms == Some(TOMBSTONE_EXPIRY_MS)
    }
}

impl Sibling {
    /// Returns true if a delete wrote this sibling.
    pub fn is_tombstone(&self) -> bool {
        self.content.is_tombstone(self.expires_at_ms)
    }

    /// Returns the value, or `None` for a tombstone.
    pub fn value(&self) -> Option<&Bytes> {
        self.content.bytes().filter(|_| !self.is_tombstone())
    }

    /// Returns true if the sibling is a value whose expiry has passed at the current time `wall_ms`. Expiry
    /// writes nothing: every node treats the value as deleted from that time on.
    pub fn is_expired(&self, wall_ms: u64) -> bool {
        !self.is_tombstone() && self.expires_at_ms.is_some_and(|expiry_ms| expiry_ms <= wall_ms)
    }

    /// Returns [`Self::expires_at_ms`], unless that is [`NO_EXPIRY_MS`](crate::bucket::NO_EXPIRY_MS).
    pub fn finite_expiry_ms(&self) -> Option<u64> {
        self.expires_at_ms.filter(|expiry_ms| *expiry_ms < u64::MAX)
    }

    /// Sets [`Self::has_own_expiry`] if `is_own` is true and the sibling is a value that expires. Other siblings
    /// stay readable by earlier releases. An expiry that is kept from an unmarked sibling of `stored` stays unmarked.
    #[must_use]
    pub fn with_own_expiry(mut self, is_own: bool, stored: Option<&KeyState>) -> Self {
        let is_kept = |old: &Self| old.expires_at_ms == self.expires_at_ms && !old.has_own_expiry;
        self.has_own_expiry = is_own
            && !self.is_tombstone()
            && self.finite_expiry_ms().is_some()
            && !stored.is_some_and(|stored| stored.siblings().values().any(is_kept));
        self
    }

    /// Returns true if the sibling is neither a tombstone nor expired at the current time `wall_ms`.
    pub fn is_live(&self, wall_ms: u64) -> bool {
        self.value().is_some() && !self.is_expired(wall_ms)
    }

    /// Returns true if both siblings come from the same operation: a write and its retry, to which two
    /// coordinators assigned different dots.
    ///
    /// The content must match too, so a client that reuses an op id for a different value by mistake keeps
    /// both values.
    pub fn is_same_operation(&self, other: &Self) -> bool {
        self.op_id.is_some() && self.op_id == other.op_id && self.content == other.content
    }
}
