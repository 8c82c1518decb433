//! Selects the coordinator of a conditional operation, and fails over to the next if it does not respond.
//!
//! Any node may coordinate safely, and all attempts of a write share one op ID. Nodes prefer the key's first
//! responsive primary, so that they rarely preempt each other's ballots.

use std::sync::Arc;

use dynamo_core::{
    conditional::lacks_supermajority,
    coordinator::{Attempts, WriteState},
    mutant,
    retry::Attempt,
    types::MemberId,
};
use tokio::time::Instant;

use super::{CheckedRequest, Origin, health::wait_until_stalled, linearizable};
use crate::{
    cluster::ActiveRings,
    coordinator::{
        Coordinator,
        write::forward::{self, Forwarded},
    },
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::conditional::{ConditionalReply, ConditionalRequest},
};

/// Executes a client's conditional operation on the first coordinator that can.
pub(super) async fn route(
    coordinator: &Arc<Coordinator>,
    checked: &Arc<CheckedRequest>,
    origin: Origin,
    deadline: Deadline,
) -> Result<ConditionalReply, Failure> {
    let replica = &coordinator.replica;
    // Every peer would reject the operation as not ready, and this node would then mark it as unreachable.
    replica.check_region_complete().map_err(Failure::not_applied)?;
    let rings = replica.rings_for_write().map_err(Failure::not_applied)?;
    let (started, mut attempts, mut tried) = (Instant::now(), Attempts::new(checked.attempt), Vec::new());
    let failure = loop {
        let attempt = attempts.next(started.elapsed().as_millis() as u64);
        let target = next_coordinator(coordinator, &rings, checked, &tried);
        let result = if target == *rings.me() {
            Box::pin(linearizable::run_rounds(
                coordinator,
                checked,
                attempt,
                origin,
                deadline,
            ))
            .await
        } else {
            forward(coordinator, &rings, checked, attempt, &target, origin, deadline).await
        };
        let Err(mut failure) = result else { return result };
        let is_final = std::mem::take(&mut failure.is_final);
        mutant!("HopelessWriteFailsOver", let is_final = false);
        attempts.on_failure(failure.state);
        tried.push(target);
        let is_exhausted = tried.contains(&next_coordinator(coordinator, &rings, checked, &tried));
        if is_final || is_exhausted || deadline.remaining().is_zero() || !can_fail_over(failure.reason) {
            break failure.after(attempts.state());
        }
    };
    if let Some(write) = &checked.write
        && failure.state == Some(WriteState::NotApplied)
        && replica.has_seen_write(&checked.key, write.id).await
    {
        return Err(failure.after(WriteState::Unknown));
    }
    Err(failure)
}

/// Returns the key's first responsive primary that has not been tried, or else this node.
fn next_coordinator(
    coordinator: &Coordinator,
    rings: &ActiveRings,
    checked: &CheckedRequest,
    tried: &[MemberId],
) -> MemberId {
    let voters = checked.voters(&coordinator.replica, rings).unwrap_or_default();
    let mut primaries = voters.into_iter().flatten();
    let next = primaries.find(|primary| {
        primary.reachable
            && !tried.contains(&primary.member)
            && !rings.is_removal_imminent(&primary.member)
            && !coordinator.conditional.health.is_stalled(&primary.member)
    });
    next.map_or_else(|| rings.me().clone(), |primary| primary.member)
}

/// Returns true if another coordinator may succeed. An overloaded coordinator is not replaced, because
/// competing ballots would add to the load.
fn can_fail_over(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::QuorumNotMet | Reason::WriteTimedOut | Reason::NotReady | Reason::StaleRing
    )
}

/// Returns true if the operation needs more than a majority of the primaries, and this node reaches too few.
fn needs_unreachable_primary(
    coordinator: &Coordinator,
    rings: &ActiveRings,
    checked: &CheckedRequest,
) -> bool {
    let quorums = checked.quorums(&coordinator.replica, rings).ok();
    let voters = checked.voters(&coordinator.replica, rings).ok();
    quorums.zip(voters).is_some_and(|((read, write), voters)| {
        let votes = checked.write.as_ref().map_or(0, |_| write.acks_needed());
        lacks_supermajority(&voters, read.r.max(votes))
    })
}

/// Forwards the operation to `target`, and waits for as long as `target` shows signs of life.
async fn forward(
    coordinator: &Arc<Coordinator>,
    rings: &ActiveRings,
    checked: &CheckedRequest,
    attempt: Attempt,
    target: &MemberId,
    origin: Origin,
    deadline: Deadline,
) -> Result<ConditionalReply, Failure> {
    let mut request = checked.request.clone();
    if let (ConditionalRequest::Write(request, _), Some(write)) = (&mut request, &checked.write) {
        request.set_attempt(write.op_id, attempt);
    }
    let (request, hash) = (request.into_forwarded(checked.policy.version), checked.key.hash());
    let forwarded = tokio::select! {
        biased;
        forwarded = forward::send(&coordinator.replica, request, checked.request.any_value(), hash, target, deadline) => forwarded,
        () = wait_until_stalled(coordinator, target, origin) => {
            let message = format!("{target}, the coordinator of the key with hash {hash}, stopped responding");
            return Err(Failure::new(Reason::WriteTimedOut, message).with_state(WriteState::Partial));
        }
    };
    let forwarded = forwarded.map_err(|mut failure| {
        failure.is_final |=
            failure.reason == Reason::QuorumNotMet && needs_unreachable_primary(coordinator, rings, checked);
        failure
    });
    match forwarded? {
        Forwarded::Done(response) => {
            coordinator.conditional.health.on_response(target);
            ConditionalReply::from_forwarded(*response)
        }
        Forwarded::NotSent => {
            let message =
                format!("cannot reach {target}, the coordinator of the key with hash {hash}; try again");
            Err(Failure::new(Reason::QuorumNotMet, message).not_applied())
        }
    }
}
