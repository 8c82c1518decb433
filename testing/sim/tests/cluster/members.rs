//! Scripted runs in which members join, leave, and are declared dead and replaced while other members fail.

use dynamo_core::{admission::Task, coordinator::ReadRepair};
use dynamo_history::{case_count, is_exhaustive};
use dynamo_sim::knobs::OperationMix;
use dynamo_sim::nemesis::{Fault, FaultPlan};
use dynamo_sim::report::Stats;
use dynamo_sim::{Knobs, Report};

use super::support::{DELETES, cluster, five_with_spare, run_and_check, single_replica};

const FIVE: u32 = 0b1_1111;
const SIX: u32 = FIVE | 1 << 5;

/// The joining node loses power halfway through the handoff. The handoff resumes, and no read misses a write
/// (I15).
#[test]
fn scale_out_resumes_after_receiver_loses_power_mid_transfer() {
    for seed in 1..=case_count(5, 1) {
        let knobs = Knobs {
            write_ms: 20,
            ..five_with_spare(seed)
        };
        let mut plan: FaultPlan = vec![(3000, Fault::Members(0, SIX))];
        let undisturbed = run_and_check(&knobs, &plan);
        let total_pulled = undisturbed.stats.pulled;
        let killed_ms = first_time_ms(&undisturbed, |stats| 2 * stats.pulled >= total_pulled);
        assert!(
            undisturbed.at(killed_ms).pulled < total_pulled,
            "the handoff finished before the power loss"
        );
        plan.push((killed_ms, Fault::PowerLoss(5, 1500)));
        let report = run_and_check(&knobs, &plan);
        let waiting = report.at(killed_ms + 1400);
        assert_eq!((waiting.transitions, waiting.released), (0, 0), "{waiting:?}");
        assert_eq!(
            (report.stats.transitions, report.members.len()),
            (1, 6),
            "{:?}",
            report.stats
        );
    }
}

/// The joining nodes accept only each other's connections.
#[test]
fn scale_out_waits_for_nodes_that_no_member_can_connect_to() {
    check_that_scale_out_waits_for(Fault::Firewall(0b110_0000, false, 15_000));
}

#[test]
fn scale_out_waits_for_nodes_that_cannot_connect_to_each_other() {
    check_that_scale_out_waits_for(Fault::FirewallWithin(0b110_0000, 15_000));
}

/// Adds the nodes 5 and 6 during a fault that lasts 15 s, and that they have had since their start.
fn check_that_scale_out_waits_for(fault: Fault) {
    for seed in 1..=case_count(5, 1) {
        let knobs = Knobs {
            nodes: 7,
            spare_nodes: 2,
            safety_ms: 18_000,
            ..five_with_spare(seed)
        };
        let plan = vec![
            (0, fault),
            (100, Fault::Kill(5, 100)),
            (100, Fault::Kill(6, 100)),
            (3000, Fault::Members(0, 0b111_1111)),
        ];
        let report = run_and_check(&knobs, &plan);
        let waiting = report.at(14_900);
        assert!(waiting.pulled > 0, "{waiting:?}");
        assert_eq!((waiting.transitions, waiting.released), (0, 0), "{waiting:?}");
        assert_eq!(report.members.len(), 7, "{:?}", report.stats);
    }
}

/// Returns the first time in the plan at which the statistics satisfy `predicate`.
fn first_time_ms(report: &Report, predicate: impl Fn(&Stats) -> bool) -> u64 {
    report.timeline.iter().position(predicate).unwrap() as u64 * Report::TIMELINE_MS
}

/// While one member is down and another is partitioned, the decommissioning of a third waits and that member
/// keeps its data.
#[test]
fn decommission_waits_for_down_and_partitioned_members() {
    for seed in 1..=case_count(5, 1) {
        let knobs = five_with_spare(seed);
        let plan = vec![
            (2000, Fault::Kill(1, 6000)),
            (2000, Fault::Netsplit(1 << 2, 6000)),
            (2500, Fault::Members(0, FIVE & !(1 << 4))),
        ];
        let report = run_and_check(&knobs, &plan);
        let waiting = report.at(7900);
        assert_eq!(
            (waiting.proposed, waiting.transitions, waiting.released),
            (1, 0, 0),
            "{waiting:?}"
        );
        assert_eq!(
            (report.stats.erased, report.members),
            (1, vec![0, 1, 2, 3]),
            "{:?}",
            report.stats
        );
    }
}

