//! The interactive prompt of a running ring: kills, stops, pauses and restarts nodes and zones, shows their
//! status, and runs the tour.
//!
//! Commands are read from standard input, which may be a terminal or a pipe.

use std::{
    io::{BufRead as _, IsTerminal as _, Write as _},
    process::ExitCode,
    time::Duration,
};

use dynamo_local::{Error, LocalRing, ProcessState, regions};
use dynamo_proto::{
    admin::{RegionsStatus, status_response::State},
    regions::{known_lag_ms, state_name as link_state_name},
};
use tokio::sync::mpsc;

use crate::{
    output::{self, print_line},
    targets::{self, Action},
    tour::{Ctl, Pace, Tour, TourEnd},
};

/// Interval between checks for nodes that exited unexpectedly.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of buffered input lines.
const LINES_MAX: usize = 64;

/// A line reader for standard input.
pub(crate) struct Console {
    lines: mpsc::Receiver<String>,
    interactive: bool,
}

/// The reason the console ended.
pub(crate) enum ConsoleExit {
    /// The user entered `quit`, or the terminal reached end of input.
    Quit,
}

/// A parsed input line.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Command {
    Apply(Action, String),
    Status,
    Tour,
    Help,
    Quit,
    Empty,
}

const HELP: &str = "\
\x20 status           show each node's process, state and data size
  tour             guided tour: puts, concurrent puts, siblings, a zone outage and recovery
  kill TARGET      simulate a crash (SIGKILL); TARGET is node-1, zone-a or all
  start TARGET     start nodes that are down, and wait until they serve requests
  stop TARGET      shut down cleanly (SIGTERM)
  pause TARGET     freeze (SIGSTOP): connections stay open but get no response
  resume TARGET    continue after a pause (SIGCONT)
  quit             stop all nodes and exit (like Ctrl-C); the data is kept";

const REGIONS_HELP: &str = "\
With regions, TARGET is a region (eu), a node or zone in a region (eu/node-1, eu/zone-a), or all.
`status` also shows the links between the regions, and `tour` runs in eu.";

impl Console {
    /// Starts reading standard input in the background.
    pub(crate) fn new() -> Self {
        let (sender, lines) = mpsc::channel(LINES_MAX);
        // Use a dedicated thread, because a blocking read cannot be cancelled. The thread ends with the
        // process.
        std::thread::spawn(move || {
            for line in std::io::stdin().lock().lines() {
                let Ok(line) = line else { return };
                if sender.blocking_send(line).is_err() {
                    return;
                }
            }
        });
        let interactive = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        Self { lines, interactive }
    }

    /// Returns true if standard input and standard output are both terminals.
    pub(crate) fn interactive(&self) -> bool {
        self.interactive
    }

    /// Executes commands until the user quits. End of input on a pipe does not quit: the ring then runs until
    /// the process receives a signal.
    pub(crate) async fn run(&mut self, rings: &mut [LocalRing], ctl: Ctl) -> ConsoleExit {
        let mut exit_checks = tokio::time::interval(EXIT_CHECK_INTERVAL);
        let mut is_input_open = true;
        self.prompt();
        loop {
            tokio::select! {
                _ = exit_checks.tick() => self.report_exited_nodes(rings),
                line = self.lines.recv(), if is_input_open => match line {
                    Some(line) => {
                        if self.execute(&line, rings, &ctl).await {
                            return ConsoleExit::Quit;
                        }
                        self.prompt();
                    }
                    None if self.interactive => return ConsoleExit::Quit,
                    None => is_input_open = false,
                },
            }
        }
    }

    /// Executes one input line. Returns true if the command was `quit`.
    async fn execute(&mut self, line: &str, rings: &mut [LocalRing], ctl: &Ctl) -> bool {
        let result = match parse(line) {
            Err(problem) => {
                print_line(problem);
                Ok(())
            }
            Ok(Command::Quit) => return true,
            Ok(Command::Empty) => Ok(()),
            Ok(Command::Help) => {
                print_line(HELP);
                if rings.len() > 1 {
                    print_line(REGIONS_HELP);
                }
                Ok(())
            }
            Ok(Command::Status) => {
                print_line(status(rings).await);
                Ok(())
            }
            Ok(Command::Tour) => {
                let pace = if self.interactive {
                    Pace::Enter(&mut self.lines)
                } else {
                    Pace::Unattended
                };
                let _ = report(Tour::new(&mut rings[0], ctl.clone(), pace).run().await);
                Ok(())
            }
            Ok(Command::Apply(action, target)) => targets::apply(rings, action, &target)
                .await
                .map(|()| print_line(action.confirmation(&target, self.interactive))),
        };
        if let Err(error) = result {
            output::print_error(&error);
        }
        false
    }

    fn report_exited_nodes(&self, rings: &mut [LocalRing]) {
        for ring in rings {
            let exited = ring.exited();
            for error in &exited {
                output::print_error(error);
                if let Error::Exited { member, .. } = error {
                    let target = targets::qualify(ring, member);
                    print_line(format!("type `start {target}` to restart the node"));
                }
            }
            if !exited.is_empty() {
                self.prompt();
            }
        }
    }

    fn prompt(&self) {
        if self.interactive {
            let mut out = std::io::stdout().lock();
            let _ = write!(out, "ring> ").and_then(|()| out.flush());
        }
    }
}

