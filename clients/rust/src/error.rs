//! Errors, and the outcome of failed writes.

use crate::types::{Context, Found};

/// The reason why an operation failed. The client has already retried as far as the deadline allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The key has no live value. Pass the context to the next put of the key, so that it supersedes the
    /// tombstones.
    #[error("the key is not found")]
    NotFound {
        /// The causal context for the next put. It covers the key's tombstones; empty if the key never
        /// existed.
        context: Context,
    },
    /// The condition of a conditional write failed. Nothing was written, unless [`Error::outcome`] reports
    /// that an earlier attempt, whose response was lost, may have been applied.
    #[error("{} ({})", found.detail.message, found.outcome)]
    Conflict {
        /// The key's current state. If it has no value, the key was deleted after the write's context was
        /// read.
        found: Box<CurrentState>,
    },
    /// The request can never succeed, for example because of a corrupt context, an overlong key, a zero TTL
    /// or an impossible quorum.
    #[error("the request is invalid: {detail}")]
    InvalidArgument {
        /// The description of the invalid argument, from the node or from the client's own validation.
        detail: Box<Detail>,
    },
    /// No node could serve the request, or too few replicas responded. The code `Unauthenticated` means that
    /// the nodes reject this client's certificate, or that it rejects theirs; that needs a configuration
    /// change.
    #[error("{what} ({outcome}): {detail}", what = unavailable(detail))]
    Unavailable {
        /// Whether the failed write may have been applied. Always `NotApplied` for a read.
        outcome: Outcome,
        /// The failure of the operation's last attempt.
        detail: Box<Detail>,
    },
    /// The operation did not succeed within its deadline, including retries. A write may still have been
    /// applied.
    #[error("the deadline passed ({outcome}): {detail}")]
    DeadlineExceeded {
        /// Whether the failed write may have been applied. Always `NotApplied` for a read.
        outcome: Outcome,
        /// The failure of the operation's last attempt.
        detail: Box<Detail>,
    },
    /// A limit was reached: the key has too many siblings, a node is overloaded, or a response is too large.
    #[error("a limit is reached ({outcome}): {detail}")]
    ResourceExhausted {
        /// Whether the failed write may have been applied. Always `NotApplied` for a read.
        outcome: Outcome,
        /// The failure that reported the limit, with its reason and node.
        detail: Box<Detail>,
    },
    /// The request was rejected or failed for another reason, which the gRPC code identifies. The reason
    /// `OLDER_RELEASE` means that the node is too old for this client.
    #[error("the request was refused with {code:?} ({outcome}): {detail}", code = detail.code)]
    Refused {
        /// Whether the failed write may have been applied. Always `NotApplied` for a read.
        outcome: Outcome,
        /// The failure that ended the operation, with its gRPC code, reason and node.
        detail: Box<Detail>,
    },
    /// The client's configuration is invalid.
    #[error("the client's configuration is invalid: {0}")]
    Configuration(String),
}

/// The state of a key that made a conditional write fail. Dereferences to the [`Found`] that a get would have
/// returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CurrentState {
    /// The context with which the next attempt replaces the current values.
    pub context: Context,
    found: Found,
    /// Some siblings did not fit into the response, and the context does not cover them.
    pub(crate) is_truncated: bool,
    outcome: Outcome,
    pub(crate) detail: Detail,
}

/// The released name of [`CurrentState`].
pub type There = CurrentState;

/// The outcome of a failed write. Reads always have [`Outcome::NotApplied`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// No node has stored the write, so a retry is safe.
    NotApplied,
    /// The write may have been applied. Retry it with the same op id, or read the key.
    Unknown,
    /// Some nodes may have stored the write. Until it is repaired, one read may return it and the next may
    /// not.
    Partial {
        /// The number of nodes that acknowledged the write.
        acks: u32,
        /// The number of acknowledgements that came from the key's primaries instead of fallback nodes.
        primaries: u32,
        /// The number of acknowledging nodes that have synced the write to disk.
        durable: u32,
    },
}

