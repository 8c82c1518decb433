//! The rings that this node uses and its local ring transition state: in-flight operations, partitions to
//! pull, and stray partitions to hand off. `maintenance::transition` drives the transition.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use dynamo_core::{
    membership::RingVersion,
    mutant,
    transition::{Layouts, RingSync, Step, SyncProgress, UnownedPartitions},
    types::{MemberId, PartitionId},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};

use super::{
    ActiveRings,
    operations::{OperationGuard, Operations},
    transfer_meter::TransferMeter,
};

/// A node's active rings and transition progress.
#[derive(Default)]
pub(crate) struct Rings {
    active: ArcSwapOption<ActiveRings>,
    update_lock: Mutex<()>,
    changed: Notify,
    operations: Arc<Operations>,
    /// This node's progress in pulling the partitions that it gains in the newest ring. `None` outside a ring
    /// transition.
    sync: Mutex<Option<RingSync>>,
    /// The newest ring that was known when this node last cleared all its garbage collection marks, which a
    /// ring transition requires so that marked records reach their new owners.
    marks_cleared: Mutex<Option<RingVersion>>,
    /// When this node started to pull the partitions that it gains in the newest ring.
    pull_started_at: Mutex<Option<Instant>>,
    /// The data received in the current transition or recovery.
    pulled: Mutex<TransferMeter>,
    unowned: Mutex<UnownedPartitions>,
    /// The newest ring known to any sender of an early write: a write that this node accepted before a ring
    /// listed it.
    early_write_ring: Mutex<Option<RingVersion>>,
    /// The last proposed ring for which this node saw that all members had pulled their data (the `synced`
    /// step of the ring transition).
    pub(crate) synced_by_all: Mutex<Option<RingVersion>>,
}

impl Rings {
    /// Returns the active rings, even during shutdown. Returns `None` while no ring lists this node.
    pub(crate) fn active(&self) -> Option<Arc<ActiveRings>> {
        self.active.load_full()
    }

