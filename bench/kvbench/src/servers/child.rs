//! Server processes. No server outlives `kvbench`, even if `kvbench` is killed with SIGKILL.
//!
//! Each server has a watchdog shell that reads from a pipe whose write end only `kvbench` holds. The kernel
//! closes the pipe when `kvbench` exits for any reason, and the watchdog then kills the server. (A
//! parent-death signal would need unsafe code between fork and exec.)

use std::{
    fs::{self, File},
    io::Write as _,
    net::{IpAddr, Ipv4Addr, TcpListener},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child as Process, ChildStdin, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::BoxFuture;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::time::sleep;

use crate::system::{Servers, Target};

/// Polling interval. Each poll may be a request, and startup time is not measured here.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Grace period after SIGTERM. The server is then killed, since its files are no longer needed.
const STOP_GRACE: Duration = Duration::from_secs(20);
/// Number of log lines shown when a server fails.
const LOG_LINES: usize = 15;

/// The watchdog script. It uses SIGKILL, since benchmark data need not survive.
const WATCHDOG: &str = r#"
trap '' INT TERM HUP
read -r pid || exit 0
read -r gone && exit 0
kill -KILL "$pid" 2>/dev/null
"#;

/// A server process, which is killed on drop.
pub(crate) struct Child {
    name: String,
    /// Kept for restarting the server.
    command: Command,
    process: Process,
    log: PathBuf,
    watchdog: Watchdog,
}

/// A shell process that kills a server when `kvbench` exits.
struct Watchdog {
    shell: Process,
    /// `None` once the pipe has been closed to end the watchdog.
    pipe: Option<ChildStdin>,
}

impl Child {
    /// Starts a process and redirects its output to the file `log`.
    pub(crate) fn spawn(name: &str, mut command: Command, log: &Path) -> Result<Self> {
        let file = File::create(log).with_context(|| format!("create the log {}", log.display()))?;
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone().context("share a log")?)
            .stderr(file)
            .process_group(0);
        let (process, watchdog) = spawn(name, &mut command)?;
        Ok(Self {
            name: name.to_owned(),
            command,
            process,
            log: log.to_owned(),
            watchdog,
        })
    }

    /// Kills the server and waits for it to exit.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.process
            .kill()
            .and_then(|()| self.process.wait())
            .with_context(|| format!("kill {}", self.name))?;
        self.watchdog.disarm();
        Ok(())
    }

    /// Restarts the server after [`Child::kill`] with the same command, appending to the same log.
    pub(crate) fn restart(&mut self) -> Result<()> {
        (self.process, self.watchdog) = spawn(&self.name, &mut self.command)?;
        Ok(())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Waits until `ready` returns true. Fails if the server exits or `timeout` elapses.
    pub(crate) async fn wait_until<F>(&mut self, timeout: Duration, ready: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = bool>,
    {
        let start_time = Instant::now();
        while !ready().await {
            if let Some(status) = self
                .process
                .try_wait()
                .context("check whether a server has exited")?
            {
                bail!("{} ended with {status}{}", self.name, self.log_tail());
            }
            ensure!(
                start_time.elapsed() < timeout,
                "{} was not ready after {} s{}",
                self.name,
                timeout.as_secs(),
                self.log_tail()
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Sends SIGTERM, and kills the server if it does not exit in time.
    async fn stop(mut self) -> Result<()> {
        // Fails only if the process has already exited.
        let _ = kill(Pid::from_raw(self.pid().cast_signed()), Signal::SIGTERM);
        let start_time = Instant::now();
        while start_time.elapsed() < STOP_GRACE
            && self.process.try_wait().context("wait for a server")?.is_none()
        {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n  ");
        format!("; the end of its log {}:\n  {last}", self.log.display())
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // Both calls fail only for a process that has already been reaped.
        let _ = self.process.kill();
        let _ = self.process.wait();
        self.watchdog.disarm();
    }
}

/// Starts a server and its watchdog.
fn spawn(name: &str, command: &mut Command) -> Result<(Process, Watchdog)> {
    let mut watchdog = Watchdog::start()?;
    let process = command
        .spawn()
        .with_context(|| format!("start {name}: {}", command.get_program().display()))?;
    watchdog.send_line(&process.id().to_string())?;
    Ok((process, watchdog))
}

impl Watchdog {
    fn start() -> Result<Self> {
        let mut shell = Command::new("/bin/sh")
            .args(["-c", WATCHDOG, "kvbench-watchdog"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // Use a separate process group, like the server, so that Ctrl-C in the terminal does not reach
            // it.
            .process_group(0)
            .spawn()
            .context("start /bin/sh, the watchdog that kills a server when kvbench exits")?;
        let pipe = shell.stdin.take();
        Ok(Self { shell, pipe })
    }

    fn send_line(&mut self, line: &str) -> Result<()> {
        match &mut self.pipe {
            Some(pipe) => writeln!(pipe, "{line}").context("write to the watchdog of a server"),
            None => Ok(()),
        }
    }

    /// Disarms the watchdog after its server has exited, because the PID may be reused by another process.
    fn disarm(&mut self) {
        let _ = self.send_line("gone");
        self.pipe = None;
        let _ = self.shell.wait();
    }
}

/// Closes the pipe, which makes the watchdog kill its server unless it was disarmed.
impl Drop for Watchdog {
    fn drop(&mut self) {
        self.pipe = None;
        let _ = self.shell.wait();
    }
}

/// Creates a client for all servers.
pub(crate) type Connect = Box<dyn Fn() -> BoxFuture<'static, Result<Arc<dyn Target>>> + Send>;

/// Creates a client that connects only to the server with the given index.
pub(crate) type ConnectTo = Box<dyn Fn(usize) -> BoxFuture<'static, Result<Arc<dyn Target>>> + Send>;

/// Servers that run as child processes of `kvbench`.
pub(crate) struct Running {
    pub(crate) children: Vec<Child>,
    pub(crate) connect: Connect,
    pub(crate) connect_to: ConnectTo,
    pub(crate) guarantee: String,
}

impl Servers for Running {
    fn pids(&self) -> Vec<u32> {
        self.children.iter().map(Child::pid).collect()
    }

    fn connect(&self) -> BoxFuture<'_, Result<Arc<dyn Target>>> {
        (self.connect)()
    }

    fn connect_to(&self, index: usize) -> BoxFuture<'_, Result<Arc<dyn Target>>> {
        (self.connect_to)(index)
    }

    fn kill(&mut self, index: usize) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.child(index)?.kill() })
    }

    fn restart(&mut self, index: usize) -> Result<()> {
        self.child(index)?.restart()
    }

    fn guarantee(&self) -> &str {
        &self.guarantee
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            futures::future::try_join_all(self.children.into_iter().map(Child::stop)).await?;
            Ok(())
        })
    }
}

