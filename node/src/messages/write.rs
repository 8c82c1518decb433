//! Validates client write requests and converts them to the [`Command`] that a coordinator executes. Also
//! converts the replies.

use bytes::Bytes;
use dynamo_core::{
    bucket::{BucketPolicy, Conflict, NO_EXPIRY_MS},
    crdt::{self, DataType, OperationError, Renewals, TypedOperation},
    quorum::{Quorum, QuorumOverrides},
    retry::Attempt,
    types::OpId,
    version::{
        Content, Context, ContextScope, Dot, KeyState, Receipt, Seen, Stamp, TOMBSTONE_EXPIRY_MS, WriteId,
    },
};
use dynamo_proto::{peer, v1};
use dynamo_storage::DataKey;

use super::{convert, data_types, old_import::is_old_import};
use crate::{
    failure::{Failure, Reason},
    limit::Limit,
};

/// A validated put, delete or update.
#[derive(Debug, Clone)]
pub(crate) struct Command {
    pub(crate) key: DataKey,
    pub(crate) change: WriteEffect,
    /// The write's causal context: the versions that the client has seen. `None` if the client sent no
    /// context.
    pub(crate) context: Option<Seen>,
    pub(crate) kind: WriteKind,
    pub(crate) op_id: Option<OpId>,
    pub(crate) attempt: Attempt,
    /// If true, the op ID is reused for later writes of the same value, so the write gets no receipt.
    pub(crate) reuses_op_id: bool,
    /// The time at which the written value expires, in Unix milliseconds. `None` sets no expiry.
    pub(crate) expires_at_ms: Option<u64>,
    /// If true, an existing CRDT keeps its expiry, and `expires_at_ms` applies only to a new one.
    pub(crate) keeps_expiry: bool,
    /// If true, `expires_at_ms` also applies to an existing CRDT that has no expiry.
    pub(crate) must_expire: bool,
    /// [`BucketPolicy::ttl_removed_ms`] if the write keeps the value's expiry only for lack of a TTL, and otherwise 0.
    pub(crate) ttl_removed_ms: u64,
    /// If true, the written value [has its own expiry](dynamo_core::version::Sibling::has_own_expiry), if any.
    pub(crate) has_own_expiry: bool,
    /// True for a put whose expiry does not come from a TTL in the request.
    pub(crate) has_absolute_expiry: bool,
    pub(crate) quorum: Quorum,
    /// The version of the bucket policy that the request was validated against.
    pub(crate) bucket_version: u64,
    /// If true, the reply includes the CRDT value after the write.
    pub(crate) returns_value: bool,
    /// Set for an unconditional CRDT update, before it is applied.
    pub(crate) base: UpdateBase,
}

/// The coordinator's knowledge of the value that a CRDT update starts from.
#[derive(Debug, Clone, Default)]
pub(crate) struct UpdateBase {
    /// The time against which expiries are judged, in Unix milliseconds. `None` stands for the current time.
    pub(crate) as_of_ms: Option<u64>,
    pub(crate) renewals: Renewals,
    /// The conditional writes of the key that are known to have taken effect.
    pub(crate) chosen: Seen,
}

/// Distinguishes deletes, which the coordinator handles specially, from other writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// A put or an update.
    Value,
    Delete,
    /// A delete without `force` in a last-write-wins bucket. It must not remove writes that are newer than
    /// those that the client has read.
    ObservedLwwDelete,
}

/// The change that a write makes to the record.
#[derive(Debug, Clone)]
pub(crate) enum WriteEffect {
    /// A value or a tombstone. Versions that the context does not cover remain as siblings.
    Siblings(Content),
    /// A value or a tombstone in a last-write-wins bucket.
    Lww(Content),
    /// A CRDT operation.
    Typed(DataType, TypedOperation),
    /// A value or a tombstone with a predetermined timestamp. It supersedes only the versions that its
    /// context covers, regardless of the bucket's policy.
    Stamped(Content, Stamp),
}

/// A write to which the coordinator has assigned its version (dot), as the delta that all replicas must
/// merge.
#[derive(Debug, Clone)]
pub(crate) struct VersionedWrite {
    pub(crate) dot: Dot,
    pub(crate) delta: KeyState,
    /// The causal context to return to the client.
    pub(crate) context: Seen,
}

