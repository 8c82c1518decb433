//! The receipts of recent writes: an index in memory, and a copy on disk that is written in the same batches as
//! the writes. See `docs/adr/0029-write-receipts.md`.
//!
//! The receipts of one group commit form a *segment*, which is one metadata record. A new segment overwrites
//! an expired one, so a steady stream of writes needs no deletes.
//!
//! ```text
//!   segment = time ‖ time of the newest evicted receipt, or 0 ‖ (key hash, 8 bytes ‖ receipt)*
//! ```
//!
//! Times are on the log's own clock, which stands still while the node is down. No wall clock is involved.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::{Bound, RangeInclusive},
};

use bytes::Bytes;
use dynamo_core::{
    retry::{RETRY_WINDOW_MS, ReceiptLookup, RetriedWrite},
    types::KeyHash,
    version::{Receipt, WriteId},
    wire::{DecodeError, Reader, put_varint},
};

use self::retried::RetriedWrites;
use crate::{Batch, KeySpace, ScanLimit, Store, StoreError, format, keys::meta, writer::HashShard};

mod retried;

/// The memory that one receipt needs, including its share of the index and of unused capacity.
pub const RECEIPT_BYTES: usize = 128;

const SEGMENT_FORMAT: u8 = 1;
/// The index is split, so that resizing a hash table never stalls the writer for long.
const INDEX_SHARDS: usize = 64;
/// The number of segments that one group commit may expire, which spreads the work after an idle period.
const EXPIRED_PER_COMMIT: usize = 64;
/// The number of receipts in a full [`ReceiptPage`].
const PAGE_RECEIPTS: usize = 16_384;
const LOAD_PAGE: ScanLimit = ScanLimit {
    entries: 4096,
    bytes: 4 << 20,
};

/// The receipts of the writes that a store has applied within the retry window. The `now_ms` arguments are
/// monotonic.
#[derive(Debug, Default)]
pub struct ReceiptLog {
    /// The maximum number of receipts. 0 disables the log.
    capacity: usize,
    /// Oldest first. A receipt's *position* is its index plus `dropped`.
    receipts: VecDeque<(KeyHash, Receipt)>,
    dropped: u64,
    /// The positions of the receipts, by fingerprint.
    index: Vec<HashMap<u64, u64>>,
    /// Oldest first. Each covers the positions up to its `end`, and determines when they expire from memory.
    segments: VecDeque<Segment>,
    /// The numbers of expired segments that are still on disk, by the shard that wrote them. Only that shard may
    /// overwrite one, because the writes of different shards are not ordered.
    expired: BTreeMap<usize, Vec<u64>>,
    /// The position up to which each shard has saved its receipts, if that is after `loaded`.
    saved: BTreeMap<usize, u64>,
    /// The position after the receipts that were loaded from the store.
    loaded: u64,
    next_number: u64,
    /// The difference between the log's clock and the monotonic clock, modulo 2^64.
    clock_offset_ms: u64,
    /// The time of the newest receipt that was dropped before it expired.
    evicted_ms: Option<u64>,
    evictions: u64,
    retried: RetriedWrites,
}

#[derive(Debug, Clone, Copy)]
struct Segment {
    number: u64,
    /// The index of the shard that wrote the segment, or 0 for a segment that was loaded.
    shard: usize,
    /// The position after the segment's last receipt.
    end: u64,
    at_ms: u64,
}

/// Receipts of one hash range, for transfer to another replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiptPage {
    pub encoded: Bytes,
    /// The position at which the next page starts. `None` on the last page.
    pub next: Option<u64>,
    /// As [`ReceiptLookup::evicted_age_ms`].
    pub evicted_age_ms: Option<u64>,
}

