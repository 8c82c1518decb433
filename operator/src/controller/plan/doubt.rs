//! What the members themselves say that they cannot get over: above all stores that wait for each other, since each of them may
//! lack the last copy of a write.

use super::{MemberView, Planner, Stance, Step, proposers};
use crate::{
    controller::{
        change::named,
        members::{MemberState, told},
    },
    crd::{WhenSeveralLost, conditions::shortened},
};

impl Planner<'_> {
    /// What only a person can fix, whether the operator may act or not.
    pub(super) fn urgent(&self) -> Option<(&'static str, String)> {
        let claims = || {
            self.left_to_people()?;
            Some(("ClaimsTerminating", self.claims_terminating()?))
        };
        let (reason, message) = self.told().or_else(claims)?;
        Some((reason, shortened(message, 1000)))
    }

    /// What the members say, if they name a command.
    fn told(&self) -> Option<(&'static str, String)> {
        let word = told(self.members).filter(|word| !word.command.is_empty())?;
        if self.cluster.stops || (word.stuck > 0 && self.continues()) {
            return None;
        }
        let reason = if word.stuck > 0 {
            "DataInDoubt"
        } else {
            "MembersNeedHelp"
        };
        let sentence = word.sentence.trim_end_matches('.');
        let command = if sentence.contains(&word.command) {
            String::new()
        } else {
            format!(". Type: {}", word.command)
        };
        // What the others lack may be on the disk of one that is away. Once the loss is accepted, that disk is given up.
        let away = self.members.iter();
        let away = away.filter(|member| member.in_ring && member.report.is_none());
        let away: Vec<String> = away.map(MemberView::label).collect();
        let first = if word.stuck == 0 || away.is_empty() {
            String::new()
        } else {
            let away = named(away.iter().map(String::as_str));
            format!(". First bring back {away}: what the others lack may be there")
        };
        // The members do not know what people call their cluster.
        let (namespace, name) = (&self.cluster.namespace, &self.cluster.name);
        let from_anywhere = format!("dynamoctl --cluster {namespace}/{name} ");
        let message = format!("{sentence}{first}{command}").replace("dynamoctl ", &from_anywhere);
        Some((reason, message))
    }

    /// The user puts availability first, and lets the operator act.
    fn continues(&self) -> bool {
        let spec = &self.cluster.spec;
        spec.storage.when_several_lost == WhenSeveralLost::Continue && !spec.paused
    }

    /// Goes on without what may be lost, once nobody can bring it any more: everybody is there with what it has, and has got
    /// all that others can give.
    pub(super) fn accept_loss(&self) -> Option<(Step, Stance)> {
        let word = told(self.members).filter(|word| word.stuck > 0 && self.continues())?;
        let listed = || self.members.iter().filter(|member| member.in_ring);
        let here = |member: &MemberView| {
            matches!(member.state, MemberState::Valid | MemberState::Recovering) && member.report.is_some()
        };
        let mut words = listed().filter_map(|member| member.report?.availability.as_ref());
        if !listed().all(here) || !words.all(|word| word.degraded <= word.stuck) {
            return None;
        }
        let step = Step::AcceptLoss {
            nodes: proposers(self.members),
            why: word.sentence.clone(),
        };
        let message = shortened(word.sentence.clone(), 900);
        Some((step, Stance::Progressing("AcceptingLoss", message)))
    }
}
