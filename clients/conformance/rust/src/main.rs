//! The Rust client's driver for the conformance vectors. `clients/conformance/README.md` defines its
//! protocol.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use dynamo_client::{
    Change, Client, Conflict, Context, Error, Found, KeyError, LockGuard, MapUpdate, MapValue, Outcome,
    Quorums, ReadOptions, Replicas, ResolveOptions, Typed, Watch, WriteOptions, Written,
};
use futures::TryStreamExt as _;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Code;

/// A line of input.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Line {
    call: String,
    endpoint: String,
    bucket: String,
    operation_ms: u64,
    attempt_ms: u64,
    silence_ms: u64,
    hedging: Option<bool>,
    background: bool,
    zone: Option<String>,
    quorum: BTreeMap<String, Value>,
    key: String,
    keys: Vec<String>,
    items: BTreeMap<String, String>,
    prefix: String,
    value: String,
    ttl_ms: Option<i64>,
    initial_ttl_ms: Option<i64>,
    tolerance: f64,
    seen: bool,
    item: String,
    by: i64,
    members: Vec<String>,
    changes: Vec<FieldChange>,
    conflict: String,
    take: usize,
    pause_ms: u64,
    wait_ms: u64,
    hold_ms: u64,
    cancel_ms: Option<u64>,
    window_ms: i64,
}

#[derive(Deserialize)]
struct FieldChange {
    field: String,
    #[serde(flatten)]
    operation: FieldOperation,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum FieldOperation {
    Increment(i64),
    Add(Vec<String>),
    Discard(Vec<String>),
    Flag(bool),
    Register(String),
    Remove(serde::de::IgnoredAny),
}

impl Line {
    fn quorums(&self) -> Result<Quorums, Error> {
        let replicas = |name: &str| {
            let parse = |value: &Value| value.to_string().trim_matches('"').parse::<Replicas>();
            self.quorum
                .get(name)
                .map(parse)
                .transpose()
                .map_err(Error::Configuration)
        };
        Ok(Quorums {
            r: replicas("r")?,
            pr: replicas("pr")?,
            w: replicas("w")?,
            pw: replicas("pw")?,
            dw: replicas("dw")?,
        })
    }

    fn map_update(&self) -> MapUpdate {
        self.changes.iter().fold(MapUpdate::new(), |update, change| {
            let field = change.field.clone();
            match &change.operation {
                FieldOperation::Increment(by) => update.increment(field, *by),
                FieldOperation::Add(members) => update.add_members(field, members),
                FieldOperation::Discard(members) => update.remove_members(field, members),
                FieldOperation::Flag(is_enabled) => update.flag(field, *is_enabled),
                FieldOperation::Register(value) => update.register(field, value.clone()),
                FieldOperation::Remove(_) => update.remove(field),
            }
        })
    }
}

/// The client under test, and the last result for each key.
struct Driver {
    client: Client,
    found: BTreeMap<String, Found>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut driver = None;
    for line in std::io::stdin().lines() {
        let line: Line = serde_json::from_str(&line?)?;
        let response = match &mut driver {
            Some(driver) if line.call != "open" => Driver::execute(driver, &line).await,
            _ => {
                driver = Some(Driver::open(&line)?);
                done(())
            }
        };
        println!("{response}");
    }
    Ok(())
}

impl Driver {
    fn open(line: &Line) -> Result<Self, Error> {
        let mut builder = Client::builder()
            .endpoints(line.endpoint.split(','))
            .deadline(Duration::from_millis(line.operation_ms))
            .attempt_timeout(Duration::from_millis(line.attempt_ms))
            .watch_silence(Duration::from_millis(line.silence_ms))
            .quorums(line.quorums()?)
            .background(line.background)
            // This client routes by other rules than those of routing.md, so `routing` is ignored.
            .ring_aware(false)
            // The values that the vectors specify. They allow 1 s for a probe, which can be 25% late.
            .overload_retries(10)
            .probe_interval(Duration::from_millis(750));
        if line.hedging == Some(false) {
            builder = builder.hedge_percent(0);
        }
        if let Some(zone) = line.zone.as_deref().filter(|zone| !zone.is_empty()) {
            builder = builder.zone(zone);
        }
        Ok(Self {
            client: builder.build()?.with_bucket(&line.bucket),
            found: BTreeMap::new(),
        })
    }