impl ReceiptLog {
    /// Loads the log of `store`, which may then use `bytes_max` of memory. May block on disk I/O. Corrupt
    /// segments count as evicted just now.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn load(store: &dyn Store, bytes_max: usize, now_ms: u64) -> Result<Self, StoreError> {
        let mut log = Self {
            capacity: bytes_max / RECEIPT_BYTES,
            index: vec![HashMap::new(); INDEX_SHARDS],
            retried: RetriedWrites::load(store)?,
            ..Self::default()
        };
        let (mut stored, mut has_lost_receipts) = (Vec::new(), false);
        let (mut from, end) = (meta::receipts(0), meta::receipts(u64::MAX));
        loop {
            let range = (Bound::Excluded(from.as_ref()), Bound::Excluded(end.as_ref()));
            let page = store.scan(KeySpace::Meta, range, LOAD_PAGE)?;
            for (key, value) in page.entries {
                let number = key.last_chunk().copied().map_or(0, u64::from_be_bytes);
                log.next_number = number;
                if let Some((at_ms, evicted_ms, receipts)) = decode_segment(&key, &value) {
                    log.evicted_ms = log.evicted_ms.max(evicted_ms);
                    stored.push((at_ms, number, receipts));
                } else {
                    has_lost_receipts = true;
                    log.expired.entry(0).or_default().push(number);
                }
                from = key;
            }
            if page.done {
                break;
            }
        }
        stored.sort_unstable_by_key(|(at_ms, ..)| *at_ms);
        // An empty log starts one window late, so that no age reaches back before time 1.
        let newest_ms = stored.last().map_or(RETRY_WINDOW_MS + 1, |(at_ms, ..)| *at_ms);
        log.clock_offset_ms = newest_ms.wrapping_sub(now_ms);
        for (at_ms, number, receipts) in stored {
            has_lost_receipts |= log.add_encoded(receipts).is_err();
            let end = log.end();
            log.segments.push_back(Segment {
                number,
                shard: 0,
                end,
                at_ms,
            });
            log.trim(newest_ms, usize::MAX);
        }
        log.loaded = log.end();
        if has_lost_receipts {
            log.evicted_ms = Some(newest_ms);
        }
        Ok(log)
    }

    /// Returns the receipt of a write of the key with `hash`, unless it has expired.
    pub fn get(&self, hash: KeyHash, id: WriteId, now_ms: u64) -> Option<Receipt> {
        let (shard, fingerprint) = locate(hash, id);
        let position = *self.index.get(shard)?.get(&fingerprint)?;
        let (stored_hash, receipt) = self.receipts[(position - self.dropped) as usize];
        (stored_hash == hash && receipt.id == id && position >= self.first_live(now_ms)).then_some(receipt)
    }

    /// Like [`get`](Self::get), and also reports how far back the log reaches.
    pub fn lookup(&self, hash: KeyHash, id: WriteId, now_ms: u64) -> ReceiptLookup {
        ReceiptLookup {
            receipt: self.get(hash, id, now_ms),
            evicted_age_ms: self.evicted_age_ms(now_ms),
            was_looked_up: false,
            retried: self.retried.get(hash, id),
        }
    }

    /// Remembers a write beyond the retry window. The caller must write the returned batch.
    pub fn add_retried(&mut self, hash: KeyHash, id: WriteId, write: RetriedWrite) -> Batch {
        self.retried.add(hash, id, write)
    }

    /// Returns the number of receipts that were dropped before they expired, since the log was loaded.
    pub fn evictions(&self) -> u64 {
        self.evictions
    }

    /// Adds a receipt, unless the write already has one. The next group commit saves it.
    pub(crate) fn add(&mut self, hash: KeyHash, receipt: Receipt, now_ms: u64) {
        if self.get(hash, receipt.id, now_ms).is_none() {
            self.push(hash, receipt);
        }
    }

    /// Returns the unexpired receipts of the keys in `hashes`, from `position` on.
    pub fn export(&self, hashes: &RangeInclusive<u64>, position: u64, now_ms: u64) -> ReceiptPage {
        let start = position.max(self.first_live(now_ms)).min(self.end());
        let receipts = (start..).zip(self.receipts.range((start - self.dropped) as usize..));
        let mut matching = receipts.filter(|(_, (hash, _))| hashes.contains(&hash.0));
        let mut encoded = Vec::new();
        for (_, entry) in matching.by_ref().take(PAGE_RECEIPTS) {
            put_entry(&mut encoded, entry);
        }
        ReceiptPage {
            encoded: encoded.into(),
            next: matching.next().map(|(position, _)| position),
            evicted_age_ms: self.evicted_age_ms(now_ms),
        }
    }

    /// Adds the receipts that another replica has [exported](Self::export). They expire one window from now.
    /// The next group commit saves them.
    ///
    /// # Errors
    /// If the page is malformed.
    pub fn import(&mut self, page: ReceiptPage, now_ms: u64) -> Result<(), DecodeError> {
        let evicted_ms = page
            .evicted_age_ms
            .map(|age_ms| self.time(now_ms).saturating_sub(age_ms));
        self.evicted_ms = self.evicted_ms.max(evicted_ms);
        let mut reader = Reader::new(page.encoded);
        while reader.remaining() > 0 {
            let (hash, receipt) = read_entry(&mut reader)?;
            self.add(hash, receipt, now_ms);
        }
        Ok(())
    }

    /// Adds the unsaved receipts of one writer shard to `batch` as one segment, and drops expired and excess
    /// receipts. The other shards' receipts must not be saved before their writes.
    pub(crate) fn save(&mut self, batch: &mut Batch, shard: HashShard, now_ms: u64) {
        let end = self.end();
        let start = self.saved.insert(shard.index, end).unwrap_or(self.loaded);
        let unsaved = self.receipts.range(start.saturating_sub(self.dropped) as usize..);
        let mut entries = Vec::with_capacity(32 * unsaved.len() / shard.count);
        for entry in unsaved.filter(|(hash, _)| shard.contains(*hash)) {
            put_entry(&mut entries, entry);
        }
        if entries.is_empty() {
            return;
        }
        let newest_ms = self.segments.back().map_or(0, |segment| segment.at_ms);
        let at_ms = self.time(now_ms).max(newest_ms);
        self.trim(at_ms, EXPIRED_PER_COMMIT);
        let mut payload = Vec::with_capacity(16 + entries.len());
        put_varint(&mut payload, at_ms);
        put_varint(&mut payload, self.evicted_ms.unwrap_or(0));
        payload.append(&mut entries);
        let expired = self.expired.entry(shard.index).or_default();
        let number = expired.pop().unwrap_or_else(|| {
            self.next_number += 1;
            self.next_number
        });
        batch.put_sealed(SEGMENT_FORMAT, meta::receipts(number), &payload);
        self.segments.push_back(Segment {
            number,
            shard: shard.index,
            end,
            at_ms,
        });
        // Shrinks the copy on disk after the write rate has fallen.
        if expired.len() > self.segments.len() / shard.count {
            let surplus = expired.pop();
            surplus.inspect(|number| batch.delete(KeySpace::Meta, meta::receipts(*number)));
        }
    }

    fn push(&mut self, hash: KeyHash, receipt: Receipt) {
        let ((shard, fingerprint), position) = (locate(hash, receipt.id), self.end());
        if let Some(index) = self.index.get_mut(shard) {
            index.insert(fingerprint, position);
            self.receipts.push_back((hash, receipt));
        }
    }

    fn add_encoded(&mut self, mut reader: Reader) -> Result<(), DecodeError> {
        while reader.remaining() > 0 {
            let (hash, receipt) = read_entry(&mut reader)?;
            self.push(hash, receipt);
        }
        Ok(())
    }

    /// Drops up to `expired_max` segments that have expired at `time_ms`, and any beyond the capacity.
    fn trim(&mut self, time_ms: u64, mut expired_max: usize) {
        while let Some(&Segment {
            number,
            shard: writer,
            end,
            at_ms,
        }) = self.segments.front()
        {
            let is_expired = at_ms + RETRY_WINDOW_MS < time_ms;
            if self.receipts.len() <= self.capacity && (!is_expired || expired_max == 0) {
                return;
            }
            expired_max = expired_max.saturating_sub(1);
            if !is_expired {
                self.evicted_ms = self.evicted_ms.max(Some(at_ms));
                self.evictions += end - self.dropped;
            }
            for (hash, receipt) in self.receipts.drain(..(end - self.dropped) as usize) {
                let (shard, fingerprint) = locate(hash, receipt.id);
                // A newer receipt may have replaced the entry.
                if self.index[shard].get(&fingerprint) == Some(&self.dropped) {
                    self.index[shard].remove(&fingerprint);
                }
                self.dropped += 1;
            }
            self.segments.pop_front();
            self.expired.entry(writer).or_default().push(number);
        }
    }

    /// Returns the position of the oldest receipt that has not expired.
    fn first_live(&self, now_ms: u64) -> u64 {
        let time_ms = self.time(now_ms);
        let expired = self
            .segments
            .partition_point(|segment| segment.at_ms + RETRY_WINDOW_MS < time_ms);
        expired
            .checked_sub(1)
            .map_or(self.dropped, |last| self.segments[last].end)
    }

    /// Returns [`ReceiptLookup::evicted_age_ms`].
    pub fn evicted_age_ms(&self, now_ms: u64) -> Option<u64> {
        let age_ms = self.time(now_ms).saturating_sub(self.evicted_ms?);
        (age_ms < RETRY_WINDOW_MS).then_some(age_ms)
    }

    fn end(&self) -> u64 {
        self.dropped + self.receipts.len() as u64
    }

    fn time(&self, now_ms: u64) -> u64 {
        now_ms.wrapping_add(self.clock_offset_ms)
    }
}

/// Returns the index shard and the fingerprint of a write.
fn locate(hash: KeyHash, id: WriteId) -> (usize, u64) {
    let fingerprint = hash.0 ^ id.0;
    (fingerprint as usize % INDEX_SHARDS, fingerprint)
}

fn put_entry(out: &mut Vec<u8>, (hash, receipt): &(KeyHash, Receipt)) {
    out.extend_from_slice(&hash.0.to_be_bytes());
    receipt.put(out);
}

fn read_entry(reader: &mut Reader) -> Result<(KeyHash, Receipt), DecodeError> {
    Ok((KeyHash(reader.fixed_u64()?), Receipt::read(reader)?))
}

/// Returns a segment's time, its eviction time and a reader of its receipts, or `None` if it is corrupt.
fn decode_segment(key: &[u8], value: &Bytes) -> Option<(u64, Option<u64>, Reader)> {
    let checked = format::open(SEGMENT_FORMAT, key, value, String::new).ok()?;
    let mut reader = Reader::new(checked.payload);
    let (at_ms, evicted_ms) = (reader.varint().ok()?, reader.varint().ok()?);
    Some((at_ms, (evicted_ms > 0).then_some(evicted_ms), reader))
}

#[cfg(test)]
mod tests;