/// Prints the outcome of a tour and returns the matching exit code.
pub(crate) fn report(end: Result<(), TourEnd>) -> ExitCode {
    match end {
        Ok(()) => {
            print_line("\nThat was the tour.");
            ExitCode::SUCCESS
        }
        Err(TourEnd::Quit) => ExitCode::SUCCESS,
        Err(failed) => {
            output::print_error(&failed);
            ExitCode::FAILURE
        }
    }
}

fn parse(line: &str) -> Result<Command, String> {
    let tokens: Vec<&str> = line.split_whitespace().collect();
    let command = match tokens.as_slice() {
        [] => Some(Command::Empty),
        ["status"] => Some(Command::Status),
        ["tour"] => Some(Command::Tour),
        ["help" | "?"] => Some(Command::Help),
        ["quit" | "exit"] => Some(Command::Quit),
        [verb, target] => {
            let target = (*target).to_owned();
            match *verb {
                "kill" => Some(Command::Apply(Action::Kill, target)),
                "stop" => Some(Command::Apply(Action::Stop, target)),
                "start" => Some(Command::Apply(Action::Start, target)),
                "pause" => Some(Command::Apply(Action::Pause, target)),
                "resume" => Some(Command::Apply(Action::Resume, target)),
                _ => None,
            }
        }
        _ => None,
    };
    command.ok_or_else(|| {
        format!(
            "'{}' is not a command here. Available commands:\n{HELP}",
            tokens.join(" ")
        )
    })
}

/// Returns a table of all nodes, followed by a table of the links if there are regions.
async fn status(rings: &[LocalRing]) -> String {
    let nodes = node_table(rings).await;
    let mut statuses = Vec::new();
    for ring in rings.iter().filter(|ring| ring.region().is_some()) {
        statuses.extend(regions::status(ring).await);
    }
    if statuses.is_empty() {
        return nodes;
    }
    format!("{nodes}\n\n{}", link_table(&statuses))
}

fn link_table(statuses: &[RegionsStatus]) -> String {
    let mut rows = vec![["FROM", "TO", "LINK", "LAG", "NOTE"].map(str::to_owned)];
    for status in statuses {
        rows.extend(status.links.iter().map(|link| {
            let state = link_state_name(link.state());
            let lag = known_lag_ms(link).map_or_else(|| "unknown".to_owned(), |ms| format!("{ms} ms"));
            [status.region.as_str(), &link.region, state, &lag, &link.message].map(str::to_owned)
        }));
    }
    output::columns(&rows)
}

async fn node_table(rings: &[LocalRing]) -> String {
    let header = [
        "MEMBER",
        "ZONE",
        "PROCESS",
        "STATE",
        "KEYS",
        "BYTES",
        "CANNOT REACH",
    ]
    .map(str::to_owned);
    let mut rows = vec![header];
    let nodes = rings
        .iter()
        .flat_map(|ring| ring.nodes().iter().map(move |node| (ring, node)));
    for (ring, node) in nodes {
        let process = match node.process_state() {
            ProcessState::Running { pid } => pid.to_string(),
            ProcessState::Paused { pid } => format!("{pid} paused"),
            ProcessState::Stopped => "down".to_owned(),
        };
        let member = targets::qualify(ring, node.member());
        let mut row = [member.as_str(), node.zone(), &process, "-", "-", "-", "-"].map(str::to_owned);
        if matches!(node.process_state(), ProcessState::Running { .. }) {
            match ring.status(node.member()).await {
                Ok(status) => {
                    state_name(status.state()).clone_into(&mut row[3]);
                    row[4] = status.keys_estimate.to_string();
                    row[5] = status.data_bytes.to_string();
                    if !status.peers_down.is_empty() {
                        row[6] = status.peers_down.join(" ");
                    }
                }
                Err(failure) => row[3] = failure,
            }
        }
        rows.push(row);
    }
    output::columns(&rows)
}

fn state_name(state: State) -> &'static str {
    match state {
        State::Unspecified => "unknown",
        State::Unassigned => "unassigned",
        State::Joining => "joining",
        State::Valid => "valid",
        State::Draining => "draining",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_commands_are_parsed() {
        let cases = [
            ("", Command::Empty),
            (
                "  kill   zone-a ",
                Command::Apply(Action::Kill, "zone-a".to_owned()),
            ),
            ("start node-2", Command::Apply(Action::Start, "node-2".to_owned())),
            ("stop all", Command::Apply(Action::Stop, "all".to_owned())),
            ("pause node-1", Command::Apply(Action::Pause, "node-1".to_owned())),
            (
                "resume node-1",
                Command::Apply(Action::Resume, "node-1".to_owned()),
            ),
            ("status", Command::Status),
            ("tour", Command::Tour),
            ("?", Command::Help),
            ("exit", Command::Quit),
        ];
        for (line, expected) in cases {
            assert_eq!(parse(line), Ok(expected), "{line:?}");
        }
        for line in ["kill", "kill a b", "dance", "status now"] {
            let problem = parse(line).unwrap_err();
            assert!(
                problem.contains("is not a command") && problem.contains("zone-a"),
                "{problem}"
            );
        }
    }
}
