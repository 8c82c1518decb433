//! The state machine of a command that restores, replaces or cancels. It derives each step from the reports of all
//! members, so after any failure the caller requests new reports and continues.

use super::{
    BackupSummary, MemberFacts, Restore, RestoreAttempt, RestoreCommand,
    RestorePhase::{self, Cancelled, Cancelling, Committing, Loading, Merging, Restored},
    RestoreReport, RestoreVersion,
};
use crate::mutant;

/// The request of a command.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum RestoreGoal {
    /// Begin or resume the restore of `backup`. With `replaces`, abandon any other uncommitted restore.
    Restore {
        backup: BackupSummary,
        replaces: bool,
    },
    Cancel,
}

impl RestoreGoal {
    /// Returns true if the goal is to restore the backup of `restore`.
    pub fn matches(&self, restore: &Restore) -> bool {
        matches!(self, Self::Restore { backup, .. } if backup.id == restore.backup.id)
    }
}

/// The next action of a command.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum DriverStep {
    /// Send the command to all members.
    Send(RestoreCommand),
    /// Send each member the slices that it needs. A cancellation, which has no backup, declares them missing.
    Load(Restore),
    /// Request new reports after a pause, because the members are merging.
    AwaitMerge,
    /// Request the ring and new reports after a pause, because the ring is changing.
    AwaitRing,
    Done(RestoreOutcome),
}

/// The result of a command. Afterwards no restore is in progress.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum RestoreOutcome {
    /// The backup is restored, except for its missing files.
    Restored(Restore),
    /// Like `Restored`, but by an earlier command. Clients may have changed the data since.
    AlreadyRestored(Restore),
    /// The restore to cancel or replace was already committed, so the command has completed it.
    AlreadyCommitted(Restore),
    Cancelled(Restore),
    NothingToCancel,
}

/// The reason why a command stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum RestoreRefusal {
    #[error("a newer command has resumed, replaced or cancelled the restore")]
    Superseded,
    #[error("another backup is being restored here")]
    OtherRestore,
    #[error("the restore of another backup is already committed, and a member needs that backup again")]
    OtherBackupNeeded,
    #[error("a restore was cancelled, but not on all members: run `dynamoctl backup cancel-restore` again")]
    PartlyCancelled,
    #[error("a member is recovering lost data")]
    Recovering,
    #[error("the cluster already holds data")]
    HasData,
    #[error(
        "the cluster is linked to other regions, where a restore would resurrect deleted keys; restore into \
         a new cluster before linking it, or use `dynamoctl backup restore --only BUCKET`"
    )]
    Linked,
}

impl MemberFacts {
    /// Checks that a new restore may begin on the member.
    pub fn check_empty(&self) -> Result<(), RestoreRefusal> {
        if self.has_data {
            Err(RestoreRefusal::HasData)
        } else if self.is_recovering {
            Err(RestoreRefusal::Recovering)
        } else if self.is_linked {
            Err(RestoreRefusal::Linked)
        } else {
            Ok(())
        }
    }
}

/// Drives one attempt to reach a [`RestoreGoal`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RestoreDriver {
    goal: RestoreGoal,
    /// The number is 0 until the first reports have arrived.
    attempt: RestoreAttempt,
    /// The state that all members are to store. `None` until all members are fenced.
    proposal: Option<Restore>,
}

impl RestoreDriver {
    /// Creates the driver of a command. `random` must differ between commands.
    pub fn new(goal: RestoreGoal, random: u64) -> Self {
        let command = random % RestoreAttempt::LEGACY_COMMAND;
        Self {
            goal,
            attempt: RestoreAttempt { number: 0, command },
            proposal: None,
        }
    }

    /// Returns the next step. `reports` must be from all members that have not been declared dead, and `ring` is
    /// the hash of the ring by which the caller assigns records to members.
    pub fn next(&mut self, reports: &[RestoreReport], ring: u64) -> Result<DriverStep, RestoreRefusal> {
        let promises = || reports.iter().map(|report| report.record.promised);
        if self.attempt.number == 0 {
            self.attempt.number = promises().max().unwrap_or_default().number.saturating_add(1);
        }
        if promises().any(|promised| promised > self.attempt) {
            return Err(RestoreRefusal::Superseded);
        }
        if let Some(proposal) = self.proposal.clone() {
            return self.advance(proposal, reports, ring);
        }
        let newest = Restore::newest(reports.iter().filter_map(|report| report.record.restore.as_ref()));
        let is_in_progress = reports.iter().any(|report| report.record.is_in_progress());
        let first = match (newest, &self.goal) {
            (Some(newest), _) if is_in_progress => self.take_over(newest, reports, ring)?,
            (_, RestoreGoal::Cancel) => return Ok(DriverStep::Done(RestoreOutcome::NothingToCancel)),
            (Some(newest), goal)
                if newest.phase() == Restored
                    && goal.matches(&newest)
                    && reports.iter().any(|report| report.facts.has_data) =>
            {
                return Ok(DriverStep::Done(RestoreOutcome::AlreadyRestored(newest)));
            }
            (_, RestoreGoal::Restore { backup, .. }) => {
                check_empty(reports)?;
                self.new_load(backup, Loading, ring)
            }
        };
        let is_fenced = promises().all(|promised| promised == self.attempt);
        mutant!("RestoreSkipsFence", let is_fenced = true);
        if !is_fenced {
            return Ok(DriverStep::Send(RestoreCommand {
                attempt: self.attempt,
                ..RestoreCommand::default()
            }));
        }
        Ok(self.propose(first, reports))
    }

