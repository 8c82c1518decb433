//! Computes the PodDisruptionBudget, which limits evictions such as those of a Kubernetes node drain.
//! Performs no I/O.

use std::collections::BTreeSet;

use dynamo_core::ring::Placement;

use super::{
    disruption,
    model::{cluster::ValidatedCluster, members::MemberView, observed::Observed, rings::Rings},
};
use crate::ring;

/// The inputs of a cluster's PodDisruptionBudget, which determines the members that Kubernetes may evict.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Budget {
    /// If set, all members of this zone may be evicted, and no others. If `None`, one member of any zone may
    /// be evicted at a time.
    pub zone: Option<String>,
    /// Pods that can always be evicted, and do not count against the budget: those of members outside the serving
    /// ring, and that of an impaired member whose zone is not exempt.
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

/// Computes the disruption budget, which allows only the evictions that are [safe](disruption).
///
/// In a healthy cluster, any single member may be evicted. Otherwise only the member whose absence leaves a healthy
/// cluster may be, together with its zone if every partition keeps its quorum without that zone. A paused cluster
/// exempts no zone, because its nodes may use other quorums than its spec.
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
    let budget = one_member(observed, &cluster.rings);
    let obstacles = disruption::in_ring(members, observed.at);
    if obstacles.is_empty() {
        return budget;
    }
    // Evicting a pod whose PVC was deleted destroys its volume, so such a pod always counts against the budget.
    let loses_volume = |member: &MemberView| cluster.deleted_pvc_members.contains(&member.id);
    let ring = ring.filter(|_| !cluster.spec.paused);
    for suspect in disruption::suspects(members, &obstacles) {
        let in_zone = |member: &&MemberView| member.zone == suspect.zone;
        let zone: Vec<&MemberView> = members
            .iter()
            .filter(|member| member.in_ring)
            .filter(in_zone)
            .collect();
        let is_expendable = |ring| {
            let stays = |id: &str| zone.iter().all(|member| member.id != id);
            ring::partitions_without_quorum(ring, cluster.quorum_needed(), stays) == 0
        };
        if !suspect.zone.is_empty()
            && disruption::can_stop(&obstacles, &zone)
            && ring.is_some_and(is_expendable)
            && !members.iter().filter(in_zone).any(loses_volume)
        {
            return Budget {
                zone: Some(suspect.zone.to_owned()),
                ..budget.require_all_but(zone.len())
            };
        }
        if disruption::can_stop(&obstacles, &[suspect]) {
            return match (loses_volume(suspect), suspect.has_ready_pod()) {
                (false, _) => budget.exempt_only(&suspect.id),
                (true, false) => budget,
                (true, true) => budget.require_all_but(0),
            };
        }
    }
    budget.require_all_but(0)
}

impl Budget {
    /// Turns a budget of [`one_member`] into one that allows the eviction of this ring member, and of no other.
    #[must_use]
    pub fn exempt_only(mut self, member: &str) -> Self {
        self.idle.push(member.to_owned());
        self.require_all_but(1)
    }

    fn require_all_but(mut self, exempt: usize) -> Self {
        let required = |all_but_one: usize| (all_but_one + 1).saturating_sub(exempt);
        self.available_min = self.available_min.map(required);
        self
    }
}
