//! The single-key commands `set`, `put`, `get`, `touch` and `delete`.

use std::{fmt::Write as _, time::Duration};

use dynamo_client::{
    Client, Context, Error, Found, Info, Outcome, PutEntry, Quorums, ReadOptions, Replicas, Typed,
    WriteOptions, Written,
};
use serde_json::{Map, Value, json};

use crate::{
    cli::{Delete, Get, Global, Key, Put, Set, Touch, ValueInput, WriteQuorum},
    connect,
    failure::{EXIT_SIBLINGS, Failure},
    formats::typed::{put_bytes, to_json, type_name},
    output::{self, Columns, Output, one_line},
    values::{self, show_time},
};

/// Maximum number of characters of a value shown in a table.
const SHOWN_CHARS_MAX: usize = 400;
/// Maximum number of attempts for a touch that conflicts with concurrent writes.
const TOUCH_ATTEMPTS_MAX: u32 = 8;
/// Time limit of the read that checks a put for siblings. The put has succeeded, so the read is optional.
const SIBLING_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

fn read_value(input: &ValueInput) -> Result<bytes::Bytes, Failure> {
    match (&input.value, &input.value_file) {
        (_, Some(path)) => values::read_value(path),
        (Some(value), None) if value == "-" => values::read_value("-".as_ref()),
        (value, None) => Ok(value.clone().unwrap_or_default().into()),
    }
}

pub(crate) async fn set(global: &Global, set: &Set, output: Output) -> Result<(), Failure> {
    let (key, value) = (set.key.bytes()?, read_value(&set.value)?);
    let client = connect::single_op_client(global).await?;
    let options = WriteOptions {
        ttl: set.ttl,
        ..options(&set.quorum)
    };
    let written = client.overwrite(&key, value, &options).await;
    let written = written.map_err(|error| key_failure("set", &key, &error))?;
    output.print(&written_json(&key, &written), |output| {
        written_text("stored", &written, output)
    })
}

pub(crate) async fn put(global: &Global, put: &Put, output: Output) -> Result<(), Failure> {
    let (key, value) = (put.key.bytes()?, read_value(&put.value)?);
    let context = put
        .context
        .as_deref()
        .map(values::context)
        .transpose()?
        .unwrap_or_default();
    let client = connect::single_op_client(global).await?;
    let options = WriteOptions {
        ttl: put.ttl,
        ..options(&put.quorum)
    };
    let is_conditional = put.if_absent || put.if_unchanged;
    let expires_at_ms = if put.keep_ttl {
        // A stale replica could return the expiry of an older version than the condition's.
        let quorums = Quorums {
            pr: is_conditional.then_some(Replicas::Quorum),
            ..Quorums::default()
        };
        current_expiry(&client.with_quorums(quorums), &key).await?
    } else {
        None
    };
    let written = if is_conditional {
        client
            .put_if_until(&key, value, &context, &options, expires_at_ms)
            .await
    } else if expires_at_ms.is_some() {
        let entry = PutEntry {
            context,
            ..PutEntry::new(key.clone(), value)
        };
        client
            .batch_put_until([(entry, expires_at_ms)], &options)
            .await
            .remove(0)
    } else {
        client.put_with(&key, value, &context, &options).await
    };
    let written = written.map_err(|error| write_failure("put", &key, &error, is_conditional, output))?;
    output.print(&written_json(&key, &written), |output| {
        written_text("stored", &written, output)
    })?;
    let check = ReadOptions {
        deadline: Some(global.timeout.min(SIBLING_CHECK_TIMEOUT)),
        ..ReadOptions::default()
    };
    if !is_conditional
        && let Ok(found) = client.get_with(&key, &check).await
        && found.versions.len() > 1
    {
        output.note(&format!(
            "warning: {:?} now has {} siblings, because a put replaces only the values that its --context \
             covers; `dynamoctl set` replaces all",
            values::show(&key),
            found.versions.len()
        ));
    }
    Ok(())
}

/// Returns the failure of a write. For a conflict, also prints the key's current values.
pub(super) fn write_failure(
    verb: &str,
    key: &[u8],
    error: &Error,
    is_conditional: bool,
    output: Output,
) -> Failure {
    if let Error::Conflict { found } = error {
        // Ignore output errors, so that the exit code reports the conflict even if the pipe is closed.
        let _ = output.print(&found_json(key, found), |output| found_text(found, output));
    } else if is_conditional && error.outcome() != Outcome::NotApplied {
        return key_failure(verb, key, error).hint(
            "the write may have been applied despite the error: check with `dynamoctl get --linearizable` \
             before you repeat it. A key's first conditional write can still take effect after that check",
        );
    }
    key_failure(verb, key, error)
}

