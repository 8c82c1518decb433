//! Each fault of the fault model, in clusters of three and six, alone and during a replacement. Calls succeed, the
//! status and the metrics name the member and the cause, the replacement ends, and the cluster heals.

mod fault;

use std::{cell::RefCell, time::Duration};

use dynamo_proto::admin::{CommitRequest, PeersRequest, RingTarget, TargetMember};
use dynamo_sim::host::{self, dns};

use self::fault::{FAULT_MS, FAULTY, Fault, Report};
use super::harness::{
    Cluster, ClusterOptions, World, computer, get, id, put, values, wait_until, with_timeout,
};

/// A member in another zone than the faulty one.
const HEALTHY: usize = 2;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster with spare nodes, and a client that remembers its acknowledged writes.
struct Scenario {
    cluster: Cluster,
    members: usize,
    keys: RefCell<Vec<String>>,
}

impl Scenario {
    fn next_key(&self) -> String {
        format!("key-{}", self.keys.borrow().len())
    }

    /// Writes and reads a new key, with one attempt at each of `nodes` until one succeeds.
    async fn write_and_read(&self, nodes: impl Iterator<Item = usize> + Clone) {
        let key = self.next_key();
        let mut errors = Vec::new();
        for node in nodes.clone() {
            let request = with_timeout(ATTEMPT_TIMEOUT, put(&key, "value", 2));
            match self.cluster.kv(node).put(request).await {
                Ok(response) => {
                    self.keys.borrow_mut().push(key.clone());
                    // A write with a sloppy quorum may be invisible until the fault has healed.
                    if response.into_inner().info.unwrap().fallbacks_counted == 0 {
                        self.read(&key, nodes).await;
                    }
                    return;
                }
                Err(status) => errors.push(status),
            }
        }
        panic!("cannot write {key}: {errors:?}");
    }

    async fn read(&self, key: &str, nodes: impl Iterator<Item = usize>) {
        let mut errors = Vec::new();
        for node in nodes {
            let request = with_timeout(ATTEMPT_TIMEOUT, get(key));
            match self.cluster.kv(node).get(request).await {
                Ok(response) => return assert!(values(response.get_ref()).contains(&"value".to_owned())),
                Err(status) if status.code() == tonic::Code::NotFound => panic!("{key} is lost"),
                Err(status) => errors.push(status),
            }
        }
        panic!("cannot read {key}: {errors:?}");
    }

    /// Makes calls that start at each of the key's primaries in turn, and fail over like a client library's.
    /// Restarts the faulty member whenever it exits. Returns false if `condition` is still false at `deadline_ms`.
    async fn work_until(&self, deadline_ms: u64, condition: impl AsyncFn() -> bool) -> bool {
        while !condition().await {
            if host::now_ms() >= deadline_ms {
                return false;
            }
            let mut primaries = self.cluster.primaries(&self.next_key()).await;
            primaries.rotate_left(self.keys.borrow().len() % 3);
            self.write_and_read(primaries.into_iter()).await;
            if self.cluster.take_exit(FAULTY).is_some() {
                // Bad blocks stay behind in the quarantined store.
                self.cluster.volume(FAULTY).data.faults().read_errors = false;
                self.cluster.start(FAULTY);
            }
            host::sleep(250).await;
        }
        true
    }

    async fn is_reported(&self, report: &Report) -> bool {
        let has_metric = async |node, line: String| {
            self.cluster
                .http(node, 9700, "GET /metrics")
                .await
                .contains(&line)
        };
        match report {
            Report::Unreachable => {
                let summary = self
                    .cluster
                    .status(0)
                    .await
                    .unwrap()
                    .availability
                    .unwrap()
                    .sentence;
                summary.contains(&id(FAULTY))
                    && summary.contains(" not answer")
                    && has_metric(0, format!("dynamo_peer_up{{peer=\"{}\"}} 0", id(FAULTY))).await
            }
            Report::Condition(condition) => {
                let name = condition.name();
                self.faults(FAULTY)
                    .await
                    .is_some_and(|names| names.iter().any(|reported| reported == name))
                    && has_metric(
                        FAULTY,
                        format!("dynamo_member_condition{{condition=\"{name}\"}} 1"),
                    )
                    .await
            }
            Report::Nothing => true,
        }
    }

