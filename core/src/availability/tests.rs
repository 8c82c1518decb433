//! Tests the availability counts and the summary sentence computed from member reports in various failure
//! scenarios.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::ring::{DesiredRing, Ring, plan};
use crate::transition::Transition;
use crate::types::{ClusterId, Incarnation, Zone};

const INCARNATION: Incarnation = Incarnation { generation: 1, id: 9 };
const MINUTE: u64 = 60_000;

fn member(index: usize) -> Member {
    Member {
        id: name(index),
        zone: Zone::new("").unwrap(),
        weight: 1,
    }
}

fn name(index: usize) -> MemberId {
    MemberId::new(format!("m{index}")).unwrap()
}

fn ring(members: usize, partitions: u32, factor: u32) -> Transition {
    let members = (0..members).map(member).collect();
    let ring = Ring::bootstrap(ClusterId([7; 16]), members, partitions, factor).unwrap();
    Transition::new(name(0), INCARNATION, Arc::new(ring), false)
}

fn needs(buckets: &[&str], n: u32, r: u32, w: u32) -> QuorumNeeds {
    QuorumNeeds {
        widened: None,
        buckets: buckets.iter().map(ToString::to_string).collect(),
        quorum: Some(Quorum::new(n, r, w).unwrap()),
    }
}

fn recovering(partitions: u32) -> MemberReport {
    MemberReport {
        unreadable: PartitionSet::all(partitions),
        ..MemberReport::default()
    }
}

fn stuck(began_ms: u64) -> MemberReport {
    MemberReport {
        stuck: PartitionSet::all(16),
        started_ms: began_ms,
        ..recovering(16)
    }
}

fn rolled_back(since_ms: u64) -> MemberReport {
    MemberReport {
        rolled_back_to_ms: Some(since_ms),
        ..stuck(900)
    }
}

fn full() -> MemberReport {
    MemberReport {
        conditions: Condition::DiskFull.into(),
        ..MemberReport::default()
    }
}

fn stalled() -> MemberReport {
    MemberReport {
        conditions: Condition::DiskStalled.into(),
        ..MemberReport::default()
    }
}

/// Reports of the unhealthy members, by index. `None` means that the member did not respond.
type UnhealthyMembers = Vec<(usize, Option<MemberReport>)>;

fn evaluate_scenario(
    transition: &Transition,
    needs: &[QuorumNeeds],
    unhealthy: UnhealthyMembers,
) -> Availability {
    let layouts = Layouts::from_transition(transition, None);
    let mut reports: BTreeMap<_, _> = layouts
        .members()
        .map(|id| (id.clone(), Some(MemberReport::default())))
        .collect();
    reports.extend(unhealthy.into_iter().map(|(index, report)| (name(index), report)));
    evaluate(&layouts, needs, &reports, |ms| format!("{ms} ms"))
}

/// A test case on a ring of 16 partitions: description; member count and N; quorum requirements; unhealthy
/// members; expected numbers of unreadable, unwritable and degraded partitions; expected sentence.
type Scenario = (
    &'static str,
    (usize, u32),
    Vec<QuorumNeeds>,
    UnhealthyMembers,
    (u32, u32, u32),
    &'static str,
);

