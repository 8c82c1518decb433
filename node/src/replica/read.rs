//! Reads of the local replica, for coordinators and peers. Every result states whether it may count towards a
//! quorum.

use std::sync::Arc;

use bytes::Bytes;
use dynamo_core::{
    coordinator::{FailureKind, ReplicaFailure, ReplicaRead},
    gc::{ForeignData, NodeCondition},
    health::Use,
    mutant,
    types::{MemberId, PartitionId},
    version::{KeyState, Receipt},
};
use dynamo_storage::{
    CacheLookup, DataKey, KeySpace, StoreError,
    records::{EncodedPage, RecordDigest, RecordPage},
};

use crate::{cluster::ActiveRings, replica::LocalReplica};

/// The result of a read that is conditional on a digest.
pub(crate) enum ReadIfChanged {
    /// The local record matches the requester's digest.
    Unchanged {
        suspect: bool,
    },
    Changed(ReplicaRead),
}

/// A key's entries in the data store and the hint store.
struct LocalCopies {
    stored: Option<Bytes>,
    hinted: Option<KeyState>,
    suspect: bool,
}

impl LocalReplica {
    /// Reads the local replica for a coordinator on this node. A read error is reported as a failure, never
    /// as "not found".
    pub(crate) async fn read_local(&self, key: &DataKey) -> Result<ReplicaRead, ReplicaFailure> {
        self.read_replica(key).await.map_err(|error| {
            tracing::warn!(key_hash = %key.hash(), %error, "the local read failed");
            ReplicaFailure {
                sent: false,
                kind: FailureKind::Storage,
            }
        })
    }

    /// Returns the local record merged with any hints for the key, and whether the result is suspect: it may
    /// lack acknowledged writes, and must not count towards a read quorum.
    ///
    /// # Errors
    /// If either store cannot be read.
    pub(crate) async fn read_replica(&self, key: &DataKey) -> Result<ReplicaRead, StoreError> {
        let suspect = self.is_suspect_for_read(key);
        let copies = self.load_copies(key, suspect).await?;
        self.merge_copies(key, copies)
    }

    /// Returns true if the local replica counts towards a read quorum, and `written` has all of its writes.
    /// Ignores those that the writer of `receipt` has made since.
    pub(crate) async fn is_contained_in(
        &self,
        key: &DataKey,
        written: &KeyState,
        receipt: Option<Receipt>,
    ) -> bool {
        let writer = receipt.and_then(|receipt| receipt.dot).map(|dot| dot.actor);
        self.read_replica(key).await.is_ok_and(|read| {
            !read.suspect
                && read
                    .state
                    .is_none_or(|state| !state.has_writes_beyond(written.seen(), writer))
        })
    }

    /// Returns true if the data store alone has all that this node would contribute to a read quorum.
    pub(crate) fn has_complete_record(&self, rings: &ActiveRings, key: &DataKey) -> bool {
        self.permits_in(Use::Read, rings.partition_of(key))
            && self.permits(Use::Compare)
            && !self.is_widened(rings, key.bucket())
    }

    /// Reads one member's record of a key. If `fallback` is true, the member need not be a primary, and its
    /// hints are included.
    ///
    /// # Errors
    /// A short description of why the member could not be read.
    pub(crate) async fn read_from_member(
        &self,
        rings: &ActiveRings,
        key: &DataKey,
        member: &MemberId,
        fallback: bool,
    ) -> Result<Option<KeyState>, String> {
        let read = if member == rings.me() {
            let read = self.read_replica(key).await;
            read.map_err(|error| error.to_string())?
        } else {
            let peer = self.cluster.membership.destination(member);
            let peer = peer.ok_or_else(|| "its address is not known yet".to_owned())?;
            let read = self.cluster.peers.read(&peer, key, fallback, None).await;
            read.map_err(|failure| failure.kind.as_str().to_owned())?
        };
        Ok(read.state)
    }

    /// Like [`read_replica`](Self::read_replica), but omits the record if its digest equals `known`.
    ///
    /// # Errors
    /// If either store cannot be read.
    pub(crate) async fn read_if_changed(
        &self,
        key: &DataKey,
        known: Option<RecordDigest>,
    ) -> Result<ReadIfChanged, StoreError> {
        let suspect = self.is_suspect_for_read(key);
        let is_cached_match = known.is_some() && self.records.cached_digest(key) == known;
        if is_cached_match && self.permits(Use::Participate) && self.records.hints.is_empty() {
            return Ok(ReadIfChanged::Unchanged { suspect });
        }
        // Boxed, so that it does not enlarge the future of a cached read.
        let copies = Box::pin(self.load_copies(key, suspect)).await?;
        let digest = || copies.stored.as_ref().map(RecordDigest::of);
        if copies.hinted.is_none() && known.is_some() && digest() == known {
            return Ok(ReadIfChanged::Unchanged { suspect });
        }
        self.merge_copies(key, copies).map(ReadIfChanged::Changed)
    }

