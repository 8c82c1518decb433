//! The rings that this node goes by, and a change of them as far as it has come here: what is under way, what has to be
//! pulled, and what this node holds for others no more. `background::transition` drives it.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use dynamo_core::{
    membership::RingVersion,
    transition::{Layouts, RingSync, Strays, SyncProgress},
    types::{MemberId, PartitionId},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};

use super::{
    in_use::RingsInUse,
    operations::{OperationGuard, Operations},
};

/// The rings of a node.
#[derive(Default)]
pub(crate) struct Rings {
    in_use: ArcSwapOption<RingsInUse>,
    taking_up: Mutex<()>,
    taken_up: Notify,
    operations: Arc<Operations>,
    /// For the newest ring, while one is to follow the base.
    sync: Mutex<Option<RingSync>>,
    /// The newest ring that was known when no record was marked for reaping any more.
    unmarked: Mutex<Option<RingVersion>>,
    /// When the first pull for it began.
    pulling_since: Mutex<Option<Instant>>,
    strays: Mutex<Strays>,
    /// The newest ring of those whose writes this node took before any ring listed it.
    early_for: Mutex<Option<RingVersion>>,
}

impl Rings {
    /// Those in use, also while the node stops; none before the first.
    pub(crate) fn in_use(&self) -> Option<Arc<RingsInUse>> {
        self.in_use.load_full()
    }

    /// Rings are taken up one after the other: the last one has seen the newest.
    pub(super) fn taking_up(&self) -> MutexGuard<'_, ()> {
        self.taking_up.lock()
    }

    pub(super) fn take_up(&self, rings: Option<RingsInUse>) {
        self.in_use.store(rings.map(Arc::new));
        self.taken_up.notify_waiters();
    }

    /// Completes once this node has taken up a newer ring than that one, or has left.
    pub(super) async fn until_newer_than(&self, newest: RingVersion) {
        loop {
            // It hears `notify_waiters` from its creation on, says tokio's documentation of
            // `Notify::notified`.
            let taken_up = self.taken_up.notified();
            if self.in_use().is_none_or(|in_use| in_use.newest() > newest) {
                return;
            }
            taken_up.await;
        }
    }

    pub(super) fn took_early_write(&self, newest_of_sender: RingVersion) {
        let mut early_for = self.early_for.lock();
        *early_for = early_for.max(Some(newest_of_sender));
    }

    /// This node has taken early writes, and knows all rings now that their senders knew.
    pub(super) fn has_caught_up_with_early_writes(&self, newest: RingVersion) -> bool {
        self.early_for.lock().is_some_and(|early_for| early_for <= newest)
    }

    /// Begins what a change of the ring has to wait for, such as a write; gives the rings that it goes by. `in_use` may have
    /// been read some time ago.
    pub(crate) fn begin(&self, in_use: &Arc<RingsInUse>) -> (Arc<OperationGuard>, Arc<RingsInUse>) {
        let operation = self.operations.begin(in_use.newest());
        // A ring that was taken up in between is gone by, whether the operation is counted as an older one or not.
        let in_use = self.in_use().unwrap_or_else(|| Arc::clone(in_use));
        (Arc::new(operation), in_use)
    }

    /// The newest ring when the oldest operation under way began.
    pub(super) fn oldest(&self) -> Option<RingVersion> {
        self.operations.oldest()
    }

    /// The newest ring that was known when no record was marked for reaping any more.
    pub(super) fn last_unmarked(&self) -> Option<RingVersion> {
        *self.unmarked.lock()
    }

    /// Whether marks of reaping are still to be dropped before the newest ring is known: rounds that began before it have
    /// ended.
    pub(crate) fn must_unmark(&self, newest: RingVersion) -> bool {
        self.last_unmarked() < Some(newest) && self.oldest().is_none_or(|oldest| oldest >= newest)
    }

    /// No record is marked any more, since this ring is known.
    pub(crate) fn unmarked(&self, newest: RingVersion) {
        let mut unmarked = self.unmarked.lock();
        *unmarked = unmarked.max(Some(newest));
    }

    /// Works with what is to be pulled, while a ring is to follow.
    pub(crate) fn with_sync<T>(&self, with: impl FnOnce(&mut RingSync) -> T) -> Option<T> {
        self.sync.lock().as_mut().map(with)
    }

    pub(crate) fn with_strays<T>(&self, with: impl FnOnce(&mut Strays) -> T) -> T {
        with(&mut self.strays.lock())
    }

    /// Takes up what the newest ring makes this node pull. What was pulled for the same one stays.
    pub(super) fn place_sync(&self, layouts: &Layouts, me: &MemberId) {
        let newest = layouts.next().map(|next| RingVersion::from(next.ring().as_ref()));
        let mut sync = self.sync.lock();
        if sync.as_ref().map(RingSync::ring) != newest {
            *sync = RingSync::new(layouts, me);
            *self.pulling_since.lock() = None;
        }
    }

    /// What was pulled is lost, or may be.
    pub(crate) fn sync_again(&self, layouts: &Layouts, me: &MemberId) {
        *self.sync.lock() = RingSync::new(layouts, me);
    }

    /// A pull for the newest ring begins.
    pub(crate) fn pulls(&self) {
        self.pulling_since.lock().get_or_insert_with(Instant::now);
    }

    /// How far the pulls for the newest ring have come, and how many milliseconds the rest takes at that pace, if that can be
    /// told.
    pub(crate) fn pull_progress(&self) -> (SyncProgress, Option<u64>) {
        let progress = self.with_sync(|sync| sync.progress()).unwrap_or_default();
        let since = *self.pulling_since.lock();
        let elapsed = since.map_or(Duration::ZERO, |since| since.elapsed());
        (progress, progress.remaining_ms(elapsed.as_millis() as u64))
    }

    /// The base ring is another one: what this node held by the rings before, and does by none now, is handed to its owners.
    pub(super) fn freed(&self, before: &RingsInUse, layouts: &Layouts) {
        let mut strays = self.strays.lock();
        let q = layouts.base().ring().partitions();
        // A member that had a part in a partition that was cut in two has it in both halves.
        let same_q = before.placement().ring().partitions() == q;
        let held = (0..q)
            .map(PartitionId)
            .filter(|partition| same_q && (before.has_a_part_in(*partition) || strays.has(*partition)));
        let held: Vec<PartitionId> = held.collect();
        strays.place(layouts, before.me(), held);
    }
}
