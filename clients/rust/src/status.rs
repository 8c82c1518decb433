//! Parses a gRPC status and its details, and tolerates missing details.

use std::error::Error as _;

use bytes::Bytes;
use dynamo_proto::v1;
use prost::Message as _;
use tonic::{Code, Status, metadata::MetadataMap};
use tonic_types::pb;

use crate::error::Outcome;

/// The error message for a node that lacks a call or a response field. All client libraries use this text.
const NODE_TOO_OLD: &str = "the node is too old for this client and must be upgraded";

/// The failure of one request to one node, from which the client decides whether to retry.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AttemptFailure {
    /// Where the attempt failed: at the node, while connecting, in transit, or by a timeout.
    pub(crate) origin: Origin,
    /// The gRPC status code of the failed attempt.
    pub(crate) code: Code,
    /// The machine-readable error reason, from `ErrorInfo` or the trailer `dynamo-reason`; empty if missing.
    pub(crate) reason: String,
    /// The human-readable description of the failure.
    pub(crate) message: String,
    /// The key's state: the context from a NOT_FOUND detail, or the values that made a conditional write
    /// fail.
    pub(crate) key_state: Option<Box<v1::GetResponse>>,
    /// How far a failed write got, if the node reported it.
    pub(crate) outcome: Option<v1::WriteOutcome>,
}

/// Where a request attempt failed, which determines whether the request may have had an effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The node responded with this error.
    Node,
    /// The connection failed, or one side rejected the other's certificate. The request had no effect.
    Connect,
    /// The connection had been closed, as nodes do periodically. The request was not sent.
    Unsent,
    /// The connection broke, or the response could not be decoded.
    Transport,
    /// The attempt timed out.
    TimedOut,
}

impl AttemptFailure {
    /// Parses the status of a failed call.
    pub(crate) fn from_status(status: &Status) -> Self {
        let origin = origin(status);
        // A TLS error on an established connection does not prove that the request had no effect.
        if origin == Origin::Connect
            && let Some(rejection) = dynamo_tls::find_rejection(status)
        {
            return Self {
                reason: rejection.reason().to_owned(),
                ..Self::local(Origin::Connect, Code::Unauthenticated, rejection.to_string())
            };
        }
        let mut failure = Self {
            origin,
            code: if origin == Origin::Unsent {
                Code::Unavailable
            } else {
                status.code()
            },
            reason: String::new(),
            message: status.message().to_owned(),
            key_state: None,
            outcome: None,
        };
        if origin == Origin::Connect {
            failure.message = root_cause(status);
        }
        failure.read_trailers(status.metadata());
        failure.read_details(status.details());
        if failure.code == Code::Unimplemented {
            let cause = "it does not implement the call, or the address is not a node's client port";
            return Self::node_too_old(cause);
        }
        // Nodes always send a reason. A status without one comes from an intermediary, such as a proxy whose
        // node is gone.
        if failure.origin == Origin::Node && failure.reason.is_empty() {
            failure.origin = match failure.code {
                Code::DeadlineExceeded => Origin::TimedOut,
                Code::Unavailable | Code::Cancelled | Code::Aborted | Code::Unknown | Code::Internal => {
                    Origin::Transport
                }
                _ => Origin::Node,
            };
        }
        failure
    }

    /// Returns the permanent failure of a request that the node's release does not support.
    pub(crate) fn node_too_old(cause: &str) -> Self {
        Self {
            reason: "OLDER_RELEASE".to_owned(),
            ..Self::local(
                Origin::Node,
                Code::Unimplemented,
                format!("{NODE_TOO_OLD}: {cause}"),
            )
        }
    }

    /// Returns the failure of a conditional write whose condition did not hold for `key_state`.
    pub(crate) fn conflict(key_state: v1::GetResponse) -> Self {
        let message = "the conditional write conflicts with the current value".to_owned();
        Self {
            reason: "CONFLICT".to_owned(),
            key_state: Some(Box::new(key_state)),
            ..Self::local(Origin::Node, Code::AlreadyExists, message)
        }
    }

    /// Parses an error inside a batch response or on a stream.
    pub(crate) fn from_error(error: v1::Error) -> Self {
        Self {
            origin: Origin::Node,
            code: Code::from_i32(error.code),
            reason: error.reason,
            message: error.message,
            key_state: error.not_found.map(absent),
            outcome: error.outcome,
        }
    }

