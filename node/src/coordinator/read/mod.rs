//! Serves gets: validates requests, runs the quorum read in `get`, and builds the replies.

pub(crate) mod get;
pub(super) mod late_attempts;
pub(super) mod skipped_reads;
pub(crate) mod touch;

use std::sync::Arc;

use bytes::Bytes;
use dynamo_core::{
    bucket::{BucketPolicy, Conflict, ReadRepair},
    coordinator::{GetOutcome, GetResult},
    mutant,
    quorum::QuorumOverrides,
    types::KeyHash,
    version::{Context, ContextScope, KeyState},
    visibility::{self, VisibleRecord},
};
use dynamo_proto::v1;
use dynamo_storage::DataKey;
use prost::Message;
use tokio::time::Instant;

use self::get::{Query, ReadFanout};
use super::{Coordinator, absent_context, format_failed_replicas, offload, response_info};
use crate::{
    cluster::{ActiveRings, ServedBy},
    deadline::Deadline,
    failure::{Failure, Reason},
    gossip::policies,
    messages::{convert, data_types, reply_size},
    replica::LocalReplica,
    telemetry::metrics::ClientOperation,
};

/// The default limit of gRPC libraries on the size of a received message.
pub(super) const REPLY_BYTES: u32 = 4 << 20;

/// The key with which the client libraries request a bucket's rules from `ReplicaGet`.
const RULES_PROBE_KEY: &[u8] = b"\0";

/// Serves a get and records its metrics.
///
/// # Errors
/// NOT_FOUND with the context of the tombstones; UNAVAILABLE or DEADLINE_EXCEEDED if too few replicas
/// respond.
pub(crate) async fn serve(
    coordinator: &Arc<Coordinator>,
    request: v1::GetRequest,
    deadline: Deadline,
) -> Result<v1::GetResponse, Failure> {
    let started = Instant::now();
    let absent_ok = request.absent_ok;
    let result = read(coordinator, request, ReadPurpose::Get, deadline).await;
    if let Ok(response) = &result {
        coordinator.metrics.siblings(response.versions.len());
    }
    record_get(coordinator, started, result.as_ref().err());
    if absent_ok {
        not_found_to_empty(result)
    } else {
        result
    }
}

/// Records the result and latency of a client's ordinary or linearizable get.
pub(super) fn record_get(coordinator: &Coordinator, started: Instant, failure: Option<&Failure>) {
    if failure.is_some_and(|failure| matches!(failure.reason, Reason::QuorumNotMet | Reason::ReadTimedOut)) {
        coordinator.metrics.record_quorum_failure(ClientOperation::Get);
    }
    let label = failure.map_or("ok", |failure| failure.reason.name());
    coordinator.record_request(ClientOperation::Get, label, started.elapsed());
}

/// Returns this node's replica of a key, for clients that coordinate quorum reads themselves.
///
/// # Errors
/// If the record cannot be read. A read error is never reported as a missing record.
pub(crate) async fn replica_get(
    replica: &Arc<LocalReplica>,
    request: v1::ReplicaGetRequest,
) -> Result<v1::ReplicaGetResponse, Failure> {
    replica.check_region_complete()?;
    let rings = replica.cluster.serving_rings()?;
    if let Some(me) = replica.cluster.membership.me()
        && !request.member_id.is_empty()
        && request.member_id != me.member.as_str()
    {
        let message = format!("this is {}, not {}", me.member, request.member_id);
        return Err(Failure::new(Reason::WrongRecipient, message));
    }
    let key = convert::record_key(&request.bucket, &request.key)?;
    let deadline = Deadline::from_timeout(None, replica.config.limits.request_timeout_ms);
    let policy = policies::get(replica, key.bucket(), request.bucket_version, deadline).await?;
    let is_widened = replica.is_widened(&rings, key.bucket());
    if is_widened && request.key != RULES_PROBE_KEY {
        let message = "the bucket's N or W is changing; get the key from a node instead of coordinating the read in \
                       the client";
        return Err(Failure::new(Reason::NodesOnly, message));
    }
    let read = replica.read_replica(&key).await.map_err(|error| {
        let message = format!(
            "failed to read this node's replica of the key with hash {}: {error}",
            key.hash()
        );
        Failure::new(Reason::CorruptRecord, message)
    })?;
    let mut rules = read_rules(&rings, &policy)?;
    // A read that the client coordinates would bypass the bucket's rate limit.
    let limits = replica.cluster.membership.limits.get(key.bucket());
    rules.nodes_only |= limits.is_some_and(|limits| limits.requests_per_second > 0);
    if !rules.nodes_only && read.state.as_ref().is_some_and(visibility::has_typed) {
        let message = format!(
            "the key with hash {} holds a value of a data type (CRDT), which clients cannot merge; get it \
             from a node instead of coordinating the read in the client",
            key.hash()
        );
        return Err(Failure::new(Reason::NodesOnly, message));
    }
    Ok(v1::ReplicaGetResponse {
        state: read.state.map(|state| state.without_head().encode()),
        suspect: read.suspect || is_widened,
        ring_epoch: rings.epoch(),
        primary: rings.is_primary(&key),
        rules: Some(rules),
    })
}

