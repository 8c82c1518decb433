//! Checks the result of a full restore: whether the backup has live keys, and the cluster still has their values.

use std::collections::HashMap;

use bytes::Bytes;
use dynamo_backup::{Record, Slice, restore::CallError};
use dynamo_core::{bucket::Conflict, listing::Position, types::digest_u64, version::KeyState, visibility};
use dynamo_proto::admin::Holder;

use crate::{
    commands::backup::{
        OpenBackup,
        cluster::Cluster,
        diff::{Span, spans},
        progress::SliceProgress,
        to_failure,
    },
    failure::Failure,
    formats::typed::{from_view, to_json},
    output::Output,
    values,
};

const ATTEMPTED: &str = "cannot check that the cluster has the backup's data";

/// The digests of the backup's values that the cluster has not shown yet, by the position of their record.
type Unconfirmed = HashMap<Bytes, Vec<u64>>;

/// The state of a backup's keys now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    /// The cluster had no keys when it was backed up. The backup can have tombstones.
    Absent,
    /// All keys have expired since the backup began.
    Expired,
    Live,
}

/// Reads the backup up to its first live key.
pub(super) async fn classify_keys(source: &OpenBackup) -> Result<Keys, Failure> {
    let mut keys = Keys::Absent;
    for slice in source.backup.slices.values().filter(|slice| slice.records > 0) {
        let mut reader = source.reader(slice);
        while let Some(records) = reader
            .next()
            .await
            .map_err(|error| to_failure(ATTEMPTED, &error))?
        {
            let now_ms = values::now_ms();
            for state in records
                .into_iter()
                .flat_map(|record| KeyState::decode(record.state))
            {
                if !state.is_deleted(now_ms) {
                    return Ok(Keys::Live);
                }
                if !state.is_deleted(source.backup.began_ms) {
                    keys = Keys::Expired;
                }
            }
        }
        if let Some(damage) = reader.damages().first() {
            return Err(to_failure(ATTEMPTED, &damage.error));
        }
    }
    Ok(keys)
}

/// Returns a key that lacks an unexpired value that it has in the backup, or `None` if there is none.
pub(super) async fn find_changed_key(
    cluster: &Cluster<'_>,
    source: &OpenBackup,
    output: Output,
) -> Result<Option<String>, Failure> {
    let progress = SliceProgress::start(output, "checking", source.backup.slices.len() as u64);
    let layout = cluster.layout();
    for (number, slice) in &source.backup.slices {
        let mut unconfirmed = read_backup(source, slice).await?;
        let spans = spans(*number, layout.partitions.len() as u32);
        for span in spans.iter().filter(|_| slice.records > 0) {
            let mut result = Err("the partition has no members".to_owned());
            for primary in span.primaries(&layout) {
                result = confirm(cluster, primary, span, &mut unconfirmed)
                    .await
                    .map_err(|error| error.reason);
                if result.is_ok() {
                    break;
                }
            }
            result.map_err(|cause| Failure::new(ATTEMPTED, cause))?;
        }
        // A value may have expired since the backup was read.
        if !unconfirmed.is_empty() {
            let unexpired = read_backup(source, slice).await?;
            let is_missing = |(position, digests): &(Bytes, Vec<u64>)| {
                unexpired
                    .get(position)
                    .is_some_and(|live| digests.iter().any(|digest| live.contains(digest)))
            };
            if let Some((position, _)) = unconfirmed.into_iter().find(is_missing) {
                let position =
                    Position::decode(position).map_err(|error| Failure::new(ATTEMPTED, error.to_string()))?;
                let (key, bucket) = (values::show(&position.key()), position.bucket());
                return Ok(Some(format!("{key:?} of bucket {bucket:?}")));
            }
        }
        progress.add_slice(slice.bytes());
    }
    Ok(None)
}

async fn read_backup(source: &OpenBackup, slice: &Slice) -> Result<Unconfirmed, Failure> {
    let (mut reader, mut unconfirmed) = (source.reader(slice), Unconfirmed::new());
    while let Some(records) = reader
        .next()
        .await
        .map_err(|error| to_failure(ATTEMPTED, &error))?
    {
        for Record { position, state } in records {
            let digests = live_digests(state);
            if !digests.is_empty() {
                // The copy releases the block that the position is part of.
                unconfirmed.insert(Bytes::copy_from_slice(&position), digests);
            }
        }
    }
    match reader.damages().first() {
        Some(damage) => Err(to_failure(ATTEMPTED, &damage.error)),
        None => Ok(unconfirmed),
    }
}

/// Removes the values that `primary` has in `span` from `unconfirmed`.
async fn confirm(
    cluster: &Cluster<'_>,
    primary: &Holder,
    span: &Span,
    unconfirmed: &mut Unconfirmed,
) -> Result<(), CallError> {
    let (mut responses, _) = cluster.read_records(primary, span, None).await?;
    while let Some(response) = responses
        .message()
        .await
        .map_err(|status| CallError::from_status(&status))?
    {
        for record in response.records {
            if let Some(digests) = unconfirmed.get_mut(&record.position) {
                let stored = live_digests(record.state);
                digests.retain(|digest| !stored.contains(digest));
                if digests.is_empty() {
                    unconfirmed.remove(&record.position);
                }
            }
        }
    }
    Ok(())
}

/// Returns a digest of each value that a get of the record would return now. Unlike the record's checksum, the
/// digests survive garbage collection.
fn live_digests(state: Bytes) -> Vec<u64> {
    let Ok(state) = KeyState::decode(state) else {
        return Vec::new();
    };
    let Some(visible) = visibility::visible_record(Conflict::Siblings, &state, values::now_ms()) else {
        return Vec::new();
    };
    let plain = visible
        .plain
        .iter()
        .filter_map(|(_, sibling)| Some(digest_u64(sibling.value()?)));
    let mut digests: Vec<u64> = plain.collect();
    let typed = visible
        .typed
        .map(|view| serde_json::Value::from(to_json(&from_view(view))));
    digests.extend(typed.map(|json| digest_u64(json.to_string().as_bytes())));
    digests
}
