//! Uses checksums to find the hash ranges in which a node's records differ from the previous backup, so that
//! only those ranges are requested.

use std::ops::{Range, RangeInclusive};

use dynamo_backup::{Fingerprint, SLICES};
use dynamo_proto::admin::{Fingerprints, Holder, HoldersResponse};

/// Maximum number of fingerprints of already backed-up records in one request for changes. The last hash
/// range may exceed the limit; nodes accept twice as many.
const KNOWN_MAX: usize = 64 << 10;

/// The intersection of a backup slice and a ring partition. Both are ranges of the hash space, and the larger
/// contains the smaller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) partition: u32,
    pub(super) hashes: RangeInclusive<u64>,
}

impl Span {
    /// Returns the primaries of the span's partition, in order of preference.
    pub(super) fn primaries<'a>(&self, layout: &'a HoldersResponse) -> Vec<&'a Holder> {
        let indexes = layout.partitions[self.partition as usize].holders.iter();
        indexes
            .filter_map(|index| layout.holders.get(*index as usize))
            .collect()
    }
}

/// One request for changes: hash ranges, and the fingerprints of the already backed-up records in them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ChangeQuery {
    pub(super) ranges: Vec<u64>,
    pub(super) known: Fingerprints,
}

/// Splits the backup slice with index `slice` into one hash range per ring partition that it overlaps.
/// `partitions` is the ring's partition count, a power of two.
pub(super) fn spans(slice: u32, partitions: u32) -> Vec<Span> {
    let parts = partitions.max(SLICES);
    let per_slice = parts / SLICES;
    let shift = u64::BITS - parts.ilog2();
    let span = |part: u32| {
        let first = u64::from(part) << shift;
        Span {
            partition: part / (parts / partitions),
            hashes: first..=first + ((1 << shift) - 1),
        }
    };
    (slice * per_slice..(slice + 1) * per_slice).map(span).collect()
}

/// Returns the index range of the records whose key hashes are in `hashes`. `known` must be sorted by key
/// hash.
pub(super) fn index_range(known: &[Fingerprint], hashes: &RangeInclusive<u64>) -> Range<usize> {
    let first = known.partition_point(|fingerprint| fingerprint.key < *hashes.start());
    first..known.partition_point(|fingerprint| fingerprint.key <= *hashes.end())
}

/// Builds the requests that fetch the changes in `span` since the previous backup, whose fingerprints are
/// `known`. `sums` holds the node's checksums for equal-sized parts of the span; parts with matching
/// checksums are skipped.
pub(super) fn change_queries(span: &Span, sums: &[u64], known: &[Fingerprint]) -> Vec<ChangeQuery> {
    let mut queries = vec![ChangeQuery::default()];
    let (first, last) = (*span.hashes.start(), *span.hashes.end());
    // The number of checksums is a power of two, as is the size of every range in a ring.
    let width = ((u128::from(last - first) + 1) / sums.len().max(1) as u128) as u64;
    // Start of the current run of parts that are empty on both sides. Each range costs the node a seek, so
    // empty parts do not split a range.
    let mut empty_from = None;
    for (part, sum) in (0..).zip(sums) {
        let start = first + part * width;
        let hashes = start..=start + (width - 1);
        let in_part = &known[index_range(known, &hashes)];
        if in_part.is_empty() && *sum == 0 {
            empty_from = empty_from.or(Some(start));
            continue;
        }
        let after = empty_from.take().unwrap_or(start);
        if in_part
            .iter()
            .fold(0_u64, |sum, fingerprint| sum.wrapping_add(fingerprint.record))
            == *sum
        {
            continue;
        }
        if queries
            .last()
            .is_some_and(|query| query.known.keys.len() >= KNOWN_MAX)
        {
            queries.push(ChangeQuery::default());
        }
        if let Some(query) = queries.last_mut() {
            query.add(&hashes, after, in_part);
        }
    }
    queries.retain(|query| !query.ranges.is_empty());
    queries
}

impl ChangeQuery {
    /// Adds the range `hashes` to the request, with the fingerprints of its already backed-up records
    /// (`known`). `after` is the start of the range, or of the empty ranges that precede it; if the request's
    /// last range ends just before `after`, that range is extended instead.
    fn add(&mut self, hashes: &RangeInclusive<u64>, after: u64, known: &[Fingerprint]) {
        match self.ranges.last_mut() {
            Some(last) if last.checked_add(1) == Some(after) => *last = *hashes.end(),
            _ => self.ranges.extend([hashes.start(), hashes.end()]),
        }
        self.known
            .keys
            .extend(known.iter().map(|fingerprint| fingerprint.key));
        self.known
            .records
            .extend(known.iter().map(|fingerprint| fingerprint.record));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_and_partitions_cover_the_same_hashes() {
        for partitions in [8, 256, 1024] {
            let all: Vec<Span> = (0..SLICES).flat_map(|slice| spans(slice, partitions)).collect();
            assert_eq!(all.len() as u32, partitions.max(SLICES));
            let mut next = Some(0);
            for span in &all {
                assert_eq!(next, Some(*span.hashes.start()));
                let partition = (*span.hashes.start() >> (64 - partitions.ilog2())) as u32;
                assert_eq!(span.partition, partition);
                next = span.hashes.end().checked_add(1);
            }
            assert_eq!(next, None);
        }
    }

    #[test]
    fn only_differing_hash_ranges_are_requested() {
        let span = spans(255, 256).remove(0);
        let (first, last) = (*span.hashes.start(), *span.hashes.end());
        let quarter = (last - first) / 4 + 1;
        let fingerprint = |part: u64, record| Fingerprint {
            key: first + part * quarter + 5,
            record,
        };
        let known = [
            fingerprint(0, 1),
            fingerprint(0, 2),
            fingerprint(1, 3),
            fingerprint(3, 4),
        ];
        assert_eq!(change_queries(&span, &[3, 3, 0, 4], &known), []);
        // Adjacent parts are merged into one range. Known records are listed even if the node no longer has
        // them.
        let queries = change_queries(&span, &[3, 7, 9, 4], &known);
        assert_eq!(queries.len(), 1);
        assert_eq!(queries[0].ranges, [first + quarter, first + 3 * quarter - 1]);
        assert_eq!(queries[0].known.records, [3]);
        let queries = change_queries(&span, &[0, 3, 0, 5], &known);
        assert_eq!(
            queries[0].ranges,
            [first, first + quarter - 1, first + 3 * quarter, last]
        );
        assert_eq!(queries[0].known.records, [1, 2, 4]);
        // Parts that are empty on both sides neither end nor start a range.
        assert_eq!(change_queries(&span, &[1, 0, 0, 2], &[])[0].ranges, [first, last]);
        let queries = change_queries(&span, &[0, 1, 0, 0], &[]);
        assert_eq!(queries[0].ranges, [first + quarter, first + 2 * quarter - 1]);
    }
}
