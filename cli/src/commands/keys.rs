//! The `keys` command, and bulk deletion with `delete --prefix` or `delete --all`.

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Read as _, Seek as _, Write as _},
    process::ExitCode,
    time::Duration,
};

use bytes::Bytes;
use dynamo_client::{Client, Context, Error, KeyFound, ListOptions, WriteOptions};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Map, Value, json};

use super::{
    kv,
    prompt::{can_prompt, confirm},
    throttle::Throttle,
};
use crate::{
    cli::{Delete, Global, Keys, Route},
    connect,
    failure::Failure,
    formats::typed::put_bytes,
    output::{Output, one_line},
    values,
};

const LIST: &str = "cannot list the keys";
/// Number of sample keys shown before the confirmation prompt of a bulk delete.
const SAMPLE_KEYS_MAX: u64 = 10;
/// Maximum number of concurrent deletes.
const DELETE_CONCURRENCY: u32 = 32;
/// How long a bulk delete keeps retrying while no delete succeeds.
const RETRY_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) async fn list(global: &Global, options: &Keys, output: Output) -> Result<(), Failure> {
    let client = connect::bulk_client(global, options.route).await?;
    let mut pages = client.list_pages(ListOptions {
        prefix: options.prefix.clone().into(),
        limit: options.limit.unwrap_or(0),
        ..ListOptions::default()
    });
    let failed = |error: io::Error| Failure::io("cannot write to standard output", &error);
    let mut out = BufWriter::new(io::stdout());
    let mut found = false;
    while let Some(page) = pages.next().await {
        let page = page.map_err(|error| Failure::client(LIST, &error))?;
        found |= !page.keys.is_empty();
        for key in page.keys {
            let end = if options.null { b"\0" } else { b"\n" };
            let name = if output.is_json() {
                let mut object = Map::new();
                put_bytes(&mut object, "key", &key);
                Value::from(object).to_string().into()
            } else if options.null {
                key
            } else {
                one_line(&values::show(&key)).into()
            };
            out.write_all(&name)
                .and_then(|()| out.write_all(end))
                .map_err(failed)?;
        }
        out.flush().map_err(failed)?;
    }
    if !found {
        output.note(&format!(
            "there are no keys {}",
            describe_selection(&client, &options.prefix)
        ));
    }
    Ok(())
}

/// Describes the selected keys for messages, such as `of bucket "carts"`.
fn describe_selection(client: &Client, prefix: &str) -> String {
    match prefix {
        "" => format!("of bucket {:?}", client.bucket()),
        _ => format!("of bucket {:?} that begin with {prefix:?}", client.bucket()),
    }
}

