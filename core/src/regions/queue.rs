//! The keys that another region has yet to be notified of. The queue is in memory and may lose keys, because
//! anti-entropy finds every write that a notification misses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

/// Maximum number of keys in one notification.
pub const NOTIFIED_KEYS_MAX: usize = 256;
/// Maximum number of keys that wait in the queue for one region.
const QUEUED_KEYS_MAX: usize = 100_000;
/// Maximum total size of the keys that wait in the queue for one region.
const QUEUED_BYTES_MAX: usize = 16 << 20;

/// A first-in, first-out set of storage keys, with the times at which they were written.
#[derive(Debug, Default)]
pub struct NotificationQueue {
    waiting: VecDeque<(Bytes, u64)>,
    /// The keys in `waiting`.
    keys: BTreeSet<Bytes>,
    bytes: usize,
    /// The time of the oldest key and the number of keys, by batch ID.
    in_flight: BTreeMap<u64, (u64, usize)>,
    next_id: u64,
}

/// The keys of one notification, which must be passed back to the queue.
#[derive(Debug)]
pub struct NotificationBatch {
    id: u64,
    /// Storage keys with the monotonic times at which they were queued.
    pub keys: Vec<(Bytes, u64)>,
}

impl NotificationQueue {
    /// Queues a key, unless it is already waiting. Returns false if the queue is full. The newest keys are the
    /// ones to be dropped, so that [`lag_ms`](Self::lag_ms) stays accurate.
    pub fn push(&mut self, key: &[u8], now_ms: u64) -> bool {
        if self.keys.contains(key) {
            return true;
        }
        if self.waiting.len() >= QUEUED_KEYS_MAX || self.bytes + key.len() > QUEUED_BYTES_MAX {
            return false;
        }
        // A copy, because the key may share the buffer of a large request.
        let key = Bytes::copy_from_slice(key);
        self.bytes += key.len();
        self.keys.insert(key.clone());
        self.waiting.push_back((key, now_ms));
        true
    }

    /// Takes the oldest keys for a notification. A key that is written again from now on is queued again.
    pub fn take(&mut self) -> Option<NotificationBatch> {
        let count = self.waiting.len().min(NOTIFIED_KEYS_MAX);
        let keys: Vec<(Bytes, u64)> = self.waiting.drain(..count).collect();
        let oldest_ms = keys.iter().map(|(_, queued_ms)| *queued_ms).min()?;
        for (key, _) in &keys {
            self.bytes -= key.len();
            self.keys.remove(key);
        }
        self.next_id += 1;
        self.in_flight.insert(self.next_id, (oldest_ms, count));
        let id = self.next_id;
        Some(NotificationBatch { id, keys })
    }

    /// Ends a notification. Unless it was acknowledged, its keys return to the front of the queue.
    pub fn finish(&mut self, batch: NotificationBatch, is_acknowledged: bool) {
        self.in_flight.remove(&batch.id);
        if is_acknowledged {
            return;
        }
        for (key, queued_ms) in batch.keys.into_iter().rev() {
            if self.keys.insert(key.clone()) {
                self.bytes += key.len();
                self.waiting.push_front((key, queued_ms));
            }
        }
    }

    /// Returns the number of keys that are waiting or in flight.
    pub fn unacknowledged(&self) -> usize {
        self.waiting.len() + self.in_flight.values().map(|(_, count)| count).sum::<usize>()
    }

    /// Returns the age of the oldest unacknowledged key, or 0 if there is none.
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        let in_flight = self.in_flight.values().map(|(oldest_ms, _)| *oldest_ms);
        let oldest_ms = in_flight
            .chain(self.waiting.front().map(|(_, queued_ms)| *queued_ms))
            .min();
        oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms))
    }
}
