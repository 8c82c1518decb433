//! Stores batches of keys: groups them into requests, and chooses their contexts and op ids so that an
//! import can be repeated without creating siblings.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use bytes::Bytes;
use dynamo_client::{
    Client, Context, Error, Found, MapUpdate, OpId, PutEntry, ReadOptions, Typed, WriteOptions,
};
use dynamo_core::crdt::{DataType, LeafType};
use futures::{StreamExt as _, stream};
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;

use super::{
    conditional::is_conditional,
    delete::Deletion,
    existing::is_same_expiry,
    policy::PolicyFacts,
    prepare::ConversionFailures,
    reduce::DesiredKey,
    typed::{
        self,
        combine::{DATA_TYPES, combine, declared_type},
    },
};
use crate::{
    cli::Global,
    commands::{
        region::unreplicated,
        throttle::{Throttle, is_transient},
    },
    failure::{Failure, is_awaiting_region_link},
    formats::{Content, Plain, typed::to_json},
    values,
};

/// Maximum number of concurrent single-key requests of one batch.
const KEY_CONCURRENCY: usize = 25;

const TOO_MANY_VALUES: &str = "it has too many different records for siblings; check --key-column, or pass \
    --overwrite to store the last";

/// The treatment of keys that already exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) enum Mode {
    /// Existing keys stay unchanged.
    Create,
    /// Existing keys keep their values. A key that has the record's value can get a later expiry.
    Keep,
    /// The bucket's conflict rule merges the record with the existing values.
    Merge,
    /// The record replaces the existing values.
    Overwrite,
}

impl Mode {
    pub(super) fn keeps_existing_keys(self) -> bool {
        matches!(self, Self::Create | Self::Keep)
    }
}

/// The result of importing one key.
#[derive(Debug, Clone)]
pub(in crate::commands) enum Outcome {
    /// The key has the desired values now.
    Stored,
    /// The key had the desired values already.
    Unchanged,
    /// The key already exists with other values or an earlier expiry, and keeps them.
    Existing,
    Deleted,
    /// The key is deleted in the input, but exists and is kept.
    NotDeleted,
    /// The key is deleted or has expired in the input, and nothing had to be written.
    Absent,
    Rejected(Failure),
    /// Transient errors persisted until the retries were exhausted.
    RetriesExhausted(Failure),
    /// The cluster rejects all records until an administrator acts.
    Aborted(Failure),
}

impl Outcome {
    pub(in crate::commands) fn into_failure(self) -> Option<Failure> {
        match self {
            Self::Rejected(failure) | Self::RetriesExhausted(failure) | Self::Aborted(failure) => {
                Some(failure)
            }
            _ => None,
        }
    }
}

/// Writes records to a bucket with throttling and retries, for an import or a single-bucket restore.
pub(in crate::commands) struct Loader<'a> {
    pub(super) client: Client,
    pub(super) mode: Mode,
    pub(super) throttle: Throttle,
    /// Notifies the user that the cluster is overloaded or unavailable, and how long the import keeps
    /// retrying.
    pub(super) on_retry: &'a dyn Fn(&Error, Duration),
    /// Whether the bucket has a default TTL, in which case importing a value again must restart its TTL.
    /// Determined by reading back the first stored record.
    has_default_ttl: OnceCell<bool>,
    pub(super) policy: PolicyFacts,
    /// Set if plain values are converted to the bucket's data type, which a restore never does.
    pub(super) conversion_failures: Option<ConversionFailures>,
    /// The bucket's data type, or `None` for plain values. Probed only once the bucket has rejected a plain value.
    data_type: OnceCell<Option<DataType>>,
    /// The connection options for the region check before the first CRDT value. `None` skips the check.
    pub(super) region_check: Option<&'a Global>,
    region_check_result: OnceCell<Result<(), Failure>>,
}

/// A plain value to write, with the index of its key in the batch.
#[derive(Clone, Copy)]
pub(super) struct Put<'a> {
    pub(super) index: usize,
    pub(super) key: &'a Bytes,
    pub(super) plain: &'a Plain,
    /// False for the value of a record that a later record replaces in an `lww` bucket.
    is_winner: bool,
}

/// A key with plain values, and its index in the batch.
#[derive(Clone, Copy)]
pub(super) struct PlainKey<'a> {
    pub(super) index: usize,
    pub(super) desired: &'a DesiredKey,
}

