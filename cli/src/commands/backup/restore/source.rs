//! Selects the backup of a full restore, and supplies its records and bucket policies.

use std::cell::Cell;

use dynamo_backup::{
    BackupName, Bucket, Record, SLICES,
    repository::Selector,
    restore::{RestoreError, Source},
};
use dynamo_core::{
    mutant,
    restore::{BackupSummary, MissingFile, Restore, RestorePhase},
    types::digest_u64,
    version::KeyState,
};
use prost::Message as _;

use crate::{
    cli::{Global, backup::BackupRestore},
    commands::{
        backup::{
            OpenBackup, open_repository, parse_address,
            progress::{SliceProgress, SlicesDone},
            to_failure, ttl_removal,
        },
        policies,
    },
    failure::Failure,
    output::Output,
    values,
};

/// Opens the requested backup, and returns whether it was requested as `latest`. While a restore of `latest` is
/// `unfinished`, that name keeps its meaning.
pub(super) async fn open(
    global: &Global,
    unfinished: Option<Restore>,
    options: &BackupRestore,
    output: Output,
) -> Result<(OpenBackup, bool), Failure> {
    let (destination, mut selector) = parse_address(&options.backup)?;
    let repository = open_repository(destination, options.credentials, false, output).await?;
    let is_latest = selector == Selector::Latest;
    let pinned = unfinished
        .filter(|restore| is_latest && restore.backup.is_latest && restore.phase() <= RestorePhase::Restored);
    mutant!("LatestLookedUpAgain", let pinned = None);
    if let Some(pinned) = pinned {
        let names = repository.names().await;
        let names =
            names.map_err(|error| to_failure(format!("cannot list the backups in {destination}"), &error))?;
        if let Some(name) = names.into_iter().find(|name| backup_id(name) == pinned.backup.id) {
            output.note(&format!(
                "resuming the unfinished restore of backup {}",
                name.number
            ));
            selector = Selector::Number(name.number, Some(name.id));
        }
    }
    let backup = OpenBackup::from_repository(global, repository, &options.backup, &selector, output).await?;
    Ok((backup, is_latest))
}

fn backup_id(name: &BackupName) -> u64 {
    digest_u64(name.to_string().as_bytes())
}

pub(super) struct BackupSource<'a> {
    global: &'a Global,
    pub(super) backup: &'a OpenBackup,
    /// The backup's policies, adapted to the cluster's replication factor.
    buckets: Vec<Bucket>,
    /// The number of records that had already expired when this command read them.
    pub(super) expired: Cell<u64>,
    pub(super) progress: SliceProgress,
    /// The total size of the backup's files.
    bytes: u64,
    output: Output,
}

impl<'a> BackupSource<'a> {
    /// Creates the source for a cluster with `factor` replicas. If a policy's N, R or W exceeds `factor`, all three
    /// fall back to the cluster's defaults.
    pub(super) fn new(global: &'a Global, backup: &'a OpenBackup, factor: u32, output: Output) -> Self {
        let mut buckets = backup.backup.buckets.clone();
        for bucket in &mut buckets {
            if bucket.replicas.max(bucket.read_quorum).max(bucket.write_quorum) > factor {
                (bucket.replicas, bucket.read_quorum, bucket.write_quorum) = (0, 0, 0);
            }
        }
        Self {
            global,
            backup,
            buckets,
            expired: Cell::new(0),
            progress: SliceProgress::new(output, SLICES.into()),
            bytes: backup.backup.bytes().0,
            output,
        }
    }

    pub(super) fn address(&self) -> String {
        format!(
            "{}/{}",
            self.backup.repository.destination.display_address(),
            self.backup.name
        )
    }

    pub(super) fn summary(&self, is_latest: bool) -> BackupSummary {
        let manifest = &self.backup.backup;
        BackupSummary {
            id: backup_id(&self.backup.name),
            name: self.address(),
            is_latest,
            records: manifest.records(),
            slices: SLICES,
            buckets: self
                .buckets
                .iter()
                .map(|bucket| bucket.to_request().encode_to_vec().into())
                .collect(),
            highest_round: manifest.highest_round,
            began_ms: manifest.began_ms,
        }
    }

