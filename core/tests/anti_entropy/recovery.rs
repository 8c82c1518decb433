//! Tests of suspect stores: the restrictions during recovery, and the conditions for completing it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dynamo_core::anti_entropy::{ExchangeMode, ExchangeReport};
use dynamo_core::recovery::{Recovery, RecoveryProgress};
use dynamo_core::ring::{Member, Placement, Ring};
use dynamo_core::types::{ClusterId, MemberId, PartitionId, Zone};

use super::support::{PARTITION, Replica, equal_pair, exchange, keys, member};

const START_MS: u64 = 1000;
const DEADLINE_MS: u64 = 30_000;
const EARLIEST_MS: u64 = START_MS + DEADLINE_MS;
const COMPLETE: ExchangeReport = ExchangeReport {
    keys_pulled: 0,
    keys_pushed: 0,
    hashes_compared: 1,
    keys_compared: 0,
    finished: true,
    complete: true,
    peer_suspect: false,
    merged: true,
    not_ready: false,
};
const SUSPECT: ExchangeReport = ExchangeReport {
    complete: false,
    peer_suspect: true,
    merged: false,
    ..COMPLETE
};

fn others(n: u32) -> BTreeSet<MemberId> {
    (1..n).map(|number| member(&format!("m{number}"))).collect()
}

/// Starts the recovery of one partition with `n` replicas.
fn recovery(n: u32, lowest_w: u32) -> Recovery {
    let mut recovery = Recovery::begin(START_MS, DEADLINE_MS);
    recovery.set_partitions(BTreeMap::from([(PARTITION, others(n))]), lowest_w);
    recovery
}

/// Completes exchanges until the partition is recovered, and returns the number of exchanges.
fn recover(recovery: &mut Recovery, random: u64) -> u32 {
    let mut count = 0;
    while !recovery.can_serve_reads(PARTITION) {
        let (partition, source) = recovery.next(EARLIEST_MS, &|_| true, random).unwrap();
        assert!(recovery.on_exchange_ended(partition, &source, EARLIEST_MS, &COMPLETE));
        count += 1;
    }
    count
}

/// Checks a precomputed table of (N, W, required sources).
#[test]
fn partition_recovers_after_min_n_minus_1_n_minus_w_plus_1_sources() {
    let table = [
        (1, 1, 0),
        (2, 1, 1),
        (2, 2, 1),
        (3, 1, 2),
        (3, 2, 2),
        (3, 3, 1),
        (4, 2, 3),
        (4, 3, 2),
        (4, 4, 1),
        (5, 1, 4),
        (5, 2, 4),
        (5, 3, 3),
        (5, 4, 2),
        (5, 5, 1),
    ];
    for (n, w, sources) in table {
        for random in 0..20 {
            let mut recovery = recovery(n, w);
            assert_eq!(recovery.is_recovered(), sources == 0, "N = {n}, W = {w}");
            assert_eq!(recovery.progress().exchanges_left, sources as usize);
            assert_eq!(recover(&mut recovery, random), sources, "N = {n}, W = {w}");
            assert!(recovery.is_recovered());
            assert_eq!(recovery.next(EARLIEST_MS, &|_| true, random), None);
        }
    }
}

/// The required sources intersect every set of W replicas that acknowledged a write, even a set that includes
/// this node's lost disk. The exception is a write that only this node acknowledged.
#[test]
fn recovery_sources_intersect_every_write_quorum() {
    for n in 1..=5u32 {
        for w in 1..=n {
            let needed = recovery(n, w).progress().exchanges_left as u32;
            // Bit 0 is this node.
            let sets = || (0..1u32 << n).filter(|set| set.count_ones() == w && *set != 1);
            let pulled = (0..1u32 << n).filter(|set| set & 1 == 0 && set.count_ones() == needed);
            for pulled in pulled {
                assert!(sets().all(|acked| acked & pulled != 0), "N = {n}, W = {w}");
            }
            // With one source fewer, a write could be missed.
            let fewer = (0..1u32 << n).filter(|set| set & 1 == 0 && set.count_ones() + 1 == needed);
            for fewer in fewer {
                assert!(
                    sets().any(|acked| acked & fewer == 0),
                    "N = {n}, W = {w}: more than needed"
                );
            }
        }
    }
}

