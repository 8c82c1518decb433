//! Deduplicates `locate` queries, so that this node processes each flooded query only once.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// Maximum number of `locate` query IDs that are retained to detect duplicate queries.
const SEARCH_IDS_MAX: usize = 4096;

/// The IDs of the most recent `locate` queries, so that this node processes each flooded query only once.
#[derive(Debug, Default)]
pub(crate) struct SeenSearches {
    ids: Mutex<VecDeque<[u8; 16]>>,
}

impl SeenSearches {
    /// Records a search ID. Returns true if it is new.
    pub(crate) fn insert(&self, id: [u8; 16]) -> bool {
        let mut ids = self.ids.lock();
        if ids.contains(&id) {
            return false;
        }
        if ids.len() == SEARCH_IDS_MAX {
            ids.pop_front();
        }
        ids.push_back(id);
        true
    }
}
