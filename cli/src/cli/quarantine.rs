//! Arguments of `quarantine`, which lists and deletes quarantined stores.

use clap::{Args, Subcommand};

/// List or delete quarantined stores
///
/// A node quarantines its store if the store is corrupt, or older than writes that the node has acknowledged.
/// The node then recovers its data from the other members. It keeps up to three quarantined stores, and
/// deletes the oldest automatically when disk space is low. Use `dynamoctl salvage` to recover data from a
/// quarantined store.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl quarantine                      # lists each store with its size, time and reason
  dynamoctl quarantine --all
  dynamoctl quarantine delete set-aside-1")]
pub(crate) struct Quarantine {
    /// Query every member known to the node, each at its own admin address
    #[arg(long)]
    pub(crate) all: bool,
    #[command(subcommand)]
    pub(crate) action: Option<QuarantineAction>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum QuarantineAction {
    Delete(QuarantineDelete),
}

/// Delete quarantined stores on one node, after confirmation
///
/// Data that exists only in a deleted store is lost permanently.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl quarantine delete set-aside-1
  dynamoctl quarantine delete --yes         # all quarantined stores on the node
  dynamoctl quarantine delete --yes --admin cart-b-0.cart-nodes:7702")]
pub(crate) struct QuarantineDelete {
    /// Name of the store, such as set-aside-1 [default: all quarantined stores on the node]
    #[arg(value_name = "STORE", value_parser = crate::values::target_name)]
    pub(crate) store: Option<String>,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub(crate) yes: bool,
}
