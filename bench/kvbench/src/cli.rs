//! The command line.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;

use crate::{
    load::{
        drive::Pace,
        workload::{Distribution, Plan, Workload},
    },
    servers::{Kind, dynamo::NodeOptions},
    system::{Background, Conflict, Durability, Route, SystemConfig},
    volume::{Volume, VolumeLatency},
};

/// Default size of a node's caches on the network volume, in MiB. The records must not fit.
const NETWORK_CACHE_MIB: u32 = 16;
/// Default number of warm-up operations on the network volume, which is enough to fill the small caches.
const NETWORK_WARM_UP: u64 = 20_000;

/// Measures the cost of an operation in Dynamo and in Cassandra.
///
/// The main metric is the total server CPU time per operation, which depends little on other load on the
/// machine. Everything runs on loopback, in temporary directories.
#[derive(Debug, Parser)]
#[command(name = "kvbench", version, after_help = EXAMPLES, args_override_self = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

const EXAMPLES: &str = "\
Examples:
  kvbench run --target dynamo --workload put --closed 64
  kvbench run --target dynamo --workload a --rate 2000 --secs 120 --json dynamo.json
  kvbench run --target dynamo --workload put --then get --durability synced --volume network --dist uniform
  kvbench pair --a dynamo --b cassandra --workload get,put,f --durability synced --conflict siblings
  kvbench pair --a dynamo --b dynamo --b-node-binary old/dynamo-node --workload put-if,put-if-new
  kvbench pair --a dynamo --route client --b dynamo --b-route random --nodes 6 --metric mean,p999
  kvbench restart --records 1000000

Exit code: 0 if the benchmark produced a result, otherwise 1.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Measure one system under one load
    Run(Run),
    /// Compare two systems: measure them alternately, several times, and print the ratio of a metric
    Pair(Pair),
    /// Compare Dynamo with another store: time from kill -9 of a node to its first get, and memory usage
    Restart(Restart),
}

