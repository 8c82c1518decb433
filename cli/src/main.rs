//! `dynamoctl`: the command-line client for reading, writing and administering a Dynamo cluster.
//!
//! When installed as `kubectl-dynamo`, it runs as `kubectl dynamo`. Exit codes: 0 success, 1 failure, 2 key
//! not found, 3 siblings where one value was expected, 4 condition of a conditional write not met, 64 usage
//! error.
//!
//! Modules in reading order: `cli` defines the arguments, `commands` runs them, `values` and `formats` parse
//! and format keys, values and records, `connect` connects to nodes, `kubernetes` tunnels to nodes on
//! Kubernetes, `output` prints results, and `failure` formats errors.

mod cli;

mod commands;

mod values;

mod formats;

mod connect;

mod kubernetes;

mod member_ips;

mod output;

mod failure;

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _};

use crate::{
    cli::{Cli, Commands, precedence, targets},
    failure::Failure,
    output::Output,
};

/// Exit code for an invalid command line (`EX_USAGE` in sysexits; 2 already means "not found").
const EXIT_USAGE: u8 = 64;

fn main() -> ExitCode {
    let name = std::env::args_os().next().unwrap_or_default();
    let command = precedence::ignore_empty_env(cli::with_invoked_name(Cli::command(), &name));
    let parsed = cli::help::arrange(command).try_get_matches().and_then(|matches| {
        let mut cli = Cli::from_arg_matches(&matches)?;
        precedence::apply_precedence(&matches, &mut cli.global);
        let is_variable_empty = std::env::var_os("DYNAMO_BUCKET").is_some_and(|name| name.is_empty());
        targets::check(&cli, &matches, is_variable_empty)?;
        Ok(cli)
    });
    let cli = match parsed.map_err(cli::backup::hide_private_key) {
        Ok(cli) => cli,
        Err(error) => {
            let _ = error.print();
            return if error.use_stderr() {
                ExitCode::from(EXIT_USAGE)
            } else {
                ExitCode::SUCCESS
            };
        }
    };
    let output = Output::new(cli.global.output);
    match run(&cli, output) {
        Ok(code) => code,
        Err(failure) => {
            // A closed pipe, as with `| head`, is not an error.
            if failure.is_broken_pipe() {
                return ExitCode::SUCCESS;
            }
            output.failure(&failure);
            ExitCode::from(failure.code())
        }
    }
}

fn run(cli: &Cli, output: Output) -> Result<ExitCode, Failure> {
    #[cfg(unix)]
    if matches!(&cli.command, Commands::Backup(backup) if backup.action.is_background_work()) {
        // A backup may share a host with nodes, so give client traffic priority. Threads started after this
        // call inherit the nice value.
        let _ = rustix::process::nice(19);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new("cannot start", error.to_string()))?;
    let result = runtime.block_on(Box::pin(commands::run(cli, output)));
    // A blocking read from the terminal cannot be cancelled, so do not wait for it.
    runtime.shutdown_background();
    result
}
