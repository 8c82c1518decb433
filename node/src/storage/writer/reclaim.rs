//! Gives the room of deleted values back to a disk that is full.
//!
//! RocksDB frees room by compactions alone, and begins them by how much was written, not by how much that hides
//! (`VersionStorageInfo::ComputeCompactionScore` of 11.8): a megabyte of tombstones above a gigabyte of values
//! would wait for further writes, which a full disk refuses.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::JoinHandle,
};

use parking_lot::Mutex;

use super::room::Shortfall;
use crate::{clock, storage::Store};

/// Between two attempts, if one fails.
const AGAIN_MS: u64 = 10_000;

/// The room that deletes have made on one store's disk, once it is compacted.
pub(super) struct Reclaim {
    store: Arc<dyn Store>,
    state: Arc<ReclaimState>,
    thread: Option<JoinHandle<()>>,
}

struct ReclaimState {
    progress: Mutex<ReclaimProgress>,
    /// The writer ends, and lets go of the store.
    ends: AtomicBool,
}

struct ReclaimProgress {
    /// Bytes that compactions would free.
    hidden: u64,
    runs: bool,
    /// After a failure, such as too little room for a compaction: not before this moment.
    again_ms: u64,
}

impl Shortfall {
    /// Whether the given number of bytes is worth a look at the whole store.
    fn is_met_by(self, hidden: u64) -> bool {
        hidden
            >= self
                .bytes
                .clamp(self.free_bytes_min / 64, self.free_bytes_min / 4)
    }

    /// Free bytes at which it ends: a few more than writes need, or they would soon be refused again.
    fn goal(self) -> u64 {
        self.free_bytes_min + self.free_bytes_min / 4
    }
}

impl Reclaim {
    pub(super) fn new(store: Arc<dyn Store>) -> Self {
        let state = ReclaimState {
            progress: Mutex::new(ReclaimProgress {
                // Nobody knows what was deleted before this start.
                hidden: u64::MAX,
                runs: false,
                again_ms: 0,
            }),
            ends: AtomicBool::new(false),
        };
        Self {
            store,
            state: Arc::new(state),
            thread: None,
        }
    }

    /// Counts bytes that were deleted, or replaced by smaller values.
    pub(super) fn hidden(&self, bytes: u64) {
        let mut progress = self.state.progress.lock();
        progress.hidden = progress.hidden.saturating_add(bytes);
    }

    /// The disk is full: begins if that helps, and nothing runs yet.
    pub(super) fn consider(&mut self, missing: Shortfall) {
        let mut progress = self.state.progress.lock();
        if progress.runs
            || clock::monotonic_ms() < progress.again_ms
            || !missing.is_met_by(progress.hidden)
            || !self.store.blocks()
        {
            return;
        }
        let (store, state) = (Arc::clone(&self.store), Arc::clone(&self.state));
        let thread = std::thread::Builder::new().name("dynamo-room".to_owned());
        match thread.spawn(move || state.run(&*store, missing)) {
            Ok(thread) => {
                progress.runs = true;
                self.thread = Some(thread);
            }
            Err(error) => tracing::warn!(%error, "cannot free the room of deleted values"),
        }
    }
}

impl Drop for Reclaim {
    /// Waits, so that nobody else has the store open once its writer has ended.
    fn drop(&mut self) {
        self.state.ends.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl ReclaimState {
    fn run(&self, store: &dyn Store, missing: Shortfall) {
        let free_bytes = || Some(store.health().ok()?.disk?.free_bytes);
        let goes_on = || !self.ends.load(Relaxed) && free_bytes().is_some_and(|free| free < missing.goal());
        loop {
            self.progress.lock().hidden = 0;
            let before = free_bytes();
            let done = store.make_room(&goes_on);
            match &done {
                Ok(_) => tracing::info!(
                    free_bytes_before = before,
                    free_bytes = free_bytes(),
                    "the disk is full: the room of deleted values was freed"
                ),
                Err(error) => tracing::warn!(%error, "cannot free the room of deleted values"),
            }
            let mut progress = self.progress.lock();
            if !matches!(done, Ok(true)) {
                // The rest is for the next time that the disk is full.
                progress.hidden = u64::MAX;
            }
            if done.is_err() {
                progress.again_ms = clock::monotonic_ms() + AGAIN_MS;
            }
            if done.is_err() || !goes_on() || !missing.is_met_by(progress.hidden) {
                progress.runs = false;
                return;
            }
        }
    }
}