/// Options shared by all benchmarks: the servers, the data set and the measurement.
#[derive(Debug, Clone, Args)]
pub(crate) struct Bench {
    /// Number of server processes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) nodes: u16,
    /// When a server acknowledges a write
    #[arg(long, value_enum, default_value_t = Durability::Written)]
    pub(crate) durability: Durability,
    /// Which Dynamo node coordinates a request
    #[arg(long, value_enum, default_value_t = Route::Owner)]
    pub(crate) route: Route,
    /// How Dynamo resolves concurrent writes
    #[arg(long, value_enum, default_value_t = Conflict::Lww)]
    pub(crate) conflict: Conflict,
    /// Key distribution of the workload
    #[arg(long, value_enum, default_value_t = Distribution::Zipf)]
    pub(crate) dist: Distribution,
    /// Number of records that are loaded before anything is measured
    #[arg(long, default_value_t = 100_000, value_name = "COUNT")]
    pub(crate) records: u64,
    /// Size of a key in bytes, 24 to 256
    #[arg(long, default_value_t = 24, value_name = "BYTES")]
    pub(crate) key_bytes: usize,
    /// Size of a value in bytes, up to 1 MiB
    #[arg(long, default_value_t = 1024, value_name = "BYTES")]
    pub(crate) value_bytes: usize,
    /// Seed of the random keys and values
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Number of warm-up operations [default: 200000 or more, until the cost per operation stops falling;
    /// 20000 with --volume network]
    #[arg(long, value_name = "COUNT")]
    pub(crate) warm_up: Option<u64>,
    /// Number of request threads per Dynamo node [default: the node's share of the CPU cores]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) threads: Option<u16>,
    /// Throttling of background work on Dynamo nodes
    #[arg(long, value_enum, default_value_t = Background::Default)]
    pub(crate) background: Background,
    /// The dynamo-node binary to measure [default: the one next to kvbench]
    #[arg(long, value_name = "FILE")]
    pub(crate) node_binary: Option<PathBuf>,
    /// Disk of the Dynamo nodes, once the records are loaded
    #[arg(long, value_enum, default_value_t = Volume::Local)]
    pub(crate) volume: Volume,
    /// Milliseconds per read of a table file on the network volume
    #[arg(long, default_value_t = 1.0, value_name = "MS", value_parser = milliseconds)]
    pub(crate) read_latency_ms: f64,
    /// Milliseconds per sync on the network volume
    #[arg(long, default_value_t = 2.0, value_name = "MS", value_parser = milliseconds)]
    pub(crate) sync_latency_ms: f64,
    /// Size of each Dynamo node's caches in MiB [default: the node's default; 16 with --volume network]
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub(crate) cache_mib: Option<u32>,
    /// Number of tasks that load the records and warm up
    #[arg(long, default_value_t = 64, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) load_tasks: u32,
    /// Seconds without load before the idle measurement and between workloads; repeated up to 12 times while
    /// the servers are busy
    #[arg(long, default_value_t = 5.0, value_name = "S", value_parser = seconds)]
    pub(crate) settle_secs: f64,
    /// Seconds to measure the CPU usage of idle servers; 0 assumes that they use none
    #[arg(long, default_value_t = 10.0, value_name = "S", value_parser = seconds)]
    pub(crate) idle_secs: f64,
    /// CPU cores that other processes may use; a pair that exceeds this is discarded
    #[arg(long, default_value_t = 0.3, value_name = "CORES", value_parser = cores)]
    pub(crate) foreign_max: f64,
    /// Directory for the files of the servers [default: a temporary directory, removed at the end]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// File to write all results to as JSON, including those that the table omits
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
}

/// The load pattern: closed loop or open loop.
#[derive(Debug, Clone, Args)]
#[group(id = "pace", multiple = false)]
pub(crate) struct Pacing {
    /// Closed loop: keep this number of operations in flight [default: 64]
    #[arg(long, value_name = "TASKS", group = "pace", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub(crate) closed: Option<u32>,
    /// Open loop: start this number of operations per second; latency is measured from the scheduled start
    #[arg(long, value_name = "PER_S", group = "pace", value_parser = rate)]
    pub(crate) rate: Option<f64>,
}

#[derive(Debug, Args)]
pub(crate) struct Run {
    /// System to measure
    #[arg(long, value_enum)]
    pub(crate) target: Kind,
    /// Mix of operations
    #[arg(long, value_enum, default_value_t = Workload::A)]
    pub(crate) workload: Workload,
    /// Further workloads, separated by commas; each is warmed up and measured on the same servers and records
    #[arg(long, value_enum, value_delimiter = ',', value_name = "WORKLOAD")]
    pub(crate) then: Vec<Workload>,
    #[command(flatten)]
    pub(crate) pacing: Pacing,
    /// Seconds to measure
    #[arg(long, default_value_t = 25.0, value_name = "S", value_parser = seconds)]
    pub(crate) secs: f64,
    #[command(flatten)]
    pub(crate) bench: Bench,
}

#[derive(Debug, Args)]
pub(crate) struct Pair {
    /// First system
    #[arg(long, value_enum)]
    pub(crate) a: Kind,
    /// Second system
    #[arg(long, value_enum)]
    pub(crate) b: Kind,
    /// Metrics to compare, separated by commas; latencies cannot be mixed with other metrics
    #[arg(long, value_enum, value_delimiter = ',', default_value = "cpu-per-op")]
    pub(crate) metric: Vec<Metric>,
    /// Workloads, separated by commas; each is warmed up and measured in turn on the same servers [default:
    /// put for put metrics and get for get metrics; otherwise a]
    #[arg(long, value_enum, value_delimiter = ',', action = clap::ArgAction::Set)]
    pub(crate) workload: Vec<Workload>,
    /// Number of pairs of runs
    #[arg(long, visible_alias = "rounds", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) pairs: u32,
    /// Seconds of each run
    #[arg(long, default_value_t = 25.0, value_name = "S", value_parser = seconds)]
    pub(crate) secs: f64,
    /// Number of operations in flight
    #[arg(long, default_value_t = 64, value_name = "TASKS", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub(crate) closed: u32,
    /// Operations per second for latency metrics [default: half of the slower system's closed-loop
    /// throughput]
    #[arg(long, value_name = "PER_S", value_parser = rate)]
    pub(crate) rate: Option<f64>,
    /// Use TLS for the servers and the client of system a, which must be Dynamo
    #[arg(long)]
    pub(crate) a_tls: bool,
    /// Like --route, for system b only; use it to compare two Dynamo configurations
    #[arg(long, value_enum)]
    pub(crate) b_route: Option<Route>,
    /// Like --durability, for system b only
    #[arg(long, value_enum)]
    pub(crate) b_durability: Option<Durability>,
    /// Like --nodes, for system b only
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) b_nodes: Option<u16>,
    /// Like --node-binary, for system b only; use it to compare two builds
    #[arg(long, value_name = "FILE")]
    pub(crate) b_node_binary: Option<PathBuf>,
    /// Stop the system that is not being measured with SIGSTOP, instead of leaving it idle
    #[arg(long)]
    pub(crate) one_at_a_time: bool,
    #[command(flatten)]
    pub(crate) bench: Bench,
}

