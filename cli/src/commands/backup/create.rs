//! `backup create`: writes an incremental backup that shares files with older backups. The backup becomes
//! visible only when its manifest is published, after all of its files are written.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::ExitCode,
    time::{Duration, Instant},
};

use dynamo_backup::{
    Backup, BackupName, Bucket, Encrypter, Error, Kind, Repository, SLICES, Slice,
    repository::{ANY_BACKUP, Lease},
};
use dynamo_core::bucket::BUCKETS_MAX;
use dynamo_proto::admin::ListBucketsResponse;
use dynamo_proto::backup_error::RESUME_ID;
use futures::{StreamExt as _, stream};
use serde_json::json;

use super::{
    cluster::Cluster,
    describe_missing, interrupted, live_records, new_id, open_repository,
    progress::SliceProgress,
    protection,
    prune::Prune,
    resume_command,
    slice_backup::{BaseSlice, SliceWorker},
    sources::Sources,
    summary_json, to_failure, write_quorum,
};
use crate::{
    cli::{Global, backup::BackupCreate},
    commands::{buckets, policies},
    connect::Admin,
    failure::Failure,
    output::Output,
    values,
};

/// Minimum interval between progress checkpoints for `--resume`, because each encodes the manifest.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// A previous backup up to this size is verified in full before its files are reused. For a larger one, each
/// new backup verifies a different subset.
const FULL_VERIFY_BYTES_MAX: u64 = 1 << 30;
/// Number of consecutive incremental backups over which all reused files of a large backup are verified. Each
/// backup verifies a different share of the slices.
const VERIFY_CYCLE: u64 = 32;
/// Maximum number of times that a new backup checks for, and rewrites, files that another process has
/// deleted. The backup fails if the last check still finds any.
const REWRITE_ROUNDS_MAX: usize = 3;
/// The reason why a backup lacks a dead member that the cluster still waits for.
const DEAD_MEMBER: &str = "declared dead, but may return with writes until `dynamoctl forget`";

pub(super) async fn create(
    global: &Global,
    options: &BackupCreate,
    output: Output,
) -> Result<ExitCode, Failure> {
    let started_at = Instant::now();
    let recipients = protection::load_recipients(options)?;
    let repository = open_repository(&options.destination, options.credentials, true, output).await?;
    let checked = repository.check_new_destination().await;
    checked.map_err(|error| to_failure("cannot create a backup", &error))?;
    #[cfg(unix)]
    protection::restrict_new_files(&options.destination);
    let cluster = Cluster::discover(global).await?;
    cluster.check_reachable().await?;
    let cluster_id = values::show_cluster_id(&cluster.layout().cluster_id);
    let digits = |id: &str| id.replace('-', "").to_lowercase();
    if let Some(expected) = options
        .cluster_id
        .as_ref()
        .filter(|id| digits(id) != digits(&cluster_id))
    {
        let cause = format!("the cluster has the ID {cluster_id}, but this backup is meant for {expected}");
        return Err(Failure::new("cannot create a backup", cause));
    }
    if recipients.is_none() && options.resume.is_none() {
        protection::confirm_unencrypted(&repository, &cluster_id, output).await?;
    }
    let job = BackupJob {
        global,
        options,
        repository: &repository,
        cluster: &cluster,
        encrypter: recipients.map(|recipients| Encrypter::new(recipients, &cluster_id)),
        output,
    };
    let mut result = job.attempt(options.resume.as_deref()).await;
    if result.as_ref().is_err_and(|attempt_error| attempt_error.full) {
        // Backups beyond `--keep` and orphaned files may be using the space, so delete them and retry.
        let free_space = async {
            let prune = Prune::plan(&repository, options, &cluster_id, None).await?;
            if let Some(withheld) = &prune.withheld {
                output.note(&format!("warning: {withheld}"));
            }
            prune.run(&repository, output).await
        };
        let freed = tokio::select! {
            freed = free_space => freed,
            failure = interrupted("cannot create a backup") => return Err(failure),
        };
        match freed {
            Ok(Some(deleted)) => {
                output.note(&format!("the destination was full; {deleted}. Trying again"));
                result = job.attempt(None).await;
            }
            Ok(None) => {}
            Err(error) => output.note(&format!("cannot delete old backups to free space: {error}")),
        }
    }
    let backup = result.map_err(|attempt_error| attempt_error.failure)?;
    let name = BackupName {
        number: backup.number,
        id: backup.id.clone(),
    };
    let mut json = summary_json(&name, &backup);
    let mut lines = Vec::new();
    if options.keep.is_some() {
        let attempted = "the backup was created, but older backups cannot be deleted";
        let prune_failed = |error: Error| to_failure(attempted, &error);
        let pruning = async {
            let prune = Prune::plan(&repository, options, &cluster_id, Some(&name)).await?;
            let deleted = prune.run(&repository, output).await;
            Ok::<_, Error>((prune, deleted))
        };
        let (prune, deleted) = tokio::select! {
            result = pruning => result.map_err(prune_failed)?,
            failure = interrupted(attempted) => return Err(failure),
        };
        match deleted {
            Err(error) if error.kind == Kind::Retained => {
                output.note(&format!("older backups are retained: {error}"));
            }
            deleted => lines.extend(deleted.map_err(prune_failed)?),
        }
        if let Some(withheld) = prune.withheld {
            lines.push(format!("warning: {withheld}"));
            json["prune_withheld"] = json!(withheld);
        }
    }
    let seconds = started_at.elapsed().as_secs_f64();
    json["seconds"] = json!((seconds * 1000.0).round() / 1000.0);
    lines.insert(0, summary(&backup, seconds));
    output.print(&json, |_| lines.join("\n"))?;
    if backup.is_complete() || options.allow_incomplete {
        return Ok(ExitCode::SUCCESS);
    }
    output.note(&format!(
        "error: backup {} is incomplete, so it can be restored only by its number; repeat the command when the \
         members are back, or after `dynamoctl forget` for dead members whose disks are destroyed",
        backup.number
    ));
    Ok(ExitCode::FAILURE)
}

