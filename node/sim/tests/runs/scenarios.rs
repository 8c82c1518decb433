//! Scripted failure scenarios.
//!
//! A test's name includes its scenario number: `c1_01` here, and `c01` in `node/tests/namespaces`, which runs
//! the same scenario with real processes. The scenarios with membership changes (18 to 21) are in
//! `members.rs`.
//!
//! | | scenario |
//! |---|---|
//! | 01 | a network partition, two nodes against three, with writes on both sides |
//! | 02 | a coordinator is isolated with a write that only it has |
//! | 03 | a node receives no inbound traffic |
//! | 04 | a node is flapping |
//! | 05 | replicas are killed between applying a write and acknowledging it |
//! | 06 | all nodes are killed at once under load, 50 times |
//! | 07 | all nodes lose power |
//! | 08 | a volume is rolled back to an old snapshot |
//! | 09 | a corrupt record is written to |
//! | 10 | a key is deleted, garbage collected and recreated before a late hint arrives |
//! | 11 | a node with hints restarts (with real nodes: on Kubernetes, `h_`) |
//! | 12 | the target of hints loses its volume |
//! | 13 | hint storage is full |
//! | 14 | a process is paused |
//! | 15 | a disk is full |
//! | 16 | bits flip in a table, a log or a manifest |
//! | 17 | a sync fails |
//! | 18 | a node joins under load, and is killed when it has half of its data |
//! | 19 | decommissioning waits while another member is down and a third is partitioned |
//! | 20 | two joins and a leave are requested at once |
//! | 21 | a zone loses power, and another zone loses a disk or, permanently, a member |
//! | 22 | clocks are skewed |
//! | 23 | an earlier incarnation of a node runs beside the current one; a removed member returns |
//! | 24 | nodes swap addresses, or another cluster reuses them |
//! | 25 | many clients write one key without reading it |
//!
//! Reliability guarantees, numbered as in test names such as `row_14` and `g18`:
//!
//! | | guarantee |
//! |---|---|
//! | 1 to 8 | Under any fault, no write is lost, no value is invented, and all replicas converge |
//! | 3 | A record has no more siblings than it has writers |
//! | 4 | No two writes get the same dot |
//! | 5 | Every interleaving in a small cluster is correct (`node/core/tests/scope.rs`) |
//! | 6 | Every put is accepted while nodes, zones and disks fail and recover |
//! | 7, 8 | All replicas converge quickly, and no hint remains |
//! | 9 | Scenario 06 |
//! | 10 to 13 | Disks that lose power, fail, fill up and corrupt data (`node/tests/power`) |
//! | 14 | Members join, leave and are replaced, even two at once, under each kind of fault |
//! | 15 | A zone is partitioned, or permanently lost with its disks |
//! | 16 | Clock skew loses no data |
//! | 17 | One slow node does not increase tail latency |
//! | 18, 26 | Overload and floods of HTTP/2 frames do not stop a node (`node/local/tests`) |
//! | 20 | The same seed produces the same run |

use dynamo_core::coordinator::ReadRepair;
use dynamo_history::explored;
use dynamo_sim::Knobs;
use dynamo_sim::knobs::Mix;
use dynamo_sim::nemesis::{Fault, FaultPlan};

use crate::support::{DELETES, cluster, deleting, holds};

/// Both sides of a network partition accept writes to the same keys, and all writes survive.
#[test]
fn c1_01_split_in_two() {
    let report = holds(&cluster(1), &[(1000, Fault::Split(0b00011, 4000))]);
    assert!(
        report.stats.sloppy > 0 && report.stats.siblings_max > 1,
        "{:?}",
        report.stats
    );
}

#[test]
fn c1_02_coordinator_isolated_after_its_local_write() {
    let plan: FaultPlan = (0..20)
        .map(|round| (800 + 400 * round, Fault::Split(1 << (round % 5), 200)))
        .collect();
    holds(&cluster(2), &plan);
}

