//! Conditional writes without ballots, for clusters whose upgrade is not finished. The key's first reachable
//! primary reads a quorum, evaluates the condition and sends an ordinary write. Two writes can both succeed
//! while the nodes disagree on which primary that is.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use dynamo_core::{
    bucket::BucketPolicy,
    conditional::{self, ConditionVerdict},
    coordinator::GetResult,
    version::{KeyState, Stamp},
};
use dynamo_proto::v1;
use dynamo_storage::{DataKey, KeySpace, StoreError, records};

use super::CheckedRequest;
use crate::{
    cluster::{ActiveRings, ServedBy},
    coordinator::{
        Coordinator,
        key_locks::timeout_failure,
        offload,
        read::{
            self,
            get::{self, Query, ReadFanout},
        },
        write::{
            self,
            forward::{self, Forwarded},
            put::PreparedAttempt,
        },
    },
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::{
        conditional::ConditionalReply,
        write::{Command, VersionedWrite, WriteEffect},
    },
    replica::LocalReplica,
};

/// A conditional write fails with a timeout instead of starting if less time remains until its deadline.
const WRITE_TIME_MIN: Duration = Duration::from_millis(5);

/// The state of a key that a condition is checked against, and the quorum that it was read from.
struct CurrentState {
    state: Option<KeyState>,
    served_by: ServedBy,
}

/// Coordinates a conditional write, or forwards it to the key's first reachable primary.
pub(super) async fn route(
    coordinator: &Arc<Coordinator>,
    checked: &Arc<CheckedRequest>,
    deadline: Deadline,
) -> Result<ConditionalReply, Failure> {
    checked.require_write()?;
    let rings = coordinator
        .replica
        .rings_for_write()
        .map_err(Failure::not_applied)?;
    let hash = checked.key.hash();
    let mut unresponsive = None;
    loop {
        let candidates = coordinator.cluster.put_candidates(&rings, &checked.key);
        let first = conditional::coordinator(&candidates).cloned();
        // A primary that did not respond is now marked unreachable, so the next primary becomes the
        // coordinator.
        let Some(first) = first.filter(|first| unresponsive.as_ref() != Some(first)) else {
            break;
        };
        if first == *rings.me() {
            match Box::pin(check_and_write(coordinator, checked, deadline)).await {
                Err(failure) if failure.reason == Reason::StaleRing => break,
                result => return result,
            }
        }
        let request = checked.request.clone().into_forwarded(checked.policy.version);
        match forward::send(
            &coordinator.replica,
            request,
            checked.request.any_value(),
            hash,
            &first,
            deadline,
        )
        .await
        {
            Ok(Forwarded::Done(response)) => return ConditionalReply::from_forwarded(*response),
            Ok(Forwarded::NotSent) => unresponsive = Some(first),
            Err(failure) if is_unsupported(&failure) => {
                let message = format!(
                    "{first}, the coordinator of the key with hash {hash}, runs an older release without \
                     this conditional write; nothing was written: upgrade all nodes first"
                );
                return Err(Failure::new(Reason::OlderRelease, message).not_applied());
            }
            Ok(Forwarded::DiskFull(failure)) | Err(failure) => return Err(failure),
        }
    }
    let message = format!(
        "no primary of the key with hash {hash} can be reached, or the nodes do not agree yet on its \
         coordinator; nothing was written: try again"
    );
    Err(Failure::new(Reason::QuorumNotMet, message).not_applied())
}

/// Returns true if the failure comes from an older release without conditional writes, which sees an empty
/// request. Newer releases attach an outcome to every rejection.
fn is_unsupported(failure: &Failure) -> bool {
    failure.reason == Reason::InvalidArgument && failure.state.is_none()
}

/// Evaluates and executes a conditional write under the per-key lock, as the key's first reachable primary.
pub(super) async fn check_and_write(
    coordinator: &Arc<Coordinator>,
    checked: &Arc<CheckedRequest>,
    deadline: Deadline,
) -> Result<ConditionalReply, Failure> {
    let (key, policy, requested) = (
        &checked.key,
        &checked.policy,
        checked.require_write()?.command.quorum,
    );
    let _key_lock = coordinator.key_locks.acquire(key, deadline).await?;
    // Check only after taking the lock, because the ring may have changed during the wait.
    let rings = require_first_primary(&coordinator.replica, key)
        .await
        .map_err(Failure::not_applied)?;
    let bucket_quorum = rings.quorum_of(policy).map_err(Failure::not_applied)?;
    let (read_quorum, write_quorum) = conditional::quorums(&bucket_quorum, &requested);
    let stamp = conditional::stamp(policy.conflict, coordinator.replica.stamp());
    let lookup = read_current_state(coordinator, &rings, key, policy, read_quorum, deadline);
    let current = lookup.await.map_err(Failure::not_applied)?;

    let cost = offload::decode_cost(policy, current.state.as_ref());
    let decide = {
        let (coordinator, rings, checked) =
            (Arc::clone(coordinator), Arc::clone(&rings), Arc::clone(checked));
        move || decide(&coordinator, &rings, &checked, current, stamp)
    };
    let decision = offload::decode(&coordinator.replica.records, key, cost, decide)
        .await
        .flatten();
    let (mut command, preassigned) = match decision.map_err(Failure::not_applied)? {
        ControlFlow::Break(conflict) => return Ok(ConditionalReply::Current(conflict)),
        ControlFlow::Continue(write) => write,
    };
    command.quorum = write_quorum;
    // If this process was paused, another primary may have taken over the key and our read may be stale.
    if deadline.remaining() < WRITE_TIME_MIN {
        return Err(timeout_failure(key));
    }
    let reply = write::apply(
        coordinator,
        &rings,
        command,
        PreparedAttempt::preassigned(preassigned),
        deadline,
    )
    .await?;
    Ok(ConditionalReply::Written(reply))
}

