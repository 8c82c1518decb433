//! Command-line arguments. Doc comments on clap types are the `--help` text.

pub(crate) mod admin;

pub(crate) mod backup;

pub(crate) mod change;

pub(crate) mod diagnostics;

mod files;

pub(crate) mod help;

mod kv;

pub(crate) mod region;

pub(crate) mod quarantine;

pub(crate) mod precedence;

pub(crate) mod targets;

pub(crate) mod typed;

pub(crate) mod watch;

pub(crate) mod lock;

use std::{ffi::OsStr, path::PathBuf, time::Duration};

use clap::{Args, Command, Parser, Subcommand, ValueEnum};
use dynamo_client::Replicas;
use tokio::sync::OnceCell;

pub(crate) use self::{
    files::{Export, Import, Origin, RecordFormat},
    kv::{Get, Modify, Put, Set, Touch, ValueInput},
};
use crate::{connect::Selection, failure::Failure, kubernetes::Kubernetes, member_ips::MemberIps, values};

/// Reads and writes data in a Dynamo cluster (the key-value store of the SOSP 2007 paper), and manages the
/// cluster.
#[derive(Debug, Parser)]
#[command(name = "dynamoctl", version, after_help = EXAMPLES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Commands,
}

const EXAMPLES: &str = "\
Examples:
  dynamoctl --cluster shop/demo status       # a cluster on Kubernetes, using your kubeconfig
  dynamoctl set cart:alice potato            # replaces the key's value
  dynamoctl get cart:alice
  dynamoctl delete cart:alice
  dynamoctl ring                             # members, tokens and partitions
  dynamoctl import words.ndjson --concurrency 16

Exit codes: 0 success, 1 failure, 2 key not found, 3 multiple values (siblings) where one was expected,
4 condition of a conditional write not met, 64 usage error";

#[derive(Debug, Args)]
pub(crate) struct Global {
    /// Cluster on Kubernetes, reached through your kubeconfig: NAME or NAMESPACE/NAME
    #[arg(long, global = true, env = "DYNAMO_CLUSTER", value_name = "CLUSTER")]
    pub(crate) cluster: Option<String>,
    /// Kubeconfig context to use with --cluster [default: the current context]
    // Not named `--context`, because that flag is the causal context of a put.
    #[arg(long, global = true, value_name = "CONTEXT")]
    pub(crate) kube_context: Option<String>,
    /// The cluster that `--cluster` names, looked up on first use.
    #[arg(skip)]
    pub(crate) kubernetes: OnceCell<Kubernetes>,
    #[arg(skip)]
    pub(crate) member_ips: MemberIps,
    /// Client address of a node, or of a Kubernetes Service in front of the nodes; repeatable. Either this
    /// option or --admin selects the cluster [default: found through --admin, or the endpoints in the
    /// credentials directory, or 127.0.0.1:7700]
    #[arg(
        long,
        global = true,
        env = "DYNAMO_ENDPOINT",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    pub(crate) endpoint: Vec<String>,
    /// Admin address of a node; repeat it to list alternatives [default: found through --endpoint, or
    /// 127.0.0.1:7702; the bucket commands then try the endpoints in the credentials directory]
    #[arg(
        long,
        global = true,
        env = "DYNAMO_ADMIN",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    pub(crate) admin: Vec<String>,
    #[arg(skip)]
    pub(crate) endpoint_selection: Selection,
    #[arg(skip)]
    pub(crate) admin_selection: Selection,
    /// True if any member can run the command, so that it need not fail if no local node responds.
    #[arg(skip)]
    pub(crate) accepts_any_member: bool,
    /// Credentials for a cluster with TLS: a directory with ca.crt, and either token or tls.crt and tls.key
    /// [default: /var/run/dynamo if it exists]
    #[arg(long, global = true, env = "DYNAMO_CREDENTIALS", value_name = "DIR")]
    pub(crate) credentials: Option<PathBuf>,
    /// Bucket that holds the keys
    #[arg(long, short, global = true, env = "DYNAMO_BUCKET", default_value = "default")]
    pub(crate) bucket: String,
    /// True if `bucket` comes from `--bucket`, and not from the environment or the default.
    #[arg(skip)]
    pub(crate) is_bucket_on_command_line: bool,
    /// Output format: human-readable tables, or JSON for scripts
    #[arg(long, short, global = true, value_enum, default_value = "table")]
    pub(crate) output: Format,
    /// Timeout for one operation including its retries, such as 500ms, 5s or 1m
    #[arg(long, global = true, value_name = "DURATION", value_parser = values::duration, default_value = "5s")]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Commands {
    Set(Set),
    Put(Put),
    Get(Get),
    Modify(Modify),
    Touch(Touch),
    Delete(Delete),
    Keys(Keys),
    Watch(watch::Watch),
    Lock(lock::Lock),
    Update(typed::Update),
    Ring(Ring),
    Members(Members),
    PreferenceList(PreferenceList),
    Status(Status),
    Top(diagnostics::Top),
    SlowRequests(diagnostics::SlowRequests),
    Report(diagnostics::Report),
    Inspect(Inspect),
    Locate(admin::Locate),
    Hints(admin::Hints),
    Exchanges(admin::Exchanges),
    Repair(admin::Repair),
    AcceptLoss(admin::AcceptLoss),
    Forget(admin::Forget),
    Salvage(admin::Salvage),
    Quarantine(quarantine::Quarantine),
    FinishUpgrade(admin::FinishUpgrade),
    Tasks(admin::Tasks),
    Bucket(admin::Bucket),
    Change(change::Change),
    Backup(backup::Backup),
    Region(region::Region),
    BenchLite(BenchLite),
    Import(Import),
    Export(Export),
    Bootstrap(Bootstrap),
    Join(Join),
    NewCluster(NewCluster),
    ConfirmMove(ConfirmMove),
    Completion(Completion),
    /// Alias of quarantine
    SetAside(quarantine::Quarantine),
    /// Alias of confirm-move
    Moved(ConfirmMove),
}

