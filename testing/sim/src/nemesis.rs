//! Fault plans. A plan is a list of (time, fault) pairs that can be printed, shrunk and replayed.
//!
//! Plans use swarm testing: each seed enables a random subset of the fault classes, so that rare combinations
//! occur.

use dynamo_core::admission::Task;
use dynamo_core::bucket::Conflict;
use serde::{Deserialize, Serialize};

use crate::rng::Rng;
use crate::{Knobs, NodeIx, RegionIx};

/// The kinds of [`Fault`] used in random plans.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FaultClass {
    Kill,
    PowerLoss,
    PowerLossAll,
    Stop,
    Pause,
    Netsplit,
    OneWay,
    Clog,
    SlowLink,
    DiskStall,
    SlowDisk,
    DiskFull,
    FailSync,
    ReadError,
    Corrupt,
    WipeDisk,
    RollBackDisk,
    ClockStep,
    ClockDrift,
}

/// An injected fault or an administrative action. Unless stated otherwise, the last field is the duration or
/// downtime in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Fault {
    /// The process is killed; its computer stays up.
    Kill(NodeIx, u64),
    /// The computer loses power, and may lose unsynced writes.
    PowerLoss(NodeIx, u64),
    PowerLossAll(u64),
    /// The process shuts down cleanly.
    Stop(NodeIx, u64),
    /// The process is paused, as by SIGSTOP.
    Pause(NodeIx, u64),
    /// One node after the other is killed, stopped, paused or loses power; the first number selects the first
    /// node and the kinds of outage. Each node goes down as soon as the previous one reports that it is
    /// ready.
    Rolling(usize, u64),
    /// The operator restarts each member, starting with this node, whenever all members are healthy.
    RollingRestart(NodeIx, u64),
    /// A network partition between the nodes in the bit set and the rest. Connections across it do not
    /// survive.
    Netsplit(u32, u64),
    /// A one-way partition that cuts the node's outbound (`true`) or inbound (`false`) peer traffic.
    OneWay(NodeIx, bool, u64),
    /// The nodes in the bit set cannot open connections to the others (`true`), or accept theirs (`false`).
    Firewall(u32, bool, u64),
    /// The nodes in the bit set cannot open connections to each other.
    FirewallWithin(u32, u64),
    /// All name lookups fail.
    DnsDown(u64),
    /// The node restarts with a new IP address, and DNS keeps returning the previous one.
    StaleDns(NodeIx, u64),
    /// The node's outbound traffic is held and delivered afterwards.
    Clog(NodeIx, u64),
    /// Adds this many milliseconds of latency to the node's links.
    SlowLink(NodeIx, u64, u64),
    /// Holds gossip to and from the node. Replica reads and writes continue.
    HoldGossip(NodeIx, u64),
    /// Holds the gossip that the node initiates with the nodes in the bit set. The node still responds to
    /// their gossip.
    HoldOwnGossip(NodeIx, u32, u64),
    /// Sets the bucket policies to their current values, which makes the node gossip with all peers
    /// immediately.
    Gossip(NodeIx),
    /// Holds the node's replica traffic to the nodes in the bit set. Gossip continues.
    HoldReplication(NodeIx, u32, u64),
    DiskStall(NodeIx, u64),
    /// Adds this many milliseconds to each disk write.
    SlowDisk(NodeIx, u64, u64),
    DiskFull(NodeIx, u64),
    /// The only free disk space is the reserve that a node keeps for deletes.
    DiskNearlyFull(NodeIx, u64),
    /// The next sync fails.
    FailSync(NodeIx),
    ReadError(NodeIx, u64),
    /// Flips a bit in the record that the number selects.
    Corrupt(NodeIx, u64),
    /// The disk is replaced by an empty one.
    WipeDisk(NodeIx, u64),
    /// Like `WipeDisk`, even if the disk has the last copy of a write.
    LoseDisk(NodeIx, u64),
    /// The disk is rolled back by at least this many milliseconds, and far enough for peers to detect it.
    RollBackDisk(NodeIx, u64, u64),
    /// All disks are rolled back, each by this many milliseconds more than the next node's disk.
    RollBackDisks(u64, u64),
    /// A node that was removed from the ring restarts on a disk snapshot that is this many milliseconds old.
    ReviveRemoved(NodeIx, u64),
    /// The wall clock jumps by this many milliseconds.
    ClockStep(NodeIx, i64),
    /// Sets the rate of the node's clocks, in millionths, from its next start.
    ClockDrift(NodeIx, u64),
    /// An administrator proposes a random membership change, seeded by the number. If this node rejects the
    /// request, the other nodes are tried.
    Commit(NodeIx, u64),
    /// Like `Commit`, with the new members given as a bit set.
    Members(NodeIx, u32),
    /// The computer fails, and an administrator declares the member dead and picks new members at random,
    /// seeded by the number. After the given time the computer unexpectedly comes back.
    DeclareDead(NodeIx, u64, u64),
    /// Like `DeclareDead`, but the nodes in the bit set are only cut off, and keep serving clients.
    CutOffAndDeclareDead(u32, u64, u64),
    /// Two nodes' addresses are swapped.
    SwapAddresses(NodeIx, NodeIx, u64),
    /// The node's address points to a node with the same member id in another cluster, which receives writes
    /// to the same keys.
    ForeignNode(NodeIx, u64),
    /// An administrator pauses the background task with this index in [`Task::ALL`].
    PauseTask(NodeIx, usize, u64),
    /// Starts nodes on copies of the disks of the members in the bit set. The flag sets whether the copies
    /// and the cluster can reach each other.
    Copies(u32, bool, u64),
    /// An administrator sets N for all buckets to this value, with majority quorums.
    Replicas(u32),
    /// An administrator raises W for all buckets to this value, at the node.
    RaiseW(NodeIx, u32),
    /// An administrator limits all buckets of region 0 to these requests per second and bytes, where 0 means
    /// unlimited.
    Limits(NodeIx, u64, u64, u64),
    /// The `lww` bucket switches to the conflict rule with this index in [`RULES`].
    Rule(usize),
    /// An administrator takes a backup. The backup destination takes this many milliseconds per partition.
    Backup(u64),
    /// An administrator restores the backup with this number (1 to 12), replacing any restore in progress.
    /// Each key takes the given milliseconds. Clients wait until a plan's first restore has begun.
    Restore(u8, u64),
    CancelRestore,
    /// The node is downgraded to the previous release.
    OlderRelease(NodeIx, u64),
    /// The nodes in the bit set are stopped together, and started with a release that needs a finished upgrade.
    NextRelease(u32, u64),
    FinishUpgrade(NodeIx),
    /// Compares the availability that the node reports with the results of actual reads and writes.
    Status(NodeIx),
    /// Cuts the traffic between the regions. Connections across the cut do not survive.
    CutRegions(u64),
    /// Like `CutRegions`, but only between this region and the next.
    CutRegionPair(RegionIx, u64),
    /// The region cannot connect to the others, as after a change of their addresses, but accepts their
    /// connections.
    RefuseRegion(RegionIx, u64),
    /// The node is killed. After the given time, the rest of its region is killed, and the node starts first.
    StaggeredRestart(NodeIx, u64),
    /// The region's traffic to the other region is held and delivered afterwards.
    ClogRegion(RegionIx, u64),
    /// Adds this many milliseconds of latency between the regions, in each direction.
    SlowRegions(u64, u64),
    /// The other region's load balancer holds the responses on the node's open connections, and delivers them
    /// afterwards regardless of their age. Requests and new connections are not affected.
    DelayResponses(NodeIx, u64),
    /// All computers of the region lose power.
    RegionOutage(RegionIx, u64),
    /// The region's list omits the other regions. The change reaches one node after the other.
    Unlist(RegionIx, u64),
    /// All disks of the region are rolled back by at least this many milliseconds, after which the other regions
    /// must reject it.
    RollBackRegion(RegionIx, u64, u64),
    /// The region is destroyed, and a new cluster takes its name. With the flag, an administrator first
    /// declares the region lost.
    ReplaceRegion(RegionIx, bool),
    /// All volumes of the region are snapshotted at once, and restored this many milliseconds later, after which
    /// the region must link again. With the flag, the nodes stop for the snapshot.
    RestoreRecentSnapshot(RegionIx, bool, u64),
    /// An administrator changes a bucket's TTL (`true`) or its read repair (`false`) at the node.
    EditPolicy(NodeIx, bool),
    DoublePartitions(RegionIx),
    /// A client in the region puts keys of the `siblings` bucket in order, without contexts, at this rate per
    /// second. The last field is the number of keys.
    PutKeys(RegionIx, u64, usize),
    /// A client gets each key of the `siblings` bucket in the first region, and deletes it in the second.
    DeleteKeys(RegionIx, RegionIx),
    /// Adds the state of the region's link to the report.
    LinkStatus(RegionIx),
}

