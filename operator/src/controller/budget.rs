//! Computes the PodDisruptionBudget, which limits evictions such as those of a Kubernetes node drain.
//! Performs no I/O.

use std::collections::BTreeSet;

use dynamo_core::ring::Placement;

use super::model::{
    cluster::ValidatedCluster,
    members::{MemberState, MemberView},
    observed::Observed,
    rings::Rings,
};
use crate::ring;

/// The inputs of a cluster's PodDisruptionBudget, which determines the members that Kubernetes may evict.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Budget {
    /// If set, all members of this zone may be evicted, and no others. If `None`, one member of any zone may
    /// be evicted at a time.
    pub zone: Option<String>,
    /// Pods of members that are not in the ring that currently serves requests. These pods can always be
    /// evicted, and do not count against the disruption budget.
    pub idle: Vec<String>,
    /// The number of pods outside `zone` and `idle` that must stay ready. `None` for a new or stopped
    /// cluster.
    pub available_min: Option<usize>,
    /// True if an eviction could destroy a volume, because a PVC was deleted. Even unready pods then cannot
    /// be evicted while another pod is down.
    pub protects_volumes: bool,
}

/// Computes a budget that allows one eviction while all members serve. The budget does not depend on the
/// spec, which may be invalid or not yet applied.
pub fn one_member(observed: &Observed, rings: &Rings) -> Budget {
    let ring_members: Option<BTreeSet<&str>> = match (&rings.base, &observed.ring) {
        (Some(base), _) => Some(base.members.iter().map(String::as_str).collect()),
        (None, Some(ring)) => Some(
            ring.ring()
                .members()
                .iter()
                .map(|member| member.id.as_str())
                .collect(),
        ),
        (None, None) => None,
    };
    let is_idle = |pod: &&String| {
        ring_members
            .as_ref()
            .is_some_and(|members| !members.contains(pod.as_str()))
    };
    // While the ring is unknown, any pod or volume may belong to a member.
    let volumes = observed.pvcs.values().filter(|pvc| !pvc.left).count();
    let count = ring_members
        .as_ref()
        .map_or(volumes.max(observed.pods.len()), BTreeSet::len);
    Budget {
        zone: None,
        idle: observed.pods.keys().filter(is_idle).cloned().collect(),
        available_min: count.checked_sub(1),
        protects_volumes: observed
            .members_with_deleted_pvc()
            .any(|member| rings.may_hold_data(member)),
    }
}

/// Computes the disruption budget. Any single member may be evicted. Once a member is down, the rest of its
/// zone may be evicted too, if every partition keeps its quorum without that zone. A paused cluster exempts
/// no zone, because its nodes may use other quorums than its spec.
pub fn budget(
    cluster: &ValidatedCluster,
    observed: &Observed,
    members: &[MemberView<'_>],
    ring: Option<&Placement>,
) -> Budget {
    // Any other cluster keeps its minimum: a read can miss all pods while their StatefulSets are recreated.
    if cluster.should_stop && observed.pods.is_empty() {
        return Budget::default();
    }
    let mut budget = one_member(observed, &cluster.rings);
    let ring = ring.filter(|_| !cluster.spec.paused);
    if let Some(zone) = ring.and_then(|ring| exempt_zone(cluster, members, ring)) {
        let exempt = members
            .iter()
            .filter(|member| member.in_ring && member.zone == zone)
            .count();
        // All other members must stay ready.
        budget.available_min = budget
            .available_min
            .map(|all_but_one| (all_but_one + 1).saturating_sub(exempt));
        budget.zone = Some(zone);
    }
    budget
}

/// Returns the only zone in which members are down, if the cluster can do without that whole zone.
fn exempt_zone(cluster: &ValidatedCluster, members: &[MemberView<'_>], ring: &Placement) -> Option<String> {
    let serving = || members.iter().filter(|member| member.in_ring);
    let is_valid = |member: &&MemberView| member.state == MemberState::Valid;
    let down_zones: BTreeSet<&str> = serving()
        .filter(|member| !is_valid(member))
        .map(|member| member.zone)
        .collect();
    let only_down_zone = down_zones
        .first()
        .filter(|zone| down_zones.len() == 1 && !zone.is_empty());
    let is_expendable = |zone: &&&str| {
        let stays = |id: &str| serving().any(|member| member.id == id && member.zone != **zone);
        ring::partitions_without_quorum(ring, cluster.quorum_needed(), stays) == 0
    };
    // Evicting a pod whose PVC was deleted destroys its volume, so such a zone is always drained one pod at a
    // time.
    let loses_volumes = |zone: &&str| {
        let mut is_valid = members.iter().filter(|member| member.zone == *zone);
        is_valid.any(|member| cluster.deleted_pvc_members.contains(&member.id))
    };
    only_down_zone
        .filter(is_expendable)
        .filter(|zone| !loses_volumes(zone))
        .map(|zone| (*zone).to_owned())
}
