//! watch.

use clap::Args;

use super::Route;

/// Follow a key, or all keys with a prefix: what is there, then each change
///
/// The command prints a line for each event, with tabs between its parts: `value KEY VALUE...` with all
/// siblings, and `absent KEY` for a key that is not there, was deleted or has expired. With --prefix, `ready`
/// follows the keys that were there at the start. Control characters are escaped, and what is not text is
/// shown in base64; --output json gives everything exactly.
///
/// Changes that last are shown, perhaps twice; of several in quick succession perhaps only the last. When a
/// node fails, the command goes on at another one. It runs until you press Ctrl-C.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl watch flags
  dynamoctl watch --prefix cart: --bucket carts
  dynamoctl watch --prefix '' --output json | jq -r 'select(.event == \"absent\").key'")]
pub(crate) struct Watch {
    /// The key: text, or hexadecimal digits with --hex
    #[arg(required_unless_present = "prefix")]
    pub(crate) key: Option<String>,
    /// Follow every key that begins with this text; empty: the whole bucket
    #[arg(long, conflicts_with = "key")]
    pub(crate) prefix: Option<String>,
    /// Read the key or prefix as hexadecimal digits, for keys that are not text
    #[arg(long)]
    pub(crate) hex: bool,
    /// Which nodes get the requests
    #[arg(long, value_enum, default_value = "ring")]
    pub(crate) route: Route,
}
