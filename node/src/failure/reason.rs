//! The reasons of failures, with their names and gRPC codes.

use dynamo_core::crdt::{OperationError, TypedUpdateError};
use tonic::Code;

use crate::limit::Limit;

/// The machine-readable cause of a failure. Each reason maps to one gRPC code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// NOT_FOUND: the key has no live value.
    KeyNotFound,
    /// INVALID_ARGUMENT: a request field is out of range.
    InvalidArgument,
    /// INVALID_ARGUMENT: the context is corrupt, belongs to another key or cluster, or is too old for a removal.
    InvalidContext,
    /// INVALID_ARGUMENT: a delete, or a removal from a CRDT, lacks the causal context of a previous get.
    ContextRequired,
    /// INVALID_ARGUMENT: the request exceeds this node's message size limit.
    RequestTooLarge,
    /// INVALID_ARGUMENT: the value exceeds this node's value size limit. Released clients rely on this gRPC
    /// code to recognize that a retry cannot succeed.
    PutTooLarge,
    /// INVALID_ARGUMENT: the write does not match the bucket's data type, such as a put to a bucket of
    /// counters.
    WrongKind,
    /// UNAVAILABLE: too few replicas were reachable or responded.
    QuorumNotMet,
    /// DEADLINE_EXCEEDED: a read did not finish before its deadline.
    ReadTimedOut,
    /// DEADLINE_EXCEEDED: the attached outcome reports whether the write may have been applied.
    WriteTimedOut,
    /// DEADLINE_EXCEEDED: this node stalled past the deadline, and the outcome of the request is unknown.
    DeadlineExceeded,
    /// UNAVAILABLE: a retry is older than the receipts that would show whether an earlier attempt was applied.
    /// Read the key to find out.
    OutcomeUnknown,
    /// RESOURCE_EXHAUSTED: the put would add a sibling to a key that has too many.
    TooManySiblings,
    /// RESOURCE_EXHAUSTED: this node has too many requests in flight, or the bucket exceeds its rate limit;
    /// another node may have capacity.
    Overloaded,
    /// RESOURCE_EXHAUSTED: this node's disk is nearly full; other nodes may have free space.
    DiskFull,
    /// RESOURCE_EXHAUSTED, between nodes: the storage budget for hints is exhausted.
    HintDeclined,
    /// UNAVAILABLE: this node is unassigned, joining or draining, or its clock is unconfirmed; the client
    /// should try another node.
    NotReady,
    /// FAILED_PRECONDITION: the message belongs to another cluster.
    ForeignCluster,
    /// FAILED_PRECONDITION: the message is addressed to another member.
    WrongRecipient,
    /// FAILED_PRECONDITION: the node that sent a request is not a member of the ring.
    NotAMember,
    /// FAILED_PRECONDITION: two nodes use the same member ID, and the request involves the node that runs on
    /// a copy of the other node's data, or that tries to join.
    DuplicateMemberId,
    /// FAILED_PRECONDITION: the two nodes have no protocol version in common.
    UnsupportedProtocol,
    /// ALREADY_EXISTS: this node, a listed member or a seed belongs to another cluster, or this node was bootstrapped
    /// with a different initial ring.
    AlreadyBootstrapped,
    /// FAILED_PRECONDITION: this node cannot take the requested identity in a cluster, because it already has
    /// a different one.
    AlreadyAssigned,
    /// FAILED_PRECONDITION: this node has no ring yet.
    NoRing,
    /// FAILED_PRECONDITION, between nodes: the sender uses a retired ring. The sender updates its ring and
    /// retries.
    StaleRing,
    /// FAILED_PRECONDITION: the planned ring change is out of date, or this node cannot propose it now.
    StalePlan,
    /// FAILED_PRECONDITION: the client may not read this bucket's replicas directly, because the key holds
    /// a CRDT, or the bucket's N or W is changing. A node must coordinate the read.
    NodesOnly,
    /// FAILED_PRECONDITION: a member runs an older release, or its release is unknown.
    OlderRelease,
    /// UNAVAILABLE: the request requires a newer bucket policy than this node can fetch; another node may
    /// have it.
    StaleBucket,
    /// ABORTED: the bucket's policy was changed concurrently.
    BucketChanged,
    /// FAILED_PRECONDITION: `EnsureBucket` found the bucket in use with a different conflict rule.
    OtherPolicy,
    /// FAILED_PRECONDITION: the bucket still has keys, so deleting its policy requires `force`.
    BucketNotEmpty,
    /// FAILED_PRECONDITION: the bucket has reached its storage quota, and accepts only reads and deletes.
    QuotaExceeded,
    /// RESOURCE_EXHAUSTED: a value exceeds the client's reply size limit.
    ValueTooLarge,
    /// RESOURCE_EXHAUSTED: this key does not fit in the batch reply; the client should request it again.
    ReplyFull,
    /// UNAVAILABLE: this node has ended the watch; the client should open a new watch.
    WatchAgain,
    /// RESOURCE_EXHAUSTED: the keys and values under the prefix exceed the node's memory limit for watches.
    WatchTooLarge,
    /// FAILED_PRECONDITION: the cluster rejects plaintext requests.
    TlsRequired,
    /// UNAUTHENTICATED: the caller is anonymous, and the operation is not allowed for anonymous callers.
    NoIdentity,
    /// UNAUTHENTICATED: the token has expired, or was not issued for this cluster.
    InvalidToken,
    /// PERMISSION_DENIED: no grant allows the operation.
    NotGranted,
    /// INTERNAL: the store failed.
    Storage,
    /// DATA_LOSS: the local copy failed its checksum.
    CorruptRecord,
    /// INTERNAL: the failure has no known reason. A peer's failure keeps the peer's code.
    Unknown,
}

