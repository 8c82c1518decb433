//! `backup cancel-restore`: abandons a full restore, so that the cluster serves reads without the backup's
//! data.

use std::process::ExitCode;

use dynamo_backup::restore::Restorer;
use dynamo_proto::admin::restoring_response::Stage;
use serde_json::json;

use super::{cluster::Cluster, restore::restore_failure, select::describe_backup};
use crate::{
    cli::{Global, backup::BackupCancelRestore},
    commands::{
        interrupted,
        prompt::{can_prompt, confirm},
    },
    failure::Failure,
    output::Output,
};

pub(super) const ATTEMPTED: &str = "cannot cancel the restore";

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
    let current = restorer.current_restore().await;
    if let Some(finished) = current.as_ref().filter(|current| current.stage() == Stage::Over) {
        restorer.notify_finished(finished.restore_id).await;
    }
    let Some(current) = current.filter(|current| current.stage() != Stage::Over) else {
        output.print(&json!({ "cancelled": false }), |_| {
            "no backup is being restored here; nothing was changed".to_owned()
        })?;
        return Ok(ExitCode::SUCCESS);
    };
    let backup = describe_backup(&current);
    if !options.yes {
        output.note(&format!(
            "the data restored from {backup} would be removed from all members; data written by clients \
             would be kept"
        ));
        if !can_prompt() {
            let cause = "confirmation is required, but there is no terminal to prompt on";
            return Err(Failure::new(ATTEMPTED, cause).hint("pass --yes to cancel it"));
        }
        if !confirm().await? {
            return Ok(ExitCode::FAILURE);
        }
        if restorer.current_restore().await.as_ref() != Some(&current) {
            let cause = "the state of the restore changed before the confirmation; nothing was removed";
            return Err(Failure::new(ATTEMPTED, cause).hint("run the same command again"));
        }
    }
    let records = tokio::select! {
        result = restorer.cancel() => result.map_err(|error| restore_failure(&error))?,
        failure = interrupted(ATTEMPTED) => return Err(failure.hint("run the same command again to finish \
             cancelling the restore")),
    };
    let json = json!({ "cancelled": true, "backup": current.backup, "copies_removed": records });
    output.print(&json, |_| {
        format!(
            "the restore of {backup} is cancelled, and {records} restored records were removed, counting \
             every replica"
        )
    })?;
    Ok(ExitCode::SUCCESS)
}
