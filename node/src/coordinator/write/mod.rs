//! Serves puts, deletes and CRDT updates. Paper: §4.5, §5.
//!
//! ```text
//!   serve ─▶ route ─┬─▶ apply_once ─▶ apply ─▶ put::replicate
//!                   └─▶ forward, at most one hop ─▶ peer_request::serve ─▶ apply_once
//! ```

pub(super) mod forward;
mod intent;
pub(super) mod lww;
pub(crate) mod peer_request;
pub(super) mod put;
pub(crate) mod read_before_write;
mod update_base;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dynamo_core::{
    bucket::BucketPolicy,
    coordinator::WriteState,
    health::{Condition, Use},
    mutant,
    types::KeyHash,
    version::{Context, OWN_EXPIRY, Seen, WriteMarkers},
};
use dynamo_proto::v1;
use tokio::time::Instant;

use self::{put::PreparedAttempt, read_before_write::PriorRead};
use super::{
    Arrival, Coordinator, absent_context, read, response_info,
    retry::{self, increments},
    yield_for_cancellation,
};
use crate::{
    cluster::ActiveRings,
    deadline::Deadline,
    failure::{Failure, Reason},
    gossip::policies,
    messages::{
        data_types,
        write::{ClientWrite, Command, WriteKind, WriteReply, WriteRules},
    },
    replica::LocalReplica,
    telemetry::metrics::ClientOperation,
};

/// The least time in which a client whose connection has broken completes a retry and then another write.
const QUICKEST_RETRY: Duration = Duration::from_millis(20);

/// The origin of a write's causal context.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ContextSource {
    Request,
    /// A read with this quorum, so that a put overwrites the key's values.
    Read {
        r: Option<v1::Replicas>,
        pr: Option<v1::Replicas>,
    },
    /// A read with the bucket's quorum, for any kind of write. A removal from an absent key writes nothing.
    Current {
        keeps_expiry: bool,
    },
}

/// The result of [`serve_on_current`].
pub(crate) struct CompletedWrite {
    /// The context with which the write was applied.
    pub(crate) context: Bytes,
    /// The quorum of the read, if the context comes from it.
    pub(crate) read_info: Option<v1::ResponseInfo>,
    pub(crate) reply: WriteReply,
}

/// Serves a write and records its metrics.
///
/// # Errors
/// The failure's state reports whether the write may have been applied.
pub(crate) async fn serve(
    coordinator: &Arc<Coordinator>,
    write: ClientWrite,
    source: ContextSource,
    deadline: Deadline,
    arrival: Arrival,
) -> Result<WriteReply, Failure> {
    let (started, operation) = (Instant::now(), operation(&write));
    let lacks_op_id = write.op_id().is_empty();
    let result = route(coordinator, write, source, deadline, arrival).await;
    conclude(coordinator, operation, lacks_op_id, started, result)
}

/// Like [`serve`] with [`ContextSource::Current`], but also returns the context. `context` overrides the one that
/// is read. The read and the write each have the default timeout.
pub(crate) async fn serve_on_current(
    coordinator: &Arc<Coordinator>,
    mut write: ClientWrite,
    context: Option<Bytes>,
    keeps_expiry: bool,
) -> Result<CompletedWrite, Failure> {
    let (started, operation) = (Instant::now(), operation(&write));
    let lacks_op_id = write.op_id().is_empty();
    let steps = async move {
        let deadline = || Deadline::from_timeout(None, coordinator.config.limits.request_timeout_ms);
        let rings = coordinator
            .replica
            .rings_for_read()
            .map_err(Failure::not_applied)?;
        let source = ContextSource::Current { keeps_expiry };
        let read = Box::pin(read_before_write::complete(
            coordinator,
            &rings,
            &mut write,
            source,
            deadline(),
        ))
        .await?;
        let (context, read_info) = match (read, context) {
            (PriorRead::NothingToWrite(reply), _) => {
                return Ok(CompletedWrite {
                    context: Bytes::new(),
                    read_info: None,
                    reply: *reply,
                });
            }
            (PriorRead::Completed(_), Some(context)) => (context, None),
            (PriorRead::Completed(info), None) => (write.context().clone(), info),
        };
        yield_for_cancellation().await;
        let write = write.with_context(context.clone());
        let reply = route(
            coordinator,
            write,
            ContextSource::Request,
            deadline(),
            Arrival::default(),
        )
        .await;
        reply.map(|reply| CompletedWrite {
            context,
            read_info,
            reply,
        })
    };
    let result: Result<_, Failure> = Box::pin(steps).await;
    conclude(coordinator, operation, lacks_op_id, started, result)
}