    /// Returns the first proposal of an attempt that finds an unfinished restore.
    fn take_over(
        &self,
        mut current: Restore,
        reports: &[RestoreReport],
        ring: u64,
    ) -> Result<Restore, RestoreRefusal> {
        let (phase, is_same) = (current.phase(), self.goal.matches(&current));
        let is_committed = phase.is_committed();
        mutant!("CommittedRestoreCancelled", let is_committed = false);
        let RestoreGoal::Restore { backup, replaces } = &self.goal else {
            if !is_committed && phase != Cancelled {
                current.set_phase(Cancelling);
            }
            return Ok(current);
        };
        match phase {
            Cancelled => check_empty(reports).map(|()| self.new_load(backup, Loading, ring)),
            Cancelling if *replaces => Ok(self.new_load(backup, Loading, ring)),
            Cancelling => Err(RestoreRefusal::PartlyCancelled),
            _ if is_same && current.backup.slices != backup.slices => Ok(self.new_load(backup, phase, ring)),
            // The backup may have been copied to another address.
            _ if is_same => Ok(Restore {
                backup: backup.clone(),
                ..current
            }),
            _ if !replaces => Err(RestoreRefusal::OtherRestore),
            _ if is_committed => Ok(current),
            _ => Ok(self.new_load(backup, Loading, ring)),
        }
    }

    fn advance(
        &mut self,
        mut restore: Restore,
        reports: &[RestoreReport],
        ring: u64,
    ) -> Result<DriverStep, RestoreRefusal> {
        let any = |predicate: &dyn Fn(&RestoreReport) -> bool| reports.iter().any(predicate);
        if any(&|report| report.record.version() != restore.version) {
            return self.repeat(restore, reports);
        }
        let needs_slices = any(&|report| !report.needed.is_empty());
        mutant!(
            "EmptiedCannotRejoin",
            if any(&|report| report.facts.is_recovering) {
                return Err(RestoreRefusal::Recovering);
            }
        );
        let next_phase = match restore.phase() {
            Restored if self.goal.matches(&restore) => {
                return Ok(DriverStep::Done(RestoreOutcome::Restored(restore)));
            }
            Restored => return Ok(DriverStep::Done(RestoreOutcome::AlreadyCommitted(restore))),
            Cancelled => return Ok(DriverStep::Done(RestoreOutcome::Cancelled(restore))),
            Cancelling => {
                mutant!("RestoreCannotEnd", return Ok(DriverStep::AwaitMerge));
                Cancelled
            }
            Committing => Merging,
            Merging if any(&|report| report.unmerged > 0) => return Ok(DriverStep::AwaitMerge),
            // A transition that starts after these reports transfers only merged data.
            _ if any(&|report| report.facts.ring != Some(ring)) => return Ok(DriverStep::AwaitRing),
            phase if restore.ring != ring => {
                (restore.ring, restore.load) = (ring, self.next_version());
                phase
            }
            _ if needs_slices && (self.goal.matches(&restore) || self.goal == RestoreGoal::Cancel) => {
                return Ok(DriverStep::Load(restore));
            }
            _ if needs_slices => return Err(RestoreRefusal::OtherBackupNeeded),
            Loading => Committing,
            Merging => Restored,
        };
        restore.set_phase(next_phase);
        if next_phase.is_committed() {
            restore
                .missing
                .extend(reports.iter().flat_map(|report| report.missing.clone()));
            restore.missing.sort();
            restore.missing.dedup_by(|a, b| a.file == b.file);
            mutant!("MissingFilesForgotten", restore.missing.clear());
        }
        Ok(self.propose(restore, reports))
    }

    /// Returns the step for a proposal that some members have missed or rejected.
    fn repeat(
        &mut self,
        mut restore: Restore,
        reports: &[RestoreReport],
    ) -> Result<DriverStep, RestoreRefusal> {
        let command = self.command(&restore, reports);
        match restore.phase() {
            Loading if !command.follows => check_empty(reports)?,
            Restored if !command.follows && !reports.iter().all(RestoreReport::is_merged) => {
                restore.set_phase(Merging);
                return Ok(self.propose(restore, reports));
            }
            _ => {}
        }
        Ok(DriverStep::Send(command))
    }

    fn new_load(&self, backup: &BackupSummary, phase: RestorePhase, ring: u64) -> Restore {
        Restore {
            phase: phase.into(),
            backup: backup.clone(),
            load: self.next_version(),
            ring,
            ..Restore::default()
        }
    }

    fn next_version(&self) -> RestoreVersion {
        RestoreVersion {
            attempt: self.attempt,
            revision: self.proposal.as_ref().map_or(0, |last| last.version.revision + 1),
        }
    }

    fn propose(&mut self, mut restore: Restore, reports: &[RestoreReport]) -> DriverStep {
        restore.version = self.next_version();
        let command = self.command(&restore, reports);
        self.proposal = Some(restore);
        DriverStep::Send(command)
    }

    fn command(&self, restore: &Restore, reports: &[RestoreReport]) -> RestoreCommand {
        let leads = |report: &RestoreReport| match restore.phase() {
            Restored => report.record.phase() == Some(Restored),
            _ => report.record.is_in_progress(),
        };
        RestoreCommand {
            attempt: self.attempt,
            proposal: Some(restore.clone()),
            follows: reports.iter().any(leads),
        }
    }
}

fn check_empty(reports: &[RestoreReport]) -> Result<(), RestoreRefusal> {
    reports.iter().try_for_each(|report| report.facts.check_empty())
}
