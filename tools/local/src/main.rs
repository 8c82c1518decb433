//! `dynamo-local`, the binary behind `make run`. Starts a ring or several regions, prints how to connect,
//! runs the prompt, and shuts the nodes down cleanly.

mod cli;

mod console;

mod output;

mod targets;

mod tour;

use std::{process::ExitCode, time::Instant};

use clap::Parser as _;
use dynamo_local::{Error, LocalRing, Settings, find_binary, regions};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{
    cli::{Cli, DataDir},
    console::{Console, ConsoleExit},
    output::print_line,
    targets::Action,
    tour::{Ctl, Pace, Tour},
};

#[tokio::main]
async fn main() -> ExitCode {
    match run(Cli::parse()).await {
        Ok(code) => code,
        Err(error) => {
            output::print_error(&error);
            ExitCode::FAILURE
        }
    }
}

/// An error that ends the run.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Ring(#[from] Error),
    #[error(transparent)]
    Data(#[from] cli::DataDirError),
    #[error("cannot listen for signals: {0}")]
    Signals(std::io::Error),
    #[error("cannot run {program}: {source}")]
    Command { program: String, source: std::io::Error },
}

async fn run(cli: Cli) -> Result<ExitCode, Failure> {
    // Install the signal handlers first, so that an interrupted startup leaves nothing behind.
    let mut signals = Signals::new().map_err(Failure::Signals)?;
    let data_dir = cli.data_dir()?;
    let settings = Settings {
        progress: output::progress,
        ..cli.settings(
            data_dir.dir(),
            find_binary("dynamo-node", cli.programs.as_deref())?,
        )
    };
    let start = Instant::now();
    output::progress(&format!("starting nodes in {}", data_dir.dir().display()));
    let (mut rings, are_linked) = tokio::select! {
        result = start_rings(&cli, settings) => result?,
        name = signals.next() => {
            output::progress(&format!("{name} while starting the local ring: nothing is left running"));
            return Ok(ExitCode::FAILURE);
        }
    };
    print_line(match rings.as_slice() {
        [ring] => output::banner(ring, start.elapsed()),
        rings => output::regions_banner(rings, are_linked, start.elapsed()),
    });
    let code = serve(&cli, &mut rings, Ctl::new(cli.programs.clone()), &mut signals).await;
    let is_clean = stop(rings, &data_dir, &mut signals).await;
    drop(data_dir);
    let code = code?;
    Ok(if is_clean { code } else { ExitCode::FAILURE })
}

/// Starts one ring, or one ring for each region. The flag is false if some regions are not linked.
async fn start_rings(cli: &Cli, settings: Settings) -> Result<(Vec<LocalRing>, bool), Error> {
    let requested_count = cli.regions.map(usize::from);
    let Some(count) = requested_count.or_else(|| regions::stored_count(&settings.dir)) else {
        return Ok((vec![LocalRing::start(settings).await?], true));
    };
    let mut rings = regions::start(settings, count).await?;
    match regions::wait_until_linked(&mut rings).await {
        Ok(()) => Ok((rings, true)),
        // Keep running, so that the user can investigate at the prompt or wait for a replaced region.
        Err(error @ Error::NotLinked { .. }) if cli.command.is_empty() && !cli.tour => {
            output::print_error(&error);
            Ok((rings, false))
        }
        Err(error) => Err(error),
    }
}

/// Runs the user's command, the tour or the prompt. Returns when the rings should stop.
async fn serve(
    cli: &Cli,
    rings: &mut [LocalRing],
    ctl: Ctl,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    if !cli.command.is_empty() {
        return run_command(cli, rings, &ctl, signals).await;
    }
    if cli.tour {
        let mut tour = Tour::new(&mut rings[0], ctl, Pace::Unattended);
        return tokio::select! {
            outcome = tour.run() => Ok(console::report(outcome)),
            name = signals.next() => {
                output::progress(name);
                Ok(ExitCode::FAILURE)
            }
        };
    }
    let mut console = Console::new();
    print_line(if console.interactive() {
        output::prompt_hint()
    } else {
        output::manual_tour()
    });
    tokio::select! {
        outcome = console.run(rings, ctl) => match outcome {
            ConsoleExit::Quit => {}
        },
        // The terminal has echoed ^C, so start a new line.
        name = signals.next() => print_line(format!("\n{name}")),
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the command given after `--`, with the ring's addresses in its environment. Returns its exit code.
async fn run_command(
    cli: &Cli,
    rings: &[LocalRing],
    ctl: &Ctl,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    let Some((name, arguments)) = cli.command.split_first() else {
        return Ok(ExitCode::SUCCESS);
    };
    let mut command = tokio::process::Command::new(name);
    command
        .args(arguments)
        .envs(ctl.environment_of_all(rings))
        .kill_on_drop(true);
    let failed = |source| Failure::Command {
        program: name.clone(),
        source,
    };
    let mut child = command.spawn().map_err(failed)?;
    tokio::select! {
        status = child.wait() => {
            let code = status.map_err(failed)?.code().unwrap_or(1);
            Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
        }
        name = signals.next() => {
            output::progress(name);
            Ok(ExitCode::FAILURE)
        }
    }
}

/// Stops all nodes. Returns false if the shutdown was not clean.
async fn stop(mut rings: Vec<LocalRing>, data_dir: &DataDir, signals: &mut Signals) -> bool {
    let start = Instant::now();
    let node_count: usize = rings.iter().map(|ring| ring.nodes().len()).sum();
    output::progress(&format!("stopping {node_count} nodes"));
    let result = tokio::select! {
        result = targets::apply(&mut rings, Action::Stop, "all") => result,
        name = signals.next() => {
            output::progress(&format!("{name} during shutdown: killing the nodes"));
            return false;
        }
    };
    if let Err(error) = &result {
        output::print_error(error);
    }
    let data_note = match data_dir {
        DataDir::Persistent(_) => format!("data and logs are kept in {}", output::root_dir(&rings).display()),
        DataDir::Temporary(_) => "the temporary data is removed".to_owned(),
    };
    output::progress(&format!(
        "stopped in {:.1} s; {data_note}",
        start.elapsed().as_secs_f32()
    ));
    result.is_ok()
}

/// The shutdown signals: SIGINT, SIGTERM and SIGHUP.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal and returns its description.
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "interrupted",
            _ = self.terminate.recv() => "received SIGTERM",
            _ = self.hang_up.recv() => "received SIGHUP",
        }
    }
}