/// Returns the failure of an operation on one key.
fn key_failure(verb: &str, key: &[u8], error: &Error) -> Failure {
    Failure::client(format!("cannot {verb} {:?}", values::show(key)), error)
}

/// Reads the key and returns the latest expiry time of its values in Unix milliseconds, or `None` if it has
/// no expiry. Used for `put --keep-ttl`.
async fn current_expiry(client: &Client, key: &[u8]) -> Result<Option<u64>, Failure> {
    let found = client.find(key).await;
    let found = found.map_err(|error| {
        Failure::client(
            format!("cannot read the expiry of {:?}", values::show(key)),
            &error,
        )
    })?;
    Ok(found.expires_at_ms())
}

pub(crate) async fn touch(global: &Global, touch: &Touch, output: Output) -> Result<(), Failure> {
    let key = touch.key.bytes()?;
    let attempted = format!("cannot touch {:?}", values::show(&key));
    let failed = |error: &Error| Failure::client(&attempted, error);
    let client = connect::single_op_client(global).await?;
    let mut round = 1;
    let written = loop {
        let found = client.get(&key).await.map_err(|error| failed(&error))?;
        if found.deleted_concurrently {
            return Err(failed(&Error::NotFound {
                context: found.context,
            }));
        }
        if found.versions.len() > 1 {
            let cause = format!("it has {} siblings", found.versions.len());
            let failure = Failure::new(&attempted, cause).with_code(EXIT_SIBLINGS);
            return Err(failure.hint("`dynamoctl set --ttl` replaces them with one value"));
        }
        match client.touch(&key, &found, touch.ttl).await {
            // The key changed concurrently. Retry, to touch its new value.
            Err(Error::Conflict { .. }) if round < TOUCH_ATTEMPTS_MAX => round += 1,
            touched => break touched.map_err(|error| failed(&error))?,
        }
    };
    output.print(&written_json(&key, &written), |output| {
        written_text("touched", &written, output)
    })
}

pub(crate) async fn delete(
    global: &Global,
    key: &Key,
    delete: &Delete,
    output: Output,
) -> Result<(), Failure> {
    let key = key.bytes()?;
    let context = delete.context.as_deref().map(values::context).transpose()?;
    let client = connect::single_op_client(global).await?;
    let options = options(&delete.quorum);
    let written = if delete.if_unchanged {
        client
            .delete_if_with(&key, &context.unwrap_or_default(), &options)
            .await
    } else {
        client.delete_with(&key, context.as_ref(), &options).await
    };
    let written =
        written.map_err(|error| write_failure("delete", &key, &error, delete.if_unchanged, output))?;
    output.print(&written_json(&key, &written), |output| {
        written_text("deleted", &written, output)
    })
}

pub(crate) async fn get(global: &Global, get: &Get, output: Output) -> Result<(), Failure> {
    let key = get.key.bytes()?;
    let client = connect::single_op_client(global).await?.with_quorums(Quorums {
        r: get.r,
        pr: get.pr,
        ..Quorums::default()
    });
    let found = match get.touch {
        None if get.linearizable => client.get_linearizable(&key).await.and_then(require_value),
        None => client.get(&key).await,
        Some(ttl) => client.get_and_touch(&key, ttl).await.and_then(require_value),
    };
    let found = found.map_err(|error| get_failure(&key, &global.bucket, &error))?;
    if found.info.fallbacks_counted > 0 {
        output::note(&format!(
            "warning: the value may be stale: too few primaries responded, so {} of {} responses came from \
             fallback nodes. To fail instead, pass --pr quorum",
            found.info.fallbacks_counted, found.info.acks
        ));
    }
    if !get.raw {
        return output.print(&found_json(&key, &found), |output| found_text(&found, output));
    }
    match (&found.typed, found.single()) {
        (Some(typed), None) if found.versions.is_empty() => raw_typed(&key, typed),
        (None, Some(value)) => output::write(value),
        (typed, _) => Err(Failure::new(
            format!("cannot print one value of {:?}", values::show(&key)),
            match typed {
                None => format!("it has {} siblings", found.versions.len()),
                Some(typed) => format!("it has plain values and a {}", type_name(typed)),
            },
        )
        .hint("`dynamoctl get` without --raw shows them all; `dynamoctl set` replaces them with one")
        .with_code(EXIT_SIBLINGS)),
    }
}

fn require_value(found: Found) -> Result<Found, Error> {
    if found.is_absent() {
        return Err(Error::NotFound {
            context: found.context,
        });
    }
    Ok(found)
}