fn summary(backup: &Backup, seconds: f64) -> String {
    let (bytes, new) = backup.bytes();
    let complete = match describe_missing(backup) {
        None => "complete".to_owned(),
        Some(missing) if backup.is_complete() => format!("complete: it {missing}"),
        Some(missing) => missing,
    };
    let encrypted = if backup.encryption.is_some() {
        "encrypted, "
    } else {
        ""
    };
    format!(
        "backup {}: {} records, {} of {} new, {seconds:.1} s, {encrypted}{complete}",
        backup.number,
        backup.records(),
        values::size(new),
        values::size(bytes),
    )
}

fn describe_encryption(backup: &Backup) -> String {
    match &backup.encryption {
        Some(encryption) => format!("encrypted to {}", encryption.recipients.join(", ")),
        None => "not encrypted".to_owned(),
    }
}

/// Loads the partial manifest of an interrupted backup from the lease `id`, and moves it to this process's
/// `lease`. Fails unless that backup has the same cluster and encryption as the fresh manifest `new`.
async fn resume_backup(
    repository: &Repository,
    lease: &Lease,
    id: &str,
    new: &Backup,
) -> Result<Backup, Failure> {
    let attempted = format!("cannot resume the backup {id}");
    let mut backup = repository
        .load_interrupted(id)
        .await
        .map_err(|error| match error.kind {
            Kind::Missing => Failure::new(attempted.clone(), "its saved progress no longer exists")
                .hint("create a new backup"),
            _ => to_failure(attempted.clone(), &error),
        })?;
    if backup.cluster != new.cluster {
        return Err(Failure::new(
            attempted,
            format!("it belongs to cluster {}", backup.cluster),
        ));
    }
    if !backup.has_same_encryption(new) {
        let (before, now) = (describe_encryption(&backup), describe_encryption(new));
        let failure = Failure::new(
            attempted,
            format!("it is {before}, but this command's backup is {now}"),
        );
        return Err(failure.hint("use the same --encrypt-to options as before, or omit --resume"));
    }
    // An earlier release recorded only the number, which changes when the backup is resumed.
    backup.start = Some(backup.start_order());
    (backup.stopped, backup.shares) = (false, Some(ANY_BACKUP.to_owned()));
    let replace = async {
        lease.set_contents(backup.encode()?);
        lease.save().await?;
        // If the old lease cannot be deleted, the newer lease takes precedence.
        let _ = repository.delete_lease(id).await;
        Ok(())
    };
    replace.await.map_err(|error| to_failure(attempted, &error))?;
    Ok(backup)
}

/// State shared by the steps of creating a backup.
struct BackupJob<'a> {
    global: &'a Global,
    options: &'a BackupCreate,
    repository: &'a Repository,
    cluster: &'a Cluster<'a>,
    encrypter: Option<Encrypter>,
    output: Output,
}

