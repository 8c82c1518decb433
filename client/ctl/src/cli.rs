//! The command line.

pub(crate) mod admin;

pub(crate) mod backup;

pub(crate) mod change;

mod files;

mod kv;

pub(crate) mod set_aside;

pub(crate) mod sources;

pub(crate) mod typed;

pub(crate) mod watch;

use std::{ffi::OsStr, path::PathBuf, time::Duration};

use clap::{Args, Command, Parser, Subcommand, ValueEnum};
use dynamo_client::Replicas;
use tokio::sync::OnceCell;

pub(crate) use self::{
    files::{Export, Import, RecordFormat},
    kv::{Get, Put, Touch},
};
use crate::{failure::Failure, kubernetes::Kubernetes, values};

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
  dynamoctl --cluster shop/demo status       # a cluster on Kubernetes, by your kubeconfig
  dynamoctl put cart:alice potato            # without a context: replaces no existing value
  dynamoctl get cart:alice                   # shows all values, and a context for the next put
  dynamoctl put cart:alice both --context TOKEN     # replaces the values that the get showed
  dynamoctl ring                             # members, tokens and partitions
  dynamoctl import words.ndjson --concurrency 16

Exit codes: 0 done, 1 failed, 2 key not found, 3 several values (siblings) where one was asked for,
4 the condition of a put does not hold, 64 wrong usage";

#[derive(Debug, Args)]
pub(crate) struct Global {
    /// Cluster on Kubernetes, which your kubeconfig leads to: NAME or NAMESPACE/NAME
    #[arg(long, global = true, env = "DYNAMO_CLUSTER", value_name = "CLUSTER")]
    pub(crate) cluster: Option<String>,
    /// Context of the kubeconfig, for --cluster [default: the current one]
    // `--context` is that of a put.
    #[arg(long, global = true, value_name = "CONTEXT")]
    pub(crate) kube_context: Option<String>,
    /// The cluster, once it is found.
    #[arg(skip)]
    pub(crate) kubernetes: OnceCell<Kubernetes>,
    /// Client address of a node, or of a Kubernetes Service in front of the nodes; repeatable [default: what
    /// the credentials name, or 127.0.0.1:7700]
    #[arg(
        long,
        global = true,
        env = "DYNAMO_ENDPOINT",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    pub(crate) endpoint: Vec<String>,
    /// Admin address of a node; repeatable, the first node that answers is asked [default: 127.0.0.1:7702]
    #[arg(
        long,
        global = true,
        env = "DYNAMO_ADMIN",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    pub(crate) admin: Vec<String>,
    /// Folder with ca.crt, and token or tls.crt and tls.key: who you are, for nodes with TLS [default:
    /// /var/run/dynamo if it is there]
    #[arg(long, global = true, env = "DYNAMO_CREDENTIALS", value_name = "DIR")]
    pub(crate) credentials: Option<PathBuf>,
    /// Bucket that holds the keys
    #[arg(long, short, global = true, env = "DYNAMO_BUCKET", default_value = "default")]
    pub(crate) bucket: String,
    /// Output format: tables for people, or JSON for programs
    #[arg(long, short, global = true, value_enum, default_value = "table")]
    pub(crate) output: Format,
    /// Time limit for one operation with all its retries, such as 500ms, 5s or 1m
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
    Put(Put),
    Get(Get),
    Touch(Touch),
    Delete(Delete),
    Keys(Keys),
    Watch(watch::Watch),
    Update(typed::Update),
    Ring(Ring),
    Members(Members),
    PreferenceList(PreferenceList),
    Status(Status),
    Inspect(Inspect),
    Locate(admin::Locate),
    Hints(admin::Hints),
    Exchanges(admin::Exchanges),
    Repair(admin::Repair),
    AcceptLoss(admin::AcceptLoss),
    Salvage(admin::Salvage),
    SetAside(set_aside::SetAside),
    FinishUpgrade(admin::FinishUpgrade),
    Tasks(admin::Tasks),
    Bucket(admin::Bucket),
    Change(change::Change),
    Backup(backup::Backup),
    BenchLite(BenchLite),
    Import(Import),
    Export(Export),
    Bootstrap(Bootstrap),
    Join(Join),
    NewCluster(NewCluster),
    Moved(Moved),
    Completion(Completion),
}

