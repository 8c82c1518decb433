//! Validates conditional operations against their bucket's policy.

use std::{borrow::Cow, sync::Arc};

use dynamo_clock as clock;
use dynamo_core::{
    bucket::BucketPolicy,
    conditional::{self, ConditionalWrite},
    coordinator::Candidate,
    crdt::{self, TypedUpdate},
    quorum::Quorum,
    retry::Attempt,
    types::OpId,
    version::{Content, KeyState, Seen, Stamp, WriteId},
};
use dynamo_proto::peer::AnyValue;
use dynamo_storage::DataKey;

use crate::{
    cluster::ActiveRings,
    coordinator::{Coordinator, write::to_command},
    deadline::Deadline,
    failure::Failure,
    gossip::policies,
    messages::{
        conditional::ConditionalRequest,
        convert,
        write::{ClientWrite, Command, VersionedWrite, WriteEffect, WriteKind},
    },
    replica::LocalReplica,
};

/// A validated conditional operation.
pub(super) struct CheckedRequest {
    pub(super) request: ConditionalRequest,
    pub(super) policy: BucketPolicy,
    pub(super) key: DataKey,
    /// `None` for a get.
    pub(super) write: Option<CheckedWrite>,
    /// What is known about earlier attempts when the operation arrives.
    pub(super) attempt: Attempt,
}

/// The write of a validated conditional operation.
pub(super) struct CheckedWrite {
    pub(super) command: Command,
    /// The client's op ID, or a random one. Nodes repeat a write themselves when a coordinator is preempted or
    /// stops responding, and must recognize its earlier attempts.
    pub(super) op_id: OpId,
    pub(super) id: WriteId,
    /// The versions that the client expects to replace.
    pub(super) context: Seen,
    expects_absent: bool,
    /// Set if any value satisfies the condition. `context` is then empty.
    pub(super) any_value: Option<AnyValue>,
}

impl CheckedRequest {
    pub(super) async fn new(
        replica: &Arc<LocalReplica>,
        request: ConditionalRequest,
        deadline: Deadline,
    ) -> Result<Self, Failure> {
        let rings = replica.rings_for_write()?;
        let (bucket, version) = match &request {
            ConditionalRequest::Write(write, _) => write.bucket()?,
            ConditionalRequest::Get(get) => (convert::bucket_name(&get.bucket)?, get.bucket_version),
        };
        let policy = policies::get(replica, bucket, version, deadline).await?;
        let (key, write, attempt) = match &request {
            ConditionalRequest::Get(get) => {
                (convert::record_key(&get.bucket, &get.key)?, None, Attempt::First)
            }
            ConditionalRequest::Write(ClientWrite::Delete(delete), _) if delete.force => {
                return Err(Failure::invalid("a conditional delete cannot set force"));
            }
            ConditionalRequest::Write(write, any_value) => {
                if write.depends_on_time(&policy) {
                    replica.cluster.clock.wait_until_checked(deadline).await?;
                }
                let mut write = Cow::Borrowed(write);
                if any_value.is_some_and(|any_value| any_value.keeps_expiry)
                    && let ClientWrite::Put(put) = write.to_mut()
                {
                    // The write keeps the expiry of the value that it replaces, not that of an earlier read.
                    put.expires_at_ms = 0;
                }
                let command = to_command(replica, &rings, &write, &policy)?;
                let expects_absent = write.expects_absent(rings.context_scope(), &command.key);
                let attempt = replica.records.retries.assess(write.attempt());
                (
                    command.key.clone(),
                    Some(CheckedWrite::new(command, expects_absent, *any_value)),
                    attempt,
                )
            }
        };
        Ok(Self {
            request,
            policy,
            key,
            write,
            attempt,
        })
    }

    /// Returns the operation's read quorum and write quorum.
    pub(super) fn quorums(
        &self,
        replica: &LocalReplica,
        rings: &ActiveRings,
    ) -> Result<(Quorum, Quorum), Failure> {
        let bucket = rings.quorum_of(&self.policy)?;
        let requested = self.write.as_ref().map_or(bucket, |write| write.command.quorum);
        // A wider N adds lists of voters instead.
        let w = replica.widen(rings, self.key.bucket(), bucket).w;
        Ok(conditional::quorums(&Quorum { w, ..bucket }, &requested))
    }

