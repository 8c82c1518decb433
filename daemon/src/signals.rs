//! Signal handling.

use std::io;

use tokio::signal::unix::{SignalKind, signal};

/// Returns a future that completes on SIGTERM or SIGINT. SIGHUP, which log rotation tools send, is ignored.
///
/// The handlers are installed by this call, not by the first poll, so that a signal during startup also stops
/// the process cleanly. Requires a running tokio runtime.
///
/// # Errors
/// If a handler cannot be installed.
pub fn termination_signal() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    Ok(async move {
        let name = loop {
            tokio::select! {
                _ = terminate.recv() => break "SIGTERM",
                _ = interrupt.recv() => break "SIGINT",
                Some(()) = hangup.recv() => {
                    tracing::info!("SIGHUP: ignored; restart the process to change its settings");
                }
            }
        };
        tracing::info!("{name}: stopping");
    })
}