    /// Returns true if the local replica of `key` must not count towards a read quorum. Call this before
    /// reading the record: otherwise a recovery that finishes in between would make an incomplete read appear
    /// valid.
    fn is_suspect_for_read(&self, key: &DataKey) -> bool {
        let partition = self.cluster.rings.active().map(|rings| rings.partition_of(key));
        partition.is_some_and(|partition| !self.permits_in(Use::Read, partition))
    }

    async fn load_copies(&self, key: &DataKey, suspect: bool) -> Result<LocalCopies, StoreError> {
        let stored = self.records.load_encoded(key).await?;
        if !self.permits(Use::Participate) {
            // A rolled-back store may hold records that all other replicas have since garbage-collected.
            let (stored, hinted) = (None, None);
            return Ok(LocalCopies {
                stored,
                hinted,
                suspect,
            });
        }
        let hinted = self.records.hints.read(key).await?;
        Ok(LocalCopies {
            stored,
            hinted,
            suspect,
        })
    }

    fn merge_copies(&self, key: &DataKey, copies: LocalCopies) -> Result<ReplicaRead, StoreError> {
        let LocalCopies {
            stored,
            hinted,
            suspect,
        } = copies;
        let stored = stored
            .map(|stored| self.records.decode(key, stored))
            .transpose()?;
        let state = match (stored, hinted) {
            (Some(mut stored), Some(hinted)) => {
                stored.merge(&hinted);
                Some(stored)
            }
            (stored, hinted) => stored.or(hinted),
        };
        Ok(ReplicaRead { state, suspect })
    }

    /// Fast path that returns the local record and its digest without disk I/O. Returns `None` if the record
    /// is not cached, or if hints or an unconfirmed store require the full read path.
    pub(crate) fn read_cached(&self, key: &DataKey) -> Option<(ReplicaRead, Option<RecordDigest>)> {
        let rings = self.cluster.rings.active()?;
        let suspect = !self.permits_in(Use::Read, rings.partition_of(key));
        let Ok(CacheLookup::Hit(stored)) = self.records.store.get_cached(KeySpace::Data, key.as_bytes())
        else {
            return None;
        };
        if !self.permits(Use::Participate) || !self.records.hints.is_empty() {
            return None;
        }
        let digest = stored.as_ref().map(RecordDigest::of);
        let state = stored.map(KeyState::decode).transpose().ok()?;
        Some((ReplicaRead { state, suspect }, digest))
    }

    /// Returns the next page of a partition's records, in ascending order and with their values.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn page(
        &self,
        partition: PartitionId,
        after: Option<DataKey>,
        entries: usize,
    ) -> Result<RecordPage, StoreError> {
        let Some(rings) = self.cluster.rings.active() else {
            return Ok(RecordPage {
                entries: Vec::new(),
                done: true,
            });
        };
        let hashes = rings.placement().ring().range(partition);
        self.records.page(&hashes, after.as_ref(), entries).await
    }

    /// Returns the next page (about 1 MiB) of a partition's records, in their stored encoding.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn encoded_page(
        &self,
        partition: PartitionId,
        after: Option<DataKey>,
    ) -> Result<EncodedPage, StoreError> {
        let ring = self
            .cluster
            .rings
            .active()
            .map(|rings| Arc::clone(rings.placement().ring()));
        let Some(ring) = ring.filter(|ring| partition.0 < ring.partitions()) else {
            return Ok(EncodedPage::default());
        };
        self.records
            .encoded_page(&ring.range(partition), after.as_ref())
            .await
    }

    /// Returns the node state that decides whether this node may agree to garbage collection in `partition`.
    pub(crate) fn gc_condition(&self, partition: PartitionId) -> NodeCondition {
        NodeCondition {
            epoch: self
                .cluster
                .rings
                .active()
                .map_or(0, |rings| rings.placement().ring().epoch()),
            transition: self
                .cluster
                .rings
                .active()
                .is_some_and(|rings| rings.layouts().in_transition()),
            suspect: !self.permits_in(Use::CollectGarbage, partition),
        }
    }

    /// Returns whether this node holds data of `partition` as a non-primary: hints or stray records. Such
    /// data blocks tombstone garbage collection, because it could resurrect deleted keys.
    ///
    /// # Errors
    /// If a store cannot be read.
    pub(crate) async fn foreign_data(&self, partition: PartitionId) -> Result<ForeignData, StoreError> {
        let Some(rings) = self.cluster.rings.active() else {
            return Ok(ForeignData::default());
        };
        let hashes = rings.placement().ring().range(partition);
        // A dead member may have hints, and cannot report them itself.
        let is_waiting = self.dead.blocks_collection();
        mutant!("GcIgnoresDeadMembers", let is_waiting = false);
        let hints = is_waiting || self.records.hints.has_hints_in(&hashes).await?;
        let is_primary = rings.is_partition_primary(partition);
        let strays = !is_primary && !self.page(partition, None, 1).await?.entries.is_empty();
        Ok(ForeignData { hints, strays })
    }
}
