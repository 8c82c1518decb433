//! Looks up the backup that an address names, and lists the choices if `latest` is ambiguous.

use std::fmt::Write as _;

use dynamo_backup::{
    Backup, BackupName, Error, Kind, Repository,
    latest::{self, Ambiguity, Loaded},
    repository::Selector,
};

use super::{OpenBackup, describe_source, display_name, to_failure};
use crate::{cli::Global, connect, failure::Failure, output::Output};

/// Maximum number of backups of each cluster that an error lists.
const LISTED_PER_CLUSTER_MAX: usize = 3;

/// Loads the selected backup, and prints its cluster and time. `address` is used only in error messages.
pub(super) async fn find(
    global: &Global,
    repository: &Repository,
    address: &str,
    selector: &Selector,
    output: Output,
) -> Result<(BackupName, Backup), Failure> {
    let attempted = format!("cannot open the backup {address}");
    let destination = repository.destination.display_address();
    let hint =
        format!("select a backup with {destination}/NUMBER; `dynamoctl backup list {destination}` shows all");
    let to_failure = |error: Error| match error.kind {
        Kind::Damaged => to_failure(&attempted, &error).hint(&hint),
        _ => to_failure(&attempted, &error),
    };
    if let Selector::Number(number, id) = selector {
        let (name, backup) = repository
            .find(*number, id.as_deref())
            .await
            .map_err(to_failure)?;
        output.note(&format!("backup {number} is from {}", describe_source(&backup)));
        return Ok((name, backup));
    }
    let all = repository.load_all().await.map_err(to_failure)?;
    let mut target = None;
    if latest::has_several_clusters(&all) {
        target = Box::pin(connect::cluster_id(global)).await;
    }
    match latest::resolve(&all, target.as_deref()) {
        Ok((name, backup)) => {
            let (number, source) = (name.number, describe_source(backup));
            output.note(&format!("the latest is backup {number} of {source}"));
            Ok((name.clone(), backup.clone()))
        }
        Err(ambiguity @ Ambiguity::NoBackups) => Err(Failure::new(attempted, ambiguity.to_string())),
        Err(ambiguity) => {
            let choices = list_newest(&latest::candidates(&all, target.as_deref()), &all);
            Err(Failure::new(
                attempted,
                format!("{ambiguity}; choose one by its number:{choices}"),
            )
            .hint(hint))
        }
    }
}

/// Warns if `source` is another cluster's backup, although the cluster with the ID `target` has a backup of its own
/// in the same destination.
pub(super) async fn warn_if_own_backup_exists(source: &OpenBackup, target: &str, output: Output) {
    if source.backup.cluster == target {
        return;
    }
    let all = Box::pin(source.repository.load_all()).await.unwrap_or_default();
    let is_own = |(_, backup): &&Loaded| backup.as_ref().is_ok_and(|backup| backup.cluster == target);
    if let Some((newest, _)) = all.iter().rfind(is_own) {
        output.note(&format!(
            "warning: restoring another cluster's data: backup {} is from cluster {}, but the target is cluster \
             {target}, whose own newest backup is {}",
            source.name.number,
            source.backup.cluster,
            display_name(newest, &all)
        ));
    }
}

/// Describes the newest `candidates` of each cluster, and its newest complete backup, each on a new line.
fn list_newest(candidates: &[&Loaded], all: &[Loaded]) -> String {
    let (mut text, mut listed) = (String::new(), Vec::<&Backup>::new());
    for (name, backup) in candidates.iter().rev() {
        let description = match backup {
            Ok(backup) => {
                let newer = || listed.iter().filter(|newer| newer.cluster == backup.cluster);
                let is_first_complete = backup.is_complete() && !newer().any(|newer| newer.is_complete());
                if newer().count() >= LISTED_PER_CLUSTER_MAX && !is_first_complete {
                    continue;
                }
                listed.push(backup);
                let (source, records) = (describe_source(backup), backup.records());
                let incomplete = if backup.is_complete() { "" } else { ", incomplete" };
                format!("{source}, {records} records{incomplete}")
            }
            Err(error) => error.to_string(),
        };
        let _ = write!(text, "\n  backup {}: {description}", display_name(name, all));
    }
    text
}