    /// Returns the failure of an attempt that timed out.
    pub(crate) fn timed_out(message: String) -> Self {
        Self::local(Origin::TimedOut, Code::DeadlineExceeded, message)
    }

    /// Returns a failure that the client detected itself.
    pub(crate) fn local(origin: Origin, code: Code, message: String) -> Self {
        Self {
            origin,
            code,
            reason: String::new(),
            message,
            key_state: None,
            outcome: None,
        }
    }

    /// Returns true if the responder is not serving as the intended member: it is joining or stopping, or
    /// another node has taken over the address.
    pub(crate) fn is_wrong_node(&self) -> bool {
        self.origin == Origin::Node
            && ["NOT_READY", "FOREIGN_CLUSTER", "WRONG_RECIPIENT"].contains(&self.reason.as_str())
    }

    pub(crate) fn is_foreign_cluster(&self) -> bool {
        self.reason == "FOREIGN_CLUSTER"
    }

    pub(crate) fn is_conflict(&self) -> bool {
        self.code == Code::AlreadyExists && self.key_state.is_some()
    }

    pub(crate) fn is_overloaded(&self) -> bool {
        self.reason == "OVERLOADED"
    }

    /// Returns true if one side rejected the other's certificate.
    pub(crate) fn is_certificate_rejection(&self) -> bool {
        self.origin == Origin::Connect && self.code == Code::Unauthenticated
    }

    /// Returns whether this failed attempt left a write unapplied, partly applied or in an unknown state.
    pub(crate) fn write_outcome(&self) -> Outcome {
        if let Some(outcome) = &self.outcome {
            return match outcome.state() {
                v1::write_outcome::State::NotApplied => Outcome::NotApplied,
                v1::write_outcome::State::Partial | v1::write_outcome::State::Applied => Outcome::Partial {
                    acks: outcome.acks,
                    primaries: outcome.primaries,
                    durable: outcome.durable,
                },
                v1::write_outcome::State::Unknown | v1::write_outcome::State::Unspecified => Outcome::Unknown,
            };
        }
        let is_not_applied = match self.origin {
            Origin::Connect | Origin::Unsent => true,
            Origin::Transport | Origin::TimedOut => false,
            Origin::Node => self.is_wrong_node() || is_rejected_before_write(self.code),
        };
        if is_not_applied {
            Outcome::NotApplied
        } else {
            Outcome::Unknown
        }
    }

    /// Reads the trailers, a less detailed fallback for status details that a proxy may have dropped.
    fn read_trailers(&mut self, trailers: &MetadataMap) {
        use v1::write_outcome::State;
        let text = |name| trailers.get(name).and_then(|value| value.to_str().ok());
        text("dynamo-reason")
            .unwrap_or_default()
            .clone_into(&mut self.reason);
        self.outcome = text("dynamo-outcome").map(|outcome| v1::WriteOutcome {
            state: match outcome {
                "not_applied" => State::NotApplied,
                "partial" | "applied" => State::Partial,
                _ => State::Unknown,
            }
            .into(),
            ..v1::WriteOutcome::default()
        });
    }

    fn read_details(&mut self, details: &[u8]) {
        let Ok(status) = pb::Status::decode(details) else {
            return;
        };
        for any in status.details {
            let name = any.type_url.rsplit('/').next().unwrap_or_default();
            let value = Bytes::from(any.value);
            match name {
                "google.rpc.ErrorInfo" => {
                    if let Ok(info) = pb::ErrorInfo::decode(value) {
                        self.reason = info.reason;
                    }
                }
                "dynamo.v1.NotFound" => {
                    self.key_state = v1::NotFound::decode(value).ok().map(absent);
                }
                "dynamo.v1.WriteOutcome" => self.outcome = v1::WriteOutcome::decode(value).ok(),
                _ => {}
            }
        }
    }
}

fn absent(not_found: v1::NotFound) -> Box<v1::GetResponse> {
    Box::new(v1::GetResponse {
        context: not_found.context,
        ..v1::GetResponse::default()
    })
}

/// Returns true for the codes that a node returns before it sends or stores anything.
fn is_rejected_before_write(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::ResourceExhausted
            | Code::Unimplemented
    )
}

