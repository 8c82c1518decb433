//! Parses flags and their environment variables.

use std::{
    env,
    io::{self, Write as _},
    process,
};

use clap::{Arg, Command, Parser, error::ContextKind};

/// Parses the command line, or exits with a usage error that also names the environment variable from which
/// the invalid value may have come.
///
/// A variable in `unset_if_empty` counts as unset while it is empty. Any other empty variable is passed to
/// the flag's value parser.
pub fn parse_arguments<T: Parser>(unset_if_empty: &[&str]) -> T {
    let mut command = without_empty_variables(T::command(), unset_if_empty);
    let matches = command.try_get_matches_from_mut(env::args_os());
    let parsed = matches.and_then(|matches| T::from_arg_matches(&matches));
    parsed.unwrap_or_else(|error| {
        // The exit code reports the error even if it cannot be printed.
        let _ = error.print();
        let usage = error.get(ContextKind::InvalidArg).map(ToString::to_string);
        if let Some(note) = usage.and_then(|usage| describe_variable(&command, &usage)) {
            let _ = writeln!(io::stderr(), "{note}");
        }
        process::exit(error.exit_code())
    })
}

fn without_empty_variables(command: Command, names: &[&str]) -> Command {
    let is_unset = |argument: &Arg| {
        argument.get_env().is_some_and(|variable| {
            names.iter().any(|name| variable == *name)
                && env::var_os(variable).is_some_and(|value| value.is_empty())
        })
    };
    command
        .mut_args(|argument| {
            if is_unset(&argument) {
                argument.env(None)
            } else {
                argument
            }
        })
        .mut_subcommands(|subcommand| without_empty_variables(subcommand, names))
}

/// Describes the environment variable of the flag in `usage`, such as `--threads <COUNT>`, if it is set.
fn describe_variable(command: &Command, usage: &str) -> Option<String> {
    let flag = usage.strip_prefix("--")?.split(' ').next()?;
    let commands = std::iter::once(command).chain(command.get_subcommands());
    let mut arguments = commands.flat_map(Command::get_arguments);
    let variable = arguments
        .find(|argument| argument.get_long() == Some(flag))?
        .get_env()?;
    let value = env::var_os(variable)?;
    Some(format!(
        "The environment variable {} sets --{flag} to {:?}.",
        variable.display(),
        value.to_string_lossy()
    ))
}
