//! A running command, on platforms without signals. Its descendants are not tracked.

use std::{io, process::ExitStatus};

use tokio::process::{Child, Command};

pub(super) struct Job(Child);

impl Job {
    pub(super) fn start(mut command: Command) -> io::Result<Self> {
        command.spawn().map(Self)
    }

    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.0.wait().await
    }

    pub(super) async fn wait_for_all(&mut self) {
        let _ = self.wait().await;
    }

    pub(super) fn terminate(&mut self) {
        self.kill();
    }

    pub(super) fn kill(&mut self) {
        // An error means that the process has exited.
        let _ = self.0.start_kill();
    }
}