    /// Returns the names of a node's conditions, or `None` if it does not respond.
    async fn faults(&self, node: usize) -> Option<Vec<String>> {
        Some(dynamo_proto::health::names(
            &self.cluster.status(node).await.ok()?,
        ))
    }

    async fn are_healthy(&self, nodes: &[usize]) -> bool {
        for node in nodes {
            let status = self.cluster.status(*node).await;
            let is_healthy = status.is_ok_and(|status| {
                status.health.is_some_and(|health| health.conditions.is_empty())
                    && status.peers_down.is_empty()
                    && status.hints == 0
            });
            if !is_healthy {
                return false;
            }
        }
        true
    }

    /// Proposes a ring of `members`. With `replaced`, the last of them replaces that member.
    async fn propose(&self, members: &[usize], replaced: Option<usize>, dead: Option<usize>) {
        let member = |index: &usize| TargetMember {
            member_id: id(*index),
            zone: self.cluster.zone(*index),
            replaces: replaced
                .filter(|_| members.last() == Some(index))
                .map_or_default(id),
            ..TargetMember::default()
        };
        let change = CommitRequest {
            target: Some(RingTarget {
                members: members.iter().map(member).collect(),
                dead: dead.map(id).into_iter().collect(),
                ..RingTarget::default()
            }),
            expected_epoch: 1,
            ..CommitRequest::default()
        };
        let commit = || async { self.cluster.admin(0).commit(change.clone()).await.is_ok() };
        wait_until("the ring is proposed", commit).await;
    }

    async fn has_changed(&self) -> bool {
        self.cluster
            .status(0)
            .await
            .is_ok_and(|status| status.ring_epoch == 2)
    }

    /// Injects `fault` into `victims`. If `replaced` is set, the spare node then replaces that member.
    async fn check(&self, fault: Fault, victims: &[usize], replaced: Option<usize>) {
        let snapshot = self.cluster.volume(FAULTY).snapshot();
        // A rollback by less than ten seconds can go undetected.
        self.work_until(host::now_ms() + 12_000, async || false).await;
        let end_ms = host::now_ms() + FAULT_MS;
        fault.inject(&self.cluster, victims, &snapshot).await;
        let report = fault.report();
        let is_reported = self.work_until(end_ms - 30_000, async || self.is_reported(&report).await);
        assert!(is_reported.await, "{:?}", self.faults(FAULTY).await);

        // Once every member has noticed the fault, a healthy member needs no second attempt.
        self.work_until(host::now_ms() + 5000, async || false).await;
        let healthy = (0..self.members).filter(|node| !victims.contains(node));
        for node in healthy.cycle().take(40) {
            self.write_and_read(std::iter::once(node)).await;
        }

        let mut members: Vec<usize> = (0..self.members).filter(|node| Some(*node) != replaced).collect();
        let dead = replaced.filter(|replaced| fault == Fault::Gone && victims == [*replaced]);
        if replaced.is_some() {
            members.push(self.members);
            self.propose(&members, replaced, dead).await;
        }
        self.work_until(end_ms, async || false).await;
        if replaced.is_some() && (dead.is_some() || !fault.counts_as_down()) {
            assert!(self.has_changed().await, "the fault blocks the replacement");
        }
        if dead.is_none() {
            fault.heal(&self.cluster, victims).await;
        }
        let is_healed =
            async || (replaced.is_none() || self.has_changed().await) && self.are_healthy(&members).await;
        let is_healed = self.work_until(host::now_ms() + 90_000, is_healed).await;
        assert!(is_healed, "{:?}", self.faults(FAULTY).await);
        let reader = if replaced.is_some() { self.members } else { FAULTY };
        for key in self.keys.take() {
            self.read(&key, std::iter::once(reader)).await;
        }
    }
}

/// Runs `test` on a healthy cluster of `members` members in three zones. One more node has joined for each of
/// `spares`, in the zone of that member.
fn run(members: usize, spares: &[usize], test: impl AsyncFnOnce(&Scenario) + 'static) {
    let zones: Vec<usize> = (0..members).chain(spares.iter().copied()).collect();
    let mut world = World::new(ClusterOptions::new(zones.len()), 1);
    world.client("user", async move |cluster| {
        for (index, zone) in zones.into_iter().enumerate() {
            cluster.set_zone(index, format!("zone-{}", zone % 3));
        }
        cluster.bootstrap_first(members).await;
        for spare in members..cluster.len() {
            cluster.join(spare).await;
        }
        let scenario = Scenario {
            cluster,
            members,
            keys: RefCell::default(),
        };
        let all: Vec<usize> = (0..members).collect();
        wait_until("all members are healthy", || scenario.are_healthy(&all)).await;
        test(&scenario).await;
    });
    world.run();
}

