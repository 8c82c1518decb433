//! Damaged records that were met, until [`refetch`](crate::background::refetch) has replaced them.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::storage::DataKey;

/// Damaged records that are remembered at a time; others wait until they are read again.
const WANTED_MAX: usize = 1024;

/// The damaged records that were met.
#[derive(Debug, Default)]
pub(crate) struct DamagedRecords {
    wanted: Mutex<BTreeSet<DataKey>>,
    due: Notify,
}

impl DamagedRecords {
    /// A record cannot be read for its damage.
    pub(crate) fn want(&self, key: &DataKey) {
        let mut wanted = self.wanted.lock();
        if wanted.len() < WANTED_MAX && wanted.insert(key.clone()) {
            self.due.notify_one();
        }
    }

    /// Completes once another one was met.
    pub(crate) async fn met(&self) {
        self.due.notified().await;
    }

    pub(crate) fn all(&self) -> Vec<DataKey> {
        self.wanted.lock().iter().cloned().collect()
    }

    /// A record was replaced.
    pub(crate) fn replaced(&self, key: &DataKey) {
        self.wanted.lock().remove(key);
    }
}
