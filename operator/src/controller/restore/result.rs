//! Converts the members' report of a finished restore into `status.restored` and the `Restored` condition. No
//! I/O.

use dynamo_core::mutant;
use dynamo_proto::admin::RestoreStatus;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::{
    controller::{
        jobs::{outcome, pods::is_same_destination},
        message::format_list,
        restore_state::NOT_NEW,
    },
    crd::{
        backup::RestoredBackup,
        conditions::{ConditionStatus, ConditionUpdate, RESTORED, truncate, truncate_to_second},
    },
};

pub(super) const NO_EFFECT: &str = "spec.restore has no effect: it applies only to new clusters, and this \
    cluster already existed. To restore a single bucket, use dynamoctl backup restore --only";

/// Splits `DESTINATION/NUMBER-ID`. The number is `None` for `latest`, and an omitted ID is empty.
fn split(backup: &str) -> (&str, Option<i64>, &str) {
    let (destination, name) = backup.rsplit_once('/').unwrap_or_default();
    let (number, id) = name.split_once('-').unwrap_or((name, ""));
    (destination, number.parse().ok(), id)
}

/// Returns true if the reported backup is the one that `from`, a value of `spec.restore.from`, selects.
pub(super) fn is_backup(report: &RestoreStatus, from: &str) -> bool {
    mutant!("AnyBackupSatisfiesSpec", return true);
    let (destination, number, id) = split(&report.backup);
    let (wanted_destination, wanted_number, wanted_id) = split(from);
    let is_selected = match wanted_number {
        None => report.is_latest,
        Some(_) => number == wanted_number && (wanted_id.is_empty() || id == wanted_id),
    };
    is_selected && is_same_destination(wanted_destination, destination)
}

/// Returns true if the report has the record count and the missing files. Both are absent if the
/// `dynamoctl` of an earlier release started the restore.
pub(super) fn has_details(report: &RestoreStatus) -> bool {
    report.records > 0 || report.missing_files > 0
}

/// Returns `status.restored`, given its `previous` value and the members' report of a finished restore.
pub(super) fn update(
    previous: Option<RestoredBackup>,
    report: &RestoreStatus,
    from: Option<&str>,
    now: Timestamp,
) -> RestoredBackup {
    let is_unnamed = previous.is_none() && report.backup.is_empty();
    let mut backup = previous.unwrap_or_else(|| RestoredBackup {
        from: report.backup.clone(),
        time: Time(truncate_to_second(now)),
        number: split(&report.backup).1.unwrap_or_default(),
        records: i64::try_from(report.records).unwrap_or(i64::MAX),
        missing: String::new(),
    });
    if let Some(from) = from.filter(|from| is_unnamed || is_backup(report, from)) {
        backup.from = from.into();
    }
    if report.missing_files > 0 {
        let missing = format!(
            "{} of the backup's files, with {} records, could not be restored: {}",
            report.missing_files,
            report.missing_records,
            format_list(report.missing.iter().map(|missing| missing.file.as_str()))
        );
        backup.missing = truncate(missing, outcome::MESSAGE_BYTES_MAX);
    } else if has_details(report) {
        backup.missing.clear();
    }
    backup
}

/// Completes a result without [details](has_details) from the Job's log and the output of its last failure.
pub(super) fn add_job_output(backup: &mut RestoredBackup, log: &str, last_error: &str) {
    for line in log.lines().map(outcome::parse_json_output) {
        backup.number = line["number"].as_i64().unwrap_or(backup.number);
        backup.records = line["records"].as_i64().unwrap_or(backup.records);
    }
    if outcome::is_partial_restore(last_error) {
        backup.missing = outcome::failure_message(last_error, "");
    }
}

/// Returns the `Restored` condition of a finished restore. `backup` is `None` if an earlier release of the
/// operator has adopted restored volumes.
pub(super) fn condition(backup: Option<&RestoredBackup>, from: Option<&str>) -> ConditionUpdate {
    let restored = |reason, summary: &str| {
        let message = format!("{summary}. The restore will not be repeated");
        ConditionUpdate::new(RESTORED, ConditionStatus::True, reason, message)
    };
    let Some(backup) = backup else {
        return restored("Restored", "the volumes were restored for an earlier cluster");
    };
    let summary = format!(
        "the cluster was restored from backup {} of {}",
        backup.number, backup.from
    );
    let (reason, summary) = match (backup.missing.as_str(), backup.records) {
        ("", 0) => ("Restored", summary),
        ("", records) => ("Restored", format!("{summary}, which has {records} records")),
        (missing, _) => (
            "FilesMissing",
            format!("{summary}, but data is missing: {missing}"),
        ),
    };
    if from.is_some_and(|from| from != backup.from) {
        return not_restored(NOT_NEW, format!("{summary}. The current {NO_EFFECT}"));
    }
    restored(reason, &summary)
}

pub(super) fn not_restored(reason: &'static str, message: impl Into<String>) -> ConditionUpdate {
    ConditionUpdate::new(RESTORED, ConditionStatus::False, reason, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_matches_only_its_destination_number_and_id() {
        for (backup, is_latest, from, expected) in [
            ("s3://a/b/000042-7f", true, "s3://a/b/latest", true),
            ("s3://a/b/42-7f", false, "s3://a/b/latest", false),
            ("s3://a/b/000042-7f", true, "s3://a/b/42", true),
            ("s3://a/b/42-7f", false, "s3://a/b/42-7f", true),
            ("s3://a/b/42-7f", true, "s3://a/b/42-80", false),
            ("s3://a/b/42-7f", true, "s3://a/b/4", false),
            ("s3://a/b/42-7f", true, "s3://a/latest", false),
            ("/claims/a/b/42-7f", true, "claim://a/b/42", true),
            ("/claims/a/42-7f", true, "claim://a/42", true),
            ("/claims/backups/b/42-7f", true, "claim://other/b/42", false),
            ("/backups/b/42-7f", true, "claim://a/b/42", true),
            ("/backups/42-7f", true, "claim://a/42", true),
            ("/backups/b/42-7f", true, "claim://a/42", false),
            ("s3://backups/b/42-7f", true, "claim://a/b/42", false),
            ("", true, "s3://a/b/latest", false),
        ] {
            let report = RestoreStatus {
                backup: backup.into(),
                is_latest,
                ..RestoreStatus::default()
            };
            assert_eq!(is_backup(&report, from), expected, "{backup} for {from}");
        }
    }
}
