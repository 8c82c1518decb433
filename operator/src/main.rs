//! `dynamo-operator`: runs the operator, or prints its CRD.

use std::{
    io::{self, Write as _},
    path::Path,
    process::ExitCode,
};

use clap::{Parser, Subcommand};
use dynamo_daemon::{log::FATAL, parse_arguments, termination_signal};
use dynamo_operator::{
    crd::definition::{definitions, yaml},
    run::{Settings, UNSET_IF_EMPTY, run},
    telemetry,
};

/// Kubernetes operator that manages Dynamo clusters described by DynamoCluster objects.
#[derive(Debug, Parser)]
#[command(name = "dynamo-operator", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs the operator until SIGTERM.
    Run(Box<Settings>),
    /// Prints the CustomResourceDefinitions.
    Crd {
        /// Writes the CRDs to crds/ and to the chart instead of printing them. Run it in the repository root.
        #[arg(long)]
        write: bool,
    },
}

/// Output directories of `crd --write`.
const CRD_DIRS: [&str; 2] = ["crds", "charts/dynamo-operator/files/crds"];

fn main() -> ExitCode {
    let result = match parse_arguments::<Cli>(&UNSET_IF_EMPTY).command {
        Command::Run(settings) => start(*settings),
        Command::Crd { write } => generate_crds(write).map(|()| ExitCode::SUCCESS),
    };
    result.unwrap_or_else(|error| {
        // The exit code reports the error even if it cannot be printed.
        let _ = writeln!(io::stderr(), "dynamo-operator: {error:#}");
        ExitCode::FAILURE
    })
}

/// Runs the operator. Returns its exit code, or an error that occurred before logging started.
fn start(settings: Settings) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let _flush_guard = telemetry::init_logging(settings.log_format, &settings.log_level)?;
    if let Err(error) = runtime.block_on(async { run(settings, termination_signal()?).await }) {
        tracing::error!(target: FATAL, error = format!("{error:#}"), "exiting");
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

fn generate_crds(write: bool) -> anyhow::Result<()> {
    for (file, definition) in definitions()? {
        let text = yaml(&definition)?;
        if !write {
            write!(io::stdout(), "---\n{text}")?;
            continue;
        }
        for dir in CRD_DIRS {
            let path = Path::new(dir).join(file);
            std::fs::create_dir_all(dir)?;
            std::fs::write(&path, &text)?;
            eprintln!("wrote {}", path.display());
        }
    }
    Ok(())
}
