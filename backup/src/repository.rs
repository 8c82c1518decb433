//! The backup repository ([`Repository`]): finds backups, deletes them, and garbage collects unreferenced
//! files.
//!
//! Other processes, on other machines, may read and write concurrently. Buckets have no locks, but they
//! provide read-after-write consistency, so safety follows from ordering. A process that needs files first
//! writes a lease at `open/ID` (see `leases`), and then reads the manifests that reference the files. A
//! deletion uses the opposite order: it deletes manifests, lists the files, reads the leases, and then reads
//! all manifests again. At least one of the two always observes the other.
//!
//! Leases can expire, so they only protect readers and avoid wasted work. New backups rely on `intents`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use futures::{StreamExt as _, stream};

use crate::{
    destination::Destination,
    error::{Error, Kind},
    manifest::{Backup, StartOrder},
};

mod intents;

mod leases;

mod ownership;

pub use leases::{ANY_BACKUP, Lease, reader_lease};

/// Maximum number of objects read or deleted concurrently.
const CONCURRENCY: usize = 8;
/// Prefix of the objects that mark a file as damaged.
const DAMAGED_PREFIX: &str = "damaged/";

/// A backup repository: all backups in one storage location.
#[derive(Clone)]
pub struct Repository {
    /// The directory or object storage bucket that stores the repository.
    pub destination: Destination,
}

/// The identifier of a backup.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    /// Sequence number, in the order of publication.
    pub number: u64,
    /// Random ID, which distinguishes concurrently created backups with the same number.
    pub id: String,
}

/// The user's choice of a backup in a repository: `latest`, `NUMBER` or `NUMBER-ID`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selector {
    /// The backup that [`latest::resolve`](crate::latest::resolve) selects.
    Latest,
    /// A backup number, with the ID if several backups have that number.
    Number(u64, Option<String>),
}

/// The result of deleting backups and garbage collecting their files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DeleteOutcome {
    /// Number of backups deleted, counted from the start of the requested list. The store's retention policy
    /// blocked the rest.
    pub backups: usize,
    /// Number of files deleted.
    pub files: u64,
    /// Total size of the deleted files in bytes.
    pub bytes: u64,
    /// True if some files were kept until the next deletion, because an active writer or reader may need
    /// them.
    pub files_in_use: bool,
    /// The number of a backup whose manifest is unreadable. It may reference any file, so no files are
    /// deleted until that backup is deleted.
    pub unreadable: Option<u64>,
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.number, self.id)
    }
}

impl FromStr for Selector {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        if text == "latest" {
            return Ok(Self::Latest);
        }
        let (number, id) = text
            .split_once('-')
            .map_or((text, None), |(number, id)| (number, Some(id)));
        let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if id.is_some_and(|id| !digits(id)) || !number.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(());
        }
        Ok(Self::Number(number.parse().map_err(drop)?, id.map(str::to_owned)))
    }
}

impl BackupName {
    fn from_manifest(backup: &Backup) -> Self {
        Self {
            number: backup.number,
            id: backup.id.clone(),
        }
    }

    fn object(&self) -> String {
        format!("backups/{self}.json")
    }

    fn from_object(object: &str) -> Option<Self> {
        let name = object.strip_prefix("backups/")?.strip_suffix(".json")?;
        match name.parse().ok()? {
            Selector::Number(number, Some(id)) if ownership::is_id(&id) => Some(Self { number, id }),
            _ => None,
        }
    }
}

/// Orders backups by their start. The clock decides only between backups that started simultaneously.
fn sort_key(backup: &Backup) -> (StartOrder, u64) {
    (backup.start_order(), backup.began_ms)
}

impl Repository {
    /// Returns the names of all backups, sorted by number.
    ///
    /// # Errors
    /// Fails if the listing fails.
    pub async fn names(&self) -> Result<Vec<BackupName>, Error> {
        let objects = self.destination.list("backups").await?;
        let mut names: Vec<BackupName> = objects
            .iter()
            .filter_map(|item| BackupName::from_object(&item.name))
            .collect();
        names.sort();
        Ok(names)
    }

    /// Loads a backup's manifest.
    ///
    /// # Errors
    /// Returns `Missing` only if a listing confirms that the backup does not exist. Callers skip such a
    /// backup and delete its files, and a failing store or proxy can respond with a spurious 404.
    pub async fn load(&self, name: &BackupName) -> Result<Backup, Error> {
        let object = name.object();
        let read = self.destination.get(&object).await;
        if let Err(error) = &read
            && error.kind == Kind::Missing
        {
            let is_deleted = self.names().await.is_ok_and(|names| !names.contains(name));
            if !is_deleted {
                let message = format!("cannot read a listed backup: {error}");
                return Err(Error::new(Kind::Other, message).with_hint("run the command again"));
            }
        }
        Backup::decode(&object, &read?)
    }