#[derive(Debug, Args)]
pub(crate) struct Restart {
    /// Number of rounds; each kills one node of each system
    #[arg(long, visible_alias = "pairs", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    /// System to compare Dynamo with
    #[arg(long, value_enum, default_value_t = Kind::Cassandra)]
    pub(crate) peer: Kind,
    #[command(flatten)]
    pub(crate) bench: Bench,
}

/// The metric that is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Metric {
    /// Puts per second of server CPU time
    PutPerCpu,
    /// Gets per second of server CPU time
    GetPerCpu,
    /// Workload operations per second of server CPU time
    OpsPerCpu,
    /// Server CPU time per put
    CpuPerPut,
    /// Server CPU time per workload operation
    CpuPerOp,
    /// Mean latency at the same rate
    Mean,
    /// Median latency at the same rate
    P50,
    /// 99th percentile of latency at the same rate
    P99,
    /// 99.9th percentile of latency at the same rate
    P999,
}

impl Metric {
    /// Returns true for latency metrics, which are measured in an open loop.
    pub(crate) fn is_latency(self) -> bool {
        matches!(self, Self::Mean | Self::P50 | Self::P99 | Self::P999)
    }

    pub(crate) fn workload(self) -> Workload {
        match self {
            Self::PutPerCpu | Self::CpuPerPut => Workload::Put,
            Self::GetPerCpu => Workload::Get,
            _ => Workload::A,
        }
    }

    pub(crate) fn unit(self) -> &'static str {
        match self {
            Self::PutPerCpu | Self::GetPerCpu | Self::OpsPerCpu => "ops/CPU-s",
            Self::CpuPerPut | Self::CpuPerOp | Self::Mean | Self::P50 | Self::P99 | Self::P999 => "us",
        }
    }
}

impl Bench {
    pub(crate) fn plan(&self, workload: Workload) -> Plan {
        Plan {
            workload,
            distribution: self.dist,
            records: self.records,
            key_bytes: self.key_bytes,
            value_bytes: self.value_bytes,
            seed: self.seed,
        }
    }

    pub(crate) fn shape(&self) -> SystemConfig {
        SystemConfig {
            nodes: self.nodes,
            durability: self.durability,
            route: self.route,
            conflict: self.conflict,
            threads: self.threads,
            background: self.background,
            tls: false,
            volume: self.volume,
        }
    }

    pub(crate) fn node_options(&self) -> NodeOptions {
        let default_cache = (self.volume == Volume::Network).then_some(NETWORK_CACHE_MIB);
        NodeOptions {
            binary: self.node_binary.clone(),
            cache_mib: self.cache_mib.or(default_cache),
            latency: VolumeLatency {
                read: Duration::from_secs_f64(self.read_latency_ms / 1e3),
                sync: Duration::from_secs_f64(self.sync_latency_ms / 1e3),
            },
        }
    }

    /// Returns the number of warm-up operations, or `None` to warm up until the cost stops falling.
    pub(crate) fn warm_up(&self) -> Option<u64> {
        self.warm_up
            .or((self.volume == Volume::Network).then_some(NETWORK_WARM_UP))
    }

    pub(crate) fn settle(&self) -> Duration {
        Duration::from_secs_f64(self.settle_secs)
    }

    pub(crate) fn idle(&self) -> Duration {
        Duration::from_secs_f64(self.idle_secs)
    }
}

impl Pacing {
    pub(crate) fn pace(&self) -> Pace {
        match (self.closed, self.rate) {
            (_, Some(rate)) => Pace::Rate(rate),
            (Some(tasks), None) => Pace::Closed(tasks),
            (None, None) => Pace::Closed(64),
        }
    }
}

impl Pair {
    /// Returns the first workload.
    pub(crate) fn workload(&self) -> Workload {
        let implied = self.metric.first().map(|metric| metric.workload());
        self.workload.first().copied().or(implied).unwrap_or(Workload::A)
    }

