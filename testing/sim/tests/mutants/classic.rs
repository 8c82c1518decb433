//! Fault plans that detect well-known bugs of Dynamo-style stores.

use dynamo_sim::knobs::OperationMix;
use dynamo_sim::nemesis::{Fault, FaultPlan};
use dynamo_sim::{Job, Knobs};

use crate::support::{
    ANNOUNCED_MS, all_gossip, cluster, delete_heavy, job, read_one, strict, three_with_short_timeout,
    three_with_spares,
};

/// A membership change that replaces all three members of the `three_with_spares` cluster.
const REPLACE_ALL_MEMBERS: Fault = Fault::Members(0, 0b11_1000);

pub(crate) fn crashes(seed: u64) -> Job {
    let plan: FaultPlan = (0..5)
        .map(|round| (500 + 700 * round, Fault::PowerLoss(round as usize, 900)))
        .collect();
    job(
        &Knobs {
            write_ms: 10,
            think_ms: 30,
            safety_ms: 4500,
            ..cluster(seed)
        },
        &plan,
    )
}

/// Two of five nodes are down, so writes to some keys need a fallback to meet their quorum.
pub(crate) fn sloppy_quorum(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 4500,
            ..cluster(seed)
        },
        &[(500, Fault::Kill(0, 4000)), (500, Fault::Kill(1, 4000))],
    )
}

pub(crate) fn hints_are_only_copy(seed: u64) -> Job {
    let knobs = Knobs {
        n: 1,
        r: 1,
        w: 1,
        mix: OperationMix {
            blind: 1,
            ..OperationMix::default()
        },
        safety_ms: 4000,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[(500, Fault::Kill(0, 3000)), (2500, Fault::PowerLossAll(300))],
    )
}

pub(crate) fn no_hints(seed: u64) -> Job {
    let knobs = Knobs {
        hint_bytes_max: 0,
        safety_ms: 4000,
        keys: 40,
        ..strict(seed)
    };
    job(&knobs, &[(500, Fault::Kill(4, 4000))])
}

pub(crate) fn wiped_disk(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 3000,
            ..read_one(seed)
        },
        &[(1500, Fault::WipeDisk(2, 100))],
    )
}

pub(crate) fn retries(seed: u64) -> Job {
    let plan: FaultPlan = (0..5)
        .map(|round| (500 + 700 * round, Fault::Clog(round as usize % 3, 500)))
        .collect();
    job(
        &Knobs {
            nodes: 3,
            w: 3,
            safety_ms: 4000,
            ..strict(seed)
        },
        &plan,
    )
}

/// A coordinator sends new dots to replicas, then loses power before it has synced them itself.
pub(crate) fn unsynced_dots_lost(seed: u64) -> Job {
    let plan: FaultPlan = (0..6)
        .map(|round| (500 + 600 * round, Fault::PowerLoss(round as usize % 3, 100)))
        .collect();
    let mix = OperationMix {
        blind: 1,
        ..OperationMix::default()
    };
    job(
        &Knobs {
            nodes: 3,
            keys: 20,
            write_ms: 30,
            mix,
            safety_ms: 4500,
            think_ms: 10,
            ..strict(seed)
        },
        &plan,
    )
}

/// n3 is the fallback for n0 in its zone, and stays down until the others could have garbage collected the
/// keys in its hints.
pub(crate) fn hint_holder_down(seed: u64) -> Job {
    let knobs = delete_heavy(seed, 17_000);
    job(
        &knobs,
        &[(2000, Fault::Kill(0, 1500)), (3400, Fault::Kill(3, 13_000))],
    )
}

pub(crate) fn disk_errors(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 5000,
            ..read_one(seed)
        },
        &[
            (1000, Fault::ReadError(0, 2000)),
            (3500, Fault::FailSync(1)),
            (4500, Fault::FailSync(2)),
        ],
    )
}

pub(crate) fn majority_down(seed: u64) -> Job {
    job(
        &Knobs {
            r: 1,
            w: 3,
            ..strict(seed)
        },
        &[(2000, Fault::Kill(0, 4000)), (2000, Fault::Kill(1, 4000))],
    )
}

pub(crate) fn reused_addresses(seed: u64) -> Job {
    job(
        &strict(seed),
        &[
            (1000, Fault::ForeignNode(2, 5000)),
            (6500, Fault::SwapAddresses(0, 1, 3000)),
        ],
    )
}

/// A dead member returns and completes the handshake with its peers, but does not receive their current ring
/// before it stops waiting for them.
pub(crate) fn dead_member_returns(seed: u64) -> Job {
    let mix = OperationMix {
        blind: 1,
        ..OperationMix::default()
    };
    let knobs = Knobs {
        nodes: 6,
        spare_nodes: 1,
        mix,
        keys: 60,
        hot_key_per_mille: 0,
        clients: 12,
        think_ms: 200,
        safety_ms: 11_000,
        call_timeout_ms: 1500,
        forgets_dead: true,
        ..cluster(seed)
    };
    job(
        &knobs,
        &[
            (500, Fault::DeclareDead(1, seed, 3500)),
            (3900, Fault::SlowLink(1, 200, 1200)),
            (4800 + 100 * (seed % 5), Fault::HoldGossip(1, 6000)),
        ],
    )
}

