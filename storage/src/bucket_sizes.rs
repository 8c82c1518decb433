//! Counts the bytes that a node stores per bucket, without reading any record for that purpose.
//!
//! The first build of a partition's [Merkle tree](crate::trees) reads all its records, and counts them. From
//! then on, the writer's changes keep the counts exact, even if the tree is rebuilt or dropped. A record
//! counts with its storage key and its encoded state, before compression. Tombstones and expired values count
//! until they are marked for garbage collection, and hints do not count.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;
use dynamo_core::{
    anti_entropy::TreeShape,
    bucket::limits::StoredSize,
    types::PartitionId,
    wire::{DecodeError, Reader, put_bytes, put_varint},
};

use crate::{
    checkpoint::RecordEffect,
    keys::{bucket_of, hash_of},
    writer::{PreviousRecord, RecordChange},
};

/// Number of non-empty buckets at which a node stops counting further ones, except the
/// [reserved](BucketSizes::reserve) buckets.
pub const SIZED_BUCKETS_MAX: usize = 10_000;
/// Number of buckets from which a prefix gets a running total. Quota checks share a lock with the writer, so
/// they must not add up thousands of buckets for each write.
const RUNNING_TOTAL_BUCKETS_MIN: usize = 64;

/// The size of each bucket's records in a node's data store.
#[derive(Debug, Default)]
pub struct BucketSizes {
    sizes: BTreeMap<String, StoredSize>,
    reserved: BTreeSet<String>,
    /// By prefix; see [`RUNNING_TOTAL_BUCKETS_MIN`].
    running_totals: BTreeMap<String, PrefixTotal>,
    /// `None` until the ring's partition count is known.
    shape: Option<TreeShape>,
    /// The counted part of each partition, by partition number.
    coverage: Vec<Coverage>,
    /// The fraction of all partitions that the node stores.
    share: f64,
    /// True if a bucket has been left out because of [`SIZED_BUCKETS_MAX`].
    has_omitted: bool,
}

/// The number and size of the non-empty, unreserved buckets under a prefix.
#[derive(Debug, Clone, Copy, Default)]
struct PrefixTotal {
    buckets: usize,
    size: StoredSize,
}

/// The records of one partition that are counted.
#[derive(Debug, Clone)]
enum Coverage {
    Nothing,
    /// The records up to and including this data key.
    UpTo(Bytes),
    Everything,
}

/// Returns the counted size of a record whose encoded state has `state_bytes`.
pub(crate) fn record_bytes(key: &[u8], state_bytes: usize) -> u64 {
    (key.len() + state_bytes) as u64
}

impl BucketSizes {
    /// Returns the stored bytes of each non-empty bucket, sorted by name. The sizes are too low until the
    /// Merkle trees have been built.
    pub fn all(&self) -> Vec<(String, u64)> {
        let sizes = self.sizes.iter();
        sizes.map(|(name, size)| (name.clone(), size.bytes())).collect()
    }

    /// [Estimates](StoredSize::estimate_bucket_bytes) the size of one replica of the whole bucket.
    pub fn estimate_bucket_bytes(&self, bucket: &str) -> u64 {
        let size = self.sizes.get(bucket);
        size.map_or(0, |size| size.estimate_bucket_bytes(self.share))
    }

    /// Estimates the total size of the buckets that start with `prefix` and are not [reserved](Self::reserve).
    pub fn estimate_unreserved_bytes(&mut self, prefix: &str) -> u64 {
        // One sample for all buckets, because the error margins of many small ones would hide most of their
        // size.
        self.unreserved(prefix).size.estimate_bucket_bytes(self.share)
    }

    /// Returns true if `bucket` cannot be counted, and the buckets under `prefix` are a major cause: they
    /// take at least a tenth of [`SIZED_BUCKETS_MAX`].
    pub fn is_crowded_out(&mut self, bucket: &str, prefix: &str) -> bool {
        self.sizes.len() >= SIZED_BUCKETS_MAX
            && !self.sizes.contains_key(bucket)
            && !self.reserved.contains(bucket)
            && self.unreserved(prefix).buckets >= SIZED_BUCKETS_MAX / 10
    }

