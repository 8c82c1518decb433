//! A running command, and the processes that it has started.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, IsTerminal as _},
    process::ExitStatus,
    time::Duration,
};

use rustix::process::{
    Pid, Signal, WaitOptions, getpgid, kill_process, kill_process_group, test_kill_process_group, waitpid,
};
use tokio::{
    process::{Child, Command},
    signal::unix::{self, SignalKind},
};

/// The interval between checks for processes that are not children of this one.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The ID of each process's parent.
type Parents = BTreeMap<u32, u32>;

/// A command and its descendants. On Linux, this process adopts those whose parent has exited.
pub(super) struct Job {
    child: Child,
    /// The command's own process group. There is none at a terminal, because only the foreground group can
    /// read from it and receives its Ctrl-Z.
    group: Option<Pid>,
    /// The command and its descendants, as of the last scan.
    processes: BTreeSet<u32>,
    /// The children that this process had before the command, such as a shell's process substitution.
    unrelated: BTreeSet<u32>,
    child_exits: unix::Signal,
    /// SIGQUIT, whose default action would leave the command running without the lock.
    quits: unix::Signal,
}

impl Job {
    pub(super) fn start(mut command: Command) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let (child_exits, unrelated) = (unix::signal(SignalKind::child())?, children(&parents()));
        let quits = unix::signal(SignalKind::quit())?;
        // `/dev/tty` is the controlling terminal, which a pipeline has too.
        let has_group = !io::stdin().is_terminal() && File::open("/dev/tty").is_err();
        if has_group {
            command.process_group(0);
        }
        let child = command.spawn()?;
        Ok(Self {
            group: child.id().filter(|_| has_group).and_then(to_pid),
            child,
            processes: BTreeSet::new(),
            unrelated,
            child_exits,
            quits,
        })
    }

    /// Waits for the command to exit. Until then, reaps adopted processes and handles SIGQUIT. Cancel-safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                biased;
                status = self.child.wait() => return status,
                Some(()) = self.child_exits.recv(), if cfg!(target_os = "linux") => self.scan(),
                Some(()) = self.quits.recv() => self.terminate(),
            }
        }
    }

    /// Returns once the command and all of its descendants have exited.
    pub(super) async fn wait_for_all(&mut self) {
        let _ = self.wait().await;
        loop {
            self.scan();
            let has_group = self
                .group
                .is_some_and(|group| test_kill_process_group(group).is_ok());
            if self.processes.is_empty() && !has_group {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends SIGTERM once to the command and each of its descendants.
    pub(super) fn terminate(&mut self) {
        self.scan();
        self.send(Signal::TERM);
    }

    /// Sends SIGKILL to the command and its descendants, including those that are started concurrently.
    pub(super) fn kill(&mut self) {
        self.scan();
        loop {
            let killed = self.processes.clone();
            self.send(Signal::KILL);
            self.scan();
            if self.processes.is_subset(&killed) {
                return;
            }
        }
    }

    fn send(&self, signal: Signal) {
        // An error means that the processes have exited, or belong to another user.
        if let Some(group) = self.group {
            let _ = kill_process_group(group, signal);
        }
        for process in self.processes.iter().copied().filter_map(to_pid) {
            if self.group.is_none() || getpgid(Some(process)).ok() != self.group {
                let _ = kill_process(process, signal);
            }
        }
    }

    /// Updates `processes`, and reaps the adopted processes that have exited.
    fn scan(&mut self) {
        let (parents, command) = (parents(), self.child.id());
        // Linux needs no earlier scan to find orphans, and the IDs of an old scan may have been reused.
        self.processes
            .retain(|id| cfg!(not(target_os = "linux")) && parents.contains_key(id));
        self.processes.extend(command);
        let adopted = &children(&parents) - &self.unrelated;
        self.processes.extend(&adopted);
        add_descendants(&mut self.processes, &parents);
        for id in adopted.into_iter().filter(|id| Some(*id) != command) {
            let status = to_pid(id).map(|process| waitpid(Some(process), WaitOptions::NOHANG));
            if !matches!(status, Some(Ok(None))) {
                self.processes.remove(&id);
            }
        }
    }
}

fn to_pid(id: u32) -> Option<Pid> {
    Pid::from_raw(id.cast_signed())
}

/// Reads the process table. Minimal container images have no `ps`.
#[cfg(target_os = "linux")]
fn parents() -> Parents {
    let parse = |entry: std::fs::DirEntry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        // The format is `ID (NAME) STATE PARENT …`, and the name can contain any byte.
        let rest = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        Some((id, rest.split_whitespace().nth(1)?.parse().ok()?))
    };
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(parse).collect()
}

/// Reads the process table.
#[cfg(not(target_os = "linux"))]
fn parents() -> Parents {
    let parse = |line: &str| {
        let (id, parent) = line.trim().split_once(' ')?;
        Some((id.parse().ok()?, parent.trim().parse().ok()?))
    };
    let table = std::process::Command::new("ps")
        .args(["-A", "-o", "pid=", "-o", "ppid="])
        .output();
    let table = table.map(|table| table.stdout).unwrap_or_default();
    String::from_utf8_lossy(&table)
        .lines()
        .filter_map(parse)
        .collect()
}

/// Returns the children of this process.
fn children(parents: &Parents) -> BTreeSet<u32> {
    let own_id = std::process::id();
    let children = parents.iter().filter(|(_, parent)| **parent == own_id);
    children.map(|(id, _)| *id).collect()
}

fn add_descendants(processes: &mut BTreeSet<u32>, parents: &Parents) {
    while let Some((id, _)) = parents
        .iter()
        .find(|(id, parent)| processes.contains(parent) && !processes.contains(id))
    {
        processes.insert(*id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_are_found_in_any_order() {
        let mut processes = BTreeSet::from([50]);
        let parents = Parents::from([(1, 0), (7, 60), (50, 1), (60, 50), (61, 1)]);
        add_descendants(&mut processes, &parents);
        assert_eq!(processes, BTreeSet::from([7, 50, 60]));
    }
}