/// The error of a failed backup attempt.
struct AttemptError {
    failure: Failure,
    /// True if the destination ran out of space.
    full: bool,
}

impl BackupJob<'_> {
    #[expect(clippy::result_large_err, reason = "a command makes at most two attempts")]
    async fn attempt(&self, resume: Option<&str>) -> Result<Backup, AttemptError> {
        let failed = |failure: Failure| AttemptError {
            failure,
            full: self.repository.destination.take_full_flag(),
        };
        let backup_failed = |error: &Error| failed(to_failure("cannot create a backup", error));
        // Write the lease before looking for older backups. Deletion works in the opposite order, so one side
        // always sees the other.
        let lease_id = new_id();
        let cluster_id = values::show_cluster_id(&self.cluster.layout().cluster_id);
        let mut backup = Backup::new(0, lease_id.clone(), cluster_id, values::now_ms());
        let start = self.repository.next_start().await;
        backup.start = Some(start.map_err(|error| backup_failed(&error))?);
        backup.highest_round = self.cluster.layout().highest_round;
        backup.shares = Some(ANY_BACKUP.to_owned());
        self.set_policies(&mut backup, Vec::new()).map_err(failed)?;
        let contents = backup.encode().map_err(|error| backup_failed(&error))?;
        let lease = self.repository.acquire_lease(&lease_id, contents).await;
        let lease = lease.map_err(|error| backup_failed(&error))?;
        if let Some(id) = resume {
            match resume_backup(self.repository, &lease, id, &backup).await {
                Ok(previous) => backup = previous,
                Err(failure) => {
                    // Release the empty lease, which would only block the deletion of files.
                    let _ = lease.release().await;
                    return Err(failed(failure));
                }
            }
        }
        let result = tokio::select! {
            result = self.run(&mut backup, &lease) => result,
            failure = interrupted("cannot finish the backup") => Err(failure),
        };
        match result {
            // A leftover lease protects only files that this backup references anyway.
            Ok(()) => {
                if let Err(error) = lease.release().await {
                    self.output.note(&format!(
                        "failed to delete the backup's lease, which is harmless: {error}"
                    ));
                }
                Ok(backup)
            }
            Err(failure) => Err(self.abort(backup, lease, &lease_id, failed(failure)).await),
        }
    }

    /// Cleans up after a failed attempt. If the destination is full or no slice was finished, deletes the
    /// partial backup. Otherwise saves its progress for `--resume`.
    async fn abort(
        &self,
        mut backup: Backup,
        lease: Lease,
        lease_id: &str,
        attempt_error: AttemptError,
    ) -> AttemptError {
        if attempt_error.full || backup.slices.is_empty() {
            let _ = lease.release().await;
            let _ = self.repository.discard(&backup).await;
            return attempt_error;
        }
        backup.stopped = true;
        // If the final write fails, the lease has slightly older progress, and expires because its heartbeat
        // stops.
        let lease_id = match backup.encode() {
            Ok(contents) => lease
                .close_resumable(contents)
                .await
                .unwrap_or_else(|_| lease_id.to_owned()),
            Err(_) => lease_id.to_owned(),
        };
        let command = resume_command(&self.options.destination, &lease_id, &backup);
        let hint = format!("progress is kept for a day; to resume: {command}");
        AttemptError {
            failure: attempt_error
                .failure
                .append_hint(hint)
                .with_field(RESUME_ID, lease_id),
            ..attempt_error
        }
    }

    async fn run(&self, backup: &mut Backup, lease: &Lease) -> Result<(), Failure> {
        let backup_failed = |error: &Error| to_failure("cannot create a backup", error);
        let (number, previous) = self.find_previous(backup).await?;
        (backup.number, backup.stopped) = (number, false);
        backup.shares = Some(
            previous
                .as_ref()
                .map_or_else(String::new, |(name, _)| name.to_string()),
        );
        self.cluster.record_topology(backup);
        // A resumed backup has the policies of its first attempt, unless they are encrypted.
        let policies = self.list_policies(&backup.buckets).await?;
        self.set_policies(backup, policies.clone())?;
        Self::checkpoint(backup, lease)?;
        lease.save().await.map_err(|error| backup_failed(&error))?;
        let previous = previous.map(|(_, previous)| previous);
        let abandoned = self.find_abandoned(backup, previous.as_ref()).await?;
        let mut base = previous.map_or_default(|previous| previous.slices);
        base.extend(
            abandoned
                .iter()
                .flat_map(|(_, abandoned)| abandoned.slices.clone()),
        );
        self.drop_damaged_slices(&mut base).await?;
        self.drop_damaged_slices(&mut backup.slices).await?;
        let to_verify = slices_to_verify(number, &base);
        let pending = interleaved_slices().filter(|slice| !backup.slices.contains_key(slice));
        let pending = pending.map(|slice| {
            let base = BaseSlice {
                slice: base.get(&slice).cloned().unwrap_or_default(),
                verify: to_verify.contains(&slice),
            };
            (slice, base)
        });
        let pending = pending.collect();
        self.back_up_slices(backup, lease, pending).await?;
        if !backup.missing_members().is_empty() {
            // A restarted member may have a new address. If the refresh fails, the old addresses remain.
            let _ = self.cluster.refresh_layout().await;
        }
        // Retry the incomplete slices, because a member that was briefly down may be back. This is cheap,
        // since almost all records are already backed up.
        let incomplete = backup.slices.iter().filter(|(_, slice)| !slice.lacks.is_empty());
        let incomplete = incomplete.map(|(number, slice)| {
            let slice = slice.clone();
            (*number, BaseSlice { slice, verify: false })
        });
        let incomplete = incomplete.collect();
        self.back_up_slices(backup, lease, incomplete).await?;
        match live_records::estimate(self.cluster, backup).await {
            Ok(bounds) => backup.live_records = Some(bounds),
            Err(cause) => self.output.note(&format!(
                "cannot sample the records: {cause}; --keep counts this backup's deleted keys as data"
            )),
        }
        self.ensure_files_exist(backup, lease).await?;
        let dead_members = self.cluster.dead_members();
        for slice in backup.slices.values_mut() {
            let causes = dead_members
                .iter()
                .map(|member| (member.clone(), DEAD_MEMBER.to_owned()));
            slice.lacks.extend(causes);
        }
        // The slices can have records of buckets that were created or changed after the first listing.
        let policies = self.list_policies(&policies).await?;
        if !backup.missing_members().is_empty() {
            let quorum = write_quorum::smallest(self.cluster, backup.factor, &policies);
            backup.write_quorum_min = Box::pin(quorum).await.unwrap_or_default();
        }
        self.set_policies(backup, policies)?;
        backup.ended_ms = values::now_ms();
        backup.shares = None;
        // Other backups may have been published concurrently.
        let names = self
            .repository
            .names()
            .await
            .map_err(|error| backup_failed(&error))?;
        let newest = names.last().map_or(0, |name| name.number);
        backup.number = backup.number.max(newest.max(backup.start_order().after) + 1);
        self.repository
            .publish(backup)
            .await
            .map_err(|error| backup_failed(&error))?;
        let confirmed = self.repository.confirm_published(backup).await;
        confirmed.map_err(|error| backup_failed(&error))?;
        for (lease_id, _) in abandoned {
            // If this fails, the lease is deleted within a day.
            let _ = self.repository.delete_lease(&lease_id).await;
        }
        Ok(())
    }

    /// Returns this cluster's interrupted backups that started after its last finished one (`previous`),
    /// oldest first and each with its lease id, so that `backup` can reuse their files.
    async fn find_abandoned(
        &self,
        backup: &Backup,
        previous: Option<&Backup>,
    ) -> Result<Vec<(String, Backup)>, Failure> {
        let abandoned = self.repository.abandoned().await;
        let mut abandoned =
            abandoned.map_err(|error| to_failure("cannot list interrupted backups", &error))?;
        let since = previous.map(Backup::start_order);
        abandoned.retain(|(_, abandoned)| {
            abandoned.cluster == backup.cluster
                && abandoned.id != backup.id
                && Some(abandoned.start_order()) > since
        });
        abandoned.retain(|(_, abandoned)| abandoned.has_same_encryption(backup));
        abandoned.sort_by_key(|(_, abandoned)| abandoned.start_order());
        Ok(abandoned)
    }

    /// Removes the slices that have an unusable file, so that they are written again. Returns
    /// true if there were any.
    async fn drop_damaged_slices(&self, slices: &mut BTreeMap<u32, Slice>) -> Result<bool, Failure> {
        if slices.is_empty() {
            return Ok(false);
        }
        // Clone the slices instead of taking them, so that progress is still saved if the check is
        // interrupted or fails.
        let manifest = Backup {
            slices: slices.clone(),
            ..Backup::new(0, String::new(), String::new(), 0)
        };
        let unusable = self.repository.unusable_files(&manifest).await;
        let unusable =
            unusable.map_err(|error| to_failure("cannot list the files of older backups", &error))?;
        for (file, reason) in &unusable {
            self.output.note(&format!(
                "{file} is {reason}; its records will be written again, from the cluster into the new backup"
            ));
        }
        slices.retain(|_, slice| !slice.files.iter().any(|file| unusable.contains_key(&file.name)));
        Ok(!unusable.is_empty())
    }

    /// Checks that all files of the backup still exist, and rewrites the slices of those that do not. If the
    /// lease expired while the destination was unavailable, another process may have deleted shared files.
    async fn ensure_files_exist(&self, backup: &mut Backup, lease: &Lease) -> Result<(), Failure> {
        for _ in 0..REWRITE_ROUNDS_MAX {
            Self::checkpoint(backup, lease)?;
            lease
                .save()
                .await
                .map_err(|error| to_failure("cannot finish the backup", &error))?;
            if !self.drop_damaged_slices(&mut backup.slices).await? {
                return Ok(());
            }
            let pending = interleaved_slices().filter(|slice| !backup.slices.contains_key(slice));
            let pending = pending.map(|slice| (slice, BaseSlice::default())).collect();
            self.back_up_slices(backup, lease, pending).await?;
        }
        let cause = "another process keeps deleting the backup's files as soon as they are written";
        Err(Failure::new("cannot finish the backup", cause))
    }

    fn checkpoint(backup: &Backup, lease: &Lease) -> Result<(), Failure> {
        let contents = backup.encode();
        lease
            .set_contents(contents.map_err(|error| to_failure("cannot save the backup's progress", &error))?);
        Ok(())
    }

    /// Returns the next backup number, and the newest readable backup whose files `new` can reuse: one with
    /// the same cluster and encryption.
    async fn find_previous(&self, new: &Backup) -> Result<(u64, Option<(BackupName, Backup)>), Failure> {
        let backup_failed = |error: &Error| to_failure("cannot list older backups", error);
        let names = self
            .repository
            .names()
            .await
            .map_err(|error| backup_failed(&error))?;
        let number = names.last().map_or(1, |name| name.number + 1);
        let mut is_newest = true;
        for name in names.iter().rev() {
            match self.repository.load(name).await {
                Ok(backup) if backup.cluster == new.cluster && backup.has_same_encryption(new) => {
                    return Ok((number, Some((name.clone(), backup))));
                }
                Ok(backup) if backup.cluster == new.cluster && is_newest => {
                    is_newest = false;
                    let (before, now) = (describe_encryption(&backup), describe_encryption(new));
                    self.output.note(&format!(
                        "backup {} is {before}, but the new backup is {now}, so they share no files",
                        name.number
                    ));
                }
                Ok(_) => {}
                Err(error) if error.kind == Kind::Missing => {}
                Err(error) if matches!(error.kind, Kind::Damaged | Kind::Newer | Kind::Archived) => {
                    self.output.note(&format!(
                        "{error}; the new backup shares no files with that unreadable backup"
                    ));
                }
                Err(error) => return Err(backup_failed(&error)),
            }
        }
        Ok((number, None))
    }

    /// Returns the current policies and limits. Adds the `earlier` policies that have since been deleted, as far
    /// as a cluster can hold them, because the backup may have records of their buckets.
    async fn list_policies(&self, earlier: &[Bucket]) -> Result<Vec<Bucket>, Failure> {
        let ListBucketsResponse { buckets, limits, .. } = self.list_buckets().await?;
        let buckets = buckets::with_defaults(buckets, limits.iter().map(|limits| &limits.bucket));
        let current = buckets.iter().map(|policy| Bucket::from_listing(policy, &limits));
        let deleted = earlier
            .iter()
            .filter(|old| buckets.iter().all(|policy| policy.name != old.name));
        let free_slots = BUCKETS_MAX.saturating_sub(buckets.len());
        Ok(current.chain(deleted.take(free_slots).cloned()).collect())
    }

    /// Lists the buckets on any reachable member. Prefers a member that is not isolated, and then one whose release
    /// reports the limits.
    async fn list_buckets(&self) -> Result<ListBucketsResponse, Failure> {
        let rank = |listing: &ListBucketsResponse| (!listing.is_isolated, listing.supports_limits);
        let mut result = policies::list(self.global).await;
        for holder in &self.cluster.layout().holders {
            let best = result.as_ref().ok().map(|(_, listing)| rank(listing));
            if best == Some((true, true)) {
                break;
            }
            if let Ok(admin) = Admin::connect_to(&holder.admin_address, self.global).await
                && let Ok(listing) = policies::list_at(&admin).await
                && Some(rank(&listing)) > best
            {
                result = Ok((admin, listing));
            }
        }
        let (admin, listing) = result?;
        if listing.is_isolated {
            let cause = policies::describe_isolation(&admin);
            self.output.note(&format!("warning: {cause}"));
        }
        Ok(listing)
    }

    /// Stores the bucket policies in the manifest. With an encrypter, also marks the backup as encrypted.
    fn set_policies(&self, backup: &mut Backup, policies: Vec<Bucket>) -> Result<(), Failure> {
        let Some(encrypter) = &self.encrypter else {
            backup.buckets = policies;
            return Ok(());
        };
        let sealed = encrypter.seal(backup, policies);
        sealed.map_err(|error| to_failure("cannot create a backup", &error))
    }

    async fn back_up_slices(
        &self,
        backup: &mut Backup,
        lease: &Lease,
        pending: Vec<(u32, BaseSlice)>,
    ) -> Result<(), Failure> {
        let id = backup.id.clone();
        let worker = SliceWorker {
            cluster: self.cluster,
            destination: &self.repository.destination,
            encrypter: self.encrypter.as_ref(),
            id: &id,
            retry_timeout: self.options.give_up_after,
            output: self.output,
            sources: Sources::default(),
            accepts_isolated: false.into(),
        };
        let progress = SliceProgress::start(self.output, "backing up", pending.len() as u64);
        let tasks = pending.iter().map(|(number, base)| {
            let worker = &worker;
            async move { (*number, worker.back_up(*number, base).await) }
        });
        let mut tasks =
            stream::iter(tasks.collect::<Vec<_>>()).buffer_unordered(self.options.concurrency as usize);
        let collect = async {
            let mut checkpointed_at = Instant::now();
            while let Some((number, result)) = tasks.next().await {
                let slice = result?;
                progress.add_slice(slice.bytes());
                backup.slices.insert(number, slice);
                if checkpointed_at.elapsed() > CHECKPOINT_INTERVAL {
                    checkpointed_at = Instant::now();
                    Self::checkpoint(backup, lease)?;
                }
            }
            Self::checkpoint(backup, lease)
        };
        progress
            .report_during(self.cluster, "the cluster", collect)
            .await?;
        progress.finish();
        Ok(())
    }
}