/// Writes addressed only to the base ring arrive after the new holders have already pulled the data.
pub(crate) fn slow_writes(seed: u64) -> Job {
    job(
        &Knobs {
            clients: 20,
            ..three_with_spares(seed)
        },
        &[
            (900, Fault::HoldReplication(0, 0b110, 400 + 100 * (seed % 4))),
            (1000, REPLACE_ALL_MEMBERS),
        ],
    )
}

/// One member has not learned of the next ring and keeps writing only to the base ring.
pub(crate) fn delayed_proposal(seed: u64) -> Job {
    job(
        &three_with_spares(seed),
        &[(950, Fault::HoldGossip(1, 1200)), (1000, REPLACE_ALL_MEMBERS)],
    )
}

/// One member does not learn that all members have pulled their data, and keeps reading from the base ring.
pub(crate) fn gossip_held_mid_transition(seed: u64) -> Job {
    job(
        &three_with_spares(seed),
        &[
            (1000, REPLACE_ALL_MEMBERS),
            (1250 + 100 * (seed % 4), Fault::HoldGossip(1, 1400)),
        ],
    )
}

/// The lagging member of `gossip_held_mid_transition` proposes another ring while others already read from
/// the ring that it supersedes.
pub(crate) fn superseded_proposal(seed: u64) -> Job {
    let mut job = gossip_held_mid_transition(seed);
    job.plan.push((1350 + 100 * (seed % 4), Fault::Members(1, 0b111)));
    job
}

/// An owner has missed writes that a former holder has.
pub(crate) fn owner_missed_writes(seed: u64) -> Job {
    let knobs = Knobs {
        r: 2,
        w: 2,
        hint_bytes_max: 0,
        ..three_with_spares(seed)
    };
    job(
        &knobs,
        &[(300, Fault::Kill(2, 1500)), (2500, Fault::Members(0, 0b1111))],
    )
}

pub(crate) fn wiped_handoff_source(seed: u64) -> Job {
    job(
        &Knobs {
            safety_ms: 12_000,
            ..three_with_spares(seed)
        },
        &[
            (2000, Fault::WipeDisk(0, 50)),
            (2100, Fault::WipeDisk(1, 50)),
            (2600, Fault::Members(2, 0b11_1000)),
        ],
    )
}

/// n0 acknowledges a write and loses its disk before either of the other nodes has stored the write.
pub(crate) fn disk_loss_during_write(seed: u64) -> Job {
    let mix = OperationMix {
        blind: 1,
        read: 2,
        ..OperationMix::default()
    };
    let knobs = Knobs {
        nodes: 3,
        keys: 8,
        clients: 16,
        mix,
        safety_ms: 5000,
        ..read_one(seed)
    };
    let plan = [
        (1000, Fault::HoldReplication(1, 0b100, 1400)),
        (1000, Fault::DiskStall(1, 1400)),
        (1150 + 50 * (seed % 3), Fault::WipeDisk(0, 10)),
    ];
    job(&knobs, &plan)
}

/// n0 reads from the next ring, does not learn that the base ring is retired, and is asked to propose another
/// ring. n2 is the last to read from the next ring, because it learns late that the slow n3 has its data.
pub(crate) fn proposal_during_last_step(seed: u64) -> Job {
    let knobs = Knobs {
        nodes: 4,
        spare_nodes: 1,
        clients: 16,
        call_timeout_ms: 150,
        safety_ms: 5200,
        ..three_with_spares(seed)
    };
    let mut plan = vec![
        (900, Fault::SlowDisk(3, 100, 1400)),
        (1000, Fault::Members(0, 0b1111)),
        (2200, Fault::HoldGossip(2, 1450)),
        (3600, Fault::HoldGossip(0, 1450)),
        (4200, Fault::Members(0, 0b111)),
    ];
    plan.extend(all_gossip(2100, 4).chain(all_gossip(3200, 4)));
    job(&knobs, &plan)
}

/// n1 is rolled back. n0 learns of n1's new incarnation and passes only that incarnation to the wiped n2,
/// which is then the only peer that n1 can reach.
pub(crate) fn rollback_with_wiped_peer(seed: u64) -> Job {
    let at_ms = ANNOUNCED_MS;
    let plan = [
        (at_ms, Fault::RollBackDisk(1, 3000, 10)),
        (at_ms, Fault::HoldOwnGossip(1, 0b1, 3000)),
        (at_ms, Fault::HoldOwnGossip(1, 0b100, 1400)),
        (at_ms + 200, Fault::Gossip(0)),
        (at_ms + 700 + 100 * (seed % 4), Fault::WipeDisk(2, 10)),
    ];
    job(&three_with_short_timeout(seed, at_ms + 3000), &plan)
}
