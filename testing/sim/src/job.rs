//! A serializable description of one run, which executes in its own process.
//!
//! Tokio seeds the branch order of `select!` from a counter that all runtimes in a process share, and only
//! unstable builds allow a different seed. A run is therefore deterministic only if it is the first in its
//! process.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use tracing_subscriber::fmt::format::Writer;

use crate::nemesis::{FaultPlan, plan};
use crate::{Knobs, Report, fault_model, host, world};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Job {
    pub knobs: Knobs,
    pub plan: FaultPlan,
    /// Logs node, client, disk and fault activity to standard error.
    pub trace: bool,
}

impl Job {
    /// Creates a job whose fault plan is generated from `knobs.seed`.
    pub fn new(knobs: Knobs) -> Self {
        let plan = if knobs.is_within_fault_model {
            fault_model::plan(&knobs)
        } else {
            plan(&knobs)
        };
        Self {
            knobs,
            plan,
            trace: false,
        }
    }

    /// Runs the job in a new process. The command must start `dynamo-sim`.
    pub fn run(&self, mut command: Command) -> anyhow::Result<Report> {
        // A killed node may leave its data directory behind.
        let temp_dir = tempfile::tempdir()?;
        let mut child = command
            .env("TMPDIR", temp_dir.path())
            .arg("--job")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("failed to start the simulator process")?;
        let mut input = child
            .stdin
            .take()
            .context("the simulator process has no standard input")?;
        input.write_all(&serde_json::to_vec(self)?)?;
        drop(input);
        let output = child.wait_with_output()?;
        ensure!(
            output.status.success(),
            "seed {}: {}",
            self.knobs.seed,
            output.status
        );
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// The child side of [`Job::run`]: reads a job from standard input, runs it, and writes the report to
    /// standard output.
    pub fn serve() -> anyhow::Result<()> {
        let job: Self = serde_json::from_reader(std::io::stdin().lock())?;
        if job.trace {
            enable_tracing();
        }
        dynamo_seeded::seed(job.knobs.seed);
        // A new thread draws fresh hash map keys from the seeded generator, and tokio derives its seeds from
        // those keys.
        let thread = std::thread::spawn(|| world::run(job.knobs, job.plan));
        let report = thread.join().ok().context("the simulator panicked")?;
        Ok(std::io::stdout().write_all(&serde_json::to_vec(&report)?)?)
    }
}

/// Logs node, client, disk and fault activity to standard error, with the simulated time and the computer.
pub fn enable_tracing() {
    let timer: fn(&mut Writer<'_>) -> std::fmt::Result =
        |line| write!(line, "{:>6} {:<6}", host::now_ms(), host::computer_name());
    tracing_subscriber::fmt()
        .with_env_filter("dynamo=debug")
        .with_timer(timer)
        .with_target(false)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .try_init()
        .ok();
}
