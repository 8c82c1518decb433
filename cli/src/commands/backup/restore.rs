//! `backup restore`: restores a full backup into an empty cluster of any topology. `--only` is handled by
//! `restore_bucket`.

use std::process::ExitCode;

use dynamo_backup::{
    Bucket, Damage, Record, Slice,
    restore::{RestoreError, RestoreStart, RestoreStep, Restorer},
};
use dynamo_core::version::KeyState;
use dynamo_proto::admin::{self, ListBucketsRequest, SetBucketRequest, admin_client::AdminClient, bucket};
use dynamo_proto::backup_error::PARTIAL_RESTORE;
use futures::{TryStreamExt as _, stream};
use serde_json::{Value, json};

use super::{
    OpenBackup, SLICE_CONCURRENCY, cancel,
    cluster::Cluster,
    decrypt::load_identities,
    format_damages, interrupted, restore_bucket,
    select::{Selection, describe_backup, id, select_backup},
    to_failure,
};
use crate::{
    cli::{Global, backup::BackupRestore},
    connect::Admin,
    failure::Failure,
    output::Output,
    values,
};

pub(super) const ATTEMPTED: &str = "cannot restore the backup";
const RESUME_HINT: &str =
    "run the same command again to resume, or cancel with: dynamoctl backup cancel-restore";

pub(super) async fn restore(
    global: &Global,
    options: &BackupRestore,
    output: Output,
) -> Result<ExitCode, Failure> {
    let identities = load_identities(&options.decryption, ATTEMPTED)?;
    let Some(bucket) = &options.only else {
        let cluster = Cluster::discover(global).await?;
        cluster.check_reachable().await?;
        let restorer = Restorer {
            members: &cluster,
            layout: &cluster.layout(),
            retry_timeout: options.give_up_after,
            notify: &|note| output.note(note),
        };
        return match select_backup(restorer.current_restore().await, options, output).await? {
            Selection::Restore {
                source,
                replace_other,
            } => {
                let source = source.unseal(identities, ATTEMPTED, output).await?;
                let restored = tokio::select! {
                    restored = restore_cluster(global, &restorer, &source, replace_other, output) => restored,
                    failure = interrupted(ATTEMPTED) => Err(failure.hint(RESUME_HINT)),
                };
                source.close().await;
                restored
            }
            Selection::AlreadyRestored(finished) => {
                let result = restorer
                    .finish(finished.restore_id, RestoreStart::Finishing)
                    .await;
                result.map_err(|error| restore_failure(&error))?;
                report_already_restored(&json!({ "records": 0 }), &describe_backup(&finished), output)
            }
        };
    };
    let source = OpenBackup::open(&options.backup, options.credentials, output).await?;
    let source = source.unseal(identities, ATTEMPTED, output).await?;
    let restored = tokio::select! {
        restored = restore_bucket::restore_bucket(global, options, bucket, &source, output) => restored,
        failure = interrupted(ATTEMPTED) => Err(failure.hint("run the same command again to resume")),
    };
    source.close().await;
    restored
}