    fn unreserved(&mut self, prefix: &str) -> PrefixTotal {
        if let Some(total) = self.running_totals.get(prefix) {
            return *total;
        }
        let total = self
            .sizes
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .take_while(|(name, _)| name.starts_with(prefix))
            .filter(|(name, _)| !self.reserved.contains(*name))
            .fold(PrefixTotal::default(), |total, (_, size)| PrefixTotal {
                buckets: total.buckets + 1,
                size: total.size.merge(*size),
            });
        if total.buckets >= RUNNING_TOTAL_BUCKETS_MIN {
            self.running_totals.insert(prefix.to_owned(), total);
        }
        total
    }

    /// Sets the buckets that are counted even beyond [`SIZED_BUCKETS_MAX`]. A bucket that was left out before
    /// counts only with its later growth, until the node restarts.
    pub fn reserve(&mut self, buckets: BTreeSet<String>) {
        self.reserved = buckets;
        self.running_totals.clear();
    }

    /// Records that the node stores `stored` of `q` partitions. If `q` has changed, counting starts again,
    /// because all Merkle trees are then rebuilt.
    pub(crate) fn set_partitions(&mut self, q: u32, stored: usize) {
        let shape = Some(TreeShape::for_partitions(q));
        if self.shape != shape {
            self.shape = shape;
            self.clear();
        }
        self.share = stored as f64 / f64::from(q);
    }

    /// Counts the records of a scanned page that are not counted yet, given as data keys and the lengths of
    /// their encoded states. The scan must have started at the beginning of the partition. `scanned_to` is
    /// the last key that it has read, or `None` at the end of the partition.
    pub(crate) fn add_scanned_page(
        &mut self,
        partition: PartitionId,
        records: &[(Bytes, usize)],
        scanned_to: Option<&Bytes>,
    ) {
        for (key, state_bytes) in records {
            if !self.is_counted(key) {
                self.replace(bucket_of(key), 0, record_bytes(key, *state_bytes));
            }
        }
        let advanced = match scanned_to {
            Some(key) if self.is_counted(key) => return,
            Some(key) => Coverage::UpTo(key.clone()),
            None => Coverage::Everything,
        };
        if let Some(coverage) = self.coverage.get_mut(partition.0 as usize) {
            *coverage = advanced;
        }
    }

    /// Starts counting again, with the next build of each Merkle tree.
    pub(crate) fn clear(&mut self) {
        self.coverage = vec![Coverage::Nothing; self.shape.map_or(0, TreeShape::partitions) as usize];
        self.sizes.clear();
        self.running_totals.clear();
        self.has_omitted = false;
    }

    /// Counts changes that bypassed the writer.
    pub(crate) fn apply(&mut self, effects: &[RecordEffect]) {
        for effect in effects.iter().filter(|effect| effect.tree_change.is_some()) {
            // A bare hash sorts directly before the data key that it begins.
            if self.is_counted(&effect.hash.0.to_be_bytes()) {
                self.replace(effect.bucket(), effect.old_bytes, effect.new_bytes);
            }
        }
    }

    /// Returns true if a bucket has been left out. Only counting again can include it.
    pub(crate) fn has_omitted(&self) -> bool {
        self.has_omitted
    }

