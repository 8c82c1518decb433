//! Makes an update of a counter or map with an op ID count once. Unlike other writes, an increment that two
//! coordinators have applied is corrected only if both attempts meet in one record while the value still
//! retains their op IDs. `docs/adr/0029-write-receipts.md` explains how the rules here ensure that.

use std::sync::Arc;

use dynamo_clock as clock;
use dynamo_core::{
    coordinator::WriteState,
    crdt, mutant,
    replica::NewVersion,
    retry::{Attempt, IncrementCheck, RetryDecision},
    version::{KeyState, WriteId},
};
use dynamo_storage::DataKey;

use super::increment_guard::IncrementGuard;
use crate::{
    cluster::ActiveRings,
    coordinator::{Coordinator, offload, retry, write::put::PreparedAttempt},
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
    messages::write::{Command, VersionedWrite, WriteEffect},
    replica::LocalReplica,
};

/// The number of actors that may start to update a key while one of its primaries is down: the retry actors of
/// the two others, and the restarted primary's own. Each new actor can lower the number of retained op IDs.
const NEW_ACTORS: usize = 3;

/// The result of checking for other attempts of an increment.
enum IncrementPlan {
    /// An earlier attempt was applied, with this result.
    Replay(VersionedWrite),
    /// The storage writer applies the increment.
    Apply,
    /// Another attempt may still surface. `state` merges the records of the primaries that responded, and
    /// `verified_ms` is the start of the search if all of them did.
    ApplyContested {
        state: KeyState,
        verified_ms: Option<u64>,
    },
}

/// Waits until the increment `id` may be applied, or finds the result of an earlier attempt.
///
/// # Errors
/// If another attempt may be applied, or earlier updates of the key take too long.
pub(in crate::coordinator) async fn deduplicate(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    command: &Command,
    id: WriteId,
    deadline: Deadline,
) -> Result<PreparedAttempt, Failure> {
    let (retries, key) = (&coordinator.replica.records.retries, &command.key);
    let (mut pending, attempt) = retries.register_increment(key, id, command.attempt);
    let (plan, slot) = loop {
        let (settled_at_ms, started_ms) = (retries.settled_at_ms(), clock::monotonic_ms());
        let attempt = retries.assess(attempt);
        let plan = plan(coordinator, rings, command, id, attempt, deadline).await?;
        let check = IncrementCheck {
            started_ms,
            ended_ms: clock::monotonic_ms(),
            settled_at_ms,
            is_partial: matches!(
                plan,
                IncrementPlan::ApplyContested {
                    verified_ms: None,
                    ..
                }
            ),
        };
        let slot = match plan {
            IncrementPlan::Replay(write) => return Ok(PreparedAttempt::preassigned(Some(write))),
            IncrementPlan::Apply => {
                // The other half of the time is for computing and replicating the write.
                let wait = Deadline::after(deadline.remaining() / 2);
                let slot = coordinator.increment_slots.acquire(key, wait).await;
                slot.ok_or_else(|| busy_failure(key))?
            }
            IncrementPlan::ApplyContested { .. } => coordinator.key_locks.acquire(key, deadline).await?,
        };
        if !check.is_outdated(clock::monotonic_ms(), retries.settled_at_ms()) {
            break (plan, slot);
        }
    };
    if !pending.try_start() {
        return Err(unknown_failure(key, "another node is processing the same op id"));
    }
    let preassigned = match plan {
        IncrementPlan::ApplyContested { state, verified_ms } => {
            apply_contested(coordinator, command, id, state, verified_ms).await?
        }
        IncrementPlan::Replay(_) | IncrementPlan::Apply => None,
    };
    Ok(PreparedAttempt {
        guard: Some(Box::new(IncrementGuard::new(&coordinator.replica, pending, slot))),
        ..PreparedAttempt::preassigned(preassigned)
    })
}

