//! Lists the live keys in a range of the ring by merging the pages of several replicas. Not part of the
//! paper, which has only gets and puts (§4.1).
//!
//! A put or delete that W of N replicas have acknowledged is on at least one of any `n - w + 1` replicas, so
//! that many replicas scan the range in parallel. A key is *decided* once all of them have scanned past its
//! position. Its states are then merged as for a get, but without the values.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use bytes::{BufMut as _, Bytes, BytesMut};

use crate::types::{KeyHash, MemberId};
use crate::version::KeyState;
use crate::wire::{DecodeError, Reader};
use crate::{
    coordinator::{Candidate, FailedReplica, FailureKind},
    mutant,
};

mod buffer;
mod prefixes;

pub use buffer::ScanBuffer;
pub use prefixes::PrefixSet;

/// The offset of the bucket name in an encoded position.
const BUCKET_START: usize = 9;

/// A record's position in ring order: by hash, then by bucket and key. The encoding preserves this order:
/// hash (8 bytes, big-endian) ‖ length of the bucket's name (1 byte) ‖ bucket ‖ key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(Bytes);

/// A record returned by a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScannedKey {
    /// The record's position, which includes the key.
    pub position: Position,
    /// The record's state, [without values](KeyState::without_values).
    pub state: KeyState,
}

/// A replica's response to a [`PageRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanPage {
    /// Records in ascending order, all after the requested position.
    pub entries: Vec<ScannedKey>,
    /// The last position scanned. All records up to this position are in this page or an earlier page.
    pub position: Option<Position>,
    /// True if the replica has scanned to the end of the hash range, so that no further page follows.
    pub done: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageRequest {
    pub member: MemberId,
    /// The page starts after this position, or at the start of the range if `None`.
    pub after: Option<Position>,
}

/// The status of a key listing that merges the scans of several replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ListingStep {
    /// More pages are needed. They are either in flight or available from [`RangeListing::next_requests`].
    Pages,
    /// The scan is complete: every live key of the range has been emitted.
    Done,
    /// Too few replicas are available. The keys emitted so far are correct, but the listing is incomplete.
    Unavailable {
        /// The number of replicas that must scan the range.
        needed: u32,
        /// The number of available replicas.
        got: u32,
        failed: Vec<FailedReplica>,
    },
}

/// Lists one range whose keys have the same primaries. Holds at most one page per replica.
#[derive(Debug)]
pub struct RangeListing {
    needed: usize,
    /// The start time of the listing, in Unix milliseconds. Values that have expired by then are not listed.
    wall_ms: u64,
    /// The replicas whose scans the key listing merges, at most `needed`.
    sources: BTreeMap<MemberId, ListingSource>,
    /// The replicas that can take over a key listing's scan from a failed replica, in reverse preference
    /// order.
    spares: Vec<MemberId>,
    failed: Vec<FailedReplica>,
    /// The scanned records that cannot be listed yet, because another replica's scan has not reached them.
    pending: BTreeMap<Position, KeyState>,
    /// Every key up to this position has been emitted.
    decided: Option<Position>,
    decided_keys: VecDeque<ScannedKey>,
}

#[derive(Debug)]
struct ListingSource {
    progress: SourceProgress,
    is_requested: bool,
}

/// A replica's scan progress in a key listing, ordered from least to most advanced.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SourceProgress {
    UpTo(Option<Position>),
    Exhausted,
}

impl Position {
    /// Returns the position in ring order (hash, bucket, key) of `key` in `bucket`.
    ///
    /// # Errors
    /// If the bucket's name has more than 255 bytes.
    pub fn new(bucket: &str, key: &[u8]) -> Result<Self, DecodeError> {
        let length = u8::try_from(bucket.len()).map_err(|_| DecodeError::Invalid("bucket of a position"))?;
        let mut bytes = BytesMut::with_capacity(BUCKET_START + bucket.len() + key.len());
        bytes.put_u64(KeyHash::of(bucket, key).0);
        bytes.put_u8(length);
        bytes.put_slice(bucket.as_bytes());
        bytes.put_slice(key);
        Ok(Self(bytes.freeze()))
    }