impl Reason {
    const ALL: [Self; 45] = [
        Self::KeyNotFound,
        Self::InvalidArgument,
        Self::InvalidContext,
        Self::ContextRequired,
        Self::RequestTooLarge,
        Self::PutTooLarge,
        Self::WrongKind,
        Self::QuorumNotMet,
        Self::ReadTimedOut,
        Self::WriteTimedOut,
        Self::DeadlineExceeded,
        Self::OutcomeUnknown,
        Self::TooManySiblings,
        Self::Overloaded,
        Self::DiskFull,
        Self::HintDeclined,
        Self::NotReady,
        Self::ForeignCluster,
        Self::WrongRecipient,
        Self::NotAMember,
        Self::DuplicateMemberId,
        Self::UnsupportedProtocol,
        Self::AlreadyBootstrapped,
        Self::AlreadyAssigned,
        Self::NoRing,
        Self::StaleRing,
        Self::StalePlan,
        Self::NodesOnly,
        Self::OlderRelease,
        Self::StaleBucket,
        Self::BucketChanged,
        Self::OtherPolicy,
        Self::BucketNotEmpty,
        Self::QuotaExceeded,
        Self::ValueTooLarge,
        Self::ReplyFull,
        Self::WatchAgain,
        Self::WatchTooLarge,
        Self::TlsRequired,
        Self::NoIdentity,
        Self::InvalidToken,
        Self::NotGranted,
        Self::Storage,
        Self::CorruptRecord,
        Self::Unknown,
    ];

    /// Returns the gRPC code. A new reason that must not be retried cannot use RESOURCE_EXHAUSTED, because
    /// the released Rust client retries unknown reasons with that code.
    pub(super) fn code(self) -> Code {
        match self {
            Self::KeyNotFound => Code::NotFound,
            Self::InvalidArgument
            | Self::InvalidContext
            | Self::ContextRequired
            | Self::RequestTooLarge
            | Self::PutTooLarge
            | Self::WrongKind => Code::InvalidArgument,
            Self::QuorumNotMet
            | Self::OutcomeUnknown
            | Self::NotReady
            | Self::StaleBucket
            | Self::WatchAgain => Code::Unavailable,
            Self::BucketChanged => Code::Aborted,
            Self::ReadTimedOut | Self::WriteTimedOut | Self::DeadlineExceeded => Code::DeadlineExceeded,
            Self::TooManySiblings
            | Self::Overloaded
            | Self::DiskFull
            | Self::HintDeclined
            | Self::ValueTooLarge
            | Self::WatchTooLarge
            | Self::ReplyFull => Code::ResourceExhausted,
            Self::ForeignCluster
            | Self::WrongRecipient
            | Self::NotAMember
            | Self::DuplicateMemberId
            | Self::UnsupportedProtocol
            | Self::AlreadyAssigned
            | Self::NoRing
            | Self::StaleRing
            | Self::StalePlan
            | Self::NodesOnly
            | Self::OlderRelease
            | Self::OtherPolicy
            | Self::BucketNotEmpty
            | Self::QuotaExceeded
            | Self::TlsRequired => Code::FailedPrecondition,
            Self::NoIdentity | Self::InvalidToken => Code::Unauthenticated,
            Self::NotGranted => Code::PermissionDenied,
            Self::AlreadyBootstrapped => Code::AlreadyExists,
            Self::Storage | Self::Unknown => Code::Internal,
            Self::CorruptRecord => Code::DataLoss,
        }
    }