    /// Appends the sizes, and the counted part of each partition, to `out`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.has_omitted.into());
        for coverage in &self.coverage {
            match coverage {
                Coverage::Nothing => out.push(0),
                Coverage::Everything => out.push(1),
                Coverage::UpTo(last) => {
                    out.push(2);
                    put_bytes(out, last);
                }
            }
        }
        put_varint(out, self.sizes.len() as u64);
        for (bucket, size) in &self.sizes {
            put_bytes(out, bucket.as_bytes());
            size.encode(out);
        }
    }

    /// Reads the sizes for a ring of `q` partitions, as [`encode`](Self::encode) wrote them.
    pub(crate) fn decode(q: u32, reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut sizes = Self {
            shape: Some(TreeShape::for_partitions(q)),
            has_omitted: reader.byte()? != 0,
            ..Self::default()
        };
        for _ in 0..q {
            sizes.coverage.push(match reader.byte()? {
                0 => Coverage::Nothing,
                1 => Coverage::Everything,
                _ => Coverage::UpTo(Bytes::copy_from_slice(&reader.bytes()?)),
            });
        }
        for _ in 0..reader.count(18)? {
            let bucket =
                String::from_utf8(reader.bytes()?.into()).map_err(|_| DecodeError::Invalid("bucket"))?;
            sizes.sizes.insert(bucket, StoredSize::decode(reader)?);
        }
        Ok(sizes)
    }

    pub(crate) fn on_committed(&mut self, changes: &[RecordChange]) {
        for change in changes {
            let key = change.storage_key.as_bytes();
            let size = |state: Option<&Bytes>| state.map_or(0, |state| record_bytes(key, state.len()));
            let old = match &change.before {
                PreviousRecord::Known(before) => size(before.as_ref()),
                PreviousRecord::Summarized(summary) => record_bytes(key, summary.bytes as usize),
                // A corrupt record is replaced by another replica's copy, which normally has the same size.
                PreviousRecord::Unreadable => continue,
            };
            let new = size(change.after.as_ref());
            if old != new && self.is_counted(key) {
                self.replace(bucket_of(key), old, new);
            }
        }
    }

    /// Returns true if the scan of the key's partition has passed the key.
    fn is_counted(&self, key: &[u8]) -> bool {
        let partition = self.shape.map(|shape| shape.partition_of(hash_of(key)));
        match partition.and_then(|partition| self.coverage.get(partition.0 as usize)) {
            None | Some(Coverage::Nothing) => false,
            Some(Coverage::UpTo(last)) => *key <= last[..],
            Some(Coverage::Everything) => true,
        }
    }

    fn replace(&mut self, bucket: &str, old: u64, new: u64) {
        let (mut before, mut after) = (StoredSize::default(), StoredSize::default());
        if let Some(size) = self.sizes.get_mut(bucket) {
            before = *size;
            size.replace(old, new);
            if size.bytes() == 0 {
                self.sizes.remove(bucket);
            } else {
                after = *size;
            }
        } else if new > 0 && (self.sizes.len() < SIZED_BUCKETS_MAX || self.reserved.contains(bucket)) {
            after.replace(0, new);
            self.sizes.insert(bucket.to_owned(), after);
        } else {
            self.has_omitted |= new > 0;
        }
        for (prefix, total) in &mut self.running_totals {
            if bucket.starts_with(prefix.as_str()) && !self.reserved.contains(bucket) {
                total.size = total.size.without(before).merge(after);
                total.buckets += usize::from(after.bytes() > 0);
                total.buckets -= usize::from(before.bytes() > 0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use dynamo_core::types::KeyHash;

    use super::*;
    use crate::{DataKey, writer::RecordSummary};

    fn key(bucket: &str, hash: u64) -> DataKey {
        DataKey::with_hash(KeyHash(hash), bucket, b"k").unwrap()
    }

    /// Returns the sizes of a single partition that has been scanned up to `scanned_to`.
    fn scanned(scanned_to: Option<&DataKey>) -> BucketSizes {
        let mut sizes = BucketSizes::default();
        sizes.set_partitions(1, 1);
        sizes.add_scanned_page(PartitionId(0), &[], scanned_to.map(DataKey::as_bytes));
        sizes
    }

    fn change(sizes: &mut BucketSizes, key: DataKey, before: PreviousRecord, after: Option<usize>) {
        sizes.on_committed(&[RecordChange {
            storage_key: key.into(),
            before,
            after: after.map(|bytes| vec![0; bytes].into()),
            state: None,
        }]);
    }

    #[test]
    fn overwrite_without_a_read_replaces_the_summarized_size() {
        let mut sizes = scanned(None);
        change(&mut sizes, key("a", 1), PreviousRecord::Known(None), Some(100));
        let summary = PreviousRecord::Summarized(RecordSummary {
            digest: 0,
            tree_hash: 0,
            bytes: 100,
        });
        change(&mut sizes, key("a", 1), summary, Some(30));
        change(&mut sizes, key("a", 1), PreviousRecord::Unreadable, Some(30));
        assert_eq!(sizes.all(), [("a".to_owned(), 11 + 30)]);
    }

    #[test]
    fn ingested_records_count_unless_the_scan_will_read_them() {
        let mut sizes = scanned(Some(&key("a", 3)));
        sizes.apply(
            &[("a", 1), ("a", 3), ("c", 4)].map(|(bucket, hash)| RecordEffect {
                hash: KeyHash(hash),
                bucket: bucket.into(),
                tree_change: Some(0),
                old_bytes: 0,
                new_bytes: 20,
                due_ms: None,
                expiry_due_ms: None,
            }),
        );
        assert_eq!(sizes.all(), [("a".to_owned(), 40)]);
    }

    #[test]
    fn only_reserved_buckets_are_counted_beyond_the_limit() {
        let mut sizes = scanned(None);
        sizes.reserve(["quota".to_owned()].into());
        let names = (0..SIZED_BUCKETS_MAX).map(|number| number.to_string());
        for bucket in names.chain(["late".to_owned(), "quota".to_owned()]) {
            change(&mut sizes, key(&bucket, 1), PreviousRecord::Known(None), Some(5));
        }
        assert_eq!(sizes.all().len(), SIZED_BUCKETS_MAX + 1);
        assert_eq!(sizes.estimate_bucket_bytes("late"), 0);
        assert_eq!(sizes.estimate_bucket_bytes("quota"), 20);
        assert!(sizes.is_crowded_out("1-new", "1"));
        assert!(!sizes.is_crowded_out("10", "1"));
        assert!(!sizes.is_crowded_out("late", "l"));
    }

    #[test]
    fn running_total_of_a_prefix_follows_every_change() {
        let mut sizes = scanned(None);
        for number in 0..100 {
            sizes.replace(&format!("team-{number}"), 0, 10);
        }
        assert_eq!(sizes.estimate_unreserved_bytes("team-"), 1000);
        sizes.reserve(["team-0".to_owned()].into());
        assert_eq!(sizes.estimate_unreserved_bytes("team-"), 990);
        for (bucket, old, new, expected) in [
            ("team-0", 10, 50, (99, 990)),
            ("other", 0, 50, (99, 990)),
            ("team-1", 10, 15, (99, 995)),
            ("team-new", 0, 7, (100, 1002)),
            ("team-2", 10, 0, (99, 992)),
        ] {
            sizes.replace(bucket, old, new);
            let total = sizes.running_totals["team-"];
            assert_eq!((total.buckets, total.size.bytes()), expected, "{bucket}");
        }
        sizes.set_partitions(2, 2);
        assert_eq!(sizes.estimate_unreserved_bytes("team-"), 0);
    }

    #[test]
    fn many_small_buckets_are_estimated_like_one_large_bucket() {
        let mut sizes = BucketSizes::default();
        sizes.set_partitions(4, 1);
        for number in 0..100 {
            sizes.replace(&format!("team-{number}"), 0, 100);
            sizes.replace("large", 0, 100);
        }
        assert_eq!(sizes.estimate_unreserved_bytes("team-"), 33_071);
        assert_eq!(sizes.estimate_bucket_bytes("large"), 33_071);
    }
}
