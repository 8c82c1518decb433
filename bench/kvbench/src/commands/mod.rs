//! The subcommands. `run` measures one system, `pair` compares two, and `restart` compares their restart time
//! and memory use in `rounds`.

mod pair;

mod restart;

mod rounds;

mod run;

use anyhow::Result;

use crate::cli::{Cli, Command};

pub(crate) use pair::{Comparison, Outcome};
pub(crate) use rounds::{BenchmarkResult, Round};

pub(crate) async fn run(cli: Cli) -> Result<()> {
    match cli.command {
        Command::Run(options) => run::run(&options).await,
        Command::Pair(options) => pair::run(&options).await,
        Command::Restart(options) => restart::run(&options).await,
    }
}
