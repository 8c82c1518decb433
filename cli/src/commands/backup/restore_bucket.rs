//! `backup restore --only`: restores the keys of one bucket into a running cluster, as new writes.
//!
//! Merging the old records would be wrong: a key deleted since the backup would stay deleted, and then
//! reappear once its tombstone is garbage collected. Instead, each key is created with a conditional write if
//! it does not exist (`create`). With `--replace`, each key is read first and written with the context of
//! that read.
//!
//! A damaged file loses only its unreadable records, and a value above the cluster's size limit only its own
//! key. The rest is still restored.

use std::{
    collections::{BTreeMap, HashSet},
    process::ExitCode,
    time::Duration,
};

use bytes::Bytes;
use dynamo_backup::{Damage, Record, Slice, restore::Restorer};
use dynamo_client::{Client, Context, Error, Found, PutEntry, ReadOptions, Typed, WriteOptions};
use dynamo_core::{
    bucket::Conflict,
    crdt::ValueView,
    listing::Position,
    mutant,
    version::{KeyState, Stamp},
    visibility,
};
use dynamo_proto::admin::{Bucket as Policy, ListBucketsRequest, admin_client::AdminClient, bucket};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;

use self::{create::Creator, missing::NoMatchHints};
use super::{
    OpenBackup, SLICE_CONCURRENCY,
    cluster::Cluster,
    restore::{policy, set_bucket},
    to_failure,
};
use crate::{
    cli::{Global, Route, backup::BackupRestore},
    commands::{
        buckets, contents,
        import::{
            store::{Loader, Mode},
            typed,
        },
        throttle::Throttle,
    },
    connect::{self, Admin},
    failure::Failure,
    output::Output,
    values,
};

mod create;

mod missing;

/// Maximum number of keys that a single-bucket restore writes in one batch.
const BATCH_KEYS: usize = 100;
/// Limit on the value bytes in a batch. The last key may exceed it.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of concurrent batch requests in a single-bucket restore with `--replace`.
const BATCH_CONCURRENCY: u32 = 8;
/// Maximum number of concurrent conditional writes per backup slice, in a single-bucket restore without
/// `--replace`. `CREATE_CONCURRENCY_MAX` is the total for all slices.
const CREATE_CONCURRENCY: usize = 16;
const CREATE_CONCURRENCY_MAX: u32 = (CREATE_CONCURRENCY * SLICE_CONCURRENCY) as u32;
/// Maximum number of keys with oversized values that the final error lists.
const TOO_LARGE_LISTED_MAX: usize = 20;

/// A key and its values in the backup.
struct BackedUpKey {
    key: Bytes,
    plain: Vec<Plain>,
    /// The CRDT value, with its expiry time in Unix milliseconds.
    typed: Option<(Typed, Option<u64>)>,
}

/// A plain (non-CRDT) value.
struct Plain {
    value: Bytes,
    stamp: Stamp,
    /// The value's expiry time in Unix milliseconds, or `None` if it had no expiry in the backup.
    expires_at_ms: Option<u64>,
}

/// Per-key outcomes of a single-bucket restore, for the final summary.
#[derive(Debug, Clone, Default)]
struct Tally {
    restored: u64,
    /// Number of keys that were not restored because they already exist in the target bucket.
    existing: u64,
    /// Number of keys that were not restored because they are deleted in the backup, or have expired by now.
    gone: u64,
    /// Keys that were restored without their CRDT value, because they also have plain values.
    omitted: Vec<Bytes>,
    /// Errors for damaged backup files.
    damage: Vec<String>,
    /// Number of keys with a value above the target cluster's size limit.
    too_large: u64,
    /// The errors of the first `TOO_LARGE_LISTED_MAX` of those keys.
    too_large_errors: Vec<String>,
}

impl Tally {
    /// Counts a key whose value exceeds the size limit. Returns any other failure, which ends the restore.
    fn count_too_large(&mut self, failure: Failure) -> Result<(), Failure> {
        if !failure.is_too_large() {
            return Err(failure);
        }
        self.too_large += 1;
        self.too_large_errors.push(failure.line());
        self.too_large_errors.truncate(TOO_LARGE_LISTED_MAX);
        Ok(())
    }