    /// Wraps an encoded record position without validation. They must be an encoding as produced by
    /// [`new`](Self::new), with a verified hash.
    pub fn from_validated(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Decodes a record's position (hash, bucket and key) that a peer or a client sent.
    ///
    /// # Errors
    /// If the bytes are malformed, or the hash does not match the bucket and key.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes.clone());
        let hash = KeyHash(reader.fixed_u64()?);
        let length = reader.byte()?;
        let bucket = reader.take(usize::from(length))?;
        let key = reader.take(reader.remaining())?;
        let bucket = str::from_utf8(&bucket).map_err(|_| DecodeError::Invalid("bucket of a position"))?;
        if KeyHash::of(bucket, &key) == hash {
            Ok(Self(bytes))
        } else {
            Err(DecodeError::Invalid("hash of a position"))
        }
    }

    /// Returns the position's encoding (hash, bucket, key), whose byte order is the ring order.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the key's hash on the ring.
    pub fn hash(&self) -> KeyHash {
        KeyHash(self.0.first_chunk().map_or(0, |hash| u64::from_be_bytes(*hash)))
    }

    pub fn bucket(&self) -> &str {
        str::from_utf8(&self.0[BUCKET_START..self.key_start()]).unwrap_or_default()
    }

    pub fn key(&self) -> Bytes {
        self.0.slice(self.key_start()..)
    }

    /// Returns the offset of the key within the encoded position. The constructors guarantee that it is
    /// within bounds.
    fn key_start(&self) -> usize {
        BUCKET_START + usize::from(self.0[BUCKET_START - 1])
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{:?}", self.hash(), self.bucket(), self.key())
    }
}

impl RangeListing {
    /// Creates a listing that scans a range on `needed` of its primaries, chosen in preference order,
    /// starting after `after`. To miss no acknowledged write, pass
    /// [`Quorum::not_found_quorum`](crate::quorum::Quorum::not_found_quorum) as `needed`. Keys whose values
    /// have all expired by `wall_ms` are omitted.
    pub fn new(candidates: Vec<Candidate>, needed: u32, after: Option<Position>, wall_ms: u64) -> Self {
        mutant!("ListingReadsOneReplica", let needed = 1);
        let mut spares = Vec::with_capacity(candidates.len());
        let mut failed = Vec::new();
        for Candidate {
            member, reachable, ..
        } in candidates.into_iter().rev()
        {
            if reachable {
                spares.push(member);
            } else {
                failed.push(FailedReplica {
                    member,
                    kind: FailureKind::Unreachable,
                });
            }
        }
        let mut listing = Self {
            needed: needed.max(1) as usize,
            wall_ms,
            sources: BTreeMap::new(),
            spares,
            failed,
            pending: BTreeMap::new(),
            decided: after,
            decided_keys: VecDeque::new(),
        };
        listing.replace_failed_sources();
        listing
    }

    /// Returns the scan pages that the key listing must request from replicas now. Each request is returned
    /// once.
    pub fn next_requests(&mut self) -> Vec<PageRequest> {
        if self.sources.len() < self.needed {
            return Vec::new();
        }
        let mut requests = Vec::new();
        for (member, source) in &mut self.sources {
            // A source that is ahead waits, so that at most one page per source is buffered.
            if let SourceProgress::UpTo(after) = &source.progress
                && *after <= self.decided
                && !source.is_requested
            {
                source.is_requested = true;
                requests.push(PageRequest {
                    member: member.clone(),
                    after: after.clone(),
                });
            }
        }
        requests
    }

