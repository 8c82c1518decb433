//! Tests of recovery when too few replicas are intact: the conditions that unblock it, and that data held by
//! any replica survives.

use std::collections::{BTreeMap, BTreeSet};

use dynamo_core::anti_entropy::ExchangeMode;
use dynamo_core::recovery::{PeerStoreState, Recovery, RollbackDecision};
use dynamo_core::types::{MemberId, PartitionId};

use super::support::{PARTITION, Replica, exchange, keys, member};

const GRACE_MS: u64 = 600_000;

const EARLIEST_MS: u64 = 1000;

fn others_of(me: usize) -> BTreeSet<MemberId> {
    let others = (0..3).filter(|other| *other != me);
    others.map(|other| member(&format!("m{other}"))).collect()
}

fn with_partition(me: usize, mut recovery: Recovery) -> Recovery {
    recovery.set_partitions(BTreeMap::from([(PARTITION, others_of(me))]), 1);
    recovery
}

/// Three replicas, with the recovery state of each suspect one.
struct Cluster {
    replicas: Vec<Replica>,
    recoveries: Vec<Option<Recovery>>,
}

impl Cluster {
    /// Lets each member in `order` run exchanges until none is due.
    fn run_exchanges(&mut self, order: &[usize]) {
        for me in order {
            let Some(mut recovery) = self.recoveries[*me].take() else {
                continue;
            };
            for random in 0..20 {
                for (other, peer) in self.recoveries.iter().enumerate() {
                    let older = peer.as_ref().is_some_and(|peer| peer.rollback().is_some());
                    recovery.set_peer_rolled_back(&member(&format!("m{other}")), older);
                }
                recovery.complete_accepted(EARLIEST_MS, &|_| true);
                let Some((partition, source)) = recovery.next(EARLIEST_MS, &|_| true, random) else {
                    break;
                };
                let mode = recovery.mode(partition);
                let source_index: usize = source.as_str()[1..].parse().unwrap();
                let mut replicas = std::mem::take(&mut self.replicas);
                let [local, peer] = replicas.get_disjoint_mut([*me, source_index]).unwrap();
                let report = exchange(local, peer, mode).report;
                self.replicas = replicas;
                recovery.on_exchange_ended(partition, &source, EARLIEST_MS, &report);
            }
            self.replicas[*me].suspect = !recovery.can_serve_reads(PARTITION);
            self.recoveries[*me] = Some(recovery);
        }
    }

    fn suspects(&self) -> usize {
        self.replicas.iter().filter(|replica| replica.suspect).count()
    }
}

const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

/// Two stores were wiped and have since accepted writes that no other replica has.
#[test]
fn accept_loss_keeps_all_surviving_records_in_any_member_order() {
    let all = keys(60);
    for order in ORDERS {
        let mut cluster = Cluster {
            replicas: (0..3).map(|id| Replica::new(id + 1)).collect(),
            recoveries: vec![
                Some(with_partition(0, Recovery::begin(0, EARLIEST_MS))),
                Some(with_partition(1, Recovery::begin(0, EARLIEST_MS))),
                None,
            ],
        };
        all[..20]
            .iter()
            .for_each(|key| cluster.replicas[2].put(key, "before"));
        all[20..40]
            .iter()
            .for_each(|key| cluster.replicas[0].put(key, "since"));
        all[40..]
            .iter()
            .for_each(|key| cluster.replicas[1].put(key, "since"));
        (cluster.replicas[0].suspect, cluster.replicas[1].suspect) = (true, true);
        (0..3).for_each(|_| cluster.run_exchanges(&order));
        assert_eq!(cluster.suspects(), 2);
        for recovery in cluster.recoveries.iter().flatten() {
            assert_eq!(
                recovery.progress().stuck,
                1,
                "the mutual wait is reported as stuck"
            );
        }
        // The members learn of the accepted data loss one after another.
        for me in order {
            if let Some(recovery) = &mut cluster.recoveries[me] {
                assert!(recovery.accept_data_loss(PARTITION));
                let decoded = Recovery::decode(recovery.encode(), 0, EARLIEST_MS).unwrap();
                *recovery = with_partition(me, decoded);
                assert_eq!(
                    recovery.mode(PARTITION),
                    ExchangeMode::PullFromAny,
                    "also after a restart"
                );
            }
            cluster.run_exchanges(&[me]);
        }
        cluster.run_exchanges(&order);
        assert_eq!(cluster.suspects(), 0);
        for (me, replica) in cluster.replicas[..2].iter().enumerate() {
            assert!(
                all[..20].iter().all(|key| replica.records.contains_key(key)),
                "{order:?}: m{me}"
            );
        }
        for key in &all {
            assert!(
                cluster.replicas[..2]
                    .iter()
                    .any(|replica| replica.records.contains_key(key))
            );
        }
        let last = &cluster.replicas[*order.iter().rfind(|me| **me < 2).unwrap()];
        assert!(all.iter().all(|key| last.records.contains_key(key)), "{order:?}");
    }
}

