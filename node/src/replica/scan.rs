//! Paginated scans of this node's buckets, for key listings and counts.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;
use dynamo_core::{
    health::Use,
    listing::PrefixSet,
    mutant,
    types::{KeyHash, PartitionId},
    version::KeyState,
};
use dynamo_proto::{peer, v1};
use dynamo_storage::{
    DataKey, ScanLimit, Store, StoreError,
    listing_index::{self, IndexPage, IndexQuery},
    read_store, records,
};

use super::records::SCAN_BYTES_MAX;
use crate::{
    config::PAGE_KEYS_MAX,
    failure::{Failure, Reason, not_ready},
    replica::LocalReplica,
};

/// Maximum number of records counted per page.
const COUNT_PAGE_RECORDS_MAX: usize = 10_000;

impl LocalReplica {
    /// Returns one page of this node's records in a range, without their values.
    ///
    /// # Errors
    /// If the store cannot be read, or may have lost writes in the range: such a replica must not count
    /// towards the quorum of a listing.
    pub(crate) async fn scan_local(&self, request: peer::ScanRequest) -> Result<peer::ScanResponse, Failure> {
        let hashes = request.hash_first..=request.hash_last;
        if let Some(partition) = self.first_suspect_partition(&hashes)? {
            // Do not return NOT_READY, which would make the sender mark this node as unreachable.
            let message = format!(
                "cannot list partition {}: this replica is recovering",
                partition.0
            );
            return Err(Failure::new(Reason::QuorumNotMet, message));
        }
        let query = IndexQuery {
            bucket: Some(request.bucket),
            prefixes: if request.prefixes.is_empty() {
                PrefixSet::new([request.prefix])
            } else {
                PrefixSet::new(request.prefixes)
            },
            hashes,
            after: parse_position(request.after)?,
        };
        let entries = request.limit.clamp(1, PAGE_KEYS_MAX) as usize;
        let (entries, page) = self
            .scan_page(query, entries, |key, state, _| peer::ScanEntry {
                position: key.as_bytes().clone(),
                state: state.without_values().encode(),
            })
            .await?;
        Ok(peer::ScanResponse {
            entries,
            done: page.done,
            position: end_position(page),
        })
    }

    fn first_suspect_partition(&self, hashes: &RangeInclusive<u64>) -> Result<Option<PartitionId>, Failure> {
        mutant!("ListingCountsSuspect", return Ok(None));
        if self.permits(Use::Read) {
            return Ok(None);
        }
        let rings = self.cluster.serving_rings()?;
        let ring = rings.placement().ring();
        let [first, last] = [hashes.start(), hashes.end()].map(|hash| ring.partition_of(KeyHash(*hash)).0);
        let mut partitions = (first..=last).map(PartitionId);
        Ok(partitions.find(|partition| !self.permits_in(Use::Read, *partition)))
    }

    /// Returns the per-bucket totals of the next page of records in a range.
    ///
    /// # Errors
    /// If the store cannot be read or is suspect.
    pub(crate) async fn count_local(
        &self,
        request: peer::CountRequest,
    ) -> Result<peer::CountResponse, Failure> {
        if !self.permits(Use::Compare) {
            return Err(not_ready(
                "its store is still recovering lost data, or being restored",
            ));
        }
        let query = IndexQuery {
            bucket: Some(request.bucket).filter(|bucket| !bucket.is_empty()),
            prefixes: PrefixSet::new([Bytes::new()]),
            hashes: request.hash_first..=request.hash_last,
            after: parse_position(request.after)?,
        };
        let wall_ms = self.cluster.clock.expired_until_ms();
        let (records, page) = self
            .scan_page(query, COUNT_PAGE_RECORDS_MAX, move |key, state, bytes| {
                (key.bucket().to_owned(), state.is_deleted(wall_ms), bytes)
            })
            .await?;
        let mut buckets = BTreeMap::<String, v1::BucketCount>::new();
        for (name, deleted, bytes) in records {
            let bucket = buckets.entry(name).or_default();
            bucket.keys += u64::from(!deleted);
            bucket.deleted += u64::from(deleted);
            bucket.bytes += bytes;
        }
        let with_name = |(name, bucket)| v1::BucketCount { name, ..bucket };
        Ok(peer::CountResponse {
            buckets: buckets.into_iter().map(with_name).collect(),
            done: page.done,
            position: end_position(page),
        })
    }

    /// Reads the next page of at most `entries` records that match `query`, and converts each with `map`,
    /// which receives its key, state and stored size in bytes. Also returns the page's end position.
    async fn scan_page<T: Send + 'static>(
        &self,
        query: IndexQuery,
        entries: usize,
        map: impl Fn(&DataKey, &KeyState, u64) -> T + Send + 'static,
    ) -> Result<(Vec<T>, IndexPage), Failure> {
        let limit = ScanLimit {
            entries,
            bytes: SCAN_BYTES_MAX,
        };
        let use_index = self.records.index.is_complete();
        let work = move |store: &dyn Store| {
            let mut page = listing_index::find(store, &query, limit, use_index)?;
            let mapped = std::mem::take(&mut page.records)
                .into_iter()
                .map(|(key, stored)| {
                    let bytes = (key.as_bytes().len() + stored.len()) as u64;
                    let state = records::decode(&(&key).into(), stored)?;
                    Ok(map(&key, &state, bytes))
                });
            Ok((mapped.collect::<Result<_, StoreError>>()?, page))
        };
        read_store(&self.records.store, "scanning records", work)
            .await
            .map_err(|error| Failure::new(Reason::Storage, error.to_string()))
    }
}

fn parse_position(after: Bytes) -> Result<Option<DataKey>, Failure> {
    let invalid = |error| Failure::invalid(format!("invalid continuation position: {error}"));
    if after.is_empty() {
        return Ok(None);
    }
    DataKey::parse(after).map(Some).map_err(invalid)
}

fn end_position(page: IndexPage) -> Bytes {
    page.last_examined.map_or_default(|key| key.as_bytes().clone())
}