impl<'a> Loader<'a> {
    pub(in crate::commands) fn new(
        client: Client,
        mode: Mode,
        throttle: Throttle,
        on_retry: &'a dyn Fn(&Error, Duration),
    ) -> Self {
        Self {
            client,
            mode,
            throttle,
            on_retry,
            has_default_ttl: OnceCell::new(),
            policy: PolicyFacts::default(),
            conversion_failures: None,
            data_type: OnceCell::new(),
            region_check: None,
            region_check_result: OnceCell::new(),
        }
    }

    /// Returns the failure of the [region check](unreplicated), which runs at most once.
    pub(super) async fn region_failure(&self) -> Option<Failure> {
        let global = self.region_check?;
        let result = self
            .region_check_result
            .get_or_init(|| unreplicated::check(global));
        result.await.clone().err()
    }

    /// Stores a batch of distinct keys, and returns one outcome per key.
    pub(in crate::commands) async fn store(&self, batch: &[DesiredKey]) -> Vec<Outcome> {
        // The other modes write a key only after such a read.
        if !self.mode.keeps_existing_keys()
            && let Err(failure) = self.require_current_policy().await
        {
            return vec![Outcome::Aborted(failure); batch.len()];
        }
        let mut outcomes = vec![Outcome::Absent; batch.len()];
        let (mut plain, mut typed, mut deletions) = (Vec::new(), Vec::new(), Vec::new());
        for (index, desired) in batch.iter().enumerate() {
            let is_expired = desired.winners == 0 && !desired.values.is_empty();
            if desired.is_deleted || is_expired && self.mode == Mode::Overwrite {
                let expected = match self.mode {
                    Mode::Keep => desired.superseded.as_slice(),
                    _ => &[],
                };
                let key = &desired.key;
                deletions.push(Deletion { index, key, expected });
            } else if let Some(data_type) = declared_type(desired) {
                typed.push((index, data_type));
            } else if !desired.values.is_empty() {
                plain.push(PlainKey { index, desired });
            } else if desired.is_truncated {
                outcomes[index] = rejected(&desired.key, TOO_MANY_VALUES.to_owned());
            }
        }
        if !matches!(self.data_type.get(), Some(Some(_))) {
            let invalid = Box::pin(self.put_plain(&plain, &mut outcomes)).await;
            Box::pin(self.apply_last_records(&plain, &mut outcomes)).await;
            plain.retain(|key| invalid.contains(&key.index));
        }
        if let (Some(first), Some(failures)) = (plain.first(), &self.conversion_failures)
            && let Some(data_type) = *self
                .data_type
                .get_or_init(|| self.bucket_type(&first.desired.key))
                .await
        {
            // The bucket has rejected every plain value so far, so the input can still be refused as a whole.
            if let Some(failure) = failures.get(&data_type) {
                return vec![Outcome::Aborted(failure.clone()); batch.len()];
            }
            typed.extend(plain.iter().map(|key| (key.index, data_type)));
        }
        let updates = typed
            .iter()
            .map(|(index, data_type)| self.store_typed(&batch[*index], *data_type));
        for ((index, _), outcome) in typed.iter().zip(concurrently(updates.collect()).await) {
            outcomes[*index] = outcome;
        }
        self.delete(&deletions, &mut outcomes).await;
        outcomes
    }

    async fn store_typed(&self, desired: &DesiredKey, data_type: DataType) -> Outcome {
        match combine(desired, data_type, self.mode == Mode::Overwrite) {
            Ok(Some((value, at_ms))) => Box::pin(typed::store(self, desired, &value, at_ms)).await,
            Ok(None) => Outcome::Absent,
            Err(reason) => rejected(&desired.key, reason),
        }
    }