/// Two joins and one leave are requested simultaneously at three members. One ring wins, and the other
/// changes are requested again. The amount of data moved is tested in `core/tests/ring`.
#[test]
fn concurrent_joins_and_leave_converge_on_one_ring() {
    for seed in 1..=case_count(5, 1) {
        let knobs = Knobs {
            nodes: 7,
            spare_nodes: 2,
            safety_ms: 18_000,
            ..five_with_spare(seed)
        };
        let targets = [FIVE | 1 << 5, FIVE | 1 << 6, FIVE & !(1 << 4)];
        let mut plan: FaultPlan = (0..3)
            .zip(targets)
            .map(|(node, members)| (2000, Fault::Members(node, members)))
            .collect();
        plan.extend([
            (7000, Fault::Members(0, SIX | 1 << 6)),
            (12_000, Fault::Members(2, 0b110_1111)),
        ]);
        let report = run_and_check(&knobs, &plan);
        let after_first_change = report.at(6900);
        // A member can report that its proposal has already lost. The administrator then repeats the request.
        assert!(
            matches!(
                (after_first_change.proposed, after_first_change.transitions),
                (3 | 4, 1)
            ),
            "{after_first_change:?}"
        );
        assert_eq!(report.members, [0, 1, 2, 3, 5, 6], "{:?}", report.stats);
    }
}

/// One zone loses power, and a disk in another zone is wiped.
#[test]
fn invariants_hold_with_zone_outage_and_disk_loss_in_another_zone() {
    let plan = vec![
        (2000, Fault::PowerLoss(0, 6000)),
        (2000, Fault::PowerLoss(3, 6000)),
        (3000, Fault::WipeDisk(1, 1000)),
    ];
    let report = run_and_check(&cluster(21), &plan);
    assert!(report.stats.hints_stored > 0, "{:?}", report.stats);
}

/// One zone loses power, and a member in another zone is declared dead. Every acknowledged write is in two
/// zones, so none is lost. With R = 1, reads continue.
#[test]
fn zone_outage_plus_dead_member_in_another_zone_loses_no_write() {
    for seed in 1..=case_count(5, 1) {
        let knobs = Knobs {
            r: 1,
            clients: 12,
            mix: OperationMix {
                read: 15,
                ..cluster(seed).mix
            },
            ..five_with_spare(seed)
        };
        let plan = vec![
            (2000, Fault::PowerLoss(0, 6000)),
            (2000, Fault::PowerLoss(3, 6000)),
            (2000, Fault::DeclareDead(1, seed, 30_000)),
        ];
        let report = run_and_check(&knobs, &plan);
        let (before, during_outage) = (report.at(3500), report.at(7900));
        assert!(
            during_outage.reads > before.reads + 10,
            "{before:?} {during_outage:?}"
        );
        assert_eq!(
            during_outage.transitions, 0,
            "the transition must wait for the zone: {during_outage:?}"
        );
        assert_nothing_forfeited(&report, 1);
        assert!(!report.members.contains(&1), "{:?}", report.members);
    }
}

/// Asserts that `dead` members died and that no acknowledged write was lost with them.
fn assert_nothing_forfeited(report: &Report, dead: u64) {
    let stats = &report.stats;
    assert_eq!((stats.dead, stats.forfeited), (dead, 0), "{stats:?}");
}

/// A member joins, leaves or is replaced, or two changes are requested at once, while each kind of fault hits
/// the nodes involved.
#[test]
fn membership_changes_complete_under_each_kind_of_fault() {
    let changes: [&[Fault]; 4] = [
        &[Fault::Members(0, SIX)],
        &[Fault::Members(0, FIVE & !(1 << 4))],
        &[Fault::Members(0, SIX & !(1 << 4))],
        &[Fault::Members(0, SIX), Fault::Members(2, FIVE & !(1 << 4))],
    ];
    let faults = |round: u64| {
        let node = round as usize % 6;
        [
            Fault::Netsplit(0b01_0101 << (round % 2), 700),
            Fault::OneWay(node, round.is_multiple_of(2), 700),
            Fault::Kill(node, 700),
            Fault::PowerLoss(node, 700),
            Fault::Pause(node, 700),
        ]
    };
    for (index, change) in changes.into_iter().enumerate() {
        for kind in (0..5).filter(|kind| is_exhaustive() || kind % 4 == index) {
            let knobs = five_with_spare(kind as u64 + 1);
            let mut plan: FaultPlan = (0..10)
                .map(|round| (2100 + 900 * round, faults(round)[kind]))
                .collect();
            plan.extend(change.iter().map(|change| (2000, *change)));
            let stats = run_and_check(&knobs, &plan).stats;
            assert!(
                stats.transitions == 1 && stats.pulled > 0,
                "{change:?}, {kind}: {stats:?}"
            );
        }
    }
}

