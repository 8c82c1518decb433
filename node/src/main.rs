//! `dynamo-node`: loads the configuration, initializes logging, runs the node, and sets the exit code.

use std::process::ExitCode;

use clap::Parser as _;
use dynamo_node::{Config, ExitReason, Flags, init_logging, init_traces, run};
use tokio::{
    runtime::{Builder, Runtime},
    signal::unix::{SignalKind, signal},
};

/// glibc's allocator takes its slow path for allocations above one kilobyte, which includes every record.
/// jemalloc takes minutes to compile, so only performance builds (profile `dist`) use it.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The exit code after a storage failure. A supervisor restarts the process, and RocksDB recovers the synced
/// data.
const EXIT_STORAGE: u8 = 75;

fn main() -> ExitCode {
    let flags = Flags::parse();
    let config = match Config::load(&flags) {
        Ok(config) => config,
        Err(error) => {
            eprintln!("dynamo-node: {error}");
            return ExitCode::FAILURE;
        }
    };
    if flags.print_config {
        return print_config(&config);
    }
    if let Err(error) = init_logging(&config.log) {
        eprintln!("dynamo-node: {error:#}");
        return ExitCode::FAILURE;
    }
    let runtime = match build_runtime(config.limits.thread_count()) {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "cannot start the runtime");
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
                reason,
                "shutting down after a storage failure; restart the node to reopen the store"
            );
            ExitCode::from(EXIT_STORAGE)
        }
        Err(error) => {
            tracing::error!(error = format!("{error:#}"), "cannot start");
            ExitCode::FAILURE
        }
    }
}

/// Builds the tokio runtime. With a single thread, the current-thread runtime avoids locking and cross-thread
/// wakeups.
fn build_runtime(threads: usize) -> std::io::Result<Runtime> {
    match threads {
        1 => Builder::new_current_thread().enable_all().build(),
        threads => Builder::new_multi_thread()
            .worker_threads(threads)
            .enable_all()
            .build(),
    }
}

fn print_config(config: &Config) -> ExitCode {
    match serde_yaml::to_string(config) {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("dynamo-node: cannot print the configuration: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns a future that completes on SIGTERM or SIGINT. The handlers are installed by this call, not by the
/// first poll, so that a signal during startup also stops the node cleanly.
fn termination_signal() -> std::io::Result<impl Future<Output = ()>> {
    let mut term = signal(SignalKind::terminate())?;
    let mut int = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = term.recv() => tracing::info!("SIGTERM: stopping"),
            _ = int.recv() => tracing::info!("SIGINT: stopping"),
        }
    })
}