impl Running {
    fn child(&mut self, index: usize) -> Result<&mut Child> {
        let child = self.children.get_mut(index);
        child.with_context(|| format!("there is no server {}", index + 1))
    }
}

/// Returns the loopback address of server `i`, counted from 0. Each server has its own address, because
/// Cassandra requires the same port on every node.
pub(crate) fn host(i: u16) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(Ipv4Addr::LOCALHOST) + u32::from(i))
}

/// Finds ports that are free on the addresses of all servers. Another process may take a port first, in which
/// case the server reports an error.
pub(crate) fn free_ports<const PORTS: usize>(nodes: u16) -> Result<[u16; PORTS]> {
    let mut ports = [0; PORTS];
    // Keep the listeners open until all ports are found, so that the ports are distinct.
    let mut reserved = Vec::new();
    for port in &mut ports {
        let (free, listeners) = (0..100).find_map(|_| bind_same_port(nodes).ok()).context(
            "find a port that is free on 127.0.0.1 and the addresses after it; on macOS these must be added first",
        )?;
        *port = free;
        reserved.extend(listeners);
    }
    Ok(ports)
}

fn bind_same_port(nodes: u16) -> std::io::Result<(u16, Vec<TcpListener>)> {
    let first = TcpListener::bind((IpAddr::V4(host(0)), 0))?;
    let port = first.local_addr()?.port();
    let others = (1..nodes).map(|i| TcpListener::bind((IpAddr::V4(host(i)), port)));
    let mut listeners = others.collect::<std::io::Result<Vec<_>>>()?;
    listeners.push(first);
    Ok((port, listeners))
}

