//! Resolves the backup name `latest`, if it has only one sensible meaning. No I/O.
//!
//! The candidates are the target cluster's own backups if it has any, and otherwise all backups. They must
//! belong to one cluster, and the newest must be complete.

use std::collections::BTreeSet;

use crate::{Backup, BackupName, Error};

/// A backup's name and manifest, as [`Repository::load_all`](crate::Repository::load_all) returns them.
pub type Loaded = (BackupName, Result<Backup, Error>);

/// The reason why `latest` has no single meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Ambiguity {
    /// The destination has no backups.
    #[error("there are no backups")]
    NoBackups,
    /// The candidates belong to several clusters.
    #[error("the backups belong to several clusters")]
    SeveralClusters,
    /// The newest candidate, which has this number, may lack acknowledged writes.
    #[error("the newest backup, number {0}, is incomplete")]
    Incomplete(u64),
    /// The manifest of the backup with this number is unreadable, and it may be the newest candidate.
    #[error("backup {0} may be the newest, but cannot be read")]
    Unreadable(u64),
}

/// Returns true if the backups belong to several clusters. Otherwise the target of [`resolve`] has no effect.
pub fn has_several_clusters<'a>(all: impl IntoIterator<Item = &'a Loaded>) -> bool {
    let clusters = all
        .into_iter()
        .filter_map(|(_, backup)| Some(&backup.as_ref().ok()?.cluster));
    clusters.collect::<BTreeSet<_>>().len() > 1
}

/// Returns the candidates among `all` for the cluster with the ID `target`, including all unreadable backups.
pub fn candidates<'a>(all: &'a [Loaded], target: Option<&str>) -> Vec<&'a Loaded> {
    let is_own = |backup: &Backup| Some(backup.cluster.as_str()) == target;
    let has_own = all.iter().any(|(_, backup)| backup.as_ref().is_ok_and(is_own));
    let is_candidate = |(_, backup): &&Loaded| !has_own || backup.as_ref().map_or(true, is_own);
    all.iter().filter(is_candidate).collect()
}

/// Returns the latest backup for the cluster with the ID `target`. `all` must be in the order of their start.
///
/// # Errors
/// Fails if the user must choose among the [`candidates`].
pub fn resolve<'a>(
    all: &'a [Loaded],
    target: Option<&str>,
) -> Result<(&'a BackupName, &'a Backup), Ambiguity> {
    let candidates = candidates(all, target);
    if has_several_clusters(candidates.iter().copied()) {
        return Err(Ambiguity::SeveralClusters);
    }
    match candidates.last().ok_or(Ambiguity::NoBackups)? {
        (name, Ok(backup)) if backup.is_complete() => Ok((name, backup)),
        (name, Ok(_)) => Err(Ambiguity::Incomplete(name.number)),
        (name, Err(_)) => Err(Ambiguity::Unreadable(name.number)),
    }
}

#[cfg(test)]
mod tests {
    use super::{Ambiguity::*, *};
    use crate::{Kind, manifest::tests::backup};

    /// Resolves `latest` among backups that are numbered from 1. Each word is the letter of a cluster, followed by
    /// the letters of the members that did not respond, or is `?` for an unreadable manifest. W is 2.
    fn latest(backups: &str, target: Option<&str>) -> Result<u64, Ambiguity> {
        let all = (1..).zip(backups.split_whitespace()).map(|(number, word)| {
            let mut backup = backup(number, "aa", &[]);
            (backup.cluster, backup.write_quorum_min) = (word[..1].to_owned(), 2);
            let silent = word[1..]
                .chars()
                .map(|member| (member.to_string(), String::new()));
            backup.slices.entry(0).or_default().lacks = silent.collect();
            let id = backup.id.clone();
            let loaded = (word != "?")
                .then_some(backup)
                .ok_or(Error::new(Kind::Damaged, ""));
            (BackupName { number, id }, loaded)
        });
        resolve(&all.collect::<Vec<_>>(), target).map(|(name, _)| name.number)
    }

    #[test]
    fn latest_resolves_only_to_the_newest_backup_of_one_cluster() {
        for (backups, target, expected) in [
            ("", None, Err(NoBackups)),
            ("A A", None, Ok(2)),
            ("A A", Some("N"), Ok(2)),
            ("A B", Some("A"), Ok(1)),
            ("A B", Some("N"), Err(SeveralClusters)),
            ("A B", None, Err(SeveralClusters)),
            ("A Ax", None, Ok(2)),
            ("A Axy", None, Err(Incomplete(2))),
            ("A Bxy", Some("A"), Ok(1)),
            ("Axy A", None, Ok(2)),
            ("A B ?", Some("A"), Err(Unreadable(3))),
            ("? A", None, Ok(2)),
        ] {
            assert_eq!(latest(backups, target), expected, "{backups} for {target:?}");
        }
    }
}
