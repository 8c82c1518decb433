//! Arguments of `lock`.

use std::{ffi::OsString, time::Duration};

use clap::Args;

use super::{Key, Route};
use crate::values;

/// Run a command while holding a lock
///
/// Waits for the lock, runs the command with the lock's fencing token in `DYNAMO_FENCING_TOKEN`, and releases
/// the lock when the command exits. The lock is a key of the bucket, and excludes the locks of the client
/// libraries that have the same name.
///
/// If the lock is lost, the command gets SIGTERM, and SIGKILL after a sixth of the TTL, which is before
/// another holder can start. All processes that the command has started get these signals too. If dynamoctl
/// is interrupted, the command gets SIGTERM, and keeps the lock until it exits. After an interruption or a
/// failure of the command, its remaining child processes get SIGTERM, keep the lock for up to one TTL, and are
/// killed. The background processes of a command that succeeds keep running, without the lock.
///
/// The exit code is the command's, or 4 if the lock is still held after --wait, or 1 if the lock was lost.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl lock migration --bucket locks -- ./migrate.sh
  dynamoctl lock nightly-report --wait 0s -- ./report.sh")]
pub(crate) struct Lock {
    #[command(flatten)]
    pub(crate) key: Key,
    /// How long to wait for the lock, such as 30s; 0s tries once [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = wait)]
    pub(crate) wait: Option<Duration>,
    /// How long the lock outlives a crashed holder, from 1s to 1d
    #[arg(long, value_name = "DURATION", value_parser = values::ttl, default_value = "15s")]
    pub(crate) ttl: Duration,
    /// How to route requests: directly to each key's replicas, or only to the --endpoint nodes
    #[arg(long, value_enum, default_value = "ring")]
    pub(crate) route: Route,
    /// The command and its arguments; --timeout does not limit its running time
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

fn wait(text: &str) -> Result<Duration, String> {
    match text {
        "0" | "0s" => Ok(Duration::ZERO),
        _ => values::ttl(text).map_err(|_| format!("{text:?} is not a duration such as 0s, 30s or 1h")),
    }
}