/// Reads the key of a conditional write whose condition depends on the current value. The response has no value
/// if the key is not found.
///
/// # Errors
/// As a get. The metrics count the failure as that of the write.
pub(crate) async fn read_condition(
    coordinator: &Arc<Coordinator>,
    write: &ClientWrite,
    get: v1::GetRequest,
    deadline: Deadline,
) -> Result<v1::GetResponse, Failure> {
    let (started, operation) = (Instant::now(), operation(write));
    let result = read::read(coordinator, get, read::ReadPurpose::Get, deadline).await;
    let result = read::not_found_to_empty(result).map_err(Failure::not_applied);
    count_quorum_failure(coordinator, operation, &result);
    if let Err(failure) = &result {
        coordinator.record_request(operation, failure.reason.name(), started.elapsed());
    }
    result
}

fn count_quorum_failure<T>(
    coordinator: &Coordinator,
    operation: ClientOperation,
    result: &Result<T, Failure>,
) {
    if let Err(failure) = result
        && match failure.reason {
            Reason::QuorumNotMet | Reason::WriteTimedOut | Reason::ReadTimedOut => true,
            reason => reason == Reason::DiskFull || failure.condition == Some(Condition::DiskStalled),
        }
    {
        coordinator.metrics.record_quorum_failure(operation);
    }
}

/// Completes the write's context, validates the write, and applies it here or forwards it to a primary.
async fn route(
    coordinator: &Arc<Coordinator>,
    mut write: ClientWrite,
    source: ContextSource,
    deadline: Deadline,
    mut arrival: Arrival,
) -> Result<WriteReply, Failure> {
    let replica = &coordinator.replica;
    let rings = replica.rings_for_write().map_err(Failure::not_applied)?;
    if matches!(source, ContextSource::Read { .. }) {
        arrival = arrival.with_retry_after(QUICKEST_RETRY);
    }
    // The rare paths are boxed, so that they do not enlarge the future of every write.
    if WriteMarkers::may_be_in(write.context()) {
        let resolve = Box::pin(retry::marked_context::resolve(
            coordinator,
            &rings,
            write,
            deadline,
        ));
        write = resolve.await.map_err(Failure::not_applied)?;
    }
    if read_before_write::is_needed(&write, source) {
        let read = Box::pin(read_before_write::complete(
            coordinator,
            &rings,
            &mut write,
            source,
            deadline,
        ));
        if let PriorRead::NothingToWrite(reply) = read.await? {
            return Ok(*reply);
        }
    }
    // Checked after the read: its context may cover writes that followed another attempt of this one.
    let is_delayed = arrival.may_be_overtaken();
    mutant!("DelayedAttemptIsFirst", let is_delayed = false);
    if is_delayed {
        write.mark_possible_retry();
    }
    let command = validate(replica, &rings, &write, deadline).await;
    let command = command.map_err(Failure::not_applied)?;
    let candidates = coordinator.cluster.put_candidates(&rings, &command.key);
    // The primaries follow the bucket's replication factor, which may be lower than the ring's.
    let is_primary = candidates
        .primaries
        .iter()
        .any(|primary| primary.member == *rings.me());
    let route = forward::Route {
        rings: &rings,
        candidates: &candidates,
        hash: command.key.hash(),
        bucket_version: command.bucket_version,
        arrival,
        deadline,
    };
    if !is_primary {
        if arrival.is_hedged() {
            // The coordinator cannot tell how long the write has been delayed.
            write.mark_possible_retry();
        }
        let forward = Box::pin(forward::to_coordinator(replica, route, &mut write, None));
        if let Some(reply) = forward.await? {
            return Ok(reply);
        }
    }
    let rejection = match apply_once(coordinator, &rings, command, deadline).await {
        // The primaries that this node reaches have already counted towards a quorum that it has missed.
        Err(failure)
            if failure.reason != Reason::QuorumNotMet && forward::may_succeed_elsewhere(&failure) =>
        {
            failure
        }
        result => return result,
    };
    let forward = Box::pin(forward::to_coordinator(
        replica,
        route,
        &mut write,
        Some(rejection.clone()),
    ));
    forward.await?.ok_or(rejection)
}