/// Declares the tests of each fault, for each cluster size and its faulty members.
macro_rules! matrix {
    (@sizes $fault:ident [$($size:ident: $members:literal $victims:expr,)*]) => {$(
        mod $size {
            use crate::requests::single_faults::{FAULTY, Fault, HEALTHY, run};

            fn check(replaced: Option<usize>) {
                run($members, &[replaced.unwrap_or(FAULTY)], async move |scenario| {
                    Box::pin(scenario.check(Fault::$fault, &$victims, replaced)).await;
                });
            }

            #[test]
            fn alone() {
                check(None);
            }

            #[test]
            fn while_it_is_replaced() {
                check(Some(FAULTY));
            }

            #[test]
            fn while_another_is_replaced() {
                check(Some(HEALTHY));
            }
        }
    )*};
    ($sizes:tt $($module:ident: $fault:ident,)*) => {
        $(mod $module { matrix!(@sizes $fault $sizes); })*
    };
}

matrix! {
    [one_of_three: 3 [FAULTY], one_of_six: 6 [FAULTY], zone_of_six: 6 [FAULTY, FAULTY + 3],]
    crashed: Crashed,
    frozen: Frozen,
    slow: Slow,
    cut_off: CutOff,
    cannot_connect: CannotConnect,
    cannot_be_reached: CannotBeReached,
    gone: Gone,
}

matrix! {
    [one_of_three: 3 [FAULTY], one_of_six: 6 [FAULTY],]
    disk_full: DiskFull,
    disk_hung: DiskHung,
    disk_unreadable: DiskUnreadable,
    disk_corrupt: DiskCorrupt,
    disk_empty: DiskEmpty,
    disk_rolled_back: DiskRolledBack,
    wrong_clock: WrongClock,
    dns_stale: DnsStale,
    dns_down: DnsDown,
    wrong_resolver: WrongResolver,
    power_failure: PowerFailure,
}

#[test]
fn restarted_members_are_reached_within_seconds_while_all_names_are_stale_or_dns_is_down() {
    for (members, is_dns_down) in [(3, false), (6, false), (3, true)] {
        run(members, &[], async move |scenario| {
            let (cluster, all) = (&scenario.cluster, (0..members).collect::<Vec<_>>());
            scenario.write_and_read(0..1).await;
            dns::set_failing(all.iter().filter(|_| is_dns_down).map(|node| computer(id(*node))));
            for node in 0..members {
                fault::restart_at_new_ip(cluster, node, 200_000).await;
                host::sleep(3000).await;
                for other in 0..members {
                    assert!(cluster.is_healthy(other).await.unwrap(), "{other} after {node}");
                    let request = put(&format!("{node}-{other}"), "value", 3);
                    cluster.kv(other).put(request).await.unwrap();
                }
                // `dynamoctl` needs these addresses to back up a member whose name is stale.
                let peers = cluster.admin(0).peers(PeersRequest {}).await.unwrap();
                for peer in peers.into_inner().peers {
                    assert_ne!(peer.ip_address, "", "{} after {node}", peer.member_id);
                }
            }
        });
    }
}

#[test]
fn new_members_reach_each_other_while_their_names_are_stale() {
    run(3, &[0, 1, 2], async |scenario| {
        let cluster = &scenario.cluster;
        let recreate = async |node| {
            fault::restart_at_new_ip(cluster, node, 200_000).await;
            cluster.wipe(node).await;
        };
        futures::future::join_all((3..6).map(recreate)).await;
        let end_ms = host::now_ms() + 20_000;
        scenario.propose(&[0, 1, 2, 3, 4, 5], None, None).await;
        assert!(
            scenario
                .work_until(end_ms, async || scenario.has_changed().await)
                .await
        );
    });
}

