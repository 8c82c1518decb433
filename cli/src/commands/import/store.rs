//! Stores batches of records: groups them into requests, and chooses their contexts and op ids so that an
//! import can be repeated without creating siblings.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use dynamo_client::{
    Client, Context, Error, Found, MapUpdate, OpId, PutEntry, ReadOptions, Typed, WriteOptions,
};
use dynamo_core::crdt::{DataType, LeafType};
use futures::{StreamExt as _, stream};
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;

use super::{
    delete::expired_keys,
    policy::PolicyFacts,
    provenance::{Deferral, ExistingValue, InputValue, Provenance, is_same_expiry},
    typed,
};
use crate::{
    cli::Global,
    commands::{
        region::unreplicated,
        throttle::{Throttle, is_transient},
    },
    failure::{Failure, is_awaiting_region_link},
    formats::{
        Content, Plain, Record,
        typed::{from_plain, to_json},
    },
    values,
};

/// Maximum number of concurrent single-key requests of one batch.
const KEY_CONCURRENCY: usize = 25;

/// The treatment of keys that already exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::commands) enum Mode {
    /// Existing keys stay unchanged, and count as existing even if they have the record's value. All records
    /// of a key must be in one batch.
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

/// The result of importing one record.
#[derive(Debug)]
pub(in crate::commands) enum Outcome {
    /// The key has the record's value now, or had it already.
    Stored,
    /// The key already exists with other values, and keeps them.
    Existing,
    /// Nothing was written, and the result depends on the rest of the input. Occurs only in [`Mode::Keep`].
    Deferred(Deferral),
    Deleted,
    /// The record is a deletion of a key that does not exist.
    AlreadyAbsent,
    /// The record is a deletion of an existing key, which is kept.
    NotDeleted,
    /// The record had already expired and was skipped.
    Expired,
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
    /// Whether later records can supersede earlier ones, so that writes are remembered. False for a restore.
    pub(super) can_repeat_keys: bool,
    pub(super) provenance: Provenance,
    /// The connection options for the region check before the first CRDT value. `None` skips the check.
    pub(super) region_check: Option<&'a Global>,
    region_check_result: OnceCell<Result<(), Failure>>,
}

/// The CRDT type of the import's target bucket, or `None` if it holds plain values. Probed only once the
/// bucket has rejected a plain value.
pub(in crate::commands) type BucketType = OnceCell<Option<DataType>>;

/// A plain value to write, with the index of its record in the batch.
#[derive(Clone, Copy)]
pub(super) struct Put<'a> {
    pub(super) index: usize,
    pub(super) key: &'a Bytes,
    pub(super) plain: &'a Plain,
}

impl From<&Plain> for InputValue {
    fn from(plain: &Plain) -> Self {
        Self {
            equal_digest: None,
            expires_at_ms: plain.expires_at_ms,
            relative_ttl: plain.relative_ttl,
            sibling: plain.sibling,
            is_update: plain.is_update,
        }
    }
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
            can_repeat_keys: false,
            provenance: Provenance::default(),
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

    /// Stores a batch, and returns one outcome per record.
    pub(in crate::commands) async fn store(
        &self,
        records: impl ExactSizeIterator<Item = &Record>,
        bucket_type: &BucketType,
    ) -> Vec<Outcome> {
        let records: Vec<&Record> = records.collect();
        let mut outcomes = Box::pin(self.apply(&records, bucket_type)).await;
        if self.can_repeat_keys {
            let keys = expired_keys(&records, &outcomes);
            Box::pin(self.delete_superseded(&keys, &mut outcomes)).await;
        }
        outcomes
    }

