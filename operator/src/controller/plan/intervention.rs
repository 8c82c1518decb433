//! Handles problems that the members report as needing manual intervention.
//!
//! The main case is a recovery deadlock: several suspect stores wait for each other, because an acknowledged
//! write may be missing from all of them.

use dynamo_core::mutant;

use super::{Planner, ReconcileState, Step, proposers};
use crate::{
    controller::{
        message::format_list,
        model::members::{MemberState, MemberView, worst_availability},
    },
    crd::{WhenSeveralLost, conditions::truncate},
};

impl Planner<'_> {
    /// Returns the reason and message of a problem that needs manual intervention, even if the cluster is
    /// paused.
    pub(super) fn urgent_problem(&self) -> Option<(&'static str, String)> {
        let pvcs = || {
            self.manual_procedure()?;
            Some(("ClaimsTerminating", self.deleted_pvcs_message()?))
        };
        let (reason, message) = self.reported_problem().or_else(pvcs)?;
        Some((reason, truncate(message, 1000)))
    }

    /// Returns the problem in the members' availability report, if the report includes a command for an
    /// administrator to run.
    fn reported_problem(&self) -> Option<(&'static str, String)> {
        mutant!("StalledRecoveryNotInStatus", return None);
        let availability = worst_availability(self.members).filter(|worst| !worst.command.is_empty())?;
        if self.cluster.should_stop || (availability.stuck > 0 && self.may_accept_loss()) {
            return None;
        }
        let reason = if availability.stuck > 0 {
            "DataInDoubt"
        } else {
            "MembersNeedHelp"
        };
        let sentence = availability.sentence.trim_end_matches('.');
        let command = if sentence.contains(&availability.command) {
            String::new()
        } else {
            format!(". Run: {}", availability.command)
        };
        // The missing writes may be on the disk of an unreachable member. Accepting the loss abandons that
        // disk's data.
        let unreachable = self.members.iter();
        let unreachable = unreachable.filter(|member| member.in_ring && member.report.is_none());
        let unreachable: Vec<String> = unreachable.map(MemberView::label).collect();
        let advice = if availability.stuck == 0 || unreachable.is_empty() {
            String::new()
        } else {
            let unreachable = format_list(unreachable.iter().map(String::as_str));
            format!(". First bring back {unreachable}, which may have the missing data")
        };
        // The nodes do not know the DynamoCluster's namespace and name, so add them to the commands.
        let (namespace, name) = (&self.cluster.namespace, &self.cluster.name);
        let qualified_command = format!("dynamoctl --cluster {namespace}/{name} ");
        let message = format!("{sentence}{advice}{command}").replace("dynamoctl ", &qualified_command);
        Some((reason, message))
    }

    /// Returns true if the operator may accept data loss in favor of availability: `storage.whenSeveralLost`
    /// is `Continue`, and the cluster is not paused.
    fn may_accept_loss(&self) -> bool {
        let spec = &self.cluster.spec;
        spec.storage.when_several_lost == WhenSeveralLost::Continue && !spec.paused
    }

    /// Plans to end a recovery deadlock by accepting possible data loss, if `storage.whenSeveralLost` is
    /// `Continue` and no member can supply the missing writes: every member of the ring is responsive, and
    /// has recovered all that its peers can provide. Returns `None` otherwise.
    pub(super) fn accept_loss(&self) -> Option<(Step, ReconcileState)> {
        let availability = worst_availability(self.members)
            .filter(|availability| availability.stuck > 0 && self.may_accept_loss())?;
        let listed = || self.members.iter().filter(|member| member.in_ring);
        let is_responsive = |member: &MemberView| {
            matches!(member.state, MemberState::Valid | MemberState::Recovering) && member.report.is_some()
        };
        let mut reports = listed().filter_map(|member| member.report?.availability.as_ref());
        if !listed().all(is_responsive)
            || !reports.all(|availability| availability.degraded <= availability.stuck)
        {
            return None;
        }
        let step = Step::AcceptLoss {
            nodes: proposers(self.members),
            reason: availability.sentence.clone(),
        };
        let message = truncate(availability.sentence.clone(), 900);
        Some((step, ReconcileState::Progressing("AcceptingLoss", message)))
    }
}
