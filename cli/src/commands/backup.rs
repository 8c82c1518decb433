//! The `backup` command, which creates, lists, verifies, restores and deletes backups.
//!
//! A backup destination stores one backup repository. Commands that read or write a backup hold a lease
//! there, which protects its files from concurrent deletion.

mod cluster;

mod create;

mod decrypt;

mod diff;

mod latest;

mod live_records;

pub(super) mod progress;

mod protection;

mod prune;

mod restore_bucket;

mod restore;

mod sources;

mod slice_backup;

mod ttl_removal;

mod write_quorum;

use std::{fmt::Write as _, path::Path as FilePath, process::ExitCode, time::Duration};

use dynamo_backup::{
    Access, Backup as Contents, BackupName, Damage, Decrypter, Destination, Error, Kind, Repository, Slice,
    SliceReader,
    repository::{ANY_BACKUP, DeleteOutcome, Lease, Selector, reader_lease},
    slice::check_without_decrypting,
};
use futures::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::{
    interrupted,
    prompt::{can_prompt, confirm},
};
use crate::{
    cli::{
        Global,
        backup::{Backup, BackupAction, BackupDelete, BackupList, BackupVerify, Credentials},
    },
    connect::{self, AddressSource},
    failure::Failure,
    output::{Columns, Output},
    values,
};

/// How long to keep retrying when the destination is unavailable or throttles requests.
const RETRY_TIMEOUT: Duration = Duration::from_hours(1);
/// How long a reader waits for a write of its lease or a damage marker. A store that only serves reads must
/// not block a restore.
const OPTIONAL_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of backup slices (hash ranges) that a verify or restore reads concurrently. Each holds one file in
/// memory.
const SLICE_CONCURRENCY: usize = 4;

/// Runs the selected `backup` subcommand.
pub(crate) async fn backup(global: &Global, backup: &Backup, output: Output) -> Result<ExitCode, Failure> {
    match &backup.action {
        BackupAction::Create(options) => create::create(global, options, output).await,
        BackupAction::List(options) => list(options, output).await,
        BackupAction::Verify(options) => verify(global, options, output).await,
        BackupAction::Restore(options) => restore::restore(global, options, output).await,
        BackupAction::CancelRestore(options) => restore::cancel(global, options, output).await,
        BackupAction::Delete(options) => delete(global, options, output).await,
    }
}

/// Converts an error from the backup destination into a failure with a hint.
fn to_failure(attempted: impl Into<String>, error: &Error) -> Failure {
    let failure = Failure::new(attempted, error.to_string());
    if let Some(hint) = error.hint() {
        return failure.hint(hint);
    }
    match error.kind {
        Kind::Unauthorized => failure.hint(
            "the credentials in the environment are wrong, expired, or lack permission; also check that \
             this machine's clock is accurate to within 15 minutes",
        ),
        Kind::Full => failure.hint("free up space, or delete old backups: dynamoctl backup delete"),
        Kind::Transient => failure
            .hint("the backup destination was unavailable for too long, or throttled too many requests"),
        _ => failure,
    }
}

/// Opens the backup repository at `address`. With `create`, a missing local directory is created. The first
/// request fails fast unless it is throttled; later requests retry for up to [`RETRY_TIMEOUT`].
async fn open_repository(
    address: &str,
    credentials: Credentials,
    create: bool,
    output: Output,
) -> Result<Repository, Failure> {
    let access = Access {
        identity: credentials.identity,
        create,
    };
    // The error already includes the address.
    let attempted = "cannot open the backup destination";
    let is_new = create && !address.contains("://") && !FilePath::new(address).exists();
    let destination = Destination::open(address, access).map_err(|error| to_failure(attempted, &error))?;
    if is_new && let Ok(absolute) = std::path::absolute(address) {
        output.note(&format!("created the directory {}", absolute.display()));
    }
    let repository = Repository {
        destination: destination.clone(),
    };
    if let Err(error) = repository.names().await
        && !error.is_throttled
    {
        return Err(to_failure(attempted, &error));
    }
    let on_retry = move |error: &Error| output.note(&format!("{error}; trying again for up to an hour"));
    Ok(Repository {
        destination: destination.with_retries(RETRY_TIMEOUT, on_retry),
    })
}