    fn add(&mut self, other: Self) {
        self.restored += other.restored;
        self.existing += other.existing;
        self.gone += other.gone;
        self.omitted.extend(other.omitted);
        self.damage.extend(other.damage);
        self.too_large += other.too_large;
        self.too_large_errors.extend(other.too_large_errors);
        self.too_large_errors.truncate(TOO_LARGE_LISTED_MAX);
    }

    /// Fails if keys of `bucket` in backup `number` were not restored, and lists the causes.
    fn into_result(mut self, number: u64, bucket: &str) -> Result<ExitCode, Failure> {
        if self.damage.is_empty() && self.too_large == 0 {
            return Ok(ExitCode::SUCCESS);
        }
        let mut hint = "everything else was restored".to_owned();
        let mut attempted = format!("cannot restore {} keys of backup {number}", self.too_large);
        if self.too_large > 0 {
            hint += ". To restore the large values, raise limits.valueBytesMax and run the command again";
        }
        if !self.damage.is_empty() {
            attempted = format!("cannot restore the keys in these files of backup {number}");
            hint += ". To recover the rest, restore the same bucket from another backup; existing keys are \
                     left unchanged";
        }
        self.damage.sort();
        self.damage.append(&mut self.too_large_errors);
        Err(Failure::new(
            format!("{attempted} for bucket {bucket:?}"),
            self.damage.join("\n"),
        )
        .hint(hint))
    }

    /// Counts a backed-up key as restored if `is_created`, and otherwise as already existing in the bucket.
    fn count_creation(&mut self, backed_up: &BackedUpKey, is_created: bool) {
        if !is_created {
            self.existing += 1;
            return;
        }
        self.restored += 1;
        if backed_up.typed.is_some() && !backed_up.plain.is_empty() {
            self.omitted.push(backed_up.key.clone());
        }
    }

    /// Returns true if the backup has no matching key, not even a deleted one.
    fn is_empty(&self) -> bool {
        self.restored + self.existing + self.gone + self.too_large == 0 && self.damage.is_empty()
    }
}

