//! The parts of `status` that describe running backups and restores, and the cluster's most recent full restore.

use dynamo_proto::admin::{BackupProgress, RestoreStatus, StatusResponse, restore_status::Phase};
use serde_json::{Value, json};

use crate::{commands::backup::progress::describe, output::one_line};

/// Returns a line for each running backup or restore. Their commands report to all members that they reach.
pub(super) fn progress_lines<'a>(
    statuses: impl Iterator<Item = &'a StatusResponse>,
) -> impl Iterator<Item = String> {
    let reports = statuses.map(|status| &status.backup_progress);
    let reports = reports.max_by_key(|reports| reports.len()).into_iter().flatten();
    reports.map(|progress| one_line(&describe(progress)))
}

pub(super) fn progress_json(progress: &BackupProgress) -> Value {
    json!({
        "activity": progress.activity, "percent": progress.percent, "bytes": progress.bytes,
        "bytes_per_s": progress.bytes_per_s, "remaining_ms": progress.remaining_ms,
    })
}

fn phase_name(restore: &RestoreStatus) -> String {
    restore
        .phase()
        .as_str_name()
        .trim_start_matches("PHASE_")
        .to_lowercase()
}

pub(super) fn json(restore: &RestoreStatus) -> Value {
    let missing = restore.missing.iter();
    let missing =
        missing.map(|file| json!({ "file": file.file, "records": file.records, "why": file.reason }));
    json!({
        "phase": phase_name(restore), "backup": restore.backup, "records": restore.records,
        "missing": missing.collect::<Vec<_>>(),
        "missing_files": restore.missing_files, "missing_records": restore.missing_records,
    })
}

/// Returns a line about a restore that is unfinished or incomplete.
pub(super) fn note(restore: &RestoreStatus) -> Option<String> {
    let backup = if restore.backup.is_empty() {
        "BACKUP".to_owned()
    } else {
        one_line(&restore.backup)
    };
    let command = match restore.phase() {
        Phase::Restored if restore.missing_files > 0 => {
            let extent = match restore.missing_records {
                0 => "may have been restored incompletely".to_owned(),
                records => format!(
                    "was restored without {} of its files, which hold {records} records",
                    restore.missing_files
                ),
            };
            return Some(format!(
                "warning: {backup} {extent}; for the list and the remedy: dynamoctl backup restore {backup}"
            ));
        }
        Phase::Restored | Phase::Cancelled => return None,
        Phase::Cancelling => "cancel-restore".to_owned(),
        _ => format!("restore {backup}"),
    };
    Some(format!(
        "restore: {}; if its command has stopped: dynamoctl backup {command}",
        phase_name(restore)
    ))
}
