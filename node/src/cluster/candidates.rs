//! Selects the replicas for a request, from the preference list and the failure detector.

use dynamo_core::{
    coordinator::{Candidate, Candidates},
    mutant,
    ring::Member,
    types::PartitionId,
};
use dynamo_storage::DataKey;

use super::active_rings::{ActiveRings, PreferenceNodes};
use crate::{cluster::Cluster, failure::Failure};

/// Maximum number of reachable fallback nodes that one request may try.
const FALLBACKS_MAX: usize = 16;

impl Cluster {
    /// Returns the replicas for a get: the bucket's N primaries and the fallback nodes, in the ring that
    /// serves reads.
    ///
    /// # Errors
    /// UNAVAILABLE while this node must not coordinate reads.
    pub(crate) fn get_candidates(&self, rings: &ActiveRings, key: &DataKey) -> Result<Candidates, Failure> {
        let partition = rings.read_partition_of(key)?;
        self.read_candidates(rings, partition, self.bucket(key.bucket()).n)
    }

    /// Returns the primaries and fallback nodes for reading a partition of the ring that serves reads.
    /// `replicas` is the bucket's N, or `None` for the ring's replication factor.
    pub(crate) fn read_candidates(
        &self,
        rings: &ActiveRings,
        partition: PartitionId,
        replicas: Option<u32>,
    ) -> Result<Candidates, Failure> {
        let list = rings.read_list(partition, replicas)?;
        let candidates = self.candidates(rings, list);
        mutant!("EmptyFallbackIsPrimary", let candidates = {
            let mut candidates = candidates;
            for primary in &mut candidates.primaries {
                if !primary.reachable && !candidates.fallbacks.is_empty() {
                    *primary = candidates.fallbacks.remove(0);
                }
            }
            candidates
        });
        Ok(candidates)
    }

    /// Returns the replicas for a write: the base ring's primaries and fallback nodes and, during a
    /// transition, the paired primaries of the next ring.
    pub(crate) fn put_candidates(&self, rings: &ActiveRings, key: &DataKey) -> Candidates {
        let replicas = self.bucket(key.bucket()).n;
        self.candidates(rings, rings.write_list(key.hash(), replicas))
    }

    /// Returns the key's first `replicas` primaries in each ring that receives writes, starting with the base
    /// ring.
    pub(crate) fn primaries_by_ring(
        &self,
        rings: &ActiveRings,
        key: &DataKey,
        replicas: u32,
    ) -> Vec<Vec<Candidate>> {
        let lists = rings.primaries_by_ring(key.hash(), Some(replicas));
        let candidates = |list: Vec<&Member>| {
            list.into_iter()
                .map(|member| self.candidate(rings, member))
                .collect()
        };
        lists.map(candidates).collect()
    }

    fn candidate(&self, rings: &ActiveRings, member: &Member) -> Candidate {
        Candidate {
            member: member.id.clone(),
            zone: member.zone.clone(),
            reachable: member.id == *rings.me() || self.peers.is_reachable(&member.id),
        }
    }

    fn candidates(&self, rings: &ActiveRings, list: PreferenceNodes<'_>) -> Candidates {
        let candidate = |member: &Member| self.candidate(rings, member);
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