/// Returns the bucket settings that a client needs to coordinate reads.
fn read_rules(rings: &ActiveRings, policy: &BucketPolicy) -> Result<v1::ReadRules, Failure> {
    let typed = policy.conflict.data_type().is_some();
    Ok(v1::ReadRules {
        quorum: Some(convert::effective_quorum(&rings.quorum_of(policy)?)),
        last_write_wins: policy.conflict == Conflict::Lww,
        nodes_only: typed || policy.read_repair == ReadRepair::Blocking,
        version: policy.version,
    })
}

/// Reads the CRDT value and its expiry after a write whose coordinator may not have the complete value. The
/// write has already succeeded, so a failed or timed-out read returns `None` instead of an error.
pub(super) async fn read_value(
    coordinator: &Arc<Coordinator>,
    key: &DataKey,
    bucket_version: u64,
    deadline: Deadline,
) -> Option<(v1::TypedValue, u64)> {
    let get = v1::GetRequest {
        bucket: key.bucket().to_owned(),
        key: key.key(),
        bucket_version,
        ..v1::GetRequest::default()
    };
    let current = read(coordinator, get, ReadPurpose::Get, deadline).await.ok()?;
    Some((current.typed?, current.typed_expires_at_ms))
}

/// The use of a read's result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadPurpose {
    /// The causal context covers only the versions that the reply includes.
    Get,
    /// Like a get, but a write of the key follows at once.
    Overwrite,
    /// The causal context covers all stored versions, so that a forced delete supersedes them all.
    ForcedDelete,
}

pub(super) async fn read(
    coordinator: &Arc<Coordinator>,
    request: v1::GetRequest,
    purpose: ReadPurpose,
    deadline: Deadline,
) -> Result<v1::GetResponse, Failure> {
    let rings = coordinator.replica.rings_for_read()?;
    let key = convert::record_key(&request.bucket, &request.key)?;
    let policy = policies::get(
        &coordinator.replica,
        key.bucket(),
        request.bucket_version,
        deadline,
    )
    .await?;
    let overrides = QuorumOverrides {
        r: convert::replica_count(request.r.as_ref()),
        pr: convert::replica_count(request.pr.as_ref()),
        ..QuorumOverrides::default()
    };
    let quorum = convert::quorum(&rings.quorum_of(&policy)?, &overrides)?;
    let query = Query {
        quorum,
        read_repair: policy.read_repair,
        key: key.clone(),
        fanout: if purpose == ReadPurpose::Overwrite {
            ReadFanout::BeforeWrite
        } else {
            ReadFanout::Hedged
        },
        now: coordinator.cluster.clock.now(),
    };
    let now_ms = query.now.expired_until_ms;
    let (outcome, served_by) = get::read_quorum(coordinator, &rings, query, deadline).await?;
    mutant!("ExpiryProvesAbsence", let now_ms = coordinator.cluster.clock.expired_until_ms());
    let bytes_max = reply_size::value_capacity(request.reply_bytes_max);
    let state = match &outcome.result {
        GetResult::Found(state) => Some(state),
        _ => None,
    };
    let cost = offload::decode_cost(&policy, state);
    let options = ResponseOptions {
        purpose,
        bytes_max,
        now_ms,
    };
    if cost == 0 {
        return build_response(&rings, &key, &policy, options, outcome, &served_by);
    }
    let offload_key = key.clone();
    let response = move || build_response(&rings, &key, &policy, options, outcome, &served_by);
    // Boxed, so that it does not enlarge the future of a get of a plain value.
    let response = Box::pin(offload::decode(
        &coordinator.replica.records,
        &offload_key,
        cost,
        response,
    ));
    tokio::select! {
        biased;
        response = response => response?,
        () = deadline.reached() => {
            let message = format!("the get of the key with hash {} timed out waiting for other reads of its large value", offload_key.hash());
            Err(Failure::new(Reason::ReadTimedOut, message))
        }
    }
}

#[derive(Clone, Copy)]
struct ResponseOptions {
    purpose: ReadPurpose,
    /// The maximum total size of the values in the response.
    bytes_max: usize,
    /// The time against which expiries are judged, in Unix milliseconds.
    now_ms: u64,
}

