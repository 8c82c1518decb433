//! Retains the progress that backup and restore commands report, for the node's status.

use std::collections::BTreeMap;

use dynamo_proto::admin::{BackupProgress, ReportProgressRequest};
use parking_lot::Mutex;

/// The age at which a report is discarded, because its command has probably been killed.
const REPORT_AGE_MS_MAX: u64 = 15_000;
const COMMANDS_MAX: usize = 8;
const ACTIVITY_BYTES_MAX: usize = 64;

/// The last report of each command with its monotonic arrival time, by command ID.
#[derive(Default)]
pub(crate) struct ProgressReports(Mutex<BTreeMap<u64, (u64, BackupProgress)>>);

impl ProgressReports {
    pub(crate) fn on_report(&self, request: ReportProgressRequest, now_ms: u64) {
        let mut reports = self.0.lock();
        reports.retain(|id, (at_ms, _)| *id != request.command_id && now_ms < *at_ms + REPORT_AGE_MS_MAX);
        if let Some(progress) = request.progress
            && progress.activity.len() <= ACTIVITY_BYTES_MAX
            && reports.len() < COMMANDS_MAX
        {
            reports.insert(request.command_id, (now_ms, progress));
        }
    }

    /// Returns the progress of the commands that are still running.
    pub(crate) fn current(&self, now_ms: u64) -> Vec<BackupProgress> {
        let reports = self.0.lock();
        let recent = reports
            .values()
            .filter(|(at_ms, _)| now_ms < at_ms + REPORT_AGE_MS_MAX);
        recent.map(|(_, progress)| progress.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lasts_until_its_command_ends_or_stops_reporting() {
        let reports = ProgressReports::default();
        let report = |command_id, percent: Option<u32>, now_ms| {
            let progress = percent.map(|percent| BackupProgress {
                percent,
                ..BackupProgress::default()
            });
            reports.on_report(ReportProgressRequest { command_id, progress }, now_ms);
        };
        let percents = |now_ms| {
            reports
                .current(now_ms)
                .iter()
                .map(|progress| progress.percent)
                .collect::<Vec<_>>()
        };
        report(1, Some(10), 0);
        report(2, Some(50), 0);
        report(1, Some(20), 1000);
        assert_eq!(percents(1000), [20, 50]);
        assert_eq!(percents(REPORT_AGE_MS_MAX), [20]);
        report(1, None, REPORT_AGE_MS_MAX);
        assert!(percents(REPORT_AGE_MS_MAX).is_empty());
    }
}
