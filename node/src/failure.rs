//! The error type of requests. Only the API layer [converts](wire) it to a gRPC status. Messages contain the
//! key's hash, never the key or its value.

mod reason;
mod wire;

use dynamo_core::{coordinator::WriteState, health::Condition, retry::Attempt};
use dynamo_proto::v1;
use dynamo_storage::writer::WriteError;
use tonic::Code;

pub(crate) use self::{
    reason::Reason,
    wire::{reason_label, reason_name, reason_of, state_name},
};
use crate::limit::Limit;

/// A failed request, as reported to the client.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) reason: Reason,
    pub(crate) message: String,
    /// Whether the write took effect. `None` for a read, and for a write if nothing is known about it.
    pub(crate) state: Option<WriteState>,
    /// The acknowledgements of a write that missed its quorum. `state` overrides the state in this message.
    acks: Option<Box<v1::WriteOutcome>>,
    /// True for a write without an op ID, whose retries cannot be deduplicated.
    pub(crate) lacks_op_id: bool,
    /// True if a conditional operation would miss its quorum at every other coordinator too.
    pub(crate) is_final: bool,
    /// The node's condition that has caused a `NOT_READY` failure, if the node still works as a replica.
    pub(crate) condition: Option<Condition>,
    /// The details of a get that found no value, such as its causal context. Boxed, so that results stay
    /// small.
    pub(crate) not_found: Option<Box<v1::NotFound>>,
    /// The gRPC code and the name that stand for [`Reason::Unknown`] on the wire. A newer peer's reason
    /// therefore reaches the client unchanged.
    unknown_reason: Option<Box<(Code, String)>>,
}

impl Failure {
    /// Creates a failure. If the reason [implies a limit](Reason::limit), also increments that limit's
    /// counter in the metrics.
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        if let Some(limit) = reason.limit() {
            limit.record();
        }
        Self::uncounted(reason, message.into())
    }

    fn uncounted(reason: Reason, message: String) -> Self {
        Self {
            reason,
            message,
            state: None,
            acks: None,
            lacks_op_id: false,
            is_final: false,
            condition: None,
            not_found: None,
            unknown_reason: None,
        }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(Reason::InvalidArgument, message)
    }

    /// Creates the failure of a bug, such as a task that has panicked. It has no reason on the wire.
    pub(crate) fn internal(message: impl Into<String>) -> Self {
        Self {
            unknown_reason: Some(Box::new((Code::Internal, String::new()))),
            ..Self::new(Reason::Unknown, message)
        }
    }

    /// Increments the metric of the limit that caused this failure, and returns the failure unchanged. Used
    /// where the reason alone does not identify the limit.
    pub(crate) fn at_limit(self, limit: Limit) -> Self {
        limit.record();
        self
    }

    /// Marks the failure as a write that was neither sent to a replica nor stored.
    pub(crate) fn not_applied(self) -> Self {
        self.with_state(WriteState::NotApplied)
    }

    pub(crate) fn with_state(mut self, state: WriteState) -> Self {
        self.state = Some(state);
        self
    }

    pub(crate) fn with_acks(mut self, acks: v1::WriteOutcome) -> Self {
        self.acks = Some(Box::new(acks));
        self
    }

    /// Combines the state of this failed write with the state of its earlier attempts.
    pub(crate) fn after(mut self, earlier: WriteState) -> Self {
        let combined = self.state.map(|state| state.after(earlier));
        if self.state == Some(WriteState::NotApplied) && combined != self.state {
            self.message
                .push_str(" (an earlier attempt may have been applied)");
        }
        self.state = combined;
        self
    }

    /// Accounts for the earlier attempts that the client has reported in its request.
    pub(crate) fn after_client_attempts(self, received: Attempt) -> Self {
        // A full bucket is not a server error, but the earlier attempt may have been the write that filled it.
        let is_valid_request = self.reason.is_server_error() || self.reason == Reason::QuotaExceeded;
        self.after(WriteState::of_earlier_attempts(received, is_valid_request))
    }

    /// Converts the failure of a linearizable get, which runs like a conditional write, to that of a read.
    pub(crate) fn into_read(mut self) -> Self {
        if self.reason == Reason::WriteTimedOut {
            self.reason = Reason::ReadTimedOut;
        }
        self.state = None;
        self
    }
}

/// Returns a NOT_READY failure, for example while the node has no ring or is shutting down. The caller should
/// try another node.
pub(crate) fn not_ready(reason: &str) -> Failure {
    Failure::new(
        Reason::NotReady,
        format!("this node is not ready: {reason}; try another node"),
    )
}

impl From<WriteError> for Failure {
    fn from(error: WriteError) -> Self {
        let reason = match &error {
            WriteError::Overloaded | WriteError::KeyBusy => Reason::Overloaded,
            WriteError::DiskFull { .. } => Reason::DiskFull,
            WriteError::SizeLimitReached => Reason::HintDeclined,
            WriteError::Refused(_) => Reason::TooManySiblings,
            WriteError::TypedRefused(rejection) => Reason::from(rejection),
            WriteError::Stopped => Reason::NotReady,
            WriteError::Read(_) | WriteError::Storage(_) | WriteError::WrongSpace(_) => Reason::Storage,
        };
        Self::new(reason, error.to_string())
    }
}
