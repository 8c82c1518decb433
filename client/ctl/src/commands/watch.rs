//! watch.

use std::{io, os::fd::AsFd as _, time::Duration};

use dynamo_client::{Change, Found, Heard, Watch};
use serde_json::{Value, json};
use tokio::{io::Interest, net::unix::pipe::Sender};

use super::kv::found_json;
use crate::{
    cli::{self, Global, Key},
    connect,
    failure::Failure,
    formats::typed::to_json,
    output::{Output, one_line},
    values,
};

/// Between two looks at how well the watch hears: going on at another node takes less.
const LOOK: Duration = Duration::from_secs(1);
/// What a shell makes of a process that Ctrl-C has ended.
const EXIT_INTERRUPTED: i32 = 130;

pub(super) async fn watch(
    global: &Global,
    options: &cli::watch::Watch,
    output: Output,
) -> Result<(), Failure> {
    // The first process of a container has to end by itself. In a task of its own, since printing may block.
    tokio::spawn(async {
        if tokio::signal::ctrl_c().await.is_ok() {
            std::process::exit(EXIT_INTERRUPTED);
        }
    });
    let name = Key {
        key: options
            .key
            .clone()
            .or_else(|| options.prefix.clone())
            .unwrap_or_default(),
        hex: options.hex,
    };
    let name = name.bytes()?;
    let attempted = format!("cannot watch {:?}", values::show(&name));
    let client = connect::loader(global, options.route).await?;
    if options.key.is_some() {
        let print = |found| print(&name, &found, output);
        return follow(client.watch(&name), print, &attempted, output).await;
    }
    let print = |change| match change {
        Change::Key { key, found } => print(&key, &found, output),
        Change::Ready => output.print(&json!({ "event": "ready" }), |_| "ready".to_owned()),
        _ => Ok(()),
    };
    follow(client.watch_prefix(&name), print, &attempted, output).await
}

async fn follow<T: Send + 'static>(
    mut watch: Watch<T>,
    print: impl Fn(T) -> Result<(), Failure>,
    attempted: &str,
    output: Output,
) -> Result<(), Failure> {
    let mut unread = std::pin::pin!(reader_is_gone());
    let mut looks = tokio::time::interval(LOOK);
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut last, mut told) = (None, None);
    loop {
        tokio::select! {
            change = watch.next() => match change {
                Some(change) => print(change.map_err(|error| Failure::client(attempted, &error))?)?,
                None => return Ok(()),
            },
            () = &mut unread => return Ok(()),
            _ = looks.tick() => {
                let now = trouble(watch.heard());
                // Only what lasts from one look to the next.
                if last.as_ref() == Some(&now) && now != told {
                    output.note(now.as_deref().unwrap_or("all replicas are heard again"));
                    told.clone_from(&now);
                }
                last = Some(now);
            }
        }
    }
}

fn trouble(heard: Heard) -> Option<String> {
    match (heard.followed, heard.replicas) {
        (0, _) => Some("no replica is heard; still trying".to_owned()),
        (followed, replicas) if followed < replicas => Some(format!(
            "{followed} of {replicas} replicas are heard: a change may be shown late"
        )),
        _ => None,
    }
}

/// Ends when standard output is a pipe that nobody reads any more, as after `head`: the next change may be far.
async fn reader_is_gone() {
    let stdout = io::stdout().as_fd().try_clone_to_owned();
    // Unchecked, so that it stays blocking. A file cannot be waited for, and has no reader that could go.
    let Ok(stdout) = stdout.and_then(Sender::from_owned_fd_unchecked) else {
        return std::future::pending().await;
    };
    let _ = stdout.ready(Interest::ERROR).await;
}

fn print(key: &[u8], found: &Found, output: Output) -> Result<(), Failure> {
    let event = if found.is_absent() { "absent" } else { "value" };
    let mut json = found_json(key, found);
    json["event"] = event.into();
    output.print(&json, |_| {
        let typed = found
            .typed
            .iter()
            .map(|typed| Value::from(to_json(typed)).to_string());
        let values = found.values().map(|value| values::show(value)).chain(typed);
        let parts = [event.to_owned(), values::show(key)].into_iter().chain(values);
        parts.map(|part| one_line(&part)).collect::<Vec<_>>().join("\t")
    })
}
