//! `backup restore` and `backup cancel-restore`: run a full restore into an empty cluster of any topology, and
//! report its result. `--only` is handled by `restore_bucket`.

use std::process::ExitCode;

use dynamo_backup::{
    repository::Selector,
    restore::{NoBackup, RestoreError, Restorer},
};
use dynamo_core::restore::{MissingFile, Restore, RestoreGoal, RestoreOutcome, RestoreRefusal};
use dynamo_proto::backup_error::{CONFLICTING_RESTORE, PARTIAL_RESTORE};
use serde_json::{Value, json};

use self::{in_place::Keys, source::BackupSource};
use super::{
    OpenBackup, can_prompt, cluster::Cluster, confirm, decrypt::load_identities, describe_missing,
    format_damage, interrupted, latest, parse_address, protection, restore_bucket, to_failure,
};
use crate::{
    cli::{
        Global,
        backup::{BackupCancelRestore, BackupRestore},
    },
    failure::Failure,
    output::Output,
    values,
};

mod in_place;

mod source;

pub(super) const ATTEMPTED: &str = "cannot restore the backup";
const CANCEL_ATTEMPTED: &str = "cannot cancel the restore";
const RESUME_HINT: &str = "run the same command again to resume";
const CANCEL_HINT: &str = "to cancel the restore: dynamoctl backup cancel-restore";

pub(super) async fn restore(
    global: &Global,
    options: &BackupRestore,
    output: Output,
) -> Result<ExitCode, Failure> {
    let identities = load_identities(&options.decryption, ATTEMPTED)?;
    warn_about_bucket_option(global, options, output);
    if let Some(bucket) = &options.only {
        let source = OpenBackup::open(global, &options.backup, options.credentials, output).await?;
        let source = source.unseal(identities, ATTEMPTED, output).await?;
        note_missing_members(&source, output);
        let mut hint = RESUME_HINT.to_owned();
        if parse_address(&options.backup).is_ok_and(|(_, selector)| selector == Selector::Latest) {
            // The next backup may contain the half-restored bucket.
            let number = source.name.number;
            hint = format!("to resume, run the command again with {number} in place of `latest`");
            output.note(&format!(
                "the latest backup is {number}; use that number if you have to repeat this restore"
            ));
        }
        let restored = tokio::select! {
            restored = restore_bucket::restore_bucket(global, options, bucket, &source, output) => restored,
            failure = interrupted(ATTEMPTED) => Err(failure.hint(hint)),
        };
        source.close().await;
        return restored;
    }
    let cluster = Cluster::discover(global).await?;
    cluster.check_reachable().await?;
    let restorer = Restorer {
        members: &cluster,
        layout: &cluster.layout(),
        retry_timeout: options.give_up_after,
        notify: &|note| output.note(note),
    };
    let (backup, is_latest) = source::open(global, restorer.unfinished().await, options, output).await?;
    let backup = backup.unseal(identities, ATTEMPTED, output).await?;
    note_missing_members(&backup, output);
    let target_id = values::show_cluster_id(&restorer.layout.cluster_id);
    latest::warn_if_own_backup_exists(&backup, &target_id, output).await;
    let source = BackupSource::new(global, &backup, restorer.layout.factor, output);
    let goal = RestoreGoal::Restore {
        backup: source.summary(is_latest),
        replaces: options.instead,
    };
    let restored = tokio::select! {
        restored = Box::pin(restore_cluster(&restorer, &goal, &source, output)) => restored,
        failure = interrupted(ATTEMPTED) => Err(failure.hint(format!("{RESUME_HINT}; {CANCEL_HINT}"))),
    };
    drop(source);
    backup.close().await;
    restored
}

/// Warns if `--bucket` suggests another scope than the restore has. It is no error, because scripts pass global
/// options to every command.
fn warn_about_bucket_option(global: &Global, options: &BackupRestore, output: Output) {
    if !global.is_bucket_on_command_line {
        return;
    }
    let bucket = &global.bucket;
    let effect = match options.into.as_ref().or(options.only.as_ref()) {
        None => format!("all buckets are restored; to restore one, pass --only {bucket}"),
        Some(into) if into != bucket => {
            format!("the keys are written to bucket {into:?}; --into selects another")
        }
        Some(_) => return,
    };
    output.note(&format!("warning: a restore ignores --bucket, so {effect}"));
}