    /// Applies the deletions and the unexpired records of a batch.
    async fn apply(&self, records: &[&Record], bucket_type: &BucketType) -> Vec<Outcome> {
        let mut outcomes: Vec<Outcome> = (0..records.len()).map(|_| Outcome::Stored).collect();
        let (mut puts, mut deletes) = (Vec::new(), Vec::new());
        let mut updates: HashMap<&Bytes, Vec<_>> = HashMap::new();
        let now_ms = values::now_ms();
        for (index, &record) in records.iter().enumerate() {
            let key = &record.key;
            let has_expired = record.expires_at_ms().is_some_and(|at_ms| at_ms <= now_ms);
            match &record.content {
                Content::Deleted => deletes.push((index, key)),
                // The key's previous value must not outlive its expired replacement.
                Content::Plain(plain) if has_expired && plain.is_update => deletes.push((index, key)),
                _ if has_expired => outcomes[index] = Outcome::Expired,
                Content::Plain(plain) => puts.push(Put { index, key, plain }),
                Content::Typed { value, expires_at_ms } => {
                    updates
                        .entry(key)
                        .or_default()
                        .push((index, value, *expires_at_ms));
                }
            }
        }
        let updates = updates.into_iter().map(|(key, records)| async move {
            let mut outcomes = Vec::new();
            for (index, value, expires_at_ms) in records {
                let record = InputValue {
                    expires_at_ms,
                    ..InputValue::default()
                };
                outcomes.push((index, typed::store(self, key, value, record).await));
            }
            outcomes
        });
        for (index, outcome) in concurrently(updates.collect()).await.into_iter().flatten() {
            outcomes[index] = outcome;
        }
        self.delete(&deletes, &mut outcomes).await;
        if !matches!(bucket_type.get(), Some(Some(_))) {
            let invalid = self.put_plain(&puts, &mut outcomes).await;
            puts.retain(|put| invalid.contains(&put.index));
        }
        let Some(first) = puts.first() else {
            return outcomes;
        };
        let Some(data_type) = *bucket_type.get_or_init(|| self.bucket_type(first.key)).await else {
            return outcomes;
        };
        for Put { index, key, plain } in puts {
            outcomes[index] = match from_plain(&plain.value, data_type) {
                Ok(value) => typed::store(self, key, &value, InputValue::from(plain)).await,
                Err(reason) => Outcome::Rejected(Failure::new(
                    format!("cannot put {:?}", values::show(key)),
                    reason,
                )),
            };
        }
        outcomes
    }