#[test]
fn c1_03_one_way_cut_for_ever() {
    let report = holds(&cluster(3), &[(1000, Fault::OneWay(0, false, 9000))]);
    assert!(report.stats.hints_kept > 0, "{:?}", report.stats);
}

#[test]
fn c1_04_flapping_node() {
    let knobs = Knobs {
        safety_ms: explored(60_000, 20_000),
        ..cluster(4)
    };
    let plan: FaultPlan = (0..15)
        .map(|round| (1000 + 4000 * round, Fault::Kill(0, 2000)))
        .collect();
    let report = holds(&knobs, &plan);
    assert!(report.stats.hints_delivered > 0, "{:?}", report.stats);
}

/// A retry with the same operation id does not create a second value (I5).
#[test]
fn c1_05_kills_between_apply_and_ack() {
    let plan: FaultPlan = (0..30)
        .map(|round| (700 + 300 * round, Fault::Kill(round as usize % 5, 150)))
        .collect();
    holds(&cluster(5), &plan);
}

#[test]
fn c1_06_all_killed_at_once() {
    let plan: FaultPlan = (0..5)
        .map(|node| (5000, Fault::Kill(node, 200 + 300 * (4 - node as u64))))
        .collect();
    holds(&cluster(6), &plan);
}

#[test]
fn c1_07_power_loss_of_all() {
    let plan: FaultPlan = vec![(3000, Fault::PowerAll(500)), (7000, Fault::PowerAll(100))];
    holds(&cluster(7), &plan);
    // With durability `interval`, the most recent writes may be lost, but all other invariants must hold.
    let knobs = Knobs {
        sync_interval_ms: Some(200),
        ..cluster(7)
    };
    holds(&knobs, &plan);
}

#[test]
fn c1_08_disk_put_back_in_time() {
    let knobs = Knobs {
        strict: true,
        safety_ms: 20_000,
        think_ms: 150,
        ..cluster(8)
    };
    let stats = holds(&knobs, &[(15_000, Fault::OldDisk(2, 4000, 500))]).stats;
    assert_eq!((stats.spared, stats.recovered), (0, 1), "{stats:?}");
}

/// The rolled-back disk has hints that were delivered long ago, for values that have since been deleted and
/// garbage collected.
#[test]
fn c1_08_hints_put_back_in_time() {
    for seed in 1..=explored(20, 1) {
        let knobs = deleting(seed, 20_000);
        let plan = [
            (1500, Fault::Power(0, 3000)),
            (16_000, Fault::OldDisk(3, 12_500, 500)),
        ];
        let stats = holds(&knobs, &plan).stats;
        assert!(
            stats.reaped > 0 && (stats.spared, stats.set_aside) != (0, 0),
            "{stats:?}"
        );
    }
}

/// riak_kv#679: a write to a key whose record is corrupt.
#[test]
fn c1_09_damaged_record_written_through() {
    let knobs = Knobs {
        keys: 1,
        ..cluster(9)
    };
    let plan: FaultPlan = (0..12)
        .map(|round| (1000 + 700 * round, Fault::Corrupt(round as usize % 5, 0)))
        .collect();
    let report = holds(&knobs, &plan);
    assert!(report.stats.refetched > 2, "{:?}", report.stats);
}

/// The "doomstone" problem: a member with old hints returns after the tombstone's grace period has expired.
#[test]
fn c1_10_deleted_reaped_created_anew() {
    let mix = Mix {
        register: 2,
        delete: 4,
        blind: 0,
        read: 1,
        expiring: 1,
    };
    let knobs = Knobs {
        mix,
        keys: 40,
        hot: 0,
        safety_ms: 30_000,
        think_ms: 150,
        ..cluster(10)
    };
    let plan = vec![
        (2000, Fault::Kill(0, 3000)),
        (4000, Fault::Split(0b01000, 9000)),
        (15_000, Fault::Kill(1, 6000)),
        (18_000, Fault::Kill(3, 8000)),
    ];
    let report = holds(&knobs, &plan);
    assert!(report.stats.reaped > 3, "{:?}", report.stats);
}

