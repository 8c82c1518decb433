//! Guards against a command that silently leaves data less protected than before.

use dynamo_backup::{Backup, Recipients, Repository};

use super::{can_prompt, confirm, restore::ATTEMPTED, to_failure};
use crate::{
    cli::backup::{BackupCreate, RECIPIENTS_VARIABLE},
    failure::Failure,
    output::Output,
};

/// Confirms an unencrypted backup of the cluster with this ID, if its newest backup is encrypted.
pub(super) async fn confirm_unencrypted(
    repository: &Repository,
    cluster: &str,
    output: Output,
) -> Result<(), Failure> {
    // The backup itself reports a failure of the destination.
    for name in repository.names().await.unwrap_or_default().iter().rev() {
        match repository.load(name).await {
            Ok(backup) if backup.cluster == cluster && backup.encryption.is_some() => {
                let warning = format!(
                    "backup {} is encrypted, but the new backup will not be; to encrypt it, pass --encrypt-to",
                    name.number
                );
                return confirm_downgrade("cannot create a backup", &warning, output).await;
            }
            Ok(backup) if backup.cluster == cluster => break,
            _ => {}
        }
    }
    Ok(())
}

/// Confirms a restore into a cluster without TLS, if the backup is from a cluster with TLS.
pub(super) async fn confirm_open_cluster(
    backup: &Backup,
    has_tls: bool,
    output: Output,
) -> Result<(), Failure> {
    if !backup.tls || has_tls {
        return Ok(());
    }
    let warning = "the backup is from a cluster with TLS, but this cluster is reached without, so every client \
                   can read the restored data";
    confirm_downgrade(ATTEMPTED, warning, output).await
}

/// Prints `warning`. On a terminal, fails unless the user confirms. A script continues, because it may rely on
/// the command.
async fn confirm_downgrade(attempted: &str, warning: &str, output: Output) -> Result<(), Failure> {
    output.note(&format!("warning: {warning}"));
    if can_prompt() && !confirm().await? {
        return Err(Failure::new(
            attempted,
            "it was not confirmed; nothing was changed",
        ));
    }
    Ok(())
}

/// Returns `None` for an unencrypted backup. Unlike other variables, an empty [`RECIPIENTS_VARIABLE`] does not
/// count as unset, because a failed lookup of the key must not turn encryption off.
pub(super) fn load_recipients(options: &BackupCreate) -> Result<Option<Recipients>, Failure> {
    let attempted = "cannot create a backup";
    let is_variable_empty = std::env::var_os(RECIPIENTS_VARIABLE).is_some_and(|value| value.is_empty());
    if is_variable_empty && options.encrypt_to.is_empty() {
        return Err(Failure::new(attempted, format!("{RECIPIENTS_VARIABLE} is empty"))
            .hint("set the variable to an age public key (age1...), or unset it"));
    }
    Recipients::load(&options.encrypt_to, &options.encrypt_to_file)
        .map_err(|error| to_failure(attempted, &error))
}

/// Tightens the process's umask, so that other users cannot read the files of a backup in the directory
/// `destination`. The group keeps its access if the directory is shared with it, as a volume with `fsGroup`
/// is.
#[cfg(unix)]
pub(super) fn restrict_new_files(destination: &str) {
    use std::os::unix::fs::MetadataExt as _;

    use rustix::{fs::Mode, process::umask};

    const SETGID_OR_GROUP_WRITABLE: u32 = 0o2020;
    let is_shared =
        std::fs::metadata(destination).is_ok_and(|dir| dir.mode() & SETGID_OR_GROUP_WRITABLE != 0);
    let denied = if is_shared {
        Mode::RWXO
    } else {
        Mode::RWXG | Mode::RWXO
    };
    umask(umask(denied) | denied);
}
