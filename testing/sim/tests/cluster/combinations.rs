//! Runs in which two features meet. Shared with the mutation tests.

use dynamo_core::coordinator::ReadRepair;
use dynamo_sim::features::Feature;
use dynamo_sim::knobs::OperationMix;
use dynamo_sim::nemesis::Fault;
use dynamo_sim::{Job, Knobs};

use super::support::{cluster, job};

/// Returns the run of `dynamo-sim --seed`.
pub(crate) fn random(seed: u64) -> Job {
    Job::new(Knobs::from_seed(seed))
}

/// Returns the run of `dynamo-sim --with restore,conditional --seed`.
pub(crate) fn random_with_restore(seed: u64) -> Job {
    Job::new(Knobs::with_features(
        seed,
        &[Feature::Restore, Feature::Conditional],
    ))
}

/// Returns the run of `dynamo-sim --regions --seed`.
pub(crate) fn random_with_regions(seed: u64) -> Job {
    Job::new(Knobs::with_features(seed, &[Feature::Regions]))
}

/// Node 3 holds hints for node 0. Node 0 is then declared dead, and the next ring lists neither node.
pub(crate) fn hint_holder_leaves_with_dead_owner(seed: u64) -> Job {
    let plan = [
        (500, Fault::Netsplit(0b1, 2100)),
        (2500, Fault::DeclareDead(0, seed, 60_000)),
        (2550, Fault::Members(1, 0b1_0110)),
    ];
    let knobs = Knobs {
        keys: 40,
        safety_ms: 4000,
        ..cluster(seed)
    };
    job(&knobs, &plan)
}

/// A watch shows writes that only node 0 has. Node 0 then loses its disk, while the keys keep changing.
pub(crate) fn watched_write_is_lost(seed: u64) -> Job {
    let plan = [
        (1000, Fault::DiskFull(1, 2300)),
        (1000, Fault::DiskFull(2, 2300)),
        (3200, Fault::LoseDisk(0, 100)),
    ];
    let knobs = Knobs {
        nodes: 3,
        r: 1,
        w: 1,
        clients: 2,
        keys: 4,
        mix: OperationMix {
            blind: 1,
            ..OperationMix::default()
        },
        think_ms: 150,
        observers: true,
        read_repair: ReadRepair::Off,
        anti_entropy: false,
        safety_ms: 8000,
        ..cluster(seed)
    };
    job(&knobs, &plan)
}
