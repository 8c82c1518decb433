//! A running command, and the processes that it has started.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    io::{self, IsTerminal as _},
    time::Duration,
};

use tokio::process::{Child, Command};

/// The interval between checks for processes that are not children of this one.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
pub(super) enum Stop {
    Terminate,
    Kill,
}

#[cfg_attr(not(unix), expect(dead_code, reason = "only Unix has process groups"))]
pub(super) struct Job {
    pub(super) child: Child,
    /// The command's own process group. There is none at a terminal, which only the foreground group can read.
    group: Option<u32>,
    /// Without a group: the command and its descendants, as of the signals so far.
    processes: BTreeSet<u32>,
}

impl Job {
    pub(super) fn start(arguments: &[OsString], token: u64) -> io::Result<Self> {
        let mut command = Command::new(&arguments[0]);
        command.args(&arguments[1..]);
        command.env("DYNAMO_FENCING_TOKEN", token.to_string());
        let has_group = !io::stdin().is_terminal();
        #[cfg(unix)]
        if has_group {
            command.process_group(0);
        }
        let child = command.spawn()?;
        let group = child.id().filter(|_| has_group);
        Ok(Self {
            child,
            group,
            processes: BTreeSet::new(),
        })
    }

    /// Returns once the command, and all processes that have received its signals, have exited.
    pub(super) async fn wait_for_all(&mut self) {
        let _ = self.child.wait().await;
        while self.has_processes() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(unix)]
impl Job {
    pub(super) async fn signal(&mut self, stop: Stop) {
        use rustix::process::{Signal, kill_process, kill_process_group};
        let signal = match stop {
            Stop::Terminate => Signal::TERM,
            Stop::Kill => Signal::KILL,
        };
        // An error means that the processes have exited.
        if let Some(group) = self.group.and_then(to_pid) {
            let _ = kill_process_group(group, signal);
            return;
        }
        self.has_processes();
        self.processes.extend(self.child.id());
        let table = Command::new("ps")
            .args(["-A", "-o", "pid=", "-o", "ppid="])
            .output()
            .await;
        add_descendants(
            &mut self.processes,
            &String::from_utf8_lossy(&table.map(|table| table.stdout).unwrap_or_default()),
        );
        for process in self.processes.iter().copied().filter_map(to_pid) {
            let _ = kill_process(process, signal);
        }
    }

    /// Forgets the processes that have exited, and returns true if any remain.
    fn has_processes(&mut self) -> bool {
        use rustix::process::{test_kill_process, test_kill_process_group};
        self.processes
            .retain(|id| to_pid(*id).is_some_and(|process| test_kill_process(process).is_ok()));
        let group = self.group.and_then(to_pid);
        !self.processes.is_empty() || group.is_some_and(|group| test_kill_process_group(group).is_ok())
    }
}

#[cfg(not(unix))]
impl Job {
    pub(super) async fn signal(&mut self, _: Stop) {
        // An error means that the process has exited.
        let _ = self.child.kill().await;
    }

    fn has_processes(&mut self) -> bool {
        false
    }
}

#[cfg(unix)]
fn to_pid(id: u32) -> Option<rustix::process::Pid> {
    rustix::process::Pid::from_raw(id.cast_signed())
}

/// Adds the descendants of `processes`. Each line of `table` has the IDs of a process and of its parent.
#[cfg(unix)]
fn add_descendants(processes: &mut BTreeSet<u32>, table: &str) {
    let parse = |line: &str| {
        let (id, parent) = line.trim().split_once(' ')?;
        Some((id.parse::<u32>().ok()?, parent.trim().parse::<u32>().ok()?))
    };
    let parents: Vec<_> = table.lines().filter_map(parse).collect();
    while let Some((id, _)) = parents
        .iter()
        .find(|(id, parent)| processes.contains(parent) && !processes.contains(id))
    {
        processes.insert(*id);
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn descendants_are_found_in_any_order() {
        let mut processes = BTreeSet::from([50]);
        add_descendants(
            &mut processes,
            "    1     0\n    7    60\n   50     1\n   60    50\n   61     1\n",
        );
        assert_eq!(processes, BTreeSet::from([7, 50, 60]));
    }
}
