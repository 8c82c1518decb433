//! The local replica's role in conditional operations: it promises ballots and votes for proposals.
//!
//! A vote is checked and queued for the writer under one lock, and so is a promise. The writer works in order,
//! so once a promise is durable, the record includes every vote for a lower ballot that will ever be counted.

use std::ops::RangeInclusive;

use dynamo_clock as clock;
use dynamo_core::{
    conditional::{Ballot, Preempted},
    coordinator::ReplicaRead,
    health::Use,
    mutant,
    retry::ReceiptLookup,
    version::{KeyState, WriteId},
};
use dynamo_proto::peer::{self, InheritRequest, InheritResponse};
use dynamo_storage::{
    Batch, DataKey, promises,
    receipts::ReceiptPage,
    records::RecordDigest,
    writer::{MergeSource, WriteError},
};

use super::{LocalReplica, ReadIfChanged, Searcher};
use crate::{
    cluster::ActiveRings,
    failure::{Failure, Reason},
    messages::replica::{ballot_from_proto, ballot_to_proto},
};

impl LocalReplica {
    /// Reads the record of a key, unless its digest is `known`, and the receipt of `write_id`. With a `ballot`,
    /// first promises it durably. A store that may not vote promises nothing, and reports itself as suspect.
    ///
    /// # Errors
    /// If the store fails. The inner error reports a higher promise.
    pub(crate) async fn read_with_receipt(
        &self,
        key: &DataKey,
        known: Option<RecordDigest>,
        ballot: Option<Ballot>,
        write_id: Option<WriteId>,
        searcher: Searcher,
    ) -> Result<Result<(ReadIfChanged, ReceiptLookup), Preempted>, Failure> {
        let mut lookup = ReceiptLookup::default();
        if let Some(ballot) = ballot {
            let rings = self.cluster.serving_rings()?;
            if !self.can_vote(&rings, key) {
                let (state, suspect) = (None, true);
                return Ok(Ok((
                    ReadIfChanged::Changed(ReplicaRead { state, suspect }),
                    lookup,
                )));
            }
            if let Err(preempted) = self.promise(&rings.partition_range_of(key), key, ballot).await? {
                return Ok(Err(preempted));
            }
            if let Some(id) = write_id {
                lookup = self
                    .records
                    .writer
                    .receipts()
                    .lookup(key.hash(), id, clock::monotonic_ms());
            }
        } else if let Some(id) = write_id {
            lookup = self.search_receipt(key, id, searcher).await?;
        }
        let read = self.read_if_changed(key, known).await.map_err(|error| {
            Failure::new(
                Reason::CorruptRecord,
                format!("key with hash {}: {error}", key.hash()),
            )
        })?;
        mutant!("RecoveringStoreVotes", let read = {
            let mut read = read;
            let (ReadIfChanged::Unchanged { suspect } | ReadIfChanged::Changed(ReplicaRead { suspect, .. })) =
                &mut read;
            *suspect &= ballot.is_none();
            read
        });
        Ok(Ok((read, lookup)))
    }

    /// Durably stores a proposal of the ballot with this `round`.
    ///
    /// # Errors
    /// If this node may not vote, or the store fails. The inner error reports a higher promise or head.
    pub(crate) async fn vote(
        &self,
        key: &DataKey,
        proposal: KeyState,
        round: u32,
    ) -> Result<Result<(), Preempted>, Failure> {
        if !self.can_vote(&*self.cluster.serving_rings()?, key) {
            let message = format!(
                "vote rejected: this node is recovering, or is not a primary of the key with hash {}",
                key.hash()
            );
            return Err(Failure::new(Reason::StaleRing, message));
        }
        // The merge would discard the proposal in favour of a higher head, which may have come without a promise.
        let revision = |record: &KeyState| Some(record.head(self.cluster.head_region())?.revision);
        let stored = self
            .records
            .load_if_conditional(key)
            .await
            .as_ref()
            .and_then(revision);
        mutant!("RestoredHeadWins", let stored = None);
        if let Some(higher) = stored.filter(|_| stored > revision(&proposal)) {
            return Ok(Err(Preempted(higher.round)));
        }
        let safety_hint = self.safety_hint(&proposal);
        let pending = {
            let promises = self.records.promises.lock();
            if let Err(preempted) = promises.check_vote(key.hash(), round) {
                return Ok(Err(preempted));
            }
            self.records
                .writer
                .submit_merge(key, proposal, MergeSource::Vote, true)?
        };
        self.store_safety_hint(key, safety_hint, pending.wait().await?)
            .await?;
        Ok(Ok(()))
    }

