//! Counts the interactions of the servers' thread with the kernel.

use std::{fs, path::PathBuf};

use tokio::runtime::Handle;

/// The names of the figures that [`ServerThread::counters`] returns.
pub(crate) const KERNEL_FIGURES: [&str; 2] = ["write system calls", "waits for events"];

/// The thread and the runtime that run all servers.
pub(crate) struct ServerThread {
    pub(crate) runtime: Handle,
    io_statistics: PathBuf,
}

impl ServerThread {
    pub(crate) fn current() -> Self {
        Self {
            runtime: Handle::current(),
            io_statistics: fs::canonicalize("/proc/thread-self/io").unwrap(),
        }
    }

    /// Returns the cumulative number of writes to sockets, logs and the runtime's waker, and of the runtime's
    /// waits in `epoll_wait`.
    pub(crate) fn counters(&self) -> [u64; 2] {
        let statistics = fs::read_to_string(&self.io_statistics).unwrap();
        let writes = statistics.lines().find_map(|line| line.strip_prefix("syscw: "));
        [
            writes.unwrap().parse().unwrap(),
            self.runtime.metrics().worker_park_count(0),
        ]
    }
}
