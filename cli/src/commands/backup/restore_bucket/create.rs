//! Recreates keys from a backup with conditional writes, only where the key does not exist. Concurrent client
//! writes are never overwritten.

use std::{cmp::Reverse, time::Duration};

use bytes::Bytes;
use dynamo_client::{Client, Context, Error, Found, MapUpdate, OpId, PutEntry, Typed, WriteOptions, Written};
use dynamo_core::{crdt::OPERATION_PARTS_MAX, mutant, types::KeyHash};

use super::{BackedUpKey, Plain, put_plain};
use crate::{
    commands::throttle::Throttle,
    failure::{Failure, lacks_conditional_writes},
    values,
};

/// Restores backed-up keys with conditional writes, so that existing keys are never overwritten.
pub(super) struct Creator<'a> {
    pub(super) client: &'a Client,
    pub(super) throttle: &'a Throttle,
    pub(super) on_retry: &'a dyn Fn(&Error, Duration),
    /// True if the target bucket uses last-write-wins, so that only a key's newest sibling is restored.
    pub(super) is_lww: bool,
}

/// One operation in rebuilding a backed-up CRDT value, such as adding a set member. For a map, `field` is the
/// name of the field that it applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Part {
    field: Bytes,
    change: Change,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    Increment(i64),
    Member(Bytes),
    Flag(bool),
    Register(Bytes),
    /// Creates an empty set or map.
    CreateEmpty,
}

impl Creator<'_> {
    /// Creates the key. Returns false, and changes nothing, if the key already exists.
    ///
    /// A bucket accepts only one kind of value, so a key with both kinds gets only its plain values. The
    /// caller reports the omitted CRDT value.
    pub(super) async fn create(&self, backed_up: &BackedUpKey) -> Result<bool, Failure> {
        let mut plain: Vec<&Plain> = backed_up.plain.iter().collect();
        plain.sort_by_key(|sibling| Reverse(sibling.stamp));
        if let Some(first) = plain.first() {
            if !self.put_first(&backed_up.key, first).await? {
                return Ok(false);
            }
            // Write the remaining siblings with an empty context, so that they replace nothing written
            // concurrently.
            let others: &[&Plain] = if self.is_lww { &[] } else { &plain[1..] };
            let others = others
                .iter()
                .map(|sibling| sibling.entry(&backed_up.key, &Context::none()));
            let mut failures = put_plain(self.client, self.throttle, self.on_retry, others.collect()).await;
            if let Some((_, failure)) = failures.pop_first() {
                return Err(failure);
            }
        }
        match &backed_up.typed {
            Some((value, expiry_ms)) if plain.is_empty() => {
                self.create_typed(&backed_up.key, value, *expiry_ms).await
            }
            _ => Ok(true),
        }
    }

    async fn put_first(&self, key: &Bytes, first: &Plain) -> Result<bool, Failure> {
        let options = idempotent_options();
        let (empty, expiry_ms) = (Context::none(), first.expires_at_ms);
        let put = async || {
            let value = first.value.clone();
            mutant!(
                "RestoreOverwrites",
                return self.client.put_with(key, value, &empty, &options).await
            );
            let put = self.client.put_if_until(key, value, &empty, &options, expiry_ms);
            put.await
        };
        match self.retry(put).await {
            Ok(_) => Ok(true),
            Err(Error::Conflict { .. }) => Ok(false),
            Err(error) => Err(cannot_put(key, &error)),
        }
    }

    /// Creates a CRDT value. Returns false if the key already exists. A value too large for one update is
    /// built in several, each of which skips the elements that another client has written in the meantime.
    async fn create_typed(
        &self,
        key: &Bytes,
        value: &Typed,
        expiry_ms: Option<u64>,
    ) -> Result<bool, Failure> {
        let is_map = matches!(value, Typed::Map(_));
        let mut seen = empty_context(self.client, key);
        for (index, parts) in parts(value).chunks(OPERATION_PARTS_MAX).enumerate() {
            let mut parts = parts.to_vec();
            while !parts.is_empty() {
                let options = idempotent_options();
                let update = async || {
                    let mut update = self.client.update(self.client.bucket(), key).options(options);
                    if let Some(expiry_ms) = expiry_ms {
                        update = update.until(expiry_ms);
                    }
                    let update = update.context(&seen).only_if_unchanged();
                    send(update, &parts, is_map).await
                };
                match self.retry(update).await {
                    Ok(written) => {
                        seen = written.context;
                        break;
                    }
                    Err(Error::Conflict { .. }) if index == 0 => return Ok(false),
                    // The key was deleted concurrently.
                    Err(Error::Conflict { found }) if found.typed.is_none() => return Ok(true),
                    Err(Error::Conflict { found }) => {
                        parts.retain(|part| !contains_part(&found, part));
                        seen = found.context;
                    }
                    Err(error) => return Err(cannot_put(key, &error)),
                }
            }
        }
        Ok(true)
    }

    /// Retries `write` with the same op id while the cluster is overloaded or unavailable, or the client is
    /// waiting for a renewed token.
    async fn retry(&self, write: impl AsyncFn() -> Result<Written, Error>) -> Result<Written, Error> {
        let attempt = async |_: Vec<()>| vec![write().await];
        let mut written = self.throttle.retry(&[()], self.on_retry, attempt).await;
        written.pop().unwrap_or_else(|| {
            let message = "the write was abandoned";
            Err(Error::Configuration(message.to_owned()))
        })
    }
}