pub(super) async fn restore_bucket(
    global: &Global,
    options: &BackupRestore,
    bucket: &str,
    source: &OpenBackup,
    output: Output,
) -> Result<ExitCode, Failure> {
    let prefix = options.prefix.as_deref().unwrap_or_default();
    let missing = NoMatchHints::new(bucket, prefix);
    missing.check(&source.backup)?;
    let into = options.into.as_deref().unwrap_or(bucket);
    let (backup_conflict, target_conflict) = prepare_bucket(global, source, bucket, into, output).await?;
    if let Err(cause) = raise_tokens(global, source, output).await {
        output.note(&format!(
            "warning: fencing tokens can be lower than in the cluster that was backed up: {cause}. To raise them, \
             run the command again with access to the admin ports of all members"
        ));
    }
    let on_retry = |error: &Error, retry_timeout: Duration| {
        let reason = Failure::client("the cluster cannot accept all restored keys now", error);
        output.note(&format!(
            "{}; trying again for {} s",
            reason.line(),
            retry_timeout.as_secs()
        ));
    };
    let client = connect::bulk_client(global, Route::Ring).await?.with_bucket(into);
    let (mode, concurrency) = if options.replace {
        (Mode::Overwrite, BATCH_CONCURRENCY)
    } else {
        (Mode::Keep, CREATE_CONCURRENCY_MAX)
    };
    let restorer = BucketRestorer {
        loader: Loader::new(
            client,
            mode,
            Throttle::new(concurrency, options.give_up_after),
            &on_retry,
        ),
        bucket,
        prefix: prefix.as_bytes(),
        missing: &missing,
        conflict: backup_conflict,
        is_lww: target_conflict == Conflict::Lww,
    };
    let bar = output.progress(
        Some(source.backup.slices.len() as u64),
        "{wide_bar} {percent} % {msg} {elapsed} (eta {eta})",
    );
    let slices = source.backup.slices.values().map(|slice| {
        let restorer = &restorer;
        async move { restorer.slice(source, slice).await }
    });
    let mut slices = stream::iter(slices.map(Ok::<_, Failure>).collect::<Vec<_>>())
        .try_buffer_unordered(SLICE_CONCURRENCY);
    let mut total = Tally::default();
    while let Some(tally) = slices.try_next().await? {
        total.add(tally);
        bar.inc(1);
        bar.set_message(format!("{} keys", total.restored));
    }
    bar.finish_and_clear();
    if total.is_empty() {
        missing.explain(&source.backup)?;
    }
    for key in &total.omitted {
        output.note(&format!(
            "warning: {:?} has both a CRDT value and plain values; only the plain values were restored",
            values::show(key)
        ));
    }
    let number = source.name.number;
    let json = json!({
        "number": number, "id": source.name.id, "bucket": bucket, "into": into, "restored": total.restored,
        "existing": total.existing, "left_alone": total.existing, "gone": total.gone, "damaged": total.damage,
        "omitted": total.omitted.len(), "too_large": total.too_large,
    });
    output.print(&json, |_| {
        let existing = match total.existing {
            0 => String::new(),
            count => {
                format!("; {count} keys already exist and were left unchanged (--replace replaces them)")
            }
        };
        let gone = match total.gone {
            0 => String::new(),
            count => format!("; {count} were deleted or had expired"),
        };
        let omitted = match total.omitted.len() {
            0 => String::new(),
            count => format!("; omitted {count} CRDT values of keys that also have plain values"),
        };
        format!(
            "restored {} keys of backup {number} into bucket {into:?}{existing}{gone}{omitted}",
            total.restored
        )
    })?;
    total.into_result(number, bucket)
}

/// Makes the fencing tokens of the target cluster greater than those of the cluster that was backed up,
/// unless that is the same cluster.
async fn raise_tokens(global: &Global, source: &OpenBackup, output: Output) -> Result<(), String> {
    // Without admin access, the target cannot be identified, and is most likely the same cluster.
    let Ok(cluster) = Cluster::discover(global).await else {
        return Ok(());
    };
    let (layout, backup) = (cluster.layout(), &source.backup);
    if values::show_cluster_id(&layout.cluster_id) == backup.cluster {
        return Ok(());
    }
    let restorer = Restorer {
        members: &cluster,
        layout: &layout,
        retry_timeout: Duration::ZERO,
        notify: &|note| output.note(note),
    };
    let raised = restorer.raise_tokens(backup.highest_round, backup.began_ms).await;
    raised.map_err(|error| error.to_string())
}