/// The conflict rules for `Fault::Rule`. A counter bucket rejects puts, but still returns the values written
/// earlier.
pub const RULES: [Conflict; 3] = [Conflict::Lww, Conflict::Siblings, Conflict::Counter];

/// Faults with their start times, in milliseconds after the cluster has started serving.
pub type FaultPlan = Vec<(u64, Fault)>;

impl FaultClass {
    pub const ALL: [Self; 19] = [
        Self::Kill,
        Self::PowerLoss,
        Self::PowerLossAll,
        Self::Stop,
        Self::Pause,
        Self::Netsplit,
        Self::OneWay,
        Self::Clog,
        Self::SlowLink,
        Self::DiskStall,
        Self::SlowDisk,
        Self::DiskFull,
        Self::FailSync,
        Self::ReadError,
        Self::Corrupt,
        Self::WipeDisk,
        Self::RollBackDisk,
        Self::ClockStep,
        Self::ClockDrift,
    ];
}

/// Generates the fault plan for a run's safety phase.
pub fn plan(knobs: &Knobs) -> FaultPlan {
    let mut rng = Rng::new(knobs.seed, "nemesis");
    let mut plan = FaultPlan::new();
    // Cap the first fault's time, so that every plan has at least one fault.
    let mut at_ms = (500 + rng.exponential(knobs.fault_gap_ms)).min(knobs.safety_ms / 2);
    while at_ms < knobs.safety_ms {
        let class = knobs.classes[rng.index(knobs.classes.len())];
        plan.push((at_ms, random_fault(class, knobs, &mut rng)));
        at_ms += 1 + rng.exponential(knobs.fault_gap_ms);
    }
    let mut rng = Rng::new(knobs.seed, "rings");
    let node = |rng: &mut Rng| rng.index(knobs.nodes);
    for _ in 0..knobs.ring_changes {
        let at_ms = rng.below(knobs.safety_ms);
        plan.push((at_ms, Fault::Commit(node(&mut rng), rng.bits())));
        if rng.index(3) == 0 {
            // Add a competing proposal at a random node.
            plan.push((at_ms + rng.below(2000), Fault::Commit(node(&mut rng), rng.bits())));
        }
        if knobs.delayed_gossip {
            let hold_gossip = Fault::HoldGossip(node(&mut rng), rng.between(300, 3000));
            plan.push(((at_ms + rng.below(1500)).saturating_sub(200), hold_gossip));
            plan.push((
                at_ms.saturating_sub(100),
                Fault::HoldReplication(node(&mut rng), rng.bits() as u32, rng.between(300, 1000)),
            ));
        }
        if rng.index(3) == 0 {
            plan.push((
                at_ms,
                Fault::SwapAddresses(node(&mut rng), node(&mut rng), rng.between(50, 2000)),
            ));
        }
        if rng.index(3) == 0 {
            plan.push((at_ms, Fault::ForeignNode(node(&mut rng), rng.between(50, 2000))));
        }
    }
    if knobs.background_per_s.is_some() {
        for _ in 0..rng.index(4) {
            let pause = Fault::PauseTask(node(&mut rng), rng.index(Task::ALL.len()), rng.between(500, 5000));
            plan.push((rng.below(knobs.safety_ms), pause));
        }
    }
    for _ in 0..knobs.dead {
        let declare_dead = Fault::DeclareDead(node(&mut rng), rng.bits(), rng.between(500, 20_000));
        plan.push((rng.between(1000, knobs.safety_ms), declare_dead));
    }
    if knobs.maintenance {
        plan.extend(maintenance_plan(knobs));
    }
    if knobs.upgrade {
        plan.extend(upgrade_plan(knobs));
    }
    for _ in 0..2 * u32::from(knobs.changes_replicas) {
        let at_ms = rng.below(knobs.safety_ms);
        plan.push((at_ms, Fault::Replicas(knobs.n - 1)));
        plan.push((at_ms + rng.below(4000), Fault::Replicas(knobs.n)));
    }
    if knobs.limits_buckets {
        plan.extend(limits_plan(knobs));
    }
    if let Some(regions) = knobs.regions {
        // The oracle cannot assign a foreign node to a region.
        plan.retain(|(_, fault)| !matches!(fault, Fault::ForeignNode(..)));
        plan.extend(region_plan(knobs));
        if regions.loses_regions {
            plan.extend(region_loss_plan(knobs));
        }
        if regions.changes_settings {
            plan.extend(region_settings_plan(knobs));
        }
    }
    plan.sort_by_key(|(at_ms, _)| *at_ms);
    plan
}