#[derive(Debug, Args)]
pub(crate) struct Key {
    /// The key: text, or hexadecimal digits with --hex
    pub(crate) key: String,
    /// Parse the key as hexadecimal, for binary keys
    #[arg(long)]
    pub(crate) hex: bool,
}

/// Quorum options of a write.
#[derive(Debug, Args)]
pub(crate) struct WriteQuorum {
    /// W: replicas that must acknowledge the write: a number, one, quorum or all [default: the bucket's W]
    #[arg(long, short, value_name = "REPLICAS")]
    pub(crate) w: Option<Replicas>,
    /// Number of acknowledgements that must come from primaries, not fallback nodes [default: 0]
    #[arg(long, value_name = "REPLICAS")]
    pub(crate) pw: Option<Replicas>,
    /// Number of replicas that must sync the write to disk before acknowledging it [default: 0]
    #[arg(long, value_name = "REPLICAS")]
    pub(crate) dw: Option<Replicas>,
    /// Number of distinct zones in which replicas must acknowledge the write [default: 0]
    #[arg(long, value_name = "ZONES")]
    pub(crate) zones: Option<Replicas>,
}

/// Delete one key, or many keys at once
///
/// Deletes the values that the key has now, or those that --context covers. A concurrent write survives.
/// With --prefix or --all, the command counts the keys, shows a sample, and asks for confirmation before
/// deleting. --pw then defaults to a majority.
///
/// With --if-unchanged, only one of several concurrent deletes succeeds, with the guarantees of a conditional
/// put. The others exit with code 4 and show the current values.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl delete greeting
  dynamoctl delete greeting --context TOKEN
  dynamoctl delete lease --context TOKEN --if-unchanged
  dynamoctl delete --prefix cart:           # shows the keys, asks for confirmation, then deletes them
  dynamoctl delete --all --bucket old --yes")]
