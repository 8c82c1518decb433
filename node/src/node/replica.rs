//! This node as one of the replicas: its records as its rings and its trust in them let others see them.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use dynamo_core::{
    bucket::BucketPolicy,
    coordinator::{FailureKind, ReplicaFailure, ReplicaRead},
    reap::{Holdings, NodeCondition},
    types::{MemberId, PartitionId},
    version::{Actor, KeyState},
};

use super::{Node, records::RecordDigest};
use crate::storage::{
    Cached, DataKey, Space, StoreError,
    hints::HintError,
    records::{self, RecordPage, StoredPage},
    writer::{Committed, WriteError},
};

mod former;

pub(super) use former::Former;

/// What a replica holds.
pub(crate) enum ReadIfChanged {
    /// What the requester knows.
    Same {
        suspect: bool,
    },
    Other(ReplicaRead),
}

/// What both stores have of a key.
struct LocalCopies {
    stored: Option<Bytes>,
    hinted: Option<KeyState>,
    suspect: bool,
}

impl Node {
    /// What holds for a bucket: its policy, or the default.
    pub(crate) fn bucket(&self, name: &str) -> BucketPolicy {
        self.membership.bucket(name)
    }

    /// Whether this node's copy of a partition fills no quorum, since its store may have lost writes.
    pub(crate) fn is_suspect(&self, partition: PartitionId) -> bool {
        self.trust.is_suspect(partition, || self.membership.remembers())
    }

    /// The local copy of a key as a coordinator counts it; never an error taken for an absence.
    pub(crate) async fn read_local(&self, key: &DataKey) -> Result<ReplicaRead, ReplicaFailure> {
        self.read_replica(key).await.map_err(|error| {
            tracing::warn!(key_hash = %key.hash(), %error, "the local read failed");
            ReplicaFailure {
                sent: false,
                kind: FailureKind::Storage,
            }
        })
    }

    /// This node's copy of a key, hints for others included, and whether it fills a quorum.
    ///
    /// # Errors
    /// If either store cannot be read.
    pub(crate) async fn read_replica(&self, key: &DataKey) -> Result<ReplicaRead, StoreError> {
        let suspect = self.counts_for_no_read(key).await;
        let found = self.find(key, suspect).await?;
        self.merged(key, found)
    }

    /// As [`read_replica`](Self::read_replica), for one who may hold what has the digest `known`.
    ///
    /// # Errors
    /// If either store cannot be read.
    pub(crate) async fn read_unless(
        &self,
        key: &DataKey,
        known: Option<RecordDigest>,
    ) -> Result<ReadIfChanged, StoreError> {
        let suspect = self.counts_for_no_read(key).await;
        let cached = known.is_some() && self.records.cached_digest(key) == known;
        if cached && !self.trust.waits() && self.records.hints.is_empty() {
            return Ok(ReadIfChanged::Same { suspect });
        }
        let found = self.find(key, suspect).await?;
        let digest = || found.stored.as_ref().map(RecordDigest::of);
        if found.hinted.is_none() && known.is_some() && digest() == known {
            return Ok(ReadIfChanged::Same { suspect });
        }
        self.merged(key, found).map(ReadIfChanged::Other)
    }

    /// Ask this before reading the record: a store that becomes whole meanwhile was not whole when it was read.
    async fn counts_for_no_read(&self, key: &DataKey) -> bool {
        let complete = self.complete(key).await;
        let partition = self.rings.in_use().map(|in_use| in_use.partition_of(key));
        !complete || partition.is_some_and(|partition| self.is_suspect(partition))
    }