/// Validates a write against its bucket's policy.
pub(super) async fn validate(
    replica: &Arc<LocalReplica>,
    rings: &ActiveRings,
    write: &ClientWrite,
    deadline: Deadline,
) -> Result<Command, Failure> {
    let (bucket, version) = write.bucket()?;
    let policy = policies::get(replica, bucket, version, deadline).await?;
    if write.depends_on_time(&policy) {
        replica.cluster.clock.wait_until_checked(deadline).await?;
    }
    to_command(replica, rings, write, &policy)
}

/// Converts a write to a command under its bucket's `policy`, as of now.
pub(super) fn to_command(
    replica: &LocalReplica,
    rings: &ActiveRings,
    write: &ClientWrite,
    policy: &BucketPolicy,
) -> Result<Command, Failure> {
    let clock = &replica.cluster.clock;
    let trusted_ms = clock.trusted_now_ms();
    let now_ms = trusted_ms
        .as_ref()
        .map_or_else(|_| clock.now_ms(), |now_ms| *now_ms);
    let marks_own_expiry =
        policy.ttl_removed_ms > 0 && replica.cluster.membership.formats().can_write(OWN_EXPIRY);
    mutant!("UpdatesRemoveOwnExpiry", let marks_own_expiry = false);
    let command = write.command(&WriteRules {
        now_ms,
        quorum: rings.quorum_of(policy)?,
        scope: rings.context_scope(),
        value_bytes_max: replica.config.limits.value_bytes_max,
        policy,
        marks_own_expiry,
    })?;
    match trusted_ms {
        Err(failure) if write.starts_ttl(policy) || command.change.is_ordered_by_time() => Err(failure),
        _ => Ok(command),
    }
}

/// Applies an unconditional write as its coordinator, unless an earlier attempt of it has been applied.
pub(super) async fn apply_once(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    mut command: Command,
    deadline: Deadline,
) -> Result<WriteReply, Failure> {
    let replica = &coordinator.replica;
    if command.change.content().is_none() && !replica.permits(Use::TrustOldValues) {
        let check = Box::pin(replica.check_update_base(&command.key));
        check.await.map_err(Failure::not_applied)?;
    }
    if retry::is_affected_by_late_updates(coordinator, &command) {
        Box::pin(retry::prepare_typed(coordinator, rings, &mut command, deadline)).await;
    }
    if command.change.content().is_none() {
        Box::pin(update_base::resolve(coordinator, rings, &mut command, deadline)).await?;
    }
    if command.ttl_removed_ms > 0 || command.must_expire {
        Box::pin(update_base::resolve_expiry(
            coordinator,
            rings,
            &mut command,
            deadline,
        ))
        .await;
    }
    let (key, write_id) = (command.key.clone(), command.write_id());
    let attempt = write_id.map(|id| (id, replica.records.retries.assess(command.attempt)));
    let prepared = match attempt {
        // The write would time out here. After a rejection, the sender tries another primary.
        _ if !replica.permits(Use::Write) => Err(replica.rejection(Condition::DiskStalled).not_applied()),
        Some((id, _)) if command.may_have_increments() => {
            Box::pin(increments::deduplicate(
                coordinator,
                rings,
                &command,
                id,
                deadline,
            ))
            .await
        }
        Some((id, attempt)) if attempt.may_be_retry() => {
            Box::pin(retry::deduplicate(
                coordinator,
                rings,
                &mut command,
                id,
                attempt,
                deadline,
            ))
            .await
        }
        _ => Ok(PreparedAttempt::default()),
    };
    let result = match prepared {
        Ok(prepared) => apply(coordinator, rings, command, prepared, deadline).await,
        Err(failure) => Err(failure),
    };
    result.map_err(|failure| {
        // Every other state already reports that the write may have been applied.
        if failure.state == Some(WriteState::NotApplied)
            && write_id.is_some_and(|id| replica.receipt(&key, id).is_some())
        {
            return failure.after(WriteState::Unknown);
        }
        failure
    })
}