/// Generates the faults between regions, from a random subset of their kinds.
fn region_plan(knobs: &Knobs) -> FaultPlan {
    const KINDS: usize = 9;
    let mut rng = Rng::new(knobs.seed, "region faults");
    let mut kinds: Vec<usize> = (0..KINDS).filter(|_| rng.coin()).collect();
    kinds.push(rng.index(KINDS));
    let random_fault = |_| {
        let region = rng.index(knobs.region_count());
        let duration_ms_max = [2000, 3 * knobs.grace_ms][rng.index(2)];
        let duration_ms = rng.between(50, duration_ms_max);
        let fault = match kinds[rng.index(kinds.len())] {
            0 => Fault::CutRegions(duration_ms),
            1 => Fault::ClogRegion(region, rng.between(50, 3000)),
            2 => Fault::SlowRegions(rng.between(50, 1000), duration_ms),
            3 => Fault::DelayResponses(rng.index(knobs.nodes), rng.between(1000, 9500)),
            4 => Fault::RegionOutage(region, duration_ms),
            5 => Fault::RefuseRegion(region, duration_ms),
            6 => Fault::CutRegionPair(region, duration_ms),
            7 => {
                // The node must miss several heartbeats, and start well before the faults end.
                let down_ms = rng.between(knobs.grace_ms / 2, knobs.grace_ms);
                let at_ms = rng.below(knobs.safety_ms.saturating_sub(down_ms + 3000).max(1));
                return (at_ms, Fault::StaggeredRestart(rng.index(knobs.nodes), down_ms));
            }
            _ => Fault::Unlist(region, duration_ms),
        };
        (rng.below(knobs.safety_ms), fault)
    };
    let mut plan: FaultPlan = (0..knobs.safety_ms / 4000).map(random_fault).collect();
    if let Some(link_ms) = knobs.regions.and_then(|regions| regions.link_after_ms) {
        // The new regions then copy from a cluster with a replica that responds, but has missed writes.
        let stale = Fault::DiskFull(
            rng.index(knobs.initial_members(0).len()),
            link_ms + rng.below(6000),
        );
        plan.push((rng.below(link_ms / 2), stale));
    }
    plan
}