/// Once the loss is accepted, recovery does not wait for a member that is unreachable or whose store is
/// unreadable.
#[test]
fn accept_loss_completes_despite_missing_or_unreadable_replica() {
    let failed = dynamo_core::anti_entropy::ExchangeReport::default();
    for is_unreachable in [false, true] {
        let mut recovery = with_partition(0, Recovery::begin(0, EARLIEST_MS));
        let is_reachable = |member: &MemberId| !is_unreachable || member.as_str() != "m2";
        assert!(
            !recovery.complete_accepted(EARLIEST_MS, &is_reachable),
            "the loss is not accepted yet"
        );
        assert!(recovery.accept_data_loss(PARTITION));
        assert!(
            !recovery.complete_accepted(EARLIEST_MS - 1, &is_reachable)
                && !recovery.complete_accepted(EARLIEST_MS, &is_reachable)
        );
        let mut tries = 0;
        while !recovery.complete_accepted(EARLIEST_MS, &is_reachable) {
            let (partition, source) = recovery.next(EARLIEST_MS, &is_reachable, tries).unwrap();
            recovery.on_exchange_ended(partition, &source, EARLIEST_MS, &failed);
            tries += 1;
            assert!(tries < 1000, "no progress");
        }
        assert!(recovery.is_recovered() && tries >= 100, "{tries}");
    }
}

/// A member that responded earlier and is now unreachable may hold the only copy of some data.
#[test]
fn accept_loss_waits_ten_minutes_for_a_possibly_restarting_member() {
    let suspect_report = dynamo_core::anti_entropy::ExchangeReport {
        finished: true,
        peer_suspect: true,
        ..Default::default()
    };
    let mut merged = suspect_report;
    merged.merged = true;
    let mut recovery = with_partition(0, Recovery::begin(0, EARLIEST_MS));
    recovery.on_exchange_ended(PARTITION, &member("m2"), EARLIEST_MS, &suspect_report);
    assert!(recovery.accept_data_loss(PARTITION));
    recovery.on_exchange_ended(PARTITION, &member("m1"), EARLIEST_MS, &merged);
    let is_reachable = |member: &MemberId| member.as_str() == "m1";
    for (after_ms, should_finish) in [(0, false), (599_999, false), (600_000, true)] {
        assert_eq!(
            recovery.complete_accepted(EARLIEST_MS + after_ms, &is_reachable),
            should_finish,
            "{after_ms}"
        );
    }
}

/// All volumes were rolled back, each to a different time. Recovery needs no administrator.
#[test]
fn rolled_back_replicas_recover_by_merging_with_each_other() {
    let all = keys(60);
    for order in ORDERS {
        let mut cluster = Cluster {
            replicas: (0..3).map(|id| Replica::new(id + 1)).collect(),
            recoveries: vec![None, None, None],
        };
        for (me, replica) in cluster.replicas.iter_mut().enumerate() {
            all[me * 20..][..20]
                .iter()
                .for_each(|key| replica.put(key, "only here"));
        }
        // The rollback of the newest store is never detected.
        for me in 0..2 {
            let mut recovery = with_partition(me, Recovery::for_rolled_back(5, false, 0, EARLIEST_MS));
            cluster.replicas[me].suspect = true;
            assert_eq!(
                recovery.next(EARLIEST_MS, &|_| true, 0),
                None,
                "the store may still be quarantined"
            );
            let condition_of = |other: &MemberId| match other.as_str() {
                "m2" => PeerStoreState::Intact {
                    confirmed: false,
                    as_of_ms: 0,
                },
                _ => PeerStoreState::RolledBack,
            };
            let conditions = others_of(me)
                .into_iter()
                .map(|other| (other.clone(), condition_of(&other)));
            assert_eq!(
                recovery.decide_rollback(&conditions.collect(), false, GRACE_MS),
                RollbackDecision::Merge
            );
            assert!(recovery.decide_to_merge() && !recovery.decide_to_merge());
            let decoded = Recovery::decode(recovery.encode(), 0, EARLIEST_MS).unwrap();
            assert_eq!(decoded.rollback(), recovery.rollback());
            cluster.recoveries[me] = Some(with_partition(me, decoded));
        }
        (0..3).for_each(|_| cluster.run_exchanges(&order));
        assert_eq!(cluster.suspects(), 0, "{order:?}");
        for (me, replica) in cluster.replicas[..2].iter().enumerate() {
            assert!(
                all.iter().all(|key| replica.records.contains_key(key)),
                "{order:?}: m{me}"
            );
        }
    }
}