    async fn execute(&mut self, line: &Line) -> Value {
        let result = Box::pin(self.call(line)).await;
        result.unwrap_or_else(|error| json!({ "error": self.error(line, &line.key, &error) }))
    }

    async fn call(&mut self, line: &Line) -> Result<Value, Error> {
        let client = &self.client.with_quorums(line.quorums()?);
        let (key, value) = (line.key.as_str(), line.value.clone());
        let (ttl, initial_ttl) = (line.ttl_ms.map(duration), line.initial_ttl_ms.map(duration));
        let options = WriteOptions {
            ttl,
            ..WriteOptions::default()
        };
        let last = self.found.get(key);
        let (none, seen) = (Context::none(), last.map_or_default(|last| last.context.clone()));
        let put = |written| as_found(line.value.clone().into(), written);
        let found = match line.call.as_str() {
            "get" => client.find(key).await?,
            "get_linearizable" => client.get_linearizable(key).await?,
            "put" if line.seen => put(client.put_with(key, value, &seen, &options).await?),
            "put" => put(client.overwrite(key, value, &options).await?),
            "add" => put(client.put_with(key, value, &none, &options).await?),
            "create" => put(client.put_if_until(key, value, &none, &options, None).await?),
            "replace" => put(client.put_if_until(key, value, &seen, &options, None).await?),
            "update" => {
                let options = ResolveOptions { ttl, initial_ttl };
                client
                    .resolve_with(key, &options, |values| merged(&values, &line.item))
                    .await?
            }
            "update_atomic" => {
                let options = ResolveOptions { ttl, initial_ttl };
                let change = |found: &Found| merged(found.values(), &line.item);
                client.update_atomic_with(key, &options, change).await?
            }
            "delete_if" => {
                let last = last.ok_or_else(|| unknown(key))?;
                return client.delete_if(key, last).await.map(done);
            }
            "touch" => {
                let last = last.ok_or_else(|| unknown(key))?;
                let written = client.touch_with(key, last, &options).await?;
                as_found(last.values().next().cloned().unwrap_or_default(), written)
            }
            "get_and_touch" => {
                client
                    .get_and_touch_with_tolerance(key, ttl.unwrap_or_default(), line.tolerance)
                    .await?
            }
            "put_if_present" => {
                return Ok(json!({ "written": client.put_if_present(key, value, ttl).await? }));
            }
            "lock" => return lock(client, line).await,
            "get_many" => return Ok(self.get_many(client, line).await),
            "put_many" => return Ok(self.bulk_response(line, client.put_many(line.items.clone(), ttl).await)),
            "delete_many" => return Ok(self.bulk_response(line, client.delete_many(&line.keys).await)),
            "status" => {
                let status = client.status();
                return Ok(json!({
                    "cluster": status.cluster.unwrap_or_default(),
                    "zone": status.zone.unwrap_or_default(),
                    "members": status.members,
                    "connected": status.connected,
                }));
            }
            "ping" => return client.ping().await.map(done),
            "keys" => {
                let keys: Vec<Bytes> = client.list_keys(&line.prefix).try_collect().await?;
                return Ok(json!({ "keys": texts(&keys) }));
            }
            "watch" => {
                let to_json = |found| change(key.as_bytes(), &found);
                return Ok(self.collect_events(line, client.watch(key), to_json).await);
            }
            "watch_prefix" => {
                let to_json = |event| match event {
                    Change::Key { key, found } => change(&key, &found),
                    _ => json!({ "ready": true }),
                };
                return Ok(self
                    .collect_events(line, client.watch_prefix(&line.prefix), to_json)
                    .await);
            }
            "delete" => {
                return match client
                    .delete_with(key, line.seen.then_some(&seen), &options)
                    .await
                {
                    Err(Error::NotFound { .. }) => Ok(done(())),
                    deleted => deleted.map(done),
                };
            }
            "ensure_bucket" => {
                return client
                    .ensure_bucket(conflict(&line.conflict)?, ttl)
                    .await
                    .map(done);
            }
            _ => return Box::pin(call_crdt(client, line)).await,
        };
        let response = json!({ "found": found_json(&found) });
        self.found.insert(line.key.clone(), found);
        Ok(response)
    }