/// Reports success for a backup that was already restored. An automated caller, such as a Job, may retry
/// because it missed the earlier success.
fn report_already_restored(json: &Value, backup: &str, output: Output) -> Result<ExitCode, Failure> {
    let mut json = json.clone();
    json["before"] = json!(true);
    output.print(&json, |_| {
        format!("{backup} was restored here before; nothing was changed")
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn restore_cluster(
    global: &Global,
    restorer: &Restorer<'_, Cluster<'_>>,
    source: &OpenBackup,
    replace_other: bool,
    output: Output,
) -> Result<ExitCode, Failure> {
    let (id, backup) = (
        id(&source.name),
        format!(
            "{}/{}",
            source.repository.destination.display_address(),
            source.name
        ),
    );
    let (records, number) = (source.backup.records(), source.name.number);
    let mut json = json!({ "number": number, "id": source.name.id, "records": records });
    let start = restorer.begin(id, &backup, replace_other).await;
    let start = start.map_err(|error| restore_failure(&error))?;
    if start == RestoreStart::AlreadyRestored {
        return report_already_restored(&json, &format!("backup {number}"), output);
    }
    let mut totals = SliceOutcome::default();
    if start != RestoreStart::Finishing {
        let raised = restorer
            .raise_tokens(source.backup.highest_round, source.backup.began_ms)
            .await;
        raised.map_err(|error| restore_failure(&error))?;
        let notes = set_buckets(global, &source.backup.buckets, restorer.layout.factor).await?;
        for note in &notes {
            output.note(note);
        }
        let bar = output.progress(
            Some(source.backup.slices.len() as u64),
            "{wide_bar} {percent} % {elapsed} (eta {eta})",
        );
        let slices = source.backup.slices.values();
        let slices = slices.map(|slice| restore_slice(restorer, id, source, slice));
        let mut slices = stream::iter(slices.map(Ok::<_, Failure>).collect::<Vec<_>>())
            .try_buffer_unordered(SLICE_CONCURRENCY);
        while let Some(slice) = slices.try_next().await? {
            totals.expired += slice.expired;
            totals.damages.extend(slice.damages);
            bar.inc(1);
        }
        bar.finish_and_clear();
    }
    let finished = restorer.finish(id, start).await;
    if finished.is_err() && !totals.damages.is_empty() {
        // Report the damage now, because a rerun may skip the loading step and never see these files.
        output.note(&format!(
            "files of the backup are damaged, so some restored records are missing or older than in the \
             backup:\n{}",
            format_damages(&totals.damages)
        ));
    }
    finished.map_err(|error| restore_failure(&error))?;
    json["expired"] = json!(totals.expired);
    if !totals.damages.is_empty() {
        source.mark_damaged(&totals.damages).await;
        let missing = totals.damages.iter().map(|damage| {
            json!({ "file": damage.file, "records": damage.records, "why": damage.error.to_string() })
        });
        json["missing"] = missing.collect();
        output.print(&json, |_| String::new())?;
        let attempted = format!("cannot restore all of backup {number}");
        let failure =
            Failure::new(attempted, format_damages(&totals.damages)).with_field(PARTIAL_RESTORE, true);
        return Err(failure.hint(
            "everything else was restored, and the cluster is serving. The records counted above are \
             missing, or have their values from an earlier backup; `dynamoctl backup restore --only \
             BUCKET` can recover them from another backup",
        ));
    }
    output.print(&json, |_| {
        let expired = match totals.expired {
            0 => String::new(),
            count => format!("; {count} of them had expired"),
        };
        format!("restored backup {number}: {records} records, checksums verified on all members{expired}")
    })?;
    Ok(ExitCode::SUCCESS)
}

/// The result of restoring one or more slices.
#[derive(Default)]
struct SliceOutcome {
    /// Number of restored records whose TTL had already expired at the time of the restore.
    expired: u64,
    damages: Vec<Damage>,
}

/// Sends the records of one backup slice to the members, as part of the restore `id`. Damaged files are
/// reported in the result and do not stop the restore.
async fn restore_slice(
    restorer: &Restorer<'_, Cluster<'_>>,
    id: u64,
    source: &OpenBackup,
    slice: &Slice,
) -> Result<SliceOutcome, Failure> {
    let mut reader = source.reader(slice);
    let mut expired = 0;
    while let Some(records) = reader
        .next()
        .await
        .map_err(|error| to_failure(ATTEMPTED, &error))?
    {
        let now_ms = values::now_ms();
        expired += records
            .iter()
            .filter(|record| has_expired(record, now_ms))
            .count() as u64;
        let sent = restorer.send_records(id, records).await;
        sent.map_err(|error| restore_failure(&error))?;
    }
    let damages = reader.damages().to_vec();
    Ok(SliceOutcome { expired, damages })
}

/// Converts a halted restore into a failure, with a hint for the step that failed.
pub(super) fn restore_failure(error: &RestoreError) -> Failure {
    if matches!(
        error,
        RestoreError::AlreadyComplete | RestoreError::PartlyComplete
    ) {
        return Failure::new(cancel::ATTEMPTED, error.to_string())
            .hint("the cluster is serving reads; another full restore needs a new cluster");
    }
    let failure = Failure::new(ATTEMPTED, error.to_string());
    let RestoreError::Member { step, member, .. } = error else {
        return failure;
    };
    match step {
        RestoreStep::Check => failure.hint(
            "a full restore needs a new cluster in which all members respond; `--only BUCKET` restores a \
             single bucket into any cluster",
        ),
        RestoreStep::Join => failure.hint(format!(
            "{RESUME_HINT}. A member that is permanently lost must be declared dead first: dynamoctl change \
             commit --dead {member}"
        )),
        RestoreStep::Fill => failure.hint(RESUME_HINT),
        RestoreStep::Cancel => Failure::new(cancel::ATTEMPTED, error.to_string()).hint(
            "run the same command again once all members respond. A member that is permanently lost must \
             be declared dead first: dynamoctl change commit --dead MEMBER",
        ),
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

/// Restores the policy of each bucket that has none in this cluster. If a policy's N, R or W exceeds
/// `factor`, all three fall back to the cluster's defaults. Returns notes about the policies that differ from
/// the backup.
async fn set_buckets(global: &Global, buckets: &[Bucket], factor: u32) -> Result<Vec<String>, Failure> {
    let admin = Admin::connect_any(global).await?;
    let send = |mut stub: AdminClient<_>, request| async move { stub.list_buckets(request).await };
    let existing = admin
        .call("cannot list the buckets", ListBucketsRequest {}, send)
        .await?;
    let mut notes = Vec::new();
    for bucket in buckets {
        let mut policy = policy(bucket);
        let fits = [policy.replicas, policy.read_quorum, policy.write_quorum]
            .iter()
            .all(|number| *number <= factor);
        if !fits {
            (policy.replicas, policy.read_quorum, policy.write_quorum) = (0, 0, 0);
        }
        if let Some(existing) = existing
            .buckets
            .iter()
            .find(|existing| existing.name == bucket.name)
        {
            policy.version = existing.version;
            if policy != *existing {
                notes.push(format!(
                    "bucket {:?} keeps its existing policy, which differs from the policy in the backup",
                    bucket.name
                ));
            }
            continue;
        }
        if !fits {
            notes.push(format!(
                "bucket {:?} had {} replicas, R {} and W {}, too many for this cluster: it uses the \
                 cluster's defaults",
                bucket.name, bucket.replicas, bucket.read_quorum, bucket.write_quorum
            ));
        }
        set_bucket(&admin, policy).await?;
    }
    Ok(notes)
}

pub(super) async fn set_bucket(admin: &Admin, policy: admin::Bucket) -> Result<(), Failure> {
    let attempted = format!("cannot set the bucket {:?}", policy.name);
    let request = SetBucketRequest {
        bucket: Some(policy),
        limits: None,
    };
    let send = |mut stub: AdminClient<_>, request| async move { stub.set_bucket(request).await };
    admin.call(attempted, request, send).await.map(drop)
}

/// Converts a bucket policy from the backup manifest to its wire format.
pub(super) fn policy(bucket: &Bucket) -> admin::Bucket {
    admin::Bucket {
        name: bucket.name.clone(),
        conflict: bucket::Conflict::from_str_name(&bucket.conflict)
            .unwrap_or_default()
            .into(),
        replicas: bucket.replicas,
        read_quorum: bucket.read_quorum,
        write_quorum: bucket.write_quorum,
        ttl_ms: bucket.ttl_ms,
        read_repair: bucket::ReadRepair::from_str_name(&bucket.read_repair)
            .unwrap_or_default()
            .into(),
        version: 0,
    }
}
