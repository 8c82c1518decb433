//! Arguments of `backup`, which copies a whole cluster to external storage and restores it.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, error::ErrorKind};
use dynamo_backup::encryption::has_private_key;

use crate::values;

/// The environment variable of `--encrypt-to`.
pub(crate) const RECIPIENTS_VARIABLE: &str = "DYNAMO_BACKUP_ENCRYPT_TO";

/// Back up and restore the cluster
///
/// A DESTINATION is a directory, s3://BUCKET/PATH for S3-compatible storage, gs://BUCKET/PATH for Google
/// Cloud Storage or az://CONTAINER/PATH for Azure. A BACKUP is a destination followed by a backup number,
/// such as s3://acme/demo/42, or s3://acme/demo/latest. `latest` is the newest of the cluster's own backups, or
/// of all backups if it has none. It is an error if those belong to several clusters, or the newest is
/// incomplete. Credentials come from environment variables such as AWS_ENDPOINT, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
///
/// The command connects directly to every member, at its advertised admin address.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl backup create /mnt/backups --keep 14
  dynamoctl backup list /mnt/backups
  dynamoctl backup restore /mnt/backups/latest                       # into a new cluster
  dynamoctl backup restore /mnt/backups/42 --only carts --into carts-old")]
pub(crate) struct Backup {
    #[command(subcommand)]
    pub(crate) action: BackupAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupAction {
    Create(BackupCreate),
    List(BackupList),
    Verify(BackupVerify),
    Restore(BackupRestore),
    CancelRestore(BackupCancelRestore),
    Delete(BackupDelete),
}

impl BackupAction {
    /// Returns true if the command runs at the lowest CPU priority. A restore does not, because users wait for it.
    #[cfg(unix)]
    pub(crate) fn is_background_work(&self) -> bool {
        matches!(self, Self::Create(_) | Self::Verify(_))
    }
}

/// Authentication options for a backup destination.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Credentials {
    /// Use the cloud identity of this machine or pod if the environment has no credentials
    #[arg(long)]
    pub(crate) identity: bool,
}

/// The private keys for reading an encrypted backup.
#[derive(Debug, Args)]
pub(crate) struct Decryption {
    /// File with an age private key (AGE-SECRET-KEY-...) that decrypts the backup; it may contain several
    // The value is hidden from the help, in case it is the key itself.
    #[arg(
        long,
        value_name = "FILE",
        env = "DYNAMO_BACKUP_IDENTITY_FILE",
        hide_env_values = true
    )]
    pub(crate) identity_file: Option<PathBuf>,
}

/// Back up all buckets
///
/// Backups are incremental: only the changes since the last backup in the same destination are written. The
/// cluster keeps serving reads and writes. The backup contains every write that was acknowledged before it
/// started. If members did not respond, `list` shows them. The backup is still complete if they are fewer than
/// the write quorum (W) of every bucket. Otherwise it is kept, but the exit code is 1. The command runs at the
/// lowest CPU priority.
///
/// With --encrypt-to, the backup is encrypted with age. Creating, listing and deleting backups need no
/// private key. The first backup after a change of the recipients is a full backup.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl backup create /mnt/backups
  dynamoctl backup create s3://acme/demo --keep 14
  dynamoctl backup create s3://acme/demo --encrypt-to-file recipients.txt
  dynamoctl backup create s3://acme/demo --resume 7f3a91bc")]
pub(crate) struct BackupCreate {
    /// Backup destination: a directory, or an s3://, gs:// or az:// URL
    #[arg(value_parser = parse_location)]
    pub(crate) destination: String,
    /// After the backup, delete this cluster's backups that are older than its newest NUMBER complete ones
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keep: Option<u64>,
    /// Apply --keep even if the newer backups are nearly empty or no longer encrypted
    #[arg(long, requires = "keep")]
    pub(crate) force_prune: bool,
    /// Fail unless the cluster has this ID, so that a schedule does not back up an empty replacement
    #[arg(long, value_name = "UUID", env = "DYNAMO_BACKUP_CLUSTER_ID")]
    pub(crate) cluster_id: Option<String>,
    /// Exit with 0 even if the backup is incomplete
    #[arg(long, env = "DYNAMO_BACKUP_ALLOW_INCOMPLETE")]
    pub(crate) allow_incomplete: bool,
    /// Resume an interrupted backup, using the id from its error message
    #[arg(long, value_name = "ID")]
    pub(crate) resume: Option<String>,
    /// Encrypt the backup to this age public key (age1...); repeat the option or use commas for several keys
    // Clap must neither validate nor display the value, in case it is a private key.
    #[arg(
        long,
        value_name = "RECIPIENT",
        env = RECIPIENTS_VARIABLE,
        value_delimiter = ',',
        hide_env_values = true,
        allow_hyphen_values = true
    )]
    pub(crate) encrypt_to: Vec<String>,
    /// Encrypt the backup to the age public keys in this file, one per line
    #[arg(long, value_name = "FILE")]
    pub(crate) encrypt_to_file: Vec<PathBuf>,
    /// Number of slices (256 equal ranges of the key hash space) to back up concurrently
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=32))]
    pub(crate) concurrency: u32,
    /// How long to keep retrying while no replica of a partition responds
    #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "2m")]
    pub(crate) give_up_after: Duration,
    #[command(flatten)]
    pub(crate) credentials: Credentials,
}

