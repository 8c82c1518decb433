//! Fault plans that each depend on one safety mechanism of conditional writes. Shared with the mutation
//! tests.

use dynamo_sim::nemesis::{Fault, FaultPlan};
use dynamo_sim::{Job, Knobs};

use super::support::{job, strict};

/// Returns settings with three nodes, almost only conditional clients, and no repair.
fn conditional(seed: u64, conditional_keys: usize, safety_ms: u64) -> Knobs {
    Knobs {
        nodes: 3,
        clients: 1,
        keys: 1,
        conditional_clients: 6,
        conditional_keys,
        reports_attempts: true,
        think_ms: 60,
        timeout_ms: 500,
        call_timeout_ms: 150,
        safety_ms,
        ..strict(seed)
    }
}

/// Returns settings in which deleted keys are garbage collected before they are created again, and partitions
/// are idle for seconds. Only stored promises then keep a key's fencing tokens increasing.
fn rarely_written(seed: u64, safety_ms: u64) -> Knobs {
    Knobs {
        anti_entropy: true,
        partitions: 64,
        conditional_clients: 2,
        think_ms: 100,
        ..conditional(seed, 100, safety_ms)
    }
}

/// Each node's messages are held in turn, so its votes arrive after another coordinator has taken over.
pub(crate) fn competing_coordinators(seed: u64) -> Job {
    let clog = |round: u64| (300 * round, Fault::Clog(round as usize % 3, 120));
    let plan: FaultPlan = (1..10).map(clog).collect();
    let knobs = Knobs {
        think_ms: 20,
        write_ms: 10,
        ..conditional(seed, 1, 3000)
    };
    job(&knobs, &plan)
}

/// Two disks are full, so those nodes serve reads but reject votes. Then node 0, which alone has stored the
/// proposals, goes down.
pub(crate) fn proposals_on_a_minority(seed: u64) -> Job {
    let plan = [
        (500, Fault::DiskFull(1, 2500)),
        (500, Fault::DiskFull(2, 2500)),
        (3000, Fault::Kill(0, 2000)),
    ];
    job(&conditional(seed, 8, 5000), &plan)
}

/// Node 2 misses writes. Then node 1 loses its disk while node 0, which has the only other copy, is cut off.
pub(crate) fn voter_wiped(seed: u64) -> Job {
    let plan = [
        (500, Fault::Netsplit(0b100, 1500)),
        (2000, Fault::WipeDisk(1, 50)),
        (2000, Fault::Netsplit(0b001, 2500)),
    ];
    job(&conditional(seed, 4, 5000), &plan)
}

/// Writes need all three primaries, and node 1 is still recovering its disk when the faults end.
pub(crate) fn required_voter_wiped(seed: u64) -> Job {
    let knobs = Knobs {
        w: 3,
        // A recovery waits until all earlier requests have timed out, which outlasts the time limit of I30.
        timeout_ms: 5000,
        call_timeout_ms: 1500,
        conditional_clients: 2,
        ..conditional(seed, 4, 2000)
    };
    job(&knobs, &[(1990, Fault::WipeDisk(1, 5))])
}

/// Conditional writes are repeated long after the grace period, on keys that mostly still have a value and so
/// were not garbage collected.
pub(crate) fn late_repetitions(seed: u64) -> Job {
    let knobs = Knobs {
        conditional_clients: 0,
        mixed_keys: 60,
        repeat_ms_max: 30_000,
        think_ms: 1000,
        ..conditional(seed, 0, 12_000)
    };
    job(&knobs, &[])
}

/// The next ring has no member in common with the base ring.
pub(crate) fn all_voters_replaced(seed: u64) -> Job {
    let knobs = Knobs {
        nodes: 6,
        spare_nodes: 3,
        ..conditional(seed, 8, 4000)
    };
    job(&knobs, &[(1000, Fault::Members(0, 0b11_1000))])
}

pub(crate) fn power_loss_after_deletes(seed: u64) -> Job {
    job(
        &rarely_written(seed, 20_000),
        &[(14_000, Fault::PowerLossAll(100))],
    )
}

pub(crate) fn voters_replaced_after_deletes(seed: u64) -> Job {
    let knobs = Knobs {
        nodes: 6,
        spare_nodes: 3,
        ..rarely_written(seed, 20_000)
    };
    job(&knobs, &[(14_000, Fault::Members(0, 0b11_1000))])
}