fn get_failure(key: &[u8], bucket: &str, error: &Error) -> Failure {
    let failure = key_failure("get", key, error);
    match error {
        Error::NotFound { context } if !context.is_none() => failure.hint(format!(
            "the key was deleted from bucket {bucket:?}; to write it again, use `dynamoctl set`, or put with \
             --context {}",
            values::token(context)
        )),
        Error::NotFound { .. } => failure.hint(format!("the bucket is {bucket:?}; --bucket selects another")),
        _ => failure,
    }
}

/// Prints a counter, flag or register without formatting. Fails for sets and maps, which have no raw form.
fn raw_typed(key: &[u8], typed: &Typed) -> Result<(), Failure> {
    match typed {
        Typed::Counter(number) => output::write(number.to_string().as_bytes()),
        Typed::Flag(enabled) => output::write(enabled.to_string().as_bytes()),
        Typed::Register(value) => output::write(value),
        Typed::Set(_) | Typed::Map(_) => Err(Failure::new(
            format!("cannot print one value of {:?}", values::show(key)),
            format!("it is a {}", type_name(typed)),
        )
        .hint("run `dynamoctl get` without --raw to show it, or with --output json for scripts")),
    }
}

pub(super) fn options(quorum: &WriteQuorum) -> WriteOptions {
    WriteOptions {
        w: quorum.w,
        pw: quorum.pw,
        dw: quorum.dw,
        zones: quorum.zones,
        ..WriteOptions::default()
    }
}

pub(super) fn written_text(action: &str, written: &Written, output: Output) -> String {
    let details = if written.info.coordinator.is_empty() || !output.is_terminal() {
        String::new()
    } else {
        format!(
            " (coordinator {}, {} acks)",
            written.info.coordinator, written.acks
        )
    };
    let mut text = format!("{action}{details}");
    if written.info.fallbacks_counted > 0 {
        let _ = write!(
            text,
            "\n{} of {} acks came from fallbacks: until their hints are delivered, a read may miss this write",
            written.info.fallbacks_counted, written.acks
        );
    }
    text + &token_lines(written.fencing_token(), &written.context)
}

/// Returns the last lines of a result, each after a newline: the fencing token, if any, and the context.
pub(super) fn token_lines(fencing_token: u64, context: &Context) -> String {
    let context = values::token(context);
    match fencing_token {
        0 => format!("\ncontext: {context}"),
        _ => format!("\nfencing token: {fencing_token}\ncontext: {context}"),
    }
}

fn found_text(found: &Found, output: Output) -> String {
    let typed = found.typed.iter().map(typed_table);
    let versions = (!found.versions.is_empty()).then(|| versions_table(found));
    let tables = typed.chain(versions).map(|table| output.table(&table));
    let mut text = tables.collect::<Vec<_>>().join("\n");
    if found.is_absent() {
        text.push_str("no value: the key was deleted, or has expired");
    }
    if found.typed.is_some() && !found.versions.is_empty() {
        text.push_str(
            "\nvalues of two types, because the bucket's policy was changed: a write with this context replaces them all",
        );
    } else if found.versions.len() > 1 {
        let _ = write!(
            text,
            "\n{} siblings: to replace them with one value, put it with this context, or use `dynamoctl set`",
            found.versions.len()
        );
    }
    if found.deleted_concurrently {
        text.push_str(
            "\na delete happened at the same time as one of the writes; the values that the delete had not \
             seen are kept",
        );
    }
    text + &token_lines(found.fencing_token(), &found.context)
}

fn versions_table(found: &Found) -> Columns {
    let expires = found
        .versions
        .iter()
        .any(|version| version.expires_at_ms.is_some());
    let mut header = vec!["VALUE", "BYTES", "WRITTEN"];
    header.extend(expires.then_some("EXPIRES"));
    let mut columns = Columns::new(&header, &[1]);
    for version in &found.versions {
        let mut row = vec![
            shorten(&values::show(&version.value)),
            version.value.len().to_string(),
            show_time(version.written_at_ms),
        ];
        row.extend(expires.then(|| show_time(version.expires_at_ms.unwrap_or(0))));
        columns.row(row);
    }
    columns
}

/// Builds a table with one row per set member, map field, or member of a set in a map.
fn typed_table(typed: &Typed) -> Columns {
    if let Typed::Map(fields) = typed {
        let mut columns = Columns::new(&["FIELD", "TYPE", "VALUE"], &[]);
        for (name, value) in fields {
            for part in parts(value) {
                columns.row([shorten(&values::show(name)), type_name(value).to_owned(), part]);
            }
        }
        return columns;
    }
    let mut columns = Columns::new(&["TYPE", "VALUE"], &[]);
    for part in parts(typed) {
        columns.row([type_name(typed).to_owned(), part]);
    }
    columns
}