/// Deletes the keys that start with `prefix`, or all keys if it is empty.
pub(super) async fn delete(
    global: &Global,
    prefix: &str,
    options: &Delete,
    output: Output,
) -> Result<ExitCode, Failure> {
    let client = connect::bulk_write_client(global, Route::Ring).await?;
    let selection = describe_selection(&client, prefix);
    let quorum = kv::options(&options.quorum);
    let deleted = remove(&client, prefix, &selection, options.yes, &quorum, output).await?;
    let Some(count) = deleted else {
        return Ok(ExitCode::FAILURE);
    };
    output.print(&json!({ "deleted": count }), |_| {
        format!("deleted {count} keys {selection}")
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Lists the matching keys, prompts for confirmation unless `yes` is set, and deletes exactly the listed
/// versions. Writes made after the listing are kept.
///
/// Returns the number of deleted keys, or `None` if the user declined.
pub(super) async fn remove(
    client: &Client,
    prefix: &str,
    selection: &str,
    yes: bool,
    quorum: &WriteOptions,
    output: Output,
) -> Result<Option<u64>, Failure> {
    let found = client.list_found(prefix);
    let mut found = found.map_err(|error| Failure::client(LIST, &error));
    if yes {
        return delete_keys(client, found, quorum, output).await.map(Some);
    }
    let mut sample = Vec::new();
    let mut spool = KeySpool::new()?;
    while let Some(found) = found.try_next().await? {
        if spool.count < SAMPLE_KEYS_MAX {
            sample.push(format!("  {}", one_line(&values::show(&found.key))));
        }
        spool.add(&found)?;
    }
    if spool.count == 0 {
        output.note(&format!("there are no keys {selection}"));
        return Ok(Some(0));
    }
    if spool.count > SAMPLE_KEYS_MAX {
        sample.push("  ...".to_owned());
    }
    output.note(&format!(
        "{} keys {selection} would be deleted:\n{}",
        spool.count,
        sample.join("\n")
    ));
    if !can_prompt() {
        let cause = "confirmation is required, but there is no terminal to prompt on";
        return Err(Failure::new("cannot delete the keys", cause).hint("pass --yes to delete them"));
    }
    if !confirm().await? {
        output.note("nothing was deleted");
        return Ok(None);
    }
    delete_keys(client, stream::iter(spool.read()?), quorum, output)
        .await
        .map(Some)
}

/// The listed keys that await confirmation. They are spooled to an anonymous temporary file, because there
/// may be millions.
struct KeySpool {
    file: BufWriter<File>,
    count: u64,
}

impl KeySpool {
    fn new() -> Result<Self, Failure> {
        let file = tempfile::tempfile().map_err(|error| spool_failure(&error))?;
        Ok(Self {
            file: BufWriter::new(file),
            count: 0,
        })
    }

    fn add(&mut self, found: &KeyFound) -> Result<(), Failure> {
        self.count += 1;
        let context = found.context.as_ref().map(Context::as_bytes);
        for part in [&found.key, context.unwrap_or(&Bytes::new())] {
            // The key and the context came in one gRPC message, so each length fits in 32 bits.
            let length = u32::try_from(part.len()).unwrap_or(u32::MAX).to_le_bytes();
            let written = self
                .file
                .write_all(&length)
                .and_then(|()| self.file.write_all(part));
            written.map_err(|error| spool_failure(&error))?;
        }
        Ok(())
    }

    fn read(self) -> Result<impl Iterator<Item = Result<PendingDelete, Failure>>, Failure> {
        let mut file = self
            .file
            .into_inner()
            .map_err(|error| spool_failure(error.error()))?;
        file.rewind().map_err(|error| spool_failure(&error))?;
        let mut file = BufReader::new(file);
        let mut part = move || -> io::Result<Bytes> {
            let mut length = [0; 4];
            file.read_exact(&mut length)?;
            let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
            file.read_exact(&mut bytes)?;
            Ok(Bytes::from(bytes))
        };
        let mut next = move || -> io::Result<PendingDelete> {
            Ok(PendingDelete {
                key: part()?,
                context: Context::from_bytes(part()?),
            })
        };
        Ok((0..self.count).map(move |_| next().map_err(|error| spool_failure(&error))))
    }
}

fn spool_failure(error: &io::Error) -> Failure {
    Failure::io("cannot write the key list to a temporary file", error)
        .hint("set TMPDIR to a directory with free space, or pass --yes, which needs no file")
}

/// A key to delete. Without a context, the delete removes the key's values at the time it runs.
#[derive(Clone)]
struct PendingDelete {
    key: Bytes,
    context: Context,
}

impl From<KeyFound> for PendingDelete {
    fn from(found: KeyFound) -> Self {
        Self {
            key: found.key,
            context: found.context.unwrap_or_default(),
        }
    }
}

async fn delete_keys(
    client: &Client,
    keys: impl stream::Stream<Item = Result<impl Into<PendingDelete>, Failure>>,
    quorum: &WriteOptions,
    output: Output,
) -> Result<u64, Failure> {
    let bar = output.progress(None, "{spinner} {pos} keys deleted {elapsed} ({per_sec})");
    let throttle = Throttle::new(DELETE_CONCURRENCY, RETRY_TIMEOUT);
    let on_retry = |error: &Error, _| {
        let reason = Failure::client("the cluster cannot delete all keys now", error);
        bar.suspend(|| output.note(&format!("{}; retrying at a lower rate", reason.line())));
    };
    let deletes = keys.map_ok(|key| {
        let key: PendingDelete = key.into();
        let (throttle, on_retry) = (&throttle, &on_retry);
        async move {
            let delete = async |keys: Vec<PendingDelete>| {
                let PendingDelete { key, context } = &keys[0];
                let context = Some(context).filter(|context| !context.is_none());
                vec![client.delete_with(key, context, quorum).await]
            };
            let deleted = throttle.retry(std::slice::from_ref(&key), on_retry, delete).await;
            match deleted.into_iter().next() {
                Some(Err(error)) => Err(Failure::client(
                    format!("cannot delete {:?}", values::show(&key.key)),
                    &error,
                )),
                _ => Ok(()),
            }
        }
    });
    let mut deletes = Box::pin(deletes.try_buffer_unordered(DELETE_CONCURRENCY as usize));
    let mut count = 0_u64;
    while let Some(deleted) = deletes.next().await {
        deleted.map_err(|failure| {
            failure.hint(format!(
                "{count} keys were deleted; run the command again to delete the others"
            ))
        })?;
        count += 1;
        bar.set_position(count);
    }
    bar.finish_and_clear();
    Ok(count)
}
