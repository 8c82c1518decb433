//! Logs the receipts of writes, and uses them to recognize retries.

use dynamo_clock as clock;
use dynamo_core::{
    retry,
    version::{KeyState, Receipt, Seen, WriteId},
};

use super::{Committer, Group, PrepareOutcome, WriteError};
use crate::{
    keys::StorageKey,
    writer::{MergeSource, operation::AssignedDot},
};

impl Committer {
    /// Handles a retry of a write that has a receipt. Returns `None` for any other write.
    ///
    /// The delta to replicate is the whole record, which holds the write or the versions that replaced it.
    pub(super) fn replay(
        &self,
        key: &StorageKey,
        write_id: Option<WriteId>,
        group: &mut Group,
    ) -> Result<Option<PrepareOutcome>, WriteError> {
        let find = |id| {
            self.shared
                .receipts
                .lock()
                .get(key.hash(), id, clock::monotonic_ms())
        };
        let Some(dot) = write_id.and_then(find).and_then(|receipt| receipt.dot) else {
            return Ok(None);
        };
        let record = self.record(key, group)?;
        record.mark = None;
        self.count_unchanged();
        self.notify_applied(record.state.as_ref());
        let (delta, replayed) = (record.state.clone().unwrap_or_default(), true);
        let assigned = AssignedDot {
            dot,
            delta,
            replayed,
            replaced: None,
        };
        Ok(Some(PrepareOutcome::Applied(assigned, group.add_waiter())))
    }

    /// Returns the versions in `stored` or `delta` that repeat a write which the other state has superseded.
    pub(super) fn late_attempts(
        &self,
        key: &StorageKey,
        stored: Option<&KeyState>,
        delta: &KeyState,
    ) -> Seen {
        let dot_of = |id, stamp| {
            let receipts = self.shared.receipts.lock();
            receipts
                .lookup(key.hash(), id, clock::monotonic_ms())
                .dot_for(stamp)
        };
        stored.map_or_else(Seen::new, |stored| retry::late_attempts(stored, delta, dot_of))
    }

    /// Logs the receipts that come with a merged state.
    pub(super) fn log_merge(&self, key: &StorageKey, delta: &KeyState, source: MergeSource) {
        match source {
            MergeSource::Write(receipt) => self.log(key, &[receipt]),
            MergeSource::Vote => {
                for head in delta.heads() {
                    self.log(key, &head.confirmed);
                }
            }
            MergeSource::Repair { now_ms } => {
                self.log(key, &retry::receipts_of_recent_versions(delta, now_ms));
            }
            MergeSource::Other => {}
        }
    }

    pub(super) fn log(&self, key: &StorageKey, receipts: &[Receipt]) {
        if receipts.is_empty() {
            return;
        }
        let (mut log, now_ms) = (self.shared.receipts.lock(), clock::monotonic_ms());
        for receipt in receipts {
            log.add(key.hash(), *receipt, now_ms);
        }
    }
}
