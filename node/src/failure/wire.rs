//! Encodes failures as gRPC statuses, and decodes those of peers.
//!
//! `google.rpc.ErrorInfo` carries a [`Reason`]. A failed write adds a `dynamo.v1.WriteOutcome`, and a get
//! that found no value adds a `dynamo.v1.NotFound`. The reason and the outcome are also sent as plain
//! trailers, for clients without the `google.rpc` types.

use bytes::Bytes;
use dynamo_core::{coordinator::WriteState, health::Condition};
use dynamo_proto::v1::{self, write_outcome::State};
use prost::Message;
use tonic::{
    Code, Status,
    metadata::{MetadataMap, MetadataValue},
};
use tonic_types::pb;

use super::{Failure, Reason};

const ERROR_INFO: &str = "google.rpc.ErrorInfo";
const WRITE_OUTCOME: &str = "dynamo.v1.WriteOutcome";
/// The key in `ErrorInfo.metadata` that stands for [`Failure::is_final`]. Only peers receive it.
const FINAL_KEY: &str = "final";
/// The key in the metadata of `ErrorInfo` for [`Failure::condition`].
const CONDITION_KEY: &str = "condition";

/// Returns the name of a write's state in the trailer `dynamo-outcome`, and in the HTTP header of that name.
pub(crate) fn state_name(state: WriteState) -> &'static str {
    match state {
        WriteState::NotApplied => "not_applied",
        WriteState::Unknown => "unknown",
        WriteState::Partial => "partial",
        WriteState::Applied => "applied",
    }
}

impl Failure {
    /// Decodes a status, such as a coordinator's response to a forwarded write. Counts no limit, because the
    /// sender has done so.
    pub(crate) fn from_status(status: &Status) -> Self {
        let info: pb::ErrorInfo = find_detail(status, ERROR_INFO).unwrap_or_default();
        let name = info.reason;
        let reason = match Reason::parse(&name) {
            Some(Reason::PutTooLarge) if status.code() == Reason::ValueTooLarge.code() => {
                Reason::ValueTooLarge
            }
            reason => reason.unwrap_or(Reason::Unknown),
        };
        let acks: Option<v1::WriteOutcome> = find_detail(status, WRITE_OUTCOME);
        Self {
            state: acks.and_then(|acks| match acks.state() {
                State::Unspecified => None,
                State::NotApplied => Some(WriteState::NotApplied),
                State::Unknown => Some(WriteState::Unknown),
                State::Partial => Some(WriteState::Partial),
                State::Applied => Some(WriteState::Applied),
            }),
            acks: acks.map(Box::new),
            is_final: info.metadata.contains_key(FINAL_KEY),
            condition: info
                .metadata
                .get(CONDITION_KEY)
                .and_then(|name| Condition::parse(name)),
            unknown_reason: (reason == Reason::Unknown).then(|| Box::new((status.code(), name))),
            ..Self::uncounted(reason, status.message().to_owned())
        }
    }

    /// Returns the gRPC code of the failure's status.
    pub(crate) fn code(&self) -> Code {
        self.code_and_name().0
    }

    /// Returns the write's state as its status reports it. A status without a reason, such as that of
    /// [`Failure::internal`], has no details and reports no state.
    pub(crate) fn reported_state(&self) -> Option<WriteState> {
        let (_, name) = self.code_and_name();
        self.state.filter(|_| !name.is_empty())
    }

    fn code_and_name(&self) -> (Code, &str) {
        match self.unknown_reason.as_deref() {
            Some((code, name)) => (*code, name),
            None => (self.reason.code(), self.reason.name()),
        }
    }

    fn outcome(&self) -> Option<v1::WriteOutcome> {
        let mut outcome = self.acks.as_deref().copied().unwrap_or_default();
        outcome.set_state(match self.state? {
            WriteState::NotApplied => State::NotApplied,
            WriteState::Unknown => State::Unknown,
            WriteState::Partial => State::Partial,
            WriteState::Applied => State::Applied,
        });
        Some(outcome)
    }

