//! A simulated clock for tests that use real sockets.
//!
//! The client and the mock nodes share the test's thread. Tokio's paused clock alone does not suit them,
//! because it jumps to the next timeout while a response is still in a socket.

use std::{cell::Cell, thread, time::Duration};

use tokio::{
    runtime::{Handle, Id},
    sync::mpsc,
};

const TICK: Duration = Duration::from_millis(1);

thread_local! {
    /// The runtime whose clock is simulated.
    static SIMULATED: Cell<Option<Id>> = const { Cell::new(None) };
}

/// Makes tokio's clock stand still whenever the test's thread does not run, so that a busy machine causes no
/// timeout. The clock advances by at most one tick per pass of the scheduler, and never faster than real time.
/// Repeated calls have no effect.
pub(crate) fn simulate() {
    let runtime = Some(Handle::current().id());
    if SIMULATED.replace(runtime) == runtime {
        return;
    }
    tokio::time::pause();
    let (sender, mut ticks) = mpsc::channel(1);
    // A paused clock does not advance by itself while a blocking task runs.
    tokio::task::spawn_blocking(move || {
        while sender.blocking_send(()).is_ok() {
            thread::sleep(TICK);
        }
    });
    tokio::spawn(async move {
        while ticks.recv().await.is_some() {
            tokio::time::advance(TICK).await;
        }
    });
}