/// riak_core#154: the nodes that hold hints restart, and no client reads.
#[test]
fn c1_11_hint_holders_restart() {
    let knobs = Knobs {
        mix: Mix {
            blind: 1,
            ..Mix::default()
        },
        keys: 200,
        hot: 0,
        anti_entropy: false,
        read_repair: ReadRepair::Off,
        ..cluster(11)
    };
    let mut plan: FaultPlan = vec![(1000, Fault::Kill(0, 3000))];
    plan.extend((1..5).map(|node| (3500, Fault::Power(node, 300))));
    let report = holds(&knobs, &plan);
    let (before, after) = (report.at(3400), report.at(9900));
    assert!(
        before.hints_kept > 50 && after.hints_delivered == after.hints_kept,
        "{before:?} {after:?}"
    );
}

/// The target of hints returns with an empty disk. The variant with a new node id would need a ring change.
#[test]
fn c1_12_hint_target_replaced() {
    let knobs = Knobs {
        strict: true,
        ..cluster(12)
    };
    let report = holds(
        &knobs,
        &[(2000, Fault::Kill(0, 2500)), (5000, Fault::EmptyDisk(0, 2000))],
    );
    assert!(
        report.stats.hints_delivered > 0 && report.stats.recovered == 1,
        "{:?}",
        report.stats
    );
}

#[test]
fn c1_13_hint_budget_spent() {
    let knobs = Knobs {
        hint_bytes_max: 800,
        keys: 60,
        ..cluster(13)
    };
    let stats = holds(&knobs, &[(1000, Fault::Kill(0, 6000))]).at(6900);
    assert!((1..20).contains(&stats.hints_kept), "{stats:?}");
}

#[test]
fn c1_14_stopped_for_thirty_seconds() {
    let knobs = Knobs {
        safety_ms: 40_000,
        think_ms: 300,
        ..cluster(14)
    };
    holds(&knobs, &[(3000, Fault::Pause(1, 30_000))]);
}

/// The node with the full disk rejects writes, and clients that use another node are served.
#[test]
fn c1_15_full_disk() {
    let report = holds(&cluster(15), &[(2000, Fault::DiskFull(3, 6000))]);
    assert!(
        report.stats.failed * 10 < report.stats.operations,
        "{:?}",
        report.stats
    );
}

#[test]
fn c1_16_flipped_bits() {
    let plan: FaultPlan = (0..25)
        .map(|round| {
            (
                500 + 350 * round,
                Fault::Corrupt(round as usize % 5, round * 7919),
            )
        })
        .collect();
    let report = holds(
        &Knobs {
            strict: true,
            ..cluster(16)
        },
        &plan,
    );
    assert!(report.stats.refetched > 5, "{:?}", report.stats);
}

#[test]
fn c1_17_failed_sync() {
    let plan: FaultPlan = (0..8)
        .map(|round| (1000 + 1000 * round, Fault::FailSync(round as usize % 5)))
        .collect();
    holds(&cluster(17), &plan);
}

/// Wall clocks do not order writes in this bucket, so skewed or frozen clocks make no request fail.
#[test]
fn c1_22_clocks() {
    let steps = [
        (600, 0, 3_600_000),
        (600, 1, -315_576_000_000),
        (600, 2, 315_576_000_000),
        (4000, 4, 10_000),
        (5000, 4, -20_000),
    ];
    let mut plan = steps
        .map(|(at_ms, node, by_ms)| (at_ms, Fault::ClockStep(node, by_ms)))
        .to_vec();
    plan.extend((1..40).map(|tick| (250 * tick, Fault::ClockStep(3, -250))));
    let knobs = Knobs {
        strict: true,
        ..cluster(22)
    };
    assert_eq!(holds(&knobs, &plan).stats.failed, 0);
    plan.extend([(3000, Fault::Kill(2, 2000)), (6000, Fault::Split(0b00101, 1500))]);
    holds(&knobs, &plan);
}