fn note_missing_members(source: &OpenBackup, output: Output) {
    if let Some(missing) = describe_missing(&source.backup) {
        let prefix = if source.backup.is_complete() {
            ""
        } else {
            "warning: "
        };
        output.note(&format!("{prefix}backup {} {missing}", source.name.number));
    }
}

async fn restore_cluster(
    restorer: &Restorer<'_, Cluster<'_>>,
    goal: &RestoreGoal,
    source: &BackupSource<'_>,
    output: Output,
) -> Result<ExitCode, Failure> {
    let (name, manifest) = (&source.backup.name, &source.backup.backup);
    let (number, records) = (name.number, manifest.records());
    // A schedule can back up a new cluster before its restore, and that backup is then its `latest`.
    let live_records_max = manifest.live_records.map_or(records, |[_, max]| max);
    if live_records_max == 0 && manifest.cluster == values::show_cluster_id(&restorer.layout.cluster_id) {
        let cause =
            format!("backup {number} is an empty backup of this same cluster, so it restores nothing");
        return Err(Failure::new(ATTEMPTED, cause)
            .hint("select a backup by its number; `dynamoctl backup list` shows all"));
    }
    protection::confirm_open_cluster(manifest, restorer.members.has_tls, output).await?;
    let (object, run) = (
        format!("backup {number}"),
        Box::pin(restorer.run(goal, source, rand::random())),
    );
    let result = source
        .progress
        .report_during(restorer.members, &object, run)
        .await;
    source.progress.finish();
    let mut json = json!({ "number": number, "id": name.id, "records": records });
    let outcome = result.map(|result| result.outcome);
    let is_restored = matches!(
        outcome,
        Ok(RestoreOutcome::Restored(_) | RestoreOutcome::AlreadyRestored(_))
    );
    let has_changed_policy = is_restored
        && Box::pin(source.record_ttl_removals()).await.map_err(|failure| {
            failure.hint("the records are restored, but not all bucket policies; run the command again")
        })?;
    let (restore, text) = match outcome {
        Err(error) => return Err(explain(ATTEMPTED, &error, restorer.unfinished().await.as_ref())),
        Ok(RestoreOutcome::Restored(restore)) => {
            source.report_policies().await;
            json["expired"] = json!(source.expired.get());
            let expired = match source.expired.get() {
                0 => String::new(),
                count => format!("; {count} of them had expired"),
            };
            (
                restore,
                format!(
                    "restored backup {number}: {records} records, checksums verified on all members{expired}"
                ),
            )
        }
        // An automated caller may retry because it has missed the earlier result.
        Ok(RestoreOutcome::AlreadyRestored(restore)) => {
            if restore.missing.is_empty()
                && let Some(key) = Box::pin(in_place::find_changed_key(
                    restorer.members,
                    source.backup,
                    output,
                ))
                .await?
            {
                let cause = format!(
                    "backup {number} was restored here before, but keys such as {key} have been deleted or changed \
                     since; nothing was restored"
                );
                return Err(Failure::new(ATTEMPTED, cause).with_field("before", true).hint(
                    "a full restore needs a new cluster; `--only BUCKET --replace` resets the backup's keys in any cluster",
                ));
            }
            json["before"] = json!(true);
            let change = if has_changed_policy {
                "its bucket policies are now restored too"
            } else {
                "nothing was changed"
            };
            (
                restore,
                format!("backup {number} was restored here before; {change}"),
            )
        }
        Ok(outcome) => return Err(too_late(ATTEMPTED, &outcome)),
    };
    if restore.missing.is_empty() {
        return report_keys(source.backup, json, text, output).await;
    }
    json["missing"] = restore.missing.iter().map(missing_json).collect();
    output.print(&json, |_| String::new())?;
    let lines: Vec<_> = restore
        .missing
        .iter()
        .map(|file| format_damage(&file.reason, file.records))
        .collect();
    let failure = Failure::new(format!("cannot restore all of backup {number}"), lines.join("\n"));
    Err(failure.with_field(PARTIAL_RESTORE, true).hint(format!(
        "everything else was restored, and the cluster is serving. The records counted above are missing, or \
         have their values from an earlier backup. This command does not read those files again. Once they are \
         intact, restore into a new cluster, or add the absent keys of each bucket with: dynamoctl backup restore \
         {} --only BUCKET (--replace also resets the existing keys)",
        source.address()
    )))
}

