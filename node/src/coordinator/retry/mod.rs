//! Makes a retry of an unconditional write count once, if this node may have missed the first attempt. The
//! storage writer recognizes all other retries. The rules are in [`dynamo_core::retry`]. Increments
//! have [further rules](increments).

pub(super) mod arrival;
pub(super) mod increment_guard;
pub(super) mod increments;
pub(super) mod marked_context;
pub(super) mod no_op;
pub(super) mod receipt_reads;

use std::{sync::Arc, time::Duration};

use dynamo_clock as clock;
use dynamo_core::{
    conditional::Promise,
    coordinator::WriteState,
    crdt::{self, DataType, LeafType},
    mutant,
    retry::{Attempt, RETRY_WINDOW_MS, ReceiptSearch, RetryDecision},
    version::{KeyState, Receipt, TOMBSTONE_EXPIRY_MS, WriteId},
};
use dynamo_proto::v1::{self, write_outcome::State};
use dynamo_storage::DataKey;
use tokio::time::Instant;

use self::receipt_reads::ReceiptReader;
use super::{
    Coordinator,
    task_set::SmallTaskSet,
    write::{lww::SearchStart, put::PreparedAttempt},
};
use crate::{
    cluster::ActiveRings,
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::{
        convert,
        write::{ClientWrite, Command, VersionedWrite, WriteEffect, WriteReply},
    },
};

/// The least time that a search waits for a primary that the failure detector considers unreachable.
const UNREACHABLE_WAIT_MIN: Duration = Duration::from_millis(20);
/// The least time that a complete search waits for the remaining primaries, if it
/// [needs to](ReceiptSearch::awaits_stragglers).
const STRAGGLER_WAIT_MIN: Duration = Duration::from_millis(10);

/// Returns true if a write needs [`prepare_typed`].
pub(super) fn is_affected_by_late_updates(coordinator: &Coordinator, command: &Command) -> bool {
    match &command.change {
        WriteEffect::Typed(_, operation) => {
            operation.is_removal() || is_collection_after_restart(coordinator, command)
        }
        _ => command.expires_at_ms == Some(TOMBSTONE_EXPIRY_MS),
    }
}

/// Returns true for an update of a set or map that may hold a late attempt from before this node's restart. Once
/// another actor has built on that attempt, a merge can no longer cancel it.
fn is_collection_after_restart(coordinator: &Coordinator, command: &Command) -> bool {
    matches!(
        command.change,
        WriteEffect::Typed(DataType::Leaf(LeafType::Set) | DataType::Map, _)
    ) && coordinator.replica.records.retries.has_restarted_recently()
}

/// Gives the update or delete of a CRDT the op IDs that identify late attempts. Reads a majority if the local
/// record may lack some. The write proceeds even if that read fails.
pub(super) async fn prepare_typed(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    command: &mut Command,
    deadline: Deadline,
) {
    let (records, key) = (&coordinator.replica.records, &command.key);
    // If the local record is unreadable, the write reports the error.
    let Ok(local) = records.load(key).await else {
        return;
    };
    let may_hold_attempt = local.is_some() && is_collection_after_restart(coordinator, command);
    let mut record = local.unwrap_or_default();
    let is_behind = (command.context.as_ref())
        .is_some_and(|context| !record.seen().descends(&crdt::without_folds(context)));
    if is_behind || may_hold_attempt {
        merge_majority(coordinator, rings, command, &mut record, deadline).await;
    }
    if let WriteEffect::Siblings(tombstone) = &mut command.change
        && let Some(content) = crdt::with_deleted_op_ids(tombstone, &record)
    {
        *tombstone = content;
    }
}

/// Merges the records of a majority, or of the primaries that respond, into `record`, a copy of the local
/// record. Also stores them if `command` is a CRDT update. Does nothing on a fallback node. Returns true if
/// all primaries have responded.
pub(super) async fn merge_majority(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    command: &Command,
    record: &mut KeyState,
    deadline: Deadline,
) -> bool {
    let key = &command.key;
    let primaries = coordinator.cluster.put_candidates(rings, key).primaries;
    if primaries.iter().all(|primary| primary.member != *rings.me()) {
        return false;
    }
    let (search, state) = search(coordinator, rings, key, None, Attempt::First, false, deadline).await;
    if record.merge(&state) && command.change.content().is_none() {
        let merge = coordinator.replica.repair(key.clone(), state, false);
        // The writer keeps its order, so the merge precedes the update even after a timeout.
        if let Ok(Err(_)) = tokio::time::timeout(deadline.remaining() / 4, merge).await {
            return false;
        }
    }
    search.is_exhaustive()
}