    /// Records a [removal](ttl_removal) in each bucket that had a TTL in the backup, but kept a policy that never had
    /// one. Applications and `DynamoBucket` objects often create their buckets before a restore. Returns true if
    /// a policy was changed.
    pub(super) async fn record_ttl_removals(&self) -> Result<bool, Failure> {
        let has_had_ttl = |bucket: &&Bucket| bucket.ttl_ms > 0 || bucket.ttl_removed_ms > 0;
        let had_ttl: Vec<_> = self.buckets.iter().filter(has_had_ttl).collect();
        if had_ttl.is_empty() {
            return Ok(false);
        }
        let mut is_changed = false;
        for actual in &self.cluster_buckets().await? {
            if !has_had_ttl(&actual) && had_ttl.iter().any(|wanted| wanted.name == actual.name) {
                is_changed |= ttl_removal::record(self.global, &actual.name).await?;
            }
        }
        Ok(is_changed)
    }

    /// Prints a note for each bucket whose policy or limits differ from the backup's.
    pub(super) async fn report_policies(&self) {
        let existing = match self.cluster_buckets().await {
            Ok(existing) => existing,
            Err(failure) => {
                return self
                    .output
                    .note(&format!("the policies were not checked: {}", failure.line()));
            }
        };
        for (original, wanted) in self.backup.backup.buckets.iter().zip(&self.buckets) {
            let actual = existing.iter().find(|bucket| bucket.name == wanted.name);
            let actual = actual.map(|actual| Bucket {
                ttl_removed_ms: wanted.ttl_removed_ms,
                ..actual.clone()
            });
            let difference = match &actual {
                None => {
                    "has no policy, because the cluster could not store the policy in the backup".to_owned()
                }
                Some(actual) if actual.to_request().bucket != wanted.to_request().bucket => {
                    "keeps its existing policy, which differs from the policy in the backup".to_owned()
                }
                Some(actual) if actual != wanted => format!(
                    "does not have the backup's limits ({} requests per second and {} bytes; 0 is unlimited); \
                     `dynamoctl bucket set` changes its limits",
                    wanted.requests_per_second, wanted.storage_bytes
                ),
                Some(_) if wanted != original => format!(
                    "had {} replicas, R {} and W {}, too many for this cluster: it uses the cluster's defaults",
                    original.replicas, original.read_quorum, original.write_quorum
                ),
                Some(_) => continue,
            };
            self.output
                .note(&format!("bucket {:?} {difference}", wanted.name));
        }
    }

    async fn cluster_buckets(&self) -> Result<Vec<Bucket>, Failure> {
        let (_, listing) = policies::list_current(self.global).await?;
        let buckets = listing
            .buckets
            .iter()
            .map(|policy| Bucket::from_listing(policy, &listing.limits));
        Ok(buckets.collect())
    }
}

impl Source for BackupSource<'_> {
    async fn read_slice(
        &self,
        slice: u32,
        mut send: impl AsyncFnMut(Vec<Record>) -> Result<(), RestoreError>,
    ) -> Result<Vec<MissingFile>, RestoreError> {
        let absent = || RestoreError::Failed(format!("the backup's manifest lacks slice {slice}"));
        let mut reader = self
            .backup
            .reader(self.backup.backup.slices.get(&slice).ok_or_else(absent)?);
        let mut expired = 0;
        while let Some(records) = reader.next().await? {
            let now_ms = values::now_ms();
            expired += records
                .iter()
                .filter(|record| has_expired(record, now_ms))
                .count() as u64;
            send(records).await?;
        }
        self.expired.set(self.expired.get() + expired);
        if !reader.damages().is_empty() {
            // The list of missing files is permanent, so an unmounted destination must not add to it.
            if !self.backup.repository.names().await?.contains(&self.backup.name) {
                let address = self.address();
                return Err(RestoreError::Failed(format!(
                    "{address} has disappeared from its destination"
                )));
            }
            self.backup.mark_damaged(reader.damages()).await;
        }
        let missing = reader.damages().iter().map(|damage| MissingFile {
            file: damage.file.clone(),
            records: damage.records,
            reason: damage.error.to_string(),
        });
        Ok(missing.collect())
    }

    fn on_progress(&self, phase: RestorePhase, remaining: usize) {
        let slices = u64::from(SLICES).saturating_sub(remaining as u64);
        self.progress.update(SlicesDone {
            phase: if phase == RestorePhase::Merging {
                "merging"
            } else {
                "loading"
            },
            slices,
            bytes: self.bytes * slices / u64::from(SLICES),
        });
    }
}

/// Returns true if, at the current time `now_ms`, the record has no live value left and at least one of its
/// siblings has expired.
fn has_expired(record: &Record, now_ms: u64) -> bool {
    let state = KeyState::decode(record.state.clone());
    state.is_ok_and(|state| {
        let mut siblings = state.siblings().values();
        state.is_deleted(now_ms) && siblings.any(|sibling| sibling.is_expired(now_ms))
    })
}
