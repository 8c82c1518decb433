//! Makes a retry of an unconditional write count once, if this node may have missed the first attempt. The
//! storage writer recognizes all other retries. The rules are in [`dynamo_core::retry`].

use std::sync::Arc;

use dynamo_clock as clock;
use dynamo_core::{
    conditional::Promise,
    crdt::{self, DataType, LeafType},
    is_mutant,
    replica::CoordinatedWrite,
    retry::{Attempt, RETRY_WINDOW_MS, ReceiptSearch, RetryDecision},
    version::{Content, KeyState, Receipt, WriteId},
};
use dynamo_proto::v1::{self, write_outcome::State};
use dynamo_storage::DataKey;

use super::{Coordinator, key_locks::KeyLock, offload, receipt_reads::ReceiptReader, task_set::SmallTaskSet};
use crate::{
    cluster::ActiveRings,
    deadline::Deadline,
    failure::{Failure, Reason},
    limit::Limit,
    messages::{
        convert,
        write::{Command, VersionedWrite, WriteEffect, WriteReply},
    },
    replica::LocalReplica,
};

/// The number of actors that may start to update a key while one of its primaries is down: the retry actors of
/// the two others, and the restarted primary's own. Each new actor can lower the number of retained op IDs.
const NEW_ACTORS: usize = 3;

/// A write whose dot is already assigned, and the key's lock if it must be held until the write is committed.
pub(super) type PreparedRetry = (Box<VersionedWrite>, Option<KeyLock>);

/// Searches for an earlier attempt of the write `id`. Returns `None` if the write is to be applied as usual.
///
/// # Errors
/// If the search cannot tell whether an earlier attempt was applied.
pub(super) async fn prepare(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    command: &Command,
    id: WriteId,
    attempt: Attempt,
    deadline: Deadline,
) -> Result<Option<PreparedRetry>, Failure> {
    let (key, started_ms) = (&command.key, clock::monotonic_ms());
    let has_increments = matches!(
        command.change,
        WriteEffect::Typed(DataType::Leaf(LeafType::Counter) | DataType::Map, _)
    );
    let (search, state) = search(coordinator, rings, key, id, attempt, has_increments, deadline).await;
    match search.decide() {
        RetryDecision::Replay(Receipt { dot: Some(dot), .. }) => {
            let (context, is_typed) = (
                command.context.clone().unwrap_or_default(),
                command.change.content().is_none(),
            );
            Ok(Some((
                Box::new(VersionedWrite::new(&context, dot, state, is_typed)),
                None,
            )))
        }
        RetryDecision::Forgotten => Err(forgotten_failure(key)),
        RetryDecision::Inconclusive => {
            let message = format!(
                "the retry of the update of the key with hash {} needs a majority of the key's primaries, to \
                 check whether an earlier attempt was applied; retry with the same op id",
                key.hash()
            );
            Err(Failure::new(Reason::QuorumNotMet, message).with_state(State::Unknown))
        }
        RetryDecision::ApplyContested if has_increments => {
            let verified_ms = search.is_exhaustive().then_some(started_ms);
            apply_contested(coordinator, command, id, state, verified_ms, deadline).await
        }
        _ => {
            // This node's last increments may have been retried elsewhere. Their op IDs must meet those of the
            // retries before further increments evict them.
            if has_increments && coordinator.replica.records.retries.is_catching_up() {
                let merge = coordinator.replica.records.merge(key.clone(), state, false);
                let _ = tokio::time::timeout(deadline.remaining() / 4, merge).await;
            }
            Ok(None)
        }
    }
}

/// Returns the reply to a forced delete that found no value because its own earlier attempt had deleted it.
/// Returns `None` if no such attempt is known.
pub(super) async fn replay_delete(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    delete: &v1::DeleteRequest,
    absent: &v1::NotFound,
    deadline: Deadline,
) -> Option<WriteReply> {
    let id = WriteId::of_content(&convert::op_id(&delete.op_id).ok()??, &Content::Tombstone, None);
    let key = convert::record_key(&delete.bucket, &delete.key).ok()?;
    let (search, _) = search(
        coordinator,
        rings,
        &key,
        id,
        Attempt::PossibleRetry,
        false,
        deadline,
    )
    .await;
    let is_retry = matches!(search.decide(), RetryDecision::Replay(_));
    is_retry.then(|| WriteReply {
        context: absent.context.clone(),
        outcome: Some(v1::WriteOutcome {
            state: State::Applied.into(),
            ..v1::WriteOutcome::default()
        }),
        info: absent.info.clone(),
        typed: None,
    })
}