/// Searches for an earlier attempt of the write `id`, which has no increments.
///
/// # Errors
/// If the search cannot tell whether an earlier attempt was applied.
pub(super) async fn deduplicate(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    command: &mut Command,
    id: WriteId,
    attempt: Attempt,
    deadline: Deadline,
) -> Result<PreparedAttempt, Failure> {
    let start = SearchStart::record(&coordinator.replica, command).await;
    let retries = &coordinator.replica.records.retries;
    // Another attempt and later writes may have completed while this process was paused.
    let (search, state) = loop {
        let (settled_at_ms, attempt) = (retries.settled_at_ms(), retries.assess(attempt));
        let result = search(
            coordinator,
            rings,
            &command.key,
            Some(id),
            attempt,
            false,
            deadline,
        )
        .await;
        if retries.settled_at_ms() == settled_at_ms || matches!(result.0.decide(), RetryDecision::Replay(_)) {
            break result;
        }
    };
    match search.decide() {
        RetryDecision::Replay(receipt) => Ok(PreparedAttempt::preassigned(replay(command, receipt, state))),
        RetryDecision::Forgotten => Err(forgotten_failure(&command.key)),
        _ => {
            let absent_ms = longest_absence_ms(coordinator, rings, &command.key);
            let mut prepared = PreparedAttempt {
                may_have_other_attempt: command.change.content().is_some()
                    && search.may_have_missed_attempt(absent_ms, shortest_dead_absence_ms(coordinator)),
                ..PreparedAttempt::default()
            };
            if let Some(start) = start {
                prepared.overwritten = start.backdate(&coordinator.replica, command).await.map(Box::new);
            }
            Ok(prepared)
        }
    }
}

/// Returns the longest time for which one of the key's primaries has been unreachable.
fn longest_absence_ms(coordinator: &Coordinator, rings: &ActiveRings, key: &DataKey) -> u64 {
    let (primaries, now_ms) = (rings.primaries_of(rings.partition_of(key)), clock::monotonic_ms());
    coordinator.cluster.peers.with_detector(|detector| {
        primaries
            .map(|member| detector.absent_ms(member, now_ms))
            .max()
            .unwrap_or(0)
    })
}

/// Returns the shortest time for which a dead member that may return has been unreachable.
fn shortest_dead_absence_ms(coordinator: &Coordinator) -> Option<u64> {
    let (dead, now_ms) = (coordinator.replica.awaited_dead_members(), clock::monotonic_ms());
    coordinator.cluster.peers.with_detector(|detector| {
        // A node that responds under a dead member's ID has replaced that member, or no longer serves clients.
        let absences_ms = dead
            .iter()
            .map(|(member, _)| match detector.absent_ms(member, now_ms) {
                0 => u64::MAX,
                absent_ms => absent_ms,
            });
        absences_ms.min()
    })
}

/// Returns the write that replicates `state`, which includes the attempt with this receipt. Returns `None` if
/// that attempt wrote nothing.
pub(super) fn replay(command: &Command, receipt: Receipt, state: KeyState) -> Option<VersionedWrite> {
    let context = command.context.clone().unwrap_or_default();
    let is_typed = command.change.content().is_none();
    Some(VersionedWrite::new(&context, receipt.dot?, state, is_typed))
}

