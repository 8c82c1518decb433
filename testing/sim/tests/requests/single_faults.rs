//! One faulty member, in clusters of three and six, alone and while it is being replaced. Calls succeed, the
//! status and the metrics name the member and the cause, the replacement ends, and the cluster heals.

use std::{cell::RefCell, time::Duration};

use dynamo_core::health::Condition;
use dynamo_proto::admin::{CommitRequest, RingTarget, TargetMember};
use dynamo_sim::host::{
    self,
    net::{self, LinkFault},
};
use dynamo_storage::memory::MemoryStore;

use super::harness::{
    Cluster, ClusterOptions, World, computer, get, id, put, values, wait_until, with_timeout,
};

const FAULTY: usize = 1;
/// The duration of a fault. Longer than the node needs to replace an unreadable store.
const FAULT_MS: u64 = 50_000;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Crashed,
    Frozen,
    Slow,
    CutOff,
    CannotConnect,
    CannotBeReached,
    DiskFull,
    DiskHung,
    DiskUnreadable,
    DiskEmpty,
    DiskRolledBack,
    WrongClock,
}

/// How a fault must be reported.
enum Report {
    /// The member's peers report that it does not respond.
    Unreachable,
    Condition(Condition),
    /// The fault is harmless, or the member repairs it within seconds.
    Nothing,
}

impl Fault {
    fn report(self) -> Report {
        match self {
            Self::Crashed | Self::Frozen | Self::CutOff | Self::CannotBeReached => Report::Unreachable,
            Self::CannotConnect => Report::Condition(Condition::Isolated),
            Self::DiskFull => Report::Condition(Condition::DiskFull),
            Self::DiskHung => Report::Condition(Condition::DiskStalled),
            Self::DiskUnreadable => Report::Condition(Condition::DiskUnreadable),
            Self::WrongClock => Report::Condition(Condition::ClockWrong),
            Self::Slow | Self::DiskEmpty | Self::DiskRolledBack => Report::Nothing,
        }
    }

    /// Returns true if a ring change must end while the fault lasts. It waits for a member that is down.
    fn lets_change_end(self) -> bool {
        use Fault::{DiskEmpty, DiskFull, DiskRolledBack, DiskUnreadable, Slow, WrongClock};
        matches!(
            self,
            Slow | DiskFull | DiskUnreadable | DiskEmpty | DiskRolledBack | WrongClock
        )
    }

    /// Returns the fault of the links from the faulty member to its peers, and that of the opposite direction.
    fn link_faults(self) -> [Option<LinkFault>; 2] {
        match self {
            Self::Slow => [Some(LinkFault::Slow(100)); 2],
            Self::CutOff => [Some(LinkFault::Cut); 2],
            Self::CannotConnect => [Some(LinkFault::Refuse), None],
            Self::CannotBeReached => [None, Some(LinkFault::Refuse)],
            _ => [None; 2],
        }
    }

    async fn inject(self, cluster: &Cluster, snapshot: &[MemoryStore; 2]) {
        self.for_each_link(cluster, net::add_link_fault);
        let (volume, node) = (cluster.volume(FAULTY), computer(id(FAULTY)));
        match self {
            Self::Crashed => cluster.kill(FAULTY),
            Self::Frozen => host::pause(node, FAULT_MS),
            Self::DiskFull => volume.data.faults().free_bytes = Some(0),
            Self::DiskHung => cluster.stall_disk(FAULTY, FAULT_MS),
            Self::DiskUnreadable => volume.data.faults().read_errors = true,
            Self::DiskEmpty => cluster.wipe(FAULTY).await,
            Self::DiskRolledBack => {
                cluster.kill(FAULTY);
                volume.restore(snapshot);
                cluster.start(FAULTY);
            }
            Self::WrongClock => host::step_clock(node, 3_600_000),
            Self::Slow | Self::CutOff | Self::CannotConnect | Self::CannotBeReached => {}
        }
    }

    fn heal(self, cluster: &Cluster) {
        self.for_each_link(cluster, net::remove_link_fault);
        match self {
            Self::Crashed => cluster.start(FAULTY),
            Self::DiskFull => cluster.volume(FAULTY).data.faults().free_bytes = None,
            Self::WrongClock => host::step_clock(computer(id(FAULTY)), -3_600_000),
            _ => {}
        }
    }

    fn for_each_link(self, cluster: &Cluster, apply: fn(host::ComputerIx, host::ComputerIx, LinkFault)) {
        let (faulty, [outgoing, incoming]) = (computer(id(FAULTY)), self.link_faults());
        for peer in (0..cluster.len()).filter(|peer| *peer != FAULTY) {
            let peer = computer(id(peer));
            let links = [(faulty, peer, outgoing), (peer, faulty, incoming)];
            for (from, to, fault) in links {
                if let Some(fault) = fault {
                    apply(from, to, fault);
                }
            }
        }
    }
}

/// A cluster with spare nodes, and a client that remembers its acknowledged writes.
struct Scenario {
    cluster: Cluster,
    members: usize,
    keys: RefCell<Vec<String>>,
}

