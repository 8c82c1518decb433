//! The steps of a ring transition: which step is due on this member, and which members it waits for.

use super::{LocalProgress, MemberId, Step, StepMark, Transition};
use crate::mutant;

impl Transition {
    /// Returns true once this member may start pulling its partitions of the next ring. From then on, every
    /// new write also goes to the new replicas.
    pub fn can_sync(&self) -> bool {
        mutant!("SyncsBeforeAllAreKnown", return self.next().is_some());
        self.next()
            .is_some_and(|next| self.have_all_marked(next.version(), Step::Known))
    }

    /// Returns the members that have not responded since this member lost its transition state. Empty if the
    /// state is complete.
    pub fn awaited_members(&self) -> Vec<&MemberId> {
        let Some(responders) = &self.responders else {
            return Vec::new();
        };
        let required_members = self.required_members().into_iter();
        required_members
            .filter(|member| **member != self.me && !responders.contains(*member))
            .collect()
    }

    /// Returns this member's confirmation (mark) of its next ring transition step, or `None` if no step is
    /// due. The caller persists the mark and then calls [`record_step_mark`](Self::record_step_mark).
    pub fn next_step_mark(&self, local: LocalProgress) -> Option<StepMark> {
        let next = self.next()?.version();
        let mark = |step| StepMark {
            ring: next,
            member: self.me.clone(),
            incarnation: self.incarnations[&self.me],
            step,
        };
        let is_marked = |step| self.next_rings.marks.contains(&mark(step));
        let is_due = |step| match step {
            Step::Known => local.oldest.is_none_or(|oldest| oldest >= next) && local.unmarked >= Some(next),
            Step::Synced => local.synced >= Some(next) && self.have_all_marked(next, Step::Known),
            Step::Reading => {
                self.have_all_marked(next, Step::Synced)
                    && self.have_all_marked(next, Step::Known)
                    && self.is_state_complete()
            }
        };
        let step = Step::ALL.into_iter().find(|step| !is_marked(*step))?;
        is_due(step).then(|| mark(step))
    }

    /// Records this member's confirmation of a ring transition step, which the caller has persisted.
    pub fn record_step_mark(&mut self, mark: StepMark) {
        self.next_rings.marks.insert(mark);
        self.advance();
    }

    /// Returns the earliest incomplete step of the ring transition and the members that have not confirmed
    /// it, or `None` if no ring is proposed.
    pub fn pending_step(&self) -> Option<(Step, Vec<&MemberId>)> {
        let next = self.next()?.version();
        Step::ALL.into_iter().find_map(|step| {
            let is_unmarked = |member: &&MemberId| !self.has_marked(member, next, step);
            let pending_members: Vec<_> = self.required_members().into_iter().filter(is_unmarked).collect();
            (!pending_members.is_empty()).then_some((step, pending_members))
        })
    }
}