/// Generates two losses or rollbacks of regions. In half of the seeds with more than two regions, one region
/// is down throughout, and so misses both.
fn region_loss_plan(knobs: &Knobs) -> FaultPlan {
    let mut rng = Rng::new(knobs.seed, "lost regions");
    let (count, mut plan) = (knobs.region_count(), FaultPlan::new());
    let mut regions: Vec<RegionIx> = (0..count).collect();
    let mut at_ms = rng.between(1000, knobs.safety_ms / 3);
    if count > 2 && rng.coin() {
        let absent = regions.swap_remove(rng.index(count));
        plan.push((at_ms, Fault::RegionOutage(absent, knobs.safety_ms)));
    }
    let replaces_per_mille = [0, 500, 1000][rng.index(3)];
    for _ in 0..2 {
        at_ms += rng.between(100, 1000);
        let region = regions[rng.index(regions.len())];
        if rng.per_mille(replaces_per_mille) {
            plan.push((at_ms, Fault::ReplaceRegion(region, rng.coin())));
        } else if rng.coin() {
            plan.push((
                at_ms,
                Fault::RestoreRecentSnapshot(region, rng.coin(), rng.between(100, 600)),
            ));
        } else {
            // Heartbeats stop during an outage, so that an older snapshot is tolerated.
            let age_ms = rng.between(500, 3000);
            plan.push((
                at_ms,
                Fault::CutRegionPair(region, age_ms + rng.between(2500, 5000)),
            ));
            plan.push((at_ms, Fault::RestoreRecentSnapshot(region, rng.coin(), age_ms)));
        }
    }
    plan
}

/// Generates changes of one bucket's policy at random nodes, and sometimes doubles a region's partitions.
fn region_settings_plan(knobs: &Knobs) -> FaultPlan {
    let mut rng = Rng::new(knobs.seed, "region settings");
    let (cut_at_ms, cut_ms) = (rng.below(knobs.safety_ms), rng.between(500, 4000));
    let mut plan = vec![(cut_at_ms, Fault::CutRegions(cut_ms))];
    for _ in 0..8 {
        let edit = Fault::EditPolicy(rng.index(knobs.nodes), rng.coin());
        plan.push((cut_at_ms + rng.below(cut_ms + 1000), edit));
    }
    if rng.per_mille(300) {
        let doubling = Fault::DoublePartitions(rng.index(knobs.region_count()));
        plan.push((rng.below(knobs.safety_ms), doubling));
    }
    plan
}