/// Returns write options with a random op id, which makes retries idempotent.
fn idempotent_options() -> WriteOptions {
    WriteOptions {
        op_id: Some(rand::random::<OpId>()),
        ..WriteOptions::default()
    }
}

fn cannot_put(key: &[u8], error: &Error) -> Failure {
    let failure = Failure::client(format!("cannot put {:?}", values::show(key)), error);
    if lacks_conditional_writes(error) {
        return failure.hint(
            "nodes of an older release do not support conditional puts: upgrade all nodes first, or pass \
             --replace, which also overwrites existing keys",
        );
    }
    failure
}

/// Returns a context that covers no versions. An empty set or map is created by a removal, which requires a
/// context.
fn empty_context(client: &Client, key: &[u8]) -> Context {
    let empty = dynamo_core::version::Context::default();
    let hash = KeyHash::of(client.bucket(), key);
    client.ring().map_or_else(Context::none, |ring| {
        Context::from_bytes(empty.encode(ring.cluster_id(), hash))
    })
}

fn parts(value: &Typed) -> Vec<Part> {
    let field_parts = |field: &Bytes, value: &Typed| {
        let changes = match value {
            Typed::Counter(number) => vec![Change::Increment(*number)],
            Typed::Flag(enabled) => vec![Change::Flag(*enabled)],
            Typed::Register(value) => vec![Change::Register(value.clone())],
            Typed::Set(members) => members.iter().cloned().map(Change::Member).collect(),
            // Maps cannot be nested.
            Typed::Map(_) => Vec::new(),
        };
        let part = |change| Part {
            field: field.clone(),
            change,
        };
        changes.into_iter().map(part).collect::<Vec<_>>()
    };
    let parts = match value {
        Typed::Map(fields) => fields
            .iter()
            .flat_map(|(name, value)| field_parts(name, value))
            .collect(),
        value => field_parts(&Bytes::new(), value),
    };
    if !parts.is_empty() {
        return parts;
    }
    vec![Part {
        field: Bytes::from_static(b"none"),
        change: Change::CreateEmpty,
    }]
}

/// Returns true if `found` already contains `part`, which means that another client wrote it concurrently.
fn contains_part(found: &Found, part: &Part) -> bool {
    let is_present = |value: &Typed| match (&part.change, value) {
        (Change::Member(member), Typed::Set(members)) => members.contains(member),
        (Change::Increment(_), Typed::Counter(_))
        | (Change::Flag(_), Typed::Flag(_))
        | (Change::Register(_), Typed::Register(_)) => true,
        _ => false,
    };
    match &found.typed {
        Some(Typed::Map(fields)) => fields
            .iter()
            .any(|(name, value)| *name == part.field && is_present(value)),
        Some(value) => is_present(value),
        None => false,
    }
}

async fn send(update: dynamo_client::Update, parts: &[Part], is_map: bool) -> Result<Written, Error> {
    let none: [&[u8]; 0] = [];
    if is_map {
        let fields = parts.iter().fold(MapUpdate::new(), |map, part| {
            let field = part.field.clone();
            match &part.change {
                Change::Increment(by) => map.increment(field, *by),
                Change::Member(member) => map.set(field, [member], none),
                Change::Flag(enabled) => map.flag(field, *enabled),
                Change::Register(value) => map.register(field, value.clone()),
                Change::CreateEmpty => map.remove(field),
            }
        });
        return update.map(fields).await;
    }
    match &parts[0].change {
        Change::Increment(by) => update.increment(*by).await,
        Change::Flag(true) => update.enable().await,
        Change::Flag(false) => update.disable().await,
        Change::Register(value) => update.register(value.clone()).await,
        Change::CreateEmpty => update.remove(["none"]).await,
        Change::Member(_) => {
            let members = parts.iter().filter_map(|part| match &part.change {
                Change::Member(member) => Some(member),
                _ => None,
            });
            update.add(members).await
        }
    }
}

impl Plain {
    pub(super) fn entry(&self, key: &Bytes, context: &Context) -> (PutEntry, Option<u64>) {
        let entry = PutEntry {
            key: key.clone(),
            value: self.value.clone(),
            context: context.clone(),
            op_id: Some(rand::random::<OpId>()),
        };
        (entry, self.expires_at_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_values_have_a_part_and_existing_parts_are_skipped() {
        let set = |members: &[&'static str]| {
            Typed::Set(
                members
                    .iter()
                    .map(|member| Bytes::from_static(member.as_bytes()))
                    .collect(),
            )
        };
        for empty in [set(&[]), Typed::Map(Vec::new())] {
            assert_eq!(parts(&empty)[0].change, Change::CreateEmpty, "{empty:?}");
        }
        let field = |name: &'static str, value| (Bytes::from_static(name.as_bytes()), value);
        let wanted = Typed::Map(vec![
            field("n", Typed::Counter(1)),
            field("r", Typed::Register("old".into())),
            field("s", set(&["a", "b"])),
        ]);
        let found = Found {
            versions: Vec::new(),
            typed: Some(Typed::Map(vec![
                field("r", Typed::Register("new".into())),
                field("s", set(&["b"])),
                field("n", Typed::Flag(true)),
            ])),
            context: Context::none(),
            deleted_concurrently: false,
            info: dynamo_client::Info::default(),
        };
        let remaining: Vec<Change> = parts(&wanted)
            .into_iter()
            .filter(|part| !contains_part(&found, part))
            .map(|part| part.change)
            .collect();
        assert_eq!(remaining, [Change::Increment(1), Change::Member("a".into())]);
    }
}
