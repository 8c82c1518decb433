//! Argument and result types: contexts, values and options.

use std::{
    fmt,
    hash::{Hash, Hasher},
    str::FromStr,
    time::Duration,
};

use bytes::Bytes;
use dynamo_core::{quorum::ReplicaCount, types};
use dynamo_proto::v1;

use crate::typed::Typed;

/// An idempotency key of 16 random bytes. Retries of a write reuse it, so that nodes can deduplicate them.
///
/// Every replica keeps a receipt of a write for 60 s, or less if its memory budget is exhausted. Within that
/// window, a write with the same op id, key and value is not applied again, whatever its context, even if the
/// key has since been overwritten or deleted. So each distinct write needs its own op id.
pub type OpId = types::OpId;

/// The causal context of a read or write. Pass it to the put or delete that supersedes those versions. Paper:
/// §4.4.
///
/// A context is opaque and bound to its cluster and key. A foreign or corrupt one is rejected with
/// [`Error::InvalidArgument`](crate::Error::InvalidArgument).
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Context {
    bytes: Bytes,
    fencing_token: FencingToken,
}

/// The fencing token of the response that a [`Context`] came from. It is stored in the context because
/// [`Found`], [`Written`] and [`Info`] are exhaustive structs, which cannot gain a field. All tokens compare
/// equal, so that a context still equals its copy from [`Context::from_bytes`].
#[derive(Clone, Copy, Default)]
struct FencingToken(u64);

/// One of the values that a get returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Value {
    /// The bytes that the application wrote as the key's value.
    pub value: Bytes,
    /// When the coordinator accepted the write, in Unix milliseconds by its clock. Informational only.
    pub written_at_ms: u64,
    /// When the value expires, in Unix milliseconds. `None` means never.
    pub expires_at_ms: Option<u64>,
}

/// The result of a read. Several versions are siblings, which the caller must resolve. A get returns at least
/// one value; [`Client::find`](crate::Client::find) and watches may return none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The key's plain (non-CRDT) values. Several values are siblings from concurrent writes.
    pub versions: Vec<Value>,
    /// The merged value, if the key holds a CRDT. `versions` is then empty, unless the bucket's policy has
    /// changed and the key holds values of both kinds.
    pub typed: Option<Typed>,
    /// The causal context of all versions that were read. Pass it to the next write of the key to replace
    /// them.
    pub context: Context,
    /// True if the key was also deleted by a write that was concurrent with one of the returned values.
    pub deleted_concurrently: bool,
    /// Diagnostics on how the read was served, such as its coordinator and quorum.
    pub info: Info,
}

/// A write that its quorum acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// Covers the request's context and the new version. Pass it to this client's next write of the key.
    pub context: Context,
    /// The number of nodes that acknowledged the write.
    pub acks: u32,
    /// The number of acknowledgements that came from the key's primaries instead of fallback nodes.
    pub primaries: u32,
    /// The number of acknowledging nodes that have synced the write to disk.
    pub durable: u32,
    /// The number of distinct zones among the nodes that acknowledged the write.
    pub zones: u32,
    /// Diagnostics on how the write was served, such as its coordinator and quorum.
    pub info: Info,
}

/// Diagnostics on how a request was served: its coordinator, ring epoch and quorum.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Info {
    /// Epoch of the ring that the coordinator used.
    pub ring_epoch: u64,
    /// The coordinating member. Empty if this client coordinated (see [`Coordination`](crate::Coordination)).
    pub coordinator: String,
    /// The number of times that the request was forwarded from one node to another: 0 or 1.
    pub hops: u32,
    /// The number of nodes that counted towards the quorum.
    pub acks: u32,
    /// The number of fallback nodes that counted towards the quorum in place of primaries (sloppy quorum).
    pub fallbacks_counted: u32,
    /// For a get, the primary that responded first. Empty if unknown.
    pub fastest: String,
    /// The quorum in effect: N, r, w, pr, pw, dw, zones.
    pub quorum: [u32; 7],
}

/// A quorum size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replicas {
    /// An exact number: 1..=N for r and w, 0..=N for pr, pw, dw and zones.
    Count(u32),
    /// A quorum of one replica.
    One,
    /// A majority of the key's N replicas.
    Quorum,
    /// All of the key's N replicas.
    All,
}

/// Default quorums of a client. [`ReadOptions`] and [`WriteOptions`] override them field by field; where
/// neither is set, the bucket's setting applies. Listings and watches ignore them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Quorums {
    /// The number of replicas that must respond to a read.
    pub r: Option<Replicas>,
    /// The number of a read's responses that must come from the key's primaries instead of fallback nodes.
    pub pr: Option<Replicas>,
    /// The number of replicas that must acknowledge a write.
    pub w: Option<Replicas>,
    /// The number of a write's acknowledgements that must come from the key's primaries instead of fallback
    /// nodes.
    pub pw: Option<Replicas>,
    /// The number of replicas that must sync a write to disk before it succeeds.
    pub dw: Option<Replicas>,
}

