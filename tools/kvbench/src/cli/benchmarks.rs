//! Options of the subcommands that each run one specific benchmark.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use serde::Serialize;

use super::{Bench, seconds};
use crate::servers::Kind;

#[derive(Debug, Args)]
pub(crate) struct Join {
    /// Number of joins; the node is removed again between joins
    #[arg(long, visible_alias = "pairs", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) rounds: u32,
    /// Seconds of baseline load; during a join, the load lasts until the join is complete
    #[arg(long, default_value_t = 60.0, value_name = "S", value_parser = seconds)]
    pub(crate) secs: f64,
    /// Seconds that a node is down before the join, so that other nodes store hints for it
    #[arg(long, default_value_t = 10.0, value_name = "S", value_parser = seconds)]
    pub(crate) down_secs: f64,
    /// Operations per second [default: 40 % of the closed-loop throughput with 64 tasks]
    #[arg(long, value_name = "PER_S", value_parser = super::rate)]
    pub(crate) rate: Option<f64>,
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

#[derive(Debug, Args)]
#[command(
    mut_arg("nodes", |arg| arg.default_value("6")),
    mut_arg("records", |arg| arg.default_value("200000")),
    mut_arg("conflict", |arg| arg.default_value("siblings").help("How Dynamo resolves concurrent writes")),
    mut_arg("warm_up", |arg| arg.default_value("20000").help("Number of warm-up operations after a restart")),
    mut_arg("cache_mib", |arg| arg.default_value("16").help("Size of each node's caches in MiB")),
    mut_arg("volume", |arg| arg.default_value("network").help("`network` measures both disks")),
    mut_arg("settle_secs", |arg| arg.default_value("1")),
    mut_arg("durability", |arg| arg.default_value("synced").hide(true)),
    mut_arg("route", |arg| arg.hide(true)),
    mut_arg("idle_secs", |arg| arg.hide(true)),
    mut_arg("foreign_max", |arg| arg.hide(true))
)]
pub(crate) struct Paper {
    /// Directory for the tables (paper.md) and the plots (paper-*.svg)
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
    /// Scenarios to run, separated by commas [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "SCENARIO")]
    pub(crate) scenarios: Vec<Scenario>,
    /// Seconds of each run
    #[arg(long, default_value_t = 18.0, value_name = "S", value_parser = seconds)]
    pub(crate) secs: f64,
    /// Operations per second
    #[arg(long, default_value_t = 1500.0, value_name = "PER_S", value_parser = super::rate)]
    pub(crate) rate: f64,
    /// Maximum seconds of a run during a rebalance; a longer rebalance finishes without load
    #[arg(long, default_value_t = 30.0, value_name = "S", value_parser = seconds)]
    pub(crate) rebalance_secs: f64,
    #[command(flatten)]
    pub(crate) bench: Bench,
}

/// A scenario of `kvbench paper`. Scenarios run in this order, which needs the fewest restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Scenario {
    /// Durability `buffered`
    Buffered,
    /// Durability `oneOfN`
    OneOfN,
    /// The baseline: workload a with Dynamo's default settings
    Steady,
    /// An eighth of the rate
    LowLoad,
    /// Requests go to a random node, as behind a load balancer
    RandomNode,
    /// The client coordinates reads
    ClientDriven,
    /// Workload f, the shopping cart, with uniformly distributed keys
    CartUniform,
    /// Workload f with Zipfian keys
    CartZipf,
    /// One node is killed
    NodeDown,
    /// One node leaves the ring, and then joins it again
    Rebalance,
}