    /// Locks ring updates. They are serialized so that the last update always sees the newest ring.
    pub(crate) fn update_lock(&self) -> MutexGuard<'_, ()> {
        self.update_lock.lock()
    }

    pub(crate) fn set_active(&self, rings: Option<ActiveRings>) {
        self.active.store(rings.map(Arc::new));
        self.changed.notify_waiters();
    }

    /// Waits until this node uses a ring newer than `newest`, or has left the cluster.
    pub(crate) async fn wait_for_newer_than(&self, newest: RingVersion) {
        loop {
            // The future receives `notify_waiters` from its creation on; see tokio's documentation of
            // `Notify::notified`.
            let changed = self.changed.notified();
            if self.active().is_none_or(|rings| rings.newest() > newest) {
                return;
            }
            changed.await;
        }
    }

    pub(crate) fn record_early_write(&self, newest_of_sender: RingVersion) {
        let mut early_write_ring = self.early_write_ring.lock();
        *early_write_ring = early_write_ring.max(Some(newest_of_sender));
    }

    /// Returns true if this node accepted writes before any ring listed it, and `newest`, its newest ring, is
    /// at least as new as every ring that the senders of those writes knew.
    pub(crate) fn has_caught_up_with_early_writes(&self, newest: RingVersion) -> bool {
        self.early_write_ring
            .lock()
            .is_some_and(|early_write_ring| early_write_ring <= newest)
    }

    /// Registers an operation that a ring transition must wait for, such as a write. Returns its guard and
    /// the rings that it must use. The `rings` argument may be stale.
    pub(crate) fn begin_operation(
        &self,
        rings: &Arc<ActiveRings>,
    ) -> (Arc<OperationGuard>, Arc<ActiveRings>) {
        let operation = self.operations.begin(rings.newest());
        // Reload the rings: the operation must use a ring that was installed in between, even if it is
        // registered under the older one.
        let rings = self.active().unwrap_or_else(|| Arc::clone(rings));
        (Arc::new(operation), rings)
    }

    /// Returns the ring that was newest when the oldest in-flight operation started.
    pub(crate) fn oldest_operation_ring(&self) -> Option<RingVersion> {
        mutant!("KnownWithOldWritesInFlight", return None);
        self.operations.oldest()
    }

    /// Returns the newest ring that was known when this node last cleared all its garbage collection marks,
    /// or `None` if it has not cleared them since startup.
    pub(crate) fn marks_cleared_ring(&self) -> Option<RingVersion> {
        *self.marks_cleared.lock()
    }

    /// Returns true if this node should now clear its garbage collection marks, which it must do before it
    /// confirms that it knows the proposed ring `newest`. Returns false if they have been cleared, or while
    /// an operation that started under an older ring is in flight.
    pub(crate) fn should_clear_marks(&self, newest: RingVersion) -> bool {
        self.marks_cleared_ring() < Some(newest)
            && self.oldest_operation_ring().is_none_or(|oldest| oldest >= newest)
    }

    /// Records that all garbage collection marks were cleared after `newest` became known.
    pub(crate) fn on_marks_cleared(&self, newest: RingVersion) {
        let mut marks_cleared = self.marks_cleared.lock();
        *marks_cleared = marks_cleared.max(Some(newest));
    }

    /// Runs `action` on the progress of pulling the partitions that this node gains. Returns `None` outside a
    /// ring transition.
    pub(crate) fn with_sync<T>(&self, action: impl FnOnce(&mut RingSync) -> T) -> Option<T> {
        self.sync.lock().as_mut().map(action)
    }

    pub(crate) fn with_unowned<T>(&self, action: impl FnOnce(&mut UnownedPartitions) -> T) -> T {
        action(&mut self.unowned.lock())
    }

    /// Plans which partitions this node must pull for the newest ring of a transition. Keeps the progress if
    /// that ring has not changed.
    pub(crate) fn plan_sync(&self, layouts: &Layouts, me: &MemberId) {
        let newest = layouts.next().map(|next| RingVersion::from(next.ring().as_ref()));
        let mut sync = self.sync.lock();
        if sync.as_ref().map(RingSync::ring) != newest {
            *sync = RingSync::new(layouts, me);
            *self.pull_started_at.lock() = None;
            *self.pulled.lock() = TransferMeter::default();
        }
    }

    /// Discards the progress of pulling the partitions that this node gains in a ring transition, because
    /// data that was already pulled may have been lost.
    pub(crate) fn restart_sync(&self, layouts: &Layouts, me: &MemberId) {
        *self.sync.lock() = RingSync::new(layouts, me);
        *self.pulled.lock() = TransferMeter::default();
    }

    /// Counts the bytes that this node has received for a ring transition or a recovery.
    pub(crate) fn on_pulled(&self, bytes: u64) {
        self.pulled.lock().add(bytes, monotonic_s());
    }

    /// Returns the bytes that this process has received for the current ring transition or recovery, and their
    /// recent rate per second.
    pub(crate) fn pulled_bytes_and_rate(&self) -> (u64, u64) {
        let pulled = self.pulled.lock();
        (pulled.bytes(), pulled.bytes_per_s(monotonic_s()))
    }

    /// Returns an estimate of the current transfer's remaining time, unless the transfer has stalled.
    pub(crate) fn unless_stalled(&self, remaining_ms: Option<u64>) -> Option<u64> {
        remaining_ms.filter(|ms| *ms == 0 || !self.pulled.lock().is_stalled(monotonic_s()))
    }

    /// Records when the first partition pull of a ring transition started, to estimate the remaining time.
    pub(crate) fn on_pull_started(&self) {
        self.pull_started_at.lock().get_or_insert_with(Instant::now);
    }

    /// Returns the progress of pulling the partitions that this node gains in a ring transition and, if it
    /// can be estimated, the remaining time in milliseconds.
    pub(crate) fn pull_progress(&self) -> (SyncProgress, Option<u64>) {
        let progress = self.with_sync(|sync| sync.progress()).unwrap_or_default();
        let since = *self.pull_started_at.lock();
        let elapsed = since.map_or(Duration::ZERO, |since| since.elapsed());
        let remaining_ms = progress.remaining_ms(elapsed.as_millis() as u64);
        (progress, self.unless_stalled(remaining_ms))
    }

    /// Handles a change of the base ring: schedules the partitions that this node no longer holds under any
    /// ring for handoff to their owners.
    pub(crate) fn schedule_unowned(&self, previous: &ActiveRings, layouts: &Layouts) {
        let mut unowned = self.unowned.lock();
        let q = layouts.base().ring().partitions();
        // A member that held a partition before it was split in two holds both halves.
        let same_q = previous.placement().ring().partitions() == q;
        let stored = (0..q).map(PartitionId).filter(|partition| {
            same_q && (previous.is_primary_in_any_ring(*partition) || unowned.contains(*partition))
        });
        let stored: Vec<PartitionId> = stored.collect();
        unowned.reset(layouts, previous.me(), stored);
    }
}

fn monotonic_s() -> u64 {
    dynamo_clock::monotonic_ms() / 1000
}

/// Returns the display name of a ring transition step.
pub(crate) fn step_name(step: Step) -> &'static str {
    match step {
        Step::Known => "known",
        Step::Synced => "synced",
        Step::Reading => "reading",
    }
}
