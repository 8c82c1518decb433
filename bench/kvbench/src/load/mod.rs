//! The load generator. `zipf` picks records, `workload` picks operations, `drive` schedules them, `recorder`
//! records latencies, and `warm` decides when the warm-up is over.

/// Nice value of the load generator's threads, which puts them ahead of the servers.
const NICE: i32 = -10;

/// Raises the calling thread's priority above the servers', if permitted (usually only for root). An
/// operation that is sent late because the servers occupy all cores would distort their latency.
pub(crate) fn raise_priority() {
    // If this fails, late sends still show up in the run's `slip`.
    let _ = rustix::process::setpriority_process(None, NICE);
}

pub(crate) mod drive;

pub(crate) mod recorder;

pub(crate) mod warm;

pub(crate) mod workload;

pub(crate) mod zipf;
