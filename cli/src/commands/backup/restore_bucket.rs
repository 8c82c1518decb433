//! `backup restore --only`: restores the keys of one bucket into a running cluster, as new writes.
//!
//! Merging the old records would be wrong: a key deleted since the backup would stay deleted, and then
//! reappear once its tombstone is garbage collected. Instead, the visible values are written by the
//! [`Loader`] of `import`.
//!
//! A damaged file loses only its unreadable records, and a value that is too large or of another type only
//! its own key. The rest is still restored.

use std::{
    collections::HashSet,
    process::ExitCode,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use dynamo_backup::{Record, Slice, restore::Restorer};
use dynamo_client::Error;
use dynamo_core::{
    bucket::{Conflict, NO_EXPIRY_MS, has_removable_expiry},
    listing::Position,
    version::KeyState,
    visibility,
};
use futures::{TryStreamExt as _, stream};
use serde_json::json;

use self::{byte_cap::ByteCap, missing::NoMatchHints, target::Target};
use super::{
    OpenBackup, SLICE_CONCURRENCY, cluster::Cluster, latest, progress::SliceProgress, protection, to_failure,
    ttl_removal,
};
use crate::{
    cli::{Global, Route, backup::BackupRestore},
    commands::{
        buckets::retry_if_changed,
        import::{
            reduce::DesiredKey,
            store::{Loader, Mode, Outcome},
        },
        region::unreplicated,
        throttle::Throttle,
    },
    connect::{self, Port},
    failure::Failure,
    formats::{Content, Plain, typed::from_view},
    output::Output,
    values,
};

mod byte_cap;

mod missing;

mod target;

/// Maximum number of keys that a single-bucket restore writes in one batch.
const BATCH_KEYS: usize = 100;
/// Limit on the record bytes in a batch. The last key may exceed it.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of concurrent batches and CRDT updates.
const CONCURRENCY: u32 = 64;
/// Maximum number of rejected keys that the final error lists.
const REJECTED_LISTED_MAX: usize = 20;

/// A key and its values in the backup.
struct BackedUpKey {
    desired: DesiredKey,
    /// True if the key has a CRDT value beside its plain values. A bucket accepts only one kind of value.
    is_mixed: bool,
    has_removable_expiry: bool,
}

/// Per-key outcomes of a single-bucket restore, for the final summary.
#[derive(Debug, Clone, Default)]
struct Tally {
    restored: u64,
    /// Number of keys that were not restored because they already exist in the target bucket.
    existing: u64,
    /// Number of the `existing` keys that have the values of the backup.
    unchanged: u64,
    /// Number of keys that were not restored because they are deleted in the backup, or have expired by now.
    gone: u64,
    /// Keys with both a CRDT value and plain values, of which only the bucket's kind was restored.
    omitted: Vec<Bytes>,
    /// Errors for damaged backup files.
    damage: Vec<String>,
    /// Number of keys with a value above the target cluster's size limit.
    too_large: u64,
    /// Number of keys with a value of another type than the bucket's, as a policy change can leave.
    wrong_kind: u64,
    /// The errors of the first `REJECTED_LISTED_MAX` rejected keys.
    rejections: Vec<String>,
}

impl Tally {
    /// Counts a key that is too large or has another type. Returns any other failure, which ends the restore.
    fn count_rejected(&mut self, failure: Failure) -> Result<(), Failure> {
        if failure.is_too_large() {
            self.too_large += 1;
        } else if failure.is_wrong_kind() {
            self.wrong_kind += 1;
        } else {
            return Err(failure);
        }
        self.rejections.push(failure.line());
        self.rejections.truncate(REJECTED_LISTED_MAX);
        Ok(())
    }

    fn add(&mut self, other: Self) {
        self.restored += other.restored;
        self.existing += other.existing;
        self.unchanged += other.unchanged;
        self.gone += other.gone;
        self.omitted.extend(other.omitted);
        self.damage.extend(other.damage);
        self.too_large += other.too_large;
        self.wrong_kind += other.wrong_kind;
        self.rejections.extend(other.rejections);
        self.rejections.truncate(REJECTED_LISTED_MAX);
    }

    /// Fails if keys of `bucket` in backup `number` were not restored, and lists the causes. Also fails
    /// if nothing was restored, unless all values of the backup are in place.
    fn into_result(mut self, number: u64, bucket: &str) -> Result<ExitCode, Failure> {
        let rejected = self.too_large + self.wrong_kind;
        if self.damage.is_empty() && rejected == 0 {
            let failure = |cause: &str| Failure::new(format!("cannot restore bucket {bucket:?}"), cause);
            return match (self.restored, self.existing - self.unchanged) {
                (0, 0) if self.unchanged == 0 => Err(failure(&format!(
                    "none of the requested keys has a value in backup {number}, so nothing was restored"
                ))
                .hint("if they were deleted before that backup, restore an earlier one")),
                (0, differing @ 1..) => Err(failure(&format!(
                    "{differing} keys exist with other values or an earlier expiry, so nothing was restored"
                ))
                .hint("pass --replace to replace them, or --into to restore into another bucket")),
                _ => Ok(ExitCode::SUCCESS),
            };
        }
        let mut hint = "everything else was restored".to_owned();
        let mut attempted = format!("cannot restore {rejected} keys of backup {number}");
        if self.too_large > 0 {
            hint += ". To restore the large values, raise limits.valueBytesMax and run the command again";
        }
        if self.wrong_kind > 0 {
            hint += ". If an existing key has another type than its bucket, delete the key and run the command \
                     again. If the backup's value has another type, restore the whole backup into a new cluster";
        }
        if !self.damage.is_empty() {
            attempted = format!("cannot restore the keys in these files of backup {number}");
            hint += ". The keys in these files are missing, or have their values from an earlier backup, even \
                     if they were deleted since. A rerun does not correct such values: restore an intact backup \
                     into an empty bucket with --into";
        }
        self.damage.sort();
        self.damage.append(&mut self.rejections);
        Err(Failure::new(
            format!("{attempted} for bucket {bucket:?}"),
            self.damage.join("\n"),
        )
        .hint(hint))
    }

    /// Counts a key by its outcome. Returns a failure that ends the restore.
    fn count(&mut self, key: &Bytes, is_mixed: bool, outcome: Outcome) -> Result<(), Failure> {
        match outcome {
            Outcome::Existing => self.existing += 1,
            Outcome::Unchanged => (self.existing, self.unchanged) = (self.existing + 1, self.unchanged + 1),
            Outcome::Stored => {
                self.restored += 1;
                self.omitted.extend(is_mixed.then(|| key.clone()));
            }
            other => match other.into_failure() {
                Some(failure) => return self.count_rejected(failure),
                None => self.gone += 1,
            },
        }
        Ok(())
    }

    /// Returns true if the backup has no matching key, not even a deleted one.
    fn is_empty(&self) -> bool {
        self.restored + self.existing + self.gone + self.too_large + self.wrong_kind == 0
            && self.damage.is_empty()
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
    // Without admin access, the target cannot be identified, and is most likely the cluster that was backed up.
    let (number, cluster) = (source.name.number, Cluster::discover(global).await.ok());
    let target_id = match &cluster {
        Some(cluster) => Some(values::show_cluster_id(&cluster.layout().cluster_id)),
        None => Box::pin(connect::cluster_id_at(global, Port::Client)).await,
    };
    if let Some(target_id) = target_id {
        latest::warn_if_own_backup_exists(source, &target_id, output).await;
    }
    if let Some(cluster) = &cluster {
        protection::confirm_open_cluster(&source.backup, cluster.has_tls, output).await?;
    }
    let into = options.into.as_deref().unwrap_or(bucket);
    if !options.skip_region_check && target::has_data_type(&source.backup, bucket) {
        unreplicated::check(global).await?;
    }
    let target = retry_if_changed(|| Target::prepare(global, &source.backup, bucket, into, output)).await?;
    if let Some(cluster) = &cluster
        && let Err(cause) = raise_tokens(cluster, source, output).await
    {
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
    let client = connect::bulk_write_client(global, Route::Ring)
        .await?
        .with_bucket(into);
    let has_ttl_removal =
        !target.lacks_ttl_removal() || Box::pin(ttl_removal::prepare(global, &client)).await?;
    let mode = if options.replace {
        Mode::Overwrite
    } else {
        Mode::Create
    };
    let loader = |client| {
        let throttle = Throttle::new(CONCURRENCY, options.give_up_after);
        Loader::new(client, mode, throttle, &on_retry)
    };
    let restorer = BucketRestorer {
        removable_expiry_loader: loader(client.with_removable_expiries()),
        loader: loader(client),
        byte_cap: Box::pin(ByteCap::fetch(global, cluster.as_ref(), output)).await,
        bucket,
        prefix: prefix.as_bytes(),
        missing: &missing,
        target: &target,
        predates_ttl_removal: false.into(),
    };
    let total = Box::pin(restorer.all_slices(source, cluster.as_ref(), output)).await?;
    if total.is_empty() {
        missing.explain(&source.backup)?;
    }
    if restorer.predates_ttl_removal.load(Relaxed) {
        ttl_removal::finish(global, into, has_ttl_removal, output).await?;
    }
    retry_if_changed(|| target.restore_limits(global, output)).await?;
    for key in &total.omitted {
        output.note(&format!(
            "warning: {:?} has both a CRDT value and plain values; only the bucket's kind was restored",
            values::show(key)
        ));
    }
    if total.restored > 0 && total.existing > total.unchanged {
        let differing = total.existing - total.unchanged;
        output.note(&format!(
            "warning: {differing} existing keys have other values or an earlier expiry than in the backup"
        ));
    }
    let json = json!({
        "number": number, "id": source.name.id, "bucket": bucket, "into": into, "restored": total.restored,
        "existing": total.existing, "left_alone": total.existing, "gone": total.gone, "damaged": total.damage,
        "omitted": total.omitted.len(), "too_large": total.too_large,
        "differing": total.existing - total.unchanged,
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
            count => format!("; omitted values of another type from {count} keys"),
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
async fn raise_tokens(cluster: &Cluster<'_>, source: &OpenBackup, output: Output) -> Result<(), String> {
    let (layout, backup) = (cluster.layout(), &source.backup);
    if values::show_cluster_id(&layout.cluster_id) == backup.cluster {
        return Ok(());
    }
    let restorer = Restorer {
        members: cluster,
        layout: &layout,
        retry_timeout: Duration::ZERO,
        notify: &|note| output.note(note),
    };
    let raised = restorer.raise_tokens(backup.highest_round, backup.began_ms).await;
    raised.map_err(|error| error.to_string())
}

struct BucketRestorer<'a> {
    loader: Loader<'a>,
    /// Writes the keys whose expiry may come from a removed TTL.
    removable_expiry_loader: Loader<'a>,
    byte_cap: ByteCap,
    bucket: &'a str,
    prefix: &'a [u8],
    missing: &'a NoMatchHints<'a>,
    target: &'a Target,
    /// True if a value has an expiry from before the bucket's TTL was removed.
    predates_ttl_removal: AtomicBool,
}

impl BucketRestorer<'_> {
    /// Restores the matching keys of every slice, and reports the progress to `cluster` if it is known.
    async fn all_slices(
        &self,
        source: &OpenBackup,
        cluster: Option<&Cluster<'_>>,
        output: Output,
    ) -> Result<Tally, Failure> {
        let progress = SliceProgress::start(output, "restoring", source.backup.slices.len() as u64);
        let slices =
            source.backup.slices.values().map(|slice| async move {
                Ok::<_, Failure>((self.slice(source, slice).await?, slice.bytes()))
            });
        let mut slices = stream::iter(slices.map(Ok::<_, Failure>).collect::<Vec<_>>())
            .try_buffer_unordered(SLICE_CONCURRENCY);
        let collect = async {
            let mut total = Tally::default();
            while let Some((tally, bytes)) = slices.try_next().await? {
                total.add(tally);
                progress.add_slice(bytes);
            }
            Ok(total)
        };
        let object = format!("a bucket from backup {}", source.name.number);
        match cluster {
            Some(cluster) => progress.report_during(cluster, &object, collect).await,
            None => collect.await,
        }
    }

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
                let record_bytes = record.position.len() + record.state.len();
                let Some(backed_up) = self.visible_values(&position, record)? else {
                    tally.gone += 1;
                    continue;
                };
                bytes += record_bytes;
                batch.push(backed_up);
                if batch.len() >= BATCH_KEYS || bytes >= BATCH_BYTES {
                    self.put(std::mem::take(&mut batch), bytes, &mut tally).await?;
                    bytes = 0;
                }
            }
        }
        self.put(batch, bytes, &mut tally).await?;
        let damages = reader.damages().iter();
        let damages = damages.filter(|damage| slice.can_affect_bucket(&damage.file, self.bucket));
        tally.damage = damages.map(|damage| damage.error.to_string()).collect();
        Ok(tally)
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
        let now_ms = values::now_ms();
        let visible = visibility::visible_record(self.target.backup_conflict, &state, now_ms);
        let Some(mut visible) = visible else {
            return Ok(None);
        };
        visible
            .plain
            .sort_by_key(|(_, sibling)| std::cmp::Reverse(sibling.stamp));
        if self.target.conflict == Conflict::Lww {
            visible.plain.truncate(1);
        }
        // Nodes of earlier releases return `NO_EXPIRY_MS` to clients, so send it only where it is needed.
        let no_expiry = self.target.may_have_ttl.then_some(NO_EXPIRY_MS);
        let has_removable_expiry = has_removable_expiry(&state, self.target.ttl_removed_ms, now_ms);
        self.predates_ttl_removal.fetch_or(has_removable_expiry, Relaxed);
        let plain = visible.plain.iter().filter_map(|(_, sibling)| {
            Some(Content::Plain(Plain {
                value: sibling.value()?.clone(),
                expires_at_ms: sibling.expires_at_ms.or(no_expiry),
                sibling: true,
                ..Plain::default()
            }))
        });
        let mut contents: Vec<Content> = plain.collect();
        let is_mixed = visible.typed.is_some() && !contents.is_empty();
        if is_mixed && self.target.conflict.data_type().is_some() {
            contents.clear();
        }
        let typed = visible.typed.filter(|_| contents.is_empty());
        contents.extend(typed.map(|view| Content::Typed {
            value: from_view(view),
            expires_at_ms: visible.typed_expires_at_ms.or(no_expiry),
        }));
        Ok(Some(BackedUpKey {
            desired: DesiredKey::exact(position.key(), contents),
            is_mixed,
            has_removable_expiry,
        }))
    }

    async fn put(&self, batch: Vec<BackedUpKey>, bytes: usize, tally: &mut Tally) -> Result<(), Failure> {
        self.byte_cap.acquire(bytes).await;
        let (removable, others): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|key| key.has_removable_expiry);
        for (loader, batch) in [(&self.removable_expiry_loader, removable), (&self.loader, others)] {
            let (keys, mixed): (Vec<_>, Vec<_>) =
                batch.into_iter().map(|key| (key.desired, key.is_mixed)).unzip();
            let outcomes = Box::pin(loader.store(&keys)).await;
            for ((desired, is_mixed), outcome) in keys.iter().zip(mixed).zip(outcomes) {
                tally.count(&desired.key, is_mixed, outcome)?;
            }
        }
        Ok(())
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
        let (key, mut tally) = (Bytes::from("cart"), Tally::default());
        tally.count(&key, false, Outcome::Stored).unwrap();
        tally.count(&key, true, Outcome::Existing).unwrap();
        assert!(tally.omitted.is_empty());
        tally.count(&key, true, Outcome::Stored).unwrap();
        assert_eq!((tally.restored, tally.existing), (2, 1));
        assert_eq!(tally.omitted, [key]);
    }

    #[test]
    fn restore_of_no_key_fails_unless_all_values_are_in_place() {
        for (outcomes, is_success) in [
            (vec![], false),
            (vec![Outcome::Absent], false),
            (vec![Outcome::Existing], false),
            (vec![Outcome::Existing, Outcome::Unchanged], false),
            (vec![Outcome::Unchanged], true),
            (vec![Outcome::Existing, Outcome::Stored], true),
        ] {
            let mut tally = Tally::default();
            for outcome in outcomes.clone() {
                tally.count(&Bytes::new(), false, outcome).unwrap();
            }
            assert_eq!(tally.into_result(1, "b").is_ok(), is_success, "{outcomes:?}");
        }
    }
}