/// Until the longest request deadline has passed, a request that counted the lost disk's acknowledgement may
/// still be in flight.
#[test]
fn exchange_started_before_the_longest_deadline_expires_does_not_count() {
    let mut recovery = recovery(3, 2);
    assert_eq!(recovery.earliest_ms(), EARLIEST_MS);
    assert_eq!(recovery.next(EARLIEST_MS - 1, &|_| true, 7), None);
    for source in others(3) {
        assert!(!recovery.on_exchange_ended(PARTITION, &source, EARLIEST_MS - 1, &COMPLETE));
    }
    assert!(!recovery.can_serve_reads(PARTITION) && !recovery.is_recovered());
    recover(&mut recovery, 3);
}

#[test]
fn suspect_or_unreachable_member_is_not_a_recovery_source() {
    let mut recovery = recovery(3, 2);
    let (good, suspect) = (member("m1"), member("m2"));
    for random in 0..20 {
        let (partition, source) = recovery
            .next(EARLIEST_MS, &|member| *member == good, random)
            .unwrap();
        assert_eq!(source, good);
        // An exchange is incomplete if the source turns out to be suspect.
        assert!(!recovery.on_exchange_ended(partition, &suspect, EARLIEST_MS, &SUSPECT));
        assert!(!recovery.on_exchange_ended(partition, &good, EARLIEST_MS, &SUSPECT));
    }
    assert_eq!(recovery.progress().exchanges_left, 2);
    let non_primary = member("m9");
    assert!(
        !recovery.on_exchange_ended(PARTITION, &non_primary, EARLIEST_MS, &COMPLETE),
        "no primary"
    );
    assert!(recovery.on_exchange_ended(PARTITION, &good, EARLIEST_MS, &COMPLETE));
    assert!(
        recovery.on_exchange_ended(PARTITION, &good, EARLIEST_MS, &COMPLETE),
        "again"
    );
    assert!(
        !recovery.can_serve_reads(PARTITION),
        "the same source twice is one source"
    );
    assert_eq!(recovery.next(EARLIEST_MS, &|member| *member == good, 0), None);
    assert_eq!(
        recovery.next(EARLIEST_MS, &|_| true, 0),
        Some((PARTITION, suspect))
    );
}

#[test]
fn exchanges_are_chosen_randomly_and_serialized_per_partition() {
    let partitions = || (0..4).map(|id| (PartitionId(id), others(3))).collect();
    let mut firsts = BTreeSet::new();
    for random in 0..200 {
        let mut recovery = Recovery::begin(START_MS, DEADLINE_MS);
        recovery.set_partitions(partitions(), 2);
        let mut seen = BTreeSet::new();
        firsts.insert(recovery.next(EARLIEST_MS, &|_| true, random).unwrap());
        for _ in 0..3 {
            let (partition, _) = recovery.next(EARLIEST_MS, &|_| true, random).unwrap();
            assert!(seen.insert(partition), "{partition:?} twice at once");
        }
        assert_eq!(recovery.next(EARLIEST_MS, &|_| true, random), None);
    }
    assert_eq!(firsts.len(), 8, "every partition with every source");
}

#[test]
fn partitions_recover_independently() {
    let mut recovery = Recovery::begin(START_MS, DEADLINE_MS);
    assert!(
        !recovery.is_recovered() && !recovery.can_serve_reads(PARTITION),
        "before the ring is known"
    );
    let (one, two, foreign) = (PartitionId(1), PartitionId(2), PartitionId(3));
    recovery.set_partitions([one, two].map(|id| (id, others(3))).into(), 3);
    assert!(recovery.on_exchange_ended(one, &member("m2"), EARLIEST_MS, &COMPLETE));
    assert!(recovery.can_serve_reads(one) && !recovery.can_serve_reads(two));
    assert!(
        !recovery.can_serve_reads(foreign),
        "a fallback is suspect until all partitions recover"
    );
    let progress = RecoveryProgress {
        partitions: 2,
        recovered: 1,
        exchanges_left: 1,
        stuck: 0,
    };
    assert_eq!(recovery.progress(), progress);
    assert!(
        recovery.force_recovered(two),
        "the administrator accepts a possible loss"
    );
    assert!(!recovery.force_recovered(two) && !recovery.force_recovered(one));
    assert!(recovery.is_recovered());
    assert!(
        !recovery.can_serve_reads(foreign),
        "a later ring may assign this partition, which was never pulled"
    );
}