#[test]
fn full_members_that_have_missed_writes_scale_out_and_hand_off_their_data() {
    run(3, &[0, 1, 2], async |scenario| {
        let cluster = &scenario.cluster;
        for full in [&[2][..], &[0, 1]] {
            for _ in 0..100 {
                scenario.write_and_read(0..1).await;
            }
            for node in full {
                cluster.volume(*node).data.faults().free_bytes = Some(0);
            }
            host::sleep(200).await;
        }
        scenario.propose(&[0, 1, 2, 3, 4, 5], None, None).await;
        wait_until("the change ends", || scenario.has_changed()).await;
        let has_no_strays = || async {
            let transition = cluster
                .admin(2)
                .transition(dynamo_proto::admin::TransitionRequest {})
                .await;
            transition
                .is_ok_and(|progress| (progress.get_ref().base_epoch, progress.get_ref().strays) == (2, 0))
        };
        wait_until(
            "the member that has missed writes erases its strays",
            has_no_strays,
        )
        .await;
        for key in scenario.keys.take() {
            scenario.read(&key, 3..4).await;
        }
    });
}

#[test]
fn full_member_does_not_lock_others_out_of_anti_entropy() {
    let options = ClusterOptions {
        // With a shorter interval, a lock expires between two polls.
        configure: |config| config.background.exchange_interval_ms = 30_000,
        ..ClusterOptions::new(3)
    };
    let mut world = World::new(options, 1);
    world.client("user", async |cluster| {
        cluster.bootstrap().await;
        cluster.wait_healthy().await;
        for node in [1, 2] {
            cluster.volume(node).data.faults().free_bytes = Some(0);
        }
        host::sleep(6000).await;
        for number in 0..100 {
            cluster
                .kv(0)
                .put(put(&format!("key-{number}"), "value", 1))
                .await
                .unwrap();
        }
        host::sleep(70_000).await;
        cluster.volume(1).data.faults().free_bytes = None;
        let has_all = || async { cluster.status(1).await.unwrap().keys_estimate == 100 };
        wait_until("the member with free space has all records", has_all).await;
    });
    world.run();
}

#[test]
fn hung_disk_makes_its_node_unready_and_exit_unless_most_disks_hang() {
    for (hung, should_exit) in [(&[1][..], true), (&[1, 2], false), (&[0, 1, 2], false)] {
        run(3, &[], async move |scenario| {
            let cluster = &scenario.cluster;
            for node in hung {
                cluster.stall_disk(*node, 280_000);
            }
            let _ = cluster.kv(0).put(put("key", "value", 3)).await;
            let is_unready = || async {
                cluster
                    .http(1, 9700, "GET /readyz")
                    .await
                    .starts_with("HTTP/1.1 503")
            };
            wait_until("the node is not ready", is_unready).await;
            host::sleep(20_000).await;
            for _ in 0..20 {
                // A rejected write must not make the members count as unreachable for reads.
                let _ = cluster.kv(1).put(put("other", "value", 2)).await;
                let status = cluster.kv(1).get(get("absent")).await.unwrap_err();
                assert_eq!(status.code(), tonic::Code::NotFound, "{status}");
            }
            host::sleep(40_000).await;
            assert!(!cluster.has_stopped(1), "the node has exited too early");
            host::sleep(80_000).await;
            for node in hung {
                assert_eq!(cluster.has_stopped(*node), should_exit, "{hung:?}");
            }
        });
    }
}

#[test]
fn store_is_kept_after_brief_read_errors_or_if_another_replica_has_them_too() {
    for (unreadable, ms) in [(&[1][..], 15_000), (&[1, 2], 90_000)] {
        run(3, &[], async move |scenario| {
            let cluster = &scenario.cluster;
            scenario.write_and_read(0..1).await;
            for node in unreadable {
                cluster.volume(*node).data.faults().read_errors = true;
            }
            for node in unreadable {
                let _ = cluster.kv(*node).get(get("key-0")).await;
                let is_reported = || async { scenario.faults(*node).await.unwrap() == ["DiskUnreadable"] };
                wait_until("the node reports its disk", is_reported).await;
            }
            host::sleep(ms).await;
            for node in unreadable {
                cluster.volume(*node).data.faults().read_errors = false;
            }
            wait_until("all members are healthy", || scenario.are_healthy(&[0, 1, 2])).await;
            host::sleep(40_000).await;
            assert!(!cluster.has_stopped(1) && !cluster.has_stopped(2));
        });
    }
}