/// The settings that a write is validated against.
pub(crate) struct WriteRules<'a> {
    pub(crate) policy: &'a BucketPolicy,
    /// The bucket's default quorum, which the request may override.
    pub(crate) quorum: Quorum,
    pub(crate) scope: ContextScope,
    pub(crate) value_bytes_max: usize,
    /// The time from which TTLs count, in Unix milliseconds.
    pub(crate) now_ms: u64,
    /// True if the bucket's TTL was removed, and the cluster can mark the expiries that were set since.
    pub(crate) marks_own_expiry: bool,
}

/// A client's write request, before validation.
#[derive(Debug, Clone)]
pub(crate) enum ClientWrite {
    Put(v1::PutRequest),
    Delete(v1::DeleteRequest),
    Update(v1::UpdateRequest),
}

/// The reply fields that all kinds of write share.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriteReply {
    pub(crate) context: Bytes,
    pub(crate) outcome: Option<v1::WriteOutcome>,
    pub(crate) info: Option<v1::ResponseInfo>,
    /// The CRDT value after an update with `return_value`.
    pub(crate) typed: Option<v1::TypedValue>,
    /// The milliseconds until `typed` expires. 0 if it never expires, or if that is unknown.
    pub(crate) expires_in_ms: u64,
}

impl Command {
    /// Returns the ID that identifies the write's retries, or `None` if the write has no unique op ID.
    pub(crate) fn write_id(&self) -> Option<WriteId> {
        let op_id = self.op_id.filter(|_| !self.reuses_op_id)?;
        Some(self.change.write_id(&op_id, self.expires_at_ms))
    }
}

impl WriteEffect {
    /// Returns the ID of the write that makes this change with the given op ID and expiry.
    pub(crate) fn write_id(&self, op_id: &OpId, expires_at_ms: Option<u64>) -> WriteId {
        match self.content() {
            Some(content) => WriteId::of_content(op_id, content, expires_at_ms),
            None => WriteId::of_update(op_id),
        }
    }

    /// Returns true if the coordinator's clock decides whether the change wins against a concurrent one.
    pub(crate) fn is_ordered_by_time(&self) -> bool {
        match self {
            Self::Lww(_) => true,
            Self::Typed(_, operation) => operation.assigns_register(),
            Self::Siblings(_) | Self::Stamped(..) => false,
        }
    }

    /// Returns the value or tombstone to write, or `None` for a CRDT operation.
    pub(crate) fn content(&self) -> Option<&Content> {
        match self {
            Self::Siblings(content) | Self::Lww(content) | Self::Stamped(content, _) => Some(content),
            Self::Typed(..) => None,
        }
    }
}

impl VersionedWrite {
    /// Describes the write `dot`, which `delta` holds, to a client that sent the context `request`.
    pub(crate) fn new(request: &Seen, dot: Dot, delta: KeyState, is_typed: bool) -> Self {
        let context = reply_context(request, dot, &delta, is_typed);
        Self { dot, delta, context }
    }
}

/// Returns the causal context for the reply to the write `dot`. `is_typed` is true for a CRDT operation.
pub(crate) fn reply_context(request: &Seen, dot: Dot, delta: &KeyState, is_typed: bool) -> Seen {
    // A retry that reads first has a context from after its first attempt, which may cover later values that
    // the write has not replaced.
    let empty = Seen::new();
    if dot == Receipt::NO_OP_DOT {
        return empty;
    }
    let request = if request.contains(&dot) { &empty } else { request };
    if is_typed {
        crdt::reply_context(request, dot, delta)
    } else {
        Context::for_reply(request, dot).seen
    }
}

impl ClientWrite {
    /// Returns the idempotency key that identifies retries of this write. May be empty.
    pub(crate) fn op_id(&self) -> &Bytes {
        match self {
            Self::Put(put) => &put.op_id,
            Self::Delete(delete) => &delete.op_id,
            Self::Update(update) => &update.op_id,
        }
    }

    /// Returns what the client has reported about earlier attempts. Without an op ID, none can be identified.
    pub(crate) fn attempt(&self) -> Attempt {
        let attempt = match self {
            Self::Put(put) => put.attempt,
            Self::Delete(delete) => delete.attempt,
            Self::Update(update) => update.attempt,
        };
        parse_attempt(attempt, self.op_id())
    }