pub(crate) struct Delete {
    /// The key: text, or hexadecimal digits with --hex
    #[arg(required_unless_present_any = ["prefix", "all"])]
    pub(crate) key: Option<String>,
    /// Parse the key as hexadecimal, for binary keys
    #[arg(long)]
    pub(crate) hex: bool,
    /// Delete every key with this prefix
    #[arg(long, conflicts_with_all = ["key", "hex", "context", "force", "all"])]
    pub(crate) prefix: Option<String>,
    /// Delete every key in the bucket
    #[arg(long, conflicts_with_all = ["key", "hex", "context", "force"])]
    pub(crate) all: bool,
    /// Skip the confirmation prompt of --prefix and --all
    #[arg(long, conflicts_with = "key")]
    pub(crate) yes: bool,
    /// Causal context from an earlier get or put of this key; the delete removes the values that it covers
    #[arg(long, value_name = "TOKEN", conflicts_with = "force")]
    pub(crate) context: Option<String>,
    /// Delete only if the key has not been written or deleted since the get or put that returned --context,
    /// and has not expired
    #[arg(long, requires = "context", conflicts_with_all = ["force", "prefix", "all"])]
    pub(crate) if_unchanged: bool,
    /// Delete the values that the key has now; this is the default without --context
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) quorum: WriteQuorum,
}

/// The keys to delete: a single key, or all keys with a prefix (empty for `--all`).
pub(crate) enum Target {
    Key(Key),
    Prefix(String),
}

impl Delete {
    /// Returns the keys to delete. Rejects an empty `--prefix`, which is more likely an unset shell variable
    /// than a request to delete all keys.
    pub(crate) fn target(&self) -> Result<Target, Failure> {
        match (&self.key, &self.prefix) {
            (Some(key), _) => Ok(Target::Key(Key {
                key: key.clone(),
                hex: self.hex,
            })),
            (None, Some(prefix)) if prefix.is_empty() => {
                Err(Failure::new("cannot delete by prefix", "the prefix is empty")
                    .hint("to delete every key of the bucket, pass --all"))
            }
            (None, prefix) => Ok(Target::Prefix(prefix.clone().unwrap_or_default())),
        }
    }
}

/// List the keys in a bucket
///
/// Prints one key per line, in ring (hash) order, not alphabetical order. Binary keys are shown in base64,
/// and control characters are escaped. Use --null or --output json to get the exact keys.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl keys
  dynamoctl keys --bucket carts --prefix cart: | wc -l
  dynamoctl keys --null | xargs -0 -n 1 dynamoctl get
  dynamoctl keys --limit 10 --output json")]
pub(crate) struct Keys {
    /// List only keys with this prefix
    #[arg(long, default_value = "")]
    pub(crate) prefix: String,
    /// Maximum number of keys to list
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    /// Print keys unescaped, each terminated by a NUL byte instead of a newline
    #[arg(long, short = '0')]
    pub(crate) null: bool,
    /// How to route requests: directly to each key's replicas, or only to the --endpoint nodes
    #[arg(long, value_enum, default_value = "ring")]
    pub(crate) route: Route,
}

/// Show the consistent hashing ring: members, zones, tokens and partitions
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl ring
  dynamoctl ring --partitions               # every partition with its owner
  dynamoctl ring --output json | jq '.members[].tokens'
  dynamoctl --cluster shop/demo ring")]
pub(crate) struct Ring {
    /// List every partition with its owner
    #[arg(long)]
    pub(crate) partitions: bool,
}

/// Show one node's view of the cluster membership
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl members
  dynamoctl members --admin cart-b-0.cart-nodes:7702   # another node's view")]
pub(crate) struct Members {}

/// Show a key's preference list: its primaries, then its fallback nodes in order
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl preference-list cart:alice
  dynamoctl preference-list --hex 00ff01 --output json")]
pub(crate) struct PreferenceList {
    #[command(flatten)]
    pub(crate) key: Key,
}

/// Show a node's state, and whether all keys are available for reads and writes
///
/// KEYS and DATA are the storage engine's estimates for one node, and include recently overwritten values.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl status
  dynamoctl --cluster shop/demo status --all
  dynamoctl status --output json | jq .nodes[0].state")]
pub(crate) struct Status {
    /// Show the status of every member known to the contacted node, not only of that node
    #[arg(long)]
    pub(crate) all: bool,
}

/// Show the versions of a key on each of its primaries
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl inspect cart:alice              # do the replicas agree, and which versions do they hold?
  dynamoctl inspect cart:alice --output json")]
