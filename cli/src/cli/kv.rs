//! Arguments of `set`, `put`, `modify`, `touch` and `get`.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::Args;
use dynamo_client::Replicas;

use super::{Key, WriteQuorum};
use crate::values;

/// The value of a write.
#[derive(Debug, Args)]
pub(crate) struct ValueInput {
    /// The value as text; - reads it from standard input
    #[arg(required_unless_present = "value_file", conflicts_with = "value_file")]
    pub(crate) value: Option<String>,
    /// File to read the value from; - is standard input
    #[arg(long, value_name = "FILE")]
    pub(crate) value_file: Option<PathBuf>,
}

/// Write a value, replacing the key's current values
///
/// Like a PUT over HTTP, the write reads the key first. Only a concurrent write survives, as a sibling.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl set greeting hello
  dynamoctl set photo --value-file cat.jpg
  date | dynamoctl set now -                      # the value from standard input
  dynamoctl set --hex 00ff01 binary-key -w all
  dynamoctl set session:7 token --ttl 30s --zones 2")]
pub(crate) struct Set {
    #[command(flatten)]
    pub(crate) key: Key,
    #[command(flatten)]
    pub(crate) value: ValueInput,
    /// Time to live (TTL) of the value, such as 30s, 1h or 7d [default: the bucket's TTL]
    #[arg(long, value_name = "DURATION", value_parser = values::ttl)]
    pub(crate) ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) quorum: WriteQuorum,
}

/// Write a value with a causal context or a condition
///
/// With --context, the new value replaces the values that the context covers. Without it, the put replaces
/// nothing: if the key already has values, the new value becomes their sibling, and a warning is printed. To
/// replace the current values, use `set`.
///
/// With --if-absent or --if-unchanged, only one of several concurrent puts succeeds, and prints a fencing
/// token. The others exit with code 4 and show the current values. Such puts are linearizable if the key is
/// written only conditionally.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl put greeting hallo --context TOKEN    # replaces the values that the get showed with TOKEN
  dynamoctl put name:alice account-7 --if-absent
  dynamoctl put stock 41 --context TOKEN --if-unchanged")]
pub(crate) struct Put {
    #[command(flatten)]
    pub(crate) key: Key,
    #[command(flatten)]
    pub(crate) value: ValueInput,
    /// Causal context from an earlier get or put of this key; the put replaces the values that it covers
    #[arg(long, value_name = "TOKEN")]
    pub(crate) context: Option<String>,
    /// Put only if the key has no value
    #[arg(long, conflicts_with_all = ["context", "if_unchanged"])]
    pub(crate) if_absent: bool,
    /// Put only if the key has not been written or deleted since the get or put that returned --context
    #[arg(long, requires = "context")]
    pub(crate) if_unchanged: bool,
    /// Time to live (TTL) of the value, such as 30s, 1h or 7d [default: the bucket's TTL]
    #[arg(long, value_name = "DURATION", value_parser = values::ttl)]
    pub(crate) ttl: Option<Duration>,
    /// Keep the key's current expiry, if it has one; this reads the key first
    #[arg(long, requires = "context", conflicts_with = "ttl")]
    pub(crate) keep_ttl: bool,
    #[command(flatten)]
    pub(crate) quorum: WriteQuorum,
}

/// Change a value atomically, by piping it through a command
///
/// Runs COMMAND without a shell, with the current value on its standard input, which is empty if the key has
/// no value. Its standard output becomes the new value, byte for byte, unless the key has changed in the
/// meantime. In that case the command runs again with the new value, so it should have no side effects. At
/// most one of its outputs is written.
///
/// Nothing is written if the command fails (exit code 1), if the key has siblings (exit code 3), or after 30
/// seconds of conflicts with other writers (exit code 4). The change is atomic if the key is written only conditionally.
/// It needs a majority of the key's primaries.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl modify stock -- awk '{ n = $1 } END { print n + 1 }'
  dynamoctl modify config -- jq -c '.replicas = 5'
  dynamoctl modify log --ttl 1h -- sh -c 'cat; date'")]
pub(crate) struct Modify {
    #[command(flatten)]
    pub(crate) key: Key,
    /// Time to live from now, such as 30s, 1h or 7d [default: the bucket's TTL, or else the current expiry]
    #[arg(long, value_name = "DURATION", value_parser = values::ttl)]
    pub(crate) ttl: Option<Duration>,
    /// Time to live that applies only if the key has no value
    #[arg(long, value_name = "DURATION", value_parser = values::ttl, conflicts_with = "ttl")]
    pub(crate) initial_ttl: Option<Duration>,
    /// The command and its arguments; --timeout does not limit its running time
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

/// Set a new time to live (TTL) on a value
///
/// The value itself is not changed. A key that was deleted concurrently with its last write is treated as
/// deleted, and is not renewed.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl touch session:7 --ttl 30m       # exit code 2 if the session has ended")]
pub(crate) struct Touch {
    #[command(flatten)]
    pub(crate) key: Key,
    /// New TTL, counted from now, such as 30s, 1h or 7d
    #[arg(long, value_name = "DURATION", value_parser = values::ttl)]
    pub(crate) ttl: Duration,
}

/// Read all values of a key
///
/// A key can have several values (siblings), for example after two concurrent puts. The command shows all
/// siblings and one causal context. `set`, or a put with that context, replaces them all.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl get greeting
  dynamoctl get photo --raw > cat.jpg       # exit code 3 if there are siblings
  dynamoctl get greeting -r all
  dynamoctl get lease --linearizable        # the latest conditional write, and its fencing token
  dynamoctl get session:7 --touch 30m       # exit code 2 if the session has ended
  dynamoctl get greeting --output json | jq -r .context")]
pub(crate) struct Get {
    #[command(flatten)]
    pub(crate) key: Key,
    /// Print only the value, byte for byte; fail with exit code 3 if there are siblings
    #[arg(long)]
    pub(crate) raw: bool,
    /// Also set this TTL on the value, such as 30m; a deleted or expired value is never revived
    #[arg(long, value_name = "DURATION", value_parser = values::ttl)]
    pub(crate) touch: Option<Duration>,
    /// Return the latest conditional write of the key; needs a majority of its primaries
    #[arg(long, conflicts_with_all = ["touch", "r", "pr"])]
    pub(crate) linearizable: bool,
    /// R: replicas that must respond: a number, one, quorum or all [default: the bucket's R]
    #[arg(long, short, value_name = "REPLICAS")]
    pub(crate) r: Option<Replicas>,
    /// Number of responses that must come from primaries, not fallback nodes [default: 0]
    #[arg(long, value_name = "REPLICAS")]
    pub(crate) pr: Option<Replicas>,
}
