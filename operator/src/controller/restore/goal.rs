//! Derives the next action of a pending restore from the spec and the members' reports. No I/O.

use dynamo_core::mutant;
use dynamo_proto::admin::{RestoreStatus, restore_status::Phase};

use super::result::is_backup;

/// The state of the restore on all responding members together.
#[derive(Debug)]
pub(super) enum Progress {
    /// No restore was started, or the last restore was cancelled.
    Idle,
    /// A member is loading, committing, merging or cancelling.
    Unfinished,
    Restored(RestoreStatus),
}

impl Progress {
    /// Combines the members' reports. A member without a report does not contradict the others, because it may
    /// have lost its disk since the restore.
    pub(super) fn of(reports: impl Iterator<Item = RestoreStatus>) -> Self {
        let reports: Vec<_> = reports
            .filter(|report| report.phase() != Phase::Cancelled)
            .collect();
        if reports.iter().any(|report| report.phase() != Phase::Restored) {
            return Self::Unfinished;
        }
        let detail = |report: &RestoreStatus| (report.missing_files, report.records, report.backup.len());
        reports
            .into_iter()
            .max_by_key(detail)
            .map_or(Self::Idle, Self::Restored)
    }
}

/// The responses of the ring's members.
pub(super) struct Members {
    pub(super) progress: Progress,
    /// The reason that a member's state is unknown, or `None` if all members have responded.
    pub(super) unknown: Option<String>,
}

impl Members {
    /// Returns the reason that no Job can start yet. Only the start of a restore needs a cluster that
    /// `is_ready`, because members are unready during a restore.
    pub(super) fn start_delay(&self, is_ready: bool) -> Option<&str> {
        let can_start = is_ready || matches!(self.progress, Progress::Unfinished);
        let unready = (!can_start).then_some("not all members are serving");
        self.unknown.as_deref().or(unready)
    }
}

pub(super) enum Goal<'a> {
    /// Run the Job that restores the backup, or that cancels the restore if `spec.restore` was removed.
    RunJob,
    /// Record the finished restore, and admit clients.
    Record(&'a RestoreStatus),
    /// Admit clients without a restore.
    Abandon,
    /// Wait, for the given reason, until the members on adopted volumes report their backup.
    Verify(&'a str),
    /// Keep clients out, because the volumes have the described contents instead of the backup.
    Refuse(String),
}

impl<'a> Goal<'a> {
    /// Returns the goal for `from`, the value of `spec.restore.from`. The operator never restores into
    /// volumes that it has adopted from an earlier cluster.
    pub(super) fn of(from: Option<&str>, members: &'a Members, is_adopted: bool, has_ring: bool) -> Self {
        mutant!("RestoreNotCancelled", let has_ring = false);
        match (&members.progress, from, members.unknown.as_deref()) {
            // Adopted volumes need no Job, so a member that is down does not keep clients out.
            (Progress::Restored(report), _, unknown) if unknown.is_none() || is_adopted => {
                // The name can be missing if the `dynamoctl` of an earlier release started the restore.
                let is_unnamed = report.backup.is_empty();
                if from.is_none_or(|from| is_backup(report, from)) || (is_unnamed && !is_adopted) {
                    Self::Record(report)
                } else if is_unnamed {
                    Self::Refuse("an unknown backup".into())
                } else {
                    Self::Refuse(format!("the backup {}", report.backup))
                }
            }
            (_, Some(_), Some(cause)) if is_adopted => Self::Verify(cause),
            (_, Some(_), None) if is_adopted => {
                Self::Refuse("an earlier cluster whose members report no finished restore".into())
            }
            (Progress::Idle, None, None) => Self::Abandon,
            // Without a ring, no member can have started the restore.
            (_, None, _) if !has_ring => Self::Abandon,
            _ => Self::RunJob,
        }
    }
}
