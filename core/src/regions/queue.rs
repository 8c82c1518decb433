//! The keys that another region has yet to be notified of. The queue is in memory and may lose keys. It
//! counts each loss as a *gap*, which the other region repairs by anti-entropy.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// Maximum number of keys in one notification.
pub const NOTIFIED_KEYS_MAX: usize = 256;
/// Maximum number of keys that wait in the queue for one region.
const QUEUED_KEYS_MAX: usize = 100_000;
/// Maximum total size of the keys that wait in the queue for one region.
const QUEUED_BYTES_MAX: usize = 16 << 20;

/// A first-in, first-out set of storage keys. Writes are numbered from 1.
#[derive(Debug, Default)]
pub struct NotificationQueue {
    /// The writes that are not in the local store yet.
    reserved: BTreeSet<u64>,
    waiting: BTreeMap<u64, QueuedKey>,
    /// The number under which each key is in `waiting`.
    numbers: BTreeMap<Bytes, u64>,
    bytes: usize,
    /// The time of the oldest key and the number of keys of each batch, by the batch's lowest write number.
    in_flight: BTreeMap<u64, (u64, usize)>,
    issued: u64,
    gaps: u64,
}

/// A storage key that another region has not pulled yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuedKey {
    pub key: Bytes,
    /// The monotonic time of the key's oldest such write.
    pub queued_ms: u64,
    number: u64,
}

/// The keys of one notification, which must be passed back to the queue.
#[derive(Debug)]
pub struct NotificationBatch {
    first_number: u64,
    pub keys: Vec<QueuedKey>,
}

/// The result of a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// All records are on a write quorum of the other region.
    Confirmed,
    /// The keys return to the queue.
    Postponed,
    /// The keys are left to anti-entropy.
    Abandoned,
}

/// The progress of one node's queue. `NotificationQueueState` in `peer.proto` describes the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct QueueProgress {
    pub id: u64,
    pub gaps: u64,
    pub issued: u64,
    pub stored: u64,
    pub confirmed: u64,
    pub is_stalled: bool,
}

impl NotificationQueue {
    /// Numbers a write before any other node can have it. The caller must pass the number to
    /// [`push`](Self::push) or [`abandon`](Self::abandon).
    pub fn reserve(&mut self) -> u64 {
        self.issued += 1;
        self.reserved.insert(self.issued);
        self.issued
    }

    /// Queues the key of a write that is in the local store. Returns false if the queue is full. The newest
    /// keys are the ones to be dropped, so that [`lag_ms`](Self::lag_ms) stays accurate.
    pub fn push(&mut self, number: u64, key: &[u8], now_ms: u64) -> bool {
        self.reserved.remove(&number);
        let is_full = self.waiting.len() >= QUEUED_KEYS_MAX || self.bytes + key.len() > QUEUED_BYTES_MAX;
        if is_full && !self.numbers.contains_key(key) {
            self.add_gap();
            return false;
        }
        self.insert(QueuedKey {
            // A copy, because the key may share the buffer of a large request.
            key: Bytes::copy_from_slice(key),
            queued_ms: now_ms,
            number,
        });
        true
    }

    /// Leaves a reserved write to anti-entropy, because the local store cannot serve it.
    pub fn abandon(&mut self, number: u64) {
        self.reserved.remove(&number);
        self.add_gap();
    }

    /// Records that this region may have a write of which the other region will not be notified.
    pub fn add_gap(&mut self) {
        self.gaps += 1;
    }

    /// Takes the oldest keys for a notification. A key that is written again from now on is queued again.
    pub fn take(&mut self) -> Option<NotificationBatch> {
        let oldest = std::iter::from_fn(|| self.waiting.pop_first());
        let keys: Vec<QueuedKey> = oldest.take(NOTIFIED_KEYS_MAX).map(|(_, key)| key).collect();
        let first = keys.first()?;
        let first_number = first.number;
        self.in_flight.insert(first_number, (first.queued_ms, keys.len()));
        for QueuedKey { key, .. } in &keys {
            self.bytes -= key.len();
            self.numbers.remove(key);
        }
        Some(NotificationBatch { first_number, keys })
    }

    /// Ends a notification.
    pub fn finish(&mut self, batch: NotificationBatch, delivery: Delivery) {
        self.in_flight.remove(&batch.first_number);
        match delivery {
            Delivery::Confirmed => {}
            Delivery::Postponed => batch.keys.into_iter().for_each(|key| self.insert(key)),
            Delivery::Abandoned => self.add_gap(),
        }
    }

    /// Adds a key. If the key is already waiting, keeps the entry of its older write.
    fn insert(&mut self, queued: QueuedKey) {
        match self.numbers.get(&queued.key) {
            Some(number) if *number < queued.number => return,
            Some(number) => drop(self.waiting.remove(number)),
            None => self.bytes += queued.key.len(),
        }
        self.numbers.insert(queued.key.clone(), queued.number);
        self.waiting.insert(queued.number, queued);
    }

    /// Returns the number of keys that are waiting or in flight.
    pub fn unacknowledged(&self) -> usize {
        self.waiting.len() + self.in_flight.values().map(|(_, count)| count).sum::<usize>()
    }

    /// Returns the age of the oldest unacknowledged key, or 0 if there is none.
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        let in_flight = self.in_flight.values().map(|(oldest_ms, _)| *oldest_ms);
        let waiting = self.waiting.values().next().map(|first| first.queued_ms);
        let oldest_ms = in_flight.chain(waiting).min();
        oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms))
    }

    /// Returns the queue's progress, with the given `id` and `is_stalled`.
    pub fn progress(&self, id: u64, is_stalled: bool) -> QueueProgress {
        let before = |first: Option<&u64>| first.map_or(self.issued, |first| first - 1);
        let stored = before(self.reserved.first());
        let unconfirmed = self.waiting.keys().take(1).chain(self.in_flight.keys().take(1));
        QueueProgress {
            id,
            gaps: self.gaps,
            issued: self.issued,
            stored,
            confirmed: stored.min(before(unconfirmed.min())),
            is_stalled,
        }
    }
}