    /// Loads all manifests in the order of their start, with a separate result for each. Backups that are
    /// deleted concurrently are omitted.
    ///
    /// # Errors
    /// Fails if the listing fails.
    pub async fn load_all(&self) -> Result<Vec<(BackupName, Result<Backup, Error>)>, Error> {
        let names = self.names().await?;
        let loads = names.into_iter().map(|name| async {
            let loaded = self.load(&name).await;
            (name, loaded)
        });
        let loaded = stream::iter(loads.collect::<Vec<_>>()).buffered(CONCURRENCY);
        let existing = |(_, loaded): &(BackupName, Result<Backup, Error>)| !matches!(loaded, Err(error) if error.kind == Kind::Missing);
        let mut all: Vec<_> = loaded.collect().await;
        all.retain(existing);
        all.sort_by_key(|(name, backup)| match backup {
            Ok(backup) => sort_key(backup),
            Err(_) => (StartOrder::from_number(name.number), 0),
        });
        Ok(all)
    }

    /// Returns the logical start time of a new backup, which follows all finished and unfinished backups.
    ///
    /// # Errors
    /// Fails if a listing fails.
    pub async fn next_start(&self) -> Result<StartOrder, Error> {
        // Read the leases first, because a backup publishes its manifest before it deletes its lease.
        let unfinished = self.unfinished().await?;
        let after = self.names().await?.last().map_or(0, |name| name.number);
        let successors = unfinished.iter().map(|(_, backup)| {
            let mut start = backup.start_order();
            start.rank += 1;
            start
        });
        Ok(successors.fold(StartOrder { after, rank: 0 }, StartOrder::max))
    }

    /// Finds and loads the backup with this number, and with this ID if one is given.
    ///
    /// # Errors
    /// Returns `Missing` if no backup matches or the number is ambiguous.
    pub async fn find(&self, number: u64, id: Option<&str>) -> Result<(BackupName, Backup), Error> {
        let name = self.resolve(number, id).await?;
        match self.load(&name).await {
            // The backup was deleted concurrently.
            Err(error) if error.kind == Kind::Missing => Err(self.no_such_backup(number)),
            loaded => loaded.map(|backup| (name, backup)),
        }
    }

    /// Resolves a backup number to its name, without reading the manifest.
    ///
    /// # Errors
    /// Returns `Missing` if no backup matches, or if several do and `id` is `None`.
    pub async fn resolve(&self, number: u64, id: Option<&str>) -> Result<BackupName, Error> {
        let mut names = self.names().await?;
        names.retain(|name| name.number == number && id.is_none_or(|id| name.id == id));
        match names.as_slice() {
            [name] => Ok(name.clone()),
            [] => Err(self.no_such_backup(number)),
            several => {
                let names: Vec<String> = several.iter().map(ToString::to_string).collect();
                Err(self.missing(&format!(
                    "several backups have this number: specify one of {}",
                    names.join(", ")
                )))
            }
        }
    }

    fn no_such_backup(&self, number: u64) -> Error {
        self.missing(&format!("there is no backup {number}"))
    }

    fn missing(&self, reason: &str) -> Error {
        Error::new(
            Kind::Missing,
            format!("{}: {reason}", self.destination.display_address()),
        )
    }

    /// Publishes a backup atomically by writing its manifest.
    ///
    /// # Errors
    /// Fails if the manifest cannot be written.
    pub async fn publish(&self, backup: &Backup) -> Result<(), Error> {
        self.destination
            .put_new(&BackupName::from_manifest(backup).object(), backup.encode()?)
            .await
    }

