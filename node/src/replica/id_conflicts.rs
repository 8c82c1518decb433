//! Tracks duplicate member IDs: other nodes that use this node's member ID or another member's.

use std::{collections::BTreeSet, time::Duration};

use dynamo_core::types::Incarnation;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of nodes with a duplicate member ID that are remembered, so that each is logged only once.
const REJECTED_INCARNATIONS_MAX: usize = 1000;

/// The member ID conflicts that this node has detected.
#[derive(Default)]
pub(crate) struct IdConflicts {
    /// Set if this member also responds at its previous address, and each of the two nodes has its own set of
    /// peers.
    duplicate_warning: Mutex<Option<String>>,
    /// The incarnations of nodes that were rejected for running on a copy of another member's volume.
    /// Retained so that each is logged only once.
    rejected: Mutex<BTreeSet<Incarnation>>,
    /// The address of a possible second node with this member's ID, as reported by gossip, and the time since
    /// which probes of it have timed out.
    unresponsive: Mutex<Option<(String, Instant)>>,
}

impl IdConflicts {
    /// Sets or clears the warning that this member also responds at another address.
    pub(crate) fn set_warning(&self, description: Option<String>) {
        let mut duplicate_warning = self.duplicate_warning.lock();
        if let Some(description) = &description
            && duplicate_warning.is_none()
        {
            tracing::error!(what = description, "two nodes use the same member ID");
        }
        *duplicate_warning = description;
    }

    /// Returns the warning that another node uses this member's ID at its previous address, if one does.
    pub(crate) fn warning(&self) -> Option<String> {
        self.duplicate_warning.lock().clone()
    }

    /// Records that the node with `incarnation` was rejected for using a running member's ID. Returns true
    /// the first time, so that the caller logs it once.
    pub(crate) fn record_rejection(&self, incarnation: Incarnation) -> bool {
        let mut rejected = self.rejected.lock();
        if rejected.len() >= REJECTED_INCARNATIONS_MAX {
            rejected.clear();
        }
        rejected.insert(incarnation)
    }

    /// Returns how long `address` has been unresponsive. Call this after every probe that times out.
    pub(crate) fn record_probe_timeout(&self, address: &str) -> Duration {
        let mut unresponsive = self.unresponsive.lock();
        if unresponsive
            .as_ref()
            .is_none_or(|(known_address, _)| known_address != address)
        {
            *unresponsive = Some((address.to_owned(), Instant::now()));
        }
        unresponsive.as_ref().map_or_default(|(_, since)| since.elapsed())
    }
}