#[derive(Debug, Args)]
pub(crate) struct Key {
    /// The key: text, or hexadecimal digits with --hex
    pub(crate) key: String,
    /// Read the key as hexadecimal digits, for keys that are not text
    #[arg(long)]
    pub(crate) hex: bool,
}

/// How many replicas a write waits for.
#[derive(Debug, Args)]
pub(crate) struct WriteQuorum {
    /// W: replicas that must accept the write: a number, one, quorum or all [default: the bucket's W]
    #[arg(long, short, value_name = "REPLICAS")]
    pub(crate) w: Option<Replicas>,
    /// How many of these replicas must be primaries, not fallbacks [default: 0]
    #[arg(long, value_name = "REPLICAS")]
    pub(crate) pw: Option<Replicas>,
    /// How many of these replicas must have synced the write to disk [default: 0]
    #[arg(long, value_name = "REPLICAS")]
    pub(crate) dw: Option<Replicas>,
    /// In how many different zones replicas must accept the write [default: 0]
    #[arg(long, value_name = "ZONES")]
    pub(crate) zones: Option<Replicas>,
}

/// Delete one key, or many keys at once
///
/// To delete one key, pass the context of a get, or --force. A value that is put at the same time stays. With
/// --prefix or --all, the command counts the keys, shows some of them, and asks before it deletes anything.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl delete greeting --context TOKEN
  dynamoctl delete greeting --force         # reads the key, then deletes what it read
  dynamoctl delete --prefix cart:           # shows the keys, asks, then deletes them
  dynamoctl delete --all --bucket old --yes")]
pub(crate) struct Delete {
    /// The key: text, or hexadecimal digits with --hex
    #[arg(required_unless_present_any = ["prefix", "all"])]
    pub(crate) key: Option<String>,
    /// Read the key as hexadecimal digits, for keys that are not text
    #[arg(long)]
    pub(crate) hex: bool,
    /// Delete every key that begins with this text
    #[arg(long, conflicts_with_all = ["key", "hex", "context", "force", "all"])]
    pub(crate) prefix: Option<String>,
    /// Delete every key of the bucket
    #[arg(long, conflicts_with_all = ["key", "hex", "context", "force"])]
    pub(crate) all: bool,
    /// Do not ask before --prefix or --all deletes the keys
    #[arg(long, conflicts_with = "key")]
    pub(crate) yes: bool,
    /// Context that a get or put of this key printed: the delete removes the values that it covers
    #[arg(
        long,
        value_name = "TOKEN",
        required_unless_present_any = ["force", "prefix", "all"],
        conflicts_with = "force"
    )]
    pub(crate) context: Option<String>,
    /// Delete without a context: the coordinating node reads the key first and deletes what it read
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) quorum: WriteQuorum,
}

/// What a delete is about.
pub(crate) enum Target {
    Key(Key),
    Prefix(String),
}

