//! The causal context that a client receives and passes back with its next write. It is opaque to the client
//! and validated by the node. Paper: §4.1, §4.4.

use bytes::Bytes;

use super::codec::{FRAME_BYTES, open_frame, put_seen, read_seen, seal_frame};
use super::dot::{Actor, COUNTER_MAX, Dot};
use super::seen::Seen;
use crate::types::{ClusterId, KeyHash};
use crate::wire::{DecodeError, Reader};

/// Maximum size of a client's encoded causal context that a node accepts.
pub const CONTEXT_BYTES_MAX: usize = 64 << 10;

const FORMAT_VERSION: u8 = 1;
const HEADER_BYTES: usize = FRAME_BYTES + 16 + 8;

/// Marks an encoded context whose holder saw no value. Without the marker, a read before a value's expiry and
/// a read after it would return the same context. A reserved dot, which older releases accept like any other,
/// keeps the encoding compatible.
const ABSENT: Dot = Dot {
    actor: Actor {
        incarnation: u64::from_be_bytes(*b"notfound"),
        epoch: 0,
    },
    counter: 1,
};

/// The reserved actor of [`WriteMarkers`].
const MARKERS: Actor = Actor {
    incarnation: u64::from_be_bytes(*b"attempts"),
    epoch: 0,
};

/// Searches an encoded context for an incarnation, without decoding it.
fn may_have_incarnation(context: &[u8], incarnation: u64) -> bool {
    let encoded = incarnation.to_be_bytes();
    context.windows(encoded.len()).any(|window| window == encoded)
}

/// Hashes of the writes that a get with a sloppy quorum has seen, which travel in its context as reserved dots.
/// The get may have seen only an attempt that failed, so the context alone would not cover the retry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WriteMarkers(Seen);

impl WriteMarkers {
    /// Returns the markers in an encoded context, or none if it is invalid.
    pub fn decode(bytes: &Bytes, scope: impl Into<ContextScope>, key: KeyHash) -> Self {
        let seen = Context::open(bytes, scope, key).unwrap_or_default();
        Self(seen.without(&seen.without_actors(&[MARKERS].into())))
    }

    /// Returns true if the encoded context may have markers. Cheaper than [`decode`](Self::decode).
    pub fn may_be_in(bytes: &[u8]) -> bool {
        may_have_incarnation(bytes, MARKERS.incarnation)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn insert(&mut self, hash: u64) {
        self.0.insert(Self::dot(hash));
    }

    pub(crate) fn contains(&self, hash: u64) -> bool {
        self.0.contains(&Self::dot(hash))
    }

    fn dot(hash: u64) -> Dot {
        Dot {
            actor: MARKERS,
            counter: hash % COUNTER_MAX + 1,
        }
    }
}

/// The versions of one key that a client has seen.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Context {
    /// The writes that the client's next put or delete supersedes.
    pub seen: Seen,
}

/// The IDs that a cluster's contexts are bound to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ContextScope {
    /// The ID in new contexts. All regions of a database use that of its first cluster.
    pub database: ClusterId,
    /// The ID in the contexts that the cluster issued before it joined the database, which stay valid.
    pub cluster: ClusterId,
}

impl From<ClusterId> for ContextScope {
    fn from(cluster: ClusterId) -> Self {
        let database = cluster;
        Self { database, cluster }
    }
}

/// The reason why a client's causal context is invalid for this key. The request is rejected without any
/// effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ContextError {
    /// The bytes are not a valid encoded context.
    #[error("the context is damaged ({0}); pass it back exactly as a get or put of this key returned it")]
    Damaged(#[from] DecodeError),
    /// The context was issued by another cluster.
    #[error("the context comes from another cluster; get the key from this cluster first")]
    ForeignCluster,
    /// The context was issued for another key.
    #[error("the context belongs to another key; pass the one that a get or put of this key returned")]
    ForeignKey,
    /// The context is longer than [`CONTEXT_BYTES_MAX`].
    #[error(
        "the context has {0} bytes and the limit is {max}; get the key again for a shorter context",
        max = CONTEXT_BYTES_MAX
    )]
    TooLong(usize),
}

