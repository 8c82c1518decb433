//! A replica's promises: for each partition, the ballot below which it rejects conditional operations.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::{Ballot, Preempted};
use crate::mutant;
use crate::ring::PARTITIONS_MAX;
use crate::types::KeyHash;

/// The promises of one replica, by the hash range of a partition. Ranges nest after the ring's partitions
/// have been split, and the highest promise that covers a key applies to it.
#[derive(Debug, Default)]
pub struct Promises(BTreeMap<(u64, u64), StoredPromise>);

#[derive(Debug, Clone, Copy)]
struct StoredPromise {
    ballot: Ballot,
    is_durable: bool,
}

impl Promises {
    /// Returns the highest round that was promised for the key, or 0.
    pub fn round(&self, hash: KeyHash) -> u32 {
        self.covering(hash).map(|ballot| ballot.round).max().unwrap_or(0)
    }

    /// Promises `ballot` for `partition`, which contains `hash`. Returns true if the promise is durable.
    /// Otherwise the caller must persist it after all votes that it has accepted, call
    /// [`on_persisted`](Self::on_persisted), and only then read the key.
    ///
    /// # Errors
    /// If a higher round was promised, or the same round to another owner.
    pub fn promise(
        &mut self,
        partition: &RangeInclusive<u64>,
        hash: KeyHash,
        ballot: Ballot,
    ) -> Result<bool, Preempted> {
        let is_rival = |promised: Ballot| promised.round >= ballot.round && promised != ballot;
        if self.covering(hash).any(is_rival) {
            return Err(Preempted(self.round(hash)));
        }
        self.inherit(partition, ballot);
        Ok(self.0[&range_key(partition)].is_durable)
    }

    /// Checks a vote for a proposal of `round`. Only the owner that got a majority makes proposals, so the
    /// round identifies the ballot.
    ///
    /// # Errors
    /// If a higher round was promised.
    pub fn check_vote(&self, hash: KeyHash, round: u32) -> Result<(), Preempted> {
        let promised = self.round(hash);
        mutant!("NoFencing", return Ok(()));
        if promised > round {
            return Err(Preempted(promised));
        }
        Ok(())
    }

    /// Adopts a promise from the disk or from another replica, and returns the resulting promise of that
    /// range. If one round was promised to two owners, neither is accepted any more.
    pub fn inherit(&mut self, partition: &RangeInclusive<u64>, ballot: Ballot) -> Ballot {
        let is_durable = false;
        let stored = self.0.entry(range_key(partition));
        let stored = stored.or_insert(StoredPromise { ballot, is_durable });
        if ballot.round > stored.ballot.round {
            *stored = StoredPromise { ballot, is_durable };
        } else if ballot.round == stored.ballot.round && ballot != stored.ballot {
            (stored.ballot.owner, stored.is_durable) = (0, false);
        }
        stored.ballot
    }

    /// Records that the promise of `ballot` is on disk.
    pub fn on_persisted(&mut self, partition: &RangeInclusive<u64>, ballot: Ballot) {
        if let Some(stored) = self.0.get_mut(&range_key(partition)) {
            stored.is_durable |= stored.ballot == ballot;
        }
    }

    /// Returns the promises whose ranges overlap `hashes`.
    pub fn overlapping(
        &self,
        hashes: &RangeInclusive<u64>,
    ) -> impl Iterator<Item = (RangeInclusive<u64>, Ballot)> {
        let before_end = self.0.range(..=(*hashes.end(), u64::MAX));
        let overlapping = before_end.filter(|((_, last), _)| last >= hashes.start());
        overlapping.map(|((first, last), stored)| (*first..=*last, stored.ballot))
    }

    /// Returns the promises for the key's partition, under every possible partition count.
    fn covering(&self, hash: KeyHash) -> impl Iterator<Item = Ballot> {
        (0..=PARTITIONS_MAX.ilog2()).filter_map(move |bits| {
            let low_bits = u64::MAX >> bits;
            Some(self.0.get(&(hash.0 & !low_bits, hash.0 | low_bits))?.ballot)
        })
    }
}

fn range_key(partition: &RangeInclusive<u64>) -> (u64, u64) {
    (*partition.start(), *partition.end())
}