/// Two suspect stores that need each other wait forever, and the partition is reported as stuck. Waiting for
/// an unreachable source does not count as stuck. Uses real exchange reports, with the two sources in either
/// order.
#[test]
fn partition_is_stuck_with_too_few_intact_sources() {
    for suspect_first in [false, true] {
        let (mut a, mut intact) = equal_pair(&keys(3));
        let mut emptied = Replica::new(9);
        (a.suspect, emptied.suspect) = (true, true);
        let mut recovery = recovery(3, 2);
        let stuck = |recovery: &Recovery| recovery.progress().stuck;
        recovery.on_exchange_ended(PARTITION, &member("m1"), EARLIEST_MS, &ExchangeReport::default());
        assert_eq!(stuck(&recovery), 0, "the peer is down");
        for suspect in [suspect_first, !suspect_first] {
            let (source, peer) = if suspect {
                ("m1", &mut emptied)
            } else {
                ("m2", &mut intact)
            };
            let report = exchange(&mut a, peer, recovery.mode(PARTITION)).report;
            assert_eq!(
                recovery.is_newly_suspect(PARTITION, &member(source), &report),
                suspect
            );
            recovery.on_exchange_ended(PARTITION, &member(source), EARLIEST_MS, &report);
            assert!(!recovery.is_newly_suspect(PARTITION, &member(source), &report));
        }
        assert_eq!((stuck(&recovery), recovery.is_recovered()), (1, false));
        assert_eq!(recovery.stuck().collect::<Vec<_>>(), [PARTITION]);
        emptied.suspect = false;
        let report = exchange(&mut a, &mut emptied, recovery.mode(PARTITION)).report;
        recovery.on_exchange_ended(PARTITION, &member("m1"), EARLIEST_MS, &report);
        assert_eq!((stuck(&recovery), recovery.is_recovered()), (0, true));
    }
}

/// A store has nothing to recover while no ring lists it, but must recover as soon as a ring does.
#[test]
fn partitions_assigned_by_a_later_ring_are_also_recovered() {
    let mut recovery = Recovery::begin(START_MS, DEADLINE_MS);
    recovery.set_partitions(BTreeMap::new(), 2);
    assert!(recovery.is_recovered() && !recovery.can_serve_reads(PARTITION));
    recovery.set_partitions([(PARTITION, others(3))].into(), 2);
    assert!(!recovery.is_recovered() && !recovery.can_serve_reads(PARTITION));
    recover(&mut recovery, 3);
    assert!(recovery.is_recovered());
}

#[test]
fn ring_change_keeps_progress_only_from_remaining_primaries() {
    let set = |names: &[&str]| names.iter().map(|name| member(name)).collect::<BTreeSet<_>>();
    let (one, two, three) = (PartitionId(1), PartitionId(2), PartitionId(3));
    let mut recovery = Recovery::begin(START_MS, DEADLINE_MS);
    recovery.set_partitions([one, two].map(|id| (id, set(&["a", "b"]))).into(), 2);
    for source in ["a", "b"] {
        recovery.on_exchange_ended(one, &member(source), EARLIEST_MS, &COMPLETE);
    }
    recovery.on_exchange_ended(two, &member("a"), EARLIEST_MS, &COMPLETE);
    // `c` replaces `a`, and a third partition is added.
    recovery.set_partitions([one, two, three].map(|id| (id, set(&["b", "c"]))).into(), 2);
    assert!(recovery.can_serve_reads(one), "recovery is permanent");
    assert!(recovery.on_exchange_ended(two, &member("b"), EARLIEST_MS, &COMPLETE));
    assert!(
        !recovery.can_serve_reads(two),
        "a pull from a former primary does not count"
    );
    assert!(recovery.on_exchange_ended(two, &member("c"), EARLIEST_MS, &COMPLETE));
    assert!(recovery.can_serve_reads(two) && !recovery.can_serve_reads(three));
    recovery.set_partitions([(one, set(&["b", "c"]))].into(), 2);
    assert!(recovery.is_recovered(), "lost partitions need no recovery");
}

