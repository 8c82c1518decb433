//! Arguments of `update`, which operates on replicated data types (CRDTs).

use std::time::Duration;

use clap::{Args, Subcommand};
use dynamo_client::OpId;

use super::{Key, WriteQuorum};
use crate::values;

/// Update a replicated data type (CRDT): counter, set, flag, register or map
///
/// The bucket's policy determines the type (`dynamoctl bucket set`). Clients can update the same key
/// concurrently without conflicts.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl bucket set likes --conflict counter
  dynamoctl update counter page:1 +2 --bucket likes
  dynamoctl update set tags --add new --remove old --bucket tags
  dynamoctl update flag dark-mode enable --bucket flags
  dynamoctl update register motto 'carpe diem' --bucket words
  dynamoctl update map user:1 visits --increment 1 --bucket users")]
pub(crate) struct Update {
    #[command(subcommand)]
    pub(crate) operation: UpdateOperation,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UpdateOperation {
    Counter(UpdateCounter),
    Set(UpdateSet),
    Flag(UpdateFlag),
    Register(UpdateRegister),
    Map(UpdateMap),
}

/// Options shared by all `update` subcommands, which modify a CRDT value.
#[derive(Debug, Args)]
pub(crate) struct UpdateOptions {
    /// Causal context from an earlier get or update of this key; without it, a removal reads the key first
    #[arg(long, value_name = "TOKEN")]
    pub(crate) context: Option<String>,
    /// Idempotency key, 32 hexadecimal digits: an update repeated with the same id within 60 s is applied
    /// only once
    #[arg(long, value_name = "HEX", value_parser = values::op_id)]
    pub(crate) op_id: Option<OpId>,
    /// Time to live from now, such as 30s, 1h or 7d [default: the bucket's TTL, or else the current expiry]
    #[arg(long, value_name = "DURATION", value_parser = values::ttl)]
    pub(crate) ttl: Option<Duration>,
    /// Time to live that applies only if this update creates the value
    #[arg(long, value_name = "DURATION", value_parser = values::ttl, conflicts_with = "ttl")]
    pub(crate) initial_ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) quorum: WriteQuorum,
}

/// Add to a counter
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl update counter page:1 --bucket likes      # adds 1
  dynamoctl update counter page:1 +2 --bucket likes
  dynamoctl update counter stock:7 -5 --bucket stock")]
pub(crate) struct UpdateCounter {
    #[command(flatten)]
    pub(crate) key: Key,
    /// Number to add, such as +2 or -1
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub(crate) by: i64,
    #[command(flatten)]
    pub(crate) options: UpdateOptions,
}

/// Add or remove members of a set
///
/// An add wins over a concurrent removal of the same member.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl update set page:1 --add new --add hot --bucket tags
  dynamoctl update set page:1 --add a --remove b --bucket tags
  dynamoctl update set page:1 --remove b --context TOKEN --bucket tags   # only what TOKEN covers")]
pub(crate) struct UpdateSet {
    #[command(flatten)]
    pub(crate) key: Key,
    /// A member to add; repeatable
    #[arg(long, value_name = "MEMBER", required_unless_present = "remove")]
    pub(crate) add: Vec<String>,
    /// A member to remove; repeatable
    #[arg(long, value_name = "MEMBER")]
    pub(crate) remove: Vec<String>,
    #[command(flatten)]
    pub(crate) options: UpdateOptions,
}

/// Enable or disable a flag
///
/// An enable wins over a concurrent disable.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl update flag dark-mode enable --bucket flags
  dynamoctl update flag dark-mode disable --bucket flags")]
pub(crate) struct UpdateFlag {
    #[command(flatten)]
    pub(crate) key: Key,
    /// Whether to enable or disable the flag
    #[arg(value_enum)]
    pub(crate) state: FlagState,
    #[command(flatten)]
    pub(crate) options: UpdateOptions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum FlagState {
    Enable,
    Disable,
}

/// Write a value to a register
///
/// Concurrent writes are resolved by last-write-wins, using the nodes' clocks.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl update register motto 'carpe diem' --bucket words")]
pub(crate) struct UpdateRegister {
    #[command(flatten)]
    pub(crate) key: Key,
    /// The value as text; - reads it from standard input
    pub(crate) value: String,
    #[command(flatten)]
    pub(crate) options: UpdateOptions,
}

/// Update one field of a map
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl update map user:1 visits --increment 1 --bucket users
  dynamoctl update map user:1 tags --add new --remove old --bucket users
  dynamoctl update map user:1 newsletter --enable --bucket users
  dynamoctl update map user:1 name --register Alice --bucket users
  dynamoctl update map user:1 name --drop --bucket users       # removes the field")]
pub(crate) struct UpdateMap {
    #[command(flatten)]
    pub(crate) key: Key,
    /// Name of the map field to update
    pub(crate) field: String,
    #[command(flatten)]
    pub(crate) operation: FieldOperation,
    #[command(flatten)]
    pub(crate) options: UpdateOptions,
}

/// The operation on a map field. The options are mutually exclusive, except for --add and --remove.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct FieldOperation {
    /// Add this number to a counter field
    #[arg(
        long,
        value_name = "BY",
        allow_negative_numbers = true,
        conflicts_with_all = ["add", "remove", "enable", "disable", "register", "drop"]
    )]
    pub(crate) increment: Option<i64>,
    /// Add this member to a set field; repeatable
    #[arg(long, value_name = "MEMBER", conflicts_with_all = ["enable", "disable", "register", "drop"])]
    pub(crate) add: Vec<String>,
    /// Remove this member from a set field; repeatable
    #[arg(long, value_name = "MEMBER", conflicts_with_all = ["enable", "disable", "register", "drop"])]
    pub(crate) remove: Vec<String>,
    /// Enable a flag field
    #[arg(long, conflicts_with_all = ["disable", "register", "drop"])]
    pub(crate) enable: bool,
    /// Disable a flag field
    #[arg(long, conflicts_with_all = ["register", "drop"])]
    pub(crate) disable: bool,
    /// Write this value to a register field
    #[arg(long, value_name = "VALUE", conflicts_with = "drop")]
    pub(crate) register: Option<String>,
    /// Remove the field from the map
    #[arg(long)]
    pub(crate) drop: bool,
}