/// Returns the reply to a forced delete that found no value because its own earlier attempt had deleted it.
/// If no such attempt is known, logs the delete as a no-op and returns `None`.
///
/// # Errors
/// If too few primaries have logged the no-op.
pub(super) async fn replay_delete(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    delete: &v1::DeleteRequest,
    absent: &v1::NotFound,
    deadline: Deadline,
) -> Result<Option<WriteReply>, Failure> {
    let write = ClientWrite::Delete(delete.clone());
    let Some(id) = write.removal_id() else {
        return Ok(None);
    };
    let key = convert::record_key(&delete.bucket, &delete.key)?;
    let (search, _) = search(
        coordinator,
        rings,
        &key,
        Some(id),
        Attempt::PossibleRetry,
        false,
        deadline,
    )
    .await;
    let receipt = match search.decide() {
        RetryDecision::Replay(receipt) => receipt,
        _ => Receipt::no_op(id),
    };
    let is_retry = receipt != Receipt::no_op(id);
    if !is_retry {
        no_op::log_receipt(coordinator, &write, deadline).await?;
    }
    Ok(is_retry.then(|| WriteReply {
        context: absent.context.clone(),
        outcome: Some(v1::WriteOutcome {
            state: State::Applied.into(),
            ..v1::WriteOutcome::default()
        }),
        info: absent.info.clone(),
        ..WriteReply::default()
    }))
}

/// Returns the failure of a retry that is older than the receipts.
pub(super) fn forgotten_failure(key: &DataKey) -> Failure {
    let message = format!(
        "cannot tell whether an earlier attempt of this write of the key with hash {} was applied: nodes keep \
         receipts for {} s, or less if their memory budget is exhausted; read the key to find out",
        key.hash(),
        RETRY_WINDOW_MS / 1000
    );
    Failure::new(Reason::OutcomeUnknown, message).with_state(WriteState::Unknown)
}

/// Queries the key's primaries until the search is complete. Also returns the merge of their records, which
/// is all that a search without an `id` is made for. Leaves most of the time until the deadline for the
/// write.
pub(super) async fn search(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    key: &DataKey,
    id: Option<WriteId>,
    attempt: Attempt,
    has_increments: bool,
    deadline: Deadline,
) -> (ReceiptSearch, KeyState) {
    let primaries = coordinator.replica.widest_primaries(rings, key);
    let mut awaited = primaries.iter().filter(|primary| primary.reachable).count();
    let mut search = ReceiptSearch::new(primaries.len(), awaited, attempt, has_increments);
    // After a change of N or W, a majority need not include a primary that has the receipt.
    let needs_all = coordinator.replica.is_widened(rings, key.bucket());
    let mut state = KeyState::new();
    let timeout = coordinator.cluster.peers.call_timeout();
    let reader = ReceiptReader::new(coordinator, rings, key, None, id);
    let mut reads = SmallTaskSet::new();
    for primary in primaries {
        if primary.reachable || search.includes_unreachable() {
            let reader = Arc::clone(&reader);
            reads.push(Box::pin(async move {
                (primary.reachable, reader.read(&primary.member, timeout).await)
            }));
        }
    }
    let started = Instant::now();
    let mut end = started + deadline.remaining() / 4;
    let is_required = |search: &ReceiptSearch| {
        !search.is_complete() || (needs_all && !matches!(search.decide(), RetryDecision::Replay(_)))
    };
    while (is_required(&search) || search.awaits_stragglers())
        && let Ok(Some((is_reachable, result))) = tokio::time::timeout_at(end, reads.next()).await
    {
        if let Ok(Ok(Promise { read, mut lookup })) = result {
            // A suspect store may withhold or lack the write's record. A replay would then replicate nothing,
            // and still count the acknowledgements.
            let has_record = |dot| {
                read.state
                    .as_ref()
                    .is_some_and(|state| state.seen().contains(&dot))
            };
            let lacks_record = lookup
                .receipt
                .is_some_and(|receipt| !receipt.dot.is_some_and(has_record));
            mutant!("ReplayWithoutRecord", let lacks_record = false);
            if read.suspect && lacks_record {
                lookup.receipt = None;
            }
            search.on_response(&lookup, read.suspect);
            if let Some(record) = read.state {
                state.merge(&record);
            }
        }
        awaited -= usize::from(is_reachable);
        if is_reachable && awaited == 0 {
            // A primary that has returned responds about as quickly as the others.
            end = end.min(Instant::now() + (2 * started.elapsed()).max(UNREACHABLE_WAIT_MIN));
        } else if !is_required(&search) {
            end = end.min(Instant::now() + (2 * started.elapsed()).max(STRAGGLER_WAIT_MIN));
        }
    }
    (search, state)
}
