//! Queue of keys for which a get skipped a primary. [`read_repair`](crate::maintenance::read_repair)
//! compares the skipped replicas afterwards.

use std::{
    collections::{BTreeMap, HashSet},
    mem,
};

use dynamo_core::types::MemberId;
use dynamo_storage::DataKey;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum number of keys that await background read repair because a get skipped a primary, at about 100
/// bytes each. While the queue is full, gets query all primaries.
const KEYS_MAX: usize = 16_384;
/// The number of queued keys that ends a pause of background read repair.
const BACKLOG_KEYS: usize = KEYS_MAX / 4;

/// The queue of keys for which a hedged get did not query a primary. Background read repair compares the
/// skipped replicas with the local one.
#[derive(Debug, Default)]
pub(crate) struct SkippedReads {
    skipped: Mutex<SkippedKeys>,
    due: Notify,
    backlog: Notify,
}

#[derive(Debug, Default)]
struct SkippedKeys {
    keys: BTreeMap<MemberId, HashSet<DataKey>>,
    count: usize,
}

impl SkippedReads {
    /// Returns true if the queue has capacity, so that a get may skip primaries.
    pub(crate) fn has_capacity(&self) -> bool {
        self.skipped.lock().count < KEYS_MAX
    }

    /// Records that a get of `key` did not query the primary `member`, so that read repair checks it later.
    pub(crate) fn record(&self, member: MemberId, key: &DataKey) {
        let mut skipped = self.skipped.lock();
        if skipped.keys.entry(member).or_default().insert(key.clone()) {
            skipped.count += 1;
            if skipped.count == 1 {
                self.due.notify_one();
            } else if skipped.count == BACKLOG_KEYS {
                self.backlog.notify_one();
            }
        }
    }

    /// Waits until a key is queued for background read repair.
    pub(crate) async fn due(&self) {
        self.due.notified().await;
    }

    /// Waits until so many keys are queued that a further delay could fill the queue.
    pub(crate) async fn backlog(&self) {
        self.backlog.notified().await;
    }

    pub(crate) fn take(&self) -> BTreeMap<MemberId, HashSet<DataKey>> {
        mem::take(&mut *self.skipped.lock()).keys
    }
}