#[test]
fn availability_summary_matches_each_failure_scenario() {
    let default_needs = || vec![needs(&[], 3, 2, 2)];
    let default_needs_with = |special: QuorumNeeds| vec![needs(&[], 3, 2, 2), special];
    let recovering_with_estimate = MemberReport {
        remaining_ms: Some(12 * MINUTE),
        ..recovering(16)
    };
    let restoring = MemberReport {
        conditions: Condition::Restoring.into(),
        ..recovering(16)
    };
    let with_exchange_times = MemberReport {
        last_compared: [(name(1), 400), (name(2), 300)].into(),
        ..MemberReport::default()
    };
    let isolated = MemberReport {
        unavailable: UnavailablePartitions { reads: 4, writes: 0 },
        ..MemberReport::default()
    };
    let starting = MemberReport {
        conditions: Condition::Confirming.into(),
        ..MemberReport::default()
    };
    let scenarios: Vec<Scenario> = vec![
        (
            "all is well",
            (3, 3),
            default_needs(),
            vec![],
            (0, 0, 0),
            "every key can be read and written now",
        ),
        (
            "one is silent",
            (3, 3),
            default_needs(),
            vec![(2, None)],
            (0, 0, 16),
            "every key can be read and written now, with fewer copies than usual: m2 does not answer",
        ),
        (
            "two are silent",
            (3, 3),
            default_needs(),
            vec![(1, None), (2, None)],
            (16, 16, 16),
            "no key can be read or written now: m1 and m2 do not answer",
        ),
        (
            "one lost its disk",
            (3, 3),
            default_needs(),
            vec![(2, Some(recovering_with_estimate.clone()))],
            (0, 0, 16),
            "every key can be read and written now, with fewer copies than usual: m2 has lost data and \
             gets it back from other members; about 12 minutes remaining",
        ),
        (
            "one lost its disk, and has no estimate yet",
            (3, 3),
            default_needs(),
            vec![(2, Some(recovering(16)))],
            (0, 0, 16),
            "every key can be read and written now, with fewer copies than usual: m2 has lost data and \
             gets it back from other members",
        ),
        (
            "one lost its disk, and another one does not answer",
            (3, 3),
            default_needs(),
            vec![(1, None), (2, Some(recovering_with_estimate.clone()))],
            (16, 0, 16),
            "no key can be read now, so writes that read first fail too (blind writes succeed): m1 does \
             not answer, m2 has lost data and gets it back from other members",
        ),
        (
            "two lost their disks and wait for each other",
            (3, 3),
            default_needs(),
            vec![
                (0, Some(with_exchange_times)),
                (1, Some(stuck(800))),
                (2, Some(stuck(900))),
            ],
            (16, 0, 16),
            "no key can be read now, so writes that read first fail too (blind writes succeed): m1 and m2 \
             have lost data that cannot be recovered from other members; writes acknowledged between 300 \
             ms and 900 ms may be lost, so an administrator must decide whether to accept the loss",
        ),
        (
            "the same, and nobody knows since when",
            (3, 3),
            default_needs(),
            vec![(1, Some(stuck(800))), (2, Some(stuck(900)))],
            (16, 0, 16),
            "no key can be read now, so writes that read first fail too (blind writes succeed): m1 and m2 \
             have lost data that cannot be recovered from other members; acknowledged writes may be lost, \
             so an administrator must decide whether to accept the loss",
        ),
        (
            "the same, and each has an older state of its data",
            (3, 3),
            default_needs(),
            vec![(1, Some(rolled_back(700))), (2, Some(rolled_back(600)))],
            (16, 0, 16),
            "no key can be read now, so writes that read first fail too (blind writes succeed): m1 and m2 \
             have lost data that cannot be recovered from other members; writes acknowledged between 600 \
             ms and 900 ms may be lost, so an administrator must decide whether to accept the loss",
        ),
        (
            "all disks are full",
            (3, 3),
            default_needs(),
            vec![(0, Some(full())), (1, Some(full())), (2, Some(full()))],
            (0, 16, 16),
            "no key can be written now, every key can be read: the disks of all 3 members are full; expand \
             them or delete keys",
        ),
        (
            "two disks are stalled",
            (3, 3),
            default_needs(),
            vec![(0, Some(stalled())), (1, Some(stalled()))],
            (0, 16, 16),
            "no key can be written now, and reads may fail too: disk writes are stalled on m0 and m1",
        ),
        (
            "one disk is full",
            (3, 3),
            default_needs(),
            vec![(1, Some(full()))],
            (0, 0, 16),
            "every key can be read and written now, with fewer copies than usual: the disk of m1 is full; \
             expand it or delete keys",
        ),
        (
            "one lost disk, and a bucket that reads from all three",
            (3, 3),
            default_needs_with(needs(&["strict"], 3, 3, 2)),
            vec![(2, Some(recovering_with_estimate))],
            (16, 0, 16),
            "no key of the bucket strict (R=3, W=2) can be read now, all other keys can be read and \
             written: m2 has lost data and gets it back from other members; about 12 minutes remaining",
        ),
        (
            "one is silent, and buckets that write to all three",
            (3, 3),
            default_needs_with(needs(&["a", "b"], 3, 2, 3)),
            vec![(2, None)],
            (0, 16, 16),
            "no key of the buckets a and b (R=2, W=3) can be written now, all other keys can be read and written: m2 does not \
             answer",
        ),
        (
            "a backup is being restored",
            (3, 3),
            default_needs(),
            (0..3).map(|index| (index, Some(restoring.clone()))).collect(),
            (16, 0, 16),
            "no key can be read now, so writes that read first fail too (blind writes succeed): a backup is being restored; if \
             the restore command has stopped, run it again",
        ),
        (
            "two have just started",
            (3, 3),
            default_needs(),
            vec![(0, Some(starting.clone())), (1, Some(starting.clone()))],
            (16, 0, 16),
            "no key can be read now, so writes that read first fail too (blind writes succeed): m0 and m1 \
             have just started and wait for a peer to confirm that local data is not stale",
        ),
        (
            "all have just started",
            (3, 3),
            default_needs(),
            (0..3).map(|index| (index, Some(starting.clone()))).collect(),
            (16, 16, 16),
            "no key can be read or written now: all 3 members have just started and wait for a peer to \
             confirm that local data is not stale",
        ),
        (
            "the disk of the only node is full",
            (1, 1),
            vec![needs(&[], 1, 1, 1)],
            vec![(0, Some(full()))],
            (0, 16, 16),
            "no key can be written now, every key can be read: the disk of m0 is full; expand it or delete \
             keys",
        ),
        (
            "one of many does not reach the others",
            (6, 3),
            default_needs(),
            vec![(4, Some(isolated))],
            (4, 0, 0),
            "m4 refuses requests for the keys of 4 of 16 partitions now, since it does not reach enough members; others serve \
             these keys",
        ),
        (
            "a bucket that no ring has room for",
            (3, 3),
            default_needs_with(QuorumNeeds {
                widened: None,
                quorum: None,
                ..needs(&["wide"], 5, 3, 3)
            }),
            vec![],
            (16, 16, 0),
            "no key of the bucket wide can be read or written now, all other keys can be read and written: \
             a bucket's replication settings do not fit the ring",
        ),
    ];
    for (description, (members, factor), needs, unhealthy, expected, sentence) in scenarios {
        let availability = evaluate_scenario(&ring(members, 16, factor), &needs, unhealthy);
        assert_eq!(availability.summary, sentence, "{description}");
        let UnavailablePartitions { reads, writes } = availability.unavailable;
        assert_eq!((reads, writes, availability.degraded), expected, "{description}");
    }
}