async fn plan(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    command: &Command,
    id: WriteId,
    attempt: Attempt,
    deadline: Deadline,
) -> Result<IncrementPlan, Failure> {
    if !attempt.may_be_retry() {
        return Ok(IncrementPlan::Apply);
    }
    let (records, key, started_ms) = (&coordinator.replica.records, &command.key, clock::monotonic_ms());
    let is_catching_up = records.retries.is_catching_up();
    let (search, state) = retry::search(coordinator, rings, key, Some(id), attempt, true, deadline).await;
    let no_majority = || unknown_failure(key, "a majority of the key's primaries did not respond in time");
    let may_be_cut_off = search.has_missed_reachable_majority();
    mutant!("CutOffMemberIncrements", let may_be_cut_off = false);
    match search.decide() {
        RetryDecision::Replay(receipt) => {
            Ok(retry::replay(command, receipt, state).map_or(IncrementPlan::Apply, IncrementPlan::Replay))
        }
        RetryDecision::Forgotten => Err(retry::forgotten_failure(key)),
        RetryDecision::Inconclusive => Err(no_majority()),
        RetryDecision::ApplyContested => Ok(IncrementPlan::ApplyContested {
            state,
            verified_ms: search.is_exhaustive().then_some(started_ms),
        }),
        // A retry at another node could not tell that this node has applied the attempt.
        RetryDecision::Apply if may_be_cut_off => Err(no_majority()),
        // This node's last increments may have been retried elsewhere. Their op IDs must meet those of the
        // retries before further increments evict them.
        RetryDecision::Apply if is_catching_up => {
            let merge = coordinator.replica.repair(key.clone(), state, false);
            // The writer keeps its order, so the merge precedes the increment even after a timeout.
            let _ = tokio::time::timeout(deadline.remaining() / 4, merge).await;
            Ok(IncrementPlan::Apply)
        }
        RetryDecision::Apply => Ok(IncrementPlan::Apply),
    }
}

/// Applies increments whose first attempt may still surface. They are made under an actor that ordinary updates
/// do not use, so that on a busy key the value retains their op ID until both attempts have met. Returns `None`
/// if the storage writer is to replay a local attempt instead. The caller must hold the key's lock.
async fn apply_contested(
    coordinator: &Arc<Coordinator>,
    command: &Command,
    id: WriteId,
    mut state: KeyState,
    verified_ms: Option<u64>,
) -> Result<Option<VersionedWrite>, Failure> {
    let WriteEffect::Typed(data_type, operation) = &command.change else {
        return Ok(None);
    };
    let (replica, key) = (&coordinator.replica, &command.key);
    // Another attempt may have arrived during the wait for the lock.
    if replica.receipt(key, id).is_some() {
        return Ok(None);
    }
    // If the local record is unreadable, the write reports the error.
    if let Ok(Some(local)) = replica.records.load(key).await {
        state.merge(&local);
    }
    let (cost, update) = (
        state.value_bytes(),
        command.typed_update(operation, replica, replica.stamp()),
    );
    let capacity = crdt::op_id_capacity(&state, &update, NEW_ACTORS);
    if !coordinator.key_locks.try_add_retry(key, verified_ms, capacity) {
        Limit::UnverifiedRetries.record();
        let cause = "one of the key's primaries does not respond, and the value cannot track more retries";
        return Err(unknown_failure(key, cause));
    }
    let apply = {
        let (key_locks, key, data_type) = (Arc::clone(&coordinator.key_locks), key.clone(), *data_type);
        move || key_locks.apply_update(&key, data_type, Some(&state), update)
    };
    let write = offload::decode(&replica.records, key, cost, apply)
        .await
        .flatten()
        .map_err(Failure::not_applied)?;
    notify_simulator(replica, command, &write);
    Ok(Some(write))
}

fn unknown_failure(key: &DataKey, cause: &str) -> Failure {
    let message = format!(
        "cannot tell whether another attempt of this update of the key with hash {} was applied: {cause}; retry \
         with the same op id",
        key.hash()
    );
    Failure::new(Reason::QuorumNotMet, message).with_state(WriteState::Unknown)
}

fn busy_failure(key: &DataKey) -> Failure {
    Limit::HotKey.record();
    let message = format!(
        "the update timed out waiting for earlier updates of the key with hash {}; this attempt wrote nothing",
        key.hash()
    );
    Failure::new(Reason::Overloaded, message).not_applied()
}

/// Reports a dot that was assigned outside the storage writer to the simulator, if the node runs in one.
fn notify_simulator(replica: &LocalReplica, command: &Command, write: &VersionedWrite) {
    if let Some(simulation) = replica.records.store.simulation() {
        let coordinated = NewVersion {
            state: write.delta.clone(),
            entry: None,
            delta: write.delta.clone(),
            dot: write.dot,
            replayed: false,
        };
        simulation.on_dot_assigned(&(&command.key).into(), &command.intent(replica), &coordinated);
    }
}