    pub(super) fn voters(
        &self,
        replica: &LocalReplica,
        rings: &ActiveRings,
    ) -> Result<Vec<Vec<Candidate>>, Failure> {
        Ok(replica.voters(rings, &self.key, &rings.quorum_of(&self.policy)?))
    }
}

impl CheckedWrite {
    fn new(mut command: Command, expects_absent: bool, any_value: Option<AnyValue>) -> Self {
        if command.kind == WriteKind::ObservedLwwDelete {
            // The condition already protects newer writes.
            command.kind = WriteKind::Delete;
        }
        let random =
            || (u128::from(clock::random_u64()) << 64 | u128::from(clock::random_u64())).to_be_bytes();
        let op_id = command.op_id.unwrap_or_else(random);
        Self {
            id: command.change.write_id(&op_id, command.expires_at_ms),
            op_id,
            context: command
                .context
                .clone()
                .filter(|_| any_value.is_none())
                .unwrap_or_default(),
            expects_absent,
            any_value,
            command,
        }
    }

    pub(super) fn condition(&self, policy: &BucketPolicy) -> ConditionalWrite<'_> {
        let value = match self.command.change.content() {
            Some(Content::Value(value)) if self.command.kind == WriteKind::Value => Some(value),
            _ => None,
        };
        ConditionalWrite {
            conflict: policy.conflict,
            context: &self.context,
            expects_absent: self.expects_absent,
            expects_present: self.any_value.is_some(),
            op_id: self
                .command
                .op_id
                .filter(|_| self.command.kind == WriteKind::Value),
            value,
        }
    }

    /// Applies the write to exactly `state` if it is a CRDT operation. Returns `None` for a put or delete. The
    /// caller must hold the key's lock.
    pub(super) fn apply_update(
        &self,
        coordinator: &Coordinator,
        state: Option<&KeyState>,
        superseded: &Seen,
        stamp: Stamp,
    ) -> Result<Option<VersionedWrite>, Failure> {
        let WriteEffect::Typed(data_type, operation) = &self.command.change else {
            return Ok(None);
        };
        let mut update = TypedUpdate {
            context: Some(superseded.clone()),
            heads: None,
            // A conditional write replaces all versions that its majority has.
            renewals: crdt::Renewals::Known,
            ..self.command.typed_update(operation, &coordinator.replica, stamp)
        };
        update.keeps_expiry &= !self.command.replaces_expiry(state, update.wall_ms);
        let applied = coordinator
            .key_locks
            .apply_update(&self.command.key, *data_type, state, update);
        applied.map(Some)
    }

    /// Returns the content of a put or delete that supersedes `superseded`. Returns `None` for a CRDT operation.
    pub(super) fn content(&self, policy: &BucketPolicy, superseded: &Seen) -> Option<Content> {
        match policy.conflict.data_type() {
            Some(data_type) if self.command.kind == WriteKind::Delete => {
                Some(crdt::tombstone(data_type, superseded).0)
            }
            _ => self.command.change.content().cloned(),
        }
    }

    /// Returns the expiry of a put or delete that replaces the values of `state`.
    pub(super) fn expires_at_ms(&self, state: Option<&KeyState>, now_ms: u64) -> Option<u64> {
        if self.command.removes_expiry(state, now_ms) {
            return None;
        }
        let replaced = state.filter(|_| self.any_value.is_some_and(|any_value| any_value.keeps_expiry));
        let live = replaced.into_iter().flat_map(|state| state.live(now_ms));
        let expiries: Option<Vec<u64>> = live.map(|(_, sibling)| sibling.expires_at_ms).collect();
        expiries
            .and_then(|expiries| expiries.into_iter().max())
            .or(self.command.expires_at_ms)
    }

    /// Returns the dots that the write supersedes in the record, given the context of a get. The context of a
    /// CRDT also has dots that are meaningful only inside the value.
    pub(super) fn superseded_siblings(&self, policy: &BucketPolicy, context: Seen) -> Seen {
        if self.command.kind == WriteKind::Delete && policy.conflict.data_type().is_some() {
            crdt::without_folds(&context)
        } else {
            context
        }
    }
}
