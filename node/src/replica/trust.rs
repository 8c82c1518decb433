//! Shares the trust state machine ([`dynamo_core::trust`]) between tasks, supplies it with the time, and
//! persists its recovery state.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use dynamo_clock as clock;
use dynamo_core::{
    health::Conditions,
    recovery::Recovery,
    trust::{RecoveryId, StoreAtStart, Trust},
    types::{KeyHash, PartitionId},
};
use dynamo_storage::{
    metadata,
    writer::{WriteError, Writer},
};
use parking_lot::Mutex;

use super::{cloned_volumes::ClonedVolumes, id_conflicts::IdConflicts};
use crate::limit::Limit;

/// Maximum number of resurrected keys to count.
const RESURRECTED_KEYS_MAX: usize = 100_000;

/// Tracks whether the local store may be stale, rolled back or a copy, which restricts the requests that the
/// node serves. Also holds the evidence that is reported to administrators.
pub(crate) struct StoreTrust {
    state: Mutex<Trust>,
    /// Caches [`Trust::is_healthy`], so that requests to a healthy node take no lock.
    is_healthy: AtomicBool,
    /// Held while the progress of a recovery is checked and written, so that concurrent pulls end it only once.
    pub(crate) progress_lock: tokio::sync::Mutex<()>,
    /// Hashes of deleted keys that this store may have resurrected.
    resurrected_keys: Mutex<BTreeSet<KeyHash>>,
    /// The cases of two nodes with the same member ID that this node has detected.
    pub(crate) id_conflicts: IdConflicts,
    /// The other cloned volumes with which this node has formed a new cluster.
    pub(crate) cloned_volumes: ClonedVolumes,
}

impl StoreTrust {
    pub(crate) fn new(store: StoreAtStart) -> Self {
        Self {
            state: Mutex::new(Trust::new(store, clock::monotonic_ms())),
            is_healthy: AtomicBool::new(false),
            progress_lock: tokio::sync::Mutex::default(),
            resurrected_keys: Mutex::default(),
            id_conflicts: IdConflicts::default(),
            cloned_volumes: ClonedVolumes::default(),
        }
    }

    /// Applies an event to the store's trust state machine. `event` must not call other methods of this type.
    pub(crate) fn update<T>(&self, event: impl FnOnce(&mut Trust) -> T) -> T {
        let mut state = self.state.lock();
        let result = event(&mut state);
        self.is_healthy.store(state.is_healthy(), Relaxed);
        result
    }

    /// Queries the store's trust state machine. `query` must not call other methods of this type.
    pub(crate) fn read<T>(&self, query: impl FnOnce(&Trust) -> T) -> T {
        query(&self.state.lock())
    }

    /// Returns the store's conditions; see [`Trust::conditions`]. Takes no lock if the store is healthy.
    pub(super) fn conditions(
        &self,
        partition: Option<PartitionId>,
        knows_all_rings: impl FnOnce() -> bool,
    ) -> Conditions {
        if self.is_healthy.load(Relaxed) {
            return Conditions::NONE;
        }
        self.read(|trust| trust.conditions(partition, knows_all_rings, clock::monotonic_ms()))
    }

    /// Runs `action` on the recovery in progress. Returns `None` if the store is intact.
    pub(crate) fn with_recovery<T>(&self, action: impl FnOnce(&mut Recovery) -> T) -> Option<T> {
        self.update(|trust| trust.update_recovery(action))
    }

    /// Durably writes the state of the recovery in progress, if any. If that recovery is `completed`, marks the
    /// store as intact instead.
    pub(crate) async fn persist_recovery(
        &self,
        writer: &Writer,
        completed: Option<RecoveryId>,
    ) -> Result<(), WriteError> {
        // Queued under the lock, so that an older state cannot overwrite a newer state on disk.
        let write = self.read(|trust| {
            let recovery = trust.recovery()?;
            let batch = if completed == Some(trust.recovery_id()) {
                metadata::clear_suspect_batch()
            } else {
                metadata::suspect_batch(&recovery.encode())
            };
            Some(writer.submit_meta(batch, true))
        });
        let Some(write) = write else { return Ok(()) };
        write?.wait().await?;
        if completed.is_some_and(|id| self.update(|trust| trust.on_recovered(id))) {
            tracing::info!("the store is fully recovered");
        }
        Ok(())
    }

    /// Returns the number of partitions that a recovery in progress has yet to recover.
    pub(crate) fn partitions_suspect(&self) -> u32 {
        let progress = self
            .with_recovery(|with_recovery| with_recovery.progress())
            .unwrap_or_default();
        (progress.partitions - progress.recovered) as u32
    }

    /// Records that peers treat another node as this member. Logs the first occurrence.
    pub(crate) fn on_id_conflict(&self, description: &str) {
        if self.update(|trust| trust.on_id_conflict(description.to_owned())) {
            tracing::error!(description, "two nodes use the same member ID");
        }
    }

    /// Returns the number of deleted keys that this store may have resurrected.
    pub(crate) fn resurrected_keys(&self) -> u64 {
        self.resurrected_keys.lock().len() as u64
    }

    /// Records a possibly resurrected key. Returns the new total, or `None` if the key was already recorded
    /// or the limit is reached.
    pub(crate) fn record_resurrected_key(&self, key: KeyHash) -> Option<usize> {
        let mut keys = self.resurrected_keys.lock();
        if keys.len() >= RESURRECTED_KEYS_MAX {
            Limit::ReturnedKeys.record();
            return None;
        }
        keys.insert(key).then(|| keys.len())
    }
}