    fn trailers(&self, name: &str) -> MetadataMap {
        let mut trailers = MetadataMap::new();
        if let Ok(name) = name.parse() {
            trailers.insert("dynamo-reason", name);
        }
        if let Some(state) = self.state {
            trailers.insert("dynamo-outcome", MetadataValue::from_static(state_name(state)));
        }
        if self.lacks_op_id && self.state == Some(WriteState::Partial) {
            // Disables the automatic retries of gRPC libraries, which could apply the write again:
            // <https://github.com/grpc/proposal/blob/master/A6-client-retries.md> (pushback).
            trailers.insert("grpc-retry-pushback-ms", MetadataValue::from_static("-1"));
        }
        trailers
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let (code, name) = failure.code_and_name();
        if name.is_empty() {
            return Status::new(code, failure.message);
        }
        let is_final = failure
            .is_final
            .then(|| (FINAL_KEY.to_owned(), "true".to_owned()));
        let condition = failure
            .condition
            .map(|condition| (CONDITION_KEY.to_owned(), condition.name().to_owned()));
        let info = pb::ErrorInfo {
            reason: name.to_owned(),
            domain: "dynamo.rs".to_owned(),
            metadata: is_final.into_iter().chain(condition).collect(),
        };
        let mut details = vec![pack_any(ERROR_INFO, &info)];
        details.extend(failure.outcome().map(|outcome| pack_any(WRITE_OUTCOME, &outcome)));
        let not_found = failure.not_found.as_deref();
        details.extend(not_found.map(|not_found| pack_any("dynamo.v1.NotFound", not_found)));
        let rpc_status = pb::Status {
            code: code.into(),
            message: failure.message.clone(),
            details,
        };
        let (details, trailers) = (Bytes::from(rpc_status.encode_to_vec()), failure.trailers(name));
        Status::with_details_and_metadata(code, failure.message, details, trailers)
    }
}

impl From<Failure> for v1::Error {
    fn from(failure: Failure) -> Self {
        let (code, name) = failure.code_and_name();
        Self {
            code: code.into(),
            reason: name.to_owned(),
            outcome: failure.outcome(),
            message: failure.message,
            not_found: failure.not_found.map(|not_found| *not_found),
        }
    }
}

fn pack_any(name: &str, message: &impl Message) -> prost_types::Any {
    prost_types::Any {
        type_url: format!("type.googleapis.com/{name}"),
        value: message.encode_to_vec(),
    }
}

fn find_detail<M: Message + Default>(status: &Status, name: &str) -> Option<M> {
    let mut details = pb::Status::decode(status.details()).ok()?.details.into_iter();
    let detail = details.find(|detail| detail.type_url.rsplit('/').next() == Some(name))?;
    M::decode(detail.value.as_slice()).ok()
}

/// Returns the reason in the `ErrorInfo` details of a peer's status, if there is one.
pub(crate) fn reason_name(status: &Status) -> Option<String> {
    find_detail(status, ERROR_INFO).map(|info: pb::ErrorInfo| info.reason)
}

/// Returns the reason in a status's details, or `None` if it has none that this release knows.
pub(crate) fn reason_of(status: &Status) -> Option<Reason> {
    Reason::parse(&reason_name(status)?)
}

/// Returns the name of a status's reason for metrics, traces and responses, or `UNKNOWN`.
pub(crate) fn reason_label(status: &Status) -> &'static str {
    reason_of(status).unwrap_or(Reason::Unknown).name()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarding_node_relays_a_status_unchanged() {
        let partial = Failure {
            acks: Some(Box::new(v1::WriteOutcome {
                acks: 1,
                ..v1::WriteOutcome::default()
            })),
            is_final: true,
            ..Failure::new(Reason::QuorumNotMet, "too few").with_state(WriteState::Partial)
        };
        let newer = Failure {
            unknown_reason: Some(Box::new((Code::Aborted, "NEW_REASON".into()))),
            ..Failure::new(Reason::Unknown, "from a newer release").not_applied()
        };
        let too_large = Failure::new(Reason::ValueTooLarge, "large");
        for (failure, code, name, acks) in [
            (
                partial,
                Code::Unavailable,
                Some("QUORUM_NOT_MET"),
                Some((State::Partial, 1)),
            ),
            (
                newer,
                Code::Aborted,
                Some("NEW_REASON"),
                Some((State::NotApplied, 0)),
            ),
            (too_large, Code::ResourceExhausted, Some("VALUE_TOO_LARGE"), None),
            (Failure::internal("panic"), Code::Internal, None, None),
        ] {
            let sent = Status::from(failure);
            let relayed = Status::from(Failure::from_status(&sent));
            assert_eq!(
                (relayed.message(), relayed.details()),
                (sent.message(), sent.details())
            );
            assert_eq!((relayed.code(), reason_name(&relayed).as_deref()), (code, name));
            let trailer = relayed.metadata().get("dynamo-reason");
            assert_eq!(trailer.map(|name| name.to_str().unwrap()), name);
            let outcome = find_detail::<v1::WriteOutcome>(&relayed, WRITE_OUTCOME);
            assert_eq!(outcome.map(|outcome| (outcome.state(), outcome.acks)), acks);
        }
    }
}
