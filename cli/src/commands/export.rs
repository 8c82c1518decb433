//! The `export` command, which writes all records of a bucket to a file.

mod read;

mod target;

use std::{
    io::{self, Write},
    process::ExitCode,
    time::Duration,
};

use dynamo_client::{Client, Error, Found, ListOptions};
use futures::StreamExt as _;
use serde_json::json;

use self::{
    read::read_from_primaries,
    target::{Target, is_stdout},
};
use crate::{
    cli::{Export, Global, RecordFormat},
    commands::{contents, import::format_of, interrupted, policies, throttle::Throttle},
    connect,
    failure::Failure,
    formats::{
        Content, Plain, Record, Writer,
        compression::{Codec, Compressor},
    },
    output::Output,
    values,
};

/// Number of keys that an export lists and reads at a time. Their values are held in memory together.
const PAGE_KEYS: u32 = 100;
/// How long an export retries a page while the cluster rejects all of its reads as overloaded.
const RETRY_TIMEOUT: Duration = Duration::from_mins(1);

/// The default bucket, which exists even if it has never been used.
const DEFAULT_BUCKET: &str = "default";

/// Running totals of an export.
#[derive(Debug, Default)]
struct Tally {
    keys: u64,
    records: u64,
    failed: u64,
    /// Plain values that were not exported because their key also has a CRDT value.
    omitted: u64,
    /// Counts of expiring values and of keys with siblings, neither of which CSV can represent.
    expiring: u64,
    siblings: u64,
    /// The data type of the exported CRDT values, if there are any.
    data_type: Option<&'static str>,
}

pub(crate) async fn run(global: &Global, export: &Export, output: Output) -> Result<ExitCode, Failure> {
    let format = match (is_stdout(&export.file), export.format) {
        (true, None) => RecordFormat::Ndjson,
        (_, explicit) => format_of(&export.file, explicit)?,
    };
    let client = connect::background_client(global, export.route).await?;
    tokio::select! {
        result = export_all(global, &client, export, format, output) => result,
        failure = interrupted("cannot finish the export") => Err(failure),
    }
}

