//! The single allocator of epochs for the current incarnation, shared by all writers of a node.

use std::sync::Arc;

use dynamo_core::replica::EpochAllocator;
use parking_lot::Mutex;

/// An [`EpochAllocator`] shared by the writers of all of a node's stores, so that no epoch is issued twice.
/// Clones share the same allocator.
///
/// A clean stop removes the allocator, after which no write can be coordinated. The next epoch that the stop
/// persists is therefore guaranteed to be unused.
#[derive(Debug, Clone)]
pub struct SharedEpochAllocator {
    epochs: Arc<Mutex<Option<EpochAllocator>>>,
}

impl SharedEpochAllocator {
    pub fn new(epochs: EpochAllocator) -> Self {
        Self {
            epochs: Arc::new(Mutex::new(Some(epochs))),
        }
    }

    /// Runs `action` with the node's epoch allocator. Returns `None` if a clean stop has removed the
    /// allocator.
    pub(super) fn with<T>(&self, action: impl FnOnce(&mut EpochAllocator) -> T) -> Option<T> {
        self.epochs.lock().as_mut().map(action)
    }

    /// Reserves one epoch for an update that is computed outside the writer, and returns an allocator that
    /// starts at that epoch. Returns `None` after a clean stop.
    pub(super) fn reserve(&self) -> Option<EpochAllocator> {
        self.with(EpochAllocator::split_off)
    }

    /// Replaces the node's epoch allocator with that of a new incarnation. Does nothing after a clean stop.
    pub(super) fn renew(&self, epochs: EpochAllocator) {
        self.with(|current| *current = epochs);
    }

    /// Removes and returns the node's epoch allocator at a clean stop, so that its next unused epoch can be
    /// persisted. Returns `None` if it was already removed.
    pub(super) fn take(&self) -> Option<EpochAllocator> {
        self.epochs.lock().take()
    }
}
