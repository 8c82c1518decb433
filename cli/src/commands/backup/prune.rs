//! Applies `backup create --keep`, and describes the result.

use dynamo_backup::{
    BackupName, Error, Repository,
    retention::{Downgrade, Retention},
};

use super::{describe_freed, display_name, format_time};
use crate::{cli::backup::BackupCreate, output::Output, values};

/// Maximum number of withheld backups that a message lists for each reason. The message must fit into a pod's
/// termination message.
const LISTED_MAX: usize = 30;

/// A planned deletion of backups.
#[derive(Default)]
pub(super) struct Prune {
    names: Vec<BackupName>,
    /// The display name of each backup in `names`.
    labels: Vec<String>,
    /// The cluster and the start times of the backups in `names`, unless there are none.
    source: Option<String>,
    /// The reason and the remedy, if backups beyond `--keep` remain.
    pub(super) withheld: Option<String>,
}

impl Prune {
    /// Selects the backups of `cluster` to delete. The command's own backup, `created`, remains even if a
    /// backup that started later has finished first, so that its number stays valid and is not reused.
    pub(super) async fn plan(
        repository: &Repository,
        options: &BackupCreate,
        cluster: &str,
        created: Option<&BackupName>,
    ) -> Result<Self, Error> {
        let Some(keep) = options.keep else {
            return Ok(Self::default());
        };
        let retention = Retention {
            cluster,
            keep: keep as usize,
            is_forced: options.force_prune,
        };
        let all = repository.load_all().await?;
        let mut plan = retention.plan(&all);
        plan.pruned.retain(|name| Some(name) != created);
        let reasons = [
            (
                Downgrade::NearlyEmpty,
                "may have less than a tenth of the records",
            ),
            (Downgrade::Unencrypted, "are not encrypted"),
        ];
        let reasons = reasons.into_iter().filter_map(|(downgrade, reason)| {
            let names = plan.withheld.iter().filter(|(_, cause)| *cause == downgrade);
            let labels: Vec<String> = names.map(|(name, _)| display_name(name, &all)).collect();
            let backups = match labels.len() {
                0 => return None,
                1 => format!("backup {}", labels[0]),
                2..=LISTED_MAX => format!("backups {}", labels.join(", ")),
                _ => format!("backups {} and others", labels[..LISTED_MAX].join(", ")),
            };
            Some(format!("did not prune {backups}, because newer backups {reason}"))
        });
        let withheld = (!plan.withheld.is_empty()).then(|| {
            format!(
                "{}. If that change is intended, delete each old backup with `dynamoctl backup delete \
                 {}/NUMBER`, or create one backup with --force-prune",
                reasons.collect::<Vec<_>>().join("; "),
                repository.destination.display_address()
            )
        });
        let pruned = all.iter().filter(|(name, _)| plan.pruned.contains(name));
        let times: Vec<u64> = pruned
            .filter_map(|(_, backup)| Some(backup.as_ref().ok()?.began_ms))
            .collect();
        let source = times.iter().min().zip(times.iter().max()).map(|(first, last)| {
            let (first, last) = (format_time(*first), format_time(*last));
            match times.len() {
                1 => format!("1 backup of cluster {cluster}, begun {first}"),
                count => format!("{count} backups of cluster {cluster}, begun from {first} to {last}"),
            }
        });
        Ok(Self {
            source,
            labels: plan.pruned.iter().map(|name| display_name(name, &all)).collect(),
            names: plan.pruned,
            withheld,
        })
    }

    /// Deletes the backups and all unreferenced files. Returns a summary, or `None` if nothing was deleted.
    pub(super) async fn run(&self, repository: &Repository, output: Output) -> Result<Option<String>, Error> {
        if let Some(source) = &self.source {
            output.note(&format!("pruning {source}"));
        }
        let deleted = repository.delete(&self.names).await?;
        if self.names.is_empty() {
            let size = values::size(deleted.bytes);
            return Ok((deleted.bytes > 0).then(|| format!("deleted unreferenced files, which freed {size}")));
        }
        let labels = self.labels[..deleted.backups].join(", ");
        Ok(Some(format!("deleted {labels}{}", describe_freed(&deleted))))
    }
}