pub(crate) struct Inspect {
    #[command(flatten)]
    pub(crate) key: Key,
}

/// Run a short benchmark of puts and gets
///
/// By default the load is closed-loop: each task sends its next request when the previous one completes. With
/// --rate the load is open-loop: each request has a scheduled start time, and its latency is measured from
/// that time, even if all tasks were busy. Each put passes the context of the task's last operation on the
/// key, so keys do not accumulate siblings. The keys remain in the bucket, and the next run reuses them.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl bench-lite
  dynamoctl bench-lite --tasks 64 --put-percent 100 --duration 30s
  dynamoctl bench-lite --operations 100000 --value-bytes 100 --output json
  dynamoctl bench-lite --rate 20000 --tasks 2000 --keys 20000 --duration 1m     # can the cluster keep up with this rate?
  dynamoctl bench-lite --route endpoint     # as a client that does not know the ring
  dynamoctl bench-lite --coordination client --put-percent 0")]
pub(crate) struct BenchLite {
    /// Number of concurrent benchmark tasks; each has one request in flight
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) tasks: u32,
    /// Number of connections that the benchmark opens to each node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) connections: u32,
    /// Requests to start per second [default: as fast as the tasks can run]
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) rate: Option<u32>,
    /// Duration of the benchmark, such as 500ms, 10s or 1m
    #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "10s")]
    pub(crate) duration: Duration,
    /// Run this many operations instead of a fixed duration, for at most an hour
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) operations: Option<u64>,
    /// Percentage of requests that are puts; the rest are gets
    #[arg(long, default_value_t = 50, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(0..=100))]
    pub(crate) put_percent: u32,
    /// Size of each value, in bytes
    #[arg(long, default_value_t = 1024, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub(crate) value_bytes: u32,
    /// Number of distinct keys, divided among the tasks
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) keys: u32,
    /// How to route requests: directly to each key's replicas, or only to the --endpoint nodes
    #[arg(long, value_enum, default_value = "ring")]
    pub(crate) route: Route,
    /// Where gets are coordinated, that is, sent to the replicas and merged
    #[arg(long, value_enum, default_value = "server")]
    pub(crate) coordination: ReadCoordination,
    /// Zone that this client runs in; replicas in that zone are tried first
    #[arg(long, env = "DYNAMO_ZONE")]
    pub(crate) zone: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReadCoordination {
    /// A node of the cluster coordinates each get
    Server,
    /// This client coordinates each get, and contacts the replicas directly
    Client,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Route {
    /// Directly to the replicas of each key, using the ring
    Ring,
    /// Only to the nodes given by --endpoint
    Endpoint,
}

/// Create a cluster by installing the initial ring on an empty node
///
/// Run this once per cluster. The node at --admin becomes the member given by --member-id. Then run `join`
/// for each other node. On Kubernetes the operator does both.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl --admin 127.0.0.1:7702 bootstrap --member-id n1 \\
    --member n1,zone=a --member n2,zone=b,peer=127.0.0.1:7711 --member n3,zone=c,peer=127.0.0.1:7721")]
pub(crate) struct Bootstrap {
    /// Member id to assign to the node at --admin
    #[arg(long, value_name = "ID")]
    pub(crate) member_id: String,
    /// A member: ID[,zone=ZONE][,weight=1..100][,peer=HOST:PORT]; repeat for each member, at least N times
    #[arg(long, value_name = "MEMBER", required = true, value_parser = values::member)]
    pub(crate) member: Vec<values::Member>,
    /// Permanent id of the cluster, as a UUID [default: random]
    #[arg(long, value_name = "UUID", value_parser = values::cluster_id)]
    pub(crate) cluster_id: Option<values::ClusterIdArg>,
    /// Q: number of partitions, a power of two; it can later only be doubled, with `change`
    #[arg(long, default_value_t = 256)]
    pub(crate) partitions: u32,
    /// N: replication factor, the number of replicas of each key
    #[arg(long, default_value_t = 3)]
    pub(crate) factor: u32,
    /// Create the cluster as if `finish-upgrade` had been run. This is the default
    #[arg(long)]
    pub(crate) upgrade_finished: bool,
    /// Create the cluster with the previous release's formats. Has no effect on nodes of this release, which adds no format
    #[arg(long, conflicts_with = "upgrade_finished")]
    pub(crate) upgrade_unfinished: bool,
}

/// Assign a cluster id and a member id to an empty node
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl --admin 127.0.0.1:7712 join --cluster-id UUID --member-id n2 --zone b --seed 127.0.0.1:7701")]
pub(crate) struct Join {
    /// Cluster id, as printed by `bootstrap` and `ring`
    #[arg(long, value_name = "UUID", value_parser = values::cluster_id)]
    pub(crate) cluster_id: values::ClusterIdArg,
    /// Member id to assign to the node
    #[arg(long, value_name = "ID")]
    pub(crate) member_id: String,
    /// Failure domain of the node, such as a data centre or a rack; empty if there are no zones
    #[arg(long, default_value = "")]
    pub(crate) zone: String,
    /// The joining member's share of the ring's partitions relative to the other members, 1..=100
    #[arg(long, default_value_t = 1)]
    pub(crate) weight: u32,
    /// Peer address of a node to fetch the ring from, in addition to the configured seeds; repeatable
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) seed: Vec<String>,
}

