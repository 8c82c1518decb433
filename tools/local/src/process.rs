//! Runs one `dynamo-node` as a child process.

use std::{
    ffi::OsStr,
    fs::{File, OpenOptions},
    io::{ErrorKind, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::process::{Child, Command};

use crate::{error::Error, ports::Addresses, settings::NetworkLocation};

/// A log larger than this is rotated to `node.log.1` at the next start.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// Time to wait for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time to wait for a process to stop after SIGSTOP. A thread stops only after its disk I/O has completed.
const PAUSE_TIMEOUT: Duration = Duration::from_mins(1);
/// Number of log lines included in errors.
const TAIL_LINES: usize = 15;
/// Number of bytes read from the end of a node's log to find its last lines for an error message.
const TAIL_BYTES: u64 = 16 << 10;

/// The parameters for starting a node.
#[derive(Debug)]
pub(crate) struct StartOptions<'a> {
    pub(crate) binary: &'a Path,
    pub(crate) dir: &'a Path,
    pub(crate) location: &'a NetworkLocation,
    pub(crate) addresses: Addresses,
    pub(crate) seeds: &'a [String],
    pub(crate) options: &'a [String],
    /// Number of nodes that share the machine's memory.
    pub(crate) nodes: usize,
}

/// A child process. Dropping it kills the process.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    /// The process id, which stays available after the process has exited.
    pub(crate) id: u32,
    pub(crate) paused: bool,
}

impl Process {
    pub(crate) fn start(member: &str, start: &StartOptions<'_>) -> Result<Self, Error> {
        let dir = start.dir;
        crate::directory::create_private_dir(dir).map_err(Error::file("create the directory", dir))?;
        let log = open_log(&log_path(dir))?;
        let copy = log.try_clone().map_err(Error::file("open", log_path(dir)))?;
        let Addresses {
            client,
            peer,
            admin,
            http,
        } = start.addresses;
        let mut argv = start
            .location
            .command_prefix
            .iter()
            .map(OsStr::new)
            .chain([start.binary.as_os_str()]);
        let mut command = Command::new(argv.next().unwrap_or_default());
        command.args(argv);
        // Do not inherit the caller's `DYNAMO_*` variables, which may be meant for another node.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("DYNAMO_") {
                command.env_remove(name);
            }
        }
        // The same data may be started with and without TLS.
        let _ = std::fs::remove_file(dir.join("data").join(dynamo_tls::nodes::TLS_MARKER));
        command
            .args(["--nodes-sharing-memory", &start.nodes.to_string()])
            .arg("--data-dir")
            .arg(dir.join("data"))
            .args([
                "--log-format",
                "text",
                "--advertise-host",
                &start.location.ip.to_string(),
            ])
            .args(["--client-listen", &client.to_string()])
            .args(["--peer-listen", &peer.to_string()])
            .args(["--admin-listen", &admin.to_string()])
            .args(["--http-listen", &http.to_string()])
            .args(start.seeds.iter().flat_map(|seed| ["--seed", seed]))
            .args(start.options)
            .stdin(Stdio::null())
            .stdout(copy)
            .stderr(log)
            // A separate process group keeps the terminal's Ctrl-C from reaching the node. The ring signals
            // its nodes itself.
            .process_group(0)
            .kill_on_drop(true);
        let child = command.spawn().map_err(Error::process("start", member))?;
        let id = child.id().unwrap_or_default();
        Ok(Self {
            child,
            id,
            paused: false,
        })
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Sends a signal. Does nothing if the process has already been reaped.
    pub(crate) fn signal(&mut self, signal: Signal) -> std::io::Result<()> {
        // The pid of a reaped process may have been reused; `Child::id` returns `None` once the process is
        // reaped.
        match self.child.id() {
            Some(id) => Ok(kill_process(to_pid(id)?, signal)?),
            None => Ok(()),
        }
    }

    /// Calls [`wait_until_paused`], unless the process has already been reaped.
    pub(crate) fn wait_until_paused(&self) -> std::io::Result<()> {
        self.child.id().map_or(Ok(()), wait_until_paused)
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub(crate) async fn kill(&mut self) -> std::io::Result<()> {
        self.child.kill().await
    }

    /// Sends SIGKILL and blocks for up to `KILL_TIMEOUT` until the process exits. Needs no async runtime.
    pub(crate) fn kill_blocking(&mut self) {
        let _ = self.child.start_kill();
        let deadline = Instant::now() + KILL_TIMEOUT;
        while self.exit_status().is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Waits for the process to exit. Returns `None` if it is still running after `timeout`.
    pub(crate) async fn wait(&mut self, timeout: Duration) -> std::io::Result<Option<ExitStatus>> {
        tokio::time::timeout(timeout, self.child.wait())
            .await
            .ok()
            .transpose()
    }
}

/// Blocks until all threads of a child process that was sent SIGSTOP have stopped, or the process has exited.
/// Signals are delivered asynchronously, so the process can still serve requests after `kill` has returned.
///
/// # Errors
/// If `pid` is not a child of this process, or does not stop within a minute.
pub fn wait_until_paused(pid: u32) -> std::io::Result<()> {
    // NOWAIT leaves the status in place, for a repeated call and for the owner of the child.
    let options =
        WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
    let deadline = Instant::now() + PAUSE_TIMEOUT;
    while waitid(WaitId::Pid(to_pid(pid)?), options)?.is_none() {
        if Instant::now() >= deadline {
            let message = format!("still running {} s after SIGSTOP", PAUSE_TIMEOUT.as_secs());
            return Err(std::io::Error::new(ErrorKind::TimedOut, message));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

fn to_pid(id: u32) -> std::io::Result<Pid> {
    let pid = i32::try_from(id).ok().and_then(Pid::from_raw);
    pid.ok_or_else(|| ErrorKind::InvalidInput.into())
}

/// Returns the path of the log file in a node's directory.
pub(crate) fn log_path(dir: &Path) -> PathBuf {
    dir.join("node.log")
}

/// Returns the last lines of a log, indented for an error message.
pub(crate) fn log_tail(path: &Path) -> String {
    let text = read_tail(path).unwrap_or_else(|error| format!("(cannot be read: {error})"));
    let lines: Vec<&str> = text.lines().collect();
    let from = lines.len().saturating_sub(TAIL_LINES);
    lines[from..]
        .iter()
        .map(|line| format!("  {line}"))
        .collect::<Vec<_>>()
        .join("\n")
}

fn read_tail(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let bytes = file.metadata()?.len();
    file.seek(SeekFrom::Start(bytes.saturating_sub(TAIL_BYTES)))?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail)?;
    Ok(String::from_utf8_lossy(&tail).into_owned())
}

fn open_log(path: &Path) -> Result<File, Error> {
    if std::fs::metadata(path).is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
        std::fs::rename(path, path.with_extension("log.1")).map_err(Error::file("rotate", path))?;
    }
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .map_err(Error::file("open", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_tail_returns_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = log_path(dir.path());
        assert!(log_tail(&path).contains("cannot be read"));
        let lines: Vec<String> = (0..1000).map(|n| format!("line {n}")).collect();
        std::fs::write(&path, lines.join("\n")).unwrap();
        let tail = log_tail(&path);
        assert_eq!(tail.lines().count(), TAIL_LINES);
        assert!(
            tail.starts_with("  line 985\n") && tail.ends_with("  line 999"),
            "{tail}"
        );
    }
}