async fn export_all(
    global: &Global,
    client: &Client,
    export: &Export,
    format: RecordFormat,
    output: Output,
) -> Result<ExitCode, Failure> {
    let failed = |error: &io::Error| Failure::io(format!("cannot write {}", export.file.display()), error);
    let target = Target::open(&export.file).map_err(|error| failed(&error))?;
    let compressor = Compressor::new(Codec::from_path(&export.file).0, target);
    let writer = compressor.and_then(|compressor| Writer::new(format, compressor));
    let mut writer = writer.map_err(|error| failed(&error))?;
    let tally = write(client, export, format, &mut writer, output).await?;
    let target = writer
        .finish()
        .and_then(Compressor::finish)
        .map_err(|error| failed(&error))?;
    if tally.failed > 0 {
        let partial_path = target.commit_incomplete().map_err(|error| failed(&error))?;
        summary(export, &tally, format, output)?;
        let cause = format!("{} keys could not be read", tally.failed);
        let failure = Failure::new(
            format!("cannot export all keys to {}", export.file.display()),
            cause,
        );
        return Err(match partial_path {
            Some(partial_path) => failure.hint(format!(
                "{} is unchanged; the keys that could be read are in {}",
                export.file.display(),
                partial_path.display()
            )),
            None => failure,
        });
    }
    if tally.keys == 0 && target.replaced_file().is_some() {
        let attempted = format!("cannot replace {}", export.file.display());
        return Err(Failure::new(attempted, no_keys_message(client, export)).hint(
            "the file is unchanged; check the name of the bucket, or delete the file first to export an \
             empty bucket",
        ));
    }
    if tally.keys == 0
        && (!export.prefix.is_empty() || is_unknown_bucket(global, client.bucket(), output).await)
    {
        let failure = Failure::new("cannot export any key", no_keys_message(client, export));
        return Err(
            failure.hint("`dynamoctl bucket list` shows all buckets, and `dynamoctl keys` the keys of one")
        );
    }
    target.commit().map_err(|error| failed(&error))?;
    if tally.keys == 0 {
        output.note(&no_keys_message(client, export));
    }
    summary(export, &tally, format, output)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns true if the bucket has no policy, keys or tombstones. This needs the admin port; without it, the
/// bucket is assumed to exist and be empty.
async fn is_unknown_bucket(global: &Global, bucket: &str, output: Output) -> bool {
    if bucket == DEFAULT_BUCKET {
        return false;
    }
    let Ok((admin, listing)) = policies::list(global).await else {
        return false;
    };
    let has_policy = listing.buckets.iter().any(|policy| policy.name == bucket);
    let Ok(contents) = contents::count(&admin, bucket, output).await else {
        return false;
    };
    let count = contents.buckets.get(bucket);
    // Partitions that could not be counted may contain keys of the bucket.
    !has_policy && contents.caveats().is_empty() && count.is_none_or(|count| count.keys + count.deleted == 0)
}

/// Returns the message for an export that found no keys.
fn no_keys_message(client: &Client, export: &Export) -> String {
    let bucket = client.bucket();
    match export.prefix.as_str() {
        "" => format!("the bucket {bucket:?} holds no key"),
        prefix => format!("the bucket {bucket:?} holds no key that begins with {prefix:?}"),
    }
}

async fn write(
    client: &Client,
    export: &Export,
    format: RecordFormat,
    writer: &mut Writer<impl Write>,
    output: Output,
) -> Result<Tally, Failure> {
    let bar = output.progress(None, "{spinner} {pos} keys {elapsed} ({per_sec})");
    let mut tally = Tally::default();
    let options = ListOptions {
        prefix: export.prefix.clone().into(),
        page_size: PAGE_KEYS,
        ..ListOptions::default()
    };
    let mut pages = client.list_pages(options);
    while let Some(page) = pages.next().await {
        let page = page.map_err(|error| Failure::client("cannot list the keys", &error))?;
        let found = read_page(client, &page.keys).await;
        for (key, found) in page.keys.into_iter().zip(found) {
            match found {
                Ok(found) => {
                    tally.keys += 1;
                    if let Some(warning) = count_omitted(&key, &found.0, &mut tally) {
                        bar.suspend(|| output.note(&warning));
                    }
                    for record in records(key, found, format, &mut tally)? {
                        writer.write(&record).map_err(|error| {
                            Failure::io(format!("cannot write {}", export.file.display()), &error)
                        })?;
                        tally.records += 1;
                    }
                }
                // The key was deleted after it was listed.
                Err(Error::NotFound { .. }) => {}
                Err(error) => {
                    let failure = Failure::client(format!("cannot get {:?}", values::show(&key)), &error);
                    if !export.continue_on_error {
                        return Err(
                            failure.hint("export again, or pass --continue-on-error to leave out this key")
                        );
                    }
                    tally.failed += 1;
                    bar.suspend(|| output.failure(&failure));
                }
            }
        }
        bar.set_position(tally.keys);
    }
    bar.finish_and_clear();
    Ok(tally)
}

/// Returns true if any value in the client's bucket expires. Reads the bucket up to the first such value.
pub(super) async fn has_expiring_value(client: &Client) -> Result<bool, Failure> {
    let failure = |error: &Error| Failure::client(format!("cannot read bucket {:?}", client.bucket()), error);
    let mut pages = client.list_pages(ListOptions {
        page_size: PAGE_KEYS,
        ..ListOptions::default()
    });
    while let Some(page) = pages.next().await {
        for found in read_page(client, &page.map_err(|error| failure(&error))?.keys).await {
            match found {
                Ok((found, typed_expiry)) => {
                    let mut expiries = found.versions.iter().map(|value| value.expires_at_ms);
                    if typed_expiry.is_some() || expiries.any(|expiry| expiry.is_some()) {
                        return Ok(true);
                    }
                }
                // The key was deleted after it was listed.
                Err(Error::NotFound { .. }) => {}
                Err(error) => return Err(failure(&error)),
            }
        }
    }
    Ok(false)
}

/// Reads `keys` with their expiry. Retries only `OVERLOADED`, with which nodes slow down background work.
async fn read_page(client: &Client, keys: &[bytes::Bytes]) -> Vec<Result<(Found, Option<u64>), Error>> {
    let read = async |keys: Vec<bytes::Bytes>| {
        let results = read_from_primaries(client, &keys).await;
        let results = results.into_iter().map(|result| match result {
            Err(error) if error.reason() == "OVERLOADED" => Err(error),
            result => Ok(result),
        });
        results.collect::<Vec<_>>()
    };
    let results = Throttle::new(1, RETRY_TIMEOUT).retry(keys, |_, _| {}, read).await;
    results
        .into_iter()
        .map(|result| result.unwrap_or_else(Err))
        .collect()
}

/// Counts the plain values of a key that also has a CRDT value, and returns a warning if there are any. A
/// change of the bucket's policy can leave both kinds, but a bucket accepts writes of only one kind, so only
/// the CRDT value is exported.
fn count_omitted(key: &[u8], found: &Found, tally: &mut Tally) -> Option<String> {
    if found.typed.is_none() || found.versions.is_empty() {
        return None;
    }
    tally.omitted += found.versions.len() as u64;
    Some(format!(
        "warning: {:?} has both a CRDT value and plain values; only the CRDT value is exported",
        values::show(key)
    ))
}

/// Converts a key to records: one per sibling, or a single one for a CRDT value. Siblings are sorted by
/// value, so that equal states produce identical files.
fn records(
    key: bytes::Bytes,
    (found, typed_expires_at_ms): (Found, Option<u64>),
    format: RecordFormat,
    tally: &mut Tally,
) -> Result<Vec<Record>, Failure> {
    let attempted = || format!("cannot export {:?}", values::show(&key));
    if let Some(value) = found.typed {
        tally.data_type = Some(crate::formats::typed::type_name(&value));
        let content = Content::Typed {
            value,
            expires_at_ms: typed_expires_at_ms,
        };
        if format == RecordFormat::Csv && content.cell().is_none() {
            return Err(Failure::new(
                attempted(),
                "its value is a set or a map, which CSV cannot express",
            )
            .hint("export to a file whose name ends in .ndjson, or pass --format ndjson"));
        }
        tally.expiring += u64::from(typed_expires_at_ms.is_some());
        return Ok(vec![Record { key, content }]);
    }
    if found.versions.is_empty() {
        let cause = "its value is of a data type that this release does not know";
        return Err(Failure::new(attempted(), cause).hint("use a newer dynamoctl"));
    }
    let mut versions = found.versions;
    versions.sort_by(|one, other| (&one.value, one.expires_at_ms).cmp(&(&other.value, other.expires_at_ms)));
    let sibling = versions.len() > 1;
    tally.siblings += u64::from(sibling);
    let records = versions.into_iter().map(|version| {
        tally.expiring += u64::from(version.expires_at_ms.is_some());
        let plain = Plain {
            value: version.value,
            expires_at_ms: version.expires_at_ms,
            sibling,
            ..Plain::default()
        };
        let (key, content) = (key.clone(), Content::Plain(plain));
        Record { key, content }
    });
    Ok(records.collect())
}

fn summary(export: &Export, tally: &Tally, format: RecordFormat, output: Output) -> Result<(), Failure> {
    if let Some(data_type) = tally.data_type.filter(|_| format == RecordFormat::Csv) {
        output.note(&format!(
            "CSV omits the data type, so an import stores plain values unless you first run `dynamoctl bucket \
             set NAME --conflict {data_type}`"
        ));
    }
    if format == RecordFormat::Csv && tally.expiring + tally.siblings > 0 {
        output.note(&format!(
            "CSV omits expiry times and sibling flags: {} values expire, and {} keys have several values, \
             of which `import --overwrite` keeps only one; export to a file whose name ends in .ndjson to \
             preserve expiry times and siblings",
            tally.expiring, tally.siblings
        ));
    }
    let omitted = match tally.omitted {
        0 => String::new(),
        count => format!("; omitted {count} plain values of keys that also have a CRDT value"),
    };
    let text = format!(
        "exported {} records of {} keys{omitted}",
        tally.records, tally.keys
    );
    let json = json!({
        "records": tally.records, "keys": tally.keys, "failed": tally.failed, "omitted": tally.omitted,
    });
    if is_stdout(&export.file) {
        // Standard output carries the records, so print the summary to standard error.
        output.print_stderr(&json, &text);
        return Ok(());
    }
    output.print(&json, |_| text)
}

#[cfg(test)]
mod tests {
    use dynamo_client::{Context, Info, Typed, Value};

    use super::*;

    #[test]
    fn plain_values_beside_a_crdt_value_are_counted_and_reported() {
        let value = Value {
            value: "a".into(),
            written_at_ms: 1,
            expires_at_ms: None,
        };
        for (plain, typed, omitted) in [
            (2, Some(Typed::Counter(1)), 2),
            (0, Some(Typed::Counter(1)), 0),
            (2, None, 0),
        ] {
            let found = Found {
                versions: vec![value.clone(); plain],
                typed,
                context: Context::none(),
                deleted_concurrently: false,
                info: Info::default(),
            };
            let mut tally = Tally::default();
            let warning = count_omitted(b"cart", &found, &mut tally);
            assert_eq!(tally.omitted, omitted);
            assert_eq!(warning.is_some_and(|text| text.contains("cart")), omitted > 0);
        }
    }
}
