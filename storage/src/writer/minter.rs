//! The single allocator of epochs for the current incarnation, shared by all writers of a node.

use std::sync::Arc;

use dynamo_core::replica::Minter;
use parking_lot::Mutex;

/// A [`Minter`] shared by the writers of all of a node's stores, so that no epoch is issued twice. Clones
/// share the same minter.
///
/// A clean stop removes the minter, after which no write can be coordinated. The next epoch that the stop
/// persists is therefore guaranteed to be unused.
#[derive(Debug, Clone)]
pub struct SharedMinter {
    minter: Arc<Mutex<Option<Minter>>>,
}

impl SharedMinter {
    pub fn new(minter: Minter) -> Self {
        Self {
            minter: Arc::new(Mutex::new(Some(minter))),
        }
    }

    /// Runs `action` with the node's epoch allocator. Returns `None` if a clean stop has removed the
    /// allocator.
    pub(super) fn with<T>(&self, action: impl FnOnce(&mut Minter) -> T) -> Option<T> {
        self.minter.lock().as_mut().map(action)
    }

    /// Reserves one epoch for an update that is computed outside the writer, and returns an allocator that
    /// starts at that epoch. Returns `None` after a clean stop.
    pub(super) fn reserve(&self) -> Option<Minter> {
        self.with(Minter::split_off)
    }

    /// Replaces the node's epoch allocator with that of a new incarnation. Does nothing after a clean stop.
    pub(super) fn renew(&self, minter: Minter) {
        self.with(|current| *current = minter);
    }

    /// Removes and returns the node's epoch allocator at a clean stop, so that its next unused epoch can be
    /// persisted. Returns `None` if it was already removed.
    pub(super) fn take(&self) -> Option<Minter> {
        self.minter.lock().take()
    }
}
