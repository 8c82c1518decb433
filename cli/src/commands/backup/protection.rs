//! Guards against a command that silently leaves data less protected than before.

use dynamo_backup::{Backup, Repository};

use super::{can_prompt, confirm, restore::ATTEMPTED};
use crate::{failure::Failure, output::Output};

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
