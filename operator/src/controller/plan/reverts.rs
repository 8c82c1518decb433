//! Restarts outdated members that are faulty, ahead of all others, so that reverting a bad setting always heals.

use dynamo_core::mutant;

use super::{
    Planner, ReconcileState, Step,
    restarts::{Outdated, restart_step},
};
use crate::controller::{
    disruption::{self, Obstacle},
    model::members::MemberView,
};

/// The time without progress after which faults that do not point to a single member count as lasting.
const AMBIGUOUS_WAIT_S: i64 = 30;

impl Planner<'_> {
    /// Plans the restart of a running member that is outdated and faulty. Waits neither for hints nor for a ring
    /// change, because both may be waiting for that member.
    pub(super) fn restart_faulty(&self) -> Option<(Step, ReconcileState)> {
        mutant!("RevertWaitsForFaultyMember", return None);
        let serving = self.members.iter().filter(|member| self.may_serve(member));
        let obstacles = disruption::obstacles(serving, self.observed.at);
        let (member, obstacle) = self
            .faulty_ring_member(&obstacles)
            .or_else(|| self.faulty_new_member())?;
        restart_step(member, &format!("it goes first, because {obstacle}"))
    }

    /// Returns the serving member that `step` restarts because it is faulty.
    pub(super) fn exempt_member(&self, step: &Step) -> Option<String> {
        let Step::Restart { pod, .. } = step else {
            return None;
        };
        let is_serving = |member: &MemberView| member.id == pod.name && self.may_serve(member);
        let is_faulty = self.restart_faulty().is_some_and(|(faulty, _)| faulty == *step);
        (is_faulty && self.members.iter().any(is_serving)).then(|| pod.name.clone())
    }

    fn can_restart(&self, member: &MemberView<'_>) -> bool {
        let is_outdated = matches!(
            self.pending_update(member),
            Some(Outdated::Template | Outdated::Resources(_))
        );
        let is_running = member.pod.is_some_and(|pod| pod.k8s_node.is_some() && !pod.gated);
        is_outdated && is_running && !member.is_evacuating() && !self.is_stranded(member)
    }

    fn faulty_ring_member<'a>(
        &'a self,
        obstacles: &[Obstacle<'a>],
    ) -> Option<(&'a MemberView<'a>, Obstacle<'a>)> {
        let faults: Vec<Obstacle> = obstacles
            .iter()
            .copied()
            .filter(|obstacle| obstacle.is_fault())
            .collect();
        let mut suspects = disruption::suspects(self.members, &faults);
        suspects.retain(|member| self.can_restart(member));
        let has_waited = self.waited_s() >= AMBIGUOUS_WAIT_S;
        suspects.iter().find_map(|member| {
            let mut own = faults.iter().copied().filter(|fault| fault.involves(member));
            if disruption::can_stop(obstacles, &[member]) {
                // Either end of a single broken link may be at fault.
                let is_culprit =
                    |other: &MemberView| other.id != member.id && disruption::can_stop(obstacles, &[other]);
                let is_ambiguous = self.members.iter().any(is_culprit);
                return own
                    .next()
                    .filter(|_| has_waited || !is_ambiguous)
                    .map(|fault| (*member, fault));
            }
            // Several members are faulty, as if the setting had reached them all. Continue only while the updated
            // members are sound, and only with a fault that no updated member can have caused.
            let is_up = |other: &MemberView| !self.may_serve(other) || other.has_ready_pod();
            let is_harmless = !member.has_ready_pod() || self.members.iter().all(is_up);
            let among_outdated = |fault: &Obstacle| match fault {
                Obstacle::BrokenLink(from, to) => self.can_restart(from) && self.can_restart(to),
                _ => true,
            };
            let may_continue = has_waited && is_harmless && disruption::can_stop(&faults, &suspects);
            own.find(among_outdated)
                .filter(|_| may_continue)
                .map(|fault| (*member, fault))
        })
    }

    /// Returns true for the members of the serving ring, or for all if no member has reported a ring.
    fn may_serve(&self, member: &MemberView<'_>) -> bool {
        member.in_ring || (self.ring.is_none() && member.listed)
    }

    /// Finds a member that is not in the serving ring, and so can stop at any time.
    fn faulty_new_member(&self) -> Option<(&MemberView<'_>, Obstacle<'_>)> {
        self.ring?;
        let is_new = |member: &&MemberView| member.wanted && !member.in_ring && self.can_restart(member);
        let new: Vec<&MemberView> = self.members.iter().filter(is_new).collect();
        let obstacles = disruption::obstacles(self.members, self.observed.at);
        // A member without a ring reports no faults, so it is suspect once the change has stopped progressing.
        let has_waited = self.waited_s() >= AMBIGUOUS_WAIT_S;
        new.into_iter().find_map(|member| {
            let mut own = obstacles
                .iter()
                .copied()
                .filter(|obstacle| obstacle.involves(member));
            let is_lasting = |obstacle: &Obstacle| obstacle.is_fault() || !member.listed;
            Some((member, own.find(is_lasting).filter(|_| has_waited)?))
        })
    }
}