impl Delete {
    /// An empty prefix is more likely a variable that is not set than all keys.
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

/// List the names of a bucket's keys
///
/// The command prints one name a line, in the order of the ring, not of the alphabet. It shows names that are
/// not text in base64, and escapes control characters. --null and --output json give every name exactly.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl keys
  dynamoctl keys --bucket carts --prefix cart: | wc -l
  dynamoctl keys --null | xargs -0 -n 1 dynamoctl get
  dynamoctl keys --limit 10 --output json")]
pub(crate) struct Keys {
    /// List only keys that begin with this text
    #[arg(long, default_value = "")]
    pub(crate) prefix: String,
    /// Stop after this number of keys
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    /// End each name with a NUL byte instead of a line end, and print it unchanged
    #[arg(long, short = '0')]
    pub(crate) null: bool,
    /// Which nodes get the requests
    #[arg(long, value_enum, default_value = "ring")]
    pub(crate) route: Route,
}

/// Show the ring: members, zones, tokens and partitions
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

/// Show the members as one node sees them
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl members
  dynamoctl members --admin cart-b-0.cart-nodes:7702   # another node's view")]
pub(crate) struct Members {}

/// Show which members hold a key: its primaries, then the fallbacks in order
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl preference-list cart:alice
  dynamoctl preference-list --hex 00ff01 --output json")]
pub(crate) struct PreferenceList {
    #[command(flatten)]
    pub(crate) key: Key,
}

/// Show the state of a node, and whether every key can be read and written
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl status
  dynamoctl --cluster shop/demo status --all
  dynamoctl status --output json | jq .nodes[0].state")]
pub(crate) struct Status {
    /// Show every member that the node knows
    #[arg(long)]
    pub(crate) all: bool,
}

/// Show which versions of a key each of its primaries holds
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl inspect cart:alice              # do the replicas agree, and which versions do they hold?
  dynamoctl inspect cart:alice --output json")]
pub(crate) struct Inspect {
    #[command(flatten)]
    pub(crate) key: Key,
}

/// Measure puts and gets for a short while
///
/// By default the load is a closed loop: each task sends its next request when the last one is answered. With
/// --rate the load is an open loop: each request has a planned time, and its latency counts from that time,
/// even if all tasks were busy then. Each put passes the context of the task's last operation on the key, so
/// the keys do not collect siblings. The keys stay in the bucket, and the next run uses them again.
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
    /// Number of tasks; each has one request in flight
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) tasks: u32,
    /// Number of connections to each node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) connections: u32,
    /// Number of requests to begin each second [default: as many as the tasks manage]
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) rate: Option<u32>,
    /// How long to measure, such as 500ms, 10s or 1m
    #[arg(long, value_name = "DURATION", value_parser = values::duration, default_value = "10s")]
    pub(crate) duration: Duration,
    /// Measure this number of operations instead, for at most an hour
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) operations: Option<u64>,
    /// Share of puts, in percent; the other requests are gets
    #[arg(long, default_value_t = 50, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(0..=100))]
    pub(crate) put_percent: u32,
    /// Size of each value, in bytes
    #[arg(long, default_value_t = 1024, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub(crate) value_bytes: u32,
    /// Number of different keys, which are divided among the tasks
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub(crate) keys: u32,
    /// Which nodes get the requests
    #[arg(long, value_enum, default_value = "ring")]
    pub(crate) route: Route,
    /// Who asks the replicas for a get and merges their answers
    #[arg(long, value_enum, default_value = "server")]
    pub(crate) coordination: ReadCoordination,
    /// Zone that this client runs in; it asks the replicas in that zone first
    #[arg(long, env = "DYNAMO_ZONE")]
    pub(crate) zone: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReadCoordination {
    /// A node of the cluster
    Server,
    /// This client
    Client,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Route {
    /// Nodes that hold the keys, which the client finds with the ring
    Ring,
    /// Only the nodes that --endpoint names
    Endpoint,
}

/// Create a cluster: give an empty node the first ring
///
/// Do this once per cluster. The node that is asked becomes the member that --member-id names. Then tell each
/// other node to `join`. On Kubernetes the operator does both.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl --admin 127.0.0.1:7702 bootstrap --member-id n1 \\
    --member n1,zone=a --member n2,zone=b,peer=127.0.0.1:7711 --member n3,zone=c,peer=127.0.0.1:7721")]
pub(crate) struct Bootstrap {
    /// Id of the member that the asked node becomes
    #[arg(long, value_name = "ID")]
    pub(crate) member_id: String,
    /// A member: ID[,zone=ZONE][,weight=1..100][,peer=HOST:PORT]; repeat it for each member, at least N
    #[arg(long, value_name = "MEMBER", required = true, value_parser = values::member)]
    pub(crate) member: Vec<values::Member>,
    /// Permanent id of the cluster, as a UUID [default: random]
    #[arg(long, value_name = "UUID", value_parser = values::cluster_id)]
    pub(crate) cluster_id: Option<values::ClusterIdArg>,
    /// Q: number of partitions, a power of two; `change` can only double it later
    #[arg(long, default_value_t = 256)]
    pub(crate) partitions: u32,
    /// N: number of replicas of every key
    #[arg(long, default_value_t = 3)]
    pub(crate) factor: u32,
    /// Never admit a node of an older release to the cluster, as after `finish-upgrade`
    #[arg(long)]
    pub(crate) upgrade_finished: bool,
}

/// Tell an empty node which member of which cluster it is
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl --admin 127.0.0.1:7712 join --cluster-id UUID --member-id n2 --zone b --seed 127.0.0.1:7701")]
pub(crate) struct Join {
    /// Id of the cluster, as `bootstrap` and `ring` print it
    #[arg(long, value_name = "UUID", value_parser = values::cluster_id)]
    pub(crate) cluster_id: values::ClusterIdArg,
    /// Id of the member that the node becomes
    #[arg(long, value_name = "ID")]
    pub(crate) member_id: String,
    /// Failure domain of the node, such as a data centre or a rack; empty if there are no zones
    #[arg(long, default_value = "")]
    pub(crate) zone: String,
    /// Share of the tokens relative to the other members, 1..=100
    #[arg(long, default_value_t = 1)]
    pub(crate) weight: u32,
    /// Peer address of a node to learn the ring from, besides the configured seeds; repeatable
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) seed: Vec<String>,
}

