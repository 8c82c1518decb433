//! The write quorums that replication between regions must reach, which are those of the buckets.

use std::collections::BTreeSet;

use dynamo_core::{
    bucket::BucketPolicy,
    mutant,
    types::{MemberId, PartitionId},
};
use dynamo_storage::DataKey;

use crate::cluster::{ActiveRings, Cluster};

/// Returns N and W of a bucket. A policy that does not fit the ring needs all primaries.
fn replica_counts(rings: &ActiveRings, policy: &BucketPolicy) -> (u32, u32) {
    let factor = rings.placement().ring().factor();
    let quorum = rings.quorum_of(policy);
    quorum.map_or((factor, factor), |quorum| (quorum.n, quorum.w))
}

/// Returns the distinct pairs of N and W of all buckets.
pub(super) fn all_replica_counts(cluster: &Cluster, rings: &ActiveRings) -> BTreeSet<(u32, u32)> {
    let mut policies = cluster.membership.buckets();
    policies.push(BucketPolicy::default_for(""));
    policies
        .iter()
        .map(|policy| replica_counts(rings, policy))
        .collect()
}

fn has_enough<'a>(
    primaries: impl Iterator<Item = &'a MemberId>,
    w: u32,
    holders: &BTreeSet<&MemberId>,
) -> bool {
    let (held, missing): (Vec<_>, Vec<_>) = primaries.partition(|member| holders.contains(member));
    mutant!("OneReplicaStoresPull", let w = w.min(1));
    held.len() >= w as usize || missing.is_empty()
}

/// Returns the lowest W of any bucket.
pub(super) fn lowest_w(cluster: &Cluster, rings: &ActiveRings) -> u32 {
    let counts = all_replica_counts(cluster, rings).into_iter();
    counts.map(|(_, w)| w).min().unwrap_or(1)
}

/// Returns true if `holders` include W primaries of `key` in each ring that receives writes.
pub(super) fn covers_key(
    cluster: &Cluster,
    rings: &ActiveRings,
    key: &DataKey,
    holders: &BTreeSet<&MemberId>,
) -> bool {
    let (n, w) = replica_counts(rings, &cluster.bucket(key.bucket()));
    let mut by_ring = rings.primaries_by_ring(key.hash(), Some(n));
    by_ring.all(|primaries| has_enough(primaries.iter().map(|member| &member.id), w, holders))
}

/// Returns true if `holders` include W primaries of `partition` for every bucket.
pub(super) fn covers_partition(
    cluster: &Cluster,
    rings: &ActiveRings,
    partition: PartitionId,
    holders: &BTreeSet<&MemberId>,
) -> bool {
    let mut counts = all_replica_counts(cluster, rings).into_iter();
    counts.all(|(n, w)| has_enough(rings.primaries_of(partition).take(n as usize), w, holders))
}
