//! The `watch` command, which streams changes of a key or prefix.

use std::time::Duration;

use dynamo_client::{Change, Client, Coverage, Found, Watch};
use serde_json::{Value, json};

use super::kv::found_json;
use crate::{
    cli::{self, Global, Key},
    connect,
    failure::Failure,
    formats::typed::to_json,
    output::{Output, one_line},
    values,
};

/// Interval between checks of how many replicas the watch is connected to. Failover to another node takes
/// less time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Conventional exit code after Ctrl-C (128 + SIGINT).
const EXIT_INTERRUPTED: i32 = 130;

pub(super) async fn watch(
    global: &Global,
    options: &cli::watch::Watch,
    output: Output,
) -> Result<(), Failure> {
    // PID 1 in a container has no default SIGINT action, so exit explicitly. Use a separate task, because
    // printing may block.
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
    let client = connect::watch_client(global, options.route).await?;
    if options.key.is_some() {
        let print = |found| print(&name, &found, output);
        return follow(&client, client.watch(&name), print, &attempted, output).await;
    }
    let print = |change| match change {
        Change::Key { key, found } => print(&key, &found, output),
        Change::Ready => output.print_event(&json!({ "event": "ready" }), |_| "ready".to_owned()),
        _ => Ok(()),
    };
    follow(&client, client.watch_prefix(&name), print, &attempted, output).await
}

async fn follow<T: Send + 'static>(
    client: &Client,
    mut watch: Watch<T>,
    print: impl Fn(T) -> Result<(), Failure>,
    attempted: &str,
    output: Output,
) -> Result<(), Failure> {
    let mut reader_closed = std::pin::pin!(wait_for_reader_close());
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut last, mut reported) = (None, None);
    let mut cluster = client.status().cluster;
    loop {
        tokio::select! {
            change = watch.next() => match change {
                Some(change) => print(change.map_err(|error| Failure::client(attempted, &error))?)?,
                None => return Ok(()),
            },
            () = &mut reader_closed => return Ok(()),
            _ = checks.tick() => {
                report_move(client, &mut cluster, output);
                let cause = watch.interruption();
                let now = connection_warning(watch.coverage(), cause.is_some());
                // Report only a state that persists for two consecutive checks.
                if last.as_ref() == Some(&now) && now != reported {
                    let state = now.as_deref().unwrap_or("connected to all replicas again");
                    let cause = cause.map_or_default(|cause| format!(": {cause}"));
                    output.note(&format!("{state}{cause}"));
                    reported.clone_from(&now);
                }
                last = Some(now);
            }
        }
    }
}

/// Prints a note if the client has left `cluster`, and updates `cluster`.
fn report_move(client: &Client, cluster: &mut Option<String>, output: Output) {
    if let Some(to) = client.status().cluster
        && let Some(from) = cluster.replace(to.clone())
        && from != to
    {
        output.note(&format!(
            "the watch follows its endpoints to another cluster, from {from} to {to}"
        ));
    }
}

fn connection_warning(coverage: Coverage, is_interrupted: bool) -> Option<String> {
    match (coverage.followed, coverage.replicas) {
        _ if is_interrupted => Some("not receiving changes; retrying after an error".to_owned()),
        (0, _) => Some("not connected to any replica; retrying".to_owned()),
        (followed, replicas) if followed < replicas => Some(format!(
            "connected to {followed} of {replicas} replicas: changes may be delayed"
        )),
        _ => None,
    }
}

/// Resolves when the reader closes the standard output pipe, as `head` does. Otherwise the command would only
/// notice on the next change, which may be far off.
#[cfg(target_os = "linux")]
async fn wait_for_reader_close() {
    use std::{io, os::fd::AsFd as _};

    use tokio::{io::Interest, net::unix::pipe::Sender};

    let stdout = io::stdout().as_fd().try_clone_to_owned();
    // The unchecked constructor leaves the descriptor in blocking mode. It fails for a regular file, which
    // cannot be polled and has no reader to wait for.
    let Ok(stdout) = stdout.and_then(Sender::from_owned_fd_unchecked) else {
        return std::future::pending().await;
    };
    let _ = stdout.ready(Interest::ERROR).await;
}

/// Never resolves, because only Linux reports a closed pipe as an error event. The command ends when it fails
/// to print the next change.
#[cfg(not(target_os = "linux"))]
async fn wait_for_reader_close() {
    std::future::pending::<()>().await;
}

fn print(key: &[u8], found: &Found, output: Output) -> Result<(), Failure> {
    let event = if found.is_absent() { "absent" } else { "value" };
    let mut json = found_json(key, found);
    json["event"] = event.into();
    output.print_event(&json, |_| {
        let typed = found
            .typed
            .iter()
            .map(|typed| Value::from(to_json(typed)).to_string());
        let values = found.values().map(|value| values::show(value)).chain(typed);
        let parts = [event.to_owned(), values::show(key)].into_iter().chain(values);
        parts.map(|part| one_line(&part)).collect::<Vec<_>>().join("\t")
    })
}
