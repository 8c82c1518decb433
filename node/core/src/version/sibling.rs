//! One value among a key's causally unrelated ones.

use bytes::Bytes;

use super::hlc::Stamp;
use crate::types::OpId;

/// The expiry that turns a sibling with bytes into a tombstone. The bytes record which writes were deleted;
/// see [`crdt::tombstone`](crate::crdt::tombstone). Releases that predate such tombstones read the sibling as
/// an expired value, which they also hide and garbage-collect. No client can write this expiry: in requests,
/// 0 means "none".
pub const TOMBSTONE_EXPIRY_MS: u64 = 0;

/// What a write wrote, beside the dot that names it.
///
/// The order of siblings means nothing to users; it breaks the tie between two different values under one dot, which
/// only damage outside this code can make, the same way on every node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Sibling {
    /// When the coordinator accepted the write, by its clock. Orders nothing in buckets that keep siblings.
    pub stamp: Stamp,
    /// Milliseconds since 1970 from which the value counts as deleted.
    /// A backdated tombstone stores the time of its delete here.
    pub expires_at_ms: Option<u64>,
    /// What the client repeats when it retries.
    pub op_id: Option<OpId>,
    /// The value, or that there is none.
    pub content: Content,
}

/// A value, or the mark of a delete.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Content {
    /// A delete: it supersedes like a value, and shows as nothing.
    Tombstone,
    /// Bytes that only clients understand.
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

    /// Returns true if the sibling is a value whose expiry has passed. Expiry writes nothing: every node
    /// treats the value as deleted from that time on.
    pub fn is_expired(&self, wall_ms: u64) -> bool {
        !self.is_tombstone() && self.expires_at_ms.is_some_and(|expiry_ms| expiry_ms <= wall_ms)
    }

    /// True if a reader at `wall_ms` sees a value: neither a tombstone nor expired.
    pub fn is_live(&self, wall_ms: u64) -> bool {
        self.value().is_some() && !self.is_expired(wall_ms)
    }

    /// True if both are the same operation: a write and its retry, which two coordinators have given two dots.
    ///
    /// The content counts too. A client that uses one op id for two different values by mistake keeps both.
    pub fn same_operation(&self, other: &Self) -> bool {
        self.op_id.is_some() && self.op_id == other.op_id && self.content == other.content
    }
}
