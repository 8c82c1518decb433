//! `kvbench` measures the cost of an operation in Dynamo and in Cassandra. `docs/performance.md` describes
//! the method.
//!
//! Modules in reading order: [`system`] defines a system under test, which `servers` and `target` implement.
//! `load` generates requests, and `measure` and `stats` turn runs into results. [`testbed`] is a running
//! system with its records. `commands` and `report` tie everything together.

mod testbed;

mod rng;

mod cli;

mod commands;

mod load;

mod measure;

mod report;

mod servers;

mod stats;

mod system;

mod target;

mod volume;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser as _;

fn main() -> ExitCode {
    let cli = cli::Cli::parse();
    // `dynamo-node` is built alongside this binary and uses the same RocksDB build.
    testbed::log_progress(&format!("RocksDB: {}", rocksdb::BUILD));
    // Only the runtime's threads get a higher priority. Servers started from this thread would inherit it.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .on_thread_start(load::raise_priority)
        .build();
    let result = runtime
        .context("cannot start the async runtime")
        .and_then(|runtime| runtime.block_on(commands::run(cli)));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
