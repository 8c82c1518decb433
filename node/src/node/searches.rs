//! Searches for copies of a key that this node has answered: each is answered once.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// Questions whose ids are remembered.
const ASKED_MAX: usize = 4096;

/// The questions that this node has answered.
#[derive(Debug, Default)]
pub(crate) struct AnsweredSearches {
    ids: Mutex<VecDeque<[u8; 16]>>,
}

impl AnsweredSearches {
    /// True the first time.
    pub(crate) fn first(&self, id: [u8; 16]) -> bool {
        let mut ids = self.ids.lock();
        if ids.contains(&id) {
            return false;
        }
        if ids.len() == ASKED_MAX {
            ids.pop_front();
        }
        ids.push_back(id);
        true
    }
}