/// Returns the failure of a retry that is older than the receipts.
pub(super) fn forgotten_failure(key: &DataKey) -> Failure {
    let message = format!(
        "cannot tell whether an earlier attempt of this write of the key with hash {} was applied: nodes keep \
         receipts for {} s, or less if their memory budget is exhausted; read the key to find out",
        key.hash(),
        RETRY_WINDOW_MS / 1000
    );
    Failure::new(Reason::OutcomeUnknown, message).with_state(State::Unknown)
}

/// Queries the key's reachable primaries until the search is complete. Also returns the merge of their
/// records. Leaves most of the time until the deadline for the write.
async fn search(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    key: &DataKey,
    id: WriteId,
    attempt: Attempt,
    has_increments: bool,
    deadline: Deadline,
) -> (ReceiptSearch, KeyState) {
    let primaries = coordinator.cluster.put_candidates(rings, key).primaries;
    let mut search = ReceiptSearch::new(primaries.len(), attempt, has_increments);
    let mut state = KeyState::new();
    let timeout = coordinator.cluster.peers.call_timeout();
    let reader = ReceiptReader::new(coordinator, rings, key, None, Some(id));
    let mut reads = SmallTaskSet::new();
    for primary in primaries.into_iter().filter(|primary| primary.reachable) {
        let reader = Arc::clone(&reader);
        reads.push(Box::pin(
            async move { reader.read(&primary.member, timeout).await },
        ));
    }
    let collect = async {
        while !search.is_complete()
            && let Some(result) = reads.next().await
        {
            if let Ok(Ok(Promise { read, mut lookup })) = result {
                // A suspect store may withhold or lack the write's record. A replay would then replicate
                // nothing, and still count the acknowledgements.
                let has_record = |dot| {
                    read.state
                        .as_ref()
                        .is_some_and(|state| state.seen().contains(&dot))
                };
                lookup.receipt.take_if(|receipt| {
                    read.suspect && !receipt.dot.is_some_and(has_record) && !is_mutant("ReplayWithoutRecord")
                });
                search.on_response(&lookup, read.suspect);
                if let Some(record) = read.state {
                    state.merge(&record);
                }
            }
        }
    };
    let _ = tokio::time::timeout(deadline.remaining() / 4, collect).await;
    (search, state)
}

/// Applies increments whose first attempt may still surface. They are made under an actor that ordinary updates
/// do not use, so that on a busy key the value retains their op ID until both attempts have met.
/// `verified_ms` is the start of the search for `state`, if it includes the records of all primaries.
async fn apply_contested(
    coordinator: &Arc<Coordinator>,
    command: &Command,
    id: WriteId,
    mut state: KeyState,
    verified_ms: Option<u64>,
    deadline: Deadline,
) -> Result<Option<PreparedRetry>, Failure> {
    let WriteEffect::Typed(data_type, operation) = &command.change else {
        return Ok(None);
    };
    let (replica, key) = (&coordinator.replica, &command.key);
    let key_lock = coordinator.key_locks.acquire(key, deadline).await?;
    // Another attempt may have arrived during the wait. The storage writer replays it.
    if replica.receipt(key, id).is_some() {
        return Ok(None);
    }
    // If the local record is unreadable, the write reports the error.
    if let Ok(Some(local)) = replica.records.load(key).await {
        state.merge(&local);
    }
    let capacity = crdt::op_id_capacity(&state, NEW_ACTORS);
    if !coordinator.key_locks.try_add_retry(key, verified_ms, capacity) {
        Limit::UnverifiedRetries.record();
        let message = format!(
            "cannot tell whether an earlier attempt of this update of the key with hash {} was applied: one of \
             the key's primaries does not respond, and the key has had too many retries since; retry with the \
             same op id",
            key.hash()
        );
        return Err(Failure::new(Reason::QuorumNotMet, message).with_state(State::Unknown));
    }
    let (cost, update) = (
        state.value_bytes(),
        command.typed_update(operation, replica, replica.records.stamp()),
    );
    let apply = {
        let (key_locks, key, data_type) = (Arc::clone(&coordinator.key_locks), key.clone(), *data_type);
        move || key_locks.apply_update(&key, data_type, Some(&state), update)
    };
    let write = offload::decode(&replica.records, key, cost, apply)
        .await
        .flatten()
        .map_err(Failure::not_applied)?;
    notify_simulator(replica, command, &write);
    Ok(Some((Box::new(write), Some(key_lock))))
}

/// Reports a dot that was assigned outside the storage writer to the simulator, if the node runs in one.
fn notify_simulator(replica: &LocalReplica, command: &Command, write: &VersionedWrite) {
    if let Some(simulation) = replica.records.store.simulation() {
        let coordinated = CoordinatedWrite {
            state: write.delta.clone(),
            entry: None,
            delta: write.delta.clone(),
            dot: write.dot,
            replayed: false,
        };
        simulation.on_dot_assigned(&(&command.key).into(), &command.intent(replica), &coordinated);
    }
}
