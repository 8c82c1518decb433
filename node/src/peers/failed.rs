//! How calls to peers fail, and what that says about the peer.

use dynamo_core::coordinator::{FailureKind, ReplicaFailure};
use dynamo_lane::Lost;
use dynamo_proto::peer::Refusal;
use tonic::{Code, Status};

use super::Destination;
use crate::{failure, limit::Limit};

/// How a call to a peer failed.
#[derive(Debug, Clone)]
pub(crate) struct CallError {
    /// The peer may have acted on it.
    pub(crate) sent: bool,
    pub(crate) kind: FailureKind,
    /// The peer is alive and this status is its answer.
    pub(crate) answered: bool,
    pub(crate) status: Status,
}

pub(super) fn classify(status: Status, past_handshake: bool) -> CallError {
    match failure::reason_name(&status) {
        Some(reason) => answered(&reason, past_handshake, status),
        None if status.code() == Code::DeadlineExceeded => CallError {
            sent: past_handshake,
            kind: FailureKind::TimedOut,
            answered: false,
            status,
        },
        None => CallError {
            sent: past_handshake && !never_connected(&status),
            kind: FailureKind::Unreachable,
            answered: false,
            status,
        },
    }
}

/// The peer says why it does not do it.
fn answered(reason: &str, past_handshake: bool, status: Status) -> CallError {
    let (sent, kind, answered) = match reason {
        // Refusals before anything was done.
        "NOT_READY"
        | "FOREIGN_CLUSTER"
        | "WRONG_RECIPIENT"
        | "NOT_A_MEMBER"
        | "NAMESAKE"
        | "UNSUPPORTED_PROTOCOL"
        | "TLS_REQUIRED"
        | "NO_IDENTITY" => (false, FailureKind::Unreachable, false),
        "OVERLOADED" | "DISK_FULL" => (false, FailureKind::Overloaded, true),
        "STALE_RING" => (false, FailureKind::StaleEpoch, true),
        "HINT_DECLINED" => (false, FailureKind::Declined, true),
        _ => (past_handshake, FailureKind::Storage, true),
    };
    CallError {
        sent,
        kind,
        answered,
        status,
    }
}

/// The stream gave no answer.
pub(super) fn lost(lost: Lost) -> CallError {
    if matches!(lost, Lost::Full) {
        Limit::PeerQueue.record();
    }
    match lost {
        Lost::Full => CallError {
            sent: false,
            kind: FailureKind::Overloaded,
            answered: false,
            status: Status::resource_exhausted("too many requests wait to be sent to this peer"),
        },
        Lost::Unsent(status) => classify(status, false),
        Lost::Sent(status) => classify(status, true),
    }
}

/// A replica's refusal.
pub(super) fn refused(refusal: &Refusal) -> CallError {
    answered(&refusal.reason, true, Status::unknown(refusal.message.clone()))
}

/// An answer to another question than the one that was asked.
pub(super) fn unfitting(to: &Destination) -> CallError {
    let message = format!("{} answered another question", to.member);
    answered("", true, Status::internal(message))
}

/// No connection could be made, so nothing left this node.
fn never_connected(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// Of a call, for its span.
pub(super) fn why<T>(answer: &Result<T, CallError>) -> Option<String> {
    let failed = answer.as_ref().err()?;
    Some(failed.status.message().to_owned())
}

impl From<CallError> for ReplicaFailure {
    fn from(error: CallError) -> Self {
        Self {
            sent: error.sent,
            kind: error.kind,
        }
    }
}
