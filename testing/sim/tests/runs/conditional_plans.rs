//! Fault plans that each depend on one safety mechanism of conditional writes. Shared with the mutation tests.

use dynamo_sim::nemesis::{Fault, FaultPlan};
use dynamo_sim::{Job, Knobs};

use crate::support::{job, strict};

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

/// Returns settings in which deleted keys are garbage collected before they are created again. Only the
/// promises then keep a key's fencing tokens increasing.
fn rarely_written(seed: u64, safety_ms: u64) -> Knobs {
    Knobs {
        anti_entropy: true,
        ..conditional(seed, 200, safety_ms)
    }
}

/// Each node's messages are held in turn, so its votes arrive after another coordinator has taken over.
pub(crate) fn competing_coordinators(seed: u64) -> Job {
    let clog = |round: u64| (300 * round, Fault::Clog(round as usize % 3, 120));
    let plan: FaultPlan = (1..16).map(clog).collect();
    let knobs = Knobs {
        think_ms: 20,
        write_ms: 10,
        ..conditional(seed, 1, 5000)
    };
    job(&knobs, &plan)
}

/// Each node is cut off in turn, so proposals remain on a minority, which only some later reads include.
pub(crate) fn proposals_on_a_minority(seed: u64) -> Job {
    let split = |round: u64| (600 * round, Fault::Netsplit(1 << (round % 3), 550));
    let plan: FaultPlan = (1..16).map(split).collect();
    let knobs = Knobs {
        write_ms: 10,
        ..conditional(seed, 8, 10_000)
    };
    job(&knobs, &plan)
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
    job(&rarely_written(seed, 13_000), &[(9000, Fault::PowerLossAll(100))])
}

pub(crate) fn voters_replaced_after_deletes(seed: u64) -> Job {
    let knobs = Knobs {
        nodes: 6,
        spare_nodes: 3,
        ..rarely_written(seed, 14_000)
    };
    job(&knobs, &[(9000, Fault::Members(0, 0b11_1000))])
}
