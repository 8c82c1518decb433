//! Safety checks that decide whether the cluster can tolerate losing a member's data. Every step that stops a
//! member's pod, or abandons or erases its volume, consults these checks first.

use super::Planner;
use crate::{
    controller::{
        message::format_list,
        model::members::{MemberState, MemberView},
        names,
    },
    crd::WhenLost,
    ring,
};

impl Planner<'_> {
    /// Returns the reason why the member and its volume cannot be removed now. Returns `None` if all of its
    /// partitions have enough other intact replicas, and no other member is recovering, since a recovery may
    /// need this member as a source.
    pub(super) fn removal_blocker(&self, member: &MemberView<'_>) -> Option<String> {
        if let Some(recovery_in_progress) = self.recovery_in_progress(member) {
            return Some(recovery_in_progress);
        }
        let Some(ring) = self.ring else {
            return Some(
                "no member has reported the ring, so the other replicas of its data are unknown".into(),
            );
        };
        if self.is_unreplicated() {
            return Some("replication.factor is 1, so its data has no other replica".into());
        }
        let lacking = ring::partitions_that_need(ring, &member.id, self.intact_replicas_min(), |id| {
            self.is_intact(id)
        });
        let missing = self.members.iter();
        let missing = missing.filter(|other| other.id != member.id && other.in_ring && !other.is_intact());
        let missing: Vec<String> = missing.map(describe_member).collect();
        (lacking > 0).then(|| {
            format!(
                "{lacking} of its partitions have too few other intact replicas; waiting for {}",
                format_list(missing.iter().map(String::as_str))
            )
        })
    }

    /// Describes the progress of the other members that are recovering their data, or returns `None` if there
    /// are none. Callers use this to avoid discarding a second volume during a recovery.
    pub(super) fn recovery_in_progress(&self, member: &MemberView<'_>) -> Option<String> {
        let is_recovering = |other: &&MemberView| {
            let is_recovering = [
                MemberState::Recovering,
                MemberState::Unassigned,
                MemberState::Joining,
            ];
            other.id != member.id
                && other.in_ring
                && is_recovering.contains(&other.state)
                && !other.is_intact()
        };
        let others: Vec<String> = self
            .members
            .iter()
            .filter(is_recovering)
            .map(describe_member)
            .collect();
        (!others.is_empty()).then(|| {
            format!(
                "another member must finish recovering first; waiting for {}",
                format_list(others.iter().map(String::as_str))
            )
        })
    }

    /// Returns true if the replication factor is 1, so that no key has a second replica.
    pub(super) fn is_unreplicated(&self) -> bool {
        self.cluster.spec.replication.factor < 2
    }

    /// Returns the number of intact replicas of each partition that other members must hold before a member's
    /// volume may be removed: the largest of R, W and a majority, capped at N - 1, and at least 1.
    fn intact_replicas_min(&self) -> u32 {
        let factor = u32::try_from(self.cluster.spec.replication.factor).unwrap_or(1);
        let required = self.cluster.quorum_needed().max(factor / 2 + 1);
        required.min(factor.saturating_sub(1)).max(1)
    }

    fn is_intact(&self, id: &str) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.id == id && member.is_intact())
    }

    /// Returns true if waiting for the other members to recover, before replacing the volume of `member` on
    /// its missing Kubernetes node, would never end. That is the case if:
    ///
    /// - another member cannot recover without this member's disk,
    /// - the first ring, which needs every member, has not been created,
    /// - the data has no other replica, or
    /// - another member's lost disk may also return, so that each member would wait for the other.
    pub(super) fn would_deadlock(&self, member: &MemberView<'_>) -> bool {
        let may_return = |other: &MemberView| {
            let loss = self.lost_volume(other).filter(|loss| loss.may_return);
            other.id != member.id && other.listed && loss.is_some()
        };
        if self.is_unreplicated()
            || (self.ring.is_none() && !self.has_had_ring())
            || (self.recovery_in_progress(member).is_none() && self.members.iter().any(may_return))
        {
            return true;
        }
        let factor = u32::try_from(self.cluster.spec.replication.factor).unwrap_or(1);
        // The number of recovery sources, as in `core/src/recovery.rs`: any set of this size intersects
        // every write quorum.
        let sources = (factor + 1)
            .saturating_sub(self.cluster.write_quorum)
            .min(factor - 1);
        let is_source = |id: &str| id != member.id && self.is_intact(id);
        let mut others = self
            .members
            .iter()
            .filter(|other| other.id != member.id && other.in_ring && !other.is_intact());
        let stuck =
            |ring, other: &MemberView| ring::partitions_that_need(ring, &other.id, sources, is_source) > 0;
        self.ring
            .is_some_and(|ring| others.any(|other| stuck(ring, other)))
    }

    /// Returns true if the member's PVC has been deleted and only its pod still protects the volume.
    /// Kubernetes deletes the volume as soon as the pod terminates.
    pub(super) fn has_deleted_pvc(&self, member: &MemberView<'_>) -> bool {
        self.cluster.deleted_pvc_members.contains(&member.id)
    }

    /// Returns a message that lists the PVCs of all [`has_deleted_pvc`](Self::has_deleted_pvc) members and
    /// explains the next action, or `None` if there are none.
    pub(super) fn deleted_pvcs_message(&self) -> Option<String> {
        let pvcs: Vec<String> = self
            .cluster
            .deleted_pvc_members
            .iter()
            .map(|id| names::pvc(id))
            .collect();
        if pvcs.is_empty() {
            return None;
        }
        let stop = if self.cluster.spec.stopped {
            ". spec.stopped waits until the volumes are replaced"
        } else {
            ""
        };
        let next = match self.manual_procedure() {
            None => "The operator restarts these pods one at a time. Each member gets a new volume and \
                 recovers its data before the next restart"
                .to_owned(),
            Some(reason) => reason,
        };
        Some(format!(
            "PVCs were deleted while their pods are running: {}. Kubernetes deletes each volume and its \
             data as soon as the pod terminates, so do not delete or drain several of these pods at once. \
             {next}{stop}",
            format_list(pvcs.iter().map(String::as_str))
        ))
    }

    /// Explains why the operator does not replace the volumes of members with deleted PVCs, and gives the
    /// manual procedure. Returns `None` if the operator replaces them, or if there are none.
    pub(super) fn manual_procedure(&self) -> Option<String> {
        let first = self.cluster.deleted_pvc_members.first()?;
        if self.is_unreplicated() {
            return Some(format!(
                "replication.factor is 1, so this data has no other replica. Move the data off one pod \
                 at a time: kubectl -n {} annotate pod {first} {}=true",
                self.cluster.namespace,
                names::EVACUATE
            ));
        }
        let manual_steps = format!(
            "delete the pods one at a time, and wait for each member to recover its data: kubectl -n {} \
             delete pod {first}",
            self.cluster.namespace
        );
        if self.cluster.spec.paused {
            return Some(format!(
                "spec.paused is true, so the operator does not replace the volumes. Set it to false, or \
                 {manual_steps}"
            ));
        }
        let keeps = self.cluster.spec.storage.when_lost == WhenLost::Keep;
        keeps.then(|| format!("storage.whenLost is Keep, so you must replace the volumes: {manual_steps}"))
    }
}

/// Formats a member's label and status message, as in `demo-a-0 (zone a): its pod is not ready yet`.
fn describe_member(member: &MemberView<'_>) -> String {
    format!("{}: {}", member.label(), member.message)
}