impl Context {
    /// Returns true if the encoded context may cover a conditional write. Never false if it covers one.
    pub fn may_cover_conditional_write(bytes: &[u8]) -> bool {
        may_have_incarnation(bytes, super::CONDITIONAL_INCARNATION)
    }

    /// Returns the context for the reply to a put or delete: the request's context plus the new dot, and
    /// nothing more. A client must not be able to overwrite a sibling that it has not seen.
    #[must_use]
    pub fn for_reply(request: &Seen, dot: Dot) -> Self {
        let mut seen = request.clone();
        seen.insert(dot);
        Self { seen }
    }

    /// Encodes the context for the client, bound to `scope` and `key`.
    ///
    /// The result can exceed [`CONTEXT_BYTES_MAX`] after thousands of puts by several clients that never
    /// read. Such a context is rejected when it is passed back, with an error that advises reading the key.
    pub fn encode(&self, scope: impl Into<ContextScope>, key: KeyHash) -> Bytes {
        // Nodes of older releases store reserved dots in the record. They must not leak into a reader's context.
        if has_reserved_dots(&self.seen) {
            return Self::seal(&without_reserved_dots(&self.seen), scope, key);
        }
        Self::seal(&self.seen, scope, key)
    }

    /// Encodes the context of a get with a sloppy quorum.
    pub fn encode_marked(
        &self,
        markers: &WriteMarkers,
        scope: impl Into<ContextScope>,
        key: KeyHash,
    ) -> Bytes {
        let mut seen = without_reserved_dots(&self.seen);
        seen.union(&markers.0);
        Self::seal(&seen, scope, key)
    }

    /// Encodes the context of a read that found no value, or of a delete. A conditional write with this
    /// context may create the key; with any other non-empty context it needs a live value.
    pub fn encode_absent(&self, scope: impl Into<ContextScope>, key: KeyHash) -> Bytes {
        let mut seen = self.seen.clone();
        seen.insert(ABSENT);
        Self::seal(&seen, scope, key)
    }

    /// Returns true if `bytes` came from [`encode_absent`](Self::encode_absent) for this cluster and key.
    pub fn is_absent(bytes: &Bytes, scope: impl Into<ContextScope>, key: KeyHash) -> bool {
        Self::open(bytes, scope, key).is_ok_and(|seen| seen.contains(&ABSENT))
    }

    fn seal(seen: &Seen, scope: impl Into<ContextScope>, key: KeyHash) -> Bytes {
        let mut out = Vec::with_capacity(HEADER_BYTES + 16);
        seal_frame(&mut out, FORMAT_VERSION, |out| {
            out.extend_from_slice(&scope.into().database.0);
            out.extend_from_slice(&key.0.to_be_bytes());
            put_seen(out, seen);
        });
        out.into()
    }

    /// Decodes a context that a client passed for `key` in `scope`.
    ///
    /// # Errors
    /// If the context is corrupt or too long, or was issued for another key or cluster.
    pub fn decode(bytes: &Bytes, scope: impl Into<ContextScope>, key: KeyHash) -> Result<Self, ContextError> {
        let seen = Self::open(bytes, scope, key)?;
        let seen = if has_reserved_dots(&seen) {
            without_reserved_dots(&seen)
        } else {
            seen
        };
        Ok(Self { seen })
    }

    fn open(bytes: &Bytes, scope: impl Into<ContextScope>, key: KeyHash) -> Result<Seen, ContextError> {
        if bytes.len() > CONTEXT_BYTES_MAX {
            return Err(ContextError::TooLong(bytes.len()));
        }
        let body = open_frame(bytes.clone(), FORMAT_VERSION)?;
        let mut reader = Reader::new(body);
        let (issuer, scope) = (ClusterId(reader.array()?), scope.into());
        if issuer != scope.database && issuer != scope.cluster {
            return Err(ContextError::ForeignCluster);
        }
        if reader.fixed_u64()? != key.0 {
            return Err(ContextError::ForeignKey);
        }
        let seen = read_seen(&mut reader)?;
        reader.finish()?;
        Ok(seen)
    }
}

fn has_reserved_dots(seen: &Seen) -> bool {
    seen.contains(&ABSENT) || seen.counter_max(MARKERS) > 0
}

fn without_reserved_dots(seen: &Seen) -> Seen {
    seen.without_actors(&[ABSENT.actor, MARKERS].into())
}