impl Scenario {
    /// Writes and reads a new key, with one attempt at each of `nodes` until one succeeds.
    async fn write_and_read(&self, nodes: impl Iterator<Item = usize> + Clone) {
        let key = format!("key-{}", self.keys.borrow().len());
        let mut errors = Vec::new();
        for node in nodes.clone() {
            let request = with_timeout(ATTEMPT_TIMEOUT, put(&key, "value", 2));
            match self.cluster.kv(node).put(request).await {
                Ok(_) => {
                    self.keys.borrow_mut().push(key.clone());
                    return self.read(&key, nodes).await;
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

    /// Makes calls that start at each member in turn, and fail over like a client library's. Restarts the faulty
    /// member whenever it exits. Returns false if `condition` is still false at `deadline_ms`.
    async fn work_until(&self, deadline_ms: u64, condition: impl AsyncFn() -> bool) -> bool {
        while !condition().await {
            if host::now_ms() >= deadline_ms {
                return false;
            }
            let first = self.keys.borrow().len();
            self.write_and_read((first..first + 4).map(|node| node % self.members))
                .await;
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
                summary.contains(&format!("{} does not answer", id(FAULTY)))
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
            });
            if !is_healthy {
                return false;
            }
        }
        true
    }

    /// Proposes a ring of `members`. With `replaced`, the last of them replaces that member.
    async fn propose(&self, members: &[usize], replaced: Option<usize>) {
        let member = |index: &usize| TargetMember {
            member_id: id(*index),
            replaces: replaced
                .filter(|_| members.last() == Some(index))
                .map(id)
                .unwrap_or_default(),
            ..TargetMember::default()
        };
        let change = CommitRequest {
            target: Some(RingTarget {
                members: members.iter().map(member).collect(),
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

    async fn check(&self, fault: Fault, is_replaced: bool) {
        let snapshot = self.cluster.volume(FAULTY).snapshot();
        // A rollback by less than ten seconds can go undetected.
        self.work_until(host::now_ms() + 12_000, async || false).await;
        let end_ms = host::now_ms() + FAULT_MS;
        fault.inject(&self.cluster, &snapshot).await;
        let report = fault.report();
        let is_reported = self.work_until(end_ms - 30_000, async || self.is_reported(&report).await);
        assert!(is_reported.await, "{:?}", self.faults(FAULTY).await);

        let mut members: Vec<usize> = (0..self.members).filter(|node| *node != FAULTY).collect();
        // Once every member has noticed the fault, a healthy member needs no second attempt.
        self.work_until(host::now_ms() + 5000, async || false).await;
        for node in members.iter().cycle().take(40) {
            self.write_and_read(std::iter::once(*node)).await;
        }

        members.push(if is_replaced { self.members } else { FAULTY });
        if is_replaced {
            self.propose(&members, Some(FAULTY)).await;
        }
        self.work_until(end_ms, async || false).await;
        if is_replaced && fault.lets_change_end() {
            assert!(self.has_changed().await, "the fault blocks the replacement");
        }
        fault.heal(&self.cluster);
        let is_healed =
            async || (!is_replaced || self.has_changed().await) && self.are_healthy(&members).await;
        let is_healed = self.work_until(host::now_ms() + 90_000, is_healed).await;
        assert!(is_healed, "{:?}", self.faults(FAULTY).await);
        for key in self.keys.take() {
            self.read(&key, members.last().copied().into_iter()).await;
        }
    }
}

/// Runs `test` on a healthy cluster of `members` members, which `spares` more nodes have joined.
fn run(members: usize, spares: usize, test: impl AsyncFnOnce(&Scenario) + 'static) {
    let mut world = World::new(ClusterOptions::new(members + spares), 1);
    world.client("user", async move |cluster| {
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

macro_rules! matrix {
    ($($module:ident: $fault:ident,)*) => {$(
        mod $module {
            use super::{Fault, run};

            fn check(members: usize, is_replaced: bool) {
                run(members, 1, async move |scenario| Box::pin(scenario.check(Fault::$fault, is_replaced)).await);
            }

            #[test]
            fn one_of_three() {
                check(3, false);
            }

            #[test]
            fn one_of_six() {
                check(6, false);
            }

            #[test]
            fn one_of_three_while_it_is_replaced() {
                check(3, true);
            }

            #[test]
            fn one_of_six_while_it_is_replaced() {
                check(6, true);
            }
        }
    )*};
}

matrix! {
    crashed: Crashed,
    frozen: Frozen,
    slow: Slow,
    cut_off: CutOff,
    cannot_connect: CannotConnect,
    cannot_be_reached: CannotBeReached,
    disk_full: DiskFull,
    disk_hung: DiskHung,
    disk_unreadable: DiskUnreadable,
    disk_empty: DiskEmpty,
    disk_rolled_back: DiskRolledBack,
    wrong_clock: WrongClock,
}

#[test]
fn full_members_that_have_missed_writes_scale_out_and_hand_off_their_data() {
    run(3, 3, async |scenario| {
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
        scenario.propose(&[0, 1, 2, 3, 4, 5], None).await;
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
fn hung_disk_makes_its_node_unready_and_exit_unless_most_disks_hang() {
    for (hung, should_exit) in [(&[1][..], true), (&[1, 2], false), (&[0, 1, 2], false)] {
        run(3, 0, async move |scenario| {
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
        run(3, 0, async move |scenario| {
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