    /// Stores plain values according to the mode. Returns the indexes of the records that may be meant for a
    /// bucket of CRDT values.
    async fn put_plain(&self, puts: &[Put<'_>], outcomes: &mut [Outcome]) -> Vec<usize> {
        if self.mode.keeps_existing_keys() {
            return self.put_absent(puts, outcomes).await;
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
        let leaves = [
            LeafType::Counter,
            LeafType::Flag,
            LeafType::Register,
            LeafType::Set,
        ];
        for data_type in leaves.map(DataType::Leaf).into_iter().chain([DataType::Map]) {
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

    /// Returns the plain values of a read in their order, followed by its CRDT value.
    pub(super) fn existing_values(
        &self,
        key: &[u8],
        found: &Found,
        typed_expiry_ms: Option<u64>,
    ) -> Vec<ExistingValue> {
        let existing = |value: &[u8], expires_at_ms| ExistingValue {
            digest: self.provenance.digest(key, value),
            expires_at_ms,
        };
        let plain = found
            .versions
            .iter()
            .map(|version| existing(&version.value, version.expires_at_ms));
        let typed = found
            .typed
            .iter()
            .map(|value| existing(&encode_typed(&typed::canonical(value)), typed_expiry_ms));
        plain.chain(typed).collect()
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

    /// Remembers that this run has given the key the value of `put`.
    pub(super) fn on_put(&self, put: &Put<'_>) {
        if self.can_repeat_keys {
            self.provenance
                .on_written(put.key, &put.plain.value, put.plain.expires_at_ms.is_some());
        }
    }

    /// Writes `puts` unconditionally, and records failures in `outcomes`. With `renew`, identical stored
    /// values are superseded to restart their TTL. Returns the indexes of the records that were rejected as
    /// invalid, as happens in a bucket of CRDT values.
    pub(super) async fn put(&self, puts: &[Put<'_>], renew: bool, outcomes: &mut [Outcome]) -> Vec<usize> {
        let overwrite = self.mode == Mode::Overwrite;
        let mut invalid = Vec::new();
        let mut contexts = HashMap::new();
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
                contexts.insert(key, context);
            }
        }
        for (number, round) in rounds(puts, overwrite).into_iter().enumerate() {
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
                            Some(found) => blind_basis(put, &self.provenance, found.clone())?,
                            None => Some(context.clone()),
                        };
                        Ok(basis.map(|basis| PutEntry {
                            key: put.key.clone(),
                            value: put.plain.value.clone(),
                            context,
                            op_id: Some(op_id(self.client.bucket(), put.key, put.plain, &basis, number)),
                        }))
                    });
                match entry {
                    Ok(Some(entry)) => {
                        entries.push((entry, put.plain.expires_at_ms));
                        sent.push(put);
                    }
                    Ok(None) => self.on_put(put),
                    Err(error) => outcomes[put.index] = failed(put.key, &error),
                }
            }
            let write = async |entries| {
                self.client
                    .batch_put_until(entries, &WriteOptions::default())
                    .await
            };
            let written = self.throttle.retry(&entries, self.on_retry, write).await;
            for (put, written) in sent.into_iter().zip(written) {
                if let Err(error) = written {
                    outcomes[put.index] = failed(put.key, &error);
                    if is_invalid(&error) {
                        invalid.push(put.index);
                    }
                } else {
                    self.on_put(put);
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

/// Splits `puts` into rounds that are sent in sequence. Siblings share a round, but other repeats of a key go
/// into later rounds, so that its last line is written last. With `overwrite`, only each key's last round is
/// sent. Of identical records, only the last is sent.
fn rounds<'a>(puts: &'a [Put<'a>], overwrite: bool) -> Vec<Vec<&'a Put<'a>>> {
    let mut rounds: Vec<Vec<&Put>> = Vec::new();
    let mut last: HashMap<&Bytes, (usize, bool)> = HashMap::new();
    // A relative TTL gives each copy of a record another expiry.
    let identity = |put: &Put<'a>| {
        let plain = put.plain;
        (
            put.key,
            &plain.value,
            (!plain.relative_ttl).then_some(plain.expires_at_ms),
        )
    };
    let last_copies: HashMap<_, _> = puts.iter().map(|put| (identity(put), put.index)).collect();
    for put in puts {
        if last_copies[&identity(put)] != put.index {
            continue;
        }
        let round = match last.get(put.key) {
            Some((round, true)) if put.plain.sibling => *round,
            Some((round, _)) => round + 1,
            None => 0,
        };
        last.insert(put.key, (round, put.plain.sibling));
        if rounds.len() <= round {
            rounds.push(Vec::new());
        }
        rounds[round].push(put);
    }
    if !overwrite {
        return rounds;
    }
    let rounds = rounds.into_iter().enumerate();
    let final_puts = rounds.flat_map(|(round, puts)| puts.into_iter().map(move |put| (round, put)));
    let final_puts = final_puts.filter(|(round, put)| last[put.key].0 == *round);
    vec![final_puts.map(|(_, put)| put).collect()]
}

/// Returns the context from which the op id of a put without a context is derived, given a read of its key.
/// Returns `None` if the record is already stored.
///
/// Nodes skip a write whose op id they have seen in the last minute, even if its value has since been deleted
/// or replaced. So a record that is imported again after such a change needs a new op id.
fn blind_basis(
    put: &Put<'_>,
    provenance: &Provenance,
    found: Result<Found, Error>,
) -> Result<Option<Context>, Error> {
    let plain = put.plain;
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
    let digest = provenance.digest(put.key, &plain.value);
    Ok(match provenance.written_with_expiry(digest) {
        Some(true) => Some(found.context),
        // This run has already given the value the bucket's TTL.
        Some(false) => None,
        // An earlier import may have stored the value with the bucket's TTL. Its op id prevents a duplicate.
        None => Some(Context::none()),
    })
}

/// Derives the op id from the record, so that a repeated import does not create siblings of values that it
/// already stored but cannot read yet. `basis` is the context of the read that preceded the write, and
/// `round` counts the key's earlier writes in the batch. They give each distinct write its own id.
fn op_id(bucket: &str, key: &[u8], plain: &Plain, basis: &Context, round: usize) -> OpId {
    let (expires_at_ms, round_bytes) = (plain.expires_at_ms.map(u64::to_be_bytes), round.to_be_bytes());
    let mut parts = vec![bucket.as_bytes(), key, &plain.value];
    parts.extend(expires_at_ms.as_ref().map(<[u8; 8]>::as_slice));
    if !basis.is_none() {
        parts.push(basis.as_bytes());
        parts.extend((round > 0).then_some(round_bytes.as_slice()));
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
            op_id(bucket, key.as_bytes(), &plain, &Context::none(), 0)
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

    #[test]
    fn last_line_of_a_duplicate_key_is_stored_last_or_alone_with_overwrite() {
        let lines = [
            ("a", "1", false),
            ("b", "1", true),
            ("a", "2", false),
            ("b", "2", true),
            ("b", "3", false),
        ];
        let records: Vec<(Bytes, Plain)> = lines
            .iter()
            .map(|(key, value, sibling)| {
                let plain = Plain {
                    value: (*value).into(),
                    sibling: *sibling,
                    ..Plain::default()
                };
                ((*key).into(), plain)
            })
            .collect();
        let puts = |count: usize| -> Vec<Put> {
            let records = records.iter().take(count).enumerate();
            records
                .map(|(index, (key, plain))| Put { index, key, plain })
                .collect()
        };
        let indexes = |count: usize, overwrite: bool| -> Vec<Vec<usize>> {
            let puts = puts(count);
            let rounds = rounds(&puts, overwrite);
            rounds
                .iter()
                .map(|round| round.iter().map(|put| put.index).collect())
                .collect()
        };
        assert_eq!(indexes(5, false), [vec![0, 1, 3], vec![2, 4]]);
        assert_eq!(indexes(5, true), [vec![2, 4]]);
        // Siblings stay in the same round.
        assert_eq!(indexes(4, true), [vec![1, 3, 2]]);
    }
}
