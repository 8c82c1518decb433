//! Client writes to the local replica, whether this node or a peer coordinates them.
//!
//! This module enforces one invariant: while the store may still turn out to be rolled back and be
//! quarantined, every write is also stored as a hint for this node, so that it survives the quarantine.
//! Repair writes are exempt, because their data exists on another node. They use [`LocalReplica::repair`].

use std::time::Duration;

use dynamo_core::{
    coordinator::{Ack, FailureKind, ReplicaFailure},
    health::Use,
    mutant,
    types::MemberId,
    version::{KeyState, Receipt, WriteId},
};
use dynamo_storage::{
    DataKey,
    hints::HintError,
    writer::{Committed, MergeSource, PreparedWrite, RecordSummary, WriteError, WriteIntent},
};

use crate::{
    messages::old_import::is_from_old_import,
    replica::LocalReplica,
    telemetry::timeline::{self, WaitCause},
};

/// A local write that has been assigned its dot (version ID) but is not committed yet.
pub(crate) struct PendingWrite {
    pub(crate) prepared: PreparedWrite,
    safety_hint: Option<Box<KeyState>>,
}

// The futures of hint writes are boxed, so that they do not enlarge the future of every other write.
impl LocalReplica {
    /// Merges a write that already has its dot into the data store. With `hint_for`, stores it as a hint for
    /// that member instead, and does not log its `receipt`. `replaced` is a record that `delta` supersedes
    /// completely.
    ///
    /// # Errors
    /// If the write is rejected or cannot be stored.
    pub(crate) async fn apply(
        &self,
        key: &DataKey,
        delta: KeyState,
        receipt: Option<Receipt>,
        replaced: Option<RecordSummary>,
        hint_for: Option<MemberId>,
        sync: bool,
    ) -> Result<Committed, WriteError> {
        if let Some(owner) = hint_for {
            let owner = self.hint_owner(owner);
            let result = Box::pin(self.records.hints.add(&owner, key, delta, sync)).await;
            return result.map_err(HintError::into_write_error);
        }
        let safety_hint = self.safety_hint(&delta);
        let writer = &self.records.writer;
        let source = receipt.map_or_else(|| self.repair_source(key, &delta), MergeSource::Write);
        let pending = writer.submit_overwrite(key, delta, source, replaced, sync)?;
        let _timers = (
            timeline::wait_for(WaitCause::Disk),
            self.metrics.activity.begin_disk_write(),
        );
        let committed = pending.wait().await?;
        self.store_safety_hint(key, safety_hint, committed).await
    }

    /// Merges a state that no client waits for, such as another replica's record, into the local record.
    ///
    /// # Errors
    /// Returns a replica failure of kind `Storage` if the write fails.
    pub(crate) async fn repair(
        &self,
        key: DataKey,
        state: KeyState,
        sync: bool,
    ) -> Result<Ack, ReplicaFailure> {
        let hash = key.hash();
        let (writer, source) = (&self.records.writer, self.repair_source(&key, &state));
        let merge = async { writer.submit_merge(key, state, source, sync)?.wait().await };
        match merge.await {
            Ok(Committed { durable }) => Ok(Ack { durable }),
            Err(error) => {
                tracing::warn!(key_hash = %hash, %error, "the local merge failed");
                Err(ReplicaFailure {
                    sent: matches!(error, WriteError::Storage(_)),
                    kind: FailureKind::Storage,
                })
            }
        }
    }

    fn repair_source(&self, key: &DataKey, state: &KeyState) -> MergeSource {
        let versions = || state.base().siblings().values();
        // Writes without an op ID skip the clock's lock. An old import reuses its op IDs, so a receipt would
        // make the next import of the record look like a late attempt.
        if versions().all(|version| version.op_id.is_none())
            || versions().any(|version| is_from_old_import(key, version))
        {
            return MergeSource::Other;
        }
        let now_ms = self.cluster.clock.now_ms();
        MergeSource::Repair { now_ms }
    }