fn build_response(
    rings: &ActiveRings,
    key: &DataKey,
    policy: &BucketPolicy,
    ResponseOptions {
        purpose,
        bytes_max,
        now_ms,
    }: ResponseOptions,
    outcome: GetOutcome,
    served_by: &ServedBy,
) -> Result<v1::GetResponse, Failure> {
    match outcome.result {
        GetResult::Found(state) => {
            let Some(mut visible) = visibility::visible_record(policy.conflict, &state, now_ms) else {
                return Err(not_found(rings, key, policy, Some(state), served_by));
            };
            if purpose == ReadPurpose::ForcedDelete {
                visible.context.union(&state.context_seen());
            }
            let mut response = found_response(rings.context_scope(), key.hash(), &state, visible, bytes_max)?;
            response.info = Some(response_info(served_by, policy.version));
            if served_by.fallbacks_counted > 0 {
                response.context = super::retry::marked_context::mark(
                    &response.context,
                    &state,
                    rings.context_scope(),
                    key,
                )?;
            }
            Ok(response)
        }
        GetResult::Absent(state) => Err(not_found(rings, key, policy, state, served_by)),
        unavailable @ GetResult::Unavailable { .. } => Err(self::unavailable(key, unavailable)),
    }
}

/// Builds the reply from the visible part of a record, with at most `bytes_max` bytes of values. The
/// reply's context excludes siblings that do not fit.
///
/// # Errors
/// If not even one value fits.
pub(crate) fn found_response(
    scope: ContextScope,
    hash: KeyHash,
    state: &KeyState,
    visible: VisibleRecord<'_>,
    bytes_max: usize,
) -> Result<v1::GetResponse, Failure> {
    let typed = visible.typed.map(data_types::typed_value);
    let typed_bytes = typed.as_ref().map_or(0, Message::encoded_len);
    if typed_bytes > bytes_max {
        return Err(reply_size::too_large(typed_bytes));
    }
    let plain = visible.plain.into_iter();
    let plain = plain.filter_map(|(dot, sibling)| Some((dot, convert::version(sibling)?)));
    let (versions, omitted) = reply_size::select_fitting(plain.collect(), bytes_max - typed_bytes)?;
    let omitted_count = omitted.len() as u32;
    let mut seen = visible.context;
    if omitted_count > 0 {
        seen = seen.without(&omitted.into_iter().collect());
    }
    Ok(v1::GetResponse {
        versions,
        typed,
        typed_expires_at_ms: visible.typed_expires_at_ms.unwrap_or(0),
        left_out: omitted_count,
        context: Context { seen }.encode(scope, hash),
        deleted_concurrently: state.has_tombstone(),
        info: None,
    })
}

/// Returns the failure for a get that did not meet its quorum.
pub(crate) fn unavailable(key: &DataKey, result: GetResult) -> Failure {
    let GetResult::Unavailable {
        needed,
        got,
        timed_out,
        failed,
    } = result
    else {
        return Failure::new(Reason::QuorumNotMet, "the get ended early");
    };
    let reason = if timed_out {
        Reason::ReadTimedOut
    } else {
        Reason::QuorumNotMet
    };
    let message = format!(
        "the get of the key with hash {} received {got} of {needed} required responses{}; try again",
        key.hash(),
        format_failed_replicas(&failed)
    );
    Failure::new(reason, message)
}

/// Builds the reply to a linearizable get, or to a conditional write whose condition failed. The reply has no
/// value if the key is absent.
///
/// # Errors
/// If the value does not fit in `reply_bytes_max`.
pub(super) fn current_response(
    rings: &ActiveRings,
    key: &DataKey,
    policy: &BucketPolicy,
    state: Option<KeyState>,
    served_by: &ServedBy,
    reply_bytes_max: u32,
    now_ms: u64,
) -> Result<v1::GetResponse, Failure> {
    let outcome = GetOutcome {
        acks: served_by.acks,
        fallbacks_counted: served_by.fallbacks_counted,
        result: state.map_or(GetResult::Absent(None), GetResult::Found),
    };
    let bytes_max = reply_size::value_capacity(reply_bytes_max);
    not_found_to_empty(build_response(
        rings,
        key,
        policy,
        ResponseOptions {
            purpose: ReadPurpose::Get,
            bytes_max,
            now_ms,
        },
        outcome,
        served_by,
    ))
}

/// Converts NOT_FOUND to a reply without values that carries the context of the tombstones.
pub(super) fn not_found_to_empty(
    result: Result<v1::GetResponse, Failure>,
) -> Result<v1::GetResponse, Failure> {
    match result {
        Err(Failure {
            not_found: Some(absent),
            ..
        }) => Ok(v1::GetResponse {
            context: absent.context,
            info: absent.info,
            ..v1::GetResponse::default()
        }),
        result => result,
    }
}

fn not_found(
    rings: &ActiveRings,
    key: &DataKey,
    policy: &BucketPolicy,
    state: Option<KeyState>,
    served_by: &ServedBy,
) -> Failure {
    let hash = key.hash();
    let context = state.map_or_else(Bytes::new, |state| {
        absent_context(rings, hash, state.context_seen())
    });
    let info = Some(response_info(served_by, policy.version));
    not_found_failure(hash, v1::NotFound { context, info })
}

pub(super) fn not_found_failure(hash: KeyHash, details: v1::NotFound) -> Failure {
    let mut failure = Failure::new(
        Reason::KeyNotFound,
        format!("no value under the key with hash {hash}"),
    );
    failure.not_found = Some(Box::new(details));
    failure
}
