//! Converts a validated write to the operation that the storage writer applies.

use dynamo_core::{
    bucket::{NO_EXPIRY_MS, has_removable_expiry},
    crdt::{self, DataType, LeafType, TypedOperation, TypedUpdate},
    mutant,
    replica::Update,
    version::{Content, KeyState, Stamp},
};
use dynamo_storage::writer::WriteIntent;

use crate::{
    messages::write::{Command, WriteEffect},
    replica::LocalReplica,
};

impl Command {
    /// Returns true for an update of a counter or map.
    pub(super) fn may_have_increments(&self) -> bool {
        matches!(
            self.change,
            WriteEffect::Typed(DataType::Leaf(LeafType::Counter) | DataType::Map, _)
        )
    }

    /// Returns the data type of the value to include in the reply, or `None` if the reply has no value.
    pub(in crate::coordinator) fn reply_type(&self) -> Option<DataType> {
        match &self.change {
            WriteEffect::Typed(data_type, _) if self.returns_value => Some(*data_type),
            _ => None,
        }
    }

    /// Returns true if the write must not keep the expiry of `record`: it [removes](Self::removes_expiry) that
    /// expiry, or it must expire and `record` does not.
    pub(in crate::coordinator) fn replaces_expiry(&self, record: Option<&KeyState>, now_ms: u64) -> bool {
        let never_expires = |record: &KeyState| {
            let live = record.live(now_ms).into_iter();
            let latest = live.filter_map(|(_, sibling)| sibling.expires_at_ms).max();
            !record.is_deleted(now_ms) && latest.is_none_or(|expiry_ms| expiry_ms == NO_EXPIRY_MS)
        };
        (self.must_expire && record.is_some_and(never_expires)) || self.removes_expiry(record, now_ms)
    }

    /// Returns true if the write removes the expiry of `record` instead of keeping it, because the bucket's
    /// removed TTL may have set that expiry. A CRDT that has no expiry also counts, so that its update
    /// [renews concurrent updates](dynamo_core::bucket::NO_EXPIRY_MS). So does a plain value without an expiry,
    /// unless the put has read a newer version: the client may pass an expiry that an earlier write has removed.
    pub(in crate::coordinator) fn removes_expiry(&self, record: Option<&KeyState>, now_ms: u64) -> bool {
        let Some(record) = record.filter(|_| self.ttl_removed_ms > 0) else {
            return false;
        };
        let has_expiry = || {
            let mut live = record.live(now_ms).into_iter();
            live.any(|(_, sibling)| sibling.expires_at_ms.is_some())
        };
        let has_seen = |context| record.seen().descends(context);
        let is_current = self.change.content().is_none() || self.context.as_ref().is_some_and(has_seen);
        has_removable_expiry(record, self.ttl_removed_ms, now_ms)
            || (is_current && !record.is_deleted(now_ms) && !has_expiry())
    }

    /// Builds the operation for the storage writer, timestamped with this node's clock.
    pub(in crate::coordinator) fn intent(&self, replica: &LocalReplica) -> WriteIntent {
        let stamp = replica.stamp();
        let update = |content: &Content| {
            let op_id = self.op_id;
            mutant!("ForgetOpIds", let op_id = op_id.filter(|_| *content == Content::Tombstone));
            Update {
                content: content.clone(),
                context: self.context.clone().unwrap_or_default(),
                op_id,
                stamp,
                expires_at_ms: self.expires_at_ms,
                has_own_expiry: self.has_own_expiry,
                has_absolute_expiry: self.has_absolute_expiry,
            }
        };
        match &self.change {
            WriteEffect::Siblings(content) => WriteIntent::Siblings(update(content)),
            WriteEffect::Lww(content) => WriteIntent::Lww {
                update: update(content),
                wall_ms: replica.cluster.clock.now_ms(),
            },
            WriteEffect::Stamped(content, stamp) => WriteIntent::Siblings(Update {
                stamp: *stamp,
                ..update(content)
            }),
            WriteEffect::Typed(data_type, operation) => WriteIntent::Typed {
                data_type: *data_type,
                update: self.typed_update(operation, replica, stamp),
            },
        }
    }

    /// Returns the conditional writes that an unconditional update may build on.
    pub(super) fn head_filter(&self, replica: &LocalReplica) -> crdt::HeadFilter {
        crdt::HeadFilter {
            region: replica.cluster.head_region(),
            chosen: self.base.chosen.clone(),
        }
    }

    /// Returns the time against which a CRDT update judges expiries, in Unix milliseconds.
    pub(super) fn as_of_ms(&self, replica: &LocalReplica) -> u64 {
        self.base
            .as_of_ms
            .unwrap_or_else(|| replica.cluster.clock.expired_until_ms())
    }

    /// Builds the input for applying `operation`, the CRDT operation of this command.
    pub(in crate::coordinator) fn typed_update(
        &self,
        operation: &TypedOperation,
        replica: &LocalReplica,
        stamp: Stamp,
    ) -> TypedUpdate {
        TypedUpdate {
            operation: operation.clone(),
            context: self.context.clone(),
            op_id: self.op_id,
            stamp,
            expires_at_ms: self.expires_at_ms,
            keeps_expiry: self.keeps_expiry,
            has_own_expiry: self.has_own_expiry,
            wall_ms: self.as_of_ms(replica),
            renewals: self.base.renewals,
            heads: Some(self.head_filter(replica)),
            value_bytes_max: replica.config.limits.value_bytes_max,
        }
    }
}
