//! Selects the backup to restore. `latest` is resolved only once per restore, so that a rerun resumes with
//! the same backup.

use dynamo_backup::{
    BackupName,
    repository::{Repository, Selector},
};
use dynamo_core::{mutant, types::digest_u64};
use dynamo_proto::admin::{RestoringResponse, restoring_response::Stage};
use dynamo_proto::backup_error::CONFLICTING_RESTORE;

use super::{OpenBackup, open_repository, parse_address, restore::ATTEMPTED};
use crate::{cli::backup::BackupRestore, failure::Failure, output::Output};

/// The action that a full restore takes.
pub(super) enum Selection {
    Restore {
        source: Box<OpenBackup>,
        /// True if an unfinished restore of another backup must be cancelled first.
        replace_other: bool,
    },
    /// The cluster was already restored from this backup, which has since been deleted from the destination.
    AlreadyRestored(RestoringResponse),
}

/// Derives the id that identifies a restore to the members from the backup's name, so that a rerun resumes
/// the same restore.
pub(super) fn id(name: &BackupName) -> u64 {
    digest_u64(name.to_string().as_bytes())
}

/// Describes the backup that the members are restoring, for messages.
pub(super) fn describe_backup(current: &RestoringResponse) -> String {
    if current.backup.is_empty() {
        return "another backup".to_owned();
    }
    format!("the backup {}", current.backup)
}

/// Selects the backup. `current` is the restore that the members report as in progress or finished, if any.
pub(super) async fn select_backup(
    current: Option<RestoringResponse>,
    options: &BackupRestore,
    output: Output,
) -> Result<Selection, Failure> {
    let (destination, selector) = parse_address(&options.backup)?;
    let repository = open_repository(destination, options.credentials, false, output).await?;
    let Some(current) = current else {
        return open(repository, options, &selector, false, output).await;
    };
    let stage = current.stage();
    if stage == Stage::CalledOff && !options.instead {
        let cause = format!(
            "the restore of {} was cancelled, but the cancellation has not reached all members",
            describe_backup(&current)
        );
        return Err(Failure::new(ATTEMPTED, cause).hint(
            "finish the cancellation first: dynamoctl backup cancel-restore. Then run this command again",
        ));
    }
    let names = repository.names().await;
    let names = names
        .map_err(|error| super::to_failure(format!("cannot list the backups in {destination}"), &error))?;
    let in_progress = names.iter().find(|name| id(name) == current.restore_id);
    let is_selected = |name: &BackupName| match &selector {
        Selector::Latest => true,
        Selector::Number(number, id) => name.number == *number && id.as_ref().is_none_or(|id| name.id == *id),
    };
    let can_resume = stage != Stage::CalledOff;
    mutant!("LatestLookedUpAgain", let can_resume = can_resume && !matches!(selector, Selector::Latest));
    let is_same_destination = current
        .backup
        .starts_with(&format!("{}/", repository.destination.display_address()));
    match in_progress.filter(|name| can_resume && is_selected(name)) {
        Some(name) => {
            if selector == Selector::Latest && stage != Stage::Over {
                output.note(&format!(
                    "resuming the unfinished restore of backup {}",
                    name.number
                ));
            }
            let same = Selector::Number(name.number, Some(name.id.clone()));
            open(repository, options, &same, false, output).await
        }
        None if stage == Stage::Over && selector == Selector::Latest && is_same_destination => {
            Ok(Selection::AlreadyRestored(current))
        }
        // The members will reject the restore, because they already hold data.
        None if stage == Stage::Over => open(repository, options, &selector, false, output).await,
        None if options.instead => open(repository, options, &selector, true, output).await,
        None => {
            let is_deleted = in_progress.is_none() && is_same_destination;
            let (cause, resume_hint) = if is_deleted {
                let cause = format!(
                    "the source of an unfinished restore is gone: {} is being restored here, and has been \
                     deleted from the backup repository",
                    describe_backup(&current)
                );
                (cause, String::new())
            } else {
                let number =
                    in_progress.map(|name| format!("{}/{name}", repository.destination.display_address()));
                let name = number.unwrap_or_else(|| current.backup.clone());
                let resume_hint = format!("to resume it: dynamoctl backup restore {name}; ");
                (
                    format!("{} is being restored here", describe_backup(&current)),
                    if name.is_empty() {
                        String::new()
                    } else {
                        resume_hint
                    },
                )
            };
            let failure = Failure::new(ATTEMPTED, cause).with_field(CONFLICTING_RESTORE, true);
            Err(failure.hint(format!(
                "{resume_hint}to cancel it: dynamoctl backup cancel-restore; to restore this backup instead: add \
                 --instead"
            )))
        }
    }
}

async fn open(
    repository: Repository,
    options: &BackupRestore,
    selector: &Selector,
    replace_other: bool,
    output: Output,
) -> Result<Selection, Failure> {
    let source = OpenBackup::from_repository(repository, &options.backup, selector, output).await?;
    let source = Box::new(source);
    Ok(Selection::Restore {
        source,
        replace_other,
    })
}