#[test]
fn command_is_suggested_only_when_manual_intervention_is_needed() {
    let default_needs = [needs(&[], 3, 2, 2)];
    let availability_with = |unhealthy| evaluate_scenario(&ring(3, 16, 3), &default_needs, unhealthy);
    assert_eq!(availability_with(vec![(1, None), (2, None)]).command, None);
    let stalled = availability_with(vec![(1, Some(stuck(800))), (2, Some(stuck(900)))]);
    assert_eq!(
        (stalled.stuck, stalled.command),
        (16, Some("dynamoctl accept-loss --yes"))
    );
    assert_eq!(stalled.failed, ["m1 suspect", "m2 suspect"]);
    let disks_full = availability_with((0..3).map(|index| (index, Some(full()))).collect());
    assert_eq!(disks_full.command, Some("dynamoctl delete --help"));
    assert_eq!(
        disks_full.failed,
        ["m0 disk_full", "m1 disk_full", "m2 disk_full"]
    );
}

/// With more members than replicas, only some partitions have two unreachable primaries.
#[test]
fn only_the_partitions_that_miss_a_quorum_are_counted() {
    let transition = ring(6, 64, 3);
    let layouts = Layouts::from_transition(&transition, None);
    let has_two_unreachable = |partition: &u32| {
        let primaries = layouts.base().primaries(PartitionId(*partition));
        let unreachable =
            [&name(1), &name(2), &name(4)].map(|id| layouts.base().ring().index_of(id).unwrap());
        primaries
            .iter()
            .filter(|index| unreachable.contains(&usize::from(**index)))
            .count()
            > 1
    };
    let expected = (0..64).filter(has_two_unreachable).count() as u32;
    let availability = evaluate_scenario(
        &transition,
        &[needs(&[], 3, 2, 2)],
        vec![(1, None), (2, None), (4, None)],
    );
    assert!((1..64).contains(&expected));
    // Fallback nodes accept writes, but an empty fallback does not count towards a read quorum.
    assert_eq!(
        availability.unavailable,
        UnavailablePartitions {
            reads: expected,
            writes: 0
        }
    );
    let prefix = format!(
        "some keys in {expected} of 64 partitions cannot be read now, so writes that read first fail too (blind writes succeed): "
    );
    assert!(
        availability.summary.starts_with(&prefix),
        "{}",
        availability.summary
    );
}

