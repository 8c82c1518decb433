//! The faults, and how each is injected, reported and healed.

use std::ops::Bound::Unbounded;

use dynamo_core::health::Condition;
use dynamo_sim::host::{
    self, ComputerIx, dns,
    net::{self, LinkFault},
};
use dynamo_storage::{KeySpace, ScanLimit, Store as _, memory::MemoryStore};

use crate::requests::harness::{Cluster, computer, id, wait_until};

/// The member whose fault must be reported.
pub(super) const FAULTY: usize = 1;
/// The duration of a fault. Longer than the node needs to replace an unreadable store.
pub(super) const FAULT_MS: u64 = 50_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Crashed,
    Frozen,
    Slow,
    CutOff,
    CannotConnect,
    CannotBeReached,
    /// The machine and its disk never return. Unless it is replaced, the member gets an empty disk.
    Gone,
    DiskFull,
    DiskHung,
    DiskUnreadable,
    DiskCorrupt,
    DiskEmpty,
    DiskRolledBack,
    WrongClock,
    /// The member restarts with a new IP address, which DNS does not return.
    DnsStale,
    DnsDown,
    /// The member restarts with a new IP address and a wrong resolver.
    WrongResolver,
    /// All members lose power, and start again.
    PowerFailure,
}

/// How a fault must be reported.
pub(super) enum Report {
    /// The member's peers report that it does not respond.
    Unreachable,
    Condition(Condition),
    /// The fault is harmless, or the member repairs it within seconds.
    Nothing,
}

impl Fault {
    pub(super) fn report(self) -> Report {
        use Fault::{CannotBeReached, Crashed, CutOff, DiskCorrupt, DiskEmpty, DiskRolledBack, Frozen, Gone};
        match self {
            Crashed | Frozen | CutOff | CannotBeReached | Gone => Report::Unreachable,
            Self::CannotConnect => Report::Condition(Condition::Isolated),
            Self::DiskFull => Report::Condition(Condition::DiskFull),
            Self::DiskHung => Report::Condition(Condition::DiskStalled),
            Self::DiskUnreadable => Report::Condition(Condition::DiskUnreadable),
            Self::WrongClock => Report::Condition(Condition::ClockWrong),
            Self::DnsDown | Self::WrongResolver => Report::Condition(Condition::DnsFailing),
            Self::Slow | DiskCorrupt | DiskEmpty | DiskRolledBack | Self::DnsStale | Self::PowerFailure => {
                Report::Nothing
            }
        }
    }

    /// Returns true if a ring change waits until the fault ends or the member is declared dead.
    pub(super) fn counts_as_down(self) -> bool {
        matches!(self.report(), Report::Unreachable) || matches!(self, Self::CannotConnect | Self::DiskHung)
    }

    /// Returns the fault of the links from a faulty member to its peers, and that of the opposite direction.
    fn link_faults(self) -> [Option<LinkFault>; 2] {
        match self {
            Self::Slow => [Some(LinkFault::Slow(100)); 2],
            Self::CutOff => [Some(LinkFault::Cut); 2],
            Self::CannotConnect => [Some(LinkFault::Refuse), None],
            Self::CannotBeReached => [None, Some(LinkFault::Refuse)],
            _ => [None; 2],
        }
    }

    /// Injects the fault into each of `victims`. `snapshot` is an earlier state of the volume of [`FAULTY`].
    pub(super) async fn inject(self, cluster: &Cluster, victims: &[usize], snapshot: &[MemoryStore; 2]) {
        self.for_each_link(cluster, victims, net::add_link_fault);
        for victim in victims.iter().copied() {
            let (volume, node) = (cluster.volume(victim), computer(id(victim)));
            match self {
                Self::Crashed => cluster.kill(victim),
                Self::Frozen => host::pause(node, FAULT_MS),
                Self::Gone => host::power_off(node),
                Self::DiskFull => volume.data.faults().free_bytes = Some(0),
                Self::DiskHung => cluster.stall_disk(victim, FAULT_MS),
                Self::DiskUnreadable => volume.data.faults().read_errors = true,
                Self::DiskCorrupt => corrupt_records(&volume.data.memory()),
                Self::DiskEmpty => cluster.wipe(victim).await,
                Self::DiskRolledBack => {
                    cluster.kill(victim);
                    volume.restore(snapshot);
                    cluster.start(victim);
                }
                Self::WrongClock => host::step_clock(node, 3_600_000),
                Self::DnsStale => restart_at_new_ip(cluster, victim, FAULT_MS).await,
                Self::DnsDown => dns::set_failing((0..cluster.len()).map(|index| computer(id(index)))),
                Self::WrongResolver => {
                    dns::set_failing([node]);
                    restart_at_new_ip(cluster, victim, 0).await;
                }
                Self::PowerFailure => fail_power(cluster).await,
                Self::Slow | Self::CutOff | Self::CannotConnect | Self::CannotBeReached => {}
            }
        }
    }

    /// Ends the fault of each of `victims`.
    pub(super) async fn heal(self, cluster: &Cluster, victims: &[usize]) {
        self.for_each_link(cluster, victims, net::remove_link_fault);
        dns::set_failing([]);
        for victim in victims.iter().copied() {
            match self {
                Self::Crashed => cluster.start(victim),
                Self::Gone => cluster.wipe(victim).await,
                Self::DiskFull => cluster.volume(victim).data.faults().free_bytes = None,
                Self::WrongClock => host::step_clock(computer(id(victim)), -3_600_000),
                _ => {}
            }
        }
    }

    fn for_each_link(
        self,
        cluster: &Cluster,
        victims: &[usize],
        apply: fn(ComputerIx, ComputerIx, LinkFault),
    ) {
        let [outgoing, incoming] = self.link_faults();
        for victim in victims.iter().map(|victim| computer(id(*victim))) {
            for peer in (0..cluster.len()).filter(|peer| !victims.contains(peer)) {
                let peer = computer(id(peer));
                for (from, to, fault) in [(victim, peer, outgoing), (peer, victim, incoming)] {
                    if let Some(fault) = fault {
                        apply(from, to, fault);
                    }
                }
            }
        }
    }
}

/// Restarts a node cleanly, as Kubernetes recreates a pod. DNS returns its previous address for `stale_ms`.
pub(super) async fn restart_at_new_ip(cluster: &Cluster, index: usize, stale_ms: u64) {
    cluster.stop(index);
    cluster.wait_stopped(index).await;
    dns::change_ip(computer(id(index)), stale_ms);
    cluster.start(index);
}

fn corrupt_records(store: &MemoryStore) {
    let limit = ScanLimit {
        entries: 20,
        bytes: usize::MAX,
    };
    let records = store
        .scan(KeySpace::Data, (Unbounded, Unbounded), limit)
        .unwrap()
        .entries;
    assert!(!records.is_empty());
    for (key, _) in records {
        store.flip_bit(KeySpace::Data, &key);
    }
}

async fn fail_power(cluster: &Cluster) {
    for index in 0..cluster.len() {
        host::power_off(computer(id(index)));
        for store in cluster.volume(index).stores() {
            store.lose_power();
        }
    }
    (0..cluster.len()).for_each(|index| cluster.start(index));
    // The last node is a spare.
    for index in 0..cluster.len() - 1 {
        let is_ready = || async {
            let status = cluster.status(index).await;
            status.is_ok_and(|status| status.not_ready_reason.is_empty())
        };
        wait_until("the member is ready", is_ready).await;
    }
}