/// The third replica never returns. Once its member is declared dead, the other two hold all surviving data.
#[test]
fn merge_of_rolled_back_replicas_does_not_wait_for_a_dead_member() {
    let merged = dynamo_core::anti_entropy::ExchangeReport {
        finished: true,
        peer_suspect: true,
        merged: true,
        ..Default::default()
    };
    let mut recovery = with_partition(0, Recovery::for_rolled_back(5, false, 0, EARLIEST_MS));
    recovery.decide_to_merge();
    recovery.set_peer_rolled_back(&member("m1"), true);
    assert!(
        recovery.on_exchange_ended(PARTITION, &member("m1"), EARLIEST_MS, &merged)
            && !recovery.is_recovered()
    );
    let others = BTreeSet::from([member("m1")]);
    recovery.set_partitions(BTreeMap::from([(PARTITION, others)]), 1);
    assert!(recovery.is_recovered());
}

/// If one store was rolled back and another was wiped, a write may be missing from every remaining replica.
#[test]
fn recovery_is_stuck_with_one_rolled_back_and_one_emptied_replica() {
    let mut cluster = Cluster {
        replicas: (0..3).map(|id| Replica::new(id + 1)).collect(),
        recoveries: vec![
            Some(with_partition(
                0,
                Recovery::for_rolled_back(5, false, 0, EARLIEST_MS),
            )),
            Some(with_partition(1, Recovery::begin(0, EARLIEST_MS))),
            None,
        ],
    };
    cluster.recoveries[0].as_mut().unwrap().decide_to_merge();
    (cluster.replicas[0].suspect, cluster.replicas[1].suspect) = (true, true);
    (0..3).for_each(|_| cluster.run_exchanges(&[0, 1, 2]));
    assert_eq!(cluster.suspects(), 2);
    for recovery in cluster.recoveries.iter().flatten() {
        assert_eq!(recovery.progress().stuck, 1);
    }
}

#[test]
fn rolled_back_store_is_quarantined_if_intact_peers_may_have_run_gc() {
    let recovery = with_partition(0, Recovery::for_rolled_back(5, false, 0, EARLIEST_MS));
    let intact_as_of = |as_of_ms, compared| PeerStoreState::Intact {
        confirmed: compared,
        as_of_ms,
    };
    let intact = |compared| intact_as_of(0, compared);
    let near = intact_as_of(5 + GRACE_MS, true);
    for (first, other, fate) in [
        (intact(true), intact(true), RollbackDecision::Quarantine),
        (near, intact(true), RollbackDecision::Quarantine),
        (
            near,
            intact_as_of(6 + GRACE_MS, true),
            RollbackDecision::Quarantine,
        ),
        (near, near, RollbackDecision::Merge),
        (near, intact_as_of(1, true), RollbackDecision::Merge),
        (near, intact_as_of(5, false), RollbackDecision::Undecided),
        (intact(true), intact(false), RollbackDecision::Undecided),
        (intact(true), PeerStoreState::Wiped, RollbackDecision::Undecided),
        (intact(true), PeerStoreState::Unknown, RollbackDecision::Undecided),
        (
            PeerStoreState::RolledBack,
            PeerStoreState::Unknown,
            RollbackDecision::Undecided,
        ),
        (intact(true), PeerStoreState::RolledBack, RollbackDecision::Merge),
        (
            PeerStoreState::Wiped,
            PeerStoreState::RolledBack,
            RollbackDecision::Merge,
        ),
    ] {
        for (first, other) in [(first, other), (other, first)] {
            let conditions = BTreeMap::from([(member("m1"), first), (member("m2"), other)]);
            assert_eq!(
                recovery.decide_rollback(&conditions, false, GRACE_MS),
                fate,
                "{first:?}, {other:?}"
            );
            assert_eq!(
                recovery.decide_rollback(&conditions, true, GRACE_MS),
                RollbackDecision::Merge,
                "{first:?}, {other:?}"
            );
        }
    }
    let none = BTreeMap::new();
    let mut alone = Recovery::for_rolled_back(5, false, 0, EARLIEST_MS);
    assert_eq!(
        alone.decide_rollback(&none, false, GRACE_MS),
        RollbackDecision::Undecided,
        "its ring is not known yet"
    );
    alone.set_partitions(BTreeMap::from([(PartitionId(0), BTreeSet::new())]), 1);
    assert_eq!(
        alone.decide_rollback(&none, false, GRACE_MS),
        RollbackDecision::Merge,
        "there is no other replica"
    );
    assert!(!alone.is_recovered() && alone.decide_to_merge() && alone.is_recovered());
    alone = Recovery::for_rolled_back(5, false, 0, EARLIEST_MS);
    alone.set_partitions(BTreeMap::new(), 1);
    assert_eq!(
        alone.decide_rollback(&none, false, GRACE_MS),
        RollbackDecision::Quarantine,
        "no ring lists it"
    );
}