/// When no member accepts hints, a write needs a quorum of primaries.
#[test]
fn exhausted_hint_budget_fails_writes_when_two_primaries_are_down() {
    let declines = Some(MemberReport {
        declines_hints: true,
        ..MemberReport::default()
    });
    let transition = ring(6, 64, 3);
    let availability_with = |unreachable: &[usize]| {
        let unhealthy =
            (0..6).map(|index| (index, declines.clone().filter(|_| !unreachable.contains(&index))));
        evaluate_scenario(&transition, &[needs(&[], 3, 2, 2)], unhealthy.collect())
    };
    assert_eq!(
        availability_with(&[1]).unavailable,
        UnavailablePartitions::default()
    );
    let UnavailablePartitions { reads, writes } = availability_with(&[1, 2, 4]).unavailable;
    assert!(writes > 0 && writes == reads, "{reads} {writes}");
}

#[test]
fn write_availability_includes_new_replicas_during_ring_transition() {
    let mut transition = ring(3, 16, 3);
    let target = DesiredRing {
        members: (0..4).map(member).collect(),
        partitions: 16,
        ..DesiredRing::default()
    };
    let planned = plan(&Placement::new(Arc::clone(transition.base())), 2, &target).unwrap();
    transition.propose(planned.ring, BTreeSet::new()).unwrap();
    let default_needs = [needs(&[], 3, 2, 2)];
    let availability_with = |unhealthy| evaluate_scenario(&transition, &default_needs, unhealthy);
    let healthy_summary = "every key can be read and written now";
    assert_eq!(availability_with(vec![]).summary, healthy_summary);
    let new = availability_with(vec![(3, None)]);
    assert_eq!((new.summary.as_str(), new.degraded), (healthy_summary, 0));
    // In partitions where the unreachable new member replaces another member, a second unreachable member
    // breaks the write quorum.
    let both = availability_with(vec![(2, None), (3, None)]);
    assert_eq!(both.unavailable.reads, 0);
    assert!((1..16).contains(&both.unavailable.writes), "{}", both.summary);
    let summary = availability_with(vec![(1, None), (2, None), (3, None)]).summary;
    assert!(summary.contains("m1, m2 and m3 do not answer"), "{summary}");
}

#[test]
fn partition_set_round_trips_as_a_bitmap() {
    let set: PartitionSet = [PartitionId(0), PartitionId(9)].into_iter().collect();
    assert_eq!(set.as_bytes(), [1, 2]);
    let decoded = PartitionSet::from_bytes(set.as_bytes());
    let partitions: Vec<u32> = (0..100)
        .filter(|partition| decoded.contains(PartitionId(*partition)))
        .collect();
    assert_eq!(partitions, [0, 9]);
    assert!(PartitionSet::from_bytes(&[0, 0]).is_empty() && !PartitionSet::all(1).is_empty());
}
