//! Holds back changes while members run below the oldest supported format generation. A current node does not
//! start next to such members, so a rolling restart would only take members out of service.
//!
//! A stalled cluster keeps its pod templates and configuration, so an evicted pod returns unchanged.

use super::{Planner, ReconcileState};
use crate::controller::{
    message::{NODES_TOO_OLD, format_list},
    model::{
        cluster::RestoreState,
        members::{MemberView, too_old_message},
    },
    ring_change::NextRing,
};

impl Planner<'_> {
    /// Returns a `Stalled` state if a member is too old and the spec requires a restart, a new ring or a
    /// restore. Otherwise the operator keeps maintaining the cluster, and replaces its lost volumes.
    pub(super) fn too_old_for_change(&self) -> Option<ReconcileState> {
        let upgrade = too_old_message(self.cluster, self.members)?;
        let deleted_pvcs = &self.cluster.deleted_pvc_members;
        // Compares the pods instead of their StatefulSets, and only those of members that have a ring. A
        // revert can thus undo a rollout whose first new pod does not start.
        let is_outdated =
            |member: &MemberView| member.ring().is_some() && self.difference_from_spec(member).is_some();
        // A stop waits until deleted PVCs are replaced, which can require an evacuation.
        let starts_transition =
            *self.change != NextRing::None && self.cluster.rings.change.is_none() && deleted_pvcs.is_empty();
        let operation = if self.members.iter().any(is_outdated) {
            "update the pods"
        } else if starts_transition {
            "change the ring"
        } else if self.cluster.restore == Some(RestoreState::Pending) {
            "restore a backup"
        } else {
            return None;
        };
        let mut message = format!("cannot {operation}, so the operator makes no changes: {upgrade}");
        if !deleted_pvcs.is_empty() {
            message = format!(
                "{message}. Before a stop, revert the change, so that the operator replaces the deleted PVCs \
                 of {}",
                format_list(deleted_pvcs.iter().map(String::as_str))
            );
        }
        Some(ReconcileState::Stalled(NODES_TOO_OLD, message))
    }
}
