//! Keeps expensive work on one key from delaying other keys.
//!
//! An update of a data type scans the whole value, and sometimes decodes it, which takes about 0.1 s for the
//! largest set. The writer runs such an update itself only while it is cheap:
//!
//! | the record's values | what happens |
//! |---|---|
//! | small, within the key's share of this group | the writer applies the update |
//! | small, but the key has used its share | the caller waits in the key's queue and submits again |
//! | [`OFFLOAD_BYTES`] or more | the caller waits in the key's queue, gets a snapshot from the writer, computes the new value on another thread, and submits the result |
//!
//! A computed write is valid as long as this node has not coordinated another write of the key since the
//! snapshot. Merges from peers do not invalidate it: the write is simply concurrent with them.

use std::{num::NonZero, sync::Arc};

use dynamo_core::{
    replica::{EpochAllocator, EpochEntry, NewVersion, SiblingCaps},
    types::{Incarnation, KeyHash},
    version::KeyState,
};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{WriteError, WriteIntent};
use crate::run_blocking;

/// CRDT values of at least this many bytes are decoded on a blocking thread, not on the writer or a request
/// thread.
pub(super) const OFFLOAD_BYTES: usize = 64 << 10;
/// The maximum bytes of one key's CRDT values that the writer decodes per group commit, so that a hot key
/// does not delay other keys.
pub(super) const KEY_SHARE_BYTES: usize = 256 << 10;
/// The number of queues that serialize expensive CRDT work per key. Keys share a queue by hash, which matters
/// only if both are expensive at the same time.
const QUEUES: usize = 512;

/// Keeps work on large CRDT values from delaying other keys, with per-key queues and a limit on threads.
pub struct Offloader {
    /// The semaphores that serialize expensive work per key hash: `QUEUES` for writes, then `QUEUES` for
    /// reads.
    queues: Box<[Semaphore]>,
    threads: Arc<Semaphore>,
    /// Whether large values are processed on the blocking thread pool. False for non-blocking stores,
    /// whose results must not depend on thread scheduling.
    uses_threads: bool,
}

/// The progress of a CRDT update that may have to wait for its key, or be computed outside the writer.
pub(super) enum UpdateStage {
    New,
    /// The CRDT update has waited for earlier updates of its key, and holds a permit of the key's queue.
    Queued,
    Computed(Box<ComputedUpdate>),
}

/// The inputs for computing an update outside the writer.
pub(super) struct UpdateSnapshot {
    pub(super) state: Option<KeyState>,
    pub(super) entry: Option<EpochEntry>,
    /// The epoch allocator for the update's version. It starts at an epoch that is reserved for this update.
    pub(super) epochs: EpochAllocator,
}

/// The result of an update that was computed outside the writer.
pub(super) struct ComputedUpdate {
    pub(super) entry_before: Option<EpochEntry>,
    pub(super) incarnation: Incarnation,
    pub(super) write: NewVersion,
}

impl Offloader {
    pub(super) fn new(uses_threads: bool) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let threads = if uses_threads { cores.div_ceil(2) } else { 1 };
        Self {
            queues: (0..2 * QUEUES).map(|_| Semaphore::new(KEY_SHARE_BYTES)).collect(),
            threads: Arc::new(Semaphore::new(threads)),
            uses_threads,
        }
    }

    /// Runs `decode`, which reads a key's values of `bytes` bytes. Small values are decoded in place, large
    /// ones on another thread and one at a time per key. Returns `None` if that thread failed.
    pub async fn decode<T: Send + 'static>(
        &self,
        hash: KeyHash,
        bytes: usize,
        decode: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        if bytes < OFFLOAD_BYTES {
            return Some(decode());
        }
        let queue = &self.queues[QUEUES + hash.0 as usize % QUEUES];
        let _permit = queue.acquire_many(KEY_SHARE_BYTES as u32).await.ok()?;
        self.offload(decode).await
    }

    /// Waits until a CRDT update of the key with this `hash` may run, and returns its permit. `bytes` is the
    /// size of the key's values: small updates share the key's queue, and a large one runs alone.
    pub(super) async fn wait_in_queue(&self, hash: KeyHash, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let weight = if bytes < OFFLOAD_BYTES {
            bytes
        } else {
            KEY_SHARE_BYTES
        };
        self.queues[hash.0 as usize % QUEUES]
            .acquire_many(weight as u32)
            .await
            .ok()
    }

    /// Computes an update on another thread, and returns the stage with which to submit it again.
    pub(super) async fn compute(
        &self,
        intent: WriteIntent,
        snapshot: UpdateSnapshot,
    ) -> Result<UpdateStage, WriteError> {
        let compute = move || {
            let UpdateSnapshot {
                state,
                entry,
                mut epochs,
            } = snapshot;
            let reserved = epochs.next_epoch();
            let write = intent.apply(state.as_ref(), entry.as_ref(), &mut epochs, SiblingCaps::NONE)?;
            // Only a forged context can contain the reserved epoch. Later epochs are not reserved, so start
            // over.
            if epochs.next_epoch() > reserved + 1 {
                return Ok(UpdateStage::New);
            }
            Ok(UpdateStage::Computed(Box::new(ComputedUpdate {
                entry_before: entry,
                incarnation: epochs.incarnation(),
                write,
            })))
        };
        self.offload(compute).await.ok_or(WriteError::Stopped)?
    }

    async fn offload<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        // The permit moves to the thread, which keeps running if the request is cancelled.
        let permit = Arc::clone(&self.threads).acquire_owned().await.ok()?;
        let work = move || {
            let _permit = permit;
            work()
        };
        run_blocking(self.uses_threads, work).await.ok()
    }
}
