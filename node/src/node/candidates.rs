//! Whom a request goes to.

use dynamo_core::{
    coordinator::{Candidate, Candidates},
    ring::Member,
    types::PartitionId,
};

use super::{
    Node,
    in_use::{KeyNodes, RingsInUse},
};
use crate::{failure::Failure, storage::DataKey};

/// Reachable fallbacks that one request may try.
const FALLBACKS_MAX: usize = 16;

impl Node {
    /// Whom a get asks: as many primaries as the bucket has replicas, and fallbacks, of the ring that reads go to.
    ///
    /// # Errors
    /// UNAVAILABLE while this node must not coordinate reads.
    pub(crate) fn get_candidates(&self, in_use: &RingsInUse, key: &DataKey) -> Result<Candidates, Failure> {
        let partition = in_use.read_partition_of(key)?;
        self.read_candidates(in_use, partition, self.bucket(key.bucket()).n)
    }

    /// As [`get_candidates`](Self::get_candidates), for a partition of the ring that reads go to.
    pub(crate) fn read_candidates(
        &self,
        in_use: &RingsInUse,
        partition: PartitionId,
        replicas: Option<u32>,
    ) -> Result<Candidates, Failure> {
        let list = in_use.read_list(partition, replicas)?;
        Ok(self.candidates(in_use, list))
    }

    /// Whom a write goes to: the primaries of the base ring, and while another ring is to follow, those of it that they are
    /// paired with.
    pub(crate) fn put_candidates(&self, in_use: &RingsInUse, key: &DataKey) -> Candidates {
        let replicas = self.bucket(key.bucket()).n;
        self.candidates(in_use, in_use.write_list(key.hash(), replicas))
    }

    pub(super) fn candidates(&self, in_use: &RingsInUse, list: KeyNodes<'_>) -> Candidates {
        let candidate = |member: &Member| Candidate {
            member: member.id.clone(),
            zone: member.zone.clone(),
            reachable: member.id == *in_use.me() || self.peers.reachable(&member.id),
        };
        Candidates {
            primaries: list.primaries.into_iter().map(candidate).collect(),
            partners: list
                .partners
                .into_iter()
                .map(|(slot, member)| (slot, candidate(member)))
                .collect(),
            fallbacks: list
                .fallbacks
                .map(candidate)
                .filter(|candidate| candidate.reachable)
                .take(FALLBACKS_MAX)
                .collect(),
        }
    }
}