#[test]
fn recovery_derives_partitions_and_sources_from_the_ring() {
    let zone = Zone::new("").unwrap();
    let members = ["a", "b", "c", "d"].map(|name| Member {
        id: member(name),
        zone: zone.clone(),
        weight: 1,
    });
    let ring = Ring::bootstrap(ClusterId([1; 16]), members.into(), 16, 3).unwrap();
    let placement = Placement::new(Arc::new(ring));
    let mut recovery = Recovery::begin(START_MS, DEADLINE_MS);
    recovery.apply_placement(&placement, &member("b"), 2, &BTreeSet::new(), START_MS);
    assert_eq!(
        recovery.progress().partitions,
        placement.replica_partitions(1) as usize
    );
    assert_eq!(
        recovery.progress().exchanges_left,
        2 * recovery.progress().partitions
    );
    let mut random = 0;
    while let Some((partition, source)) = recovery.next(EARLIEST_MS, &|_| true, random) {
        let source_index = placement.ring().index_of(&source).unwrap();
        assert!(source != member("b"));
        assert!(placement.is_primary(partition, 1) && placement.is_primary(partition, source_index));
        recovery.on_exchange_ended(partition, &source, EARLIEST_MS, &COMPLETE);
        random += 7;
    }
    assert!(recovery.is_recovered());
}

/// Doubling the partition count renumbers the partitions, so the same id refers to a different key range.
#[test]
fn partition_count_change_resets_recovery_progress() {
    let members = ["a", "b", "c"].map(|name| Member {
        id: member(name),
        zone: Zone::new("").unwrap(),
        weight: 1,
    });
    let placement = |partitions| {
        let ring = Ring::bootstrap(ClusterId([1; 16]), members.clone().into(), partitions, 3).unwrap();
        Placement::new(Arc::new(ring))
    };
    let place = |recovery: &mut Recovery, partitions, now_ms| {
        recovery.apply_placement(&placement(partitions), &member("b"), 2, &BTreeSet::new(), now_ms);
    };
    let mut recovery = Recovery::begin(START_MS, DEADLINE_MS);
    place(&mut recovery, 8, START_MS);
    let in_progress = recovery.next(EARLIEST_MS, &|_| true, 0).unwrap();
    for partition in (0..8).map(PartitionId) {
        for source in ["a", "c"] {
            recovery.on_exchange_ended(partition, &member(source), EARLIEST_MS, &COMPLETE);
        }
    }
    assert!(recovery.is_recovered());
    let mut restarted = Recovery::decode(recovery.encode(), START_MS, DEADLINE_MS).unwrap();
    place(&mut restarted, 8, START_MS);
    assert!(restarted.is_recovered());
    for mut recovery in [recovery, restarted] {
        place(&mut recovery, 16, EARLIEST_MS + 5);
        assert_eq!(
            (recovery.progress().partitions, recovery.progress().recovered),
            (16, 0)
        );
        let (partition, source) = &in_progress;
        assert!(!recovery.on_exchange_ended(*partition, source, EARLIEST_MS, &COMPLETE));
    }
}

/// A restart preserves recovery progress, and waits again for requests that were in flight before the
/// restart.
#[test]
fn a_recovery_survives_a_restart() {
    let partitions = || (0..3).map(|id| (PartitionId(id), others(3))).collect();
    let mut recovery = Recovery::begin(START_MS, DEADLINE_MS);
    recovery.set_partitions(partitions(), 2);
    let (zero, one, two) = (PartitionId(0), PartitionId(1), PartitionId(2));
    for source in others(3) {
        recovery.on_exchange_ended(zero, &source, EARLIEST_MS, &COMPLETE);
    }
    recovery.on_exchange_ended(one, &member("m1"), EARLIEST_MS, &COMPLETE);
    // This exchange is in progress when the process stops.
    recovery.next(EARLIEST_MS, &|_| true, 0).unwrap();

    let bytes = recovery.encode();
    let mut restarted = Recovery::decode(bytes.clone(), 500, DEADLINE_MS).unwrap();
    assert_eq!(restarted.encode(), bytes);
    assert!(!restarted.is_recovered());
    restarted.set_partitions(partitions(), 2);
    assert_eq!(restarted.progress(), recovery.progress());
    assert!(
        restarted.can_serve_reads(zero) && !restarted.can_serve_reads(one) && !restarted.can_serve_reads(two)
    );
    assert_eq!(restarted.next(500 + DEADLINE_MS - 1, &|_| true, 0), None);
    assert!(!restarted.on_exchange_ended(one, &member("m2"), 500, &COMPLETE));
    assert!(restarted.on_exchange_ended(one, &member("m2"), 500 + DEADLINE_MS, &COMPLETE));
    assert!(restarted.can_serve_reads(one));
}

