//! Per-key locks for the writes that a coordinator computes outside the storage writer: conditional operations
//! and contested retries.

use std::collections::HashMap;

use dynamo_clock as clock;
use dynamo_core::{
    crdt::{self, DataType, TypedUpdate},
    replica::{EpochAllocator, EpochEntry},
    retry::UnverifiedRetries,
    types::Incarnation,
    version::KeyState,
};
use dynamo_storage::DataKey;
use parking_lot::Mutex;

use super::key_semaphores::{KeySemaphores, KeySlot};
use crate::{
    deadline::Deadline,
    failure::{Failure, Reason},
    messages::write::VersionedWrite,
};

/// Maximum number of keys whose last dot is remembered.
const ASSIGNED_KEYS_MAX: usize = 4096;

/// A node's per-key locks, and the actors under which their holders update CRDTs.
pub(crate) struct KeyLocks {
    locks: KeySemaphores,
    epochs: Mutex<EpochAllocator>,
    /// The last dot that `epochs` assigned for each key. The next update continues its counter, because a
    /// record keeps every actor that it has seen. An entry is stored before its dot is published, so no dot
    /// is assigned twice. A key that is evicted from this map gets a new actor.
    last_assigned: Mutex<HashMap<DataKey, AssignedDots>>,
}

/// The updates of one key under the actor of [`KeyLocks`].
#[derive(Default)]
struct AssignedDots {
    last: Option<EpochEntry>,
    unverified: UnverifiedRetries,
}

impl Default for KeyLocks {
    fn default() -> Self {
        let incarnation = Incarnation::first(clock::random_u64());
        Self {
            locks: KeySemaphores::new(1),
            epochs: Mutex::new(EpochAllocator::new(incarnation, dynamo_core::trust::EPOCH_FIRST)),
            last_assigned: Mutex::default(),
        }
    }
}

impl KeyLocks {
    /// Acquires the lock of `key`. Waiters are served in FIFO order.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED at the deadline.
    pub(super) async fn acquire(&self, key: &DataKey, deadline: Deadline) -> Result<KeySlot, Failure> {
        let lock = self.locks.acquire(key, deadline).await;
        lock.ok_or_else(|| timeout_failure(key))
    }

    /// Applies a CRDT update to exactly `state`, and assigns its dot. The caller must hold the key's lock.
    ///
    /// # Errors
    /// If the update is invalid or exceeds a limit.
    pub(super) fn apply_update(
        &self,
        key: &DataKey,
        data_type: DataType,
        state: Option<&KeyState>,
        update: TypedUpdate,
    ) -> Result<VersionedWrite, Failure> {
        let context = update.context.clone().unwrap_or_default();
        let last = self.last_assigned.lock().get(key).and_then(|dots| dots.last);
        let applied = crdt::create_version(data_type, state, last.as_ref(), &mut self.epochs.lock(), update);
        let applied = applied.map_err(|error| Failure::new(Reason::from(&error), error.to_string()))?;
        if let Some(last) = applied.entry {
            self.with_assigned(key, |dots| dots.last = Some(last));
        }
        Ok(VersionedWrite::new(&context, applied.dot, applied.delta, true))
    }

    /// Records a retried increment of `key`; see [`UnverifiedRetries::try_add`]. The caller must hold the key's
    /// lock.
    #[must_use]
    pub(super) fn try_add_retry(&self, key: &DataKey, verified_ms: Option<u64>, capacity: usize) -> bool {
        let now_ms = clock::monotonic_ms();
        self.with_assigned(key, |dots| dots.unverified.try_add(now_ms, verified_ms, capacity))
    }

    fn with_assigned<T>(&self, key: &DataKey, access: impl FnOnce(&mut AssignedDots) -> T) -> T {
        let mut last_assigned = self.last_assigned.lock();
        if last_assigned.len() >= ASSIGNED_KEYS_MAX && !last_assigned.contains_key(key) {
            last_assigned.clear();
        }
        access(last_assigned.entry(key.clone()).or_default())
    }
}

/// Returns the failure of a request that has run out of time behind others for the same key.
pub(super) fn timeout_failure(key: &DataKey) -> Failure {
    let message = format!(
        "the request timed out waiting for earlier writes to the key with hash {}; this attempt wrote nothing",
        key.hash()
    );
    Failure::new(Reason::WriteTimedOut, message).not_applied()
}