    /// Returns the values to write to a key, beginning with the winners.
    pub(super) fn puts<'k>(&self, PlainKey { index, desired }: PlainKey<'k>) -> Vec<Put<'k>> {
        let count = match self.mode {
            // The earlier values replace an existing value, and are then deleted.
            Mode::Merge if desired.winners == 0 => desired.values.len(),
            _ if self.is_known_lww() => desired.winners.min(1),
            Mode::Overwrite => desired.winners,
            _ => desired.values.len(),
        };
        let put = |(rank, content): (usize, &'k Content)| match content {
            Content::Plain(plain) => Some(Put {
                index,
                key: &desired.key,
                plain,
                is_winner: rank < desired.winners,
            }),
            _ => None,
        };
        desired.values[..count]
            .iter()
            .enumerate()
            .filter_map(put)
            .collect()
    }

    /// Finishes the keys whose result depends on the bucket's conflict rule, which can be looked up only after
    /// a write. In an `lww` bucket, an expired last record deletes the earlier value. In any other bucket, a key
    /// with too many values fails.
    async fn apply_last_records(&self, keys: &[PlainKey<'_>], outcomes: &mut [Outcome]) {
        let mut deletions = Vec::new();
        for &PlainKey { index, desired } in keys {
            let is_stored = matches!(outcomes[index], Outcome::Stored);
            let is_expired = is_stored && desired.winners == 0;
            let is_truncated = desired.is_truncated && self.mode != Mode::Overwrite;
            if !(is_expired || is_truncated) || outcomes[index].clone().into_failure().is_some() {
                continue;
            }
            let (key, expected) = (&desired.key, desired.values.as_slice());
            match self.is_lww().await {
                Ok(true) if is_expired => deletions.push(Deletion { index, key, expected }),
                Ok(false) if is_truncated => outcomes[index] = rejected(key, TOO_MANY_VALUES.to_owned()),
                Ok(_) => {}
                Err(error) => outcomes[index] = failed(key, &error),
            }
        }
        self.delete(&deletions, outcomes).await;
        for deletion in deletions {
            if matches!(outcomes[deletion.index], Outcome::Deleted | Outcome::NotDeleted) {
                outcomes[deletion.index] = Outcome::Absent;
            }
        }
    }

    /// Stores plain values according to the mode. Returns the indexes of the keys that may be meant for a
    /// bucket of CRDT values.
    async fn put_plain(&self, keys: &[PlainKey<'_>], outcomes: &mut [Outcome]) -> Vec<usize> {
        if self.mode.keeps_existing_keys() {
            return self.put_absent(keys, outcomes).await;
        }
        let puts: &[Put] = &keys.iter().flat_map(|key| self.puts(*key)).collect::<Vec<_>>();
        for put in puts {
            outcomes[put.index] = Outcome::Stored;
        }
        let known = self.has_default_ttl.get().copied();
        let renew = known == Some(true) || puts.iter().any(|put| put.plain.relative_ttl);
        let invalid = self.put(puts, renew, outcomes).await;
        if self.mode == Mode::Merge && known.is_none() && self.probe_default_ttl(puts, outcomes).await {
            return self.put(puts, true, outcomes).await;
        }
        invalid
    }

    /// Probes the bucket's data type, if any, by sending an update of each type with an invalid context. Only
    /// the matching type gets as far as the context check, which rejects the update before anything is
    /// written.
    async fn bucket_type(&self, key: &Bytes) -> Option<DataType> {
        let invalid_context = Context::from_bytes("none");
        for data_type in DATA_TYPES {
            let probe = async |_| {
                let update = self
                    .client
                    .update(self.client.bucket(), key)
                    .context(&invalid_context);
                vec![match data_type {
                    DataType::Leaf(LeafType::Counter) => update.increment(0).await,
                    DataType::Leaf(LeafType::Flag) => update.enable().await,
                    DataType::Leaf(LeafType::Register) => update.register("").await,
                    DataType::Leaf(LeafType::Set) => update.add(["none"]).await,
                    DataType::Map => update.map(MapUpdate::new().flag("none", true)).await,
                }]
            };
            let result = self.throttle.retry(&[()], self.on_retry, probe).await.pop();
            if result.is_some_and(|result| result.is_err_and(|error| error.reason() == "INVALID_CONTEXT")) {
                return Some(data_type);
            }
        }
        None
    }

    /// Reads back a value that was just stored, and returns true if the bucket gave it an expiry. Only the
    /// first batch reads; the others wait for its result.
    async fn probe_default_ttl(&self, puts: &[Put<'_>], outcomes: &[Outcome]) -> bool {
        let stored = puts
            .iter()
            .filter(|put| put.is_winner)
            .find(|put| put.plain.expires_at_ms.is_none() && matches!(outcomes[put.index], Outcome::Stored));
        let Some(put) = stored else {
            return false;
        };
        let probe = self.has_default_ttl.get_or_init(|| async {
            let found = self.read(&[put.key]).await;
            let versions = found.into_iter().flatten().flat_map(|found| found.versions);
            versions
                .filter(|version| version.value == put.plain.value)
                .any(|version| version.expires_at_ms.is_some())
        });
        *probe.await
    }

    pub(super) async fn read(&self, keys: &[&Bytes]) -> Vec<Result<Found, Error>> {
        let found = self.read_until(keys).await.into_iter();
        found.map(|found| Ok(found?.0)).collect()
    }

    /// Reads keys with retries. If a key holds a CRDT value, its result includes the expiry in Unix
    /// milliseconds.
    pub(super) async fn read_until(&self, keys: &[&Bytes]) -> Vec<Result<(Found, Option<u64>), Error>> {
        let options = ReadOptions::default();
        let read = async |keys: Vec<&Bytes>| self.client.batch_get_until(keys, &options).await;
        self.throttle.retry(keys, self.on_retry, read).await
    }

    /// Writes `puts` even if their keys exist, and records failures in `outcomes`. With `renew`, identical stored
    /// values are superseded to restart their TTL. Returns the indexes of the keys that were rejected as
    /// invalid, as happens in a bucket of CRDT values.
    pub(super) async fn put(&self, puts: &[Put<'_>], renew: bool, outcomes: &mut [Outcome]) -> Vec<usize> {
        let overwrite = self.mode == Mode::Overwrite;
        let mut invalid = Vec::new();
        let (mut contexts, mut conditional) = (HashMap::new(), HashSet::new());
        if overwrite || renew {
            let mut values: HashMap<&Bytes, Vec<&Bytes>> = HashMap::new();
            for put in puts {
                values.entry(put.key).or_default().push(&put.plain.value);
            }
            let keys: Vec<&Bytes> = values.keys().copied().collect();
            let found = self.read(&keys).await;
            for (key, found) in keys.into_iter().zip(found) {
                let context = match (overwrite, found) {
                    (true, found) => context_of(found),
                    // Supersede the stored values only if this import contains all of them, so that nothing
                    // is lost.
                    (false, Ok(found)) if found.values().all(|value| values[key].contains(&value)) => {
                        Ok(found.context)
                    }
                    (false, Err(error)) if is_awaiting_region_link(&error) => Err(error),
                    (false, _) => Ok(Context::none()),
                };
                if overwrite && values[key].len() == 1 && context.as_ref().is_ok_and(is_conditional) {
                    conditional.insert(key);
                }
                contexts.insert(key, context);
            }
        }
        let (swaps, puts): (Vec<&Put>, Vec<&Put>) =
            puts.iter().partition(|put| conditional.contains(put.key));
        let swapped = concurrently(swaps.iter().map(|put| self.replace_conditionally(put)).collect()).await;
        let mut results: Vec<_> = swaps.into_iter().zip(swapped).collect();
        // The winners are written last, so that they remain in an `lww` bucket.
        for is_winner in [false, true] {
            let round: Vec<&Put> = puts
                .iter()
                .copied()
                .filter(|put| put.is_winner == is_winner)
                .collect();
            let is_blind = |put: &Put| {
                let context = contexts.get(put.key);
                !overwrite && context.is_none_or(|context| context.as_ref().is_ok_and(Context::is_none))
            };
            let blind = round.iter().filter(|put| is_blind(put));
            let blind: Vec<&Bytes> = blind.map(|put| put.key).collect();
            let found = self.read(&blind).await;
            let current: HashMap<&Bytes, _> = blind.into_iter().zip(found).collect();
            let mut entries = Vec::with_capacity(round.len());
            let mut sent = Vec::with_capacity(round.len());
            for put in round {
                let context = contexts.get(put.key).cloned();
                let entry = context
                    .unwrap_or_else(|| Ok(Context::none()))
                    .and_then(|context| {
                        let basis = match current.get(put.key) {
                            Some(found) => blind_basis(put.plain, found.clone())?,
                            None => Some(context.clone()),
                        };
                        Ok(basis.map(|basis| PutEntry {
                            key: put.key.clone(),
                            value: put.plain.value.clone(),
                            context,
                            op_id: Some(op_id(self.client.bucket(), put.key, put.plain, &basis)),
                        }))
                    });
                match entry {
                    Ok(Some(entry)) => {
                        entries.push((entry, put.plain.expires_at_ms));
                        sent.push(put);
                    }
                    Ok(None) => {}
                    Err(error) => outcomes[put.index] = failed(put.key, &error),
                }
            }
            let write = async |entries| {
                self.client
                    .batch_put_until(entries, &WriteOptions::default())
                    .await
            };
            let written = self.throttle.retry(&entries, self.on_retry, write).await;
            results.extend(
                sent.into_iter()
                    .zip(written.into_iter().map(|written| written.map(drop))),
            );
        }
        for (put, result) in results {
            if let Err(error) = result {
                outcomes[put.index] = failed(put.key, &error);
                if is_invalid(&error) {
                    invalid.push(put.index);
                }
            }
        }
        invalid
    }
}

/// Runs single-key requests concurrently, and returns their results in order.
pub(super) async fn concurrently<F: Future>(requests: Vec<F>) -> Vec<F::Output> {
    stream::iter(requests).buffered(KEY_CONCURRENCY).collect().await
}

/// Returns true if a node rejected the request as invalid, even after an attempt with an unknown outcome.
pub(super) fn is_invalid(error: &Error) -> bool {
    error
        .detail()
        .is_some_and(|detail| detail.code == tonic::Code::InvalidArgument)
}

pub(super) fn is_denied(error: &Error) -> bool {
    error
        .detail()
        .is_some_and(|detail| detail.code == tonic::Code::PermissionDenied)
}

/// Encodes a CRDT value as JSON. Op ids are derived from the result, so it must be stable across releases.
pub(super) fn encode_typed(value: &Typed) -> Vec<u8> {
    serde_json::Value::from(to_json(value)).to_string().into_bytes()
}

fn rejected(key: &[u8], reason: String) -> Outcome {
    Outcome::Rejected(Failure::new(
        format!("cannot put {:?}", values::show(key)),
        reason,
    ))
}

/// Classifies a failed put.
pub(super) fn failed(key: &[u8], error: &Error) -> Outcome {
    failed_to("put", key, error)
}

/// Classifies the error of the operation `verb` on `key`.
pub(super) fn failed_to(verb: &str, key: &[u8], error: &Error) -> Outcome {
    let failure = Failure::client(format!("cannot {verb} {:?}", values::show(key)), error);
    if is_awaiting_region_link(error) || failure.is_older_release() {
        Outcome::Aborted(failure)
    } else if is_transient(error) {
        Outcome::RetriesExhausted(failure)
    } else {
        Outcome::Rejected(failure)
    }
}

/// Returns the context of a read. An absent key may still have tombstones to supersede.
fn context_of(found: Result<Found, Error>) -> Result<Context, Error> {
    match found {
        Ok(found) => Ok(found.context),
        Err(Error::NotFound { context }) => Ok(context),
        Err(error) => Err(error),
    }
}

/// Returns the context from which the op id of a put without a context is derived, given a read of its key.
/// Returns `None` if the record is already stored.
///
/// Nodes skip a write whose op id they have seen in the last minute, even if its value has since been deleted
/// or replaced. So a record that is imported again after such a change needs a new op id.
fn blind_basis(plain: &Plain, found: Result<Found, Error>) -> Result<Option<Context>, Error> {
    let found = match found {
        Ok(found) => found,
        Err(Error::NotFound { context }) => return Ok(Some(context)),
        Err(error) if is_transient(&error) || is_awaiting_region_link(&error) => return Err(error),
        // The key is invalid, which the put will report, or this client may only write.
        Err(_) => return Ok(Some(Context::none())),
    };
    let stored = || {
        found
            .versions
            .iter()
            .filter(|version| version.value == plain.value)
    };
    if stored().any(|version| is_same_expiry(version.expires_at_ms, plain.expires_at_ms)) {
        return Ok(None);
    }
    if plain.expires_at_ms.is_some() || stored().next().is_none() {
        return Ok(Some(found.context));
    }
    // An earlier import may have stored the value with the bucket's TTL. Its op id prevents a duplicate.
    Ok(Some(Context::none()))
}

/// Derives the op id from the record, so that a repeated import does not create siblings of values that it
/// already stored but cannot read yet. `basis` is the context of the read that preceded the write.
fn op_id(bucket: &str, key: &[u8], plain: &Plain, basis: &Context) -> OpId {
    let expires_at_ms = plain.expires_at_ms.map(u64::to_be_bytes);
    let mut parts = vec![bucket.as_bytes(), key, &plain.value];
    parts.extend(expires_at_ms.as_ref().map(<[u8; 8]>::as_slice));
    if !basis.is_none() {
        parts.push(basis.as_bytes());
    }
    derive_op_id(&parts)
}

pub(super) fn derive_op_id(parts: &[&[u8]]) -> OpId {
    let mut hasher = Sha256::new_with_prefix(b"dynamoctl import");
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    let mut id = OpId::default();
    id.copy_from_slice(&hasher.finalize()[..16]);
    id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn op_id_is_stable_and_differs_between_records() {
        let id = |bucket: &str, key: &str, value: &'static str, expires_at_ms| {
            let plain = Plain {
                value: value.into(),
                expires_at_ms,
                ..Plain::default()
            };
            op_id(bucket, key.as_bytes(), &plain, &Context::none())
        };
        let first = id("b", "k", "v", None);
        assert_eq!(first, id("b", "k", "v", None));
        // The id must be stable across releases, so that a newer release recognizes records that an older one
        // imported.
        assert_eq!(first[..4], [234, 247, 106, 173]);
        for other in [
            id("b", "kv", "", None),
            id("b", "k", "w", None),
            id("bk", "", "v", None),
            id("b", "k", "v", Some(7)),
        ] {
            assert_ne!(first, other);
        }
    }
}