/// Prepares the target bucket, and returns the conflict rules of the backed-up bucket and of the target.
///
/// An unused target gets the policy from the backup. Any other target keeps its own policy, which determines
/// how its clients write and when their values expire.
async fn prepare_bucket(
    global: &Global,
    source: &OpenBackup,
    bucket: &str,
    into: &str,
    output: Output,
) -> Result<(Conflict, Conflict), Failure> {
    let backup_policy = source
        .backup
        .buckets
        .iter()
        .find(|backup_policy| backup_policy.name == bucket);
    let had_policy = backup_policy.is_some();
    let mut backup_policy = backup_policy.map(policy).unwrap_or_default();
    into.clone_into(&mut backup_policy.name);
    let (admin, existing) = match list_policies(global).await {
        Ok(existing) => existing,
        // There is no policy to restore, so the caller does not need admin access.
        Err(_) if !had_policy => return Ok((Conflict::Siblings, Conflict::Siblings)),
        Err(failure) => return Err(failure),
    };
    let existing = existing.into_iter().find(|existing| existing.name == into);
    let default_policy = Policy {
        name: into.to_owned(),
        ..Policy::default()
    };
    let Some(flags) = buckets::diff_as_flags(existing.as_ref().unwrap_or(&default_policy), &backup_policy)
    else {
        return Ok((conflict_rule(&backup_policy), conflict_rule(&backup_policy)));
    };
    let is_new = existing.is_none() && is_unused(&admin, into, output).await?;
    mutant!("RestoreSetsPolicy", let is_new = existing.is_none());
    if is_new {
        if let Err(failure) = set_bucket(&admin, backup_policy.clone()).await {
            if (
                backup_policy.replicas,
                backup_policy.read_quorum,
                backup_policy.write_quorum,
            ) == (0, 0, 0)
            {
                return Err(failure);
            }
            // N, R and W may come from a larger cluster, so retry with the defaults.
            (
                backup_policy.replicas,
                backup_policy.read_quorum,
                backup_policy.write_quorum,
            ) = (0, 0, 0);
            set_bucket(&admin, backup_policy.clone()).await?;
            output.note(&format!(
                "bucket {into:?} uses this cluster's default N, R and W: {}",
                failure.line()
            ));
        }
        output.note(&format!(
            "bucket {into:?} now has the backed-up policy of {bucket:?}"
        ));
        return Ok((conflict_rule(&backup_policy), conflict_rule(&backup_policy)));
    }
    let current_policy = existing.unwrap_or(default_policy);
    let (backup_conflict, target_conflict) = (conflict_rule(&backup_policy), conflict_rule(&current_policy));
    if backup_conflict.data_type() != target_conflict.data_type() {
        let attempted = format!("cannot restore bucket {bucket:?} into bucket {into:?}");
        let cause = format!(
            "the data types differ: {into:?} is in use with `--conflict {}`, and {bucket:?} had `--conflict \
             {}` in the backup",
            buckets::conflict(&current_policy),
            buckets::conflict(&backup_policy)
        );
        return Err(Failure::new(attempted, cause).hint(format!(
            "name a new bucket with --into; or, if no application needs {into:?} as it is: dynamoctl bucket set {into}{flags}"
        )));
    }
    output.note(&format!(
        "bucket {into:?} keeps its policy, which differs from the backup's; to restore the policy: dynamoctl bucket set \
         {into}{flags}"
    ));
    Ok((backup_conflict, target_conflict))
}

async fn list_policies(global: &Global) -> Result<(Admin, Vec<Policy>), Failure> {
    let admin = Admin::connect_any(global).await?;
    let send = |mut stub: AdminClient<_>, request| async move { stub.list_buckets(request).await };
    let existing = admin.call("cannot list the buckets", ListBucketsRequest {}, send);
    let buckets = existing.await?.buckets;
    Ok((admin, buckets))
}

/// Returns true if the bucket has neither keys nor tombstones.
async fn is_unused(admin: &Admin, bucket: &str, output: Output) -> Result<bool, Failure> {
    let counted = contents::count(admin, bucket, output).await?;
    Ok(counted.is_some_and(|counted| {
        let count = counted.buckets.get(bucket);
        count.is_none_or(|count| count.keys == 0 && count.deleted == 0)
    }))
}

fn conflict_rule(policy: &Policy) -> Conflict {
    match policy.conflict() {
        bucket::Conflict::Unspecified | bucket::Conflict::Siblings => Conflict::Siblings,
        bucket::Conflict::Lww => Conflict::Lww,
        bucket::Conflict::Counter => Conflict::Counter,
        bucket::Conflict::Set => Conflict::Set,
        bucket::Conflict::Map => Conflict::Map,
        bucket::Conflict::Flag => Conflict::Flag,
        bucket::Conflict::Register => Conflict::Register,
    }
}

struct BucketRestorer<'a> {
    loader: Loader<'a>,
    bucket: &'a str,
    prefix: &'a [u8],
    missing: &'a NoMatchHints<'a>,
    conflict: Conflict,
    /// True if the target bucket uses last-write-wins.
    is_lww: bool,
}