    fn bulk_response(&self, line: &Line, result: Result<(), KeyError>) -> Value {
        match result {
            Ok(()) => done(()),
            Err(KeyError { key, error, .. }) => json!({ "error": self.error(line, &text(&key), &error) }),
        }
    }

    async fn get_many(&self, client: &Client, line: &Line) -> Value {
        let all = client.batch_find(&line.keys, &ReadOptions::default()).await;
        let mut many = json!({});
        for (key, found) in line.keys.iter().zip(all) {
            match found {
                Ok(found) => many[key] = found_json(&found),
                Err(error) => return json!({ "error": self.error(line, key, &error) }),
            }
        }
        json!({ "many": many })
    }

    async fn collect_events<T: Send + 'static>(
        &self,
        line: &Line,
        mut watch: Watch<T>,
        to_json: impl Fn(T) -> Value,
    ) -> Value {
        let mut events = Vec::new();
        while let Some(next) = watch.next().await {
            match next {
                Ok(next) => events.push(to_json(next)),
                Err(error) => return json!({ "told": events, "error": self.error(line, &line.key, &error) }),
            }
            if events.len() == line.take {
                break;
            }
            tokio::time::sleep(Duration::from_millis(line.pause_ms)).await;
        }
        let coverage = watch.coverage();
        json!({ "told": events, "followed": coverage.followed, "replicas": coverage.replicas })
    }

    /// Adds the operation, bucket and key, which the client's errors leave to the caller.
    fn error(&self, line: &Line, key: &str, error: &Error) -> Value {
        let Some(detail) = error.detail() else {
            return json!({ "kind": error.to_string() });
        };
        let kind = match (error, detail.code, error.reason()) {
            (Error::Conflict { .. }, ..) => "conflict",
            (_, Code::PermissionDenied | Code::Unauthenticated, _) => "denied",
            (
                _,
                Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange | Code::Unimplemented,
                _,
            )
            | (_, _, "TOO_MANY_SIBLINGS" | "VALUE_TOO_LARGE") => "invalid",
            _ => "unavailable",
        };
        json!({
            "kind": kind,
            "operation": line.call,
            "bucket": self.client.bucket(),
            "key": key,
            "reason": error.reason(),
            "message": detail.message,
            "node": detail.node,
            "attempts": detail.attempts,
            "outcome": match error.outcome() {
                Outcome::NotApplied => "not_applied",
                Outcome::Unknown => "unknown",
                Outcome::Partial { .. } => "partial",
            },
            "there": if let Error::Conflict { found } = error { found_json(found) } else { Value::Null },
        })
    }
}

async fn lock(client: &Client, line: &Line) -> Result<Value, Error> {
    let ttl = line.ttl_ms.map_or(LockGuard::DEFAULT_TTL, duration);
    let after = |ms| tokio::time::sleep(Duration::from_millis(ms));
    // A dropped future cleans up in the background, so the program could not wait for that.
    let give_up = after(line.cancel_ms.unwrap_or(line.wait_ms));
    let acquired = client.lock_with(&line.key, ttl, give_up).await;
    if line.cancel_ms.is_some() {
        if let Ok(lock) = acquired {
            lock.release().await?;
        }
        return Ok(json!({ "cancelled": true }));
    }
    let lock = acquired?;
    let is_lost = tokio::select! {
        _ = lock.lost() => true,
        () = after(line.hold_ms) => false,
    };
    let token = lock.token();
    let reason = lock.release().await.err().map(|error| error.reason().to_owned());
    Ok(json!({ "token": token, "signalled": is_lost, "lost": reason.as_deref() == Some("LOCK_LOST") }))
}