    /// Deletes the given backups, and then all data files that no manifest or lease references. Unrelated
    /// objects in the destination are never deleted.
    ///
    /// # Errors
    /// Fails if a storage request fails.
    pub async fn delete(&self, names: &[BackupName]) -> Result<DeleteOutcome, Error> {
        let (mut files_of, mut backups) = (BTreeMap::new(), 0);
        for name in names {
            // Remember the backup's files: a concurrent process may be reading it or creating a backup that
            // reuses them.
            if let Ok(backup) = self.load(name).await {
                files_of.insert(name.to_string(), backup.file_names());
            }
            match self.destination.delete(&name.object()).await {
                Err(error) if error.kind == Kind::Retained && backups > 0 => break,
                deleted => deleted?,
            }
            backups += 1;
        }
        let files = self.list_own("files").await?;
        let mut heartbeats = leases::FirstHeartbeats::default();
        let (unneeded, files_in_use) = loop {
            let listed = self.names().await?;
            let leases = self.read_leases(&mut heartbeats).await?;
            let all = self.load_all().await?;
            // A backup that was deleted concurrently may share files with a lease or manifest that this pass
            // has missed.
            if !listed
                .iter()
                .all(|name| all.iter().any(|(other, _)| other == name))
            {
                continue;
            }
            let mut referenced = BTreeSet::new();
            for (name, backup) in all {
                let files = match backup {
                    Ok(backup) => backup.file_names(),
                    // The listing may lag behind the deletions above.
                    Err(_) if names[..backups].contains(&name) => continue,
                    Err(error) if matches!(error.kind, Kind::Damaged | Kind::Newer) => {
                        return Ok(DeleteOutcome {
                            backups,
                            unreadable: Some(name.number),
                            ..DeleteOutcome::default()
                        });
                    }
                    Err(error) => return Err(error),
                };
                referenced.extend(files.iter().cloned());
                files_of.insert(name.to_string(), files);
            }
            let unreferenced = files.iter().filter(|file| !referenced.contains(&file.name));
            let protection = |file: &&crate::destination::ObjectInfo| {
                let protection = leases.iter().map(|lease| lease.protection(&file.name, &files_of));
                protection.max().unwrap_or_default()
            };
            let unreferenced: Vec<_> = unreferenced.map(|file| (file, protection(&file))).collect();
            let files_in_use = unreferenced
                .iter()
                .any(|(_, protection)| *protection == leases::Protection::WhileAlive);
            if !files_in_use || !leases.iter().any(leases::ObservedLease::may_expire_soon) {
                let unneeded = unreferenced
                    .into_iter()
                    .filter(|(_, protection)| *protection == leases::Protection::Unprotected);
                break (
                    unneeded.map(|(file, _)| file.clone()).collect::<Vec<_>>(),
                    files_in_use,
                );
            }
            tokio::time::sleep(leases::POLL_INTERVAL).await;
        };
        let own_files: BTreeSet<String> = files_of.into_values().flatten().collect();
        let deleted = self.delete_files(unneeded, &names[..backups], &own_files).await?;
        self.delete_finished_intents().await?;
        self.delete_stale_damage_markers(&files).await?;
        Ok(DeleteOutcome {
            backups,
            files: deleted.len() as u64,
            bytes: deleted.iter().sum(),
            files_in_use,
            unreadable: None,
        })
    }

    /// Marks files as damaged, so that later backups do not reuse them.
    ///
    /// # Errors
    /// Fails if a marker cannot be written.
    pub async fn mark_damaged(&self, files: impl IntoIterator<Item = &str>) -> Result<(), Error> {
        for file in files {
            self.destination
                .put(
                    &format!("{DAMAGED_PREFIX}{file}"),
                    ownership::DAMAGE_MARKER.into(),
                )
                .await?;
        }
        Ok(())
    }

    /// Returns the files of a backup that are missing, are being deleted, have the wrong size or are marked
    /// as damaged, each with the reason.
    ///
    /// # Errors
    /// Fails if the files cannot be listed.
    pub async fn unusable_files(&self, backup: &Backup) -> Result<BTreeMap<String, &'static str>, Error> {
        let intents = self.load_intents().await?;
        let existing = self.destination.list("files").await?;
        let existing: BTreeMap<String, u64> =
            existing.into_iter().map(|file| (file.name, file.bytes)).collect();
        let markers = self.destination.list("damaged").await?;
        let markers: BTreeSet<&str> = markers
            .iter()
            .filter_map(|marker| marker.name.strip_prefix(DAMAGED_PREFIX))
            .collect();
        let reason = |file: &crate::FileEntry| match existing.get(&file.name) {
            None => Some("missing"),
            Some(bytes) if *bytes != file.bytes => Some("damaged"),
            Some(_) if intents.values().any(|files| files.contains(&file.name)) => Some("being deleted"),
            Some(_) => markers.contains(file.name.as_str()).then_some("damaged"),
        };
        let unusable_files = backup
            .files()
            .filter_map(|file| Some((file.name.clone(), reason(file)?)));
        Ok(unusable_files.collect())
    }

    /// Deletes the marker objects under `damaged/` whose backup file no longer exists. `before` lists the
    /// repository's files before the current garbage collection.
    async fn delete_stale_damage_markers(
        &self,
        before: &[crate::destination::ObjectInfo],
    ) -> Result<(), Error> {
        for marker in self.list_own("damaged").await? {
            let file = marker.name.strip_prefix(DAMAGED_PREFIX).unwrap_or_default();
            if !before.iter().any(|existing| existing.name == file) {
                match self.delete_if_own(&marker).await {
                    Err(error) if error.kind == Kind::Retained => break,
                    deleted => deleted?,
                };
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