/// The options of one read. Unset quorums default to the client's [`Quorums`], then to the bucket's settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadOptions {
    /// The number of replicas that must respond to the read.
    pub r: Option<Replicas>,
    /// The number of responses that must come from the key's primaries instead of fallback nodes.
    pub pr: Option<Replicas>,
    /// Overrides the client's deadline.
    pub deadline: Option<Duration>,
}

/// The options of one write. Unset quorums default to the client's [`Quorums`], then to the bucket's
/// settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WriteOptions {
    /// The number of replicas that must acknowledge the write, under the cluster's durability mode.
    pub w: Option<Replicas>,
    /// The number of acknowledgements that must come from the key's primaries instead of fallback nodes.
    pub pw: Option<Replicas>,
    /// The number of replicas that must sync the write to disk before it succeeds.
    pub dw: Option<Replicas>,
    /// The number of distinct zones that must acknowledge the write. `All` and `Quorum` refer to N.
    pub zones: Option<Replicas>,
    /// The time to live, in whole milliseconds and at least one; zero is rejected. `None` selects the
    /// bucket's TTL, if it has one. Applies to plain values only; for CRDTs see
    /// [`Update::ttl`](crate::Update::ttl).
    pub ttl: Option<Duration>,
    /// Overrides the client's deadline.
    pub deadline: Option<Duration>,
    /// The idempotency key; random if `None`. Set it to repeat a write whose outcome is unknown. The
    /// coordinator then first searches a majority of the key's primaries for an earlier attempt.
    pub op_id: Option<OpId>,
}

impl Context {
    /// Returns the empty context. A put with it is a blind write, which becomes a sibling of any existing
    /// versions.
    pub fn none() -> Self {
        Self::default()
    }

    /// Restores a context from the result of [`Context::as_bytes`].
    pub fn from_bytes(bytes: impl Into<Bytes>) -> Self {
        Self {
            bytes: bytes.into(),
            fencing_token: FencingToken::default(),
        }
    }

    /// Copies the context of a response. Callers keep contexts, and a slice would retain the receive buffer,
    /// including the responses to other requests.
    pub(crate) fn of_response(bytes: &[u8], info: Option<&v1::ResponseInfo>) -> Self {
        Self {
            bytes: Bytes::copy_from_slice(bytes),
            fencing_token: FencingToken(info.map_or(0, |info| info.fencing_token)),
        }
    }

    /// Returns the opaque bytes, which can be stored or passed on unchanged.
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns true for the empty causal context, with which a write supersedes no versions.
    pub fn is_none(&self) -> bool {
        self.bytes.is_empty()
    }
}

impl Found {
    pub(crate) fn absent(context: Context) -> Self {
        Self {
            context,
            ..v1::GetResponse::default().into()
        }
    }

    /// Returns the key's state after a write. A write's response has neither a timestamp nor the expiry.
    pub(crate) fn from_write(value: Bytes, written: Written) -> Self {
        let version = Value {
            value,
            written_at_ms: 0,
            expires_at_ms: None,
        };
        Self {
            versions: vec![version],
            info: written.info,
            ..Self::absent(written.context)
        }
    }

    /// Returns true if this value was built from a write's response instead of a read, so its expiry is
    /// unknown.
    pub(crate) fn is_from_write(&self) -> bool {
        matches!(
            self.versions.as_slice(),
            [Value {
                written_at_ms: 0,
                expires_at_ms: None,
                ..
            }]
        )
    }

    /// Returns true if the key has no value: it never had one, was deleted, or has expired.
    pub fn is_absent(&self) -> bool {
        self.versions.is_empty() && self.typed.is_none()
    }

    /// Returns when the last plain value expires, in Unix milliseconds; `None` if there is none or one never
    /// expires.
    pub fn expires_at_ms(&self) -> Option<u64> {
        let mut expiries = self.versions.iter().map(|version| version.expires_at_ms);
        expiries
            .try_fold(0, |latest, expiry| Some(expiry?.max(latest)))
            .filter(|latest| *latest > 0)
    }

    /// Returns the [fencing token](Written::fencing_token) of the conditional put that wrote the value, if
    /// this is the result of a linearizable read, of a conditional write or of a conflict. Otherwise 0.
    pub fn fencing_token(&self) -> u64 {
        self.context.fencing_token.0
    }

    /// Returns the plain values without their metadata.
    pub fn values(&self) -> impl Iterator<Item = &Bytes> {
        self.versions.iter().map(|version| &version.value)
    }

