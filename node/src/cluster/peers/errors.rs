//! Classifies failed peer calls for the coordinator and the failure detector.

use dynamo_core::{
    coordinator::{FailureKind, ReplicaFailure, WriteState},
    mutant,
};
use dynamo_mux::MuxError;
use dynamo_proto::peer::Refusal;
use tonic::{Code, Status};

use super::Destination;
use crate::{
    failure::{self, Failure, Reason},
    limit::Limit,
};

/// A failed call to a peer.
#[derive(Debug, Clone)]
pub(crate) struct CallError {
    /// True if the peer may have applied the request.
    pub(crate) sent: bool,
    pub(crate) kind: FailureKind,
    /// True if the peer is alive and `status` is its response.
    pub(crate) responded: bool,
    pub(crate) status: Status,
}

pub(super) fn classify(status: Status, past_handshake: bool) -> CallError {
    match failure::reason_name(&status) {
        Some(reason) => classify_response(Reason::parse(&reason), past_handshake, status),
        None if status.code() == Code::DeadlineExceeded => CallError {
            sent: past_handshake,
            kind: FailureKind::TimedOut,
            responded: false,
            status,
        },
        None => CallError {
            sent: past_handshake && !is_connect_error(&status),
            kind: FailureKind::Unreachable,
            responded: false,
            status,
        },
    }
}

/// Classifies a peer's error response by its reason: whether the request may have been applied, and whether
/// the peer counts as alive. `past_handshake` is false if the handshake itself failed.
fn classify_response(reason: Option<Reason>, past_handshake: bool, status: Status) -> CallError {
    let (sent, kind, responded) = match reason {
        // A coordinator can stop being ready between two rounds of a conditional write.
        Some(Reason::NotReady) if reports_possible_write(&status) => (true, FailureKind::Unreachable, false),
        // A node that cannot write still serves reads, so it must not count as unreachable.
        Some(Reason::NotReady) if Failure::from_status(&status).condition.is_some() => {
            (false, FailureKind::Storage, true)
        }
        // Rejections that precede any processing of the request.
        Some(
            Reason::NotReady
            | Reason::ForeignCluster
            | Reason::WrongRecipient
            | Reason::NotAMember
            | Reason::DuplicateMemberId
            | Reason::UnsupportedProtocol
            | Reason::TlsRequired
            | Reason::NoIdentity,
        ) => (false, FailureKind::Unreachable, false),
        Some(Reason::DiskFull) => (false, FailureKind::DiskFull, true),
        Some(Reason::Overloaded) => (false, FailureKind::Overloaded, true),
        Some(Reason::StaleRing) => (false, FailureKind::StaleEpoch, true),
        Some(Reason::HintDeclined) => (false, FailureKind::Declined, true),
        _ => (past_handshake, FailureKind::Storage, true),
    };
    CallError {
        sent,
        kind,
        responded,
        status,
    }
}

/// Returns true if `status` reports that the forwarded request itself may have stored its write.
fn reports_possible_write(status: &Status) -> bool {
    mutant!("NotReadyMeansNotApplied", return false);
    Failure::from_status(status).state >= Some(WriteState::Partial)
}

/// Classifies a request that got no response on the multiplexed stream.
pub(super) fn classify_mux_error(error: MuxError) -> CallError {
    if matches!(error, MuxError::QueueFull) {
        Limit::PeerQueue.record();
    }
    match error {
        MuxError::QueueFull => CallError {
            sent: false,
            kind: FailureKind::Overloaded,
            responded: false,
            status: Status::resource_exhausted("too many requests are queued for this peer"),
        },
        MuxError::Unsent(status) => classify(status, false),
        MuxError::Sent(status) => classify(status, true),
    }
}

/// Classifies a replica's rejection of a request.
pub(super) fn classify_rejection(rejection: &Refusal) -> CallError {
    classify_response(
        Reason::parse(&rejection.reason),
        true,
        Status::unknown(rejection.message.clone()),
    )
}

/// Returns the error for a response that does not match the request.
pub(super) fn mismatched_response(to: &Destination) -> CallError {
    let message = format!("{} sent a response that does not match the request", to.member);
    classify_response(None, true, Status::internal(message))
}

/// Returns true if the connection could not be established, so the request was never sent.
fn is_connect_error(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// Returns the error message of a failed call, for its trace span.
pub(super) fn error_message<T>(result: &Result<T, CallError>) -> Option<String> {
    let error = result.as_ref().err()?;
    Some(error.status.message().to_owned())
}

impl From<CallError> for ReplicaFailure {
    fn from(error: CallError) -> Self {
        Self {
            sent: error.sent,
            kind: error.kind,
        }
    }
}