/// Formats a CRDT value as table cells: one per set member, or a single cell for any other type. There is
/// always at least one, so that an empty set still gets a row.
fn parts(typed: &Typed) -> Vec<String> {
    match typed {
        Typed::Counter(number) => vec![number.to_string()],
        Typed::Flag(enabled) => vec![if *enabled { "enabled" } else { "disabled" }.to_owned()],
        Typed::Register(value) => vec![shorten(&values::show(value))],
        Typed::Set(members) if !members.is_empty() => members
            .iter()
            .map(|member| shorten(&values::show(member)))
            .collect(),
        Typed::Set(_) | Typed::Map(_) => vec![String::new()],
    }
}

/// Truncates `text` and escapes it to fit a single-line cell.
fn shorten(text: &str) -> String {
    let mut truncated: String = text.chars().take(SHOWN_CHARS_MAX + 1).collect();
    if truncated.chars().count() > SHOWN_CHARS_MAX {
        truncated.pop();
        truncated.push('…');
    }
    one_line(&truncated)
}

pub(super) fn written_json(key: &[u8], written: &Written) -> Value {
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    object.insert("context".to_owned(), values::token(&written.context).into());
    object.insert("fencing_token".to_owned(), written.fencing_token().into());
    object.insert("acks".to_owned(), written.acks.into());
    object.insert("primaries".to_owned(), written.primaries.into());
    object.insert("durable".to_owned(), written.durable.into());
    object.insert("zones".to_owned(), written.zones.into());
    object.insert("info".to_owned(), info_json(&written.info));
    object.into()
}

pub(super) fn found_json(key: &[u8], found: &Found) -> Value {
    let versions = found.versions.iter().map(|version| {
        let mut object = Map::new();
        put_bytes(&mut object, "value", &version.value);
        object.insert("written_at_ms".to_owned(), version.written_at_ms.into());
        object.insert("expires_at_ms".to_owned(), version.expires_at_ms.into());
        Value::from(object)
    });
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    object.insert("versions".to_owned(), versions.collect());
    if let Some(typed) = &found.typed {
        object.insert("typed".to_owned(), to_json(typed).into());
    }
    object.insert("context".to_owned(), values::token(&found.context).into());
    object.insert("fencing_token".to_owned(), found.fencing_token().into());
    object.insert(
        "deleted_concurrently".to_owned(),
        found.deleted_concurrently.into(),
    );
    object.insert("info".to_owned(), info_json(&found.info));
    object.into()
}

pub(super) fn info_json(info: &Info) -> Value {
    let [n, r, w, pr, pw, dw, zones] = info.quorum;
    json!({
        "ring_epoch": info.ring_epoch,
        "coordinator": info.coordinator,
        "hops": info.hops,
        "fastest": info.fastest,
        "acks": info.acks,
        "fallbacks_counted": info.fallbacks_counted,
        "quorum": { "replicas": n, "r": r, "w": w, "pr": pr, "pw": pw, "dw": dw, "zones": zones },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_stay_on_one_line() {
        assert_eq!(shorten("a\nb\u{1b}[31m"), "a\\nb\\u{1b}[31m");
        assert_eq!(shorten(&"ä".repeat(500)).chars().count(), SHOWN_CHARS_MAX + 1);
    }

    #[test]
    fn uncertain_conditional_write_suggests_a_linearizable_get() {
        for (outcome, is_conditional, expected) in [
            (Outcome::Unknown, true, true),
            (Outcome::Unknown, false, false),
            (Outcome::NotApplied, true, false),
        ] {
            let detail = Box::new(dynamo_client::Detail {
                code: tonic::Code::Unavailable,
                reason: String::new(),
                message: String::new(),
                node: String::new(),
                attempts: 1,
            });
            let error = Error::Unavailable { outcome, detail };
            let text = write_failure("put", b"k", &error, is_conditional, Output::piped()).to_string();
            assert_eq!(text.contains("--linearizable"), expected, "{text}");
        }
    }

    #[test]
    fn not_found_error_includes_the_tombstone_context() {
        let context = Context::from_bytes("seen");
        let failure = get_failure(
            b"k",
            "b",
            &Error::NotFound {
                context: context.clone(),
            },
        );
        assert!(failure.to_string().contains(&values::token(&context)));
        assert_eq!(failure.code(), crate::failure::EXIT_NOT_FOUND);
    }
}
