//! Fault plans that reproduce bugs found by random seeds.

use dynamo_sim::knobs::OperationMix;
use dynamo_sim::nemesis::{Fault, FaultPlan};
use dynamo_sim::{Job, Knobs};

use crate::support::{
    ANNOUNCED_MS, DELETES, all_gossip, cluster, five_with_spare, job, read_one, single_replica,
    three_with_short_timeout,
};

pub(crate) fn wiped_and_stopped(seed: u64) -> Job {
    let plan = [
        (5000, Fault::Netsplit(1, 1500)),
        (5000, Fault::WipeDisk(0, 50)),
        (5400, Fault::Stop(0, 500)),
    ];
    job(
        &Knobs {
            mix: OperationMix {
                delete: 3,
                ..read_one(seed).mix
            },
            ..read_one(seed)
        },
        &plan,
    )
}

/// A rolled-back node accepts writes alone before any peer can detect the rollback.
pub(crate) fn rollback_while_isolated(seed: u64) -> Job {
    let knobs = Knobs {
        r: 1,
        w: 1,
        mix: OperationMix { blind: 3, ..DELETES },
        keys: 30,
        hot_key_per_mille: 0,
        think_ms: 150,
        safety_ms: 21_000,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[
            (14_000, Fault::RollBackDisk(1, 9000, 300)),
            (14_000, Fault::Netsplit(0b10, 6000)),
        ],
    )
}

/// A rolled-back node starts twice before any peer can detect the rollback.
pub(crate) fn rollback_and_restart(seed: u64) -> Job {
    let mut plan = vec![
        (14_000, Fault::RollBackDisk(1, 9000, 100)),
        (14_000, Fault::Netsplit(0b10, 1500)),
        (14_500, Fault::Kill(1, 100)),
    ];
    if seed.is_multiple_of(2) {
        plan.push((7000, Fault::Kill(1, 100)));
    }
    job(
        &Knobs {
            safety_ms: 18_000,
            think_ms: 150,
            ..read_one(seed)
        },
        &plan,
    )
}

pub(crate) fn last_write_wins(seed: u64) -> Job {
    let mut plan: FaultPlan = vec![(500, Fault::ClockStep(0, -900))];
    plan.extend((1..14).map(|round| (600 * round, Fault::Clog(round as usize % 3, 450))));
    job(
        &Knobs {
            nodes: 3,
            clients: 1,
            other_keys: 1,
            other_clients: 8,
            think_ms: 40,
            ..cluster(seed)
        },
        &plan,
    )
}

pub(crate) fn cloned_volumes(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 8000,
            ..cluster(seed)
        },
        &[(3000, Fault::Copies(0b1_1111, true, 5000))],
    )
}

pub(crate) fn corrupt_record(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 3000,
            ..cluster(seed)
        },
        &[(2000, Fault::Corrupt(2, seed))],
    )
}

/// Two wiped nodes contact each other before they reach a peer that remembers their earlier incarnations.
pub(crate) fn two_wiped_disks(seed: u64) -> Job {
    let knobs = Knobs {
        nodes: 3 + seed as usize % 2,
        safety_ms: 4500,
        ..read_one(seed)
    };
    let plan = [
        (1500, Fault::WipeDisk(0, 10)),
        (1500 + seed % 4 * 150, Fault::WipeDisk(1, 10)),
        (1500, Fault::HoldOwnGossip(0, 0b1100, 1400)),
        (
            1500,
            Fault::HoldOwnGossip(1, 0b1100 * (seed as u32 / 4 % 2), 1400),
        ),
    ];
    job(&knobs, &plan)
}

pub(crate) fn wiped_and_rolled_back_pair(seed: u64) -> Job {
    let plan = [
        Fault::RollBackDisk(1, 3000, 10),
        Fault::WipeDisk(2, 10),
        Fault::Netsplit(0b110, 2400),
    ];
    job(
        &three_with_short_timeout(seed, ANNOUNCED_MS + 3000),
        &plan.map(|fault| (ANNOUNCED_MS, fault)),
    )
}

/// The peers of a rolled-back node learn of two new incarnations before the node can query what they remember
/// of the lost incarnation.
pub(crate) fn rollback_with_two_incarnations(seed: u64) -> Job {
    let at_ms = ANNOUNCED_MS;
    let mut plan = vec![
        (at_ms, Fault::RollBackDisk(1, 3000, 10)),
        (at_ms, Fault::HoldOwnGossip(1, 0b101, 4400)),
        (at_ms + 2000, Fault::Kill(1, 10)),
    ];
    plan.extend(all_gossip(at_ms + 1500, 3).chain(all_gossip(at_ms + 3800, 3)));
    job(&three_with_short_timeout(seed, at_ms + 5000), &plan)
}

pub(crate) fn leaves_and_returns(seed: u64) -> Job {
    let knobs = Knobs {
        think_ms: 200,
        safety_ms: 12_000,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[
            (1000, Fault::Members(0, 0b1111)),
            (5000, Fault::Members(0, 0b1_1111)),
        ],
    )
}

pub(crate) fn corruption_with_dead_member(seed: u64) -> Job {
    let mut plan = vec![(3000, Fault::DeclareDead(1, seed, 60_000))];
    plan.extend((0..40).map(|nth| {
        (
            3001 + nth,
            Fault::Corrupt([0, 2, 3, 4][nth as usize % 4], 3 * nth),
        )
    }));
    job(
        &Knobs {
            keys: 40,
            safety_ms: 5000,
            ..five_with_spare(seed)
        },
        &plan,
    )
}

fn single_replica_knobs(seed: u64) -> Knobs {
    Knobs {
        keys: 40,
        safety_ms: 5000,
        // A handoff would restore the writes that the mutants lose.
        forgets_dead: true,
        ..single_replica(seed)
    }
}

/// n1 dies after a new holder has pulled some of its partitions, and the next ring omits that new holder.
pub(crate) fn death_during_transition(seed: u64) -> Job {
    let at_ms = 2300 + 100 * (seed % 8);
    let plan = [
        (2000, Fault::Members(0, 0b11_1111)),
        (at_ms, Fault::DeclareDead(1, seed, 60_000)),
        (at_ms, Fault::Members(0, 0b1_1101)),
    ];
    job(&single_replica_knobs(seed), &plan)
}

/// n4 leaves. n1, which takes over some of its data, dies when all other members read from the next ring.
pub(crate) fn successor_dies(seed: u64) -> Job {
    let at_ms = 2400 + 40 * (seed % 16);
    let plan = [
        (2000, Fault::Members(0, 0b1111)),
        (at_ms, Fault::HoldGossip(1, 1100)),
        (at_ms + 1000, Fault::DeclareDead(1, seed, 300)),
    ];
    job(&single_replica_knobs(seed), &plan)
}