/// Installs the store `peer` if necessary, and returns its directory.
pub(crate) async fn install(peer: &str) -> Result<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../peers/install");
    let output = tokio::process::Command::new(&script)
        .arg(peer)
        .stderr(Stdio::inherit())
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .with_context(|| {
            format!(
                "run {}; kvbench runs this script from the checkout in which it was built",
                script.display()
            )
        })?;
    ensure!(
        output.status.success(),
        "could not install {peer}, see the messages above; to try again: {} {peer}",
        script.display()
    );
    let dir = String::from_utf8(output.stdout).context("read the directory printed by the install script")?;
    Ok(PathBuf::from(dir.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper(dir: &Path) -> Child {
        let mut command = Command::new("sleep");
        command.arg("600");
        Child::spawn("sleep", command, &dir.join("log")).unwrap()
    }

    /// Returns true if the process no longer exists or is a zombie.
    fn has_exited(pid: u32) -> bool {
        match fs::read_to_string(format!("/proc/{pid}/stat")) {
            Ok(stat) => stat
                .rsplit_once(')')
                .is_some_and(|(_, rest)| rest.starts_with(" Z")),
            Err(_) => true,
        }
    }

    #[test]
    fn drop_terminates_the_server_and_its_watchdog() {
        let dir = tempfile::tempdir().unwrap();
        let child = sleeper(dir.path());
        let pids = [child.pid(), child.watchdog.shell.id()];
        assert!(!pids.into_iter().any(has_exited));
        drop(child);
        assert!(pids.into_iter().all(has_exited));
    }

    #[test]
    fn watchdog_kills_the_server_when_the_parent_pipe_closes() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = sleeper(dir.path());
        // Close the pipe, as the kernel does when `kvbench` is killed.
        child.watchdog.pipe = None;
        assert!(!child.process.wait().unwrap().success());
    }

    #[test]
    fn killed_server_restarts_and_appends_to_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo began; exec sleep 600"]);
        let log = dir.path().join("log");
        let mut child = Child::spawn("shell", command, &log).unwrap();
        let wait_for_starts = |times: usize| {
            let since = Instant::now();
            while fs::read_to_string(&log).unwrap().lines().count() < times {
                assert!(
                    since.elapsed() < Duration::from_mins(1),
                    "the server did not start"
                );
                std::thread::yield_now();
            }
        };
        wait_for_starts(1);
        let first = [child.pid(), child.watchdog.shell.id()];
        child.kill().unwrap();
        assert!(first.into_iter().all(has_exited));
        child.restart().unwrap();
        wait_for_starts(2);
        let second = child.pid();
        assert!(!has_exited(second));
        drop(child);
        assert!(has_exited(second));
    }

    #[tokio::test]
    async fn early_server_exit_is_reported_with_status_and_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo no such port; exit 3"]);
        let mut child = Child::spawn("shell", command, &dir.path().join("log")).unwrap();
        let error = child
            .wait_until(Duration::from_mins(1), || async { false })
            .await
            .unwrap_err();
        let error = error.to_string();
        assert!(
            error.contains("status: 3") && error.contains("no such port"),
            "{error}"
        );
    }

    #[test]
    fn ports_are_free_on_every_address_and_differ() {
        let [a, b] = free_ports::<2>(3).unwrap();
        assert_ne!(a, b);
        let all = (0..3).flat_map(|i| [a, b].map(|port| (host(i), port)));
        let listeners: std::io::Result<Vec<_>> = all.map(TcpListener::bind).collect();
        assert!(listeners.is_ok(), "{listeners:?}");
    }
}
