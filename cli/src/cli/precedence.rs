//! Precedence between command-line options and environment variables.

use std::env;

use clap::{ArgMatches, Command, parser::ValueSource};

use super::Global;
use crate::connect::AddressSource;

/// Treats empty environment variables as unset, because they usually come from a template with a missing
/// value.
pub(crate) fn ignore_empty_env(command: Command) -> Command {
    let command = command.mut_args(|argument| {
        let empty = argument
            .get_env()
            .is_some_and(|name| env::var_os(name).is_some_and(|value| value.is_empty()));
        if empty { argument.env(None) } else { argument }
    });
    command.mut_subcommands(ignore_empty_env)
}

/// Records the source of each address, and resolves conflicts between `--cluster` and explicit addresses.
///
/// They are mutually exclusive unless both are on the command line, in which case the addresses refer to the
/// cluster's members. Otherwise the command line overrides the environment, and within the environment the
/// cluster overrides the addresses.
pub(crate) fn apply_precedence(matches: &ArgMatches, global: &mut Global) {
    let on_command_line = |option| matches.value_source(option) == Some(ValueSource::CommandLine);
    global.is_bucket_on_command_line = on_command_line("bucket");
    global.accepts_any_member = matches.subcommand_name() == Some("bucket");
    let source = |option| match matches.value_source(option) {
        Some(ValueSource::CommandLine) => AddressSource::CommandLine,
        Some(ValueSource::EnvVariable) => AddressSource::Environment,
        _ => AddressSource::Default,
    };
    global.endpoint_selection.source = source("endpoint");
    global.admin_selection.source = source("admin");
    if !on_command_line("cluster") && (on_command_line("endpoint") || on_command_line("admin")) {
        global.cluster = None;
    }
    if global.cluster.is_none() {
        return;
    }
    if !on_command_line("endpoint") {
        global.endpoint.clear();
    }
    if !on_command_line("admin") {
        global.admin.clear();
    }
    if on_command_line("cluster") && !on_command_line("credentials") {
        global.credentials = None;
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, FromArgMatches as _};

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn only_bucket_commands_accept_any_member() {
        for (line, expected) in [
            ("dynamoctl bucket list", true),
            ("dynamoctl quarantine", false),
            ("dynamoctl status", false),
        ] {
            let matches = Cli::command().try_get_matches_from(line.split(' ')).unwrap();
            let mut global = Cli::from_arg_matches(&matches).unwrap().global;
            apply_precedence(&matches, &mut global);
            assert_eq!(global.accepts_any_member, expected, "{line}");
        }
    }
}