/// Evaluates a conditional write against the key's `current` state. Returns `Break` with the current value if
/// the condition fails, or `Continue` with the write to coordinate. That write supersedes only the versions in
/// `current`, even if other writes arrive before it executes.
fn decide(
    coordinator: &Coordinator,
    rings: &ActiveRings,
    checked: &CheckedRequest,
    CurrentState { state, served_by }: CurrentState,
    stamp: Stamp,
) -> Result<ControlFlow<v1::GetResponse, (Command, Option<VersionedWrite>)>, Failure> {
    let (key, policy, write) = (&checked.key, &checked.policy, checked.require_write()?);
    let (mut command, now_ms) = (
        write.command.clone(),
        coordinator.cluster.clock.expired_until_ms(),
    );
    let verdict = match coordinator
        .replica
        .receipt(key, write.id)
        .and_then(|receipt| receipt.dot)
    {
        Some(dot) => ConditionVerdict::Duplicate(dot),
        None => conditional::evaluate(&write.condition(policy), state.as_ref(), now_ms),
    };
    let preassigned = match verdict {
        ConditionVerdict::Reject => {
            let current =
                read::current_response(rings, key, policy, state, &served_by, read::REPLY_BYTES, now_ms);
            return current.map(ControlFlow::Break);
        }
        // A retry of an applied write. Replicate it again, because some primaries may still lack it.
        ConditionVerdict::Duplicate(dot) => {
            let is_typed = command.change.content().is_none();
            Some(VersionedWrite::new(
                &write.context,
                dot,
                state.unwrap_or_default(),
                is_typed,
            ))
        }
        ConditionVerdict::Write(superseded) => {
            let preassigned = write.apply_update(coordinator, state.as_ref(), &superseded, stamp)?;
            if let Some(content) = write.content(policy, &superseded) {
                command.change = WriteEffect::Stamped(content, stamp);
                command.expires_at_ms = write.expires_at_ms(state.as_ref(), now_ms);
            }
            command.context = Some(write.superseded_siblings(policy, superseded));
            preassigned
        }
    };
    Ok(ControlFlow::Continue((command, preassigned)))
}

/// Returns the current rings if this node is the key's first reachable primary, and fails with `StaleRing`
/// otherwise.
async fn require_first_primary(replica: &LocalReplica, key: &DataKey) -> Result<Arc<ActiveRings>, Failure> {
    let rings = replica.rings_for_write()?;
    let first = || conditional::coordinator(&replica.cluster.put_candidates(&rings, key)).cloned();
    for should_probe in [true, false] {
        let Some(first) = first().filter(|first| first != rings.me()) else {
            return Ok(rings);
        };
        // Probe the first primary: the forwarding node may have detected its failure before this node did.
        if let (true, Some(to)) = (should_probe, replica.cluster.membership.destination(&first)) {
            let _ = replica.cluster.peers.handshake(&to).await;
        }
    }
    let message = format!(
        "another primary coordinates conditional writes of the key with hash {}; nothing was written on \
         this node",
        key.hash()
    );
    Err(Failure::new(Reason::StaleRing, message))
}

/// Reads the key from a quorum of primaries, and merges the result with the local record.
async fn read_current_state(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    key: &DataKey,
    policy: &BucketPolicy,
    quorum: dynamo_core::quorum::Quorum,
    deadline: Deadline,
) -> Result<CurrentState, Failure> {
    // A node rejects reads until a peer has confirmed that its store is not stale.
    coordinator.replica.rings_for_read()?;
    let query = Query {
        key: key.clone(),
        quorum,
        read_repair: policy.read_repair,
        fanout: ReadFanout::Hedged,
    };
    let (outcome, served_by) = get::read_quorum(coordinator, rings, query, deadline).await?;
    let found = match outcome.result {
        GetResult::Found(state) => Some(state),
        GetResult::Absent(state) => state,
        GetResult::Unavailable { .. } => {
            return Err(read::unavailable(key, outcome.result));
        }
    };
    // Read through the writer's queue, to see all earlier local writes. They may include a conditional write
    // that timed out.
    let storage_key = key.clone();
    let local = coordinator.replica.records.writer.inspect(move |store| {
        let stored = store.get(KeySpace::Data, storage_key.as_bytes())?;
        let decoded = stored.map(|stored| records::decode(&(&storage_key).into(), stored));
        decoded.transpose()
    });
    let local: Result<Option<KeyState>, StoreError> = local.await?;
    let local = local.map_err(|error| {
        let message = format!(
            "conditional write failed to read this node's copy of the key with hash {}: {error}",
            key.hash()
        );
        Failure::new(Reason::CorruptRecord, message)
    })?;
    let state = match (found, local) {
        (Some(mut state), Some(local)) => {
            state.merge(&local);
            Some(state)
        }
        (state, local) => state.or(local),
    };
    Ok(CurrentState { state, served_by })
}
