//! The locks that an [increment](super::increments) holds while it runs, even after its request has timed out
//! or was cancelled.

use std::{sync::Arc, time::Duration};

use dynamo_clock as clock;

use crate::{
    coordinator::key_semaphores::KeySlot,
    replica::{LocalReplica, PendingIncrement},
};

/// The locks of one running increment.
pub(in crate::coordinator) struct IncrementGuard {
    replica: Arc<LocalReplica>,
    /// Held until the local write has finished.
    pending: Option<PendingIncrement>,
    /// Held until the guard is dropped. The `Option` exists only so that `drop` can take the slot.
    slot: Option<KeySlot>,
    is_decided: bool,
}

impl IncrementGuard {
    pub(in crate::coordinator) fn new(
        replica: &Arc<LocalReplica>,
        pending: PendingIncrement,
        slot: KeySlot,
    ) -> Self {
        Self {
            replica: Arc::clone(replica),
            pending: Some(pending),
            slot: Some(slot),
            is_decided: false,
        }
    }

    /// Records that the local replica has committed or failed the write. Returns true if the guard may be
    /// dropped.
    pub(in crate::coordinator) fn on_local_done(&mut self) -> bool {
        self.pending = None;
        self.is_decided
    }

    /// Records that the write has met or missed its quorum. Returns true if the guard may be dropped.
    pub(in crate::coordinator) fn on_decided(&mut self) -> bool {
        self.is_decided = true;
        self.pending.is_none()
    }
}

impl Drop for IncrementGuard {
    /// Keeps the slot until the settling period of a pause has ended, so that later increments cannot evict
    /// the op IDs of those that the pause interrupted.
    fn drop(&mut self) {
        let settled_at_ms = self.replica.records.retries.settled_at_ms().unwrap_or(0);
        let remaining = Duration::from_millis(settled_at_ms.saturating_sub(clock::monotonic_ms()));
        if !remaining.is_zero() {
            let slot = self.slot.take();
            tokio::spawn(async move {
                tokio::time::sleep(remaining).await;
                drop(slot);
            });
        }
    }
}
