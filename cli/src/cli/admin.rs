//! Arguments of the repair and maintenance commands: `hints`, `exchanges`, `repair`, `accept-loss`,
//! `forget`, `salvage`, `finish-upgrade`, `tasks`, `bucket` and `locate`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::Key;
use crate::values;

/// Show the hinted handoff backlog
///
/// A hint is a write that a node stores on behalf of an unreachable member. The node delivers it as soon as
/// that member is reachable again.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl hints
  dynamoctl hints --all                     # queries every member directly
  dynamoctl hints --all --output json | jq '[.nodes[].hints[].hints] | add'")]
pub(crate) struct Hints {
    /// Query every member known to the node, each at its own admin address
    #[arg(long)]
    pub(crate) all: bool,
}

/// Show when a node last ran anti-entropy with the other replicas of its partitions
///
/// An anti-entropy exchange compares the Merkle trees of two replicas, and copies the keys that differ in
/// both directions.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl exchanges                       # for each pair of members: partitions, never exchanged, oldest
  dynamoctl exchanges --partitions          # every partition
  dynamoctl exchanges --all --output json")]
pub(crate) struct Exchanges {
    /// Query every member known to the node, each at its own admin address
    #[arg(long)]
    pub(crate) all: bool,
    /// Show the last anti-entropy exchange of every partition, instead of a summary per pair of members
    #[arg(long)]
    pub(crate) partitions: bool,
}

/// Run anti-entropy repair on a partition now
///
/// The first reachable primary of the partition compares its replica with those of the other primaries. Keys
/// that differ are copied in both directions.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl repair 17                       # a partition
  dynamoctl repair cart:alice               # the partition of a key
  dynamoctl repair --key 17                 # the partition of the key \"17\"
  dynamoctl repair 17 --timeout 5m")]
pub(crate) struct Repair {
    /// Partition number, or a key in the partition
    #[arg(value_name = "PARTITION|KEY")]
    pub(crate) target: String,
    /// Treat the argument as a key whose partition to repair, even if it looks like a partition number
    #[arg(long)]
    pub(crate) key: bool,
    /// Treat the argument as a hexadecimal key
    #[arg(long)]
    pub(crate) hex: bool,
}

/// Accept the loss of data that no member can recover, so that the affected partitions serve reads again
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl accept-loss --yes               # all partitions
  dynamoctl accept-loss 17 18 --yes

A member that lost data rejects reads for a partition until it has recovered the data from the other replicas. Use this
command if it cannot, because they are permanently gone or have lost the data too. The command applies to the whole cluster,
whichever member receives it: each member first pulls the data of all members that respond. Data that none of them has is
lost, including acknowledged writes. The SUSPECT column of `dynamoctl status` counts the partitions that await recovery.")]
pub(crate) struct AcceptLoss {
    /// Partitions whose data loss to accept [default: all]
    #[arg(value_name = "PARTITION")]
    pub(crate) partitions: Vec<u32>,
    /// Confirm that acknowledged writes may be lost
    #[arg(long, required = true)]
    pub(crate) yes: bool,
}

/// Stop waiting for a member that was declared dead, so that tombstones are collected again
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl forget n2

The cluster waits seven days for a dead member, because it may only be cut off, and have acknowledged writes. Use this
command if its disk is destroyed. If the member returns afterwards, those writes are quarantined instead of merged. Exits
with 1 if a member was not reached: run the command again when it is back.")]
pub(crate) struct Forget {
    /// The dead member
    pub(crate) member: String,
}

/// Merge the records of a quarantined store back into the cluster
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl salvage set-aside-1             # dry run: reads and counts the records
  dynamoctl salvage set-aside-1 --yes