    /// Returns true if the effect of the write under `policy` depends on the current time.
    pub(crate) fn depends_on_time(&self, policy: &BucketPolicy) -> bool {
        self.starts_ttl(policy) || policy.conflict != Conflict::Siblings
    }

    /// Returns true if the write's expiry under `policy` counts from the current time.
    pub(crate) fn starts_ttl(&self, policy: &BucketPolicy) -> bool {
        let (expires_at_ms, ttl_ms) = match self {
            Self::Put(put) => (put.expires_at_ms, put.ttl_ms),
            Self::Update(update) => (update.expires_at_ms, update.ttl_ms.max(update.initial_ttl_ms)),
            Self::Delete(_) => return false,
        };
        expires_at_ms == 0 && (ttl_ms > 0 || policy.expires_at_ms(0).is_some())
    }

    /// Returns the ID under which a delete or an update is logged, or `None` without a valid op ID.
    pub(crate) fn removal_id(&self) -> Option<WriteId> {
        let op_id = convert::op_id(self.op_id()).ok()??;
        match self {
            Self::Put(_) => None,
            Self::Delete(_) => Some(WriteId::of_content(&op_id, &Content::Tombstone, None)),
            Self::Update(_) => Some(WriteId::of_update(&op_id)),
        }
    }

    pub(crate) fn quorum_overrides(&self) -> QuorumOverrides {
        match self {
            Self::Put(put) => overrides(put.w, put.pw, put.dw, put.zones),
            Self::Delete(delete) => overrides(delete.w, delete.pw, delete.dw, delete.zones),
            Self::Update(update) => overrides(update.w, update.pw, update.dw, update.zones),
        }
    }

    /// Returns the write with its causal context replaced.
    pub(crate) fn with_context(self, context: Bytes) -> Self {
        match self {
            Self::Put(put) => Self::Put(v1::PutRequest { context, ..put }),
            Self::Delete(delete) => Self::Delete(v1::DeleteRequest { context, ..delete }),
            Self::Update(update) => Self::Update(v1::UpdateRequest { context, ..update }),
        }
    }

    /// Sets the op ID and the report about earlier attempts.
    pub(crate) fn set_attempt(&mut self, op_id: OpId, attempt: Attempt) {
        let fields = match self {
            Self::Put(put) => (&mut put.op_id, &mut put.attempt),
            Self::Delete(delete) => (&mut delete.op_id, &mut delete.attempt),
            Self::Update(update) => (&mut update.op_id, &mut update.attempt),
        };
        *fields.0 = Bytes::copy_from_slice(&op_id);
        *fields.1 = Some(v1::Attempt {
            retry_age_ms: attempt
                .age_ms()
                .map_or(0, |age_ms| age_ms.try_into().unwrap_or(u32::MAX)),
            may_be_retry: attempt == Attempt::PossibleRetry,
        });
    }

    /// Marks a first attempt as one that another attempt may precede or follow.
    pub(crate) fn mark_possible_retry(&mut self) {
        let attempt = match self {
            Self::Put(put) => &mut put.attempt,
            Self::Delete(delete) => &mut delete.attempt,
            Self::Update(update) => &mut update.attempt,
        };
        attempt.get_or_insert_default().may_be_retry = true;
    }

    /// Returns the bucket name and the key, neither validated.
    pub(crate) fn key(&self) -> (&str, &[u8]) {
        match self {
            Self::Put(put) => (&put.bucket, &put.key),
            Self::Delete(delete) => (&delete.bucket, &delete.key),
            Self::Update(update) => (&update.bucket, &update.key),
        }
    }

    /// Returns the validated bucket name, and the policy version that the client knows.
    pub(crate) fn bucket(&self) -> Result<(&str, u64), Failure> {
        let (bucket, version) = match self {
            Self::Put(put) => (&put.bucket, put.bucket_version),
            Self::Delete(delete) => (&delete.bucket, delete.bucket_version),
            Self::Update(update) => (&update.bucket, update.bucket_version),
        };
        Ok((convert::bucket_name(bucket)?, version))
    }

    /// Returns true if the client expects the key to have no value: the write's causal context comes from a
    /// read that found none, or from a delete.
    pub(crate) fn expects_absent(&self, scope: ContextScope, key: &DataKey) -> bool {
        Context::is_absent(self.context(), scope, key.hash())
    }