impl BucketRestorer<'_> {
    async fn slice(&self, source: &OpenBackup, slice: &Slice) -> Result<Tally, Failure> {
        let mut reader = source.reader(slice);
        let mut seen_keys = HashSet::new();
        let (mut tally, mut batch, mut bytes) = (Tally::default(), Vec::new(), 0);
        while let Some(records) = reader
            .next()
            .await
            .map_err(|error| to_failure("cannot read the backup", &error))?
        {
            for record in records {
                let Some(position) = self.matching_position(&record)? else {
                    continue;
                };
                // If an intermediate file is missing, an older file may yield a record that a newer file has
                // replaced. Skip such duplicates.
                if slice.files.len() > 1 && !seen_keys.insert(record.position.clone()) {
                    continue;
                }
                let Some(backed_up) = self.visible_values(&position, record)? else {
                    tally.gone += 1;
                    continue;
                };
                bytes += backed_up
                    .plain
                    .iter()
                    .map(|sibling| sibling.value.len())
                    .sum::<usize>();
                batch.push(backed_up);
                if batch.len() >= BATCH_KEYS || bytes >= BATCH_BYTES {
                    self.put(std::mem::take(&mut batch), &mut tally).await?;
                    bytes = 0;
                }
            }
        }
        self.put(batch, &mut tally).await?;
        let damages = reader.damages().iter();
        let damages = damages.filter(|damage| self.affects_bucket(slice, damage));
        tally.damage = damages.map(|damage| damage.error.to_string()).collect();
        Ok(tally)
    }

    /// Returns true if the damaged file may have contained keys of the bucket.
    fn affects_bucket(&self, slice: &Slice, damage: &Damage) -> bool {
        let file = slice.files.iter().find(|file| file.name == damage.file);
        let buckets = file.and_then(|file| file.buckets.as_ref());
        buckets.is_none_or(|buckets| buckets.contains(self.bucket))
    }

    fn matching_position(&self, record: &Record) -> Result<Option<Position>, Failure> {
        let position = Position::decode(record.position.clone()).map_err(|error| unreadable(&error))?;
        let is_match = position.bucket() == self.bucket && position.key().starts_with(self.prefix);
        if !is_match {
            self.missing.sample(&position);
        }
        Ok(is_match.then_some(position))
    }

    /// Returns the values that a get of this record would return now, or `None` if it is deleted or expired.
    fn visible_values(&self, position: &Position, record: Record) -> Result<Option<BackedUpKey>, Failure> {
        let state = KeyState::decode(record.state).map_err(|error| unreadable(&error))?;
        let visible = visibility::visible_record(self.conflict, &state, values::now_ms());
        Ok(visible.map(|visible| {
            let plain = visible.plain.into_iter();
            let plain = plain.filter_map(|(_, sibling)| {
                Some(Plain {
                    value: sibling.value()?.clone(),
                    stamp: sibling.stamp,
                    expires_at_ms: sibling.expires_at_ms,
                })
            });
            let expiry_ms = visible.typed_expires_at_ms;
            BackedUpKey {
                key: position.key(),
                plain: plain.collect(),
                typed: visible.typed.map(|view| (value_of(view), expiry_ms)),
            }
        }))
    }

    async fn put(&self, batch: Vec<BackedUpKey>, tally: &mut Tally) -> Result<(), Failure> {
        if self.loader.mode == Mode::Overwrite {
            return self.replace(batch, tally).await;
        }
        let Loader {
            client,
            throttle,
            on_retry,
            ..
        } = &self.loader;
        let creator = Creator {
            client,
            throttle,
            on_retry,
            is_lww: self.is_lww,
        };
        let creator = &creator;
        let created = batch
            .iter()
            .map(|backed_up| async move { (backed_up, creator.create(backed_up).await) });
        let created: Vec<_> = created.collect();
        let mut created = stream::iter(created).buffer_unordered(CREATE_CONCURRENCY);
        while let Some((backed_up, is_created)) = created.next().await {
            match is_created {
                Ok(is_created) => tally.count_creation(backed_up, is_created),
                Err(failure) => tally.count_too_large(failure)?,
            }
        }
        Ok(())
    }

    async fn replace(&self, batch: Vec<BackedUpKey>, tally: &mut Tally) -> Result<(), Failure> {
        let Loader {
            client,
            throttle,
            on_retry,
            ..
        } = &self.loader;
        let keys: Vec<&Bytes> = batch.iter().map(|backed_up| &backed_up.key).collect();
        let read = async |keys: Vec<&Bytes>| client.batch_get_until(keys, &ReadOptions::default()).await;
        let found = throttle.retry(&keys, on_retry, read).await;
        let mut entries = Vec::new();
        let mut typed = Vec::new();
        for (backed_up, found) in batch.iter().zip(found) {
            let context = context(&backed_up.key, found)?;
            entries.extend(
                backed_up
                    .plain
                    .iter()
                    .map(|sibling| sibling.entry(&backed_up.key, &context)),
            );
            typed.extend(
                backed_up
                    .typed
                    .as_ref()
                    .map(|(value, expiry_ms)| (&backed_up.key, value, *expiry_ms)),
            );
        }
        let mut failures = put_plain(client, throttle, on_retry, entries).await;
        for (key, value, expiry_ms) in typed {
            if let Some(failure) = typed::store(&self.loader, key, value, expiry_ms, false)
                .await
                .into_failure()
            {
                failures.insert(key.clone(), failure);
            }
        }
        tally.restored += (batch.len() - failures.len()) as u64;
        for failure in failures.into_values() {
            tally.count_too_large(failure)?;
        }
        Ok(())
    }
}

