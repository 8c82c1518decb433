//! `dynamo-node`: loads the configuration, initializes logging, runs the node, and sets the exit code.

use std::{
    io::{self, Write as _},
    process::{self, ExitCode},
    thread,
    time::Duration,
};

use dynamo_daemon::{log::FATAL, parse_arguments, termination_signal};
use dynamo_node::{Config, ExitReason, Flags, TaskFailure, init_logging, init_traces, run};
use tokio::runtime::{Builder, Runtime};

/// glibc's allocator takes its slow path for allocations above one kilobyte, which includes every record.
/// jemalloc takes minutes to compile, so development builds do not use it.
#[cfg(all(target_os = "linux", any(feature = "jemalloc", not(dynamo_checkout))))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The exit code after a failure of the storage or of an essential task, and after a restart that the node
/// requested. A supervisor restarts the process, and RocksDB recovers the synced data.
const EXIT_RESTART: u8 = 75;

fn main() -> ExitCode {
    let flags: Flags = parse_arguments(&["DYNAMO_LOG_LEVEL"]);
    load_and_run(&flags).unwrap_or_else(|error| {
        // The exit code reports the error even if it cannot be printed.
        let _ = writeln!(io::stderr(), "dynamo-node: {error}");
        ExitCode::FAILURE
    })
}

/// Returns the process's exit code, or an error that occurred before logging started.
fn load_and_run(flags: &Flags) -> anyhow::Result<ExitCode> {
    let config = Config::load(flags)?;
    if flags.print_config {
        io::stdout().write_all(serde_yaml::to_string(&config)?.as_bytes())?;
        return Ok(ExitCode::SUCCESS);
    }
    let _flush_guard = init_logging(&config.log)?;
    Ok(serve(config))
}

fn serve(config: Config) -> ExitCode {
    let runtime = match build_runtime(config.limits.thread_count()) {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(target: FATAL, %error, "cannot start the runtime");
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(async {
        let stop = termination_signal()?;
        let traces = init_traces(&config);
        let result = run(config, stop).await;
        traces.end().await;
        result
    });
    match result {
        Ok(ExitReason::Stopped) => ExitCode::SUCCESS,
        Ok(ExitReason::StorageFailed(reason)) => {
            tracing::error!(
                target: FATAL,
                reason,
                "shutting down after a storage failure; restart the node to reopen the store"
            );
            exit_if_stuck();
            ExitCode::from(EXIT_RESTART)
        }
        Ok(ExitReason::RestartRequested(reason)) => {
            tracing::warn!(reason, "exiting so that the process supervisor restarts the node");
            ExitCode::from(EXIT_RESTART)
        }
        Err(error) if error.is::<TaskFailure>() => {
            tracing::error!(target: FATAL, %error, "shutting down; restart the node");
            ExitCode::from(EXIT_RESTART)
        }
        Err(error) => {
            tracing::error!(target: FATAL, error = format!("{error:#}"), "cannot start");
            ExitCode::FAILURE
        }
    }
}

/// Ends the process after a few seconds. Dropping the runtime and the stores waits for their threads, which never
/// return from a hung disk.
fn exit_if_stuck() {
    thread::spawn(|| {
        thread::sleep(Duration::from_secs(5));
        process::exit(EXIT_RESTART.into());
    });
}

/// Builds the tokio runtime. With a single thread, the current-thread runtime avoids locking and cross-thread
/// wakeups.
fn build_runtime(threads: usize) -> io::Result<Runtime> {
    match threads {
        1 => Builder::new_current_thread().enable_all().build(),
        threads => Builder::new_multi_thread()
            .worker_threads(threads)
            .enable_all()
            .build(),
    }
}