    /// Assigns a dot (version ID) to a write that this node coordinates, and queues the write for the data
    /// store. With `hint_for`, queues the write as a hint for that member instead. With `sync`, the commit
    /// waits for an fsync. CRDT updates of a large or frequently updated key are serialized, and wait at most
    /// `lock_timeout` for earlier updates of that key. With `write_id`, the data store logs a receipt.
    ///
    /// # Errors
    /// If the write queue, disk or hint store is full, `lock_timeout` expires, the update is invalid or
    /// exceeds a limit such as the sibling limit, or the store has failed or stopped.
    pub(crate) async fn prepare(
        &self,
        key: &DataKey,
        intent: WriteIntent,
        write_id: Option<WriteId>,
        hint_for: Option<MemberId>,
        sync: bool,
        lock_timeout: Duration,
    ) -> Result<PendingWrite, WriteError> {
        let _wait = timeline::wait_for(WaitCause::Disk);
        let (prepared, safety_hint) = if let Some(owner) = hint_for {
            let owner = self.hint_owner(owner);
            let result = Box::pin(self.records.hints.prepare_write(&owner, key, intent, sync)).await;
            (result.map_err(HintError::into_write_error)?, None)
        } else {
            let writer = &self.records.writer;
            let prepared = writer
                .prepare_write(key, intent, write_id, sync, lock_timeout)
                .await?;
            let safety_hint = self.safety_hint(&prepared.delta);
            (prepared, safety_hint)
        };
        Ok(PendingWrite {
            prepared,
            safety_hint,
        })
    }

    /// Waits until a write from [`prepare`](Self::prepare) is committed.
    ///
    /// # Errors
    /// If the write cannot be stored.
    pub(crate) async fn commit(&self, key: &DataKey, write: PendingWrite) -> Result<Committed, WriteError> {
        let _timers = (
            timeline::wait_for(WaitCause::Disk),
            self.metrics.activity.begin_disk_write(),
        );
        let committed = write.prepared.committed().await?;
        self.store_safety_hint(key, write.safety_hint, committed).await
    }

    /// Returns the member ID under which to store a hint. A store that may still be quarantined files all
    /// hints under this node's own ID. Those hints are delivered to the key's primaries, whereas all others
    /// are discarded on quarantine.
    fn hint_owner(&self, owner: MemberId) -> MemberId {
        match self
            .cluster
            .rings
            .active()
            .filter(|_| !self.permits(Use::KeepStore))
        {
            Some(rings) => rings.me().clone(),
            None => owner,
        }
    }

    /// Returns a copy of `delta` to store as a hint for this node if the store may still turn out to be
    /// rolled back and be quarantined, so that the write survives the quarantine.
    pub(super) fn safety_hint(&self, delta: &KeyState) -> Option<Box<KeyState>> {
        mutant!("UnconfirmedStoreKeepsNoHints", return None);
        (!self.permits(Use::KeepStore)).then(|| Box::new(delta.clone()))
    }

    /// Stores `hint`, the extra copy of a committed write that survives a quarantine of the store, if it is
    /// still needed. The write still succeeds if the hint store is full.
    pub(super) async fn store_safety_hint(
        &self,
        key: &DataKey,
        hint: Option<Box<KeyState>>,
        committed: Committed,
    ) -> Result<Committed, WriteError> {
        let Some(delta) = hint.filter(|_| !self.permits(Use::KeepStore)) else {
            return Ok(committed);
        };
        let Some(rings) = self.cluster.rings.active() else {
            return Ok(committed);
        };
        let result = Box::pin(self.records.hints.add(rings.me(), key, *delta, committed.durable));
        match result.await {
            Ok(result) => Ok(Committed {
                durable: committed.durable && result.durable,
            }),
            Err(HintError::Write(error @ WriteError::Storage(_))) => Err(error),
            Err(error) => {
                tracing::warn!(
                    key_hash = %key.hash(),
                    %error,
                    "failed to store a safety hint; the write exists only in a store that no peer has confirmed yet"
                );
                Ok(committed)
            }
        }
    }
}