/// Make a new cluster of nodes that run on copies of another cluster's data
///
/// When you restore a backup beside the original cluster, the restored nodes find out that their members run
/// elsewhere. They serve nothing and wait. After this command the node that is asked begins a new cluster
/// with the same members and the data of the copy. The other restored nodes that it reaches through its seeds
/// follow. The original cluster does not change.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl --admin 127.0.0.1:7702 new-cluster
  dynamoctl --admin 127.0.0.1:7702,127.0.0.1:7712,127.0.0.1:7722 new-cluster     # for copies that have no seeds in common
  dynamoctl new-cluster --seed 127.0.0.1:7711")]
pub(crate) struct NewCluster {
    /// Permanent id of the new cluster, as a UUID [default: derived from the old id]
    ///
    /// Every copy derives the same id. If you choose an id yourself, name all copies with --admin.
    #[arg(long, value_name = "UUID", value_parser = values::cluster_id)]
    pub(crate) cluster_id: Option<values::ClusterIdArg>,
    /// Peer address of another copy, besides the node's own seeds; repeatable
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) seed: Vec<String>,
}

/// Tell a node that its member's data have moved to it
///
/// A node that starts on a member's data in another place takes them for a copy, and waits. Use this command
/// if the member is gone for good from its old place. It is refused while the member still answers there.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dynamoctl --admin 127.0.0.1:7702 moved")]
pub(crate) struct Moved {}

/// Print a shell script that completes commands and options
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  source <(dynamoctl completion bash)
  dynamoctl completion zsh > ~/.zfunc/_dynamoctl")]
pub(crate) struct Completion {
    /// Shell that the script is for
    #[arg(value_enum)]
    pub(crate) shell: clap_complete::Shell,
}

/// Calls the program what the user called it: `kubectl dynamo` if the file is `kubectl-dynamo`.
pub(crate) fn named(command: Command, program: &OsStr) -> Command {
    let file = std::path::Path::new(program).file_stem().unwrap_or_default();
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
            let help = command
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default();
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
    fn k31_the_plugin_is_named_after_kubectl() {
        let plugin = named(Cli::command(), OsStr::new("/usr/local/bin/kubectl-dynamo"));
        assert_eq!(plugin.get_bin_name(), Some("kubectl dynamo"));
        assert_eq!(
            named(Cli::command(), OsStr::new("dynamoctl")).get_name(),
            "dynamoctl"
        );
    }

    #[test]
    fn options() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' '));
        for good in [
            "dynamoctl get k",
            "dynamoctl --endpoint a:1,b:2 get k -r quorum --pr 1",
            "dynamoctl get k --endpoint a:1 --endpoint b:2 --output json --timeout 500ms",
            "dynamoctl put k v -w all --dw 2",
            "dynamoctl put k --value-file -",
            "dynamoctl watch --prefix=",
            "dynamoctl put k - --context dG9rZW4",
            "dynamoctl delete k --force",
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
            "dynamoctl delete k",
            "dynamoctl delete k --force --context t",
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
