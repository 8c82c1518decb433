//! The latest [`RetriedWrite`]s of a replica. They do not expire, because a primary can be unreachable for
//! any time.
//!
//! Each is one metadata record, in a slot that a later one reuses.
//!
//! ```text
//!   record = sequence number ‖ time ‖ key hash, 8 bytes ‖ receipt
//! ```

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::Bound,
};

use bytes::Bytes;
use dynamo_core::{
    retry::RetriedWrite,
    types::KeyHash,
    version::{Receipt, WriteId},
    wire::{Reader, put_varint},
};

use super::{put_entry, read_entry};
use crate::{Batch, KeySpace, Store, StoreError, format, keys::meta, scan_all};

/// The number of writes that are kept. They need about 3 MiB of memory.
const RETRIED_WRITES_MAX: u64 = 1 << 15;
const RECORD_FORMAT: u8 = 1;

type KeyedWrite = (u64, WriteId);

#[derive(Debug, Default)]
pub(super) struct RetriedWrites {
    writes: HashMap<KeyedWrite, RetriedWrite>,
    /// Oldest first.
    order: VecDeque<KeyedWrite>,
    next_sequence: u64,
}

impl RetriedWrites {
    /// Loads the writes of `store`, and skips corrupt records. May block on disk I/O.
    pub(super) fn load(store: &dyn Store) -> Result<Self, StoreError> {
        let (first, end) = (meta::retried_write(0), meta::retried_write(RETRIED_WRITES_MAX));
        let range = (Bound::Included(first.as_ref()), Bound::Excluded(end.as_ref()));
        let stored = scan_all(store, KeySpace::Meta, range)?;
        let by_sequence: BTreeMap<_, _> = stored
            .iter()
            .filter_map(|(key, value)| decode(key, value))
            .collect();
        let mut writes = Self::default();
        for (sequence, (id, write)) in by_sequence {
            writes.next_sequence = sequence;
            writes.push(id, write);
        }
        Ok(writes)
    }

    pub(super) fn get(&self, hash: KeyHash, id: WriteId) -> Option<RetriedWrite> {
        self.writes.get(&(hash.0, id)).copied()
    }

    /// Adds a write, and returns the batch that stores it. A write that reuses an op ID replaces the earlier
    /// one.
    pub(super) fn add(&mut self, hash: KeyHash, id: WriteId, write: RetriedWrite) -> Batch {
        let mut payload = Vec::new();
        put_varint(&mut payload, self.next_sequence);
        put_varint(&mut payload, write.at_ms);
        let dot = Some(write.dot);
        put_entry(&mut payload, &(hash, Receipt { id, dot }));
        let key = meta::retried_write(self.next_sequence % RETRIED_WRITES_MAX);
        self.push((hash.0, id), write);
        Batch::of_sealed(RECORD_FORMAT, key, &payload)
    }

    fn push(&mut self, id: KeyedWrite, write: RetriedWrite) {
        if self.order.len() as u64 == RETRIED_WRITES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.writes.remove(&oldest);
        }
        self.order.push_back(id);
        self.writes.insert(id, write);
        self.next_sequence += 1;
    }
}

fn decode(key: &[u8], value: &Bytes) -> Option<(u64, (KeyedWrite, RetriedWrite))> {
    let mut reader = Reader::new(format::open(RECORD_FORMAT, key, value, String::new).ok()?.payload);
    let (sequence, at_ms) = (reader.varint().ok()?, reader.varint().ok()?);
    let (hash, Receipt { id, dot }) = read_entry(&mut reader).ok()?;
    Some((sequence, ((hash.0, id), RetriedWrite { dot: dot?, at_ms })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryStore;

    #[test]
    fn latest_writes_survive_restarts() {
        let write = |at_ms| RetriedWrite {
            dot: Receipt::NO_OP_DOT,
            at_ms,
        };
        let (store, mut writes) = (MemoryStore::default(), RetriedWrites::default());
        let count = RETRIED_WRITES_MAX + 10;
        for number in 0..count {
            if number == count - 5 {
                writes = RetriedWrites::load(&store).unwrap();
            }
            let batch = writes.add(KeyHash(number), WriteId(7), write(number));
            store.write(batch, true).unwrap();
        }
        for writes in [writes, RetriedWrites::load(&store).unwrap()] {
            let found = [9, 10, count - 1].map(|number| writes.get(KeyHash(number), WriteId(7)));
            assert_eq!(found, [None, Some(write(10)), Some(write(count - 1))]);
        }
    }
}