A node quarantines its store if the store is corrupt, or older than writes that the node has acknowledged. The node then
recovers its data from the other replicas. This command is the only way to recover data that exists only in the quarantined
store. Keys deleted since then reappear too, if their tombstones have been garbage collected.
The command is safe to repeat. You can also copy the store into another member's data directory and run the command there.")]
pub(crate) struct Salvage {
    /// Directory of the store in the node's data directory, such as set-aside-1
    #[arg(value_name = "STORE", value_parser = values::target_name)]
    pub(crate) store: String,
    /// Merge the quarantined records, even though deleted values may reappear; without this, only count them
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Finalize an upgrade, after which no node can be downgraded
///
/// Until the upgrade is finalized, every node can be rolled back to the previous release and keep its data.
/// Afterwards the cluster may write formats that older releases cannot read, and it rejects nodes that run an
/// older release. This cannot be undone.
///
/// This release adds no format, so its nodes report that the upgrade is already finished. On the previous
/// release, an unfinished upgrade must be finalized before a rolling upgrade to this one.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl finish-upgrade                  # dry run: checks whether the upgrade can be finalized
  dynamoctl finish-upgrade --yes

An unfinished upgrade cannot be finalized while any member runs an older release or does not respond. To upgrade a
release before format generation 5, stop all members, then start them all with this release.")]
pub(crate) struct FinishUpgrade {
    /// Finalize the upgrade; no node can be downgraded afterwards
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Show, pause or resume the background tasks of a node
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl tasks
  dynamoctl tasks --all
  dynamoctl tasks pause exchange
  dynamoctl tasks resume exchange --all")]
pub(crate) struct Tasks {
    /// Apply to every member known to the node, each at its own admin address
    #[arg(long, global = true)]
    pub(crate) all: bool,
    #[command(subcommand)]
    pub(crate) action: Option<TaskAction>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TaskAction {
    /// Pause a task until it is resumed or the node restarts
    #[command(after_help = "\
Examples:
  dynamoctl tasks pause exchange
  dynamoctl tasks pause hints --all")]
    Pause {
        /// Task name: hints (hinted handoff), exchange (anti-entropy), recovery, gc (tombstone garbage
        /// collection) or rebuild
        name: String,
    },
    /// Resume a paused task
    #[command(after_help = "\
Examples:
  dynamoctl tasks resume exchange")]
    Resume {
        /// Task name: hints (hinted handoff), exchange (anti-entropy), recovery, gc (tombstone garbage
        /// collection) or rebuild
        name: String,
    },
}

/// Manage buckets: list them, set or delete a policy, or delete all keys
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl bucket list
  dynamoctl bucket drop old
  dynamoctl bucket delete-policy old
  dynamoctl bucket set sessions --conflict lww --ttl 1h
  dynamoctl bucket set likes --conflict counter")]
pub(crate) struct Bucket {
    #[command(subcommand)]
    pub(crate) action: BucketAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BucketAction {
    Set(BucketSet),
    Ensure(BucketEnsure),
    /// List every bucket with its policy, key count and data size before replication
    #[command(after_help = "\
Examples:
  dynamoctl bucket list
  dynamoctl bucket list --no-count          # policies only; does not scan records
  dynamoctl bucket list --output json | jq -r '.buckets[].name'

To count the keys, the nodes scan every record once. That takes about one second per million records.")]
    List {
        /// List only buckets that have an explicit policy, without counting keys
        #[arg(long)]
        no_count: bool,
    },
    Drop(BucketDrop),
    DeletePolicy(BucketDeletePolicy),
}

/// Delete all keys in a bucket, after confirmation
///
/// The command lists the keys and deletes the ones it listed. Concurrent and later writes are kept. So is the
/// bucket's policy; use `dynamoctl bucket delete-policy` to delete it. Disk space is reclaimed by tombstone
/// garbage collection, which needs the agreement of every member. `dynamoctl bucket list` shows how much
/// space the deleted keys still use.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl bucket drop old                 # shows the bucket's size and asks for confirmation
  dynamoctl bucket drop old --yes")]
pub(crate) struct BucketDrop {
    /// Name of the bucket
    #[arg(value_parser = values::target_name)]
    pub(crate) name: String,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub(crate) yes: bool,
}

/// Delete the policy of a bucket, so that it no longer counts towards the limit of 1000 policies
///
/// The bucket returns to the default policy: siblings, no expiry, no rate limit or quota, and the cluster's
/// N, R and W. The command fails if the bucket still has keys, unless you pass --force. The deleted policy
/// counts towards the limit until every member has received the deletion.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl bucket delete-policy tenant-7
  dynamoctl bucket delete-policy orders --force")]
pub(crate) struct BucketDeletePolicy {
    /// Name of the bucket
    #[arg(value_parser = values::target_name)]
    pub(crate) name: String,
    /// Delete the policy even if the bucket has keys. Values stay readable, but counters, sets and other data
    /// types can no longer be updated
    #[arg(long)]
    pub(crate) force: bool,
}

/// Create a bucket's policy if it has none; fail if the bucket is in use with another conflict rule
///
/// Use this in scripts that create the buckets they need. It never changes an existing policy: if only the
/// TTL differs, it prints a warning and succeeds. It connects to the nodes' client port (--endpoint).
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl bucket ensure likes --conflict counter
  dynamoctl bucket ensure sessions --conflict lww --ttl 1h")]
pub(crate) struct BucketEnsure {
    /// Name of the bucket: 1 to 63 characters of a-z, 0-9 and -
    #[arg(value_parser = values::target_name)]
    pub(crate) name: String,
    /// Conflict resolution rule for concurrent writes to a key
    #[arg(long, value_enum)]
    pub(crate) conflict: Conflict,
    /// Default TTL for values without their own, such as 30s, 1h or 7d; or never
    #[arg(long, value_name = "DURATION", value_parser = values::ttl_or_never, default_value = "never")]
    pub(crate) ttl: values::Ttl,
}

/// Set a bucket's policy; omitted options keep their current values
///
/// When the command returns, every reachable node uses the new policy. Stored values keep their type: if you
/// switch a bucket to counters, a get still returns its existing plain values as plain values, and vice
/// versa.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl bucket set sessions --conflict lww --ttl 1h
  dynamoctl bucket set likes --conflict counter
  dynamoctl bucket set orders --read-repair blocking -n 3 -r 2 -w 2
  dynamoctl bucket set sessions --ttl never
  dynamoctl bucket set tenant-7 --rate-limit 2000 --storage-quota 50GiB
  dynamoctl bucket set tenant-7 --storage-quota unlimited")]
pub(crate) struct BucketSet {
    /// Name of the bucket: 1 to 63 characters of a-z, 0-9 and -
    #[arg(value_parser = values::target_name)]
    pub(crate) name: String,
    /// Conflict resolution rule for concurrent writes to a key
    #[arg(long, value_enum)]
    pub(crate) conflict: Option<Conflict>,
    /// When read repair updates stale replicas
    #[arg(long, value_enum)]
    pub(crate) read_repair: Option<ReadRepair>,
    /// Default TTL for values without their own, such as 30s, 1h or 7d; or never
    #[arg(long, value_name = "DURATION", value_parser = values::ttl_or_never)]
    pub(crate) ttl: Option<values::Ttl>,
    /// N: number of replicas of each key; 0 uses the ring's replication factor
    #[arg(long, short)]
    pub(crate) n: Option<u32>,
    /// R: replicas that must respond to a read; 0 uses the nodes' configured default
    #[arg(long, short)]
    pub(crate) r: Option<u32>,
    /// W: replicas that must acknowledge a write; 0 uses the nodes' configured default
    #[arg(long, short)]
    pub(crate) w: Option<u32>,
    /// Requests per second across the cluster, or unlimited. Excess requests are delayed, and then rejected
    #[arg(long, value_name = "RATE", value_parser = values::rate_or_unlimited)]
    pub(crate) rate_limit: Option<u64>,
    /// Size before replication at which the bucket rejects puts and updates, such as 500MiB or 2TB; or
    /// unlimited
    #[arg(long, value_name = "SIZE", value_parser = values::size_or_unlimited)]
    pub(crate) storage_quota: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Conflict {
    /// All values are kept as siblings, for the client to merge
    Siblings,
    /// Last write wins, using the nodes' clocks
    Lww,
    /// Values are counters; concurrent increments are summed
    Counter,
    /// Values are sets; an add wins over a concurrent removal
    Set,
    /// Values are maps; each field is a data type that merges automatically
    Map,
    /// Values are flags; an enable wins over a concurrent disable
    Flag,
    /// Values are registers; last write wins, using the nodes' clocks
    Register,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReadRepair {
    /// Repair stale replicas in the background, after responding to the read
    Async,
    /// Repair stale replicas before responding to the read
    Blocking,
    /// Do not repair replicas on reads; background anti-entropy still repairs them
    Off,
}

/// Search the members for copies of a key: primaries, hints and strays
///
/// The request is forwarded from member to member and visits each at most once. Responses return along the
/// same path. A stray is a copy on a member that is not one of the key's primaries.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl locate cart:alice
  dynamoctl locate cart:alice --ttl 5 --output json")]
pub(crate) struct Locate {
    #[command(flatten)]
    pub(crate) key: Key,
    /// Maximum number of hops that the search is forwarded from member to member
    #[arg(long, default_value_t = 3, value_name = "HOPS", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub(crate) ttl: u32,
}

/// Converts a TTL to milliseconds. Returns 0 for no expiry.
pub(crate) fn ttl_ms(ttl: values::Ttl) -> u64 {
    let ms = |ttl: Duration| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    ttl.0.map_or(0, ms)
}
