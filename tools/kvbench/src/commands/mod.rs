//! The subcommands. `run` measures one system, and `pair` compares two. `join` and `restart` each run one
//! specific benchmark and share the code in `rounds`. `paper` repeats the measurements of the Dynamo paper.

mod best;

mod join;

mod pair;

mod paper;

mod restart;

mod rounds;

mod run;

use anyhow::Result;

use crate::{
    cli::{Cli, Command},
    storage_bench,
};

pub(crate) use pair::{Comparison, Outcome};
pub(crate) use rounds::{BenchmarkResult, Round};

pub(crate) async fn run(cli: Cli) -> Result<()> {
    match cli.command {
        Command::Run(options) => run::run(&options).await,
        Command::Pair(options) => pair::run(&options).await,
        Command::Join(options) => join::run(&options).await,
        Command::Paper(options) => paper::run(&options).await,
        Command::Restart(options) => restart::run(&options).await,
        Command::DriveStore { job } => storage_bench::drive_store(&job).await,
    }
}
