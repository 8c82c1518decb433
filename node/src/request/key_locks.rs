//! What a node keeps in mind of the conditional writes that it coordinates: whose turn it is, and what has succeeded.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use dynamo_core::{
    replica::{EpochEntry, Minter},
    types::{Incarnation, OpId},
};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use crate::{clock, limit::Limit, messages::write::WriteReply, storage::DataKey};

/// Writes that are remembered, so that a retry is told of its success also when somebody else has replaced the value since.
const REMEMBERED_MAX: usize = 4096;

/// The conditional writes of one node.
pub(crate) struct ConditionalWrites {
    keys: Mutex<HashMap<DataKey, Arc<tokio::sync::Mutex<()>>>>,
    remembered: Mutex<RecentWrites>,
    /// Names updates of data types, which are worked out before the writer gets them.
    pub(super) minter: Mutex<Minter>,
    /// The last of these names for each key. The next one counts on from it: records keep every actor that they have seen.
    /// Noted before anybody hears the name, so none is given twice; a key that is forgotten here gets another actor.
    named: Mutex<HashMap<DataKey, EpochEntry>>,
}

/// A client's name for a write, and the digest of what it writes.
pub(super) type WriteId = (DataKey, OpId, u64);

#[derive(Default)]
struct RecentWrites {
    written: HashMap<WriteId, WriteReply>,
    /// Oldest first.
    order: VecDeque<WriteId>,
}

/// Nobody else decides about the key while this lives.
pub(super) struct KeyLock {
    turns: Arc<ConditionalWrites>,
    key: DataKey,
    held: Option<OwnedMutexGuard<()>>,
}

impl Default for ConditionalWrites {
    fn default() -> Self {
        let incarnation = Incarnation::first(clock::random_u64());
        Self {
            keys: Mutex::default(),
            remembered: Mutex::default(),
            minter: Mutex::new(Minter::new(incarnation, dynamo_core::trust::EPOCH_FIRST)),
            named: Mutex::default(),
        }
    }
}

impl ConditionalWrites {
    /// Waits until nobody else decides about the key; in the order of asking.
    pub(super) async fn take(self: &Arc<Self>, key: &DataKey) -> KeyLock {
        let lock = Arc::clone(self.keys.lock().entry(key.clone()).or_default());
        // Also if it is given up while it waits: then the last waiter forgets the key.
        let mut turn = KeyLock {
            turns: Arc::clone(self),
            key: key.clone(),
            held: None,
        };
        turn.held = Some(lock.lock_owned().await);
        turn
    }

    pub(super) fn last_name(&self, key: &DataKey) -> Option<EpochEntry> {
        self.named.lock().get(key).copied()
    }

    pub(super) fn named(&self, key: &DataKey, last: EpochEntry) {
        let mut named = self.named.lock();
        if named.len() >= REMEMBERED_MAX && !named.contains_key(key) {
            named.clear();
        }
        named.insert(key.clone(), last);
    }

    pub(super) fn remember(&self, name: WriteId, written: &WriteReply) {
        // Values may be large, and a retry is better told what is there by then.
        let written = WriteReply {
            typed: None,
            ..written.clone()
        };
        let mut remembered = self.remembered.lock();
        if remembered.written.insert(name.clone(), written).is_some() {
            return;
        }
        remembered.order.push_back(name);
        if remembered.order.len() > REMEMBERED_MAX
            && let Some(oldest) = remembered.order.pop_front()
        {
            remembered.written.remove(&oldest);
            Limit::ConditionalResults.record();
        }
    }

    pub(super) fn remembered(&self, name: &WriteId) -> Option<WriteReply> {
        self.remembered.lock().written.get(name).cloned()
    }
}

impl Drop for KeyLock {
    fn drop(&mut self) {
        let mut keys = self.turns.keys.lock();
        drop(self.held.take());
        // The map's own.
        if keys
            .get(&self.key)
            .is_some_and(|lock| Arc::strong_count(lock) == 1)
        {
            keys.remove(&self.key);
        }
    }
}