/// Returns all slice numbers in an interleaved order, so that slices that are backed up concurrently rarely
/// share a partition. A node can run only one backup comparison of a partition at a time.
fn interleaved_slices() -> impl Iterator<Item = u32> {
    (0..SLICES).map(|index| index % 16 * 16 + index / 16)
}

/// Returns the slices whose files are read in full and verified before backup `number` reuses them.
fn slices_to_verify(number: u64, base: &BTreeMap<u32, Slice>) -> BTreeSet<u32> {
    let files = base.values().flat_map(|slice| &slice.files);
    let all = files.map(|file| file.bytes).sum::<u64>() <= FULL_VERIFY_BYTES_MAX;
    let due = |slice: &u32| all || u64::from(*slice) % VERIFY_CYCLE == number % VERIFY_CYCLE;
    base.keys().copied().filter(due).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_order_includes_every_slice() {
        assert_eq!(interleaved_slices().collect::<BTreeSet<_>>().len() as u32, SLICES);
    }

    #[test]
    fn rotating_verification_covers_all_slices_of_a_large_backup() {
        let slice = |bytes| {
            let file = dynamo_backup::FileEntry {
                name: String::new(),
                bytes,
                records: 0,
                gone: 0,
                summaries: 0,
                sha256: String::new(),
                buckets: None,
                compacted: false,
            };
            Slice {
                files: vec![file],
                ..Slice::default()
            }
        };
        let small: BTreeMap<u32, Slice> = (0..SLICES).map(|number| (number, slice(1))).collect();
        assert_eq!(slices_to_verify(7, &small).len() as u32, SLICES);
        let large: BTreeMap<u32, Slice> = (0..SLICES).map(|number| (number, slice(1 << 30))).collect();
        let read: BTreeSet<u32> = (40..40 + VERIFY_CYCLE)
            .flat_map(|number| slices_to_verify(number, &large))
            .collect();
        assert_eq!(
            (slices_to_verify(40, &large).len(), read.len() as u32),
            (8, SLICES)
        );
    }
}
