//! Measures the cost of a run: CPU time, memory, disk writes, and other activity on the machine.

pub(crate) mod machine;

pub(crate) mod process;

pub(crate) mod storage;

use std::time::{Duration, Instant};

use anyhow::Result;
use serde::Serialize;

use machine::Ticks;
use process::{own_cpu, servers_cpu};

/// A snapshot of all CPU clocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clocks {
    at: Instant,
    servers: Duration,
    bystanders: Duration,
    own: Duration,
    machine: Ticks,
}

/// Mean CPU usage over an interval, in cores: 1.0 is one fully busy core.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Cores {
    #[serde(skip)]
    pub(crate) elapsed: Duration,
    /// The servers under test.
    pub(crate) servers: f64,
    /// Servers that are running but not being measured.
    pub(crate) bystanders: f64,
    /// The `kvbench` process.
    pub(crate) client: f64,
    /// All other processes.
    pub(crate) foreign: f64,
    /// Kernel interrupt handling, including loopback packets.
    pub(crate) interrupts: f64,
    /// CPU time that the hypervisor gave to other virtual machines.
    pub(crate) steal: f64,
}

impl Clocks {
    /// Reads all clocks. `bystanders` are the servers of another system.
    pub(crate) fn read(servers: &[u32], bystanders: &[u32]) -> Result<Self> {
        Ok(Self {
            at: Instant::now(),
            servers: servers_cpu(servers)?,
            bystanders: servers_cpu(bystanders)?,
            own: own_cpu()?,
            machine: Ticks::read()?,
        })
    }

    /// Returns the CPU usage between `self` and `later`.
    pub(crate) fn until(&self, later: &Self) -> Cores {
        let elapsed = later.at.saturating_duration_since(self.at);
        let seconds = elapsed.as_secs_f64().max(1e-9);
        let share = |from: Duration, to: Duration| to.saturating_sub(from).as_secs_f64() / seconds;
        let servers = share(self.servers, later.servers);
        let bystanders = share(self.bystanders, later.bystanders);
        let client = share(self.own, later.own);
        let machine = self.machine.until(later.machine);
        Cores {
            elapsed,
            servers,
            bystanders,
            client,
            // Ticks are coarser than the CPU clocks, so the difference can be slightly negative.
            foreign: (machine.busy / seconds - servers - bystanders - client).max(0.0),
            interrupts: machine.interrupts / seconds,
            steal: machine.steal / seconds,
        }
    }
}

impl Cores {
    /// Returns the server CPU time per operation in microseconds, minus the `idle` baseline (in cores).
    pub(crate) fn us_per_operation(&self, idle: f64, operations: u64) -> f64 {
        let busy_s = (self.servers - idle).max(0.0) * self.elapsed.as_secs_f64();
        busy_s * 1e6 / operations as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clocks(start_time: Instant, at_s: u64, servers_ms: u64, own_ms: u64, busy: u64) -> Clocks {
        Clocks {
            at: start_time + Duration::from_secs(at_s),
            servers: Duration::from_millis(servers_ms),
            bystanders: Duration::ZERO,
            own: Duration::from_millis(own_ms),
            machine: Ticks {
                busy,
                interrupts: 0,
                steal: 0,
            },
        }
    }

    #[test]
    fn foreign_load_excludes_server_and_client_cpu_time() {
        let start_time = Instant::now();
        // Over 10 s, the servers use 8 s, `kvbench` 5 s, and the whole machine 1,600 ticks of 10 ms.
        let cores = clocks(start_time, 0, 1000, 0, 100).until(&clocks(start_time, 10, 9000, 5000, 1700));
        assert!((cores.servers - 0.8).abs() < 1e-9 && (cores.client - 0.5).abs() < 1e-9);
        assert!((cores.foreign - 0.3).abs() < 1e-9, "{cores:?}");
    }

    #[test]
    fn idle_cpu_usage_is_subtracted_from_cost_per_operation() {
        let start_time = Instant::now();
        let cores = clocks(start_time, 0, 0, 0, 0).until(&clocks(start_time, 10, 2000, 0, 0));
        assert!((cores.us_per_operation(0.05, 10_000) - 150.0).abs() < 1e-6);
        assert!((cores.us_per_operation(0.0, 10_000) - 200.0).abs() < 1e-6);
        assert!(
            cores.us_per_operation(1.0, 10_000).abs() < 1e-9,
            "the cost is never negative"
        );
    }
}