/// Prints the result of a restore without missing files. `text` describes one that has restored keys. Fails if
/// all keys of the backup have expired.
async fn report_keys(
    source: &OpenBackup,
    mut json: Value,
    text: String,
    output: Output,
) -> Result<ExitCode, Failure> {
    let (number, keys) = (source.name.number, in_place::classify_keys(source).await?);
    json["empty"] = json!(keys != Keys::Live);
    output.print(&json, |_| match keys {
        Keys::Live => text,
        Keys::Absent => {
            format!("backup {number} is of a cluster without keys, so it restores only bucket policies")
        }
        Keys::Expired => String::new(),
    })?;
    if keys == Keys::Expired {
        let cause = format!("all keys of backup {number} have expired, so no key was restored");
        return Err(Failure::new(ATTEMPTED, cause).hint(
            "the cluster has the backup's bucket policies, and is serving; another full restore needs a new cluster",
        ));
    }
    Ok(ExitCode::SUCCESS)
}

fn missing_json(missing: &MissingFile) -> Value {
    json!({ "file": missing.file, "records": missing.records, "why": missing.reason })
}

pub(super) async fn cancel(
    global: &Global,
    options: &BackupCancelRestore,
    output: Output,
) -> Result<ExitCode, Failure> {
    let cluster = Cluster::discover(global).await?;
    cluster.check_reachable().await?;
    let restorer = Restorer {
        members: &cluster,
        layout: &cluster.layout(),
        retry_timeout: options.give_up_after,
        notify: &|note| output.note(note),
    };
    let print_no_restore = || {
        output.print(&json!({ "cancelled": false }), |_| {
            "no backup is being restored here; nothing was changed".to_owned()
        })
    };
    if !options.yes {
        let current = restorer.find_unfinished().await;
        let Some(current) = current.map_err(|error| explain(CANCEL_ATTEMPTED, &error, None))? else {
            print_no_restore()?;
            return Ok(ExitCode::SUCCESS);
        };
        if !confirm_cancellation(&restorer, current, output).await? {
            return Ok(ExitCode::FAILURE);
        }
    }
    let result = tokio::select! {
        result = Box::pin(restorer.run(&RestoreGoal::Cancel, &NoBackup, rand::random())) => result,
        failure = interrupted(CANCEL_ATTEMPTED) => return Err(failure.hint(RESUME_HINT)),
    };
    let result = result.map_err(|error| explain(CANCEL_ATTEMPTED, &error, None))?;
    let records = result.staged_records;
    match result.outcome {
        RestoreOutcome::NothingToCancel => print_no_restore()?,
        RestoreOutcome::Cancelled(restore) => {
            let json = json!({ "cancelled": true, "backup": restore.backup.name, "copies_removed": records });
            output.print(&json, |_| {
                let backup = describe(&restore);
                format!(
                    "the restore of {backup} is cancelled, and {records} restored records were removed, counting \
                     every replica"
                )
            })?;
        }
        outcome => return Err(too_late(CANCEL_ATTEMPTED, &outcome)),
    }
    Ok(ExitCode::SUCCESS)
}