#[test]
fn decode_rejects_corrupt_or_truncated_recovery_state() {
    let mut recovery = recovery(3, 2);
    recovery.on_exchange_ended(PARTITION, &member("m1"), EARLIEST_MS, &COMPLETE);
    let bytes = recovery.encode();
    for bit in 0..bytes.len() * 8 {
        let mut damaged = bytes.to_vec();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(Recovery::decode(damaged.into(), 0, 0).is_err(), "bit {bit}");
    }
    for length in 0..bytes.len() {
        assert!(
            Recovery::decode(bytes.slice(..length), 0, 0).is_err(),
            "{length} bytes"
        );
    }
}

/// With real exchanges: a write acknowledged by the lost disk and one other replica is recovered before reads
/// resume.
#[test]
fn emptied_replica_recovers_all_acknowledged_writes() {
    let all = keys(400);
    // With W = 2, some writes were acknowledged by {A, B} and the others by {A, C}. A then loses its disk.
    let (mut b, mut c) = equal_pair(&all[..200]);
    for (number, key) in all[200..].iter().enumerate() {
        let holder = if number % 2 == 0 { &mut b } else { &mut c };
        holder.put(key, "acknowledged");
    }
    let mut a = Replica::new(9);
    a.suspect = true;
    let mut recovery = recovery(3, 2);
    let mut sources = BTreeMap::from([(member("m1"), b), (member("m2"), c)]);
    while let Some((partition, source)) = recovery.next(EARLIEST_MS, &|_| true, 1) {
        assert!(!recovery.can_serve_reads(PARTITION));
        let peer = sources.get_mut(&source).unwrap();
        let before = peer.records.clone();
        let traffic = exchange(&mut a, peer, ExchangeMode::PullOnly);
        assert_eq!(peer.records, before);
        recovery.on_exchange_ended(partition, &source, EARLIEST_MS, &traffic.report);
    }
    assert!(recovery.can_serve_reads(PARTITION));
    for key in &all {
        assert!(a.records.contains_key(key));
    }
}

/// Data held only by dead members is lost. Recovery must not miss data that live members hold, so dead
/// members do not count towards the required sources.
#[test]
fn recovery_does_not_wait_for_dead_members() {
    let zone = Zone::new("").unwrap();
    let members = ["a", "b", "c", "d", "e"].map(|name| Member {
        id: member(name),
        zone: zone.clone(),
        weight: 1,
    });
    let sources_needed = |w: u32, dead: &[&str]| {
        let ring = Ring::bootstrap(ClusterId([1; 16]), members.clone().into(), 8, 5).unwrap();
        let dead = dead.iter().map(|name| member(name)).collect();
        let mut recovery = Recovery::begin(START_MS, DEADLINE_MS);
        recovery.apply_placement(&Placement::new(Arc::new(ring)), &member("b"), w, &dead, START_MS);
        recovery.progress().exchanges_left / 8
    };
    // With N = 5, intersecting any W replicas takes N - W + 1 sources, or all the remaining ones if there are
    // fewer.
    assert_eq!(
        (
            sources_needed(3, &[]),
            sources_needed(3, &["a"]),
            sources_needed(3, &["a", "c"])
        ),
        (3, 3, 2)
    );
    assert_eq!(
        (
            sources_needed(5, &[]),
            sources_needed(5, &["a"]),
            sources_needed(2, &["a"])
        ),
        (1, 1, 3)
    );
    assert_eq!(sources_needed(3, &["a", "c", "d", "e"]), 0);
}

/// Each partition needs two sources, and the second adds almost no data.
#[test]
fn remaining_time_counts_only_the_first_pull_of_each_partition() {
    let mut recovery = Recovery::begin(START_MS, DEADLINE_MS);
    recovery.set_partitions((0..8).map(|id| (PartitionId(id), others(3))).collect(), 2);
    let mut pull = |partitions: std::ops::Range<u32>, source: &str| {
        for id in partitions {
            recovery.on_exchange_ended(PartitionId(id), &member(source), EARLIEST_MS, &COMPLETE);
        }
        recovery.remaining_ms(EARLIEST_MS + 8000)
    };
    assert_eq!(pull(0..4, "m1"), Some(8000));
    assert_eq!(pull(0..2, "m2"), Some(8000));
    assert_eq!(pull(4..8, "m1"), Some(1000));
    assert_eq!(pull(2..8, "m2"), Some(0));
}