async fn call_crdt(client: &Client, line: &Line) -> Result<Value, Error> {
    macro_rules! handle {
        ($kind:ident) => {{
            let mut handle = client.$kind(&line.key);
            if let Some(ms) = line.ttl_ms {
                handle = handle.ttl(duration(ms));
            }
            if let Some(ms) = line.initial_ttl_ms {
                handle = handle.initial_ttl(duration(ms));
            }
            handle
        }};
    }
    let key = &line.key;
    Ok(match line.call.as_str() {
        "counter_get" => json!({ "number": client.counter(key).get().await? }),
        "set_members" => json!({ "members": texts(&client.set(key).members().await?) }),
        "flag_get" => json!({ "flag": client.flag(key).get().await? }),
        "register_get" => json!({ "register": client.register(key).get().await?.as_ref().map(text) }),
        "map_get" => json!({ "map": map_json(&client.map(key).get().await?) }),
        "counter_add" => {
            let sum = handle!(counter).add(line.by).await?;
            json!({ "number": sum })
        }
        "counter_add_in_window" => {
            let counted = client
                .counter(key)
                .add_in_window(line.by, duration(line.window_ms))
                .await?;
            json!({ "number": counted.count, "remaining_ms": counted.remaining.as_millis() as u64 })
        }
        "set_add" => handle!(set).add(&line.members).await.map(done)?,
        "set_remove" => client.set(key).remove(&line.members).await.map(done)?,
        "flag_enable" => handle!(flag).enable().await.map(done)?,
        "flag_disable" => client.flag(key).disable().await.map(done)?,
        "register_set" => handle!(register).set(line.value.clone()).await.map(done)?,
        "map_update" => handle!(map).update(line.map_update()).await.map(done)?,
        call => return Err(unknown(call)),
    })
}

/// A `Duration` cannot be negative, so a negative TTL becomes zero, which the client must also reject.
fn duration(ms: i64) -> Duration {
    Duration::from_millis(ms.try_into().unwrap_or(0))
}

fn done<T>(_: T) -> Value {
    json!({ "done": true })
}

fn as_found(value: Bytes, written: Written) -> Found {
    Found {
        versions: vec![dynamo_client::Value {
            value,
            written_at_ms: 0,
            expires_at_ms: None,
        }],
        typed: None,
        context: written.context,
        deleted_concurrently: false,
        info: written.info,
    }
}

fn merged<'a>(values: impl IntoIterator<Item = &'a Bytes>, item: &str) -> String {
    let lists = texts(values);
    let items: BTreeSet<&str> = lists
        .iter()
        .flat_map(|list| list.split(','))
        .chain([item])
        .collect();
    Vec::from_iter(items).join(",")
}

fn conflict(name: &str) -> Result<Conflict, Error> {
    Ok(match name {
        "siblings" => Conflict::Siblings,
        "lww" => Conflict::LastWriteWins,
        "counter" => Conflict::Counter,
        "set" => Conflict::Set,
        "map" => Conflict::Map,
        "flag" => Conflict::Flag,
        "register" => Conflict::Register,
        _ => return Err(unknown(name)),
    })
}

fn unknown(name: &str) -> Error {
    Error::Configuration(format!("unknown call, key or conflict rule {name:?}"))
}

fn found_json(found: &Found) -> Value {
    let expiry = found
        .versions
        .iter()
        .filter_map(|version| version.expires_at_ms)
        .min();
    let mut response = json!({
        "values": texts(found.values()),
        "context": String::from_utf8_lossy(found.context.as_bytes()),
        "deleted": found.deleted_concurrently,
        "expires_at_ms": expiry.unwrap_or(0),
        "fencing_token": found.fencing_token(),
        "fallbacks_counted": found.info.fallbacks_counted,
    });
    if let Some(typed) = &found.typed {
        response["data"] = match typed {
            Typed::Counter(sum) => json!({ "counter": sum }),
            Typed::Set(members) => json!({ "set": texts(members) }),
            Typed::Flag(is_enabled) => json!({ "flag": is_enabled }),
            Typed::Register(value) => json!({ "register": text(value) }),
            Typed::Map(_) => json!({ "map": typed.map_value().as_ref().map(map_json) }),
        };
    }
    response
}

fn change(key: &[u8], found: &Found) -> Value {
    let mut change = found_json(found);
    change["key"] = String::from_utf8_lossy(key).into();
    change
}

fn map_json(map: &MapValue) -> Value {
    fn fields<T, U: Into<Value>>(fields: &BTreeMap<Bytes, T>, convert: impl Fn(&T) -> U) -> Value {
        let fields = fields
            .iter()
            .map(|(name, value)| (text(name), convert(value).into()));
        Value::Object(fields.collect())
    }
    json!({
        "counters": fields(&map.counters, |sum| *sum),
        "sets": fields(&map.sets, |members| texts(members.iter())),
        "flags": fields(&map.flags, |is_enabled| *is_enabled),
        "registers": fields(&map.registers, text),
    })
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn texts<'a>(all: impl IntoIterator<Item = &'a Bytes>) -> Vec<String> {
    all.into_iter().map(text).collect()
}