/// Prompts for a confirmation to cancel `current`. Returns false if the user declines.
async fn confirm_cancellation(
    restorer: &Restorer<'_, Cluster<'_>>,
    current: Restore,
    output: Output,
) -> Result<bool, Failure> {
    let backup = describe(&current);
    output.note(&if current.phase().is_committed() {
        format!(
            "the restore of {backup} is already committed, and would end with the records that the members have; \
             to restore all records, run the restore command again instead"
        )
    } else {
        format!(
            "the data restored from {backup} would be removed from all members; data written by clients would be \
             kept"
        )
    });
    if !can_prompt() {
        let cause = "confirmation is required, but there is no terminal to prompt on";
        return Err(Failure::new(CANCEL_ATTEMPTED, cause).hint("pass --yes to cancel it"));
    }
    let is_confirmed = confirm().await?;
    if is_confirmed && restorer.unfinished().await != Some(current) {
        let cause = "the state of the restore changed before the confirmation; nothing was removed";
        return Err(Failure::new(CANCEL_ATTEMPTED, cause).hint("run the same command again"));
    }
    Ok(is_confirmed)
}

/// Describes the backup of a restore, for messages.
fn describe(restore: &Restore) -> String {
    match restore.backup.name.as_str() {
        "" => "another backup".to_owned(),
        name => format!("the backup {name}"),
    }
}

/// Returns the failure of a command that has completed the restore that it was to cancel or replace.
fn too_late(attempted: &str, outcome: &RestoreOutcome) -> Failure {
    let RestoreOutcome::AlreadyCommitted(restore) = outcome else {
        return Failure::new(attempted, format!("unexpected result: {outcome:?}"));
    };
    let result = if restore.missing.is_empty() {
        "is now complete"
    } else {
        "has ended with records possibly missing"
    };
    let cause = format!(
        "the restore of {} was already committed, and {result}",
        describe(restore)
    );
    Failure::new(attempted, cause)
        .hint("the cluster is serving reads; another full restore needs a new cluster")
}

/// Converts an error to a failure with a remedy. `unfinished` is the restore in progress, if any.
fn explain(attempted: &str, error: &RestoreError, unfinished: Option<&Restore>) -> Failure {
    let failure = Failure::new(attempted, error.to_string());
    let resume = match unfinished {
        Some(_) => format!("{RESUME_HINT}; {CANCEL_HINT}"),
        None => "run the same command again".to_owned(),
    };
    match (error, unfinished) {
        (RestoreError::Refused(RestoreRefusal::OtherRestore), Some(other)) => {
            Failure::new(attempted, format!("{} is being restored here", describe(other)))
                .with_field(CONFLICTING_RESTORE, true)
                .hint(format!(
                    "{}; {CANCEL_HINT}; to restore this backup instead: add --instead",
                    resume_other(other)
                ))
        }
        (RestoreError::Refused(RestoreRefusal::OtherBackupNeeded), Some(other)) => failure.hint(format!(
            "{}; if that backup is gone: dynamoctl backup cancel-restore",
            resume_other(other)
        )),
        (RestoreError::Refused(RestoreRefusal::HasData), _) => failure.hint(
            "a full restore needs a new cluster; `--only BUCKET` restores a single bucket into any cluster",
        ),
        (RestoreError::Refused(_), _) => {
            failure.hint("`dynamoctl status --all` shows the state of the cluster")
        }
        (RestoreError::OlderRelease(member), _) => Failure::older_release(format!("{attempted} (via {member})")),
        (RestoreError::Source(error), _) => to_failure(attempted, error).append_hint(resume),
        (RestoreError::Member(member, error), _) if error.is_transient => failure.hint(format!(
            "{resume}. If {member} has lost its disk, assign it again with `dynamoctl join`. Only if it is \
             permanently lost: dynamoctl change commit --dead {member}. If fewer members than the replication \
             factor would remain, first join a new node, and add --add NEW_MEMBER"
        )),
        _ => failure.hint(resume),
    }
}

fn resume_other(other: &Restore) -> String {
    match other.backup.name.as_str() {
        "" => "to resume that restore, run its command again".to_owned(),
        name => format!("to resume that restore: dynamoctl backup restore {name}"),
    }
}
