//! Arranges the help: commands by task, and global options apart from each command's own.

use std::fmt::Write as _;

use clap::Command;

/// The commands of each task. A test checks that every command occurs once.
const GROUPS: [(&str, &str); 8] = [
    (
        "Read and write",
        "get set put delete modify update touch keys watch lock",
    ),
    ("Manage buckets and backups", "bucket import export backup"),
    (
        "Monitor",
        "status top slow-requests members ring report bench-lite",
    ),
    ("Examine a key", "inspect locate preference-list"),
    (
        "Create and change a cluster",
        "bootstrap join change region finish-upgrade",
    ),
    ("Manage background work", "hints exchanges repair tasks"),
    (
        "Recover from failures",
        "accept-loss forget salvage quarantine new-cluster confirm-move",
    ),
    ("Other", "completion set-aside moved"),
];

/// Adds the grouped list of commands, which clap cannot generate, and the heading of the global options.
pub(crate) fn arrange(command: Command) -> Command {
    // Without empty lines, the list stays one block for programs that parse the help.
    let mut list = String::new();
    for (title, names) in GROUPS {
        let _ = writeln!(list, " {title}:");
        for subcommand in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
            let about = subcommand.get_about().map_or_default(ToString::to_string);
            let _ = writeln!(list, "  {:<17}{about}", subcommand.get_name());
        }
    }
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\nCommands:\n{list}\nOptions:\n{{options}}{{after-help}}"
    );
    command.help_template(template).mut_args(|argument| {
        if argument.is_global_set() {
            return argument.help_heading("Global options");
        }
        argument
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_command_is_in_one_group() {
        let command = Cli::command();
        let mut all: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }
}
