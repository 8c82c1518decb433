//! Plans the first ring, and the joins of members without an identity.

use std::net::IpAddr;

use dynamo_proto::admin as pb;

use super::{NodeRequest, Planner, ReconcileState, Step};
use crate::controller::{
    message::LISTED_MAX,
    model::{
        cluster::PlannedMember,
        members::{MemberState, MemberView},
    },
    names,
};

impl Planner<'_> {
    /// Plans for a cluster that has no ring and never had one. Creates the first ring only after every
    /// member's node is running and has itself reported that it has no ring.
    pub(super) fn bootstrap(&self) -> (Step, ReconcileState) {
        if let Some(step) = self
            .restart_stopped()
            .or_else(|| self.restart_faulty())
            .or_else(|| self.replace())
        {
            return step;
        }
        let ringless = |member: &&MemberView| {
            matches!(member.state, MemberState::Unassigned | MemberState::Joining) && member.report.is_some()
        };
        if self.members.iter().filter(ringless).count() < self.members.len() {
            return (Step::Idle, self.waiting());
        }
        let first = self
            .in_state(MemberState::Unassigned)
            .filter(|member| member.wanted)
            .find_map(|member| Some((member, member.pod?.ip?)));
        let Some((first, node)) = first else {
            let message =
                "all members have joined this cluster, but none has a ring: the member that created the \
                 ring lost its volume. Delete the PVC and the pod of one member, and the operator \
                 recreates the ring"
                    .into();
            return (Step::Idle, ReconcileState::Stalled("RingLost", message));
        };
        let spec = &self.cluster.spec;
        let node_request = NodeRequest {
            member: first.id.clone(),
            zone: first.zone.into(),
            node,
            request: pb::BootstrapRequest {
                cluster_id: self.cluster.cluster_id.0.to_vec().into(),
                member_id: first.id.clone(),
                members: self
                    .cluster
                    .members()
                    .filter(|member| member.wanted)
                    .map(|member| self.pb_member(member))
                    .collect(),
                partitions: u32::try_from(spec.ring.partitions).unwrap_or(0),
                factor: u32::try_from(spec.replication.factor).unwrap_or(0),
                // A new cluster has no earlier release to return to.
                upgrade_finished: true,
                upgrade_finished_if_current: false,
            },
        };
        let message = format!("{} is creating the first ring", first.label());
        (
            Step::Bootstrap(node_request),
            ReconcileState::Progressing("Bootstrapping", message),
        )
    }

    fn pb_member(&self, planned: PlannedMember<'_>) -> pb::Member {
        let id = planned.id();
        pb::Member {
            peer_address: self.cluster.peer_address(&id),
            member_id: id,
            zone: planned.zone.layout.zone.clone(),
            weight: planned.zone.layout.weight,
        }
    }

    /// Plans for a cluster that had a ring, but whose members now report none. Stalls if every node reports
    /// an empty volume. Otherwise the ring may be on an unreachable node, so the planner waits.
    pub(super) fn plan_without_ring(&self) -> (Step, ReconcileState) {
        if let Some(restart) = self.restart_stopped().or_else(|| self.restart_faulty()) {
            return restart;
        }
        if self.in_state(MemberState::Unassigned).count() == self.members.len() {
            let message = format!(
                "the cluster has existed before, but all volumes are empty. The operator makes no changes, \
                 because a new ring would hide the data loss. Restore the volumes. Or, to start empty or \
                 from a backup in spec.restore, {}",
                self.cluster.recreation_steps()
            );
            return (Step::Idle, ReconcileState::Stalled("VolumesLost", message));
        }
        (Step::Idle, self.waiting())
    }

    /// Joins unassigned nodes to a cluster that has a ring. These are new members, and members that lost
    /// their volume, which get back the identity that the ring lists.
    pub(super) fn join(&self) -> Option<(Step, ReconcileState)> {
        let unassigned: Vec<&MemberView> = self
            .in_state(MemberState::Unassigned)
            .filter(|member| member.counts_for_health())
            .collect();
        if unassigned.is_empty() {
            return None;
        }
        let mut node_requests = Vec::new();
        let mut mismatches = Vec::new();
        for member in unassigned {
            match (self.check_zone_label(member), member.pod.and_then(|pod| pod.ip)) {
                (Ok(()), Some(node)) => node_requests.push(self.join_request(member, node)),
                (Err(reason), _) => mismatches.push(reason),
                (Ok(()), None) => {}
            }
        }
        if node_requests.is_empty() {
            return Some((
                Step::Idle,
                ReconcileState::Progressing("ZoneMismatch", mismatches.join("; ")),
            ));
        }
        let listed_members: Vec<&str> = node_requests
            .iter()
            .map(|node_request| node_request.member.as_str())
            .take(LISTED_MAX)
            .collect();
        let message = format!(
            "members joining the cluster ({} in total): {}",
            node_requests.len(),
            listed_members.join(", ")
        );
        Some((
            Step::Join(node_requests),
            ReconcileState::Progressing("Joining", message),
        ))
    }

    fn join_request(&self, member: &MemberView, node: IpAddr) -> NodeRequest<pb::JoinRequest> {
        let weight = self.cluster.members().find(|planned| planned.id() == member.id);
        let others = self
            .members
            .iter()
            .filter(|other| other.id != member.id && other.ring().is_some());
        NodeRequest {
            member: member.id.clone(),
            zone: member.zone.into(),
            node,
            request: pb::JoinRequest {
                cluster_id: self.cluster.cluster_id.0.to_vec().into(),
                member_id: member.id.clone(),
                zone: member.zone.into(),
                weight: weight.map_or(1, |planned| planned.zone.layout.weight),
                seeds: others
                    .take(16)
                    .map(|other| self.cluster.peer_address(&other.id))
                    .collect(),
            },
        }
    }

    /// If zones are discovered, checks that the zone label of the pod's Kubernetes node matches the member's
    /// zone. This must precede the join, because the zone cannot change once the node has stored it.
    fn check_zone_label(&self, member: &MemberView) -> Result<(), String> {
        if !self.cluster.zones_discovered() || member.zone.is_empty() {
            return Ok(());
        }
        let name = member
            .pod
            .and_then(|pod| pod.k8s_node.as_deref())
            .unwrap_or_default();
        let node = self
            .observed
            .k8s_nodes
            .iter()
            .flatten()
            .find(|node| node.name == name);
        match node.map(|node| node.labels.get(names::TOPOLOGY_ZONE).map_or("", String::as_str)) {
            Some(zone) if zone == member.zone => Ok(()),
            Some(zone) => Err(format!(
                "{} cannot join: it runs on Kubernetes node {name}, whose label {} is now {zone:?}: restore \
                 the label, or delete the pod",
                member.label(),
                names::TOPOLOGY_ZONE
            )),
            None => Err(format!(
                "{} cannot join yet: it runs on Kubernetes node {name:?}, whose zone label the operator \
                 cannot read",
                member.label()
            )),
        }
    }
}