    /// Processes the response to a page request. An error, an out-of-order page, or a page that makes no
    /// progress marks the replica as failed.
    pub fn add_page(&mut self, member: &MemberId, page: Result<ScanPage, FailureKind>) {
        let Some(source) = self.sources.get_mut(member).filter(|source| source.is_requested) else {
            return;
        };
        source.is_requested = false;
        match page.map(|page| (is_well_formed(&source.progress, &page), page)) {
            Ok((true, page)) => {
                source.progress = if page.done {
                    SourceProgress::Exhausted
                } else {
                    SourceProgress::UpTo(page.position)
                };
                for ScannedKey { position, state } in page.entries {
                    self.pending.entry(position).or_default().merge(&state);
                }
            }
            Ok((false, _)) => self.fail(member, FailureKind::Storage),
            Err(kind) => self.fail(member, kind),
        }
        self.decide();
    }

    /// Returns the listing's next live key in ring order, with its state merged from all scanning replicas,
    /// or `None` if no further key has been scanned by all of them yet.
    pub fn next_key(&mut self) -> Option<ScannedKey> {
        self.decided_keys.pop_front()
    }

    /// Returns the position up to which all of the listing's replicas have scanned. The live keys up to there
    /// have all been returned once [`next_key`](Self::next_key) returns `None`.
    pub fn decided(&self) -> Option<&Position> {
        self.decided.as_ref()
    }

    /// Returns whether the key listing needs more pages, is complete, or has too few replicas.
    pub fn progress(&self) -> ListingStep {
        if self.sources.len() < self.needed {
            let (needed, got) = (self.needed as u32, self.sources.len() as u32);
            ListingStep::Unavailable {
                needed,
                got,
                failed: self.failed.clone(),
            }
        } else if self
            .sources
            .values()
            .all(|source| source.progress == SourceProgress::Exhausted)
        {
            ListingStep::Done
        } else {
            ListingStep::Pages
        }
    }

    fn fail(&mut self, member: &MemberId, kind: FailureKind) {
        self.sources.remove(member);
        self.failed.push(FailedReplica {
            member: member.clone(),
            kind,
        });
        self.replace_failed_sources();
    }

    /// Replaces a key listing's failed replicas (sources) with spares, which scan from the position up to
    /// which keys have been emitted. Records that a failed source returned beyond that position are still
    /// valid and are kept.
    fn replace_failed_sources(&mut self) {
        while self.sources.len() < self.needed
            && let Some(member) = self.spares.pop()
        {
            self.sources.insert(
                member,
                ListingSource {
                    progress: SourceProgress::UpTo(self.decided.clone()),
                    is_requested: false,
                },
            );
        }
    }

    /// Queues for output the live keys that all of the listing's replicas have scanned past.
    fn decide(&mut self) {
        let progress = self.sources.values().map(|source| &source.progress).min();
        let Some(progress) = progress.filter(|_| self.sources.len() >= self.needed).cloned() else {
            return;
        };
        while let Some(entry) = self.pending.first_entry()
            && SourceProgress::UpTo(Some(entry.key().clone())) <= progress
        {
            let (position, state) = entry.remove_entry();
            if !state.is_deleted(self.wall_ms) {
                self.decided_keys.push_back(ScannedKey { position, state });
            }
        }
        if let SourceProgress::UpTo(position) = progress {
            self.decided = position.max(self.decided.take());
        }
    }
}

/// Returns true if the page starts after the source's previous position, is sorted, and makes progress.
fn is_well_formed(before: &SourceProgress, page: &ScanPage) -> bool {
    let SourceProgress::UpTo(after) = before else {
        return false;
    };
    let positions = page.entries.iter().map(|entry| Some(&entry.position));
    let ascending = positions.clone().is_sorted_by(|a, b| a < b)
        && positions.clone().all(|position| position > after.as_ref());
    let within = page.done || positions.last().flatten() <= page.position.as_ref();
    ascending && within && (page.done || page.position > *after)
}

#[cfg(test)]
mod tests;