/// Generates backups and changes of a conflict rule.
fn maintenance_plan(knobs: &Knobs) -> FaultPlan {
    let mut rng = Rng::new(knobs.seed, "maintenance");
    let random_operation = |_| {
        let fault = if rng.coin() {
            Fault::Backup(rng.below(300))
        } else {
            Fault::Rule(rng.index(RULES.len()))
        };
        (rng.below(knobs.safety_ms), fault)
    };
    (0..5).map(random_operation).collect()
}

/// Generates downgrades of single nodes, attempts to finish the upgrade, and an upgrade to the next release of one
/// node or, with a full stop, of all.
fn upgrade_plan(knobs: &Knobs) -> FaultPlan {
    let mut rng = Rng::new(knobs.seed, "upgrade");
    let mut plan = FaultPlan::new();
    for _ in 0..2 {
        let downgrade = Fault::OlderRelease(rng.index(knobs.nodes), rng.between(500, 5000));
        plan.push((rng.below(knobs.safety_ms), downgrade));
        plan.push((
            rng.below(knobs.safety_ms),
            Fault::FinishUpgrade(rng.index(knobs.nodes)),
        ));
    }
    let bits = [1 << rng.index(knobs.nodes), u32::MAX][rng.index(2)];
    let upgrade = Fault::NextRelease(bits, rng.between(500, 5000));
    plan.push((rng.below(knobs.safety_ms), upgrade));
    plan
}

/// Returns one period with a rate limit and one with a storage quota, both low enough for clients to reach.
fn limits_plan(knobs: &Knobs) -> FaultPlan {
    let mut rng = Rng::new(knobs.seed, "limits");
    let limits = [(rng.between(5, 50), 0), (0, rng.between(100, 2000))];
    let period = |(rate, bytes)| {
        let fault = Fault::Limits(
            rng.index(knobs.nodes_of(0).len()),
            rate,
            bytes,
            rng.between(500, 4000),
        );
        (rng.below(knobs.safety_ms), fault)
    };
    limits.into_iter().map(period).collect()
}

fn random_fault(class: FaultClass, knobs: &Knobs, rng: &mut Rng) -> Fault {
    let node = rng.index(knobs.nodes);
    let duration_ms = rng.between(50, 3000);
    match class {
        FaultClass::Kill => Fault::Kill(node, duration_ms),
        FaultClass::PowerLoss => Fault::PowerLoss(node, duration_ms),
        FaultClass::PowerLossAll => Fault::PowerLossAll(rng.between(50, 1000)),
        FaultClass::Stop => Fault::Stop(node, duration_ms),
        FaultClass::Pause => Fault::Pause(node, duration_ms),
        FaultClass::Netsplit => Fault::Netsplit(rng.bits() as u32, duration_ms),
        FaultClass::OneWay => Fault::OneWay(node, rng.coin(), duration_ms),
        FaultClass::Clog => Fault::Clog(node, duration_ms),
        FaultClass::SlowLink => Fault::SlowLink(node, rng.between(20, 300), duration_ms),
        FaultClass::SlowDisk => Fault::SlowDisk(node, rng.between(5, 100), duration_ms),
        FaultClass::DiskStall => Fault::DiskStall(node, rng.between(50, 2000)),
        FaultClass::DiskFull => Fault::DiskFull(node, duration_ms),
        FaultClass::FailSync => Fault::FailSync(node),
        FaultClass::ReadError => Fault::ReadError(node, duration_ms),
        FaultClass::Corrupt => Fault::Corrupt(node, rng.bits()),
        FaultClass::WipeDisk => Fault::WipeDisk(node, duration_ms),
        FaultClass::RollBackDisk => Fault::RollBackDisk(node, rng.between(1000, 6000), duration_ms),
        FaultClass::ClockStep => {
            let step_ms_max = if rng.coin() { 10_000 } else { 315_576_000_000 };
            Fault::ClockStep(
                knobs.wrong_clock.unwrap_or(node),
                rng.below(2 * step_ms_max).cast_signed() - step_ms_max.cast_signed(),
            )
        }
        FaultClass::ClockDrift => Fault::ClockDrift(node, rng.between(800_000, 1_200_000)),
    }
}