/// Splits a backup address such as `s3://acme/demo/42` into the destination and the backup selector.
fn parse_address(address: &str) -> Result<(&str, Selector), Failure> {
    let split = address.trim_end_matches('/').rsplit_once('/');
    let parsed = split.and_then(|(destination, name)| Some((destination, name.parse().ok()?)));
    parsed.ok_or_else(|| {
        let cause = "the address must end with the number of a backup, or with latest";
        Failure::new(format!("cannot find the backup {address}"), cause)
            .hint("`dynamoctl backup list DESTINATION` shows all")
    })
}

/// Runs a write that a reader does not depend on, for at most [`OPTIONAL_WRITE_TIMEOUT`].
async fn try_write(write: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
    let result = tokio::time::timeout(OPTIONAL_WRITE_TIMEOUT, write).await;
    result.unwrap_or_else(|_| {
        Err(Error::new(
            Kind::Transient,
            "a write to the destination timed out",
        ))
    })
}

/// A backup opened for reading. A lease protects its files from deletion until it is closed.
struct OpenBackup {
    repository: Repository,
    /// Renewed in the background even if the first write has failed.
    lease: Lease,
    name: BackupName,
    backup: Contents,
    /// Set by [`unseal`](Self::unseal) if the backup is encrypted.
    decrypter: Option<Decrypter>,
}

impl OpenBackup {
    async fn open(
        global: &Global,
        address: &str,
        credentials: Credentials,
        output: Output,
    ) -> Result<Self, Failure> {
        let (destination, selector) = parse_address(address)?;
        let repository = open_repository(destination, credentials, false, output).await?;
        Self::from_repository(global, repository, address, &selector, output).await
    }

    /// Acquires a lease and loads the backup's manifest. `address` is used only in error messages.
    async fn from_repository(
        global: &Global,
        repository: Repository,
        address: &str,
        selector: &Selector,
        output: Output,
    ) -> Result<Self, Failure> {
        // Write the lease before looking up the backup. Deletion works in the opposite order, so one side
        // always sees the other.
        let lease = repository.start_lease(&new_id(), reader_lease(ANY_BACKUP));
        let saved = try_write(lease.save()).await;
        if let Err(error) = &saved {
            output.note(&format!(
                "{error}; cannot write a lease there, so do not delete any backup until this command has \
                 finished: the files being read are not protected from deletion"
            ));
        }
        match Box::pin(latest::find(global, &repository, address, selector, output)).await {
            Ok((name, backup)) => {
                lease.set_contents(reader_lease(&name.to_string()));
                if saved.is_ok() {
                    // If this write fails, the lease only protects more files than necessary until its next
                    // renewal.
                    let _ = try_write(lease.save()).await;
                }
                Ok(Self {
                    repository,
                    lease,
                    name,
                    backup,
                    decrypter: None,
                })
            }
            Err(failure) => {
                let _ = try_write(lease.release()).await;
                Err(failure)
            }
        }
    }

    /// Returns a reader for a slice of the backup that continues after damaged files.
    fn reader<'a>(&'a self, slice: &'a Slice) -> SliceReader<'a> {
        SliceReader::lenient(&self.repository.destination, slice).with_decrypter(self.decrypter.as_ref())
    }

    /// Returns true if the backup is encrypted and has not been unsealed, so its records cannot be read.
    fn is_sealed(&self) -> bool {
        self.backup.encryption.is_some() && self.decrypter.is_none()
    }

    /// Releases the lease that protects the backup's files. If that fails, the lease expires within a minute.
    async fn close(self) {
        let _ = try_write(self.lease.release()).await;
    }

    /// Records damaged files in the repository, so that later backups rewrite their records. Best effort:
    /// later backups detect most damage on their own.
    async fn mark_damaged(&self, damages: &[Damage]) {
        for damage in damages {
            let marker = self.repository.mark_damaged([damage.file.as_str()]);
            if try_write(marker).await.is_err() {
                break;
            }
        }
    }
}