    async fn find(&self, key: &DataKey, suspect: bool) -> Result<LocalCopies, StoreError> {
        let stored = self.records.stored_record(key).await?;
        if self.trust.waits() {
            // What an old copy holds may have been removed everywhere since.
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

    fn merged(&self, key: &DataKey, found: LocalCopies) -> Result<ReplicaRead, StoreError> {
        let LocalCopies {
            stored,
            hinted,
            suspect,
        } = found;
        let stored = stored
            .map(|stored| self.records.decoded(key, stored))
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

    /// This node's copy and its digest, if there is no need to wait for the disk, and nothing to be said but what is stored.
    pub(crate) fn read_now(&self, key: &DataKey) -> Option<(ReplicaRead, Option<RecordDigest>)> {
        let in_use = self.rings.in_use()?;
        let suspect = self.is_suspect(in_use.partition_of(key));
        let Ok(Cached::Known(stored)) = self.records.store.get_cached(Space::Data, key.as_bytes()) else {
            return None;
        };
        if self.trust.waits() || !self.records.hints.is_empty() || self.may_lack(key) {
            return None;
        }
        let digest = stored.as_ref().map(RecordDigest::of);
        let state = stored
            .map(|stored| records::decode(&key.into(), stored))
            .transpose()
            .ok()?;
        Some((ReplicaRead { state, suspect }, digest))
    }

    /// Under whose name a hint is kept: a doubtful store keeps all under its own, which are brought to the key's primaries;
    /// the others are given up with it.
    pub(crate) fn hint_owner(&self, owner: MemberId) -> MemberId {
        match self.rings.in_use().filter(|_| self.trust.is_doubtful()) {
            Some(in_use) => in_use.me().clone(),
            None => owner,
        }
    }

    /// Ends a write that this node's own data took: while the store is doubtful, the write is also kept as a hint for the
    /// node itself. So it outlives the store, should that be set aside. Where hints have no room it is taken all the same.
    pub(crate) async fn keep_for_itself(
        &self,
        key: &DataKey,
        delta: KeyState,
        committed: Committed,
    ) -> Result<Committed, WriteError> {
        let Some(in_use) = self.rings.in_use().filter(|_| self.trust.is_doubtful()) else {
            return Ok(committed);
        };
        match self
            .records
            .hints
            .hint(in_use.me(), key, delta, committed.durable)
            .await
        {
            Ok(kept) => Ok(Committed {
                durable: committed.durable && kept.durable,
            }),
            Err(HintError::Write(error @ WriteError::Storage(_))) => Err(error),
            Err(error) => {
                tracing::warn!(key_hash = %key.hash(), %error, "a write is kept only by a store that no peer has compared yet");
                Ok(committed)
            }
        }
    }

    /// The next records of a partition, ascending, with their values.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn page(
        &self,
        partition: PartitionId,
        after: Option<DataKey>,
        entries: usize,
    ) -> Result<RecordPage, StoreError> {
        let Some(in_use) = self.rings.in_use() else {
            return Ok(RecordPage {
                entries: Vec::new(),
                done: true,
            });
        };
        let hashes = in_use.placement().ring().range(partition);
        self.records.page(&hashes, after.as_ref(), entries).await
    }

    /// About 1 MiB of a partition's next records, as they are stored.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn stored(
        &self,
        partition: PartitionId,
        after: Option<DataKey>,
    ) -> Result<StoredPage, StoreError> {
        let ring = self
            .rings
            .in_use()
            .map(|in_use| Arc::clone(in_use.placement().ring()));
        let Some(ring) = ring.filter(|ring| partition.0 < ring.partitions()) else {
            return Ok(StoredPage::default());
        };
        self.records.stored(&ring.range(partition), after.as_ref()).await
    }

    /// How this node stands when it is asked whether records may go.
    pub(crate) fn standing(&self, partition: PartitionId) -> NodeCondition {
        NodeCondition {
            epoch: self
                .rings
                .in_use()
                .map_or(0, |in_use| in_use.placement().ring().epoch()),
            transition: self
                .rings
                .in_use()
                .is_some_and(|in_use| in_use.layouts().in_transition()),
            suspect: self.is_suspect(partition),
        }
    }

    /// What this node keeps of a partition on behalf of others.
    ///
    /// # Errors
    /// If a store cannot be read.
    pub(crate) async fn holdings(&self, partition: PartitionId) -> Result<Holdings, StoreError> {
        let Some(in_use) = self.rings.in_use() else {
            return Ok(Holdings::default());
        };
        let hashes = in_use.placement().ring().range(partition);
        let hints = self.records.hints.any_in(&hashes).await?;
        let primary = in_use.holds(partition);
        let strays = !primary && !self.page(partition, None, 1).await?.entries.is_empty();
        Ok(Holdings { hints, strays })
    }

    /// Tells whether an actor gives no dots any more, as far as this node knows: its life is over.
    pub(crate) fn retired_actors(&self) -> impl Fn(Actor) -> bool + use<> {
        let entries = self.membership.entries();
        let alive: BTreeSet<u64> = entries.iter().map(|entry| entry.incarnation.id).collect();
        move |actor: Actor| !alive.contains(&actor.incarnation)
    }
}