    /// Returns true if this node is a primary of the key and has all promises and votes that it ever made for
    /// it. During a ring transition, a recovering store may also have lost a partition that it is gaining.
    fn can_vote(&self, rings: &ActiveRings, key: &DataKey) -> bool {
        let partition = (!rings.layouts().in_transition()).then(|| rings.partition_of(key));
        let is_recovering = self.blocker(Use::Vote, partition).is_some();
        mutant!("RecoveringStoreVotes", let is_recovering = false);
        rings.is_primary(key) && !is_recovering
    }

    async fn promise(
        &self,
        partition: &RangeInclusive<u64>,
        key: &DataKey,
        ballot: Ballot,
    ) -> Result<Result<(), Preempted>, WriteError> {
        let pending = {
            let mut promised = self.records.promises.lock();
            let result = promised.promise(partition, key.hash(), ballot);
            if result != Ok(false) {
                return Ok(result.map(drop));
            }
            let mut batch = Batch::new();
            promises::put(&mut batch, partition, ballot);
            mutant!("PromiseNotPersisted", let batch = Batch::new());
            self.records.writer.submit_meta(batch, true)?
        };
        pending.wait().await?;
        self.records.promises.lock().on_persisted(partition, ballot);
        Ok(Ok(()))
    }

    /// Durably rejects all rounds up to `round` in every partition, so that later fencing tokens are greater than
    /// those of these rounds. New and recovering replicas inherit this promise like any other.
    ///
    /// # Errors
    /// If the store fails.
    pub(crate) async fn skip_rounds(&self, round: u32) -> Result<(), WriteError> {
        mutant!("RestoreKeepsRounds", return Ok(()));
        mutant!("RestoredHeadWins", return Ok(()));
        let pending = {
            let (mut promised, mut batch) = (self.records.promises.lock(), Batch::new());
            let ballot = promised.inherit(&(0..=u64::MAX), Ballot { round, owner: 0 });
            promises::put(&mut batch, &(0..=u64::MAX), ballot);
            self.records.writer.submit_meta(batch, true)?
        };
        pending.wait().await.map(drop)
    }

    /// Returns the highest round that this node has promised in any partition, or 0.
    pub(crate) fn highest_round(&self) -> u32 {
        let promises = self.records.promises.lock();
        promises
            .overlapping(&(0..=u64::MAX))
            .map(|(_, ballot)| ballot.round)
            .max()
            .unwrap_or(0)
    }

    /// Returns the promises of a hash range and one page of its receipts.
    pub(crate) fn export_promises(&self, request: &InheritRequest) -> InheritResponse {
        let hashes = request.hash_first..=request.hash_last;
        let to_proto = |(partition, ballot): (RangeInclusive<u64>, Ballot)| peer::Promise {
            hash_first: *partition.start(),
            hash_last: *partition.end(),
            ballot: Some(ballot_to_proto(ballot)),
        };
        let promises = self
            .records
            .promises
            .lock()
            .overlapping(&hashes)
            .map(to_proto)
            .collect();
        let page = self
            .records
            .writer
            .receipts()
            .export(&hashes, request.position, clock::monotonic_ms());
        InheritResponse {
            promises,
            receipts: page.encoded,
            next: page.next,
            evicted_age_ms: page.evicted_age_ms,
        }
    }

    /// Adopts the promises and receipts of another replica. They are durable after the next sync.
    ///
    /// # Errors
    /// If the response is malformed, or the store fails.
    pub(crate) async fn import_promises(&self, response: InheritResponse) -> Result<(), Failure> {
        if response.promises.is_empty() && response.receipts.is_empty() {
            return Ok(());
        }
        let page = ReceiptPage {
            encoded: response.receipts,
            next: response.next,
            evicted_age_ms: response.evicted_age_ms,
        };
        let imported = self.records.writer.receipts().import(page, clock::monotonic_ms());
        imported.map_err(|error| Failure::invalid(format!("cannot decode a peer's receipts: {error}")))?;
        let pending = {
            let (mut promised, mut batch) = (self.records.promises.lock(), Batch::new());
            for promise in &response.promises {
                mutant!("PromisesNotInherited", break);
                let partition = promise.hash_first..=promise.hash_last;
                let ballot =
                    promised.inherit(&partition, ballot_from_proto(promise.ballot.unwrap_or_default()));
                promises::put(&mut batch, &partition, ballot);
            }
            self.records.writer.submit_meta(batch, false)?
        };
        pending.wait().await?;
        Ok(())
    }
}