    pub(crate) fn context(&self) -> &Bytes {
        match self {
            Self::Put(put) => &put.context,
            Self::Delete(delete) => &delete.context,
            Self::Update(update) => &update.context,
        }
    }

    pub(crate) fn command(&self, rules: &WriteRules<'_>) -> Result<Command, Failure> {
        match self {
            Self::Put(put) => put_command(rules, put, self.quorum_overrides()),
            Self::Delete(delete) => delete_command(rules, delete, self.quorum_overrides()),
            Self::Update(update) => update_command(rules, update, self.quorum_overrides()),
        }
    }

    /// Converts the write to a request for forwarding to a coordinator.
    pub(crate) fn into_forwarded(self, bucket_version: u64) -> peer::coordinate_request::Request {
        use peer::coordinate_request::Request;
        match self {
            Self::Put(put) => Request::Put(v1::PutRequest {
                bucket_version,
                ..put
            }),
            Self::Delete(delete) => Request::Delete(v1::DeleteRequest {
                bucket_version,
                ..delete
            }),
            Self::Update(update) => Request::Update(v1::UpdateRequest {
                bucket_version,
                ..update
            }),
        }
    }
}

fn parse_attempt(attempt: Option<v1::Attempt>, op_id: &[u8]) -> Attempt {
    match attempt {
        _ if op_id.is_empty() => Attempt::First,
        None => Attempt::PossibleRetry,
        Some(attempt) if attempt.retry_age_ms > 0 => Attempt::Retry {
            age_ms: attempt.retry_age_ms.into(),
        },
        Some(attempt) if attempt.may_be_retry => Attempt::PossibleRetry,
        Some(_) => Attempt::First,
    }
}

fn put_command(
    rules: &WriteRules<'_>,
    put: &v1::PutRequest,
    overrides: QuorumOverrides,
) -> Result<Command, Failure> {
    let policy = rules.policy;
    let key = convert::record_key(&put.bucket, &put.key)?;
    if let Some(data_type) = policy.conflict.data_type() {
        let message = format!(
            "bucket {:?} holds values of type {data_type}, which are written with Update; put plain values \
             into another bucket",
            key.bucket()
        );
        return Err(Failure::new(Reason::WrongKind, message));
    }
    let value = convert::value(put.value.clone(), rules.value_bytes_max)?;
    let is_implicit = (put.expires_at_ms, put.ttl_ms) == (0, 0) && put.default_expires_at_ms > 0;
    let expires_at_ms = match (put.expires_at_ms, put.ttl_ms) {
        (0, 0) => policy
            .expires_at_ms(rules.now_ms)
            .or((put.default_expires_at_ms > 0).then_some(put.default_expires_at_ms)),
        (0, ttl_ms) => Some(rules.now_ms.saturating_add(ttl_ms)),
        (NO_EXPIRY_MS, _) => None,
        (expires_at_ms, _) => Some(expires_at_ms),
    };
    Ok(Command {
        context: context(&put.context, rules.scope, &key)?,
        kind: WriteKind::Value,
        change: change(policy, Content::Value(value)),
        op_id: convert::op_id(&put.op_id)?,
        attempt: parse_attempt(put.attempt, &put.op_id),
        reuses_op_id: is_old_import(put),
        expires_at_ms,
        keeps_expiry: false,
        must_expire: false,
        ttl_removed_ms: if is_implicit { policy.ttl_removed_ms } else { 0 },
        has_own_expiry: rules.marks_own_expiry && !put.removable_expiry,
        has_absolute_expiry: put.expires_at_ms > 0 || put.ttl_ms == 0,
        quorum: convert::quorum(&rules.quorum, &overrides)?,
        bucket_version: policy.version,
        returns_value: false,
        base: UpdateBase::default(),
        key,
    })
}