/// Formats the damaged files for display, one per line.
fn format_damages(damages: &[Damage]) -> String {
    let line = |damage: &Damage| format_damage(&damage.error.to_string(), damage.records);
    damages.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn format_damage(reason: &str, records: u64) -> String {
    match records {
        0 => reason.to_owned(),
        1 => format!("{reason}: 1 record"),
        _ => format!("{reason}: {records} records"),
    }
}

fn new_id() -> String {
    format!("{:08x}", rand::random::<u32>())
}

async fn list(options: &BackupList, output: Output) -> Result<ExitCode, Failure> {
    let repository = open_repository(&options.destination, options.credentials, false, output).await?;
    let list_failed = |error: Error| to_failure("cannot list the backups", &error);
    let all = repository.load_all().await.map_err(list_failed)?;
    let unfinished = repository.unfinished().await.map_err(list_failed)?;
    let json = all.iter().map(|(name, backup)| match backup {
        Ok(backup) => summary_json(name, backup),
        Err(error) => json!({ "number": name.number, "id": name.id, "error": error.to_string() }),
    });
    let open = unfinished
        .iter()
        .map(|(id, backup)| json!({ "id": id, "began_ms": backup.began_ms, "records": backup.records() }));
    let json = json!({
        "destination": options.destination, "place": options.destination,
        "backups": json.collect::<Vec<_>>(), "unfinished": open.collect::<Vec<_>>(),
    });
    output.print(&json, |output| {
        let mut text = format_list(&all, output);
        for (id, backup) in &unfinished {
            let (started_at, records) = (format_time(backup.began_ms), backup.records());
            let _ = write!(
                text,
                "\nnot finished: {id}, begun {started_at}, with {records} records so far. If it is no longer \
                 running, resume it with: {}",
                resume_command(&options.destination, id, backup)
            );
        }
        text
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the command that resumes the unfinished `backup`, whose lease is `id`.
fn resume_command(destination: &str, id: &str, backup: &Contents) -> String {
    let recipients = match backup.encryption {
        Some(_) => ", with the same --encrypt-to options as before",
        None => "",
    };
    format!("dynamoctl backup create {destination} --resume {id}{recipients}")
}

/// Returns the JSON summary of a backup.
fn summary_json(name: &BackupName, backup: &Contents) -> Value {
    let (bytes, new_bytes) = backup.bytes();
    json!({
        "number": name.number, "id": name.id, "cluster_id": backup.cluster, "began_ms": backup.began_ms,
        "ended_ms": backup.ended_ms, "records": backup.records(), "bytes": bytes, "new_bytes": new_bytes,
        "complete": backup.is_complete(), "missing_members": backup.missing_members(),
        "lacks": backup.missing_members(),
        "encrypted_to": backup.encryption.as_ref().map(|encryption| &encryption.recipients),
    })
}

fn format_list(all: &[(BackupName, Result<Contents, Error>)], output: Output) -> String {
    if all.is_empty() {
        return "there are no backups".to_owned();
    }
    let mut backups = all.iter().filter_map(|(_, backup)| backup.as_ref().ok());
    let has_encrypted = backups.any(|backup| backup.encryption.is_some());
    let mut headers = vec!["BACKUP", "BEGAN", "RECORDS", "SIZE", "NEW", "COMPLETE", "CLUSTER"];
    headers.extend(has_encrypted.then_some("ENCRYPTED TO"));
    let mut columns = Columns::new(&headers, &[0, 2, 3, 4]);
    let mut notes = String::new();
    for (name, backup) in all {
        let label = display_name(name, all);
        match backup {
            Ok(backup) => {
                let (bytes, new) = backup.bytes();
                let mut row = vec![
                    label.clone(),
                    format_time(backup.began_ms),
                    backup.records().to_string(),
                    values::size(bytes),
                    values::size(new),
                    if backup.is_complete() { "yes" } else { "no" }.to_owned(),
                    backup.cluster.clone(),
                ];
                row.extend(has_encrypted.then(|| match &backup.encryption {
                    Some(encryption) => encryption.recipients.join(","),
                    None => "not encrypted".to_owned(),
                }));
                columns.row(row);
                if let Some(missing) = describe_missing(backup) {
                    let _ = write!(notes, "\n{label} {missing}");
                }
            }
            Err(error) => {
                let _ = write!(notes, "\n{label} cannot be read: {error}");
            }
        }
    }
    output.table(&columns) + &notes
}

/// Returns the backup's number, or its full name if another backup has the same number.
fn display_name(name: &BackupName, all: &[(BackupName, Result<Contents, Error>)]) -> String {
    let same_number = all.iter().filter(|(other, _)| other.number == name.number);
    match same_number.count() {
        0 | 1 => name.number.to_string(),
        _ => name.to_string(),
    }
}

fn format_time(ms: u64) -> String {
    let at = i64::try_from(ms)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    at.map_or_else(String::new, |at| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

/// Names the cluster that a backup belongs to, and the backup's start time.
fn describe_source(backup: &Contents) -> String {
    format!(
        "cluster {}, begun {}",
        backup.cluster,
        format_time(backup.began_ms)
    )
}

/// Describes the effect of the members that did not respond, as a phrase such as "lacks writes that …". Returns
/// `None` if all members responded.
fn describe_missing(backup: &Contents) -> Option<String> {
    let missing = Some(backup.missing_members()).filter(|missing| !missing.is_empty())?;
    let members: Vec<&str> = missing.keys().copied().collect();
    let reasons: Vec<String> = missing
        .iter()
        .map(|(member, reason)| format!("{member}: {reason}"))
        .collect();
    let (members, reasons) = (members.join(" and "), reasons.join("; "));
    Some(if backup.is_complete() {
        let quorum = backup.write_quorum_min;
        format!(
            "has every write with a quorum of {quorum} or more, although {members} did not respond ({reasons})"
        )
    } else {
        format!("lacks writes that only {members} had acknowledged ({reasons})")
    })
}

async fn verify(global: &Global, options: &BackupVerify, output: Output) -> Result<ExitCode, Failure> {
    let attempted = format!("cannot verify the backup {}", options.backup);
    let identities = decrypt::load_identities(&options.decryption, &attempted)?;
    let mut source = OpenBackup::open(global, &options.backup, options.credentials, output).await?;
    if identities.is_some() {
        source = source.unseal(identities, &attempted, output).await?;
    }
    let is_sealed = source.is_sealed();
    Box::pin(warn_unless_own_backup(global, &source.backup, output)).await;
    let check = async {
        let damages = find_damage(&source, output).await?;
        source.mark_damaged(&damages).await;
        Ok::<_, Failure>(damages)
    };
    let checked = tokio::select! {
        checked = check => checked,
        failure = interrupted(&attempted) => Err(failure),
    };
    let (name, backup) = (source.name.clone(), source.backup.clone());
    let destination = source.repository.destination.display_address().to_owned();
    source.close().await;
    let damages = checked?;
    let mut json = summary_json(&name, &backup);
    json["errors"] = damages.iter().map(|damage| damage.error.to_string()).collect();
    if backup.encryption.is_some() {
        json["decrypted"] = json!(!is_sealed);
    }
    if damages.is_empty() {
        output.print(&json, |_| {
            let missing =
                describe_missing(&backup).map_or_else(String::new, |missing| format!("; it {missing}"));
            let decrypted = if is_sealed {
                " according to the checksums, but were not decrypted (--identity-file tests the private key)"
            } else {
                ""
            };
            format!(
                "backup {}: all {} records are intact{decrypted}{missing}",
                name.number,
                backup.records()
            )
        })?;
        return Ok(ExitCode::SUCCESS);
    }
    output.print(&json, |_| String::new())?;
    let recipients = backup.encryption.map_or("", |_| " --encrypt-to RECIPIENT");
    Err(Failure::new(attempted, format_damages(&damages)).hint(format!(
        "the rest of the backup can be restored. A new backup rewrites the records of the damaged files: \
         dynamoctl backup create {destination}{recipients}"
    )))
}

/// Warns if the command line names a cluster, and `backup` is not known to be that cluster's. A backup must stay
/// verifiable and deletable while its cluster is down.
async fn warn_unless_own_backup(global: &Global, backup: &Contents, output: Output) {
    let sources = [&global.endpoint_selection, &global.admin_selection].map(|selection| selection.source);
    if !sources.contains(&AddressSource::CommandLine) {
        return;
    }
    let selected = match connect::cluster_id(global).await {
        Some(id) if id == backup.cluster => return,
        Some(id) => format!("has the ID {id}"),
        None => "cannot be reached".to_owned(),
    };
    output.note(&format!(
        "warning: the backup is from cluster {}, but the cluster at the given address {selected}",
        backup.cluster
    ));
}

/// Reads every file of a backup and returns those that are missing or damaged.
async fn find_damage(source: &OpenBackup, output: Output) -> Result<Vec<Damage>, Failure> {
    let bar = output.progress(
        Some(source.backup.slices.len() as u64),
        "{wide_bar} {percent} % {elapsed}",
    );
    let destination = &source.repository.destination;
    let reads = source.backup.slices.values().map(|slice| async move {
        if source.is_sealed() {
            return check_without_decrypting(destination, slice).await;
        }
        let mut reader = source.reader(slice);
        while reader.next().await?.is_some() {}
        Ok::<_, Error>(reader.damages().to_vec())
    });
    let mut reads = stream::iter(reads.collect::<Vec<_>>()).buffer_unordered(SLICE_CONCURRENCY);
    let mut damages = Vec::new();
    while let Some(read) = reads.next().await {
        bar.inc(1);
        damages.extend(read.map_err(|error| to_failure("cannot read the backup", &error))?);
    }
    bar.finish_and_clear();
    Ok(damages)
}

async fn delete(global: &Global, options: &BackupDelete, output: Output) -> Result<ExitCode, Failure> {
    let (destination, selector) = parse_address(&options.backup)?;
    let attempted = format!("cannot delete the backup {}", options.backup);
    let Selector::Number(number, id) = selector else {
        return Err(Failure::new(attempted, "specify its number instead of latest"));
    };
    let repository = open_repository(destination, options.credentials, false, output).await?;
    let to_failure = |error: &Error| to_failure(attempted.clone(), error);
    let name = repository.resolve(number, id.as_deref()).await;
    if let Err(error) = &name
        && error.kind == Kind::Missing
        && repository.has_unfinished_deletion().await
    {
        if !options.yes {
            return Err(to_failure(error).hint("an earlier deletion is unfinished; pass --yes to resume it"));
        }
        let deleted = repository.delete(&[]).await.map_err(|error| to_failure(&error))?;
        output.note(&format!(
            "resumed an earlier deletion{}",
            describe_freed(&deleted)
        ));
    }
    let name = name.map_err(|error| to_failure(&error))?;
    // A damaged backup must remain deletable.
    let backup = repository.load(&name).await;
    let source = match &backup {
        Ok(backup) => describe_source(backup),
        Err(error) => format!("an unknown cluster ({error})"),
    };
    output.note(&format!("backup {} is from {source}", name.number));
    let backup = backup.ok();
    if let Some(backup) = &backup {
        Box::pin(warn_unless_own_backup(global, backup, output)).await;
    }
    if !options.yes {
        output.note(&format!(
            "backup {} in {destination} would be deleted",
            name.number
        ));
        if !can_prompt() {
            let cause = "confirmation is required, but there is no terminal to prompt on";
            return Err(Failure::new(attempted, cause).hint("pass --yes to delete it"));
        }
        if !confirm().await? {
            return Ok(ExitCode::FAILURE);
        }
    }
    let deleted = repository
        .delete(std::slice::from_ref(&name))
        .await
        .map_err(|error| to_failure(&error))?;
    let json = json!({
        "number": name.number, "id": name.id, "bytes": deleted.bytes,
        "cluster_id": backup.as_ref().map(|backup| &backup.cluster),
        "began_ms": backup.as_ref().map(|backup| backup.began_ms),
        "files_in_use": deleted.files_in_use, "files_stay": deleted.files_in_use,
    });
    output.print(&json, |_| {
        format!("deleted backup {}{}", name.number, describe_freed(&deleted))
    })?;
    Ok(ExitCode::SUCCESS)
}

fn describe_freed(deleted: &DeleteOutcome) -> String {
    if deleted.files_in_use {
        return "; its files are kept until the next deletion, because a backup is being written or read there"
            .to_owned();
    }
    if let Some(number) = deleted.unreadable {
        return format!(
            "; its files are kept as long as backup {number} exists, which is damaged, so the files that \
             it needs are unknown"
        );
    }
    format!(", which freed {}", values::size(deleted.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_argument_parses_into_destination_and_number() {
        let (destination, selector) = parse_address("s3://acme/demo/42").unwrap();
        assert_eq!(
            (destination, selector),
            ("s3://acme/demo", Selector::Number(42, None))
        );
        assert_eq!(parse_address("/mnt/latest/").unwrap(), ("/mnt", Selector::Latest));
        assert!(parse_address("/mnt/backups").is_err() && parse_address("42").is_err());
    }
}
