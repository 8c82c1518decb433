//! CPU time and memory usage of processes.

use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::{
    sys::signal::{Signal, kill},
    time::ClockId,
    unistd::Pid,
};
use serde::Serialize;

/// The memory usage of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Memory {
    pub(crate) pid: u32,
    /// Resident set size.
    pub(crate) rss_bytes: u64,
    /// Proportional set size: shared pages are divided among the processes that share them.
    pub(crate) pss_bytes: u64,
}

/// Returns the total user and system time of the processes, with nanosecond resolution rather than in `/proc`
/// ticks.
pub(crate) fn servers_cpu(pids: &[u32]) -> Result<Duration> {
    pids.iter().map(|&pid| server_cpu(pid)).sum()
}

fn server_cpu(pid: u32) -> Result<Duration> {
    let clock = ClockId::pid_cpu_clock_id(to_pid(pid));
    let time = clock.and_then(ClockId::now);
    let time =
        time.with_context(|| format!("cannot read the CPU clock of server {pid}; it may have exited"))?;
    Ok(time.into())
}

/// Returns the CPU time of this process.
pub(crate) fn own_cpu() -> Result<Duration> {
    let time = ClockId::CLOCK_PROCESS_CPUTIME_ID.now();
    Ok(time.context("cannot read the CPU clock of kvbench")?.into())
}

/// Returns the memory usage of each process.
pub(crate) fn memory(pids: &[u32]) -> Result<Vec<Memory>> {
    let read = |&pid: &u32| {
        let path = format!("/proc/{pid}/smaps_rollup");
        let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
        parse_smaps_rollup(pid, &text).with_context(|| format!("{path} lacks Rss or Pss"))
    };
    pids.iter().map(read).collect()
}

fn parse_smaps_rollup(pid: u32, text: &str) -> Option<Memory> {
    let kib = |name: &str| {
        let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
        rest.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()
    };
    Some(Memory {
        pid,
        rss_bytes: kib("Rss:")? << 10,
        pss_bytes: kib("Pss:")? << 10,
    })
}

/// Pauses child processes with SIGSTOP and blocks until they have stopped, or resumes them with SIGCONT.
pub(crate) fn set_paused(pids: &[u32], paused: bool) -> Result<()> {
    let signal = if paused { Signal::SIGSTOP } else { Signal::SIGCONT };
    pids.iter().try_for_each(|&pid| {
        kill(to_pid(pid), signal).with_context(|| format!("cannot send {signal} to server {pid}"))
    })?;
    if paused {
        for &pid in pids {
            dynamo_local::wait_until_paused(pid).with_context(|| format!("cannot pause server {pid}"))?;
        }
    }
    Ok(())
}

fn to_pid(pid: u32) -> Pid {
    Pid::from_raw(pid.cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_a_process_is_read() {
        let text = "55d0-7ffe ---p 00000000 00:00 0    [rollup]\n\
                    Rss:              960512 kB\nPss:              950001 kB\nPss_Dirty:        900000 kB\n";
        let expected = Memory {
            pid: 7,
            rss_bytes: 960_512 << 10,
            pss_bytes: 950_001 << 10,
        };
        assert_eq!(parse_smaps_rollup(7, text), Some(expected));
        assert_eq!(parse_smaps_rollup(7, "Pss: 1 kB\n"), None);
        let own = memory(&[std::process::id()]).unwrap()[0];
        assert!(own.rss_bytes >= own.pss_bytes && own.pss_bytes > 0);
    }

    #[test]
    fn process_cpu_clock_advances_under_load() {
        let pid = std::process::id();
        let before = servers_cpu(&[pid]).unwrap();
        let mut rng = crate::rng::Rng::new(1);
        while servers_cpu(&[pid]).unwrap() < before + Duration::from_millis(5) {
            assert_ne!(rng.next(), 0);
        }
        assert!(own_cpu().unwrap() >= before + Duration::from_millis(5));
    }

    #[test]
    fn pause_returns_only_when_the_server_has_stopped() {
        let mut command = std::process::Command::new("cat");
        let mut server = command.stdin(std::process::Stdio::piped()).spawn().unwrap();
        let pid = server.id();
        for _ in 0..100 {
            set_paused(&[pid], true).unwrap();
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            set_paused(&[pid], false).unwrap();
            assert!(status.contains("T (stopped)"), "{status}");
        }
        // Closes the server's input, which ends it.
        server.wait().unwrap();
    }

    #[test]
    fn error_for_a_missing_process_includes_its_pid() {
        // Above the kernel's highest process id.
        let error = servers_cpu(&[1 << 23]).unwrap_err().to_string();
        assert!(error.contains("server 8388608"), "{error}");
    }
}