fn delete_command(
    rules: &WriteRules<'_>,
    delete: &v1::DeleteRequest,
    overrides: QuorumOverrides,
) -> Result<Command, Failure> {
    let policy = rules.policy;
    let key = convert::record_key(&delete.bucket, &delete.key)?;
    if delete.context.is_empty() {
        return Err(Failure::new(
            Reason::ContextRequired,
            "a delete needs the context of a get, so that it deletes only the versions that were read; or \
             set force",
        ));
    }
    let seen = convert::context(&delete.context, rules.scope, key.hash())?;
    let ((content, seen), expires_at_ms) = match policy.conflict.data_type() {
        Some(data_type) => (crdt::tombstone(data_type, &seen), Some(TOMBSTONE_EXPIRY_MS)),
        None => ((Content::Tombstone, seen), None),
    };
    Ok(Command {
        context: Some(seen),
        kind: if policy.conflict == Conflict::Lww && !delete.force {
            WriteKind::ObservedLwwDelete
        } else {
            WriteKind::Delete
        },
        change: change(policy, content),
        op_id: convert::op_id(&delete.op_id)?,
        attempt: parse_attempt(delete.attempt, &delete.op_id),
        reuses_op_id: false,
        expires_at_ms,
        keeps_expiry: false,
        must_expire: false,
        ttl_removed_ms: 0,
        has_own_expiry: false,
        has_absolute_expiry: false,
        quorum: convert::quorum(&rules.quorum, &overrides)?,
        bucket_version: policy.version,
        returns_value: false,
        base: UpdateBase::default(),
        key,
    })
}

fn wrong_kind(policy: &BucketPolicy, bucket: &str, update: &v1::UpdateRequest) -> Failure {
    let (purpose, conflict) = data_types::describe_operation(update);
    let contents = match policy.conflict.data_type() {
        Some(data_type) => format!("values of type {data_type}"),
        None => "plain values, which are written with Put".to_owned(),
    };
    // Suggest a new bucket if this bucket may be used for plain values, which another policy would reject.
    let advice = if policy.version == 0 && bucket != convert::DEFAULT_BUCKET {
        format!("to {purpose} in bucket {bucket:?}: dynamoctl bucket set {bucket} --conflict {conflict}")
    } else {
        format!("to {purpose}, use a separate bucket: dynamoctl bucket set NAME --conflict {conflict}")
    };
    Failure::new(
        Reason::WrongKind,
        format!("bucket {bucket:?} holds {contents}; {advice}"),
    )
}

fn update_command(
    rules: &WriteRules<'_>,
    update: &v1::UpdateRequest,
    overrides: QuorumOverrides,
) -> Result<Command, Failure> {
    let policy = rules.policy;
    let key = convert::record_key(&update.bucket, &update.key)?;
    let Some(data_type) = policy.conflict.data_type() else {
        return Err(wrong_kind(policy, key.bucket(), update));
    };
    let operation = data_types::operation(update)?;
    operation.check(data_type).map_err(|error| match error {
        OperationError::WrongType(_) => wrong_kind(policy, key.bucket(), update),
        error => Failure::invalid(error.to_string()).at_limit(Limit::UpdateSize),
    })?;
    if update.op_id.is_empty() && crdt::is_wide(&operation) {
        Limit::WideMapUpdate.record();
    }
    if operation.is_removal() && update.context.is_empty() {
        return Err(Failure::new(
            Reason::ContextRequired,
            "a removal needs the context of a get, so that it removes only the elements that were read",
        ));
    }
    let (expires_at_ms, keeps_expiry) = update_expiry(policy, rules.now_ms, update)?;
    let is_implicit = keeps_expiry && update.initial_ttl_ms == 0;
    Ok(Command {
        change: WriteEffect::Typed(data_type, operation),
        context: context(&update.context, rules.scope, &key)?,
        kind: WriteKind::Value,
        op_id: convert::op_id(&update.op_id)?,
        attempt: parse_attempt(update.attempt, &update.op_id),
        reuses_op_id: false,
        expires_at_ms,
        keeps_expiry,
        must_expire: update.must_expire && update.initial_ttl_ms > 0,
        ttl_removed_ms: if is_implicit { policy.ttl_removed_ms } else { 0 },
        has_own_expiry: rules.marks_own_expiry && !update.removable_expiry,
        has_absolute_expiry: false,
        quorum: convert::quorum(&rules.quorum, &overrides)?,
        bucket_version: policy.version,
        returns_value: update.return_value,
        base: UpdateBase::default(),
        key,
    })
}