/// Determines where a failed call's status came from. A status that tonic derived from a transport error has
/// an error source; a status from a node has none.
fn origin(status: &Status) -> Origin {
    let mut source = status.source();
    if source.is_none() {
        // A stream that ended without trailers is also a transport failure.
        let is_truncated = status.code() == Code::Unknown && status.message().starts_with("protocol error");
        return if is_truncated {
            Origin::Transport
        } else {
            Origin::Node
        };
    }
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return Origin::Connect;
        }
        // For an HTTP/2 client, hyper reports cancellation only for requests that it never started
        // (`new_canceled` in its `client/dispatch.rs`).
        if error
            .downcast_ref::<hyper::Error>()
            .is_some_and(hyper::Error::is_canceled)
        {
            return Origin::Unsent;
        }
        if error.is::<tonic::TimeoutExpired>() {
            return Origin::TimedOut;
        }
        source = error.source();
    }
    Origin::Transport
}

/// Returns the root cause, such as "Connection refused", which tonic hides behind "transport error".
fn root_cause(status: &Status) -> String {
    let mut message = status.message().to_owned();
    let mut source = status.source();
    while let Some(error) = source {
        message = error.to_string();
        source = error.source();
    }
    message
}

impl From<Status> for AttemptFailure {
    fn from(status: Status) -> Self {
        Self::from_status(&status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn any(name: &str, message: &impl prost::Message) -> prost_types::Any {
        prost_types::Any {
            type_url: format!("type.googleapis.com/{name}"),
            value: message.encode_to_vec(),
        }
    }

    fn status(code: Code, details: Vec<prost_types::Any>) -> Status {
        let rich = pb::Status {
            code: code as i32,
            message: "m".to_owned(),
            details,
        };
        Status::with_details(code, "m", rich.encode_to_vec().into())
    }

    #[test]
    fn details_are_read() {
        let info = pb::ErrorInfo {
            reason: "QUORUM_NOT_MET".to_owned(),
            ..Default::default()
        };
        let outcome = v1::WriteOutcome {
            state: 2,
            acks: 1,
            primaries: 1,
            durable: 0,
            ..Default::default()
        };
        let unknown = prost_types::Any {
            type_url: "x/y.Z".to_owned(),
            value: vec![0xff; 3],
        };
        let details = vec![
            unknown,
            any("google.rpc.ErrorInfo", &info),
            any("dynamo.v1.WriteOutcome", &outcome),
        ];
        let failure = AttemptFailure::from_status(&status(Code::Unavailable, details));
        assert_eq!(failure.reason, "QUORUM_NOT_MET");
        assert_eq!(
            failure.write_outcome(),
            Outcome::Partial {
                acks: 1,
                primaries: 1,
                durable: 0
            }
        );
        assert_eq!(failure.origin, Origin::Node);
    }

    #[test]
    fn missing_or_corrupt_details_are_tolerated_without_guessing_an_outcome() {
        for details in [Bytes::new(), Bytes::from_static(&[0xff, 0xff, 0x01])] {
            let failure = AttemptFailure::from_status(&Status::with_details(Code::Unavailable, "m", details));
            assert_eq!((failure.reason.as_str(), failure.outcome), ("", None));
            assert_eq!(
                AttemptFailure::from_status(&Status::unavailable("m")).write_outcome(),
                Outcome::Unknown
            );
        }
        let rejected = AttemptFailure::from_status(&Status::invalid_argument("m"));
        assert_eq!(rejected.write_outcome(), Outcome::NotApplied);
    }

    #[test]
    fn tls_error_means_not_applied_only_during_the_handshake() {
        use dynamo_tls::rustls::{Error, InvalidMessage};
        let garbled = || std::io::Error::other(Error::InvalidMessage(InvalidMessage::InvalidContentType));
        let later = AttemptFailure::from_status(&Status::from_error(Box::new(garbled())));
        assert_eq!(
            (later.origin, later.write_outcome()),
            (Origin::Transport, Outcome::Unknown)
        );
        let connecting = tonic::ConnectError(Box::new(garbled()));
        let connecting = AttemptFailure::from_status(&Status::from_error(Box::new(connecting)));
        assert_eq!(
            (connecting.reason.as_str(), connecting.write_outcome()),
            ("NO_TLS", Outcome::NotApplied)
        );
    }
}
