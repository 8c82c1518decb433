//! Shared helpers for the scripted runs.

use std::process::Command;

use dynamo_core::coordinator::ReadRepair;
use dynamo_sim::host::net::NetworkQuality;
use dynamo_sim::knobs::{OperationMix, SEGMENT_LIFETIME_MS};
use dynamo_sim::nemesis::Fault;
use dynamo_sim::{Job, Knobs, Report};

/// The time by which all nodes have announced their synced position twice, which makes a disk rollback
/// detectable.
pub(crate) const ANNOUNCED_MS: u64 = 13_000;

/// A delete-heavy mix, so that tombstones are created and garbage collected.
pub(crate) const DELETES: OperationMix = OperationMix {
    read_modify_write: 2,
    delete: 4,
    blind: 0,
    read: 1,
    expiring: 0,
};

pub(crate) fn sim_command() -> Command {
    Command::new(std::env::var_os("CARGO_BIN_EXE_dynamo-sim").unwrap())
}

pub(crate) fn job(knobs: &Knobs, plan: &[(u64, Fault)]) -> Job {
    Job {
        knobs: knobs.clone(),
        plan: plan.to_vec(),
        trace: std::env::var_os("DYNAMO_TEST_TRACE").is_some(),
    }
}

/// Returns the base settings: five nodes in three zones, N = 3, R = W = 2, a fast network, and no liveness
/// phase.
pub(crate) fn cluster(seed: u64) -> Knobs {
    Knobs {
        nodes: 5,
        zones: 3,
        n: 3,
        r: 2,
        w: 2,
        strict: false,
        partitions: 8,
        sync_interval_ms: None,
        read_repair: ReadRepair::Async,
        clients: 6,
        keys: 12,
        hot_key_per_mille: 200,
        mix: OperationMix {
            read_modify_write: 5,
            delete: 1,
            read: 1,
            ..OperationMix::default()
        },
        think_ms: 80,
        timeout_ms: 1000,
        call_timeout_ms: 300,
        quality: NetworkQuality {
            loss: 0,
            delay_mean_us: 1000,
            segment_lifetime_ms: SEGMENT_LIFETIME_MS,
        },
        safety_ms: 10_000,
        liveness_ms: 0,
        hint_bytes_max: 1 << 20,
        exchange_interval_ms: 2000,
        grace_ms: 2500,
        write_ms: 1,
        classes: Vec::new(),
        ..Knobs::basic(seed)
    }
}

/// Runs a plan and asserts that no invariant is violated.
pub(crate) fn run_and_check(knobs: &Knobs, plan: &[(u64, Fault)]) -> Report {
    let report = job(knobs, plan).run(sim_command()).unwrap();
    assert_eq!(report.violations, [], "seed {}, {plan:?}", knobs.seed);
    assert!(
        report.stats.acked > 50,
        "too few acknowledged writes: {:?}",
        report.stats
    );
    assert!(report.convergence_ms <= 60_000, "{} ms", report.convergence_ms);
    report
}

/// Returns settings with strict quorums, and without read repair or anti-entropy, which could mask a bug.
pub(crate) fn strict(seed: u64) -> Knobs {
    Knobs {
        strict: true,
        read_repair: ReadRepair::Off,
        anti_entropy: false,
        mix: OperationMix {
            read_modify_write: 1,
            blind: 2,
            read: 4,
            ..OperationMix::default()
        },
        hot_key_per_mille: 0,
        think_ms: 40,
        ..cluster(seed)
    }
}

/// Returns settings with R = 1, which exposes a single stale replica, and with long timeouts.
pub(crate) fn read_one(seed: u64) -> Knobs {
    Knobs {
        r: 1,
        w: 3,
        call_timeout_ms: 1500,
        timeout_ms: 3000,
        clients: 10,
        keys: 40,
        ..strict(seed)
    }
}

/// Returns settings with three members and three spare nodes.
pub(crate) fn three_with_spares(seed: u64) -> Knobs {
    Knobs {
        nodes: 6,
        spare_nodes: 3,
        safety_ms: 3500,
        think_ms: 60,
        ..read_one(seed)
    }
}

/// Returns faults that make each of the first `nodes` nodes gossip at `at_ms`.
pub(crate) fn all_gossip(at_ms: u64, nodes: usize) -> impl Iterator<Item = (u64, Fault)> {
    (0..nodes).map(move |node| (at_ms, Fault::Gossip(node)))
}

/// Returns settings with three nodes and a short call timeout, so that a node that can reach only one peer
/// tries that peer in time.
pub(crate) fn three_with_short_timeout(seed: u64, safety_ms: u64) -> Knobs {
    Knobs {
        nodes: 3,
        call_timeout_ms: 150,
        think_ms: safety_ms / 130,
        safety_ms,
        ..read_one(seed)
    }
}

/// Returns settings with five members and one spare node in three zones. Quorums are strict, so reads include
/// every acknowledged write.
pub(crate) fn five_with_spare(seed: u64) -> Knobs {
    Knobs {
        nodes: 6,
        spare_nodes: 1,
        strict: true,
        partitions: 16,
        keys: 120,
        hot_key_per_mille: 0,
        safety_ms: 12_000,
        ..cluster(seed)
    }
}

/// Returns settings with N = 1 and enough partitions that a new member takes some from every other member.
pub(crate) fn single_replica(seed: u64) -> Knobs {
    Knobs {
        write_ms: 10,
        n: 1,
        r: 1,
        w: 1,
        partitions: 64,
        ..five_with_spare(seed)
    }
}

/// Returns settings with few keys, which are repeatedly deleted and garbage collected.
pub(crate) fn delete_heavy(seed: u64, safety_ms: u64) -> Knobs {
    Knobs {
        mix: DELETES,
        keys: 30,
        hot_key_per_mille: 0,
        think_ms: 150,
        safety_ms,
        ..cluster(seed)
    }
}