/// List the backups in a destination
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl backup list /mnt/backups")]
pub(crate) struct BackupList {
    /// Backup destination: a directory, or an s3://, gs:// or az:// URL
    #[arg(value_parser = parse_location)]
    pub(crate) destination: String,
    #[command(flatten)]
    pub(crate) credentials: Credentials,
}

/// Read a whole backup and verify its integrity
///
/// For an encrypted backup, the command verifies the checksums of all files. With --identity-file, it also
/// decrypts every record.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl backup verify /mnt/backups/latest
  dynamoctl backup verify /mnt/backups/latest --identity-file key.txt")]
pub(crate) struct BackupVerify {
    /// Backup to verify: DESTINATION/NUMBER or DESTINATION/latest
    #[arg(value_name = "BACKUP", value_parser = parse_location)]
    pub(crate) backup: String,
    #[command(flatten)]
    pub(crate) decryption: Decryption,
    #[command(flatten)]
    pub(crate) credentials: Credentials,
}

/// Restore a backup into a new cluster, or a single bucket into any cluster
///
/// A full restore needs an empty cluster, which may have different members, zones, partitions and replicas.
/// The cluster accepts writes immediately, and serves reads once the restore is complete. If the command is
/// interrupted, run it again: it resumes with the same backup, even if a newer one exists by then. `dynamoctl
/// backup cancel-restore` cancels the restore.
///
/// If backup files are corrupt or missing, the command restores everything else, lists those files, and
/// fails. Every later run for that backup repeats the list and fails too.
///
/// With --only, one bucket is restored into a running cluster. By default, existing keys are left unchanged.
///
/// A full restore fails if all keys of the backup have expired, and --only fails if it restores no key.
/// Repeating a restore succeeds while the backup's values are still in place.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl backup restore s3://acme/demo/latest
  dynamoctl backup restore /mnt/backups/42 --only carts --prefix user-7 --into carts-old")]
pub(crate) struct BackupRestore {
    /// Backup to restore: DESTINATION/NUMBER or DESTINATION/latest
    #[arg(value_name = "BACKUP", value_parser = parse_location)]
    pub(crate) backup: String,
    /// Restore only this bucket; the cluster does not have to be empty
    #[arg(long, value_name = "BUCKET", value_parser = values::target_name)]
    pub(crate) only: Option<String>,
    /// Restore only keys with this prefix
    #[arg(long, requires = "only")]
    pub(crate) prefix: Option<String>,
    /// Restore the keys of the --only bucket into this bucket instead
    #[arg(long, requires = "only", value_name = "BUCKET", value_parser = values::target_name)]
    pub(crate) into: Option<String>,
    /// Overwrite existing keys with their values from the backup, instead of leaving them unchanged
    #[arg(long, requires = "only")]
    pub(crate) replace: bool,
    /// Write data types even if another region's writes may be missing; its deletes, imports and restores of
    /// the same keys then falsify the values
    #[arg(long, requires = "only")]
    pub(crate) skip_region_check: bool,
    /// Cancel an unfinished restore of another backup, and restore this backup instead
    #[arg(long, conflicts_with = "only")]
    pub(crate) instead: bool,
    /// How long to keep retrying while the cluster accepts no data
    #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "2m")]
    pub(crate) give_up_after: Duration,
    #[command(flatten)]
    pub(crate) decryption: Decryption,
    #[command(flatten)]
    pub(crate) credentials: Credentials,
}

/// Cancel a full restore, so that the cluster serves reads without the backup
///
/// The data restored so far is removed. Data that clients wrote during the restore is kept. If the command is
/// interrupted, run it again. To restore a different backup, use `dynamoctl backup restore --instead`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl backup cancel-restore")]
pub(crate) struct BackupCancelRestore {
    /// Skip the confirmation prompt
    #[arg(long)]
    pub(crate) yes: bool,
    /// How long to keep retrying while a member does not respond
    #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "2m")]
    pub(crate) give_up_after: Duration,
}

/// Delete a backup
///
/// Files shared with other backups are kept. If a backup in the same destination is being written or read,
/// the files that it may need are kept, and a later deletion removes them.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl backup delete /mnt/backups/40")]
pub(crate) struct BackupDelete {
    /// Backup to delete: DESTINATION/NUMBER
    #[arg(value_name = "BACKUP", value_parser = parse_location)]
    pub(crate) backup: String,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) credentials: Credentials,
}

/// Rejects a private key as a destination or backup, which is how `--identity KEY` parses.
fn parse_location(text: &str) -> Result<String, &'static str> {
    if has_private_key(text) {
        return Err("expected a location, but found a private key");
    }
    Ok(text.to_owned())
}

/// Replaces a usage error that quotes a private key from the command line.
pub(crate) fn hide_private_key(error: clap::Error) -> clap::Error {
    if !error.use_stderr() || !has_private_key(&error.to_string()) {
        return error;
    }
    let message = "a private key was given on the command line; pass the name of its file with \
                   --identity-file FILE (--identity selects cloud credentials, and takes no value)\n";
    clap::Error::raw(ErrorKind::InvalidValue, message)
}
