//! Plans that must hold as the node is (`people.rs`), and must fail with a mend taken out (`tests/mistakes.rs`).

use dynamo_core::coordinator::ReadRepair;
use dynamo_history::explored;
use dynamo_sim::knobs::Mix;
use dynamo_sim::nemesis::{Fault, FaultPlan};
use dynamo_sim::{Job, Knobs};

use crate::support::{DELETES, cluster, job};

/// N = 3 on three nodes, all of which hold everything, or on five.
fn shape(seed: u64) -> Knobs {
    let nodes = if seed.is_multiple_of(2) { 3 } else { 5 };
    Knobs {
        nodes,
        strict: seed.is_multiple_of(3),
        think_ms: 150,
        ..cluster(seed)
    }
}

/// The second disk goes while the first one is filled again, slowly in every other seed.
pub(crate) fn second_disk_lost(seed: u64) -> Job {
    let knobs = Knobs {
        mix: if seed % 5 == 4 { DELETES } else { cluster(seed).mix },
        write_ms: if seed % 4 >= 2 { 60 } else { 1 },
        keys: 60,
        ..shape(seed)
    };
    let first = seed as usize % knobs.nodes;
    let second = (first + 1) % knobs.nodes;
    job(
        &knobs,
        &[
            (4000, Fault::LoseDisk(first, 300)),
            (4100 + 470 * (seed % 11), Fault::LoseDisk(second, 300)),
        ],
    )
}

/// Volumes that were copied one after the other, in every third seed further apart than the grace of deleted keys and than
/// two announcements.
pub(crate) fn all_put_back(seed: u64) -> Job {
    let knobs = shape(seed);
    let apart_ms = if seed.is_multiple_of(3) {
        11_000
    } else {
        1000 + 500 * (seed % 4)
    };
    let at_ms = (apart_ms * knobs.nodes as u64 + 2000).max(13_000);
    let knobs = Knobs {
        safety_ms: at_ms + 6000,
        think_ms: at_ms / 100,
        ..knobs
    };
    job(&knobs, &[(at_ms, Fault::OldDisks(apart_ms, 200))])
}

/// N, R and W of all buckets go down and up again. No exchange or read repair helps the new primaries.
pub(crate) fn replicas_change(seed: u64) -> Job {
    let knobs = Knobs {
        strict: true,
        keys: 40,
        hot: 0,
        anti_entropy: false,
        read_repair: ReadRepair::Off,
        mix: Mix {
            register: 1,
            read: 1,
            ..Mix::default()
        },
        other_keys: 4,
        other_clients: 2,
        ..cluster(seed)
    };
    let plan = [
        (2000, Fault::Replicas(1 + seed as u32 % 2)),
        (5000, Fault::Replicas(3)),
        (5200, Fault::SlowLink(seed as usize % 5, 50, 3000)),
    ];
    job(&knobs, &plan)
}

/// One member leaves and joins again and again.
pub(crate) fn scaled_down_and_up(seed: u64) -> Job {
    let changes = explored(20, 4);
    let change = |round: u64| {
        (
            1000 + 4000 * round,
            Fault::Members(0, 0b1111 | (round as u32 % 2) << 4),
        )
    };
    let plan: FaultPlan = (0..changes).map(change).collect();
    job(
        &Knobs {
            safety_ms: 4000 * changes,
            think_ms: 200,
            ..cluster(seed)
        },
        &plan,
    )
}

/// A clock is ten years ahead for two seconds, while clients write where the last one wins.
pub(crate) fn clock_set_right(seed: u64) -> Job {
    const TEN_YEARS_MS: i64 = 315_576_000_000;
    let knobs = Knobs {
        nodes: 3,
        clients: 1,
        other_clients: 4,
        other_keys: 1,
        strict: true,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[
            (1000, Fault::ClockStep(0, TEN_YEARS_MS)),
            (3000, Fault::ClockStep(0, -TEN_YEARS_MS)),
        ],
    )
}

/// A node that starts empty is killed before any peer has answered it.
pub(crate) fn emptied_and_killed(seed: u64) -> Job {
    let mix = Mix {
        blind: 1,
        read: 2,
        ..Mix::default()
    };
    let knobs = Knobs {
        nodes: 3,
        r: 1,
        w: 3,
        strict: true,
        keys: 40,
        think_ms: 40,
        mix,
        safety_ms: 4000,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[
            (1500, Fault::Split(1, 1000)),
            (1500, Fault::EmptyDisk(0, 50)),
            (1900, Fault::Kill(0, 700)),
        ],
    )
}