/// Replicates a write and builds its reply. The reply's context is the request's context plus the new dot.
pub(super) async fn apply(
    coordinator: &Arc<Coordinator>,
    rings: &Arc<ActiveRings>,
    mut command: Command,
    mut prepared: PreparedAttempt,
    deadline: Deadline,
) -> Result<WriteReply, Failure> {
    let (key, bucket_version) = (command.key.clone(), command.bucket_version);
    let (returns_value, kind) = (command.returns_value, command.kind);
    let overwritten = if kind == WriteKind::ObservedLwwDelete && prepared.preassigned.is_none() {
        Box::pin(lww::prepare_delete(&coordinator.replica, &mut command)).await
    } else {
        prepared.overwritten.take().map_or_default(|seen| *seen)
    };
    let write = put::replicate(&coordinator.replica, rings, command, prepared, deadline).await?;
    let seen = if overwritten.is_empty() {
        write.context
    } else {
        write.context.without(&overwritten)
    };
    let context = encode_context(rings, key.hash(), kind, seen);
    let value = match write.value {
        Some((value, expires_at_ms)) => Some((data_types::typed_value(value), expires_at_ms)),
        None if returns_value => {
            Box::pin(read::read_value(coordinator, &key, bucket_version, deadline)).await
        }
        None => None,
    };
    let (typed, expires_at_ms) = value.unzip();
    let remaining_ms = |at_ms: u64| {
        at_ms
            .saturating_sub(coordinator.replica.cluster.clock.now_ms())
            .max(1)
    };
    Ok(WriteReply {
        expires_in_ms: expires_at_ms.filter(|at_ms| *at_ms > 0).map_or(0, remaining_ms),
        context,
        outcome: Some(write.outcome),
        info: Some(response_info(&write.served_by, bucket_version)),
        typed,
    })
}

/// Records the result and latency of a client's write, and sets [`Failure::lacks_op_id`].
pub(super) fn conclude<T>(
    coordinator: &Coordinator,
    operation: ClientOperation,
    lacks_op_id: bool,
    started: Instant,
    result: Result<T, Failure>,
) -> Result<T, Failure> {
    let label = result
        .as_ref()
        .map_or_else(|failure| failure.reason.name(), |_| "ok");
    count_quorum_failure(coordinator, operation, &result);
    coordinator.record_request(operation, label, started.elapsed());
    result.map_err(|mut failure| {
        failure.lacks_op_id = lacks_op_id;
        failure
    })
}

pub(crate) fn operation(write: &ClientWrite) -> ClientOperation {
    match write {
        ClientWrite::Put(_) => ClientOperation::Put,
        ClientWrite::Delete(_) => ClientOperation::Delete,
        ClientWrite::Update(_) => ClientOperation::Update,
    }
}

/// Encodes the context for the reply to a write of this `kind`.
pub(super) fn encode_context(rings: &ActiveRings, hash: KeyHash, kind: WriteKind, seen: Seen) -> Bytes {
    if kind == WriteKind::Value {
        Context { seen }.encode(rings.context_scope(), hash)
    } else {
        absent_context(rings, hash, seen)
    }
}