    /// Parses an error reason's name on the wire. `VALUE_TOO_LARGE`, which two reasons share, gives
    /// `PutTooLarge`. Returns `None` for an unknown name.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.name() == name)
    }

    /// Returns true for a failure of the cluster, as opposed to a missing key or an invalid request.
    pub(crate) fn is_server_error(self) -> bool {
        matches!(
            self,
            Self::QuorumNotMet
                | Self::ReadTimedOut
                | Self::WriteTimedOut
                | Self::DeadlineExceeded
                | Self::OutcomeUnknown
                | Self::Overloaded
                | Self::DiskFull
                | Self::NotReady
                | Self::StaleBucket
                | Self::Storage
                | Self::CorruptRecord
                | Self::Unknown
        )
    }

    /// Returns the limit to count in `dynamo_limit_reached_total` for a failure with this reason, if the
    /// reason identifies one. `Overloaded` and `InvalidArgument` cover several limits, so their callers use
    /// [`Failure::at_limit`](super::Failure::at_limit).
    pub(super) fn limit(self) -> Option<Limit> {
        match self {
            Self::PutTooLarge => Some(Limit::ValueBytes),
            Self::RequestTooLarge => Some(Limit::RequestBytes),
            Self::ValueTooLarge | Self::ReplyFull => Some(Limit::ReplyBytes),
            Self::TooManySiblings => Some(Limit::Siblings),
            Self::DiskFull => Some(Limit::DiskSpace),
            Self::QuotaExceeded => Some(Limit::BucketQuota),
            Self::HintDeclined => Some(Limit::HintBytes),
            Self::WatchTooLarge => Some(Limit::WatchBytes),
            _ => None,
        }
    }

    /// Returns the reason's name on the wire and in metric labels.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::KeyNotFound => "KEY_NOT_FOUND",
            Self::InvalidArgument => "INVALID_ARGUMENT",
            Self::InvalidContext => "INVALID_CONTEXT",
            Self::ContextRequired => "CONTEXT_REQUIRED",
            Self::RequestTooLarge => "REQUEST_TOO_LARGE",
            Self::QuorumNotMet => "QUORUM_NOT_MET",
            Self::ReadTimedOut => "READ_TIMED_OUT",
            Self::WriteTimedOut => "WRITE_TIMED_OUT",
            Self::DeadlineExceeded => "DEADLINE_EXCEEDED",
            Self::OutcomeUnknown => "OUTCOME_UNKNOWN",
            Self::TooManySiblings => "TOO_MANY_SIBLINGS",
            Self::Overloaded => "OVERLOADED",
            Self::DiskFull => "DISK_FULL",
            Self::HintDeclined => "HINT_DECLINED",
            Self::NotReady => "NOT_READY",
            Self::ForeignCluster => "FOREIGN_CLUSTER",
            Self::WrongRecipient => "WRONG_RECIPIENT",
            Self::NotAMember => "NOT_A_MEMBER",
            Self::DuplicateMemberId => "NAMESAKE",
            Self::UnsupportedProtocol => "UNSUPPORTED_PROTOCOL",
            Self::AlreadyBootstrapped => "ALREADY_BOOTSTRAPPED",
            Self::AlreadyAssigned => "ALREADY_ASSIGNED",
            Self::NoRing => "NO_RING",
            Self::StaleRing => "STALE_RING",
            Self::StalePlan => "STALE_PLAN",
            Self::NodesOnly => "NODES_ONLY",
            Self::OlderRelease => "OLDER_RELEASE",
            Self::StaleBucket => "STALE_BUCKET",
            Self::BucketChanged => "BUCKET_CHANGED",
            Self::OtherPolicy => "OTHER_POLICY",
            Self::BucketNotEmpty => "BUCKET_NOT_EMPTY",
            Self::QuotaExceeded => "QUOTA_EXCEEDED",
            Self::PutTooLarge | Self::ValueTooLarge => "VALUE_TOO_LARGE",
            Self::WrongKind => "WRONG_KIND",
            Self::ReplyFull => "REPLY_FULL",
            Self::WatchAgain => "WATCH_AGAIN",
            Self::WatchTooLarge => "WATCH_TOO_LARGE",
            Self::TlsRequired => "TLS_REQUIRED",
            Self::NoIdentity => "NO_IDENTITY",
            Self::InvalidToken => "INVALID_TOKEN",
            Self::NotGranted => "NOT_GRANTED",
            Self::Storage => "STORAGE",
            Self::CorruptRecord => "CORRUPT_RECORD",
            Self::Unknown => "UNKNOWN",
        }
    }
}

impl From<&TypedUpdateError> for Reason {
    fn from(rejection: &TypedUpdateError) -> Self {
        if matches!(rejection, TypedUpdateError::Overflow) {
            Limit::CounterRange.record();
        }
        match rejection {
            TypedUpdateError::Operation(OperationError::WrongType(_)) => Self::WrongKind,
            TypedUpdateError::TooLong { .. } | TypedUpdateError::NeedsCompaction { .. } => Self::PutTooLarge,
            TypedUpdateError::ContextTooOld => Self::InvalidContext,
            TypedUpdateError::ContextMissing => Self::ContextRequired,
            TypedUpdateError::Operation(_) | TypedUpdateError::Overflow => Self::InvalidArgument,
        }
    }
}