/// The last failure behind an [`Error`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Detail {
    /// The gRPC status code of the failure.
    pub code: tonic::Code,
    /// The machine-readable reason, such as `QUORUM_NOT_MET`. Empty if no node reported one.
    pub reason: String,
    /// The human-readable description of the failure.
    pub message: String,
    /// The address of the node that the failure came from. Empty if no request was sent.
    pub node: String,
    /// The number of requests that the operation sent, including retries.
    pub attempts: u32,
}

impl Error {
    /// Returns the outcome of the write; [`Outcome::NotApplied`] for errors that occur before anything is
    /// stored.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Unavailable { outcome, .. }
            | Self::DeadlineExceeded { outcome, .. }
            | Self::ResourceExhausted { outcome, .. }
            | Self::Refused { outcome, .. } => *outcome,
            Self::Conflict { found } => found.outcome,
            Self::NotFound { .. } | Self::InvalidArgument { .. } | Self::Configuration(_) => {
                Outcome::NotApplied
            }
        }
    }

    /// Raises the outcome to at least `Unknown`, for a call in which an earlier request has written.
    pub(crate) fn after_write(mut self) -> Self {
        match self {
            Self::Unavailable { ref mut outcome, .. }
            | Self::DeadlineExceeded { ref mut outcome, .. }
            | Self::ResourceExhausted { ref mut outcome, .. }
            | Self::Refused { ref mut outcome, .. } => *outcome = Outcome::Unknown.max(*outcome),
            Self::InvalidArgument { detail } => {
                let outcome = Outcome::Unknown;
                return Self::Refused { outcome, detail };
            }
            Self::NotFound { .. } | Self::Conflict { .. } | Self::Configuration(_) => {}
        }
        self
    }

    /// Adds the key to the message, for calls that take several keys.
    pub(crate) fn with_key(mut self, key: &[u8]) -> Self {
        if let Self::InvalidArgument { detail }
        | Self::Unavailable { detail, .. }
        | Self::DeadlineExceeded { detail, .. }
        | Self::ResourceExhausted { detail, .. }
        | Self::Refused { detail, .. } = &mut self
        {
            detail.message = format!("key {:?}: {}", String::from_utf8_lossy(key), detail.message);
        }
        self
    }

    /// Returns the details of the last failure, if this kind of error has any.
    pub fn detail(&self) -> Option<&Detail> {
        match self {
            Self::InvalidArgument { detail }
            | Self::Unavailable { detail, .. }
            | Self::DeadlineExceeded { detail, .. }
            | Self::ResourceExhausted { detail, .. }
            | Self::Refused { detail, .. } => Some(detail),
            Self::Conflict { found } => Some(&found.detail),
            Self::NotFound { .. } | Self::Configuration(_) => None,
        }
    }

    /// Returns the machine-readable reason, or an empty string.
    pub fn reason(&self) -> &str {
        match self {
            Self::NotFound { .. } => "KEY_NOT_FOUND",
            other => other.detail().map_or("", |detail| detail.reason.as_str()),
        }
    }

    /// Returns true if the key has no live value.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::NotFound { .. })
    }
}

impl CurrentState {
    pub(crate) fn new(found: Found, outcome: Outcome, detail: Detail) -> Self {
        Self {
            context: found.context.clone(),
            found,
            is_truncated: false,
            outcome,
            detail,
        }
    }
}

impl std::ops::Deref for CurrentState {
    type Target = Found;

    fn deref(&self) -> &Found {
        &self.found
    }
}

fn unavailable(detail: &Detail) -> &'static str {
    if detail.code == tonic::Code::Unauthenticated {
        "the TLS connection was rejected"
    } else {
        "the cluster is unavailable for this key"
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotApplied => f.write_str("nothing was applied"),
            Self::Unknown => f.write_str("a write may have been applied"),
            Self::Partial {
                acks,
                primaries,
                durable,
            } => {
                write!(
                    f,
                    "partly applied: {acks} acks, {primaries} of them primaries, {durable} durable"
                )
            }
        }
    }
}

impl std::fmt::Display for Detail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)?;
        if !self.reason.is_empty() {
            write!(f, " [{}]", self.reason)?;
        }
        match self.attempts {
            0 => Ok(()),
            1 => write!(f, "; node {}", self.node),
            attempts => write!(f, "; {attempts} attempts, the last at {}", self.node),
        }
    }
}
