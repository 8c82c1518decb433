//! Data loss and recovery on the fake nodes. An emptied volume is rebuilt from other replicas, which takes
//! time and requires enough intact replicas. If too few remain, recovery blocks until the loss is accepted.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use dynamo_core::{
    ring::{Placement, Ring},
    types::PartitionId,
};
use dynamo_proto::admin as pb;

use crate::{
    nodes::{Nodes, State, Volume},
    rings::decode_ring,
};

/// Kubelet turns that a member needs to recover all its data. This is longer than a pod takes to start.
pub const REBUILD_TURNS: u32 = 4;

/// Returns the write quorum W, which these tests leave at a majority.
fn write_quorum(factor: u32) -> usize {
    (factor / 2 + 1) as usize
}

/// Returns the number of other replicas that a member must recover from, so that every write quorum includes
/// one of them.
fn sources_required(factor: u32) -> usize {
    (factor as usize + 1 - write_quorum(factor)).min(factor as usize - 1)
}

/// Returns the primaries of each partition.
fn primaries_by_partition(placement: &Placement) -> impl Iterator<Item = Vec<&str>> {
    let members = placement.ring().members();
    (0..placement.ring().partitions()).map(|partition| {
        let primaries = placement.primaries(PartitionId(partition)).iter();
        primaries
            .map(|index| members[usize::from(*index)].id.as_str())
            .collect()
    })
}

impl Nodes {
    /// Sets the number of kubelet turns that a rebuild takes, to simulate a large data set.
    pub fn set_rebuild_turns(&self, turns: u32) {
        self.0.lock().unwrap().rebuild_turns = turns;
    }

    /// Destroys all volumes except those of the PVCs with these UIDs. Panics if that destroys the last intact
    /// replica of any partition.
    pub fn retain_volumes(&self, pvc_uids: &BTreeSet<String>) {
        let mut state = self.0.lock().unwrap();
        let Some(placement) = state.newest_ring().and_then(|ring| decode_ring(&ring).ok()) else {
            state.volumes.retain(|uid, _| pvc_uids.contains(uid));
            return;
        };
        let before = state.intact_members();
        state.volumes.retain(|uid, _| pvc_uids.contains(uid));
        let after = state.intact_members();
        let has_replica =
            |members: &BTreeSet<String>, primaries: &[&str]| primaries.iter().any(|id| members.contains(*id));
        for primaries in primaries_by_partition(&placement) {
            assert!(
                !has_replica(&before, &primaries) || has_replica(&after, &primaries),
                "the last intact replica on {primaries:?} was destroyed; intact before: {before:?}"
            );
        }
    }

    /// Returns the members whose volumes have all their data.
    pub fn intact_members(&self) -> BTreeSet<String> {
        self.0.lock().unwrap().intact_members()
    }

    /// Returns how many times a data loss has been accepted.
    pub fn losses_accepted(&self) -> u32 {
        self.0.lock().unwrap().losses_accepted
    }
}

impl State {
    pub(super) fn newest_ring(&self) -> Option<Arc<Ring>> {
        let rings = self.volumes.values().filter_map(|volume| volume.ring.clone());
        rings.max_by_key(|ring| ring.version())
    }

    fn intact_members(&self) -> BTreeSet<String> {
        let intact = self
            .volumes
            .values()
            .filter(|volume| volume.rebuild_turns_left == 0);
        intact
            .filter_map(|volume| Some(volume.identity.as_ref()?.1.clone()))
            .collect()
    }

    /// Returns the number of partitions that the member replicates but has not recovered yet.
    pub(super) fn suspect_partitions(volume: &Volume) -> u32 {
        let (Some(ring), Some((_, member, _))) = (&volume.ring, &volume.identity) else {
            return 0;
        };
        if volume.rebuild_turns_left == 0 {
            return 0;
        }
        let placement = decode_ring(ring).unwrap();
        let replicated =
            primaries_by_partition(&placement).filter(|primaries| primaries.contains(&member.as_str()));
        u32::try_from(replicated.count()).unwrap()
    }

    /// Advances all rebuilds by one turn.
    pub(super) fn advance_rebuilds(&mut self) {
        let Some(placement) = self.newest_ring().and_then(|ring| decode_ring(&ring).ok()) else {
            return;
        };
        let available: BTreeSet<String> = self
            .intact_members()
            .intersection(&self.reachable())
            .cloned()
            .collect();
        let (reachable, factor) = (self.reachable(), placement.ring().factor());
        for volume in self
            .volumes
            .values_mut()
            .filter(|volume| volume.rebuild_turns_left > 0)
        {
            let Some((_, member, _)) = &volume.identity else {
                continue;
            };
            let is_primary = |primaries: &Vec<&str>| primaries.contains(&member.as_str());
            let has_sources = |primaries: Vec<&str>| {
                primaries.iter().filter(|id| available.contains(**id)).count() >= sources_required(factor)
            };
            if reachable.contains(member)
                && primaries_by_partition(&placement)
                    .filter(is_primary)
                    .all(has_sources)
            {
                volume.rebuild_turns_left -= 1;
            }
        }
    }

    /// Returns the cluster-wide availability that a node reports.
    pub(super) fn availability(&self, ring: &Arc<Ring>) -> pb::Availability {
        let placement = decode_ring(ring).unwrap();
        let (reachable, intact_members, factor) = (self.reachable(), self.intact_members(), ring.factor());
        let mut report = pb::Availability {
            partitions: ring.partitions(),
            ..pb::Availability::default()
        };
        for primaries in primaries_by_partition(&placement) {
            let reachable_count = primaries.iter().filter(|id| reachable.contains(**id)).count();
            let intact = primaries
                .iter()
                .filter(|id| reachable.contains(**id) && intact_members.contains(**id));
            let intact = intact.count();
            report.unreadable += u32::from(intact < write_quorum(factor));
            report.degraded += u32::from(intact < primaries.len());
            report.stuck += u32::from(
                reachable_count == primaries.len()
                    && intact < reachable_count
                    && intact < sources_required(factor),
            );
        }
        report.sentence = match (report.unreadable, report.stuck) {
            (0, _) => "every key can be read and written now".into(),
            (unreadable, 0) => format!(
                "{unreadable} of {} partitions cannot be read now",
                report.partitions
            ),
            (unreadable, stuck) => format!(
                "{unreadable} of {} partitions cannot be read now: in {stuck} of them an acknowledged write may be lost",
                report.partitions
            ),
        };
        if report.stuck > 0 {
            report.command = "dynamoctl accept-loss --everywhere --yes".into();
        }
        report
    }

    pub(super) fn accept_loss(
        &mut self,
        node: IpAddr,
    ) -> Result<pb::AcceptLossResponse, dynamo_operator::admin::AdminError> {
        let accepted = Self::suspect_partitions(self.volume(node)?);
        let reachable = self.reachable();
        for volume in self.volumes.values_mut() {
            let member = volume.identity.as_ref().map(|(_, member, _)| member);
            if member.is_some_and(|member| reachable.contains(member)) {
                volume.rebuild_turns_left = 0;
            }
        }
        self.losses_accepted += 1;
        Ok(pb::AcceptLossResponse {
            accepted: (0..accepted).collect(),
            ..pb::AcceptLossResponse::default()
        })
    }
}