/// A whole zone is partitioned, or is lost with its disks and declared dead. Acknowledged writes are in two
/// zones. The other zones accept writes throughout, and serve all requests once they have taken over the
/// zone's data.
#[test]
fn zone_partition_or_permanent_zone_loss_loses_no_acknowledged_write() {
    for seed in 1..=case_count(5, 1) {
        let knobs = Knobs {
            strict: false,
            ..five_with_spare(seed)
        };
        let zone_partition = vec![(3000, Fault::Netsplit(0b00_1001, 8000))];
        let zone_loss = vec![
            (3000, Fault::DeclareDead(0, seed, 30_000)),
            (3000, Fault::DeclareDead(3, seed, 30_000)),
        ];
        for plan in [zone_partition, zone_loss] {
            let report = run_and_check(&knobs, &plan);
            let (begin, end) = (report.at(4500), report.at(11_000));
            assert!(end.acked > begin.acked + 50, "{begin:?} {end:?}");
            assert_eq!(report.stats.forfeited, 0, "{:?}", report.stats);
        }
        // With strict quorums, every acknowledged write is on two primaries in different zones.
        let strict = five_with_spare(seed);
        let zone_loss = vec![
            (3000, Fault::DeclareDead(0, seed, 30_000)),
            (3000, Fault::DeclareDead(3, seed, 30_000)),
        ];
        let report = run_and_check(&strict, &zone_loss);
        assert_nothing_forfeited(&report, 2);
        assert!(
            report.members.iter().all(|node| ![0, 3].contains(node)),
            "{:?}",
            report.members
        );
    }
}

/// The cluster replaces a member that is declared dead without waiting for it to return.
#[test]
fn ring_transition_does_not_wait_for_a_member_declared_dead() {
    for seed in 1..=case_count(10, 1) {
        let knobs = five_with_spare(seed);
        let plan = vec![(3000, Fault::DeclareDead(1, seed, 60_000))];
        let report = run_and_check(&knobs, &plan);
        assert_eq!(report.at(11_900).transitions, 1, "{:?}", report.stats);
        assert_nothing_forfeited(&report, 1);
        assert!(!report.members.contains(&1), "{:?}", report.members);
    }
}

/// A member dies while a suspect store relies on it for recovery. The suspect store and the new holders
/// recover from the remaining members.
#[test]
fn suspect_store_recovers_without_a_member_declared_dead() {
    for seed in 1..=case_count(10, 1) {
        let knobs = five_with_spare(seed);
        let plan = vec![
            (3000, Fault::WipeDisk(2, 500)),
            (3300, Fault::DeclareDead(1, seed, 60_000)),
        ];
        let before = run_and_check(&knobs, &plan).at(11_900);
        assert_eq!((before.faults_skipped, before.dead), (0, 1), "{before:?}");
        assert!(before.transitions == 1 && before.recovered >= 1, "{before:?}");
    }
}

/// Records are corrupted while a member is permanently lost. They must be refetched from the remaining
/// primaries, or the new holders would wait forever for unreadable records.
#[test]
fn corrupt_record_is_refetched_without_a_member_declared_dead() {
    let mut refetched = 0;
    for seed in 1..=case_count(10, 1) {
        let knobs = five_with_spare(seed);
        let mut plan = vec![(3000, Fault::DeclareDead(1, seed, 60_000))];
        plan.extend((0..40).map(|nth| {
            (
                3001 + nth,
                Fault::Corrupt([0, 2, 3, 4][nth as usize % 4], 3 * nth),
            )
        }));
        let before = run_and_check(&knobs, &plan).at(11_900);
        assert_eq!((before.dead, before.transitions), (1, 1), "{before:?}");
        refetched += before.refetched;
    }
    assert!(refetched > case_count(10, 1), "{refetched}");
}

/// Two primaries accept a write that the third misses, and one of the two dies. Its replacement must pull
/// from both survivors, because either one alone may lack acknowledged writes.
#[test]
fn dead_member_replacement_pulls_from_all_surviving_primaries() {
    for seed in 1..=case_count(10, 1) {
        let knobs = Knobs {
            hint_bytes_max: 0,
            anti_entropy: false,
            read_repair: ReadRepair::Off,
            ..five_with_spare(seed)
        };
        let plan = vec![
            (2000, Fault::Kill(2, 2000)),
            (4100, Fault::DeclareDead(1, seed, 60_000)),
        ];
        let stats = run_and_check(&knobs, &plan).stats;
        assert_eq!((stats.dead, stats.forfeited), (1, 0), "{stats:?}");
    }
}