/// Form a new cluster from nodes that run on copies of another cluster's data
///
/// If you restore copies of a cluster's data while the original is running, the restored nodes detect that
/// their members are live elsewhere, and wait without serving requests. This command makes the node at
/// --admin start a new cluster with the same members and the copied data. The other restored nodes follow if
/// it can reach them through its seeds. The original cluster is not affected.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl --admin 127.0.0.1:7702 new-cluster
  dynamoctl --admin 127.0.0.1:7702,127.0.0.1:7712,127.0.0.1:7722 new-cluster     # for copies that have no seeds in common
  dynamoctl new-cluster --seed 127.0.0.1:7711")]
pub(crate) struct NewCluster {
    /// Permanent id of the new cluster, as a UUID [default: derived from the old cluster's id]
    ///
    /// Every node that runs on copied data derives the same default id. If you choose your own id, pass the
    /// admin addresses of all those nodes to --admin.
    #[arg(long, value_name = "UUID", value_parser = values::cluster_id)]
    pub(crate) cluster_id: Option<values::ClusterIdArg>,
    /// Peer address of another node that runs on copied data, in addition to the configured seeds; repeatable
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) seed: Vec<String>,
}

/// Confirm that a member's data has moved to this node
///
/// A node that starts with a member's data at a different address treats the data as a copy, and waits. Use
/// this command if the member is permanently gone from its old address. The command fails while the member
/// still responds there.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl --admin 127.0.0.1:7702 confirm-move")]
pub(crate) struct ConfirmMove {}

/// Generate a shell completion script
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  source <(dynamoctl completion bash)
  dynamoctl completion zsh > ~/.zfunc/_dynamoctl")]
pub(crate) struct Completion {
    /// Shell to generate the script for
    #[arg(value_enum)]
    pub(crate) shell: clap_complete::Shell,
}