/// A removed member returns with its old ring, data and hints, including values that have since been deleted
/// and garbage collected.
#[test]
fn c1_23_ghost() {
    let knobs = Knobs {
        nodes: 6,
        mix: DELETES,
        keys: 40,
        hot: 0,
        think_ms: 150,
        safety_ms: 20_000,
        ..cluster(23)
    };
    let plan = [
        (1000, Fault::Kill(0, 2500)),
        (4000, Fault::Members(0, 0b01_1111)),
        (16_000, Fault::Ghost(5, 13_000)),
        (16_000, Fault::Deafen(5, 2000)),
    ];
    let stats = holds(&knobs, &plan).stats;
    assert!(
        stats.reaped > 3 && (stats.spared, stats.erased, stats.set_aside) == (0, 1, 1),
        "{stats:?}"
    );
}

/// Addresses are reused: two members swap theirs, and a node of another cluster takes one over and sends
/// writes.
#[test]
fn c1_24_addresses_are_used_again() {
    let plan = [
        (1000, Fault::Swap(0, 1, 2000)),
        (3500, Fault::Stranger(2, 4000)),
        (8000, Fault::Swap(3, 4, 1000)),
        (9000, Fault::Kill(1, 500)),
    ];
    let stats = holds(&cluster(24), &plan).stats;
    assert!(stats.sloppy > 0 && stats.spared == 0, "{stats:?}");
}

/// Blind writes to a hot key are rejected at the sibling limit, but merges between replicas never are.
#[test]
fn c1_25_hot_key_of_blind_writers() {
    let knobs = Knobs {
        mix: Mix {
            register: 1,
            blind: 200,
            read: 1,
            ..Mix::default()
        },
        clients: 20,
        keys: 4,
        hot: 985,
        safety_ms: 3000,
        ..cluster(25)
    };
    let stats = holds(&knobs, &[(1000, Fault::Split(0b00011, 1500))]).stats;
    assert!(
        stats.capped > 0 && stats.capped_keys == 1,
        "only the hot key is refused: {stats:?}"
    );
    assert!(stats.siblings_max <= 5 * 100, "{stats:?}");
}

/// Despite replica outages and hinted handoff, a record never has more siblings than there are
/// read-modify-write clients.
#[test]
fn row_3_siblings_are_no_more_than_writers() {
    for clients in (2..9).rev().take(explored(7, 1) as usize) {
        let knobs = Knobs {
            strict: true,
            avoid: Some(2),
            clients,
            keys: 2,
            hot: 0,
            mix: Mix {
                register: 5,
                delete: 0,
                blind: 0,
                read: 1,
                expiring: 0,
            },
            ..cluster(clients as u64)
        };
        let plan: FaultPlan = (0..9)
            .map(|round| (800 + 1000 * round, Fault::Power(2, 500)))
            .collect();
        let report = holds(&knobs, &plan);
        let stats = report.stats;
        assert!(stats.hints_delivered > 0, "{stats:?}");
        assert!((2..=clients as u64).contains(&stats.siblings_max), "{stats:?}");
    }
}

/// One of five nodes has a slow network or disk, or is paused. Clients use other primaries, as the client
/// library does.
#[test]
fn row_17_a_slow_node_does_not_move_the_tail() {
    let slow = [
        Fault::SlowLink(0, 200, 7000),
        Fault::SlowDisk(0, 50, 7000),
        Fault::Pause(0, 5000),
    ];
    for seed in 1..=explored(5, 1) {
        let knobs = Knobs {
            avoid: Some(0),
            hot: 0,
            safety_ms: 7000,
            ..cluster(seed)
        };
        let healthy_ms = holds(&knobs, &[]).put_p99_ms;
        for fault in slow {
            let slow_ms = holds(&knobs, &[(500, fault)]).put_p99_ms;
            assert!(
                slow_ms * 2 <= healthy_ms * 3,
                "seed {seed}: {slow_ms} ms, healthy {healthy_ms} ms, with {fault:?}"
            );
        }
    }
}
