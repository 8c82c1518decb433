//! The command line.

mod benchmarks;

pub(crate) use benchmarks::{Join, Restart, Stall, Sync, Trees};

use std::{path::PathBuf, str::FromStr, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;

use crate::{
    load::{
        drive::Pace,
        workload::{Distribution, Plan, Workload},
    },
    servers::Kind,
    stats::{Better, Thresholds},
    system::{Background, Conflict, Durability, RedisWait, Route, SystemConfig},
};

/// Measures the cost of an operation in Dynamo, in other stores, and in bare gRPC and RocksDB.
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
  kvbench run --target ours --workload put --closed 64
  kvbench run --target ours --workload a --rate 2000 --secs 120 --json ours.json --svg ours.svg
  kvbench pair --a ours --b cassandra --metric put-per-cpu --floor 3 --aim 10
  kvbench pair --a ours --route client --b ours --b-route random --nodes 6 --metric mean,p999
  kvbench best --target etcd --workload put
  kvbench parts
  kvbench join

In arguments and output, `ours` is Dynamo, and a `peer` is another store.
Exit code: 0 if the benchmark produced a result, even one that misses its threshold; 1 if it produced none.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Measure one system under one load
    Run(Run),
    /// Compare two systems: measure them alternately, several times, and print the ratio of a metric
    Pair(Pair),
    /// Find the concurrency at which a system uses the least CPU time per operation
    Best(Best),
    /// Measure the cost of bare gRPC and RocksDB, and Dynamo's overhead for a put and a get
    Parts(Parts),
    /// Compare Dynamo's synced puts with the disk's sync rate for a single writer
    Sync(Sync),
    /// Compare Dynamo's latency during a node join and hinted handoff with its baseline latency
    Join(Join),
    /// Measure the share of a Dynamo put's cost that is spent on Merkle trees
    Trees(Trees),
    /// Compare Dynamo with another store: time from kill -9 of a node to its first get, and memory usage
    Restart(Restart),
    /// Compare Dynamo's read latency while one node is paused for 100 ms per second with its baseline latency
    Stall(Stall),
    /// Run an echo server until standard input is closed
    #[command(hide = true)]
    ServeEcho {
        /// Use the inter-node protocol instead of gRPC
        #[arg(long)]
        links: bool,
    },
    /// Benchmark a storage engine in this process; the job and the results are JSON
    #[command(hide = true)]
    DriveStore {
        /// The job, as JSON
        job: String,
    },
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
    /// How Dynamo resolves concurrent writes [default: lww; siblings for the workload siblings]
    #[arg(long, value_enum)]
    pub(crate) conflict: Option<Conflict>,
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
    /// Number of warm-up operations [default: 200000 or more, until the cost per operation stops falling]
    #[arg(long, value_name = "COUNT")]
    pub(crate) warm_up: Option<u64>,
    /// Number of request threads per Dynamo node [default: the node's share of the CPU cores]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) threads: Option<u16>,
    /// Throttling of background work on Dynamo nodes
    #[arg(long, value_enum, default_value_t = Background::Default)]
    pub(crate) background: Background,
    /// Whether each write to Redis has its own WAIT
    #[arg(long, value_enum, default_value_t = RedisWait::Each)]
    pub(crate) redis_wait: RedisWait,
    /// Number of tasks that load the records and warm up
    #[arg(long, default_value_t = 64, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) load_tasks: u32,
    /// Seconds between warm-up and measurement, for the servers to finish pending work
    #[arg(long, default_value_t = 5.0, value_name = "S", value_parser = seconds)]
    pub(crate) settle_secs: f64,
    /// Seconds to measure the CPU usage of idle servers; 0 assumes that they use none
    #[arg(long, default_value_t = 10.0, value_name = "S", value_parser = seconds)]
    pub(crate) idle_secs: f64,
    /// CPU cores that other processes may use; a pair or round that exceeds this is discarded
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
    /// File to write a plot of the latencies to, as SVG
    #[arg(long, value_name = "FILE")]
    pub(crate) svg: Option<PathBuf>,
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
    #[arg(long, value_enum, value_delimiter = ',', required = true)]
    pub(crate) metric: Vec<Metric>,
    /// Mix of operations [default: puts for put metrics and gets for get metrics, in turn; otherwise a]
    #[arg(long, value_enum)]
    pub(crate) workload: Option<Workload>,
    /// Number of pairs of runs
    #[arg(long, visible_alias = "rounds", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) pairs: u32,
    /// Seconds of each run
    #[arg(long, default_value_t = 25.0, value_name = "S", value_parser = seconds)]
    pub(crate) secs: f64,
    /// Number of operations in flight, or `best` to search for each system's most efficient concurrency
    #[arg(long, default_value = "64", value_name = "TASKS|best")]
    pub(crate) closed: Concurrency,
    /// Like --closed, for system a only
    #[arg(long, value_name = "TASKS|best")]
    pub(crate) a_closed: Option<Concurrency>,
    /// Like --closed, for system b only
    #[arg(long, value_name = "TASKS|best")]
    pub(crate) b_closed: Option<Concurrency>,
    /// Operations per second for latency metrics [default: half of the slower system's closed-loop
    /// throughput]
    #[arg(long, value_name = "PER_S", value_parser = rate)]
    pub(crate) rate: Option<f64>,
    /// Use TLS for the servers and the client of system a, which must be ours or etcd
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
    /// Threshold that the ratio must reach
    #[arg(long)]
    pub(crate) floor: Option<f64>,
    /// Target that the ratio should reach
    #[arg(long)]
    pub(crate) aim: Option<f64>,
    /// Count a higher ratio of latencies as better, to measure how much faster b is than a
    #[arg(long)]
    pub(crate) more_is_better: bool,
    /// Threshold for the CPU usage of an idle server of system a, in percent of a core
    #[arg(long, value_name = "PERCENT")]
    pub(crate) idle_floor: Option<f64>,
    /// Target for the CPU usage of an idle server of system a, in percent of a core
    #[arg(long, value_name = "PERCENT")]
    pub(crate) idle_aim: Option<f64>,
    /// Stop the system that is not being measured with SIGSTOP, instead of leaving it idle
    #[arg(long)]
    pub(crate) one_at_a_time: bool,
    #[command(flatten)]
    pub(crate) bench: Bench,
    /// File to write a plot of the ratios of the first metric to, as SVG
    #[arg(long, value_name = "FILE")]
    pub(crate) svg: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Best {
    /// System to measure
    #[arg(long, value_enum)]
    pub(crate) target: Kind,
    /// Mix of operations
    #[arg(long, value_enum, default_value_t = Workload::Put)]
    pub(crate) workload: Workload,
    /// Seconds of each step
    #[arg(long, default_value_t = 10.0, value_name = "S", value_parser = seconds)]
    pub(crate) secs: f64,
    #[command(flatten)]
    pub(crate) bench: Bench,
}

#[derive(Debug, Args)]
pub(crate) struct Parts {
    /// Number of rounds; each measures everything once
    #[arg(long, visible_alias = "pairs", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    /// Seconds of each run
    #[arg(long, default_value_t = 5.0, value_name = "S", value_parser = seconds)]
    pub(crate) secs: f64,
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

/// The number of operations in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Concurrency {
    Tasks(u32),
    Best,
}

impl Metric {
    pub(crate) fn better(self) -> Better {
        match self {
            Self::PutPerCpu | Self::GetPerCpu | Self::OpsPerCpu => Better::Higher,
            Self::CpuPerPut | Self::CpuPerOp | Self::Mean | Self::P50 | Self::P99 | Self::P999 => {
                Better::Lower
            }
        }
    }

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

impl FromStr for Concurrency {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "best" {
            return Ok(Self::Best);
        }
        let tasks = text.parse().ok().filter(|tasks| (1..=4096).contains(tasks));
        tasks
            .map(Self::Tasks)
            .ok_or_else(|| "expected a number from 1 to 4096, or `best`".to_owned())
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

    pub(crate) fn shape(&self, workload: Workload) -> SystemConfig {
        let implied = match workload {
            Workload::Siblings => Conflict::Siblings,
            _ => Conflict::Lww,
        };
        SystemConfig {
            nodes: self.nodes,
            durability: self.durability,
            route: self.route,
            conflict: self.conflict.unwrap_or(implied),
            threads: self.threads,
            background: self.background,
            tls: false,
            redis_wait: self.redis_wait,
        }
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
    pub(crate) fn thresholds(&self) -> Thresholds {
        Thresholds {
            floor: self.floor,
            aim: self.aim,
        }
    }

    pub(crate) fn idle_thresholds(&self) -> Thresholds {
        Thresholds {
            floor: self.idle_floor,
            aim: self.idle_aim,
        }
    }

    /// Returns the first workload.
    pub(crate) fn workload(&self) -> Workload {
        let implied = self.metric.first().map(|metric| metric.workload());
        self.workload.or(implied).unwrap_or(Workload::A)
    }

    /// Returns the workloads to run in turn, each with its metrics. Metrics that apply to any workload belong
    /// to the first. Fails if one `--workload` would have to yield both put and get metrics.
    pub(crate) fn stages(&self) -> Result<Vec<(Workload, Vec<Metric>)>, anyhow::Error> {
        let implies = |workload| self.metric.iter().any(|metric| metric.workload() == workload);
        if self.workload.is_some() {
            anyhow::ensure!(
                !(implies(Workload::Put) && implies(Workload::Get)),
                "put and get metrics need separate workloads: remove --workload"
            );
            return Ok(vec![(self.workload(), self.metric.clone())]);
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

    /// Returns whether a higher or a lower ratio is better for `metric`.
    pub(crate) fn better(&self, metric: Metric) -> Better {
        if self.more_is_better {
            Better::Higher
        } else {
            metric.better()
        }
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
        assert_eq!(pace("kvbench run --target echo"), Some(Pace::Closed(64)));
        assert_eq!(
            pace("kvbench run --target echo --closed 3"),
            Some(Pace::Closed(3))
        );
        assert_eq!(
            pace("kvbench run --target echo --rate 50.5"),
            Some(Pace::Rate(50.5))
        );
        assert_eq!(pace("kvbench run --target echo --rate 50 --closed 3"), None);
        assert_eq!(pace("kvbench run --target echo --rate 0"), None);
    }

    #[test]
    fn concurrency_parses_as_a_positive_number_or_best() {
        assert_eq!("best".parse(), Ok(Concurrency::Best));
        assert_eq!("256".parse(), Ok(Concurrency::Tasks(256)));
        assert!("0".parse::<Concurrency>().is_err() && "x".parse::<Concurrency>().is_err());
    }

    #[test]
    fn last_value_of_a_repeated_flag_wins() {
        let line = "kvbench run --target echo --secs 120 --records 1 --secs 5";
        let Ok(Command::Run(run)) = parse(line).map(|cli| cli.command) else {
            panic!("scripts/bench relies on repeated flags");
        };
        assert!((run.secs - 5.0).abs() < 1e-9);
    }

    #[test]
    fn incompatible_metrics_cannot_be_mixed() {
        let pair = |metrics: &str| match parse(&format!("kvbench pair --a ours --b ours --metric {metrics}"))
            .map(|cli| cli.command)
        {
            Ok(Command::Pair(pair)) => pair,
            other => panic!("{other:?}"),
        };
        let table2 = pair("mean,p999");
        assert_eq!(table2.metric, [Metric::Mean, Metric::P999]);
        assert!(table2.is_latency().unwrap());
        assert_eq!(table2.workload(), Workload::A);
        assert!(!pair("put-per-cpu").is_latency().unwrap());
        assert_eq!(pair("put-per-cpu,cpu-per-put").workload(), Workload::Put);
        assert!(pair("mean,cpu-per-put").is_latency().is_err());
        assert!(parse("kvbench pair --a ours --b ours").is_err());
        assert!(pair("put-per-cpu,get-per-cpu --workload a").stages().is_err());
    }

    #[test]
    fn siblings_workload_uses_the_siblings_conflict_policy() {
        let Ok(Command::Run(run)) = parse("kvbench run --target ours").map(|cli| cli.command) else {
            panic!("the command line should parse");
        };
        assert_eq!(run.bench.shape(Workload::Put).conflict, Conflict::Lww);
        assert_eq!(run.bench.shape(Workload::Siblings).conflict, Conflict::Siblings);
    }
}