/// Names the command after the invoked binary: `kubectl dynamo` if the file is `kubectl-dynamo`.
pub(crate) fn with_invoked_name(command: Command, binary: &OsStr) -> Command {
    let file = std::path::Path::new(binary).file_stem().unwrap_or_default();
    if file == "kubectl-dynamo" {
        command
            .name("kubectl-dynamo")
            .bin_name("kubectl dynamo")
            .display_name("kubectl-dynamo")
    } else {
        command
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent_and_every_command_has_help_with_examples() {
        Cli::command().debug_assert();
        let command = Cli::command();
        let nested = command.get_subcommands().flat_map(Command::get_subcommands);
        for command in command.get_subcommands().chain(nested) {
            assert!(
                command.get_about().is_some(),
                "{} says nothing",
                command.get_name()
            );
            let help = command.get_after_help().map_or_default(ToString::to_string);
            assert!(
                help.starts_with("Examples:"),
                "{} has no examples",
                command.get_name()
            );
            for argument in command.get_arguments() {
                assert!(
                    argument.get_help().is_some(),
                    "{} {}",
                    command.get_name(),
                    argument.get_id()
                );
            }
        }
    }

    #[test]
    fn binary_is_named_kubectl_dynamo_when_run_as_a_plugin() {
        let plugin = with_invoked_name(Cli::command(), OsStr::new("/usr/local/bin/kubectl-dynamo"));
        assert_eq!(plugin.get_bin_name(), Some("kubectl dynamo"));
        assert_eq!(
            with_invoked_name(Cli::command(), OsStr::new("dynamoctl")).get_name(),
            "dynamoctl"
        );
    }

    #[test]
    fn valid_options_parse_and_invalid_options_are_rejected() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' '));
        for good in [
            "dynamoctl get k",
            "dynamoctl --endpoint a:1,b:2 get k -r quorum --pr 1",
            "dynamoctl get k --endpoint a:1 --endpoint b:2 --output json --timeout 500ms",
            "dynamoctl put k v -w all --dw 2",
            "dynamoctl put k --value-file -",
            "dynamoctl watch --prefix=",
            "dynamoctl put k - --context dG9rZW4",
            "dynamoctl delete k",
            "dynamoctl delete k --force",
            "dynamoctl delete k --if-unchanged --context t",
            "dynamoctl get k --linearizable --raw",
            "dynamoctl modify k --ttl 1h -- jq -o --help",
            "dynamoctl put k v --ttl 30s --zones 2 --pw 1",
            "dynamoctl update counter k",
            "dynamoctl update counter k +2",
            "dynamoctl update counter k -2 --op-id 00112233445566778899aabbccddeeff",
            "dynamoctl update set k --add a --add b --remove c -w all",
            "dynamoctl update flag k enable",
            "dynamoctl update map k f --add a --remove b",
            "dynamoctl update map k f --increment -3",
            "dynamoctl hints --all",
            "dynamoctl repair 17",
            "dynamoctl finish-upgrade --yes",
            "dynamoctl set-aside delete --yes",
            "dynamoctl moved",
            "dynamoctl tasks",
            "dynamoctl tasks pause exchange --all",
            "dynamoctl bucket set b --conflict lww --read-repair blocking --ttl 1h -n 3 -r 2 -w 2",
            "dynamoctl bucket set b --ttl never",
            "dynamoctl locate k --ttl 3",
            "dynamoctl bootstrap --member-id a --member a,zone=x,weight=2 --member b,peer=h:1",
        ] {
            parse(good).unwrap();
        }
        for bad in [
            "dynamoctl",
            "dynamoctl put k",
            "dynamoctl put k v --value-file f",
            "dynamoctl put k v --if-unchanged",
            "dynamoctl put k v --if-absent --context t",
            "dynamoctl watch",
            "dynamoctl watch k --prefix p",
            "dynamoctl set k",
            "dynamoctl delete k --force --context t",
            "dynamoctl delete k --if-unchanged",
            "dynamoctl delete k --if-unchanged --force",
            "dynamoctl delete --all --if-unchanged",
            "dynamoctl delete --prefix p --if-unchanged",
            "dynamoctl get k --linearizable -r all",
            "dynamoctl get k --linearizable --touch 1m",
            "dynamoctl modify k",
            "dynamoctl modify k cat",
            "dynamoctl modify k --ttl 1h --initial-ttl 1h -- cat",
            "dynamoctl get k -r some",
            "dynamoctl get k --timeout 5",
            "dynamoctl bench-lite --put-percent 101",
            "dynamoctl import f --concurrency 0",
            "dynamoctl join --member-id a",
            "dynamoctl put k v --ttl 0s",
            "dynamoctl update counter k two",
            "dynamoctl update set k",
            "dynamoctl update flag k on",
            "dynamoctl update map k f",
            "dynamoctl update map k f --increment 1 --add a",
            "dynamoctl update map k f --enable --disable",
            "dynamoctl update counter k --op-id 0011",
            "dynamoctl tasks pause",
            "dynamoctl bucket set b --conflict newest",
            "dynamoctl locate k --ttl 17",
            "dynamoctl bootstrap --member-id a --member a,zome=x",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