/// A partition's only primary dies after a new holder has pulled the partition. A ring without that holder
/// then supersedes the proposal, and the partition's next owner must still fetch the data from that holder.
#[test]
fn data_held_only_by_an_owner_in_a_superseded_ring_is_not_lost() {
    let mut superseded = 0;
    for seed in 1..=case_count(5, 1) {
        let knobs = single_replica(seed);
        let mut plan: FaultPlan = vec![(2000, Fault::Members(0, SIX))];
        let undisturbed = run_and_check(&knobs, &plan);
        let dies_ms = first_time_ms(&undisturbed, |stats| 2 * stats.pulled >= undisturbed.stats.pulled);
        plan.extend([
            (dies_ms, Fault::DeclareDead(1, seed, 60_000)),
            (dies_ms, Fault::Members(0, FIVE & !(1 << 1))),
        ]);
        superseded += run_and_check(&knobs, &plan).stats.superseded_proposals;
    }
    assert!(superseded > case_count(2, 0), "{superseded}");
}

/// A member leaves, and one of its successors dies when all others read from the next ring. That ring takes
/// effect, but the leaving member keeps all its data until yet another ring serves.
#[test]
fn leaving_member_keeps_its_data_when_its_successor_dies() {
    for seed in 1..=case_count(3, 1) {
        let knobs = single_replica(seed);
        let leave = (2000, Fault::Members(0, FIVE & !(1 << 4)));
        // Another successor must be the last to have its data.
        let transfer = Task::ALL.iter().position(|task| *task == Task::Transfer).unwrap();
        let delay = (1900, Fault::PauseTask(0, transfer, 2500));
        let serves_ms = first_time_ms(&run_and_check(&knobs, &[delay, leave]), |stats| {
            stats.transitions == 1
        });
        // Find a timing in which the successor reports that it is synced, but does not learn that all members
        // are.
        let is_reproduced = (serves_ms.saturating_sub(1000).max(2000)..serves_ms)
            .rev()
            .step_by(50)
            .any(|hold_gossip_ms| {
                let dies_ms = hold_gossip_ms + 1000;
                let report = run_and_check(
                    &knobs,
                    &[
                        delay,
                        leave,
                        (hold_gossip_ms, Fault::HoldGossip(1, 3000)),
                        (dies_ms, Fault::DeclareDead(1, seed, 60_000)),
                    ],
                );
                assert!(!report.members.contains(&1), "{:?}", report.members);
                // If the successor had taken the last step, releasing the leaving member would be correct.
                report.stats.lost_while_reading == 0
                    && report.at(dies_ms).transitions == 0
                    && report.stats.transitions > 1
            });
        assert!(
            is_reproduced,
            "seed {seed}: the ring that lists the dead successor never served"
        );
    }
}

/// A partitioned member accepts writes alone and is then declared dead. Only those writes are lost.
#[test]
fn declaring_a_member_dead_loses_only_its_unreplicated_writes() {
    let mut forfeited = 0;
    for seed in 1..=case_count(10, 1) {
        let knobs = Knobs {
            r: 3,
            w: 1,
            // Use mostly blind writes, because a read-modify-write would need the other replicas.
            mix: OperationMix {
                blind: 20,
                ..cluster(seed).mix
            },
            ..five_with_spare(seed)
        };
        let plan = vec![
            (3000, Fault::Netsplit(1 << 1, 1000)),
            (3900, Fault::DeclareDead(1, seed, 60_000)),
        ];
        let stats = run_and_check(&knobs, &plan).stats;
        assert_eq!(stats.dead, 1, "{stats:?}");
        forfeited += stats.forfeited;
    }
    assert!(forfeited > case_count(20, 1), "{forfeited}");
}

/// A dead member returns with its old disk, which has hints and values that have since been deleted. It hands
/// them off or, if they may have been garbage collected, quarantines them. It may then join as a new member.
#[test]
fn returning_dead_member_discards_its_store_and_rejoins_as_new() {
    for (seed, forgets_dead) in (1..=case_count(5, 1)).flat_map(|seed| [(seed, false), (seed, true)]) {
        let knobs = Knobs {
            forgets_dead,
            mix: DELETES,
            keys: 40,
            think_ms: 150,
            strict: false,
            anti_entropy: false,
            safety_ms: 24_000,
            ..five_with_spare(seed)
        };
        let plan = [
            (2000, Fault::Kill(0, 1900)),
            (3800, Fault::DeclareDead(1, seed, 12_000)),
            (15_700, Fault::HoldGossip(1, 4000)),
            (22_000, Fault::Members(2, SIX)),
        ];
        let report = run_and_check(&knobs, &plan);
        assert_eq!(
            report.stats.quarantined,
            u64::from(forgets_dead),
            "{:?}",
            report.stats
        );
        assert!(report.members.contains(&1), "{:?}", report.members);
    }
}