    /// Returns the workloads to run in turn, each with its metrics. Without `--workload`, metrics that apply
    /// to any workload belong to the first. Fails if a put or get metric would describe another workload.
    pub(crate) fn stages(&self) -> Result<Vec<(Workload, Vec<Metric>)>, anyhow::Error> {
        if !self.workload.is_empty() {
            let applies_to_all = |metric: &Metric| {
                let implied = metric.workload();
                implied == Workload::A || self.workload.iter().all(|workload| *workload == implied)
            };
            anyhow::ensure!(
                self.metric.iter().all(applies_to_all),
                "put and get metrics select their own workloads: remove --workload, or use --metric cpu-per-op"
            );
            let stages = self
                .workload
                .iter()
                .map(|&workload| (workload, self.metric.clone()));
            return Ok(stages.collect());
        }
        let mut stages = vec![(self.workload(), Vec::new())];
        for &metric in &self.metric {
            let implied = metric.workload();
            let mut known = stages.iter_mut();
            match known.find(|(workload, _)| implied == Workload::A || implied == *workload) {
                Some((_, metrics)) => metrics.push(metric),
                None => stages.push((implied, vec![metric])),
            }
        }
        Ok(stages)
    }

    /// Returns true if the metrics are latencies. Fails if latencies (open loop) are mixed with other metrics
    /// (closed loop).
    pub(crate) fn is_latency(&self) -> Result<bool, anyhow::Error> {
        let latencies = self.metric.iter().filter(|metric| metric.is_latency()).count();
        anyhow::ensure!(
            latencies == 0 || latencies == self.metric.len(),
            "--metric cannot mix latency metrics (open loop) with CPU metrics (closed loop)"
        );
        Ok(latencies > 0)
    }
}

fn seconds(text: &str) -> Result<f64, String> {
    number(text, 0.0..=86_400.0)
}

fn milliseconds(text: &str) -> Result<f64, String> {
    number(text, 0.0..=1000.0)
}

fn cores(text: &str) -> Result<f64, String> {
    number(text, 0.0..=1024.0)
}

fn rate(text: &str) -> Result<f64, String> {
    number(text, 0.1..=1e6)
}

fn number(text: &str, range: std::ops::RangeInclusive<f64>) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    let in_range = range.contains(&number);
    in_range
        .then_some(number)
        .ok_or_else(|| format!("not a number from {} to {}", range.start(), range.end()))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn load_is_either_closed_loop_or_open_loop() {
        let pace = |line| match parse(line).map(|cli| cli.command) {
            Ok(Command::Run(run)) => Some(run.pacing.pace()),
            _ => None,
        };
        assert_eq!(pace("kvbench run --target dynamo"), Some(Pace::Closed(64)));
        assert_eq!(
            pace("kvbench run --target dynamo --closed 3"),
            Some(Pace::Closed(3))
        );
        assert_eq!(
            pace("kvbench run --target dynamo --rate 50.5"),
            Some(Pace::Rate(50.5))
        );
        assert_eq!(pace("kvbench run --target dynamo --rate 50 --closed 3"), None);
        assert_eq!(pace("kvbench run --target dynamo --rate 0"), None);
    }

    #[test]
    fn last_value_of_a_repeated_flag_wins() {
        let line = "kvbench run --target dynamo --secs 120 --records 1 --secs 5";
        let Ok(Command::Run(run)) = parse(line).map(|cli| cli.command) else {
            panic!("scripts/bench relies on repeated flags");
        };
        assert!((run.secs - 5.0).abs() < 1e-9);
    }

    #[test]
    fn incompatible_metrics_cannot_be_mixed() {
        let pair =
            |metrics: &str| match parse(&format!("kvbench pair --a dynamo --b dynamo --metric {metrics}"))
                .map(|cli| cli.command)
            {
                Ok(Command::Pair(pair)) => pair,
                other => panic!("{other:?}"),
            };
        let latencies = pair("mean,p999");
        assert_eq!(latencies.metric, [Metric::Mean, Metric::P999]);
        assert!(latencies.is_latency().unwrap());
        assert_eq!(latencies.workload(), Workload::A);
        assert!(!pair("put-per-cpu").is_latency().unwrap());
        assert_eq!(pair("put-per-cpu,cpu-per-put").workload(), Workload::Put);
        assert!(pair("mean,cpu-per-put").is_latency().is_err());
        assert!(pair("put-per-cpu --workload put,f").stages().is_err());
        assert!(pair("put-per-cpu,get-per-cpu --workload a").stages().is_err());
    }
}