    /// Returns the plain value, if there is exactly one.
    pub fn single(&self) -> Option<&Bytes> {
        match self.versions.as_slice() {
            [only] => Some(&only.value),
            _ => None,
        }
    }
}

impl Replicas {
    pub(crate) fn encode(self) -> v1::Replicas {
        use v1::replicas::{Amount, Level};
        let amount = match self {
            Self::Count(count) => Amount::Count(count),
            Self::One => Amount::Level(Level::One.into()),
            Self::Quorum => Amount::Level(Level::Quorum.into()),
            Self::All => Amount::Level(Level::All.into()),
        };
        v1::Replicas { amount: Some(amount) }
    }

    pub(crate) fn count(self) -> ReplicaCount {
        match self {
            Self::Count(count) => ReplicaCount::Count(count),
            Self::One => ReplicaCount::One,
            Self::Quorum => ReplicaCount::Quorum,
            Self::All => ReplicaCount::All,
        }
    }
}

impl Quorums {
    /// Fills the unset fields from `defaults`.
    pub(crate) fn or(self, defaults: Self) -> Self {
        Self {
            r: self.r.or(defaults.r),
            pr: self.pr.or(defaults.pr),
            w: self.w.or(defaults.w),
            pw: self.pw.or(defaults.pw),
            dw: self.dw.or(defaults.dw),
        }
    }
}

impl FromStr for Replicas {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "one" => Ok(Self::One),
            "quorum" => Ok(Self::Quorum),
            "all" => Ok(Self::All),
            _ => text
                .parse()
                .map(Self::Count)
                .map_err(|_| format!("{text:?} is not a number of replicas, 'one', 'quorum' or 'all'")),
        }
    }
}

impl fmt::Display for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(f, "{count}"),
            Self::One => f.write_str("one"),
            Self::Quorum => f.write_str("quorum"),
            Self::All => f.write_str("all"),
        }
    }
}

impl PartialEq for FencingToken {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for FencingToken {}

impl Hash for FencingToken {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Context({} bytes)", self.bytes.len())
    }
}

impl From<v1::GetResponse> for Found {
    fn from(reply: v1::GetResponse) -> Self {
        let versions = reply.versions.into_iter();
        Self {
            versions: versions
                .map(|version| Value {
                    value: version.value,
                    written_at_ms: version.written_at_ms,
                    expires_at_ms: Some(version.expires_at_ms).filter(|ms| *ms > 0),
                })
                .collect(),
            typed: reply.typed.and_then(Typed::decode),
            context: Context::of_response(&reply.context, reply.info.as_ref()),
            deleted_concurrently: reply.deleted_concurrently,
            info: reply.info.unwrap_or_default().into(),
        }
    }
}

impl Written {
    /// Returns the fencing token of a conditional put or delete: a number below 2^48 that is greater than
    /// that of every earlier conditional write of the key. Returns 0 for all other writes, including
    /// conditional CRDT updates.
    pub fn fencing_token(&self) -> u64 {
        self.context.fencing_token.0
    }

    pub(crate) fn new(
        context: &[u8],
        outcome: Option<v1::WriteOutcome>,
        info: Option<v1::ResponseInfo>,
    ) -> Self {
        let outcome = outcome.unwrap_or_default();
        Self {
            context: Context::of_response(context, info.as_ref()),
            acks: outcome.acks,
            primaries: outcome.primaries,
            durable: outcome.durable,
            zones: outcome.zones,
            info: info.unwrap_or_default().into(),
        }
    }
}

impl From<v1::ResponseInfo> for Info {
    fn from(info: v1::ResponseInfo) -> Self {
        let quorum = info.quorum.unwrap_or_default();
        Self {
            ring_epoch: info.ring_epoch,
            coordinator: info.coordinator,
            hops: info.hops,
            acks: info.acks,
            fallbacks_counted: info.fallbacks_counted,
            fastest: info.fastest,
            quorum: [
                quorum.replicas,
                quorum.r,
                quorum.w,
                quorum.pr,
                quorum.pw,
                quorum.dw,
                quorum.zones,
            ],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn context_does_not_retain_the_receive_buffer() {
        let buffer = Bytes::from(vec![7; 4096]);
        let found = Found::from(v1::GetResponse {
            context: buffer.slice(..3),
            ..v1::GetResponse::default()
        });
        assert!(buffer.is_unique());
        assert_eq!(found.context.as_bytes()[..], [7; 3]);
    }

    #[test]
    fn fencing_token_does_not_affect_the_equality_of_contexts() {
        let info = v1::ResponseInfo {
            fencing_token: 7,
            ..v1::ResponseInfo::default()
        };
        let written = Written::new(b"context", None, Some(info));
        assert_eq!(written.fencing_token(), 7);
        let stored = Context::from_bytes(written.context.as_bytes().clone());
        assert!(HashSet::from([stored]).contains(&written.context));
    }
}
