//! Carries out the calls that `clients/vectors/run.py` sends, as the README there says.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use dynamo_client::{
    Change, Client, Conflict, Context, Error, Found, Outcome, ReadOptions, Typed, Watch, WriteOptions,
    Written,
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
    key: String,
    keys: Vec<String>,
    prefix: String,
    value: String,
    ttl_ms: Option<u64>,
    seen: bool,
    item: String,
    by: i64,
    members: Vec<String>,
    conflict: String,
    take: usize,
    pause_ms: u64,
}

/// The client under test, and what it has last found of each key.
struct Program {
    client: Client,
    found: BTreeMap<String, Found>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut program = None;
    for line in std::io::stdin().lines() {
        let line: Line = serde_json::from_str(&line?)?;
        let answer = match &mut program {
            Some(program) if line.call != "open" => Program::answer(program, &line).await,
            _ => {
                program = Some(Program::open(&line)?);
                done(())
            }
        };
        println!("{answer}");
    }
    Ok(())
}

impl Program {
    fn open(line: &Line) -> Result<Self, Error> {
        let builder = Client::builder()
            .endpoints(line.endpoint.split(','))
            .deadline(Duration::from_millis(line.operation_ms))
            .attempt_timeout(Duration::from_millis(line.attempt_ms))
            .watch_silence(Duration::from_millis(line.silence_ms))
            .ring_aware(false)
            // The vectors' numbers. A probe is up to a quarter of its interval late, and they allow a second.
            .overload_retries(10)
            .probe_interval(Duration::from_millis(750));
        Ok(Self {
            client: builder.build()?.with_bucket(&line.bucket),
            found: BTreeMap::new(),
        })
    }

    async fn answer(&mut self, line: &Line) -> Value {
        let answer = Box::pin(self.carry_out(line)).await;
        answer.unwrap_or_else(|error| json!({ "error": self.error(line, &line.key, &error) }))
    }

    async fn carry_out(&mut self, line: &Line) -> Result<Value, Error> {
        let (client, key, value) = (&self.client, line.key.as_str(), line.value.clone());
        let options = WriteOptions {
            ttl: line.ttl_ms.map(Duration::from_millis),
            ..WriteOptions::default()
        };
        let last = self.found.get(key);
        let (none, seen) = (
            Context::none(),
            last.map(|last| last.context.clone()).unwrap_or_default(),
        );
        let update = || client.update(client.bucket(), key);
        let put = |written| as_found(line.value.clone().into(), written);
        let found = match line.call.as_str() {
            "get" => client.find(key).await?,
            "put" if line.seen => put(client.put_with(key, value, &seen, &options).await?),
            "put" => put(client.overwrite(key, value, &options).await?),
            "add" => put(client.put_with(key, value, &none, &options).await?),
            "create" => put(client.put_if_until(key, value, &none, &options, None).await?),
            "replace" => put(client.put_if_until(key, value, &seen, &options, None).await?),
            "update" => {
                client
                    .resolve_and_find(key, |values| merged(&values, &line.item))
                    .await?
            }
            "touch" => {
                let last = last.ok_or_else(|| unknown(key))?;
                let written = client.touch(key, last, options.ttl.unwrap_or_default()).await?;
                as_found(last.single().cloned().unwrap_or_default(), written)
            }
            "get_and_touch" => client.get_and_touch(key, options.ttl.unwrap_or_default()).await?,
            "get_many" => return Ok(self.many(line).await),
            "keys" => {
                let keys: Vec<Bytes> = client.list_keys(&line.prefix).try_collect().await?;
                return Ok(json!({ "keys": texts(&keys) }));
            }
            "counter_add" => {
                return Ok(number(
                    update().returning().increment(line.by).await?.value.as_ref(),
                ));
            }
            "counter_get" => return Ok(number(client.find(key).await?.typed.as_ref())),
            "set_members" => {
                let members = match client.find(key).await?.typed {
                    Some(Typed::Set(members)) => texts(&members),
                    _ => Vec::new(),
                };
                return Ok(json!({ "members": members }));
            }
            "watch" => {
                return Ok(self
                    .told(line, client.watch(key), |found| change(key.as_bytes(), &found))
                    .await);
            }
            "watch_prefix" => {
                let shown = |told| match told {
                    Change::Key { key, found } => change(&key, &found),
                    _ => json!({ "ready": true }),
                };
                return Ok(self.told(line, client.watch_prefix(&line.prefix), shown).await);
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
            "set_add" => return update().add(&line.members).await.map(done),
            "set_remove" => {
                let found = client.find(key).await?;
                if found.is_absent() {
                    return Ok(done(()));
                }
                return update()
                    .context(&found.context)
                    .remove(&line.members)
                    .await
                    .map(done);
            }
            "ensure_bucket" => {
                return client
                    .ensure_bucket(conflict(&line.conflict)?, options.ttl)
                    .await
                    .map(done);
            }
            call => return Err(unknown(call)),
        };
        let answer = json!({ "found": shown(&found) });
        self.found.insert(line.key.clone(), found);
        Ok(answer)
    }

    async fn many(&self, line: &Line) -> Value {
        let all = self.client.batch_find(&line.keys, &ReadOptions::default()).await;
        let mut many = json!({});
        for (key, found) in line.keys.iter().zip(all) {
            match found {
                Ok(found) => many[key] = shown(&found),
                Err(error) => return json!({ "error": self.error(line, key, &error) }),
            }
        }
        json!({ "many": many })
    }

    async fn told<T: Send + 'static>(
        &self,
        line: &Line,
        mut watch: Watch<T>,
        shown: impl Fn(T) -> Value,
    ) -> Value {
        let mut told = Vec::new();
        while let Some(next) = watch.next().await {
            match next {
                Ok(next) => told.push(shown(next)),
                Err(error) => return json!({ "told": told, "error": self.error(line, &line.key, &error) }),
            }
            if told.len() == line.take {
                break;
            }
            tokio::time::sleep(Duration::from_millis(line.pause_ms)).await;
        }
        let heard = watch.heard();
        json!({ "told": told, "followed": heard.followed, "replicas": heard.replicas })
    }

    /// The errors of this client do not repeat what their caller knows: operation, bucket and key.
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
            "node": detail.node,
            "attempts": detail.attempts,
            "outcome": match error.outcome() {
                Outcome::NotApplied => "not_applied",
                Outcome::Unknown => "unknown",
                Outcome::Partial { .. } => "partial",
            },
            "there": if let Error::Conflict { found } = error { shown(found) } else { Value::Null },
        })
    }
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

fn merged(values: &[Bytes], item: &str) -> String {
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
        _ => return Err(unknown(name)),
    })
}

fn unknown(word: &str) -> Error {
    Error::Configuration(format!("this program does not know {word:?}"))
}

fn shown(found: &Found) -> Value {
    let expiry = found
        .versions
        .iter()
        .filter_map(|version| version.expires_at_ms)
        .min();
    json!({
        "values": texts(found.values()),
        "context": String::from_utf8_lossy(found.context.as_bytes()),
        "deleted": found.deleted_concurrently,
        "expires_at_ms": expiry.unwrap_or(0),
    })
}

fn change(key: &[u8], found: &Found) -> Value {
    let mut change = shown(found);
    change["key"] = String::from_utf8_lossy(key).into();
    change
}

fn number(typed: Option<&Typed>) -> Value {
    json!({ "number": typed.and_then(Typed::counter).unwrap_or(0) })
}

fn texts<'a>(all: impl IntoIterator<Item = &'a Bytes>) -> Vec<String> {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    all.into_iter().map(text).collect()
}
