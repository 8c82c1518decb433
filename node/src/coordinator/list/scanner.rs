//! Fetches the pages of a listing from the replicas.
//!
//! One scan request covers the hash space from a start position to its end, so a small bucket takes one
//! request per replica regardless of the number of partitions. Every release serves such a range. The
//! response is buffered and handed out partition by partition. Entries of partitions for which the replica
//! was not selected are discarded.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use dynamo_core::{
    coordinator::{Candidate, FailureKind},
    listing::{PageRequest, Position, PrefixSet, ScanBuffer, ScanPage, ScannedKey},
    types::MemberId,
    version::KeyState,
};
use dynamo_proto::peer;
use futures::future::join_all;
use tokio::task::JoinHandle;

use crate::{config::PAGE_KEYS_MAX, coordinator::Coordinator};

/// Number of keys that a listing buffers from all members together. Each member's page size is an equal
/// share, which bounds the memory of a listing in a large cluster.
const BUFFERED_KEYS: usize = 4000;
/// The smallest page that is requested from a replica, in keys.
const SCAN_KEYS_MIN: usize = 100;

type ScanResult<T> = Result<T, FailureKind>;

/// Fetches and buffers the pages of keys that one listing reads from the replicas.
pub(super) struct Scanner {
    query: Arc<ScanQuery>,
    replicas: BTreeMap<MemberId, ReplicaScan>,
}

/// The parameters that all scan requests of a listing share.
struct ScanQuery {
    coordinator: Arc<Coordinator>,
    me: MemberId,
    bucket: String,
    prefixes: PrefixSet,
    page_keys: u32,
}

#[derive(Default)]
struct ReplicaScan {
    buffer: Option<ScanBuffer>,
    /// The request for the page that follows `buffer`. It is never aborted, because HTTP/2 servers close
    /// connections on which many calls are cancelled.
    prefetch: Option<JoinHandle<ScanResult<ScanBuffer>>>,
    /// True once a scan of this replica has failed. The listing then uses it only as a last resort, and one
    /// partition at a time, because a recovering replica rejects a range with any unrecovered partition.
    has_failed: bool,
}

impl Scanner {
    pub(super) fn new(
        coordinator: &Arc<Coordinator>,
        me: &MemberId,
        members: usize,
        bucket: &str,
        prefixes: &PrefixSet,
    ) -> Self {
        let page_keys = (BUFFERED_KEYS / members.max(1)).clamp(SCAN_KEYS_MIN, PAGE_KEYS_MAX as usize);
        let query = ScanQuery {
            coordinator: Arc::clone(coordinator),
            me: me.clone(),
            bucket: bucket.to_owned(),
            prefixes: prefixes.clone(),
            page_keys: page_keys as u32,
        };
        Self {
            query: Arc::new(query),
            replicas: BTreeMap::new(),
        }
    }

    /// Sorts a partition's primaries by preference. The order is the same for all partitions, so that few
    /// replicas are scanned. It starts at this node, so that different coordinators load different replicas.
    pub(super) fn rank(&self, candidates: &mut [Candidate]) {
        let key = |member: &MemberId| {
            let has_failed = self.replicas.get(member).is_some_and(|scan| scan.has_failed);
            (has_failed, *member < self.query.me)
        };
        candidates.sort_by(|a, b| (key(&a.member), &a.member).cmp(&(key(&b.member), &b.member)));
    }

    /// Requests the first page from `member` in the background, unless that has been done.
    pub(super) fn prefetch(&mut self, member: &MemberId, after: Option<&Position>) {
        if !self.replicas.contains_key(member) {
            let scan = ReplicaScan {
                prefetch: Some(self.query.spawn_scan(member, 0, after.cloned())),
                ..ReplicaScan::default()
            };
            self.replicas.insert(member.clone(), scan);
        }
    }

    /// Returns one page of keys from each replica in `requests`, for the partition with the hash range
    /// `hashes`. Partitions must be requested in ring order.
    pub(super) async fn pages(
        &mut self,
        hashes: &RangeInclusive<u64>,
        requests: Vec<PageRequest>,
    ) -> Vec<(MemberId, ScanResult<ScanPage>)> {
        let mut pages = Vec::with_capacity(requests.len());
        let mut fetches = Vec::new();
        for request in requests {
            let buffer = self.replicas.get_mut(&request.member);
            let buffer = buffer.and_then(|scan| scan.buffer.as_mut());
            if let Some(page) = buffer.and_then(|buffer| buffer.take_page(hashes, request.after.as_ref())) {
                pages.push((request.member, Ok(page)));
                continue;
            }
            let mut scan = self.replicas.remove(&request.member).unwrap_or_default();
            let query = &self.query;
            fetches.push(async move {
                let page = scan.fetch(query, hashes, &request).await;
                (request.member, scan, page)
            });
        }
        for (member, scan, page) in join_all(fetches).await {
            self.replicas.insert(member.clone(), scan);
            pages.push((member, page));
        }
        pages
    }
}