/// Returns the context of a read, so that the write supersedes exactly the values that were read.
fn context(key: &Bytes, found: Result<(Found, Option<u64>), Error>) -> Result<Context, Failure> {
    match found {
        Ok((found, _)) => Ok(found.context),
        // The context covers the key's tombstones.
        Err(Error::NotFound { context }) => Ok(context),
        Err(error) => Err(Failure::client(
            format!("cannot get {:?}", values::show(key)),
            &error,
        )),
    }
}

/// Writes `entries`, and returns a failure for each key that has a failed entry.
async fn put_plain(
    client: &Client,
    throttle: &Throttle,
    on_retry: &dyn Fn(&Error, Duration),
    entries: Vec<(PutEntry, Option<u64>)>,
) -> BTreeMap<Bytes, Failure> {
    let write = async |entries| client.batch_put_until(entries, &WriteOptions::default()).await;
    let written = throttle.retry(&entries, on_retry, write).await;
    let failures = entries
        .into_iter()
        .zip(written)
        .filter_map(|((entry, _), written)| {
            let attempted = format!("cannot put {:?}", values::show(&entry.key));
            Some((entry.key, Failure::client(attempted, &written.err()?)))
        });
    failures.collect()
}

fn value_of(view: ValueView) -> Typed {
    match view {
        ValueView::Counter(sum) => Typed::Counter(sum),
        ValueView::Set(members) => Typed::Set(members),
        ValueView::Flag(on) => Typed::Flag(on),
        ValueView::Register(value) => Typed::Register(value.unwrap_or_default()),
        ValueView::Map(fields) => {
            let fields = fields
                .into_iter()
                .map(|(field, view)| (field.name, value_of(view)));
            Typed::Map(fields.collect())
        }
    }
}

fn unreadable(error: &dyn std::error::Error) -> Failure {
    Failure::new("cannot read a record of the backup", error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crdt_value_beside_plain_values_is_counted_as_omitted() {
        let mut backed_up = BackedUpKey {
            key: "cart".into(),
            plain: Vec::new(),
            typed: Some((Typed::Counter(1), None)),
        };
        let mut tally = Tally::default();
        tally.count_creation(&backed_up, true);
        backed_up.plain.push(Plain {
            value: "a".into(),
            stamp: Stamp::default(),
            expires_at_ms: None,
        });
        tally.count_creation(&backed_up, false);
        assert!(tally.omitted.is_empty());
        tally.count_creation(&backed_up, true);
        assert_eq!((tally.restored, tally.existing), (2, 1));
        assert_eq!(tally.omitted, [backed_up.key]);
    }
}
