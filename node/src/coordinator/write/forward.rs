//! Forwards a write to a node that may coordinate it. [`peer_request`](super::peer_request) is the receiving
//! side.

use std::sync::Arc;

use dynamo_core::{
    coordinator::{Candidates, FailureKind, WriteState},
    mutant,
    retry::Attempt,
    types::{KeyHash, MemberId},
};
use dynamo_proto::peer;

use crate::{
    cluster::ActiveRings,
    coordinator::Arrival,
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::{
        convert,
        write::{ClientWrite, WriteReply},
    },
    replica::LocalReplica,
    telemetry::traces,
};

/// The destination and the timing of a write.
#[derive(Clone, Copy)]
pub(super) struct Route<'a> {
    pub(super) rings: &'a ActiveRings,
    pub(super) candidates: &'a Candidates,
    pub(super) hash: KeyHash,
    /// The coordinator uses at least this version of the bucket's policy.
    pub(super) bucket_version: u64,
    pub(super) arrival: Arrival,
    pub(super) deadline: Deadline,
}

/// Returns true if a coordinator has stored nothing, for a reason that lies with its own disk or connections.
/// Overload does not count, because trying more nodes would add to it.
pub(super) fn may_succeed_elsewhere(failure: &Failure) -> bool {
    let is_about_node = failure.condition.is_some()
        || matches!(
            failure.reason,
            Reason::DiskFull | Reason::Storage | Reason::CorruptRecord | Reason::QuorumNotMet
        );
    is_about_node && matches!(failure.state, Some(WriteState::NotApplied | WriteState::Unknown))
}

/// Forwards an unconditional write to the first candidate that accepts it. Returns `None` if that is this
/// node: a new replica of the key, or a fallback that reaches no primary and stores the write as a hint.
///
/// If this node has already rejected the write, `rejection` is that failure, and this node is skipped.
pub(super) async fn to_coordinator(
    replica: &LocalReplica,
    route: Route<'_>,
    write: &mut ClientWrite,
    mut rejection: Option<Failure>,
) -> Result<Option<WriteReply>, Failure> {
    let Route {
        rings,
        candidates,
        hash,
        bucket_version,
        arrival,
        deadline,
    } = route;
    let is_leaving = |member: &MemberId| {
        mutant!("ForwardedToLeavers", return false);
        rings.is_removal_imminent(member)
    };
    // After a long pause of this node, the write may be older than the receipts.
    if let Ok(Some(op_id)) = convert::op_id(write.op_id())
        && let attempt @ Attempt::Retry { .. } = replica.records.retries.assess(write.attempt())
    {
        write.set_attempt(op_id, attempt);
    }
    let can_coordinate = rejection.is_none();
    for candidate in candidates.coordinators(is_leaving) {
        if candidate.member == *rings.me() {
            if can_coordinate {
                return Ok(None);
            }
            continue;
        }
        let earlier = rejection.as_ref().and_then(|rejection| rejection.state);
        let may_be_retry =
            earlier == Some(WriteState::Unknown) || arrival.is_hedged() || arrival.may_be_overtaken();
        if rejection.is_some() && may_be_retry {
            write.mark_possible_retry();
        }
        let request = write.clone().into_forwarded(bucket_version);
        let result = send(replica, request, None, hash, &candidate.member, deadline).await;
        match result.map_err(|failure| failure.after(earlier.unwrap_or(WriteState::NotApplied))) {
            Ok(Forwarded::Done(response)) => return WriteReply::from_forwarded(*response).map(Some),
            Ok(Forwarded::NotSent) => {}
            Err(failure) if may_succeed_elsewhere(&failure) => rejection = Some(failure),
            Err(failure) => return Err(failure),
        }
    }
    Err(rejection.unwrap_or_else(|| {
        let message = format!(
            "write failed, because no node that may coordinate the key with hash {hash} can be reached; this \
             attempt wrote nothing: try again"
        );
        Failure::new(Reason::QuorumNotMet, message).not_applied()
    }))
}

/// The result of forwarding a write.
pub(in crate::coordinator) enum Forwarded {
    Done(Box<peer::CoordinateResponse>),
    /// The write may be forwarded to another node.
    NotSent,
}

/// Forwards a write to `target`. Fails if the write may have been applied without a response, so that the
/// caller never sends it twice.
pub(in crate::coordinator) async fn send(
    replica: &LocalReplica,
    request: peer::coordinate_request::Request,
    any_value: Option<peer::AnyValue>,
    hash: KeyHash,
    target: &MemberId,
    deadline: Deadline,
) -> Result<Forwarded, Failure> {
    let Some(to) = replica.cluster.membership.destination(target) else {
        return Ok(Forwarded::NotSent);
    };
    replica.metrics.record_forward();
    let remaining = deadline.remaining();
    let request = peer::CoordinateRequest {
        header: Some(to.header()),
        // The coordinator times out slightly earlier, so its response arrives before this node counts the
        // call as failed.
        timeout_ms: remaining.as_millis() as u32,
        request: Some(request),
        any_value,
        traceparent: String::new(),
    };
    // Use a separate task, so that a dead peer is detected even if the client cancels the request.
    let cluster = Arc::clone(&replica.cluster);
    let call = async move { cluster.peers.forward_write(&to, request, remaining).await };
    let call = tokio::spawn(traces::with_trace_context(call));
    let result = call
        .await
        .map_err(|error| Failure::internal(format!("the forwarding task ended early: {error}")))?;
    match result {
        Ok(response) => Ok(Forwarded::Done(Box::new(response))),
        Err(error) if error.kind == FailureKind::StaleEpoch => {
            replica.cluster.wakeups.trigger_gossip();
            Ok(Forwarded::NotSent)
        }
        Err(error) if error.responded => Err(Failure::from_status(&error.status)),
        Err(error) if error.sent => {
            let message = format!(
                "coordinator {target} did not complete the write of the key with hash {hash} ({}); some \
                 replicas may have stored the write: retry with the same op id",
                error.status.message()
            );
            Err(Failure::new(Reason::WriteTimedOut, message).with_state(WriteState::Partial))
        }
        Err(_) => Ok(Forwarded::NotSent),
    }
}