impl ReplicaScan {
    async fn fetch(
        &mut self,
        query: &Arc<ScanQuery>,
        hashes: &RangeInclusive<u64>,
        request: &PageRequest,
    ) -> ScanResult<ScanPage> {
        let PageRequest { member, after } = request;
        while !self.has_failed {
            let scan = self.prefetch.take();
            let is_prefetched = scan.is_some();
            let scan = scan.unwrap_or_else(|| query.spawn_scan(member, *hashes.start(), after.clone()));
            match scan.await.unwrap_or(Err(FailureKind::Storage)) {
                Ok(mut buffer) => {
                    let Some(page) = buffer.take_page(hashes, after.as_ref()) else {
                        // A prefetched page may end before this partition. A page that was requested for
                        // this partition must reach it.
                        self.has_failed = !is_prefetched;
                        continue;
                    };
                    // No read-ahead after the first page: many listings end there, at their limit.
                    if self.buffer.is_some() {
                        let next = buffer.continuation().cloned();
                        self.prefetch = next.map(|next| query.spawn_scan(member, 0, Some(next)));
                    }
                    self.buffer = Some(buffer);
                    return Ok(page);
                }
                Err(kind) => {
                    self.has_failed = true;
                    // A rejection (`Storage`) may be caused by another partition in the range, so it is
                    // retried below for this partition alone.
                    if kind != FailureKind::Storage {
                        return Err(kind);
                    }
                }
            }
        }
        query.scan(member, hashes.clone(), after.as_ref()).await
    }
}

impl ScanQuery {
    /// Starts a scan from `hash_first` or `after`, whichever is later, to the end of the hash space.
    fn spawn_scan(
        self: &Arc<Self>,
        member: &MemberId,
        hash_first: u64,
        after: Option<Position>,
    ) -> JoinHandle<ScanResult<ScanBuffer>> {
        let (query, member) = (Arc::clone(self), member.clone());
        let hash_first = hash_first.max(after.as_ref().map_or(0, |after| after.hash().0));
        tokio::spawn(async move {
            let page = query.scan(&member, hash_first..=u64::MAX, after.as_ref()).await?;
            ScanBuffer::new(page, after).ok_or(FailureKind::Storage)
        })
    }

    async fn scan(
        &self,
        member: &MemberId,
        hashes: RangeInclusive<u64>,
        after: Option<&Position>,
    ) -> ScanResult<ScanPage> {
        let coordinator = &self.coordinator;
        coordinator.memory.metrics.listing_scans.inc();
        let mut request = peer::ScanRequest {
            header: None,
            bucket: self.bucket.clone(),
            prefix: self.prefixes.common_prefix(),
            prefixes: match self.prefixes.as_slice() {
                [_] => Vec::new(),
                several => several.to_vec(),
            },
            hash_first: *hashes.start(),
            hash_last: *hashes.end(),
            after: after.map_or_default(|after| after.as_bytes().clone()),
            limit: self.page_keys,
        };
        let response = if *member == self.me {
            coordinator.replica.scan_local(request).await.map_err(|failure| {
                tracing::debug!(error = failure.message, "failed to scan the local store");
                FailureKind::Storage
            })?
        } else {
            let to = coordinator
                .cluster
                .membership
                .destination(member)
                .ok_or(FailureKind::Unreachable)?;
            request.header = Some(to.header());
            let response = coordinator.cluster.peers.scan(&to, request).await;
            response.map_err(|failure| failure.kind)?
        };
        decode_page(response).ok_or(FailureKind::Storage)
    }
}

/// Decodes a replica's page of a key listing. Returns `None` if the response is malformed.
fn decode_page(response: peer::ScanResponse) -> Option<ScanPage> {
    let mut entries = Vec::with_capacity(response.entries.len());
    for entry in response.entries {
        let position = Position::decode(entry.position).ok()?;
        let state = KeyState::decode(entry.state).ok()?;
        entries.push(ScannedKey { position, state });
    }
    Some(ScanPage {
        entries,
        position: match response.position {
            position if position.is_empty() => None,
            position => Some(Position::decode(position).ok()?),
        },
        done: response.done,
    })
}