/// Returns [`Command::expires_at_ms`] and [`Command::keeps_expiry`] for an update of a CRDT.
pub(crate) fn update_expiry(
    policy: &BucketPolicy,
    now_ms: u64,
    update: &v1::UpdateRequest,
) -> Result<(Option<u64>, bool), Failure> {
    Ok(
        match (update.expires_at_ms, update.ttl_ms, update.initial_ttl_ms) {
            (0, 0, 0) => {
                let expiry = policy.expires_at_ms(now_ms);
                let removed = (policy.ttl_removed_ms > 0).then_some(NO_EXPIRY_MS);
                (expiry.or(removed), update.keep_expiry && expiry.is_none())
            }
            (NO_EXPIRY_MS, 0, 0) => (None, false),
            (expires_at_ms, 0, 0) => (Some(expires_at_ms), false),
            (0, ttl_ms, 0) => (Some(now_ms.saturating_add(ttl_ms)), false),
            (0, 0, ttl_ms) => (Some(now_ms.saturating_add(ttl_ms)), true),
            _ => {
                return Err(Failure::invalid(
                    "an update takes at most one of a TTL, an initial TTL and an absolute expiry",
                ));
            }
        },
    )
}

/// Decodes the client's context. Returns `None` if the client sent no context.
fn context(bytes: &Bytes, scope: ContextScope, key: &DataKey) -> Result<Option<Seen>, Failure> {
    let sent = !bytes.is_empty();
    let seen = convert::context(bytes, scope, key.hash())?;
    Ok(sent.then_some(seen))
}

fn change(policy: &BucketPolicy, content: Content) -> WriteEffect {
    match policy.conflict {
        Conflict::Lww => WriteEffect::Lww(content),
        _ => WriteEffect::Siblings(content),
    }
}

fn overrides(
    w: Option<v1::Replicas>,
    pw: Option<v1::Replicas>,
    dw: Option<v1::Replicas>,
    zones: Option<v1::Replicas>,
) -> QuorumOverrides {
    QuorumOverrides {
        w: convert::replica_count(w.as_ref()),
        pw: convert::replica_count(pw.as_ref()),
        dw: convert::replica_count(dw.as_ref()),
        zones: convert::replica_count(zones.as_ref()),
        ..QuorumOverrides::default()
    }
}

impl WriteReply {
    /// Converts the coordinator's response to a forwarded write, and increments its hop count.
    pub(crate) fn from_forwarded(response: peer::CoordinateResponse) -> Result<Self, Failure> {
        use peer::coordinate_response::Response;
        let (context, outcome, info, typed, expires_in_ms) = match response.response {
            Some(Response::Put(put)) => (put.context, put.outcome, put.info, None, 0),
            Some(Response::Delete(delete)) => (delete.context, delete.outcome, delete.info, None, 0),
            Some(Response::Update(update)) => (
                update.context,
                update.outcome,
                update.info,
                update.typed,
                update.expires_in_ms,
            ),
            _ => {
                return Err(Failure::internal(
                    "the coordinator returned an unexpected response type for a forwarded write",
                ));
            }
        };
        let info = info.map(|info| v1::ResponseInfo {
            hops: info.hops + 1,
            ..info
        });
        Ok(Self {
            context,
            outcome,
            info,
            typed,
            expires_in_ms,
        })
    }

    /// Reports the votes of a conditional write: `acks` primaries in `zones` zones have synced it.
    pub(crate) fn report_votes(&mut self, acks: u32, zones: u32, quorum: &Quorum) {
        self.outcome = Some(v1::WriteOutcome {
            state: v1::write_outcome::State::Applied.into(),
            acks,
            primaries: acks,
            durable: acks,
            fallbacks_counted: 0,
            zones,
        });
        if let Some(info) = &mut self.info {
            (info.acks, info.quorum) = (acks, Some(convert::effective_quorum(quorum)));
        }
    }

    pub(crate) fn into_put(self) -> v1::PutResponse {
        let Self {
            context,
            outcome,
            info,
            ..
        } = self;
        v1::PutResponse {
            context,
            outcome,
            info,
        }
    }

    pub(crate) fn into_delete(self) -> v1::DeleteResponse {
        let Self {
            context,
            outcome,
            info,
            ..
        } = self;
        v1::DeleteResponse {
            context,
            outcome,
            info,
        }
    }

    pub(crate) fn into_update(self) -> v1::UpdateResponse {
        let Self {
            context,
            outcome,
            info,
            typed,
            expires_in_ms,
        } = self;
        v1::UpdateResponse {
            context,
            outcome,
            info,
            typed,
            expires_in_ms,
        }
    }
}
